//! Single-key reads on an AP shard: local reads, and quorum reads with read repair.
//!
//! - `one`: the local entry.
//! - `session`: the local entry if the local version vector covers the session; otherwise peers are asked until
//!   together they do.
//! - `quorum`, `all`, `bounded`: asks the peers, picks the newest entry and repairs stale responders before returning.
//!
//! The request carries the local digest, so a peer with the same entry does not send the value.
//!
//! During a membership change a response counts only in its own epoch, and the new set is required too once any
//! responder is in the joint state ([`JointQuorum`]). If a peer reports a newer epoch, the read is retried with that
//! map.
//!
//! **Invariant.** A `quorum` or `all` result is held by that many replicas when it is returned, so a later read at that
//! level sees it or a newer entry. A level that cannot be met fails; it is never weakened.

pub(crate) mod barrier;
mod multi_get;
pub(crate) mod replicated_dots;
mod resolver;
mod scan;

use super::{
    codec::{ReadRequest, ReadResponse},
    membership::joint_quorum::JointQuorum,
    replica::ApReplica,
};
use crate::{
    net::{handshake::majority, message::MessageKind, transport::Lane},
    replicator::{ReadResult, RequestContext, scan::to_read_error},
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use kvorum_api::{Mode, ReadError, ReadLevel, Receipt, Refused, ReplicaId, SessionToken, VersionVector};
use kvorum_storage::{
    Entry, StorageError,
    ap_shard::{ApLookup, ApRecord, ApWrite},
    planted,
};
use resolver::ReadResolver;
use std::collections::BTreeSet;
use tokio::time::{Instant, timeout_at};

/// How many replicas must respond and hold the result.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReadRequirement {
    /// Maps the replica count to the number required, including the coordinator.
    Replicas(fn(usize) -> usize),
    /// As many as it takes to cover the session's writes.
    Coverage,
}

