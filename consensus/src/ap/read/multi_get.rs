//! Multi-get on an AP shard.
//!
//! Levels `one` and `session` read locally. `quorum`, `all` and `bounded` send the local digests to each peer in one
//! message, which nearly always confirms all keys. Keys that differ or lack enough confirmations are read individually.
//!
//! **Invariant.** As for a single key (`read`): as many replicas as the level requires confirmed the returned entry
//! after the read began.

use super::unsupported_level;
use crate::{
    ap::{
        codec::digest_read::{DigestReadRequest, DigestReadResponse, digest_of},
        membership::joint_quorum::JointQuorum,
        replica::ApReplica,
    },
    net::{handshake::majority, message::MessageKind, transport::Lane},
    replicator::{MultiGetResult, ReadResult, RequestContext},
};
use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{self, FuturesUnordered},
};
use kvorum_api::{ReadError, ReadLevel, Receipt, ReplicaId};
use kvorum_storage::{Entry, StorageError, ap_shard::ApLookup, planted};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::{Instant, timeout_at};

/// Limit on concurrent single-key reads.
const CONCURRENT_READS_MAX: usize = 32;

impl ApReplica {
    /// Reads several keys and returns one result for each, in order.
    pub(crate) async fn read_many(
        &self,
        keys: Vec<Bytes>,
        level: ReadLevel,
        context: RequestContext,
    ) -> MultiGetResult {
        let count = keys.len();
        let read = async {
            self.check_may_read(level, &context)?;
            let needed: fn(usize) -> usize = match level {
                ReadLevel::One => return self.read_all_local(keys, level).await,
                ReadLevel::Session => {
                    let seen = self.session_writes(context.session.as_ref())?;
                    if self.shard.vector().covers(&seen) || planted!("bug-token-ignored") {
                        return self.read_all_local(keys, level).await;
                    }
                    return Ok(MultiGetResult::PerKey(self.read_each(keys, level, &context).await));
                }
                ReadLevel::Quorum => majority,
                ReadLevel::All | ReadLevel::Bounded(_) => |replicas| replicas,
                ReadLevel::Linearizable | ReadLevel::Local => return Err(unsupported_level(level)),
            };
            self.read_by_digest(keys, level, needed, &context).await.map(MultiGetResult::PerKey)
        };
        read.await.unwrap_or_else(|error| MultiGetResult::PerKey(vec![Err(error); count]))
    }

    /// Reads each key individually.
    async fn read_each(
        &self,
        keys: Vec<Bytes>,
        level: ReadLevel,
        context: &RequestContext,
    ) -> Vec<Result<ReadResult, ReadError>> {
        let reads = stream::iter(keys.into_iter().map(|key| self.read(key, level, context.clone()).boxed()));
        reads.buffered(CONCURRENT_READS_MAX).collect().await
    }

    async fn read_all_local(&self, keys: Vec<Bytes>, level: ReadLevel) -> Result<MultiGetResult, ReadError> {
        let entries = self.look_up_all(keys).await.map_err(|error| self.read_error(error))?;
        Ok(self.multi_get_result(entries, level))
    }

    /// Builds the result from entries that were just read.
    fn multi_get_result(&self, mut entries: Vec<Option<Entry>>, level: ReadLevel) -> MultiGetResult {
        // Read after the entries, so it covers them and possibly more.
        let (seen, now_ms) = (self.session_vector(&self.shard.seen(), None), self.shared.hlc.physical_ms());
        let receipt = self.read_receipt(level, None, seen);
        let is_live = |entry: &Entry| entry.value.is_some() && !entry.is_expired_at(now_ms);
        let mut covering = receipt.seen.clone();
        entries.iter().flatten().for_each(|entry| entry.add_dots_to(&mut covering));
        if covering == receipt.seen {
            entries.iter_mut().for_each(|entry| drop(entry.take_if(|entry| !is_live(entry))));
            return MultiGetResult::SharedReceipt { entries, receipt };
        }
        let each = entries.into_iter().map(|entry| {
            let mut receipt = receipt.clone();
            entry.iter().for_each(|entry| entry.add_dots_to(&mut receipt.seen));
            let entry = entry.filter(is_live);
            receipt.version = entry.as_ref().map(|entry| entry.version);
            Ok(ReadResult { entry, receipt })
        });
        MultiGetResult::PerKey(each.collect())
    }

