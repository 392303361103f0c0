//! Plans the steps of a split: the notice to the nodes, the operator with its children, its end, and the parent's
//! removal.
//!
//! **Invariant.** Only the result of the operator, which the parent's log decides, starts or removes pending children.

use super::{
    PlanBuilder,
    conversion::check_not_converting,
    keyspace_spec::{CLUSTER_SHARDS_MAX, invalid},
    layout::check_kept_together,
    operator::{check_idle, check_live_majority, names, settled_shard},
};
use crate::metadata::{
    ClusterMap, KeyspaceRow, LostSplit, METADATA_SHARD, OperatorResult, OperatorRow, OperatorState, ReplicaRow, Row,
    RowEdit, RowKey, ShardRow, ShardStage, SplitCommand, SplitNotice, SplitRequest, Task,
    model::layout::{hash_position, hash_positions},
    scheduler::placement::ShardPlacement,
};
use bytes::Bytes;
use kvorum_api::{
    AdminError, KeyspaceId, Mode, NodeId, PlacementRange, ShardId, Sharding, bound, limits::KEY_BYTES_MAX,
    placement::SHARDS_MAX,
};
use std::collections::BTreeSet;

impl PlanBuilder<'_> {
    pub(super) fn change_splits(
        &mut self,
        command: &SplitCommand,
        now_ms: u64,
        lost: &BTreeSet<NodeId>,
    ) -> Result<(), AdminError> {
        match command {
            SplitCommand::Allow(keyspace) => self.allow_splits(*keyspace),
            SplitCommand::Confirm { keyspace, serial } => {
                self.confirm_notice(*keyspace, *serial);
                Ok(())
            }
            SplitCommand::Begin(request) => self.begin_split(request, now_ms, lost),
            SplitCommand::RemoveParent(shard) => self.remove_parent(*shard),
            SplitCommand::Restore(split) => self.restore_split(split, now_ms),
        }
    }

    fn allow_splits(&mut self, keyspace: KeyspaceId) -> Result<(), AdminError> {
        let Some(row) = self.map.keyspaces.get(&keyspace) else {
            return Err(AdminError::NotFound { what: format!("keyspace number {keyspace}") });
        };
        check_keyspace(self.map, row)?;
        let mut allowed = row.clone();
        allowed.options.layout.allow_splits(self.counters.serial);
        if allowed != *row {
            self.put(Row::Keyspace(allowed));
        }
        Ok(())
    }

    /// Does nothing if that notice has been withdrawn or confirmed meanwhile.
    fn confirm_notice(&mut self, keyspace: KeyspaceId, serial: u64) {
        let Some(row) = self.map.keyspaces.get(&keyspace) else { return };
        if row.options.layout.notice == SplitNotice::Given(serial) {
            let mut row = row.clone();
            row.options.layout.notice = SplitNotice::Known;
            self.put(Row::Keyspace(row));
        }
    }

    fn begin_split(&mut self, request: &SplitRequest, now_ms: u64, lost: &BTreeSet<NodeId>) -> Result<(), AdminError> {
        let map = self.map;
        let at = check_split(map, request.shard, request.at.as_ref(), lost)?;
        let parent = &map.shards[&request.shard];
        let keyspace = &map.keyspaces[&parent.keyspace];
        if keyspace.options.layout.notice != SplitNotice::Known {
            let problem =
                format!("not every node knows yet that keyspace {:?} may split: try again in a moment", keyspace.name);
            return Err(invalid("split", problem));
        }
        let low = self.new_child(parent, PlacementRange { start: parent.range.start.clone(), end: Some(at.clone()) });
        let high = self.new_child(parent, PlacementRange { start: at, end: parent.range.end.clone() });
        let children = [low.shard, high.shard];
        self.keyspace = Some(keyspace.id);
        self.start_operator(parent.shard, Task::Split { children }, request.origin, &request.cause, now_ms);
        self.put(Row::Shard(ShardRow { children: Some(children), ..parent.clone() }));
        self.put(Row::Shard(low));
        self.put(Row::Shard(high));
        self.prune_finished();
        Ok(())
    }

    fn new_child(&mut self, parent: &ShardRow, range: PlacementRange) -> ShardRow {
        let mut nodes: Vec<NodeId> = parent.replicas.iter().map(|replica| replica.node).collect();
        nodes.sort_by_key(|node| (*node != parent.preferred_leader, *node));
        ShardRow {
            keyspace: parent.keyspace,
            range,
            epoch: parent.epoch + 1,
            // Watch cursors and backups recognize the child of a split by its later incarnation.
            incarnation: parent.incarnation.saturating_add(1),
            stage: ShardStage::Pending,
            parent: Some(parent.shard),
            is_leader_pinned: parent.is_leader_pinned,
            ..self.new_shard(&ShardPlacement { nodes })
        }
    }

    /// Records that the parent was sealed, or that it never will be by this operator.
    pub(super) fn finish_split(&mut self, operator: &OperatorRow, result: &OperatorResult, now_ms: u64) {
        let map = self.map;
        if *result == OperatorResult::Done {
            for row in map.rows_after_seal(operator.shard, now_ms).unwrap_or_default() {
                self.put(row);
            }
            return;
        }
        self.put(Row::Operator(OperatorRow { state: result.state(), ended_ms: now_ms, ..operator.clone() }));
        let Some(children) = map.pending_children(operator.shard) else { return };
        self.put(Row::Shard(ShardRow { children: None, ..map.shards[&operator.shard].clone() }));
        self.edits.extend(children.map(|child| RowEdit::Remove(RowKey::Shard(child.shard))));
    }

    /// Asks the running splits of a keyspace to roll back.
    pub(super) fn cancel_splits_of(&mut self, keyspace: KeyspaceId) {
        let map = self.map;
        for row in map.operators.values().filter(|row| row.state == OperatorState::Running) {
            let is_of_keyspace = map.shards.get(&row.shard).is_some_and(|shard| shard.keyspace == keyspace);
            if is_of_keyspace && matches!(row.task, Task::Split { .. }) {
                self.put(Row::Operator(OperatorRow { state: OperatorState::Cancelling, ..row.clone() }));
            }
        }
    }

    /// Does nothing if the map has the split. The children keep the members whose nodes are still in the cluster.
    fn restore_split(&mut self, split: &LostSplit, now_ms: u64) -> Result<(), AdminError> {
        let Some(parent) = self.map.shards.get(&split.shard).filter(|row| row.is_serving()) else { return Ok(()) };
        let [low, high] = split.children.as_slice() else { return Err(invalid("shard", "a split has two children")) };
        if !self.map.has_forgotten(low.0) || !self.map.has_forgotten(high.0) {
            return Ok(());
        }
        check_idle(self.map, parent.shard)?;
        // The parent is sealed, so this cannot wait for the end of a conversion.
        let why = "a split that an unsafe recovery had lost was restored";
        self.cancel_conversions(why, now_ms, |source, _| source == parent.keyspace);
        let ranges = [
            PlacementRange { start: parent.range.start.clone(), end: Some(split.at.clone()) },
            PlacementRange { start: split.at.clone(), end: parent.range.end.clone() },
        ];
        let mut planned = self.planned_map();
        planned.shards.insert(parent.shard, ShardRow { children: Some([low.0, high.0]), ..parent.clone() });
        for ((shard, members), range) in split.children.iter().zip(ranges) {
            let mut replicas = ReplicaRow::members(members);
            replicas.retain(|row| self.map.nodes.contains_key(&row.node));
            let child = ShardRow {
                shard: *shard,
                range,
                epoch: parent.epoch + 1,
                incarnation: parent.incarnation.saturating_add(1),
                initial_members: members.clone(),
                preferred_leader: replicas.first().map_or(parent.preferred_leader, |row| row.node),
                is_leader_pinned: false,
                replicas,
                stage: ShardStage::Pending,
                parent: Some(parent.shard),
                ..parent.clone()
            };
            planned.shards.insert(*shard, child);
        }
        for row in planned.rows_after_seal(parent.shard, now_ms).unwrap_or_default() {
            self.put(row);
        }
        Ok(())
    }

    fn remove_parent(&mut self, shard: ShardId) -> Result<(), AdminError> {
        if !self.map.shards.contains_key(&shard) {
            return Ok(());
        }
        if settled_shard(self.map, shard)?.stage != ShardStage::Retired {
            return Err(invalid("shard", format!("shard {shard} serves its range: only a retired shard is removed")));
        }
        check_idle(self.map, shard)?;
        // A watcher reads the changelogs of a lineage in order, and must not find a gap in the middle.
        if let Some(older) = self.map.retired_ancestors(shard).last() {
            return Err(invalid("shard", format!("shard {shard} is removed only after its ancestor {}", older.shard)));
        }
        self.edits.push(RowEdit::Remove(RowKey::Shard(shard)));
        Ok(())
    }
}

