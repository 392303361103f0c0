//! Keyspace defaults that depend on something else: the AP read level on the write level, and the replica count on the
//! size of the cluster.
//!
//! **Invariant.** With default levels, a read meets every write that was acknowledged above `one`.

use super::{PlanBuilder, plan};
use crate::metadata::{ClusterMap, KeyspaceRow, KeyspaceSpec, MetadataCommand, NodeRow, NodeState, Row};
use kvorum_api::{AdminError, KeyspaceId, Mode, NodeId, ReadLevel, WriteAck, limits::REPLICAS_DEFAULT};
use std::collections::BTreeSet;

/// The default read level of an AP keyspace, and whether it counts only the replicas of one zone.
fn read_level_for(write_ack: WriteAck) -> (ReadLevel, bool) {
    match write_ack {
        WriteAck::Quorum | WriteAck::All => (ReadLevel::Quorum, false),
        WriteAck::LocalQuorum => (ReadLevel::Quorum, true),
        WriteAck::One => (ReadLevel::Session, false),
    }
}

/// `spec` for an AP keyspace, with the default read level of its write level unless it names a read level.
pub(super) fn with_read_level(spec: &KeyspaceSpec) -> KeyspaceSpec {
    let mut spec = spec.clone();
    if spec.read_level.is_none() && spec.options.reads_locally != Some(true) {
        let (level, reads_locally) = read_level_for(spec.write_ack.unwrap_or(WriteAck::Quorum));
        spec.read_level = Some(level);
        if reads_locally {
            spec.options.reads_locally = Some(true);
        }
    }
    spec
}

/// `spec` as a change of `row`. A read level that is the default of the old write level follows a stronger one. It
/// never follows a weaker one, because it may have been chosen.
pub(super) fn with_following_read_level(row: &KeyspaceRow, spec: &KeyspaceSpec) -> KeyspaceSpec {
    let has_default_level = (row.read_level, row.options.zones.reads_locally) == read_level_for(row.write_ack);
    let is_stronger = matches!(
        (row.write_ack, spec.write_ack),
        (WriteAck::One, Some(WriteAck::LocalQuorum))
            | (WriteAck::One | WriteAck::LocalQuorum, Some(WriteAck::Quorum | WriteAck::All))
    );
    if row.mode == Mode::Ap && is_stronger && has_default_level { with_read_level(spec) } else { spec.clone() }
}

/// The commands that give the default count to the keyspaces that were created with less for lack of nodes. One that
/// cannot change now, because of a restore, a conversion or a small region, is left for a later call.
pub(in crate::metadata) fn raise_replicas(map: &ClusterMap, lost: &BTreeSet<NodeId>) -> Vec<MetadataCommand> {
    // A node that has joined and never started must not count: its keyspaces could not be given a third replica.
    let is_up = |row: &&NodeRow| row.state == NodeState::Active && !row.build.is_empty() && !lost.contains(&row.node);
    if map.nodes.values().filter(is_up).count() < REPLICAS_DEFAULT as usize {
        return Vec::new();
    }
    let mut commands = Vec::new();
    for row in map.keyspaces.values().filter(|row| may_rise(row)) {
        let command = MetadataCommand::RaiseReplicas { keyspace: row.id };
        if plan(map, &command, 0, lost).is_ok() {
            commands.push(command);
        }
    }
    commands
}

fn may_rise(row: &KeyspaceRow) -> bool {
    row.options.has_default_replicas && !row.is_dropped() && !row.options.is_restoring
}

