//! Splits at full size: the pause of writes, and growth from one shard and three nodes. `./dev splits` runs them.

use super::{client_of, run, shards_of, split_at};
use crate::cluster::{Cluster, WAIT_TIMEOUT, wait_until};
use futures::{StreamExt as _, future::join_all, stream};
use kvorum_api::{OperatorId, ShardId, proto};
use kvorum_client::{
    Client, Options,
    admin::SplitOptions,
    cache::{CacheOptions, Strategy},
    watch::{Event, WatchStream},
};
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::SmallRng};
use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

const KEYSPACE: &str = "data";
const ROW_BYTES: u64 = 8 << 10;
const ACCOUNTS: i64 = 20;
const BALANCE: i64 = 100;

/// The balancer moves whole shards, at a limited rate.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(1_200);

/// The size of the large tests, from `./dev splits`.
fn size_mib() -> u64 {
    std::env::var("KVORUM_TEST_SPLIT_MIB").expect("./dev splits sets it").parse().unwrap()
}

/// Rows are written in no particular order.
fn row_key(number: u64) -> String {
    format!("row/{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Writes rows that do not compress.
async fn fill(client: &Client, rows: std::ops::Range<u64>) {
    let keyspace = &client.keyspace(KEYSPACE);
    let put = |number: u64| async move {
        let mut value = vec![0; ROW_BYTES as usize];
        SmallRng::seed_from_u64(number).fill_bytes(&mut value);
        keyspace.put(row_key(number), value).await.unwrap();
    };
    stream::iter(rows).for_each_concurrent(64, put).await;
}

/// Increments a key until `stop`, and checks that each request succeeds and counts once. Returns the longest time that
/// one took.
async fn count_up(client: &Client, key: &str, stop: &AtomicBool) -> Duration {
    let keyspace = client.keyspace(KEYSPACE);
    let mut count = keyspace.get(key).await.unwrap().number().unwrap_or(0);
    let mut longest = Duration::ZERO;
    while !stop.load(Relaxed) {
        let began = Instant::now();
        keyspace.increment(key, 1).await.unwrap();
        longest = longest.max(began.elapsed());
        count += 1;
        assert_eq!(keyspace.get(key).await.unwrap().number(), Some(count), "{key}");
        sleep(Duration::from_millis(2)).await;
    }
    longest
}

/// Waits until the keyspace has at least `shards_min` shards, replicas on all five nodes, and no move under way.
async fn until_spread(cluster: &Cluster, shards_min: usize) -> Vec<proto::ShardDescription> {
    let until = Instant::now() + SPREAD_TIMEOUT;
    loop {
        let shards = shards_of(cluster, KEYSPACE).await;
        let replicas = || shards.iter().flat_map(|shard| &shard.replicas);
        let nodes: BTreeSet<u64> = replicas().map(|replica| replica.node).collect();
        if shards.len() >= shards_min && nodes.len() == 5 && replicas().all(|replica| replica.standing == "member") {
            return shards;
        }
        assert!(Instant::now() < until, "the keyspace has not spread: {shards:?}");
        sleep(Duration::from_millis(500)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes a gibibyte and prints times: ./dev splits"]
async fn writes_go_on_after_a_short_pause_whatever_the_size() {
    let cluster = Cluster::start_with(3, |_| "[balance]\nenabled = false\n".to_owned()).await;
    run(&cluster, "keyspace create data --split manual").await.ok();
    let client = client_of(&cluster);
    let mut rows = 0;
    // Each split cuts off a few keys before the rows, so the next one has them all again.
    for (round, mib) in [0, size_mib() / 32, size_mib() / 2].into_iter().enumerate() {
        let filled = (mib << 20) / ROW_BYTES;
        fill(&client, rows..filled).await;
        rows = filled;
        let mut pauses = Vec::new();
        for number in 0..3 {
            let key = format!("cut/{round}/{number}");
            let stop = AtomicBool::new(false);
            let split = async {
                sleep(Duration::from_millis(500)).await;
                split_at(&cluster, KEYSPACE, format!("{key}/")).await;
                sleep(Duration::from_millis(500)).await;
                stop.store(true, Relaxed);
            };
            let (low, high, ()) = tokio::join!(count_up(&client, &key, &stop), count_up(&client, "last", &stop), split);
            pauses.push(low.max(high));
        }
        println!("the longest write during each of three splits of {mib} MiB: {pauses:.0?} (target 300ms)");
    }
    assert_eq!(shards_of(&cluster, KEYSPACE).await.len(), 10);
}

/// Splits a hash shard in the middle. The balancer may be moving it, so a refusal is retried.
async fn halve(client: &Client, shard: u64) {
    let admin = client.admin();
    let until = Instant::now() + SPREAD_TIMEOUT;
    loop {
        match admin.split_shard(ShardId(shard), SplitOptions::default()).await {
            Ok(split) => {
                let operator = OperatorId(split.operator.unwrap().id);
                let ended = wait_until("the split", || async {
                    admin.wait_for_operator(operator, Some(WAIT_TIMEOUT)).await.ok()
                });
                return assert_eq!(ended.await.state, "done");
            }
            Err(error) => assert!(Instant::now() < until, "shard {shard} does not split: {error}"),
        }
        sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for the balancer: ./dev splits"]
async fn one_shard_on_three_nodes_grows_to_sixteen_on_five_without_a_failed_request() {
    let mut cluster = Cluster::start(3).await;
    run(&cluster, "keyspace create data --shard-by hash:1 --split manual --leaders spread").await.ok();
    let admin = client_of(&cluster);
    fill(&admin, 0..2_000).await;
    // With the timeout that users get.
    let client = Client::new(cluster.endpoints(), Options::default()).unwrap();
    let stop = AtomicBool::new(false);
    let keys: Vec<String> = (0..16).map(|number| format!("counter/{number}")).collect();
    let load = join_all(keys.iter().map(|key| count_up(&client, key, &stop)));
    let growth = async {
        let began = Instant::now();
        for count in [1, 2, 4, 8] {
            let listed = wait_until("the children", || async {
                Some(shards_of(&cluster, KEYSPACE).await).filter(|shards| shards.len() == count)
            });
            for shard in listed.await {
                halve(&admin, shard.id).await;
            }
            if count == 2 || count == 4 {
                cluster.join().await;
            }
        }
        assert_eq!(until_spread(&cluster, 16).await.len(), 16);
        stop.store(true, Relaxed);
        began.elapsed()
    };
    let (longest, took) = tokio::join!(load, growth);
    println!("sixteen shards on five nodes after {took:.0?}; the longest write: {:.0?}", longest.iter().max().unwrap());
    let keyspace = client.keyspace(KEYSPACE);
    for number in 0..2_000 {
        assert!(keyspace.get(row_key(number)).await.unwrap().entry.is_some(), "row {number} is lost");
    }
}

/// Accounts lie among the rows, and so in every shard.
fn account(number: i64) -> String {
    format!("row/{:02x}-account", number * 256 / ACCOUNTS)
}

/// Transfers between accounts and audits their total until `stop`. Returns the number of transfers.
async fn bank(client: &Client, stop: &AtomicBool) -> u64 {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut transfers = 0;
    loop {
        let is_last = stop.load(Relaxed);
        let from = rng.random_range(0..ACCOUNTS);
        let to = (from + rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
        client.transaction().increment(KEYSPACE, account(from), -7).increment(KEYSPACE, account(to), 7).await.unwrap();
        transfers += 1;
        let mut audit = client.transaction();
        for number in 0..ACCOUNTS {
            audit = audit.get(KEYSPACE, account(number));
        }
        let mut total = 0;
        for result in audit.await.unwrap().results {
            total += str::from_utf8(&result.entry.unwrap().value).unwrap().parse::<i64>().unwrap();
        }
        assert_eq!(total, ACCOUNTS * BALANCE);
        if is_last {
            return transfers;
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Changes a key past a near cache until `stop`. The cache must show each change once its bound has passed.
async fn near_cache(client: &Client, stop: &AtomicBool) {
    let bound = Duration::from_millis(300);
    let keyspace = client.keyspace(KEYSPACE);
    let options = CacheOptions::new(Strategy::ReadThrough, bound);
    let cache = keyspace.near_cache_of_prefix("setting/", options).await.unwrap();
    let mut value = 0;
    while !stop.load(Relaxed) {
        value += 1;
        keyspace.put("setting/colour", value.to_string()).await.unwrap();
        sleep(bound + Duration::from_millis(10)).await;
        for _ in 0..2 {
            let cached = cache.get("setting/colour").await.unwrap().value;
            assert_eq!(cached.as_deref(), Some(value.to_string().as_bytes()));
        }
    }
    assert!(cache.stats().hit_ratio() > 0.0, "the cache served nothing");
}

/// Follows the watch until the key `end`, and returns how many rows it showed. None may come twice.
async fn count_rows(mut watch: WatchStream) -> u64 {
    let mut seen = BTreeSet::new();
    let mut is_ending = false;
    loop {
        match watch.next().await.unwrap().unwrap() {
            Event::Change(change) if change.key == "end" => {
                is_ending = true;
                watch.marker().mark();
            }
            Event::Change(change) if change.key.starts_with(b"row/") && !change.key.ends_with(b"-account") => {
                assert!(seen.insert(change.key.to_vec()), "the watch shows {:?} twice", change.key);
            }
            Event::Progress(_) if is_ending => return seen.len() as u64,
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes 2 GiB to five nodes: ./dev splits"]
async fn keyspace_grows_by_itself_beside_a_watch_a_near_cache_and_a_bank() {
    let mib = size_mib();
    let cluster = Cluster::start(5).await;
    // A smaller run has as many splits as 2 GiB have at the default size.
    let size = if mib < 2_048 { format!(" --split-size {}KiB", mib * 256) } else { String::new() };
    run(&cluster, &format!("keyspace create data --split auto{size}")).await.ok();
    let client = client_of(&cluster);
    let mut opening = client.transaction();
    for number in 0..ACCOUNTS {
        opening = opening.put(KEYSPACE, account(number), BALANCE.to_string());
    }
    opening.await.unwrap();
    let watch = client.keyspace(KEYSPACE).watch_prefix("").keys_only().await.unwrap();
    let rows = (mib << 20) / ROW_BYTES;
    let stop = AtomicBool::new(false);
    let growth = async {
        let began = Instant::now();
        fill(&client_of(&cluster), 0..rows).await;
        let filled = began.elapsed();
        let shards = until_spread(&cluster, 3).await.len();
        println!("{mib} MiB were written in {filled:.0?}; {shards} shards on five nodes after {:.0?}", began.elapsed());
        stop.store(true, Relaxed);
        client.keyspace(KEYSPACE).put("end", "").await.unwrap();
    };
    let all = async { tokio::join!(count_rows(watch), bank(&client, &stop), near_cache(&client, &stop), growth) };
    let (seen, transfers, (), ()) = timeout(3 * SPREAD_TIMEOUT, Box::pin(all)).await.unwrap();
    println!("the watch showed {seen} rows, beside {transfers} transfers");
    assert_eq!(seen, rows);
    let counted = client.keyspace(KEYSPACE).aggregate("count()").await.unwrap();
    assert_eq!(counted.rows[0][0].as_i64(), Some(rows as i64 + ACCOUNTS + 2));
}
