//! The long polls with which a node learns which shards have a batch for a consumer.
//!
//! A poll takes no lease, so a fetch can wait for all shards and then take a batch from just one. All fetches of a
//! consumer on a node share the polls, and serve the shards in the order in which they became ready.
//!
//! **Invariant.** A node has at most one poll for each consumer and shard, however many fetches come and go.

use super::{
    router::Router,
    wire::{Answer, Call, ShardError},
};
use kvorum_api::{ConsumerId, ShardId};
use parking_lot::Mutex;
use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// How long a leader holds a poll. It bounds how long a leader that is cut off hides the changes of its successor.
pub(super) const POLL_WAIT: Duration = Duration::from_secs(2);

/// The time to find the leader, on top of that.
const POLL_MARGIN: Duration = Duration::from_millis(500);

/// The polls of one consumer.
pub(super) struct Polls {
    consumer: ConsumerId,
    state: Mutex<State>,
    /// Changes when a poll ends.
    ends: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    ready: VecDeque<ShardId>,
    /// The shards that are being polled, or are in `ready`.
    tracked: BTreeSet<ShardId>,
}

impl Polls {
    pub(super) fn new(consumer: ConsumerId) -> Arc<Self> {
        Arc::new(Polls { consumer, state: Mutex::default(), ends: watch::Sender::new(()) })
    }

    pub(super) fn watch(&self) -> watch::Receiver<()> {
        self.ends.subscribe()
    }

    /// The shard that has been ready for the longest time.
    pub(super) fn pop_ready(&self) -> Option<ShardId> {
        let mut state = self.state.lock();
        let shard = state.ready.pop_front()?;
        state.tracked.remove(&shard);
        Some(shard)
    }

    /// Polls a shard after `delay`, unless it is being polled or is ready.
    pub(super) fn start(self: &Arc<Self>, router: &Arc<Router>, shard: ShardId, delay: Duration) {
        if !self.state.lock().tracked.insert(shard) {
            return;
        }
        let polls = self.clone();
        let caller = router.clone();
        router.leader.context.tasks.spawn(async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            let call = Call::Wait { wait_ms: POLL_WAIT.as_millis() as u64 };
            let response = caller.call(polls.consumer, shard, call, Instant::now() + POLL_WAIT + POLL_MARGIN).await;
            // Hibernated replicas may each take another for the leader.
            if matches!(response, Err(ShardError::NotLeader(_))) {
                let _ = caller.call(polls.consumer, shard, Call::Wake, Instant::now() + POLL_WAIT).await;
            }
            let mut state = polls.state.lock();
            if matches!(response, Ok(Answer::Done) | Err(ShardError::Lost)) {
                state.ready.push_back(shard);
            } else {
                state.tracked.remove(&shard);
            }
            drop(state);
            polls.ends.send_replace(());
        });
    }
}
