//! ReadIndex batching: concurrent reads share one round, which yields the index to apply before reading.
//!
//! ```text
//!   arrivals    a b    c d e      f
//!   rounds          ├── a b ──┤├── c d e ──┤├── f ──┤
//! ```
//!
//! A group has two batchers. The leader's batcher takes the reads that a first shared round did not confirm. The
//! follower's batcher requests the read index from the leader.
//!
//! **Invariant.** A read joins a round that starts after it arrived, never one in progress. A round ends only when a
//! majority of every voter set has answered, in this term, a request that was sent after the round began.

use super::shared_round::Fanout;
use crate::{
    cp::{
        codec::read_index::{decode_read_index_reply, encode_read_index_request},
        election::wait_for_leader,
        metrics,
        state::{GroupState, RaftRole},
        storage::{VoteWrite, state_machine::StateMachine},
        types::Types,
    },
    net::{
        peers::{MessageKind, Outgoing},
        transport::Lane,
    },
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use kvorum_api::{ReadError, Refused, ReplicaId};
use kvorum_storage::planted;
use openraft::{Raft, async_runtime::watch::WatchReceiver as _};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until, timeout},
};

/// The pause before a leader asks every voter again. It doubles up to the heartbeat interval.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(2);

/// Maximum reads waiting for the next round of one kind.
pub(super) const WAITING_MAX: usize = 16_384;

/// The result of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadIndexResult {
    /// The index to apply before reading.
    pub(crate) index: u64,
    /// The log up to `index` holds every write acknowledged before this time.
    pub(crate) since: Instant,
}

type Waiter = oneshot::Sender<Result<ReadIndexResult, ReadError>>;

/// The handle through which reads join rounds.
pub(crate) struct ReadIndex {
    majority: ReadIndexBatcher,
    leader: ReadIndexBatcher,
}

/// Runs the rounds.
pub(crate) struct ReadIndexWorker {
    majority: RoundQueue,
    leader: RoundQueue,
    runner: RoundRunner,
}

struct ReadIndexBatcher {
    waiters: mpsc::Sender<Waiter>,
    rounds: Arc<AtomicU64>,
}

struct RoundQueue {
    waiters: mpsc::Receiver<Waiter>,
    rounds: Arc<AtomicU64>,
}

struct RoundRunner {
    core: Arc<GroupState>,
    raft: Raft<Types, StateMachine>,
}

/// Creates the handle and the worker that serves it.
pub(crate) fn read_index(core: Arc<GroupState>, raft: Raft<Types, StateMachine>) -> (ReadIndex, ReadIndexWorker) {
    let (majority, majority_queue) = new_batcher();
    let (leader, leader_queue) = new_batcher();
    let rounds = ReadIndexWorker { majority: majority_queue, leader: leader_queue, runner: RoundRunner { core, raft } };
    (ReadIndex { majority, leader }, rounds)
}

fn new_batcher() -> (ReadIndexBatcher, RoundQueue) {
    let (sender, receiver) = mpsc::channel(WAITING_MAX);
    let rounds = Arc::new(AtomicU64::new(0));
    (ReadIndexBatcher { waiters: sender, rounds: rounds.clone() }, RoundQueue { waiters: receiver, rounds })
}

impl ReadIndex {
    /// On a leader: the index to apply before a read arriving now is linearizable.
    pub(crate) async fn confirm(&self, core: &Arc<GroupState>) -> Result<ReadIndexResult, ReadError> {
        match core.shared_rounds.confirm(core, Fanout::Fastest).await {
            Some(confirmed) => Ok(confirmed),
            None => self.majority.join(core).await,
        }
    }

    /// On a follower: the index to apply to be as fresh as the leader is now.
    pub(crate) async fn request_from_leader(&self, core: &GroupState) -> Result<ReadIndexResult, ReadError> {
        self.leader.join(core).await
    }

    /// The number of requests to the leader so far.
    pub(crate) fn follower_rounds(&self) -> u64 {
        self.leader.rounds.load(Ordering::Relaxed)
    }
}

impl ReadIndexBatcher {
    async fn join(&self, core: &GroupState) -> Result<ReadIndexResult, ReadError> {
        let (result_tx, result_rx) = oneshot::channel();
        let stopped = || ReadError::Stopped { shard: core.shard_id(), why: "the replica stopped".to_owned() };
        match self.waiters.try_send(result_tx) {
            Ok(()) => result_rx.await.unwrap_or_else(|_| Err(stopped())),
            Err(mpsc::error::TrySendError::Full(_)) => {
                Err(Refused::Overloaded { limit: "reads_waiting_max", max: WAITING_MAX as u64 }.into())
            }
            Err(mpsc::error::TrySendError::Closed(_)) => Err(stopped()),
        }
    }
}

