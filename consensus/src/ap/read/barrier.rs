//! The read barrier of an AP replica: waits until its own rows cover what enough replicas had when the call began.

use super::{ReadCoordinator, unsupported_level};
use crate::{
    ap::{
        codec::{ReadRequest, ReadResponse},
        membership::joint_quorum::JointQuorum,
    },
    net::{handshake::majority, message::MessageKind},
    replicator::RequestContext,
};
use futures::StreamExt;
use kvorum_api::{ReadError, ReadLevel, Receipt, VersionVector};
use kvorum_storage::{ap_shard::RUNS_MAX, planted};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// Writes in flight arrive within this. A replica that lacks some for longer needs repair, which takes longer.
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
        ReadLevel::Session => reads.session_writes(context.session.as_ref())?,
        ReadLevel::Quorum => gather(reads, level, majority, deadline).await?,
        ReadLevel::All | ReadLevel::Bounded(_) => gather(reads, level, |all| all, deadline).await?,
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

/// The union of the version vectors of enough replicas, counted as for a read while the membership changes.
async fn gather(
    reads: &ReadCoordinator,
    level: ReadLevel,
    needed: fn(usize) -> usize,
    deadline: Instant,
) -> Result<VersionVector, ReadError> {
    let quorum = JointQuorum::of(&reads.core.config(), reads.core.id);
    let mut is_joint = reads.core.is_joint_in(quorum.epoch);
    // Any key will do: the answer to a read carries the vector and shows whether it counts.
    let key = reads.core.shard.spec().range.start.clone();
    let request = ReadRequest { epoch: quorum.epoch, known_digest: None, key }.encode();
    let mut answers = reads.broadcast(MessageKind::Read, request, deadline, ReadResponse::decode);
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
            Ok(answer) if answer.covers.is_full(RUNS_MAX) => problem = format!("replica {from} is being repaired"),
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
