//! Takes a watch from a shard that was split to the shards that follow it.
//!
//! ```text
//!   parent:  … 41 42 43 │ sealed        first child:   44 45 …
//!                                       second child:  44 45 …
//! ```
//!
//! **Invariant.** A child is followed only once its parent has sent everything, and from the parent's last position. If
//! the parent is gone before that, the watch reports a gap.

use super::{
    CursorError, Watch, WatchError,
    cursor::{Scope, ShardScope},
    follower::{Follower, Interruption},
    stream::shared_of,
};
use crate::{
    ClientError,
    failure::{Failure, STALE_EPOCH},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use kvorum_api::{KeyspaceId, PlacementRange, ShardId, WatchPosition, proto};
use prost::Message as _;
use std::sync::Arc;
use tokio::sync::watch;

/// Shards that are subscribed to at once.
const OPENING_MAX: usize = 64;

/// How often a watch from the beginning moves on to a changelog's new start.
const TRIMS_MAX: usize = 3;

/// Stands for a whole keyspace, in the question for its oldest shards.
const WHOLE_KEYSPACE: ShardId = ShardId(0);

/// A node's answer that other shards follow this one.
#[derive(Debug)]
pub(super) struct Successors {
    /// In placement order.
    shards: Vec<proto::Shard>,
    /// Whether the shard is gone with its changes.
    is_expired: bool,
    pub(super) failure: Failure,
}

/// What a subscription does about changes that are no longer kept.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnGap {
    /// Reports them once no replica has them.
    Confirm,
    /// Reports them at once.
    Report,
    /// Goes on with the oldest change.
    Skip,
}

/// A follower with the outcome of its subscription, which is never [`Interruption::Replaced`].
pub(super) struct Opened {
    pub(super) follower: Follower,
    pub(super) first: Result<proto::ShardUpdate, Interruption>,
    pub(super) was_trimmed: bool,
}

/// What a follower yields.
pub(super) enum Step {
    Update(proto::ShardUpdate),
    /// Never [`Interruption::Replaced`].
    Interrupted(Interruption),
    /// These take its place, and are not subscribed yet.
    Split(Vec<Follower>),
    /// It is gone with changes that were not delivered. These are at the oldest positions that are left.
    Expired(Vec<Follower>),
}

/// What a failure says about the history of a shard, if anything.
pub(super) fn interruption_of(failure: &Failure, keyspace: KeyspaceId, shard: ShardId) -> Option<Interruption> {
    if !failure.is(STALE_EPOCH) {
        return None;
    }
    if failure.metadata("recovered").is_some() {
        return Some(Interruption::Cursor(CursorError::Recovered(shard)));
    }
    let shards_in = |name| {
        let listed = proto::Keyspace::decode(&STANDARD.decode(failure.metadata(name)?).ok()?[..]).ok()?;
        if listed.id == keyspace.0 && !listed.shards.is_empty() { Some(listed.shards) } else { None }
    };
    let (shards, is_expired) = match (shards_in("children"), shards_in("oldest")) {
        (Some(children), _) => (children, false),
        (None, Some(oldest)) => (oldest, true),
        // The node's build has no splits.
        (None, None) if shard == WHOLE_KEYSPACE => (Vec::new(), true),
        (None, None) => return None,
    };
    Some(Interruption::Replaced(Box::new(Successors { shards, is_expired, failure: failure.clone() })))
}

fn scope_of(shard: &proto::Shard) -> ShardScope {
    ShardScope { id: ShardId(shard.id), incarnation: shard.incarnation, start: shard.start.clone() }
}

/// The scope in which a watch from the beginning starts: with the retired shards that still have changes.
pub(super) async fn oldest_scope(watch: &Watch, scope: Scope) -> Result<Scope, WatchError> {
    // Every child of a split has a later incarnation than its parent.
    let Some(child) = scope.shards.iter().find(|shard| shard.incarnation > 0) else { return Ok(scope) };
    let whole = ShardScope { id: WHOLE_KEYSPACE, incarnation: 0, start: child.start.clone() };
    let mut follower = Follower::new(Arc::new(shared_of(watch, &scope)), whole, None, watch::channel(0).1);
    match follower.subscribe(false).await {
        Err(Interruption::Replaced(oldest)) if !oldest.shards.is_empty() => {
            Ok(scope.with_shards(oldest.shards.iter().map(scope_of).collect()))
        }
        Err(Interruption::Unavailable(failure) | Interruption::Refused(failure)) => {
            Err(ClientError::Failed(failure).into())
        }
        Err(Interruption::Cursor(error)) => Err(error.into()),
        Ok(_) | Err(Interruption::Replaced(_) | Interruption::Truncated(_)) => Ok(scope),
    }
}