/// Checks that a shard can be split now, and returns the first placement key of the upper half.
///
/// # Errors
/// The reason why it cannot, and what to do.
pub fn check_split(
    map: &ClusterMap,
    shard: ShardId,
    at: Option<&Bytes>,
    lost: &BTreeSet<NodeId>,
) -> Result<Bytes, AdminError> {
    if shard == METADATA_SHARD {
        return Err(invalid("shard", "shard 0 holds the metadata and does not split: name a shard of a keyspace"));
    }
    if map.was_split(shard) {
        return Err(already_split(map, shard));
    }
    let row = settled_shard(map, shard)?;
    let Some(keyspace) = map.keyspaces.get(&row.keyspace) else {
        return Err(AdminError::NotFound { what: format!("keyspace of shard {shard}") });
    };
    check_keyspace(map, keyspace)?;
    let at = match keyspace.sharding {
        Sharding::Range => range_boundary(keyspace, row, at)?,
        Sharding::Hash | Sharding::Partitioned(_) => hash_boundary(row, at)?,
    };
    check_idle(map, shard)?;
    check_room(map, keyspace, 1)?;
    let holders: Vec<NodeId> = row.replicas.iter().map(|replica| replica.node).collect();
    check_live_majority(shard, &holders, lost)?;
    if keyspace.options.layout.notice != SplitNotice::Known {
        let down: Vec<NodeId> = map.nodes_of(keyspace.id).intersection(lost).copied().collect();
        if !down.is_empty() {
            return Err(notice_not_received(keyspace, &down));
        }
    }
    Ok(at)
}

