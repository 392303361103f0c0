//! Snapshot sender: streams a pinned view to a follower that needs purged entries.
//!
//! Chunks go over the bulk lane. Each acknowledgement names the next expected chunk, so a lost reply costs one chunk
//! rather than the transfer. A transfer that makes no progress is aborted, because the pin keeps old data alive.
//! Waiting for the rate limiter counts as progress, and keepalives are sent meanwhile so that the receiver does not
//! time out.
//!
//! **Invariant.** From the start of a transfer until a transfer fails, the log after the snapshot is retained for the
//! target, within the usual retention limits.

use super::{receive::IDLE_MAX, window::Window};
use crate::{
    cp::{
        codec::snapshot::{SnapshotBegin, SnapshotChunk, SnapshotFinish, SnapshotProgress},
        metrics,
        replication::network::Link,
        state::GroupState,
        storage::state_machine::SnapshotBytes,
        types::{Types, Vote},
    },
    net::{
        peers::{CallError, MessageKind},
        transport::Lane,
    },
};
use bytes::Bytes;
use kvorum_storage::cp_shard::ShardSnapshot;
use openraft::{
    RPCTypes,
    errors::{NetworkError, StreamingError, Timeout, Unreachable},
    raft::SnapshotResponse,
};
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// Attempts per chunk before the transfer restarts.
const ATTEMPTS_MAX: u32 = 5;

/// How long one chunk may take.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// The keepalive interval while waiting for the rate limiter.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(IDLE_MAX.as_secs() / 4);

/// One snapshot transfer.
pub(crate) struct SnapshotSender<'link> {
    link: &'link Link,
    session: u64,
    step_timeout: Duration,
}

/// Records the transfer as failed when dropped, unless disarmed.
struct FailureGuard(Option<(Arc<GroupState>, u64)>);

impl Drop for FailureGuard {
    fn drop(&mut self) {
        if let Some((core, target)) = self.0.take() {
            core.snapshot_failed(target);
        }
    }
}

/// The receiver's response to one message.
enum StepResult {
    /// The receiver wants this chunk next.
    Next(u64),
    /// The receiver has a higher vote.
    Outvoted(Vote),
}

impl<'link> SnapshotSender<'link> {
    pub(crate) fn new(link: &'link Link, step_timeout: Duration) -> Self {
        let session = link.core().context.hlc.now().0;
        SnapshotSender { link, session, step_timeout }
    }

    /// Sends the snapshot and waits until it is installed.
    pub(crate) async fn send(
        self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<Types, SnapshotBytes>,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let SnapshotBytes::Pinned(view) = snapshot.snapshot else {
            return Err(StreamingError::Network(NetworkError::from_string("a snapshot without bytes cannot be sent")));
        };
        let core = self.link.core().clone();
        let target = self.target();
        core.snapshot_started(target, snapshot.meta.last_log_id.map_or(0, |last| last.index));
        let begin = SnapshotBegin { session: self.session, vote, meta: snapshot.meta };
        let mut guard = FailureGuard(Some((core.clone(), target)));
        let sent = self.stream(begin, view).await;
        let sent = sent.inspect_err(|_| core.progress.record_failure(target, vote.leader_id.term, Lane::Bulk))?;
        if sent == vote {
            guard.0 = None;
        }
        Ok(SnapshotResponse::new(sent))
    }

    fn target(&self) -> u64 {
        self.link.message(Lane::Bulk, MessageKind::SnapshotBegin, Bytes::new(), self.step_timeout).to_replica.0
    }

    async fn stream(&self, begin: SnapshotBegin, view: Box<ShardSnapshot>) -> Result<Vote, StreamingError<Types>> {
        let ours = begin.vote;
        let started = self.step(MessageKind::SnapshotBegin, begin.encode(), CHUNK_TIMEOUT, ours);
        if let StepResult::Outvoted(vote) = self.with_step_timeout(started).await? {
            return Ok(vote);
        }
        let mut view = Some(view);
        let mut number = 0;
        let limits = self.link.core().context.size_limits;
        let mut window = Window::new(limits.snapshot_chunk_bytes, limits.move_bytes_per_second);
        while let Some(bytes) = self.with_step_timeout(self.next_chunk(&mut view, window.bytes())).await? {
            let read_at = Instant::now();
            if let StepResult::Outvoted(vote) = self.wait_for_rate_limit(bytes.len(), number, &begin).await? {
                return Ok(vote);
            }
            let chunk = SnapshotChunk { session: self.session, number, bytes }.encode();
            let sent_at = Instant::now();
            match self.with_step_timeout(self.step(MessageKind::SnapshotChunk, chunk, CHUNK_TIMEOUT, ours)).await? {
                StepResult::Next(next) if next == number + 1 => number = next,
                StepResult::Next(next) => return Err(unexpected_chunk(next, number + 1)),
                StepResult::Outvoted(vote) => return Ok(vote),
            }
            window.record(sent_at - read_at, sent_at.elapsed());
        }
        let finish = SnapshotFinish { session: self.session, chunks: number }.encode();
        match self.with_step_timeout(self.step(MessageKind::SnapshotFinish, finish, CHUNK_TIMEOUT, ours)).await? {
            StepResult::Next(_) => {
                metrics::snapshot_sent();
                Ok(ours)
            }
            StepResult::Outvoted(vote) => Ok(vote),
        }
    }

