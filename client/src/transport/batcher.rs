//! Request batching: groups queued calls into frames. Pure.
//!
//! A frame holds calls of one keyspace and one session, up to a limit of calls and bytes. Its ack watermark is the
//! lowest of the shards it writes to.
//!
//! **Invariant.** A frame's watermark never passes a write that may still be sent to one of its shards. After a write
//! is abandoned, the next frame to its shard carries a watermark above it; if other shards would hold the watermark
//! lower, that shard's writes get a frame of their own.

use crate::{failure::Failure, retry::inflight::AckWatermark};
use bytes::Bytes;
use kvorum_api::{
    ShardId, WriteAck,
    frame::{BYTES_MAX, Body, CALLS_MAX, Call, OPERATIONS_MAX, Outcome},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::oneshot, time::Instant};

/// Bytes of a frame reserved for its header.
const HEAD_BYTES_MAX: usize = 256 << 10;

/// A call waiting to be put into a frame.
#[derive(Debug)]
pub(crate) struct QueuedCall {
    pub(crate) keyspace: Arc<str>,
    /// The target shard, if known.
    pub(crate) shard: Option<ShardId>,
    pub(crate) epoch: u64,
    pub(crate) session_token: Bytes,
    pub(crate) ack: Option<WriteAck>,
    pub(crate) body: Body,
    /// The time that the node gets, however long the call was queued.
    pub(crate) budget: Duration,
    /// When the caller stops waiting at the latest.
    pub(crate) deadline: Instant,
    pub(crate) reply: oneshot::Sender<Result<Outcome, Failure>>,
}

impl QueuedCall {
    fn is_write(&self) -> bool {
        !matches!(self.body, Body::Get { .. })
    }
}

/// The queue of calls waiting for a frame.
#[derive(Debug, Default)]
pub(crate) struct Batcher {
    queue: VecDeque<QueuedCall>,
}

/// The contents of one frame.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) keyspace: Arc<str>,
    pub(crate) session_token: Bytes,
    pub(crate) lowest_unanswered: u64,
    pub(crate) calls: Vec<Call>,
    /// One per call.
    pub(crate) replies: Vec<oneshot::Sender<Result<Outcome, Failure>>>,
}

type Shards = BTreeSet<Option<ShardId>>;

