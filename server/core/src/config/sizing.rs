//! Derives the memory budgets that are not configured from the memory that the node may use.
//!
//! The budgets add up to about 85 %, and are rarely full at once. The rest is for idle connections,
//! Raft state, the allocator and the page cache.

use super::{ConfigError, layers::section_mut, units};
use toml::Table;

const MIB: u64 = 1 << 20;

/// The least that `limits.memory` may be. Below it a node has too little beside its budgets.
const MEMORY_MIN: u64 = 256 * MIB;

/// Section, name, divisor of the memory, and the bounds in MiB. Buffers gain nothing beyond their defaults.
const BUDGETS: [(&str, &str, u64, u64, u64); 7] = [
    ("storage", "engine_memory", 4, 0, u64::MAX),
    ("query", "memory_max", 8, 0, u64::MAX),
    ("query", "mirror_bytes_max", 8, 0, u64::MAX),
    ("limits", "request_bytes_in_flight_max", 16, (crate::limits::REQUEST_BYTES_MAX as u64).div_ceil(MIB), 128),
    ("limits", "client_buffers", 4, 0, u64::MAX),
    ("limits", "watch_buffer", 32, 0, 64),
    ("storage", "journal_cache", 64, 0, 16),
];

/// Adds the missing budgets to a checked table. `limits.memory` takes precedence over `cgroup_limit`, and records it.
pub(super) fn fill_budgets(table: &mut Table, cgroup_limit: Option<u64>) -> Result<(), ConfigError> {
    let configured = table.get("limits").and_then(|limits| limits.get("memory")).and_then(toml::Value::as_str);
    let memory = match (configured.map(|text| units::size(text).expect("checked: size")), cgroup_limit) {
        (Some(0), _) | (None, None) => return Ok(()),
        (Some(..MEMORY_MIN), _) => {
            return Err(ConfigError::invalid("limits.memory", "must be at least 256MiB, or 0B for fixed budgets"));
        }
        (Some(memory), _) => memory,
        (None, Some(limit)) => limit.max(MEMORY_MIN),
    };
    let mut fill = |section, name: &str, mib: u64| {
        section_mut(table, section).entry(name).or_insert_with(|| format!("{mib}MiB").into());
    };
    fill("limits", "memory", memory / MIB);
    for (section, name, divisor, min, max) in BUDGETS {
        fill(section, name, (memory / MIB / divisor).clamp(min, max));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn budgets_mib(text: &str, cgroup_limit_mib: Option<u64>) -> [u64; 3] {
        let config = Config::parse_within(Some(text), [], cgroup_limit_mib.map(|mib| mib * MIB)).unwrap();
        let printed = Config::parse(Some(&config.to_toml()), []).unwrap();
        assert!(config.changed_keys(&printed).is_empty());
        [config.storage.engine_memory, config.query.memory_max, config.limits.watch_buffer].map(|bytes| bytes / MIB)
    }

    #[test]
    fn budgets_follow_the_limit_unless_they_are_configured() {
        assert_eq!(budgets_mib("", None), [256, 1_024, 64]);
        assert_eq!(budgets_mib("", Some(512)), [128, 64, 16]);
        assert_eq!(budgets_mib("", Some(100)), [64, 32, 8]);
        assert_eq!(budgets_mib("[storage]\nengine_memory = \"1GiB\"", Some(16_384)), [1_024, 2_048, 64]);
        assert_eq!(budgets_mib("[limits]\nmemory = \"1GiB\"", Some(512)), [256, 128, 32]);
        assert_eq!(budgets_mib("[limits]\nmemory = \"0B\"", Some(512)), [256, 1_024, 64]);
        assert!(Config::parse(Some("[limits]\nmemory = \"1MiB\""), []).is_err());
    }
}
