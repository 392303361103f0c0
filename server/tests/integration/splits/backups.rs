//! Backups, restores and exports across splits.

use super::{STEADY, client_of, run, shards_of, split_at};
use crate::{
    backup::{Background, destination, entries, fill, finished, time_text},
    cluster::{
        Cluster,
        program::{Run, kvctl_at},
        wait_until,
    },
    kvctl::interrupt_export,
};
use kvorum_api::proto::{self, BackupPageFlag};
use kvorum_client::{
    Client, Entry,
    admin::{Region, SplitMode},
};
use serde_json::Value;
use std::{cell::Cell, fs, path::Path};
use tokio::task::JoinSet;
use tonic::{
    Code, Status,
    body::Body,
    service::Routes,
    transport::{Server, server::TcpIncoming},
};
use tower::ServiceExt as _;

async fn start() -> Cluster {
    Cluster::start_with(1, |_| STEADY.to_owned()).await
}

async fn json(cluster: &Cluster, line: &str) -> Value {
    run(cluster, &format!("{line} -o json")).await.ok().json()
}

/// The format in the envelope of a backup's manifest.
fn format_of(place: &str, backup: &Value) -> u8 {
    fs::read(Path::new(place).join(backup["id"].as_str().unwrap()).join("manifest")).unwrap()[4]
}

/// The rows that a restore of `keyspace` with these flags gives under the name `copy`.
async fn restored(cluster: &Cluster, place: &str, keyspace: &str, copy: &str, flags: &str) -> Vec<Entry> {
    run(cluster, format!("backup restore {place} -k {keyspace} --as {copy} {flags}").trim_end()).await.ok();
    entries(&client_of(cluster), copy).await
}

/// Overwrites, adds and deletes some keys all over the keyspace.
async fn change(client: &Client, keyspace: &str, round: u64) {
    fill(client, keyspace, (round..330).step_by(37), 8).await;
    for number in (round + 10..300).step_by(61) {
        client.keyspace(keyspace).delete(format!("key/{number:06}")).await.unwrap();
    }
}

#[tokio::test]
async fn chains_of_backups_cross_splits() {
    let cluster = start().await;
    tokio::join!(
        Box::pin(increments_build_on_the_files_of_ancestors(&cluster, "ranges", "range")),
        Box::pin(increments_build_on_the_files_of_ancestors(&cluster, "hashes", "hash:2")),
        Box::pin(continuous_backup_restores_the_times_around_splits(&cluster)),
        Box::pin(backup_goes_on_when_its_shard_is_split(&cluster)),
        Box::pin(keyspace_that_no_longer_splits_is_restored_with_its_batches(&cluster)),
    );
    let child = shards_of(&cluster, "ranges").await[0].id;
    let request = proto::BackupReadRequest { shard: child, ..Default::default() };
    let mut pages = client_of(&cluster).backups().read(&cluster.nodes[0].address(), request).await.unwrap();
    let first = pages.next(crate::cluster::WAIT_TIMEOUT).await.unwrap();
    assert_eq!(first.kind, i32::from(BackupPageFlag::Split));
    Box::pin(export_resumes_after_a_split(&cluster)).await;
}

async fn keyspace_that_no_longer_splits_is_restored_with_its_batches(cluster: &Cluster) {
    let client = client_of(cluster);
    let place = format!("{}-settled", destination(cluster));
    run(cluster, "keyspace create settled --split manual").await.ok();
    split_at(cluster, "settled", "m").await;
    run(cluster, "keyspace alter settled --split off").await.ok();
    client.keyspace("settled").batch().put("a", "1").put("z", "1").await.unwrap();
    run(cluster, &format!("backup create {place} -k settled")).await.ok();
    assert_eq!(restored(cluster, &place, "settled", "settled-copy", "").await.len(), 2);
    client.keyspace("settled-copy").batch().put("b", "2").put("y", "2").await.unwrap();
    split_at(cluster, "settled-copy", "x").await;
    assert_eq!(shards_of(cluster, "settled-copy").await.len(), 3);
    assert_eq!(entries(&client, "settled-copy").await.len(), 4);
}

