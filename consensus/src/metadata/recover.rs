//! Plans an unsafe recovery: rewrites the map so that shards continue from their survivors. Pure, like all of
//! [`plan`](super::plan).
//!
//! Starting from the newest map that any survivor has, it assigns successor replicas and new incarnations, fails open
//! operators and removes the lost nodes. The new revision exceeds that of every copy, and ids continue after a gap.
//!
//! **Invariant.** A recovery is one atomic change, and repeating it changes nothing.

use super::{
    map::{ClusterMap, Counters, NodeRow, NodeState, ReplicaRow, Row, RowEdit, RowKey, ShardRow, ShardStage},
    operator::OperatorState,
    placement::place,
    plan::{PlanBuilder, candidates},
    recovered::{RecoveredShard, RecoveryRow},
    wish::invalid,
};
use bytes::Bytes;
use kvorum_api::{AdminError, Effect, KeyspaceId, Mode, NodeId, OperatorId, ReplicaId, ShardId};
use std::collections::{BTreeMap, BTreeSet};

/// Size of the replica id range reserved for each of several competing metadata recoveries. Each skips this many ids
/// times its lowest surviving node id.
const REPLICAS_GAP: u64 = 1 << 20;

/// Ids skipped because the lost nodes may have allocated them. `SHARDS_GAP` is the same for shards.
const ID_GAP: u32 = 100;
const SHARDS_GAP: u64 = 4_096;

/// The arguments of a recovery command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    /// The row to record. Its revision is that of the newest copy of the map; data shards have no successor ids yet.
    pub row: RecoveryRow,
    /// The metadata group's Raft membership if it lost its majority; otherwise empty.
    pub metadata: Vec<(ReplicaId, NodeId)>,
    /// The newest map that any survivor has, if the metadata lost its majority.
    pub newest_known_map: Option<Bytes>,
}

/// The id of the metadata group's successor replica. It was never allocated, and differs from the one that a competing
/// recovery across a partition picks.
#[must_use]
pub fn metadata_successor(map: &ClusterMap, survivors: &BTreeSet<NodeId>) -> ReplicaId {
    let smallest = survivors.first().map_or(1, |node| node.0);
    ReplicaId(map.counters.next_replica.0 + smallest * REPLICAS_GAP)
}

impl PlanBuilder<'_> {
    pub(super) fn recover(
        &mut self,
        request: &Recovery,
        now_ms: u64,
        unreachable: &BTreeSet<NodeId>,
    ) -> Result<(), AdminError> {
        if self.map.recoveries.contains_key(&request.row.id) {
            return Ok(());
        }
        // With two concurrent recoveries, the later must not undo changes made since the earlier one recorded this
        // membership.
        let is_applied =
            request.metadata.iter().all(|address| self.map.metadata.iter().any(|row| row.address() == *address));
        let mut map = if is_applied { self.map.clone() } else { self.newest_map(request.newest_known_map.clone())? };
        if !is_applied {
            map.metadata = ReplicaRow::members(&request.metadata);
            skip_ids(&mut map.counters, &request.metadata);
        }
        let lost: BTreeSet<NodeId> = request.row.lost.union(unreachable).copied().collect();
        // Competing recoveries that declare each other's nodes lost share no node, so they pick different incarnations.
        let gone = &map.fenced_nodes() | &request.row.lost;
        let smallest = map.nodes.keys().find(|node| !gone.contains(node));
        let step = smallest.map_or(1, |node| u32::try_from(node.0).unwrap_or(u32::MAX));
        let mut row = RecoveryRow { at_ms: now_ms, ..request.row.clone() };
        for recovered_shard in &mut row.shards {
            assign_successor(&mut map, recovered_shard, step, &lost)?;
        }
        end_operators(&mut map, &row.shards, now_ms);
        drop_lost_ap_replicas(&mut map, &row.lost);
        remove_lost_nodes(&mut map, &row.lost);
        let edits = differences(self.map, &map);
        // The recovery row and the counters add two edits.
        let next = self.map.revision + edits.len() as u64 + 2;
        let padding = (row.revision + 1).saturating_sub(next);
        row.revision = next + padding;
        self.edits.extend(edits);
        // Pad with no-op edits, so that a node with a higher revision of the abandoned history accepts this map.
        self.edits.extend((0..padding).map(|_| RowEdit::Put(Row::ClusterVersion(map.feature_version))));
        self.put(Row::Recovery(row));
        self.counters = map.counters;
        Ok(())
    }

    /// The newer of this map and the survivors' copy, whose additional changes were committed.
    fn newest_map(&self, newest_known_map: Option<Bytes>) -> Result<ClusterMap, AdminError> {
        let unreadable = |why: String| AdminError::Unavailable { why, effect: Effect::None };
        let newest_known_map =
            newest_known_map.map(ClusterMap::decode).transpose().map_err(|error| unreadable(error.to_string()))?;
        Ok(match newest_known_map {
            Some(newest_known_map) if newest_known_map.counters.serial >= self.map.counters.serial => newest_known_map,
            Some(_) | None => self.map.clone(),
        })
    }
}

