//! Machine: what of a node outlives its processes, and one process on it.
//!
//! **Invariant.** A machine hands a new process only what an earlier one was told is kept; the copy of the map may be
//! older, or gone.

use super::{
    chance::SimRng,
    clock::SimClock,
    disk::SimDisk,
    journal::SlowJournal,
    network::{Boot, Progress},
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

/// Copies of the map that a machine remembers.
const MAPS_KEPT: usize = 20;

/// One machine: it outlives its node's processes.
pub struct Machine {
    /// Its clock.
    pub clock: SimClock,
    /// Its disk.
    pub disk: SimDisk,
    /// The node on it, while it lives.
    pub running: Option<Running>,
    /// What its node is told that it founds, or in whose company it joined.
    pub bootstrap: BootstrapConfig,
    /// Copies of the map, the oldest first.
    maps: Vec<Arc<ClusterMap>>,
    /// Copies of the map that are never gone: who joined asks for another one before it starts.
    maps_min: usize,
}

/// What was copied of a machine.
pub struct Image {
    disk: SimDisk,
    maps: Vec<Arc<ClusterMap>>,
    /// How far it had lived.
    progress: Progress,
}

impl Image {
    /// Whether others surely know of something that the copy does not have. If none of them was reached after it was
    /// made, nobody can tell that it is one. It may have the batch that was being synced.
    pub fn is_outdated(&self, seen_by_peers: Option<Progress>) -> bool {
        let (start, synced) = self.progress;
        seen_by_peers.is_some_and(|seen_by_peers| seen_by_peers > (start, BatchNumber(synced.0.saturating_add(1))))
    }
}

/// One life of a node.
pub struct Running {
    /// The node.
    pub node: Arc<Node>,
    /// Whether it goes on.
    pub boot: Boot,
    /// Its engine.
    pub engine: Arc<dyn Engine>,
    /// Its journal.
    pub journal: Arc<SlowJournal>,
    /// Whether its process has ended by itself.
    pub has_exited: Arc<AtomicBool>,
}

impl Machine {
    /// A founder's, nobody has run on it.
    pub fn new(began: Instant, journal: JournalOptions, bootstrap: BootstrapConfig) -> Self {
        let (clock, disk) = (SimClock::new(began), SimDisk::new(journal));
        Machine { clock, disk, running: None, bootstrap, maps: Vec::new(), maps_min: 0 }
    }

    /// One that was let in and handed a map.
    pub fn joined(began: Instant, journal: JournalOptions, bootstrap: BootstrapConfig, map: Arc<ClusterMap>) -> Self {
        Machine { maps: vec![map], maps_min: 1, ..Machine::new(began, journal, bootstrap) }
    }

    /// Its disk as it is now.
    pub fn image(&self) -> Image {
        // Who is down has all on its disk that it has told.
        let synced = self.running.as_ref().map_or(BatchNumber(u64::MAX), |running| running.journal.last_synced());
        Image { disk: self.disk.image(), maps: self.maps.clone(), progress: (self.disk.start(), synced) }
    }

    /// Of a machine that is down: what it had is gone.
    pub fn wipe(&mut self) {
        self.disk.wipe();
        self.maps.clear();
    }

    /// Of a machine that is down: an older image of its disk is put back.
    pub fn restore(&mut self, image: Image) {
        (self.disk, self.maps) = (image.disk, image.maps);
    }

    /// Keeps a copy of the map if it is another one than the last.
    pub fn cache_map(&mut self, map: &Arc<ClusterMap>) {
        let is_other = self.maps.last().is_none_or(|last| last.revision != map.revision);
        if map.is_bootstrapped() && is_other {
            self.maps.push(Arc::clone(map));
            let surplus = self.maps.len().saturating_sub(MAPS_KEPT);
            self.maps.drain(..surplus);
        }
    }

    /// The copy that a new life finds: mostly the last one, sometimes an older one, sometimes none.
    pub fn cached_map(&mut self, rng: &mut SimRng) -> Option<ClusterMap> {
        let (choice, draw) = (rng.within(0..10), rng.any() as usize);
        let survived = match choice {
            0 => 0,
            1..=3 => draw % (self.maps.len() + 1),
            _ => self.maps.len(),
        };
        self.maps.truncate(survived.max(self.maps_min));
        self.maps.last().map(|map| ClusterMap::clone(map))
    }
}

/// What a node waits for, by a clock that runs at this rate.
pub fn timing_at(rate_per_mille: u32, timing: Timing) -> Timing {
    let scaled = |time: std::time::Duration| time * 1_000 / rate_per_mille;
    Timing {
        heartbeat: scaled(timing.heartbeat),
        election_min: scaled(timing.election_min),
        election_max: scaled(timing.election_max),
        ..timing
    }
}

/// What a new life of a node is told.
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

/// Where the founders are.
pub fn node_row(node: NodeId) -> NodeRow {
    let (client, peer) = (format!("node-{node}:1"), format!("node-{node}:2"));
    NodeRow::of_this_build(node, client, peer, String::new(), 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What others know decides whether a copy can be told from the machine it was made of.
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
