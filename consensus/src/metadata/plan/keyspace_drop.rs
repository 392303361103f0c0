//! Plans the steps of dropping, undropping and purging a keyspace.
//!
//! **Invariant.** The ids of the keyspaces that have had one name only grow, as far as the map knows them: clients
//! ignore a keyspace whose id is below the one they have cached.

use super::{
    PlanBuilder,
    keyspace_spec::{check_name, invalid},
};
use crate::metadata::{DropCommand, DropId, DropState, KeyspaceRow, Predecessor, Row, RowEdit, RowKey, UndoableDrop};
use kvorum_api::{AdminError, KeyspaceId};

impl<'a> PlanBuilder<'a> {
    pub(super) fn change_drop_state(&mut self, command: &DropCommand, now_ms: u64) -> Result<(), AdminError> {
        match command {
            DropCommand::Protect { name, is_protected } => {
                let row = self.existing(name)?;
                self.put_drop_state(row, DropState { is_protected: *is_protected, ..row.options.drop });
            }
            DropCommand::Begin { name } => {
                let row = self.existing(name)?;
                check_unprotected(row)?;
                self.put_drop_state(row, DropState { epoch: row.options.drop.epoch | 1, ..row.options.drop });
                self.cancel_splits_of(row.id);
            }
            DropCommand::Cancel(id) => {
                if let Some(row) = self.frozen(*id).filter(|row| !row.is_dropped()) {
                    self.put_drop_state(row, DropState { epoch: id.epoch + 1, ..row.options.drop });
                }
            }
            DropCommand::Finish { id, keep_ms, is_forced } => {
                let dropped =
                    UndoableDrop { at_ms: now_ms, left_ms: *keep_ms, is_forced: *is_forced, is_name_reused: false };
                self.finish_drop(*id, dropped)?;
            }
            DropCommand::Undrop { id, name } => self.undrop(*id, name)?,
            DropCommand::CountDown(times) => {
                for (id, left_ms) in times {
                    if *left_ms == 0
                        && let Some(successor) = self.map.successor_of(id.keyspace)
                        && !(successor.is_dropped() && times.contains(&(successor.drop_id(), 0)))
                    {
                        return Err(still_needed(successor));
                    }
                    self.count_down(*id, *left_ms, now_ms);
                }
            }
        }
        Ok(())
    }

    pub(super) fn drop_at_once(&mut self, name: &str, now_ms: u64) -> Result<(), AdminError> {
        let row = self.existing(name)?;
        check_unprotected(row)?;
        self.keyspace = Some(row.id);
        self.purge(row.id, now_ms);
        Ok(())
    }

    /// Purges dropped keyspaces, the oldest drop first, until `excess` shards are gone.
    pub(super) fn purge_for_room(&mut self, mut excess: usize, now_ms: u64) -> Vec<KeyspaceId> {
        let mut dropped: Vec<_> = self.map.purgeable_keyspaces().collect();
        dropped.sort_by_key(|(_, dropped)| dropped.at_ms);
        let mut purged = Vec::new();
        for (row, _) in dropped {
            if excess == 0 {
                break;
            }
            let shards = self.map.shards.values().filter(|shard| shard.keyspace == row.id);
            excess = excess.saturating_sub(shards.count());
            self.purge(row.id, now_ms);
            purged.push(row.id);
        }
        purged
    }

    /// Notes in the older dropped keyspaces of this name that `taker` has it now. Leaves out those in `purged`.
    pub(super) fn take_name(&mut self, name: &str, taker: KeyspaceId, purged: &[KeyspaceId]) {
        for (row, dropped) in self.map.dropped_keyspaces() {
            if row.name == name && row.id < taker && !dropped.is_name_reused && !purged.contains(&row.id) {
                let mut row = row.clone();
                row.options.drop.dropped = Some(UndoableDrop { is_name_reused: true, ..dropped });
                self.put(Row::Keyspace(row));
            }
        }
    }

