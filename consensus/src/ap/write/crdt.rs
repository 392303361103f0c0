//! Plans CRDT writes (counters, sets, siblings) as a read-modify-write of the key's state.
//!
//! The current state is the stored row merged with entries that are logged but not yet applied, and for a removal with
//! what other replicas have (`removal_read`). A round writes each key once, with its whole state. CRDT writes merge, so
//! they are never superseded.
//!
//! **Invariant.** A write builds on all earlier writes coordinated here for its key, so the state it replicates never
//! regresses (`kvorum_storage::crdt`).

use super::{
    coordinator::{append_error, check_key, next_dot},
    queue::{ObservedEntries, QueuedWrite, WriteQueue},
    waiter::{PlannedWrite, Waiter},
};
use crate::ap::replica_core::ReplicaCore;
use bytes::Bytes;
use kvorum_api::{Dot, MergeRule, Refused, Version, WriteError, limits::SIBLINGS_MAX};
use kvorum_storage::{
    Condition, Entry, Operation, WriteCommand,
    ap_shard::{ApRecord, ApWrite},
    crdt::{CrdtOp, CrdtState},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// Record size above which a write to a further key is refused as overloaded.
pub(super) const RECORD_BYTES_MAX: usize = 16 << 20;

/// Entries of the rounds in flight: logged, but possibly not yet applied.
#[derive(Default)]
pub(crate) struct PendingEntries(Mutex<BTreeMap<Bytes, (u64, Entry)>>);

impl PendingEntries {
    /// Adds the writes of the record logged at `index`.
    pub(crate) fn add(&self, index: u64, writes: Vec<ApWrite>) {
        self.0.lock().extend(writes.into_iter().map(|write| (write.key, (index, write.entry))));
    }

    /// Drops the entries of records up to `index`, which have been applied.
    pub(crate) fn remove_applied(&self, index: u64) {
        self.0.lock().retain(|_, (at, _)| *at > index);
    }

    fn get(&self, key: &Bytes) -> Option<Entry> {
        self.0.lock().get(key).map(|(_, entry)| entry.clone())
    }
}

/// The new state of one key in a round.
struct KeyDraft {
    key: Bytes,
    version: Version,
    state: CrdtState,
    /// The principal of the last write to the key. A round makes one change record per key, so only one principal is
    /// kept.
    principal: Option<Arc<str>>,
}

/// Builds the record of one CRDT round.
pub(crate) struct CrdtPlanner<'a> {
    core: &'a ReplicaCore,
    pending_entries: &'a PendingEntries,
    rule: MergeRule,
    first: Dot,
    drafts: Vec<KeyDraft>,
    positions: BTreeMap<Bytes, usize>,
    bytes: usize,
}

impl<'a> CrdtPlanner<'a> {
    pub(crate) fn new(core: &'a ReplicaCore, pending_entries: &'a PendingEntries, rule: MergeRule) -> Self {
        let first = next_dot(core);
        CrdtPlanner { core, pending_entries, rule, first, drafts: Vec::new(), positions: BTreeMap::new(), bytes: 0 }
    }

    /// Returns the record, and a waiter for each request. Requests that do not fit return to the head of `queue`.
    pub(crate) async fn plan(mut self, queued: Vec<QueuedWrite>, queue: &WriteQueue) -> (ApRecord, Vec<Waiter>) {
        let mut waiters = Vec::new();
        let mut queued = queued.into_iter();
        while self.bytes < self.core.node.size_limits.proposal_bytes_max
            && let Some(QueuedWrite { request, deadline, responder: answer, .. }) = queued.next()
        {
            let mut writes = Vec::with_capacity(request.commands.len());
            let no_space = super::disk_space::rejection(self.core, request.ack);
            for command in request.commands {
                writes.push(self.plan_one(command, request.is_copy, &request.observed, no_space.as_ref()).await);
            }
            waiters.push(Waiter { ack: request.ack, writes, deadline, responder: answer });
        }
        queue.put_back(queued);
        (self.into_record(), waiters)
    }

