//! `kvctl cluster status`: one row per node, including unreachable ones. `--shards` adds a row per replica.

use super::gossip;
use crate::{
    TIMEOUT_DEFAULT,
    args::{ClusterStatus, Globals, OutputFormat},
    client,
    exit::{UNAVAILABLE, check_denied, print_stderr},
    output::{
        Output,
        node_status::{journal_text, leader_count, node_json, state_text},
        table::{or_dash, staleness_text, table, text_or_dash},
    },
    shard_status::ShardStatuses,
};
use kvorum_api::{
    proto::{KeyspaceDescription, NodeStatusReply, ReplicaStatus},
    text,
};
use kvorum_client::{Client, NodeReport};
use serde_json::{Value, json};
use std::{collections::BTreeMap, process::ExitCode, time::Duration};

/// Shards listed by id in a warning; the rest are only counted.
const NAMED_MAX: usize = 10;

/// The fewest replicas that survive the loss of a node.
const REPLICAS_SAFE: u32 = 3;

/// The status has waited for unreachable nodes already.
const ZONE_LAG_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn status(globals: &Globals, output: &Output, flags: ClusterStatus) -> anyhow::Result<ExitCode> {
    let client = client(globals, TIMEOUT_DEFAULT)?;
    let mut reports = client.cluster_status().await;
    check_denied(&reports)?;
    reports.sort_by_key(|report| report.status.as_ref().map_or(u64::MAX, |status| status.node));
    let responded = reports.iter().filter(|report| report.status.is_ok()).count();
    // The default endpoints assume three nodes, so addresses that belong to no member are left out of the table.
    let non_members: Vec<NodeReport> = reports.extract_if(.., |report| responded > 0 && !report.is_member).collect();
    let view = gossip::fetch_view(&client, &reports).await;
    let lags = Box::pin(zone_lag_ms(&client, &reports)).await;
    match output.format {
        OutputFormat::Json => {
            let mut nodes: Vec<Value> = reports.iter().map(node_json).collect();
            for (node, report) in nodes.iter_mut().zip(&reports) {
                node["gossip"] = view.as_ref().map_or(Value::Null, |view| gossip::node_json(view, report));
            }
            output.json(&json!({ "nodes": nodes, "zone_lag_ms": lags }))?;
        }
        OutputFormat::Table | OutputFormat::Raw => {
            output.line(&nodes_table(&reports))?;
            if let Some(table) = view.as_ref().and_then(|view| gossip::unreachable_table(view, &reports)) {
                output.line(&format!("\n{table}"))?;
            }
            if !lags.is_empty() {
                let rows = lags.iter().map(|(zone, lag_ms)| [text_or_dash(zone), text::duration(*lag_ms)]);
                output.line(&format!("\n{}", table(["ZONE", "AP LAG"], rows)))?;
            }
            if flags.shards {
                output.line(&format!("\n{}", replicas_table(&reports)))?;
            }
        }
    }
    if responded == 0 {
        print_stderr("error: no node answered: are they started, and are the endpoints right?");
        return Ok(ExitCode::from(UNAVAILABLE));
    }
    print_warnings(output, &reports, &non_members);
    if !output.quiet
        && let Some(note) = view.and_then(|view| gossip::blocked_note(&view, &reports))
    {
        print_stderr(&note);
    }
    if reports.len() >= REPLICAS_SAFE as usize {
        // The status is already printed. If listing fails, only this warning is lost.
        for keyspace in client.admin().keyspaces(&[]).await.unwrap_or_default() {
            warn_of_few_replicas(&keyspace);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Empty in a cluster without zones or AP keyspaces.
async fn zone_lag_ms(client: &Client, reports: &[NodeReport]) -> BTreeMap<String, u64> {
    if !reports.iter().any(|report| report.status.as_ref().is_ok_and(|status| !status.zone.is_empty())) {
        return BTreeMap::new();
    }
    let lags = client.admin().with_timeout(ZONE_LAG_TIMEOUT).zone_lag().await;
    lags.into_iter().map(|(zone, lag)| (zone, lag.as_millis() as u64)).collect()
}

fn warn_of_few_replicas(keyspace: &KeyspaceDescription) {
    if keyspace.spec.as_ref().is_some_and(|spec| spec.replicas == 1) {
        let name = &keyspace.name;
        print_stderr(&format!(
            "warning: keyspace {name} has 1 replica and is lost with one node, though the cluster could hold \
             {REPLICAS_SAFE}: run `kvctl keyspace alter {name} --replicas {REPLICAS_SAFE}`"
        ));
    }
}

fn print_warnings(output: &Output, reports: &[NodeReport], non_members: &[NodeReport]) {
    for report in reports {
        if let Err(failure) = &report.status {
            print_stderr(&format!("warning: {}: {}", report.address, failure.message));
        }
    }
    let diverged = ShardStatuses::of(reports).diverged();
    if !diverged.is_empty() {
        let named: Vec<String> = diverged.iter().take(NAMED_MAX).map(u64::to_string).collect();
        let count = diverged.len();
        print_stderr(&format!(
            "warning: replicas of {count} shard(s) hold different things at one position: {}",
            named.join(", ")
        ));
    }
    for shard in under_replicated(reports) {
        print_stderr(&format!("warning: {shard}"));
    }
    if !output.quiet {
        for non_member in non_members {
            print_stderr(&format!(
                "note: {} does not answer, and no node of this cluster names it",
                non_member.address
            ));
        }
    }
}

/// The under-replicated shards, according to the node with the newest map.
pub fn under_replicated(reports: &[NodeReport]) -> Vec<String> {
    let statuses = reports.iter().filter_map(|report| report.status.as_ref().ok());
    let newest = statuses.max_by_key(|status| (status.map_revision, status.short.len()));
    newest.map_or_else(Vec::new, |status| status.short.clone())
}

/// One row per node.
pub fn nodes_table(reports: &[NodeReport]) -> String {
    const HEADER: [&str; 12] = [
        "NODE", "ADDRESS", "ZONE", "REPLICAS", "LEADS", "OPEN", "STALEST", "MAP", "JOURNAL", "STARTS", "UPTIME",
        "STATE",
    ];
    let rows = reports.iter().map(|report| match &report.status {
        Ok(status) => node_row(&report.address, status),
        Err(_failure) => {
            let mut row = ["-"; HEADER.len()].map(str::to_owned);
            row[1].clone_from(&report.address);
            row[HEADER.len() - 1] = "unreachable".to_owned();
            row
        }
    });
    table(HEADER, rows)
}

fn node_row(address: &str, status: &NodeStatusReply) -> [String; 12] {
    let open = || status.replicas.iter().filter(|replica| replica.role != "closed");
    // AP replicas have no leader to measure staleness against.
    let following = || open().filter(|replica| replica.role != "replica");
    let is_unknown = following().any(|replica| replica.staleness_ms.is_none());
    let stalest = if is_unknown { None } else { following().filter_map(|replica| replica.staleness_ms).max() };
    [
        status.node.to_string(),
        address.to_owned(),
        text_or_dash(&status.zone),
        status.replicas.len().to_string(),
        leader_count(status).to_string(),
        open().count().to_string(),
        if following().count() == 0 { "-".to_owned() } else { staleness_text(stalest) },
        status.map_revision.to_string(),
        journal_text(status),
        status.start_count.to_string(),
        format!("{} s", status.uptime_ms / 1_000),
        state_text(status),
    ]
}

/// One row per replica.
pub fn replicas_table(reports: &[NodeReport]) -> String {
    let mut replicas: Vec<(u64, &ReplicaStatus)> = Vec::new();
    for status in reports.iter().filter_map(|report| report.status.as_ref().ok()) {
        replicas.extend(status.replicas.iter().map(|replica| (status.node, replica)));
    }
    replicas.sort_by_key(|(node, replica)| (replica.shard, *node));
    let rows = replicas.into_iter().map(|(node, replica)| {
        [
            replica.shard.to_string(),
            replica.keyspace.clone(),
            node.to_string(),
            replica.role.clone(),
            or_dash(replica.leader_node),
            replica.term.to_string(),
            replica.applied_index.to_string(),
            replica.rolling_hash.chars().take(12).collect(),
            staleness_text(replica.staleness_ms),
            replica.epoch.to_string(),
            if replica.installing { "installing" } else { "" }.to_owned(),
        ]
    });
    let header =
        ["SHARD", "KEYSPACE", "NODE", "ROLE", "LEADER", "TERM", "APPLIED", "HASH", "STALENESS", "EPOCH", "NOTE"];
    table(header, rows)
}
