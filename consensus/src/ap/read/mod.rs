//! Single-key reads on an AP shard: local reads, and quorum reads with read repair.
//!
//! - `one`: the local entry.
//! - `session`: the local entry if the local version vector covers the session; otherwise peers are queried until
//!   together they do.
//! - `quorum`, `all`, `bounded`: queries the peers, picks the newest entry and repairs stale responders before
//!   returning.
//! - `local_quorum`: as `quorum`, among the replicas of this zone. No other replica is asked or repaired.
//!
//! The request carries the local digest, so a peer with the same entry does not send the value.
//!
//! During a membership change a response counts only in its own epoch, and the new set is required too once any
//! responder is in the joint state ([`JointQuorum`]). If a peer reports a newer epoch, the read is retried with that
//! map. The same holds for the coordinator's own entry and for each copy that read repair stores: one that reaches a
//! leaving replica after its hand-over is lost with it.
//!
//! **Invariant.** A `quorum` or `all` result is held by that many replicas when it is returned, so a later read at that
//! level sees it or a newer entry. A level that cannot be met fails; it is never weakened.

pub(crate) mod barrier;
pub(crate) mod multi_get;
pub(crate) mod replicated_dots;
mod resolver;
pub(crate) mod scan;

use super::{
    codec::{ReadRequest, ReadResponse, ReplicateResponse, ReplyHeader},
    error::ApError,
    membership::joint_quorum::JointQuorum,
    replica_core::{Peer, ReplicaCore},
};
use crate::{
    net::{handshake::majority, message::MessageKind, transport::Lane},
    replicator::{ReadResult, RequestContext, scan::to_read_error},
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use kvorum_api::{
    Mode, ReadError, ReadLevel, Receipt, Refused, ReplicaId, SessionToken, Version, VersionVector, WriteAck,
};
use kvorum_storage::{
    Entry, StorageError,
    ap_shard::{ApRecord, ApWrite},
    planted,
};
use replicated_dots::session_vector;
use resolver::ReadResolver;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// What a caller can do when too few replicas answer.
const WEAKER_READ: &str = "`--level one` reads a single replica, which may lack acknowledged writes";

/// After this long, a read that waits for a repair also tries the replicas that responded later.
const SLOW_REPAIR_AFTER: Duration = Duration::from_millis(250);

/// How many replicas must respond and hold the result.
#[derive(Clone, Copy, Debug)]
enum ReadRequirement {
    /// Maps the replica count to the number required, including the coordinator.
    Replicas(fn(usize) -> usize),
    /// As many as it takes to cover the session's writes.
    Coverage,
}

/// Why an attempt to read a key or a page failed.
struct AttemptError {
    error: ReadError,
    /// A retry may succeed once the map of this epoch has arrived.
    newer_epoch: Option<u64>,
}

impl From<ReadError> for AttemptError {
    fn from(error: ReadError) -> Self {
        AttemptError { error, newer_epoch: None }
    }
}

impl AttemptError {
    /// Waits until a retry may succeed, or returns the error.
    async fn wait_for_retry(self, core: &ReplicaCore, deadline: Instant) -> Result<(), ReadError> {
        match self.newer_epoch {
            Some(epoch) if core.wait_for_epoch(epoch, deadline.saturating_duration_since(Instant::now())).await => {
                Ok(())
            }
            Some(_) | None => Err(self.error),
        }
    }
}

/// The responses of one attempt.
struct ResponseState {
    quorum: JointQuorum,
    /// Whether any responder is in the joint state.
    is_joint: bool,
    /// The newest epoch that any responder reported.
    newest_epoch: u64,
    /// Why other replicas did not respond or did not count.
    failures: Vec<String>,
}

impl ResponseState {
    /// Adds a response if it is from this epoch. For a session read, any epoch counts.
    fn count(
        &mut self,
        resolver: &mut ReadResolver,
        from: ReplicaId,
        response: ReadResponse,
        requirement: ReadRequirement,
    ) {
        if matches!(requirement, ReadRequirement::Coverage) || self.admit(from, response.header) {
            resolver.add_response(from, response);
        }
    }

    /// Notes a replica's header, and returns whether the replica counts.
    fn admit(&mut self, from: ReplicaId, header: ReplyHeader) -> bool {
        self.newest_epoch = self.newest_epoch.max(header.epoch);
        if header.epoch != self.quorum.epoch && !planted!("epochs-mixed") {
            self.failures.push(format!("replica {from} {}", header.why_not_counted()));
            return false;
        }
        self.is_joint |= header.is_joint;
        true
    }

    fn newer_epoch(&self) -> Option<u64> {
        if self.newest_epoch > self.quorum.epoch { Some(self.newest_epoch) } else { None }
    }
}

/// Coordinates the client reads that arrive at one replica. Multi-gets, scans and barriers build on it.
#[derive(Clone)]
pub(crate) struct ReadCoordinator {
    core: Arc<ReplicaCore>,
    /// Whether only the replicas in this replica's zone count.
    is_zonal: bool,
}

impl ReadCoordinator {
    pub(super) fn new(core: Arc<ReplicaCore>) -> Self {
        ReadCoordinator { core, is_zonal: false }
    }

    /// The coordinator of reads at `local_quorum`.
    pub(super) fn zonal(core: Arc<ReplicaCore>) -> Self {
        ReadCoordinator { core, is_zonal: true }
    }

    /// The replicas that count.
    fn quorum(&self) -> JointQuorum {
        let quorum = JointQuorum::of(&self.core.config(), self.core.id);
        if self.is_zonal { quorum.for_ack(WriteAck::LocalQuorum).into_owned() } else { quorum }
    }

    /// The other replicas that count.
    fn peers(&self) -> Vec<Peer> {
        let mut peers = self.core.others();
        if self.is_zonal {
            let config = self.core.config();
            peers.retain(|(replica, _)| config.ap.zones.get(replica) == config.ap.zones.get(&self.core.id));
        }
        peers
    }

    pub(super) async fn read(
        &self,
        key: Bytes,
        level: ReadLevel,
        context: RequestContext,
    ) -> Result<ReadResult, ReadError> {
        self.core.node.health.wait_for_clock_check(context.timeout).await;
        self.check_may_read(level, &context)?;
        let deadline = Instant::now() + context.timeout;
        let requirement = match level {
            ReadLevel::One => return self.read_local(key, level).await,
            ReadLevel::Session => {
                let seen = self.session_writes(context.session.as_ref())?;
                if self.core.shard.vector().covers(&seen) || planted!("token-ignored") {
                    return self.read_local(key, level).await;
                }
                return self.read_from_replicas(key, level, ReadRequirement::Coverage, &seen, deadline).await;
            }
            ReadLevel::Quorum => ReadRequirement::Replicas(majority),
            // The newest entry among all replicas is no older than the start of the read.
            ReadLevel::All | ReadLevel::Bounded(_) => ReadRequirement::Replicas(|replicas| replicas),
            ReadLevel::Linearizable | ReadLevel::Local => return Err(unsupported_level(level)),
        };
        self.read_from_replicas(key, level, requirement, &VersionVector::new(), deadline).await
    }

    pub(super) fn check_may_read(&self, level: ReadLevel, context: &RequestContext) -> Result<(), ReadError> {
        let shard = self.core.shard_id();
        if let Some(why) = self.core.stop_reason() {
            return Err(ReadError::Stopped { shard, why: why.to_owned() });
        }
        if !self.core.is_ready() {
            let why = "its replica on this node is still bootstrapping: ask another node".to_owned();
            return Err(ReadError::Stopped { shard, why });
        }
        // The move may have finished without this node knowing. The replica would then receive no more writes, and its
        // reads would be stale.
        let is_moved = if level == ReadLevel::One {
            self.core.has_left()
        } else {
            level != ReadLevel::Session && self.core.has_outdated_map()
        };
        if is_moved || self.core.is_departed() {
            let why = "its replica on this node is being moved: ask another node".to_owned();
            return Err(ReadError::Stopped { shard, why });
        }
        if !self.core.is_quorum_eligible() && !matches!(level, ReadLevel::One | ReadLevel::Session) {
            let why =
                "its replica on this node is being repaired after an unclean restart: ask another node".to_owned();
            return Err(ReadError::Stopped { shard, why });
        }
        let epoch = self.core.config().settings.epoch;
        match context.epoch.filter(|known| *known < epoch) {
            Some(known) => Err(ReadError::StaleEpoch { shard, epoch, why: format!("the request has epoch {known}") }),
            None => Ok(()),
        }
    }

    /// Refuses a read if this node's clock cannot be trusted to decide what has expired. Reads of a range, and of an
    /// entry with a time to live, need this check.
    pub(super) fn check_clock(&self) -> Result<(), ReadError> {
        match self.core.node.health.clock_refusal() {
            Some(why) => Err(ReadError::ClockSuspect { why }),
            None => Ok(()),
        }
    }

    /// The checks before a scan, a barrier or a subscription.
    pub(super) async fn check_may_read_range(
        &self,
        level: ReadLevel,
        context: &RequestContext,
    ) -> Result<(), ReadError> {
        self.core.node.health.wait_for_clock_check(context.timeout).await;
        self.check_may_read(level, context)?;
        self.check_clock()
    }

    /// The writes of this shard that the session has seen.
    fn session_writes(&self, session: Option<&SessionToken>) -> Result<VersionVector, ReadError> {
        let shard = self.core.shard_id();
        let incarnation = self.core.config().incarnation;
        match session.and_then(|token| token.vectors.get(&shard)) {
            None => Ok(VersionVector::new()),
            Some(seen) if seen.incarnation == incarnation => Ok(seen.writes.clone()),
            Some(seen) => {
                let why = format!(
                    "the session saw incarnation {} of it, and this is {incarnation}: begin a new session",
                    seen.incarnation
                );
                Err(ReadError::SessionNotCovered { shard, why })
            }
        }
    }

    async fn read_local(&self, key: Bytes, level: ReadLevel) -> Result<ReadResult, ReadError> {
        let entry = self.core.get_entry(key).await.map_err(|error| self.read_error(error))?;
        // The vector is read after the entry, so that it covers the entry and possibly more.
        let seen = session_vector(&self.core, &self.core.shard.seen(), entry.as_ref());
        self.result(entry, level, seen)
    }

    fn result(&self, entry: Option<Entry>, level: ReadLevel, seen: VersionVector) -> Result<ReadResult, ReadError> {
        if entry.as_ref().is_some_and(|entry| entry.expires_ms.is_some()) {
            self.check_clock()?;
        }
        let version = entry.as_ref().map(|entry| entry.version);
        let now_ms = self.core.node.hlc.physical_ms();
        let entry = entry.filter(|entry| entry.value.is_some() && !entry.is_expired_at(now_ms));
        Ok(ReadResult { receipt: self.receipt(level, version.filter(|_| entry.is_some()), seen), entry })
    }

    fn receipt(&self, level: ReadLevel, version: Option<Version>, seen: VersionVector) -> Receipt {
        Receipt { level: Some(level), ..self.core.receipt(version, seen) }
    }

    /// Sends `request` to every peer, and yields the decoded responses as they arrive.
    fn broadcast<'a, T>(
        &'a self,
        kind: MessageKind,
        request: Bytes,
        deadline: Instant,
        decode: impl Fn(Bytes) -> Result<T, StorageError> + Copy + Send + 'a,
    ) -> FuturesUnordered<BoxFuture<'a, (ReplicaId, Result<T, ApError>)>> {
        let rpc_timeout = deadline.saturating_duration_since(Instant::now());
        let calls = self.peers().into_iter().map(|peer| {
            let response = self.core.send(kind, Lane::Data, peer, request.clone(), rpc_timeout);
            async move { (peer.0, response.await.map_err(ApError::from).and_then(|bytes| Ok(decode(bytes)?))) }.boxed()
        });
        calls.collect()
    }

    pub(super) fn read_error(&self, error: StorageError) -> ReadError {
        to_read_error(self.core.shard_id(), error)
    }

    async fn read_from_replicas(
        &self,
        key: Bytes,
        level: ReadLevel,
        requirement: ReadRequirement,
        seen: &VersionVector,
        deadline: Instant,
    ) -> Result<ReadResult, ReadError> {
        loop {
            match self.read_once(&key, level, requirement, seen, deadline).await {
                Ok(result) => return Ok(result),
                Err(failed) => failed.wait_for_retry(&self.core, deadline).await?,
            }
        }
    }

    async fn read_once(
        &self,
        key: &Bytes,
        level: ReadLevel,
        requirement: ReadRequirement,
        seen: &VersionVector,
        deadline: Instant,
    ) -> Result<ReadResult, AttemptError> {
        let began = Instant::now();
        let quorum = self.quorum();
        let mut state = ResponseState { is_joint: false, newest_epoch: quorum.epoch, quorum, failures: Vec::new() };
        let covers = self.core.shard.vector();
        let entry = self.core.get_entry(key.clone()).await.map_err(|error| self.read_error(error))?;
        let shows = session_vector(&self.core, &self.core.shard.seen(), entry.as_ref());
        let mut resolver = ReadResolver::from_local(entry, VersionVector::clone(&covers), shows);
        if matches!(requirement, ReadRequirement::Replicas(_)) && !state.admit(self.core.id, self.core.local_header()) {
            return Err(self.quorum_error(level, &resolver, &state));
        }
        let known_digest = resolver.entry.as_ref().map(Entry::digest);
        let request = ReadRequest { epoch: state.quorum.epoch, known_digest, key: key.clone() }.encode();
        let mut responses = self.broadcast(MessageKind::Read, request, deadline, ReadResponse::decode);
        loop {
            let mut arrived = None;
            match requirement {
                ReadRequirement::Coverage if resolver.covers.covers(seen) => break,
                ReadRequirement::Replicas(needed)
                    if state.quorum.is_quorum(&resolver.responders(self.core.id), needed, state.is_joint) =>
                {
                    // If the read repair fails, stalls or reveals a joint state, more responses are needed. So a slow
                    // repair is interrupted when another response arrives.
                    let another = async {
                        sleep(SLOW_REPAIR_AFTER).await;
                        responses.next().await
                    };
                    let is_held = tokio::select! {
                        biased;
                        is_held = self.read_repair(key, &mut resolver, &mut state, needed, deadline) => is_held,
                        Some(response) = another => {
                            arrived = Some(response);
                            false
                        }
                    };
                    if is_held {
                        break;
                    }
                }
                ReadRequirement::Coverage | ReadRequirement::Replicas(_) => {}
            }
            let next = if arrived.is_some() { Ok(arrived) } else { timeout_at(deadline, responses.next()).await };
            match next {
                Ok(Some((replica, Ok(response)))) => state.count(&mut resolver, replica, response, requirement),
                Ok(Some((_, Err(error)))) => state.failures.push(error.to_string()),
                Ok(None) | Err(_) => return Err(self.quorum_error(level, &resolver, &state)),
            }
        }
        drop(responses);
        let result = self.result(resolver.entry, level, resolver.shows)?;
        // Every replica responded after this read began.
        let asks_all = matches!(level, ReadLevel::All | ReadLevel::Bounded(_));
        let staleness = asks_all.then(|| began.elapsed());
        Ok(ReadResult { receipt: Receipt { staleness, ..result.receipt }, ..result })
    }

    fn quorum_error(&self, level: ReadLevel, resolver: &ReadResolver, state: &ResponseState) -> AttemptError {
        let failures =
            if state.failures.is_empty() { "no answer in time".to_owned() } else { state.failures.join("; ") };
        let why = format!("{} of {} replicas answered: {failures}", resolver.responder_count(), state.quorum.len());
        AttemptError { error: self.level_error(level, why), newer_epoch: state.newer_epoch() }
    }

    /// The error for a read level that cannot be met.
    fn level_error(&self, level: ReadLevel, why: String) -> ReadError {
        let shard = self.core.shard_id();
        match level {
            ReadLevel::Bounded(bound) => ReadError::TooStale { shard, bound, why, leader: None },
            ReadLevel::Session => {
                let why = format!("{why}; together they do not cover the session's writes");
                ReadError::SessionNotCovered { shard, why }
            }
            ReadLevel::Quorum if self.is_zonal => match self.core.node.peers.local_quorum_refusal() {
                Some(why) => ReadError::Stopped { shard, why },
                None => ReadError::NoQuorum { shard, why: format!("in this zone, {why}; {WEAKER_READ}") },
            },
            ReadLevel::Quorum | ReadLevel::All | ReadLevel::One | ReadLevel::Linearizable | ReadLevel::Local => {
                ReadError::NoQuorum { shard, why: format!("{why}; {WEAKER_READ}") }
            }
        }
    }

    /// Read repair: sends the newest entry to stale responders. Returns whether enough replicas hold it.
    async fn read_repair(
        &self,
        key: &Bytes,
        resolver: &mut ReadResolver,
        state: &mut ResponseState,
        needed: fn(usize) -> usize,
        deadline: Instant,
    ) -> bool {
        let is_held = |resolver: &ReadResolver, state: &ResponseState| {
            state.quorum.is_quorum(&resolver.held_by(self.core.id), needed, state.is_joint)
        };
        let Some(entry) = resolver.entry.clone() else { return true };
        if is_held(resolver, state) || planted!("read-leaves-behind") {
            return true;
        }
        let record = ApRecord { writes: vec![ApWrite { key: key.clone(), entry }], ..ApRecord::default() };
        let bytes = record.encode();
        let rpc_timeout = deadline.saturating_duration_since(Instant::now());
        let mut repairs = FuturesUnordered::new();
        if !resolver.is_held_locally {
            let stored = self.core.persist_record(record, bytes.clone());
            let repair = async move {
                stored.await?;
                Ok::<_, ApError>((self.core.id, self.core.local_header()))
            };
            repairs.push(repair.boxed());
        }
        for peer in self.core.others() {
            if resolver.stale.contains(&peer.0) {
                let stored = self.core.send(MessageKind::Replicate, Lane::Data, peer, bytes.clone(), rpc_timeout);
                repairs.push(async move { Ok((peer.0, ReplicateResponse::decode(stored.await?)?.header)) }.boxed());
            }
        }
        while !is_held(resolver, state) {
            let Ok(Some(repaired)) = timeout_at(deadline, repairs.next()).await else { return false };
            match repaired {
                Ok((replica, header)) if !planted!("repair-ignores-epoch") && !state.admit(replica, header) => {}
                Ok((replica, _)) if replica == self.core.id => resolver.is_held_locally = true,
                Ok((replica, _)) => {
                    resolver.stale.retain(|stale| *stale != replica);
                    resolver.holders.push(replica);
                }
                Err(error) => state.failures.push(format!("read repair of stale replicas failed: {error}")),
            }
        }
        true
    }
}

fn unsupported_level(level: ReadLevel) -> ReadError {
    Refused::LevelNotOffered { level, mode: Mode::Ap, offered: Mode::Ap.levels() }.into()
}
