//! What nodes report about their load, and its wire format. Rates are requests a second, and keys are placement keys.
//!
//! **Invariant.** Decoding never panics. Tags are append-only.

use super::KEYS_MAX;
use bytes::Bytes;
use kvorum_api::{KeyspaceId, ShardId};
use kvorum_storage::{message, record, tagged};
use std::{cmp::Reverse, collections::BTreeMap};

const FORMAT: u8 = 1;

/// A lower bound on the requests for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLoad {
    pub key: Bytes,
    pub reads: u64,
    pub writes: u64,
}

/// The requests that one replica has served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardLoad {
    pub shard: ShardId,
    pub reads: u64,
    pub writes: u64,
    /// The busiest first.
    pub keys: Vec<KeyLoad>,
}

/// The requests that a replica served as the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaderLoad {
    pub(crate) shard: ShardId,
    pub(crate) requests: u64,
    /// A uniform sample of their keys; long ones are cut. Empty unless the shard is among the node's busiest.
    pub(crate) keys: Vec<Bytes>,
}

/// A node's requests in one window.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WindowLoad {
    /// Those that are not in `leaders`.
    pub(crate) other_requests: u64,
    /// Of keyspaces whose shards are split or placed by load.
    pub(crate) leaders: Vec<LeaderLoad>,
    /// How much of the CPUs that it may use the node has used since its last report; 0 if unknown.
    pub(crate) cpu_percent: u32,
}

/// A shard whose live rows have reached its keyspace's split size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OversizedShard {
    pub(crate) shard: ShardId,
    /// The bytes counted; the count stops at the split size.
    pub(crate) bytes: u64,
    /// The key that halves it.
    pub(crate) point: Bytes,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LoadRequest {
    /// Every shard's recent load, with the keys of the `limit` busiest in one keyspace or in all.
    Recent { keyspace: Option<KeyspaceId>, limit: u32 },
    /// The inputs of the automatic split policy.
    Window,
    /// The key that halves the bytes of the receiver's replica.
    SplitPoint(ShardId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LoadResponse {
    Recent(Vec<ShardLoad>),
    Window {
        load: WindowLoad,
        oversized: Vec<OversizedShard>,
    },
    /// `None` if no key has rows on both sides.
    SplitPoint(Option<Bytes>),
}

record!(KeyLoad { key, reads, writes });
record!(ShardLoad { shard, reads, writes, keys });
record!(LeaderLoad { shard, requests, keys });
record!(WindowLoad { other_requests, leaders, cpu_percent });
record!(OversizedShard { shard, bytes, point });
tagged!(LoadRequest { 0 => Recent { keyspace, limit }, 1 => Window {}, 2 => SplitPoint { 0: shard } });
tagged!(LoadResponse { 0 => Recent { 0: shards }, 1 => Window { load, oversized }, 2 => SplitPoint { 0: point } });
message!(LoadRequest, FORMAT, "load request");
message!(LoadResponse, FORMAT, "load response");

impl KeyLoad {
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.reads + self.writes
    }
}

impl ShardLoad {
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.reads + self.writes
    }
}

/// Adds up the loads of equal keys, and returns the [`KEYS_MAX`] busiest, the busiest first.
pub fn merge_keys<'a>(loads: impl Iterator<Item = &'a KeyLoad>) -> Vec<KeyLoad> {
    let mut sums: BTreeMap<&Bytes, KeyLoad> = BTreeMap::new();
    for load in loads {
        let sum = sums.entry(&load.key).or_insert_with(|| KeyLoad { key: load.key.clone(), reads: 0, writes: 0 });
        sum.reads += load.reads;
        sum.writes += load.writes;
    }
    let mut keys: Vec<KeyLoad> = sums.into_values().collect();
    keys.sort_by_key(|key| Reverse(key.requests()));
    keys.truncate(KEYS_MAX);
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::{golden::golden, mutate::raw_and_mutated};

    fn requests() -> [(LoadRequest, Bytes); 3] {
        [
            (LoadRequest::Recent { keyspace: Some(KeyspaceId(2)), limit: 3 }, golden("1 0 1 u32:2 u32:3")),
            (LoadRequest::Window, golden("1 1")),
            (LoadRequest::SplitPoint(ShardId(7)), golden("1 2 u64:7")),
        ]
    }

    fn responses() -> [(LoadResponse, Bytes); 3] {
        let shard = ShardId(7);
        let keys = vec![KeyLoad { key: "k".into(), reads: 3, writes: 4 }];
        let recent = LoadResponse::Recent(vec![ShardLoad { shard, reads: 5, writes: 6, keys }]);
        let leaders = vec![LeaderLoad { shard, requests: 2, keys: vec!["k".into()] }];
        let oversized = vec![OversizedShard { shard, bytes: 9, point: "m".into() }];
        let window =
            LoadResponse::Window { load: WindowLoad { other_requests: 1, leaders, cpu_percent: 8 }, oversized };
        [
            (recent, golden("1 0 u32:1 u64:7 u64:5 u64:6 u32:1 text:k u64:3 u64:4")),
            (window, golden("1 1 u64:1 u32:1 u64:7 u64:2 u32:1 text:k u32:8 u32:1 u64:7 u64:9 text:m")),
            (LoadResponse::SplitPoint(Some("m".into())), golden("1 2 1 text:m")),
        ]
    }

    #[test]
    fn version_1_golden_bytes() {
        for (request, bytes) in requests() {
            assert_eq!(request.encode(), bytes);
            assert_eq!(LoadRequest::decode(bytes), Ok(request));
        }
        for (response, bytes) in responses() {
            assert_eq!(response.encode(), bytes);
            assert_eq!(LoadResponse::decode(bytes), Ok(response));
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid = [requests().map(|(_, bytes)| bytes), responses().map(|(_, bytes)| bytes)].concat();
        bolero::check!().with_iterations(1_000).with_max_len(60).for_each(|input: &[u8]| {
            for bytes in valid.iter().flat_map(|valid| raw_and_mutated(valid, input)) {
                if let Ok(request) = LoadRequest::decode(bytes.clone()) {
                    assert_eq!(request.encode(), bytes);
                }
                if let Ok(response) = LoadResponse::decode(bytes.clone()) {
                    assert_eq!(response.encode(), bytes);
                }
            }
        });
    }
}