    async fn plan_one(
        &mut self,
        mut command: WriteCommand,
        is_copy: bool,
        observed: &ObservedEntries,
        no_space: Option<&WriteError>,
    ) -> Result<PlannedWrite, WriteError> {
        let principal = command.principal.take();
        let (key, change) = if is_copy { assignment_of(self.rule, command)? } else { change_of(self.rule, command)? };
        check_key(self.core, &key)?;
        // Restored and copied values are exempt from the size limits, which concurrent writes may have made them
        // exceed.
        let is_restored = is_copy || matches!(change, CrdtOp::AddAll(_));
        let adds = is_restored
            || matches!(change, CrdtOp::Add(_) | CrdtOp::Increment(_) | CrdtOp::Replace { value: Some(_), .. });
        if adds && let Some(error) = no_space {
            return Err(error.clone());
        }
        let known = self.positions.get(&key).copied();
        let position = known.unwrap_or(self.drafts.len());
        if known.is_none() && self.bytes > RECORD_BYTES_MAX {
            return Err(Refused::Overloaded { limit: "record_bytes_max", max: RECORD_BYTES_MAX as u64 }.into());
        }
        let observed = observed.get(&key);
        let held = match (known.map(|position| &self.drafts[position]), observed) {
            (Some(draft), None) => draft.state.clone(),
            (Some(draft), Some(_)) => {
                self.state_of(Some(Entry::from_crdt(self.rule, draft.version, 0, &draft.state)), observed)
            }
            (None, _) => self.state_of(self.current_entry(&key).await?, observed),
        };
        let mut state = held.clone();
        let before = held.bytes();
        let dot = Dot { number: self.first.number + position as u64, ..self.first };
        let number = state.change(dot, change).map_err(|overflow| {
            let problem = format!("is refused: {overflow}, and the counter stays as it is");
            Refused::Malformed { field: "increment", problem }
        })?;
        if !is_restored {
            self.check_size(&held, &state)?;
        }
        let version = match known {
            Some(position) => self.drafts[position].version,
            None => {
                // The stamps within a record are consecutive.
                let after = self.drafts.last().map(|draft| draft.version.stamp.next());
                let version = Version { stamp: after.unwrap_or_else(|| self.core.next_stamp()), actor: dot.actor };
                self.positions.insert(key.clone(), position);
                self.drafts.push(KeyDraft { key, version, state: CrdtState::default(), principal: None });
                self.bytes += before;
                version
            }
        };
        self.bytes = (self.bytes + state.bytes()).saturating_sub(before);
        self.drafts[position].state = state;
        self.drafts[position].principal = principal;
        Ok(PlannedWrite { version, dot, number })
    }

    /// The key's entry, including all writes coordinated here so far.
    async fn current_entry(&self, key: &Bytes) -> Result<Option<Entry>, WriteError> {
        // The pending entries are read before the row. An entry that is applied in between is then found in the row; in
        // the other order it would be missed in both.
        let pending = self.pending_entries.get(key);
        let row = self.core.get_entry(key.clone()).await.map_err(|error| append_error(self.core, error))?;
        Ok(pending.into_iter().chain(row).reduce(Entry::merge))
    }

    /// The state that a write builds on, from an entry that was just read here and one of other replicas.
    fn state_of(&self, own: Option<Entry>, observed: Option<&Entry>) -> CrdtState {
        let marks = self.core.shard.marks();
        // An observed entry at or below the GC watermark is ignored. This replica has every write up to the watermark,
        // and merging the entry could bring back items that it has already collected.
        let observed = observed.filter(|entry| entry.version.stamp > marks.gc_watermark);
        let entry = own.into_iter().chain(observed.cloned()).reduce(Entry::merge);
        CrdtState::for_write(entry.and_then(|entry| entry.crdt()), marks.crdt_watermark)
    }

