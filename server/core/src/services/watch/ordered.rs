//! A subscription in version order: sends a replica's sorted commits, and resolves the stamps that its client wants.

use super::{
    dispatcher::Registration,
    subscription::{End, POSITION_EVERY, Sink},
};
use kvorum_api::{
    ReadError, Refused, ShardId, Stamp,
    ordered_watch::{OrderedPosition, OrderedUpdate, ShardCommit},
    proto,
};
use kvorum_consensus::{
    Node,
    changes::{
        feed::{Change, FeedError, WatchEvent, WatchSpec},
        ordered_watch::{OrderedError, OrderedSource, OrderedWatch},
    },
};
use std::{convert::Infallible, ops::RangeInclusive, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const RESOLVED_EVERY_MS: RangeInclusive<u64> = 10..=3_600_000;
/// The pause after a stamp could not be resolved.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// What a subscription in version order asks for.
pub(super) struct OrderedRequest {
    /// `None` is now.
    pub start: Option<OrderedPosition>,
    /// 0 = never.
    resolved_every_ms: u64,
}

impl OrderedRequest {
    /// `None` for a plain subscription.
    pub(super) fn of(request: &proto::ShardSubscribe) -> Result<Option<Self>, Refused> {
        let Some((position, state)) = request.from.as_ref().and_then(OrderedPosition::from_proto) else {
            return Ok(None);
        };
        let resolved_every_ms = state.resolved_every_ms;
        if resolved_every_ms != 0 && !RESOLVED_EVERY_MS.contains(&resolved_every_ms) {
            let problem = "is between 10ms and 1h, or 0s for no resolved times".to_owned();
            return Err(Refused::Malformed { field: "resolved_every", problem });
        }
        if request.initial {
            let problem = "is not for a subscription in version order: read a snapshot".to_owned();
            return Err(Refused::Malformed { field: "initial", problem });
        }
        let start = if position.next_seq == 0 { None } else { Some(position) };
        Ok(Some(OrderedRequest { start, resolved_every_ms }))
    }
}

pub(super) struct OrderedFollower {
    watch: OrderedWatch,
    registration: Registration,
    sink: Sink,
    node: Arc<Node>,
    shard: ShardId,
    resolved_every_ms: u64,
    /// The client's newest mark.
    wanted: Stamp,
    last: LastUpdate,
}

struct LastUpdate {
    at: Instant,
    next_seq: u64,
    resolved: Stamp,
}

impl OrderedFollower {
    /// Opens the watch, and sends its position.
    pub(super) async fn open(
        source: OrderedSource,
        spec: WatchSpec,
        request: OrderedRequest,
        registration: Registration,
        sink: Sink,
    ) -> Result<Box<Self>, End> {
        let node = source.node.clone();
        let shard = source.shard;
        let opened = OrderedWatch::open(source, spec, request.start).await;
        let mut follower = Box::new(OrderedFollower {
            watch: opened.map_err(|error| end_of(error, sink.id, shard))?,
            registration,
            sink,
            node,
            shard,
            resolved_every_ms: request.resolved_every_ms,
            wanted: Stamp::default(),
            last: LastUpdate { at: Instant::now(), next_seq: 0, resolved: Stamp::default() },
        });
        follower.send_position(String::new()).await?;
        Ok(follower)
    }

    pub(super) async fn follow(&mut self) -> Result<Infallible, End> {
        loop {
            let next_seq = self.watch.next_seq();
            self.registration.fast_forward(next_seq, |point| self.watch.skip_to(point.next_seq))?;
            self.wanted = self.wanted.max(Stamp(self.sink.control.take_mark()));
            let (tick, mut pause) = self.tick();
            let wanted = self.wanted.max(tick);
            let has_moved = self.watch.position().next_seq != self.last.next_seq;
            if has_moved && self.last.at.elapsed() >= POSITION_EVERY {
                self.send_position(String::new()).await?;
            } else if wanted > self.last.resolved || self.watch.is_ready(wanted) {
                Box::pin(self.step(wanted)).await?;
            } else {
                if has_moved {
                    pause = pause.min(POSITION_EVERY.saturating_sub(self.last.at.elapsed()));
                }
                let _ = timeout(pause, self.sink.control.woken()).await;
            }
        }
    }

    /// The last multiple of the interval, and the time until the next. All watches with one interval want the same
    /// stamp, and so share a barrier.
    fn tick(&self) -> (Stamp, Duration) {
        let every_ms = self.resolved_every_ms;
        if every_ms == 0 {
            return (Stamp::default(), Duration::from_millis(*RESOLVED_EVERY_MS.end()));
        }
        let now_ms = self.node.clock().now_ms();
        let past_ms = now_ms % every_ms;
        let tick = if self.node.time_doubt().is_none() { Stamp::from_ms(now_ms - past_ms) } else { Stamp::default() };
        (tick, Duration::from_millis(every_ms - past_ms))
    }

    async fn step(&mut self, wanted: Stamp) -> Result<(), End> {
        // On a replica that was cut off or removed, resolving a stamp would only time out.
        let next = tokio::select! {
            biased;
            next = self.watch.next(wanted) => next,
            failure = self.registration.failure(&self.sink.control) => return Err(failure.into()),
        };
        match next {
            Ok(update) => {
                let is_awaited = self.last.resolved < wanted.min(update.resolved);
                if is_awaited || !update.commits.is_empty() {
                    self.send(update, String::new()).await?;
                }
                // Reading from memory never waits, and the dispatcher must get its turn.
                tokio::task::yield_now().await;
            }
            Err(OrderedError::Unresolved(problem)) => {
                self.send_position(problem).await?;
                sleep(RETRY_PAUSE).await;
            }
            Err(OrderedError::Split) => {
                self.send_position(String::new()).await?;
                return Err(FeedError::Split.into());
            }
            Err(error) => return Err(end_of(error, self.sink.id, self.shard)),
        }
        Ok(())
    }

    async fn send_position(&mut self, problem: String) -> Result<(), End> {
        let position = self.watch.position();
        self.send(OrderedUpdate { commits: Vec::new(), position, resolved: self.last.resolved }, problem).await
    }

    async fn send(&mut self, update: OrderedUpdate<Change>, problem: String) -> Result<(), End> {
        let OrderedUpdate { commits, position, resolved } = update;
        let state = proto::OrderedState {
            resolved_every_ms: self.resolved_every_ms,
            commits: commits.iter().map(ShardCommit::header).collect(),
            problem,
            ..Default::default()
        };
        let changes = commits.into_iter().flat_map(|commit| commit.changes);
        let events = changes.map(|change| WatchEvent { change, is_initial: false, dot: None }).collect();
        self.sink.send(events, position.to_proto(state), resolved.0).await?;
        self.last = LastUpdate { at: Instant::now(), next_seq: position.next_seq, resolved };
        Ok(())
    }
}

fn end_of(error: OrderedError, id: u64, shard: ShardId) -> End {
    match error {
        OrderedError::Truncated(oldest) => {
            let position = Some(oldest.to_proto(proto::OrderedState::default()));
            End::Last(Box::new(proto::ShardUpdate { id, position, truncated: true, ..Default::default() }))
        }
        OrderedError::Unresolved(why) => ReadError::NoQuorum { shard, why }.into(),
        OrderedError::Split => FeedError::Split.into(),
        OrderedError::Unavailable(error) => error.into(),
    }
}
