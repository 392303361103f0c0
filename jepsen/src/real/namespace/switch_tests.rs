//! Tests of the switch with synthetic packets and explicit time.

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
        let (mut switch, now) = (Switch::new(SUBNETS, 3, seed), Instant::now());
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
