//! Writes the state of a cluster as a cluster file. Pure.
//!
//! **Invariant.** Applying the result to that cluster changes nothing, also with `--prune`.

use super::{
    consumers,
    file::{DUMP_HEADER, END_MARK},
    is_being_restored,
    settings::{key_value, size_text},
    state::{Access, State},
    yaml::{flow, quoted},
};
use anyhow::Context as _;
use kvorum_client::auth::{Grant, Permission};
use serde_json::{Map, Value, json};

/// A keyspace, consumer, role or user with its keys, in the order in which they are written.
struct Entry {
    name: String,
    fields: Vec<(&'static str, Value)>,
}

pub struct Dump {
    sections: Vec<(&'static str, Vec<Entry>)>,
}

impl Dump {
    pub fn of(state: &State, access: &Access) -> anyhow::Result<Self> {
        let mut keyspaces = Vec::new();
        for (name, keyspace) in state.keyspaces.iter().filter(|(name, _)| !is_being_restored(name)) {
            let mut fields = keyspace.settings.values();
            fields.retain(|(setting, _)| keyspace.settings.is_dumped(setting));
            if !keyspace.indexes.is_empty() {
                fields.push(("indexes", keyspace.indexes.iter().map(ToString::to_string).collect()));
            }
            if let Some(bytes) = access.quotas.get(name) {
                fields.push(("quota", json!(size_text(*bytes))));
            }
            keyspaces.push(Entry { name: name.clone(), fields });
        }
        let mut roles = Vec::new();
        for (name, grants) in &access.roles {
            let unknown = || format!("role {} has a grant of a newer release: upgrade kvctl", quoted(name));
            let fields = vec![("grants", grants_value(grants).with_context(unknown)?)];
            roles.push(Entry { name: name.clone(), fields });
        }
        let mut users = Vec::new();
        for (name, user) in &access.users {
            let mut fields = vec![("roles", json!(user.roles))];
            if user.requests_per_second > 0 {
                fields.push(("quota", json!(user.requests_per_second)));
            }
            users.push(Entry { name: name.clone(), fields });
        }
        let mut managed = Vec::new();
        for consumer in state.consumers.values().filter(|consumer| consumers::is_managed(consumer)) {
            let mut spec = consumer.spec.clone();
            spec.start_paused = consumer.is_paused;
            managed.push(Entry { name: spec.name.clone(), fields: consumers::values(&spec) });
        }
        Ok(Dump {
            sections: vec![("keyspaces", keyspaces), ("consumers", managed), ("roles", roles), ("users", users)],
        })
    }

    pub fn yaml(&self) -> String {
        let mut lines = vec![DUMP_HEADER.to_owned()];
        for (section, entries) in &self.sections {
            lines.push(if entries.is_empty() { format!("{section}: {{}}") } else { format!("{section}:") });
            for entry in entries {
                lines.push(format!("  {}:", quoted(&entry.name)));
                for (key, value) in &entry.fields {
                    match value {
                        Value::Array(items) if items.iter().any(Value::is_object) => {
                            lines.push(format!("    {key}:"));
                            lines.extend(items.iter().map(|item| format!("      - {}", flow(item))));
                        }
                        _ => lines.push(format!("    {key}: {}", flow(value))),
                    }
                }
            }
        }
        lines.push(END_MARK.to_owned());
        lines.join("\n")
    }

    pub fn json(&self) -> Value {
        let mut document = Map::new();
        for (section, entries) in &self.sections {
            let entries = entries.iter().map(|entry| (entry.name.clone(), Value::from_iter(entry.fields.clone())));
            document.insert((*section).to_owned(), entries.collect());
        }
        Value::Object(document)
    }
}

/// Sorted grants as the file lists them; `None` if one has an action that this build does not know.
pub fn grants_value(grants: &[Grant]) -> Option<Value> {
    let mut items = Vec::new();
    for same in grants.chunk_by(|one, next| one.keyspace == next.keyspace && one.prefix == next.prefix) {
        let actions = same.iter().map(|grant| Permission::of(grant).map(|action| action.as_str()));
        let mut item = json!({ "actions": actions.collect::<Option<Vec<_>>>()? });
        let Grant { keyspace, prefix, .. } = &same[0];
        if keyspace.is_empty() {
            item["cluster"] = json!(true);
        } else {
            item["keyspace"] = json!(keyspace);
        }
        if !prefix.is_empty() {
            item["prefix"] = key_value(prefix);
        }
        items.push(item);
    }
    Some(Value::Array(items))
}
