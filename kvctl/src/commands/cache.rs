//! `kvctl cache stats`: the row cache of every node.

use super::keyspace;
use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat},
    client,
    exit::{UNAVAILABLE, print_stderr},
    output::{Output, table::table},
};
use clap::Subcommand;
use kvorum_client::{
    ClientError,
    admin::{KeyspaceRowCache, RowCacheStats},
};
use serde_json::{Value, json};
use std::process::ExitCode;

#[derive(Debug, Subcommand)]
pub enum Cache {
    /// Size and hit ratio of each node's row cache since the node started; -k selects one keyspace
    Stats,
}

pub async fn stats(globals: &Globals, output: &Output, is_keyspace_given: bool) -> anyhow::Result<ExitCode> {
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    if is_keyspace_given {
        keyspace::target(&admin, &globals.keyspace).await?;
    }
    let mut nodes = Vec::new();
    let mut failures = Vec::new();
    for answer in admin.row_cache_stats().await {
        match answer {
            Ok(node) => nodes.push(node),
            Err(failure) => failures.push(failure),
        }
    }
    if nodes.is_empty() && !failures.is_empty() {
        return Err(ClientError::from(failures.swap_remove(0)).into());
    }
    nodes.sort_by_key(|node| node.node);
    for node in &mut nodes {
        node.keyspaces.retain(|stats| !is_keyspace_given || stats.keyspace == globals.keyspace);
    }
    if output.format == OutputFormat::Json {
        let unreachable: Vec<String> = failures.iter().map(ToString::to_string).collect();
        let nodes: Vec<Value> = nodes.iter().map(node_json).collect();
        output.json(&json!({ "nodes": nodes, "unreachable": unreachable }))?;
    } else {
        let header =
            ["NODE", "KEYSPACE", "POLICY", "ENTRIES", "BYTES", "HITS", "NEGATIVE", "BUFFERED", "MISSES", "HIT RATIO"];
        let rows = nodes.iter().flat_map(|node| node.keyspaces.iter().map(|stats| row(node, stats)));
        output.line(&table(header, rows))?;
    }
    for failure in &failures {
        print_stderr(&format!("warning: a node is left out: {failure}"));
    }
    Ok(if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(UNAVAILABLE) })
}

/// The share of reads that did not reach the storage engine.
fn hit_ratio(stats: &KeyspaceRowCache) -> Option<f64> {
    let hits = stats.hits + stats.negative_hits + stats.buffer_hits;
    if hits + stats.misses > 0 { Some(hits as f64 / (hits + stats.misses) as f64) } else { None }
}

fn row(node: &RowCacheStats, stats: &KeyspaceRowCache) -> [String; 10] {
    [
        node.node.to_string(),
        stats.keyspace.clone(),
        stats.policy.to_string(),
        stats.entries.to_string(),
        stats.bytes.to_string(),
        stats.hits.to_string(),
        stats.negative_hits.to_string(),
        stats.buffer_hits.to_string(),
        stats.misses.to_string(),
        hit_ratio(stats).map_or_else(|| "-".to_owned(), |ratio| format!("{:.1} %", 100.0 * ratio)),
    ]
}

fn node_json(node: &RowCacheStats) -> Value {
    let keyspace = |stats: &KeyspaceRowCache| {
        json!({
            "keyspace": stats.keyspace,
            "policy": stats.policy.as_str(),
            "entries": stats.entries,
            "bytes": stats.bytes,
            "hits": stats.hits,
            "negative_hits": stats.negative_hits,
            "buffer_hits": stats.buffer_hits,
            "misses": stats.misses,
            "hit_ratio": hit_ratio(stats),
        })
    };
    let keyspaces: Vec<Value> = node.keyspaces.iter().map(keyspace).collect();
    json!({ "node": node.node.0, "bytes_max": node.bytes_max, "keyspaces": keyspaces })
}
