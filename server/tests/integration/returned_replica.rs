//! A replica that has just returned does not speak for the quorum: removals and exports cover what it missed.

use crate::cluster::{
    Cluster,
    program::{Run, kvctl_at},
};

async fn kvctl_on(cluster: &mut Cluster, id: u64, line: &str) -> Run {
    let arguments: Vec<&str> = line.split(' ').collect();
    kvctl_at(&[cluster.node(id).address()], &arguments).await
}

/// Runs `before` on three nodes and `missed` while node 3 is down. Then node 3 returns while node 1, which has the
/// hints for it, is down.
async fn after_return_of_node_3(before: &[&str], missed: &[&str]) -> Cluster {
    let mut cluster = Cluster::start(3).await;
    for line in before {
        kvctl_on(&mut cluster, 1, line).await.ok();
    }
    cluster.node(3).stop().await;
    cluster.node(2).ready().await;
    for line in missed {
        kvctl_on(&mut cluster, 1, line).await.ok();
    }
    cluster.node(1).stop().await;
    cluster.node(3).start();
    cluster.node(3).serving().await;
    cluster
}

#[tokio::test]
async fn removals_cover_the_writes_that_their_coordinator_missed() {
    let before = ["keyspace create groups --mode ap --merge set", "keyspace create hits --mode ap --merge counter"];
    let missed = [
        "-k groups set add admins bob",
        "-k groups set add admins eve",
        "-k groups set add guests al",
        "-k hits incr page 5",
    ];
    let mut cluster = after_return_of_node_3(&before, &missed).await;
    for line in ["-k groups set remove admins bob", "-k groups del guests", "-k hits del page", "-k hits incr page 1"] {
        kvctl_on(&mut cluster, 3, line).await.ok();
    }
    cluster.node(1).start();
    cluster.node(1).ready().await;
    assert_eq!(kvctl_on(&mut cluster, 1, "-k groups scan --level all -q").await.ok().out, "admins\teve\n");
    assert_eq!(kvctl_on(&mut cluster, 1, "-k hits get page --level all -q").await.ok().out, "1\n");
}

#[tokio::test]
async fn export_reads_a_quorum_or_fails() {
    let before =
        ["keyspace create carts --mode ap --shard-by hash:2 --read-level session", "-k carts put deleted 1 --ack all"];
    let missed = ["-k carts del deleted", "-k carts put live 2"];
    let mut cluster = after_return_of_node_3(&before, &missed).await;
    let expected = "{\"key\":\"live\",\"value\":\"2\"}\n";
    let export = kvctl_on(&mut cluster, 3, "-k carts export").await.ok();
    assert!(export.out == expected && !export.err.contains("warning"), "{export:?}");

    cluster.node(2).kill();
    let alone = kvctl_on(&mut cluster, 3, "-k carts export -q --timeout 2s").await;
    assert!(alone.code == 6 && alone.out.is_empty() && alone.err.contains("--level one"), "{alone:?}");
    assert_eq!(kvctl_on(&mut cluster, 3, "-k carts export --level one").await.ok().out, expected);
}
