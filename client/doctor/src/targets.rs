//! The checks of the node settings that decide where data goes: `redis.databases` and the targets of sinks.

use super::{Facts, Findings, node_id, setting};
use kvorum_api::{Feature, proto::NodeSample, text::named};
use std::collections::BTreeMap;

/// The keyspaces that a node lists as its Redis databases. `None` if it has no Redis port, or sent no settings.
#[must_use]
pub fn redis_list(node: &NodeSample) -> Option<Vec<String>> {
    if setting(node, "node.listen_redis").is_empty() {
        return None;
    }
    // The setting is an array of quoted names, and no name has a quote.
    let names = setting(node, "redis.databases").split('"').skip(1).step_by(2);
    let names: Vec<String> = names.map(str::to_owned).collect();
    Some(if names.is_empty() { vec!["default".to_owned()] } else { names })
}

impl Findings {
    /// From feature version 7 on the cluster map has the numbers, and each node reports how its list differs from it.
    pub(super) fn redis_databases(&mut self, facts: &Facts) {
        if facts.upgrade.as_ref().is_ok_and(|upgrade| Feature::RedisDatabases.is_in(upgrade.behaviour)) {
            return;
        }
        let mut lists: BTreeMap<Vec<String>, Vec<u64>> = BTreeMap::new();
        for node in &facts.sample.nodes {
            if let Some(list) = redis_list(node) {
                lists.entry(list).or_default().push(node_id(node));
            }
        }
        if lists.len() > 1 {
            let each: Vec<_> = lists.iter().map(|(list, ids)| format!("{list:?} on {}", named("node", ids))).collect();
            let fix = "give all nodes the same list, and restart them: a number must select the same keyspace on each";
            self.error("config_drift", format!("redis.databases is {}", each.join(", but ")), fix);
        }
    }

    /// Each shard's leader delivers with its own settings, so differing targets each get a part of the events.
    pub(super) fn sink_targets(&mut self, nodes: &[NodeSample]) {
        let mut sinks: BTreeMap<&str, BTreeMap<&str, Vec<u64>>> = BTreeMap::new();
        for node in nodes {
            for (key, checksum) in &node.settings {
                if let Some(sink) = key.strip_prefix("sinks.").and_then(|rest| rest.strip_suffix(".target")) {
                    sinks.entry(sink).or_default().entry(checksum).or_default().push(node_id(node));
                }
            }
        }
        for (sink, targets) in sinks.into_iter().filter(|(_, targets)| targets.len() > 1) {
            let mut groups: Vec<&Vec<u64>> = targets.values().collect();
            groups.sort();
            let each: Vec<String> = groups.into_iter().map(|ids| named("node", ids)).collect();
            let message = format!("[sinks.{sink}] has one target on {}", each.join(", and another on "));
            self.error("config_drift", message, "configure the sink alike on all nodes, and restart them");
        }
    }
}
