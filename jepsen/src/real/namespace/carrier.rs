//! Moves packets between the TUN devices as the switch directs.
//!
//! **Invariant.** Writes never block: a packet that a device does not accept at once is dropped and counted.

use super::switch::{Delivery, Forwarding, Switch};
use crate::real::network::End;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep_until},
};
use tun_rs::AsyncDevice;

const PACKET_BYTES_MAX: usize = 65_535;

/// The devices and the switch, shared by the forwarding tasks.
struct Forwarder {
    devices: BTreeMap<End, AsyncDevice>,
    switch: Arc<Mutex<Switch>>,
    /// Notified when a queued packet becomes the next one due.
    deadline_changed: Notify,
}

/// Forwards packets until the returned tasks are dropped.
pub fn carry(devices: BTreeMap<End, AsyncDevice>, switch: Arc<Mutex<Switch>>) -> JoinSet<()> {
    let ends: Vec<End> = devices.keys().copied().collect();
    let forwarder = Arc::new(Forwarder { devices, switch, deadline_changed: Notify::new() });
    let mut tasks = JoinSet::new();
    for end in ends {
        tasks.spawn(read(end, forwarder.clone()));
    }
    tasks.spawn(deliver(forwarder));
    tasks
}

async fn read(from: End, forwarder: Arc<Forwarder>) {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    loop {
        let length = match forwarder.devices[&from].recv(&mut buffer).await {
            Ok(length) => length,
            Err(error) => {
                // The device was removed externally. This end is unreachable from now on.
                tracing::error!(end = %from, %error, "cannot read from the TUN device; this end is now unreachable");
                return;
            }
        };
        let packet = &buffer[..length];
        let action = forwarder.switch.lock().route(from, packet, Instant::now());
        match action {
            Forwarding::Now(delivery) => forwarder.write(&delivery, packet),
            Forwarding::Later { is_next: true } => forwarder.deadline_changed.notify_one(),
            Forwarding::Later { is_next: false } | Forwarding::Dropped => {}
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
    fn write(&self, delivery: &Delivery, packet: &[u8]) {
        let is_written = self.devices.get(&delivery.to).is_some_and(|device| device.try_send(packet).is_ok());
        let mut switch = self.switch.lock();
        match is_written {
            true => switch.arrived(delivery),
            false => switch.lost(delivery),
        }
    }
}
