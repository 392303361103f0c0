//! Sends this node's messages to the other nodes: one queue, and one batch in flight, for each.
//!
//! ```text
//!   idle ◀──receipt without subscribers── up ──no receipt──▶ down: messages are numbered and dropped
//!     └───lease expires, or is ended────▶    ◀──a probe is answered, or the lease is ended──┘
//! ```
//!
//! **Invariant.** Every message for a node that is not idle gets the next number, sent or not. Probes repeat the
//! position until the node answers, so it learns of each message that it has missed.

use super::{
    IDLE_LEASE, PEER_TIMEOUT, call,
    wire::{Batch, Position, Receipt, Request},
};
use crate::publication::Message;
use bytes::Bytes;
use kvorum_api::{NodeId, StartCount, limits::transfer_time};
use kvorum_consensus::net::peers::CallError;
use kvorum_server_core::frontend::Frontend;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Notify, oneshot},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

const QUEUE_BYTES_MAX: usize = 64 << 20;
/// A batch ends with the message that takes it beyond this.
const BATCH_BYTES: usize = 256 << 10;
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How long a batch is retried. The period is no longer than a lease, so that the subscribers of a restarted node do
/// not get a batch that its earlier run has already delivered.
const RETRY_PERIOD: Duration = IDLE_LEASE;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

struct Queued {
    message: Arc<Message>,
    receivers: oneshot::Sender<u64>,
}

/// A batch in flight.
#[derive(Clone, Copy)]
struct Attempt {
    first: u64,
    sent_at: Instant,
    ended_leases: u64,
}

/// The messages for one node. Pure, apart from a counter.
#[derive(Default)]
struct Queue {
    /// The unconfirmed messages. The newest has the number `next - 1`.
    messages: VecDeque<Queued>,
    bytes: usize,
    next: u64,
    /// The node has answered for the numbers below this.
    confirmed: u64,
    /// When the batch in flight was sent.
    sent_at: Option<Instant>,
    is_down: bool,
    idle_until: Option<Instant>,
    ended_leases: u64,
}

fn count_unconfirmed(messages: usize) {
    metrics::counter!("kv_server_redis_peer_messages_total", "outcome" => "unconfirmed").increment(messages as u64);
}

impl Queue {
    /// Returns where the number of receivers will arrive, if that is worth waiting for.
    fn push(&mut self, message: &Arc<Message>, now: Instant) -> Option<oneshot::Receiver<u64>> {
        if self.idle_until.is_some_and(|until| now < until) {
            return None;
        }
        self.next += 1;
        if self.is_down {
            count_unconfirmed(1);
            return None;
        }
        if self.bytes + message.bytes() > QUEUE_BYTES_MAX {
            self.clear();
        }
        let (receivers, count) = oneshot::channel();
        self.bytes += message.bytes();
        self.messages.push_back(Queued { message: message.clone(), receivers });
        // A large batch may stay in flight longer than publishers wait. The count of a message behind it is then not
        // awaited.
        let is_overdue = self.sent_at.is_some_and(|sent_at| now >= sent_at + PEER_TIMEOUT);
        if is_overdue { None } else { Some(count) }
    }

    fn clear(&mut self) {
        count_unconfirmed(self.messages.len());
        self.messages = VecDeque::new();
        self.bytes = 0;
    }

    fn first(&self) -> u64 {
        self.next - self.messages.len() as u64
    }

    /// The next messages; none for a probe. They stay in the queue until they are confirmed.
    fn begin(&mut self, now: Instant) -> Option<(Attempt, Vec<Arc<Message>>)> {
        if self.confirmed == self.next {
            return None;
        }
        let mut messages = Vec::new();
        let mut bytes = 0;
        for queued in &self.messages {
            messages.push(queued.message.clone());
            bytes += queued.message.bytes();
            if bytes > BATCH_BYTES {
                break;
            }
        }
        self.sent_at = Some(now);
        Some((Attempt { first: self.first(), sent_at: now, ended_leases: self.ended_leases }, messages))
    }