impl ReadIndexWorker {
    /// Runs until aborted.
    pub(crate) async fn run(self) {
        let ReadIndexWorker { majority, leader, runner } = self;
        tokio::join!(majority.run(|| runner.majority()), leader.run(|| runner.leader()));
    }
}

impl RoundQueue {
    async fn run<F: Future<Output = Result<u64, ReadError>>>(mut self, run_round: impl Fn() -> F) {
        let mut joined = Vec::new();
        while self.waiters.recv_many(&mut joined, WAITING_MAX).await > 0 {
            // Skip the round if all its readers were cancelled.
            joined.retain(|waiter: &Waiter| !waiter.is_closed());
            if joined.is_empty() {
                continue;
            }
            self.rounds.fetch_add(1, Ordering::Relaxed);
            metrics::read_round(joined.len());
            let since = Instant::now();
            let result = run_round().await.map(|index| ReadIndexResult { index, since });
            for waiter in joined.drain(..) {
                let _ = waiter.send(result.clone());
            }
        }
    }
}

impl RoundRunner {
    /// Confirms this leader with every voter's help, for at most an election timeout.
    async fn majority(&self) -> Result<u64, ReadError> {
        let time_limit = self.core.context.timing.election_max;
        timeout(time_limit, self.repeat_rounds()).await.unwrap_or_else(|_| {
            let why = format!("no majority confirmed this leader within {time_limit:?}");
            Err(ReadError::NoQuorum { shard: self.core.shard_id(), why })
        })
    }

    /// Starts shared rounds until one confirms this leader, or the replica stops leading. The rounds overlap, because
    /// one voter may be silent while another is about to enter the term. A heartbeat is sent first, which brings the
    /// followers into the term or reveals a later term.
    async fn repeat_rounds(&self) -> Result<u64, ReadError> {
        let core = &self.core;
        let shard = core.shard_id();
        let stopped = |why: String| ReadError::Stopped { shard, why };
        let mut changes = self.raft.metrics();
        let began = Instant::now();
        self.raft.trigger().heartbeat().await.map_err(|fatal| stopped(fatal.to_string()))?;
        let mut rounds = FuturesUnordered::new();
        let mut next_round = began;
        let mut pause = RETRY_PAUSE_MIN;
        loop {
            let term = match core.role() {
                RaftRole::Leader { term } => term,
                RaftRole::Follower { leader } => {
                    return Err(ReadError::NotLeader { shard, leader: core.leader_hint(leader) });
                }
                RaftRole::Stopped { why } => return Err(stopped(why)),
            };
            if planted!("late-ack-confirms-read")
                && core.applied().term == term
                && core.is_quorum(|voter| core.ack_times.in_term(term, voter) >= Some(began))
            {
                return Ok(core.commit_sent.load(Ordering::SeqCst));
            }
            tokio::select! {
                biased;
                Some(round) = rounds.next() => {
                    if let Some(ReadIndexResult { index, .. }) = round {
                        return Ok(index);
                    }
                }
                () = sleep_until(next_round) => {
                    rounds.push(core.shared_rounds.confirm(core, Fanout::EveryVoter));
                    next_round = Instant::now() + pause;
                    pause = (2 * pause).min(core.context.timing.heartbeat);
                }
                changed = changes.changed() => changed.map_err(|_| stopped("raft stopped".to_owned()))?,
            }
        }
    }

    async fn leader(&self) -> Result<u64, ReadError> {
        let shard = self.core.shard_id();
        let no_quorum = |why: String| ReadError::NoQuorum { shard, why };
        // A group that is waking has no leader until its election ends.
        let election_time = self.core.context.timing.election_min;
        let time_left = match self.core.store.vote_write() {
            VoteWrite::NotYet => self.core.context.timing.heartbeat,
            VoteWrite::Syncing => election_time,
            VoteWrite::Synced { at, .. } => election_time.saturating_sub(at.elapsed()),
        };
        wait_for_leader(&self.core, (0, None), time_left).await;
        let leader = match self.core.role() {
            RaftRole::Leader { .. } => return self.majority().await,
            RaftRole::Follower { leader } => leader,
            RaftRole::Stopped { why } => return Err(ReadError::Stopped { shard, why }),
        };
        let Some((leader, to)) = leader.and_then(|leader| Some((leader, self.core.node_of(leader)?))) else {
            return Err(no_quorum("this replica knows no leader".to_owned()));
        };
        let call = self.core.context.peers.call(Outgoing {
            to,
            lane: Lane::Control,
            group: self.core.group,
            from_replica: self.core.replica,
            to_replica: ReplicaId(leader),
            kind: MessageKind::ReadIndex,
            payload: encode_read_index_request(),
            // Rounds are serial, so a silent leader must not block them for longer.
            timeout: self.core.context.timing.election_min,
        });
        let response =
            call.await.map_err(|error| no_quorum(format!("the ReadIndex request to the leader failed: {error}")))?;
        decode_read_index_reply(response).map_err(|error| no_quorum(error.to_string()))
    }
}
