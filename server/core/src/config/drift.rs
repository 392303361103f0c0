//! Configuration drift: reports where the configured keyspaces disagree with the cluster map, so that no setting is
//! silently ignored.
//!
//! Optional fields that are not set are not compared.

use super::{Config, Keyspace};
use crate::text::images_name;
use kvorum_api::{Feature, PlacementRange, Sharding, keyspace_options::OPTIONS};
use kvorum_consensus::metadata::{ClusterMap, KeyspaceRow};
use std::collections::BTreeMap;

/// Returns one message for each configured keyspace that is missing from the map or differs from it.
#[must_use]
pub fn differences(config: &Config, map: &ClusterMap) -> Vec<String> {
    let listed = config.keyspaces.iter().filter(|_| config.lists_keyspaces);
    listed.filter_map(|keyspace| difference(keyspace, map)).collect()
}

/// Returns one message for each entry of `redis.databases` that the map does not have, by its number.
#[must_use]
pub fn redis_differences(config: &Config, map: &ClusterMap) -> BTreeMap<u32, String> {
    let mut messages = BTreeMap::new();
    if config.node.listen_redis.is_none() || !map.has(Feature::RedisDatabases) {
        return messages;
    }
    for (number, listed) in (0..).zip(&config.redis_databases) {
        let actual = map.redis_keyspace(number);
        if actual != Some(listed) {
            let actual = actual.unwrap_or("no keyspace");
            let message = format!("redis.databases lists {listed} as database {number}, and the cluster has {actual}");
            messages.insert(number, message);
        }
    }
    messages
}

fn difference(keyspace: &Keyspace, map: &ClusterMap) -> Option<String> {
    let name = &keyspace.name;
    let Some(row) = map.keyspace(name) else {
        return Some(format!(
            "keyspace {name:?} is configured but does not exist: it was dropped, or added after bootstrap"
        ));
    };
    let fields = fields(keyspace, row, map);
    (!fields.is_empty()).then(|| format!("keyspace {name:?} differs from the configuration: {}", fields.join(", ")))
}

fn fields(keyspace: &Keyspace, row: &KeyspaceRow, map: &ClusterMap) -> Vec<String> {
    let spec = &keyspace.spec;
    let mut fields = Vec::new();
    let mut compare = |field: &str, listed: Option<String>, actual: String| {
        if let Some(listed) = listed.filter(|listed| *listed != actual) {
            fields.push(format!("{field} is {actual}, listed {listed}"));
        }
    };
    let ranges = initial_ranges(map, row);
    compare("shard_by", spec.sharding.map(|sharding| sharding.to_string()), row.sharding.to_string());
    compare("shards", spec.shards.map(|shards| shards.to_string()), ranges.len().to_string());
    compare("replicas", spec.replicas.map(|count| count.to_string()), row.replicas.to_string());
    compare("read_level", spec.read_level.map(|level| level.to_string()), row.read_level.to_string());
    compare("write_ack", spec.write_ack.map(|ack| ack.to_string()), row.write_ack.to_string());
    compare("durability", spec.interval_ms.map(durability), durability(row.interval_ms));
    compare("merge", spec.merge.map(|rule| rule.to_string()), row.merge.to_string());
    let bytes_max = row.limits.value_bytes_max;
    compare("value_bytes_max", spec.value_bytes_max.map(|bytes| format!("{bytes}B")), format!("{bytes_max}B"));
    let has_changelog = row.mode == kvorum_api::Mode::Cp || row.options.ap_changelog;
    let changes = |images| images_name(images).to_owned();
    compare("changes", spec.images.map(changes), if has_changelog { changes(row.images) } else { "off".to_owned() });
    let listed = spec.options.named();
    let actual = map.named_options(row);
    for option in OPTIONS {
        compare(option.name, option.get(&listed), option.get_or_default(&actual));
    }
    compare("split", spec.options.layout.split.map(|it| it.to_string()), row.options.layout.split.to_string());
    compare("leaders", spec.options.layout.leaders.map(|it| it.to_string()), row.options.layout.leaders.to_string());
    compare("leases", spec.has_leases.map(|leases| leases.to_string()), row.has_leases.to_string());
    // Split points are keys, so a difference in them is only named.
    let is_range = spec.sharding == Some(Sharding::Range) && row.sharding == Sharding::Range;
    if is_range && !spec.split_at.iter().eq(ranges.iter().skip(1).map(|range| &range.start)) {
        fields.push("split_at".to_owned());
    }
    fields
}

/// The ranges that the keyspace was created with, in order. Splits are no drift.
fn initial_ranges<'a>(map: &'a ClusterMap, row: &KeyspaceRow) -> Vec<&'a PlacementRange> {
    let mut ranges = Vec::new();
    for shard in map.shards_of(row.id) {
        let root = map.ancestors_of(shard.shard).pop().and_then(|root| map.extent_of(root));
        ranges.push(root.map_or(&shard.range, |(_, range)| range));
    }
    ranges.dedup();
    ranges
}

/// Formats the value as in the configuration file.
fn durability(interval_ms: u32) -> String {
    if interval_ms == 0 { "synced".to_owned() } else { format!("interval:{interval_ms}ms") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::NodeId;
    use kvorum_consensus::metadata::{BootstrapConfig, NodeRow, plan::plan_bootstrap};

    const LISTED: &str = r#"
[[keyspaces]]
name = "orders"
split_at = ["g", "p"]

[[keyspaces]]
name = "carts"
shard_by = "hash:4"
"#;

    fn config(text: &str) -> Config {
        Config::parse(Some(text), []).unwrap()
    }

    /// Returns the map that bootstrap creates from `config`.
    fn bootstrap_map(config: &Config) -> ClusterMap {
        let client = "127.0.0.1:1".to_owned();
        let peer = "127.0.0.1:2".to_owned();
        let node = NodeRow::of_this_build(NodeId(1), client, peer, String::new(), 0);
        let keyspaces = config.keyspaces.iter().map(|keyspace| (keyspace.name.clone(), keyspace.spec.clone()));
        let bootstrap = BootstrapConfig { nodes: vec![node], keyspaces: keyspaces.collect() };
        let mut map = ClusterMap::default();
        for edit in plan_bootstrap(&bootstrap, 0).unwrap().edits {
            map.apply(edit);
        }
        map
    }

    #[test]
    fn freshly_bootstrapped_map_has_no_drift() {
        let config = config(LISTED);
        assert_eq!(differences(&config, &bootstrap_map(&config)), Vec::<String>::new());
    }

    #[test]
    fn drift_names_each_field_with_both_values() {
        let map = bootstrap_map(&config(LISTED));
        let other = LISTED.replace("[\"g\", \"p\"]", "[\"g\", \"q\"]\nread_level = \"local\"\nchanges = \"new\"");
        let messages = differences(&config(&other), &map);
        assert_eq!(messages.len(), 1);
        for words in [", split_at", "read_level is linearizable, listed local"] {
            assert!(messages[0].contains(words), "{messages:?}");
        }
        assert!(!messages[0].contains("\"g\""), "{messages:?}");
        assert!(messages[0].contains("changes is keys, listed new"), "{messages:?}");
        let other = LISTED.replace("hash:4", "hash:8").replace("orders", "others");
        let messages = differences(&config(&other), &map);
        assert!(messages[0].contains("\"others\" is configured but does not exist"), "{messages:?}");
        assert!(messages[1].contains("shards is 4, listed 8"), "{messages:?}");
    }

    #[test]
    fn configuration_without_keyspaces_has_no_drift() {
        assert_eq!(differences(&config(""), &ClusterMap::default()), Vec::<String>::new());
    }
}