    /// Reads the local entries, including tombstones and expired ones. Cache misses go to disk in one blocking call.
    pub(crate) async fn look_up_all(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Entry>>, StorageError> {
        let (mut entries, mut absent) = (Vec::with_capacity(keys.len()), Vec::new());
        let found = self.shard.entries_cached(&keys)?;
        for ((key, found), index) in keys.into_iter().zip(found).zip(0..) {
            entries.push(match found {
                ApLookup::Known(entry) => entry,
                ApLookup::WouldBlock => {
                    absent.push((index, key));
                    None
                }
            });
        }
        if !absent.is_empty() {
            let shard = self.shard.clone();
            let read = move || {
                let read = absent.into_iter().map(|(index, key): (usize, Bytes)| Ok((index, shard.entry(&key)?)));
                read.collect::<Result<Vec<_>, StorageError>>()
            };
            self.shared.env.blocking.run(read).await?.into_iter().for_each(|(index, entry)| entries[index] = entry);
        }
        Ok(entries)
    }

    /// Returns the local entry for keys that enough replicas confirm, and reads the rest individually.
    async fn read_by_digest(
        &self,
        keys: Vec<Bytes>,
        level: ReadLevel,
        needed: fn(usize) -> usize,
        context: &RequestContext,
    ) -> Result<Vec<Result<ReadResult, ReadError>>, ReadError> {
        let (began, deadline) = (Instant::now(), Instant::now() + context.timeout);
        let quorum = JointQuorum::of(&self.config(), self.id);
        let entries = self.look_up_all(keys.clone()).await.map_err(|error| self.read_error(error))?;
        let digests = keys.iter().cloned().zip(entries.iter().map(|entry| digest_of(entry.as_ref())));
        let request = DigestReadRequest { epoch: quorum.epoch, digests: digests.collect() };
        let found = self.multi_get_result(entries, level).into_per_key();
        let matches_quorum = self.compare_digests(&request, &quorum, needed, deadline).await;
        let asks_all = matches!(level, ReadLevel::All | ReadLevel::Bounded(_));
        let staleness = asks_all.then(|| began.elapsed());
        let rest: Vec<Bytes> =
            keys.into_iter().zip(&matches_quorum).filter(|(_, is_match)| !**is_match).map(|(key, _)| key).collect();
        let context = RequestContext { timeout: deadline.saturating_duration_since(Instant::now()), ..context.clone() };
        let mut rest = self.read_each(rest, level, &context).await.into_iter();
        let results = found.into_iter().zip(matches_quorum).map(|(found, is_match)| match is_match {
            true => found.map(|found| ReadResult { receipt: Receipt { staleness, ..found.receipt }, ..found }),
            false => rest.next().expect("every differing key was read again"),
        });
        Ok(results.collect())
    }

    /// Returns, for each key, whether enough replicas have the same entry. Stops waiting once a quorum has responded.
    async fn compare_digests(
        &self,
        request: &DigestReadRequest,
        quorum: &JointQuorum,
        needed: fn(usize) -> usize,
        deadline: Instant,
    ) -> Vec<bool> {
        let (count, payload) = (request.digests.len(), request.encode());
        let rpc_timeout = deadline.saturating_duration_since(Instant::now());
        let mut responses: FuturesUnordered<BoxFuture<'_, _>> = FuturesUnordered::new();
        for peer in self.others() {
            let response = self.send(MessageKind::DigestRead, Lane::Data, peer, payload.clone(), rpc_timeout);
            responses.push(response.map(move |response| (peer.0, response)).boxed());
        }
        let (mut is_joint, mut responders) = (self.is_joint(), BTreeSet::from([self.id]));
        // Per key index, the replicas that differ. Usually empty.
        let mut differing: BTreeMap<usize, BTreeSet<ReplicaId>> = BTreeMap::new();
        while !quorum.is_quorum(&responders, needed, is_joint)
            && let Ok(Some((replica, response))) = timeout_at(deadline, responses.next()).await
        {
            let Some(decoded) = response.ok().and_then(|response| DigestReadResponse::decode(response, count).ok())
            else {
                continue;
            };
            // Ignore a replica in another epoch; the single-key reads handle that.
            if decoded.header.epoch != quorum.epoch {
                continue;
            }
            is_joint |= decoded.header.is_joint;
            responders.insert(replica);
            for index in decoded.indexes {
                differing.entry(index).or_default().insert(replica);
            }
        }
        let mut matches_quorum = vec![quorum.is_quorum(&responders, needed, is_joint); count];
        for (index, others) in differing {
            matches_quorum[index] = quorum.is_quorum(&(&responders - &others), needed, is_joint);
        }
        matches_quorum
    }
}
