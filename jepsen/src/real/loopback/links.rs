//! The fault state and counters of every directed link of the loopback proxies.
//!
//! **Invariant.** Every change wakes the tasks that wait for a link, so healing takes effect at once.

use crate::real::{
    flows::Flows,
    network::{End, Link, LinkFaults, LinkStats, NetworkStats},
};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use std::{collections::BTreeMap, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

/// Minimum delay of a lost chunk: TCP's initial retransmission timeout.
const RETRANSMIT: Duration = Duration::from_millis(200);

/// The fault state of one link.
#[derive(Clone, Copy, Debug, Default)]
pub struct State {
    /// Number of active cuts.
    pub cuts: u32,
    pub faults: LinkFaults,
}

impl State {
    pub fn is_cut(&self) -> bool {
        self.cuts > 0
    }
}

/// What happens to one chunk of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Delivered after this delay.
    Arrives(Duration),
    /// Lost so often that the connection is reset.
    Breaks,
}

/// All links.
pub struct Links {
    pub flows: Flows,
    states: BTreeMap<Link, watch::Sender<State>>,
    stats: Mutex<NetworkStats>,
    /// When each bandwidth-limited link finishes sending its queue.
    busy_until: Mutex<BTreeMap<Link, Instant>>,
    rng: Mutex<SmallRng>,
}

impl Links {
    /// Healthy links between nodes 1 to `nodes` and the clients.
    pub fn new(nodes: u64, seed: u64) -> Self {
        let ends: Vec<End> = (1..=nodes).map(End::Node).chain([End::Clients]).collect();
        let pairs = ends.iter().flat_map(|from| ends.iter().map(|to| Link { from: *from, to: *to }));
        let links: Vec<Link> = pairs.filter(|link| link.from != link.to).collect();
        Links {
            states: links.iter().map(|link| (*link, watch::Sender::new(State::default()))).collect(),
            stats: Mutex::new(links.iter().map(|link| (*link, LinkStats::default())).collect()),
            flows: Flows::default(),
            busy_until: Mutex::default(),
            rng: Mutex::new(SmallRng::seed_from_u64(seed)),
        }
    }

    /// Changes one link. Unknown links are ignored.
    pub fn change(&self, link: Link, change: impl FnOnce(&mut State)) {
        if let Some(state) = self.states.get(&link) {
            state.send_modify(change);
        }
    }

    pub fn change_all(&self, change: impl Fn(&mut State)) {
        for state in self.states.values() {
            state.send_modify(&change);
        }
    }

    pub fn state(&self, link: Link) -> State {
        self.states.get(&link).map(|state| *state.borrow()).unwrap_or_default()
    }

    /// Waits until the link is not cut. Returns whether it had to wait.
    pub async fn until_open(&self, link: Link) -> bool {
        let Some(state) = self.states.get(&link) else { return false };
        let mut changes = state.subscribe();
        if !changes.borrow_and_update().is_cut() {
            return false;
        }
        // Cannot fail: `self` owns the sender.
        let _ = changes.wait_for(|state| !state.is_cut()).await;
        true
    }

    /// Waits until `bytes` have been sent under the link's bandwidth limit, which its connections share.
    pub async fn send(&self, link: Link, bytes: usize) {
        let takes = self.state(link).faults.transfer_time(bytes);
        if takes.is_zero() {
            return;
        }
        self.count(link, |stats| stats.disturbed += 1);
        let sent = {
            let mut busy_until = self.busy_until.lock();
            let now = Instant::now();
            let until = busy_until.entry(link).or_insert(now);
            *until = now.max(*until) + takes;
            *until
        };
        sleep_until(sent).await;
    }

    /// Updates a link's counters.
    pub fn count(&self, link: Link, update: impl FnOnce(&mut LinkStats)) {
        if let Some(stats) = self.stats.lock().get_mut(&link) {
            update(stats);
        }
    }

    pub fn stats(&self) -> NetworkStats {
        self.stats.lock().clone()
    }

    /// Draws the outcome of the next chunk of a connection.
    pub fn draw_delivery(&self, link: Link) -> Delivery {
        let LinkFaults { delay, jitter, loss_percent, .. } = self.state(link).faults;
        if delay.is_zero() && jitter.is_zero() && loss_percent <= 0.0 {
            return Delivery::Arrives(Duration::ZERO);
        }
        let mut rng = self.rng.lock();
        let mut wait = delay + jitter.mul_f64(rng.random());
        let mut retransmit = RETRANSMIT;
        let mut lost = 0;
        while rng.random::<f64>() * 100.0 < loss_percent {
            // The sender gives up after seven consecutive losses.
            lost += 1;
            if lost == 7 {
                return Delivery::Breaks;
            }
            wait += retransmit;
            retransmit *= 2;
        }
        Delivery::Arrives(wait)
    }

    /// Draws a datagram's delay, or `None` if it is lost.
    pub fn datagram(&self, link: Link) -> Option<Duration> {
        let state = self.state(link);
        let LinkFaults { delay, jitter, loss_percent, .. } = state.faults;
        let mut rng = self.rng.lock();
        let is_lost = state.is_cut() || rng.random::<f64>() * 100.0 < loss_percent;
        (!is_lost).then(|| delay + jitter.mul_f64(rng.random()))
    }

    pub fn coin(&self) -> bool {
        self.rng.lock().random()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_faults_delay_and_break_connections() {
        let links = Links::new(3, 1);
        let link = Link::between(1, 2);
        assert_eq!(links.draw_delivery(link), Delivery::Arrives(Duration::ZERO));
        let delay = Duration::from_millis(40);
        links.change(link, |state| state.faults = LinkFaults { delay, ..LinkFaults::default() });
        assert_eq!(links.draw_delivery(link), Delivery::Arrives(delay));
        assert_eq!(
            links.draw_delivery(Link::between(2, 1)),
            Delivery::Arrives(Duration::ZERO),
            "the other way is as it was"
        );
        links.change(link, |state| state.faults = LinkFaults { loss_percent: 100.0, ..LinkFaults::default() });
        assert_eq!(links.draw_delivery(link), Delivery::Breaks);
        assert_eq!(links.datagram(link), None);
    }

    #[tokio::test(start_paused = true)]
    async fn connections_share_the_bandwidth_of_their_link() {
        let links = Links::new(3, 1);
        let link = Link::between(1, 2);
        let began = Instant::now();
        links.change(link, |state| state.faults = LinkFaults { bandwidth_mbit: 8.0, ..LinkFaults::default() });
        tokio::join!(
            links.send(link, 1_000_000),
            links.send(link, 2_000_000),
            links.send(Link::between(2, 1), 1 << 30)
        );
        assert_eq!(began.elapsed().as_secs_f64().round(), 3.0);
    }

    #[tokio::test]
    async fn healing_wakes_tasks_waiting_on_a_cut_link() {
        let links = std::sync::Arc::new(Links::new(3, 1));
        let link = Link::between(1, 2);
        assert!(!links.until_open(link).await);
        links.change(link, |state| state.cuts += 1);
        let waiting = {
            let links = links.clone();
            async move { links.until_open(link).await }
        };
        let healing = async { links.change_all(|state| *state = State::default()) };
        assert!(tokio::join!(waiting, healing).0, "it had to wait");
    }
}
