//! Finds the events between two revisions of the cluster map.
//!
//! **Invariant.** A key names the new state and not the old one, so a node that skipped revisions repeats the keys of
//! the nodes that saw each.

use super::{of_shard, record};
use crate::text::images_name;
use kvorum_api::{
    Mode, ShardId,
    keyspace_options::{OPTIONS, OptionKind},
    proto::EventRecord,
    text::{self, named},
};
use kvorum_consensus::metadata::{
    ClusterMap, ConversionEnd, KeyspaceRow, NodeState, OperatorRow, OperatorState, Origin, SplitMode, Task,
};
use kvorum_doctor::is_restore_checkpoint;

/// The events from `before` to `after`. If `before` is not bootstrapped, only those whose time the map holds.
pub fn between(before: &ClusterMap, after: &ClusterMap, now_ms: u64) -> Vec<EventRecord> {
    if !after.is_bootstrapped() {
        return Vec::new();
    }
    if !before.is_bootstrapped() {
        return dated(&ClusterMap::default(), after);
    }
    let mut records = dated(before, after);
    let first = after.revision.min(before.revision + 1);
    for record in [node_changes(before, after), keyspace_changes(before, after)].concat() {
        records.push(EventRecord { first, last: after.revision, time_ms: now_ms, ..record });
    }
    records
}

fn has_events(row: &KeyspaceRow) -> bool {
    !is_restore_checkpoint(&row.name) && !row.is_conversion_target()
}

/// Whether it holds the old shards of a converted keyspace.
fn is_replaced(row: &KeyspaceRow) -> bool {
    row.is_dropped() && row.options.convert.fence.is_closed()
}

/// The events whose time the map holds.
fn dated(before: &ClusterMap, after: &ClusterMap) -> Vec<EventRecord> {
    let mut records = Vec::new();
    for (id, row) in after.keyspaces.iter().filter(|(_, row)| has_events(row)) {
        let name = &row.name;
        let old = before.keyspaces.get(id).map(|old| &old.options);
        let mut add = |time_ms: u64, record: EventRecord| {
            records.push(EventRecord { time_ms, keyspace: name.clone(), ..record });
        };
        if old.is_none() && row.options.is_restoring {
            // A node that starts after the restore finds a creation. Under one key, this text sorts first and stays.
            let text = format!("a restore into keyspace {name} began");
            add(row.created_ms, record(format!("created/{id}"), "restore_started", text));
        } else if old.is_none() && row.origin() == *id {
            let text = format!("keyspace {name} was created");
            add(row.created_ms, record(format!("created/{id}"), "keyspace_created", text));
        }
        let known = old.and_then(|old| old.convert.conversion.as_ref()).map(|it| it.first_target);
        if let Some(conversion) = &row.options.convert.conversion
            && known != Some(conversion.first_target)
        {
            let key = format!("converting/{}", conversion.first_target);
            let text = format!("a conversion of keyspace {name} began");
            add(conversion.started_ms, record(key, "keyspace_converting", text));
        }
        let backup_ms = row.options.backup_ms;
        if backup_ms > old.map_or(0, |old| old.backup_ms) {
            let backup = record(format!("backup/{}/{backup_ms}", row.origin()), "backup_done", "backed up".to_owned());
            add(backup_ms, EventRecord { subject: name.clone(), ..backup });
        }
        let epoch = row.options.drop.epoch;
        if let Some(dropped) = row.options.drop.dropped
            && old.is_none_or(|old| old.drop.dropped.is_none() || old.drop.epoch != epoch)
        {
            let what = if is_replaced(row) { "converted" } else { "dropped" };
            let text = format!("keyspace {name} was {what}");
            add(dropped.at_ms, record(format!("dropped/{id}/{epoch}"), &format!("keyspace_{what}"), text));
        }
    }
    for (id, row) in &after.operators {
        if before.operators.get(id).is_none_or(OperatorRow::is_open) {
            records.extend(ended_operator(row).map(|record| of_shard(record, after, row.shard)));
        }
    }
    for (id, row) in after.recoveries.iter().filter(|(id, _)| !before.recoveries.contains_key(*id)) {
        let nodes: Vec<u64> = row.lost.iter().map(|node| node.0).collect();
        let text = format!("the cluster was recovered without {}, and may have lost writes", named("node", &nodes));
        let recovered = record(format!("recovery/{id}"), "recovery_done", text);
        records.push(EventRecord { time_ms: row.at_ms, nodes, ..recovered });
    }
    records
}

