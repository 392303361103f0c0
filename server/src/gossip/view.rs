//! The gossip view: liveness and summary of each node.
//!
//! **Invariant.** A node is represented by its latest generation, whether or not that one is alive.

use kvorum_api::{NodeId, StartCount};
use std::collections::BTreeMap;

/// Maximum length of a string in a summary.
const TEXT_BYTES_MAX: usize = 128;

/// The state a node gossips about itself; at most a few hundred bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Revision of its copy of the map.
    pub map_revision: u64,
    pub build: String,
    pub replicas: u64,
    pub zone: String,
}

/// One node as seen through gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipPeer {
    /// The failure detector's result.
    pub is_alive: bool,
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
    /// Writes the summary as key-value pairs.
    pub fn write(&self, mut set: impl FnMut(&str, String)) {
        set("map", self.map_revision.to_string());
        set("build", truncate(&self.build));
        set("replicas", self.replicas.to_string());
        set("zone", truncate(&self.zone));
    }

    /// Reads a summary from key-value pairs. Missing or malformed values become defaults.
    #[must_use]
    pub fn read(get: impl Fn(&str) -> Option<String>) -> Self {
        let number = |name| get(name).and_then(|text| text.parse().ok()).unwrap_or_default();
        let text = |name| get(name).map(|text| truncate(&text)).unwrap_or_default();
        Summary { map_revision: number("map"), build: text("build"), replicas: number("replicas"), zone: text("zone") }
    }
}

fn truncate(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn peer(is_alive: bool, start: u64) -> GossipPeer {
        GossipPeer { is_alive, start: StartCount(start), summary: Summary::default() }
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
            let mut states = BTreeMap::new();
            let summary = Summary { map_revision, build, replicas, zone };
            summary.write(|name, value| drop(states.insert(name.to_owned(), value)));
            prop_assert_eq!(Summary::read(|name| states.get(name).cloned()), summary.clone());
            let mut bytes = 0;
            let wide = Summary { zone: longer.clone(), build: longer, ..summary };
            wide.write(|name, value| bytes += name.len() + value.len());
            prop_assert!(bytes <= 1_024);
        }
    }
}
