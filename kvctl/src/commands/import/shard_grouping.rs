//! Groups import rows by shard, so that they can share a request.
//!
//! The grouping is only a hint: the server rejects a batch that spans shards, and it is then split.

use bytes::Bytes;
use kvorum_api::{Sharding, proto::KeyspaceDescription};

/// The keyspace's shard boundaries at the start of the import.
#[derive(Clone, Debug)]
pub struct ShardGrouping {
    pub sharding: Sharding,
    /// In placement order.
    starts: Vec<Bytes>,
}

impl ShardGrouping {
    /// Without a description, assumes a single shard.
    pub fn of(keyspace: Option<&KeyspaceDescription>) -> Self {
        let sharding = keyspace.and_then(|keyspace| keyspace.spec.as_ref()).map(Sharding::of_spec);
        let mut starts: Vec<Bytes> = keyspace
            .map(|keyspace| keyspace.shards.iter().map(|shard| shard.start.clone()).collect())
            .unwrap_or_default();
        starts.sort();
        ShardGrouping { sharding: sharding.unwrap_or(Sharding::Range), starts }
    }

    /// The index of a key's shard.
    pub fn group_of(&self, key: &Bytes) -> usize {
        self.group_at(&self.sharding.placement_key(key))
    }

    /// The index of the shard that has a placement key.
    pub fn group_at(&self, placement: &Bytes) -> usize {
        self.starts.partition_point(|start| start <= placement).saturating_sub(1)
    }

    /// How many shards there are, at least one.
    pub fn count(&self) -> usize {
        self.starts.len().max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{
        PlacementRange,
        proto::{KeyspaceSpec, ShardDescription},
    };

    #[test]
    fn keys_of_one_shard_share_a_group() {
        let shards = PlacementRange::of_hashes(8).into_iter();
        let shards = shards.map(|range| ShardDescription { start: range.start, ..ShardDescription::default() });
        let keyspace = KeyspaceDescription {
            spec: Some(KeyspaceSpec { shard_by: "hash".to_owned(), ..KeyspaceSpec::default() }),
            shards: shards.collect(),
            ..KeyspaceDescription::default()
        };
        let grouping = ShardGrouping::of(Some(&keyspace));
        assert_eq!(grouping.count(), 8);
        let ranges = PlacementRange::of_hashes(8);
        for number in 0..1_000 {
            let key = Bytes::from(format!("key-{number}"));
            let index = grouping.group_of(&key);
            assert!(ranges[index].contains(&Sharding::Hash.placement_key(&key)));
        }
        let unknown = ShardGrouping::of(None);
        assert_eq!((unknown.count(), unknown.group_of(&Bytes::from("a"))), (1, unknown.group_of(&Bytes::from("z"))));
    }
}