/// Backs `tenants` up through a proxy that answers the listing of placements with `code`.
async fn backup_without_placements(cluster: &Cluster, place: &str, code: Code) -> Run {
    let node = cluster.nodes[0].channel();
    let forward = move |request: axum::extract::Request| {
        let node = node.clone();
        async move {
            if request.uri().path() == "/kv.v1.Keyspaces/ListPlacements" {
                return Status::new(code, "no placements").into_http::<Body>();
            }
            node.oneshot(request.map(Body::new)).await.unwrap()
        }
    };
    let routes = Routes::from(axum::Router::<()>::new().fallback(forward));
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = incoming.local_addr().unwrap().to_string();
    let mut proxy = JoinSet::new();
    proxy.spawn(Server::builder().add_routes(routes).serve_with_incoming(incoming));
    kvctl_at(&[address], &["backup", "create", place, "-k", "tenants"]).await
}

async fn increments_build_on_the_files_of_ancestors(cluster: &Cluster, name: &str, shard_by: &str) {
    let client = client_of(cluster);
    let place = format!("{}-{name}", destination(cluster));
    run(cluster, &format!("keyspace create {name} --split manual --shard-by {shard_by}")).await.ok();
    fill(&client, name, 0..300, 200).await;
    let create = format!("backup create {place} -k {name} --incremental");
    run(cluster, &create).await.ok();
    let mut states = vec![entries(&client, name).await];
    // The second round splits a child again before any backup has seen it.
    for (round, keys) in [(1, &["key/000150"][..]), (2, &["key/000050", "key/000100"])] {
        for (turn, key) in keys.iter().enumerate() {
            change(&client, name, round * 5 + turn as u64).await;
            split_at(cluster, name, key).await;
        }
        change(&client, name, round).await;
        run(cluster, &create).await.ok();
        states.push(entries(&client, name).await);
    }
    let backups = finished(&place, 3).await;
    assert_eq!(backups.iter().map(|backup| format_of(&place, backup)).collect::<Vec<_>>(), [3, 3, 3]);
    for (number, (backup, state)) in backups.iter().zip(states).enumerate() {
        let is_small = backup["bytes"].as_u64().unwrap() < backups[0]["bytes"].as_u64().unwrap() / 4;
        assert_eq!(is_small, number > 0, "no row is copied twice: {backup}");
        let flags = format!("--backup {}", backup["id"].as_str().unwrap());
        assert!(restored(cluster, &place, name, &format!("{name}-{number}"), &flags).await == state, "{name} {number}");
    }
    assert_eq!(shards_of(cluster, &format!("{name}-2")).await.len(), shards_of(cluster, name).await.len());
    run(cluster, &format!("backup verify {place}")).await.ok();
    run(cluster, &format!("backup create {place} -k {name}")).await.ok();
    assert_eq!(format_of(&place, &finished(&place, 4).await[3]), 3);
}

async fn continuous_backup_restores_the_times_around_splits(cluster: &Cluster) {
    let client = client_of(cluster);
    let place = format!("{}-log", destination(cluster));
    run(cluster, "keyspace create log --split manual --changes new").await.ok();
    fill(&client, "log", 0..300, 8).await;
    let backup = Background::start(cluster, &["backup", "create", &place, "-k", "log", "--continuous"], &[]);
    finished(&place, 1).await;
    let mut moments = Vec::new();
    for round in 0..2 {
        change(&client, "log", round).await;
        let written = client.keyspace("log").put("last", round.to_string()).await.unwrap();
        moments.push((written.version().unwrap().stamp.ms(), entries(&client, "log").await));
        if round == 0 {
            split_at(cluster, "log", "key/000150").await;
        }
    }
    assert_eq!(backup.terminate().await, 0);
    assert_eq!(finished(&place, 1).await[0]["times"].as_array().unwrap().len(), 1, "the split leaves no gap");
    for (number, (time_ms, state)) in moments.into_iter().enumerate() {
        let flags = format!("--at {}", time_text(time_ms));
        assert!(restored(cluster, &place, "log", &format!("log-{number}"), &flags).await == state, "moment {number}");
    }
}

