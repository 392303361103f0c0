//! Plans an unsafe recovery: rewrites the map so that shards continue from their survivors. Pure, like all of
//! [`plan`](super).
//!
//! Starting from the newest map that any survivor has, it assigns successor replicas and new incarnations, fails open
//! operators and removes the lost nodes. The new revision exceeds that of every copy, and ids continue after a gap.
//!
//! **Invariant.** A recovery is one atomic change, and repeating it changes nothing.

use super::{PlanBuilder, candidates, keyspace_spec::invalid};
use crate::metadata::{
    model::{
        ClusterMap, Counters, NodeRow, NodeState, ReplicaRow, Row, RowEdit, RowKey, ShardRow, ShardStage,
        consumer::RunCause,
        operator::{OperatorState, Task},
        recovery::{RecoveredShard, RecoveryRow},
    },
    scheduler::placement::place,
};
use bytes::Bytes;
use kvorum_api::{AdminError, Effect, KeyspaceId, Mode, NodeId, OperatorId, ReplicaId, ShardId, consumer};
use kvorum_storage::{fence::Fence, planted};
use std::collections::{BTreeMap, BTreeSet};

/// Size of the replica id range reserved for each of several competing metadata recoveries. Each skips this many ids
/// times its lowest surviving node id.
const REPLICAS_GAP: u64 = 1 << 20;

/// Ids skipped because the lost nodes may have allocated them. The others are the same for shards, serials and the
/// epochs of fences.
const ID_GAP: u32 = 100;
const SHARDS_GAP: u64 = 4_096;
const SERIALS_GAP: u64 = 1 << 20;
const FENCES_GAP: u64 = 1 << 20;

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
    pub(crate) fn recover(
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
            skip_drop_epochs(&mut map);
            skip_ap_epochs(&mut map);
            skip_consumer_ids(&mut map);
            skip_fence_epochs(&mut map);
        }
        map = without_conversions(&map, now_ms);
        let lost: BTreeSet<NodeId> = request.row.lost.union(unreachable).copied().collect();
        // Competing recoveries that declare each other's nodes lost share no node, so they pick different incarnations.
        let gone = &map.fenced_nodes() | &request.row.lost;
        let smallest = map.nodes.keys().find(|node| !gone.contains(node));
        let step = smallest.map_or(1, |node| u32::try_from(node.0).unwrap_or(u32::MAX));
        let mut row = RecoveryRow { at_ms: now_ms, ..request.row.clone() };
        let keyspaces =
            if is_applied { keyspaces_of(&map, &row.shards) } else { map.keyspaces.keys().copied().collect() };
        restart_consumers(&mut map, &keyspaces, now_ms);
        abandon_splits(&mut map, &row.shards);
        for recovered_shard in &mut row.shards {
            assign_successor(&mut map, recovered_shard, step, &lost)?;
            // Without the metadata group, no node can be added and no region altered, so a refusal would be final.
            if request.metadata.is_empty() {
                check_region(&map, recovered_shard)?;
            }
        }
        end_operators(&mut map, &row.shards, now_ms);
        recover_ap_shards(&mut map, &gone, now_ms);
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

/// Skips the epochs of drops that only the lost nodes recorded, or a shard that one of them froze would stay frozen.
fn skip_drop_epochs(map: &mut ClusterMap) {
    for row in map.keyspaces.values_mut().filter(|row| row.mode == Mode::Cp) {
        row.options.drop.epoch += 2 * u64::from(ID_GAP);
    }
}

/// Skips the epochs of moves that only the lost nodes recorded, or an AP replica that took part would wait for them.
fn skip_ap_epochs(map: &mut ClusterMap) {
    for row in map.shards.values_mut() {
        if map.keyspaces.get(&row.keyspace).is_some_and(|keyspace| keyspace.mode == Mode::Ap) {
            row.epoch += u64::from(ID_GAP);
        }
    }
}

/// Skips serials, because they are the ids of consumers: a shard may have one that only the lost nodes recorded.
fn skip_consumer_ids(map: &mut ClusterMap) {
    map.counters.serial += SERIALS_GAP;
}

/// Skips the epochs of fences that only the lost nodes recorded, or a replica that has one would stay fenced.
fn skip_fence_epochs(map: &mut ClusterMap) {
    for row in map.keyspaces.values_mut() {
        let fence = row.options.convert.fence;
        row.options.convert.fence = Fence::new(fence.epoch() + FENCES_GAP, fence.level());
    }
}

