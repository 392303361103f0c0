//! The read barrier of an AP replica: waits until its own rows cover what enough replicas had when the call began.

use super::unsupported_level;
use crate::{
    ap::{
        codec::{ReadRequest, ReadResponse},
        membership::joint_quorum::JointQuorum,
        replica::ApReplica,
    },
    net::{handshake::majority, message::MessageKind, transport::Lane},
    replicator::RequestContext,
};
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use kvorum_api::{ReadError, ReadLevel, Receipt, VersionVector};
use kvorum_storage::{ap_shard::RUNS_MAX, planted};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// Writes in flight arrive within this. A replica that lacks some for longer needs repair, which takes longer.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);
const CATCH_UP_POLL: Duration = Duration::from_millis(1);

pub(crate) async fn read_barrier(
    replica: &ApReplica,
    level: ReadLevel,
    context: &RequestContext,
) -> Result<Receipt, ReadError> {
    replica.check_may_read(level, context)?;
    let (began, deadline) = (Instant::now(), Instant::now() + context.timeout);
    let wanted = match level {
        ReadLevel::One => VersionVector::new(),
        ReadLevel::Session => replica.session_writes(context.session.as_ref())?,
        ReadLevel::Quorum => {
            gather(replica, majority, deadline).await.map_err(|why| replica.level_error(level, why))?
        }
        ReadLevel::All | ReadLevel::Bounded(_) => {
            gather(replica, |all| all, deadline).await.map_err(|why| replica.level_error(level, why))?
        }
        ReadLevel::Linearizable | ReadLevel::Local => return Err(unsupported_level(level)),
    };
    let deadline = deadline.min(Instant::now() + CATCH_UP_MAX);
    while !replica.shard.vector().covers(&wanted) && !planted!("bug-barrier-not-awaited") {
        if Instant::now() >= deadline {
            return Err(replica.level_error(level, "this replica lacks writes that others have".to_owned()));
        }
        sleep(CATCH_UP_POLL).await;
    }
    let staleness = matches!(level, ReadLevel::All | ReadLevel::Bounded(_)).then(|| began.elapsed());
    if matches!((level, staleness), (ReadLevel::Bounded(bound), Some(staleness)) if staleness > bound) {
        return Err(replica.level_error(level, "confirming it with the other replicas took longer".to_owned()));
    }
    Ok(Receipt { staleness, ..replica.read_receipt(level, None, VersionVector::clone(&replica.shard.vector())) })
}

/// The union of the version vectors of enough replicas, counted as for a read while the membership changes.
async fn gather(replica: &ApReplica, needed: fn(usize) -> usize, deadline: Instant) -> Result<VersionVector, String> {
    let (sets, mut has_turned) = (JointQuorum::of(&replica.config(), replica.id), replica.is_joint());
    // Any key will do: the answer to a read carries the vector and says whether it counts.
    let request =
        ReadRequest { epoch: sets.epoch, known_digest: None, key: replica.shard.spec().range.start.clone() }.encode();
    let timeout = deadline.saturating_duration_since(Instant::now());
    let ask = |seat: (_, _)| {
        replica.send(MessageKind::Read, Lane::Data, seat, request.clone(), timeout).map(move |answer| (seat.0, answer))
    };
    let mut answers: FuturesUnordered<_> = replica.others().into_iter().map(ask).collect();
    let (mut heard, mut union, mut problem) =
        (BTreeSet::from([replica.id]), VersionVector::new(), "timed out".to_owned());
    while !sets.is_quorum(&heard, needed, has_turned) {
        let Ok(Some((from, answer))) = timeout_at(deadline, answers.next()).await else {
            return Err(format!("{} of {} replicas answered: {problem}", heard.len(), sets.len()));
        };
        let answer = answer.map_err(|error| error.to_string());
        match answer.and_then(|answer| ReadResponse::decode(answer).map_err(|error| error.to_string())) {
            Ok(answer) if answer.header.epoch != sets.epoch => problem = format!("replica {from} is in another epoch"),
            Ok(answer) if answer.covers.is_full(RUNS_MAX) => problem = format!("replica {from} is being repaired"),
            Ok(answer) => {
                has_turned |= answer.header.is_joint;
                heard.insert(from);
                union.join(&answer.covers);
            }
            Err(why) => problem = why,
        }
    }
    Ok(union)
}
