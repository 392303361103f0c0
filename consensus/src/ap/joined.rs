//! Writes where the last writer does not simply win: each is planned on what its key says by now.
//!
//! ```text
//!   commands ─▶ what lies under the key: rows ∪ ahead ─▶ changed ─▶ one write a key and round, the whole state
//!                                             ▲                              │ the log has taken it
//!                                             └────── until it is in the rows ◀──────┘
//! ```
//!
//! **Invariant.** A write builds on everything that was coordinated here for its key before: the state that it ships is
//! never less than an earlier one (`kvorum_storage::crdt`).
//!
//! **Deliberately absent.** Being beaten: what is joined cannot lose.

use super::{
    caller::{PlannedWrite, Waiter},
    queue::QueuedWrite,
    replica::ApReplica,
};
use bytes::Bytes;
use kvorum_api::{Dot, MergeRule, Refused, Version, WriteError, limits::SIBLINGS_MAX};
use kvorum_storage::{
    Condition, Entry, Operation, WriteCommand,
    joined::{CrdtOp, CrdtState},
    merging::{ApRecord, ApWrite},
};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Bytes of one record beyond which a write waits for the next one, whoever asks for it.
const RECORD_BYTES_MAX: usize = 16 << 20;

/// Entries that the log has taken and the rows may not have yet: those of the rounds under way.
#[derive(Default)]
pub(super) struct PendingEntries(Mutex<BTreeMap<Bytes, (u64, Entry)>>);

impl PendingEntries {
    /// The log has taken these as that record.
    pub(super) fn add(&self, index: u64, writes: Vec<ApWrite>) {
        self.0.lock().extend(writes.into_iter().map(|write| (write.key, (index, write.entry))));
    }

    /// The rows have everything up to that record.
    pub(super) fn remove_applied(&self, index: u64) {
        self.0.lock().retain(|_, (at, _)| *at > index);
    }

    fn get(&self, key: &Bytes) -> Option<Entry> {
        self.0.lock().get(key).map(|(_, entry)| entry.clone())
    }
}

/// What a round makes of one key.
struct KeyDraft {
    key: Bytes,
    version: Version,
    state: CrdtState,
}

/// A record under way.
struct RecordDraft {
    rule: MergeRule,
    first: Dot,
    drafts: Vec<KeyDraft>,
    positions: BTreeMap<Bytes, usize>,
    bytes: usize,
}

impl ApReplica {
    /// The record of a round, and who waits for which write of it. Callers for whom it has no room go back to the head
    /// of the queue.
    pub(super) async fn plan_crdt(&self, rule: MergeRule, queued: Vec<QueuedWrite>) -> (ApRecord, Vec<Waiter>) {
        let first = self.next_dot();
        let mut drafts = RecordDraft { rule, first, drafts: Vec::new(), positions: BTreeMap::new(), bytes: 0 };
        let (mut waiters, mut queued) = (Vec::new(), queued.into_iter());
        while drafts.bytes < self.shared.size_limits.proposal_bytes_max
            && let Some(QueuedWrite { request, responder: answer, .. }) = queued.next()
        {
            let mut writes = Vec::with_capacity(request.commands.len());
            for command in request.commands {
                writes.push(self.plan_one(&mut drafts, command).await);
            }
            waiters.push(Waiter { ack: request.ack, is_rewrite: request.is_rewrite, writes, responder: answer });
        }
        self.queue.put_back(queued);
        (drafts.into_record(), waiters)
    }

    async fn plan_one(&self, drafts: &mut RecordDraft, command: WriteCommand) -> Result<PlannedWrite, WriteError> {
        let (key, change) = change_of(drafts.rule, command)?;
        self.check_key(&key)?;
        let adds = matches!(change, CrdtOp::Add(_) | CrdtOp::Increment(_) | CrdtOp::Replace { value: Some(_), .. });
        if let Some(why) = self.shared.health.causes().disk_full.filter(|_| adds) {
            return Err(WriteError::DiskFull { why });
        }
        let known = drafts.positions.get(&key).copied();
        let position = known.unwrap_or(drafts.drafts.len());
        if known.is_none() && drafts.bytes > RECORD_BYTES_MAX {
            return Err(Refused::Overloaded { limit: "record_bytes_max", max: RECORD_BYTES_MAX as u64 }.into());
        }
        let held = match known {
            Some(position) => drafts.drafts[position].state.clone(),
            None => self.current_crdt_state(&key).await?,
        };
        let (mut state, before) = (held.clone(), held.bytes());
        let dot = Dot { number: drafts.first.number + position as u64, ..drafts.first };
        let number = state.change(dot, change).map_err(|overflow| {
            let problem = format!("is refused: {overflow}, and the counter stays as it is");
            Refused::Malformed { field: "increment", problem }
        })?;
        self.check_size(drafts.rule, &held, &state)?;
        let version = match known {
            Some(position) => drafts.drafts[position].version,
            None => {
                // Those of one record follow each other.
                let after = drafts.drafts.last().map(|draft| draft.version.stamp.next());
                let version = Version { stamp: after.unwrap_or_else(|| self.next_stamp()), actor: dot.actor };
                drafts.positions.insert(key.clone(), position);
                drafts.drafts.push(KeyDraft { key, version, state: CrdtState::default() });
                drafts.bytes += before;
                version
            }
        };
        drafts.bytes = (drafts.bytes + state.bytes()).saturating_sub(before);
        drafts.drafts[position].state = state;
        Ok(PlannedWrite { index: position as u32, version, dot: dot.number, number })
    }

    /// What is there now, with everything that was coordinated here before.
    async fn current_crdt_state(&self, key: &Bytes) -> Result<CrdtState, WriteError> {
        // Looked at first: what is not ahead any more is in the rows.
        let pending = self.pending_entries.get(key);
        let row = self.get_entry(key.clone()).await.map_err(|error| self.append_error(error))?;
        let entry = match (pending, row) {
            (Some(pending), Some(row)) => Some(pending.merge(row)),
            (pending, row) => pending.or(row),
        };
        Ok(entry.and_then(|entry| entry.crdt()).unwrap_or_default())
    }

    /// Limits hold for whoever adds: what came together without knowing of each other is kept, and may only shrink.
    fn check_size(&self, rule: MergeRule, before: &CrdtState, after: &CrdtState) -> Result<(), Refused> {
        let bytes_max = self.config().ap.value_bytes_max;
        if rule == MergeRule::Siblings && after.items() > SIBLINGS_MAX && after.items() > before.items() {
            return Err(Refused::OverLimit {
                field: "siblings",
                actual: after.items() as u64,
                limit: "siblings_max",
                max: SIBLINGS_MAX as u64,
                fix: "read the key, and write one value with the context of that answer",
            });
        }
        // A counter grows with the lives of its nodes, not with what it counts.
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
}

impl RecordDraft {
    fn into_record(self) -> ApRecord {
        let RecordDraft { rule, first, drafts, .. } = self;
        let writes = (first.number..).zip(drafts).map(|(number, KeyDraft { key, version, state })| ApWrite {
            key,
            entry: Entry::from_crdt(rule, version, number, &state),
        });
        ApRecord { first: Some(first), writes: writes.collect(), ..ApRecord::default() }
    }
}

/// What a command does to what lies under its key. The door has refused what is not for the keyspace; it is refused
/// here as well.
fn change_of(rule: MergeRule, command: WriteCommand) -> Result<(Bytes, CrdtOp), Refused> {
    let refuse = |problem: String| Err(Refused::Malformed { field: "operations", problem });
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
        (rule, _) => refuse(format!("this is no write of a keyspace that merges by {rule}")),
    }
}
