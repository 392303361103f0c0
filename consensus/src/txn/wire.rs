//! The calls of a coordinator to a shard's leader, and reservation tokens, with their encoding.
//!
//! ```text
//!   call     │ 1 │ shard │ timeout ms │ 1 propose: command, wait   2 read: part   3 renew: id, flag   4 list │
//!            │   │ 5 snapshot call   6 recall: request id, fence   7 renew all: ids │
//!   answer   │ 1 │ 0 │ 1 outcome, position   2 pending   3 snapshot answer   4 stored batch, position │
//!            │   │   │ 5 pending of a sealed shard, its children   6 recalled outcomes │     │ 1 │ 1 │ error │
//! ```

use super::{
    Reservation, TxnError,
    snapshot_wire::{SnapshotAnswer, SnapshotCall},
};
use bytes::Bytes;
use kvorum_api::{Effect, LogPosition, ReadError, Refused, ShardId, Stamp, WriteError, limits::TXN_SHARDS_MAX};
use kvorum_storage::{
    RequestId, StorageError,
    backup::BackupCommand,
    codec::{
        Writer,
        field::{Field, decode, encode, encode_with_capacity},
        is_backup_next,
    },
    fence::Fence,
    record, tagged,
    txn::{Part, Pending, TxnCommand, TxnId, TxnOutcome},
};
use std::{sync::Arc, time::Duration};

const FORMAT: u8 = 1;

/// Enough for most calls and answers.
const CAPACITY: usize = 256;

/// How a command waits for locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wait {
    pub(super) limit_ms: u64,
    /// When its transaction began; older ones go first.
    pub(super) began: Stamp,
}

impl Wait {
    pub(super) fn limit(self) -> Duration {
        Duration::from_millis(self.limit_ms)
    }

    pub(super) fn doubled(self) -> Self {
        Wait { limit_ms: self.limit_ms.saturating_mul(2).min(u32::MAX.into()), ..self }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    /// Logs a command once its keys are free.
    Propose(Arc<TxnCommand>, Wait),
    /// Logs a command that needs no lock.
    Backup(Arc<BackupCommand>, Wait),
    /// Evaluates a read-only part without a log entry.
    Read(Arc<Part>),
    /// Shows that a transaction is not abandoned. The flag limits it to a reservation.
    Renew(TxnId, bool),
    List,
    Snapshot(Arc<SnapshotCall>),
    /// Looks a request id up: on any replica that has reached a closed fence, or else on the leader.
    Recall(RequestId, Fence),
    /// Shows that these transactions are not abandoned. Needs feature version 7.
    RenewAll(Vec<TxnId>),
}

impl Call {
    /// Whether a shard answers it after a split too.
    pub(super) fn reaches_retired(&self) -> bool {
        match self {
            Call::Propose(command, _) => matches!(
                **command,
                TxnCommand::Abort { .. }
                    | TxnCommand::Resolve { .. }
                    | TxnCommand::Forget { .. }
                    | TxnCommand::Release { .. }
                    | TxnCommand::SetDropEpoch { .. }
            ),
            Call::List => true,
            Call::Backup(..)
            | Call::Read(_)
            | Call::Renew(..)
            | Call::RenewAll(_)
            | Call::Snapshot(_)
            | Call::Recall(..) => false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Outcome(TxnOutcome, LogPosition),
    /// Each with its age in milliseconds.
    Pending(Vec<(Pending, u64)>),
    Snapshot(SnapshotAnswer),
    /// The encoded outcome of a plain write that had the commit's request id, before a split.
    StoredBatch(Bytes, LogPosition),
    /// The answer of a sealed shard to a freeze: as `Pending`, and the children, which the freeze has missed.
    SealedPending(Vec<(Pending, u64)>, Vec<ShardId>),
    /// An encoded list with the outcome that the shard would repeat; empty if it would run the request.
    Recalled(Bytes),
}

/// Why a shard has no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ShardError {
    /// With the leader's node, if it is known.
    NotLeader(Option<u64>),
    /// Nothing was proposed.
    Unavailable(String),
    /// The command may have been applied, or may still be.
    Unknown(String),
    DiskFull(String),
    RequestIdExpired(String),
    /// It has left the map: with its keyspace, or long after a split.
    Dropped,
    /// It was split into these two. The try that got this answer had no effect.
    Split(ShardId, ShardId),
    /// A consumer refuses writes.
    BacklogFull,
    /// A conversion has closed it.
    Paused,
    ReadOnly,
}

type Response = Result<Answer, ShardError>;

record!(Wait { limit_ms, began });
record!(Reservation { id, shards });
tagged!(Call {
    2 => Read { 0: part },
    3 => Renew { 0: id, 1: is_reservation },
    4 => List {},
    5 => Snapshot { 0: call },
    6 => Recall { 0: request, 1: fence },
    7 => RenewAll { 0: ids },
} put(writer) {
    Call::Propose(command, wait) => put_proposal(writer, command, *wait),
    Call::Backup(command, wait) => put_proposal(writer, command, *wait),
} get(reader) {
    1 => if is_backup_next(reader) {
        Call::Backup(Field::get(reader)?, Field::get(reader)?)
    } else {
        Call::Propose(Field::get(reader)?, Field::get(reader)?)
    },
});
tagged!(Answer {
    1 => Outcome { 0: outcome, 1: position },
    2 => Pending { 0: parts },
    3 => Snapshot { 0: answer },
    4 => StoredBatch { 0: outcome, 1: position },
    5 => SealedPending { 0: parts, 1: children },
    6 => Recalled { 0: outcomes },
});
tagged!(ShardError {
    1 => NotLeader { 0: node },
    2 => Unavailable { 0: why },
    3 => Unknown { 0: why },
    4 => DiskFull { 0: why },
    5 => RequestIdExpired { 0: why },
    6 => Dropped {},
    7 => Split { 0: low, 1: high },
    8 => BacklogFull {},
    9 => Paused {},
    10 => ReadOnly {},
});

fn put_proposal(writer: &mut Writer, command: &impl Field, wait: Wait) {
    writer.u8(1);
    command.put(writer);
    wait.put(writer);
}

impl From<WriteError> for ShardError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::NotLeader { leader, .. } => ShardError::NotLeader(leader.map(|hint| hint.node.0)),
            WriteError::DiskFull { why } => ShardError::DiskFull(why),
            WriteError::RequestIdExpired { why } => ShardError::RequestIdExpired(why),
            WriteError::Refused(Refused::BacklogFull { .. }) => ShardError::BacklogFull,
            WriteError::Refused(Refused::ReadOnly) => ShardError::ReadOnly,
            error if error.is_paused() => ShardError::Paused,
            error if error.effect() == Effect::None => ShardError::Unavailable(error.to_string()),
            error => ShardError::Unknown(error.to_string()),
        }
    }
}

