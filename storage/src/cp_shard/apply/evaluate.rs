//! Pure evaluation of a write from the command, its rows and the shard's replicated state.
//!
//! ```text
//!   operations ──▶ check each against its row ──▶ all hold:   rows before and after, versions
//!                     (later ones see earlier ones)     one fails:  its reason; the others skipped
//! ```
//!
//! **Invariant.** Evaluation edits nothing, so a command that fails halfway needs no undo and consumes no version. The
//! caller handles request ids, positions and the changelog.

use crate::{
    bounds::{LOCK_TOKEN_BYTES_MAX, LockRule},
    command::{Condition, Operation, OperationResult, OperationStatus, Previous, WriteCommand},
    cp_shard::ShardState,
    entry::Entry,
    error::StorageError,
    pages::PageChange,
    planted,
};
use bytes::Bytes;
use kvorum_api::{Actor, Expiry, Stamp, Version};
use std::{collections::BTreeMap, sync::Arc};

/// What a shard's bounds add to its writes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteRules {
    /// The TTL of a write that names none; 0 = no default.
    default_ttl_ms: u64,
    /// The rule for which rows count as locks, and so are protected from eviction; `None` if the shard has no bound.
    locks: Option<LockRule>,
}

impl WriteRules {
    pub(super) fn of(state: &ShardState) -> Self {
        WriteRules {
            default_ttl_ms: state.bound_settings().default_ttl_ms,
            locks: state.usage.as_ref().map(|it| it.locks),
        }
    }

    fn default_expiry(&self, time_ms: u64) -> Option<u64> {
        (self.default_ttl_ms > 0).then(|| time_ms.saturating_add(self.default_ttl_ms))
    }

    pub(super) fn is_lock(&self, found: Option<&Entry>) -> bool {
        self.locks.is_some_and(|locks| found.is_some_and(|entry| locks.is_lock(entry)))
    }
}

/// The inputs of an evaluation besides the rows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EvalContext {
    /// The shard's logged time.
    pub(crate) time_ms: u64,
    /// The highest version assigned so far.
    pub(crate) last_version: Version,
    /// The proposer's stamp.
    pub(crate) hint: Stamp,
    /// The proposer.
    pub(crate) actor: Actor,
    pub(crate) rules: WriteRules,
}

impl EvalContext {
    fn next_version(&mut self) -> Version {
        let stamp = self.hint.max(self.last_version.stamp.next());
        self.last_version = Version { stamp, actor: self.actor };
        self.last_version
    }
}

/// What a write would do.
#[derive(Debug)]
pub(crate) struct Evaluation {
    /// False if an operation failed.
    pub(crate) is_applied: bool,
    /// One per operation.
    pub(crate) results: Vec<OperationResult>,
    /// The row changes, in order. Empty if the write is not applied.
    pub(crate) rows: Vec<RowChange>,
    /// The highest version assigned, including by this write.
    pub(crate) last_version: Version,
}

/// The change to one row.
#[derive(Debug)]
pub(crate) struct RowChange {
    pub(crate) key: Bytes,
    /// The stored entry, even if expired.
    pub(crate) stored: Option<Entry>,
    /// Whether the stored entry had expired by logged time.
    pub(crate) was_expired: bool,
    /// The new entry; `None` deletes.
    pub(crate) after: Option<Entry>,
    /// The version of this change.
    pub(crate) version: Version,
    /// The edits of its pages, for the changelog.
    pub(crate) pages: Option<Arc<PageChange>>,
}

/// The effect of one operation on its row.
pub(super) enum RowAction {
    Nothing,
    Remove,
    Put {
        value: Bytes,
        expires_ms: Option<u64>,
        number: Option<i64>,
        is_protected: bool,
    },
    /// Writes this entry, whose value and pages are those of the row.
    Touch(Entry),
}

/// Evaluates a write. `stored` returns a key's stored entry, even if expired.
pub(crate) fn evaluate(
    write: &WriteCommand,
    mut context: EvalContext,
    mut stored: impl FnMut(&Bytes) -> Result<Option<Entry>, StorageError>,
) -> Result<Evaluation, StorageError> {
    let before = context.last_version;
    let count = write.operations.len();
    let mut results = Vec::with_capacity(count);
    let mut rows = Vec::with_capacity(count);
    let mut staged: BTreeMap<&Bytes, Option<Entry>> = BTreeMap::new();
    for (at, operation) in write.operations.iter().enumerate() {
        let key = operation.key();
        let row = match staged.get(key) {
            Some(entry) => entry.clone(),
            None => stored(key)?,
        };
        let was_expired = row.as_ref().is_some_and(|entry| entry.is_expired_at(context.time_ms));
        let found = row.as_ref().filter(|_| !was_expired);
        let action = match evaluate_operation(operation, found, context.time_ms, &context.rules) {
            Ok(action) => action,
            Err(status) => {
                let results = failure_results(count, at, status, found);
                return Ok(Evaluation { is_applied: false, results, rows: Vec::new(), last_version: before });
            }
        };
        let previous = if returns_previous(operation) { previous(found) } else { Previous::NotRequested };
        let (after, number) = match action {
            RowAction::Nothing => {
                results.push(applied(previous, None, None));
                continue;
            }
            RowAction::Remove => (None, None),
            RowAction::Put { value, expires_ms, number, is_protected } => {
                (Some(Entry { is_protected, ..Entry::plain(Version::default(), Some(value), expires_ms) }), number)
            }
            RowAction::Touch(entry) => (Some(entry), None),
        };
        let version = context.next_version();
        let after = after.map(|entry| Entry { version, ..entry });
        results.push(applied(previous, number, Some(version)));
        if at + 1 < count {
            staged.insert(key, after.clone());
        }
        rows.push(RowChange { key: key.clone(), stored: row, was_expired, after, version, pages: None });
    }
    Ok(Evaluation { is_applied: true, results, rows, last_version: context.last_version })
}

