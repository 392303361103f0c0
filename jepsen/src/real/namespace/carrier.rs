//! Moves packets between the TUN devices as the switch directs.
//!
//! The data of a held flow waits in front of the switch. Bare acknowledgements pass, so the other direction goes on.
//!
//! **Invariant.** Writes never block: a packet that a device does not accept at once is dropped and counted.

use super::{
    PEER_PORT,
    packet::Segment,
    switch::{Delivery, Forwarding, Switch},
};
use crate::real::{
    flows::{Flow, Flows},
    network::{End, Link},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep_until},
};
use tun_rs::AsyncDevice;

const PACKET_BYTES_MAX: usize = 65_535;

/// Held packets of one device. More are dropped, and TCP sends them again.
const HELD_PACKETS_MAX: usize = 4_096;

/// The devices and the switch, shared by the forwarding tasks.
struct Forwarder {
    devices: BTreeMap<End, AsyncDevice>,
    switch: Arc<Mutex<Switch>>,
    flows: Arc<Flows>,
    /// Notified when a queued packet becomes the next one due.
    deadline_changed: Notify,
}

/// Forwards packets until the returned tasks are dropped.
pub fn carry(devices: BTreeMap<End, AsyncDevice>, switch: Arc<Mutex<Switch>>, flows: Arc<Flows>) -> JoinSet<()> {
    let ends: Vec<End> = devices.keys().copied().collect();
    let forwarder = Arc::new(Forwarder { devices, switch, flows, deadline_changed: Notify::new() });
    let mut tasks = JoinSet::new();
    for end in ends {
        tasks.spawn(read(end, forwarder.clone()));
    }
    tasks.spawn(deliver(forwarder));
    tasks
}

async fn read(from: End, forwarder: Arc<Forwarder>) {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    let mut held_flows = forwarder.flows.watch_held();
    let mut held: Vec<(Flow, Vec<u8>)> = Vec::new();
    loop {
        let received = tokio::select! {
            // Released packets go before newer ones.
            biased;
            Ok(()) = held_flows.changed() => {
                for (_, packet) in held.extract_if(.., |(flow, _)| !held_flows.borrow().contains(flow)) {
                    forwarder.forward(from, &packet);
                }
                continue;
            }
            received = forwarder.devices[&from].recv(&mut buffer) => received,
        };
        let length = match received {
            Ok(length) => length,
            Err(error) => {
                // The device was removed externally. This end is unreachable from now on.
                tracing::error!(end = %from, %error, "cannot read from the TUN device; this end is now unreachable");
                return;
            }
        };
        let packet = &buffer[..length];
        match forwarder.count_flow(from, packet).filter(|flow| held_flows.borrow().contains(flow)) {
            None => forwarder.forward(from, packet),
            Some(flow) if held.len() < HELD_PACKETS_MAX => held.push((flow, packet.to_vec())),
            Some(_) => {}
        }
    }
}

async fn deliver(forwarder: Arc<Forwarder>) {
    loop {
        let next = forwarder.switch.lock().next_due();
        // Check the notification first: it changes the deadline.
        tokio::select! {
            biased;
            () = forwarder.deadline_changed.notified() => continue,
            () = async { sleep_until(next.unwrap_or_else(Instant::now)).await }, if next.is_some() => {}
        }
        loop {
            let due = forwarder.switch.lock().due(Instant::now());
            let Some((delivery, bytes)) = due else { break };
            forwarder.write(&delivery, &bytes);
        }
    }
}

impl Forwarder {
    /// Counts a packet towards its flow; `None` unless it carries data between nodes.
    fn count_flow(&self, from: End, packet: &[u8]) -> Option<Flow> {
        let (_, to, _) = self.switch.lock().destination(from, packet)?;
        let segment = Segment::parse(packet).filter(|segment| segment.data_bytes > 0)?;
        let link = Link { from, to };
        let flow = match (segment.from_port, segment.to_port) {
            (port, PEER_PORT) => Flow { link, port, is_replies: false },
            (PEER_PORT, port) => Flow { link, port, is_replies: true },
            _ => return None,
        };
        self.flows.count(flow, segment.data_bytes);
        Some(flow)
    }

    fn forward(&self, from: End, packet: &[u8]) {
        let action = self.switch.lock().route(from, packet, Instant::now());
        match action {
            Forwarding::Now(delivery) => self.write(&delivery, packet),
            Forwarding::Later { is_next: true } => self.deadline_changed.notify_one(),
            Forwarding::Later { is_next: false } | Forwarding::Dropped => {}
        }
    }

    fn write(&self, delivery: &Delivery, packet: &[u8]) {
        let is_written = self.devices.get(&delivery.to).is_some_and(|device| device.try_send(packet).is_ok());
        let mut switch = self.switch.lock();
        match is_written {
            true => switch.arrived(delivery),
            false => switch.lost(delivery),
        }
    }
}
