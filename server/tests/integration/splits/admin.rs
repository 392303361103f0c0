//! `kvctl shard split`, the placement flags of keyspaces, and what they refuse.

use super::{STEADY, client_of, run, shards_of};
use crate::cluster::{Cluster, program::kvctl, wait_until};
use kvorum_api::{OperatorId, ShardId, placement::SHARDS_MAX, proto::ListOperatorsRequest};
use kvorum_client::admin::{KeyspaceSpec, SplitOptions};
use serde_json::{Value, json};
use std::fs;

const ROWS: usize = 100;

/// One node for each of `zones`, with ids from 1.
pub(crate) async fn start_in_zones(zones: &[&str], settings: &str) -> Cluster {
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), zones.len() as u64);
    let mut text = cluster.configuration(settings);
    for (id, zone) in (1..).zip(zones) {
        text = text.replace(&format!("id = {id}\nclient"), &format!("id = {id}\nzone = \"{zone}\"\nclient"));
    }
    for (node, zone) in cluster.nodes.iter_mut().zip(zones) {
        node.configure(&format!("zone = \"{zone}\"\n{text}"));
        node.start();
    }
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    cluster
}

async fn json_of(cluster: &Cluster, line: &str) -> Value {
    run(cluster, &format!("{line} -o json")).await.ok().json()
}

/// Rows of equal size, ten for each of the tenants `t0/` to `t9/`.
async fn fill(cluster: &Cluster, keyspace: &str) {
    let handle = client_of(cluster).keyspace(keyspace);
    let puts = (0..ROWS).map(|row| handle.put(format!("t{}/{}", row / 10, row % 10), "v".repeat(1_000)).into_future());
    futures::future::try_join_all(puts).await.unwrap();
}

async fn assert_whole(cluster: &Cluster, keyspace: &str) {
    let listed = run(cluster, &format!("-k {keyspace} scan --keys-only --timeout 30s")).await.ok().out;
    let mut keys: Vec<&str> = listed.lines().collect();
    keys.sort_unstable();
    let expected: Vec<String> = (0..ROWS).map(|row| format!("t{}/{}", row / 10, row % 10)).collect();
    assert_eq!(keys, expected, "{keyspace}");
}

/// Creates and fills a keyspace, and returns its first shard.
async fn create(cluster: &Cluster, keyspace: &str, flags: &str) -> u64 {
    run(cluster, &format!("keyspace create {keyspace} {flags}")).await.ok();
    fill(cluster, keyspace).await;
    shards_of(cluster, keyspace).await[0].id
}

async fn starts(cluster: &Cluster, keyspace: &str) -> Vec<Vec<u8>> {
    shards_of(cluster, keyspace).await.iter().map(|shard| shard.start.to_vec()).collect()
}

#[tokio::test]
async fn shards_split_on_request_and_stay_split_after_a_kill() {
    let mut cluster = start_in_zones(&["a", "b", "c"], STEADY).await;
    range_splits_at_a_key_and_in_the_middle(&cluster).await;
    split_point_shows_no_more_of_a_key_than_it_must(&cluster).await;
    every_node_knows_a_new_operator(&cluster).await;
    hash_range_splits_in_the_middle(&cluster).await;
    prefixes_stay_together(&cluster).await;
    bad_splits_change_nothing(&cluster).await;
    bad_options_create_nothing(&cluster).await;
    cluster_file_takes_no_split_for_drift(&cluster).await;

    let before = starts(&cluster, "ranges").await;
    replica_is_misplaced_while_its_new_zone_is_down(&mut cluster).await;
    cluster.node(1).kill();
    cluster.node(3).kill();
    for node in &mut cluster.nodes {
        node.start();
    }
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    assert_eq!(starts(&cluster, "ranges").await, before);
    for keyspace in ["ranges", "hashes", "tenants"] {
        assert_whole(&cluster, keyspace).await;
        fill(&cluster, keyspace).await;
    }
    assert_eq!(json_of(&cluster, "keyspace describe tenants").await["placement"]["keep_together"]["utf8"], "/");
}

