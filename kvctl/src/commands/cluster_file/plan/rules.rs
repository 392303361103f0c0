//! The rules for a keyspace's settings that the flags' parser leaves to the cluster.
//!
//! The cluster checks them at each change. They are repeated here to refuse a file before its first change.

use crate::commands::{
    cluster_file::settings::{Settings, mode_problem, size_text},
    keyspace::{bound, placement},
};
use kvorum_analytics::keyspace::parse_schema;
use kvorum_api::{
    limits::{DELIMITER_BYTES_MAX, SCHEMA_BYTES_MAX, SPLIT_BYTES_MAX, VALUE_BYTES_CEILING},
    partition::{HASH_TAG, kept_prefix},
    placement::{SHARDS_MAX, zone_counts},
    prefix_end,
};
use serde_json::Value;
use std::collections::BTreeMap;

const SPLIT_SIZE_MIN: u64 = 64 << 10;

/// A keyspace that is created or altered.
pub struct Keyspace<'a> {
    /// What the file gives.
    pub wanted: &'a Settings,
    /// Before the change; `wanted` for a new keyspace.
    pub current: &'a Settings,
    /// Every setting after the change.
    pub after: BTreeMap<&'static str, Value>,
    pub active_nodes: usize,
    /// The zone of each active node.
    pub zones: &'a [String],
}

