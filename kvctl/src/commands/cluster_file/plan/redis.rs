//! Plans the moves of Redis database numbers. The cluster gives a keyspace only a number that no other has, so a
//! keyspace first gives up the numbers that the file moves away from it.

use super::{Input, Plan};
use crate::commands::cluster_file::{
    change::{Action, Change, Difference},
    settings::Settings,
};
use kvorum_api::{KeyspaceOptions, RedisNumbers};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

const SETTING: &str = "redis-db";

/// Must follow the planning of the keyspaces, whose changes it rewrites.
pub fn release_moved_numbers(Input { file, state, .. }: Input<'_>, plan: &mut Plan) {
    let mut before = BTreeMap::new();
    for (name, keyspace) in &state.keyspaces {
        if let Some(numbers) = &keyspace.settings.options.redis_db {
            before.insert(name.clone(), numbers.clone());
        }
    }
    let mut after = before.clone();
    for change in &plan.changes {
        if let Action::CreateKeyspace(settings, _) | Action::AlterKeyspace(settings, _) = &change.action
            && let Some(numbers) = &settings.options.redis_db
        {
            after.insert(change.name.clone(), numbers.clone());
        }
    }
    let mut holders = BTreeMap::new();
    for (name, numbers) in &after {
        for number in &numbers.0 {
            if let Some(other) = holders.insert(*number, name) {
                let entry = |name: &String| file.keyspaces.as_ref()?.get(name);
                let line = entry(name).or(entry(other)).map(|entry| entry.line);
                let fix = format!("give one of them another {SETTING}, or off");
                plan.problems.add(line, format!("keyspaces {other} and {name} would both be database {number}: {fix}"));
            }
        }
    }
    for (name, numbers) in &before {
        if numbers.0.iter().any(|number| holders.get(number).is_some_and(|holder| *holder != name)) {
            let kept: BTreeSet<u32> = &numbers.0 & &after[name].0;
            release(plan, name, numbers, &RedisNumbers(kept));
        }
    }
}

/// Puts a change before all others that leaves the keyspace only `kept`, and has its later change start from there.
fn release(plan: &mut Plan, name: &str, numbers: &RedisNumbers, kept: &RedisNumbers) {
    let to = json!(kept.to_string());
    plan.changes.retain_mut(|change| {
        let Action::AlterKeyspace(_, differences) = &mut change.action else { return true };
        if change.name == name {
            for difference in differences.iter_mut().filter(|difference| difference.setting == SETTING) {
                difference.from = to.clone();
            }
            differences.retain(|difference| difference.from != difference.to);
        }
        !differences.is_empty()
    });
    let settings = Settings { options: KeyspaceOptions::default().redis_db(kept.clone()), ..Settings::default() };
    let difference = Difference { setting: SETTING, from: json!(numbers.to_string()), to };
    plan.changes.insert(0, Change::new(name, Action::AlterKeyspace(Box::new(settings), vec![difference])));
}
