//! `kvctl repair`: whether the replicas of ap keyspaces are alike, and having them compared.

use crate::{
    TIMEOUT_DEFAULT,
    args::{Form, Globals, Repair, RepairStart, RepairStatus},
    client,
    exit::{NotYet, complain},
    keyspace::{find, is_leaderless},
    output::Output,
    table::table,
    text,
};
use kvorum_api::{
    ShardId,
    proto::{ApartStatus, ReplicaStatus},
};
use kvorum_client::admin::Admin;
use serde_json::{Value, json};
use std::{collections::BTreeSet, process::ExitCode};

pub async fn run(globals: &Globals, output: &Output, command: Repair) -> anyhow::Result<ExitCode> {
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    match command {
        Repair::Start(wanted) => start(&admin, output, &wanted).await,
        Repair::Status(wanted) => status(&admin, output, &wanted).await,
    }
}

async fn start(admin: &Admin, output: &Output, wanted: &RepairStart) -> anyhow::Result<ExitCode> {
    let shards: Vec<ShardId> = wanted.shards.iter().copied().map(ShardId).collect();
    let answers = admin.repair(&wanted.name, &shards).await?;
    let mut begun: BTreeSet<ShardId> = BTreeSet::new();
    for answer in &answers {
        match &answer.shards {
            Ok(shards) => begun.extend(shards),
            Err(failure) => complain(&format!("{}: {}: its replicas do not compare", answer.address, failure.message)),
        }
    }
    if output.form == Form::Json {
        let shards: Vec<u64> = begun.iter().map(|shard| shard.0).collect();
        output.json(&json!({ "keyspace": wanted.name, "shards": shards }))?;
    } else {
        let plural = if begun.len() == 1 { "" } else { "s" };
        output.line(&format!(
            "the replicas of {} shard{plural} of {} compare everything: see `kvctl repair status {}`",
            begun.len(),
            wanted.name,
            wanted.name
        ))?;
    }
    let silent: Vec<&str> =
        answers.iter().filter(|answer| answer.shards.is_err()).map(|answer| &*answer.address).collect();
    if silent.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    Err(NotYet(format!("{} did not begin: repeat this once they answer", silent.join(", "))).into())
}

/// One replica, and how it stands with another one.
struct Pair<'a> {
    node: u64,
    replica: &'a ReplicaStatus,
    other: &'a ApartStatus,
}

async fn status(admin: &Admin, output: &Output, wanted: &RepairStatus) -> anyhow::Result<ExitCode> {
    if let Some(name) = &wanted.name
        && !is_leaderless(&find(admin, name).await?)
    {
        complain(&format!("{name} is a cp keyspace: its replicas apply one log, and have nothing to reconcile"));
    }
    let reports = admin.node_status().await;
    let mut pairs = Vec::new();
    for report in &reports {
        let Ok(status) = &report.status else {
            complain(&format!("{} does not answer: what its replicas lack is seen by the others", report.address));
            continue;
        };
        let is_asked_for = |replica: &&ReplicaStatus| wanted.name.as_ref().is_none_or(|name| *name == replica.keyspace);
        for replica in status.replicas.iter().filter(is_asked_for) {
            let others = replica.reconciling.iter().flat_map(|reconciling| &reconciling.others);
            pairs.extend(others.map(|other| Pair { node: status.node, replica, other }));
        }
    }
    pairs.sort_by_key(|pair| (pair.replica.shard, pair.node, pair.other.node));
    let (all, alike) = (pairs.len(), pairs.iter().filter(|pair| pair.other.equal).count());
    if output.form == Form::Json {
        let pairs: Vec<Value> = pairs.iter().map(pair_json).collect();
        output.json(&json!({ "alike": alike, "pairs": pairs }))?;
        return Ok(ExitCode::SUCCESS);
    }
    pairs.retain(|pair| wanted.all || !pair.other.equal);
    if !pairs.is_empty() {
        let rows = pairs.iter().map(|pair| {
            [
                pair.replica.shard.to_string(),
                pair.replica.keyspace.clone(),
                pair.node.to_string(),
                pair.other.node.to_string(),
                state_text(pair.other, pair.replica.bytes),
                text::bytes(pair.other.sent_bytes),
            ]
        });
        output.line(&table(["SHARD", "KEYSPACE", "NODE", "FOR NODE", "STATE", "SENT"], rows))?;
    }
    output.line(&format!("{alike} of {all} pairs of replicas are alike"))?;
    Ok(ExitCode::SUCCESS)
}

/// What the node does for the other one.
fn state_text(other: &ApartStatus, bytes: Option<u64>) -> String {
    let state = match other.compared_bytes {
        Some(compared) => match bytes.filter(|bytes| *bytes > 0) {
            // The size is an estimate, and rows come while others are compared.
            Some(bytes) => format!("compares everything: {} %", (compared * 100 / bytes).min(99)),
            None => format!("compares everything: {}", text::bytes(compared)),
        },
        None if other.doubted => "will compare everything".to_owned(),
        None if other.owed_keys > 0 => format!("owes {} keys", other.owed_keys),
        None if other.equal => "has everything".to_owned(),
        None => "may lack something".to_owned(),
    };
    if other.failure.is_empty() { state } else { format!("{state} ({})", other.failure) }
}

fn pair_json(pair: &Pair<'_>) -> Value {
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
        "failure": (!other.failure.is_empty()).then_some(&other.failure),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_says_how_far_it_is() {
        let said = |other: ApartStatus| state_text(&other, Some(200));
        let apart = ApartStatus::default();
        assert_eq!(said(ApartStatus { equal: true, ..apart.clone() }), "has everything");
        assert_eq!(said(ApartStatus { owed_keys: 3, ..apart.clone() }), "owes 3 keys");
        let walking = ApartStatus { doubted: true, compared_bytes: Some(50), ..apart.clone() };
        assert_eq!(said(walking.clone()), "compares everything: 25 %");
        assert_eq!(said(ApartStatus { compared_bytes: Some(900), ..walking }), "compares everything: 99 %");
        let failed = ApartStatus { doubted: true, failure: "node 3 is lost".to_owned(), ..apart.clone() };
        assert_eq!(said(failed), "will compare everything (node 3 is lost)");
        assert_eq!(said(apart), "may lack something");
    }
}
