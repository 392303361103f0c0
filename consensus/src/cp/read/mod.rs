//! Read paths of a CP replica, one per consistency level.
//!
//! ```text
//!   linearizable   leader: lease, else ReadIndex ─▶ applied ─▶ look up ─▶ lease still valid?
//!   session        applied up to the session's position ─▶ look up
//!   bounded        recent proof, else ReadIndex ─▶ applied ─▶ look up ─▶ still within the bound?
//!   local          look up
//! ```
//!
//! A proof is a time on this replica's monotonic clock such that the result includes every write acknowledged before
//! it. The proof is taken before the lookup and converted to a staleness afterwards, so a process pause counts as
//! staleness and fails a bound that it exceeds.
//!
//! Only the log expires a row. A linearizable read that finds one which is due by the leader's clock has that time
//! logged, and looks again. A scan or a barrier cannot know its rows, so it does that if any row is due.
//!
//! **Invariant.** A level that this replica cannot prove is refused, never weakened. Staleness is never
//! underestimated.

pub(crate) mod lease;
pub(crate) mod read_index;
pub(crate) mod shared_round;
pub(crate) mod staleness;

use super::{
    codec::read_index::{decode_read_index_request, encode_read_index_reply},
    fence::check_readable,
    lock_wait::{TimeLimit, wait_for_intents},
    state::{GroupState, RaftRole},
    write::path::WritePath,
};
use crate::{
    cp::error::RpcError,
    replicator::{RequestContext, scan::to_read_error},
};
use bytes::Bytes;
use kvorum_api::{Mode, PlacementRange, ReadError, ReadLevel, Refused, Stamp, WriteError, error::LeaderHint};
use kvorum_storage::{command::Command, planted, txn::Footprint};
use read_index::{ReadIndex, ReadIndexResult};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

/// How long a replica waits to catch up with a session before redirecting the read.
const SESSION_WAIT_MAX: Duration = Duration::from_secs(1);

/// Attempts per read, in case the proof expires during the lookup.
const ATTEMPTS_MAX: u32 = 2;

/// The freshness proof taken before a lookup.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Proof {
    /// The result includes every write acknowledged before this time; `None` = unknown.
    since: Option<Instant>,
    recheck: Recheck,
}

/// What to check again after the lookup.
#[derive(Clone, Copy, Debug)]
enum Recheck {
    NotNeeded,
    /// The lease of this term is still valid.
    Lease {
        term: u64,
    },
    /// The proof is no older than this.
    Within(Duration),
}

/// Proves the consistency level of reads.
pub(crate) struct ReadPath {
    pub(crate) core: Arc<GroupState>,
    pub(crate) read_index: ReadIndex,
    /// Logs the time for a read that meets a due row.
    pub(crate) writes: Arc<WritePath>,
}

impl ReadPath {
    /// Proves the level, runs the lookup and checks that the proof still holds. Returns the result and its staleness
    /// bound (`None` = unknown).
    pub(crate) async fn read<T, F: Future<Output = Result<T, ReadError>> + Send>(
        &self,
        level: ReadLevel,
        context: &RequestContext,
        look_up: impl Fn() -> F,
    ) -> Result<(T, Option<Duration>), ReadError> {
        let _ = self.core.context.hlc.observe(context.stamp);
        if let Some((epoch, why)) = self.core.refuse_stale_epoch(context) {
            return Err(ReadError::StaleEpoch { shard: self.core.shard_id(), epoch, why });
        }
        let deadline = Instant::now() + context.timeout;
        for attempt in 0..ATTEMPTS_MAX {
            let proof = self.prove(level, context, deadline, attempt).await?;
            let installs = self.begin_read()?;
            let found = look_up().await?;
            self.check_no_install_since(installs)?;
            // The fence is checked after the proof, because waiting for the proof may have applied an entry that closes
            // or reopens the shard.
            check_readable(&self.core.store.shard)?;
            if self.still_holds(&proof) {
                return Ok((found, proof.since.map(|instant| instant.elapsed())));
            }
        }
        match level {
            ReadLevel::Bounded(bound) => Err(self.too_stale(bound, "proof and lookup took longer".to_owned())),
            _ => Err(ReadError::NoQuorum {
                shard: self.core.shard_id(),
                why: "the lease expired during the read".to_owned(),
            }),
        }
    }

