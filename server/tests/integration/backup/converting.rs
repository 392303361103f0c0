//! Restores into another mode or other shards, and backups of keyspaces that are converted.

use super::{resuming::checkpoint, *};
use crate::conversion::convert_now;

async fn run(cluster: &Cluster, line: &str) -> Run {
    kvctl(cluster, &line.split_whitespace().collect::<Vec<_>>()).await
}

/// The mode, the sharding and the number of shards.
async fn layout(client: &Client, name: &str) -> String {
    let spec = client.admin().keyspaces(&[name]).await.unwrap().remove(0).spec.unwrap();
    format!("{} {}:{}", spec.mode, spec.shard_by, spec.shards)
}

/// Keys with their values, and whether they expire.
async fn rows(client: &Client, name: &str) -> Vec<(Bytes, Bytes, bool)> {
    content(client, name).await.into_iter().map(|(key, value, _, expires)| (key, value, expires)).collect()
}

#[tokio::test]
async fn read_only_keyspace_is_restored_as_ap_and_back() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    run(&cluster, "keyspace create carts --split manual --keep-together : --history 1h").await.ok();
    fill(&client, "carts", 0..100, 20).await;
    client.keyspace("carts").put("brief", "v").ttl(HOUR).await.unwrap();
    run(&cluster, "keyspace alter carts --read-only").await.ok();
    run(&cluster, &format!("backup create {place} -k carts")).await.ok();

    let ap = run(&cluster, &format!("backup restore {place} --as loose --mode ap --shard-by hash:3")).await.ok();
    assert!(ap.err.contains("without its --split, --history"), "{ap:?}");
    assert_eq!(client.admin().placement("loose").await.unwrap().keep_together, ":");
    assert_eq!(layout(&client, "loose").await, "ap hash:3");
    assert_eq!(rows(&client, "loose").await, rows(&client, "carts").await);

    fill(&client, "loose", 90..110, 20).await;
    run(&cluster, &format!("backup create {place} -k loose")).await.ok();
    run(&cluster, &format!("backup restore {place} -k loose --as strict --mode cp --split-at key/000050")).await.ok();
    assert_eq!(layout(&client, "strict").await, "cp range:2");
    assert_eq!(rows(&client, "strict").await, rows(&client, "loose").await);
}

#[tokio::test]
async fn counters_become_integers_and_what_does_not_fit_is_refused() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    client.admin().create_keyspace_from("likes", ap("counter").into()).await.unwrap();
    client.admin().create_keyspace_from("tags", ap("set").into()).await.unwrap();
    client.keyspace("likes").counters().increment("k", -7).await.unwrap();
    run(&cluster, &format!("backup create {place}")).await.ok();
    for (flags, named) in [
        ("--mode ap", "choose it with -k"),
        ("-k tags --as copy --mode cp", "merges by set"),
        ("-k tags --as copy --mode both", "--mode"),
        ("-k tags --as copy --shard-by hash", "number of shards"),
        ("-k tags --as copy --shard-by hash:2 --split-at m", "--split-at is for"),
        ("-k tags --as copy --split-at m --split-at a", "must ascend"),
    ] {
        assert_fails(run(&cluster, &format!("backup restore {place} {flags}")).await, 2, &[named]);
    }
    assert_eq!(keyspace_names(&client).await, ["default", "likes", "tags"]);

    run(&cluster, &format!("backup restore {place} -k likes --as copy --mode cp")).await.ok();
    assert_eq!(layout(&client, "copy").await, "cp hash:2");
    client.keyspace("copy").increment("k", 10).await.unwrap();
    assert_eq!(entries(&client, "copy").await[0].value, "3");
}

#[tokio::test]
async fn interrupted_restore_is_not_continued_into_another_layout() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    fill(&client, "default", 0..300, 1_000).await;
    run(&cluster, &format!("backup create {place}")).await.ok();
    let killed = Background::start(&cluster, &["backup", "restore", &place, "--as", "copy", "--rate", "4KiB"], &[]);
    checkpoint(&client, |saved| saved["keyspaces"]["copy"].is_object()).await;
    drop(killed);
    run(&cluster, &format!("backup restore {place} --as copy --shard-by hash:2")).await.ok();
    assert_eq!(layout(&client, "copy").await, "cp hash:2");
    assert!(entries(&client, "copy").await == entries(&client, "default").await);
}

