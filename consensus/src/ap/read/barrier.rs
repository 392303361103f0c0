//! The read barrier of an AP replica: waits until its own rows cover what enough replicas had when the call began.
//!
//! The replica's rows may also contain writes that no other replica has yet. So a query that read them ends by waiting
//! until enough replicas cover this replica. That wait takes the place of read repair.

use super::{ReadCoordinator, replicated_dots::trimmed_dots, unsupported_level};
use crate::{
    ap::{
        codec::{ReadRequest, ReadResponse},
        error::ApError,
        replica_core::Peer,
    },
    net::{handshake::majority, message::MessageKind, transport::Lane},
    replicator::RequestContext,
};
use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use kvorum_api::{ReadError, ReadLevel, Receipt, VersionVector};
use kvorum_storage::{ap_shard::RUNS_MAX, planted};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// How long the barrier waits for missing writes. Writes in flight arrive within this time. A replica that still lacks
/// some needs repair, which is too slow to wait for.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);
const CATCH_UP_POLL: Duration = Duration::from_millis(1);

pub(crate) async fn read_barrier(
    reads: &ReadCoordinator,
    level: ReadLevel,
    context: &RequestContext,
) -> Result<Receipt, ReadError> {
    reads.check_may_read_range(level, context).await?;
    let began = Instant::now();
    let deadline = Instant::now() + context.timeout;
    let wanted = match level {
        ReadLevel::One => VersionVector::new(),
        ReadLevel::Session => {
            // The receipt carries only this replica's vector, so that vector must first cover the trimmed dots too.
            // Otherwise the session could see rows that its token does not cover.
            let mut wanted = trimmed_dots(&reads.core);
            wanted.join(&reads.session_writes(context.session.as_ref())?);
            wanted
        }
        ReadLevel::Quorum | ReadLevel::All | ReadLevel::Bounded(_) => {
            gather(reads, level, reads.peers(), &VersionVector::new(), deadline).await?
        }
        ReadLevel::Linearizable | ReadLevel::Local => return Err(unsupported_level(level)),
    };
    let deadline = deadline.min(Instant::now() + CATCH_UP_MAX);
    while !reads.core.shard.vector().covers(&wanted) && !planted!("barrier-not-awaited") {
        if Instant::now() >= deadline {
            return Err(reads.level_error(level, "this replica lacks writes that others have".to_owned()));
        }
        sleep(CATCH_UP_POLL).await;
    }
    let staleness = matches!(level, ReadLevel::All | ReadLevel::Bounded(_)).then(|| began.elapsed());
    if matches!((level, staleness), (ReadLevel::Bounded(bound), Some(staleness)) if staleness > bound) {
        return Err(reads.level_error(level, "confirming it with the other replicas took longer".to_owned()));
    }
    Ok(Receipt { staleness, ..reads.receipt(level, None, VersionVector::clone(&reads.core.shard.vector())) })
}

/// Whether as many replicas as `level` counts have every write that this one has shown so far, after a short wait.
pub(crate) async fn confirm_local_reads(reads: &ReadCoordinator, level: ReadLevel, timeout: Duration) -> bool {
    if reads.core.fence().is_closed() {
        return false;
    }
    if !matches!(level, ReadLevel::Quorum | ReadLevel::All) || planted!("query-leaves-behind") {
        return true;
    }
    let mut peers = reads.peers();
    peers.retain(|(replica, _)| !reads.core.shard.has_overflow_for(*replica));
    let shown = reads.core.shard.seen();
    !shown.is_full(RUNS_MAX) && gather(reads, level, peers, &shown, Instant::now() + timeout).await.is_ok()
}

/// Asks a peer for its vector until that covers `required`, or writes in flight have had time to arrive.
async fn poll_peer(
    reads: &ReadCoordinator,
    peer: Peer,
    request: Bytes,
    required: &VersionVector,
    deadline: Instant,
) -> Result<ReadResponse, ApError> {
    let mut pause = CATCH_UP_POLL;
    loop {
        let time_left = deadline.saturating_duration_since(Instant::now());
        let answer = reads.core.send(MessageKind::Read, Lane::Data, peer, request.clone(), time_left).await?;
        let answer = ReadResponse::decode(answer)?;
        if answer.covers.covers(required) {
            return Ok(answer);
        }
        if pause > CATCH_UP_MAX {
            return Err(ApError::PeerCatchingUp(peer.0, peer.1));
        }
        sleep(pause).await;
        pause *= 2;
    }
}

/// The union of the version vectors of enough replicas that each cover `required`, counted as for a read while the
/// membership changes.
async fn gather(
    reads: &ReadCoordinator,
    level: ReadLevel,
    peers: Vec<Peer>,
    required: &VersionVector,
    deadline: Instant,
) -> Result<VersionVector, ReadError> {
    let quorum = reads.quorum();
    let mut is_joint = reads.core.is_joint_in(quorum.epoch);
    // The key is arbitrary. The read is sent only because its response carries the peer's vector and a header that
    // shows whether the peer counts.
    let key = reads.core.shard.spec().range.start.clone();
    let request = ReadRequest { epoch: quorum.epoch, known_digest: None, key }.encode();
    let mut answers = FuturesUnordered::new();
    for peer in peers {
        let answer = poll_peer(reads, peer, request.clone(), required, deadline);
        answers.push(async move { (peer.0, answer.await) });
    }
    let needed = |replicas| if level == ReadLevel::Quorum { majority(replicas) } else { replicas };
    let mut heard = BTreeSet::from([reads.core.id]);
    let mut union = VersionVector::new();
    let mut problem = "timed out".to_owned();
    while !quorum.is_quorum(&heard, needed, is_joint) {
        let Ok(Some((from, answer))) = timeout_at(deadline, answers.next()).await else {
            let why = format!("{} of {} replicas answered: {problem}", heard.len(), quorum.len());
            return Err(reads.level_error(level, why));
        };
        match answer {
            Ok(answer) if answer.header.epoch != quorum.epoch => {
                problem = format!("replica {from} {}", answer.header.why_not_counted());
            }
            Ok(answer) if answer.has_overflow || answer.covers.is_full(RUNS_MAX) => {
                problem = format!("replica {from} is being repaired");
            }
            Ok(answer) => {
                is_joint |= answer.header.is_joint;
                heard.insert(from);
                union.join(&answer.covers);
            }
            Err(error) => problem = error.to_string(),
        }
    }
    Ok(union)
}
