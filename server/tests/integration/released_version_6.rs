//! The data of release 91a38849, at feature version 6, before and after the upgrade is finalized.

use crate::{
    cluster::{Cluster, program::kvctl, wait_until},
    compatibility::{FOURTH, create_keyspace, read, read_with, released_text, sorted, start_on_released_data},
    resp::{Redis, strings},
};
use kvorum_api::proto;
use serde_json::{Value, json};
use std::fs;

/// What `valkey-cli` prints of a stream with a group, a list and a cache.
async fn print_redis_keys(cluster: &Cluster) -> String {
    read(cluster, "-k jobs export").await;
    read(cluster, "-k cache scan").await;
    let mut printed = String::new();
    let mut print = |database, command: &str, lines_max| {
        let reply = Redis::connect(&cluster.nodes[0], database).call(command);
        assert!(!reply.starts_with('-'), "{command}: {reply}");
        for word in strings(&reply).into_iter().take(lines_max) {
            printed += word.trim_start_matches(':');
            printed.push('\n');
        }
    };
    print(0, "XRANGE events - +", usize::MAX);
    print(0, "XPENDING events mailers", usize::MAX);
    print(0, "XINFO GROUPS events", 8);
    print(0, "LRANGE queue 0 -1", usize::MAX);
    for key in ["page", "counter", "lasting"] {
        print(1, &format!("GET {key}"), 1);
        print(1, &format!("EXPIRETIME {key}"), 1);
    }
    print(1, "CONFIG GET maxmemory", 2);
    print(1, "CONFIG GET maxmemory-policy", 2);
    printed
}

async fn print_rows(cluster: &Cluster, flags: &str) -> String {
    let mut lines = Vec::new();
    for line in read(cluster, &format!("-k {flags} export")).await.out.lines() {
        let row: Value = serde_json::from_str(line).unwrap();
        lines.push(format!("{}\n", json!([row["key"], row["value"], row["expires_ms"]])));
    }
    lines.sort();
    lines.concat()
}

/// Checks every keyspace of the archive, and its backup and export, which are loaded under names that end in `round`.
pub(crate) async fn assert_whole(cluster: &Cluster, round: &str) {
    let file = |name: &str| cluster.root().join(name).display().to_string();
    let mut printed = print_redis_keys(cluster).await;
    for flags in ["sessions --level all", "zoned --level all", "moved --level all", "merged", "frozen"] {
        printed += &print_rows(cluster, flags).await;
    }
    let refusal = kvctl(cluster, &["-k", "frozen", "put", "more", "rows"]).await;
    printed += if refusal.err.contains("read-only") { "refused\n" } else { &refusal.err };
    printed += &(read(cluster, "-k likes get article -o raw --level all").await.out + "\n");
    printed += &sorted(read(cluster, "-k tags set list article -o raw --level all").await);
    let query = "SELECT _key, total FROM orders WHERE total IN (9, 49) ORDER BY 1";
    printed += &read_with(cluster, &["query", query, "--as", "csv"]).await.out;
    let token = fs::read_to_string(file("last.token")).unwrap();
    let script = format!("[ \"$KVORUM_FENCING_TOKEN\" -gt {} ] && echo 'the token has risen'", token.trim());
    printed += &read_with(cluster, &["-k", "orders", "lock", "nightly", "--", "/bin/sh", "-c", &script]).await.out;

    let expected = released_text(FOURTH, "expected");
    let mut expected: Vec<&str> = expected.lines().collect();
    // The checksums of two copies of `jobs`, which are compared with the original instead.
    expected.truncate(expected.len() - 2);
    for (number, (printed, expected)) in printed.lines().zip(&expected).enumerate() {
        assert_eq!(printed, *expected, "line {number}, {round}");
    }
    assert_eq!(printed.lines().count(), expected.len());

    let restored = format!("restored-{round}");
    let imported = format!("imported-{round}");
    let key = file("backup.key");
    let restore = ["backup", "restore", &file("backup"), "--backup-key-file", &key, "-k", "jobs", "--as", &restored];
    read_with(cluster, &restore).await;
    create_keyspace(cluster, &imported, &[]).await;
    read_with(cluster, &["-k", &imported, "import", &file("jobs.jsonl")]).await;
    let jobs = sorted(read(cluster, "-k jobs export").await);
    for copy in [restored, imported] {
        assert!(sorted(read(cluster, &format!("-k {copy} export")).await) == jobs, "{copy}");
    }
}

async fn setting(cluster: &Cluster, keyspace: &str, name: &str) -> Value {
    read(cluster, &format!("keyspace describe {keyspace} -o json")).await.json()["wish"][name].clone()
}

/// Adds streams, eviction by use, converted and read-only keyspaces, replicas by zone, and encrypted backups.
#[tokio::test]
async fn released_data_of_feature_version_6_opens_whole_before_and_after_finalizing() {
    let cluster = start_on_released_data(FOURTH);
    Box::pin(assert_whole(&cluster, "before")).await;

    read(&cluster, "auth role add nightly").await;
    kvctl(&cluster, &["auth", "grant", "nightly", "backup"]).await.refused(&["the backup grant", "finalize"]);
    create_keyspace(&cluster, "lone", &["--replicas", "1"]).await;
    let listed = ["keyspace likes from read level session to quorum", "keyspace lone from 1 replica to 3"];
    let status = wait_until("every node to announce its build", || async {
        Some(read(&cluster, "cluster upgrade status").await).filter(|run| run.out.contains("upgrade finalize"))
    });
    let status = status.await;
    assert_eq!(setting(&cluster, "likes", "read_level").await, "session");
    let finalized = read(&cluster, "cluster upgrade finalize").await;
    for change in listed {
        assert!(status.err.contains(change) && finalized.err.contains(change), "{status:?} {finalized:?}");
    }
    for node in &cluster.nodes {
        wait_until("the node to learn the version", || async {
            let status = node.admin().upgrade_status(proto::UpgradeStatusRequest {}).await.ok()?;
            (status.get_ref().behaviour > 6).then_some(())
        })
        .await;
    }
    assert_eq!(setting(&cluster, "likes", "read_level").await, "quorum");
    wait_until("three replicas", || async { (setting(&cluster, "lone", "replicas").await == 3).then_some(()) }).await;
    Box::pin(assert_whole(&cluster, "after")).await;
}