async fn range_splits_at_a_key_and_in_the_middle(cluster: &Cluster) {
    let created = run(cluster, "keyspace create ranges --split off").await.ok();
    assert!(!created.err.contains("--split auto") && !created.out.contains("split"), "{created:?}");
    fill(cluster, "ranges").await;
    let parent = shards_of(cluster, "ranges").await[0].id;
    let planned = json_of(cluster, &format!("shard split {parent} --at t2 --dry-run")).await;
    assert_eq!((&planned["dry_run"], &planned["at"]["utf8"]), (&json!(true), &json!("t2")));
    assert_eq!(starts(cluster, "ranges").await, [b""]);

    let split = run(cluster, &format!("shard split ranges/{parent} --at t2")).await.ok();
    assert!(split.out.starts_with(&format!("split shard {parent} of ranges at t2\n")), "{split:?}");
    assert!(split.out.contains(" ..t2 ") && split.out.contains(" t2.. "), "{split:?}");
    let upper = shards_of(cluster, "ranges").await[1].id;
    let split = json_of(cluster, &format!("shard split {upper}")).await;
    let middle = split["at"]["utf8"].as_str().unwrap();
    assert!(("t4".."t8").contains(&middle), "{split}");
    assert_eq!((&split["children"][0]["end"], &split["children"][1]["start"]), (&split["at"], &split["at"]));
    assert_eq!((&split["operator"]["task"], &split["operator"]["state"]), (&json!("split"), &json!("done")));
    assert_whole(cluster, "ranges").await;

    let states = async |line: &str| -> Vec<Value> {
        json_of(cluster, line).await["shards"].as_array().unwrap().iter().map(|shard| shard["state"].clone()).collect()
    };
    assert_eq!(states("shard list -k ranges").await, ["ready"; 3]);
    assert_eq!(states("shard list -k ranges --all").await, ["ready", "ready", "ready", "retired", "retired"]);
    assert_eq!(json_of(cluster, &format!("shard describe {parent}")).await["state"], "retired");
    let placement = json_of(cluster, "keyspace describe ranges").await["placement"].clone();
    assert_eq!((&placement["split"], &placement["splits"]), (&json!("manual"), &json!(2)));
    wait_until("the events of both splits", || async {
        let events = run(cluster, "cluster events --category split").await.ok().out;
        (events.matches("split_done").count() == 2 && events.contains(&format!("ranges/{parent}"))).then_some(())
    })
    .await;
}

async fn split_point_shows_no_more_of_a_key_than_it_must(cluster: &Cluster) {
    run(cluster, "keyspace create mail --split manual").await.ok();
    for key in ["user/anna@example.com", "user/bruno@example.com"] {
        client_of(cluster).keyspace("mail").put(key, "v").await.unwrap();
    }
    let parent = shards_of(cluster, "mail").await[0].id;
    let split = json_of(cluster, &format!("shard split {parent}")).await;
    assert_eq!(split["at"]["utf8"], "user/b");
}

async fn every_node_knows_a_new_operator(cluster: &Cluster) {
    let admin = client_of(cluster).admin();
    let shard = ShardId(shards_of(cluster, "mail").await[1].id);
    let split =
        wait_until("a split", || async { admin.split_shard(shard, SplitOptions::default().at("v")).await.ok() });
    let id = split.await.operator.unwrap().id;
    for node in &cluster.nodes {
        let request = ListOperatorsRequest { ids: vec![id], ..Default::default() };
        let listed = node.admin().list_operators(request).await.unwrap().into_inner();
        assert_eq!(listed.operators[0].id, id);
    }
    assert_eq!(admin.wait_for_operator(OperatorId(id), None).await.unwrap().state, "done");
    run(cluster, &format!("operator show {}", id + 1_000)).await.code_is(3);
}

async fn hash_range_splits_in_the_middle(cluster: &Cluster) {
    let first = create(cluster, "hashes", "--shard-by hash:2 --split manual").await;
    let split = run(cluster, &format!("shard split {first}")).await.ok();
    assert!(split.out.contains("at 4000\n"), "{split:?}");
    assert_eq!(starts(cluster, "hashes").await, [vec![], vec![0x40, 0], vec![0x80, 0]]);
    assert_whole(cluster, "hashes").await;
}

async fn prefixes_stay_together(cluster: &Cluster) {
    let parent = create(cluster, "tenants", "--keep-together / --split manual").await;
    run(cluster, &format!("shard split {parent} --at t3/5")).await.refused(&["kept together", "\"t3/\""]);
    let split = json_of(cluster, &format!("shard split {parent}")).await;
    let middle = split["at"]["utf8"].as_str().unwrap();
    assert!(("t3".."t7").contains(&middle) && middle.len() == "t0".len(), "{split}");
    assert_whole(cluster, "tenants").await;
    let described = run(cluster, "keyspace describe tenants").await.ok().out;
    assert!(described.contains("split manual, keeps together up to /"), "{described}");
}

async fn bad_splits_change_nothing(cluster: &Cluster) {
    run(cluster, "keyspace create leaderless --mode ap").await.ok();
    run(cluster, "keyspace create empty --split off --max-bytes 64KiB").await.ok();
    let leaderless = shards_of(cluster, "leaderless").await[0].id;
    let empty = shards_of(cluster, "empty").await[0].id;
    let second = shards_of(cluster, "ranges").await[1].id;
    let retired = client_of(cluster).admin().placement("ranges").await.unwrap().inactive_shards[0].id;
    let before = json_of(cluster, "operator list --all").await["operators"].as_array().unwrap().len();
    for (arguments, reason) in [
        (format!("{second} --at t1"), "is outside shard"),
        (format!("{second} --at t2"), "would be empty"),
        (format!("{second} --at="), "a key has 1 to"),
        (format!("ranges/{retired}"), "has been split"),
        (format!("{leaderless}"), "mode ap"),
        (format!("{empty}"), "--at"),
        (format!("{empty} --at m"), "max_bytes"),
        ("0".to_owned(), "metadata"),
    ] {
        run(cluster, &format!("shard split {arguments}")).await.refused(&[reason]);
    }
    run(cluster, "shard split 999").await.code_is(3);
    run(cluster, &format!("shard split empty/{second}")).await.code_is(3);
    assert_eq!(json_of(cluster, "operator list --all").await["operators"].as_array().unwrap().len(), before);
    assert_eq!(json_of(cluster, "keyspace describe empty").await["placement"]["split"], "off");
}