    /// Like [`ReadPath::read`] without a lookup, except that a follower can also prove `Linearizable`, by ReadIndex.
    pub(crate) async fn barrier(
        &self,
        level: ReadLevel,
        context: &RequestContext,
    ) -> Result<Option<Duration>, ReadError> {
        let staleness = self.prove_barrier(level, context).await?;
        // The proof may have applied a seal, after which the writes are in other shards.
        self.core.store.shard.check_unsealed().map_err(|error| to_read_error(self.core.shard_id(), error))?;
        Ok(staleness)
    }

    async fn prove_barrier(&self, level: ReadLevel, context: &RequestContext) -> Result<Option<Duration>, ReadError> {
        let keys = || context.keys.as_deref().cloned().unwrap_or_else(|| Footprint::of_scan(PlacementRange::all()));
        let time = TimeLimit::starting_now(context.timeout);
        if level != ReadLevel::Linearizable || !matches!(self.core.role(), RaftRole::Follower { .. }) {
            let pass = || async {
                self.expire_any_due(level, time.deadline()).await?;
                self.pass_intents(level, keys, time).await
            };
            let (is_current, staleness) = self.read(level, context, pass).await?;
            return Ok(staleness.filter(|_| is_current));
        }
        let shard = self.core.shard_id();
        if let Some((epoch, why)) = self.core.refuse_stale_epoch(context) {
            return Err(ReadError::StaleEpoch { shard, epoch, why });
        }
        let caught_up = async {
            let ReadIndexResult { index, since } = self.read_index.request_from_leader(&self.core).await?;
            self.wait_for_applied(index).await?;
            let installs = self.begin_read()?;
            self.pass_intents(level, keys, time).await?;
            self.check_no_install_since(installs)?;
            check_readable(&self.core.store.shard)?;
            Ok(Some(since.elapsed()))
        };
        let timeout_error = ReadError::DeadlineExceeded { shard, deadline: context.timeout };
        timeout_at(Instant::now() + context.timeout, caught_up).await.unwrap_or(Err(timeout_error))
    }

    /// Waits for the intents on what a read covers, because their transactions may be acknowledged already. A local
    /// read does not wait; the result is then false, and its staleness unknown.
    pub(crate) async fn pass_intents(
        &self,
        level: ReadLevel,
        footprint: impl FnOnce() -> Footprint,
        time: TimeLimit,
    ) -> Result<bool, ReadError> {
        let shard = &self.core.store.shard;
        match level {
            _ if !shard.has_locks() => Ok(true),
            ReadLevel::Local => Ok(shard.blockers(&footprint(), None).is_empty()),
            _ => Box::pin(wait_for_intents(&self.core, footprint(), time)).await.map(|()| true),
        }
    }

    async fn prove(
        &self,
        level: ReadLevel,
        context: &RequestContext,
        deadline: Instant,
        attempt: u32,
    ) -> Result<Proof, ReadError> {
        match level {
            ReadLevel::Local => {
                self.reject_if_uninitialized()?;
                Ok(self.local_proof())
            }
            ReadLevel::Session => {
                self.prove_session(context, deadline).await?;
                self.reject_if_uninitialized()?;
                Ok(self.local_proof())
            }
            ReadLevel::Bounded(bound) => {
                let since = self.prove_bounded(bound, deadline, attempt).await?;
                Ok(Proof { since: Some(since), recheck: Recheck::Within(bound) })
            }
            ReadLevel::Linearizable => {
                let proven = timeout_at(deadline, self.prove_linearizable(attempt)).await;
                let shard = self.core.shard_id();
                let deadline = context.timeout;
                proven.unwrap_or(Err(ReadError::DeadlineExceeded { shard, deadline }))
            }
            ReadLevel::One | ReadLevel::Quorum | ReadLevel::All => {
                Err(Refused::LevelNotOffered { level, mode: Mode::Cp, offered: Mode::Cp.levels() }.into())
            }
        }
    }