impl PlanBuilder<'_> {
    /// The mark is checked again, because a user may have chosen a count since the balancer saw it.
    pub(super) fn raise_replicas(&mut self, keyspace: KeyspaceId) -> Result<(), AdminError> {
        let map = self.map;
        match map.keyspaces.get(&keyspace).filter(|row| may_rise(row)) {
            Some(row) => {
                self.alter(&row.name, &KeyspaceSpec { replicas: Some(REPLICAS_DEFAULT), ..KeyspaceSpec::default() })
            }
            None => Ok(()),
        }
    }

    /// Replaces the defaults of feature version 6, which its rows cannot tell from a choice: one replica for good, and
    /// reads at `session` of writes at `quorum`. Dropped keyspaces stay as they are, since no user has seen them
    /// listed.
    pub(super) fn raise_older_defaults(&mut self) {
        for before in self.map.keyspaces.values().filter(|row| !row.is_dropped()) {
            let mut row = before.clone();
            row.options.has_default_replicas = row.replicas == 1 && row.options.zones.replicas.is_empty();
            if (row.mode, row.write_ack, row.read_level) == (Mode::Ap, WriteAck::Quorum, ReadLevel::Session) {
                row.read_level = ReadLevel::Quorum;
            }
            if row != *before {
                self.put(Row::Keyspace(row));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{
        ClusterVersion, KeyspaceOptions,
        plan::split_tests::{KEYSPACE, alter, cluster_with, create, report_ready, run},
        scheduler::{
            ClusterStats,
            tests::{ENABLED, LONG, add_node, cluster, lost, run_to_completion},
        },
    };

    fn ap(write_ack: Option<WriteAck>, read_level: Option<ReadLevel>) -> KeyspaceSpec {
        KeyspaceSpec { mode: Some(Mode::Ap), write_ack, read_level, ..KeyspaceSpec::default() }
    }

    fn level(map: &ClusterMap) -> (ReadLevel, bool) {
        let row = &map.keyspaces[&KEYSPACE];
        (row.read_level, row.options.zones.reads_locally)
    }

    /// Adds two nodes to a cluster of one, and returns the replicas of the keyspace's shard once the balancer is done.
    fn replicas_after_growth(map: &mut ClusterMap) -> usize {
        add_node(map, 2, 1);
        run_to_completion(map, &ClusterStats::default(), ENABLED);
        add_node(map, 3, 1);
        run_to_completion(map, &lost(&[3], LONG), ENABLED);
        assert_eq!(map.keyspaces[&KEYSPACE].replicas, 1, "two nodes are up");
        run_to_completion(map, &ClusterStats::default(), ENABLED);
        assert_eq!(map.metadata.len(), 3);
        map.shards_of(KEYSPACE)[0].replicas.len()
    }

    #[test]
    fn read_level_follows_the_write_level_at_creation_and_in_changes() {
        assert_eq!(level(&cluster_with(&[1, 2, 3], ap(None, None))), (ReadLevel::Quorum, false));
        let mut altered = cluster_with(&[1, 2, 3], ap(Some(WriteAck::One), None));
        for (write_ack, expected) in [
            (WriteAck::One, (ReadLevel::Session, false)),
            (WriteAck::LocalQuorum, (ReadLevel::Quorum, true)),
            (WriteAck::All, (ReadLevel::Quorum, false)),
            (WriteAck::Quorum, (ReadLevel::Quorum, false)),
        ] {
            assert_eq!(level(&cluster_with(&[1, 2, 3], ap(Some(write_ack), None))), expected, "{write_ack}");
            run(&mut altered, &alter(ap(Some(write_ack), None)));
            assert_eq!(level(&altered), expected, "{write_ack}");
        }
    }

    #[test]
    fn chosen_read_level_stays() {
        let mut map = cluster_with(&[1, 2, 3], ap(None, Some(ReadLevel::One)));
        run(&mut map, &alter(ap(Some(WriteAck::All), None)));
        assert_eq!(level(&map), (ReadLevel::One, false));

        let mut map = cluster_with(&[1, 2, 3], ap(None, Some(ReadLevel::Quorum)));
        run(&mut map, &alter(ap(Some(WriteAck::One), None)));
        assert_eq!(level(&map), (ReadLevel::Quorum, false));
    }

    #[test]
    fn count_that_is_chosen_while_the_balancer_raises_it_stays() {
        let mut map = cluster_with(&[1], KeyspaceSpec::default());
        add_node(&mut map, 2, 1);
        add_node(&mut map, 3, 1);
        let planned = raise_replicas(&map, &BTreeSet::new());
        assert_eq!(planned.len(), 1);
        run(&mut map, &alter(KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::default() }));
        assert_eq!(plan(&map, &planned[0], 0, &BTreeSet::new()).unwrap().edits, []);
    }

    #[test]
    fn only_a_count_that_was_not_chosen_rises_with_the_cluster() {
        for mode in [Mode::Cp, Mode::Ap] {
            let default = KeyspaceSpec { mode: Some(mode), ..KeyspaceSpec::default() };
            let one = KeyspaceSpec { replicas: Some(1), ..default.clone() };
            assert_eq!(replicas_after_growth(&mut cluster_with(&[1], default.clone())), 3);
            assert_eq!(replicas_after_growth(&mut cluster_with(&[1], one.clone())), 1);
            let mut chosen_later = cluster_with(&[1], default);
            run(&mut chosen_later, &alter(one));
            assert_eq!(replicas_after_growth(&mut chosen_later), 1);
        }
    }

    #[test]
    fn finalizing_raises_the_older_defaults_once() {
        let finalize = MetadataCommand::RaiseFeatureVersion { feature_version: None };
        let mut map = ClusterMap { feature_version: ClusterVersion(6), ..cluster(&[1], &[]) };
        run(&mut map, &create(ap(None, Some(ReadLevel::Session))));
        report_ready(&mut map);
        assert_eq!(map.keyspaces[&KEYSPACE].options, KeyspaceOptions::default(), "an older build can read the row");
        run(&mut map, &finalize);
        assert_eq!(level(&map), (ReadLevel::Quorum, false));
        assert_eq!(replicas_after_growth(&mut map), 3);

        run(&mut map, &alter(KeyspaceSpec { replicas: Some(1), ..ap(None, Some(ReadLevel::Session)) }));
        assert_eq!(plan(&map, &finalize, 0, &BTreeSet::new()).unwrap().edits, []);
    }
}
