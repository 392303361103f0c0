//! Many: reads of several keys at once.
//!
//! ```text
//!   one, session            the own entries
//!   quorum, all, bounded    the own entries ─▶ have the others the same? ─▶ yes: answered
//!                                                                         ─▶ no, or too few said so: key by key
//! ```
//!
//! Replicas are nearly always alike, and then one message to each says so for all keys.
//!
//! **Invariant.** As for one key (`read`): what is answered here is held by as many replicas as the level asks for, and
//! every one of them said so after the read began.

use super::{
    alike::{AskAlike, Differing, imprint_of},
    read::not_offered,
    replica::LeaderlessReplica,
    sets::Sets,
};
use crate::{
    hello::majority,
    message::MessageKind,
    replicator::{Found, FoundMany, RequestContext},
    transport::Lane,
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream, stream::FuturesUnordered};
use kvorum_api::{ReadError, ReadLevel, Receipt, ReplicaId};
use kvorum_storage::{Entry, StorageError, merging::ApLookup, planted};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::{Instant, timeout_at};

/// Keys that are read one by one at the same time.
const READS_MAX: usize = 32;

impl LeaderlessReplica {
    /// Reads several keys; one answer for each, in their order.
    pub(super) async fn read_many(&self, keys: Vec<Bytes>, level: ReadLevel, context: RequestContext) -> FoundMany {
        let count = keys.len();
        let read = async {
            self.may_read(level, &context)?;
            let needed: fn(usize) -> usize = match level {
                ReadLevel::One => return self.read_all_here(keys, level).await,
                ReadLevel::Session => {
                    let seen = self.seen_by(context.session.as_ref())?;
                    if self.shard.vector().covers(&seen) || planted!("bug-token-ignored") {
                        return self.read_all_here(keys, level).await;
                    }
                    return Ok(FoundMany::Each(self.read_each(keys, level, &context).await));
                }
                ReadLevel::Quorum => majority,
                ReadLevel::All | ReadLevel::Bounded(_) => |replicas| replicas,
                ReadLevel::Linearizable | ReadLevel::Local => return Err(not_offered(level)),
            };
            self.read_alike(keys, level, needed, &context).await.map(FoundMany::Each)
        };
        read.await.unwrap_or_else(|error| FoundMany::Each(vec![Err(error); count]))
    }

    /// Each by itself.
    async fn read_each(
        &self,
        keys: Vec<Bytes>,
        level: ReadLevel,
        context: &RequestContext,
    ) -> Vec<Result<Found, ReadError>> {
        let reads = stream::iter(keys.into_iter().map(|key| self.read(key, level, context.clone()).boxed()));
        reads.buffered(READS_MAX).collect().await
    }

    async fn read_all_here(&self, keys: Vec<Bytes>, level: ReadLevel) -> Result<FoundMany, ReadError> {
        let entries = self.look_up_all(keys).await.map_err(|error| self.unreadable(error))?;
        Ok(self.all_found(entries, level))
    }

    /// What is answered when these are the entries: looked at just now.
    fn all_found(&self, mut entries: Vec<Option<Entry>>, level: ReadLevel) -> FoundMany {
        // Looked at afterwards: it covers the entries, and perhaps more.
        let (seen, now_ms) = (self.shown(&self.shard.seen(), None), self.shared.hlc.physical_ms());
        let receipt = self.read_receipt(level, None, seen);
        let is_there = |entry: &Entry| entry.value.is_some() && !entry.is_expired_at(now_ms);
        let mut covering = receipt.seen.clone();
        entries.iter().flatten().for_each(|entry| entry.add_dots_to(&mut covering));
        if covering == receipt.seen {
            entries.iter_mut().for_each(|entry| drop(entry.take_if(|entry| !is_there(entry))));
            return FoundMany::Alike { entries, receipt };
        }
        let each = entries.into_iter().map(|entry| {
            let mut receipt = receipt.clone();
            entry.iter().for_each(|entry| entry.add_dots_to(&mut receipt.seen));
            let entry = entry.filter(is_there);
            receipt.version = entry.as_ref().map(|entry| entry.version);
            Ok(Found { entry, receipt })
        });
        FoundMany::Each(each.collect())
    }

