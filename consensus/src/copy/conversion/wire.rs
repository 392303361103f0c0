//! The calls between the nodes of a conversion, and their answers.

use crate::{
    changes::feed::FeedError,
    metadata::{ConversionStep, KeyspaceRow},
    txn::TxnError,
};
use bytes::Bytes;
use kvorum_api::{AdminError, KeyspaceId, MergeRule, Mode, ReadError, ShardId, Stamp, VersionVector};
use kvorum_storage::{StorageError, backup::CopyBatch, fence::Fence, message, record, tagged};
use std::collections::BTreeMap;
use thiserror::Error;

const FORMAT: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) timeout_ms: u64,
    pub(super) call: Call,
}

/// Which collections the target of a conversion holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capacity {
    /// All: it is CP.
    Everything,
    /// None.
    Strings,
    /// Hashes, sets and sorted sets of up to this size.
    Typed { bytes_max: u64 },
}

impl Capacity {
    #[must_use]
    pub fn of(target: &KeyspaceRow) -> Capacity {
        match (target.mode, target.merge) {
            (Mode::Cp, _) => Capacity::Everything,
            (Mode::Ap, MergeRule::Typed) => Capacity::Typed { bytes_max: target.limits.value_bytes_max as u64 },
            (Mode::Ap, _) => Capacity::Strings,
        }
    }
}

/// Each call is about the replicas and copiers of the node that receives it, and may be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// `scanners` is the number of copiers that share the rate; 0 if the caller does not know it.
    Status {
        target: KeyspaceId,
        scanners: u32,
    },
    /// Makes the replicas catch up and flush before the pause, so that this work does not lengthen it.
    Prepare(ConversionStep),
    /// Makes the step's fence durable in the source.
    Close(ConversionStep),
    /// Copies the last changes, up to the frontier of the closed source.
    Drain(ConversionStep, Frontier),
    /// Fences the target against late batches, above the frontier's stamp. An AP replica other than the loader is
    /// sealed only if the frontier has the loader's vector.
    Seal(ConversionStep, Frontier),
    /// Writes a batch into an AP shard, if `start` is the node's start count.
    Load {
        shard: ShardId,
        start: u64,
        batch: CopyBatch,
    },
    Digests {
        shard: ShardId,
        keys: Vec<Bytes>,
    },
    /// Looks for what prevents a conversion, once the node's map has this revision.
    Check {
        source: KeyspaceId,
        revision: u64,
        target: Capacity,
    },
    /// Makes a fence durable in an AP replica.
    Fence {
        shard: ShardId,
        fence: Fence,
    },
    /// Lists the clients of a CP shard that this fence has closed, from the id `from` on. Needs feature version 7.
    Clients {
        shard: ShardId,
        fence: Fence,
        from: u128,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Done,
    Status(Report),
    Frontier(Frontier),
    /// The loader refused the batch for its start count. The value is the current count, for the next try.
    WrongStart(u64),
    /// One digest for each requested key. A row that expires by `time_ms` may already be gone from the target.
    Digests {
        digests: Vec<u64>,
        time_ms: u64,
    },
    Size(u64),
    /// One page of client ids, in ascending order.
    Clients(Vec<u128>),
}

/// Why a step was not done, by rising severity. The text has no key or value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Error)]
pub(super) enum Failure {
    #[error("{0}")]
    Retry(String),
    /// The target can no longer be made equal to the source.
    #[error("{0}")]
    Restart(String),
    #[error("{0}")]
    Cancel(String),
}

pub(super) type Response = Result<Answer, Failure>;

/// An upper bound on the writes of some replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Frontier {
    pub(super) stamp: Stamp,
    /// The highest `first_sent` of the request ids in drained CP shards. It is kept apart from `stamp`, so that a
    /// client's fast clock cannot raise the target's versions.
    pub(super) first_sent_ms: u64,
    /// The version vector of each AP shard.
    pub(super) vectors: BTreeMap<ShardId, VersionVector>,
}

