//! Plans the changes of consumers, and refuses the changes of keyspaces that would break one.

use super::{PlanBuilder, conversion::check_not_converting, keyspace_spec::invalid};
use crate::metadata::{
    ClusterMap, ConsumerChange, ConsumerRequest, ConsumerRow, KeyspaceRow, Row, RowEdit, RowKey, RunCause,
    codec::unshared,
};
use kvorum_api::{
    AdminError, Feature, MergeRule, Mode,
    consumer::{BacklogPolicy, ConsumerId, ConsumerSpec, Start},
    limits::{CLUSTER_CONSUMERS_MAX, KEYSPACE_CONSUMERS_MAX},
};
use kvorum_storage::command::ChangeImages;
use std::collections::BTreeSet;

impl PlanBuilder<'_> {
    pub(super) fn change_consumer(&mut self, change: &ConsumerChange, now_ms: u64) -> Result<(), AdminError> {
        match change {
            ConsumerChange::Create(request) => self.create_consumer(request, now_ms)?,
            ConsumerChange::SetPaused { id, is_paused } => {
                let row = self.existing_consumer(*id)?;
                if row.is_paused != *is_paused {
                    self.put(Row::Consumer(ConsumerRow { is_paused: *is_paused, ..row }));
                }
            }
            ConsumerChange::Reset { id, start } => self.reset_consumer(*id, *start, now_ms)?,
            ConsumerChange::SetDeadLetter { id, keyspace } => self.set_dead_letter(*id, keyspace)?,
            ConsumerChange::SetBacklogPolicy { id, policy } => {
                Feature::BacklogPolicies.require(self.map.feature_version.0).map_err(|it| it.invalid("consumer"))?;
                let row = self.existing_consumer(*id)?;
                if row.when_full != *policy {
                    self.put(Row::Consumer(ConsumerRow { when_full: *policy, ..row }));
                }
            }
            ConsumerChange::SetTable { id, run, table } => self.set_table(*id, *run, table, now_ms)?,
            ConsumerChange::Drop { id } => {
                if self.map.consumers.contains_key(id) {
                    self.edits.push(RowEdit::Remove(RowKey::Consumer(*id)));
                }
            }
        }
        Ok(())
    }

    fn existing_consumer(&mut self, id: ConsumerId) -> Result<ConsumerRow, AdminError> {
        let Some(row) = self.map.consumers.get(&id) else {
            return Err(AdminError::NotFound { what: format!("consumer with id {id} any more: it was dropped") });
        };
        self.keyspace = Some(row.keyspace);
        Ok(row.clone())
    }

    fn create_consumer(&mut self, request: &ConsumerRequest, now_ms: u64) -> Result<(), AdminError> {
        check_settings(request)?;
        let keyspace = self.existing(&request.keyspace)?;
        check_name_unused(self.map, &request.name)?;
        check_keyspace(keyspace)?;
        check_room(self.map, keyspace)?;
        if let Some(name) = &request.dead_letter {
            check_dead_letter(self.map, keyspace, &request.prefix, name)?;
        }
        let row = ConsumerRow {
            id: ConsumerId(self.counters.serial + 1),
            name: request.name.clone(),
            keyspace: keyspace.id,
            prefix: unshared(&request.prefix),
            start: request.start,
            sink: request.sink.clone(),
            dead_letter: request.dead_letter.clone(),
            when_full: request.when_full,
            is_paused: request.is_paused,
            run: now_ms.max(1),
            run_cause: RunCause::Create,
            created_ms: now_ms,
            table: None,
        };
        if row.has_table() {
            check_table(self.map, keyspace, &row)?;
        }
        check_start(&row)?;
        self.keyspace = Some(keyspace.id);
        self.put(Row::Consumer(row));
        Ok(())
    }

    fn set_dead_letter(&mut self, id: ConsumerId, target: &str) -> Result<(), AdminError> {
        let row = self.existing_consumer(id)?;
        let Some(sink) = &row.sink else {
            let problem = format!(
                "only a sink rejects events, and consumer {:?} has none: let its workers set events aside",
                row.name
            );
            return Err(invalid("dead_letter", problem));
        };
        if let Some(keyspace) = self.map.keyspaces.get(&row.keyspace) {
            let mut spec = ConsumerSpec::new(&row.name, &keyspace.name);
            spec.sink = Some(sink.name.clone());
            spec.dead_letter = Some(target.to_owned());
            spec.validate()?;
            check_keyspace(keyspace)?;
            check_dead_letter(self.map, keyspace, &row.prefix, target)?;
        }
        if row.dead_letter.as_deref() != Some(target) {
            self.put(Row::Consumer(ConsumerRow { dead_letter: Some(target.to_owned()), ..row }));
        }
        Ok(())
    }

    fn set_table(&mut self, id: ConsumerId, run: u64, table: &str, now_ms: u64) -> Result<(), AdminError> {
        Feature::SinkTables.require(self.map.feature_version.0).map_err(|it| it.invalid("sink"))?;
        let mut row = self.existing_consumer(id)?;
        if row.run != run || row.table.as_deref() == Some(table) {
            return Ok(());
        }
        if row.table.is_some() {
            row.start_run(Start::Initial, RunCause::Reset, now_ms);
        }
        row.table = Some(table.to_owned());
        self.put(Row::Consumer(row));
        Ok(())
    }

    /// Replaces the default policy of feature version 6, which its rows cannot tell from a choice. The consumers of
    /// dropped keyspaces change too, so that an undrop brings back none that discards changes.
    pub(super) fn raise_older_backlog_policies(&mut self) {
        for row in self.map.consumers.values().filter(|row| row.when_full == BacklogPolicy::Lose) {
            self.put(Row::Consumer(ConsumerRow { when_full: BacklogPolicy::Refuse, ..row.clone() }));
        }
    }

    fn reset_consumer(&mut self, id: ConsumerId, start: Start, now_ms: u64) -> Result<(), AdminError> {
        let mut row = self.existing_consumer(id)?;
        if let Some(keyspace) = self.map.keyspaces.get(&row.keyspace) {
            check_keyspace(keyspace)?;
        }
        row.start_run(start, RunCause::Reset, now_ms);
        check_start(&row)?;
        self.put(Row::Consumer(row));
        Ok(())
    }
}

