//! `kvctl shard hot`: the busiest shards and keys.

use crate::{
    args::OutputFormat,
    exit::{UNAVAILABLE, print_stderr},
    output::{Output, bytes_json, escaped, non_empty, table::table},
};
use kvorum_api::text::{duration, named, plural};
use kvorum_client::admin::{
    Admin,
    hot::{HotKey, HotShard, ListHotReply, ListHotRequest, NodeLoad},
};
use serde_json::{Value, json};
use std::{cmp::Reverse, process::ExitCode};

pub async fn run(admin: &Admin, output: &Output, request: ListHotRequest) -> anyhow::Result<ExitCode> {
    let keys_max = request.limit as usize;
    let reply = admin.hot_shards(request).await?;
    if !reply.unanswered.is_empty() {
        let failure = reply.nodes.iter().find(|node| !node.failure.is_empty());
        let why = failure.map_or(String::new(), |node| format!(": {}", escaped(node.failure.as_bytes())));
        print_stderr(&format!("warning: the requests of {} are missing{why}", named("node", &reply.unanswered)));
    }
    match output.format {
        OutputFormat::Json => output.json(&reply_json(&reply))?,
        OutputFormat::Table | OutputFormat::Raw => output.line(&reply_text(&reply, keys_max))?,
    }
    Ok(if reply.unanswered.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(UNAVAILABLE) })
}

pub fn shard_name(shard: &HotShard) -> String {
    format!("{}/{}", shard.keyspace, shard.shard)
}

/// The key's share of its shard's requests.
pub fn share_text(shard: &HotShard, key: &HotKey) -> String {
    let all = shard.reads_per_second + shard.writes_per_second;
    format!("{}%", (100 * (key.reads_per_second + key.writes_per_second) / all.max(1)).min(100))
}

fn reply_text(reply: &ListHotReply, keys_max: usize) -> String {
    if reply.shards.is_empty() {
        return format!("no request was sampled in the last {}", duration(reply.window_ms));
    }
    let mut shards = Vec::new();
    let mut keys = Vec::new();
    let mut notes = Vec::new();
    for shard in &reply.shards {
        let [node, reads, writes] =
            [shard.node, shard.reads_per_second, shard.writes_per_second].map(|it| it.to_string());
        shards.push([shard_name(shard), shard.state.clone(), node, reads, writes]);
        keys.extend(shard.keys.iter().map(|key| (shard, key)));
        if !shard.advice.is_empty() {
            notes.push(format!("{}: {}", shard_name(shard), shard.advice));
        }
    }
    let hidden: u32 = reply.shards.iter().map(|shard| shard.hidden_keys).sum();
    if hidden > 0 {
        notes.push(format!("not shown: {} that you may not read", plural(hidden as usize, "busy key")));
    }
    let mut parts = vec![table(["SHARD", "STATE", "NODE", "READ/S", "WRITE/S"], shards)];
    if !keys.is_empty() {
        keys.sort_by_key(|(_, key)| Reverse(key.reads_per_second + key.writes_per_second));
        let row = |(shard, key): (&HotShard, &HotKey)| {
            let [reads, writes] = [key.reads_per_second, key.writes_per_second].map(|it| it.to_string());
            [shard_name(shard), share_text(shard, key), reads, writes, escaped(&key.key)]
        };
        parts.push(table(["SHARD", "SHARE", "READ/S", "WRITE/S", "KEY"], keys.into_iter().take(keys_max).map(row)));
    }
    if !notes.is_empty() {
        parts.push(notes.join("\n"));
    }
    parts.join("\n\n")
}

fn reply_json(reply: &ListHotReply) -> Value {
    let node = |it: &NodeLoad| {
        let failure = non_empty(&it.failure);
        json!({ "node": it.node, "requests_per_second": it.requests_per_second, "failure": failure })
    };
    json!({
        "window_ms": reply.window_ms,
        "shards": reply.shards.iter().map(shard_json).collect::<Value>(),
        "nodes": reply.nodes.iter().map(node).collect::<Value>(),
        "unanswered": reply.unanswered,
    })
}

pub fn shard_json(shard: &HotShard) -> Value {
    let key = |it: &HotKey| {
        json!({
            "key": bytes_json(&it.key),
            "reads_per_second": it.reads_per_second,
            "writes_per_second": it.writes_per_second,
        })
    };
    json!({
        "keyspace": shard.keyspace,
        "shard": shard.shard,
        "state": shard.state,
        "node": shard.node,
        "reads_per_second": shard.reads_per_second,
        "writes_per_second": shard.writes_per_second,
        "advice": non_empty(&shard.advice),
        "keys": shard.keys.iter().map(key).collect::<Value>(),
        "hidden_keys": shard.hidden_keys,
    })
}