    /// Size limits apply only to writes that grow the value. A value that exceeds them through concurrent merges is
    /// kept and may only shrink.
    fn check_size(&self, before: &CrdtState, after: &CrdtState) -> Result<(), Refused> {
        let rule = self.rule;
        let bytes_max = self.core.config().ap.value_bytes_max;
        if rule == MergeRule::Siblings && after.items() > SIBLINGS_MAX && after.items() > before.items() {
            return Err(Refused::OverLimit {
                field: "siblings",
                actual: after.items() as u64,
                limit: "siblings_max",
                max: SIBLINGS_MAX as u64,
                fix: "read the key, and write one value with the context of that answer",
            });
        }
        // A counter's size depends on the number of actors, not on its value.
        if rule != MergeRule::Counter && after.bytes() > bytes_max && after.bytes() > before.bytes() {
            return Err(Refused::OverLimit {
                field: "value",
                actual: after.bytes() as u64,
                limit: "value_bytes_max",
                max: bytes_max as u64,
                fix: "remove something first, spread it over more keys, or raise the keyspace's value_bytes_max",
            });
        }
        Ok(())
    }

    fn into_record(self) -> ApRecord {
        let CrdtPlanner { rule, first, drafts, .. } = self;
        let mut record = ApRecord { first: Some(first), ..ApRecord::default() };
        for (position, KeyDraft { key, version, state, principal }) in (0..).zip(drafts) {
            let entry = Entry::from_crdt(rule, version, first.number + u64::from(position), &state);
            record.writes.push(ApWrite { key, entry });
            record.set_principal(position, principal);
        }
        record
    }
}

/// The change that makes a value equal to the one that a conversion copies.
fn assignment_of(rule: MergeRule, mut command: WriteCommand) -> Result<(Bytes, CrdtOp), Refused> {
    let malformed = || Refused::Malformed { field: "rows", problem: format!("has no state of the merge rule {rule}") };
    let (key, source) = match command.operations.pop() {
        Some(Operation::Put { key, value, .. }) => (key, CrdtState::decode(value).map_err(|_| malformed())?),
        Some(Operation::Delete { key, .. }) => (key, CrdtState::default()),
        Some(Operation::Increment { .. } | Operation::Touch { .. }) | None => return Err(malformed()),
    };
    Ok((key, CrdtOp::Assign(rule, source)))
}

/// Converts a command into a CRDT change. Refuses operations that do not fit the merge rule, as the frontend also does.
fn change_of(rule: MergeRule, command: WriteCommand) -> Result<(Bytes, CrdtOp), Refused> {
    let refuse = |problem: String| Err(Refused::Malformed { field: "operations", problem });
    if let [first, _, ..] = &command.operations[..]
        && rule != MergeRule::Counter
    {
        // Only a restore sends several puts of one key: the frontend refuses batches.
        let value = |operation: &Operation| match operation {
            Operation::Put { key, value, .. } if key == first.key() => Some(value.clone()),
            _ => None,
        };
        if let Some(values) = command.operations.iter().map(value).collect() {
            return Ok((first.key().clone(), CrdtOp::AddAll(values)));
        }
    }
    let Ok([operation]) = <[Operation; 1]>::try_from(command.operations) else {
        return refuse("an ap keyspace takes one operation at a time: send several writes".to_owned());
    };
    match (rule, operation) {
        (MergeRule::Counter, Operation::Increment { key, delta, return_previous: false }) => {
            Ok((key, CrdtOp::Increment(delta)))
        }
        (MergeRule::Counter, Operation::Delete { key, condition: Condition::Always, return_previous: false }) => {
            Ok((key, CrdtOp::Reset))
        }
        (
            MergeRule::Set,
            Operation::Put { key, value, ttl_ms: None, condition: Condition::Always, return_previous: false },
        ) => Ok((key, CrdtOp::Add(value))),
        (MergeRule::Set, Operation::Delete { key, condition: Condition::Value(element), return_previous: false }) => {
            Ok((key, CrdtOp::Remove(element)))
        }
        (MergeRule::Set, Operation::Delete { key, condition: Condition::Always, return_previous: false }) => {
            Ok((key, CrdtOp::Clear))
        }
        (
            MergeRule::Siblings,
            Operation::Put { key, value, ttl_ms: None, condition: Condition::Seen(seen), return_previous: false },
        ) => Ok((key, CrdtOp::Replace { seen, value: Some(value) })),
        (MergeRule::Siblings, Operation::Delete { key, condition: Condition::Seen(seen), return_previous: false }) => {
            Ok((key, CrdtOp::Replace { seen, value: None }))
        }
        (rule, _) => refuse(format!("this operation is not supported by a keyspace that merges by {rule}")),
    }
}