/// Cancels every conversion: a recovered source may lack rows that were copied, and a target rows that it acknowledged.
fn without_conversions(map: &ClusterMap, now_ms: u64) -> ClusterMap {
    let mut builder = PlanBuilder::new(map);
    builder.cancel_conversions("an unsafe recovery changed the replicas", now_ms, |_, _| true);
    builder.planned_map()
}

fn keyspaces_of(map: &ClusterMap, recovered_shards: &[RecoveredShard]) -> BTreeSet<KeyspaceId> {
    let rows = recovered_shards.iter().filter_map(|recovered| map.shards.get(&recovered.shard));
    rows.map(|row| row.keyspace).collect()
}

/// Starts a higher run with a scan for each consumer of these keyspaces. A recovered shard may have lost changes that
/// were delivered, and gives their sequence numbers to others. A recovered map may lack a reset or a drop that a shard
/// has logged.
fn restart_consumers(map: &mut ClusterMap, keyspaces: &BTreeSet<KeyspaceId>, now_ms: u64) {
    for row in map.consumers.values_mut().filter(|row| keyspaces.contains(&row.keyspace)) {
        row.start_run(consumer::Start::Initial, RunCause::Recovery, now_ms);
    }
}

/// Removes the pending children of the shards that restart empty, whose seal is lost with their log.
fn abandon_splits(map: &mut ClusterMap, recovered_shards: &[RecoveredShard]) {
    for recovered in recovered_shards.iter().filter(|recovered| recovered.source.is_none()) {
        let Some(children) = map.pending_children(recovered.shard).map(|rows| rows.map(|row| row.shard)) else {
            continue;
        };
        map.shards.retain(|shard, _| !children.contains(shard));
        if let Some(parent) = map.shards.get_mut(&recovered.shard) {
            parent.children = None;
        }
    }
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
    let is_ap = map.mode_of(shard) == Mode::Ap;
    if is_ap && recovered_shard.source.is_some() {
        // All of its survivors continue, under their own ids.
        return Ok(());
    }
    if row.stage == ShardStage::Pending && recovered_shard.source.is_none() {
        return Ok(());
    }
    if row.stage == ShardStage::Retired && recovered_shard.source.is_none() {
        // An empty successor would have nothing to answer for.
        map.shards.remove(&shard);
        return Ok(());
    }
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
            let mut live: Vec<_> = candidates(map, lost).into_iter().filter(|candidate| !candidate.is_lost).collect();
            if live.is_empty() {
                return Err(invalid("nodes", "no node is up that could hold an empty shard"));
            }
            if live.iter().any(|candidate| map.may_hold(shard, candidate.node)) {
                live.retain(|candidate| map.may_hold(shard, candidate.node));
            }
            place(&live, 1, 1)[0].preferred_leader()
        }
    };
    // A node has room for one replica of a shard, so a departed one becomes the member again.
    let successor = row.departed_on(node).unwrap_or(map.counters.next_replica);
    map.counters.next_replica = ReplicaId(map.counters.next_replica.0 + 1);
    recovered_shard.successor = successor;
    let (initial_members, stage) = match recovered_shard.source {
        Some(_) if row.stage == ShardStage::Creating => (row.initial_members.clone(), ShardStage::Ready),
        // A split goes on from where it was. A child's source may still have to inherit its state.
        Some(_) => (row.initial_members.clone(), row.stage),
        None if is_ap => (vec![(successor, node)], ShardStage::Ready),
        None => (vec![(successor, node)], ShardStage::Creating),
    };
    let incarnation = row.incarnation.saturating_add(step);
    let replicas = vec![ReplicaRow::member((successor, node))];
    let row = if is_ap {
        let departed = row.departed.iter().copied().filter(|(replica, _)| *replica != successor).collect();
        ShardRow { epoch: row.epoch + 1, departed, ..row }
    } else {
        ShardRow { preferred_leader: node, is_leader_pinned: false, ..row }
    };
    map.shards.insert(shard, ShardRow { incarnation, initial_members, replicas, stage, ..row });
    Ok(())
}

/// Refuses a shard that begins empty outside its region, because new rows would be stored there.
fn check_region(map: &ClusterMap, recovered_shard: &RecoveredShard) -> Result<(), AdminError> {
    let shard = recovered_shard.shard;
    let is_serving = map.shards.get(&shard).is_some_and(ShardRow::is_serving);
    if is_serving
        && recovered_shard.source.is_none()
        && let Some(region) = map.region_of(shard)
        && map.replicas_of(shard).iter().any(|replica| !region.has_zone(map.zone_of(replica.node)))
    {
        let problem = format!(
            "no node is up in the region {region}, where shard {shard} must begin empty: add a node there, or change \
             the region with `kvctl keyspace alter --region`, and repeat the recovery"
        );
        return Err(invalid("region", problem));
    }
    Ok(())
}

