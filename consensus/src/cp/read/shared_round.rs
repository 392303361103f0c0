//! ReadIndex rounds that all groups of a node share: one term check to a peer confirms every group that is waiting.
//!
//! ```text
//!   reads of any group ─▶ round ─▶ the fastest peers that complete each majority ─▶ confirmed: the read index
//!                                                                                └▶ else: rounds with every voter
//! ```
//!
//! A round reports no errors. `read_index` repeats one that confirms nothing, and decides when to give up.
//! `docs/internals/raft.md` has the safety argument.
//!
//! **Invariant.** A read joins a round that starts after it arrived. It is confirmed only if its leader has applied an
//! entry of its term, and a majority of every voter set has saved no vote of a later term.

use super::read_index::{ReadIndexResult, WAITING_MAX};
use crate::{
    cp::{
        codec::term_check::{TermCheck, decode_confirmations, encode_term_checks},
        metrics,
        state::GroupState,
    },
    net::{
        handshake::majority,
        peers::{MessageKind, Outgoing, Peers},
        transport::Lane,
    },
    shared::{batching::BatchDelay, context::NodeContext},
};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use kvorum_api::{NodeId, ReplicaId};
use kvorum_storage::{journal::NODE_GROUP, planted};
use openraft::ServerState;
use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot},
    task::yield_now,
    time::{Instant, sleep},
};

/// The next round starts after the first response to the last, or after this long, so that a silent or distant peer
/// does not hold up other groups.
const OVERLAP_AFTER: Duration = Duration::from_millis(5);

/// A peer gets this multiple of its last latency to respond, and at least [`TIMEOUT_MIN`].
const TIMEOUT_FACTOR: u32 = 4;
const TIMEOUT_MIN: Duration = Duration::from_millis(20);

/// The handle through which the reads of a node join its rounds.
pub struct SharedRounds {
    waiters: mpsc::Sender<Waiter>,
}

/// Which voters a round asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fanout {
    /// The fastest voters that complete each majority, with a timeout that fits their latency.
    Fastest,
    /// All voters, with the longest timeout.
    EveryVoter,
}

struct Waiter {
    core: Arc<GroupState>,
    fanout: Fanout,
    /// Dropped if the round does not confirm the group.
    result: oneshot::Sender<ReadIndexResult>,
}

impl SharedRounds {
    /// Starts the task that runs the rounds. It ends with the node.
    pub fn start(context: &NodeContext) -> Arc<Self> {
        let (waiters, queue) = mpsc::channel(WAITING_MAX);
        let worker = Worker {
            peers: context.peers.clone(),
            latencies: Latencies {
                samples: BTreeMap::new(),
                interval: context.timing.heartbeat,
                timeout_max: context.timing.election_min / 2,
            },
            retry_timeout: context.timing.election_max,
            rounds: BTreeMap::new(),
            calls: FuturesUnordered::new(),
            last_round: 0,
            is_holding: false,
        };
        context.tasks.spawn(worker.run(queue));
        Arc::new(SharedRounds { waiters })
    }

    /// The index to apply before a read arriving now is linearizable; `None` if the round did not confirm it.
    pub(super) async fn confirm(&self, core: &Arc<GroupState>, fanout: Fanout) -> Option<ReadIndexResult> {
        let (result, confirmed) = oneshot::channel();
        self.waiters.try_send(Waiter { core: core.clone(), fanout, result }).ok()?;
        confirmed.await.ok()
    }
}

type Voter = (ReplicaId, NodeId);

/// The voters of one group, and those that have confirmed its term.
#[derive(Debug)]
struct Quorum {
    /// Two sets in joint consensus.
    voter_sets: Vec<Vec<Voter>>,
    confirmed: Vec<ReplicaId>,
}

impl Quorum {
    /// How many more of `voters` must confirm.
    fn missing(&self, voters: &[Voter]) -> usize {
        let confirmed = voters.iter().filter(|(replica, _)| self.confirmed.contains(replica)).count();
        majority(voters.len()).saturating_sub(confirmed)
    }

    fn is_reached(&self) -> bool {
        self.voter_sets.iter().all(|voters| self.missing(voters) == 0)
    }

