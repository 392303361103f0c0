//! Multi-get on an AP shard.
//!
//! Levels `one` and `session` read locally. `quorum`, `all` and `bounded` send the local digests to each peer in one
//! message, which nearly always confirms all keys. Keys that differ or lack enough confirmations are read individually.
//!
//! **Invariant.** As for a single key (`read`): as many replicas as the level requires confirmed the returned entry
//! after the read began.

use super::{ReadCoordinator, replicated_dots::session_vector, unsupported_level};
use crate::{
    ap::{
        codec::digest_read::{DigestReadRequest, DigestReadResponse, digest_of},
        membership::joint_quorum::JointQuorum,
    },
    net::{handshake::majority, message::MessageKind},
    replicator::{MultiGetResult, ReadResult, RequestContext},
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use kvorum_api::{ReadError, ReadLevel, Receipt, ReplicaId};
use kvorum_storage::{Entry, planted};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::{Instant, timeout_at};

/// Limit on concurrent single-key reads.
const CONCURRENT_READS_MAX: usize = 32;

/// Reads several keys and returns one result for each, in order.
pub(crate) async fn read_many(
    reads: &ReadCoordinator,
    keys: Vec<Bytes>,
    level: ReadLevel,
    context: RequestContext,
) -> MultiGetResult {
    let count = keys.len();
    let read = async {
        reads.core.check_open()?;
        reads.check_may_read(level, &context)?;
        if reads.check_clock().is_err() {
            // The clock cannot judge expiry. The keys are read individually, so that those without a time to live still
            // succeed.
            reads.core.node.health.wait_for_clock_check(context.timeout).await;
            return Ok(MultiGetResult::PerKey(read_each(reads, keys, level, &context).await));
        }
        let needed: fn(usize) -> usize = match level {
            ReadLevel::One => return read_all_local(reads, keys, level).await,
            ReadLevel::Session => {
                let seen = reads.session_writes(context.session.as_ref())?;
                if reads.core.shard.vector().covers(&seen) || planted!("token-ignored") {
                    return read_all_local(reads, keys, level).await;
                }
                return Ok(MultiGetResult::PerKey(read_each(reads, keys, level, &context).await));
            }
            ReadLevel::Quorum => majority,
            ReadLevel::All | ReadLevel::Bounded(_) => |replicas| replicas,
            ReadLevel::Linearizable | ReadLevel::Local => return Err(unsupported_level(level)),
        };
        read_by_digest(reads, keys, level, needed, &context).await.map(MultiGetResult::PerKey)
    };
    let result = read.await;
    reads.core.check_open().and(result).unwrap_or_else(|error| MultiGetResult::PerKey(vec![Err(error); count]))
}

/// Reads each key individually.
async fn read_each(
    reads: &ReadCoordinator,
    keys: Vec<Bytes>,
    level: ReadLevel,
    context: &RequestContext,
) -> Vec<Result<ReadResult, ReadError>> {
    let reads = stream::iter(keys.into_iter().map(|key| reads.read(key, level, context.clone()).boxed()));
    reads.buffered(CONCURRENT_READS_MAX).collect().await
}

async fn read_all_local(
    reads: &ReadCoordinator,
    keys: Vec<Bytes>,
    level: ReadLevel,
) -> Result<MultiGetResult, ReadError> {
    let entries = reads.core.look_up_all(keys).await.map_err(|error| reads.read_error(error))?;
    Ok(multi_get_result(reads, entries, level))
}

/// Builds the result from entries that were just read.
fn multi_get_result(reads: &ReadCoordinator, mut entries: Vec<Option<Entry>>, level: ReadLevel) -> MultiGetResult {
    // The vector is read after the entries, so that it covers them and possibly more.
    let seen = session_vector(&reads.core, &reads.core.shard.seen(), None);
    let now_ms = reads.core.node.hlc.physical_ms();
    let receipt = reads.receipt(level, None, seen);
    let is_live = |entry: &Entry| entry.value.is_some() && !entry.is_expired_at(now_ms);
    let mut covering = receipt.seen.clone();
    for entry in entries.iter().flatten() {
        entry.add_dots_to(&mut covering);
    }
    if covering == receipt.seen {
        for entry in entries.iter_mut() {
            entry.take_if(|entry| !is_live(entry));
        }
        return MultiGetResult::SharedReceipt { entries, receipt };
    }
    let each = entries.into_iter().map(|entry| {
        let mut receipt = receipt.clone();
        if let Some(entry) = entry.as_ref() {
            entry.add_dots_to(&mut receipt.seen);
        }
        let entry = entry.filter(is_live);
        receipt.version = entry.as_ref().map(|entry| entry.version);
        Ok(ReadResult { entry, receipt })
    });
    MultiGetResult::PerKey(each.collect())
}

/// Returns the local entry for keys that enough replicas confirm, and reads the rest individually.
async fn read_by_digest(
    reads: &ReadCoordinator,
    keys: Vec<Bytes>,
    level: ReadLevel,
    needed: fn(usize) -> usize,
    context: &RequestContext,
) -> Result<Vec<Result<ReadResult, ReadError>>, ReadError> {
    let began = Instant::now();
    let deadline = Instant::now() + context.timeout;
    let quorum = reads.quorum();
    let entries = reads.core.look_up_all(keys.clone()).await.map_err(|error| reads.read_error(error))?;
    let digests = keys.iter().cloned().zip(entries.iter().map(|entry| digest_of(entry.as_ref())));
    let request = DigestReadRequest { epoch: quorum.epoch, digests: digests.collect() };
    let found = multi_get_result(reads, entries, level).into_per_key();
    let matches_quorum = compare_digests(reads, &request, &quorum, needed, deadline).await;
    let asks_all = matches!(level, ReadLevel::All | ReadLevel::Bounded(_));
    let staleness = asks_all.then(|| began.elapsed());
    let rest: Vec<Bytes> =
        keys.into_iter().zip(&matches_quorum).filter(|(_, is_match)| !**is_match).map(|(key, _)| key).collect();
    let context = RequestContext { timeout: deadline.saturating_duration_since(Instant::now()), ..context.clone() };
    let mut rest = read_each(reads, rest, level, &context).await.into_iter();
    let results = found.into_iter().zip(matches_quorum).map(|(found, is_match)| match is_match {
        true => found.map(|found| ReadResult { receipt: Receipt { staleness, ..found.receipt }, ..found }),
        false => rest.next().expect("every differing key was read again"),
    });
    Ok(results.collect())
}

/// Returns, for each key, whether enough replicas have the same entry. Stops waiting once a quorum has responded.
async fn compare_digests(
    reads: &ReadCoordinator,
    request: &DigestReadRequest,
    quorum: &JointQuorum,
    needed: fn(usize) -> usize,
    deadline: Instant,
) -> Vec<bool> {
    let count = request.digests.len();
    if reads.core.local_header().epoch != quorum.epoch {
        return vec![false; count];
    }
    let payload = request.encode();
    let decode = move |bytes| DigestReadResponse::decode(bytes, count);
    let mut responses = reads.broadcast(MessageKind::DigestRead, payload, deadline, decode);
    let mut is_joint = reads.core.is_joint_in(quorum.epoch);
    let mut responders = BTreeSet::from([reads.core.id]);
    // Per key index, the replicas that differ. Usually empty.
    let mut differing: BTreeMap<usize, BTreeSet<ReplicaId>> = BTreeMap::new();
    while !quorum.is_quorum(&responders, needed, is_joint)
        && let Ok(Some((replica, response))) = timeout_at(deadline, responses.next()).await
    {
        let Ok(decoded) = response else { continue };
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