impl Successors {
    /// Whether going on with them loses changes. A watch that has delivered nothing and starts now loses none.
    fn has_gap(&self, follower: &Follower) -> bool {
        let has_begun = |position: &proto::ShardPosition| {
            position.next_seq > 0 && !position.snapshot_after.as_ref().is_some_and(Bytes::is_empty)
        };
        self.is_expired && follower.position.as_ref().is_some_and(has_begun)
    }

    fn followers(&self, parent: &Follower) -> Vec<Follower> {
        let mut followers = Vec::new();
        for shard in &self.shards {
            let mut position = parent.position.clone();
            if let Some(position) = &mut position {
                if self.has_gap(parent) {
                    position.next_seq = 1;
                    position.snapshot_after = None;
                } else if let Some(plain) = WatchPosition::from_proto(position) {
                    let range = PlacementRange { start: shard.start.clone(), end: shard.end.clone() };
                    *position = (&plain.in_child(&range)).into();
                }
            }
            followers.push(parent.successor(scope_of(shard), position, self.shards.len()));
        }
        followers
    }
}

/// Subscribes each follower, or the shards that have taken its place. In placement order.
pub(super) fn subscribe_all(followers: Vec<Follower>, on_gap: OnGap) -> BoxStream<'static, Opened> {
    let opened = stream::iter(followers).map(move |follower| subscribe(follower, on_gap));
    opened.buffered(OPENING_MAX).flat_map(stream::iter).boxed()
}

async fn subscribe(mut follower: Follower, on_gap: OnGap) -> Vec<Opened> {
    let mut first = follower.subscribe(on_gap == OnGap::Confirm).await;
    let mut was_trimmed = false;
    // The changelog may be trimmed again before the next attempt.
    for _ in 0..TRIMS_MAX {
        let (OnGap::Skip, Err(Interruption::Truncated(oldest))) = (on_gap, &first) else { break };
        follower.position = Some(oldest.clone());
        was_trimmed = true;
        first = follower.subscribe(false).await;
    }
    let successors = match first {
        Err(Interruption::Replaced(successors)) => successors,
        first => return vec![Opened { follower, first, was_trimmed }],
    };
    let has_gap = successors.has_gap(&follower);
    let followers = successors.followers(&follower);
    let mut all = Vec::new();
    if has_gap && on_gap != OnGap::Skip {
        for follower in at_oldest(followers).await {
            let first = Err(Interruption::Truncated(follower.position.clone().unwrap_or_default()));
            all.push(Opened { follower, first, was_trimmed });
        }
        return all;
    }
    let mut opened = subscribe_all(followers, on_gap);
    while let Some(mut successor) = opened.next().await {
        successor.was_trimmed |= was_trimmed || has_gap;
        all.push(successor);
    }
    all
}

/// Moves followers that are at the first seq to the oldest change that their shards have.
async fn at_oldest(followers: Vec<Follower>) -> Vec<Follower> {
    let mut opened = subscribe_all(followers, OnGap::Report);
    let mut moved = Vec::new();
    while let Some(Opened { mut follower, first, .. }) = opened.next().await {
        if let Err(Interruption::Truncated(oldest)) = first {
            follower.position = Some(oldest);
        }
        moved.push(follower);
    }
    moved
}

/// As [`Follower::next`], across a split.
pub(super) async fn next(follower: &mut Follower) -> Step {
    match follower.next().await {
        Ok(update) => Step::Update(update),
        Err(Interruption::Replaced(successors)) if successors.has_gap(follower) => {
            Step::Expired(Box::pin(at_oldest(successors.followers(follower))).await)
        }
        Err(Interruption::Replaced(successors)) => Step::Split(successors.followers(follower)),
        Err(interruption) => Step::Interrupted(interruption),
    }
}

/// The scope with the shards of `successors` in place of the one at `index`.
pub(super) fn replaced(scope: &Scope, index: usize, successors: &[Follower]) -> Arc<Scope> {
    let mut shards = scope.shards.clone();
    shards.splice(index..=index, successors.iter().map(|follower| follower.shard.clone()));
    Arc::new(scope.with_shards(shards))
}
