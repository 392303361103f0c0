//! The messages that wait for one subscriber's connection.
//!
//! **Invariant.** A mailbox takes no message after one that it refused, so its subscriber never sees a gap.

use crate::{
    publication::{Kind, MESSAGE_OVERHEAD_BYTES, Message},
    reply::{ELEMENT_BYTES, Error, Reply},
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio::sync::Notify;

/// A subscriber that falls further behind is closed.
const BACKLOG_BYTES_MAX: usize = 32 << 20;
/// The deliveries that an empty mailbox keeps room for.
const IDLE_CAPACITY: usize = 64;

/// Why a subscriber's connection ends.
#[derive(Clone, Debug)]
pub enum End {
    /// The subscriber's node may have missed a message.
    Missed,
    /// The subscriber does not read fast enough.
    Slow,
    /// Its credential or a grant is no longer valid.
    Revoked(Error),
}

/// A message that mailboxes share. It counts towards the node's backlog until the last of them lets go of it.
#[derive(Debug)]
pub struct SharedMessage {
    kind: Kind,
    channel: Bytes,
    payload: Bytes,
    charged_bytes: usize,
    node_bytes: Arc<AtomicUsize>,
}

impl SharedMessage {
    pub fn new(message: &Message, receivers: usize, node_bytes: &Arc<AtomicUsize>) -> Arc<Self> {
        let contents = message.channel.len() + message.payload.len();
        let charged_bytes = MESSAGE_OVERHEAD_BYTES + contents + receivers * size_of::<Delivery>();
        node_bytes.fetch_add(charged_bytes, Ordering::Relaxed);
        // The channel and payload are copied, so that a mailbox does not keep a peer's whole frame alive.
        Arc::new(SharedMessage {
            kind: message.kind,
            channel: Bytes::copy_from_slice(&message.channel),
            payload: Bytes::copy_from_slice(&message.payload),
            charged_bytes,
            node_bytes: node_bytes.clone(),
        })
    }
}

impl Drop for SharedMessage {
    fn drop(&mut self) {
        self.node_bytes.fetch_sub(self.charged_bytes, Ordering::Relaxed);
    }
}

/// A message for one subscription.
#[derive(Debug)]
pub struct Delivery {
    pub message: Arc<SharedMessage>,
    /// The pattern that matched, if the subscription is to one.
    pub pattern: Option<Bytes>,
}

impl Delivery {
    fn bytes(&self) -> usize {
        let pattern = self.pattern.as_ref().map_or(0, Bytes::len);
        ELEMENT_BYTES + pattern + self.message.channel.len() + self.message.payload.len()
    }

    pub fn into_reply(self) -> Reply {
        let word = |word: &'static str| Reply::Bulk(Bytes::from_static(word.as_bytes()));
        let channel = Reply::Bulk(self.message.channel.clone());
        let payload = Reply::Bulk(self.message.payload.clone());
        Reply::Push(match (self.pattern, self.message.kind) {
            (Some(pattern), _) => vec![word("pmessage"), Reply::Bulk(pattern), channel, payload],
            (None, Kind::Shard) => vec![word("smessage"), channel, payload],
            (None, _) => vec![word("message"), channel, payload],
        })
    }
}

#[derive(Debug, Default)]
struct State {
    deliveries: VecDeque<Delivery>,
    bytes: usize,
    end: Option<End>,
}

#[derive(Debug, Default)]
pub struct Mailbox {
    state: Mutex<State>,
    changed: Notify,
}

impl Mailbox {
    /// Returns whether the delivery was accepted.
    pub fn push(&self, delivery: Delivery) -> bool {
        let mut state = self.state.lock();
        if state.end.is_some() {
            return false;
        }
        if state.bytes + delivery.bytes() > BACKLOG_BYTES_MAX {
            self.close_locked(&mut state, End::Slow);
            return false;
        }
        if state.deliveries.is_empty() {
            self.changed.notify_one();
        }
        state.bytes += delivery.bytes();
        state.deliveries.push_back(delivery);
        true
    }

    /// Closes the mailbox and drops its waiting messages. They are not delivered, because many subscribers may close at
    /// once, and each would need its own copy in its output.
    pub fn close(&self, end: End) {
        self.close_locked(&mut self.state.lock(), end);
    }

    fn close_locked(&self, state: &mut State, end: End) {
        state.deliveries = VecDeque::new();
        state.bytes = 0;
        state.end.get_or_insert(end);
        self.changed.notify_one();
    }

    pub fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Removes about `bytes_max` of deliveries. A closed mailbox returns why it was closed.
    pub fn take(&self, bytes_max: usize) -> (Vec<Delivery>, Option<End>) {
        let mut state = self.state.lock();
        let mut taken = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max {
            let Some(delivery) = state.deliveries.pop_front() else {
                state.deliveries.shrink_to(IDLE_CAPACITY);
                break;
            };
            bytes += delivery.bytes();
            taken.push(delivery);
        }
        state.bytes -= bytes;
        (taken, state.end.clone())
    }

    /// Completes once the mailbox is closed or, if the connection `has_room`, holds a message. Cancel-safe.
    pub async fn wait(&self, has_room: bool) {
        while !self.is_ready(has_room) {
            self.changed.notified().await;
        }
    }

    fn is_ready(&self, has_room: bool) -> bool {
        let state = self.state.lock();
        state.end.is_some() || (has_room && !state.deliveries.is_empty())
    }
}