/// Skips ids that the lost nodes may have allocated without any survivor knowing.
fn skip_ids(counters: &mut Counters, metadata: &[(ReplicaId, NodeId)]) {
    let highest = metadata.iter().map(|(replica, _)| replica.0).max().unwrap_or(0);
    counters.next_replica = ReplicaId(counters.next_replica.0.max(highest + 1));
    counters.next_node = NodeId(counters.next_node.0 + u64::from(ID_GAP));
    counters.next_keyspace = KeyspaceId(counters.next_keyspace.0 + ID_GAP);
    counters.next_shard = ShardId(counters.next_shard.0 + SHARDS_GAP);
    counters.next_operator = OperatorId(counters.next_operator.0 + u64::from(ID_GAP));
}

/// Assigns the successor replica of one shard, unless the shard was dropped in the meantime.
fn assign_successor(
    map: &mut ClusterMap,
    recovered_shard: &mut RecoveredShard,
    step: u32,
    lost: &BTreeSet<NodeId>,
) -> Result<(), AdminError> {
    let shard = recovered_shard.shard;
    let Some(row) = map.shards.get(&shard).cloned() else { return Ok(()) };
    let node = match recovered_shard.source {
        Some(source) if row.replicas.iter().any(|replica| replica.address() == source) => source.1,
        Some((source, node)) => {
            let problem = format!(
                "replica {source} of shard {shard} is not on node {node} any more: plan the recovery again and \
                     repeat it"
            );
            return Err(invalid("shard", problem));
        }
        None => {
            let live: Vec<_> = candidates(map, lost).into_iter().filter(|candidate| !candidate.is_lost).collect();
            if live.is_empty() {
                return Err(invalid("nodes", "no node is up that could hold an empty shard"));
            }
            place(&live, 1, 1)[0].preferred_leader()
        }
    };
    let successor = map.counters.next_replica;
    map.counters.next_replica = ReplicaId(successor.0 + 1);
    recovered_shard.successor = successor;
    let (initial_members, stage) = match recovered_shard.source {
        Some(_) => (row.initial_members.clone(), ShardStage::Ready),
        None => (vec![(successor, node)], ShardStage::Creating),
    };
    let incarnation = row.incarnation.saturating_add(step);
    let replicas = vec![ReplicaRow::member((successor, node))];
    map.shards.insert(shard, ShardRow { incarnation, initial_members, replicas, preferred_leader: node, stage, ..row });
    Ok(())
}

/// Fails the open operators of recovered shards, whose old groups no longer exist.
fn end_operators(map: &mut ClusterMap, recovered_shards: &[RecoveredShard], now_ms: u64) {
    let recovered: BTreeSet<ShardId> = recovered_shards.iter().map(|recovered_shard| recovered_shard.shard).collect();
    for row in map.operators.values_mut().filter(|row| row.is_open() && recovered.contains(&row.shard)) {
        row.state = OperatorState::Failed("its shard lost its majority and was recovered".to_owned());
        row.ended_ms = now_ms;
    }
}

/// AP shards continue with their remaining replicas. A shard with none left is not changed.
fn drop_lost_ap_replicas(map: &mut ClusterMap, lost: &BTreeSet<NodeId>) {
    let leaderless: Vec<ShardId> = map.shards.keys().copied().filter(|shard| map.mode_of(*shard) == Mode::Ap).collect();
    for shard in leaderless {
        let row = map.shards.get_mut(&shard).expect("its key was just read");
        let (gone, left): (Vec<_>, Vec<_>) = row.replicas.iter().partition(|replica| lost.contains(&replica.node));
        if !gone.is_empty() && !left.is_empty() {
            (row.replicas, row.epoch) = (left, row.epoch + 1);
        }
    }
}

/// Removes the lost nodes, or marks them for removal if they still hold replicas that must be replaced.
fn remove_lost_nodes(map: &mut ClusterMap, lost: &BTreeSet<NodeId>) {
    let holders: BTreeSet<NodeId> =
        map.shards.values().flat_map(|row| &row.replicas).chain(&map.metadata).map(|replica| replica.node).collect();
    map.nodes.retain(|node, _| !lost.contains(node) || holders.contains(node));
    for row in map.nodes.values_mut().filter(|row| lost.contains(&row.node)) {
        *row = NodeRow { state: NodeState::Forgetting, ..row.clone() };
    }
}

/// The edits that turn `from` into `to`, except for the counters, which every change writes.
fn differences(from: &ClusterMap, to: &ClusterMap) -> Vec<RowEdit> {
    let by_key = |map: &ClusterMap| map.rows().map(|row| (row.key(), row)).collect::<BTreeMap<RowKey, Row>>();
    let (before, after) = (by_key(from), by_key(to));
    let gone = before.keys().filter(|key| !after.contains_key(key)).map(|key| RowEdit::Remove(*key));
    let gone: Vec<RowEdit> = gone.collect();
    let is_changed = |(key, row): &(RowKey, Row)| *key != RowKey::Counters && before.get(key) != Some(row);
    let changed = after.into_iter().filter(is_changed).map(|(_, row)| RowEdit::Put(row));
    gone.into_iter().chain(changed).collect()
}

#[cfg(test)]
#[path = "recover_tests.rs"]
mod tests;
