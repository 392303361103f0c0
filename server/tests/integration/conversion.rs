//! Converting keyspaces, read-only keyspaces and replicas by zone, through `kvctl` against real nodes.

use crate::{
    backup::{connect, entries, fill},
    cluster::{
        Cluster, FAST_ELECTIONS, http,
        program::{Run, kvctl, program},
        wait_until,
    },
    splits::admin::start_in_zones,
};
use kvorum_client::Effect;
use serde_json::Value;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fs,
    process::{Command, Stdio},
};

async fn run(cluster: &Cluster, line: &str) -> Run {
    kvctl(cluster, &line.split(' ').chain(["--timeout", "30s"]).collect::<Vec<_>>()).await
}

async fn json(cluster: &Cluster, line: &str) -> Value {
    run(cluster, &format!("{line} -o json")).await.ok().json()
}

/// Waits until no leader transfer or starting replica is in the way, and returns the plan.
pub(crate) async fn planned(cluster: &Cluster, arguments: &str) -> Value {
    wait_until("a dry run to pass", || async {
        let tried = run(cluster, &format!("keyspace convert {arguments} --dry-run -o json")).await;
        if tried.code == 0 {
            return Some(tried.json());
        }
        println!("{}", tried.err);
        None
    })
    .await
}

/// Converts a keyspace to its end. A busy machine must not make it give up its pauses.
pub(crate) async fn convert_now(cluster: &Cluster, arguments: &str) {
    planned(cluster, arguments).await;
    let status = json(cluster, &format!("keyspace convert {arguments} --pause-max 10s --yes")).await;
    assert_eq!(status["stage"], "done");
}

