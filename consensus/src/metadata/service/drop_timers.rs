//! The timers of drops: purges a dropped keyspace when its time is up or a disk is full, and cancels an abandoned drop.
//!
//! Every node counts on its monotonic clock, so that a new leader continues where the old one was. The leader records
//! the time left in the map now and then, so that a restart of all nodes does not start it again.
//!
//! **Invariant.** No wall clock is read. A restart can only delay a purge.

use super::MetadataService;
use crate::{
    metadata::{ClusterMap, DropCommand, DropId, KeyspaceRow, MetadataCommand, NodeState},
    shared::{health::HealthState, worker::StepResult},
};
use kvorum_api::{KeyspaceId, NodeId, ShardId};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// How long a keyspace may be frozen before its drop counts as abandoned.
pub(crate) const FROZEN_MAX: Duration = Duration::from_secs(30);

/// How far the recorded time may lag.
const RECORD_INTERVAL: Duration = Duration::from_secs(300);

/// How long a disk must stay full before each purge: a compaction needs space briefly, and a purge frees it slowly.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(3);

/// The same while each of its shards has a majority with room. Writes go on, and the disk may be full only briefly.
const FULL_MINORITY_PAUSE: Duration = Duration::from_secs(60);

/// Dropped keyspaces that together have less on a full disk stay, since purging them would not help.
const FREED_BYTES_MIN: u64 = 1 << 20;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's timers.
#[derive(Debug, Default)]
pub(super) struct DropTimers {
    /// When to cancel or to purge, by drop and by whether it has finished.
    due: BTreeMap<(DropId, bool), Instant>,
    /// Since when a purge would have helped a full disk, by node and by the pause that applies.
    full_since: BTreeMap<(NodeId, Duration), Instant>,
}

/// The nodes that cannot store new data.
struct Disks {
    full: BTreeSet<NodeId>,
    lost: BTreeSet<NodeId>,
}

impl Disks {
    /// The nodes of the shards in use that have no majority with room.
    fn nodes_refusing_writes(&self, map: &ClusterMap) -> BTreeSet<NodeId> {
        let mut refusing = BTreeSet::new();
        for row in map.serving_shards().filter(|row| map.drop_of(row.shard).is_none()) {
            let nodes = row.replicas.iter().map(|replica| replica.node);
            let with_room = nodes.clone().filter(|node| !self.full.contains(node) && !self.lost.contains(node));
            if 2 * with_room.count() <= row.replicas.len() {
                refusing.extend(nodes);
            }
        }
        refusing
    }
}

impl DropTimers {
    fn time_left(&self, row: &KeyspaceRow, now: Instant) -> Duration {
        let recorded = row.options.drop.dropped.map_or(FROZEN_MAX, |dropped| Duration::from_millis(dropped.left_ms));
        match self.due.get(&(row.drop_id(), row.is_dropped())) {
            Some(due) => recorded.min(due.saturating_duration_since(now)),
            None => recorded,
        }
    }

    /// Follows the map, and returns the commands that are due.
    fn advance(&mut self, map: &ClusterMap, now: Instant) -> Vec<DropCommand> {
        let mut due = BTreeMap::new();
        let mut commands = Vec::new();
        let mut times = Vec::new();
        let mut must_record = false;
        for row in map.keyspaces.values().filter(|row| row.is_frozen()) {
            let left = self.time_left(row, now);
            due.insert((row.drop_id(), row.is_dropped()), now + left);
            match row.options.drop.dropped {
                Some(_) if map.is_predecessor(row.id) => {}
                Some(dropped) => {
                    must_record |= Duration::from_millis(dropped.left_ms) >= left + RECORD_INTERVAL;
                    times.push((row.drop_id(), left.as_millis() as u64));
                }
                None if left.is_zero() => commands.push(DropCommand::Cancel(row.drop_id())),
                None => {}
            }
        }
        self.due = due;
        times.retain(|(_, left_ms)| must_record || *left_ms == 0);
        if !times.is_empty() {
            commands.push(DropCommand::CountDown(times));
        }
        commands
    }

