//! The capability matrix: which features each mode supports. The server enforces it, `kvctl keyspace capabilities`
//! prints it, and the client's types follow it.
//!
//! **Invariant.** An unsupported feature is rejected by name, never ignored. A supported one is served.

use crate::level::{Mode, ReadLevel};
use std::time::Duration;

/// A mode's level of support for a feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// Supported, and the default.
    Default,
    /// Supported.
    Yes,
    /// Always on, with no alternative.
    Always,
    /// Not supported, because the mode cannot give this guarantee.
    Refused,
    /// Possible in this mode, but not implemented in this build.
    NotInThisBuild,
}

/// One row of the matrix: a feature and its support in each mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capability {
    /// The feature's name, which is also its lookup key.
    pub feature: &'static str,
    /// In a CP keyspace.
    pub cp: Support,
    /// In an AP keyspace.
    pub ap: Support,
}

impl Support {
    /// The text used on the wire and in output.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Support::Default => "default",
            Support::Yes => "yes",
            Support::Always => "always",
            Support::Refused => "refused",
            Support::NotInThisBuild => "not in this build",
        }
    }

    /// Whether a request for it is served.
    #[must_use]
    pub const fn is_served(self) -> bool {
        matches!(self, Support::Default | Support::Yes | Support::Always)
    }
}

impl Capability {
    const fn of(feature: &'static str, cp: Support, ap: Support) -> Self {
        Capability { feature, cp, ap }
    }

    /// The feature's support in `mode`.
    #[must_use]
    pub const fn offer(&self, mode: Mode) -> Support {
        match mode {
            Mode::Cp => self.cp,
            Mode::Ap => self.ap,
        }
    }
}

/// Modes × features.
pub const CAPABILITIES: &[Capability] = {
    use Support::{Always, Default, Refused, Yes};
    &[
        Capability::of("keyspaces of this mode", Yes, Yes),
        Capability::of("read level linearizable", Default, Refused),
        Capability::of("read level session", Yes, Default),
        Capability::of("read level bounded", Yes, Yes),
        Capability::of("read level local", Yes, Refused),
        Capability::of("read level one", Refused, Yes),
        Capability::of("read level quorum", Refused, Yes),
        Capability::of("read level local_quorum", Refused, Yes),
        Capability::of("read level all", Refused, Yes),
        Capability::of("write acknowledgement majority", Always, Refused),
        Capability::of("write acknowledgement one", Refused, Yes),
        Capability::of("write acknowledgement quorum", Refused, Default),
        Capability::of("write acknowledgement local_quorum", Refused, Yes),
        Capability::of("write acknowledgement all", Refused, Yes),
        Capability::of("conditions and compare-and-set", Yes, Refused),
        Capability::of("increments", Yes, Yes),
        Capability::of("atomic batches within a shard", Yes, Refused),
        Capability::of("lease reads", Yes, Refused),
        Capability::of("transactions across shards", Yes, Refused),
        Capability::of("leases and locks", Yes, Refused),
        Capability::of("snapshots and history", Yes, Refused),
        Capability::of("indexes", Yes, Refused),
        Capability::of("hashes, sets and sorted sets", Yes, Yes),
        Capability::of("lists and streams", Yes, Refused),
        Capability::of("bounds", Yes, Refused),
        Capability::of("shard splits", Yes, Refused),
        Capability::of("regions", Yes, Yes),
        Capability::of("replicas by zone", Refused, Yes),
        Capability::of("conversion and read-only", Yes, Yes),
        Capability::of("merge rule lww", Refused, Default),
        Capability::of("merge rule siblings", Refused, Yes),
        Capability::of("merge rule counter", Refused, Yes),
        Capability::of("merge rule set", Refused, Yes),
        Capability::of("merge rule typed", Refused, Yes),
        Capability::of("time to live", Yes, Yes),
        Capability::of("touch and a default time to live", Yes, Yes),
        Capability::of("updates in place", Yes, Refused),
        Capability::of("scan", Yes, Yes),
        Capability::of("change streams", Yes, Yes),
        Capability::of("consumers and sinks", Yes, Refused),
        Capability::of("caches", Yes, Yes),
        Capability::of("aggregates", Yes, Yes),
        Capability::of("durability synced", Always, Default),
        Capability::of("durability interval (write-behind)", Refused, Yes),
    ]
};

/// One level of each kind, in the order of the table; the bound is an example.
pub const LEVELS: &[ReadLevel] = &[
    ReadLevel::Linearizable,
    ReadLevel::Session,
    ReadLevel::Bounded(Duration::from_millis(200)),
    ReadLevel::Local,
    ReadLevel::One,
    ReadLevel::Quorum,
    ReadLevel::All,
];

/// The support for the named feature in `mode`.
///
/// # Panics
/// If there is no feature of that name.
#[must_use]
pub fn offer(feature: &str, mode: Mode) -> Support {
    let row = CAPABILITIES.iter().find(|row| row.feature == feature);
    row.unwrap_or_else(|| panic!("the table has no feature {feature:?}")).offer(mode)
}

/// The support for a read level in `mode`.
#[must_use]
pub fn offer_of_level(level: ReadLevel, mode: Mode) -> Support {
    offer(
        match level {
            ReadLevel::Linearizable => "read level linearizable",
            ReadLevel::Session => "read level session",
            ReadLevel::Bounded(_) => "read level bounded",
            ReadLevel::Local => "read level local",
            ReadLevel::One => "read level one",
            ReadLevel::Quorum => "read level quorum",
            ReadLevel::All => "read level all",
        },
        mode,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mode_levels_text_matches_the_matrix() {
        for mode in [Mode::Cp, Mode::Ap] {
            for level in LEVELS {
                let is_named = mode.levels().contains(level.as_str());
                assert_eq!(is_named, offer_of_level(*level, mode) != Support::Refused, "{mode} {level}");
            }
        }
    }

    #[test]
    fn every_feature_has_one_row() {
        for (index, row) in CAPABILITIES.iter().enumerate() {
            assert!(CAPABILITIES[index + 1..].iter().all(|other| other.feature != row.feature), "{}", row.feature);
        }
        assert_eq!(offer("increments", Mode::Cp), Support::Yes);
    }
}