/// Refuses a keyspace's settings if they keep no values for its consumers.
pub(super) fn check_images(map: &ClusterMap, altered: &KeyspaceRow) -> Result<(), AdminError> {
    let names: Vec<&str> = map.consumers_of(altered.id).map(|row| row.name.as_str()).collect();
    if altered.images != ChangeImages::Keys || names.is_empty() {
        return Ok(());
    }
    let problem = format!(
        "the consumers of keyspace {:?} need the values in its changelog: first drop {} with `kvctl consumer drop`",
        altered.name,
        names.join(", ")
    );
    Err(invalid("changes", problem))
}

/// Refuses a bound or a default time to live beside a PostgreSQL sink.
pub(super) fn check_no_table(map: &ClusterMap, keyspace: &KeyspaceRow, field: &'static str) -> Result<(), AdminError> {
    let Some(row) = map.consumers_of(keyspace.id).find(|row| row.has_table()) else { return Ok(()) };
    let problem = format!(
        "consumer {name:?} writes keyspace {:?} to PostgreSQL, where evicted and expired rows would be deleted too: \
         use another keyspace as the cache, or first run `kvctl consumer drop {name}`",
        keyspace.name,
        name = row.name
    );
    Err(invalid(field, problem))
}

fn check_settings(request: &ConsumerRequest) -> Result<(), AdminError> {
    let mut spec = ConsumerSpec::new(&request.name, &request.keyspace);
    spec.prefix = request.prefix.clone();
    spec.sink = request.sink.as_ref().map(|sink| sink.name.clone());
    spec.dead_letter.clone_from(&request.dead_letter);
    spec.validate()
}

fn check_name_unused(map: &ClusterMap, name: &str) -> Result<(), AdminError> {
    let Some(row) = map.consumer(name) else { return Ok(()) };
    let what = match map.keyspaces.get(&row.keyspace) {
        Some(keyspace) if keyspace.is_dropped() => {
            format!("consumer {name:?} (of a dropped keyspace; `kvctl consumer drop {name}` frees the name)")
        }
        Some(_) | None => format!("consumer {name:?}"),
    };
    Err(AdminError::Exists { what })
}