impl ShardError {
    pub(super) fn of_read(error: ReadError) -> Self {
        match error {
            ReadError::NotLeader { leader, .. } => ShardError::NotLeader(leader.map(|hint| hint.node.0)),
            error if error.is_paused() => ShardError::Paused,
            error => ShardError::Unavailable(error.to_string()),
        }
    }

    /// Whether the shard would give the same answer again.
    pub(super) fn is_final(&self) -> bool {
        match self {
            ShardError::DiskFull(_)
            | ShardError::BacklogFull
            | ShardError::RequestIdExpired(_)
            | ShardError::Dropped
            | ShardError::Paused
            | ShardError::ReadOnly
            | ShardError::Split(..) => true,
            ShardError::NotLeader(_) | ShardError::Unavailable(_) | ShardError::Unknown(_) => false,
        }
    }

    /// The error of a transaction that has not sent a commit with an unknown outcome.
    pub(crate) fn into_txn_error(self, shard: ShardId) -> TxnError {
        let why = match self {
            ShardError::NotLeader(_) => "it has no leader".to_owned(),
            ShardError::Unavailable(why) | ShardError::Unknown(why) => why,
            ShardError::Split(low, high) => {
                let why = format!("shard {shard} was split into shards {low} and {high}: try again");
                return TxnError::Unavailable { why, effect: Effect::None };
            }
            ShardError::DiskFull(why) => return WriteError::DiskFull { why }.into(),
            ShardError::BacklogFull => return Refused::BacklogFull { shard }.into(),
            ShardError::RequestIdExpired(why) => return WriteError::RequestIdExpired { why }.into(),
            ShardError::Paused => return WriteError::Paused { shard }.into(),
            ShardError::ReadOnly => return Refused::ReadOnly.into(),
            ShardError::Dropped => {
                let problem = format!("the keyspace of shard {shard} was dropped during the transaction");
                return Refused::Malformed { field: "keyspace", problem }.into();
            }
        };
        TxnError::Unavailable { why: format!("shard {shard} did not answer in time: {why}"), effect: Effect::None }
    }
}

pub(super) fn encode_call(shard: ShardId, timeout: Duration, call: &Call) -> Bytes {
    encode_with_capacity(FORMAT, CAPACITY, &((shard, timeout.as_millis() as u32), call.clone()))
}

