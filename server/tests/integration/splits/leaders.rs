//! `--leaders together` and pinned leaders, with the balancer on.

use super::{client_of, run, shards_of};
use crate::cluster::{Cluster, FAST_ELECTIONS, wait_until};
use serde_json::json;

/// Waits until one node leads all shards of the keyspace, as it should, and returns it.
async fn wait_for_one_leader(cluster: &Cluster, keyspace: &str, avoided: u64) -> u64 {
    let admin = client_of(cluster).admin();
    wait_until("one node to lead every shard", || async {
        let shards = admin.keyspaces(&[keyspace]).await.ok()?.pop()?.shards;
        let node = shards[0].leader_wish;
        let leads_all =
            shards.iter().all(|it| it.state == "ready" && it.leader_wish == node && it.leader == Some(node));
        (leads_all && node != avoided).then_some(node)
    })
    .await
}

#[tokio::test]
async fn leaders_stay_together_through_a_pin_and_a_kill() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    run(&cluster, "keyspace create orders --shard-by hash:4 --leaders together").await.ok();
    run(&cluster, "keyspace create carts --shard-by hash:3").await.ok();
    let home = wait_for_one_leader(&cluster, "orders", 0).await;
    let orders = client_of(&cluster).keyspace("orders");
    for number in 0..16 {
        orders.put(format!("k{number}"), "v").await.unwrap();
    }

    let shard = shards_of(&cluster, "orders").await[0].id;
    let other = home % 3 + 1;
    run(&cluster, &format!("shard transfer-leader {shard} --to {other}")).await.ok();
    // The rounds that gather these leaders would also take that one back.
    run(&cluster, "keyspace alter carts --leaders auto").await.ok();
    wait_for_one_leader(&cluster, "carts", home).await;
    assert_eq!(shards_of(&cluster, "orders").await[0].leader_wish, other);
    let described = run(&cluster, "keyspace describe orders").await.ok().out;
    assert!(described.contains("leaders together"), "{described}");
    assert!(described.contains(&format!("pinned leaders: shard {shard} ")), "{described}");
    assert_eq!(run(&cluster, &format!("shard describe {shard} -o json")).await.ok().json()["leader_pinned"], true);
    assert!(run(&cluster, "keyspace describe carts").await.ok().out.contains("leaders auto (now together)"));

    let unpinned = run(&cluster, &format!("shard unpin-leader orders/{shard} -o json")).await.ok().json();
    assert_eq!(unpinned, json!({ "shard": shard, "was_pinned": true }));
    run(&cluster, "shard unpin-leader 999").await.code_is(3);
    assert_eq!(wait_for_one_leader(&cluster, "orders", 0).await, home);

    cluster.node(home).kill();
    wait_for_one_leader(&cluster, "orders", home).await;
    for number in 0..16 {
        assert!(orders.get(format!("k{number}")).await.unwrap().entry.is_some());
        orders.put(format!("k{number}"), "w").await.unwrap();
    }
}
