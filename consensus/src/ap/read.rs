//! Reads: what one replica has, or what enough of them have together.
//!
//! ```text
//!   one                     the own entry
//!   session                 the own entry, if what is covered here is all that the session saw; else ask the others
//!   quorum, all, bounded    ask the others ─▶ the newest ─▶ whoever of them is behind gets it first ─▶ answer
//! ```
//!
//! The others are told which version is here: who has the same says so in some hundred bytes, whatever the value's
//! size.
//!
//! While the replicas change, an answer counts in its own epoch alone, and those to be are asked once one of those who
//! answer has turned ([`Sets`]). Who hears of a newer map asks once more with it.
//!
//! **Invariant.** An answer at `quorum` or `all` is held by so many replicas when it is given: a later read at that
//! level finds it or a newer one. A level that cannot be had is refused, never weakened.

use super::{
    message::{Answer, Ask},
    newest::Newest,
    replica::LeaderlessReplica,
    sets::Sets,
};
use crate::{
    hello::majority,
    message::MessageKind,
    replicator::{Found, RequestContext},
    rows::unreadable,
    transport::Lane,
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use kvorum_api::{Mode, ReadError, ReadLevel, Receipt, Refused, ReplicaId, SessionToken, VersionVector};
use kvorum_storage::{
    Entry, StorageError,
    merging::{ApLookup, ApRecord, ApWrite},
    planted,
};
use std::collections::BTreeSet;
use tokio::time::{Instant, timeout_at};

/// How many must answer, and hold what is answered.
#[derive(Clone, Copy, Debug)]
pub(super) enum Enough {
    /// So many of that many replicas, the asker included.
    Replicas(fn(usize) -> usize),
    /// As many as it takes to cover what the session saw.
    Coverage,
}

/// Why a key was not read.
enum Unread {
    /// Enough may answer once the map of that epoch is here.
    Changing(u64, ReadError),
    /// It stays so.
    Failed(ReadError),
}

/// Who has answered in one epoch.
struct Heard {
    sets: Sets,
    /// Whether one of them has turned.
    has_turned: bool,
    /// The newest epoch that anybody knows.
    newest: u64,
    /// Why others have not answered.
    silent: Vec<String>,
}

impl LeaderlessReplica {
    pub(super) async fn read(&self, key: Bytes, level: ReadLevel, context: RequestContext) -> Result<Found, ReadError> {
        self.may_read(level, &context)?;
        let deadline = Instant::now() + context.timeout;
        let enough = match level {
            ReadLevel::One => return self.read_here(key, level).await,
            ReadLevel::Session => {
                let seen = self.seen_by(context.session.as_ref())?;
                if self.shard.vector().covers(&seen) || planted!("bug-token-ignored") {
                    return self.read_here(key, level).await;
                }
                return self.read_together(key, level, Enough::Coverage, &seen, deadline).await;
            }
            ReadLevel::Quorum => Enough::Replicas(majority),
            // Everybody's newest is no older than this moment.
            ReadLevel::All | ReadLevel::Bounded(_) => Enough::Replicas(|replicas| replicas),
            ReadLevel::Linearizable | ReadLevel::Local => return Err(not_offered(level)),
        };
        self.read_together(key, level, enough, &VersionVector::new(), deadline).await
    }

    pub(super) fn may_read(&self, level: ReadLevel, context: &RequestContext) -> Result<(), ReadError> {
        let shard = self.shard_id();
        if let Some(why) = self.ended() {
            return Err(ReadError::Stopped { shard, why: why.to_owned() });
        }
        if !self.is_ready() {
            let why = "its replica on this node is still being made: ask another node".to_owned();
            return Err(ReadError::Stopped { shard, why });
        }
        if !self.is_whole() && !matches!(level, ReadLevel::One | ReadLevel::Session) {
            let why = "its replica on this node has begun anew and is told what it lost: ask another node".to_owned();
            return Err(ReadError::Stopped { shard, why });
        }
        let epoch = self.config().settings.epoch;
        match context.epoch.filter(|known| *known < epoch) {
            Some(known) => Err(ReadError::StaleEpoch { shard, epoch, why: format!("the asker knows epoch {known}") }),
            None => Ok(()),
        }
    }

    /// What a session has seen of this shard.
    pub(super) fn seen_by(&self, session: Option<&SessionToken>) -> Result<VersionVector, ReadError> {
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

    pub(super) async fn read_here(&self, key: Bytes, level: ReadLevel) -> Result<Found, ReadError> {
        let entry = self.look_up(key).await.map_err(|error| self.unreadable(error))?;
        // Looked at afterwards: it covers the entry, and perhaps more.
        let seen = self.shown(&self.shard.seen(), entry.as_ref());
        Ok(self.found(entry, level, seen))
    }

    pub(super) fn found(&self, entry: Option<Entry>, level: ReadLevel, seen: VersionVector) -> Found {
        let version = entry.as_ref().map(|entry| entry.version);
        let now_ms = self.shared.hlc.physical_ms();
        let entry = entry.filter(|entry| entry.value.is_some() && !entry.is_expired_at(now_ms));
        Found { receipt: self.read_receipt(level, version.filter(|_| entry.is_some()), seen), entry }
    }

    /// The entry as stored here, tombstones and expired ones included.
    pub(super) async fn look_up(&self, key: Bytes) -> Result<Option<Entry>, StorageError> {
        match self.shard.entry_cached(&key)? {
            ApLookup::Known(entry) => Ok(entry),
            ApLookup::WouldBlock => {
                let shard = self.shard.clone();
                self.shared.env.blocking.run(move || shard.entry(&key)).await
            }
        }
    }

    pub(super) fn unreadable(&self, error: StorageError) -> ReadError {
        unreadable(self.shard_id(), error)
    }

    pub(super) async fn read_together(
        &self,
        key: Bytes,
        level: ReadLevel,
        enough: Enough,
        seen: &VersionVector,
        deadline: Instant,
    ) -> Result<Found, ReadError> {
        loop {
            match self.read_once(&key, level, enough, seen, deadline).await {
                Ok(found) => return Ok(found),
                Err(Unread::Failed(error)) => return Err(error),
                Err(Unread::Changing(epoch, error)) => {
                    if !self.hear_of(epoch, deadline.saturating_duration_since(Instant::now())).await {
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
        enough: Enough,
        seen: &VersionVector,
        deadline: Instant,
    ) -> Result<Found, Unread> {
        let (began, sets) = (Instant::now(), Sets::of(&self.config(), self.id));
        let mut heard = Heard { has_turned: self.has_turned(), newest: sets.epoch, sets, silent: Vec::new() };
        let covers = self.shard.vector();
        let entry = self.look_up(key.clone()).await.map_err(|error| Unread::Failed(self.unreadable(error)))?;
        let shows = self.shown(&self.shard.seen(), entry.as_ref());
        let mut newest = Newest::here(entry, VersionVector::clone(&covers), shows);
        let has = newest.entry.as_ref().map(Entry::digest);
        let asked = Ask { epoch: heard.sets.epoch, has, key: key.clone() }.encode();
        let patience = deadline.saturating_duration_since(Instant::now());
        let mut answers: FuturesUnordered<BoxFuture<'_, _>> = FuturesUnordered::new();
        for (replica, node) in self.others() {
            let answer = self.send(MessageKind::Ask, Lane::Data, (replica, node), asked.clone(), patience);
            answers.push(answer.map(move |answer| (replica, answer)).boxed());
        }
        let is_enough = |newest: &Newest, heard: &Heard| match enough {
            Enough::Replicas(needed) => heard.sets.are_enough(&newest.heard_from(self.id), needed, heard.has_turned),
            Enough::Coverage => newest.covers.covers(seen),
        };
        while !is_enough(&newest, &heard) {
            let Ok(Some((replica, answer))) = timeout_at(deadline, answers.next()).await else {
                let error = self.not_enough(level, &newest, &heard.silent.join("; "));
                let is_changing = heard.newest > heard.sets.epoch;
                return Err(if is_changing { Unread::Changing(heard.newest, error) } else { Unread::Failed(error) });
            };
            let answer = answer.map_err(|error| error.to_string());
            match answer.and_then(|answer| Answer::decode(answer).map_err(|error| error.to_string())) {
                Ok(answer) => self.hear(&mut heard, &mut newest, replica, answer, enough),
                Err(why) => heard.silent.push(why),
            }
        }
        drop(answers);
        if let Enough::Replicas(needed) = enough
            && !planted!("bug-read-leaves-behind")
        {
            let are_enough = |held: &BTreeSet<ReplicaId>| heard.sets.are_enough(held, needed, heard.has_turned);
            let brought = self.bring_up(key, &mut newest, are_enough, deadline).await;
            brought.map_err(|why| Unread::Failed(self.not_enough(level, &newest, &why)))?;
        }
        let found = self.found(newest.entry, level, newest.shows);
        // Everybody has said what it has since this read began.
        let is_whole = matches!(level, ReadLevel::All | ReadLevel::Bounded(_));
        let staleness = is_whole.then(|| began.elapsed());
        Ok(Found { receipt: Receipt { staleness, ..found.receipt }, ..found })
    }

    /// Takes an answer in, if it counts: whoever is asked for what it covers counts always.
    fn hear(&self, heard: &mut Heard, newest: &mut Newest, from: ReplicaId, answer: Answer, enough: Enough) {
        let word = answer.word;
        let counts =
            word.epoch == heard.sets.epoch || matches!(enough, Enough::Coverage) || planted!("bug-epochs-mixed");
        heard.newest = heard.newest.max(word.epoch);
        if counts {
            heard.has_turned |= word.has_turned;
            newest.hear(from, answer);
        } else {
            heard.silent.push(format!("replica {from} knows the replicas of epoch {}", word.epoch));
        }
    }

    fn not_enough(&self, level: ReadLevel, newest: &Newest, silent: &str) -> ReadError {
        let replicas = Sets::of(&self.config(), self.id).len();
        let silent = if silent.is_empty() { "no answer in time" } else { silent };
        let why = format!("{} of {replicas} replicas answered: {silent}", newest.heard());
        self.refused(level, why)
    }

    /// Why a level cannot be had, in its words.
    pub(super) fn refused(&self, level: ReadLevel, why: String) -> ReadError {
        let shard = self.shard_id();
        match level {
            ReadLevel::Bounded(bound) => ReadError::TooStale { shard, bound, why, leader: None },
            ReadLevel::Session => {
                let why = format!("{why}; together they have not all that the session saw");
                ReadError::SessionNotCovered { shard, why }
            }
            ReadLevel::Quorum | ReadLevel::All | ReadLevel::One | ReadLevel::Linearizable | ReadLevel::Local => {
                ReadError::NoQuorum { shard, why }
            }
        }
    }

    /// Gives the newest entry to those who answered and are behind, until enough hold it.
    async fn bring_up(
        &self,
        key: &Bytes,
        newest: &mut Newest,
        are_enough: impl Fn(&BTreeSet<ReplicaId>) -> bool,
        deadline: Instant,
    ) -> Result<(), String> {
        let is_held = |newest: &Newest| are_enough(&newest.held_by(self.id));
        let Some(entry) = newest.entry.clone().filter(|_| !is_held(newest)) else { return Ok(()) };
        let merge = ApRecord { writes: vec![ApWrite { key: key.clone(), entry }], ..ApRecord::default() };
        let bytes = merge.encode();
        let patience = deadline.saturating_duration_since(Instant::now());
        let mut brought: FuturesUnordered<BoxFuture<'_, Result<Option<ReplicaId>, String>>> = FuturesUnordered::new();
        if !newest.is_here {
            let kept = self.keep(merge, bytes.clone());
            brought.push(async move { kept.await.map(|_| None).map_err(|error| error.to_string()) }.boxed());
        }
        for (replica, node) in self.others() {
            if newest.behind.contains(&replica) {
                let stored = self.send(MessageKind::Store, Lane::Data, (replica, node), bytes.clone(), patience);
                let stored = stored.map(move |stored| stored.map(|_| Some(replica)).map_err(|error| error.to_string()));
                brought.push(stored.boxed());
            }
        }
        let mut why = "no answer in time".to_owned();
        while !is_held(newest) {
            match timeout_at(deadline, brought.next()).await {
                Ok(Some(Ok(Some(replica)))) => newest.holders.push(replica),
                Ok(Some(Ok(None))) => newest.is_here = true,
                Ok(Some(Err(failed))) => why = failed,
                Ok(None) | Err(_) => return Err(format!("who is behind could not be brought up to date: {why}")),
            }
        }
        Ok(())
    }
}

pub(super) fn not_offered(level: ReadLevel) -> ReadError {
    Refused::LevelNotOffered { level, mode: Mode::Ap, offered: Mode::Ap.levels() }.into()
}
