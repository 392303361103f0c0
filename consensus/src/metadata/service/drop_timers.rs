//! The timers of drops: purges a dropped keyspace when its time is up or a disk is full, and cancels an abandoned drop.
//!
//! Every node counts on its monotonic clock, so that a new leader continues where the old one was. The leader records
//! the time left in the map now and then, so that a restart of all nodes does not start it again.
//!
//! **Invariant.** No wall clock is read. A restart can only delay a purge.

use super::MetadataService;
use crate::{
    health::HealthState,
    metadata::{ClusterMap, DropCommand, DropId, KeyspaceRow, MetadataCommand, NodeState, ShardRow},
    worker::StepResult,
};
use kvorum_api::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// How long a keyspace may be frozen before its drop counts as abandoned.
pub(crate) const FROZEN_MAX: Duration = Duration::from_secs(30);

/// How far the recorded time may lag.
const RECORD_INTERVAL: Duration = Duration::from_secs(300);

/// How long a disk must stay full before each purge: a compaction needs space briefly, and a purge frees it slowly.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(3);

/// The same while every shard has a majority with room. Writes go on, and the disk may be full only briefly.
const FULL_MINORITY_PAUSE: Duration = Duration::from_secs(60);

/// Dropped keyspaces that together have less on the full disks stay, since purging them would not help.
const FREED_BYTES_MIN: u64 = 1 << 20;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's timers.
#[derive(Debug, Default)]
pub(super) struct DropTimers {
    /// When to cancel or to purge, by drop and by whether it has finished.
    due: BTreeMap<(DropId, bool), Instant>,
    /// Since when a disk with a dropped keyspace has been full without a purge.
    full_since: Option<Instant>,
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
            self.drop_timers.lock().full_since = None;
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
        let shard = dropped.find(|row| row.replicas.iter().all(|replica| is_gone(replica.node)))?;
        map.keyspaces.get(&shard.keyspace)
    }

    /// The dropped keyspace that takes the most space on full disks, so that as few as possible are lost.
    fn dropped_on_full_disk<'a>(&self, map: &'a ClusterMap, health: &HealthState) -> Option<&'a KeyspaceRow> {
        let mut timers = self.drop_timers.lock();
        // The last word of a node that is down may be old, and it could not free anything now.
        let is_full = |node: NodeId| {
            if node == self.me {
                health.disk_full.is_some()
            } else {
                health.full_peers.contains(&node) && !self.is_lost(node)
            }
        };
        let sizes = self.shard_sizes.lock();
        let mut bytes: BTreeMap<_, u64> = BTreeMap::new();
        for row in map.shards.values().filter(|row| map.drop_of(row.shard).is_some()) {
            if row.replicas.iter().any(|replica| is_full(replica.node)) {
                *bytes.entry(row.keyspace).or_insert(0) += sizes.bytes_of(row.shard);
            }
        }
        let full_since = timers.full_since.take().unwrap_or_else(Instant::now);
        let freed: u64 = bytes.values().sum();
        let (largest, _) = bytes.into_iter().rev().max_by_key(|(_, bytes)| *bytes)?;
        let refuses_writes = |row: &ShardRow| {
            let with_room = row.replicas.iter().filter(|it| !is_full(it.node) && !health.lost_peers.contains(&it.node));
            2 * with_room.count() <= row.replicas.len() && row.replicas.iter().any(|it| is_full(it.node))
        };
        let is_urgent = map.serving_shards().filter(|row| map.drop_of(row.shard).is_none()).any(refuses_writes);
        let pause = if is_urgent { FULL_DISK_PAUSE } else { FULL_MINORITY_PAUSE };
        if freed < FREED_BYTES_MIN || full_since.elapsed() < pause {
            timers.full_since = Some(full_since);
            return None;
        }
        map.keyspaces.get(&largest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{BootstrapConfig, KeyspaceSpec, NodeRow, UndoableDrop, plan::plan_bootstrap};

    const HOUR: Duration = Duration::from_secs(3_600);

    fn frozen(dropped: Option<UndoableDrop>) -> (ClusterMap, DropId) {
        let node = NodeRow::of_this_build(NodeId(1), "a:1".to_owned(), "a:2".to_owned(), String::new(), 0);
        let config = BootstrapConfig { nodes: vec![node], keyspaces: vec![("k".to_owned(), KeyspaceSpec::default())] };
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
    fn abandoned_drop_is_cancelled() {
        let (map, id) = frozen(None);
        let mut timers = DropTimers::default();
        let start = Instant::now();
        assert_eq!(timers.advance(&map, start), []);
        assert_eq!(timers.advance(&map, start + FROZEN_MAX), [DropCommand::Cancel(id)]);
    }
}