#[tokio::test]
async fn restore_keeps_the_zone_counts_that_its_cluster_can_hold() {
    let mut source = Cluster::prepare(tempfile::tempdir().unwrap(), 1);
    source.nodes[0].configure(&format!("zone = \"eu\"\n{}", source.configuration(crate::cluster::FAST_ELECTIONS)));
    source.node(1).start();
    let (elsewhere, _) = start(1).await;
    source.node(1).ready().await;
    let place = destination(&source);
    run(&source, "keyspace create carts --mode ap --replicas eu=1 --read-level local_quorum").await.ok();
    run(&source, &format!("backup create {place} -k carts")).await.ok();

    run(&source, &format!("backup restore {place} --as copy")).await.ok();
    let options = connect(&source).admin().keyspace_options().await.unwrap();
    assert_eq!(options["copy"], options["carts"]);
    let refused = run(&elsewhere, &format!("backup restore {place}")).await;
    assert_fails(refused, 2, &["nothing was restored", "--replicas eu=1", "--allow-partial"]);
    run(&elsewhere, &format!("backup restore {place} --allow-partial")).await.ok();
}

#[tokio::test]
async fn backups_follow_a_keyspace_through_conversions() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    client.admin().create_keyspace_from("carts", KeyspaceSpec::default().into()).await.unwrap();
    fill(&client, "carts", 0..20, 20).await;
    fill(&client, "default", 0..3_000, 1_000).await;
    // The other keyspace keeps the backup running. Whenever the conversion ends, the backup must have the carts.
    let mut slow = Background::start(&cluster, &["backup", "create", &place, "--rate", "400KiB"], &[]);
    convert_now(&cluster, "carts --shard-by hash:2").await;
    assert_eq!(slow.exit_code().await, 0);
    let (elsewhere, restored) = start(1).await;
    run(&elsewhere, &format!("backup restore {place}")).await.ok();
    assert_eq!(rows(&restored, "carts").await, rows(&client, "carts").await);

    convert_now(&cluster, "carts --mode ap").await;
    let client = connect(&cluster);
    fill(&client, "carts", 10..30, 20).await;
    run(&cluster, &format!("backup create {place} --incremental")).await.ok();
    run(&cluster, &format!("backup restore {place} -k carts --as copy")).await.ok();
    assert_eq!(layout(&client, "copy").await, "ap hash:2");
    assert_eq!(rows(&client, "copy").await, rows(&client, "carts").await);
}

#[tokio::test]
async fn continuous_backups_have_the_moments_before_and_after_a_conversion() {
    let ((cluster, client), (elsewhere, restored)) = tokio::join!(start(1), start(1));
    let whole = destination(&cluster);
    let alone = destination(&elsewhere);
    let spec = KeyspaceSpec { changes: "new".into(), ..KeyspaceSpec::default() };
    client.admin().create_keyspace_from("carts", spec.into()).await.unwrap();
    fill(&client, "carts", 0..20, 20).await;
    let before = rows(&client, "carts").await;
    let of_whole = Background::start(&cluster, &["backup", "create", &whole, "--continuous"], &[]);
    let of_carts = Background::start(&cluster, &["backup", "create", &alone, "--continuous", "-k", "carts"], &[]);
    tokio::join!(finished(&whole, 1), finished(&alone, 1));
    let first = kvctl_json(&elsewhere, &["backup", "restore", &alone, "--as", "first"]).await;

    // They are stopped at once, and so mostly before they have read the catalog again.
    convert_now(&cluster, "carts --shard-by hash:2").await;
    fill(&client, "carts", 10..30, 20).await;
    client.keyspace("carts").delete("key/000000").await.unwrap();
    assert_eq!(tokio::join!(of_whole.terminate(), of_carts.terminate()), (0, 0));

    run(&elsewhere, &format!("backup restore {whole}")).await.ok();
    run(&elsewhere, &format!("backup restore {alone} --as new")).await.ok();
    for name in ["carts", "new"] {
        assert_eq!(layout(&restored, name).await, "cp hash:2");
        assert_eq!(rows(&restored, name).await, rows(&client, "carts").await);
    }
    run(&elsewhere, &format!("backup restore {alone} --as old --at {}", first["time"].as_str().unwrap())).await.ok();
    assert_eq!(layout(&restored, "old").await, "cp range:1");
    assert_eq!(rows(&restored, "old").await, before);
}

#[tokio::test]
async fn cache_that_is_restored_as_ap_keeps_only_the_expiry_that_was_written() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    run(&cluster, "keyspace create cache --max-bytes 1MiB").await.ok();
    client.keyspace("cache").put("brief", "v").ttl(HOUR).await.unwrap();
    client.keyspace("cache").put("lasting", "v").await.unwrap();
    run(&cluster, &format!("backup create {place} -k cache")).await.ok();
    run(&cluster, &format!("backup restore {place} --as copy --mode ap")).await.ok();
    let expires: Vec<bool> = rows(&client, "copy").await.iter().map(|row| row.2).collect();
    assert_eq!(expires, [true, false]);
}
