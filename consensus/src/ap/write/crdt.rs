//! Plans CRDT writes (counters, sets, siblings, typed keys) as a read-modify-write of the key's state.
//!
//! The current state is the stored row merged with entries that are logged but not yet applied, and with what other
//! replicas have (`state_read`). A round writes each key once, with its whole state. CRDT writes merge, so
//! they are never superseded.
//!
//! **Invariant.** A write builds on all earlier writes coordinated here for its key, so the state it replicates never
//! regresses (`kvorum_storage::crdt`).

use super::{
    clock::RoundClock,
    coordinator::{append_error, check_key, next_dot},
    crdt_command::{self, CrdtCommand},
    queue::{QueuedWrite, WriteQueue, WriteRequest},
    waiter::{PlannedWrite, Unwritten, Waiter, failed},
};
use crate::ap::{read::replicated_dots::session_vector, replica_core::ReplicaCore};
use bytes::Bytes;
use kvorum_api::{
    Dot, Feature, MergeRule, Receipt, Refused, Stamp, Version, WriteAck, WriteError, limits::SIBLINGS_MAX,
};
use kvorum_storage::{
    Entry, WriteCommand,
    ap_shard::{ApRecord, ApWrite},
    command::OperationStatus,
    crdt::{CrdtFailure, CrdtOp, CrdtState, CrdtWrite, ExpiryChange, ITEM_OVERHEAD_BYTES},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// Record size above which a write to a further key is refused as overloaded.
pub(super) const RECORD_BYTES_MAX: usize = 16 << 20;

/// How many times `value_bytes_max` a key's reset records may take before writes must wait for their collection.
const RESET_FACTOR: usize = 3;
/// The most that they may take, so that the largest key still fits into a message between nodes.
const RESET_BYTES_MAX: usize = 8 << 20;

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
    /// The version that the key had, until the round writes it.
    found: Option<Version>,
    state: CrdtState,
    /// The CRDT watermark from before the row was read.
    crdt_watermark: Stamp,
    /// The principal of the last write to the key. A round makes one change record per key, so only one principal is
    /// kept.
    principal: Option<Arc<str>>,
}

/// Builds the record of one CRDT round.
pub(crate) struct CrdtPlanner<'a> {
    core: &'a ReplicaCore,
    pending_entries: &'a PendingEntries,
    rule: MergeRule,
    clock: RoundClock,
    first: Dot,
    drafts: Vec<KeyDraft>,
    positions: BTreeMap<Bytes, usize>,
    bytes: usize,
}

impl<'a> CrdtPlanner<'a> {
    pub(crate) fn new(core: &'a ReplicaCore, pending_entries: &'a PendingEntries, rule: MergeRule) -> Self {
        let first = next_dot(core);
        let clock = RoundClock::new(core);
        let positions = BTreeMap::new();
        CrdtPlanner { core, pending_entries, rule, clock, first, drafts: Vec::new(), positions, bytes: 0 }
    }

    /// Returns the record, and a waiter for each request. Requests that do not fit return to the head of `queue`.
    pub(crate) async fn plan(mut self, queued: Vec<QueuedWrite>, queue: &WriteQueue) -> (ApRecord, Vec<Waiter>) {
        let mut waiters = Vec::new();
        let mut queued = queued.into_iter();
        while self.bytes < self.core.node.size_limits.proposal_bytes_max
            && let Some(QueuedWrite { mut request, deadline, responder: answer, .. }) = queued.next()
        {
            let mut writes = Vec::with_capacity(request.commands.len());
            let no_space = super::disk_space::rejection(self.core, request.ack);
            for command in std::mem::take(&mut request.commands) {
                writes.push(self.plan_one(command, &request, no_space.as_ref()).await);
            }
            waiters.push(Waiter { ack: request.ack, writes, deadline, responder: answer });
        }
        queue.put_back(queued);
        (self.into_record(), waiters)
    }

