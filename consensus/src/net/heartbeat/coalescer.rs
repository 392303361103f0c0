//! Heartbeat coalescing: combines the heartbeats of all groups to one node into shared envelopes.
//!
//! ```text
//!   heartbeat ──▶ nothing in flight? sent at once, alone
//!                 else waits ──▶ a response arrives or WAIT_MAX passes ──▶ all are sent in one envelope
//! ```
//!
//! There is no batching timer: a quiet node adds no delay, and a busy one sends fewer envelopes. The time limit matters
//! only for a silent peer, where one lost envelope would otherwise hold back the heartbeats of every group until it
//! timed out.
//!
//! **Invariant.** A heartbeat waits at most `WAIT_MAX` before it is sent. One that the receiver reports as late is
//! resent alone.

use super::codec::{Heartbeat, HeartbeatOutcome, SLOW_AFTER, decode_outcomes, encode_heartbeats};
use crate::net::{
    peers::{CallError, MessageKind, Outgoing, Peers},
    transport::Lane,
};
use bytes::Bytes;
use kvorum_api::{NodeId, ReplicaId};
use kvorum_storage::journal::NODE_GROUP;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::oneshot, task::JoinSet, time::timeout};

/// How long heartbeats wait for the response to the previous envelope.
const WAIT_MAX: Duration = SLOW_AFTER.saturating_mul(2);

/// Maximum heartbeats per envelope, about a megabyte.
const HEARTBEATS_MAX: usize = 4_096;

/// The result of a coalesced heartbeat.
enum Delivery {
    Outcome(HeartbeatOutcome),
    Failed(CallError),
}

struct QueuedHeartbeat {
    message: Outgoing,
    result_tx: oneshot::Sender<Delivery>,
}

/// The heartbeats queued for one node.
#[derive(Default)]
struct PeerQueue {
    waiting: Vec<QueuedHeartbeat>,
    /// Whether a task is draining this queue.
    has_sender: bool,
}

/// Queued heartbeats, by node.
#[derive(Default)]
pub(crate) struct HeartbeatCoalescer {
    queues: Mutex<BTreeMap<NodeId, PeerQueue>>,
    tasks: Mutex<JoinSet<()>>,
}

impl HeartbeatCoalescer {
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(work);
    }

    /// Queues a heartbeat. Returns true if the caller must start the task that drains the queue.
    fn add(&self, waiting: QueuedHeartbeat) -> bool {
        let mut queues = self.queues.lock();
        let queue = queues.entry(waiting.message.to).or_default();
        queue.waiting.push(waiting);
        !std::mem::replace(&mut queue.has_sender, true)
    }

    /// Takes the next batch. If it is empty, the draining task must stop.
    fn take(&self, to: NodeId) -> Vec<QueuedHeartbeat> {
        let mut queues = self.queues.lock();
        let Some(queue) = queues.get_mut(&to) else { return Vec::new() };
        // Skip cancelled callers.
        queue.waiting.retain(|waiting| !waiting.result_tx.is_closed());
        let count = queue.waiting.len().min(HEARTBEATS_MAX);
        let batch: Vec<_> = queue.waiting.drain(..count).collect();
        if batch.is_empty() {
            queues.remove(&to);
        }
        batch
    }
}

impl Peers {
    /// Sends an empty append, coalesced with others to the same node.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn heartbeat(self: &Arc<Self>, message: Outgoing) -> Result<Bytes, CallError> {
        let time_limit = message.timeout;
        let attempt = async {
            let (result_tx, delivery) = oneshot::channel();
            let to = message.to;
            if self.coalescer.add(QueuedHeartbeat { message: message.clone(), result_tx }) {
                self.coalescer.spawn(Arc::clone(self).send_queued(to));
            }
            match delivery.await {
                Ok(Delivery::Outcome(HeartbeatOutcome::Answered(payload))) => Ok(payload),
                Ok(Delivery::Outcome(HeartbeatOutcome::Refused(why))) => Err(CallError::Refused(why)),
                Ok(Delivery::Outcome(HeartbeatOutcome::Unreachable(why))) => Err(CallError::Unreachable(why)),
                Ok(Delivery::Outcome(HeartbeatOutcome::Late)) => self.call(message).await,
                Ok(Delivery::Failed(error)) => Err(error),
                Err(_) => Err(CallError::Unreachable("this node is stopping".to_owned())),
            }
        };
        timeout(time_limit, attempt).await.unwrap_or(Err(CallError::Timeout(time_limit)))
    }

    /// Sends a node's queued heartbeats until none is left.
    async fn send_queued(self: Arc<Self>, to: NodeId) {
        loop {
            let batch = self.coalescer.take(to);
            if batch.is_empty() {
                return;
            }
            let (done_tx, done_rx) = oneshot::channel();
            let peers = Arc::clone(&self);
            self.coalescer.spawn(async move {
                peers.deliver(to, batch).await;
                // The receiver may have timed out.
                let _ = done_tx.send(());
            });
            // Send the next batch whether or not this one has completed.
            let _ = timeout(WAIT_MAX, done_rx).await;
        }
    }

    async fn deliver(&self, to: NodeId, batch: Vec<QueuedHeartbeat>) {
        let mut batch = batch;
        if batch.len() == 1 {
            let alone = batch.remove(0);
            let delivery = match self.call(alone.message).await {
                Ok(payload) => Delivery::Outcome(HeartbeatOutcome::Answered(payload)),
                Err(error) => Delivery::Failed(error),
            };
            let _ = alone.result_tx.send(delivery);
            return;
        }
        match self.send_coalesced(to, &batch).await {
            Ok(outcomes) => {
                for (waiting, outcome) in batch.into_iter().zip(outcomes) {
                    let _ = waiting.result_tx.send(Delivery::Outcome(outcome));
                }
            }
            Err(error) => {
                for waiting in batch {
                    let _ = waiting.result_tx.send(Delivery::Failed(error.clone()));
                }
            }
        }
    }

    async fn send_coalesced(&self, to: NodeId, batch: &[QueuedHeartbeat]) -> Result<Vec<HeartbeatOutcome>, CallError> {
        let heartbeats: Vec<_> = batch
            .iter()
            .map(|waiting| Heartbeat {
                group: waiting.message.group,
                from_replica: waiting.message.from_replica,
                to_replica: waiting.message.to_replica,
                payload: waiting.message.payload.clone(),
            })
            .collect();
        let merged = Outgoing {
            to,
            lane: Lane::Control,
            group: NODE_GROUP,
            from_replica: ReplicaId(0),
            to_replica: ReplicaId(0),
            kind: MessageKind::Heartbeats,
            payload: encode_heartbeats(&heartbeats),
            timeout: batch.iter().map(|waiting| waiting.message.timeout).max().unwrap_or_default(),
        };
        let outcomes =
            decode_outcomes(self.call(merged).await?).map_err(|error| CallError::Unreachable(error.to_string()))?;
        if outcomes.len() != batch.len() {
            let why = format!("node {to} answered {} heartbeats of {}", outcomes.len(), batch.len());
            return Err(CallError::Unreachable(why));
        }
        Ok(outcomes)
    }
}
