//! `kvctl cluster upgrade`: shows the cluster's feature version, and raises it once every node supports more.

use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat, Upgrade},
    client,
    exit::{Usage, print_stderr},
    output::{
        Output,
        table::{or_dash, table, text_or_dash},
    },
};
use kvorum_api::Feature;
use kvorum_client::{
    ClientError,
    admin::{Admin, KeyspaceSpec, upgrade::UpgradeReply},
    consumer::BacklogPolicy,
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, process::ExitCode};

pub async fn run(globals: &Globals, output: &Output, command: Upgrade) -> anyhow::Result<ExitCode> {
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    let status = admin.upgrade_status().await?;
    let raised = match raised_defaults(&admin, &status).await {
        // The status is needed most when the cluster cannot list its keyspaces.
        Err(_) if matches!(command, Upgrade::Status) => Vec::new(),
        raised => raised?,
    };
    for change in &raised {
        print_stderr(&format!("finalizing raises {change}"));
    }
    let version_before = status.behaviour;
    let reply = match command {
        Upgrade::Status => status,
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
    if matches!(command, Upgrade::Finalize) && reply.behaviour == version_before {
        refuse_mixed_builds(&reply)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Fails if only some nodes support a newer feature version, so that a script does not take the upgrade for finalized.
fn refuse_mixed_builds(reply: &UpgradeReply) -> Result<(), Usage> {
    let newest = reply.nodes.iter().map(|node| node.behaviour).max().unwrap_or_default();
    let older: Vec<String> =
        reply.nodes.iter().filter(|node| node.behaviour < newest).map(|node| node.id.to_string()).collect();
    if older.is_empty() {
        return Ok(());
    }
    Err(Usage(format!(
        "nothing is finalized, because these nodes lack feature version {newest}: {}. Upgrade or forget them first",
        older.join(", ")
    )))
}

/// Whether a keyspace has the levels that were the defaults of AP before feature version 7.
pub fn has_older_read_level(spec: &KeyspaceSpec) -> bool {
    spec.write_ack == "quorum" && spec.read_level == "session"
}

/// The settings that finalizing would take for older defaults, each with the command that brings it back.
async fn raised_defaults(admin: &Admin, status: &UpgradeReply) -> Result<Vec<String>, ClientError> {
    if Feature::DefaultReplicas.is_in(status.behaviour) || !Feature::DefaultReplicas.is_in(status.newest) {
        return Ok(Vec::new());
    }
    let options = admin.keyspace_options().await?;
    let mut raised = Vec::new();
    for keyspace in admin.keyspaces(&[]).await? {
        let name = keyspace.name;
        let spec = keyspace.spec.unwrap_or_default();
        let undo = format!("to keep it, run `kvctl keyspace alter {name}");
        let is_by_zone = options.get(&name).is_some_and(|options| options.zone_replicas.is_some());
        if spec.replicas == 1 && !is_by_zone {
            raised.push(format!(
                "keyspace {name} from 1 replica to 3, once there are three nodes; {undo} --replicas 1` afterwards"
            ));
        }
        if has_older_read_level(&spec) {
            raised.push(format!(
                "keyspace {name} from read level session to quorum; {undo} --read-level session` afterwards"
            ));
        }
    }
    for consumer in admin.consumer_definitions().await? {
        let name = consumer.spec.name;
        if consumer.spec.on_full == Some(BacklogPolicy::Lose) {
            raised.push(format!(
                "consumer {name} from --on-full lose to refuse, so that its full backlog refuses writes; to keep it, \
                 run `kvctl consumer alter {name} --on-full lose` afterwards"
            ));
        }
    }
    Ok(raised)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finalizing_fails_while_a_node_runs_an_older_build() {
        let reply = |versions: [u32; 3]| {
            let node = |(id, behaviour)| kvorum_api::proto::NodeDescription { id, behaviour, ..Default::default() };
            UpgradeReply { nodes: (1..).zip(versions).map(node).collect(), ..Default::default() }
        };
        refuse_mixed_builds(&reply([7, 7, 7])).unwrap();
        assert!(refuse_mixed_builds(&reply([7, 6, 6])).unwrap_err().0.contains("feature version 7: 2, 3."));
    }
}