    fn frozen(&self, id: DropId) -> Option<&'a KeyspaceRow> {
        self.map.keyspaces.get(&id.keyspace).filter(|row| row.drop_id() == id && row.is_frozen())
    }

    fn put_drop_state(&mut self, row: &KeyspaceRow, state: DropState) {
        self.keyspace = Some(row.id);
        if state != row.options.drop {
            let mut row = row.clone();
            row.options.drop = state;
            self.put(Row::Keyspace(row));
        }
    }

    fn finish_drop(&mut self, id: DropId, dropped: UndoableDrop) -> Result<(), AdminError> {
        let Some(row) = self.map.keyspaces.get(&id.keyspace) else { return Ok(()) };
        if self.frozen(id).is_none() {
            let problem = format!("{} was not dropped, because the drop was cancelled meanwhile: repeat it", row.name);
            return Err(invalid("name", problem));
        }
        check_unprotected(row)?;
        if dropped.left_ms == 0 {
            self.purge(row.id, dropped.at_ms);
        } else if !row.is_dropped() {
            self.put_drop_state(row, DropState { dropped: Some(dropped), ..row.options.drop });
        }
        Ok(())
    }

    fn undrop(&mut self, id: DropId, name: &str) -> Result<(), AdminError> {
        check_name(name)?;
        self.keyspace = Some(id.keyspace);
        let holder = self.map.keyspace(name);
        if holder.is_some_and(|row| row.id == id.keyspace) {
            return Ok(());
        }
        let Some(row) = self.frozen(id).filter(|row| row.is_dropped()) else {
            let what = format!("dropped keyspace with id {} any more: it was purged or undropped", id.keyspace);
            return Err(AdminError::NotFound { what });
        };
        if let Some(successor) = self.map.successor_of(row.id) {
            return Err(still_needed(successor));
        }
        let was_reused = row.name == name && row.options.drop.dropped.is_some_and(|dropped| dropped.is_name_reused);
        let has_newer = self.map.keyspaces.values().any(|other| other.name == name && other.id > row.id);
        if holder.is_some() || was_reused || has_newer {
            let problem = format!(
                "another keyspace has or has had the name {name}: choose a fresh one with `kvctl keyspace undrop {} \
                 --as NEW`",
                row.name
            );
            return Err(invalid("name", problem));
        }
        let mut row = KeyspaceRow { name: name.to_owned(), ..row.clone() };
        row.options.drop = DropState { epoch: id.epoch + 1, dropped: None, ..row.options.drop };
        if row.options.convert.fence.is_closed() {
            row.options.convert.reopen();
        }
        self.take_name(name, row.id, &[]);
        self.put(Row::Keyspace(row));
        Ok(())
    }

    fn count_down(&mut self, id: DropId, left_ms: u64, now_ms: u64) {
        let Some(row) = self.frozen(id) else { return };
        let Some(dropped) = row.options.drop.dropped else { return };
        if left_ms == 0 {
            self.purge(row.id, now_ms);
        } else {
            let dropped = UndoableDrop { left_ms: left_ms.min(dropped.left_ms), ..dropped };
            self.put_drop_state(row, DropState { dropped: Some(dropped), ..row.options.drop });
        }
    }

    pub(super) fn purge(&mut self, id: KeyspaceId, now_ms: u64) {
        self.end_operators_of(id, now_ms);
        let shards = self.map.shards.values().filter(|row| row.keyspace == id);
        self.edits.extend(shards.map(|row| RowEdit::Remove(RowKey::Shard(row.shard))));
        let splits = self.map.splits.values().filter(|row| row.keyspace == id);
        self.edits.extend(splits.map(|row| RowEdit::Remove(RowKey::Split(row.shard))));
        self.edits.extend(self.map.consumers_of(id).map(|row| RowEdit::Remove(RowKey::Consumer(row.id))));
        self.edits.push(RowEdit::Remove(RowKey::Keyspace(id)));
    }
}

/// The refusal to purge or undrop a predecessor of this keyspace.
fn still_needed(successor: &KeyspaceRow) -> AdminError {
    let problem = format!(
        "the shards from which {} was converted still answer retries of their writes: try again {} minutes after the \
         conversion",
        successor.name,
        Predecessor::KEEP_MS / 60_000
    );
    invalid("name", problem)
}

