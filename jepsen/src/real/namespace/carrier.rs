//! Carries packets from device to device, as the switch decides.
//!
//! ```text
//!   device of n1 ─ read ─▶ switch ─ now ────────────────▶ write ─ device of n2
//!                            └─ later ─▶ deliver, when due ─▶ write
//! ```
//!
//! **Invariant.** Nothing waits for a device: what it does not take at once is lost, as on a real wire, and counted.

use super::switch::{Delivery, Forwarding, Switch};
use crate::real::fabric::End;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep_until},
};
use tun_rs::AsyncDevice;

/// Bytes of the largest packet there is.
const PACKET_BYTES_MAX: usize = 65_535;

/// The wires in this process' hands.
struct Forwarder {
    devices: BTreeMap<End, AsyncDevice>,
    switch: Arc<Mutex<Switch>>,
    /// Told when something is due earlier than anything before.
    deadline_changed: Notify,
}

/// Carries until the tasks are dropped.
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
                // Somebody removed the device: this end keeps silent from now on, and everybody will see that.
                tracing::error!(end = %from, %error, "device of the switch is gone");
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
        // The word of something sooner first: it moves the moment that is waited for.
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
