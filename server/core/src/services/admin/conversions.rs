//! The admin API that begins, describes and cancels the conversion of a keyspace. The metadata leader runs it.
//!
//! **Invariant.** A dry run checks the keyspace, the nodes and their disks as a real one does, and nothing is copied
//! before those checks have passed.

use super::{AdminCall, keyspaces, monitor};
use crate::{
    error::Error,
    frontend::{Cost, Deadline, Frontend},
    services::{context::ServerContext, describe, snapshot::moment::refresh_map},
};
use kvorum_api::{
    AdminError, Conditions, Effect, KeyspaceId, MergeRule, Mode, Sharding, capabilities::CAPABILITIES, proto, text,
};
use kvorum_consensus::{
    copy::conversion::Capacity,
    metadata::{
        ClusterMap, ConversionPreview, ConvertCommand, KeyspaceRow, MetadataCommand, ShardRow, preview_conversion,
    },
};
use std::time::Duration;

/// How long the nodes may search for rows that the new mode cannot hold. The copy finds the others.
const CHECK_TIME_MAX: Duration = Duration::from_secs(5);
/// How long a status waits for the map, and then for the nodes' progress.
const STATUS_TIME_MAX: Duration = Duration::from_secs(1);
/// A new copy is in the journal and in uncompacted tables at once.
const DISK_FACTOR: u64 = 2;

pub async fn convert(call: &AdminCall, request: proto::ConvertRequest) -> Result<proto::ConvertReply, Error> {
    // It takes the same settings, so a policy against altering must hold here too.
    call.caller.include_call("Keyspaces/Alter");
    call.authorize(&request, &request.name).await?;
    let frontend = call.frontend();
    let deadline = call.deadline();
    refresh_map(frontend, deadline.time_left()).await;
    frontend.table_with(&request.name, deadline.time_left()).await?;
    let map = frontend.node.map();
    let source = named(&map, &request.name)?;
    if request.source != 0 && request.source != source.id.0 {
        let problem = format!("{} was converted or replaced since the dry run: check it, and try again", source.name);
        return Err(AdminError::Invalid { field: "source", problem }.into());
    }
    if request.options.as_ref().is_some_and(|options| options.read_only.is_some()) {
        let problem = "a conversion keeps it: alter the keyspace before or afterwards".to_owned();
        return Err(AdminError::Invalid { field: "read_only", problem }.into());
    }
    let mut spec = keyspaces::parsed_for(call, &request.name, request.spec.clone(), request.options.clone())?;
    if spec.options.redis_db.take().is_some_and(|numbers| numbers != map.redis_numbers(&request.name)) {
        let problem = "a conversion keeps it: alter the keyspace before or afterwards".to_owned();
        return Err(AdminError::Invalid { field: "redis_db", problem }.into());
    }
    let proto::ConvertRequest { rate, pause_ms_max, dry_run, .. } = request;
    let ConversionPreview { target, shards, purged } = {
        let map = map.clone();
        let spec = spec.clone();
        let id = source.id;
        call.context.blocking.run(move || preview_conversion(&map, id, &spec, pause_ms_max)).await?
    };
    let shards_before = map.shards_of(source.id).len();
    let mut reply = proto::ConvertReply {
        source: source.id.0,
        changes: changes(source, shards_before, &target, shards.len()),
        refused: refused_features(source, &target),
        shards: shards.len() as u32,
        ..Default::default()
    };
    if purged > 0 {
        // Without their names, which the caller may have no right to see.
        let dropped = text::plural(purged, "dropped keyspace");
        reply.changes.push(format!("{dropped} will be purged, oldest first, to stay within the cluster's shard limit"));
    }
    if let Some(running) = &source.options.convert.conversion {
        reply.id = running.first_target.0;
    } else {
        let time_limit = CHECK_TIME_MAX.min(deadline.time_left() / 2);
        let bytes = Box::pin(frontend.node.conversions().check(source.id, Capacity::of(&target), time_limit)).await?;
        Box::pin(check_disks(&call.context, &shards, bytes)).await?;
        reply.disk_bytes = bytes.saturating_mul(target.replicas.into());
    }
    // A running conversion takes a new rate or pause.
    if !dry_run && (reply.id == 0 || rate > 0 || pause_ms_max > 0) {
        let begin = ConvertCommand::Begin { source: source.id, spec: Box::new(spec), rate, pause_ms_max };
        let (begun, _) = Box::pin(call.change(MetadataCommand::Convert(begin))).await?;
        reply.id = begun.keyspace.map_or(0, |id| id.0);
    }
    Ok(reply)
}

