//! Follows every shard of a watch in version order, and feeds their updates to the merge.
//!
//! **Invariant.** A shard is read only when the merge has used up its last update, so one that is down holds back the
//! others at their nodes, and memory stays bounded.

use super::{
    Cursor, Start, Watch, WatchError,
    cursor::{OrderedCursor, Scope},
    follower::{Follower, Interruption},
    lineage::{self, OnGap, Opened, Step},
    stream::{Images, damaged, shared_of},
};
use crate::{ClientError, Failure};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use kvorum_api::{
    ShardId, Stamp,
    ordered_watch::{Commit, Merge, MergePosition, OrderedPosition, OrderedUpdate, ShardCommit, ShardSeqs},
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
    follower: Follower,
    step: Step,
}

pub(super) struct Merger {
    pub(super) images: Images,
    /// It changes with each split.
    pub(super) scope: Arc<Scope>,
    merge: Merge<proto::WatchEvent>,
    /// The followers whose update the merge still has.
    paused: Vec<Follower>,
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
    /// With the children of the shards that had nothing more to send.
    scope: Arc<Scope>,
    followers: Vec<Follower>,
    positions: Vec<OrderedPosition>,
    wanted: watch::Sender<u64>,
}

/// The position after every write that was acknowledged before this call, and the shards that it is of.
pub(super) async fn present(watch: &Watch, scope: &Arc<Scope>) -> Result<(Arc<Scope>, MergePosition), WatchError> {
    let now = MergePosition::of(&vec![OrderedPosition::default(); scope.shards.len()]);
    let Subscriptions { scope, positions, .. } = subscribe(watch, scope, &now, 0).await?;
    Ok((scope, MergePosition::of(&positions)))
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
    let on_gap = if watch.start == Start::Begin { OnGap::Report } else { OnGap::Confirm };
    let mut opened = lineage::subscribe_all(followers, on_gap);
    let mut all = Subscriptions { scope: scope.clone(), followers: Vec::new(), positions: Vec::new(), wanted };
    let mut truncated = None;
    while let Some(Opened { follower, first, .. }) = opened.next().await {
        let first = match first {
            Ok(first) => first.position,
            // The oldest cursor must skip the gap in every shard, so the others are still queried.
            Err(Interruption::Truncated(oldest)) => {
                truncated = truncated.or(Some(follower.shard.id));
                Some(oldest)
            }
            Err(Interruption::Cursor(error)) => return Err(error.into()),
            Err(Interruption::Replaced(successors)) => return Err(ClientError::from(successors.failure).into()),
            Err(Interruption::Unavailable(failure) | Interruption::Refused(failure)) => {
                return Err(ClientError::Failed(failure).into());
            }
        };
        all.positions.push(decode(first.as_ref())?.0);
        all.followers.push(follower);
    }
    all.scope = Arc::new(scope.with_shards(all.followers.iter().map(|follower| follower.shard.clone()).collect()));
    match truncated {
        Some(shard) => Err(truncation(&all.scope, shard, &all.positions)),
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

impl Merger {
    /// Once this returns, no later write lies before `position`.
    pub(super) async fn open(
        watch: &Watch,
        scope: &Arc<Scope>,
        position: MergePosition,
        resolved_every_ms: u64,
    ) -> Result<Self, WatchError> {
        let Subscriptions { scope, followers, positions, wanted } =
            subscribe(watch, scope, &position, resolved_every_ms).await?;
        let shards = positions.iter().map(ShardSeqs::from).collect();
        Ok(Merger {
            images: Images::of(watch),
            scope,
            merge: Merge::new(MergePosition { shards, ..position }),
            unresolved_since: vec![None; followers.len()],
            paused: followers,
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

    /// The next commit in version order, or why there is none yet.
    ///
    /// This is a k-way merge. A commit leaves it once no shard can still deliver an earlier one. Until then, the shards
    /// whose updates are used up are read at once, and the others stay paused. A shard that was split is replaced by
    /// its children.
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
            let needs_update = |follower: &mut Follower| self.merge.needs_update(self.scope.index_of(&follower.shard));
            for mut follower in self.paused.extract_if(.., needs_update) {
                let read = async move {
                    let step = lineage::next(&mut follower).await;
                    Arrival { follower, step }
                };
                self.reading.push(read.boxed());
            }
            let Arrival { follower, step } = self.reading.next().await.ok_or_else(damaged)?;
            let index = self.scope.index_of(&follower.shard);
            let stall = match step {
                Step::Update(update) => self.accept(index, update)?,
                Step::Split(children) => {
                    self.split(index, children);
                    continue;
                }
                Step::Expired(successors) => {
                    let oldest: Vec<_> = successors.iter().filter_map(|successor| successor.position.clone()).collect();
                    return Err(self.gap(index, &lineage::replaced(&self.scope, index, &successors), &oldest)?);
                }
                Step::Interrupted(Interruption::Truncated(oldest)) => {
                    return Err(self.gap(index, &self.scope, &[oldest])?);
                }
                Step::Interrupted(Interruption::Unavailable(failure)) => Some(failure),
                Step::Interrupted(Interruption::Refused(failure)) => return Err(ClientError::Failed(failure).into()),
                Step::Interrupted(Interruption::Cursor(error)) => return Err(error.into()),
                Step::Interrupted(Interruption::Replaced(_)) => return Err(damaged()),
            };
            self.paused.push(follower);
            if let Some(failure) = stall {
                return Ok(Merged::Stalled(self.scope.shards[index].id, failure));
            }
        }
    }

    /// Goes on with the children of a shard whose commits were all returned.
    fn split(&mut self, index: usize, children: Vec<Follower>) {
        self.scope = lineage::replaced(&self.scope, index, &children);
        self.merge.split(index, children.len());
        self.unresolved_since.splice(index..=index, std::iter::repeat_n(None, children.len()));
        self.paused.extend(children);
        self.has_progress = true;
    }

    /// The error for a shard that lacks changes. In `scope`, shards at the positions `oldest` are in its place.
    fn gap(&self, index: usize, scope: &Arc<Scope>, oldest: &[proto::ShardPosition]) -> Result<WatchError, WatchError> {
        let mut positions = Vec::new();
        for other in 0..self.scope.shards.len() {
            if other != index {
                positions.push(self.position().shard(other));
                continue;
            }
            for position in oldest {
                positions.push(decode(Some(position))?.0);
            }
        }
        Ok(truncation(scope, self.scope.shards[index].id, &positions))
    }

    /// Passes a shard's update to the merge. Returns why the shard is stalled, if that is to be reported.
    fn accept(&mut self, index: usize, update: proto::ShardUpdate) -> Result<Option<Box<Failure>>, WatchError> {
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
