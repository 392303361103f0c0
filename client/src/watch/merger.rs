//! Follows every shard of a watch in version order, and feeds their updates to the merge.
//!
//! **Invariant.** A shard is read only when the merge has used up its last update, so one that is down holds back the
//! others at their nodes, and memory stays bounded.

use super::{
    Cursor, Start, Watch, WatchError,
    cursor::{OrderedCursor, Scope},
    follower::{Follower, Interruption},
    stream::{Images, OPENING_MAX, damaged, shared_of},
};
use crate::{ClientError, Failure};
use futures::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, FuturesUnordered},
};
use kvorum_api::{
    ShardId, Stamp,
    ordered_watch::{Commit, Merge, MergePosition, OrderedPosition, OrderedUpdate, ShardCommit},
    proto,
};
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};

/// The next step of a merge.
pub(super) enum Merged {
    Commit(Commit<proto::WatchEvent>),
    /// Only the position may have moved.
    Progress,
    Stalled(ShardId, Box<Failure>),
}

/// What a shard's follower has received.
struct Arrival {
    index: usize,
    follower: Follower,
    update: Result<proto::ShardUpdate, Interruption>,
}

pub(super) struct Merger {
    pub(super) images: Images,
    scope: Arc<Scope>,
    merge: Merge<proto::WatchEvent>,
    /// The followers whose update the merge still has.
    paused: Vec<(usize, Follower)>,
    reading: FuturesUnordered<BoxFuture<'static, Arrival>>,
    /// The stamp that the merge waits for.
    wanted: watch::Sender<u64>,
    /// For each shard, since when it has resolved nothing, or when that was last reported.
    unresolved_since: Vec<Option<Instant>>,
    timeout: Duration,
    /// Whether the position may have moved since the last step.
    has_progress: bool,
}

/// The subscriptions of all shards, and their first positions.
struct Subscriptions {
    followers: Vec<Follower>,
    positions: Vec<OrderedPosition>,
    wanted: watch::Sender<u64>,
}

/// The position after every write that was acknowledged before this call.
pub(super) async fn present(watch: &Watch, scope: &Arc<Scope>) -> Result<MergePosition, WatchError> {
    let now = MergePosition::of(&vec![OrderedPosition::default(); scope.shards.len()]);
    Ok(MergePosition::of(&subscribe(watch, scope, &now, 0).await?.positions))
}

async fn subscribe(
    watch: &Watch,
    scope: &Arc<Scope>,
    position: &MergePosition,
    resolved_every_ms: u64,
) -> Result<Subscriptions, WatchError> {
    let mut shared = shared_of(watch, scope);
    shared.request.initial = false;
    let shared = Arc::new(shared);
    let wanted = watch::Sender::new(0);
    let mut followers = Vec::new();
    for (index, shard) in scope.shards.iter().enumerate() {
        let start = position.shard(index).to_proto(proto::OrderedState { resolved_every_ms, ..Default::default() });
        followers.push(Follower::new(shared.clone(), shard.clone(), Some(start), wanted.subscribe()));
    }
    let waits_for_all = watch.start != Start::Begin;
    let open = move |mut follower: Follower| async move {
        let first = follower.subscribe(waits_for_all).await;
        (follower, first)
    };
    let mut opened = stream::iter(followers).map(open).buffered(OPENING_MAX);
    let mut all = Subscriptions { followers: Vec::new(), positions: Vec::new(), wanted };
    let mut truncated = None;
    while let Some((follower, first)) = opened.next().await {
        let first = match first {
            Ok(first) => first.position,
            // The oldest cursor must skip the gap in every shard, so the others are still queried.
            Err(Interruption::Truncated(oldest)) => {
                truncated = truncated.or(Some(scope.shards[all.followers.len()].id));
                Some(oldest)
            }
            Err(Interruption::Cursor(error)) => return Err(error.into()),
            Err(Interruption::Unavailable(failure) | Interruption::Refused(failure)) => return Err(refusal(failure)),
        };
        all.positions.push(decode(first.as_ref())?.0);
        all.followers.push(follower);
    }
    match truncated {
        Some(shard) => Err(truncation(scope, shard, &all.positions)),
        None => Ok(all),
    }
}

fn decode(position: Option<&proto::ShardPosition>) -> Result<(OrderedPosition, proto::OrderedState), WatchError> {
    position.and_then(OrderedPosition::from_proto).ok_or_else(damaged)
}