    /// Waits until the rate limiter admits chunk `number`. Meanwhile repeats the previous message as a keepalive.
    async fn wait_for_rate_limit(
        &self,
        bytes: usize,
        number: u64,
        begin: &SnapshotBegin,
    ) -> Result<StepResult, StreamingError<Types>> {
        let mut permit = pin!(self.link.core().context.rate_limiter.take(bytes));
        while timeout(KEEPALIVE_INTERVAL, permit.as_mut()).await.is_err() {
            let (kind, keepalive) = match number.checked_sub(1) {
                None => (MessageKind::SnapshotBegin, begin.encode()),
                Some(number) => {
                    let keepalive = SnapshotChunk { session: self.session, number, bytes: Bytes::new() };
                    (MessageKind::SnapshotChunk, keepalive.encode())
                }
            };
            match self.with_step_timeout(self.step(kind, keepalive, CHUNK_TIMEOUT, begin.vote)).await? {
                StepResult::Next(next) if next == number => {}
                StepResult::Next(next) => return Err(unexpected_chunk(next, number)),
                outvoted @ StepResult::Outvoted(_) => return Ok(outvoted),
            }
        }
        Ok(StepResult::Next(number))
    }

    async fn with_step_timeout<T>(
        &self,
        step: impl Future<Output = Result<T, StreamingError<Types>>>,
    ) -> Result<T, StreamingError<Types>> {
        timeout(self.step_timeout, step).await.unwrap_or_else(|_| {
            Err(StreamingError::Timeout(Timeout {
                action: RPCTypes::InstallSnapshot,
                id: self.link.core().replica.0,
                target: self.target(),
                timeout: self.step_timeout,
            }))
        })
    }

    /// Reads the next chunk on the blocking pool.
    async fn next_chunk(
        &self,
        view: &mut Option<Box<ShardSnapshot>>,
        bytes_max: usize,
    ) -> Result<Option<Bytes>, StreamingError<Types>> {
        let context = &self.link.core().context;
        let mut taken = view.take().expect("a view is put back after every chunk");
        let (taken, chunk) = context
            .env
            .blocking
            .background()
            .run(move || {
                let chunk = taken.next_chunk(bytes_max);
                (taken, chunk)
            })
            .await;
        *view = Some(taken);
        chunk.map_err(|error| {
            self.link.core().store.poison_if_fatal(&error);
            StreamingError::Network(NetworkError::new(&error))
        })
    }

    /// Sends one message, with retries. The receiver recognizes duplicates by chunk number.
    async fn step(
        &self,
        kind: MessageKind,
        payload: Bytes,
        timeout: Duration,
        ours: Vote,
    ) -> Result<StepResult, StreamingError<Types>> {
        let mut attempt = 1;
        let reply = loop {
            let message = self.link.message(Lane::Bulk, kind, payload.clone(), timeout);
            match self.link.core().context.peers.call(message).await {
                Ok(reply) => break reply,
                Err(CallError::Refused(why)) => {
                    return Err(StreamingError::Unreachable(Unreachable::from_string(why)));
                }
                // An install may take long and its reply may be lost, so `SnapshotFinish` is retried until the step
                // times out.
                Err(error) if attempt >= ATTEMPTS_MAX && kind != MessageKind::SnapshotFinish => {
                    return Err(StreamingError::Unreachable(Unreachable::new(&error)));
                }
                Err(_) => {
                    if attempt >= ATTEMPTS_MAX || kind != MessageKind::SnapshotFinish {
                        self.link.core().progress.record_failure(self.target(), ours.leader_id.term, Lane::Bulk);
                    }
                    attempt += 1;
                    tokio::time::sleep(self.link.core().context.timing.heartbeat).await;
                }
            }
        };
        // A prompt reply to `SnapshotBegin` does not clear a recorded failure, because a receiver that cannot take the
        // rows may still answer the start of each new transfer.
        if attempt > 1 || kind != MessageKind::SnapshotBegin {
            self.link.core().progress.clear_failure(self.target());
        }
        let progress =
            SnapshotProgress::decode(reply).map_err(|error| StreamingError::Unreachable(Unreachable::new(&error)))?;
        let is_higher = progress.vote.partial_cmp(&ours) == Some(std::cmp::Ordering::Greater);
        Ok(if is_higher { StepResult::Outvoted(progress.vote) } else { StepResult::Next(progress.next) })
    }
}

fn unexpected_chunk(next: u64, expected: u64) -> StreamingError<Types> {
    let why = format!("the receiver expects chunk {next}, but the next chunk is {expected}");
    StreamingError::Network(NetworkError::from_string(why))
}
