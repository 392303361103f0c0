//! `kvctl repair`: start a full repair of an AP keyspace, and show which replicas are in sync.

use super::keyspace::{find, is_leaderless};
use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat, Repair, RepairStart, RepairStatus, parse},
    client,
    exit::{Incomplete, print_stderr},
    output::{Output, non_empty, table::table},
};
use kvorum_api::{
    ShardId,
    proto::{PeerRepairStatus, ReplicaStatus},
};
use kvorum_client::admin::Admin;
use serde_json::{Value, json};
use std::{collections::BTreeSet, process::ExitCode};

pub async fn run(globals: &Globals, output: &Output, command: Repair) -> anyhow::Result<ExitCode> {
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    match command {
        Repair::Start(args) => start(&admin, output, &args).await,
        Repair::Status(args) => status(&admin, output, &args).await,
    }
}

async fn start(admin: &Admin, output: &Output, args: &RepairStart) -> anyhow::Result<ExitCode> {
    let shards: Vec<ShardId> = args.shards.iter().copied().map(ShardId).collect();
    let responses = admin.repair(&args.name, &shards).await?;
    let mut started: BTreeSet<ShardId> = BTreeSet::new();
    for response in &responses {
        match &response.shards {
            Ok(shards) => started.extend(shards),
            Err(failure) => {
                print_stderr(&format!("{}: {}: its replicas did not start a repair", response.address, failure.message))
            }
        }
    }
    if output.format == OutputFormat::Json {
        let shards: Vec<u64> = started.iter().map(|shard| shard.0).collect();
        output.json(&json!({ "keyspace": args.name, "shards": shards }))?;
    } else {
        let plural = if started.len() == 1 { "" } else { "s" };
        output.line(&format!(
            "started a full repair of {} shard{plural} of {}: see `kvctl repair status {}`",
            started.len(),
            args.name,
            args.name
        ))?;
    }
    let failed: Vec<&str> =
        responses.iter().filter(|response| response.shards.is_err()).map(|response| &*response.address).collect();
    if failed.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    Err(Incomplete(format!("{} did not begin: repeat this once they answer", failed.join(", "))).into())
}

/// One replica and its repair status towards one peer.
struct ReplicaPair<'a> {
    node: u64,
    replica: &'a ReplicaStatus,
    other: &'a PeerRepairStatus,
}

async fn status(admin: &Admin, output: &Output, args: &RepairStatus) -> anyhow::Result<ExitCode> {
    if let Some(name) = &args.name
        && !is_leaderless(&find(admin, name).await?)
    {
        print_stderr(&format!("{name} is a cp keyspace: its replicas apply one log, and have nothing to reconcile"));
    }
    let reports = admin.node_status().await;
    let mut pairs = Vec::new();
    for report in &reports {
        let Ok(status) = &report.status else {
            print_stderr(&format!("{} does not answer: its peers still report what its replicas lack", report.address));
            continue;
        };
        let is_selected = |replica: &&ReplicaStatus| args.name.as_ref().is_none_or(|name| *name == replica.keyspace);
        for replica in status.replicas.iter().filter(is_selected) {
            let others = replica.reconciling.iter().flat_map(|reconciling| &reconciling.others);
            pairs.extend(others.map(|other| ReplicaPair { node: status.node, replica, other }));
        }
    }
    pairs.sort_by_key(|pair| (pair.replica.shard, pair.node, pair.other.node));
    let all = pairs.len();
    let in_sync = pairs.iter().filter(|pair| pair.other.equal).count();
    if output.format == OutputFormat::Json {
        let pairs: Vec<Value> = pairs.iter().map(pair_json).collect();
        output.json(&json!({ "alike": in_sync, "pairs": pairs }))?;
        return Ok(ExitCode::SUCCESS);
    }
    pairs.retain(|pair| args.all || !pair.other.equal);
    if !pairs.is_empty() {
        let rows = pairs.iter().map(|pair| {
            [
                pair.replica.shard.to_string(),
                pair.replica.keyspace.clone(),
                pair.node.to_string(),
                pair.other.node.to_string(),
                state_text(pair.other, pair.replica.bytes),
                parse::bytes(pair.other.sent_bytes),
            ]
        });
        output.line(&table(["SHARD", "KEYSPACE", "NODE", "FOR NODE", "STATE", "SENT"], rows))?;
    }
    output.line(&format!("{in_sync} of {all} pairs of replicas are in sync"))?;
    Ok(ExitCode::SUCCESS)
}

/// Describes a replica's repair state towards one peer.
fn state_text(other: &PeerRepairStatus, bytes: Option<u64>) -> String {
    let state = match other.compared_bytes {
        Some(compared) => match bytes.filter(|bytes| *bytes > 0) {
            // The size is an estimate, and new rows arrive during the repair.
            Some(bytes) => format!("full repair: {} %", (compared * 100 / bytes).min(99)),
            None => format!("full repair: {}", parse::bytes(compared)),
        },
        None if other.doubted => "full repair pending".to_owned(),
        None if other.owed_keys > 0 => format!("{} hinted keys pending", other.owed_keys),
        None if other.equal => "in sync".to_owned(),
        None => "may be out of sync".to_owned(),
    };
    if other.failure.is_empty() { state } else { format!("{state} ({})", other.failure) }
}

fn pair_json(pair: &ReplicaPair<'_>) -> Value {
    let other = pair.other;
    json!({
        "shard": pair.replica.shard,
        "keyspace": pair.replica.keyspace,
        "node": pair.node,
        "for_node": other.node,
        "equal": other.equal,
        "owed_keys": other.owed_keys,
        "doubted": other.doubted,
        "compared_bytes": other.compared_bytes,
        "bytes": pair.replica.bytes,
        "sent_bytes": other.sent_bytes,
        "failure": non_empty(&other.failure),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_state_is_described() {
        let text = |other: PeerRepairStatus| state_text(&other, Some(200));
        let peer = PeerRepairStatus::default();
        assert_eq!(text(PeerRepairStatus { equal: true, ..peer.clone() }), "in sync");
        assert_eq!(text(PeerRepairStatus { owed_keys: 3, ..peer.clone() }), "3 hinted keys pending");
        let repairing = PeerRepairStatus { doubted: true, compared_bytes: Some(50), ..peer.clone() };
        assert_eq!(text(repairing.clone()), "full repair: 25 %");
        assert_eq!(text(PeerRepairStatus { compared_bytes: Some(900), ..repairing }), "full repair: 99 %");
        let failed = PeerRepairStatus { doubted: true, failure: "node 3 is lost".to_owned(), ..peer.clone() };
        assert_eq!(text(failed), "full repair pending (node 3 is lost)");
        assert_eq!(text(peer), "may be out of sync");
    }
}