    /// The entries as stored here, tombstones and expired ones included. Those that the disk must be asked for are
    /// asked for together.
    pub(super) async fn look_up_all(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Entry>>, StorageError> {
        let (mut entries, mut absent) = (Vec::with_capacity(keys.len()), Vec::new());
        let found = self.shard.entries_cached(&keys)?;
        for ((key, found), place) in keys.into_iter().zip(found).zip(0..) {
            entries.push(match found {
                ApLookup::Known(entry) => entry,
                ApLookup::WouldBlock => {
                    absent.push((place, key));
                    None
                }
            });
        }
        if !absent.is_empty() {
            let shard = self.shard.clone();
            let read = move || {
                let read = absent.into_iter().map(|(place, key): (usize, Bytes)| Ok((place, shard.entry(&key)?)));
                read.collect::<Result<Vec<_>, StorageError>>()
            };
            self.shared.env.blocking.run(read).await?.into_iter().for_each(|(place, entry)| entries[place] = entry);
        }
        Ok(entries)
    }

    /// Answers those keys under which as many replicas as are needed have what is here, and reads the others one by
    /// one.
    async fn read_alike(
        &self,
        keys: Vec<Bytes>,
        level: ReadLevel,
        needed: fn(usize) -> usize,
        context: &RequestContext,
    ) -> Result<Vec<Result<Found, ReadError>>, ReadError> {
        let (began, deadline) = (Instant::now(), Instant::now() + context.timeout);
        let sets = Sets::of(&self.config(), self.id);
        let entries = self.look_up_all(keys.clone()).await.map_err(|error| self.unreadable(error))?;
        let has = keys.iter().cloned().zip(entries.iter().map(|entry| imprint_of(entry.as_ref())));
        let asked = AskAlike { epoch: sets.epoch, has: has.collect() };
        let found = self.all_found(entries, level).into_each();
        let are_alike = self.compare_all(&asked, &sets, needed, deadline).await;
        let is_whole = matches!(level, ReadLevel::All | ReadLevel::Bounded(_));
        let staleness = is_whole.then(|| began.elapsed());
        let rest: Vec<Bytes> =
            keys.into_iter().zip(&are_alike).filter(|(_, is_alike)| !**is_alike).map(|(key, _)| key).collect();
        let context = RequestContext { timeout: deadline.saturating_duration_since(Instant::now()), ..context.clone() };
        let mut rest = self.read_each(rest, level, &context).await.into_iter();
        let answers = found.into_iter().zip(are_alike).map(|(found, is_alike)| match is_alike {
            true => found.map(|found| Found { receipt: Receipt { staleness, ..found.receipt }, ..found }),
            false => rest.next().expect("each that differs was read again"),
        });
        Ok(answers.collect())
    }

    /// For each key, whether enough replicas have the same as this one: asked until they do, or differ.
    async fn compare_all(
        &self,
        asked: &AskAlike,
        sets: &Sets,
        needed: fn(usize) -> usize,
        deadline: Instant,
    ) -> Vec<bool> {
        let (count, payload) = (asked.has.len(), asked.encode());
        let patience = deadline.saturating_duration_since(Instant::now());
        let mut answers: FuturesUnordered<BoxFuture<'_, _>> = FuturesUnordered::new();
        for seat in self.others() {
            let answer = self.send(MessageKind::Alike, Lane::Data, seat, payload.clone(), patience);
            answers.push(answer.map(move |answer| (seat.0, answer)).boxed());
        }
        let (mut has_turned, mut heard) = (self.has_turned(), BTreeSet::from([self.id]));
        // Who has something else under which key: nearly always nobody.
        let mut differing: BTreeMap<usize, BTreeSet<ReplicaId>> = BTreeMap::new();
        while !sets.are_enough(&heard, needed, has_turned)
            && let Ok(Some((replica, answer))) = timeout_at(deadline, answers.next()).await
        {
            let Some(told) = answer.ok().and_then(|answer| Differing::decode(answer, count).ok()) else { continue };
            // Who knows other replicas counts for nothing here: reading one by one finds out.
            if told.word.epoch != sets.epoch {
                continue;
            }
            has_turned |= told.word.has_turned;
            heard.insert(replica);
            for place in told.places {
                differing.entry(place).or_default().insert(replica);
            }
        }
        let mut are_alike = vec![sets.are_enough(&heard, needed, has_turned); count];
        for (place, others) in differing {
            are_alike[place] = sets.are_enough(&(&heard - &others), needed, has_turned);
        }
        are_alike
    }
}
