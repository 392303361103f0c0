//! A write to a collection replicates about what it changes.

use super::{Redis, metric, start, strings};
use std::ops::Range;

const ROUNDS: u64 = 40;

/// Elements of 100 bytes.
fn jobs(numbers: Range<u64>) -> Vec<String> {
    numbers.map(|number| format!("{:020}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)).repeat(5)).collect()
}

#[tokio::test]
async fn push_and_pop_replicate_about_one_element() {
    let cluster = start(3).await;
    // In one row, under a root, and under branches.
    for length in [140, 2_000, 20_000] {
        let leader = &cluster.nodes[cluster.leader().await as usize - 1];
        let sent = || metric(leader, "kv_server_peer_bytes_total{direction=\"out\"}");
        let mut redis = Redis::connect(leader, 0);
        redis.expect(&format!("RPUSH {length} {}", jobs(0..length).join(" ")), &format!(":{length}"));
        let mut costs = Vec::new();
        for job in jobs(length..length + ROUNDS) {
            let before = sent();
            let reply = redis.exec(&[format!("RPUSH {length} {job}"), format!("LPOP {length}")]);
            assert!(reply.starts_with("*2 :"), "{reply}");
            costs.push((sent() - before) / 2);
        }
        // The median leaves out a follower that catches up, and most heartbeats.
        costs.sort_unstable();
        assert!(costs[costs.len() / 2] <= 2_000, "bytes for each follower on a list of {length}: {costs:?}");
        // A follower takes the pages from its own replica.
        for node in &cluster.nodes {
            let reply = Redis::connect(node, 0).call(&format!("LRANGE {length} 0 -1"));
            assert!(strings(&reply) == jobs(ROUNDS..length + ROUNDS), "{reply:.300}");
        }
    }
}
