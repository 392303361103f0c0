//! Requests that meet a conversion: they are held during its pause, and then go to the keyspace that has the name.
//!
//! ```text
//!   paused, by the map or by a shard ─▶ wait ─┬─ reopened or replaced ─▶ resolve the name again, and repeat
//!                                             └─ near the deadline ────▶ the paused error, which clients retry
//! ```
//!
//! A call of a frame is repeated by its client, so usually the node only delays the call's error. Which error it gets
//! matters: a client drops its request id, as an AP keyspace requires, only if its *first* attempt gets
//! `REQUEST_ID_EXPIRED`.
//!
//! **Invariant.** Only a request without effect is repeated. The shards' fences keep requests out, not this file.

use super::{Deadline, Frontend, RequestHeader, RequestId, ResolvedRequest, recall, router::Keyspace};
use crate::error::{Error, Reason};
use futures::future::BoxFuture;
use kvorum_api::{
    Effect, KeyspaceId, ShardId, WriteError,
    frame::{Operation, Outcome},
};
use kvorum_consensus::metadata::ClusterMap;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// How long before its deadline a held request is answered, so that the caller learns that the request had no effect
/// instead of timing out.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(250);
/// The delay between attempts on a replica that is still closed although the map shows no pause.
const REOPEN_INTERVAL: Duration = Duration::from_millis(20);

/// How the wait for a pause ended.
pub enum PauseEnd {
    Reopened,
    Replaced(Arc<Keyspace>),
    /// The deadline is near, or the node drains.
    Abandoned,
}

impl PauseEnd {
    /// The answer to a request that met the pause at `shard`, and that its caller must repeat.
    pub fn error(&self, shard: ShardId, has_id: bool) -> WriteError {
        match self {
            PauseEnd::Reopened | PauseEnd::Abandoned => WriteError::Paused { shard },
            PauseEnd::Replaced(successor) if has_id && recall::refuses_ids(&successor.row) => recall::id_refused(),
            PauseEnd::Replaced(successor) => WriteError::StaleEpoch {
                shard,
                epoch: successor.shards()[0].row.epoch,
                why: "its keyspace was converted, and has new shards: send the request again".to_owned(),
            },
        }
    }
}

/// What became of a call in [`Frontend::hold_call`].
pub(super) struct HeldCall {
    pub end: PauseEnd,
    /// The final answer to a write whose request id is refused. Without one, the call has had no effect.
    pub answer: Option<Result<Outcome, Error>>,
}

/// Whether a write goes to [`Frontend::hold_call`] instead of being routed.
///
/// A request id that the keyspace no longer accepts is refused before routing. A client drops its id only if its first
/// attempt gets that refusal, so it would keep the id after a redirect.
#[inline]
pub(super) fn must_hold_write(keyspace: &Keyspace, epoch: u64, has_id: bool) -> bool {
    must_wait(keyspace, epoch) || (has_id && recall::refuses_ids(&keyspace.row))
}

/// Whether a request must wait for a conversion: the keyspace is paused, or `epoch` is above the epochs of all its
/// shards. Such an epoch belongs to the new shards, so the caller has seen a swap that this node has not.
#[inline]
pub(super) fn must_wait(keyspace: &Keyspace, epoch: u64) -> bool {
    keyspace.row.is_converting()
        && (keyspace.row.is_paused() || keyspace.shards().iter().all(|route| route.row.epoch < epoch))
}

pub fn is_paused_in(map: &ClusterMap, keyspace: KeyspaceId) -> bool {
    map.keyspaces.get(&keyspace).is_some_and(|row| row.is_paused())
}

/// Whether a pause or a swap may have caused an error. A node that has seen the swap refuses the levels, ids, tokens
/// and shards of the old keyspace.
fn may_be_interrupted(keyspace: &Keyspace, error: &Error) -> bool {
    let is_mismatch = matches!(
        error.reason(),
        Reason::LevelNotOffered
            | Reason::Malformed
            | Reason::RequestIdExpired
            | Reason::ShardUnavailable
            | Reason::SnapshotNotFound
    );
    error.effect() == Effect::None && (error.is_paused() || (is_mismatch && keyspace.row.is_converting()))
}