    /// Refuses reads on a new replica that has not applied the initial settings, because it would report existing keys
    /// as missing.
    fn reject_if_uninitialized(&self) -> Result<(), ReadError> {
        match self.core.store.shard.state().settings {
            Some(_) => Ok(()),
            None => Err(ReadError::NotLeader { shard: self.core.shard_id(), leader: self.leader_hint() }),
        }
    }

    fn local_proof(&self) -> Proof {
        Proof { since: self.core.fresh_as_of(), recheck: Recheck::NotNeeded }
    }

    fn begin_read(&self) -> Result<u64, ReadError> {
        self.core.store.shard.begin_read().map_err(|error| to_read_error(self.core.shard_id(), error))
    }

    /// Fails if a snapshot was installed since the read began. A rebuild may install a snapshot from before an intent,
    /// which ends the read's wait for that intent although its transaction is not resolved.
    fn check_no_install_since(&self, installs: u64) -> Result<(), ReadError> {
        if self.core.store.shard.install_count() == installs {
            Ok(())
        } else {
            Err(ReadError::Installing { shard: self.core.shard_id() })
        }
    }

    fn still_holds(&self, proof: &Proof) -> bool {
        match proof.recheck {
            Recheck::NotNeeded => true,
            Recheck::Lease { term } => self.core.lease.is_valid(&self.core, term),
            Recheck::Within(bound) => proof.since.is_some_and(|instant| instant.elapsed() <= bound),
        }
    }

    /// Waits until this replica has applied the session's position. Within an incarnation an index identifies one
    /// committed entry, so the term is not compared.
    async fn prove_session(&self, context: &RequestContext, deadline: Instant) -> Result<(), ReadError> {
        let Some(token) = &context.session else { return Ok(()) };
        let config = &self.core.config;
        let malformed = |problem: String| Err(Refused::Malformed { field: "session_token", problem }.into());
        if token.keyspace != config.keyspace {
            return malformed(format!(
                "the token is for keyspace {}, but this is keyspace {}: begin a new session",
                token.keyspace, config.keyspace
            ));
        }
        let floor = token.floor();
        if floor > Stamp::default() && floor > self.core.store.shard.state().last_version.stamp {
            Box::pin(self.catch_up_for_session(deadline)).await?;
        }
        let Some(seen) = token.shards.get(&config.shard) else { return Ok(()) };
        if seen.incarnation != config.incarnation {
            return malformed(format!(
                "the token is from incarnation {} of shard {}, but this is incarnation {}, which was recovered from a \
                 minority of replicas: begin a new session",
                seen.incarnation, config.shard, config.incarnation
            ));
        }
        if planted!("session-not-awaited") {
            return Ok(());
        }
        let wait_limit = deadline.min(Instant::now() + SESSION_WAIT_MAX);
        match timeout_at(wait_limit, self.wait_for_catch_up(seen.position.index)).await {
            Ok(applied) => applied,
            Err(_) => Err(ReadError::SessionNotMet {
                shard: config.shard,
                at: self.core.applied(),
                wanted: seen.position,
                leader: self.leader_hint(),
            }),
        }
    }

    /// Waits until every write that was acknowledged before the call is applied here. A session needs this if its token
    /// may lack its position in this shard.
    async fn catch_up_for_session(&self, deadline: Instant) -> Result<(), ReadError> {
        let wait_limit = deadline.min(Instant::now() + SESSION_WAIT_MAX);
        match self.prove_bounded(Duration::ZERO, wait_limit, 1).await {
            Ok(_) => Ok(()),
            Err(ReadError::TooStale { shard, leader, .. }) => Err(ReadError::NotLeader { shard, leader }),
            Err(error) => Err(error),
        }
    }

