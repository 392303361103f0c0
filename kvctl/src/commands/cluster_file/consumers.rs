//! A consumer as the cluster file describes it: its keys, and their values in one spelling.

use super::settings::key_value;
use kvorum_client::consumer::{ConsumerSpec, ConsumerStatus};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The keys of an entry.
pub const KEYS: [&str; 7] = ["keyspace", "prefix", "from", "sink", "dead-letter", "on-full", "paused"];

#[derive(Debug, Default, PartialEq)]
pub struct ConsumerEntry {
    pub line: usize,
    /// With the defaults for the keys that the file leaves out.
    pub spec: ConsumerSpec,
    /// The line of each key that the file gives.
    pub given: BTreeMap<&'static str, usize>,
}

/// The keys that are set.
pub fn values(spec: &ConsumerSpec) -> Vec<(&'static str, Value)> {
    let mut values = vec![("keyspace", json!(spec.keyspace))];
    if !spec.prefix.is_empty() {
        values.push(("prefix", key_value(&spec.prefix)));
    }
    values.push(("from", json!(spec.start.as_str())));
    if let Some(sink) = &spec.sink {
        values.push(("sink", json!(sink)));
    }
    if let Some(keyspace) = &spec.dead_letter {
        values.push(("dead-letter", json!(keyspace)));
    }
    if let Some(policy) = spec.on_full {
        values.push(("on-full", json!(policy.as_str())));
    }
    if spec.start_paused {
        values.push(("paused", json!(true)));
    }
    values
}

/// Whether a dump lists it and `--prune` may drop it. The others wait for an undrop or for a restore.
pub fn is_managed(consumer: &ConsumerStatus) -> bool {
    !consumer.is_keyspace_dropped && !super::is_being_restored(&consumer.spec.keyspace)
}
