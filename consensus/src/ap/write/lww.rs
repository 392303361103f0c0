//! Plans the writes of an LWW keyspace: gives each put, delete and touch of a round its version and its dot.
//!
//! **Invariant.** A touch never prolongs an entry that the GC may collect on some replica.

use super::{
    clock::RoundClock,
    coordinator::{append_error, check_key, next_dot},
    crdt::RECORD_BYTES_MAX,
    disk_space,
    queue::{ObservedEntries, QueuedWrite},
    waiter::{PlannedWrite, Waiter},
};
use crate::ap::replica_core::ReplicaCore;
use bytes::Bytes;
use kvorum_api::{Dot, Effect, Refused, Version, WriteAck, WriteError};
use kvorum_storage::{
    Condition, Entry, Operation, WriteCommand,
    ap_shard::{ApRecord, ApWrite},
};
use std::collections::BTreeMap;

/// By key, this replica's rows of the keys that a round touches.
type OwnRows = BTreeMap<Bytes, Result<Option<Entry>, WriteError>>;

/// What the commands of one request have in common.
struct RequestInputs<'a> {
    observed: &'a ObservedEntries,
    no_space: Option<WriteError>,
    has_asked_majority: bool,
}

/// Builds the record of one round.
struct LwwPlanner<'a> {
    core: &'a ReplicaCore,
    own_rows: OwnRows,
    clock: RoundClock,
    /// The version and the dot of the next write.
    version: Version,
    dot: Dot,
    /// The bytes of the values that touches have put in the record.
    touched_bytes: usize,
    record: ApRecord,
}

/// Returns the record of a round, and a waiter for each request.
pub(super) async fn plan(core: &ReplicaCore, queued: Vec<QueuedWrite>) -> (ApRecord, Vec<Waiter>) {
    let mut own_rows = OwnRows::new();
    if queued.iter().any(|write| !write.request.observed.is_empty()) {
        own_rows = Box::pin(read_own_rows(core, &queued)).await;
    }
    let mut planner = LwwPlanner::new(core, own_rows);
    let mut waiters = Vec::with_capacity(queued.len());
    for QueuedWrite { request, deadline, responder, .. } in queued {
        let inputs = RequestInputs {
            observed: &request.observed,
            no_space: disk_space::rejection(core, request.ack),
            has_asked_majority: request.needs_version_round && request.ack != WriteAck::LocalQuorum,
        };
        let writes = request.commands.into_iter().map(|command| Ok(planner.add(command, &inputs)?)).collect();
        waiters.push(Waiter { ack: request.ack, writes, deadline, responder });
    }
    (planner.record, waiters)
}

/// Reads the rows of the touched keys, and raises the next stamp above them and above what the touches have read.
async fn read_own_rows(core: &ReplicaCore, queued: &[QueuedWrite]) -> OwnRows {
    let mut rows = OwnRows::new();
    for write in queued {
        for (key, observed) in &write.request.observed {
            core.observe(observed.last_write().stamp);
            if !rows.contains_key(key) {
                let row = core.get_entry(key.clone()).await.map_err(|error| append_error(core, error));
                if let Ok(Some(row)) = &row {
                    core.observe(row.last_write().stamp);
                }
                rows.insert(key.clone(), row);
            }
        }
    }
    rows
}

fn malformed(problem: &str) -> WriteError {
    Refused::Malformed { field: "operations", problem: problem.to_owned() }.into()
}

impl<'a> LwwPlanner<'a> {
    fn new(core: &'a ReplicaCore, own_rows: OwnRows) -> Self {
        let dot = next_dot(core);
        let version = Version { stamp: core.next_stamp(), actor: dot.actor };
        let record = ApRecord { first: Some(dot), ..ApRecord::default() };
        LwwPlanner { core, own_rows, clock: RoundClock::new(core), version, dot, touched_bytes: 0, record }
    }

