//! Raises a cluster with the data of an older release to the minimum feature version.
//!
//! The raise is the command of `kvctl cluster upgrade finalize`, with the same blockers: every node must answer, and
//! must have announced this build or a later one. It is one row of the map, so a crash leaves it done or
//! undone, and the next metadata leader tries again. No log is migrated: each shard's leader then logs the new version,
//! and earlier entries are replayed under the version that they were logged with.
//!
//! **Invariant.** No version above the minimum is reached without `finalize`, so a rollback to the last release stays
//! possible.

use super::{MetadataError, MetadataService, READ_TIMEOUT};
use crate::metadata::{ClusterMap, ClusterVersion, MetadataCommand, upgrade_blockers};
use kvorum_api::{AdminError, NodeId, feature::FEATURE_VERSION_MIN};
use std::collections::BTreeSet;

const MINIMUM: ClusterVersion = ClusterVersion(FEATURE_VERSION_MIN);

impl MetadataService {
    /// On the leader, raises a map that is below the minimum version, unless a node blocks that.
    pub(crate) async fn raise_to_minimum_version(&self) -> Result<(), MetadataError> {
        let map = self.map();
        if !map.is_below_minimum_version() || !self.is_leader() || !blockers(&map, &self.lost()).is_empty() {
            return Ok(());
        }
        let command = MetadataCommand::RaiseFeatureVersion { feature_version: Some(MINIMUM) };
        match self.command(command, READ_TIMEOUT).await {
            Ok(_) => log_raise(&map),
            // The local map was outdated, or a node has just failed. The next round decides again.
            Err(AdminError::Invalid { problem, .. }) => tracing::debug!(problem, "the feature version was not raised"),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// What a cluster below the minimum version waits for, and what to do about it. `None` for any other cluster.
    #[must_use]
    pub fn minimum_version_wait(&self) -> Option<String> {
        let map = self.map();
        if map.is_below_minimum_version() { Some(describe_wait(&map, &self.lost())) } else { None }
    }
}

fn blockers(map: &ClusterMap, lost: &BTreeSet<NodeId>) -> Vec<String> {
    let mut blockers = upgrade_blockers(map, lost);
    for row in map.nodes.values() {
        let is_listed = lost.contains(&row.node) || row.build.is_empty();
        // A build that supports just the minimum is the last release, whose operator has chosen not to finalize. One
        // restarted node must not take away the way back for the whole cluster.
        if row.feature_version <= MINIMUM && !is_listed {
            blockers.push(format!("node {} last ran an older build", row.node));
        }
    }
    blockers
}

fn describe_wait(map: &ClusterMap, lost: &BTreeSet<NodeId>) -> String {
    let mut blockers = blockers(map, lost);
    if blockers.is_empty() {
        blockers.push("the metadata leader has not raised it yet".to_owned());
    }
    format!(
        "the cluster is at feature version {}, and serves requests once it has raised itself to {FEATURE_VERSION_MIN}: \
         {}. Run this build on every node. If a node is gone for good, forget it; first join a new node if the others \
         are too few for its replicas",
        map.feature_version.0,
        blockers.join("; ")
    )
}

/// Also names the keyspaces that behave differently from now on, because no operator has confirmed the raise.
fn log_raise(before: &ClusterMap) {
    tracing::info!(from = before.feature_version.0, to = FEATURE_VERSION_MIN, "raised the cluster's feature version");
    for row in before.keyspaces.values().filter(|row| !row.is_dropped()) {
        if row.options.bound.bytes_max > 0 && row.options.bound.default_ttl_ms == 0 {
            tracing::warn!(
                keyspace = row.name,
                "new strings of this bounded keyspace no longer expire after 365 days, and so `safe` does not evict \
                 them: if they must, run `kvctl keyspace alter NAME --default-ttl 365d`"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{plan::plan, scheduler::tests::cluster};

    /// Three nodes of this build, whose cluster is at version 4.
    fn outdated() -> ClusterMap {
        ClusterMap { feature_version: ClusterVersion(4), ..cluster(&[0, 0, 0], &[]) }
    }

    #[test]
    fn node_of_an_older_release_holds_the_raise() {
        let raise = MetadataCommand::RaiseFeatureVersion { feature_version: Some(MINIMUM) };
        let none = BTreeSet::new();
        let mut map = outdated();
        assert!(blockers(&map, &none).is_empty());
        assert!(plan(&map, &raise, 0, &none).is_ok());

        map.nodes.get_mut(&NodeId(2)).unwrap().feature_version = ClusterVersion(5);
        assert_eq!(blockers(&map, &none), ["node 2 last ran an older build"]);
        assert!(plan(&map, &raise, 0, &none).is_err(), "the leader checks its own map again");

        map.nodes.get_mut(&NodeId(2)).unwrap().feature_version = MINIMUM;
        assert_eq!(blockers(&map, &none), ["node 2 last ran an older build"]);
    }

    #[test]
    fn wait_names_the_missing_node_and_the_remedy() {
        let wait = describe_wait(&outdated(), &BTreeSet::from([NodeId(3)]));
        for part in ["at feature version 4", "to 6", "node 3 does not answer", "kvctl node forget 3"] {
            assert!(wait.contains(part), "{wait}");
        }
    }

    #[test]
    fn map_without_a_cluster_is_not_below_the_minimum() {
        assert!(outdated().is_below_minimum_version());
        assert!(!ClusterMap::default().is_below_minimum_version());
        assert!(!ClusterMap { feature_version: MINIMUM, ..outdated() }.is_below_minimum_version());
    }
}