    fn confirm(&mut self, attempt: Attempt, receipt: &Receipt) {
        self.sent_at = None;
        for (number, count) in (attempt.first..).zip(&receipt.receivers) {
            // The message may be gone, because the queue is cleared when it overflows.
            if number == self.first()
                && let Some(queued) = self.messages.pop_front()
            {
                self.bytes -= queued.message.bytes();
                // The publisher may have stopped waiting.
                let _ = queued.receivers.send(*count);
            }
        }
        self.confirmed = attempt.first + receipt.receivers.len() as u64;
        self.is_down = false;
        // The idle lease is ignored if a lease was ended since the batch was sent, because the end of a lease can
        // overtake the receipt that granted it.
        if receipt.is_idle && attempt.ended_leases == self.ended_leases {
            self.idle_until = Some(attempt.sent_at + IDLE_LEASE);
        }
    }

    fn fail(&mut self, attempt: Attempt) {
        self.sent_at = None;
        // A node that has ended a lease since the batch was sent is up, so it is not marked as down. It ignores the
        // messages from before that point.
        if attempt.ended_leases == self.ended_leases {
            self.is_down = true;
            self.clear();
        }
    }

    /// Returns the number of the next message.
    fn end_lease(&mut self) -> u64 {
        self.ended_leases += 1;
        self.idle_until = None;
        self.is_down = false;
        self.next
    }
}

#[derive(Default)]
struct Link {
    queue: Mutex<Queue>,
    has_messages: Notify,
}

#[derive(Default)]
struct Links {
    by_node: BTreeMap<NodeId, Arc<Link>>,
    tasks: JoinSet<()>,
}

pub struct Outbound {
    frontend: Arc<Frontend>,
    start: StartCount,
    links: Mutex<Links>,
}

impl Outbound {
    pub fn new(frontend: &Arc<Frontend>, start: StartCount) -> Self {
        Outbound { frontend: frontend.clone(), start, links: Mutex::default() }
    }

    /// Queues a message for a node that may have subscribers, and returns where their number will arrive.
    pub fn push(&self, to: NodeId, message: &Arc<Message>) -> Option<oneshot::Receiver<u64>> {
        let link = self.link(to);
        let count = link.queue.lock().push(message, Instant::now())?;
        // The task is woken only if `push` returned a receiver. Otherwise there is nothing to send, or the task is
        // already busy.
        link.has_messages.notify_one();
        Some(count)
    }

    /// Whether more than a full batch waits for some node.
    pub fn is_congested(&self) -> bool {
        let links = self.links.lock();
        links.by_node.values().any(|link| link.queue.lock().bytes > BATCH_BYTES)
    }

    /// Sends `node` every message from the returned position on.
    pub fn end_lease(&self, node: NodeId) -> Position {
        let number = self.link(node).queue.lock().end_lease();
        Position { start: self.start, number }
    }

    fn link(&self, to: NodeId) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.by_node.get(&to) {
            return link.clone();
        }
        let link = Arc::new(Link::default());
        links.by_node.insert(to, link.clone());
        links.tasks.spawn(run_link(self.frontend.clone(), self.start, to, link.clone()));
        link
    }
}

/// Sends a batch, and repeats it if the connection breaks, as it does at a key rotation. The receiver ignores the
/// messages that it has already seen.
async fn call_with_retries(
    frontend: &Frontend,
    to: NodeId,
    request: &Request,
    time_limit: Duration,
) -> Result<Option<Bytes>, CallError> {
    let started = Instant::now();
    loop {
        let result = call(&frontend.node, to, request, time_limit).await;
        if !matches!(result, Err(CallError::Unreachable(_))) || frontend.node.liveness().is_lost(to) {
            return result;
        }
        sleep(RETRY_PAUSE).await;
        if started.elapsed() > RETRY_PERIOD {
            return result;
        }
    }
}

