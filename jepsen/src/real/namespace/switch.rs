//! The switch: what becomes of each packet, by the state of its directed link.
//!
//! ```text
//!   take ─┬─ cut, lost ──────────────▶ gone, counted
//!         ├─ calm ───────────────────▶ now
//!         └─ delayed, held, doubled ─▶ under way ─ due ─▶ cut meanwhile? gone : now
//! ```
//!
//! **Invariant.** Nothing passes a link while it is cut, what was sent before included. A packet counts as passed once
//! it arrived, and every packet between two ends is counted once: passed or dropped.
//!
//! **Deliberately absent.** Devices and time: packets, moments and the seed are handed in.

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

/// Packets under way; more are dropped, as a full queue would.
const IN_FLIGHT_MAX: usize = 16_384;

/// The queue in front of a link with a bandwidth limit; more is dropped.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(100);

/// How long a packet is held back at most so that later ones overtake it.
const HOLD_MAX: Duration = Duration::from_millis(30);

/// A link, and what it has carried.
#[derive(Clone, Copy, Debug, Default)]
struct LinkState {
    /// How often it is cut: nothing passes above zero.
    cuts: u32,
    faults: LinkFaults,
    stats: LinkStats,
    /// The highest number that has arrived.
    latest: u64,
    /// Until when it sends what is queued, under a bandwidth limit.
    busy_until: Option<Instant>,
}

/// A packet that may go on: hand it over, then tell with [`Switch::arrived`] or [`Switch::lost`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Delivery {
    /// To whom.
    pub to: End,
    /// `None` = it is nobody's business.
    link: Option<Link>,
    number: u64,
    length: u64,
    is_reset: bool,
}

/// A packet on its way.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DelayedPacket {
    due: Instant,
    delivery: Delivery,
    bytes: Vec<u8>,
}

/// What is done with a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarding {
    /// It goes on.
    Now(Delivery),
    /// It was kept; it may be the next that is due.
    Later {
        /// Whether nothing is due before it.
        is_next: bool,
    },
    /// It is no packet of ours, or it is lost.
    Dropped,
}

/// All links.
pub struct Switch {
    subnets: Subnets,
    links: BTreeMap<Link, LinkState>,
    in_flight: BinaryHeap<Reverse<DelayedPacket>>,
    number: u64,
    rng: SmallRng,
}

impl Switch {
    /// Open links between nodes 1 to `nodes` and clients.
    pub fn new(subnets: Subnets, nodes: u64, seed: u64) -> Self {
        let ends: Vec<End> = (1..=nodes).map(End::Node).chain([End::Clients]).collect();
        let pairs = ends.iter().flat_map(|from| ends.iter().map(|to| Link { from: *from, to: *to }));
        let links = pairs.filter(|link| link.from != link.to).map(|link| (link, LinkState::default())).collect();
        let rng = SmallRng::seed_from_u64(seed);
        Switch { subnets, links, in_flight: BinaryHeap::new(), number: 0, rng }
    }

    /// Takes a packet that came from the device of `from`.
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

    /// To whom, if it is between two ends of ours and says truly from whom.
    fn destination(&self, from: End, packet: &[u8]) -> Option<(Plane, End, bool)> {
        let header = PacketHeader::parse(packet)?;
        let (plane, to) = self.subnets.end(header.to)?;
        (self.subnets.end(header.from) == Some((plane, from)) && to != from).then_some((plane, to, header.is_reset))
    }

    /// When the next packet under way is due.
    pub fn next_due(&self) -> Option<Instant> {
        self.in_flight.peek().map(|Reverse(next)| next.due)
    }

    /// The next packet that is due by now, unless its link was cut meanwhile.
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

    /// It was handed over.
    pub fn arrived(&mut self, delivery: &Delivery) {
        let Some(state) = delivery.link.and_then(|link| self.links.get_mut(&link)) else { return };
        state.stats.passed_bytes += delivery.length;
        state.stats.resets += u64::from(delivery.is_reset);
        state.stats.overtaken += u64::from(delivery.number < state.latest);
        state.latest = state.latest.max(delivery.number);
    }

    /// It could not be handed over.
    pub fn lost(&mut self, delivery: &Delivery) {
        if let Some(state) = delivery.link.and_then(|link| self.links.get_mut(&link)) {
            state.stats.dropped_bytes += delivery.length;
        }
    }

    /// Cuts a link once more, or undoes one cut. Links nobody has are nobody's.
    pub fn cut(&mut self, link: Link, is_cut: bool) {
        if let Some(state) = self.links.get_mut(&link) {
            state.cuts = if is_cut { state.cuts + 1 } else { state.cuts.saturating_sub(1) };
        }
    }

    /// Gives a link this weather.
    pub fn degrade(&mut self, link: Link, faults: LinkFaults) {
        if let Some(state) = self.links.get_mut(&link) {
            state.faults = faults;
        }
    }

    /// Every link is whole and calm.
    pub fn heal(&mut self) {
        for state in self.links.values_mut() {
            (state.cuts, state.faults) = (0, LinkFaults::default());
        }
    }

    /// What every link has carried.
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