/// Why a read attempt failed.
enum AttemptError {
    /// A retry may succeed once the map of this epoch has arrived.
    EpochChanged(u64, ReadError),
    /// A retry would not help.
    Failed(ReadError),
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

impl ApReplica {
    pub(super) async fn read(
        &self,
        key: Bytes,
        level: ReadLevel,
        context: RequestContext,
    ) -> Result<ReadResult, ReadError> {
        self.check_may_read(level, &context)?;
        let deadline = Instant::now() + context.timeout;
        let requirement = match level {
            ReadLevel::One => return self.read_local(key, level).await,
            ReadLevel::Session => {
                let seen = self.session_writes(context.session.as_ref())?;
                if self.shard.vector().covers(&seen) || planted!("bug-token-ignored") {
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
        let shard = self.shard_id();
        if let Some(why) = self.stop_reason() {
            return Err(ReadError::Stopped { shard, why: why.to_owned() });
        }
        if !self.is_ready() {
            let why = "its replica on this node is still bootstrapping: ask another node".to_owned();
            return Err(ReadError::Stopped { shard, why });
        }
        if !self.is_quorum_eligible() && !matches!(level, ReadLevel::One | ReadLevel::Session) {
            let why =
                "its replica on this node is being repaired after an unclean restart: ask another node".to_owned();
            return Err(ReadError::Stopped { shard, why });
        }
        let epoch = self.config().settings.epoch;
        match context.epoch.filter(|known| *known < epoch) {
            Some(known) => Err(ReadError::StaleEpoch { shard, epoch, why: format!("the request has epoch {known}") }),
            None => Ok(()),
        }
    }

    /// The writes of this shard that the session has seen.
    pub(super) fn session_writes(&self, session: Option<&SessionToken>) -> Result<VersionVector, ReadError> {
        let (shard, incarnation) = (self.shard_id(), self.config().incarnation);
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

    pub(super) async fn read_local(&self, key: Bytes, level: ReadLevel) -> Result<ReadResult, ReadError> {
        let entry = self.get_entry(key).await.map_err(|error| self.read_error(error))?;
        // Read after the entry, so it covers the entry and possibly more.
        let seen = self.session_vector(&self.shard.seen(), entry.as_ref());
        Ok(self.result(entry, level, seen))
    }

    pub(super) fn result(&self, entry: Option<Entry>, level: ReadLevel, seen: VersionVector) -> ReadResult {
        let version = entry.as_ref().map(|entry| entry.version);
        let now_ms = self.shared.hlc.physical_ms();
        let entry = entry.filter(|entry| entry.value.is_some() && !entry.is_expired_at(now_ms));
        ReadResult { receipt: self.read_receipt(level, version.filter(|_| entry.is_some()), seen), entry }
    }

    /// The local entry, including a tombstone or an expired one.
    pub(super) async fn get_entry(&self, key: Bytes) -> Result<Option<Entry>, StorageError> {
        match self.shard.entry_cached(&key)? {
            ApLookup::Known(entry) => Ok(entry),
            ApLookup::WouldBlock => {
                let shard = self.shard.clone();
                self.shared.env.blocking.run(move || shard.entry(&key)).await
            }
        }
    }

    pub(super) fn read_error(&self, error: StorageError) -> ReadError {
        to_read_error(self.shard_id(), error)
    }

    pub(super) async fn read_from_replicas(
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
                Err(AttemptError::Failed(error)) => return Err(error),
                Err(AttemptError::EpochChanged(epoch, error)) => {
                    if !self.wait_for_epoch(epoch, deadline.saturating_duration_since(Instant::now())).await {
                        return Err(error);
                    }
                }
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
        let (began, quorum) = (Instant::now(), JointQuorum::of(&self.config(), self.id));
        let mut state =
            ResponseState { is_joint: self.is_joint(), newest_epoch: quorum.epoch, quorum, failures: Vec::new() };
        let covers = self.shard.vector();
        let entry = self.get_entry(key.clone()).await.map_err(|error| AttemptError::Failed(self.read_error(error)))?;
        let shows = self.session_vector(&self.shard.seen(), entry.as_ref());
        let mut resolver = ReadResolver::from_local(entry, VersionVector::clone(&covers), shows);
        let known_digest = resolver.entry.as_ref().map(Entry::digest);
        let request = ReadRequest { epoch: state.quorum.epoch, known_digest, key: key.clone() }.encode();
        let rpc_timeout = deadline.saturating_duration_since(Instant::now());
        let mut responses: FuturesUnordered<BoxFuture<'_, _>> = FuturesUnordered::new();
        for (replica, node) in self.others() {
            let response = self.send(MessageKind::Read, Lane::Data, (replica, node), request.clone(), rpc_timeout);
            responses.push(response.map(move |response| (replica, response)).boxed());
        }
        let is_enough = |resolver: &ReadResolver, state: &ResponseState| match requirement {
            ReadRequirement::Replicas(needed) => {
                state.quorum.is_quorum(&resolver.responders(self.id), needed, state.is_joint)
            }
            ReadRequirement::Coverage => resolver.covers.covers(seen),
        };
        while !is_enough(&resolver, &state) {
            let Ok(Some((replica, response))) = timeout_at(deadline, responses.next()).await else {
                let error = self.quorum_error(level, &resolver, &state.failures.join("; "));
                let is_changing = state.newest_epoch > state.quorum.epoch;
                return Err(if is_changing {
                    AttemptError::EpochChanged(state.newest_epoch, error)
                } else {
                    AttemptError::Failed(error)
                });
            };
            let response = response.map_err(|error| error.to_string());
            match response.and_then(|response| ReadResponse::decode(response).map_err(|error| error.to_string())) {
                Ok(response) => self.count_response(&mut state, &mut resolver, replica, response, requirement),
                Err(why) => state.failures.push(why),
            }
        }
        drop(responses);
        if let ReadRequirement::Replicas(needed) = requirement
            && !planted!("bug-read-leaves-behind")
        {
            let are_enough = |held: &BTreeSet<ReplicaId>| state.quorum.is_quorum(held, needed, state.is_joint);
            let repairs = self.read_repair(key, &mut resolver, are_enough, deadline).await;
            repairs.map_err(|why| AttemptError::Failed(self.quorum_error(level, &resolver, &why)))?;
        }
        let result = self.result(resolver.entry, level, resolver.shows);
        // Every replica responded after this read began.
        let asks_all = matches!(level, ReadLevel::All | ReadLevel::Bounded(_));
        let staleness = asks_all.then(|| began.elapsed());
        Ok(ReadResult { receipt: Receipt { staleness, ..result.receipt }, ..result })
    }

    /// Adds a response if it is from this epoch. For a session read, any epoch counts.
    fn count_response(
        &self,
        state: &mut ResponseState,
        resolver: &mut ReadResolver,
        from: ReplicaId,
        response: ReadResponse,
        requirement: ReadRequirement,
    ) {
        let header = response.header;
        let counts = header.epoch == state.quorum.epoch
            || matches!(requirement, ReadRequirement::Coverage)
            || planted!("bug-epochs-mixed");
        state.newest_epoch = state.newest_epoch.max(header.epoch);
        if counts {
            state.is_joint |= header.is_joint;
            resolver.add_response(from, response);
        } else {
            state.failures.push(format!("replica {from} is in epoch {}", header.epoch));
        }
    }

    fn quorum_error(&self, level: ReadLevel, resolver: &ReadResolver, failures: &str) -> ReadError {
        let replicas = JointQuorum::of(&self.config(), self.id).len();
        let failures = if failures.is_empty() { "no answer in time" } else { failures };
        let why = format!("{} of {replicas} replicas answered: {failures}", resolver.responder_count());
        self.level_error(level, why)
    }

    /// The error for a read level that cannot be met.
    pub(super) fn level_error(&self, level: ReadLevel, why: String) -> ReadError {
        let shard = self.shard_id();
        match level {
            ReadLevel::Bounded(bound) => ReadError::TooStale { shard, bound, why, leader: None },
            ReadLevel::Session => {
                let why = format!("{why}; together they do not cover the session's writes");
                ReadError::SessionNotCovered { shard, why }
            }
            ReadLevel::Quorum | ReadLevel::All | ReadLevel::One | ReadLevel::Linearizable | ReadLevel::Local => {
                ReadError::NoQuorum { shard, why }
            }
        }
    }

    /// Read repair: sends the newest entry to stale responders until enough replicas hold it.
    async fn read_repair(
        &self,
        key: &Bytes,
        resolver: &mut ReadResolver,
        are_enough: impl Fn(&BTreeSet<ReplicaId>) -> bool,
        deadline: Instant,
    ) -> Result<(), String> {
        let is_held = |resolver: &ReadResolver| are_enough(&resolver.held_by(self.id));
        let Some(entry) = resolver.entry.clone().filter(|_| !is_held(resolver)) else { return Ok(()) };
        let record = ApRecord { writes: vec![ApWrite { key: key.clone(), entry }], ..ApRecord::default() };
        let bytes = record.encode();
        let rpc_timeout = deadline.saturating_duration_since(Instant::now());
        let mut repairs: FuturesUnordered<BoxFuture<'_, Result<Option<ReplicaId>, String>>> = FuturesUnordered::new();
        if !resolver.is_held_locally {
            let kept = self.persist_record(record, bytes.clone());
            repairs.push(async move { kept.await.map(|_| None).map_err(|error| error.to_string()) }.boxed());
        }
        for (replica, node) in self.others() {
            if resolver.stale.contains(&replica) {
                let stored = self.send(MessageKind::Replicate, Lane::Data, (replica, node), bytes.clone(), rpc_timeout);
                let stored = stored.map(move |stored| stored.map(|_| Some(replica)).map_err(|error| error.to_string()));
                repairs.push(stored.boxed());
            }
        }
        let mut why = "no answer in time".to_owned();
        while !is_held(resolver) {
            match timeout_at(deadline, repairs.next()).await {
                Ok(Some(Ok(Some(replica)))) => resolver.holders.push(replica),
                Ok(Some(Ok(None))) => resolver.is_held_locally = true,
                Ok(Some(Err(failed))) => why = failed,
                Ok(None) | Err(_) => return Err(format!("read repair of stale replicas failed: {why}")),
            }
        }
        Ok(())
    }
}

pub(super) fn unsupported_level(level: ReadLevel) -> ReadError {
    Refused::LevelNotOffered { level, mode: Mode::Ap, offered: Mode::Ap.levels() }.into()
}