/// Fails the open operators of recovered shards, whose old groups no longer exist. A split is only asked to roll back:
/// the survivor's log may hold its seal.
fn end_operators(map: &mut ClusterMap, recovered_shards: &[RecoveredShard], now_ms: u64) {
    let has_new_group = |it: &&RecoveredShard| it.source.is_none() || map.mode_of(it.shard) == Mode::Cp;
    let recovered: BTreeSet<ShardId> = recovered_shards.iter().filter(has_new_group).map(|it| it.shard).collect();
    for row in map.operators.values_mut().filter(|row| row.is_open() && recovered.contains(&row.shard)) {
        let has_children = map.shards.get(&row.shard).is_some_and(|shard| shard.children.is_some());
        if has_children && matches!(row.task, Task::Split { .. }) {
            row.state = OperatorState::Cancelling;
            continue;
        }
        row.state = OperatorState::Failed("its shard lost its majority and was recovered".to_owned());
        row.ended_ms = now_ms;
    }
}

/// Rolls back the operators of the AP shards that lost a replica, and lets those without a majority continue with their
/// survivors. A shard with no replica left is not changed.
fn recover_ap_shards(map: &mut ClusterMap, lost: &BTreeSet<NodeId>, now_ms: u64) {
    let leaderless: Vec<ShardId> = map.shards.keys().copied().filter(|shard| map.mode_of(*shard) == Mode::Ap).collect();
    for shard in leaderless {
        let row = map.shards.get_mut(&shard).expect("its key was just read");
        let lost_count = row.replicas.iter().filter(|replica| lost.contains(&replica.node)).count();
        if lost_count == 0 || lost_count == row.replicas.len() {
            continue;
        }
        row.replicas = remaining_ap_replicas(&row.replicas, lost);
        row.epoch += 1;
        if planted!("recovery-keeps-ap-operator") {
            continue;
        }
        for operator in map.operators.values_mut().filter(|row| row.is_open() && row.shard == shard) {
            operator.state = OperatorState::Failed("its shard lost replicas and was recovered".to_owned());
            operator.ended_ms = now_ms;
        }
    }
}

/// A shard with a majority keeps its lost members until the balancer removes them, because a quorum of the survivors
/// alone could miss an acknowledged write. Without one, a joining replica stays too: it may have a write's only copy.
fn remaining_ap_replicas(replicas: &[ReplicaRow], lost: &BTreeSet<NodeId>) -> Vec<ReplicaRow> {
    let members: Vec<&ReplicaRow> = replicas.iter().filter(|row| row.is_member()).collect();
    let survivors: Vec<&ReplicaRow> = replicas.iter().filter(|row| !lost.contains(&row.node)).collect();
    let has_majority = survivors.iter().filter(|row| row.is_member()).count() > members.len() / 2;
    let remaining = if has_majority { members } else { survivors };
    remaining.iter().map(|row| ReplicaRow::member(row.address())).collect()
}

/// Removes the lost nodes, or marks them for removal if they still hold replicas that must be replaced.
fn remove_lost_nodes(map: &mut ClusterMap, lost: &BTreeSet<NodeId>) {
    let holders: BTreeSet<NodeId> =
        map.shards.values().flat_map(|row| &row.replicas).chain(&map.metadata).map(|replica| replica.node).collect();
    for row in map.shards.values_mut() {
        row.departed.retain(|(_, node)| !lost.contains(node));
    }
    map.nodes.retain(|node, _| !lost.contains(node) || holders.contains(node));
    for row in map.nodes.values_mut().filter(|row| lost.contains(&row.node)) {
        *row = NodeRow { state: NodeState::Forgetting, ..row.clone() };
    }
}

