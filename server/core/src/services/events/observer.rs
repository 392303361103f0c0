//! Finds the events that the cluster map does not hold: nodes that start, fail and return, and new leaders.

use super::{of_shard, record};
use kvorum_api::{NodeId, ShardId, StartCount, proto::EventRecord};
use kvorum_consensus::{Node, metadata::ClusterMap, net::liveness::NodeLiveness, node::NodeStatus};
use std::collections::BTreeMap;

/// How long a node must stay lost. A node that was paused itself finds all others lost for a moment.
const LOST_MS_MIN: u64 = 900;

/// How far apart two nodes may notice one failure or return. A node cannot fail twice within this time.
const SPAN_MS: u64 = 3_000;

/// What was last seen of another node.
#[derive(Clone, Copy)]
enum Contact {
    Up(StartCount),
    Silent { start: StartCount, since_ms: u64 },
    Down(StartCount),
}

struct Leadership {
    node: NodeId,
    term: u64,
}

/// Compares each status of this node with the one before.
pub struct NodeObserver {
    me: NodeId,
    /// This node's own start, until it is recorded.
    start: Option<StartCount>,
    contacts: BTreeMap<NodeId, Contact>,
    leaders: BTreeMap<ShardId, Leadership>,
}

impl NodeObserver {
    #[must_use]
    pub fn new(me: NodeId, start: StartCount) -> Self {
        NodeObserver { me, start: Some(start), contacts: BTreeMap::new(), leaders: BTreeMap::new() }
    }

    /// Call it about once a second.
    pub fn observe(&mut self, node: &Node, status: &NodeStatus) -> Vec<EventRecord> {
        // A time in the future would keep an event at the top of every listing.
        if node.time_doubt().is_some() {
            return Vec::new();
        }
        let now_ms = node.clock().now_ms();
        let map = node.map();
        let mut records = Vec::new();
        if let Some(start) = self.start.take() {
            records.push(started(self.me, start, now_ms));
        }
        self.contacts.retain(|other, _| map.nodes.contains_key(other));
        for peer in status.peers.iter().filter(|peer| map.nodes.contains_key(&peer.node)) {
            // The failure of a node that has not answered since this one started was not seen here.
            let Some(start) = peer.start.filter(|_| peer.heard_ago.is_some()) else { continue };
            match node.liveness().of(peer.node) {
                NodeLiveness::Alive { .. } => records.extend(self.on_answer(peer.node, start, now_ms)),
                NodeLiveness::Lost => records.extend(self.on_silence(peer.node, start, now_ms)),
                NodeLiveness::Unknown => {}
            }
        }
        records.extend(self.elections(&map, status, now_ms));
        records
    }

    fn on_answer(&mut self, other: NodeId, start: StartCount, now_ms: u64) -> Option<EventRecord> {
        match self.contacts.insert(other, Contact::Up(start))? {
            Contact::Up(known) | Contact::Silent { start: known, .. } | Contact::Down(known) if known != start => {
                Some(started(other, start, now_ms))
            }
            Contact::Down(_) => {
                let returned = record(format!("returned/{other}"), "node_returned", format!("node {other} is back"));
                Some(around(returned, other, now_ms))
            }
            Contact::Up(_) | Contact::Silent { .. } => None,
        }
    }

    fn on_silence(&mut self, other: NodeId, start: StartCount, now_ms: u64) -> Option<EventRecord> {
        let contact = self.contacts.entry(other).or_insert(Contact::Up(start));
        match *contact {
            Contact::Up(start) => *contact = Contact::Silent { start, since_ms: now_ms },
            Contact::Silent { start, since_ms } if now_ms >= since_ms + LOST_MS_MIN => {
                *contact = Contact::Down(start);
                let down = record(format!("down/{other}/{start}"), "node_down", format!("node {other} is down"));
                return Some(EventRecord { seen_by: vec![self.me.0], ..around(down, other, since_ms) });
            }
            Contact::Silent { .. } | Contact::Down(_) => {}
        }
        None
    }

    /// The first leader that a replica knows is not a change.
    fn elections(&mut self, map: &ClusterMap, status: &NodeStatus, now_ms: u64) -> Vec<EventRecord> {
        self.leaders.retain(|shard, _| map.replica_on(*shard, self.me).is_some());
        let mut records = Vec::new();
        for replica in &status.replicas {
            let Some(leader) = replica.leader else { continue };
            let shard = replica.shard;
            let before = self.leaders.insert(shard, Leadership { node: leader, term: replica.term });
            let Some(before) = before.filter(|before| before.node != leader) else { continue };
            let text = format!("node {leader} became the leader of");
            let elected = EventRecord {
                first: replica.term.min(before.term + 1),
                last: replica.term,
                time_ms: now_ms,
                nodes: vec![leader.0],
                ..record(format!("leader/{shard}/{leader}"), "leader_changed", text)
            };
            records.push(of_shard(elected, map, shard));
        }
        records
    }
}

fn started(node: NodeId, start: StartCount, time_ms: u64) -> EventRecord {
    let text = format!("node {node} {}", if start.count() == 1 { "started" } else { "restarted" });
    EventRecord { time_ms, nodes: vec![node.0], ..record(format!("started/{node}/{start}"), "node_started", text) }
}

/// Dates a record of something that other nodes notice at about the same time.
fn around(record: EventRecord, node: NodeId, time_ms: u64) -> EventRecord {
    EventRecord { first: time_ms, last: time_ms + SPAN_MS, time_ms, nodes: vec![node.0], ..record }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_silence_is_a_failure() {
        let mut observer = NodeObserver::new(NodeId(1), StartCount(1));
        // Each second, the start count with which node 2 answers, and the event.
        let seconds = [
            (Some(1), ""),
            (None, ""),
            (Some(1), ""),
            (None, ""),
            (None, "node 2 is down"),
            (None, ""),
            (Some(1), "node 2 is back"),
            (Some(2), "node 2 restarted"),
        ];
        for (second, (answer, expected)) in (0..).zip(seconds) {
            let record = match answer {
                Some(start) => observer.on_answer(NodeId(2), StartCount(start), second * 1_000),
                None => observer.on_silence(NodeId(2), StartCount(1), second * 1_000),
            };
            assert_eq!(record.unwrap_or_default().text, expected, "second {second}");
        }
    }
}
