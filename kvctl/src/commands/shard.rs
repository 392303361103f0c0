//! `kvctl shard`: list, describe and split shards, move replicas and transfer leaders.

use super::{
    keyspace::{find, keyspace_json, range_text, shards_table},
    operator::{self, operator_json, operator_line},
};
use crate::{
    TIMEOUT_DEFAULT, TIMEOUT_LONG,
    args::{Globals, MoveReplica, OutputFormat, Shard, ShardName, Transfer, parse},
    client,
    exit::NotFound,
    output::{
        Output, dry_run,
        node_status::position_text,
        table::{or_dash, staleness_text, table},
    },
    shard_status::ShardStatuses,
};
use kvorum_api::{
    NodeId, ShardId,
    proto::{KeyspaceDescription, ShardDescription},
};
use kvorum_client::admin::{Admin, hot::ListHotRequest, operators::ListOperatorsRequest};
use serde_json::{Value, json};
use std::process::ExitCode;

/// Shard ids listed in an error message.
const SHARDS_NAMED_MAX: usize = 16;

pub async fn run(
    globals: &Globals,
    output: &Output,
    command: Shard,
    is_keyspace_given: bool,
) -> anyhow::Result<ExitCode> {
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    match command {
        Shard::List { all } => {
            let mut keyspaces = if is_keyspace_given {
                vec![find(&admin, &globals.keyspace).await?]
            } else {
                admin.keyspaces(&[]).await?
            };
            if all {
                add_inactive_shards(&admin, &mut keyspaces).await?;
            }
            list(&admin, output, &keyspaces).await
        }
        Shard::Describe { id } => describe(&admin, output, id).await,
        Shard::Hot { limit } => {
            let keyspace = if is_keyspace_given { find(&admin, &globals.keyspace).await?.name } else { String::new() };
            super::hot::run(&admin, output, ListHotRequest { keyspace, limit }).await
        }
        Shard::Move(args) => move_replica(&admin, output, args).await,
        Shard::TransferLeader(transfer) => transfer_leader(&admin, output, transfer).await,
        Shard::UnpinLeader { shard } => unpin_leader(&admin, output, &shard).await,
        Shard::Split(args) => {
            let admin = admin.with_timeout(globals.timeout.unwrap_or(TIMEOUT_LONG));
            Box::pin(super::split::run(&admin, output, args)).await
        }
    }
}

/// Adds each keyspace's pending and retired shards after those that serve.
async fn add_inactive_shards(admin: &Admin, keyspaces: &mut [KeyspaceDescription]) -> anyhow::Result<()> {
    let mut placements = admin.placements().await?;
    for keyspace in keyspaces {
        let mut inactive = placements.remove(&keyspace.name).unwrap_or_default().inactive_shards;
        // A split may have ended between the two lookups.
        inactive.retain(|shard| keyspace.shards.iter().all(|listed| listed.id != shard.id));
        keyspace.shards.append(&mut inactive);
    }
    Ok(())
}