fn check_unprotected(row: &KeyspaceRow) -> Result<(), AdminError> {
    if !row.options.drop.is_protected {
        return Ok(());
    }
    let name = &row.name;
    Err(invalid("name", format!("{name} is protected: first run `kvctl keyspace alter {name} --protect=false`")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{
        BootstrapConfig, ClusterMap, KeyspaceSpec, MetadataCommand, NodeRow,
        plan::{keyspace_spec::CLUSTER_SHARDS_MAX, plan, plan_bootstrap},
    };
    use kvorum_api::{NodeId, Sharding, placement::SHARDS_MAX};
    use std::collections::BTreeSet;

    fn cluster() -> ClusterMap {
        let node = NodeRow::of_this_build(NodeId(1), "a:1".to_owned(), "a:2".to_owned(), String::new(), 0);
        let config = BootstrapConfig { nodes: vec![node], keyspaces: vec![("k".to_owned(), KeyspaceSpec::default())] };
        let mut map = ClusterMap::default();
        plan_bootstrap(&config, 0).unwrap().edits.into_iter().for_each(|edit| map.apply(edit));
        map
    }

    fn run(map: &mut ClusterMap, command: &MetadataCommand) -> Result<(), AdminError> {
        plan(map, command, 0, &BTreeSet::new())?.edits.into_iter().for_each(|edit| map.apply(edit));
        Ok(())
    }

    fn step(map: &mut ClusterMap, command: DropCommand) -> Result<(), AdminError> {
        run(map, &MetadataCommand::Drop(command))
    }

    fn begin(map: &mut ClusterMap, name: &str) -> DropId {
        step(map, DropCommand::Begin { name: name.to_owned() }).unwrap();
        map.keyspace(name).unwrap().drop_id()
    }

    fn finish(id: DropId) -> DropCommand {
        DropCommand::Finish { id, keep_ms: 1_000, is_forced: false }
    }

    #[test]
    fn commands_of_an_earlier_epoch_change_nothing() {
        let mut map = cluster();
        let cancelled = begin(&mut map, "k");
        step(&mut map, DropCommand::Cancel(cancelled)).unwrap();
        let undone = begin(&mut map, "k");
        step(&mut map, finish(cancelled)).unwrap_err();
        step(&mut map, finish(undone)).unwrap();
        step(&mut map, DropCommand::Cancel(undone)).unwrap();
        assert!(map.keyspace("k").is_none());
        step(&mut map, DropCommand::Undrop { id: undone, name: "k".to_owned() }).unwrap();
        let last = begin(&mut map, "k");
        step(&mut map, finish(last)).unwrap();
        step(&mut map, DropCommand::CountDown(vec![(undone, 0)])).unwrap();
        assert_eq!(map.shards.len(), 1);
        step(&mut map, DropCommand::CountDown(vec![(last, 0)])).unwrap();
        assert!(map.keyspaces.is_empty() && map.shards.is_empty());
    }

    #[test]
    fn dropped_keyspace_makes_room_at_the_shard_limit() {
        let mut map = cluster();
        let spec = KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(SHARDS_MAX), ..KeyspaceSpec::default() };
        for _ in 0..=CLUSTER_SHARDS_MAX / SHARDS_MAX as usize {
            run(&mut map, &MetadataCommand::CreateKeyspace { name: "big".to_owned(), spec: spec.clone() }).unwrap();
            let id = begin(&mut map, "big");
            step(&mut map, finish(id)).unwrap();
            assert!(map.shards.len() <= CLUSTER_SHARDS_MAX);
        }
        assert!(map.keyspaces.keys().all(|id| !map.shards_of(*id).is_empty()));
    }

    #[test]
    fn command_golden_bytes() {
        use kvorum_storage::codec::{Writer, field::Field as _};
        let id = DropId { keyspace: KeyspaceId(2), epoch: 3 };
        let id_bytes = [0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3];
        let name = || "k".to_owned();
        let name_bytes = [0, 0, 0, 1, b'k'];
        let time_bytes = 1_000_u64.to_be_bytes();
        for (command, expected) in [
            (DropCommand::Protect { name: name(), is_protected: true }, [&[1][..], &name_bytes, &[1]].concat()),
            (DropCommand::Begin { name: name() }, [&[2][..], &name_bytes].concat()),
            (DropCommand::Cancel(id), [&[3][..], &id_bytes].concat()),
            (finish(id), [&[4][..], &id_bytes, &time_bytes, &[0]].concat()),
            (DropCommand::Undrop { id, name: name() }, [&[5][..], &id_bytes, &name_bytes].concat()),
            (DropCommand::CountDown(vec![(id, 1_000)]), [&[6, 0, 0, 0, 1][..], &id_bytes, &time_bytes].concat()),
        ] {
            let mut writer = Writer::new(0, 32);
            command.put(&mut writer);
            assert_eq!(writer.finish()[1..], expected, "{command:?}");
        }
    }
}