    /// The largest dropped keyspace on a disk that has been full for long enough, so that as few as possible are lost.
    fn purge_for_space(
        &mut self,
        map: &ClusterMap,
        disks: &Disks,
        bytes_of: impl Fn(ShardId) -> u64,
        now: Instant,
    ) -> Option<KeyspaceId> {
        let earlier = std::mem::take(&mut self.full_since);
        if disks.full.is_empty() {
            return None;
        }
        let refusing = disks.nodes_refusing_writes(map);
        for node in &disks.full {
            let mut bytes: BTreeMap<KeyspaceId, u64> = BTreeMap::new();
            for row in map.serving_shards().filter(|row| map.drop_of(row.shard).is_some()) {
                if row.replicas.iter().any(|replica| replica.node == *node) {
                    *bytes.entry(row.keyspace).or_insert(0) += bytes_of(row.shard);
                }
            }
            bytes.retain(|keyspace, _| !map.is_predecessor(*keyspace));
            if bytes.values().sum::<u64>() < FREED_BYTES_MIN {
                continue;
            }
            let mut pauses = vec![FULL_MINORITY_PAUSE];
            if refusing.contains(node) {
                pauses.push(FULL_DISK_PAUSE);
            }
            for pause in pauses {
                let since = earlier.get(&(*node, pause)).copied().unwrap_or(now);
                if now >= since + pause {
                    self.full_since.clear();
                    return bytes.into_iter().rev().max_by_key(|(_, bytes)| *bytes).map(|(largest, _)| largest);
                }
                self.full_since.insert((*node, pause), since);
            }
        }
        None
    }
}

impl MetadataService {
    /// How long a dropped keyspace can still be undropped, unless a disk fills up.
    pub fn time_until_purge(&self, row: &KeyspaceRow) -> Duration {
        self.drop_timers.lock().time_left(row, Instant::now())
    }

    /// Advances the timers, and on the metadata leader acts on them.
    pub(crate) async fn run_drop_timers(&self, health: &HealthState) -> StepResult {
        let map = self.map();
        let mut commands = self.drop_timers.lock().advance(&map, Instant::now());
        if !self.is_leader() || map.dropped_keyspaces().next().is_none() && commands.is_empty() {
            self.drop_timers.lock().full_since.clear();
            return Ok(());
        }
        if let Some(row) = self.dropped_without_replicas(&map).or_else(|| self.dropped_on_full_disk(&map, health)) {
            tracing::warn!(keyspace = row.name, id = %row.id, "purging a dropped keyspace: a disk is full or gone");
            commands.push(DropCommand::CountDown(vec![(row.drop_id(), 0)]));
        }
        for command in commands {
            self.command(MetadataCommand::Drop(command), COMMAND_TIMEOUT).await?;
        }
        Ok(())
    }

