//! What `kvctl top` shows of a snapshot: as rows of text, and as JSON.
//!
//! **Invariant.** No cell has a control character.

use super::rates::{Rates, Snapshot};
use crate::{
    args::parse::bytes,
    commands::{hot, operator::operator_json},
    output::{
        escaped,
        sample::{duration_text, node_id},
        table::{or_dash, table, text_or_dash},
    },
};
use kvorum_api::proto::{KeyspaceSample, NodeSample, OperatorDescription};
use kvorum_doctor::ShardHealth;
use serde_json::{Value, json};

/// Health, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Good,
    Degraded,
    Bad,
}

/// A table, whose second column is a state.
pub struct Section<const N: usize> {
    pub header: [&'static str; N],
    pub rows: Vec<(Level, [String; N])>,
}

impl<const N: usize> Section<N> {
    fn new(header: [&'static str; N], rows: impl Iterator<Item = (Level, [String; N])>) -> Self {
        let rows = rows.map(|(level, cells)| (level, cells.map(|cell| escaped(cell.as_bytes()))));
        Section { header, rows: rows.collect() }
    }

    fn text(self) -> String {
        table(self.header, self.rows.into_iter().map(|(_, cells)| cells))
    }
}

pub fn rate_text(rate: Option<f64>) -> String {
    or_dash(rate.map(|rate| if rate < 10.0 && rate > 0.0 { format!("{rate:.1}") } else { format!("{rate:.0}") }))
}

pub fn latency_text(ms: Option<f64>) -> String {
    or_dash(ms.map(|ms| if ms < 10.0 { format!("{ms:.2} ms") } else { format!("{ms:.0} ms") }))
}

fn node_state(node: &NodeSample) -> (Level, &str) {
    let Some(status) = &node.status else { return (Level::Bad, "down") };
    let mut causes = status.degraded.iter().filter_map(|cause| cause.split(':').next());
    match causes.find(|cause| *cause != "held_up") {
        Some(cause) => (Level::Degraded, cause),
        None if !status.ready => (Level::Degraded, "not ready"),
        None if matches!(status.state.as_str(), "draining" | "forgetting") => (Level::Good, &status.state),
        None => (Level::Good, "up"),
    }
}

fn keyspace_state(keyspace: &KeyspaceSample) -> (Level, &'static str) {
    let states = [
        (Level::Bad, ShardHealth::NoMajority),
        (Level::Bad, ShardHealth::NoLeader),
        (Level::Degraded, ShardHealth::UnderReplicated),
    ];
    let worst = states.into_iter().find(|(_, health)| keyspace.shards.iter().any(|shard| health.describes(shard)));
    let (level, health) = worst.unwrap_or((Level::Good, ShardHealth::Healthy));
    (level, health.word())
}

pub fn verdict(Snapshot { sample, .. }: &Snapshot) -> (Level, &'static str) {
    // A node that is down makes the cluster unavailable only through its shards.
    let nodes = sample.nodes.iter().map(|node| node_state(node).0.min(Level::Degraded));
    match nodes.chain(sample.keyspaces.iter().map(|keyspace| keyspace_state(keyspace).0)).max() {
        _ if !sample.metadata_available => (Level::Bad, "unavailable"),
        Some(Level::Bad) => (Level::Bad, "unavailable"),
        Some(Level::Degraded) => (Level::Degraded, "degraded"),
        Some(Level::Good) | None => (Level::Good, "healthy"),
    }
}

pub fn summary(Snapshot { sample, .. }: &Snapshot) -> String {
    let up = sample.nodes.iter().filter(|node| node.status.is_some()).count();
    let shards = || sample.keyspaces.iter().flat_map(|keyspace| &keyspace.shards);
    let healthy = shards().filter(|shard| ShardHealth::Healthy.describes(shard)).count();
    let all = shards().count();
    format!(
        "{up} of {} nodes up, {healthy} of {all} shards healthy, seen from node {}",
        sample.nodes.len(),
        sample.node
    )
}

pub fn throughput(snapshot: &Snapshot) -> String {
    let text = |pick: fn(&Rates) -> f64| rate_text(snapshot.total.as_ref().map(pick));
    format!("reads {}/s  writes {}/s  errors {}/s", text(|it| it.reads), text(|it| it.writes), text(|it| it.errors))
}

pub fn latency(snapshot: &Snapshot) -> String {
    let [p50, p99] = [0.5, 0.99].map(|share| latency_text(snapshot.latency_ms(snapshot.total.as_ref(), share)));
    format!("p50 {p50}  p99 {p99}")
}

/// The columns that matter least come last, where a narrow terminal drops them.
pub fn nodes(snapshot: &Snapshot) -> Section<13> {
    let row = |(node, rates): (&NodeSample, &Option<Rates>)| {
        let (level, state) = node_state(node);
        let rates = rates.as_ref();
        let resources = node.resources.as_ref();
        let description = node.description.clone().unwrap_or_default();
        let cells = [
            description.id.to_string(),
            state.to_owned(),
            rate_text(rates.map(|it| it.reads)),
            rate_text(rates.map(|it| it.writes)),
            rate_text(rates.map(|it| it.errors)),
            latency_text(snapshot.latency_ms(rates, 0.99)),
            or_dash(rates.map(|it| format!("{:.0}%", it.cpu))),
            or_dash(resources.map(|it| bytes(it.memory_bytes))),
            format!("{}/{}", node.leaders, description.replicas),
            or_dash(resources.map(|it| bytes(it.disk_free_bytes))),
            description.client,
            or_dash(node.status.as_ref().map(|it| duration_text(it.uptime_ms))),
            text_or_dash(&description.zone),
        ];
        (level, cells)
    };
    let header = [
        "NODE",
        "STATE",
        "READ/S",
        "WRITE/S",
        "ERR/S",
        "P99",
        "CPU",
        "MEMORY",
        "LEADS",
        "DISK FREE",
        "ADDRESS",
        "UPTIME",
        "ZONE",
    ];
    Section::new(header, snapshot.sample.nodes.iter().zip(&snapshot.nodes).map(row))
}

fn requests(snapshot: &Snapshot, keyspace: &KeyspaceSample) -> Option<f64> {
    snapshot.total.as_ref().map(|total| total.keyspaces.get(&keyspace.name).copied().unwrap_or(0.0))
}

fn pending_hints(keyspace: &KeyspaceSample) -> u64 {
    keyspace.shards.iter().map(|shard| shard.pending_hints).sum()
}

fn full_repairs(keyspace: &KeyspaceSample) -> u32 {
    keyspace.shards.iter().map(|shard| shard.full_repairs).sum()
}

/// The busiest first.
pub fn keyspaces(snapshot: &Snapshot) -> Section<9> {
    let row = |keyspace: &KeyspaceSample| {
        let (level, state) = keyspace_state(keyspace);
        let is_ap = keyspace.mode == "ap";
        let cells = [
            keyspace.name.clone(),
            state.to_owned(),
            rate_text(requests(snapshot, keyspace)),
            keyspace.mode.clone(),
            keyspace.shards.len().to_string(),
            keyspace.replicas.to_string(),
            bytes(keyspace.bytes),
            or_dash(if is_ap { Some(pending_hints(keyspace)) } else { None }),
            or_dash(if is_ap { Some(full_repairs(keyspace)) } else { None }),
        ];
        (level, cells)
    };
    let mut keyspaces: Vec<_> = snapshot.sample.keyspaces.iter().collect();
    keyspaces.sort_by_key(|keyspace| std::cmp::Reverse(requests(snapshot, keyspace).map(|rate| rate.ceil() as u64)));
    let header = ["KEYSPACE", "HEALTH", "REQ/S", "MODE", "SHARDS", "REPLICAS", "SIZE", "HINTS", "REPAIRS"];
    Section::new(header, keyspaces.into_iter().map(row))
}

/// The busiest first. Only a key can have a control character, and it is escaped from its bytes.
pub fn hot_shards(snapshot: &Snapshot) -> Section<7> {
    let mut rows = Vec::new();
    for shard in &snapshot.hot_shards {
        let key = shard.keys.first();
        let cells = [
            hot::shard_name(shard),
            shard.state.clone(),
            shard.node.to_string(),
            shard.reads_per_second.to_string(),
            shard.writes_per_second.to_string(),
            or_dash(key.map(|key| hot::share_text(shard, key))),
            or_dash(key.map(|key| escaped(&key.key))),
        ];
        rows.push((if shard.state == "normal" { Level::Good } else { Level::Degraded }, cells));
    }
    Section { header: ["SHARD", "STATE", "NODE", "READ/S", "WRITE/S", "KEY SHARE", "BUSIEST KEY"], rows }
}

pub fn moves(snapshot: &Snapshot) -> Section<8> {
    let row = |it: &OperatorDescription| {
        let detail = [&it.failure, &it.waits_for, &it.cause].into_iter().find(|text| !text.is_empty());
        let cells = [
            it.id.to_string(),
            it.state.clone(),
            it.task.clone(),
            format!("{}/{}", it.keyspace, it.shard),
            or_dash(it.from_node),
            or_dash(it.to_node),
            duration_text(it.age_ms),
            or_dash(detail),
        ];
        let level = match it.state.as_str() {
            "failed" => Level::Bad,
            "running" | "cancelling" => Level::Degraded,
            _ => Level::Good,
        };
        (level, cells)
    };
    let header = ["OPERATOR", "STATE", "TASK", "SHARD", "FROM", "TO", "TIME", "DETAIL"];
    Section::new(header, snapshot.sample.operators.iter().map(row))
}

/// Of the moves, only those that are running.
pub fn text(snapshot: &Snapshot) -> String {
    let head =
        format!("{}: {}\n{}  {}", verdict(snapshot).1, summary(snapshot), throughput(snapshot), latency(snapshot));
    let mut moves = moves(snapshot);
    moves.rows.retain(|(level, _)| *level == Level::Degraded);
    let mut parts = vec![head, nodes(snapshot).text(), keyspaces(snapshot).text()];
    if !snapshot.hot_shards.is_empty() {
        parts.push(hot_shards(snapshot).text());
    }
    if !moves.rows.is_empty() {
        parts.push(moves.text());
    }
    parts.join("\n\n")
}

pub fn json(snapshot: &Snapshot) -> Value {
    let rates = |rates: &Option<Rates>| {
        let [p50, p99] = [0.5, 0.99].map(|share| snapshot.latency_ms(rates.as_ref(), share));
        rates.as_ref().map(|it| {
            json!({
                "reads": it.reads, "writes": it.writes, "errors": it.errors, "cpu_percent": it.cpu,
                "p50_ms": p50, "p99_ms": p99,
            })
        })
    };
    let node = |(node, own): (&NodeSample, &Option<Rates>)| {
        json!({
            "node": node_id(node),
            "address": node.description.as_ref().map(|it| &it.client),
            "state": node_state(node).1,
            "leaders": node.leaders,
            "memory_bytes": node.resources.as_ref().map(|it| it.memory_bytes),
            "disk_free_bytes": node.resources.as_ref().map(|it| it.disk_free_bytes),
            "rates": rates(own),
        })
    };
    let keyspace = |it: &KeyspaceSample| {
        json!({
            "name": it.name, "mode": it.mode, "health": keyspace_state(it).1, "shards": it.shards.len(),
            "replicas": it.replicas, "bytes": it.bytes, "requests": requests(snapshot, it),
            "pending_hints": pending_hints(it), "full_repairs": full_repairs(it),
        })
    };
    json!({
        "health": verdict(snapshot).1,
        "rates": rates(&snapshot.total),
        "nodes": snapshot.sample.nodes.iter().zip(&snapshot.nodes).map(node).collect::<Value>(),
        "keyspaces": snapshot.sample.keyspaces.iter().map(keyspace).collect::<Value>(),
        "hot_shards": snapshot.hot_shards.iter().map(hot::shard_json).collect::<Value>(),
        "operators": snapshot.sample.operators.iter().map(operator_json).collect::<Value>(),
    })
}