/// Returns how the conversion ended, which is `done` if the swap came first.
pub async fn cancel(call: &AdminCall, request: proto::ConversionRequest) -> Result<proto::ConversionStatus, Error> {
    call.authorize(&request, &request.name).await?;
    let frontend = call.frontend();
    catch_up(frontend, call.deadline().time_left() / 2).await?;
    let mut map = frontend.node.map();
    let row = named(&map, &request.name)?;
    let id = selected(row, request.id).ok_or_else(|| no_conversion(row))?;
    if ended(row, id).is_none() {
        let cancel = ConvertCommand::Cancel { first_target: id, why: "an administrator cancelled it".to_owned() };
        Box::pin(call.change(MetadataCommand::Convert(cancel))).await?;
        map = frontend.node.map();
    }
    let row = named(&map, &request.name)?;
    Ok(ended(row, id).ok_or_else(|| no_conversion(row))?)
}

/// For a caller that may list the keyspace: it shows no key or value.
pub async fn status(call: &AdminCall, request: proto::ConversionRequest) -> Result<proto::ConversionStatus, Error> {
    let frontend = call.frontend();
    let authorizer = call.caller.authorizer()?;
    if !authorizer.lists(&request.name) {
        authorizer.require_visible(&request.name)?;
    }
    let _pass = frontend.admit(&authorizer, [], Cost::request(request.name.len()))?;
    let deadline = call.deadline();
    let caught_up = catch_up(frontend, STATUS_TIME_MAX.min(deadline.time_left() / 2)).await;
    // A caller that waits for one conversion must ask another node, since this one may never learn of its end.
    if request.id != 0 {
        caught_up?;
    }
    frontend.table_with(&request.name, deadline.time_left()).await?;
    let map = frontend.node.map();
    let row = named(&map, &request.name)?;
    match selected(row, request.id) {
        Some(id) => match ended(row, id) {
            Some(status) => Ok(status),
            None => Ok(progress(frontend, row, deadline).await.ok_or_else(|| no_conversion(row))?),
        },
        None if request.id == 0 => Ok(proto::ConversionStatus { stage: "none".to_owned(), ..Default::default() }),
        None => Err(no_conversion(row).into()),
    }
}

/// `None` unless the keyspace is being converted.
pub(super) async fn progress(
    frontend: &Frontend,
    row: &KeyspaceRow,
    deadline: Deadline,
) -> Option<proto::ConversionStatus> {
    let conversion = row.options.convert.conversion.as_ref()?;
    let time_limit = STATUS_TIME_MAX.min(deadline.time_left() / 2);
    let progress = Box::pin(frontend.node.conversions().progress(row.id, time_limit)).await;
    // It has ended since `row` was read.
    if progress.stage == "none" {
        let map = frontend.node.map();
        return ended(map.keyspace(&row.name)?, conversion.first_target);
    }
    Some(proto::ConversionStatus {
        id: conversion.first_target.0,
        stage: progress.stage.to_owned(),
        copied_bytes: progress.copied_bytes,
        total_bytes: progress.total_bytes,
        lag_changes: progress.lag_changes,
        detail: progress.waits_for,
        pause_ms: 0,
        age_ms: frontend.access.now_ms().saturating_sub(conversion.started_ms),
    })
}

async fn catch_up(frontend: &Frontend, time_limit: Duration) -> Result<(), AdminError> {
    Box::pin(frontend.node.catch_up_with_map(time_limit)).await.map_err(|error| AdminError::Unavailable {
        why: format!("the cluster map could not be read: {error}"),
        effect: Effect::None,
    })
}

fn named<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a KeyspaceRow, AdminError> {
    map.keyspace(name).ok_or_else(|| {
        let name: String = name.chars().take(64).collect();
        AdminError::NotFound { what: format!("keyspace {name:?}") }
    })
}

fn no_conversion(row: &KeyspaceRow) -> AdminError {
    let name = &row.name;
    AdminError::NotFound { what: format!("such conversion of {name}: see `kvctl keyspace convert {name} --status`") }
}

/// The conversion with this id if the row records it; the latest for 0.
fn selected(row: &KeyspaceRow, id: u32) -> Option<KeyspaceId> {
    let running = row.options.convert.conversion.as_ref().map(|it| it.first_target);
    let last = row.options.convert.last.as_ref().map(|it| it.first_target);
    [running, last].into_iter().flatten().find(|known| id == 0 || known.0 == id)
}

fn ended(row: &KeyspaceRow, id: KeyspaceId) -> Option<proto::ConversionStatus> {
    let end = row.options.convert.last.as_ref().filter(|end| end.first_target == id)?;
    Some(proto::ConversionStatus {
        id: id.0,
        stage: if end.cancelled.is_some() { "cancelled" } else { "done" }.to_owned(),
        detail: end.cancelled.clone().unwrap_or_default(),
        pause_ms: end.pause_ms,
        ..Default::default()
    })
}