async fn backup_goes_on_when_its_shard_is_split(cluster: &Cluster) {
    let client = client_of(cluster);
    let place = format!("{}-slow", destination(cluster));
    run(cluster, "keyspace create slow --split manual").await.ok();
    fill(&client, "slow", 0..300, 10_000).await;
    let rows = entries(&client, "slow").await;
    let transfer = || client.transaction().increment("slow", "a", -1).increment("slow", "z", 1);
    transfer().await.unwrap();
    let is_done = Cell::new(false);
    let backup = async {
        run(cluster, &format!("backup create {place} -k slow --rate 1MiB")).await.ok();
        is_done.set(true);
    };
    let split = async {
        wait_until("the backup to begin", || async { fs::read_dir(&place).ok()?.nth(1).map(drop) }).await;
        split_at(cluster, "slow", "key/000200").await;
        while !is_done.get() {
            transfer().await.unwrap();
        }
    };
    tokio::join!(backup, split);
    let copy = restored(cluster, &place, "slow", "slow-copy", "").await;
    let [first, others @ .., last] = &copy[..] else { panic!("{} rows", copy.len()) };
    let number = |entry: &Entry| str::from_utf8(&entry.value).unwrap().parse::<i64>().unwrap();
    assert_eq!(number(first) + number(last), 0);
    assert!(others == rows);
}

async fn export_resumes_after_a_split(cluster: &Cluster) {
    let file = |name: &str| cluster.root().join(name).display().to_string();
    let filler = "x".repeat(1_000);
    let rows: String = (0..9_000).map(|row| format!("{{\"id\":\"{row:05}\",\"f\":\"{filler}\"}}\n")).collect();
    fs::write(file("rows.jsonl"), rows).unwrap();
    run(cluster, &format!("import {} --key {{id}}", file("rows.jsonl"))).await.ok();
    run(cluster, &format!("export {}", file("once.jsonl"))).await.ok();
    interrupt_export(cluster, &file("resumed.jsonl")).await;
    split_at(cluster, "default", "08500").await;
    client_of(cluster).keyspace("default").put("08999", "after the export's moment").await.unwrap();
    let resumed = json(cluster, &format!("export {} --resume", file("resumed.jsonl"))).await;
    assert!(resumed["rows"].as_u64().unwrap() < 9_000, "{resumed}");
    assert!(fs::read(file("once.jsonl")).unwrap() == fs::read(file("resumed.jsonl")).unwrap());
}

