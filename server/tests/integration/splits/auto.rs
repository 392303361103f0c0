//! `--split auto` against real nodes: splits by size and by load, and the spread of a zipf load.

use super::{client_of, hot::under_load, run, shards_of};
use crate::cluster::{Cluster, program::kvctl, wait_until};
use kvorum_api::proto::{ListOperatorsRequest, OperatorDescription};
use kvorum_client::{
    Client,
    admin::{KeyspaceSpec, SplitMode, hot::ListHotRequest},
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

async fn start(nodes: u64, window: &str) -> Cluster {
    let config = format!("[balance]\nload_window = \"{window}\"\nsplit_requests_per_second = 200\n");
    Cluster::start_with(nodes, |_| config.clone()).await
}

/// The operators of a keyspace, finished ones too.
async fn operators_of(client: &Client, keyspace: &str) -> Vec<OperatorDescription> {
    let mut operators =
        client.admin().operators(ListOperatorsRequest { all: true, ..Default::default() }).await.unwrap();
    operators.retain(|operator| operator.keyspace == keyspace);
    operators
}

#[tokio::test]
async fn new_range_keyspace_splits_automatically_unless_its_creator_chose() {
    let cluster = Cluster::start(1).await;
    let admin = client_of(&cluster).admin();
    for line in ["plain", "manual --split manual", "fixed --split off", "hashed --shard-by hash:2", "loose --mode ap"] {
        run(&cluster, &format!("keyspace create {line}")).await.ok();
    }
    Box::pin(admin.create_keyspace_from("library", KeyspaceSpec::default().into())).await.unwrap();

    let file = cluster.root().join("cluster.yaml");
    let text = "keyspaces:\n  filed: {}\n  filed-fixed: {split: off}\n  fixed: {}\n  manual: {}\n";
    std::fs::write(&file, text).unwrap();
    let apply = ["apply", "-f", file.to_str().unwrap()];
    assert!(kvctl(&cluster, &apply).await.ok().out.ends_with("2 changes applied\n"));
    assert_eq!(kvctl(&cluster, &apply).await.ok().out, "no changes\n");

    let place = cluster.root().join("backups");
    let place = place.to_str().unwrap();
    for name in ["plain", "fixed"] {
        run(&cluster, &format!("backup create {place}-{name} -k {name}")).await.ok();
        run(&cluster, &format!("backup restore {place}-{name} -k {name} --as {name}-copy")).await.ok();
    }

    for (expected, names) in [
        (SplitMode::Auto, &["default", "plain", "library", "filed", "plain-copy"][..]),
        (SplitMode::Manual, &["manual"][..]),
        (SplitMode::Off, &["fixed", "hashed", "loose", "filed-fixed", "fixed-copy"][..]),
    ] {
        for name in names {
            assert_eq!(admin.placement(name).await.unwrap().split, expected, "{name}");
        }
    }
}

#[tokio::test]
async fn shards_split_by_their_live_bytes_and_by_lasting_load() {
    let cluster = start(3, "1s").await;
    let client = client_of(&cluster);
    for options in ["grown --keep-together /", "overwritten", "busy"] {
        run(&cluster, &format!("keyspace create {options} --split auto --split-size 256KiB")).await.ok();
    }
    let value = vec![7; 4 << 10];
    let overwrites = (0..256).map(|number| (format!("k{}", number % 8), value.clone()));
    let keys: Vec<String> = (0..160).map(|number| format!("tenant{}/{number}", number % 8)).collect();
    let rows = keys.iter().map(|key| (key.clone(), value.clone()));
    assert!(client.keyspace("overwritten").put_many(overwrites).await.iter().all(Result::is_ok));
    assert!(client.keyspace("grown").put_many(rows).await.iter().all(Result::is_ok));

    let busy = client.keyspace("busy");
    let mut rng = SmallRng::seed_from_u64(1);
    let read = async || {
        let keys: Vec<String> = (0..128).map(|_| format!("{:06}", rng.random_range(0..1_000_000))).collect();
        assert!(busy.get_many(keys).await.iter().all(Result::is_ok));
    };
    let spread = wait_until("two nodes to serve the busy keyspace", || async {
        let filter = ListHotRequest { keyspace: "busy".to_owned(), limit: 0 };
        let nodes: BTreeSet<u64> =
            client.admin().hot_shards(filter).await.ok()?.shards.iter().map(|it| it.node).collect();
        (nodes.len() > 1).then_some(())
    });
    under_load(read, spread).await;
    let is_by_load = |it: &OperatorDescription| it.origin == "split" && it.cause.contains("requests/s");
    assert!(operators_of(&client, "busy").await.iter().any(is_by_load));

    // 640 KiB in prefixes of 80 KiB.
    let shards = wait_until("the splits by size", || async {
        Some(shards_of(&cluster, "grown").await).filter(|shards| shards.len() >= 3)
    });
    let shards = shards.await;
    assert!(shards[1..].iter().all(|shard| shard.start.len() == "tenant0".len()), "{shards:?}");
    for reply in client.keyspace("grown").get_many(keys).await {
        assert_eq!(reply.unwrap().entry.unwrap().value, value);
    }
    assert_eq!(shards_of(&cluster, "overwritten").await.len(), 1, "32 KiB of its 1 MiB are live");
}

#[tokio::test]
async fn doctor_reports_a_prefix_that_cannot_split() {
    let cluster = start(1, "1s").await;
    run(&cluster, "keyspace create paths --split auto --split-size 64KiB --keep-together /").await.ok();
    assert!(!run(&cluster, "doctor").await.out.contains("oversized_shard"));
    crate::backup::fill(&client_of(&cluster), "paths", 0..500, 2_000).await;
    wait_until("the finding", || async {
        run(&cluster, "doctor").await.out.contains("alter paths --keep-together off").then_some(())
    })
    .await;
}

/// The gets that each node has served, by its own counter.
async fn gets_served(client: &Client) -> Vec<u64> {
    let mut counts = Vec::new();
    for node in client.admin().sample(false).await.unwrap().nodes {
        counts.push(node.requests.iter().filter(|it| it.op == "get").map(|it| it.count - it.forwarded).sum());
    }
    counts
}

#[tokio::test]
#[ignore = "takes minutes: ./dev splits"]
async fn zipf_load_on_one_range_spreads_over_five_nodes() {
    const NODES: u64 = 5;
    const PERIOD: Duration = Duration::from_secs(10);
    let cluster = start(NODES, "2s").await;
    let client = client_of(&cluster);
    run(&cluster, "keyspace create skewed --split auto").await.ok();
    let keyspace = client.keyspace("skewed");
    let mut rng = SmallRng::seed_from_u64(1);
    let read = async || {
        // Exponent 1 over a million keys, of which the first is the hottest.
        let keys: Vec<String> = (0..256).map(|_| format!("{:07}", 1e6_f64.powf(rng.random()) as u64)).collect();
        for reply in keyspace.get_many(keys).await {
            reply.unwrap();
        }
    };
    let measure = async {
        let started = Instant::now();
        let mut even_periods = 0;
        while even_periods < 3 {
            assert!(started.elapsed() < 30 * PERIOD, "the load is still uneven");
            let before = gets_served(&client).await;
            sleep(PERIOD).await;
            let after = gets_served(&client).await;
            let rates: Vec<u64> = after.iter().zip(before).map(|(now, then)| (now - then) / PERIOD.as_secs()).collect();
            let spread = (NODES * rates.iter().max().unwrap()) as f64 / rates.iter().sum::<u64>() as f64;
            even_periods = if spread <= 1.5 { even_periods + 1 } else { 0 };
            let shards = shards_of(&cluster, "skewed").await.len();
            let operators = operators_of(&client, "skewed").await.len();
            let seconds = started.elapsed().as_secs();
            println!("{seconds:>3} s: {spread:.2} x even, gets/s {rates:?}, {shards} shards, {operators} operators");
        }
    };
    under_load(read, measure).await;
}