    /// The voters to ask: those of `fanout`, and those whose latency is due to be measured.
    fn choose(&self, fanout: Fanout, latencies: &Latencies, now: Instant) -> Vec<Voter> {
        let mut chosen = Vec::new();
        for voters in &self.voter_sets {
            let mut others: Vec<_> = voters.iter().filter(|(replica, _)| !self.confirmed.contains(replica)).collect();
            others.sort_by_key(|(_, node)| (latencies.of(*node), *node));
            let wanted = if fanout == Fanout::Fastest { self.missing(voters) } else { others.len() };
            for (rank, voter) in others.into_iter().enumerate() {
                if (rank < wanted || latencies.is_due(voter.1, now)) && !chosen.contains(voter) {
                    chosen.push(*voter);
                }
            }
        }
        chosen
    }
}

/// The last latency of each peer, and when it was last asked.
struct Latencies {
    samples: BTreeMap<NodeId, (Duration, Instant)>,
    /// How often a peer that is not needed is asked anyway.
    interval: Duration,
    /// The upper limit of a call's timeout, which is above any round trip at which elections work. It is also the
    /// latency assumed for a peer that is unknown or whose last call failed.
    timeout_max: Duration,
}

impl Latencies {
    fn of(&self, node: NodeId) -> Duration {
        self.samples.get(&node).map_or(self.timeout_max, |(latency, _)| *latency)
    }

    fn is_due(&self, node: NodeId, now: Instant) -> bool {
        self.samples.get(&node).is_none_or(|(_, asked_at)| now - *asked_at >= self.interval)
    }

    /// Records that `node` is asked now, and returns its timeout.
    fn begin_call(&mut self, node: NodeId, now: Instant) -> Duration {
        let latency = self.of(node);
        self.samples.insert(node, (latency, now));
        (TIMEOUT_FACTOR * latency).max(TIMEOUT_MIN).min(self.timeout_max)
    }

    fn record(&mut self, node: NodeId, latency: Option<Duration>) {
        self.samples.entry(node).and_modify(|sample| sample.0 = latency.unwrap_or(self.timeout_max));
    }
}

/// One group in one round.
struct Leadership {
    term: u64,
    read_index: ReadIndexResult,
    quorum: Quorum,
    waiters: Vec<oneshot::Sender<ReadIndexResult>>,
}

impl Leadership {
    /// `None` unless the replica leads, and has applied an entry of its own term.
    fn of(core: &GroupState, since: Instant) -> Option<Self> {
        let leading = core.with_metrics(|metrics| {
            let membership = metrics.membership_config.membership();
            let voter = |id: &u64| Some((ReplicaId(*id), membership.get_node(id)?.node));
            let sets = membership.get_joint_config().iter().map(|voters| voters.iter().map(voter).collect());
            let voter_sets: Vec<Vec<Voter>> = sets.collect::<Option<_>>()?;
            (metrics.state == ServerState::Leader).then_some((metrics.current_term, voter_sets))
        });
        let (term, mut voter_sets) = leading.flatten()?;
        if planted!("read-ignores-old-voters") {
            voter_sets.drain(..voter_sets.len() - 1);
        }
        let state = core.store.shard.state();
        let is_current = state.applied.position?.term == term || planted!("read-before-first-commit");
        // The saved term is checked too, because the metrics may still show a leader that has voted in a later term.
        let is_usable = core.saved_term() == Some(term);
        (is_current && is_usable).then(|| Leadership {
            term,
            read_index: ReadIndexResult { index: core.commit_sent.load(Ordering::SeqCst), since },
            quorum: Quorum { voter_sets, confirmed: vec![core.replica] },
            waiters: Vec::new(),
        })
    }

    fn release_if_confirmed(&mut self) {
        if self.quorum.is_reached() {
            for waiter in self.waiters.drain(..) {
                // The read may have been cancelled.
                let _ = waiter.send(self.read_index);
            }
        }
    }
}

/// Whether a round that starts now would release its reads once `replicas` have confirmed.
pub(crate) fn is_confirmed_by(core: &GroupState, replicas: &[ReplicaId]) -> bool {
    Leadership::of(core, Instant::now()).is_some_and(|Leadership { mut quorum, .. }| {
        quorum.confirmed.extend(replicas);
        quorum.is_reached()
    })
}