/// The edits that turn `from` into `to`, except for the counters, which every change writes.
fn differences(from: &ClusterMap, to: &ClusterMap) -> Vec<RowEdit> {
    let by_key = |map: &ClusterMap| map.rows().map(|row| (row.key(), row)).collect::<BTreeMap<RowKey, Row>>();
    let before = by_key(from);
    let after = by_key(to);
    let gone = before.keys().filter(|key| !after.contains_key(key)).map(|key| RowEdit::Remove(*key));
    let gone: Vec<RowEdit> = gone.collect();
    let is_changed = |(key, row): &(RowKey, Row)| *key != RowKey::Counters && before.get(key) != Some(row);
    let changed = after.into_iter().filter(is_changed).map(|(_, row)| RowEdit::Put(row));
    gone.into_iter().chain(changed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{
        BootstrapConfig, KeyspaceSpec, MetadataCommand, OperatorSpec, Origin,
        model::recovery::RecoveryId,
        plan::{plan, plan_bootstrap},
    };
    use kvorum_api::{LogPosition, Stamp};

    const NOW_MS: u64 = 1_700_000_000_000;

    fn apply_edits(map: &mut ClusterMap, edits: Vec<RowEdit>) {
        map.revision += edits.len() as u64;
        edits.into_iter().for_each(|edit| map.apply(edit));
    }

    fn apply_command(map: &mut ClusterMap, command: &MetadataCommand) {
        let plan = plan(map, command, NOW_MS, &BTreeSet::new()).unwrap();
        apply_edits(map, plan.edits);
    }

    /// Nodes 1 to `nodes` and one shard on three of them.
    fn cluster(nodes: u64) -> (ClusterMap, ShardId) {
        let row = |id| NodeRow::of_this_build(NodeId(id), format!("n{id}:1"), format!("n{id}:2"), String::new(), 0);
        let config = BootstrapConfig {
            nodes: (1..=nodes).map(row).collect(),
            keyspaces: vec![("orders".to_owned(), KeyspaceSpec::default())],
        };
        let mut map = ClusterMap::default();
        apply_edits(&mut map, plan_bootstrap(&config, NOW_MS).unwrap().edits);
        let shard = *map.shards.keys().next().unwrap();
        apply_command(&mut map, &MetadataCommand::ShardsReady { shards: vec![shard] });
        (map, shard)
    }

    fn recovered_shard(shard: ShardId, source: Option<(ReplicaId, NodeId)>) -> RecoveredShard {
        let last = LogPosition { term: 3, index: 9 };
        RecoveredShard {
            shard,
            source,
            successor: ReplicaId(0),
            last,
            committed: 8,
            written_ms: NOW_MS,
            voters: 3,
            lost: 2,
        }
    }

    fn recovery(stamp: u64, lost: &[u64], shards: Vec<RecoveredShard>) -> Recovery {
        let id = RecoveryId { stamp: Stamp(stamp), node: NodeId(1) };
        let lost = lost.iter().copied().map(NodeId).collect();
        Recovery { row: RecoveryRow { id, lost, shards, ..RecoveryRow::default() }, ..Recovery::default() }
    }

    fn recover(recovery: &Recovery) -> MetadataCommand {
        MetadataCommand::Recover(Box::new(recovery.clone()))
    }

    /// The id and node of a shard's replica on `node`.
    fn replica_address(map: &ClusterMap, shard: ShardId, node: u64) -> (ReplicaId, NodeId) {
        (map.replica_on(shard, NodeId(node)).unwrap(), NodeId(node))
    }

    #[test]
    fn survivor_becomes_sole_successor_and_lost_nodes_are_removed() {
        let (mut map, shard) = cluster(3);
        let source = replica_address(&map, shard, 1);
        let other = replica_address(&map, shard, 2);
        let spec = OperatorSpec::Lead(NodeId(2));
        let cause = String::new();
        apply_command(&mut map, &MetadataCommand::Operate { shard, spec, origin: Origin::User, cause });
        let before = map.clone();
        let successor = metadata_successor(&map, &[NodeId(1)].into());
        let request = Recovery {
            metadata: vec![(successor, NodeId(1))],
            newest_known_map: Some(map.encode()),
            ..recovery(5, &[2, 3], vec![recovered_shard(shard, Some(source))])
        };
        apply_command(&mut map, &recover(&request));
        let row = &map.shards[&shard];
        let [replica] = row.replicas.as_slice() else { panic!("{row:?}") };
        assert_eq!(replica.node, NodeId(1));
        assert!(replica.replica >= before.counters.next_replica, "a fresh id");
        assert!(row.incarnation > before.shards[&shard].incarnation);
        assert_eq!(map.nodes.keys().copied().collect::<Vec<_>>(), [NodeId(1)]);
        assert_eq!(map.metadata, ReplicaRow::members(&[(successor, NodeId(1))]));
        assert!(map.counters.next_replica > successor);
        assert!(map.operators.values().all(|row| matches!(row.state, OperatorState::Failed(_))), "{:?}", map.operators);
        assert!(map.has_dropped(shard, other.0) && !map.has_dropped(shard, source.0), "the source has a successor");
        assert_eq!(map.successors_on(NodeId(1)), [(shard, source.0, replica.replica)]);
        let recorded = &map.recoveries[&request.row.id];
        assert_eq!((recorded.revision, recorded.at_ms), (map.revision, NOW_MS));
        let again = plan(&map, &recover(&request), NOW_MS, &BTreeSet::new()).unwrap();
        assert_eq!(again.edits, [], "the command is idempotent");
    }

    /// The survivor's metadata replica lags; changes that other nodes have seen were committed and must be kept.
    #[test]
    fn recovery_uses_newest_map_and_exceeds_its_revision() {
        let (mut behind, shard) = cluster(3);
        let mut ahead = behind.clone();
        let made = MetadataCommand::CreateKeyspace { name: "later".to_owned(), spec: KeyspaceSpec::default() };
        apply_command(&mut ahead, &made);
        ahead.revision += 40;
        let mut request = Recovery {
            metadata: vec![(metadata_successor(&ahead, &[NodeId(1)].into()), NodeId(1))],
            newest_known_map: Some(ahead.encode()),
            ..recovery(5, &[2, 3], vec![recovered_shard(shard, Some(replica_address(&behind, shard, 1)))])
        };
        request.row.revision = ahead.revision;
        apply_command(&mut behind, &recover(&request));
        assert!(behind.keyspace("later").is_some());
        assert!(behind.revision > ahead.revision, "{} and {}", behind.revision, ahead.revision);
        assert_eq!(behind.history_start(), behind.revision);
        assert!(behind.counters.next_shard > ahead.counters.next_shard);
    }

    /// Each side of a partition declares the other lost. Their tokens and replicas must not be confused.
    #[test]
    fn rival_recoveries_share_neither_incarnations_nor_ids() {
        let (map, shard) = cluster(5);
        let holders: Vec<(ReplicaId, NodeId)> = map.replicas_of(shard).iter().map(ReplicaRow::address).collect();
        let [one, .., other] = holders.as_slice() else { panic!("{holders:?}") };
        let side = |survivor: (ReplicaId, NodeId)| {
            let mut side = map.clone();
            let lost: Vec<u64> = (1..=5).filter(|node| *node != survivor.1.0).collect();
            let successor = metadata_successor(&map, &[survivor.1].into());
            let mut request = recovery(5, &lost, vec![recovered_shard(shard, Some(survivor))]);
            request.metadata = vec![(successor, survivor.1)];
            apply_command(&mut side, &recover(&request));
            side
        };
        let one = side(*one);
        let other = side(*other);
        assert_ne!(one.shards[&shard].incarnation, other.shards[&shard].incarnation);
        assert_ne!(one.shards[&shard].replicas[0].replica, other.shards[&shard].replicas[0].replica);
        assert_ne!(one.metadata[0].replica, other.metadata[0].replica);
    }

    #[test]
    fn shard_without_survivor_restarts_empty_on_live_node() {
        let (mut map, shard) = cluster(5);
        let lost: Vec<u64> = map.replicas_of(shard).iter().map(|row| row.node.0).collect();
        apply_command(&mut map, &recover(&recovery(5, &lost, vec![recovered_shard(shard, None)])));
        let row = &map.shards[&shard];
        assert_eq!((row.stage, row.initial_members.len(), row.replicas.len()), (ShardStage::Creating, 1, 1));
        assert!(!lost.contains(&row.replicas[0].node.0));
        assert_eq!(map.successors_on(row.replicas[0].node), []);
    }

    #[test]
    fn recovery_is_rejected_if_survivor_has_moved() {
        let (map, shard) = cluster(3);
        let request = recovery(5, &[2, 3], vec![recovered_shard(shard, Some((ReplicaId(999), NodeId(1))))]);
        let error = plan(&map, &recover(&request), NOW_MS, &BTreeSet::new()).unwrap_err();
        assert!(error.to_string().contains("not on node 1 any more"), "{error}");
    }

    #[test]
    fn ap_shard_continues_with_remaining_replicas() {
        let (mut map, shard) = cluster(3);
        let spec = KeyspaceSpec { mode: Some(Mode::Ap), ..KeyspaceSpec::default() };
        apply_command(&mut map, &MetadataCommand::CreateKeyspace { name: "carts".to_owned(), spec });
        let carts = *map.shards.keys().find(|id| map.mode_of(**id) == Mode::Ap).unwrap();
        let before = map.shards[&carts].clone();
        let source = replica_address(&map, shard, 1);
        apply_command(&mut map, &recover(&recovery(5, &[2, 3], vec![recovered_shard(shard, Some(source))])));
        let row = &map.shards[&carts];
        assert_eq!(row.replicas.iter().map(|replica| replica.node).collect::<Vec<_>>(), [NodeId(1)]);
        assert_eq!(row.replicas[0].replica, before.replicas.iter().find(|row| row.node == NodeId(1)).unwrap().replica);
        assert_eq!((row.epoch, row.incarnation), (before.epoch + 1, before.incarnation), "its writes are the same");
    }
}