/// The refusal of an operation on a shard that no longer serves.
pub(super) fn already_split(map: &ClusterMap, shard: ShardId) -> AdminError {
    let serving: Vec<String> = map.serving_descendants(shard).iter().map(|row| row.shard.to_string()).collect();
    invalid("shard", format!("shard {shard} has been split: take one of shards {}", serving.join(", ")))
}

/// The refusal of a keyspace's first split while `nodes` may not know that it can split.
pub(in crate::metadata) fn notice_not_received(keyspace: &KeyspaceRow, nodes: &[NodeId]) -> AdminError {
    let silent = match nodes {
        [node] => format!("node {node} does not answer: start it, or forget it"),
        _ => format!("nodes {} do not answer: start them, or forget them", names(nodes)),
    };
    let problem = format!(
        "before the first split of keyspace {:?}, every node with one of its replicas must learn of it, and {silent} \
         (kvctl node forget)",
        keyspace.name
    );
    invalid("split", problem)
}

fn check_keyspace(map: &ClusterMap, row: &KeyspaceRow) -> Result<(), AdminError> {
    check_not_converting(map, row, "shard")?;
    let name = &row.name;
    let problem = if row.mode == Mode::Ap {
        format!("keyspace {name:?} is of mode ap, whose shards do not split: use `kvctl keyspace convert {name}`")
    } else if row.is_dropped() {
        format!("keyspace {name:?} is dropped: first run `kvctl keyspace undrop {name}`")
    } else if row.is_frozen() {
        format!("keyspace {name:?} is being dropped: split it only if that drop is cancelled or undone")
    } else if row.options.is_restoring {
        format!("keyspace {name:?} is being restored: wait until the restore has finished")
    } else {
        return Ok(());
    };
    Err(invalid("shard", problem))
}

