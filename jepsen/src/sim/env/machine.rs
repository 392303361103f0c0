//! A simulated machine: the state that survives restarts, and the running node.
//!
//! **Invariant.** A new process gets only what an earlier one persisted. The cached cluster map may be stale or
//! missing.

use super::{
    clock::SimClock,
    disk::SimDisk,
    journal::SlowJournal,
    network::{Boot, Progress},
    rng::SimRng,
};
use kvorum_api::{ClusterId, NodeId, StartCount};
use kvorum_consensus::{
    Node, NodeConfig,
    metadata::{BootstrapConfig, ClusterMap, NodeRow},
    node::{SizeLimits, Timing},
};
use kvorum_storage::{
    Engine,
    journal::{BatchNumber, Journal as _, JournalOptions},
};
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
};
use tokio::time::Instant;

/// Number of cluster map revisions that a machine keeps.
const MAPS_KEPT: usize = 20;

/// One machine, across all boots of its node.
pub struct Machine {
    pub clock: SimClock,
    pub disk: SimDisk,
    /// Whether free space is below the low-water mark.
    pub is_low_on_disk: bool,
    /// `None` while the node is down.
    pub running: Option<Running>,
    /// The node's bootstrap configuration.
    pub bootstrap: BootstrapConfig,
    /// Cached cluster maps, oldest first.
    maps: Vec<Arc<ClusterMap>>,
    /// Number of cached maps that always survive: a joined node would fetch one before it starts.
    maps_min: usize,
}

/// A backup of a machine's disk and cached maps.
pub struct Image {
    disk: SimDisk,
    maps: Vec<Arc<ClusterMap>>,
    /// The machine's progress when the image was taken.
    progress: Progress,
}

impl Image {
    /// Whether peers have certainly seen progress that the image lacks. If they have not, a restore is undetectable.
    /// The image may include the batch that was being synced.
    pub fn is_outdated(&self, seen_by_peers: Option<Progress>) -> bool {
        let (start, synced) = self.progress;
        seen_by_peers.is_some_and(|seen_by_peers| seen_by_peers > (start, BatchNumber(synced.0.saturating_add(1))))
    }
}

/// One boot of a node.
pub struct Running {
    pub node: Arc<Node>,
    pub boot: Boot,
    pub engine: Arc<dyn Engine>,
    pub journal: Arc<SlowJournal>,
    /// Whether the process has exited on its own, or is stopping.
    pub has_exited: Arc<AtomicBool>,
}

impl Machine {
    /// A fresh machine for an initial member.
    pub fn new(began: Instant, journal: JournalOptions, bootstrap: BootstrapConfig) -> Self {
        let clock = SimClock::new(began);
        let disk = SimDisk::new(journal);
        Machine { clock, disk, is_low_on_disk: false, running: None, bootstrap, maps: Vec::new(), maps_min: 0 }
    }

    /// A fresh machine for a node that has joined and received `map`.
    pub fn joined(began: Instant, journal: JournalOptions, bootstrap: BootstrapConfig, map: Arc<ClusterMap>) -> Self {
        Machine { maps: vec![map], maps_min: 1, ..Machine::new(began, journal, bootstrap) }
    }

    /// Sets whether free space is below the low-water mark, and notifies the node as its server would.
    pub fn set_low_on_disk(&mut self, is_low: bool) {
        self.is_low_on_disk = is_low;
        if let Some(running) = &self.running {
            running.node.set_disk_full(is_low.then(|| "free space is below the low-water mark".to_owned()));
        }
    }

    /// Takes an image of the machine.
    pub fn image(&self) -> Image {
        // A stopped machine's disk has every batch that it ever reported.
        let synced = self.running.as_ref().map_or(BatchNumber(u64::MAX), |running| running.journal.last_synced());
        Image { disk: self.disk.image(), maps: self.maps.clone(), progress: (self.disk.start(), synced) }
    }

    /// Erases a stopped machine.
    pub fn wipe(&mut self) {
        self.disk.wipe();
        self.maps.clear();
    }

    /// Restores a stopped machine from an image.
    pub fn restore(&mut self, image: Image) {
        self.disk = image.disk;
        self.maps = image.maps;
    }

    /// Caches the map if its revision differs from the last one.
    pub fn cache_map(&mut self, map: &Arc<ClusterMap>) {
        let is_other = self.maps.last().is_none_or(|last| last.revision != map.revision);
        if map.is_bootstrapped() && is_other {
            self.maps.push(Arc::clone(map));
            let surplus = self.maps.len().saturating_sub(MAPS_KEPT);
            self.maps.drain(..surplus);
        }
    }

    /// Lets the maps so far survive every crash.
    pub fn persist_maps(&mut self) {
        self.maps_min = self.maps.len();
    }

    /// The last map that the node had.
    pub fn last_map(&self) -> Option<&Arc<ClusterMap>> {
        self.maps.last()
    }

    /// The cached map that a new boot finds: usually the latest, sometimes an older one or none.
    pub fn cached_map(&mut self, rng: &mut SimRng) -> Option<ClusterMap> {
        let choice = rng.within(0..10);
        let draw = rng.any() as usize;
        let survived = match choice {
            0 => 0,
            1..=3 => draw % (self.maps.len() + 1),
            _ => self.maps.len(),
        };
        let mut kept = survived.max(self.maps_min);
        // A sole initial member that forgets every other node waits for an operator to give it their map.
        if self.bootstrap.nodes.len() == 1
            && let Some(first_with_peer) = self.maps.iter().position(|map| map.nodes.len() > 1)
        {
            kept = kept.max(first_with_peer + 1);
        }
        self.maps.truncate(kept);
        self.maps.last().map(|map| ClusterMap::clone(map))
    }
}

/// Scales the Raft timeouts for a clock that runs at this rate.
pub fn timing_at(rate_per_mille: u32, timing: Timing) -> Timing {
    let scaled = |time: std::time::Duration| time * 1_000 / rate_per_mille;
    Timing {
        heartbeat: scaled(timing.heartbeat),
        election_min: scaled(timing.election_min),
        election_max: scaled(timing.election_max),
        ..timing
    }
}

/// The default configuration for one boot of a node.
pub fn node_config(node: NodeId, start: StartCount, boot_nonce: u64, bootstrap: BootstrapConfig) -> NodeConfig {
    NodeConfig {
        cluster: ClusterId(*b"simulated world."),
        node,
        start,
        boot_nonce,
        bootstrap,
        map: None,
        nodes: BTreeMap::new(),
        shards: Vec::new(),
        timing: Timing::default(),
        limits: SizeLimits::default(),
    }
}

/// The cluster map row of a simulated node.
pub fn node_row(node: NodeId) -> NodeRow {
    let client = format!("node-{node}:1");
    let peer = format!("node-{node}:2");
    NodeRow::of_this_build(node, client, peer, String::new(), 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a restore is detectable depends on what peers have seen.
    #[test]
    fn image_is_outdated_once_peers_have_seen_later_progress() {
        let bootstrap = BootstrapConfig { nodes: vec![node_row(NodeId(1))], keyspaces: Vec::new() };
        let copy = Machine::new(Instant::now(), JournalOptions::default(), bootstrap).image();
        let running = Image { progress: (StartCount(3), BatchNumber(70)), ..copy };
        let seen_by_peers = |start, batch| running.is_outdated(Some((StartCount(start), BatchNumber(batch))));
        assert!(!running.is_outdated(None));
        assert!(!seen_by_peers(3, 71) && !seen_by_peers(2, 900));
        assert!(seen_by_peers(3, 72) && seen_by_peers(4, 0));
    }
}