/// Assumes that the `bytes` of one copy spread evenly over the new shards. A disk that fills up all the same cancels
/// the conversion.
async fn check_disks(context: &ServerContext, shards: &[ShardRow], bytes: u64) -> Result<(), AdminError> {
    for node in monitor::cluster_sample(context, false).await.nodes {
        let id = kvorum_doctor::node_id(&node);
        let held = shards.iter().filter(|row| row.replicas.iter().any(|replica| replica.node.0 == id)).count() as u64;
        if held == 0 {
            continue;
        }
        let Some(resources) = node.resources else {
            let problem = format!("node {id} did not report its free disk space ({}): try again", node.failure);
            return Err(AdminError::Invalid { field: "request", problem });
        };
        let needed = bytes.div_ceil(shards.len() as u64).saturating_mul(held * DISK_FACTOR);
        let free = resources.disk_free_bytes.saturating_sub(context.config.storage.low_water);
        if free <= needed {
            let problem = format!(
                "the copy needs {} of disk on node {id}, which has {} above storage.low_water: add space, or purge \
                 dropped keyspaces",
                text::size(needed),
                text::size(free)
            );
            return Err(AdminError::Invalid { field: "request", problem });
        }
    }
    Ok(())
}

/// The settings and guarantees that differ afterwards, one line each.
fn changes(source: &KeyspaceRow, shards_before: usize, target: &KeyspaceRow, shards_after: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for ((name, before), (_, after)) in settings(source, shards_before).into_iter().zip(settings(target, shards_after))
    {
        if before != after {
            lines.push(format!("{name}: {before} becomes {after}"));
        }
    }
    let guarantees: &[&str] = match (source.mode, target.mode) {
        (Mode::Cp, Mode::Ap) => &[
            "a read below quorum may miss another client's write",
            "a write with an unknown outcome is no longer retried",
        ],
        (Mode::Ap, Mode::Cp) => &["writes and linearizable reads fail without a majority of the replicas"],
        (Mode::Cp, Mode::Cp) => &["a batch whose keys then lie in several shards is refused, unless shards may split"],
        (Mode::Ap, Mode::Ap) => &[],
    };
    lines.extend(guarantees.iter().map(|line| (*line).to_owned()));
    if source.merge == MergeRule::Counter && target.mode == Mode::Cp {
        lines.push("counters become integers: to convert them back, pass --merge counter".to_owned());
    }
    if source.mode == Mode::Cp && target.merge == MergeRule::Counter {
        lines.push("integers become counters: any other value cancels it".to_owned());
    }
    if source.merge == MergeRule::Typed && target.mode == Mode::Cp {
        lines.push("keys keep their types: to convert them back, pass --merge typed".to_owned());
    }
    if source.merge != MergeRule::Typed && target.merge == MergeRule::Typed {
        lines.push("concurrent writes to a key are merged, and a collection must fit into value_bytes_max".to_owned());
    }
    lines.push("watches and caches start again, and the next backup is a full one".to_owned());
    lines
}

fn settings(row: &KeyspaceRow, shards: usize) -> [(&'static str, String); 9] {
    let is_cp = row.mode == Mode::Cp;
    let zones = &row.options.zones;
    [
        ("mode", row.mode.to_string()),
        ("shards", format!("{shards} by {}", row.sharding)),
        ("keep together", row.options.layout.delimiter_text()),
        ("replicas", if zones.replicas.is_empty() { row.replicas.to_string() } else { zones.replicas_text() }),
        ("read level", describe::level_name(row).to_owned()),
        ("write acknowledgement", if is_cp { "majority".to_owned() } else { row.write_ack.to_string() }),
        ("durability", if row.interval_ms == 0 { "synced" } else { "interval" }.to_owned()),
        ("changelog", if is_cp || row.options.ap_changelog { "on" } else { "off" }.to_owned()),
        ("split", row.options.layout.split.to_string()),
    ]
}

/// What requests can ask for now, and cannot afterwards.
fn refused_features(source: &KeyspaceRow, target: &KeyspaceRow) -> Vec<String> {
    const SETTINGS: [&str; 5] =
        ["merge rule", "replicas", "durability", "write acknowledgement majority", "lease reads"];
    let mut features = Vec::new();
    for row in CAPABILITIES.iter().filter(|row| !SETTINGS.iter().any(|setting| row.feature.starts_with(setting))) {
        if row.offer(source.mode).is_served() && !row.offer(target.mode).is_served() {
            features.push(row.feature.to_owned());
        }
    }
    if source.mode == Mode::Cp && target.mode == Mode::Ap {
        let lacking: &[&str] = match target.merge {
            MergeRule::Typed if target.options.conditions == Conditions::Relaxed => &[],
            MergeRule::Typed => &["scripts, SET NX and a MULTI of several keys, without --conditions relaxed"],
            MergeRule::Counter => &["puts", "hashes, sets and sorted sets"],
            _ => &["increments", "hashes, sets and sorted sets, without --merge typed"],
        };
        features.extend(lacking.iter().map(|feature| (*feature).to_owned()));
    }
    match target.sharding {
        Sharding::Hash if source.sharding != target.sharding => {
            features.push("scans of a prefix or range without full_scan".to_owned());
        }
        Sharding::Partitioned(_) if ![target.sharding, Sharding::Hash].contains(&source.sharding) => {
            features.push("scans of a prefix or range over several partitions without full_scan".to_owned());
        }
        Sharding::Range | Sharding::Hash | Sharding::Partitioned(_) => {}
    }
    features
}