impl Keyspace<'_> {
    fn is(&self, setting: &str, values: &[&str]) -> bool {
        values.iter().any(|value| self.after[setting] == *value)
    }

    fn is_pinned_whole(&self) -> bool {
        self.wanted.placement.regions.iter().flatten().any(|region| region.prefix.is_empty())
    }

    /// Why the cluster would refuse this setting.
    pub fn problem(&self, setting: &str) -> Option<String> {
        let is_ap = self.is("mode", &["ap"]);
        let has_interval = !self.is("durability", &["synced"]);
        let is_columnar = self.after["columnar"] == true;
        let problem = match setting {
            "replicas" => return self.replicas_problem(),
            "split-at" => return self.split_problem(),
            "max-bytes" => {
                let shards = self.after["shards"].as_u64().unwrap_or(1) as usize;
                return kvorum_api::bound::size_problem(self.wanted.bound.max_bytes.unwrap_or(0), shards);
            }
            "split" | "split-size" | "keep-together" | "region" | "leader-zone" | "leaders" => {
                return self.placement_problem(setting);
            }
            "schema" => return self.schema_problem(),
            "value-bytes-max" if self.wanted.spec.value_bytes_max > VALUE_BYTES_CEILING as u64 => {
                return Some(format!("the limit is {}", size_text(VALUE_BYTES_CEILING as u64)));
            }
            "leases" if is_ap && self.after["leases"] == true => {
                "an ap keyspace has no leader to hold a lease: leave it out, and read at level one"
            }
            "changes" if !is_ap && self.is("changes", &["off"]) => {
                "a cp keyspace always keeps a changelog: use keys for the smallest one"
            }
            "durability" if has_interval && self.is("merge", &["counter", "set", "typed"]) => {
                "counters, sets and typed keys must not lose writes: leave the interval out, or merge by lww or siblings"
            }
            "write-ack" if has_interval && !self.is("write-ack", &["quorum", "all"]) => {
                "with an interval, a write could be in the memory of only one node or zone: use quorum or all"
            }
            "eviction" if bound::has_policy(self.wanted.bound) && self.is("max-bytes", &["off"]) => {
                kvorum_api::bound::EVICTION_NEEDS_BOUND
            }
            "columnar" if is_columnar && self.is("merge", &["siblings", "set"]) => {
                "a keyspace with several values for each key cannot be queried: merge by lww, typed or counter"
            }
            _ => mode_problem(setting, self.after["mode"].as_str()?, self.after["merge"].as_str()?)?,
        };
        Some(problem.to_owned())
    }

    fn zone_counts_problem(&self, counts: &str) -> Option<String> {
        for (zone, count) in zone_counts(counts).ok()? {
            let nodes = self.zones.iter().filter(|other| **other == zone).count();
            if nodes < count as usize {
                return Some(format!("{count} need as many nodes, and {zone} has {nodes}: add nodes, or write fewer"));
            }
        }
        None
    }

    fn replicas_problem(&self) -> Option<String> {
        if let Some(counts) = &self.wanted.options.zone_replicas {
            return self.zone_counts_problem(counts);
        }
        let replicas = self.wanted.spec.replicas as usize;
        let nodes = self.active_nodes;
        if replicas.is_multiple_of(2) {
            Some(format!("{replicas} survive no more failures than {}: write an odd number", replicas - 1))
        } else if replicas > nodes {
            Some(format!("{replicas} need as many nodes, and the cluster has {nodes}: add nodes, or write fewer"))
        } else {
            None
        }
    }

    fn split_problem(&self) -> Option<String> {
        let bytes: usize = self.wanted.spec.split_at.iter().map(|key| key.len()).sum();
        if self.wanted.shards() > SHARDS_MAX as usize {
            Some(format!("it makes {} shards, and the limit is {SHARDS_MAX}", self.wanted.shards()))
        } else if bytes > SPLIT_BYTES_MAX {
            Some(format!("the keys have {bytes} bytes, and the limit is {SPLIT_BYTES_MAX}: shorten them"))
        } else {
            None
        }
    }

    fn placement_problem(&self, setting: &str) -> Option<String> {
        let wanted = &self.wanted.placement;
        let is_off = match setting {
            "region" => wanted.regions.is_none(),
            "leaders" => self.is(setting, &["spread"]),
            _ => self.is(setting, &[placement::OFF]),
        };
        let problem = match setting {
            _ if is_off => return None,
            "split" if self.is("mode", &["ap"]) => "ap shards do not split: leave it out, and give enough shards",
            "leader-zone" | "leaders" if self.is("mode", &["ap"]) => "an ap keyspace has no leaders: leave it out",
            "split-size" if !self.is("split", &["auto"]) => "it is for automatic splits: write split: auto",
            "split-size" if wanted.split_bytes.is_some_and(|bytes| bytes < SPLIT_SIZE_MIN) => {
                return Some(format!("the minimum is {}", size_text(SPLIT_SIZE_MIN)));
            }
            "region" if self.after["replicas"].is_string() => "the replicas are counted by zone: leave it out",
            "region" if self.is_pinned_whole() => return self.region_problem(),
            "region" if !self.is("shard-by", &["range"]) => {
                "a hash scatters the keys of a prefix: write shard-by: range"
            }
            "keep-together" => return self.delimiter_problem(),
            "region" => return self.region_problem().or_else(|| self.delimiter_problem()),
            "leader-zone" if !self.zones.iter().any(|zone| self.after["leader-zone"] == *zone) => {
                "no active node is in that zone: see `kvctl node list`"
            }
            _ => return None,
        };
        Some(problem.to_owned())
    }

    /// Checks `keep-together` against the boundaries of the shards and of the regions.
    fn delimiter_problem(&self) -> Option<String> {
        if self.is("keep-together", &[placement::OFF]) {
            return None;
        }
        let wanted = &self.wanted.placement;
        let current = &self.current.placement;
        let delimiter = wanted.keep_together.as_ref().or(current.keep_together.as_ref())?;
        if delimiter.len() > DELIMITER_BYTES_MAX {
            return Some(format!("a delimiter has at most {DELIMITER_BYTES_MAX} bytes: write one such as /"));
        }
        if !self.is("shard-by", &["range"]) {
            return None;
        }
        if *delimiter == HASH_TAG {
            return Some("{} stands for hash tags, which need shard-by: hash:N".to_owned());
        }
        let mut boundaries: Vec<Vec<u8>> = self.current.spec.split_at.iter().map(|key| key.to_vec()).collect();
        if self.after["region"].as_array().is_some_and(|regions| !regions.is_empty()) {
            for region in wanted.regions.as_ref().or(current.regions.as_ref()).into_iter().flatten() {
                boundaries.push(region.prefix.to_vec());
                boundaries.extend(prefix_end(&region.prefix));
            }
        }
        let inside = boundaries.iter().find(|key| kept_prefix(key, delimiter).len() < key.len())?;
        Some(format!(
            "the boundary at \"{}\" separates keys that would be kept together: write another delimiter, or none",
            inside.escape_ascii()
        ))
    }

    fn region_problem(&self) -> Option<String> {
        let replicas = match self.after["replicas"].as_u64().unwrap_or(0) as usize {
            0 if self.active_nodes >= 3 => 3,
            0 => 1,
            replicas => replicas,
        };
        let regions = self.wanted.placement.regions.as_deref().unwrap_or_default();
        for region in regions {
            if regions.iter().filter(|other| other.prefix.starts_with(&region.prefix)).count() > 1 {
                return Some("two regions overlap: no prefix may begin with another".to_owned());
            }
            let nodes = self.zones.iter().filter(|zone| region.zones.contains(zone)).count();
            if nodes < replicas {
                let zones = region.zones.join(", ");
                return Some(format!(
                    "{replicas} replicas need as many nodes, and {zones} has {nodes}: add nodes there"
                ));
            }
        }
        None
    }

    fn schema_problem(&self) -> Option<String> {
        let schema = self.wanted.options.schema.as_deref()?;
        if schema.len() > SCHEMA_BYTES_MAX {
            return Some(format!("it has {} bytes, and the limit is {SCHEMA_BYTES_MAX}", schema.len()));
        }
        parse_schema(schema).err().map(|error| error.to_string())
    }
}