async fn until_printed(cluster: &Cluster, line: &str, part: &str) {
    wait_until(part, || async {
        let tried = run(cluster, line).await;
        (tried.out.contains(part) || tried.err.contains(part)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn session_of_the_library_goes_on_across_conversions() {
    let cluster = Cluster::start(1).await;
    let session = connect(&cluster).keyspace("default").session();
    session.put("cart", "kettle").await.unwrap();
    convert_now(&cluster, "default --shard-by hash:2").await;
    assert_eq!(session.get("cart").await.unwrap().entry.unwrap().value, "kettle");
    convert_now(&cluster, "default --mode ap").await;
    session.put("cart", "toaster").await.unwrap();
    assert_eq!(session.get("cart").await.unwrap().entry.unwrap().value, "toaster");
}

#[tokio::test]
async fn counters_go_to_cp_and_back_with_the_levels_that_are_asked_for() {
    let cluster = Cluster::start(1).await;
    run(&cluster, "keyspace create likes --mode ap --merge counter").await.ok();
    run(&cluster, "-k likes incr kettle 5").await.ok();
    convert_now(&cluster, "likes --mode cp").await;

    run(&cluster, "-k likes put note text").await.ok();
    planned(&cluster, "likes --mode ap --merge counter").await;
    let cancelled = run(&cluster, "keyspace convert likes --mode ap --merge counter --yes").await;
    assert!(cancelled.code != 0 && cancelled.err.contains("not plain 64-bit integers"), "{cancelled:?}");
    run(&cluster, "-k likes del note").await.ok();

    convert_now(&cluster, "likes --mode ap --merge counter --write-ack all --read-level one").await;
    until_printed(&cluster, "keyspace describe likes", "reads one, writes all, merges by counter").await;
    assert!(run(&cluster, "-k likes incr kettle 1").await.ok().out.starts_with('6'));
    run(&cluster, "keyspace convert likes --write-ack quorum --yes").await.refused(&["keyspace alter likes"]);
}

#[tokio::test]
async fn carts_go_to_ap_and_back_with_every_acknowledged_write() {
    let cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    run(&cluster, "keyspace create carts --protect").await.ok();
    let plan = planned(&cluster, "carts --mode ap").await;
    assert_eq!(plan["changes"][0], "mode: cp becomes ap");
    assert!(plan["refused"].to_string().contains("compare-and-set"), "{plan}");

    let carts = connect(&cluster).keyspace("carts");
    let acknowledged = RefCell::new(Vec::new());
    let is_done = Cell::new(false);
    let write = async {
        for key in (0_u64..).map(|number| format!("cart/{number}")).take_while(|_| !is_done.get()) {
            match carts.put(key.clone(), key.clone()).await {
                Ok(_) => acknowledged.borrow_mut().push(key),
                // An AP write that timed out is not retried.
                Err(error) => assert_eq!(error.effect(), Effect::Unknown, "{error}"),
            }
        }
    };
    let more_writes = async || {
        let before = acknowledged.borrow().len();
        wait_until("more writes", || std::future::ready((acknowledged.borrow().len() > before + 20).then_some(())))
            .await;
    };
    let convert = async {
        for (arguments, described) in
            [("carts --mode ap --shard-by hash:2", "mode ap, 2 shards"), ("carts --mode cp", "mode cp, 2 shards")]
        {
            more_writes().await;
            convert_now(&cluster, arguments).await;
            until_printed(&cluster, "keyspace describe carts", described).await;
        }
        more_writes().await;
        is_done.set(true);
    };
    tokio::join!(Box::pin(write), Box::pin(convert));

    let rows = entries(&connect(&cluster), "carts").await;
    assert!(rows.iter().all(|row| row.key == row.value));
    let stored: BTreeSet<&[u8]> = rows.iter().map(|row| &row.key[..]).collect();
    for key in acknowledged.take() {
        assert!(stored.contains(key.as_bytes()), "{key} is lost");
    }
    run(&cluster, "keyspace drop carts --yes").await.refused(&["protected"]);
    until_printed(&cluster, "cluster events", "keyspace carts was converted").await;
    let events = run(&cluster, "cluster events").await.ok().out;
    assert!(!events.contains("restore") && !events.contains("dropped"), "{events}");
}

#[tokio::test]
async fn scan_resumes_across_a_conversion_only_in_the_same_order() {
    let cluster = Cluster::start(1).await;
    run(&cluster, "keyspace create pages --shard-by range").await.ok();
    let pages = connect(&cluster).keyspace("pages");
    for key in ["a", "b", "c", "d"] {
        pages.put(key, r#"{"n":1}"#).await.unwrap();
    }
    for (sharding, keeps_order) in [("hash:2", false), ("hash:3", true), ("range", false)] {
        let mut scan = pages.scan().limit(2).await.unwrap();
        let first = scan.next().await.unwrap().unwrap().key;
        let second = scan.next().await.unwrap().unwrap().key;
        drop(scan);
        convert_now(&cluster, &format!("pages --shard-by {sharding}")).await;
        if keeps_order {
            assert_eq!(pages.scan().after(first).await.unwrap().next().await.unwrap().unwrap().key, second);
            continue;
        }
        // With the old map, and then with the new one.
        for key in [second, first] {
            let plain = pages.scan().after(key.clone()).await.unwrap_err();
            let filtered = async { pages.scan().after(key).filter("n = 1").await?.next().await };
            let filtered = Box::pin(filtered).await.unwrap_err();
            for error in [plain, filtered] {
                assert!(error.to_string().contains("start the scan again"), "{error}");
            }
        }
    }
}

#[tokio::test]
async fn conversion_outlives_kvctl_excludes_another_and_can_be_cancelled() {
    let cluster = Cluster::start(1).await;
    let client = connect(&cluster);
    fill(&client, "default", 0..200, 20_000).await;
    let before = entries(&client, "default").await;
    planned(&cluster, "default --mode ap").await;
    run(&cluster, "keyspace convert default --cancel").await.code_is(3);

    let slow = "keyspace convert default --mode ap --rate 1KiB --yes -q";
    let mut command = Command::new(program());
    command.env_clear().env("KVCTL_ENDPOINTS", cluster.endpoints().join(",")).args(slow.split(' '));
    let mut child = command.stdin(Stdio::null()).spawn().unwrap();
    until_printed(&cluster, "keyspace convert default --status", "copying").await;
    child.kill().unwrap();
    child.wait().unwrap();

    let running = json(&cluster, "keyspace convert default --status").await;
    assert_eq!(json(&cluster, "keyspace convert default --mode ap --no-wait").await["id"], running["id"]);
    run(&cluster, "keyspace convert default --shard-by hash:2 --yes").await.refused(&["being converted"]);
    run(&cluster, "keyspace drop default --yes").await.refused(&["being converted"]);
    for line in ["keyspace list", "doctor"] {
        assert!(!run(&cluster, line).await.out.contains("converting-"), "{line} shows the target");
    }
    for _ in 0..2 {
        assert_eq!(json(&cluster, "keyspace convert default --cancel").await["stage"], "cancelled");
    }
    assert_eq!(entries(&client, "default").await, before);

    // A command that waits learns of a cancellation from elsewhere.
    planned(&cluster, "default --mode ap").await;
    let cancel = async {
        until_printed(&cluster, "keyspace convert default --status", "copying").await;
        run(&cluster, "keyspace convert default --cancel").await.ok();
    };
    let (waited, ()) = tokio::join!(run(&cluster, slow), cancel);
    waited.code_is(6);
    run(&cluster, "put after cancel --if-absent").await.ok();
}

#[tokio::test]
async fn bad_conversions_are_refused_by_name_before_anything_is_copied() {
    let root = tempfile::tempdir().unwrap();
    let free = root.path().join("free");
    fs::write(&free, "10000000000").unwrap();
    let settings = format!("{FAST_ELECTIONS}[fault]\ndisk_free_from = \"{}\"\n", free.display());
    let mut cluster = Cluster::start_with(3, |_| settings.clone()).await;
    for line in ["keyspace create tags --mode ap --merge set", "keyspace create locks", "-k locks lease grant --ttl 1h"]
    {
        run(&cluster, line).await.ok();
    }
    fill(&connect(&cluster), "default", 0..100, 20_000).await;
    planned(&cluster, "default --mode ap").await;
    for (arguments, cause) in [
        ("default --yes", "nothing to convert"),
        ("default --mode ap", "pass --yes"),
        ("default --shard-by hash --yes", "hash:8"),
        ("default --mode ap --replicas mars=3 --yes", "mars"),
        ("default --mode ap --pause-max 11m --dry-run", "a shorter --pause-max"),
        ("tags --mode cp --yes", "set"),
    ] {
        run(&cluster, &format!("keyspace convert {arguments}")).await.refused(&[cause]);
    }
    run(&cluster, "keyspace convert absent --mode ap --yes").await.code_is(3);
    until_printed(&cluster, "keyspace convert locks --shard-by hash:2 --dry-run", "leases").await;

    let dry_run = "keyspace convert default --mode ap --dry-run";
    let real = "keyspace convert default --mode ap --yes";
    // Just above storage.low_water: too little for the copy, and full if the engine needs the rest for a flush.
    fs::write(&free, ((1 << 20) + 1_000).to_string()).unwrap();
    until_printed(&cluster, dry_run, "add space").await;
    run(&cluster, real).await.refused(&["disk"]);
    fs::write(&free, "10000000000").unwrap();
    planned(&cluster, "default --mode ap").await;
    cluster.node(3).kill();
    run(&cluster, real).await.refused(&["node 3"]);
    assert_eq!(json(&cluster, "keyspace convert default --status").await["stage"], "none");
}

#[tokio::test]
async fn old_shards_are_undropped_only_while_every_node_is_up() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    run(&cluster, "keyspace create carts --mode ap --shard-by hash:1").await.ok();
    run(&cluster, "-k carts put k apples --ack all").await.ok();
    convert_now(&cluster, "carts --mode cp").await;
    run(&cluster, "-k carts put k pears").await.ok();

    let undrop = "keyspace undrop carts --as earlier";
    cluster.node(3).kill();
    until_printed(&cluster, undrop, "node 3 may not know that carts was converted").await;
    cluster.node(3).start();
    cluster.node(3).ready().await;
    until_printed(&cluster, undrop, "undropped earlier").await;
    until_printed(&cluster, "-k earlier get k --level all", "apples").await;
    run(&cluster, "-k earlier put k plums").await.ok();
    assert_eq!(run(&cluster, "-k carts get k").await.ok().out, "pears\n");
}

#[tokio::test]
async fn read_only_keyspace_refuses_writes_across_a_restart_and_a_conversion() {
    let mut cluster = Cluster::start(1).await;
    for mode in ["cp", "ap"] {
        run(&cluster, &format!("keyspace create {mode} --mode {mode}")).await.ok();
        run(&cluster, &format!("-k {mode} put k kept")).await.ok();
        assert_eq!(json(&cluster, &format!("keyspace alter {mode} --read-only")).await["options"]["read_only"], true);
        run(&cluster, &format!("-k {mode} put k changed")).await.refused(&["read-only"]);
    }
    cluster.node(1).kill();
    cluster.node(1).start();
    cluster.node(1).ready().await;
    for mode in ["cp", "ap"] {
        run(&cluster, &format!("-k {mode} del k")).await.refused(&["read-only"]);
        planned(&cluster, &format!("{mode} --shard-by hash:2")).await;
        run(&cluster, &format!("keyspace convert {mode} --shard-by hash:2 --pause-max 10s --yes")).await.ok();
        run(&cluster, &format!("-k {mode} del k")).await.refused(&["read-only"]);
        assert_eq!(run(&cluster, &format!("-k {mode} get k")).await.ok().out, "kept\n");
        run(&cluster, &format!("keyspace alter {mode} --read-only=false")).await.ok();
        run(&cluster, &format!("-k {mode} del k")).await.ok();
    }
}

#[tokio::test]
async fn doctor_names_the_conversion_that_merges_expired_ranges() {
    let cluster = Cluster::start(1).await;
    let ranges = "--shard-by range --split-at b --split-at c --split-at d --split-at e";
    run(&cluster, &format!("keyspace create events {ranges}")).await.ok();
    run(&cluster, &format!("keyspace create unused --mode ap {ranges}")).await.ok();
    assert!(!run(&cluster, "doctor").await.out.contains("keyspace convert"), "they have yet to be filled");
    for key in ["a", "b", "c", "d", "e"] {
        run(&cluster, &format!("-k events put {key} live")).await.ok();
    }
    assert!(!run(&cluster, "doctor").await.out.contains("keyspace convert"));
    for key in ["a", "b", "c"] {
        run(&cluster, &format!("-k events put {key} old --ttl 1ms")).await.ok();
    }
    let fix = "keyspace convert events --shard-by range";
    until_printed(&cluster, "doctor", fix).await;
    let convert = format!("{fix} --pause-max 10s --yes");
    let done = json(&cluster, &convert).await;
    assert_eq!(json(&cluster, &convert).await, done, "a repeat finds it done");
    assert_eq!(json(&cluster, "keyspace describe events").await["wish"]["shards"], 1);
    assert_eq!(run(&cluster, "-k events scan --keys-only -o raw").await.ok().out, "d\ne\n");
    assert!(!run(&cluster, "doctor").await.out.contains("keyspace convert"));
}

#[tokio::test]
async fn zone_serves_alone_and_status_shows_the_lag_of_the_other() {
    let mut cluster = start_in_zones(&["eu", "eu", "us"], FAST_ELECTIONS).await;
    let create = "keyspace create carts --mode ap --read-level local_quorum --write-ack local_quorum --replicas";
    run(&cluster, &format!("{create} eu=1,us=2")).await.refused(&["us"]);
    let created = json(&cluster, &format!("{create} us=1,eu=1")).await;
    assert_eq!(created["options"]["zone_replicas"], "eu=1,us=1");
    assert_eq!(created["wish"]["read_level"], "local_quorum");
    let file = cluster.root().join("cluster.yaml");
    let dump = run(&cluster, "dump").await.ok().out;
    assert!(dump.contains("eu=1,us=1") && dump.contains("local_quorum"), "{dump}");
    fs::write(&file, dump).unwrap();
    run(&cluster, &format!("diff -f {} --exit-code", file.display())).await.ok();

    run(&cluster, "-k carts put k everywhere --ack all").await.ok();
    cluster.node(3).kill();
    run(&cluster, "-k carts --zone eu put k local").await.ok();
    assert_eq!(run(&cluster, "-k carts --zone eu get k").await.ok().out, "local\n");
    let read = json(&cluster, "-k carts --zone eu get k --level local_quorum").await;
    assert_eq!(read["receipt"]["level"], "local_quorum");
    wait_until("the lag to grow", || async {
        json(&cluster, "status").await["zone_lag_ms"]["us"].as_u64().filter(|lag_ms| *lag_ms > 500)
    })
    .await;
    let pages: String = cluster.nodes[..2].iter().map(|node| http(node.ports.admin, "/metrics").unwrap().1).collect();
    assert!(pages.contains("kv_consensus_zone_lag_seconds{zone=\"us\"}"));
}