    fn add(&mut self, mut command: WriteCommand, inputs: &RequestInputs<'_>) -> Result<PlannedWrite, WriteError> {
        self.clock.check(|| self.needs_time(&command, inputs))?;
        let principal = command.principal.take();
        let ApWrite { key, entry } = self.write_of(command, inputs)?;
        if entry.touch.is_some() {
            // One request can name many large values in few bytes.
            if self.touched_bytes > RECORD_BYTES_MAX {
                return Err(Refused::Overloaded { limit: "record_bytes_max", max: RECORD_BYTES_MAX as u64 }.into());
            }
            self.touched_bytes += entry.value_bytes();
        }
        let planned = PlannedWrite { version: entry.version, dot: self.dot, number: None };
        let position = self.record.writes.len() as u32;
        self.record.writes.push(ApWrite { key, entry: Entry { number: self.dot.number, ..entry } });
        self.record.set_principal(position, principal);
        self.version.stamp = self.version.stamp.next();
        self.dot.number += 1;
        Ok(planned)
    }

    /// Whether the write needs a trusted time. With a time that is too early, a key with a time to live would expire
    /// early, a delete without a version round at a majority would lose to a value that this replica has missed, and a
    /// touch would prolong a key that has expired.
    fn needs_time(&self, command: &WriteCommand, inputs: &RequestInputs<'_>) -> bool {
        let is_ordered_by_clock = !inputs.has_asked_majority && !self.core.others().is_empty();
        command.operations.iter().any(|operation| match operation {
            Operation::Put { ttl_ms, .. } => ttl_ms.is_some() && self.clock.may_be_early(),
            Operation::Delete { .. } => is_ordered_by_clock,
            Operation::Touch { .. } => true,
            Operation::Increment { .. } | Operation::Edit { .. } => false,
        })
    }

    /// Converts a command into an entry with the next version. Refuses operations that AP shards do not support, as
    /// the frontend also does.
    fn write_of(&self, command: WriteCommand, inputs: &RequestInputs<'_>) -> Result<ApWrite, WriteError> {
        let [operation] = <[Operation; 1]>::try_from(command.operations)
            .map_err(|_| malformed("an ap keyspace takes one operation at a time: send several writes"))?;
        let (key, entry) = match operation {
            Operation::Put { key, value, ttl_ms, condition: Condition::Always, return_previous: false } => {
                (key, Entry::plain(self.version, Some(value), self.clock.expires_ms(ttl_ms)))
            }
            Operation::Delete { key, condition: Condition::Always, return_previous: false } => {
                (key, Entry::plain(self.version, None, None))
            }
            Operation::Touch { key, ttl_ms, .. } => {
                let entry = self.entry_to_touch(&key, inputs.observed)?;
                (key, entry.touched(self.version, self.clock.expires_ms(ttl_ms)))
            }
            Operation::Put { .. } | Operation::Delete { .. } | Operation::Increment { .. } | Operation::Edit { .. } => {
                return Err(malformed("an ap keyspace takes blind puts and deletes: use a cp keyspace for the rest"));
            }
        };
        if let Some(error) = &inputs.no_space
            && entry.value.is_some()
        {
            return Err(error.clone());
        }
        check_key(self.core, &key)?;
        Ok(ApWrite { key, entry })
    }

    /// The entry that a touch has read, unless the GC may remove it. A newer put or delete is no obstacle: the
    /// touch then loses to that, as if it had come first.
    fn entry_to_touch(&self, key: &Bytes, observed: &ObservedEntries) -> Result<Entry, WriteError> {
        let Some((observed, own)) = observed.get(key).zip(self.own_rows.get(key)) else {
            return Err(malformed("has a touch whose key was not read"));
        };
        // The fence is read after the row, so it covers the sweep that may have removed that.
        let fence = self.core.shard.marks().gc_fence;
        let own = own.clone()?;
        // A value below the fence that this replica lacks may have been collected, or lost by all that had it.
        let is_unknown = own.as_ref().is_none_or(|own| own.version < observed.version);
        let newest = own.into_iter().fold(observed.clone(), Entry::merge);
        let has_expired = newest.is_expired_at(fence.ms()) || observed.is_expired_at(fence.ms());
        if has_expired || is_unknown && observed.version.stamp <= fence {
            let why = "its replica on this node lacks the value that the touch has read: ask another node".to_owned();
            return Err(WriteError::Stopped { shard: self.core.shard_id(), why, effect: Effect::None });
        }
        Ok(observed.clone())
    }
}
