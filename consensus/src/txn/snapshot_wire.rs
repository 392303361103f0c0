//! The snapshot calls to a shard and their answers, which travel inside a transaction call. They need feature
//! version 5.

use kvorum_api::{LogPosition, Stamp};
use kvorum_storage::{
    history::{FloorCause, HistoryCommand, HistoryGrant, HistoryRefusal, Moment, NamedHold},
    record, tagged,
    txn::{Part, Verdict},
};
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotCall {
    /// To the leader.
    Log(HistoryCommand),
    /// Evaluates a read-only part, on any replica.
    Read(Moment, Arc<Part>),
    /// To the leader, or a hibernated replica.
    Status,
    /// Has a replica apply all that is committed.
    CatchUp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotAnswer {
    Granted(HistoryGrant),
    Refused(HistoryRefusal),
    Read(Verdict, LogPosition),
    Status(ShardHistory),
    Done,
}

/// What one shard keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardHistory {
    /// `None` if it records nothing.
    pub(crate) floor: Option<Floor>,
    pub(crate) bytes: u64,
    /// Those that have not expired.
    pub(crate) holds: Vec<NamedHold>,
    /// When the settings that it has applied were made.
    pub(crate) changed_ms: u64,
}

/// The oldest stamp that can be read, and why no older one can.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Floor {
    pub(crate) stamp: Stamp,
    pub(crate) cause: FloorCause,
}

record!(Floor { stamp, cause });
record!(ShardHistory { floor, bytes, holds, changed_ms });
tagged!(SnapshotCall {
    1 => Log { 0: command },
    2 => Read { 0: moment, 1: part },
    3 => Status {},
    4 => CatchUp {},
});
tagged!(SnapshotAnswer {
    1 => Granted { 0: grant },
    2 => Refused { 0: refusal },
    3 => Read { 0: verdict, 1: position },
    4 => Status { 0: history },
    5 => Done {},
});

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::codec::field::{decode, encode};

    #[test]
    fn golden_bytes() {
        let read = SnapshotCall::Read(Moment { stamp: Stamp(7), hold: None }, Arc::default());
        let read_bytes = [&[1, 2][..], &7_u64.to_be_bytes(), &[0; 10]].concat();
        for (call, bytes) in
            [(read, read_bytes), (SnapshotCall::Status, vec![1, 3]), (SnapshotCall::CatchUp, vec![1, 4])]
        {
            assert_eq!(encode(1, &call), bytes);
            assert_eq!(decode::<SnapshotCall, _>("call", bytes.into(), 1).unwrap(), call);
        }
        let status = SnapshotAnswer::Status(ShardHistory { bytes: 1, changed_ms: 2, ..Default::default() });
        let [one, two] = [1_u64, 2].map(u64::to_be_bytes);
        let bytes = [&[1, 4, 0][..], &one, &[0; 4], &two].concat();
        assert_eq!(encode(1, &status), bytes);
        assert_eq!(decode::<SnapshotAnswer, _>("answer", bytes.into(), 1).unwrap(), status);
    }
}