/// Checks that a run can start in the keyspace.
fn check_keyspace(row: &KeyspaceRow) -> Result<(), AdminError> {
    let name = &row.name;
    let problem = if row.mode == Mode::Ap {
        format!("keyspace {name:?} is of mode ap, whose changes have no order: use a keyspace with --mode cp")
    } else if row.is_dropped() {
        format!("keyspace {name:?} is dropped: first run `kvctl keyspace undrop {name}`")
    } else if row.is_frozen() {
        format!("keyspace {name:?} is being dropped: try again if that drop is cancelled or undone")
    } else if row.options.is_restoring {
        format!("keyspace {name:?} is being restored: wait until the restore has finished")
    } else if row.images == ChangeImages::Keys {
        format!(
            "the changelog of keyspace {name:?} keeps only keys: first run `kvctl keyspace alter {name} --changes new`"
        )
    } else {
        return Ok(());
    };
    Err(invalid("keyspace", problem))
}

fn check_room(map: &ClusterMap, keyspace: &KeyspaceRow) -> Result<(), AdminError> {
    let full = if map.consumers_of(keyspace.id).count() >= KEYSPACE_CONSUMERS_MAX {
        format!("keyspace {:?} has {KEYSPACE_CONSUMERS_MAX} consumers", keyspace.name)
    } else if map.consumers.len() >= CLUSTER_CONSUMERS_MAX {
        format!("the cluster has {CLUSTER_CONSUMERS_MAX} consumers")
    } else {
        return Ok(());
    };
    Err(invalid("consumer", format!("{full}, which is the limit: drop one with `kvctl consumer drop`")))
}

fn check_dead_letter(map: &ClusterMap, source: &KeyspaceRow, prefix: &[u8], name: &str) -> Result<(), AdminError> {
    let Some(target) = map.keyspace(name) else {
        let problem = format!("there is no keyspace {name:?}: first create it with `kvctl keyspace create`");
        return Err(invalid("dead_letter", problem));
    };
    check_not_converting(map, target, "dead_letter")?;
    if target.merge != MergeRule::Lww {
        let problem = format!("keyspace {name:?} merges by {}: name one that stores plain values", target.merge);
        return Err(invalid("dead_letter", problem));
    }
    if let Some(problem) = map.dead_letter_region_problem(source.id, prefix, name) {
        return Err(invalid("dead_letter", problem));
    }
    let mut seen = BTreeSet::from([target.id]);
    let mut unvisited = vec![target.id];
    while let Some(keyspace) = unvisited.pop() {
        for row in map.consumers_of(keyspace) {
            let Some(next) = row.dead_letter.as_ref().and_then(|name| map.keyspace(name)) else { continue };
            if next.id == source.id {
                let problem = format!(
                    "consumer {:?} would write rejected events back to keyspace {:?}, without end: name another \
                     keyspace",
                    row.name, source.name
                );
                return Err(invalid("dead_letter", problem));
            }
            if seen.insert(next.id) {
                unvisited.push(next.id);
            }
        }
    }
    Ok(())
}

/// Only a run with a scan makes a table equal to its keyspace.
fn check_start(row: &ConsumerRow) -> Result<(), AdminError> {
    if !row.has_table() || row.start == Start::Initial {
        return Ok(());
    }
    let problem = format!(
        "from {}, the PostgreSQL table of consumer {:?} could miss rows and changes for good: use --from initial",
        row.start, row.name
    );
    Err(invalid("from", problem))
}

/// A table follows one run of one keyspace, and deletes what the keyspace removes.
fn check_table(map: &ClusterMap, keyspace: &KeyspaceRow, row: &ConsumerRow) -> Result<(), AdminError> {
    if keyspace.options.bound.is_set() {
        let problem = format!(
            "keyspace {:?} has --max-bytes or --default-ttl, so its evicted and expired rows would be deleted in \
             PostgreSQL too: remove both, or use another keyspace",
            keyspace.name
        );
        return Err(invalid("sink", problem));
    }
    if let Some(other) = map.consumers.values().find(|other| other.sink == row.sink) {
        let problem = format!(
            "consumer {name:?} writes to that table already, and a table follows one consumer: configure a sink with \
             another table, or first run `kvctl consumer drop {name}`",
            name = other.name
        );
        return Err(invalid("sink", problem));
    }
    Ok(())
}
