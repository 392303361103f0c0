//! Plans which indexes are created and dropped. A keyspace without the key `indexes` keeps those that it has.

use super::{Input, Plan};
use crate::commands::{
    cluster_file::{
        change::{Action, Change},
        file::{IndexList, KeyspaceEntry},
        state::Keyspace,
        yaml::quoted,
    },
    index::Definition,
};
use kvorum_api::limits::INDEXES_MAX;

/// Drops the indexes whose type changes.
pub fn drop_changed(Input { file, state, .. }: Input<'_>, plan: &mut Plan) {
    for (name, entry) in file.keyspaces.iter().flatten() {
        let (Some(listed), Some(keyspace)) = (&entry.indexes, state.keyspaces.get(name)) else { continue };
        for index in &keyspace.indexes {
            if listed.definitions.iter().any(|wanted| wanted.field == index.field && wanted.kind != index.kind) {
                plan.changes.push(Change::new(name, Action::DropIndex(index.clone())));
            }
        }
    }
}

pub fn create_and_prune(Input { file, state, .. }: Input<'_>, plan: &mut Plan) {
    for (name, entry) in file.keyspaces.iter().flatten() {
        let keyspace = state.keyspaces.get(name);
        let current = keyspace.map_or(&[][..], |keyspace| &keyspace.indexes[..]);
        let unchanged = IndexList { line: entry.line, definitions: current.to_vec() };
        let listed = entry.indexes.as_ref().unwrap_or(&unchanged);
        let subject = format!("keyspace {}: indexes", quoted(name));
        let mut count = listed.definitions.len();
        for index in current {
            if listed.definitions.iter().all(|wanted| wanted.field != index.field) {
                plan.kept.push(Change::new(name, Action::DropIndex(index.clone())));
                count += 1;
            }
        }
        for wanted in listed.definitions.iter().filter(|wanted| !current.contains(wanted)) {
            plan.changes.push(Change::new(name, Action::CreateIndex(wanted.clone())));
        }
        if count > INDEXES_MAX {
            let fix = "list fewer, or first drop some with `kvctl index drop`";
            plan.problems
                .add(listed.line, format!("{subject}: it would have {count}, the limit is {INDEXES_MAX}: {fix}"));
        }
        if let Some(problem) = conflict(entry, keyspace, &listed.definitions) {
            plan.problems.add(listed.line, format!("{subject}: {problem}"));
        }
    }
}

/// Why the keyspace, with the settings that the file gives it, cannot have these indexes.
fn conflict(entry: &KeyspaceEntry, keyspace: Option<&Keyspace>, indexes: &[Definition]) -> Option<String> {
    let given = |name: &str| {
        let setting = entry.settings.iter().find(|setting| setting.name == name)?;
        str::from_utf8(setting.values.first()?).ok()
    };
    let current = keyspace.map(|keyspace| &keyspace.settings);
    let mode = given("mode").or(current.map(|settings| settings.spec.mode.as_str()));
    if mode == Some("ap") && !indexes.is_empty() {
        return Some("only a keyspace of mode cp can have indexes: leave them out".to_owned());
    }
    None
}
