//! The gossip view: liveness and summary of each node, and the order in which to try nodes.
//!
//! **Invariant.** A node is represented by its latest generation, whether or not that one is alive.

use super::digest::Digests;
use kvorum_api::{NodeId, StartCount};
use std::{collections::BTreeMap, time::Duration};

/// Maximum length of a string in a summary.
const TEXT_BYTES_MAX: usize = 128;

/// The failure detector needs a few heartbeats before it calls a node alive, so a shorter silence proves nothing.
const DEAD_SILENCE_MIN: Duration = Duration::from_secs(2);

/// From this load on, other nodes are tried first.
const BUSY_PERCENT: u32 = 90;

/// The keys of a node's digests start with this, and end with the peer that they are for.
const DIGESTS_PREFIX: &str = "digests.";

/// The state a node gossips about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Revision of its copy of the map.
    pub map_revision: u64,
    pub build: String,
    pub replicas: u64,
    pub zone: String,
    /// `None` from a node of release 0.1.1 that has no cluster map yet.
    pub condition: Option<Condition>,
    /// For each peer with which it shares AP shards. A summary that was read has only those for the reader.
    pub digests: BTreeMap<NodeId, Digests>,
}

/// How well a node can take requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// Its process is stopping, or its replicas are being moved away.
    pub is_draining: bool,
    pub is_disk_full: bool,
    pub load_percent: u32,
}

/// How early a node should be tried, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// Nothing speaks against it.
    Good,
    /// It is near one of its limits.
    Busy,
    /// It is draining or its disk is full, so it may refuse or be behind.
    Impaired,
    Dead,
}

/// One node as seen through gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipPeer {
    /// The failure detector's result.
    pub is_alive: bool,
    /// The time since its heartbeat last advanced here.
    pub silence: Duration,
    /// The boot that this entry describes.
    pub start: StartCount,
    pub summary: Summary,
}

/// All nodes of the cluster map that gossip has seen, including this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GossipView {
    pub peers: BTreeMap<NodeId, GossipPeer>,
}

impl Summary {
    /// The summary as key-value pairs.
    #[must_use]
    pub fn to_pairs(&self) -> BTreeMap<String, String> {
        let mut pairs = BTreeMap::new();
        let mut set = |name: &str, value: String| pairs.insert(name.to_owned(), value);
        set("map", self.map_revision.to_string());
        set("build", truncate(&self.build));
        set("replicas", self.replicas.to_string());
        set("zone", truncate(&self.zone));
        if let Some(condition) = self.condition {
            set("draining", u8::from(condition.is_draining).to_string());
            set("full", u8::from(condition.is_disk_full).to_string());
            set("load", condition.load_percent.to_string());
        }
        for (peer, digests) in &self.digests {
            set(&format!("{DIGESTS_PREFIX}{peer}"), digests.to_string());
        }
        pairs
    }

    /// Reads a summary from key-value pairs, on the node `reader`. Missing or malformed values become defaults.
    #[must_use]
    pub fn read(reader: NodeId, get: impl Fn(&str) -> Option<String>) -> Self {
        let number = |name| get(name).and_then(|text| text.parse::<u64>().ok());
        let text = |name| get(name).map(|text| truncate(&text)).unwrap_or_default();
        let condition = number("load").map(|load| Condition {
            is_draining: number("draining") == Some(1),
            is_disk_full: number("full") == Some(1),
            load_percent: load.min(100) as u32,
        });
        let mut digests = BTreeMap::new();
        if let Some(text) = get(&format!("{DIGESTS_PREFIX}{reader}")) {
            digests.insert(reader, Digests::parse(&text));
        }
        Summary {
            map_revision: number("map").unwrap_or_default(),
            build: text("build"),
            replicas: number("replicas").unwrap_or_default(),
            zone: text("zone"),
            condition,
            digests,
        }
    }
}

fn truncate(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

impl GossipPeer {
    /// Whether it has stopped sending heartbeats. A node that was just discovered is neither alive nor dead.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        !self.is_alive && self.silence >= DEAD_SILENCE_MIN
    }
}

impl GossipView {
    /// Builds the view from `(node, generation, state)` triples, keeping the latest generation of each node in `nodes`.
    #[must_use]
    pub fn of(
        states: impl IntoIterator<Item = (NodeId, u64, GossipPeer)>,
        nodes: impl IntoIterator<Item = NodeId>,
    ) -> Self {
        let mut newest: BTreeMap<NodeId, (u64, GossipPeer)> = BTreeMap::new();
        for (node, generation, peer) in states {
            if newest.get(&node).is_none_or(|(before, _)| *before < generation) {
                newest.insert(node, (generation, peer));
            }
        }
        let in_map = nodes.into_iter().filter_map(|node| Some((node, newest.remove(&node)?.1)));
        GossipView { peers: in_map.collect() }
    }

