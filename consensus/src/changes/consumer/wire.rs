//! The calls to a shard's leader on behalf of a consumer, with their encoding.
//!
//! ```text
//!   request  │ 1 │ shard │ consumer │ map revision │ timeout ms │ call │
//!   call     1 open   2 wait: ms   3 take: events, lease ms   4 ack: lease   5 hold: lease, ms   6 status
//!            7 log: run, action   8 wake   9 nack from: lease, position
//!   answer   │ 1 │ 0 │ 1 done: flag   2 batch?   3 status?, children │      │ 1 │ 1 │ error │
//! ```

use bytes::Bytes;
use kvorum_api::{
    NodeId, ReadError, ShardId, WriteError,
    consumer::{ConsumerId, ConsumerState, ShardStatus},
};
use kvorum_storage::{
    StorageError,
    changelog::Change,
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field, decode, encode},
    },
    consumer::{ConsumerAction, ConsumerPosition},
    cp_shard::Row,
    message, record, tagged,
};
use thiserror::Error;

const FORMAT: u8 = 1;

/// Set in the state byte of a status whose last byte is the size of the backlog, from feature version 7.
const WITH_BACKLOG: u8 = 0x80;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) shard: ShardId,
    pub(super) consumer: ConsumerId,
    /// Of the caller's map. The leader reads the consumer's settings from one that is at least as new.
    pub(super) revision: u64,
    pub(super) timeout_ms: u64,
    pub(super) call: Call,
}

/// Every call may be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// Gives the shard a row for the consumer's current run.
    Open,
    /// Is done as soon as a `Take` is worthwhile, and declined after the time. Takes no lease and wakes no shard.
    Wait {
        wait_ms: u64,
    },
    /// Leases the next batch, if there is one.
    Take {
        events_max: u64,
        lease_ms: u64,
    },
    Ack {
        lease: u64,
    },
    /// Makes a lease end this long from now.
    Hold {
        lease: u64,
        hold_ms: u64,
    },
    Status,
    /// From the leader of the shard's parent.
    Log {
        run: u64,
        action: ConsumerAction,
    },
    /// Wakes the group, and answers once it has a leader.
    Wake,
    /// Acknowledges a batch up to a position, and ends its lease. From feature version 7.
    NackFrom {
        lease: u64,
        position: ConsumerPosition,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Done,
    /// A `Wait` has found nothing to take, or the lease of an `Ack` or a `Hold` is stale.
    Declined,
    Batch(Option<LeasedBatch>),
    /// No status if the shard is sealed and has nothing more to deliver. A sealed shard names its children.
    Status(Option<ShardStatus>, Vec<ShardId>),
}

impl Answer {
    pub(super) fn done_if(is_done: bool) -> Self {
        if is_done { Answer::Done } else { Answer::Declined }
    }
}

/// Changes, and then rows of the scan. Keys are placement keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LeasedBatch {
    pub(super) run: u64,
    pub(super) lease: u64,
    /// The first change after it.
    pub(super) next_seq: u64,
    pub(super) changes: Vec<Change>,
    pub(super) rows: Vec<Row>,
}

/// Why a shard has no answer.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(super) enum ShardError {
    /// With the leader's node, if it is known.
    #[error("no leader was found")]
    NotLeader(Option<NodeId>),
    #[error("{0}")]
    Unavailable(String),
    /// Only for `Open`.
    #[error("it was split into shards {0} and {1}")]
    Split(ShardId, ShardId),
    #[error("the consumer is lost")]
    Lost,
}

pub(super) type Response = Result<Answer, ShardError>;

impl From<WriteError> for ShardError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::NotLeader { leader, .. } => ShardError::NotLeader(leader.map(|hint| hint.node)),
            other => ShardError::Unavailable(other.to_string()),
        }
    }
}

impl From<ReadError> for ShardError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NotLeader { leader, .. } => ShardError::NotLeader(leader.map(|hint| hint.node)),
            other => ShardError::Unavailable(other.to_string()),
        }
    }
}

/// The layout of other crates' types in these messages.
pub(super) enum Wire {}

record!(Request { shard, consumer, revision, timeout_ms, call });
message!(Request, FORMAT, "consumer call");
record!(LeasedBatch { run, lease, next_seq, changes as Wire, rows });
tagged!(Call {
    1 => Open {},
    2 => Wait { wait_ms },
    3 => Take { events_max, lease_ms },
    4 => Ack { lease },
    5 => Hold { lease, hold_ms },
    6 => Status {},
    7 => Log { run, action },
    8 => Wake {},
    9 => NackFrom { lease, position },
});
tagged!(Answer {
    2 => Batch { 0: batch },
    3 => Status { 0: status as Wire, 1: children },
} put(writer) {
    Answer::Done => writer.rest(&[1, 1]),
    Answer::Declined => writer.rest(&[1, 0]),
} get(reader) {
    1 => Answer::done_if(<bool as Field>::get(reader)?),
});
tagged!(ShardError {
    1 => NotLeader { 0: node },
    2 => Unavailable { 0: why },
    3 => Split { 0: low, 1: high },
    4 => Lost {},
});

impl Field<Wire> for Change {
    fn put(&self, writer: &mut Writer) {
        writer.u64(self.seq);
        writer.bytes(&self.encode());
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let seq = reader.u64()?;
        Change::decode(seq, reader.bytes()?)
    }
}

