//! `kvctl cluster upgrade`: shows the cluster's feature version, and raises it once every node supports more.

use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat, Upgrade},
    client,
    exit::print_stderr,
    output::{
        Output,
        table::{or_dash, table, text_or_dash},
    },
};
use kvorum_client::admin::upgrade::UpgradeReply;
use serde_json::{Value, json};
use std::{collections::BTreeMap, process::ExitCode};

pub async fn run(globals: &Globals, output: &Output, command: Upgrade) -> anyhow::Result<ExitCode> {
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    let reply = match command {
        Upgrade::Status => admin.upgrade_status().await?,
        Upgrade::Finalize => admin.finalize_upgrade().await?,
    };
    // A shard switches to the new version when its own log applies the change, so query each node about its replicas.
    let reports = admin.node_status().await;
    let statuses = reports.iter().filter_map(|report| report.status.as_ref().ok());
    let is_outdated = |version: u32| version > 0 && version < reply.behaviour;
    let outdated: BTreeMap<u64, usize> = statuses
        .map(|status| (status.node, status.replicas.iter().filter(|replica| is_outdated(replica.behaviour)).count()))
        .collect();
    show(output, &reply, &outdated)?;
    Ok(ExitCode::SUCCESS)
}

fn show(output: &Output, reply: &UpgradeReply, outdated: &BTreeMap<u64, usize>) -> anyhow::Result<()> {
    if output.format == OutputFormat::Json {
        let nodes: Vec<Value> = reply
            .nodes
            .iter()
            .map(|node| {
                json!({
                    "id": node.id,
                    "build": node.build,
                    "behaviour": node.behaviour,
                    "liveness": node.liveness,
                    "replicas_behind": outdated.get(&node.id),
                })
            })
            .collect();
        return output.json(&json!({
            "behaviour": reply.behaviour,
            "newest": reply.newest,
            "can_be_raised": can_be_raised(reply),
            "nodes": nodes,
            "in_the_way": reply.in_the_way,
            "map_revision": reply.map_revision,
        }));
    }
    let rows = reply.nodes.iter().map(|node| {
        [
            node.id.to_string(),
            text_or_dash(&node.build),
            node.behaviour.to_string(),
            reply.behaviour.to_string(),
            or_dash(outdated.get(&node.id)),
            text_or_dash(&node.liveness),
        ]
    });
    output.line(&table(["NODE", "BUILD", "CAN APPLY", "CLUSTER APPLIES", "REPLICAS BEHIND", "LIVENESS"], rows))?;
    for why in &reply.in_the_way {
        print_stderr(&format!("blocked: {why}"));
    }
    let current = reply.behaviour;
    let newest = reply.newest;
    if can_be_raised(reply) {
        output.line(&format!("every node supports feature version {newest}: kvctl cluster upgrade finalize"))
    } else if newest <= current {
        output.line(&format!("the cluster is at feature version {current}, the newest that every node supports"))
    } else {
        output.line(&format!("feature version {newest} cannot be enabled yet"))
    }
}

fn can_be_raised(reply: &UpgradeReply) -> bool {
    reply.newest > reply.behaviour && reply.in_the_way.is_empty()
}