    /// How early to try a node. One that gossip knows nothing of is not held back.
    #[must_use]
    pub fn rank(&self, node: NodeId) -> Rank {
        let Some(peer) = self.peers.get(&node) else { return Rank::Good };
        if peer.is_dead() {
            // If only this node itself is alive, it is more likely that UDP is blocked.
            let hears_others = self.peers.values().filter(|peer| peer.is_alive).count() > 1;
            return if hears_others { Rank::Dead } else { Rank::Good };
        }
        match peer.summary.condition {
            Some(condition) if condition.is_draining || condition.is_disk_full => Rank::Impaired,
            Some(condition) if condition.load_percent >= BUSY_PERCENT => Rank::Busy,
            _ => Rank::Good,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn peer(is_alive: bool, start: u64) -> GossipPeer {
        let silence = if is_alive { Duration::ZERO } else { DEAD_SILENCE_MIN };
        GossipPeer { is_alive, silence, start: StartCount(start), summary: Summary::default() }
    }

    #[test]
    fn older_generation_is_ignored_even_if_alive() {
        let states = [(NodeId(1), 7, peer(true, 7)), (NodeId(1), 9, peer(false, 9)), (NodeId(1), 8, peer(true, 8))];
        let view = GossipView::of(states, [NodeId(1)]);
        assert_eq!(view.peers[&NodeId(1)], peer(false, 9));
    }

    #[test]
    fn node_outside_the_map_is_omitted() {
        let states = [(NodeId(1), 1, peer(true, 1)), (NodeId(9), 1, peer(true, 1))];
        let view = GossipView::of(states, [NodeId(1), NodeId(2)]);
        assert_eq!(view.peers.keys().copied().collect::<Vec<_>>(), [NodeId(1)]);
    }

    proptest! {
        #[test]
        fn summary_round_trips_and_is_bounded(
            map_revision: u64, replicas: u64, build in ".{0,30}", zone in ".{0,16}", longer in ".{0,2000}",
        ) {
            let summary = Summary { map_revision, build, replicas, zone, ..Summary::default() };
            let pairs = summary.to_pairs();
            prop_assert_eq!(Summary::read(NodeId(1), |name| pairs.get(name).cloned()), summary.clone());
            let wide = Summary { zone: longer.clone(), build: longer, ..summary };
            let bytes: usize = wide.to_pairs().iter().map(|(name, value)| name.len() + value.len()).sum();
            prop_assert!(bytes <= 1_024);
        }
    }

    #[test]
    fn summary_has_golden_pairs_and_round_trips() {
        let released =
            Summary { map_revision: 7, build: "0.1".into(), replicas: 3, zone: "a".into(), ..Summary::default() };
        let text = |summary: &Summary| format!("{:?}", summary.to_pairs());
        assert_eq!(text(&released), r#"{"build": "0.1", "map": "7", "replicas": "3", "zone": "a"}"#);
        let full = Summary {
            condition: Some(Condition { is_draining: true, is_disk_full: false, load_percent: 40 }),
            digests: BTreeMap::from([(NodeId(2), Digests::parse("1:ff,63:a0"))]),
            ..released.clone()
        };
        assert_eq!(
            text(&full),
            "{\"build\": \"0.1\", \"digests.2\": \"1:ff,63:a0\", \"draining\": \"1\", \"full\": \"0\", \
             \"load\": \"40\", \"map\": \"7\", \"replicas\": \"3\", \"zone\": \"a\"}"
        );
        for summary in [released, full] {
            let pairs = summary.to_pairs();
            assert_eq!(Summary::read(NodeId(2), |name| pairs.get(name).cloned()), summary);
        }
    }

    #[test]
    fn malformed_values_become_defaults_and_long_ones_are_cut() {
        let summary = Summary::read(NodeId(2), |_| Some("ü".repeat(1_000)));
        assert_eq!((summary.map_revision, summary.condition, summary.zone.len()), (0, None, TEXT_BYTES_MAX));
        assert_eq!(summary.digests[&NodeId(2)], Digests::default());
    }

    #[test]
    fn node_that_hears_no_other_holds_none_back() {
        let view = |second_is_alive| GossipView {
            peers: [(NodeId(1), peer(true, 1)), (NodeId(2), peer(second_is_alive, 1)), (NodeId(3), peer(false, 1))]
                .into(),
        };
        assert_eq!(view(true).rank(NodeId(3)), Rank::Dead);
        assert_eq!(view(false).rank(NodeId(3)), Rank::Good);
        assert_eq!(view(true).rank(NodeId(4)), Rank::Good);
    }

    #[test]
    fn condition_lowers_the_rank() {
        let rank = |condition| {
            let summary = Summary { condition: Some(condition), ..Summary::default() };
            GossipView { peers: [(NodeId(1), GossipPeer { summary, ..peer(true, 1) })].into() }.rank(NodeId(1))
        };
        let idle = Condition::default();
        assert_eq!(rank(Condition { load_percent: 80, ..idle }), Rank::Good);
        assert_eq!(rank(Condition { load_percent: 90, ..idle }), Rank::Busy);
        assert_eq!(rank(Condition { is_draining: true, ..idle }), Rank::Impaired);
        assert_eq!(rank(Condition { is_disk_full: true, ..idle }), Rank::Impaired);
    }
}