struct Round {
    groups: Vec<Leadership>,
    open_calls: usize,
}

/// The end of one call of a round.
struct Response {
    round: u64,
    node: NodeId,
    /// The group's position in the round and the replica, for each check that was confirmed; `None` if the call failed.
    confirmed: Option<Vec<(usize, ReplicaId)>>,
    latency: Duration,
}

struct Worker {
    peers: Arc<Peers>,
    latencies: Latencies,
    /// The timeout of a round with every voter.
    retry_timeout: Duration,
    rounds: BTreeMap<u64, Round>,
    calls: FuturesUnordered<BoxFuture<'static, Response>>,
    last_round: u64,
    /// Whether new reads wait for the first response to the last round.
    is_holding: bool,
}

impl Worker {
    async fn run(mut self, mut queue: mpsc::Receiver<Waiter>) {
        let mut waiters = Vec::new();
        let mut batch_delay = BatchDelay::default();
        let mut overlap = pin!(sleep(OVERLAP_AFTER));
        loop {
            tokio::select! {
                // Responses first: they release reads.
                biased;
                Some(response) = self.calls.next() => self.on_response(response),
                () = &mut overlap, if self.is_holding => self.is_holding = false,
                waiter = queue.recv(), if !self.is_holding => {
                    let Some(waiter) = waiter else { return };
                    while batch_delay.should_yield(1 + queue.len()) {
                        yield_now().await;
                    }
                    waiters.push(waiter);
                    waiters.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(WAITING_MAX));
                    batch_delay.record_batch(waiters.len());
                    let now = Instant::now();
                    let mut retries: Vec<_> = waiters.extract_if(.., |it| it.fanout == Fanout::EveryVoter).collect();
                    if !retries.is_empty() {
                        self.start_round(&mut retries, Fanout::EveryVoter, now);
                    }
                    self.start_round(&mut waiters, Fanout::Fastest, now);
                    overlap.as_mut().reset(now + OVERLAP_AFTER);
                }
            }
        }
    }

    /// Starts a round for `waiters`. `now` must be taken after the last of them arrived, because it becomes the time of
    /// their proof.
    fn start_round(&mut self, waiters: &mut Vec<Waiter>, fanout: Fanout, now: Instant) {
        let mut groups = Vec::new();
        let mut readers = 0;
        let mut checks: BTreeMap<NodeId, Vec<(usize, TermCheck)>> = BTreeMap::new();
        waiters.sort_by_key(|waiter| waiter.core.group);
        let mut waiters = waiters.drain(..).peekable();
        while let Some(Waiter { core, result, .. }) = waiters.next() {
            let others = std::iter::from_fn(|| waiters.next_if(|next| Arc::ptr_eq(&next.core, &core)));
            let waiters: Vec<_> = others.map(|waiter| waiter.result).chain([result]).collect();
            let Some(leadership) = Leadership::of(&core, now) else { continue };
            let mut leadership = Leadership { waiters, ..leadership };
            core.read_rounds.fetch_add(1, Ordering::Relaxed);
            readers += leadership.waiters.len();
            for (replica, node) in leadership.quorum.choose(fanout, &self.latencies, now) {
                let check = TermCheck { group: core.group, replica, term: leadership.term };
                checks.entry(node).or_default().push((groups.len(), check));
            }
            // A sole voter is its own majority.
            leadership.release_if_confirmed();
            groups.push(leadership);
        }
        if readers > 0 {
            metrics::read_round(readers);
        }
        if !checks.is_empty() {
            self.last_round += 1;
            self.is_holding = true;
            self.rounds.insert(self.last_round, Round { groups, open_calls: checks.len() });
            for (node, checks) in checks {
                self.call(node, checks, fanout, now);
            }
        }
    }

    fn call(&mut self, node: NodeId, checks: Vec<(usize, TermCheck)>, fanout: Fanout, now: Instant) {
        let usual_timeout = self.latencies.begin_call(node, now);
        let (positions, checks): (Vec<_>, Vec<_>) = checks.into_iter().unzip();
        let message = Outgoing {
            to: node,
            lane: Lane::Control,
            group: NODE_GROUP,
            from_replica: ReplicaId(0),
            to_replica: ReplicaId(0),
            kind: MessageKind::TermCheck,
            payload: encode_term_checks(&checks),
            timeout: if fanout == Fanout::Fastest { usual_timeout } else { self.retry_timeout },
        };
        let peers = self.peers.clone();
        let round = self.last_round;
        self.calls.push(Box::pin(async move {
            let answers = peers.call(message).await.ok().and_then(|reply| decode_confirmations(reply).ok());
            let confirmed = answers.filter(|answers| answers.len() == checks.len()).map(|answers| {
                let asked = positions.into_iter().zip(checks.iter().map(|check| check.replica));
                asked.zip(answers).filter_map(|(asked, is_confirmed)| is_confirmed.then_some(asked)).collect()
            });
            Response { round, node, confirmed, latency: now.elapsed() }
        }));
    }

    fn on_response(&mut self, Response { round: number, node, confirmed, latency }: Response) {
        self.latencies.record(node, confirmed.is_some().then_some(latency));
        let round = self.rounds.get_mut(&number).expect("a round is kept until its last call ends");
        round.open_calls -= 1;
        if number == self.last_round && (confirmed.is_some() || round.open_calls == 0) {
            self.is_holding = false;
        }
        for (position, replica) in confirmed.into_iter().flatten() {
            let leadership = &mut round.groups[position];
            leadership.quorum.confirmed.push(replica);
            leadership.release_if_confirmed();
        }
        if round.open_calls == 0 {
            self.rounds.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(250);

    /// Replica N is on node N, and replica 1 leads.
    fn quorum(voter_sets: &[&[u64]]) -> Quorum {
        let set = |ids: &&[u64]| ids.iter().map(|id| (ReplicaId(*id), NodeId(*id))).collect();
        Quorum { voter_sets: voter_sets.iter().map(set).collect(), confirmed: vec![ReplicaId(1)] }
    }

    fn is_reached(voter_sets: &[&[u64]], confirmed: &[u64]) -> bool {
        let mut quorum = quorum(voter_sets);
        quorum.confirmed.extend(confirmed.iter().copied().map(ReplicaId));
        quorum.is_reached()
    }

    #[test]
    fn joint_consensus_needs_a_majority_of_both_voter_sets() {
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 2, 4]];
        assert!(!is_reached(joint, &[3]) && !is_reached(joint, &[4]));
        assert!(is_reached(joint, &[2]) && is_reached(joint, &[3, 4]));
    }

    #[test]
    fn only_voters_count() {
        assert!(!is_reached(&[&[2, 3, 4]], &[2]), "the leader was removed");
        assert!(!is_reached(&[&[1, 2, 3]], &[4]), "a learner");
        assert!(is_reached(&[&[1]], &[]));
    }

    #[test]
    fn fastest_peers_are_asked_and_the_others_once_an_interval() {
        let quorum = quorum(&[&[1, 2, 3, 4, 5]]);
        let now = Instant::now();
        let mut latencies = Latencies { samples: BTreeMap::new(), interval: INTERVAL, timeout_max: 2 * INTERVAL };
        let asked = |latencies: &Latencies, at| -> Vec<u64> {
            quorum.choose(Fanout::Fastest, latencies, at).into_iter().map(|(_, node)| node.0).collect()
        };
        assert_eq!(asked(&latencies, now), [2, 3, 4, 5]);
        for (node, latency_ms) in [(2, None), (3, Some(300)), (4, Some(9)), (5, Some(1))] {
            latencies.begin_call(NodeId(node), now);
            latencies.record(NodeId(node), latency_ms.map(Duration::from_millis));
        }
        assert_eq!(asked(&latencies, now), [5, 4]);
        assert_eq!(asked(&latencies, now + INTERVAL), [5, 4, 3, 2]);
        let timeouts = [5, 4, 3, 2].map(|node| latencies.begin_call(NodeId(node), now));
        assert_eq!(timeouts, [TIMEOUT_MIN, Duration::from_millis(36), 2 * INTERVAL, 2 * INTERVAL]);
    }
}