fn range_boundary(keyspace: &KeyspaceRow, row: &ShardRow, at: Option<&Bytes>) -> Result<Bytes, AdminError> {
    let shard = row.shard;
    let Some(at) = at else {
        return Err(invalid("at", format!("shard {shard} is a range of keys: give the first key of its upper half")));
    };
    if at.len() > KEY_BYTES_MAX {
        return Err(invalid("at", format!("{} bytes, the limit of a key is {KEY_BYTES_MAX}: shorten it", at.len())));
    }
    let shown = at.escape_ascii();
    if *at == row.range.start {
        let problem =
            format!("shard {shard} begins at \"{shown}\", so its lower half would be empty: take a later key");
        return Err(invalid("at", problem));
    }
    if !row.range.contains(at) {
        let start = row.range.start.escape_ascii();
        let end = row.range.end.as_ref().map_or("the end".to_owned(), |end| format!("\"{}\"", end.escape_ascii()));
        let problem = format!(
            "\"{shown}\" is outside shard {shard}, which runs from \"{start}\" up to {end}: take a key in between, or \
             another shard"
        );
        return Err(invalid("at", problem));
    }
    check_kept_together("at", &keyspace.options.layout, at)?;
    Ok(Bytes::copy_from_slice(at))
}

fn hash_boundary(row: &ShardRow, at: Option<&Bytes>) -> Result<Bytes, AdminError> {
    let shard = row.shard;
    let positions = hash_positions(&row.range);
    if positions.len() < 2 {
        let problem = format!("shard {shard} holds a single hash position, which cannot be divided: split another");
        return Err(invalid("shard", problem));
    }
    let position = match at {
        Some(at) => hash_position(at),
        None => positions.start.midpoint(positions.end),
    };
    if position <= positions.start || position >= positions.end {
        let problem = format!(
            "hash position {position:04x} is outside shard {shard} or its first: take one from {:04x} to {:04x}, or \
             leave it out to split in the middle",
            positions.start + 1,
            positions.end - 1
        );
        return Err(invalid("at", problem));
    }
    Ok(Bytes::copy_from_slice(&(position as u16).to_be_bytes()))
}

/// Checks that the keyspace and the cluster can take this many more splits, besides those under way.
pub(super) fn check_room(map: &ClusterMap, keyspace: &KeyspaceRow, splits: usize) -> Result<(), AdminError> {
    let own = map.serving_shards().filter(|row| row.keyspace == keyspace.id);
    let shards = splits + own.map(|row| if row.children.is_some() { 2 } else { 1 }).sum::<usize>();
    if shards > SHARDS_MAX as usize {
        let problem = format!(
            "keyspace {:?} would have {shards} shards, the limit is {SHARDS_MAX}: put further data in another keyspace",
            keyspace.name
        );
        return Err(invalid("shards", problem));
    }
    let groups = 2 * splits + map.shards.keys().filter(|shard| map.drop_of(**shard).is_none()).count();
    if groups > CLUSTER_SHARDS_MAX {
        let problem = format!(
            "the cluster would have {groups} shards, counting retired ones, and the limit is {CLUSTER_SHARDS_MAX}: \
             drop a keyspace"
        );
        return Err(invalid("shards", problem));
    }
    match bound::size_problem(keyspace.options.bound.bytes_max, shards) {
        Some(problem) => Err(invalid("max_bytes", problem)),
        None => Ok(()),
    }
}
