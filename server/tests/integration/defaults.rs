//! Keyspace defaults: AP reads that follow the write level, and replica counts that rise with the cluster.

use crate::{
    cluster::{
        Cluster, http,
        program::{Run, kvctl, kvctl_at, kvctl_json},
        wait_until_settled,
    },
    replicas::until_replicas,
    resp::Redis,
};

async fn run(cluster: &Cluster, line: &str) -> Run {
    kvctl(cluster, &line.split(' ').collect::<Vec<_>>()).await
}

/// A node that reaches no other replica could only answer from its own, so its refusals show the level.
#[tokio::test]
async fn default_ap_reads_need_a_quorum_in_every_protocol_and_name_the_weaker_level() {
    let settings = "[redis]\ndatabases = [\"logins\"]\n[query]\nreplica_timeout = \"1s\"\n";
    let mut cluster = Cluster::start_with(3, |_| settings.to_owned()).await;
    run(&cluster, "keyspace create logins --mode ap").await.ok();
    run(&cluster, "keyspace create clicks --mode ap --write-ack one").await.ok();
    for keyspace in ["logins", "clicks"] {
        run(&cluster, &format!("-k {keyspace} put alice {{\"n\":1}} --ack all")).await.ok();
    }
    cluster.node(2).kill();
    cluster.node(3).kill();
    let node = &cluster.nodes[0];
    let endpoints = [node.address()];
    for read in [&["get", "alice"][..], &["scan"], &["scan", "--where", "n = 1"], &["query", "SELECT sum(n)"]] {
        // A query names the cause only once it has given up on the shard.
        let timeout = if read[0] == "query" || read.contains(&"--where") { "60s" } else { "3s" };
        let with = |flags: &[&'static str]| [flags, read, &["--timeout", timeout]].concat();
        let refused = kvctl_at(&endpoints, &with(&["-k", "logins"])).await;
        assert!(refused.code == 6 && refused.err.contains("--level one"), "{read:?}: {refused:?}");
        kvctl_at(&endpoints, &with(&["-k", "logins", "--level", "one"])).await.ok();
        kvctl_at(&endpoints, &with(&["-k", "clicks"])).await.ok();
    }
    let (status, body) = http(node.ports.http, "/v1/keyspaces/logins/keys/alice?timeout=1s").unwrap();
    assert!(status == 503 && body.contains("--level one"), "{status} {body}");
    let reply = Redis::connect(node, 0).call("GET alice");
    assert!(reply.starts_with('-') && reply.contains("--level one"), "{reply}");
}

#[tokio::test]
async fn count_that_was_not_chosen_survives_dump_backup_and_conversion_and_rises_with_the_cluster() {
    let mut cluster = Cluster::start(1).await;
    let file = |name: &str| cluster.root().join(name).display().to_string();
    let backup = file("backup");
    let dump = file("cluster.yaml");
    run(&cluster, "keyspace create chosen --replicas 1").await.ok();
    run(&cluster, "keyspace create carts").await.ok();
    run(&cluster, "-k carts put alice kettle").await.ok();
    run(&cluster, "keyspace convert carts --mode ap --yes").await.ok();
    run(&cluster, &format!("backup create {backup}")).await.ok();
    for keyspace in ["carts", "chosen"] {
        run(&cluster, &format!("backup restore {backup} -k {keyspace} --as {keyspace}-restored")).await.ok();
    }
    let dumped = run(&cluster, "dump").await.ok().out;
    assert_eq!(dumped.matches("replicas: 1").count(), 2, "{dumped}");
    std::fs::write(&dump, dumped).unwrap();
    run(&cluster, &format!("apply -f {dump}")).await.ok();

    cluster.join().await;
    cluster.join().await;
    for keyspace in ["default", "carts", "carts-restored"] {
        until_replicas(&cluster, keyspace, 3).await;
    }
    for keyspace in ["chosen", "chosen-restored"] {
        until_replicas(&cluster, keyspace, 1).await;
    }
    wait_until_settled("three metadata voters", || async {
        let nodes = kvctl_json(&cluster, &["node", "list"]).await.to_string();
        (nodes.matches("\"metadata_voter\":true").count() == 3).then_some(())
    })
    .await;

    // These three replicas are a setting of the backup, which a cluster of one node cannot give yet.
    let later = cluster.root().join("later").display().to_string();
    run(&cluster, &format!("backup create {later} -k carts")).await.ok();
    let small = Cluster::start(1).await;
    let restored = run(&small, &format!("backup restore {later}")).await.ok();
    assert!(restored.err.contains("gets 1 in this cluster until it has three nodes"), "{restored:?}");
    assert!(!run(&small, "dump").await.ok().out.contains("replicas:"));

    cluster.node(1).kill();
    assert_eq!(run(&cluster, "-k carts-restored get alice -o raw --timeout 30s").await.ok().out, "kettle");
}