/// The state of one copier, or the sum of several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    /// The copiers in their first pass.
    pub(super) copying: u32,
    /// The copiers in their second pass.
    pub(super) comparing: u32,
    pub(super) copied_bytes: u64,
    pub(super) total_bytes: u64,
    pub(super) lag_changes: u64,
    /// An upper bound on the age of the changes that are still to be copied.
    pub(super) lag_ms: u64,
    /// A count of steps, which grows while a pass advances. The driver detects a stall by it.
    pub(super) steps: u64,
    /// Whether a copier waits for the rate limit.
    pub(super) is_paced: bool,
    /// The most severe of the current failures.
    pub(super) obstacle: Option<Failure>,
    /// Why the node that runs the conversion last failed to swap the old keyspace for the new one.
    pub(super) setback: Option<String>,
}

record!(Request { timeout_ms, call });
record!(Frontier { stamp, first_sent_ms, vectors });
record!(Report {
    copying,
    comparing,
    copied_bytes,
    total_bytes,
    lag_changes,
    lag_ms,
    steps,
    is_paced,
    obstacle,
    setback
});
tagged!(Capacity { 0 => Everything {}, 1 => Strings {}, 2 => Typed { bytes_max } });
tagged!(Call {
    1 => Status { target, scanners },
    2 => Prepare { 0: step },
    3 => Close { 0: step },
    4 => Drain { 0: step, 1: frontier },
    5 => Seal { 0: step, 1: frontier },
    6 => Load { shard, start, batch },
    7 => Digests { shard, keys },
    8 => Check { source, revision, target },
    9 => Fence { shard, fence },
    10 => Clients { shard, fence, from },
});
tagged!(Answer {
    1 => Done {},
    2 => Status { 0: report },
    3 => Frontier { 0: frontier },
    4 => WrongStart { 0: start },
    5 => Digests { digests, time_ms },
    6 => Size { 0: bytes },
    7 => Clients { 0: clients },
});
tagged!(Failure { 1 => Retry { 0: why }, 2 => Restart { 0: why }, 3 => Cancel { 0: why } });
message!(Request, FORMAT, "conversion call");
message!(Response, FORMAT, "conversion answer", encode_response, decode_response);

impl Frontier {
    pub(super) fn join(&mut self, other: Frontier) {
        self.stamp = self.stamp.max(other.stamp);
        self.first_sent_ms = self.first_sent_ms.max(other.first_sent_ms);
        for (shard, vector) in other.vectors {
            self.vectors.entry(shard).or_default().join(&vector);
        }
    }
}

impl Report {
    pub(super) fn add(&mut self, other: Report) {
        self.copying += other.copying;
        self.comparing += other.comparing;
        self.copied_bytes += other.copied_bytes;
        self.total_bytes += other.total_bytes;
        self.lag_changes += other.lag_changes;
        self.lag_ms = self.lag_ms.max(other.lag_ms);
        self.steps += other.steps;
        self.is_paced |= other.is_paced;
        self.obstacle = self.obstacle.take().max(other.obstacle);
        self.setback = self.setback.take().or(other.setback);
    }
}

impl Failure {
    pub(super) fn retry(why: impl ToString) -> Self {
        Failure::Retry(why.to_string())
    }

    pub(super) fn wrong_answer() -> Self {
        Failure::retry("a node's answer does not fit the call")
    }
}

impl From<FeedError> for Failure {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::Truncated(_) => {
                Failure::Restart("a shard's changelog lost changes before they were copied".to_owned())
            }
            other => Failure::retry(other),
        }
    }
}

macro_rules! retried {
    ($($error:ty),*) => {$(
        impl From<$error> for Failure {
            fn from(error: $error) -> Self {
                Failure::retry(error)
            }
        }
    )*};
}