pub(super) fn evaluate_operation(
    operation: &Operation,
    found: Option<&Entry>,
    time_ms: u64,
    rules: &WriteRules,
) -> Result<RowAction, OperationStatus> {
    match operation {
        Operation::Put { value, ttl_ms, condition, .. } => {
            require(condition, found)?;
            let expires_ms = ttl_ms.map(|ttl_ms| Expiry::from_ttl_ms(ttl_ms).unix_ms(time_ms));
            let is_protected = match condition {
                Condition::Always => false,
                Condition::Absent => rules.locks.is_some() && (ttl_ms.is_some() || value.len() <= LOCK_TOKEN_BYTES_MAX),
                _ => rules.is_lock(found),
            };
            let expires_ms = expires_ms.or_else(|| rules.default_expiry(time_ms));
            Ok(RowAction::Put { value: value.clone(), expires_ms, number: None, is_protected })
        }
        Operation::Delete { condition, .. } => {
            require(condition, found)?;
            Ok(if found.is_some() { RowAction::Remove } else { RowAction::Nothing })
        }
        Operation::Increment { delta, .. } => {
            let number = match found {
                Some(entry) if entry.collection.is_some() => return Err(OperationStatus::WrongType),
                Some(entry) => number(entry).ok_or(OperationStatus::NotANumber)?,
                None => 0,
            };
            let number = number.checked_add(*delta).ok_or(OperationStatus::Overflow)?;
            let expires_ms = found.map_or_else(|| rules.default_expiry(time_ms), |entry| entry.expires_ms);
            let value = Bytes::from(number.to_string());
            Ok(RowAction::Put { value, expires_ms, number: Some(number), is_protected: rules.is_lock(found) })
        }
        Operation::Touch { ttl_ms, if_version, .. } => {
            let found = found.filter(|entry| if_version.is_none_or(|version| version == entry.version));
            let entry = found.ok_or(OperationStatus::ConditionFailed)?;
            let expires_ms = match ttl_ms {
                Some(ttl_ms) => Some(Expiry::from_ttl_ms(*ttl_ms).unix_ms(time_ms)),
                None if entry.collection.is_some() => None,
                None => rules.default_expiry(time_ms),
            };
            // As after any write, the key is no longer attached to a lease.
            Ok(RowAction::Touch(Entry { expires_ms, number: 0, is_protected: rules.is_lock(found), ..entry.clone() }))
        }
        Operation::Edit { .. } => Err(OperationStatus::ConditionFailed),
    }
}

pub(super) fn require(condition: &Condition, found: Option<&Entry>) -> Result<(), OperationStatus> {
    let holds = match condition {
        Condition::Always => true,
        Condition::Absent => found.is_none(),
        Condition::Present => found.is_some(),
        Condition::Version(version) => {
            found.is_some_and(|entry| entry.version == *version || (planted!("stale-swap") && entry.version > *version))
        }
        Condition::Value(value) => {
            found.is_some_and(|entry| entry.collection.is_none() && entry.value.as_ref() == Some(value))
        }
        // CP shards have no siblings; the frontend refuses this condition.
        Condition::Seen(_) => false,
    };
    if holds { Ok(()) } else { Err(OperationStatus::ConditionFailed) }
}

/// Parses the value as a decimal `i64`, without a plus sign or whitespace.
fn number(entry: &Entry) -> Option<i64> {
    let text = std::str::from_utf8(entry.value.as_deref()?).ok()?;
    if text.starts_with('+') { None } else { text.parse().ok() }
}

pub(super) fn returns_previous(operation: &Operation) -> bool {
    match operation {
        Operation::Put { return_previous, .. }
        | Operation::Delete { return_previous, .. }
        | Operation::Increment { return_previous, .. } => *return_previous,
        Operation::Touch { .. } | Operation::Edit { .. } => false,
    }
}

pub(super) fn previous(found: Option<&Entry>) -> Previous {
    found.cloned().map_or(Previous::Absent, Previous::Found)
}

fn applied(previous: Previous, number: Option<i64>, version: Option<Version>) -> OperationResult {
    OperationResult { status: OperationStatus::Applied, previous, number, version }
}

/// The results of a failed write: the operation at `at` has its status and the entry it found, and the rest are
/// skipped.
fn failure_results(count: usize, at: usize, status: OperationStatus, found: Option<&Entry>) -> Vec<OperationResult> {
    let skipped = OperationResult {
        status: OperationStatus::Skipped,
        previous: Previous::NotRequested,
        number: None,
        version: None,
    };
    let mut results = vec![skipped; count];
    results[at] = OperationResult { status, previous: previous(found), number: None, version: None };
    results
}
