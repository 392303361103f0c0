//! `kvctl keyspace describe`: a keyspace's settings, and the observed state of each shard.

use super::{
    bound, convert, find,
    history::{self, HistoryReport},
    is_leaderless, merge_rule, placement,
};
use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat, parse},
    client,
    commands::index,
    output::{
        Output, bytes_json, escaped,
        node_status::{position_text, replica_json},
        non_empty, non_zero,
        table::{or_dash, staleness_text, table, text_or_dash},
    },
    shard_status::{ShardStatuses, is_inactive},
};
use kvorum_api::proto::{KeyspaceDescription, KeyspaceSpec, ShardDescription, ShardReplica};
use serde_json::{Value, json};
use std::process::ExitCode;

/// Characters of a split point that are shown.
const POINT_CHARS_MAX: usize = 24;

pub async fn run(globals: &Globals, output: &Output, name: &str) -> anyhow::Result<ExitCode> {
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    let keyspace = find(&admin, name).await?;
    let reports = admin.node_status().await;
    let statuses = ShardStatuses::of(&reports);
    let options = super::options::of(&admin, name).await?;
    let mirrors = super::mirrors::of(&admin, name, &options).await;
    let is_protected = admin.drops().await?.protected.contains(&keyspace.name);
    let history = Box::pin(HistoryReport::of(&admin, &keyspace)).await?;
    let indexes = admin.indexes(Some(name)).await?;
    let usage = admin.describe_bound(name).await?;
    let placed = admin.placement(name).await?;
    // A policy may deny this call, which must not hide the rest of the description.
    let conversion = Box::pin(admin.conversion(name, None)).await.ok().filter(|status| status.id != 0);
    if output.format == OutputFormat::Json {
        let mut document = super::options::add_to(keyspace_json(&keyspace, Some(&statuses)), &options);
        document["protected"] = is_protected.into();
        document["indexes"] = index::list_json(&indexes);
        document["bound"] = bound::description_json(&usage);
        document["placement"] = placement::json(&placed);
        document["conversion"] = json!(conversion.as_ref().map(convert::status_json));
        document["history"] = json!(history.as_ref().map(HistoryReport::json));
        output.json(&super::mirrors::add_to(document, mirrors.as_deref()))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut spec = spec_text(&keyspace) + &placement::text(&placed) + &super::options::text(&options);
    if let Some(report) = history.as_ref().filter(|report| !history::is_default(report.options)) {
        spec += &history::settings_text(report.options);
    }
    if usage.settings.is_set() {
        spec += &bound::settings_text(usage.settings.to_options());
    }
    if is_protected {
        spec += ", protected";
    }
    let KeyspaceDescription { id, map_revision, .. } = &keyspace;
    output.line(&format!("{} (id {id}), map revision {map_revision}\nspec: {spec}\n", keyspace.name))?;
    output.line(&shards_table([&keyspace], &statuses))?;
    if let Some(status) = &conversion {
        output.line(&format!("\nconversion: {}", convert::status_text(status)))?;
    }
    if let Some(line) = placement::pins_text(&placed) {
        output.line(&format!("\n{line}"))?;
    }
    if let Some(mirrors) = &mirrors {
        output.line(&format!("\n{}", super::mirrors::text(mirrors)))?;
    }
    if !indexes.is_empty() {
        output.line(&format!("\n{}", index::list_text(&indexes)))?;
    }
    if let Some(line) = history.as_ref().and_then(HistoryReport::state_text) {
        output.line(&format!("\n{line}"))?;
    }
    if usage.settings.max_bytes > 0 {
        output.line(&format!("\n{}", bound::usage_text(&usage)))?;
    }
    if is_last_writer_wins(&keyspace) {
        let lost = statuses.lost_updates(&keyspace);
        output.line(&format!("\nlost updates: at least {lost}, replaced by writes that had not seen them"))?;
    }
    let mut differences = placement::differences(&placed);
    for shard in &keyspace.shards {
        let of_shard = statuses.differences(&keyspace, shard);
        if !of_shard.is_empty() {
            differences.push(format!("! shard {}: {}", shard.id, of_shard.join("; ")));
        }
    }
    if differences.is_empty() {
        output.line("\nstatus: matches the spec")?;
    } else {
        output.line(&format!("\nstatus: differs from the spec\n{}", differences.join("\n")))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether concurrent writes are resolved by last-writer-wins.
fn is_last_writer_wins(keyspace: &KeyspaceDescription) -> bool {
    is_leaderless(keyspace) && merge_rule(keyspace).is_none()
}

/// The read level in command-line syntax.
pub fn level_text(spec: &KeyspaceSpec) -> String {
    match spec.staleness_ms_max {
        0 => spec.read_level.clone(),
        bound_ms => format!("{}:{bound_ms}ms", spec.read_level),
    }
}

/// The default acknowledgement level.
pub fn write_ack(spec: &KeyspaceSpec) -> &str {
    if spec.write_ack.is_empty() { "majority" } else { &spec.write_ack }
}

/// The keyspace's settings on one line.
pub fn spec_text(keyspace: &KeyspaceDescription) -> String {
    let spec = keyspace.spec.clone().unwrap_or_default();
    let shards = keyspace.shards.len();
    let leases = if spec.leases == Some(true) { ", leases" } else { "" };
    let changes = if spec.changes.is_empty() { String::new() } else { format!(", changes {}", spec.changes) };
    let interval = spec.interval_ms.filter(|interval_ms| *interval_ms > 0);
    let durability = interval.map(|interval_ms| format!(", durable within {interval_ms} ms")).unwrap_or_default();
    let merge = if spec.merge.is_empty() { String::new() } else { format!(", merges by {}", spec.merge) };
    let acknowledged = match spec.write_ack.as_str() {
        "" => String::new(),
        ack => format!(", writes {ack}"),
    };
    format!(
        "mode {}, {shards} shard{} by {}, {} replica{}, reads {}{acknowledged}{merge}{durability}, values up to {} bytes{changes}{leases}",
        spec.mode,
        if shards == 1 { "" } else { "s" },
        spec.shard_by,
        spec.replicas,
        if spec.replicas == 1 { "" } else { "s" },
        level_text(&spec),
        spec.value_bytes_max,
    )
}

/// A shard's range for display.
pub fn range_text(keyspace: &KeyspaceDescription, shard: &ShardDescription) -> String {
    let point = |bytes: &[u8]| {
        let text = point_text(keyspace, bytes);
        match text.char_indices().nth(POINT_CHARS_MAX) {
            Some((cut, _)) => format!("{}…", &text[..cut]),
            None => text,
        }
    };
    format!("{}..{}", point(&shard.start), shard.end.as_deref().map(point).unwrap_or_default())
}

/// A shard's bound for display: a key under range sharding, a hexadecimal hash under hash sharding.
pub fn point_text(keyspace: &KeyspaceDescription, point: &[u8]) -> String {
    if keyspace.spec.as_ref().is_some_and(|spec| spec.shard_by == "hash") {
        return point.iter().take(2).map(|byte| format!("{byte:02x}")).collect();
    }
    escaped(point)
}

/// One row per shard. Differences from the desired state are marked with `!`.
pub fn shards_table<'a>(
    keyspaces: impl IntoIterator<Item = &'a KeyspaceDescription>,
    statuses: &ShardStatuses<'_>,
) -> String {
    let mut rows = Vec::new();
    for keyspace in keyspaces {
        rows.extend(keyspace.shards.iter().map(|shard| row(keyspace, shard, statuses)));
    }
    table(
        [
            "SHARD",
            "KEYSPACE",
            "RANGE",
            "STATE",
            "LEADER",
            "NODES",
            "BYTES",
            "POSITION",
            "STALENESS",
            "EPOCH",
            "IMAGES",
            "LEASES",
            "",
        ],
        rows,
    )
}

fn row(keyspace: &KeyspaceDescription, shard: &ShardDescription, statuses: &ShardStatuses<'_>) -> [String; 13] {
    let replicas = statuses.of_shard(shard.id);
    let leader = statuses.leader(shard.id).or(shard.leader);
    let leads = |node: u64| replicas.iter().find(|entry| entry.node == node).map(|entry| entry.replica);
    let shown = leader.and_then(leads).or_else(|| replicas.first().map(|entry| entry.replica));
    let staleness = replicas.iter().map(|entry| entry.replica.staleness_ms).max().flatten();
    let is_unknown = replicas.iter().any(|entry| entry.replica.staleness_ms.is_none());
    // An AP shard has neither a leader nor a preferred one.
    let has_preferred_leader = is_inactive(shard) || leader.unwrap_or_default() == shard.leader_wish;
    let is_as_desired = statuses.differences(keyspace, shard).is_empty();
    [
        shard.id.to_string(),
        keyspace.name.clone(),
        range_text(keyspace, shard),
        shard.state.clone(),
        format!("{}{}", or_dash(leader), if has_preferred_leader { "" } else { "!" }),
        shard.replicas.iter().map(node_text).collect::<Vec<_>>().join(","),
        statuses.bytes(shard.id).map_or_else(|| "-".to_owned(), parse::bytes),
        shown.map_or_else(|| "-".to_owned(), position_text),
        staleness_text(if is_unknown { None } else { staleness }),
        // AP replicas report no epoch, so use the map's.
        shown.map(|replica| replica.epoch).filter(|epoch| *epoch > 0).unwrap_or(shard.epoch).to_string(),
        shown.map_or_else(|| "-".to_owned(), |replica| text_or_dash(&replica.changes)),
        shown.map_or("-", |replica| if replica.leases { "yes" } else { "no" }).to_owned(),
        if is_as_desired { String::new() } else { "!".to_owned() },
    ]
}

/// A replica's node, marked `+` if it is joining and `-` if it is leaving.
fn node_text(replica: &ShardReplica) -> String {
    let mark = match replica.standing.as_str() {
        "joining" => "+",
        "leaving" => "-",
        _ => "",
    };
    format!("{mark}{}", replica.node)
}

/// A keyspace as JSON. With `statuses` it includes the state of the replicas.
pub fn keyspace_json(keyspace: &KeyspaceDescription, statuses: Option<&ShardStatuses<'_>>) -> Value {
    let spec = keyspace.spec.clone().unwrap_or_default();
    let shard = |shard: &ShardDescription| {
        let mut document = shard_json(shard);
        if let Some(statuses) = statuses {
            let replicas = statuses.of_shard(shard.id).iter();
            document["leader"] = json!(statuses.leader(shard.id).or(shard.leader));
            document["bytes"] = json!(statuses.bytes(shard.id));
            document["fact"] = replicas
                .map(|entry| {
                    let mut replica = replica_json(entry.replica);
                    replica["node"] = json!(entry.node);
                    replica
                })
                .collect();
            document["differences"] = json!(statuses.differences(keyspace, shard));
        }
        document
    };
    json!({
        "name": keyspace.name,
        "id": keyspace.id,
        "map_revision": keyspace.map_revision,
        "created_ms": keyspace.created_ms,
        "wish": {
            "mode": spec.mode,
            "shard_by": spec.shard_by,
            "keep_together": spec.keep_together.as_deref().map(bytes_json),
            "shards": spec.shards,
            "split_at": spec.split_at.iter().map(|point| bytes_json(point)).collect::<Vec<_>>(),
            "replicas": spec.replicas,
            "read_level": level_text(&spec),
            "write_ack": write_ack(&spec),
            "merge": non_empty(&spec.merge),
            "interval_ms": spec.interval_ms,
            "value_bytes_max": spec.value_bytes_max,
            "changes": non_empty(&spec.changes),
            "leases": spec.leases,
        },
        "lost_updates": match statuses {
            Some(statuses) if is_last_writer_wins(keyspace) => Some(statuses.lost_updates(keyspace)),
            _ => None,
        },
        "shards": keyspace.shards.iter().map(shard).collect::<Vec<_>>(),
    })
}

fn shard_json(shard: &ShardDescription) -> Value {
    json!({
        "id": shard.id,
        "start": bytes_json(&shard.start),
        "end": shard.end.as_deref().map(bytes_json),
        "epoch": shard.epoch,
        "incarnation": shard.incarnation,
        "state": shard.state,
        "leader": shard.leader,
        "leader_wish": non_zero(shard.leader_wish),
        "nodes": shard.replicas.iter().map(|replica| replica.node).collect::<Vec<_>>(),
        "replicas": shard.replicas.iter().map(replica_of).collect::<Vec<_>>(),
    })
}

fn replica_of(replica: &ShardReplica) -> Value {
    json!({ "id": replica.id, "node": replica.node, "standing": replica.standing })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_keys_or_hashes() {
        let keyspace = |shard_by: &str| KeyspaceDescription {
            spec: Some(KeyspaceSpec { shard_by: shard_by.to_owned(), ..KeyspaceSpec::default() }),
            ..KeyspaceDescription::default()
        };
        let shard = |start: &'static [u8], end: Option<&'static [u8]>| ShardDescription {
            start: start.into(),
            end: end.map(Into::into),
            ..ShardDescription::default()
        };
        assert_eq!(range_text(&keyspace("hash"), &shard(&[0x20, 0], Some(&[0x40, 0]))), "2000..4000");
        assert_eq!(range_text(&keyspace("range"), &shard(b"", Some(b"g\n"))), "..g\\n");
        assert_eq!(range_text(&keyspace("range"), &shard(b"g", None)), "g..");
        let long = range_text(&keyspace("range"), &shard(&[b'k'; 100], None));
        assert_eq!(long, format!("{}…..", "k".repeat(24)));
    }
}