impl Field<Wire> for ShardStatus {
    fn put(&self, writer: &mut Writer) {
        writer.u64(self.shard.0);
        writer.u8(self.state as u8 | if self.backlog_percent > 0 { WITH_BACKLOG } else { 0 });
        <Option<NodeId> as Field>::put(&self.leader, writer);
        <String as Field>::put(&self.message, writer);
        <bool as Field>::put(&self.is_scanning, writer);
        for number in [self.next_seq, self.lag_changes, self.lag_ms, self.dead_letters] {
            writer.u64(number);
        }
        if self.backlog_percent > 0 {
            writer.u8(self.backlog_percent);
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let shard = ShardId(reader.u64()?);
        let number = reader.u8()?;
        let Some(state) = ConsumerState::from_number(number & !WITH_BACKLOG) else {
            return Err(reader.format_error(format!("consumer state {number}")));
        };
        let mut status = ShardStatus::new(shard, state);
        status.leader = <Option<NodeId> as Field>::get(reader)?;
        status.message = <String as Field>::get(reader)?;
        status.is_scanning = <bool as Field>::get(reader)?;
        status.next_seq = reader.u64()?;
        status.lag_changes = reader.u64()?;
        status.lag_ms = reader.u64()?;
        status.dead_letters = reader.u64()?;
        if number & WITH_BACKLOG != 0 {
            status.backlog_percent = reader.u8()?;
            if status.backlog_percent == 0 {
                return Err(reader.format_error("an empty backlog with a size"));
            }
        }
        Ok(status)
    }
}

pub(super) fn encode_response(response: &Response) -> Bytes {
    encode(FORMAT, response)
}

pub(super) fn decode_response(bytes: Bytes) -> Result<Response, StorageError> {
    decode("consumer answer", bytes, FORMAT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Version;
    use kvorum_storage::Entry;

    fn numbers(numbers: &[u64]) -> Vec<u8> {
        numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
    }

    #[test]
    fn request_golden_bytes() {
        let calls = [
            (Call::Open, vec![1]),
            (Call::Wait { wait_ms: 6 }, [vec![2], numbers(&[6])].concat()),
            (Call::Take { events_max: 6, lease_ms: 7 }, [vec![3], numbers(&[6, 7])].concat()),
            (Call::Ack { lease: 6 }, [vec![4], numbers(&[6])].concat()),
            (Call::Hold { lease: 6, hold_ms: 7 }, [vec![5], numbers(&[6, 7])].concat()),
            (Call::Status, vec![6]),
            (Call::Wake, vec![8]),
            (
                Call::NackFrom { lease: 6, position: ConsumerPosition { next_seq: 7, scan: None } },
                [vec![9], numbers(&[6, 7]), vec![0]].concat(),
            ),
            (Call::Log { run: 6, action: ConsumerAction::Release }, [vec![7], numbers(&[6]), vec![4]].concat()),
        ];
        for (call, tail) in calls {
            let request = Request { shard: ShardId(2), consumer: ConsumerId(3), revision: 4, timeout_ms: 5, call };
            assert_eq!(request.encode(), [vec![1], numbers(&[2, 3, 4, 5]), tail].concat());
            assert_eq!(Request::decode(request.encode()).unwrap(), request);
        }
    }

    #[test]
    fn response_golden_bytes() {
        let mut status = ShardStatus::new(ShardId(2), ConsumerState::Lost);
        status.message = "x".to_owned();
        status.is_scanning = true;
        status.next_seq = 3;
        status.lag_changes = 4;
        status.lag_ms = 5;
        status.dead_letters = 6;
        let status_bytes =
            [vec![1, 0, 3, 1], numbers(&[2]), vec![9, 0, 0, 0, 0, 1, b'x', 1], numbers(&[3, 4, 5, 6]), vec![0; 4]];
        let mut filled = status.clone();
        filled.backlog_percent = 7;
        let filled_bytes = [
            vec![1, 0, 3, 1],
            numbers(&[2]),
            vec![137, 0, 0, 0, 0, 1, b'x', 1],
            numbers(&[3, 4, 5, 6]),
            vec![7, 0, 0, 0, 0],
        ];
        let batch = LeasedBatch { run: 2, lease: 3, next_seq: 4, changes: Vec::new(), rows: Vec::new() };
        let responses = [
            (Ok(Answer::Done), vec![1, 0, 1, 1]),
            (Ok(Answer::Declined), vec![1, 0, 1, 0]),
            (Ok(Answer::Batch(Some(batch))), [vec![1, 0, 2, 1], numbers(&[2, 3, 4]), vec![0; 8]].concat()),
            (Ok(Answer::Status(Some(status), Vec::new())), status_bytes.concat()),
            (Ok(Answer::Status(Some(filled), Vec::new())), filled_bytes.concat()),
            (Err(ShardError::NotLeader(None)), vec![1, 1, 1, 0]),
            (Err(ShardError::Unavailable("x".to_owned())), vec![1, 1, 2, 0, 0, 0, 1, b'x']),
            (Err(ShardError::Split(ShardId(2), ShardId(3))), [vec![1, 1, 3], numbers(&[2, 3])].concat()),
            (Err(ShardError::Lost), vec![1, 1, 4]),
        ];
        for (response, bytes) in responses {
            assert_eq!(encode_response(&response), bytes);
            assert_eq!(decode_response(bytes.into()).unwrap(), response);
        }
    }

    #[test]
    fn cut_batch_is_refused() {
        let row = Row { key: "k".into(), entry: Entry::plain(Version::default(), Some("v".into()), None) };
        let batch = LeasedBatch { run: 2, lease: 3, next_seq: 4, changes: Vec::new(), rows: vec![row] };
        let response = Ok(Answer::Batch(Some(batch)));
        let bytes = encode_response(&response);
        for length in 0..bytes.len() {
            assert!(decode_response(bytes.slice(..length)).is_err(), "{length} bytes");
        }
        assert_eq!(decode_response(bytes).unwrap(), response);
    }
}
