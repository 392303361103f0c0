//! Shows the status of consumers as text and as JSON. Messages quote receivers, so they are escaped.

use crate::output::{
    bytes_json, escaped, non_empty,
    table::{or_dash, table, text_or_dash},
};
use kvorum_api::text;
use kvorum_client::consumer::{ConsumerState, ConsumerStatus, ShardStatus};
use serde_json::{Value, json};

pub fn list_text(consumers: &[ConsumerStatus]) -> String {
    let row = |status: &ConsumerStatus| {
        [
            status.spec.name.clone(),
            status.spec.keyspace.clone(),
            text_or_dash(&escaped(&status.spec.prefix)),
            sink_text(status),
            status.state().to_string(),
            status.lag_changes().to_string(),
            age_text(status.lag_changes(), status.lag_ms()),
        ]
    };
    let mut text = table(["NAME", "KEYSPACE", "PREFIX", "SINK", "STATE", "LAG", "OLDEST"], consumers.iter().map(row));
    for status in consumers {
        if let Some(problem) = problem(status) {
            text += &format!("\n! {}: {problem}", status.spec.name);
        }
    }
    text
}

pub fn status_text(status: &ConsumerStatus) -> String {
    let spec = &status.spec;
    let origin = if status.is_recovered { ", started by an unsafe recovery" } else { "" };
    let mut state = status.state().to_string();
    if status.is_paused && status.state() != ConsumerState::Paused {
        state += ", and paused";
    }
    let mut lag = text::plural(status.lag_changes() as usize, "change");
    if status.lag_changes() > 0 {
        lag += &format!(", the oldest {} old", text::duration(status.lag_ms()));
    }
    if status.backlog_percent() > 0 {
        lag += &format!(", {} % of the limit", status.backlog_percent());
    }
    let fields = [
        ("name", spec.name.clone()),
        ("keyspace", spec.keyspace.clone()),
        ("prefix", text_or_dash(&escaped(&spec.prefix))),
        ("sink", sink_text(status)),
        ("dead letter", or_dash(spec.dead_letter.as_ref())),
        ("on full", or_dash(spec.on_full)),
        ("run", format!("{}, from {}{origin}", status.run, spec.start)),
        ("state", state),
        ("lag", lag),
    ];
    let mut lines: Vec<String> = fields.iter().map(|(name, value)| format!("{name:<13}{value}")).collect();
    if let Some(problem) = problem(status) {
        lines.push(format!("! {problem}"));
    }
    if !status.shards.is_empty() {
        let header = ["SHARD", "LEADER", "STATE", "LAG", "OLDEST", "DEAD LETTERS", "MESSAGE"];
        lines.push(String::new());
        lines.push(table(header, status.shards.iter().map(shard_row)));
    }
    lines.join("\n")
}

fn shard_row(shard: &ShardStatus) -> [String; 7] {
    let is_known = shard.state != ConsumerState::Unavailable;
    [
        shard.shard.to_string(),
        or_dash(shard.leader),
        shard.state.to_string(),
        if is_known { shard.lag_changes.to_string() } else { "?".to_owned() },
        age_text(shard.lag_changes, shard.lag_ms),
        shard.dead_letters.to_string(),
        text_or_dash(&escaped(shard.message.as_bytes())),
    ]
}

/// Why the consumer needs attention, if it does.
fn problem(status: &ConsumerStatus) -> Option<String> {
    if status.is_keyspace_dropped {
        return Some("its keyspace was dropped: undrop the keyspace, or drop the consumer".to_owned());
    }
    message(status).map(|message| escaped(message.as_bytes()))
}

/// The cause of the state, and the dead letters.
fn message(status: &ConsumerStatus) -> Option<String> {
    let mut parts = Vec::new();
    if !status.message().is_empty() {
        parts.push(status.message().to_owned());
    }
    if status.are_dead_letters_unknown {
        parts.push("its dead letters could not be counted".to_owned());
    } else if status.dead_letters > 0 {
        let letters = text::plural(status.dead_letters as usize, "dead letter");
        parts.push(format!("{letters} to send again with `kvctl consumer replay {}`", status.spec.name));
    }
    if parts.is_empty() { None } else { Some(parts.join("; ")) }
}

fn sink_text(status: &ConsumerStatus) -> String {
    match (&status.spec.sink, status.sink_kind) {
        (Some(name), Some(kind)) => format!("{name} ({kind})"),
        (name, _) => or_dash(name.as_ref()),
    }
}

fn age_text(changes: u64, age_ms: u64) -> String {
    if changes == 0 { "-".to_owned() } else { text::duration(age_ms) }
}

pub fn status_json(status: &ConsumerStatus) -> Value {
    let spec = &status.spec;
    let shards: Vec<Value> = status.shards.iter().map(shard_json).collect();
    let dead_letters = if status.are_dead_letters_unknown { None } else { Some(status.dead_letters) };
    json!({
        "name": spec.name,
        "id": status.id.0,
        "keyspace": spec.keyspace,
        "prefix": bytes_json(&spec.prefix),
        "from": spec.start.as_str(),
        "sink": spec.sink,
        "sink_kind": status.sink_kind.map(|kind| kind.as_str()),
        "dead_letter": spec.dead_letter,
        "on_full": spec.on_full.map(|policy| policy.as_str()),
        "run": status.run,
        "recovered": status.is_recovered,
        "paused": status.is_paused,
        "state": status.state().as_str(),
        "message": message(status),
        "dead_letters": dead_letters,
        "lag_changes": status.lag_changes(),
        "lag_ms": status.lag_ms(),
        "shards": shards,
    })
}

fn shard_json(shard: &ShardStatus) -> Value {
    json!({
        "shard": shard.shard.0,
        "leader": shard.leader.map(|node| node.0),
        "state": shard.state.as_str(),
        "message": non_empty(&shard.message),
        "scanning": shard.is_scanning,
        "lag_changes": shard.lag_changes,
        "lag_ms": shard.lag_ms,
        "backlog_percent": shard.backlog_percent,
        "dead_letters": shard.dead_letters,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_client::ShardId;

    #[test]
    fn prefix_and_message_of_a_receiver_stay_text() {
        let mut shard = ShardStatus::new(ShardId(7), ConsumerState::Stopped);
        shard.message = "400 \u{1b}[2J".to_owned();
        let mut status = ConsumerStatus::default();
        status.spec.prefix = "\u{1b}]0;".into();
        status.shards.push(shard);
        for text in [status_text(&status), list_text(&[status])] {
            assert!(text.contains("stopped") && text.contains("400 \\u{1b}[2J") && !text.contains('\u{1b}'), "{text}");
        }
    }
}