    /// A dropped keyspace with a shard that only forgotten nodes hold. It would keep them in the cluster.
    fn dropped_without_replicas<'a>(&self, map: &'a ClusterMap) -> Option<&'a KeyspaceRow> {
        let is_gone =
            |node| map.nodes.get(&node).is_some_and(|row| row.state == NodeState::Forgetting) && self.is_lost(node);
        let mut dropped = map.serving_shards().filter(|row| map.drop_of(row.shard).is_some());
        let shard = dropped.find(|row| {
            row.replicas.iter().all(|replica| is_gone(replica.node)) && !map.is_predecessor(row.keyspace)
        })?;
        map.keyspaces.get(&shard.keyspace)
    }

    fn dropped_on_full_disk<'a>(&self, map: &'a ClusterMap, health: &HealthState) -> Option<&'a KeyspaceRow> {
        let mut disks = Disks { full: health.full_peers.clone(), lost: health.lost_peers.clone() };
        // The last word of a node that is down may be old, and it could not free anything now.
        disks.full.retain(|node| *node != self.me && !self.is_lost(*node));
        if health.disk_full.is_some() {
            disks.full.insert(self.me);
        }
        let mut timers = self.drop_timers.lock();
        let sizes = self.shard_sizes.lock();
        let largest = timers.purge_for_space(map, &disks, |shard| sizes.bytes_of(shard), Instant::now())?;
        map.keyspaces.get(&largest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{BootstrapConfig, KeyspaceSpec, NodeRow, Predecessor, UndoableDrop, plan::plan_bootstrap};

    const HOUR: Duration = Duration::from_secs(3_600);

    fn frozen(dropped: Option<UndoableDrop>) -> (ClusterMap, DropId) {
        let node = |id| NodeRow::of_this_build(NodeId(id), format!("n{id}:1"), format!("n{id}:2"), String::new(), 0);
        let spec = KeyspaceSpec { replicas: Some(3), ..KeyspaceSpec::default() };
        let keyspaces = vec![("k".to_owned(), spec.clone()), ("used".to_owned(), spec)];
        let config = BootstrapConfig { nodes: (1..=3).map(node).collect(), keyspaces };
        let mut map = ClusterMap::default();
        plan_bootstrap(&config, 0).unwrap().edits.into_iter().for_each(|edit| map.apply(edit));
        let row = map.keyspaces.values_mut().next().unwrap();
        row.options.drop.epoch = 1;
        row.options.drop.dropped = dropped;
        let id = row.drop_id();
        (map, id)
    }

    #[test]
    fn purge_goes_by_elapsed_time_and_not_by_the_date_of_the_drop() {
        let (map, id) =
            frozen(Some(UndoableDrop { at_ms: 1, left_ms: 7_200_000, is_forced: false, is_name_reused: false }));
        let mut timers = DropTimers::default();
        let start = Instant::now();
        assert_eq!(timers.advance(&map, start), []);
        assert_eq!(timers.advance(&map, start + RECORD_INTERVAL / 2), []);
        assert_eq!(timers.advance(&map, start + HOUR), [DropCommand::CountDown(vec![(id, 3_600_000)])]);
        assert_eq!(timers.advance(&map, start + 2 * HOUR), [DropCommand::CountDown(vec![(id, 0)])]);
    }

    #[test]
    fn predecessor_is_purged_only_once_it_is_forgotten() {
        let dropped = UndoableDrop { at_ms: 1, left_ms: 1, is_forced: false, is_name_reused: true };
        let (forgotten, id) = frozen(Some(dropped));
        let mut map = forgotten.clone();
        let predecessor = Predecessor { keyspace: id.keyspace, fence: Default::default(), floor: kvorum_api::Stamp(0) };
        map.keyspaces.get_mut(&KeyspaceId(2)).unwrap().options.convert.predecessors.push(predecessor);
        let disks = Disks { full: map.nodes.keys().copied().collect(), lost: BTreeSet::new() };
        let mut timers = DropTimers::default();
        let start = Instant::now();
        for now in [start, start + HOUR] {
            assert_eq!(timers.advance(&map, now), []);
            assert_eq!(timers.purge_for_space(&map, &disks, |_| FREED_BYTES_MIN, now), None);
        }
        assert_eq!(timers.advance(&forgotten, start + HOUR), [DropCommand::CountDown(vec![(id, 0)])]);
    }

    /// The seconds at which a dropped keyspace of this size is purged. A step has its second and the full nodes.
    fn purges(bytes: u64, lost: &[u64], steps: &[(u64, &[u64])]) -> Vec<u64> {
        let (map, _) = frozen(Some(UndoableDrop { at_ms: 1, left_ms: 1, is_forced: false, is_name_reused: false }));
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let mut timers = DropTimers::default();
        let start = Instant::now();
        let mut purged_at = Vec::new();
        for (second, full) in steps {
            let disks = Disks { full: nodes(full), lost: nodes(lost) };
            if timers.purge_for_space(&map, &disks, |_| bytes, start + Duration::from_secs(*second)).is_some() {
                purged_at.push(*second);
            }
        }
        purged_at
    }

    #[test]
    fn one_full_disk_purges_after_an_unbroken_minute() {
        assert_eq!(purges(1 << 30, &[], &[(0, &[1]), (59, &[1]), (60, &[1]), (61, &[1])]), [60]);
        assert_eq!(purges(1 << 30, &[], &[(0, &[1]), (30, &[]), (31, &[1]), (60, &[1]), (91, &[1])]), [91]);
        assert_eq!(purges(1 << 30, &[], &[(0, &[1]), (30, &[2]), (60, &[2]), (90, &[2])]), [90]);
    }

    #[test]
    fn refused_writes_purge_after_their_own_pause_if_that_frees_space() {
        assert_eq!(purges(1 << 30, &[], &[(0, &[1]), (20, &[1, 2]), (21, &[1]), (30, &[1, 2]), (33, &[1, 2])]), [33]);
        assert_eq!(purges(1 << 30, &[2], &[(0, &[1]), (2, &[1]), (3, &[1])]), [3]);
        assert!(purges(1_000, &[], &[(0, &[1, 2, 3]), (600, &[1, 2, 3])]).is_empty());
    }

    #[test]
    fn abandoned_drop_is_cancelled() {
        let (map, id) = frozen(None);
        let mut timers = DropTimers::default();
        let start = Instant::now();
        assert_eq!(timers.advance(&map, start), []);
        assert_eq!(timers.advance(&map, start + FROZEN_MAX), [DropCommand::Cancel(id)]);
    }
}
