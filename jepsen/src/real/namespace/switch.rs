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
use crate::real::network::{End, Link, LinkFaults, LinkStats, NetworkStats};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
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
        let number = self.number;
        let length = packet.len() as u64;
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
    pub fn destination(&self, from: End, packet: &[u8]) -> Option<(Plane, End, bool)> {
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
            state.cuts = 0;
            state.faults = LinkFaults::default();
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
mod tests {
    use super::{super::packet::test_packet, *};

    const SUBNETS: Subnets = Subnets(3);
    const FORWARD: Link = Link { from: End::Node(1), to: End::Node(2) };
    const BACK: Link = Link { from: End::Node(2), to: End::Node(1) };

    fn packet_on(plane: Plane, link: Link, flags: u8) -> Vec<u8> {
        test_packet(SUBNETS.address(plane, link.from), SUBNETS.address(plane, link.to), flags, 60)
    }

    fn send(switch: &mut Switch, link: Link, now: Instant) -> Forwarding {
        switch.route(link.from, &packet_on(Plane::Faulty, link, 0x10), now)
    }

    /// Sends one packet and returns whether it was delivered at once.
    fn pass(switch: &mut Switch, link: Link, now: Instant) -> bool {
        match send(switch, link, now) {
            Forwarding::Now(delivery) => {
                switch.arrived(&delivery);
                true
            }
            _ => false,
        }
    }

    /// Delivers all packets due by `now` and returns their numbers.
    fn arrivals(switch: &mut Switch, now: Instant) -> Vec<u64> {
        let mut numbers = Vec::new();
        while let Some((delivery, _)) = switch.due(now) {
            switch.arrived(&delivery);
            numbers.push(delivery.number);
        }
        numbers
    }

    fn switch() -> (Switch, Instant) {
        (Switch::new(SUBNETS, 3, 7), Instant::now())
    }

    #[test]
    fn healthy_link_forwards_at_once_and_counts_on_arrival() {
        let (mut switch, now) = switch();
        let Forwarding::Now(delivery) = send(&mut switch, FORWARD, now) else {
            panic!("the packet was not forwarded at once")
        };
        assert_eq!(delivery.to, End::Node(2));
        assert_eq!(switch.stats()[&FORWARD].passed_bytes, 0, "it has not arrived yet");
        switch.arrived(&delivery);
        assert_eq!(switch.stats()[&FORWARD], LinkStats { passed_bytes: 100, ..LinkStats::default() });
        let Forwarding::Now(delivery) = send(&mut switch, FORWARD, now) else {
            panic!("the packet was not forwarded at once")
        };
        switch.lost(&delivery);
        assert_eq!(switch.stats()[&FORWARD].dropped_bytes, 100);
    }

    #[test]
    fn cut_drops_one_direction_until_every_cut_is_undone() {
        let (mut switch, now) = switch();
        switch.cut(FORWARD, true);
        switch.cut(FORWARD, true);
        assert!(!pass(&mut switch, FORWARD, now) && pass(&mut switch, BACK, now));
        switch.cut(FORWARD, false);
        assert!(!pass(&mut switch, FORWARD, now), "cut twice, restored once");
        switch.cut(FORWARD, false);
        assert!(pass(&mut switch, FORWARD, now));
        let stats = switch.stats();
        assert_eq!(stats[&FORWARD], LinkStats { passed_bytes: 100, dropped_bytes: 200, ..LinkStats::default() });
        assert_eq!(stats[&BACK], LinkStats { passed_bytes: 100, ..LinkStats::default() });
        switch.cut(FORWARD, true);
        switch.heal();
        assert!(pass(&mut switch, FORWARD, now));
    }

    #[test]
    fn packet_in_flight_is_dropped_by_a_cut() {
        let (mut switch, now) = switch();
        let delay = Duration::from_millis(40);
        switch.degrade(FORWARD, LinkFaults { delay, ..LinkFaults::default() });
        assert_eq!(send(&mut switch, FORWARD, now), Forwarding::Later { is_next: true });
        assert_eq!(send(&mut switch, FORWARD, now + delay / 2), Forwarding::Later { is_next: false });
        assert_eq!(switch.due(now + delay / 2), None, "nothing is early");
        assert_eq!(arrivals(&mut switch, now + delay), [1]);
        switch.cut(FORWARD, true);
        assert!(arrivals(&mut switch, now + delay * 2).is_empty());
        let stats = switch.stats()[&FORWARD];
        assert_eq!((stats.passed_bytes, stats.dropped_bytes, stats.disturbed), (100, 100, 2));
    }

    #[test]
    fn loss_matches_rate_and_repeats_per_seed() {
        let run = |seed| {
            let mut switch = Switch::new(SUBNETS, 3, seed);
            let now = Instant::now();
            switch.degrade(FORWARD, LinkFaults { loss_percent: 20.0, ..LinkFaults::default() });
            (0..1_000).map(|_| pass(&mut switch, FORWARD, now)).collect::<Vec<_>>()
        };
        let lost = run(1).iter().filter(|passed| !**passed).count();
        assert!((150..250).contains(&lost), "{lost} of 1000");
        assert_eq!(run(1), run(1));
        assert_ne!(run(1), run(2));
    }

    #[test]
    fn duplicated_packet_arrives_twice() {
        let (mut switch, now) = switch();
        switch.degrade(FORWARD, LinkFaults { duplicate_percent: 100.0, ..LinkFaults::default() });
        assert_eq!(send(&mut switch, FORWARD, now), Forwarding::Later { is_next: true });
        assert_eq!(arrivals(&mut switch, now).len(), 2);
        let stats = switch.stats()[&FORWARD];
        assert_eq!((stats.passed_bytes, stats.duplicated, stats.overtaken), (200, 1, 0));
    }

    #[test]
    fn reordered_packets_are_counted_exactly() {
        let (mut switch, now) = switch();
        switch.degrade(FORWARD, LinkFaults { reorder_percent: 30.0, ..LinkFaults::default() });
        let mut order = Vec::new();
        for step in 0..200 {
            let now = now + Duration::from_millis(step);
            order.extend(arrivals(&mut switch, now));
            if let Forwarding::Now(delivery) = send(&mut switch, FORWARD, now) {
                switch.arrived(&delivery);
                order.push(delivery.number);
            }
        }
        order.extend(arrivals(&mut switch, now + Duration::from_secs(1)));
        assert_eq!(order.len(), 200, "nothing is lost");
        let overtaken = order.iter().enumerate().filter(|(place, number)| order[..*place].iter().any(|it| it > number));
        let overtaken = overtaken.count() as u64;
        assert!((20..100).contains(&overtaken), "{overtaken} of 200");
        assert_eq!(switch.stats()[&FORWARD].overtaken, overtaken);
    }

    #[test]
    fn monitoring_traffic_bypasses_faults_and_counters() {
        let (mut switch, now) = switch();
        let link = Link { from: End::Clients, to: End::Node(1) };
        switch.cut(link, true);
        switch.degrade(link, LinkFaults { loss_percent: 100.0, ..LinkFaults::default() });
        assert!(matches!(switch.route(link.from, &packet_on(Plane::Monitoring, link, 0x10), now), Forwarding::Now(_)));
        assert!(!pass(&mut switch, link, now));
        assert_eq!(switch.stats()[&link], LinkStats { dropped_bytes: 100, ..LinkStats::default() });
    }

    #[test]
    fn spoofed_or_unroutable_packets_are_ignored() {
        let (mut switch, now) = switch();
        let packet = packet_on(Plane::Faulty, FORWARD, 0x10);
        assert_eq!(switch.route(End::Node(3), &packet, now), Forwarding::Dropped);
        assert_eq!(switch.route(End::Node(1), &packet[..19], now), Forwarding::Dropped);
        let away = test_packet(SUBNETS.address(Plane::Faulty, End::Node(1)), [224, 0, 0, 22].into(), 0, 4);
        assert_eq!(switch.route(End::Node(1), &away, now), Forwarding::Dropped);
        let unknown = packet_on(Plane::Faulty, Link { from: End::Node(1), to: End::Node(9) }, 0);
        assert_eq!(switch.route(End::Node(1), &unknown, now), Forwarding::Dropped);
        assert!(switch.stats().values().all(|stats| *stats == LinkStats::default()));
    }

    #[test]
    fn resets_that_arrive_are_counted() {
        let (mut switch, now) = switch();
        let Forwarding::Now(delivery) = switch.route(BACK.from, &packet_on(Plane::Faulty, BACK, 0x14), now) else {
            panic!("the packet was not forwarded at once");
        };
        switch.arrived(&delivery);
        assert_eq!(switch.stats()[&BACK].resets, 1);
    }

    #[test]
    fn full_queue_drops_packets() {
        let (mut switch, now) = switch();
        switch.degrade(FORWARD, LinkFaults { delay: Duration::from_secs(1), ..LinkFaults::default() });
        for _ in 0..IN_FLIGHT_MAX {
            assert_ne!(send(&mut switch, FORWARD, now), Forwarding::Dropped);
        }
        assert_eq!(send(&mut switch, FORWARD, now), Forwarding::Dropped);
        assert_eq!(switch.stats()[&FORWARD].dropped_bytes, 100);
    }
}