fn truncation(scope: &Arc<Scope>, shard: ShardId, positions: &[OrderedPosition]) -> WatchError {
    let oldest = OrderedCursor { position: MergePosition::of(positions), rows: None };
    WatchError::Truncated { shard, oldest: Cursor::of_ordered(scope.clone(), oldest) }
}

/// A node of an older build takes a position in version order for a damaged one.
fn refusal(mut failure: Box<Failure>) -> WatchError {
    if failure.message.contains("from: is damaged") {
        failure.message =
            "a node runs an older build, which has no watches of whole transactions: upgrade every node, \
                           then run `kvctl cluster upgrade finalize`"
                .to_owned();
    }
    ClientError::Failed(failure).into()
}

impl Merger {
    /// Once this returns, no later write lies before `position`.
    pub(super) async fn open(
        watch: &Watch,
        scope: &Arc<Scope>,
        position: MergePosition,
        resolved_every_ms: u64,
    ) -> Result<Self, WatchError> {
        let Subscriptions { followers, wanted, .. } = subscribe(watch, scope, &position, resolved_every_ms).await?;
        Ok(Merger {
            images: Images::of(watch),
            scope: scope.clone(),
            merge: Merge::new(position),
            unresolved_since: vec![None; followers.len()],
            paused: followers.into_iter().enumerate().collect(),
            reading: FuturesUnordered::new(),
            wanted,
            timeout: watch.reading.timeout,
            has_progress: false,
        })
    }

    pub(super) fn position(&self) -> &MergePosition {
        self.merge.position()
    }

    /// The last Unix millisecond whose writes were all returned.
    pub(super) fn resolved_ms(&self) -> u64 {
        self.merge.resolved().next().ms().saturating_sub(1)
    }

    pub(super) async fn next(&mut self) -> Result<Merged, WatchError> {
        loop {
            if let Some(commit) = self.merge.pop() {
                return Ok(Merged::Commit(commit));
            }
            if std::mem::take(&mut self.has_progress) {
                return Ok(Merged::Progress);
            }
            let wanted = self.merge.wanted().0;
            self.wanted.send_if_modified(|sent| std::mem::replace(sent, wanted) != wanted);
            for (index, mut follower) in self.paused.extract_if(.., |(index, _)| self.merge.needs_update(*index)) {
                let read = async move {
                    let update = follower.next().await;
                    Arrival { index, follower, update }
                };
                self.reading.push(read.boxed());
            }
            let Arrival { index, follower, update } = self.reading.next().await.ok_or_else(damaged)?;
            self.paused.push((index, follower));
            if let Some(failure) = self.accept(index, update)? {
                return Ok(Merged::Stalled(self.scope.shards[index].id, failure));
            }
        }
    }

    /// Passes a shard's update to the merge. Returns why the shard is stalled, if that is to be reported.
    fn accept(
        &mut self,
        index: usize,
        update: Result<proto::ShardUpdate, Interruption>,
    ) -> Result<Option<Box<Failure>>, WatchError> {
        let update = match update {
            Ok(update) => update,
            Err(Interruption::Unavailable(failure)) => return Ok(Some(failure)),
            Err(Interruption::Refused(failure)) => return Err(refusal(failure)),
            Err(Interruption::Cursor(error)) => return Err(error.into()),
            Err(Interruption::Truncated(oldest)) => {
                let mut positions: Vec<_> = (0..self.scope.shards.len()).map(|it| self.position().shard(it)).collect();
                positions[index] = decode(Some(&oldest))?.0;
                return Err(truncation(&self.scope, self.scope.shards[index].id, &positions));
            }
        };
        let (position, state) = decode(update.position.as_ref())?;
        let commits = ShardCommit::group(&state.commits, update.events).ok_or_else(damaged)?;
        self.merge.push(index, OrderedUpdate { commits, position, resolved: Stamp(update.mark) });
        self.has_progress = true;
        let since = &mut self.unresolved_since[index];
        if state.problem.is_empty() {
            // The first update after a failover has resolved nothing.
            if update.mark > 0 {
                *since = None;
            }
            return Ok(None);
        }
        if since.get_or_insert_with(Instant::now).elapsed() < self.timeout {
            return Ok(None);
        }
        *since = Some(Instant::now());
        Ok(Some(Box::new(Failure::not_sent("UNAVAILABLE", state.problem, None))))
    }
}