    async fn plan_one(
        &mut self,
        mut command: WriteCommand,
        request: &WriteRequest,
        no_space: Option<&WriteError>,
    ) -> Result<PlannedWrite, Unwritten> {
        let principal = command.principal.take();
        let convert = if request.is_copy { crdt_command::of_copy } else { crdt_command::of_write };
        let command = convert(self.rule, command)?;
        check_key(self.core, &command.key)?;
        if let Some(error) = no_space.filter(|_| command.adds()) {
            return Err(error.clone().into());
        }
        let known = self.positions.get(&command.key).copied();
        let observed = request.observed.get(&command.key);
        let position = match known {
            Some(position) => position,
            None => self.add_draft(&command.key, observed).await?,
        };
        if known.is_some() && observed.is_some() {
            let KeyDraft { version, state, .. } = &self.drafts[position];
            self.drafts[position].state =
                self.state_of(Some(Entry::from_crdt(self.rule, *version, 0, state)), observed);
        }
        let dot = Dot { number: self.first.number + position as u64, ..self.first };
        let mut state = std::mem::take(&mut self.drafts[position].state);
        let bytes_before = if known.is_some() { state.size().total() } else { 0 };
        let result = self.change(&mut state, command, &self.drafts[position], dot, request);
        if result.is_err() && known.is_none() {
            self.drafts.pop();
        } else {
            self.bytes = (self.bytes + state.size().total()).saturating_sub(bytes_before);
            self.drafts[position].state = state;
        }
        let number = result?;
        let draft = &mut self.drafts[position];
        draft.principal = principal;
        draft.found = None;
        self.positions.insert(draft.key.clone(), position);
        Ok(PlannedWrite { version: draft.version, dot, number })
    }

    /// Adds a draft with the key's current state, and returns its position.
    async fn add_draft(&mut self, key: &Bytes, observed: Option<&Entry>) -> Result<usize, WriteError> {
        if self.bytes > RECORD_BYTES_MAX {
            return Err(Refused::Overloaded { limit: "record_bytes_max", max: RECORD_BYTES_MAX as u64 }.into());
        }
        let crdt_watermark = self.core.shard.marks().crdt_watermark;
        let own = self.current_entry(key).await?;
        let held = own.iter().chain(observed).map(|entry| entry.version.stamp.next());
        // The stamps within a record ascend. Each also exceeds those in its state, which may have grown since the
        // record's first stamp was taken.
        let after = self.drafts.last().map(|draft| draft.version.stamp.next());
        let stamp = held.fold(after.unwrap_or_else(|| self.core.next_stamp()), Stamp::max);
        let found = own.iter().chain(observed).map(|entry| entry.version).max();
        let state = self.state_of(own, observed);
        let version = Version { stamp, actor: self.first.actor };
        self.drafts.push(KeyDraft { key: key.clone(), version, found, state, crdt_watermark, principal: None });
        Ok(self.drafts.len() - 1)
    }

    /// Applies a command to the state of a draft. After an error the state is unchanged.
    fn change(
        &self,
        state: &mut CrdtState,
        command: CrdtCommand,
        draft: &KeyDraft,
        dot: Dot,
        request: &WriteRequest,
    ) -> Result<Option<i64>, Unwritten> {
        let ack = request.ack;
        if command.if_version.is_some_and(|version| draft.found != Some(version)) {
            return Err(self.unwritten(CrdtFailure::Absent, ack));
        }
        let fence_ms = self.core.shard.marks().gc_fence.ms();
        // A later time could find the key expired, although a touch that the read has missed has prolonged it.
        let began_ms = self.core.node.hlc.physical_ms().saturating_sub(request.began.elapsed().as_millis() as u64);
        let write = CrdtWrite {
            rule: self.rule,
            dot,
            stamp: draft.version.stamp,
            time_ms: if command.has_seen_key() { fence_ms } else { fence_ms.max(began_ms) },
            expiry: self.expiry_of(&command, state)?,
            crdt_watermark: draft.crdt_watermark,
        };
        let before = if self.may_outgrow(&command, state) { Some(state.clone()) } else { None };
        let number = state.change(write, command.operation).map_err(|failure| self.unwritten(failure, ack))?;
        if let Some(before) = before
            && let Err(refused) = self.check_size(&before, state)
        {
            *state = before;
            return Err(refused.into());
        }
        Ok(number)
    }

