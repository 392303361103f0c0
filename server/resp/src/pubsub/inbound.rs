//! Receives the messages of other nodes: finds gaps in their numbers, and grants idle leases while no connection
//! subscribes.
//!
//! **Invariant.** A subscription is confirmed only after every idle lease has been ended or has expired, and no lease
//! is granted while it lasts. So every node that reaches this one sends it every later message.

use super::{
    Broker, IDLE_LEASE, TURN_MAX, call,
    mailbox::End,
    registry::Registry,
    wire::{Batch, Position, Receipt, Request},
};
use futures::future::join_all;
use kvorum_api::NodeId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep_until};

/// The time that the granting node adds to a lease, because the clocks of two nodes may run at different rates.
const LEASE_MARGIN: Duration = Duration::from_millis(100);

struct Leases {
    /// The connections that have subscriptions, or are about to.
    holders: usize,
    expiries: BTreeMap<NodeId, Instant>,
    /// When the leases expire that an earlier run may have granted to any node.
    inherited_expiry: Option<Instant>,
}

/// While one exists, the node grants no idle lease.
pub struct Interest(Arc<Mutex<Leases>>);

impl Drop for Interest {
    fn drop(&mut self) {
        self.0.lock().holders -= 1;
    }
}

/// What has arrived from one node.
#[derive(Default)]
struct Source {
    expected: Position,
    /// The start of the latest batch and the receivers of its messages, for a sender that repeats it.
    last_first: Position,
    last_receivers: Vec<u64>,
}

pub struct Inbound {
    /// A source stays locked during delivery, because its batches can arrive on two connections.
    sources: Mutex<BTreeMap<NodeId, Arc<Mutex<Source>>>>,
    leases: Arc<Mutex<Leases>>,
    /// Held while leases are ended, so that other subscribers wait too.
    ending: tokio::sync::Mutex<()>,
}

fn lease_expiry() -> Instant {
    Instant::now() + IDLE_LEASE + LEASE_MARGIN
}

/// Moves `expected` up to the start of a batch, and returns whether that skips a message.
fn advance(expected: &mut Position, first: Position, confirmed: u64) -> bool {
    let known = Position { start: first.start, number: confirmed }.max(*expected);
    *expected = known.max(first);
    first > known
}

impl Inbound {
    pub fn new() -> Self {
        let leases = Leases { holders: 0, expiries: BTreeMap::new(), inherited_expiry: Some(lease_expiry()) };
        Inbound { sources: Mutex::default(), leases: Arc::new(Mutex::new(leases)), ending: Default::default() }
    }

    fn source(&self, node: NodeId) -> Arc<Mutex<Source>> {
        self.sources.lock().entry(node).or_default().clone()
    }

    /// Delivers as much of a batch as fits into one turn, because Raft's messages share its connection.
    pub fn receive(&self, registry: &Registry, batch: &Batch) -> Receipt {
        let source = self.source(batch.from);
        let mut source = source.lock();
        if advance(&mut source.expected, batch.first, batch.confirmed) {
            registry.close_all(&End::Missed);
        }
        let started = Instant::now();
        let mut receivers = Vec::with_capacity(batch.messages.len());
        let mut position = batch.first;
        for message in &batch.messages {
            if position == source.expected {
                receivers.push(registry.deliver(message));
                source.expected.number += 1;
            } else if batch.first == source.last_first {
                receivers.push(source.last_receivers.get(receivers.len()).copied().unwrap_or(0));
            } else {
                // The message has arrived after its sender gave up on it, and is dropped to keep the order.
                receivers.push(0);
            }
            position.number += 1;
            if started.elapsed() > TURN_MAX {
                break;
            }
        }
        source.last_first = batch.first;
        source.last_receivers.clone_from(&receivers);
        let mut leases = self.leases.lock();
        let is_idle = leases.holders == 0;
        if is_idle {
            leases.expiries.insert(batch.from, lease_expiry());
        }
        Receipt { receivers, is_idle }
    }

    /// Ends this node's idle leases, and returns once no other node skips it as idle.
    pub async fn declare_interest(&self, broker: &Broker) -> Interest {
        self.leases.lock().holders += 1;
        let interest = Interest(self.leases.clone());
        let _one_at_a_time = self.ending.lock().await;
        let leases = self.take_leases(broker);
        join_all(leases.into_iter().map(|(node, expiry)| self.end_lease(broker, node, expiry))).await;
        interest
    }

    fn take_leases(&self, broker: &Broker) -> BTreeMap<NodeId, Instant> {
        let mut leases = self.leases.lock();
        let mut expiries = std::mem::take(&mut leases.expiries);
        if let Some(expiry) = leases.inherited_expiry.take() {
            for node in broker.other_nodes() {
                expiries.entry(node).or_insert(expiry);
            }
        }
        let now = Instant::now();
        expiries.retain(|_, expiry| *expiry > now);
        expiries
    }

    async fn end_lease(&self, broker: &Broker, node: NodeId, expiry: Instant) {
        let request = Request::EndLease(broker.frontend.id);
        let time_left = expiry.saturating_duration_since(Instant::now());
        match call(&broker.frontend.node, node, &request, time_left).await {
            Ok(Some(answer)) => match Position::decode(answer) {
                Ok(next) => self.skip_to(node, next),
                Err(_) => sleep_until(expiry).await,
            },
            // A node without a Redis port publishes nothing.
            Ok(None) => {}
            Err(_) => sleep_until(expiry).await,
        }
    }

    /// Skips the messages before `next`. No subscriber misses them, because no subscription exists while leases are
    /// ended.
    fn skip_to(&self, node: NodeId, next: Position) {
        let source = self.source(node);
        let mut source = source.lock();
        source.expected = next.max(source.expected);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::StartCount;

    fn at(start: u64, number: u64) -> Position {
        Position { start: StartCount(start), number }
    }

    #[test]
    fn only_a_message_that_no_run_of_this_node_has_answered_is_a_gap() {
        let cases = [
            ("the next batch", at(1, 5), at(1, 5), 5, at(1, 5), false),
            ("a lost receipt", at(1, 5), at(1, 5), 3, at(1, 5), false),
            ("a lost batch", at(1, 5), at(1, 6), 5, at(1, 6), true),
            ("a late batch", at(1, 5), at(1, 3), 3, at(1, 5), false),
            ("this node restarted", at(0, 0), at(1, 9), 9, at(1, 9), false),
            ("the sender restarted", at(1, 5), at(2, 0), 0, at(2, 0), false),
            ("its first batch was lost", at(1, 5), at(2, 1), 0, at(2, 1), true),
            ("a batch of its earlier run", at(2, 0), at(1, 9), 5, at(2, 0), false),
        ];
        for (case, mut expected, first, confirmed, after, has_gap) in cases {
            assert_eq!(advance(&mut expected, first, confirmed), has_gap, "{case}");
            assert_eq!(expected, after, "{case}");
        }
    }
}
