//! `kvctl node` and `kvctl workers`: node listings, node status and background workers.

mod add;
mod lifecycle;
mod new_node;

use super::cluster::status::{nodes_table, replicas_table, under_replicated};
use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, Node, OutputFormat, Workers},
    client,
    exit::{NotFound, UNAVAILABLE, check_denied, print_stderr},
    output::{
        Output,
        node_status::{ago_text, leader_count, node_json, worker_json},
        table::{or_dash, table, text_or_dash},
    },
};
use kvorum_api::proto::{NodeDescription, NodeStatusReply};
use kvorum_client::{NodeReport, admin::Admin};
use serde_json::{Value, json};
use std::process::ExitCode;

pub async fn run(globals: &Globals, output: &Output, command: Node) -> anyhow::Result<ExitCode> {
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    match command {
        Node::List => list(&admin, output).await,
        Node::Status { id } => status(&admin, output, id).await,
        Node::Add { address } => add::run(globals, &admin, output, address.as_deref()).await,
        Node::Drain(drain) => lifecycle::drain(&admin, output, drain).await,
        Node::Recommission { id, dry_run } => lifecycle::recommission(&admin, output, id, dry_run).await,
        Node::Forget(drain) => lifecycle::forget(&admin, output, drain).await,
    }
}

async fn list(admin: &Admin, output: &Output) -> anyhow::Result<ExitCode> {
    let nodes = admin.nodes().await?;
    let reports = admin.node_status().await;
    let statuses: Vec<&NodeStatusReply> = reports.iter().filter_map(|report| report.status.as_ref().ok()).collect();
    let leaders =
        |node: &NodeDescription| statuses.iter().find(|status| status.node == node.id).map(|it| leader_count(it));
    if output.format == OutputFormat::Json {
        let nodes: Vec<Value> = nodes
            .iter()
            .map(|node| {
                json!({
                    "id": node.id,
                    "client": node.client,
                    "peer": node.peer,
                    "zone": node.zone,
                    "metadata_voter": node.metadata_voter,
                    "liveness": node.liveness,
                    "heard_ms_ago": node.heard_ms_ago,
                    "replicas": node.replicas,
                    "leaders": leaders(node),
                    "start_count": node.start_count,
                    "state": node.state,
                    "behaviour": node.behaviour,
                    "build": node.build,
                })
            })
            .collect();
        output.json(&json!({ "nodes": nodes }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let rows = nodes.iter().map(|node| {
        [
            node.id.to_string(),
            node.client.clone(),
            text_or_dash(&node.peer),
            text_or_dash(&node.zone),
            text_or_dash(&node.liveness),
            or_dash(node.heard_ms_ago.map(ago_text)),
            node.replicas.to_string(),
            or_dash(leaders(node)),
            if node.metadata_voter { "yes" } else { "no" }.to_owned(),
            or_dash(node.start_count),
            node_state_text(node),
            node.behaviour.to_string(),
            text_or_dash(&node.build),
        ]
    });
    let header = [
        "NODE",
        "CLIENT",
        "PEER",
        "ZONE",
        "LIVENESS",
        "HEARD",
        "REPLICAS",
        "LEADERS",
        "METADATA VOTER",
        "STARTS",
        "STATE",
        "BEHAVIOUR",
        "BUILD",
    ];
    output.line(&table(header, rows))?;
    Ok(ExitCode::SUCCESS)
}

/// Whether the node's replicas are being moved away.
fn is_leaving(node: &NodeDescription) -> bool {
    matches!(node.state.as_str(), "draining" | "forgetting")
}

/// A node's lifecycle state, with the number of replicas it has left.
pub fn node_state_text(node: &NodeDescription) -> String {
    let left = node.replicas + u64::from(node.metadata_voter);
    match (node.state.as_str(), left) {
        ("active" | "", _) => "active".to_owned(),
        (state, 0) if node.liveness == "alive" && state == "forgetting" => "forgetting, empty, still alive".to_owned(),
        (state, 0) => format!("{state}, empty"),
        (state, 1) => format!("{state}, 1 replica left"),
        (state, left) => format!("{state}, {left} replicas left"),
    }
}

/// The status of all nodes, or of node `id`.
async fn reports(admin: &Admin, id: Option<u64>) -> anyhow::Result<Vec<NodeReport>> {
    let mut reports = admin.node_status().await;
    check_denied(&reports)?;
    if let Some(id) = id {
        // An unreachable node is identified by its address in the map.
        let is_unreachable = !reports.iter().any(|report| report.status.as_ref().is_ok_and(|status| status.node == id));
        let nodes = if is_unreachable { admin.nodes().await? } else { Vec::new() };
        let address = nodes.iter().find(|node| node.id == id).map(|node| node.client.clone());
        reports.retain(|report| match &report.status {
            Ok(status) => status.node == id,
            Err(_failure) => address.as_ref() == Some(&report.address),
        });
        if reports.is_empty() {
            return Err(NotFound(format!("there is no node {id}: see `kvctl node list`")).into());
        }
    }
    let has_response = reports.iter().any(|report| report.status.is_ok());
    reports.retain(|report| report.is_member || !has_response);
    reports.sort_by_key(|report| report.status.as_ref().map_or(u64::MAX, |status| status.node));
    Ok(reports)
}

async fn status(admin: &Admin, output: &Output, id: Option<u64>) -> anyhow::Result<ExitCode> {
    let reports = reports(admin, id).await?;
    // The lifecycle state comes from the map, not from the node. It is omitted if the lookup fails.
    let nodes = admin.nodes().await.unwrap_or_default();
    let of_report = |report: &NodeReport| {
        let status = report.status.as_ref().ok();
        nodes.iter().find(|node| status.map_or(node.client == report.address, |status| status.node == node.id))
    };
    match output.format {
        OutputFormat::Json => {
            let documents = reports.iter().map(|report| {
                let mut document = node_json(report);
                document["state"] = json!(of_report(report).map(|node| &node.state));
                document
            });
            output.json(&json!({ "nodes": documents.collect::<Vec<_>>() }))?;
        }
        OutputFormat::Table | OutputFormat::Raw => {
            output.line(&nodes_table(&reports))?;
            for node in reports.iter().filter_map(of_report).filter(|node| is_leaving(node)) {
                output.line(&format!("! node {} is {}", node.id, node_state_text(node)))?;
            }
            if id.is_some() {
                output.line(&format!("\n{}", replicas_table(&reports)))?;
            }
        }
    }
    for shard in under_replicated(&reports) {
        print_stderr(&format!("warning: {shard}"));
    }
    Ok(report_unreachable(&reports))
}

pub async fn workers(globals: &Globals, output: &Output, workers: Workers) -> anyhow::Result<ExitCode> {
    let reports = reports(&client(globals, TIMEOUT_DEFAULT)?.admin(), workers.node).await?;
    let statuses = || reports.iter().filter_map(|report| report.status.as_ref().ok());
    if output.format == OutputFormat::Json {
        let nodes: Vec<Value> = statuses()
            .map(|status| {
                let workers: Vec<Value> = status.workers.iter().map(worker_json).collect();
                json!({ "node": status.node, "workers": workers })
            })
            .collect();
        output.json(&json!({ "nodes": nodes }))?;
        return Ok(report_unreachable(&reports));
    }
    let rows = statuses().flat_map(|status| {
        status.workers.iter().map(|worker| {
            [
                status.node.to_string(),
                worker.name.clone(),
                worker.state.clone(),
                worker.runs.to_string(),
                text_or_dash(&worker.last_error),
                or_dash(worker.last_error_ms_ago.map(ago_text)),
            ]
        })
    });
    output.line(&table(["NODE", "WORKER", "STATE", "RUNS", "LAST ERROR", "FAILED"], rows))?;
    Ok(report_unreachable(&reports))
}

/// Names the unreachable nodes. The exit code is "unavailable" if there are any, since the output lacks their part.
fn report_unreachable(reports: &[NodeReport]) -> ExitCode {
    for report in reports {
        if let Err(failure) = &report.status {
            print_stderr(&format!("warning: {}: {}", report.address, failure.message));
        }
    }
    if reports.iter().all(|report| report.status.is_ok()) { ExitCode::SUCCESS } else { ExitCode::from(UNAVAILABLE) }
}
