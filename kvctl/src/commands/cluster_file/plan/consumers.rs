//! Plans which consumers are created, altered, paused, resumed and dropped.
//!
//! **Invariant.** A listed consumer keeps its position: a setting that would need a new one is refused.

use super::{Input, Plan};
use crate::commands::cluster_file::{
    change::{Action, Change},
    consumers::{ConsumerEntry, is_managed, values},
    state::is_administrator,
    yaml::{flow, quoted},
};
use kvorum_api::limits::{CLUSTER_CONSUMERS_MAX, KEYSPACE_CONSUMERS_MAX};
use kvorum_client::{
    auth::Permission,
    consumer::{ConsumerStatus, SinkKind},
};
use serde_json::Value;
use std::collections::BTreeMap;

/// The keys that a consumer has for good. `from` is not compared, because it only says where a new consumer starts.
const FIXED: [&str; 3] = ["keyspace", "prefix", "sink"];

pub fn plan(input: Input<'_>, plan: &mut Plan) {
    let Input { file, state, .. } = input;
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (name, consumer) in &state.consumers {
        if !is_managed(consumer) {
            continue;
        }
        *counts.entry(&consumer.spec.keyspace).or_default() += 1;
        check_keyspace_change(input, consumer, plan);
        if file.consumers.as_ref().is_some_and(|listed| !listed.contains_key(name)) {
            plan.kept.push(Change::new(name, Action::DropConsumer));
        }
    }
    let mut total = state.consumers.len();
    for (name, entry) in file.consumers.iter().flatten() {
        let spec = &entry.spec;
        let has_right = spec.sink.is_none() && state.caller.grants.contains(&Permission::Admin.on(&spec.keyspace, ""));
        if !has_right && !is_administrator(&state.caller) {
            let scope = if spec.sink.is_some() { "the cluster, which a sink needs" } else { spec.keyspace.as_str() };
            let user = quoted(&state.caller.user);
            plan.problems.deny(entry.line, format!("consumer {name}: user {user} lacks admin on {scope}"));
            continue;
        }
        if let Some(current) = state.consumers.get(name) {
            compare(input, entry, current, plan);
            continue;
        }
        create(input, entry, plan);
        let count = counts.entry(&spec.keyspace).or_default();
        *count += 1;
        total += 1;
        if *count > KEYSPACE_CONSUMERS_MAX || total > CLUSTER_CONSUMERS_MAX {
            let limits = format!("{KEYSPACE_CONSUMERS_MAX} of a keyspace and {CLUSTER_CONSUMERS_MAX} in all");
            let problem = format!("the limit is {limits}: list fewer, or first drop some with `kvctl consumer drop`");
            refuse(entry, "keyspace", &problem, plan);
        }
    }
}

/// Refuses to prune a keyspace that a listed consumer needs.
pub fn check_drops(input: Input<'_>, plan: &mut Plan) {
    for entry in input.file.consumers.iter().flat_map(BTreeMap::values) {
        for keyspace in std::iter::once(&entry.spec.keyspace).chain(&entry.spec.dead_letter) {
            let is_drop = |change: &Change| matches!(change.action, Action::DropKeyspace) && change.name == *keyspace;
            if plan.changes.iter().any(is_drop) {
                refuse(entry, "keyspace", &format!("--prune would drop {keyspace}: list it under keyspaces"), plan);
            }
        }
    }
}

fn create(input: Input<'_>, entry: &ConsumerEntry, plan: &mut Plan) {
    let spec = &entry.spec;
    if let Some(problem) = source_problem(input, &spec.keyspace) {
        refuse(entry, "keyspace", &problem, plan);
    }
    if let Some(keyspace) = &spec.dead_letter
        && !exists(input, keyspace)
    {
        refuse(entry, "dead-letter", &unknown(keyspace), plan);
    }
    if let Some(sink) = &spec.sink
        && input.state.sinks.as_ref().is_some_and(|sinks| !sinks.contains(sink))
    {
        let fix = format!("correct the name, or add [sinks.{sink}] to every node's configuration and restart them");
        refuse(entry, "sink", &format!("unknown sink {sink}: {fix}"), plan);
    }
    plan.changes.push(Change::new(&spec.name, Action::CreateConsumer(Box::new(spec.clone()))));
}