pub(super) fn decode_call(bytes: Bytes) -> Result<(ShardId, Duration, Call), StorageError> {
    let ((shard, timeout_ms), call): ((ShardId, u32), Call) = decode("transaction call", bytes, FORMAT)?;
    Ok((shard, Duration::from_millis(timeout_ms.into()), call))
}

pub(super) fn encode_answer(response: Response) -> Bytes {
    encode_with_capacity(FORMAT, CAPACITY, &response)
}

pub(super) fn decode_answer(bytes: Bytes) -> Result<Response, StorageError> {
    decode("transaction answer", bytes, FORMAT)
}

impl Reservation {
    /// The token that a client holds.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode(FORMAT, self)
    }

    /// The reverse of [`Reservation::encode`].
    ///
    /// # Errors
    /// It is not such a token.
    pub fn decode(token: Bytes) -> Result<Self, Refused> {
        let is_valid = |it: &Self| it.shards.len() <= TXN_SHARDS_MAX && it.shards.is_sorted_by(|a, b| a < b);
        let reservation = decode("reservation", token, FORMAT).ok().filter(is_valid);
        let problem = "is not a reservation: pass the token from the reply to Reserve unchanged".to_owned();
        reservation.ok_or(Refused::Malformed { field: "reservation", problem })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_golden_bytes() {
        let call = encode_call(ShardId(2), Duration::from_millis(3), &Call::List);
        assert_eq!(call, [1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3, 4][..]);
        assert_eq!(decode_call(call).unwrap(), (ShardId(2), Duration::from_millis(3), Call::List));
        let wait = Wait { limit_ms: 4, began: Stamp(5) };
        let proposals = [
            (Call::Backup(Arc::new(BackupCommand::Barrier), wait), "8"),
            (Call::Backup(Arc::new(BackupCommand::Load { rows: Vec::new() }), wait), "9 u32:0"),
            (Call::Propose(Arc::new(TxnCommand::SetDropEpoch { epoch: 6 }), wait), "10 u64:6"),
            (Call::Backup(Arc::new(BackupCommand::LoadPages { pages: Vec::new() }), wait), "12 u32:0"),
        ];
        for (call, words) in proposals {
            let bytes = kvorum_storage::golden::golden(&format!("1 u64:2 u32:3 1 {words} u64:4 u64:5"));
            assert_eq!(encode_call(ShardId(2), Duration::from_millis(3), &call), bytes);
            assert_eq!(decode_call(bytes).unwrap().2, call);
        }
        let error = Err(ShardError::Unknown("x".to_owned()));
        assert_eq!(encode_answer(error.clone()), [1, 1, 3, 0, 0, 0, 1, b'x'][..]);
        assert_eq!(decode_answer(encode_answer(error.clone())).unwrap(), error);
        let split = Err(ShardError::Split(ShardId(4), ShardId(5)));
        assert_eq!(encode_answer(split), [1, 1, 7, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 5][..]);
        let full = ShardError::from(WriteError::from(Refused::BacklogFull { shard: ShardId(4) }));
        assert!(full.is_final());
        assert_eq!(encode_answer(Err(full)), [1, 1, 8][..]);
    }

    #[test]
    fn renewals_golden_bytes() {
        let call = Call::RenewAll(vec![TxnId(kvorum_api::Version { stamp: Stamp(4), ..Default::default() })]);
        let bytes = kvorum_storage::golden::golden("1 u64:2 u32:3 7 u32:1 u64:4 u64:0 u64:0");
        assert_eq!(encode_call(ShardId(2), Duration::from_millis(3), &call), bytes);
        assert_eq!(decode_call(bytes).unwrap().2, call);
    }

    #[test]
    fn conversion_golden_bytes() {
        let id = RequestId { client: 4, sequence: 5, first_sent: Stamp(6), lowest_unanswered: 1 };
        let call = Call::Recall(id, Fence(10));
        let bytes = kvorum_storage::golden::golden("1 u64:2 u32:3 6 u64:0 u64:4 u64:5 u64:6 u64:1 u64:10");
        assert_eq!(encode_call(ShardId(2), Duration::from_millis(3), &call), bytes);
        assert_eq!(decode_call(bytes).unwrap().2, call);
        assert_eq!(encode_answer(Ok(Answer::Recalled("x".into()))), [1, 0, 6, 0, 0, 0, 1, b'x'][..]);
        assert_eq!(encode_answer(Err(WriteError::Paused { shard: ShardId(2) }.into())), [1, 1, 9][..]);
        assert_eq!(encode_answer(Err(WriteError::from(Refused::ReadOnly).into())), [1, 1, 10][..]);
    }
}