async fn list(admin: &Admin, output: &Output, keyspaces: &[KeyspaceDescription]) -> anyhow::Result<ExitCode> {
    let reports = admin.node_status().await;
    let statuses = ShardStatuses::of(&reports);
    match output.format {
        OutputFormat::Json => {
            let shards = keyspaces.iter().flat_map(|keyspace| shards_json(keyspace, &statuses));
            output.json(&json!({ "shards": shards.collect::<Vec<_>>() }))?;
        }
        OutputFormat::Table | OutputFormat::Raw => output.line(&shards_table(keyspaces, &statuses))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// A keyspace's shards as JSON, each with the keyspace's name.
pub fn shards_json(keyspace: &KeyspaceDescription, statuses: &ShardStatuses<'_>) -> Vec<Value> {
    let mut document = keyspace_json(keyspace, Some(statuses));
    let mut shards = document["shards"].as_array_mut().map(std::mem::take).unwrap_or_default();
    for shard in &mut shards {
        shard["keyspace"] = json!(keyspace.name);
    }
    shards
}

async fn describe(admin: &Admin, output: &Output, id: u64) -> anyhow::Result<ExitCode> {
    let mut keyspaces = admin.keyspaces(&[]).await?;
    add_inactive_shards(admin, &mut keyspaces).await?;
    for keyspace in &mut keyspaces {
        keyspace.shards.retain(|shard| shard.id == id);
    }
    let found = keyspaces.iter().find_map(|keyspace| Some((keyspace, keyspace.shards.first()?)));
    let Some((keyspace, shard)) = found else {
        return Err(NotFound(format!("there is no shard {id}: see `kvctl shard list`")).into());
    };
    let reports = admin.node_status().await;
    let statuses = ShardStatuses::of(&reports);
    let request = ListOperatorsRequest { shard: Some(id), ..ListOperatorsRequest::default() };
    let operators = admin.operators(request).await?;
    let placement = admin.placement(&keyspace.name).await?;
    let is_pinned = placement.pinned_shards.contains(&ShardId(id));
    if output.format == OutputFormat::Json {
        let mut described = shards_json(keyspace, &statuses).pop().unwrap_or_default();
        described["operators"] = json!(operators.iter().map(operator_json).collect::<Vec<_>>());
        described["leader_pinned"] = json!(is_pinned);
        output.json(&described)?;
        return Ok(ExitCode::SUCCESS);
    }
    let range = range_text(keyspace, shard);
    let led = match shard.leader_wish {
        0 => "no leader (ap)".to_owned(),
        preferred => format!("led by {}, should be led by {preferred}", or_dash(statuses.leader(id).or(shard.leader))),
    };
    let pin = if is_pinned { " (pinned until `kvctl shard unpin-leader`)" } else { "" };
    let bytes = statuses.bytes(id).map(|bytes| format!("about {}", parse::bytes(bytes)));
    let bytes = bytes.unwrap_or_else(|| "of unknown size".to_owned());
    output.line(&format!(
        "shard {id} of {}: {range}, {bytes}, {}, epoch {}, {led}{pin}\n",
        keyspace.name, shard.state, shard.epoch
    ))?;
    output.line(&replicas(shard, &statuses))?;
    for operator in &operators {
        output.line(&format!("operator {}", operator_line(operator)))?;
    }
    for difference in statuses.differences(keyspace, shard) {
        output.line(&format!("! {difference}"))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// One row per replica, as reported by its node.
fn replicas(shard: &ShardDescription, statuses: &ShardStatuses<'_>) -> String {
    let rows = statuses.of_shard(shard.id).iter().map(|entry| {
        let replica = entry.replica;
        let placed = shard.replicas.iter().find(|placed| placed.id == replica.replica);
        [
            entry.node.to_string(),
            replica.replica.to_string(),
            placed.map_or_else(|| "gone".to_owned(), |placed| placed.standing.clone()),
            replica.role.clone(),
            replica.bytes.map_or_else(|| "-".to_owned(), parse::bytes),
            position_text(replica),
            replica.committed_index.to_string(),
            replica.flushed_index.to_string(),
            replica.rolling_hash.chars().take(12).collect(),
            staleness_text(replica.staleness_ms),
            replica.epoch.to_string(),
            replica.changes.clone(),
            if replica.leases { "yes" } else { "no" }.to_owned(),
        ]
    });
    let header = [
        "NODE",
        "REPLICA",
        "STANDING",
        "ROLE",
        "BYTES",
        "POSITION",
        "COMMITTED",
        "FLUSHED",
        "HASH",
        "STALENESS",
        "EPOCH",
        "IMAGES",
        "LEASES",
    ];
    table(header, rows)
}

/// Resolves a shard name. If it includes a keyspace, the shard must belong to it.
pub async fn resolve_shard(admin: &Admin, name: &ShardName) -> anyhow::Result<ShardId> {
    if let Some(keyspace) = &name.keyspace {
        let found = find(admin, keyspace).await?;
        let is_named = |shard: &ShardDescription| shard.id == name.id;
        if !found.shards.iter().any(is_named) && !admin.placement(keyspace).await?.inactive_shards.iter().any(is_named)
        {
            let named = found.shards.iter().take(SHARDS_NAMED_MAX);
            let of: Vec<String> = named.map(|shard| shard.id.to_string()).collect();
            let more = if found.shards.len() > of.len() { ", …" } else { "" };
            let id = name.id;
            let of = of.join(", ");
            return Err(NotFound(format!("there is no shard {id} of {keyspace}: it has {of}{more}")).into());
        }
    }
    Ok(ShardId(name.id))
}

async fn move_replica(admin: &Admin, output: &Output, args: MoveReplica) -> anyhow::Result<ExitCode> {
    let shard = resolve_shard(admin, &args.shard).await?;
    let nodes = (NodeId(args.from), NodeId(args.to));
    let reply = admin.move_replica(shard, nodes, args.dry_run).await?;
    if args.dry_run {
        return dry_run::show(output, &reply);
    }
    operator::report_operator(admin, output, reply, args.waiting.wait).await
}

async fn transfer_leader(admin: &Admin, output: &Output, transfer: Transfer) -> anyhow::Result<ExitCode> {
    let shard = resolve_shard(admin, &transfer.shard).await?;
    let reply = admin.transfer_leader(shard, transfer.to.map(NodeId), transfer.dry_run).await?;
    if transfer.dry_run {
        return dry_run::show(output, &reply);
    }
    if transfer.no_wait {
        return operator::report_operator(admin, output, reply, None).await;
    }
    let ended = operator::wait_for_operator(admin, &reply, Some(transfer.wait)).await?;
    let leader = ended.to_node.unwrap_or_default();
    match output.format {
        OutputFormat::Json => output.json(&json!({ "shard": shard.0, "leader": leader, "operator": ended.id }))?,
        OutputFormat::Table | OutputFormat::Raw => output.line(&format!("shard {shard} is led by node {leader}"))?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn unpin_leader(admin: &Admin, output: &Output, name: &ShardName) -> anyhow::Result<ExitCode> {
    let shard = resolve_shard(admin, name).await?;
    let was_pinned = admin.unpin_leader(shard).await?;
    if output.format == OutputFormat::Json {
        output.json(&json!({ "shard": shard.0, "was_pinned": was_pinned }))?;
    } else if was_pinned {
        output.line(&format!("the balancer may move the leader of shard {shard} again"))?;
    } else {
        output.line(&format!("the leader of shard {shard} is not pinned"))?;
    }
    Ok(ExitCode::SUCCESS)
}