fn compare(input: Input<'_>, entry: &ConsumerEntry, current: &ConsumerStatus, plan: &mut Plan) {
    let name = &entry.spec.name;
    if current.is_keyspace_dropped {
        let problem = format!("its keyspace was dropped: undrop that, or run `kvctl consumer drop {name}`");
        return refuse(entry, "keyspace", &problem, plan);
    }
    let has: BTreeMap<&str, Value> = values(&current.spec).into_iter().collect();
    for (key, wanted) in values(&entry.spec) {
        if FIXED.contains(&key) && has.get(key) != Some(&wanted) {
            let from = has.get(key).map_or_else(|| "not set".to_owned(), flow);
            let fix = "add a consumer with another name, and remove this one once it has caught up";
            refuse(entry, key, &format!("{key} is {from} and cannot become {}: {fix}", flow(&wanted)), plan);
        }
    }
    if let Some(keyspace) = &entry.spec.dead_letter
        && entry.spec.dead_letter != current.spec.dead_letter
    {
        if !exists(input, keyspace) {
            refuse(entry, "dead-letter", &unknown(keyspace), plan);
        }
        plan.changes.push(Change::new(name, Action::SetDeadLetter(keyspace.clone())));
    }
    if let Some(policy) = entry.spec.on_full.filter(|policy| Some(*policy) != current.spec.on_full) {
        plan.changes.push(Change::new(name, Action::SetBacklogPolicy(policy)));
    }
    if entry.given.contains_key("paused") && entry.spec.start_paused != current.is_paused {
        plan.changes.push(Change::new(name, Action::PauseConsumer(entry.spec.start_paused)));
    }
}

/// Refuses the settings of a keyspace that one of its consumers rules out.
fn check_keyspace_change(input: Input<'_>, consumer: &ConsumerStatus, plan: &mut Plan) {
    let keyspace = &consumer.spec.keyspace;
    let Some(entry) = input.file.keyspaces.as_ref().and_then(|listed| listed.get(keyspace)) else { return };
    for setting in &entry.settings {
        let value = setting.values.first().map_or(&[][..], Vec::as_slice);
        let is_ruled_out = match setting.name {
            "changes" => value == b"keys",
            "max-bytes" | "default-ttl" => consumer.sink_kind == Some(SinkKind::Postgres) && value != b"off",
            _ => false,
        };
        if is_ruled_out {
            let name = &consumer.spec.name;
            let fix = format!("leave it out, or first run `kvctl consumer drop {name}`");
            let problem = format!("keyspace {keyspace}: {}: consumer {name} rules it out: {fix}", setting.name);
            plan.problems.add(setting.line, problem);
        }
    }
}

/// Why the keyspace, with the settings that the file gives it, cannot have consumers.
fn source_problem(input: Input<'_>, keyspace: &str) -> Option<String> {
    if !exists(input, keyspace) {
        return Some(unknown(keyspace));
    }
    let current = input.state.keyspaces.get(keyspace).map(|keyspace| &keyspace.settings.spec);
    let mode = given(input, keyspace, "mode").or(current.map(|spec| spec.mode.as_str()));
    if mode == Some("ap") {
        return Some(format!("{keyspace} has mode ap: only a keyspace of mode cp can have consumers"));
    }
    let changes = given(input, keyspace, "changes").or(current.map(|spec| spec.changes.as_str()));
    if !changes.is_some_and(|changes| changes.starts_with("new")) {
        return Some(format!("{keyspace} keeps only the keys of its changes: give it \"changes: new\""));
    }
    None
}

fn given<'a>(input: Input<'a>, keyspace: &str, setting: &str) -> Option<&'a str> {
    let entry = input.file.keyspaces.as_ref()?.get(keyspace)?;
    let setting = entry.settings.iter().find(|other| other.name == setting)?;
    str::from_utf8(setting.values.first()?).ok()
}

fn exists(Input { file, state, .. }: Input<'_>, keyspace: &str) -> bool {
    state.keyspaces.contains_key(keyspace) || file.keyspaces.as_ref().is_some_and(|all| all.contains_key(keyspace))
}

fn unknown(keyspace: &str) -> String {
    format!("unknown keyspace {keyspace}: correct the name, or add it under keyspaces")
}

fn refuse(entry: &ConsumerEntry, key: &str, problem: &str, plan: &mut Plan) {
    let line = entry.given.get(key).copied().unwrap_or(entry.line);
    plan.problems.add(line, format!("consumer {}: {problem}", entry.spec.name));
}
