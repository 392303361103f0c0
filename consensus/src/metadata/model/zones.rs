//! Zone options of an AP keyspace: how many replicas each zone holds, and whether reads stay in their zone.
//!
//! **Invariant.** The counts are positive, in the order of their zones, and add up to the keyspace's replicas.

use kvorum_storage::record;

/// The zone options of a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ZoneOptions {
    /// The replicas of each shard by zone; empty = spread over all zones.
    pub replicas: Vec<(String, u32)>,
    /// Whether the default read level, which is `Quorum`, means `local_quorum`.
    pub reads_locally: bool,
    /// Whether its regions were set at feature version 6 or later.
    pub is_resident: bool,
}

record!(ZoneOptions { replicas, reads_locally, is_resident });

impl ZoneOptions {
    /// The counts as `--replicas` takes them: `eu=3,us=3`.
    #[must_use]
    pub fn replicas_text(&self) -> String {
        let counts: Vec<String> = self.replicas.iter().map(|(zone, count)| format!("{zone}={count}")).collect();
        counts.join(",")
    }
}
