//! The gossip part of `kvctl cluster status`: the last known state of nodes that do not answer.

use crate::output::table::{table, text_or_dash};
use kvorum_client::{
    Client, NodeReport,
    admin::gossip::{GossipNode, GossipViewReply},
};
use serde_json::{Value, json};
use std::cmp::Reverse;

/// Two nodes that have both run for this long have heard of each other, unless UDP is blocked.
const DISCOVERY_MS: u64 = 10_000;

/// The view of the node that has run longest, and so knows the most.
pub async fn fetch_view(client: &Client, reports: &[NodeReport]) -> Option<GossipViewReply> {
    let mut responded: Vec<&NodeReport> = reports.iter().filter(|report| report.status.is_ok()).collect();
    responded.sort_by_key(|report| Reverse(uptime_ms(report)));
    for report in responded {
        if let Ok(view) = client.admin().gossip_view(&report.address).await {
            return Some(view);
        }
    }
    None
}

fn uptime_ms(report: &NodeReport) -> u64 {
    report.status.as_ref().map_or(0, |status| status.uptime_ms)
}

fn find<'a>(view: &'a GossipViewReply, report: &NodeReport) -> Option<&'a GossipNode> {
    view.nodes.iter().find(|node| match &report.status {
        Ok(status) => status.node == node.node,
        Err(_) => report.address == node.address,
    })
}

/// What the view has on one node; null if nothing.
pub fn node_json(view: &GossipViewReply, report: &NodeReport) -> Value {
    let Some(node) = find(view, report) else { return Value::Null };
    json!({
        "seen_by": view.node,
        "node": node.node,
        "liveness": node.liveness,
        "heard_ms_ago": node.heard_ms_ago,
        "start_count": node.start_count,
        "build": node.build,
        "zone": node.zone,
        "replicas": node.replicas,
        "map_revision": node.map_revision,
        "draining": node.condition.map(|condition| condition.draining),
        "disk_full": node.condition.map(|condition| condition.disk_full),
        "load_percent": node.condition.map(|condition| condition.load_percent),
    })
}

/// A titled table of the nodes that did not answer, if gossip knows any of them.
pub fn unreachable_table(view: &GossipViewReply, reports: &[NodeReport]) -> Option<String> {
    const HEADER: [&str; 11] =
        ["NODE", "ADDRESS", "GOSSIP", "HEARD", "ZONE", "REPLICAS", "MAP", "STARTS", "BUILD", "LOAD", "LAST STATE"];
    let unreachable = reports.iter().filter(|report| report.status.is_err());
    let rows: Vec<_> = unreachable.filter_map(|report| find(view, report)).map(row).collect();
    if rows.is_empty() {
        return None;
    }
    Some(format!("Unreachable nodes, as node {} knows them through gossip:\n{}", view.node, table(HEADER, rows)))
}

fn row(node: &GossipNode) -> [String; 11] {
    let state = match node.condition {
        None => "-",
        Some(condition) if condition.draining && condition.disk_full => "draining, disk_full",
        Some(condition) if condition.draining => "draining",
        Some(condition) if condition.disk_full => "disk_full",
        Some(_) => "ok",
    };
    [
        node.node.to_string(),
        node.address.clone(),
        node.liveness.clone(),
        format!("{} s ago", node.heard_ms_ago / 1_000),
        text_or_dash(&node.zone),
        node.replicas.to_string(),
        node.map_revision.to_string(),
        node.start_count.to_string(),
        text_or_dash(&node.build),
        node.condition.map_or_else(|| "-".to_owned(), |condition| format!("{} %", condition.load_percent)),
        state.to_owned(),
    ]
}

/// A note on the nodes that answer, but whose gossip does not arrive.
pub fn blocked_note(view: &GossipViewReply, reports: &[NodeReport]) -> Option<String> {
    let mut unheard = Vec::new();
    for report in reports {
        if let Ok(status) = &report.status
            && status.uptime_ms >= DISCOVERY_MS
            && find(view, report).is_none_or(|node| node.liveness == "dead")
        {
            unheard.push(status.node.to_string());
        }
    }
    if unheard.is_empty() {
        return None;
    }
    Some(format!(
        "note: node {} gets no gossip from node {}, so it routes and repairs on slower timers: open UDP on the peer port",
        view.node,
        unheard.join(", ")
    ))
}