    fn expiry_of(&self, command: &CrdtCommand, state: &CrdtState) -> Result<ExpiryChange, WriteError> {
        let config = self.core.config.load();
        if let Err(refusal) = Feature::CrdtExpiry.require(config.settings.feature_version) {
            let asks_for_expiry = command.ttl_ms.is_some() || command.operation == CrdtOp::Touch;
            return if asks_for_expiry { Err(refusal.malformed("ttl_ms").into()) } else { Ok(ExpiryChange::None) };
        }
        // As in CP, the default is not for collections.
        let is_collection = match &command.operation {
            CrdtOp::Edit(edit) if !edit.steps.is_empty() => edit.kind.is_some(),
            CrdtOp::Edit(_) | CrdtOp::Touch => self.rule == MergeRule::Typed && state.holds_collection(),
            _ => false,
        };
        let takes_default = config.ap.default_ttl_ms > 0 && command.adds() && !command.is_restored() && !is_collection;
        let ttl_ms = command.ttl_ms.or(if takes_default { Some(config.ap.default_ttl_ms) } else { None });
        // With a time that is too early, a new expiry would come early, and an expired value would be written to.
        let builds_on_expiring = || command.adds() && state.expires_ms().is_some();
        self.clock.check(|| ttl_ms.is_some() && self.clock.may_be_early() || builds_on_expiring())?;
        let expires_ms = self.clock.expires_ms(ttl_ms);
        Ok(if command.sets_expiry { ExpiryChange::Set(expires_ms) } else { ExpiryChange::AtStart(expires_ms) })
    }

    fn unwritten(&self, failure: CrdtFailure, ack: WriteAck) -> Unwritten {
        let status = match failure {
            CrdtFailure::Overflow(_) if self.rule == MergeRule::Counter => {
                let problem = format!("is refused: {failure}, and the counter stays as it is");
                return Refused::Malformed { field: "increment", problem }.into();
            }
            CrdtFailure::WrongType => {
                return Refused::WrongType { problem: format!("{failure}: delete it first") }.into();
            }
            CrdtFailure::Overflow(_) => OperationStatus::Overflow,
            CrdtFailure::NotANumber => OperationStatus::NotANumber,
            CrdtFailure::Absent => OperationStatus::ConditionFailed,
        };
        let seen = session_vector(self.core, &self.core.shard.vector(), None);
        Unwritten::Failed(Box::new(failed(status, Receipt { ack: Some(ack), ..self.core.receipt(None, seen) })))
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

    /// Whether the size limits must be checked. Restored and copied values are exempt, since concurrent writes may have
    /// made them exceed the limits. A counter's size depends on the number of actors, and the frontend checks a string.
    fn may_outgrow(&self, command: &CrdtCommand, state: &CrdtState) -> bool {
        match &command.operation {
            CrdtOp::Add(element) => {
                state.size().value_bytes + ITEM_OVERHEAD_BYTES + element.len() > self.core.config().ap.value_bytes_max
            }
            CrdtOp::Edit(edit) => edit.kind.is_some() && !edit.only_removes(),
            CrdtOp::Replace { .. } => true,
            _ => false,
        }
    }

    /// Size limits apply only to writes that grow the value. A value that exceeds them through concurrent merges is
    /// kept and may only shrink.
    fn check_size(&self, before: &CrdtState, after: &CrdtState) -> Result<(), Refused> {
        let bytes_max = self.core.config().ap.value_bytes_max;
        if self.rule == MergeRule::Siblings && after.value_count() > before.value_count().max(SIBLINGS_MAX) {
            return Err(Refused::OverLimit {
                field: "siblings",
                actual: after.value_count() as u64,
                limit: "siblings_max",
                max: SIBLINGS_MAX as u64,
                fix: "read the key, and write one value with the context of that answer",
            });
        }
        let size = after.size();
        let (actual, fix) = if size.value_bytes > before.size().value_bytes.max(bytes_max) {
            let fix = "remove something first, spread it over more keys, or raise the keyspace's value_bytes_max";
            (size.value_bytes, fix)
        } else if size.reset_bytes > (RESET_FACTOR * bytes_max).min(RESET_BYTES_MAX)
            && size.total() > before.size().total()
        {
            let fix = "the key keeps records of removed counters for leaderless.tombstone_retention: wait, use another \
                       key, or raise the keyspace's value_bytes_max";
            (size.total(), fix)
        } else {
            return Ok(());
        };
        let max = bytes_max as u64;
        Err(Refused::OverLimit { field: "value", actual: actual as u64, limit: "value_bytes_max", max, fix })
    }

    fn into_record(self) -> ApRecord {
        let CrdtPlanner { rule, first, drafts, .. } = self;
        let mut record = ApRecord { first: Some(first), ..ApRecord::default() };
        for (position, KeyDraft { key, version, state, principal, .. }) in (0..).zip(drafts) {
            let entry = Entry::from_crdt(rule, version, first.number + u64::from(position), &state);
            record.writes.push(ApWrite { key, entry });
            record.set_principal(position, principal);
        }
        record
    }
}
