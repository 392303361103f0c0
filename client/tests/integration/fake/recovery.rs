//! Canned recovery replies after a lost majority: shard 1 has one surviving replica, shard 2 has none.

use kvorum_api::proto;

const WRITTEN_MS: u64 = 1_700_000_000_000;

pub fn forecast(lost: &[u64]) -> proto::RecoveryPlan {
    let survivor = proto::SurvivingReplica {
        node: 1,
        replica: 11,
        term: 4,
        index: 120,
        committed: 118,
        written_ms: WRITTEN_MS,
        chosen: true,
    };
    let shard = |shard, outcome: &str, survivors| proto::ShardRecoveryPlan {
        shard,
        keyspace: "default".to_owned(),
        fate: outcome.to_owned(),
        voters: 3,
        lost: lost.len() as u32,
        survivors,
    };
    proto::RecoveryPlan {
        survivors: vec![1],
        in_the_way: vec!["node 1 cannot declare node 2 lost yet".to_owned()],
        shards: vec![shard(1, "lost", vec![survivor]), shard(2, "gone", Vec::new())],
        silence_ms: 60_000,
    }
}

pub fn description(lost: Vec<u64>) -> proto::RecoveryDescription {
    let shard = proto::RecoveredShard {
        shard: 1,
        keyspace: "default".to_owned(),
        from_node: Some(1),
        from_replica: 11,
        replica: 40,
        term: 4,
        index: 120,
        committed: 118,
        written_ms: WRITTEN_MS,
        voters: 3,
        lost: 2,
    };
    let empty = proto::RecoveredShard { shard: 2, from_node: None, replica: 41, ..shard.clone() };
    proto::RecoveryDescription { id: "a-1".to_owned(), lost, at_ms: WRITTEN_MS + 90_000, shards: vec![shard, empty] }
}