fn ended_operator(row: &OperatorRow) -> Option<EventRecord> {
    let OperatorRow { task, origin, .. } = row;
    let from = task.removed().map(|(_, node)| node);
    let to = match task {
        Task::Lead(node) => Some(*node),
        Task::Change { add, .. } => add.map(|(_, node)| node),
        Task::Split { children } => return ended_split(row, *children),
    };
    let (kind, what) = match (&row.state, from, to) {
        (OperatorState::Running | OperatorState::Cancelling, ..) => return None,
        // Its replicas record the new leader.
        (OperatorState::Done, ..) if matches!(task, Task::Lead(_)) => return None,
        (OperatorState::Done, Some(from), Some(to)) => {
            ("move_done", format!("a replica moved from node {from} to node {to}"))
        }
        (OperatorState::Done, None, to) => ("move_done", format!("a replica was added on node {}", to?)),
        (OperatorState::Done, Some(from), None) => ("move_done", format!("a replica was removed from node {from}")),
        (OperatorState::Cancelled, ..) => ("move_cancelled", format!("an attempt to {task} was cancelled")),
        (OperatorState::Failed(_), ..) => ("move_failed", format!("an attempt to {task} failed")),
    };
    let nodes = [from, to].into_iter().flatten().map(|node| node.0).collect();
    let ended = record(format!("operator/{}/{}", row.id, row.created_ms), kind, format!("{what} ({origin}) in"));
    Some(EventRecord { time_ms: row.ended_ms, nodes, ..ended })
}

fn ended_split(row: &OperatorRow, [low, high]: [ShardId; 2]) -> Option<EventRecord> {
    let split = if row.origin == Origin::User { "a requested split" } else { "an automatic split" };
    let (kind, text) = match row.state {
        OperatorState::Running | OperatorState::Cancelling => return None,
        OperatorState::Done => ("split_done", format!("{split} made shards {low} and {high} of")),
        OperatorState::Cancelled => ("split_cancelled", format!("{split} was cancelled in")),
        OperatorState::Failed(_) => ("split_failed", format!("{split} failed in")),
    };
    let ended = record(format!("operator/{}/{}", row.id, row.created_ms), kind, text);
    Some(EventRecord { time_ms: row.ended_ms, ..ended })
}

fn node_changes(before: &ClusterMap, after: &ClusterMap) -> Vec<EventRecord> {
    let mut records = Vec::new();
    let mut add = |node: u64, kind: &str, what: &str| {
        let text = format!("node {node} {what}");
        records.push(EventRecord { nodes: vec![node], ..record(text.clone(), kind, text) });
    };
    for (node, row) in &after.nodes {
        let Some(old) = before.nodes.get(node) else {
            add(node.0, "node_joined", "joined");
            continue;
        };
        match row.state {
            _ if row.state == old.state => {}
            NodeState::Active => add(node.0, "node_active", "takes replicas again"),
            NodeState::Draining => add(node.0, "node_draining", "is being drained"),
            NodeState::Forgetting => add(node.0, "node_removing", "is being removed"),
        }
        // A node that has just joined has not announced its build yet.
        if !old.build.is_empty() && (old.build != row.build || old.feature_version != row.feature_version) {
            let what =
                format!("now runs build {}, which supports feature version {}", row.build, row.feature_version.0);
            add(node.0, "upgrade_node", &what);
        }
    }
    for node in before.nodes.keys().filter(|node| !after.nodes.contains_key(*node)) {
        add(node.0, "node_removed", "was removed");
    }
    if after.feature_version > before.feature_version {
        let text = format!("the upgrade to feature version {} was finalized", after.feature_version.0);
        records.push(record(text.clone(), "upgrade_finalized", text));
    }
    records
}