    /// Waits until `index` is applied. A lagging follower may be a lazy follower, so it sends a ReadIndex request to
    /// make the leader send its entries at once.
    async fn wait_for_catch_up(&self, index: u64) -> Result<(), ReadError> {
        let request_catch_up = async {
            if matches!(self.core.role(), RaftRole::Follower { .. })
                && self.core.lazy_followers.should_request_catch_up()
            {
                let _ = self.read_index.request_from_leader(&self.core).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            // Send no request if the index is already applied.
            biased;
            applied = self.wait_for_applied(index) => applied,
            never = request_catch_up => never,
        }
    }

    /// Proves freshness within `bound`, from a recent proof or from a round that starts after the request arrived. A
    /// retry always uses a new round.
    async fn prove_bounded(&self, bound: Duration, deadline: Instant, attempt: u32) -> Result<Instant, ReadError> {
        let recent_proof = self.core.fresh_as_of().filter(|instant| attempt == 0 && instant.elapsed() <= bound);
        if let Some(instant) = recent_proof {
            return Ok(instant);
        }
        let is_leader = matches!(self.core.role(), RaftRole::Leader { .. });
        if !is_leader && self.core.context.health.has_slow_disk() {
            // The read is refused at once, because waiting for this replica to apply would leave the caller no time to
            // try another replica.
            return Err(self.too_stale(bound, "this node's disk is slow".to_owned()));
        }
        let fresh = async {
            if is_leader {
                let proof = self.prove_linearizable(attempt).await?;
                return Ok(proof.since);
            }
            let ReadIndexResult { index, since } = self.read_index.request_from_leader(&self.core).await?;
            self.wait_for_applied(index).await?;
            Ok(Some(since))
        };
        match timeout_at(deadline, fresh).await {
            Ok(Ok(Some(since))) => Ok(since),
            Ok(Ok(None)) => Err(self.too_stale(bound, "the leader could not bound its staleness".to_owned())),
            Ok(Err(error)) => Err(match error {
                ReadError::NotLeader { .. }
                | ReadError::NoQuorum { .. }
                | ReadError::DeadlineExceeded { .. }
                | ReadError::ClockSuspect { .. } => self.too_stale(bound, error.to_string()),
                other => other,
            }),
            Err(_) => {
                Err(self.too_stale(bound, "the ReadIndex request did not complete within the deadline".to_owned()))
            }
        }
    }

    /// Ensures that every write acknowledged before the call is applied here. A retry does not use the lease.
    async fn prove_linearizable(&self, attempt: u32) -> Result<Proof, ReadError> {
        self.reject_if_degraded()?;
        let shard = self.core.shard_id();
        let term = match self.core.role() {
            RaftRole::Leader { term } => term,
            RaftRole::Follower { leader } => {
                return Err(ReadError::NotLeader { shard, leader: self.core.leader_hint(leader) });
            }
            RaftRole::Stopped { why } => return Err(ReadError::Stopped { shard, why }),
        };
        let now = Instant::now();
        let proof = if planted!("reads-unconfirmed") {
            Proof { since: Some(now), recheck: Recheck::NotNeeded }
        } else if attempt == 0 && self.core.lease.is_valid(&self.core, term) {
            // A leader has applied everything it acknowledged. Also wait for the rest of what is committed: a
            // follower that was told of a seal may already run the children.
            let commit_sent = self.core.commit_sent.load(Ordering::SeqCst);
            self.wait_for_applied(self.core.committed_index().max(commit_sent)).await?;
            Proof { since: Some(now), recheck: Recheck::Lease { term } }
        } else {
            let ReadIndexResult { index, since } = self.read_index.confirm(&self.core).await?;
            self.wait_for_applied(index).await?;
            Proof { since: Some(since), recheck: Recheck::NotNeeded }
        };
        Ok(proof)
    }

    fn reject_if_degraded(&self) -> Result<(), ReadError> {
        if self.core.context.health.is_clear() {
            return Ok(());
        }
        let causes = self.core.context.health.causes();
        if let Some(why) = causes.poisoned {
            return Err(ReadError::Stopped { shard: self.core.shard_id(), why });
        }
        if let Some(why) = self.core.time_doubt() {
            return Err(ReadError::ClockSuspect { why });
        }
        if causes.draining {
            return Err(Refused::Draining.into());
        }
        Ok(())
    }

    async fn wait_for_applied(&self, index: u64) -> Result<(), ReadError> {
        let mut applied = self.core.store.shard.watch_applied();
        let reached = applied.wait_for(|applied| applied.is_some_and(|applied| applied.index >= index)).await;
        let closed = |_| ReadError::Stopped { shard: self.core.shard_id(), why: "the shard was closed".to_owned() };
        reached.map(|_| ()).map_err(closed)
    }

    /// The time that a read must have logged before it answers, if it found a row that expires at `expires_ms`.
    pub(crate) fn time_to_log(&self, level: ReadLevel, expires_ms: Option<u64>) -> Option<u64> {
        let expires_ms = expires_ms.filter(|_| level == ReadLevel::Linearizable)?;
        let now_ms = self.core.context.hlc.physical_ms();
        if expires_ms <= now_ms { Some(now_ms) } else { None }
    }

    /// The earliest time at which a row of the shard may expire.
    pub(crate) fn first_expiry_ms(&self) -> Option<u64> {
        let state = self.core.store.shard.state();
        // The child of a split does not know its next expiry until it has rebuilt the index.
        if state.is_rebuilding() { Some(0) } else { state.next_expiry_ms }
    }

    /// Logs the time if any row of the shard may be due.
    async fn expire_any_due(&self, level: ReadLevel, deadline: Instant) -> Result<(), ReadError> {
        match self.time_to_log(level, self.first_expiry_ms()) {
            Some(time_ms) => Box::pin(self.log_time(time_ms, deadline)).await,
            None => Ok(()),
        }
    }

    /// Raises the logged time to at least `time_ms`. Concurrent reads share one entry.
    pub(crate) async fn log_time(&self, time_ms: u64, deadline: Instant) -> Result<(), ReadError> {
        let shard = self.core.shard_id();
        let time_left = || deadline.saturating_duration_since(Instant::now());
        let timed_out = ReadError::DeadlineExceeded { shard, deadline: time_left() };
        let _guard = timeout_at(deadline, self.writes.expiring.lock()).await.map_err(|_| timed_out)?;
        if self.core.store.shard.state().logged_time_ms >= time_ms {
            return Ok(());
        }
        let up_to_ms = self.core.context.hlc.physical_ms();
        match self.writes.propose(Command::Maintain { up_to_ms }, time_left(), Bytes::new()).await {
            Ok(_) => Ok(()),
            Err(WriteError::NotLeader { leader, .. }) => Err(ReadError::NotLeader { shard, leader }),
            Err(WriteError::ClockSuspect { why, .. }) => Err(ReadError::ClockSuspect { why }),
            Err(error) => {
                Err(ReadError::NoQuorum { shard, why: format!("could not advance the logged time: {error}") })
            }
        }
    }

    /// Handles a follower's ReadIndex request: confirms leadership, then returns the applied index.
    pub(crate) async fn handle_read_index(&self, from: u64, payload: Bytes) -> Result<Bytes, RpcError> {
        decode_read_index_request(payload).map_err(RpcError::Decode)?;
        self.core.lazy_followers.on_catch_up_request(from);
        let deadline = Instant::now() + self.core.context.timing.election_min;
        let proven = timeout_at(deadline, self.prove_linearizable(0)).await;
        let proof = proven.map_err(|_| RpcError::NoMajority)??;
        self.expire_any_due(ReadLevel::Linearizable, deadline).await?;
        let index = self.core.applied().index;
        // The lease may have expired during a pause. The follower retries.
        if self.still_holds(&proof) { Ok(encode_read_index_reply(index)) } else { Err(RpcError::LeaseExpired) }
    }

    fn too_stale(&self, bound: Duration, why: String) -> ReadError {
        ReadError::TooStale { shard: self.core.shard_id(), bound, why, leader: self.leader_hint() }
    }

    fn leader_hint(&self) -> Option<LeaderHint> {
        match self.core.role() {
            RaftRole::Leader { .. } => self.core.leader_hint(Some(self.core.replica.0)),
            RaftRole::Follower { leader } => self.core.leader_hint(leader),
            RaftRole::Stopped { .. } => None,
        }
    }
}