impl Batcher {
    pub(crate) fn push(&mut self, queued: QueuedCall) {
        self.queue.push_back(queued);
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn drain(&mut self) -> impl Iterator<Item = QueuedCall> {
        self.queue.drain(..)
    }

    /// Takes the next frame's calls off the queue, or `None` if no caller is still waiting. Ids start at `first_id`.
    pub(crate) fn next_batch(
        &mut self,
        now: Instant,
        first_id: u64,
        watermarks: impl FnOnce(&Shards) -> BTreeMap<Option<ShardId>, AckWatermark>,
    ) -> Option<Batch> {
        self.queue.retain(|queued| !queued.reply.is_closed());
        let first = self.queue.front()?;
        let keyspace = first.keyspace.clone();
        let session_token = first.session_token.clone();
        let belongs = |queued: &QueuedCall| *queued.keyspace == *keyspace && queued.session_token == session_token;
        let mut written = Shards::new();
        for queued in &self.queue {
            if queued.is_write() && belongs(queued) {
                written.insert(queued.shard);
            }
        }
        let first_written = if first.is_write() { Some(first.shard) } else { None };
        let (shards, lowest_unanswered) = select_shards(first_written, &watermarks(&written));
        let capacity = self.queue.len().min(CALLS_MAX);
        let mut batch = Batch {
            keyspace: keyspace.clone(),
            session_token,
            lowest_unanswered,
            calls: Vec::with_capacity(capacity),
            replies: Vec::with_capacity(capacity),
        };
        let mut bytes = HEAD_BYTES_MAX;
        let mut operations = 0;
        let mut left = VecDeque::new();
        for queued in self.queue.drain(..) {
            let is_eligible = queued.keyspace == keyspace
                && queued.session_token == batch.session_token
                && (!queued.is_write() || shards.contains(&queued.shard));
            if !is_eligible || batch.calls.len() >= CALLS_MAX {
                left.push_back(queued);
                continue;
            }
            let wait = queued.deadline.saturating_duration_since(now).min(queued.budget).as_millis();
            let call = Call {
                id: first_id + batch.calls.len() as u64,
                // 0 would mean the server's own default.
                deadline_ms: u32::try_from(wait).unwrap_or(u32::MAX).max(1),
                epoch: queued.epoch,
                ack: queued.ack,
                body: queued.body,
            };
            let size = call.size();
            let added = if let Body::Batch { operations, .. } = &call.body { operations.len() } else { 0 };
            if (bytes + size > BYTES_MAX || operations + added > OPERATIONS_MAX) && !batch.calls.is_empty() {
                left.push_back(QueuedCall { body: call.body, ..queued });
                continue;
            }
            bytes += size;
            operations += added;
            batch.calls.push(call);
            batch.replies.push(queued.reply);
        }
        // The queue keeps its buffer, up to the size of one frame.
        if left.is_empty() {
            self.queue.shrink_to(CALLS_MAX);
        } else {
            self.queue = left;
        }
        Some(batch)
    }
}

/// The shards whose writes can share a frame with the first request, and their common watermark.
fn select_shards(
    first: Option<Option<ShardId>>,
    watermarks: &BTreeMap<Option<ShardId>, AckWatermark>,
) -> (Shards, u64) {
    // A frame without writes raises no watermark.
    let lowest = |watermarks: &mut dyn Iterator<Item = &AckWatermark>| {
        watermarks.map(|watermark| watermark.lowest).min().unwrap_or(1)
    };
    let merged = lowest(&mut watermarks.values());
    // The shard needs a watermark above its abandoned write, and would get one in a frame of its own.
    let needs_own_frame =
        |watermark: &AckWatermark| merged <= watermark.abandoned && watermark.abandoned < watermark.lowest;
    if let Some(first) = first
        && let Some(watermark) = watermarks.get(&first)
        && needs_own_frame(watermark)
    {
        return (BTreeSet::from([first]), watermark.lowest);
    }
    let others = || watermarks.iter().filter(|(_, watermark)| !needs_own_frame(watermark));
    (others().map(|(shard, _)| *shard).collect(), lowest(&mut others().map(|(_, watermark)| watermark)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::frame::{Condition, Operation};
    use proptest::prelude::*;

    type ResponseReceiver = oneshot::Receiver<Result<Outcome, Failure>>;

    fn queued_call(keyspace: &str, shard: u64, value_bytes: Option<usize>) -> (QueuedCall, ResponseReceiver) {
        let (reply, waiting) = oneshot::channel();
        let key = Bytes::from_static(b"k");
        let body = match value_bytes {
            None => Body::Get { key, level: None },
            Some(bytes) => {
                let value = vec![0; bytes].into();
                let condition = Condition::None;
                let operation = Operation::Put { key, value, ttl_ms: None, condition, return_previous: false };
                Body::Single { request: None, operation }
            }
        };
        let budget = Duration::from_secs(1);
        let deadline = Instant::now() + 5 * budget;
        let keyspace = keyspace.into();
        let shard = Some(ShardId(shard));
        (
            QueuedCall {
                keyspace,
                shard,
                epoch: 1,
                session_token: Bytes::new(),
                ack: None,
                body,
                budget,
                deadline,
                reply,
            },
            waiting,
        )
    }

    fn queue(calls: Vec<(QueuedCall, ResponseReceiver)>) -> (Batcher, Vec<ResponseReceiver>) {
        let mut batcher = Batcher::default();
        let waiting = calls.into_iter().map(|(queued, waiting)| {
            batcher.push(queued);
            waiting
        });
        let waiting = waiting.collect();
        (batcher, waiting)
    }

    fn constant_watermarks(lowest: u64) -> impl Fn(&Shards) -> BTreeMap<Option<ShardId>, AckWatermark> {
        move |shards| shards.iter().map(|shard| (*shard, AckWatermark { lowest, abandoned: 0 })).collect()
    }

    #[test]
    fn frame_holds_one_keyspace_and_one_session() {
        let (mut batcher, _waiting) = queue(vec![
            queued_call("a", 1, Some(1)),
            queued_call("b", 2, Some(1)),
            queued_call("a", 3, None),
            queued_call("a", 1, Some(1)),
        ]);
        let batch = batcher.next_batch(Instant::now(), 7, constant_watermarks(5)).unwrap();
        let ids: Vec<u64> = batch.calls.iter().map(|call| call.id).collect();
        assert_eq!((&*batch.keyspace, batch.lowest_unanswered, ids), ("a", 5, vec![7, 8, 9]));
        assert_eq!(&*batcher.next_batch(Instant::now(), 10, constant_watermarks(5)).unwrap().keyspace, "b");
        assert!(batcher.next_batch(Instant::now(), 11, constant_watermarks(5)).is_none());
    }

    #[test]
    fn queued_call_keeps_its_budget_within_the_deadline() {
        for (left_ms, expected_ms) in [(5_000, 1_000), (2_000, 1_000), (300, 300), (0, 1)] {
            let call = queued_call("a", 1, None);
            let now = call.0.deadline - Duration::from_millis(left_ms);
            let (mut batcher, _waiting) = queue(vec![call]);
            let batch = batcher.next_batch(now, 1, constant_watermarks(1)).unwrap();
            assert_eq!(batch.calls[0].deadline_ms, expected_ms);
        }
    }

    #[test]
    fn cancelled_call_is_not_sent() {
        let (mut batcher, mut waiting) = queue(vec![queued_call("a", 1, Some(1)), queued_call("a", 2, None)]);
        drop(waiting.remove(0));
        let batch = batcher.next_batch(Instant::now(), 1, constant_watermarks(5)).unwrap();
        assert!(batch.calls.len() == 1 && matches!(batch.calls[0].body, Body::Get { .. }));
    }

    #[test]
    fn frame_limits_apply_and_oversized_call_is_sent_alone() {
        let (mut batcher, _waiting) = queue((0..CALLS_MAX + 1).map(|_| queued_call("a", 1, Some(1))).collect());
        assert_eq!(batcher.next_batch(Instant::now(), 1, constant_watermarks(1)).unwrap().calls.len(), CALLS_MAX);
        assert_eq!(batcher.len(), 1);
        let (mut batcher, _waiting) = queue(
            [BYTES_MAX + 1, 1, BYTES_MAX / 2, BYTES_MAX / 2]
                .into_iter()
                .map(|b| queued_call("a", 1, Some(b)))
                .collect(),
        );
        let sizes: Vec<usize> = std::iter::from_fn(|| batcher.next_batch(Instant::now(), 1, constant_watermarks(1)))
            .map(|batch| batch.calls.len())
            .collect();
        assert_eq!(sizes, [1, 2, 1]);
    }

    /// A shard with an abandoned write gets a watermark above it, even if another shard's watermark is lower.
    #[test]
    fn shard_with_abandoned_write_gets_its_own_frame() {
        let watermarks = |shards: &Shards| {
            let all = [(1, AckWatermark { lowest: 9, abandoned: 6 }), (2, AckWatermark { lowest: 4, abandoned: 0 })];
            let all = all.into_iter().map(|(shard, watermark)| (Some(ShardId(shard)), watermark));
            all.filter(|(shard, _)| shards.contains(shard)).collect()
        };
        let (mut batcher, _waiting) =
            queue(vec![queued_call("a", 2, Some(1)), queued_call("a", 1, Some(1)), queued_call("a", 1, None)]);
        let batch = batcher.next_batch(Instant::now(), 1, watermarks).unwrap();
        assert_eq!((batch.lowest_unanswered, batch.calls.len()), (4, 2), "the other shard and the read");
        let batch = batcher.next_batch(Instant::now(), 1, watermarks).unwrap();
        assert_eq!((batch.lowest_unanswered, batch.calls.len()), (9, 1));
    }

    proptest! {
        /// A frame's watermark exceeds none of its shards', and passes each abandoned write that the shard's own does.
        #[test]
        fn frame_watermark_is_valid_for_every_shard(
            watermarks in prop::collection::btree_map(0..6_u64, (1..20_u64, 0..20_u64), 1..6),
        ) {
            let watermarks: BTreeMap<Option<ShardId>, AckWatermark> = watermarks.into_iter()
                .map(|(shard, (lowest, abandoned))| (Some(ShardId(shard)), AckWatermark { lowest, abandoned }))
                    .collect();
            for first in watermarks.keys() {
                let (shards, lowest) = select_shards(Some(*first), &watermarks);
                prop_assert!(shards.contains(first));
                for shard in &shards {
                    let watermark = watermarks[shard];
                    prop_assert!(lowest <= watermark.lowest);
                    prop_assert!(watermark.abandoned >= watermark.lowest || lowest > watermark.abandoned);
                }
            }
        }
    }
}