fn keyspace_changes(before: &ClusterMap, after: &ClusterMap) -> Vec<EventRecord> {
    let mut records = Vec::new();
    let has_same_numbers = before.redis_databases == after.redis_databases;
    for (id, old) in before.keyspaces.iter().filter(|(_, row)| has_events(row)) {
        let new = after.keyspaces.get(id);
        let name = &new.unwrap_or(old).name;
        let mut add = |key: &str, kind: &str, what: &str| {
            let change = record(format!("{key}/{id}"), kind, format!("keyspace {name} {what}"));
            records.push(EventRecord { keyspace: name.clone(), ..change });
        };
        match new {
            None if is_replaced(old) => {
                add("removed", "keyspace_purged", "had its shards from before a conversion purged")
            }
            None if old.is_dropped() => add("removed", "keyspace_purged", "was purged"),
            None => add("removed", "keyspace_dropped", "was dropped permanently"),
            Some(new) if is_replaced(new) || (new == old && has_same_numbers) => {}
            Some(new) => {
                if old.is_dropped() && !new.is_dropped() {
                    add("undropped", "keyspace_undropped", "was undropped");
                }
                if new.options.convert.last != old.options.convert.last
                    && let Some(ConversionEnd { first_target, cancelled: Some(why), .. }) = &new.options.convert.last
                {
                    let what = format!("was not converted: {why}");
                    add(&format!("cancelled {first_target}"), "keyspace_conversion_cancelled", &what);
                }
                if old.options.is_restoring && !new.options.is_restoring {
                    add("restored", "restore_done", "was restored");
                }
                for index in old.options.indexes.iter().filter(|index| !new.options.indexes.contains(index)) {
                    let what = format!("lost the index {}:{}", index.field.escape_debug(), index.kind);
                    add(&format!("index dropped {}", index.id), "index_dropped", &what);
                }
                for index in new.options.indexes.iter().filter(|index| !old.options.indexes.contains(index)) {
                    let what = format!("got the index {}:{}", index.field.escape_debug(), index.kind);
                    add(&format!("index created {}", index.id), "index_created", &what);
                }
                for (was, is) in settings(before, old).into_iter().zip(settings(after, new)) {
                    if was != is {
                        add(&is, "keyspace_altered", &format!("was altered: {is}"));
                    }
                }
            }
        }
    }
    records
}

/// What can be altered, by the flags of `kvctl keyspace alter`.
fn settings(map: &ClusterMap, row: &KeyspaceRow) -> Vec<String> {
    let state = |is_on: bool| if is_on { "on" } else { "off" };
    let options = &row.options;
    let layout = &options.layout;
    let or_off = |text: String| if text.is_empty() { "off".to_owned() } else { text };
    // Prefixes are user data, which those who monitor the cluster may not see.
    let regions: Vec<String> = layout.regions.iter().map(ToString::to_string).collect();
    let split = match layout.split {
        SplitMode::Auto => format!("split auto at {}", text::size(layout.split_bytes_limit())),
        mode => format!("split {mode}"),
    };
    let has_changelog = row.mode == Mode::Cp || options.ap_changelog;
    let mut settings = vec![
        format!("replicas {}", row.replicas),
        format!("read-level {}{}", if options.zones.reads_locally { "local_" } else { "" }, row.read_level),
        format!("write-ack {}", row.write_ack),
        format!("value-bytes-max {}", text::size(row.limits.value_bytes_max as u64)),
        format!("changes {}", if has_changelog { images_name(row.images) } else { "off" }),
        format!("leases {}", state(row.has_leases)),
        format!("protection {}", state(options.drop.is_protected)),
        split,
        format!("keep-together {}", layout.delimiter_text()),
        format!(
            "{} with checksum {:08x}",
            text::plural(regions.len(), "region"),
            crc32fast::hash(regions.concat().as_bytes())
        ),
        format!("leader-zone {}", or_off(layout.leader_zone.clone())),
        format!("leaders {}{}", layout.leaders, if layout.is_spread_by_load { " (spread by load)" } else { "" }),
    ];
    let values = map.named_options(row);
    for option in OPTIONS {
        let value = option.get_or_default(&values);
        settings.push(match option.kind {
            OptionKind::Boolean => format!("{} {}", option.flag, state(value == "true")),
            OptionKind::Text => format!("{} with checksum {:08x}", option.flag, crc32fast::hash(value.as_bytes())),
            OptionKind::Word(_) | OptionKind::RedisNumbers => format!("{} {value}", option.flag),
        });
    }
    settings
}
