//! The user-space packet switch: forwards, delays, duplicates or drops each packet according to its directed link.
//!
//! It does no I/O: the caller supplies the packets, the time and the seed.
//!
//! **Invariant.** Nothing passes a cut link, not even packets sent before the cut. Every packet between two ends is
//! counted once, as delivered (on arrival) or dropped.

use super::{
    packet::PacketHeader,
    subnets::{Plane, Subnets},
};
use crate::real::fabric::{End, Link, LinkFaults, LinkStats, NetworkStats};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    time::Duration,
};
use tokio::time::Instant;

/// Packets in flight. More are dropped, as by a full queue.
const IN_FLIGHT_MAX: usize = 16_384;

/// Maximum queueing delay on a bandwidth-limited link. Packets beyond it are dropped.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(100);

/// Maximum time that a packet is held back to reorder it.
const HOLD_MAX: Duration = Duration::from_millis(30);

/// The faults and counters of one link.
#[derive(Clone, Copy, Debug, Default)]
struct LinkState {
    /// Number of active cuts.
    cuts: u32,
    faults: LinkFaults,
    stats: LinkStats,
    /// The highest packet number delivered.
    latest: u64,
    /// When the link finishes sending its queue under a bandwidth limit.
    busy_until: Option<Instant>,
}

/// A packet to deliver. Write it, then call [`Switch::arrived`] or [`Switch::lost`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Delivery {
    pub to: End,
    /// `None` for monitoring traffic, which is not counted.
    link: Option<Link>,
    number: u64,
    length: u64,
    is_reset: bool,
}

/// A delayed packet.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DelayedPacket {
    due: Instant,
    delivery: Delivery,
    bytes: Vec<u8>,
}

/// What the caller must do with a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarding {
    /// Deliver it now.
    Now(Delivery),
    /// The switch has queued it.
    Later {
        /// Whether it is the next one due.
        is_next: bool,
    },
    /// It was dropped, or is not ours.
    Dropped,
}

/// The state of all links.
pub struct Switch {
    subnets: Subnets,
    links: BTreeMap<Link, LinkState>,
    in_flight: BinaryHeap<Reverse<DelayedPacket>>,
    number: u64,
    rng: SmallRng,
}

impl Switch {
    /// Healthy links between nodes 1 to `nodes` and the clients.
    pub fn new(subnets: Subnets, nodes: u64, seed: u64) -> Self {
        let ends: Vec<End> = (1..=nodes).map(End::Node).chain([End::Clients]).collect();
        let pairs = ends.iter().flat_map(|from| ends.iter().map(|to| Link { from: *from, to: *to }));
        let links = pairs.filter(|link| link.from != link.to).map(|link| (link, LinkState::default())).collect();
        let rng = SmallRng::seed_from_u64(seed);
        Switch { subnets, links, in_flight: BinaryHeap::new(), number: 0, rng }
    }