impl Frontend {
    /// The keyspace that a conversion has put in the place of this one.
    #[must_use]
    pub fn successor_of(&self, keyspace: &Keyspace) -> Option<Arc<Keyspace>> {
        let row = &keyspace.row;
        let current = self.router.table().keyspace(&row.name).ok()?.clone();
        if current.row.id != row.id && current.row.origin() == row.origin() { Some(current) } else { None }
    }

    /// Waits for the end of a pause that a request has met.
    pub(super) async fn wait_out_pause(&self, keyspace: &Keyspace, expires_at: Instant) -> PauseEnd {
        let time_left = expires_at.saturating_duration_since(Instant::now()).saturating_sub(DEADLINE_MARGIN);
        let id = keyspace.row.id;
        let waiting = async {
            if !keyspace.row.is_paused() {
                // Either this node's map has not seen the pause, or the shard has not seen its end.
                drop(Box::pin(self.node.catch_up_with_map(CATCH_UP_TIMEOUT)).await);
                sleep(REOPEN_INTERVAL).await;
            }
            let mut maps = self.node.metadata().watch_routing();
            maps.wait_for(|map| !is_paused_in(map, id)).await.is_ok()
        };
        let has_ended = tokio::select! {
            biased;
            () = sleep(time_left) => false,
            () = self.wait_for_drain() => false,
            has_ended = waiting => has_ended,
        };
        if !has_ended {
            return PauseEnd::Abandoned;
        }
        self.refresh_routes();
        self.successor_of(keyspace).map_or(PauseEnd::Reopened, PauseEnd::Replaced)
    }

    /// Holds a call that a conversion keeps from being routed, until the pause ends if there is one. If the keyspace
    /// that then has the name refuses request ids, a `write` with one gets its stored outcome or that refusal.
    pub(super) async fn hold_call(
        &self,
        keyspace: &Arc<Keyspace>,
        epoch: u64,
        write: Option<(RequestId, Vec<Operation>)>,
        deadline: Deadline,
    ) -> HeldCall {
        let end = if must_wait(keyspace, epoch) {
            self.wait_out_pause(keyspace, deadline.expires_at).await
        } else {
            // The swap happened before the call arrived, so `keyspace` is itself the successor.
            PauseEnd::Replaced(keyspace.clone())
        };
        let answer = match (&end, write) {
            (PauseEnd::Replaced(successor), Some((id, operations))) if recall::refuses_ids(&successor.row) => {
                Some(recall::settle(self, &successor.row, id, operations, deadline).await)
            }
            _ => None,
        };
        HeldCall { end, answer }
    }

    /// Holds a request that failed with `error` until the pause ends, if a conversion of `keyspace` may be the cause.
    /// Returns `None` if the caller should report the error, and `Some` if it can repeat the request.
    pub fn hold<'a>(
        &'a self,
        keyspace: &'a Keyspace,
        error: &'a Error,
        expires_at: Instant,
    ) -> BoxFuture<'a, Option<PauseEnd>> {
        // Boxed, so that this rare path does not enlarge every request's future.
        Box::pin(async move {
            if !may_be_interrupted(keyspace, error) {
                return None;
            }
            match self.wait_out_pause(keyspace, expires_at).await {
                PauseEnd::Abandoned => None,
                PauseEnd::Reopened if !error.is_paused() => None,
                end => Some(end),
            }
        })
    }

    /// [`Frontend::hold`], and then prepares the request's next attempt.
    ///
    /// # Errors
    /// `error` if that stands, or the header does not suit the new keyspace.
    pub async fn resolve_after_pause(
        &self,
        header: &RequestHeader,
        resolved: &mut ResolvedRequest,
        deadline: &mut Deadline,
        error: Error,
    ) -> Result<(), Error> {
        if self.hold(&resolved.keyspace, &error, deadline.expires_at).await.is_none() {
            return Err(error);
        }
        self.resolve_again(header, resolved, deadline)
    }

    /// Prepares the next attempt of a request that was held.
    pub(super) fn resolve_again(
        &self,
        header: &RequestHeader,
        resolved: &mut ResolvedRequest,
        deadline: &mut Deadline,
    ) -> Result<(), Error> {
        *resolved = ResolvedRequest { trace: resolved.trace.clone(), ..self.resolve(header)? };
        deadline.restart();
        Ok(())
    }
}
