//! `kvctl node drain|recommission|forget`: takes a node out of the cluster.
//!
//! ```text
//!   drain ─▶ empty ─▶ stop the process ─▶ forget
//!     └ recommission: it fills up again
//! ```

use super::node_state_text;
use crate::{
    args::{Drain, OutputFormat},
    commands::operator::blockers,
    exit::{Incomplete, print_stderr},
    output::{Output, dry_run},
};
use kvorum_api::proto::NodeDescription;
use kvorum_client::{
    ClientError, NodeId, NodeState,
    admin::{Admin, operators::ChangeReply},
};
use serde_json::json;
use std::{process::ExitCode, time::Duration};
use tokio::time::{Instant, sleep};

/// How often an awaited node is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn drain(admin: &Admin, output: &Output, args: Drain) -> anyhow::Result<ExitCode> {
    let reply = admin.change_node(NodeId(args.id), NodeState::Draining, args.dry_run).await?;
    if args.dry_run {
        return dry_run::show(output, &reply);
    }
    let Some(timeout) = args.waiting.wait else { return changed(output, args.id, &reply) };
    let is_empty = |node: Option<&NodeDescription>| node.is_none_or(|node| node.replicas == 0 && !node.metadata_voter);
    wait(admin, output, args.id, timeout, is_empty).await?;
    done(output, args.id, "drained", "is empty: it can be stopped, and then forgotten")
}

pub async fn recommission(admin: &Admin, output: &Output, id: u64, is_dry_run: bool) -> anyhow::Result<ExitCode> {
    let reply = admin.change_node(NodeId(id), NodeState::Active, is_dry_run).await?;
    if is_dry_run { dry_run::show(output, &reply) } else { changed(output, id, &reply) }
}

pub async fn forget(admin: &Admin, output: &Output, args: Drain) -> anyhow::Result<ExitCode> {
    let reply = admin.change_node(NodeId(args.id), NodeState::Forgotten, args.dry_run).await?;
    if args.dry_run {
        return dry_run::show(output, &reply);
    }
    for given_up in &reply.held_up {
        print_stderr(&format!("warning: {given_up}"));
    }
    match args.waiting.wait {
        Some(timeout) if reply.node.is_some() => {
            wait(admin, output, args.id, timeout, |node| node.is_none()).await?;
            done(output, args.id, "forgotten", "is forgotten")
        }
        Some(_) => done(output, args.id, "forgotten", "is forgotten"),
        None => changed(output, args.id, &reply),
    }
}

/// Prints the node's state after a change.
fn changed(output: &Output, id: u64, reply: &ChangeReply) -> anyhow::Result<ExitCode> {
    match &reply.node {
        None => done(output, id, "forgotten", "is forgotten"),
        Some(node) => done(output, id, &node.state, &format!("is {}", node_state_text(node))),
    }
}

fn done(output: &Output, id: u64, state: &str, text: &str) -> anyhow::Result<ExitCode> {
    match output.format {
        OutputFormat::Json => output.json(&json!({ "node": id, "state": state }))?,
        OutputFormat::Table | OutputFormat::Raw => output.line(&format!("node {id} {text}"))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Polls the node until `is_done`, printing its progress.
async fn wait(
    admin: &Admin,
    output: &Output,
    id: u64,
    timeout: Duration,
    is_done: impl Fn(Option<&NodeDescription>) -> bool,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut last_state = String::new();
    loop {
        let listed: Result<_, ClientError> = admin.nodes().await;
        let nodes = listed?;
        let node = nodes.iter().find(|node| node.id == id);
        if is_done(node) {
            return Ok(());
        }
        let state = node.map_or_else(|| "gone".to_owned(), node_state_text);
        if started.elapsed() >= timeout {
            let blockers = blockers(admin).await;
            let why = if blockers.is_empty() { String::new() } else { format!(". Held up: {}", blockers.join("; ")) };
            return Err(Incomplete(format!("node {id} is {state}, and it goes on by itself{why}")).into());
        }
        if state != last_state && !output.quiet {
            print_stderr(&format!("node {id}: {state}"));
            last_state = state;
        }
        sleep(POLL_INTERVAL).await;
    }
}
