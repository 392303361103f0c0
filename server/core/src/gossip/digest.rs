//! Digests of the version vectors that two nodes should have in common, and the detection of lasting differences.
//!
//! **Invariant.** A digest only starts anti-entropy early. Equal digests never stop it, so a collision costs time, not
//! data.

use kvorum_api::{KeyspaceId, NodeId, ShardId, VersionVector};
use std::{collections::BTreeMap, fmt, time::Duration};
use tokio::time::Instant;

/// Digests for one peer. More keyspaces share them, which bounds the size of a node's state.
const SLOTS: u32 = 64;

/// Digests that differ and do not change for this long are not just on their way.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// The digest that covers a keyspace.
#[must_use]
pub fn slot_of(keyspace: KeyspaceId) -> u32 {
    keyspace.0 % SLOTS
}

/// For one peer and by slot: a checksum of the version vectors of the shared shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Digests(BTreeMap<u32, u32>);

impl Digests {
    /// Adds a shard. Both nodes must add their shards in the same order.
    pub fn add(&mut self, keyspace: KeyspaceId, shard: ShardId, vector: &VersionVector) {
        let mut bytes = shard.0.to_be_bytes().to_vec();
        vector.encode_into(&mut bytes);
        let digest = self.0.entry(slot_of(keyspace)).or_default();
        let mut hasher = crc32fast::Hasher::new_with_initial(*digest);
        hasher.update(&bytes);
        *digest = hasher.finalize();
    }

    /// The inverse of `to_string`. Skips what is malformed.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let parse_one = |pair: &str| {
            let (slot, digest) = pair.split_once(':')?;
            Some((slot.parse().ok()?, u32::from_str_radix(digest, 16).ok()?))
        };
        Digests(text.split(',').take(SLOTS as usize).filter_map(parse_one).collect())
    }
}

impl fmt::Display for Digests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs: Vec<String> = self.0.iter().map(|(slot, digest)| format!("{slot}:{digest:x}")).collect();
        f.write_str(&pairs.join(","))
    }
}

/// Tracks where the digests of this node and its peers differ.
#[derive(Debug, Default)]
pub struct Differences(BTreeMap<(NodeId, u32), Difference>);

#[derive(Debug)]
struct Difference {
    own: u32,
    theirs: u32,
    since: Instant,
    is_reported: bool,
}

impl Differences {
    /// Compares the current digests, both by peer. Returns each peer and slot once when its difference has settled.
    pub fn update(
        &mut self,
        own: &BTreeMap<NodeId, Digests>,
        theirs: &BTreeMap<NodeId, Digests>,
        now: Instant,
    ) -> Vec<(NodeId, u32)> {
        let mut earlier = std::mem::take(&mut self.0);
        let mut settled = Vec::new();
        for (&peer, own_digests) in own {
            let Some(their_digests) = theirs.get(&peer) else { continue };
            for (&slot, &own) in &own_digests.0 {
                let Some(&theirs) = their_digests.0.get(&slot).filter(|theirs| **theirs != own) else { continue };
                let mut difference = match earlier.remove(&(peer, slot)) {
                    Some(same) if same.own == own && same.theirs == theirs => same,
                    _ => Difference { own, theirs, since: now, is_reported: false },
                };
                if !difference.is_reported && now.duration_since(difference.since) >= SETTLE_TIME {
                    difference.is_reported = true;
                    settled.push((peer, slot));
                }
                self.0.insert((peer, slot), difference);
            }
        }
        settled
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Actor, StartCount};

    const PEER: NodeId = NodeId(2);

    /// Two shards of keyspace 65, each with this many writes.
    fn digests(writes: u64) -> BTreeMap<NodeId, Digests> {
        let mut vector = VersionVector::new();
        vector.add_run(Actor { node: NodeId(1), start: StartCount(1) }, 1, writes);
        let mut digests = Digests::default();
        for shard in [7, 8] {
            digests.add(KeyspaceId(65), ShardId(shard), &vector);
        }
        BTreeMap::from([(PEER, digests)])
    }

    #[test]
    fn only_a_difference_that_stops_changing_is_reported_and_only_once() {
        let mut differences = Differences::default();
        let start = Instant::now();
        let mut update = |own, theirs, second| {
            differences.update(&digests(own), &digests(theirs), start + Duration::from_secs(second))
        };
        for second in 1..10 {
            assert_eq!(update(5, 5, second), []);
        }
        for second in 10..20 {
            assert_eq!(update(second + 1, second, second), [], "writes are on their way");
        }
        assert_eq!(update(20, 19, 21), []);
        assert_eq!(update(20, 19, 22), [(PEER, 1)]);
        assert_eq!(update(20, 19, 30), []);
    }
}