#[tokio::test]
async fn restored_keyspace_keeps_the_placement_that_its_cluster_can_honour() {
    let mut source = Cluster::prepare(tempfile::tempdir().unwrap(), 1);
    source.nodes[0].configure(&format!("zone = \"a\"\n{}", source.configuration(STEADY)));
    source.node(1).start();
    let elsewhere = start().await;
    source.node(1).ready().await;
    let place = destination(&source);
    let flags = "--split auto --split-size 64MiB --keep-together / --region eu/=a --leader-zone a --leaders auto";
    run(&source, &format!("keyspace create tenants {flags}")).await.ok();
    client_of(&source).keyspace("tenants").put("eu/1", "v").await.unwrap();
    let failed = backup_without_placements(&source, &place, Code::PermissionDenied).await;
    assert!(failed.code != 0 && failed.err.contains("cannot read the settings"), "{failed:?}");
    run(&source, &format!("backup restore {place} -k tenants --as copy")).await.code_is(3);
    run(&source, &format!("backup create {place} -k tenants")).await.ok();

    assert_eq!(restored(&source, &place, "tenants", "copy", "").await.len(), 1);
    let kept = client_of(&source).admin().placement("copy").await.unwrap();
    assert_eq!((kept.split, kept.split_bytes, &kept.keep_together[..]), (SplitMode::Auto, 64 << 20, &b"/"[..]));
    assert_eq!((kept.regions, &*kept.leader_zone), (vec![Region::new("eu/", ["a"])], "a"));
    assert_eq!(kept.leaders.as_str(), "auto");

    let crowded = run(&source, &format!("backup restore {place} -k tenants --as crowded --replicas 3")).await;
    crowded.refused(&["3 replicas need as many nodes", "--without-regions"]);
    let hashed = run(&source, &format!("backup restore {place} -k tenants --as hashed --shard-by hash:2")).await;
    hashed.refused(&["--shard-by range", "--without-regions"]);
    let restore = format!("backup restore {place} -k tenants");
    run(&elsewhere, &restore).await.refused(&["--region eu/=a", "no active node is in zone", "--without-regions"]);
    assert_eq!(client_of(&elsewhere).admin().keyspaces(&[]).await.unwrap().len(), 1);
    run(&elsewhere, &format!("{restore} --without-regions")).await.refused(&["its --leader-zone", "--allow-partial"]);
    let warned = run(&elsewhere, &format!("{restore} --without-regions --allow-partial")).await.ok();
    assert!(warned.err.contains("without its --region") && warned.err.contains("its --leader-zone"), "{warned:?}");
    let kept = client_of(&elsewhere).admin().placement("tenants").await.unwrap();
    assert_eq!((kept.split, &kept.keep_together[..], kept.regions.len()), (SplitMode::Auto, &b"/"[..], 0));
    assert_eq!(entries(&client_of(&elsewhere), "tenants").await.len(), 1);
}

#[tokio::test]
async fn backups_go_on_after_a_recovery_has_undone_a_split() {
    let mut cluster = Cluster::start_with(3, |_| format!("{STEADY}recover_after = \"2s\"\n")).await;
    let place = destination(&cluster);
    let survivor = vec![cluster.nodes[2].address()];
    run(&cluster, "keyspace create orders --split manual").await.ok();
    client_of(&cluster).keyspace("orders").put("a", "kept").await.unwrap();
    wait_until("the survivor to have the row", || async {
        (kvctl_at(&survivor, &["-k", "orders", "get", "a", "--level", "local"]).await.code == 0).then_some(())
    })
    .await;
    let parent = shards_of(&cluster, "orders").await[0].id;
    cluster.node(3).stop().await;
    client_of(&cluster).keyspace("orders").put("n", "lost").await.unwrap();
    wait_until("the split", || async {
        run(&cluster, &format!("shard split {parent} --at m")).await;
        (shards_of(&cluster, "orders").await.len() == 2).then_some(())
    })
    .await;
    let create = format!("backup create {place} -k orders --incremental");
    run(&cluster, &create).await.ok();

    cluster.node(1).kill();
    cluster.node(2).kill();
    cluster.node(3).start();
    wait_until("a plan without blockers", || async {
        let plan = kvctl_at(&survivor, &["recover", "plan", "--lost", "1,2", "-o", "json"]).await;
        (plan.code == 0 && plan.json()["in_the_way"] == serde_json::json!([])).then_some(())
    })
    .await;
    kvctl_at(&survivor, &["recover", "execute", "--lost", "1,2", "--i-accept-data-loss"]).await.ok();
    let client = client_of(&cluster);
    client.keyspace("orders").put("z", "new").await.unwrap();
    let full = run(&cluster, &create).await.ok();
    assert!(full.err.contains("has undone a split"), "{full:?}");
    assert!(run(&cluster, &create).await.ok().out.starts_with("incremental"));
    let copy = restored(&cluster, &place, "orders", "copy", "").await;
    assert_eq!(copy.len(), 2);
    assert!(copy == entries(&client, "orders").await);
}