async fn run_link(frontend: Arc<Frontend>, start: StartCount, to: NodeId, link: Arc<Link>) {
    let confirmed_messages = metrics::counter!("kv_server_redis_peer_messages_total", "outcome" => "confirmed");
    loop {
        let next = link.queue.lock().begin(Instant::now());
        let Some((attempt, messages)) = next else {
            link.has_messages.notified().await;
            continue;
        };
        let count = messages.len();
        let time_limit = PEER_TIMEOUT + transfer_time(messages.iter().map(|message| message.bytes()).sum());
        let confirmed = link.queue.lock().confirmed;
        let first = Position { start, number: attempt.first };
        let request = Request::Deliver(Batch { from: frontend.id, first, confirmed, messages });
        let receipt = match call_with_retries(&frontend, to, &request, time_limit).await {
            Ok(Some(answer)) => Receipt::decode(answer).ok().filter(|receipt| receipt.receivers.len() <= count),
            Ok(None) => Some(Receipt { receivers: vec![0; count], is_idle: true }),
            Err(_) => None,
        };
        if let Some(receipt) = receipt {
            confirmed_messages.increment(receipt.receivers.len() as u64);
            link.queue.lock().confirm(attempt, &receipt);
            continue;
        }
        link.queue.lock().fail(attempt);
        if frontend.node.map().nodes.contains_key(&to) {
            let _ = timeout(PROBE_INTERVAL, link.has_messages.notified()).await;
        } else {
            // A removed node needs no probes.
            link.has_messages.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::publication::Kind;

    fn message(payload_bytes: usize) -> Arc<Message> {
        let payload = Bytes::from(vec![0; payload_bytes]);
        let channel = Bytes::new();
        Arc::new(Message { kind: Kind::Channel, keyspace: String::new(), audience: Vec::new(), channel, payload })
    }

    fn receipt(receivers: &[u64], is_idle: bool) -> Receipt {
        Receipt { receivers: receivers.to_vec(), is_idle }
    }

    #[test]
    fn idle_node_gets_nothing_until_its_lease_expires_or_is_ended() {
        let now = Instant::now();
        let mut queue = Queue::default();
        queue.push(&message(1), now).unwrap();
        let (attempt, _) = queue.begin(now).unwrap();
        queue.confirm(attempt, &receipt(&[0], true));
        assert!(queue.push(&message(1), now).is_none() && queue.begin(now).is_none());
        assert!(queue.push(&message(1), now + IDLE_LEASE).is_some());

        let (attempt, _) = queue.begin(now).unwrap();
        assert_eq!(queue.end_lease(), 2);
        queue.confirm(attempt, &receipt(&[0], true));
        assert!(queue.push(&message(1), now).is_some(), "the receipt is older than the end of its lease");
    }

    #[test]
    fn silent_node_is_not_waited_for_and_is_probed_with_the_position() {
        let now = Instant::now();
        let mut queue = Queue::default();
        let mut count = queue.push(&message(1), now).unwrap();
        let (attempt, _) = queue.begin(now).unwrap();
        assert!(queue.push(&message(1), now + PEER_TIMEOUT).is_none());
        queue.fail(attempt);
        assert_eq!(count.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert!(queue.push(&message(1), now).is_none());
        let (probe, messages) = queue.begin(now).unwrap();
        assert_eq!((probe.first, messages.len()), (3, 0));
        queue.confirm(probe, &receipt(&[], false));
        assert!(queue.begin(now).is_none() && queue.push(&message(1), now).is_some());
    }

    #[test]
    fn unhandled_messages_are_sent_again_and_an_overflow_leaves_a_gap() {
        let now = Instant::now();
        let mut queue = Queue::default();
        let mut first = queue.push(&message(1), now).unwrap();
        queue.push(&message(1), now).unwrap();
        let (attempt, _) = queue.begin(now).unwrap();
        queue.confirm(attempt, &receipt(&[7], false));
        assert_eq!(first.try_recv(), Ok(7));
        let (attempt, messages) = queue.begin(now).unwrap();
        assert_eq!((attempt.first, messages.len()), (1, 1));

        let large = message(8 << 20);
        for _ in 0..8 {
            queue.push(&large, now).unwrap();
        }
        queue.confirm(attempt, &receipt(&[7], false));
        let (attempt, messages) = queue.begin(now).unwrap();
        assert_eq!((queue.confirmed, attempt.first, messages.len()), (2, 9, 1));
    }
}