    /// Routes a packet read from the device of `from`.
    pub fn route(&mut self, from: End, packet: &[u8], now: Instant) -> Forwarding {
        let Some((plane, to, is_reset)) = self.destination(from, packet) else { return Forwarding::Dropped };
        self.number += 1;
        let (number, length) = (self.number, packet.len() as u64);
        if plane == Plane::Monitoring {
            return Forwarding::Now(Delivery { to, link: None, number, length, is_reset });
        }
        let link = Link { from, to };
        let Some(state) = self.links.get_mut(&link) else { return Forwarding::Dropped };
        let delivery = Delivery { to, link: Some(link), number, length, is_reset };
        let faults = state.faults;
        if state.cuts > 0 {
            state.stats.dropped_bytes += length;
            return Forwarding::Dropped;
        }
        if faults == LinkFaults::default() {
            return Forwarding::Now(delivery);
        }
        let queued = state.busy_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now));
        let is_full = self.in_flight.len() >= IN_FLIGHT_MAX || queued > QUEUE_TIME_MAX;
        if happens(&mut self.rng, faults.loss_percent) || is_full {
            state.stats.dropped_bytes += length;
            state.stats.disturbed += 1;
            return Forwarding::Dropped;
        }
        let sent_after = queued + faults.transfer_time(packet.len());
        state.busy_until = Some(now + sent_after);
        let wait = sent_after + wait(&mut self.rng, faults);
        let is_duplicated = happens(&mut self.rng, faults.duplicate_percent);
        state.stats.disturbed += u64::from(!wait.is_zero());
        state.stats.duplicated += u64::from(is_duplicated);
        if wait.is_zero() && !is_duplicated {
            return Forwarding::Now(delivery);
        }
        let next = self.next_due();
        self.in_flight.push(Reverse(DelayedPacket { due: now + wait, delivery, bytes: packet.to_vec() }));
        if is_duplicated {
            self.number += 1;
            let duplicate = Delivery { number: self.number, ..delivery };
            let due = now + self::wait(&mut self.rng, faults);
            self.in_flight.push(Reverse(DelayedPacket { due, delivery: duplicate, bytes: packet.to_vec() }));
        }
        Forwarding::Later { is_next: next != self.next_due() }
    }

    /// The subnet, destination and reset flag of a packet, if it is between two of our ends and its source address
    /// matches `from`.
    fn destination(&self, from: End, packet: &[u8]) -> Option<(Plane, End, bool)> {
        let header = PacketHeader::parse(packet)?;
        let (plane, to) = self.subnets.end(header.to)?;
        (self.subnets.end(header.from) == Some((plane, from)) && to != from).then_some((plane, to, header.is_reset))
    }

    /// When the next delayed packet is due.
    pub fn next_due(&self) -> Option<Instant> {
        self.in_flight.peek().map(|Reverse(next)| next.due)
    }

    /// The next packet due by `now`. Drops those whose link has been cut meanwhile.
    pub fn due(&mut self, now: Instant) -> Option<(Delivery, Vec<u8>)> {
        while self.next_due().is_some_and(|due| due <= now) {
            let Reverse(DelayedPacket { delivery, bytes, .. }) = self.in_flight.pop()?;
            if delivery.link.and_then(|link| self.links.get(&link)).is_some_and(|state| state.cuts > 0) {
                self.lost(&delivery);
            } else {
                return Some((delivery, bytes));
            }
        }
        None
    }

    /// Counts a packet as delivered.
    pub fn arrived(&mut self, delivery: &Delivery) {
        let Some(state) = delivery.link.and_then(|link| self.links.get_mut(&link)) else { return };
        state.stats.passed_bytes += delivery.length;
        state.stats.resets += u64::from(delivery.is_reset);
        state.stats.overtaken += u64::from(delivery.number < state.latest);
        state.latest = state.latest.max(delivery.number);
    }

    /// Counts a packet as dropped.
    pub fn lost(&mut self, delivery: &Delivery) {
        if let Some(state) = delivery.link.and_then(|link| self.links.get_mut(&link)) {
            state.stats.dropped_bytes += delivery.length;
        }
    }

    /// Adds or removes one cut. Unknown links are ignored.
    pub fn cut(&mut self, link: Link, is_cut: bool) {
        if let Some(state) = self.links.get_mut(&link) {
            state.cuts = if is_cut { state.cuts + 1 } else { state.cuts.saturating_sub(1) };
        }
    }

    /// Sets the faults of a link.
    pub fn degrade(&mut self, link: Link, faults: LinkFaults) {
        if let Some(state) = self.links.get_mut(&link) {
            state.faults = faults;
        }
    }

    /// Removes all cuts and faults.
    pub fn heal(&mut self) {
        for state in self.links.values_mut() {
            (state.cuts, state.faults) = (0, LinkFaults::default());
        }
    }

    pub fn stats(&self) -> NetworkStats {
        self.links.iter().map(|(link, state)| (*link, state.stats)).collect()
    }
}

fn happens(rng: &mut SmallRng, percent: f64) -> bool {
    rng.random::<f64>() * 100.0 < percent
}

fn wait(rng: &mut SmallRng, faults: LinkFaults) -> Duration {
    let wait = faults.delay + faults.jitter.mul_f64(rng.random());
    match happens(rng, faults.reorder_percent) {
        true => wait + HOLD_MAX.mul_f64(rng.random_range(0.1..1.0)),
        false => wait,
    }
}

#[cfg(test)]
#[path = "switch_tests.rs"]
mod tests;