async fn bad_options_create_nothing(cluster: &Cluster) {
    for (flags, reason) in [
        ("--mode ap --split auto", "do not split"),
        ("--mode ap --leader-zone a", "no leaders"),
        ("--mode ap --leaders together", "no leaders"),
        ("--split manual --split-size 1GiB", "--split auto"),
        ("--split auto --split-size 1KiB", "64KiB"),
        ("--keep-together {}", "--shard-by hash:N"),
        ("--keep-together / --split-at t1/5", "kept together"),
        ("--region eu/=a,b", "replicas"),
        ("--region eu/=nowhere", "nowhere"),
        ("--replicas 1 --region eu/=a --region eu/fr/=b", "overlap"),
        ("--region eu/", "eu/=zone-a,zone-b"),
        ("--leader-zone nowhere", "nowhere"),
    ] {
        run(cluster, &format!("keyspace create bad {flags}")).await.refused(&[reason]);
    }
    run(cluster, "keyspace describe bad").await.code_is(3);
    run(cluster, "keyspace alter ranges --keep-together t --leases").await.refused(&["kept together"]);
    assert_eq!(json_of(cluster, "keyspace describe ranges").await["wish"]["leases"], false);
}

/// Kills node 2.
async fn replica_is_misplaced_while_its_new_zone_is_down(cluster: &mut Cluster) {
    let created = json_of(cluster, "keyspace create pinned --replicas 1 --region eu/=a").await;
    let shard = &created["shards"][1];
    assert_eq!((&shard["start"]["utf8"], &shard["nodes"]), (&json!("eu/"), &json!([1])), "{created}");
    cluster.node(2).kill();
    let cluster = &*cluster;
    let described = wait_until("the new region", || async {
        run(cluster, "keyspace alter pinned --region eu/=b").await;
        let described = run(cluster, "keyspace describe pinned").await.out;
        described.contains("region eu/=b").then_some(described)
    })
    .await;
    assert!(described.contains("outside its region (b)"), "{described}");
    let expected = json!([{ "shard": shard["id"], "node": 1, "zone": "a", "allowed_zones": ["b"] }]);
    assert_eq!(json_of(cluster, "keyspace describe pinned").await["placement"]["misplaced"], expected);
}

async fn cluster_file_takes_no_split_for_drift(cluster: &Cluster) {
    let path = cluster.root().join("cluster.yaml");
    let apply = async |text: &str| {
        fs::write(&path, text).unwrap();
        kvctl(cluster, &["apply", "-f", path.to_str().unwrap()]).await.ok().out
    };
    let initial = "keyspaces:\n  ranges: {split-at: []}\n  hashes: {shard-by: 'hash:2', split: manual}\n";
    assert_eq!(apply(initial).await, "no changes\n");
    let changes = "keyspaces:\n  tenants: {leader-zone: c}\n  filed: {split: auto, split-size: 1GiB, keep-together: ':', \
                   region: ['eu:=c,a,b'], leader-zone: b, leaders: auto}\n";
    assert!(apply(changes).await.ends_with("2 changes applied\n"));
    assert_eq!(apply(changes).await, "no changes\n");
    let dump = run(cluster, "dump").await.ok().out;
    assert!(dump.contains("split-size: 1GiB") && dump.contains("leader-zone: b"), "{dump}");
    assert!(dump.contains("leaders: auto"), "{dump}");
    assert_eq!(apply(&dump).await, "no changes\n");
    assert!(apply("keyspaces:\n  filed: {region: []}\n").await.ends_with("1 change applied\n"));
    assert_eq!(json_of(cluster, "keyspace describe filed").await["placement"]["regions"], json!([]));
}

#[tokio::test]
#[ignore = "creates 4,096 shards: ./dev splits"]
async fn keyspace_with_the_most_shards_does_not_split() {
    let cluster = Cluster::start(1).await;
    let admin = client_of(&cluster).admin();
    let spec = KeyspaceSpec { shard_by: "hash".to_owned(), shards: SHARDS_MAX, ..KeyspaceSpec::default() };
    admin.create_keyspace_from("full", spec.into()).await.unwrap();
    let shard = wait_until("a ready shard", || async {
        shards_of(&cluster, "full").await.into_iter().find(|shard| shard.state == "ready")
    })
    .await;
    let refusal = admin.split_shard(ShardId(shard.id), SplitOptions::default()).await.unwrap_err();
    assert!(refusal.to_string().contains("the limit is 4096"), "{refusal}");
    assert_eq!(shards_of(&cluster, "full").await.len(), SHARDS_MAX as usize);
}