retried!(AdminError, ReadError, StorageError, TxnError);

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::{golden::golden, mutate::raw_and_mutated};

    fn requests() -> Vec<(Request, Bytes)> {
        let shard = ShardId(7);
        let step = ConversionStep { source: KeyspaceId(2), target: KeyspaceId(3), fence: Fence(10) };
        let frontier = Frontier { stamp: Stamp(5), first_sent_ms: 6, vectors: BTreeMap::new() };
        let batch = CopyBatch { source: ShardId(4), epoch: 5, sequence: 6, rows: Vec::new(), pages: Vec::new() };
        let calls = [
            (Call::Status { target: step.target, scanners: 4 }, "1 u32:3 u32:4"),
            (Call::Prepare(step), "2 u32:2 u32:3 u64:10"),
            (Call::Close(step), "3 u32:2 u32:3 u64:10"),
            (Call::Drain(step, frontier.clone()), "4 u32:2 u32:3 u64:10 u64:5 u64:6 u32:0"),
            (Call::Seal(step, frontier), "5 u32:2 u32:3 u64:10 u64:5 u64:6 u32:0"),
            (Call::Load { shard, start: 2, batch }, "6 u64:7 u64:2 u64:4 u64:5 u64:6 u32:0 u32:0"),
            (Call::Digests { shard, keys: vec!["k".into()] }, "7 u64:7 u32:1 text:k"),
            (Call::Check { source: step.source, revision: 4, target: Capacity::Strings }, "8 u32:2 u64:4 1"),
            (Call::Fence { shard, fence: step.fence }, "9 u64:7 u64:10"),
            (Call::Clients { shard, fence: step.fence, from: 3 }, "10 u64:7 u64:10 u64:0 u64:3"),
        ];
        calls.map(|(call, words)| (Request { timeout_ms: 9, call }, golden(&format!("1 u64:9 {words}")))).into()
    }

    fn responses() -> Vec<(Response, Bytes)> {
        let report = Report {
            copying: 1,
            comparing: 2,
            copied_bytes: 3,
            total_bytes: 4,
            lag_changes: 5,
            lag_ms: 6,
            steps: 7,
            is_paced: true,
            obstacle: Some(Failure::retry("x")),
            setback: None,
        };
        let responses = [
            (Ok(Answer::Done), "1 0 1"),
            (Ok(Answer::Status(report)), "1 0 2 u32:1 u32:2 u64:3 u64:4 u64:5 u64:6 u64:7 1 1 1 text:x 0"),
            (Ok(Answer::Frontier(Frontier::default())), "1 0 3 u64:0 u64:0 u32:0"),
            (Ok(Answer::WrongStart(2)), "1 0 4 u64:2"),
            (Ok(Answer::Digests { digests: vec![2], time_ms: 3 }), "1 0 5 u32:1 u64:2 u64:3"),
            (Ok(Answer::Size(2)), "1 0 6 u64:2"),
            (Ok(Answer::Clients(vec![2])), "1 0 7 u32:1 u64:0 u64:2"),
            (Err(Failure::Restart("x".to_owned())), "1 1 2 text:x"),
            (Err(Failure::Cancel("x".to_owned())), "1 1 3 text:x"),
        ];
        responses.map(|(response, words)| (response, golden(words))).into()
    }

    #[test]
    fn golden_bytes() {
        for (request, bytes) in requests() {
            assert_eq!(request.encode(), bytes);
            assert_eq!(Request::decode(bytes), Ok(request));
        }
        for (response, bytes) in responses() {
            assert_eq!(encode_response(&response), bytes);
            assert_eq!(decode_response(bytes), Ok(response));
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let mut valid: Vec<Bytes> = requests().into_iter().map(|(_, bytes)| bytes).collect();
        valid.extend(responses().into_iter().map(|(_, bytes)| bytes));
        bolero::check!().with_iterations(500).with_max_len(100).for_each(|input: &[u8]| {
            for bytes in valid.iter().flat_map(|valid| raw_and_mutated(valid, input)) {
                if let Ok(request) = Request::decode(bytes.clone()) {
                    assert_eq!(Request::decode(request.encode()), Ok(request));
                }
                if let Ok(response) = decode_response(bytes) {
                    assert_eq!(decode_response(encode_response(&response)), Ok(response));
                }
            }
        });
    }
}
