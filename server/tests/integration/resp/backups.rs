//! Backups and restores of collections and of bounded keyspaces, written and compared through the Redis port.

use super::*;
use crate::{
    backup::{Background, assert_fails, connect, destination, files_of, finished, resuming::checkpoint, time_text},
    cluster::{
        calls, http,
        program::{kvctl, kvctl_json},
        wait_until,
    },
    splits::split_at,
};
use kvorum_api::proto::{self, BackupRecord, backup_record::Kind};
use kvorum_client::{Client, admin::BoundOptions};
use prost::Message as _;
use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// The keyspaces of the databases. The first is written, and the others are restored.
const NAMES: [&str; 4] = ["jobs", "first", "second", "third"];

/// The elements of the small and of the paged collections.
const SIZES: [u64; 2] = [3, 600];

pub(super) fn configuration() -> String {
    format!("[limits]\nrequest_timeout_default = \"30s\"\n[redis]\ndatabases = {NAMES:?}\n")
}

/// One node, whose keyspace `jobs` has this many shards.
async fn start_with_jobs(shards: u32) -> (Cluster, Client, Redis) {
    let cluster = Cluster::start_with(1, |_| configuration()).await;
    let client = connect(&cluster);
    client.admin().create_keyspace_from("jobs", calls::hash(shards).unwrap().into()).await.unwrap();
    let redis = open(&cluster, 0);
    (cluster, client, redis)
}

/// Connects, and waits until every shard of the database responds.
pub(super) fn open(cluster: &Cluster, db: usize) -> Redis {
    let mut redis = Redis::over(tcp(&cluster.nodes[0]));
    redis.wait_for(&format!("SELECT {db}"), "+OK");
    redis.wait_for("DBSIZE", ":");
    redis
}

/// Restores `jobs` as a database.
pub(super) async fn restore(cluster: &Cluster, db: usize, flags: &[&str]) -> Redis {
    let place = destination(cluster);
    kvctl(cluster, &[&["backup", "restore", &place, "-k", "jobs", "--as", NAMES[db]], flags].concat()).await.ok();
    open(cluster, db)
}

fn element(number: u64) -> String {
    format!("{number:0100}")
}

/// The commands that add these elements to the four collections of a size.
fn additions(size: u64, numbers: std::ops::Range<u64>) -> [String; 4] {
    let words = |word: fn(u64) -> String| numbers.clone().map(word).collect::<Vec<_>>().join(" ");
    [
        format!("RPUSH list{size} {}", words(element)),
        format!("SADD set{size} {}", words(element)),
        format!("HSET hash{size} {}", words(|number| format!("{} {number}", element(number)))),
        format!("ZADD zset{size} {}", words(|number| format!("{number} {}", element(number)))),
    ]
}

/// After `n` steps, each collection has the elements from `n` to `n` plus its size.
fn populate(redis: &mut Redis) {
    for size in SIZES {
        for command in additions(size, 0..size) {
            redis.expect(&command, &format!(":{size}"));
        }
        redis.expect(&format!("EXPIRE zset{size} 3600"), ":1");
    }
    redis.expect("SET steps 0", "+OK");
}

fn step(redis: &mut Redis, steps: u64) {
    let mut commands = vec!["MULTI".to_owned()];
    for size in SIZES {
        let oldest = element(steps);
        commands.extend(additions(size, steps + size..steps + size + 1));
        commands.extend([format!("LPOP list{size}"), format!("ZPOPMIN zset{size}")]);
        commands.extend([format!("SREM set{size} {oldest}"), format!("HDEL hash{size} {oldest}")]);
    }
    commands.extend(["INCR steps".to_owned(), "EXEC".to_owned()]);
    let reply = redis.pipeline(&commands).pop().unwrap();
    assert!(reply.ends_with(&format!(" :{}", steps + 1)), "{reply}");
}

/// Compares every element with what the number of steps demands, and returns that number.
fn checked_steps(redis: &mut Redis) -> u64 {
    let steps: u64 = strings(&redis.call("GET steps"))[0].parse().unwrap();
    for size in SIZES {
        let elements: Vec<String> = (steps..steps + size).map(element).collect();
        let pairs: Vec<[String; 2]> = (steps..steps + size).map(|at| [element(at), at.to_string()]).collect();
        assert!(strings(&redis.call(&format!("LRANGE list{size} 0 -1"))) == elements, "list{size}");
        assert!(strings(&redis.call(&format!("ZRANGE zset{size} 0 -1 WITHSCORES"))) == pairs.concat(), "zset{size}");
        let reply = redis.call(&format!("SMEMBERS set{size}"));
        let mut members = strings(&reply);
        members.sort_unstable();
        assert!(members == elements, "set{size}");
        let reply = redis.call(&format!("HGETALL hash{size}"));
        let words = strings(&reply);
        let mut fields: Vec<&[&str]> = words.chunks(2).collect();
        fields.sort_unstable();
        assert!(fields.concat() == pairs.concat(), "hash{size}");
        // This reads the sorted set's other tree.
        redis.expect(&format!("ZRANK zset{size} {}", elements[2]), ":2");
        redis.expect(&format!("TTL list{size}"), ":-1");
        redis.expect(&format!("TTL zset{size}"), ":3");
    }
    steps
}

/// The format of each file of a backup.
pub(super) fn formats(cluster: &Cluster, backup: &serde_json::Value) -> Vec<u8> {
    files_of(&destination(cluster), backup).iter().map(|file| fs::read(file).unwrap()[4]).collect()
}

/// The first page that the only shard of a keyspace sends after the cursor, with its records.
pub(super) async fn read_page(
    cluster: &Cluster,
    keyspace: &str,
    cursor: bytes::Bytes,
) -> (proto::BackupPage, Vec<BackupRecord>) {
    let client = connect(cluster);
    let shard = client.admin().keyspaces(&[keyspace]).await.unwrap()[0].shards[0].id;
    let request = proto::BackupReadRequest { shard, cursor };
    let page = wait_until("a page", || async {
        let mut pages = client.backups().read(&cluster.nodes[0].address(), request.clone()).await.ok()?;
        pages.next(WAIT_TIMEOUT).await.ok()
    })
    .await;
    let records = proto::BackupRecords::decode(page.rows.clone()).unwrap().records;
    (page, records)
}

#[tokio::test]
async fn encrypted_chain_holds_collections_that_change_during_its_backups() {
    let (cluster, _client, mut redis) = start_with_jobs(2).await;
    let place = destination(&cluster);
    let key = cluster.root().join("backup.key").display().to_string();
    fs::write(&key, [b'k'; 32]).unwrap();
    let create = ["backup", "create", &place, "--incremental", "--backup-key-file", &key];
    populate(&mut redis);
    let is_done = Arc::new(AtomicBool::new(false));
    let writer = tokio::task::spawn_blocking({
        let is_done = is_done.clone();
        move || {
            let mut steps = 0;
            while steps < 5 || steps < 2_000 && !is_done.load(Ordering::Relaxed) {
                step(&mut redis, steps);
                steps += 1;
                std::thread::park_timeout(Duration::from_millis(20));
            }
            steps
        }
    });
    let full = kvctl_json(&cluster, &create).await;
    let second = kvctl_json(&cluster, &create).await;
    is_done.store(true, Ordering::Relaxed);
    let steps = writer.await.unwrap();
    let last = kvctl_json(&cluster, &create).await;
    assert!(full["collections"] == true && last["parent"] == second["id"], "{full} {last}");
    kvctl(&cluster, &["backup", "verify", &place, "--backup-key-file", &key]).await.ok();

    let mut restored = Vec::new();
    for (db, backup) in [(1, &full), (2, &second), (3, &last)] {
        let flags = ["--backup", backup["id"].as_str().unwrap(), "--backup-key-file", &key];
        restored.push(checked_steps(&mut restore(&cluster, db, &flags).await));
    }
    assert!(restored.is_sorted() && restored[2] == steps, "{restored:?} of {steps}");
    let mut copy = open(&cluster, 3);
    step(&mut copy, steps);
    assert_eq!(checked_steps(&mut copy), steps + 1);
}

#[tokio::test]
async fn chain_across_splits_restores_every_element() {
    let cluster = Cluster::start_with(1, |_| configuration()).await;
    kvctl(&cluster, &["keyspace", "create", "jobs", "--split", "manual"]).await.ok();
    let mut redis = open(&cluster, 0);
    let place = destination(&cluster);
    let create = ["backup", "create", &place, "-k", "jobs", "--incremental"];
    populate(&mut redis);
    let mut backups = vec![kvctl_json(&cluster, &create).await];
    // Each split is at the key of a paged collection, with changes before and after it.
    for (steps, key) in [(0, "set600"), (2, "list600")] {
        step(&mut redis, steps);
        split_at(&cluster, "jobs", key).await;
        step(&mut redis, steps + 1);
        backups.push(kvctl_json(&cluster, &create).await);
    }
    assert!(backups[1]["parent"] == backups[0]["id"] && backups[2]["parent"] == backups[1]["id"], "{backups:?}");
    for (number, backup) in backups.iter().enumerate() {
        let mut copy = restore(&cluster, number + 1, &["--backup", backup["id"].as_str().unwrap()]).await;
        assert_eq!(checked_steps(&mut copy), 2 * number as u64);
    }
}

#[tokio::test]
async fn collections_come_back_as_of_any_moment_without_the_pages_of_removed_ones() {
    let (cluster, client, mut redis) = start_with_jobs(2).await;
    let place = destination(&cluster);
    populate(&mut redis);
    for key in ["deleted", "overwritten", "expired", "renamed"] {
        redis.expect(&format!("COPY list600 {key}"), ":1");
    }
    let backup = Background::start(&cluster, &["backup", "create", &place, "--continuous"], &[]);
    finished(&place, 1).await;
    // A time after all writes so far, and before the next. A barrier puts a shard's stamps a millisecond ahead.
    let moment = async || {
        let now_ms = client.keyspace("jobs").put("clock", "").await.unwrap().receipt.stamp.ms() + 5;
        wait_until("the clock", || async { (client.stamp().await.ok()?.ms() > now_ms).then_some(()) }).await;
        time_text(now_ms)
    };
    step(&mut redis, 0);
    let early = moment().await;
    step(&mut redis, 1);
    redis.expect("DEL deleted", ":1");
    redis.expect("SET overwritten text", "+OK");
    redis.expect("PEXPIRE expired 1", ":1");
    redis.wait_for("EXISTS expired", ":0");
    redis.expect("RENAME renamed trimmed", "+OK");
    redis.expect("LTRIM trimmed 100 499", "+OK");
    let late = moment().await;
    step(&mut redis, 2);
    assert_eq!(backup.terminate().await, 0);

    let mut first = restore(&cluster, 1, &["--at", &early]).await;
    assert_eq!(checked_steps(&mut first), 1);
    let whole: Vec<String> = (0..600).map(element).collect();
    for key in ["deleted", "overwritten", "renamed"] {
        assert!(strings(&first.call(&format!("LRANGE {key} 0 -1"))) == whole, "{key}");
    }
    let mut second = restore(&cluster, 2, &["--at", &late]).await;
    assert_eq!(checked_steps(&mut second), 2);
    second.expect("EXISTS deleted expired renamed", ":0");
    second.expect("GET overwritten", "$4 text");
    assert!(strings(&second.call("LRANGE trimmed 0 -1")) == whole[100..500]);
    // A page without a row would outlast this.
    for database in [&mut redis, &mut first, &mut second] {
        database.expect("FLUSHDB", "+OK");
    }
    wait_until("every page to be swept", || async {
        let (_, metrics) = http(cluster.nodes[0].ports.admin, "/metrics")?;
        metrics.contains("\nkv_storage_collection_pages 0\n").then_some(())
    })
    .await;
}

#[tokio::test]
async fn scan_and_restore_continue_within_a_collection_and_increments_are_small() {
    let (mut cluster, client, mut redis) = start_with_jobs(1).await;
    let place = destination(&cluster);
    let create = ["backup", "create", &place, "--incremental"];
    redis.expect("SET plain 1", "+OK");
    let plain = kvctl_json(&cluster, &["backup", "create", &place]).await;
    // Only the manifest, which has the Redis numbers of the keyspaces, needs a later format.
    let later_formats = formats(&cluster, &plain).into_iter().filter(|format| *format != 3).count();
    assert!(plain["collections"] == false && later_formats == 1, "{plain}");
    redis.expect(&additions(0, 0..10_000)[0], ":10000");

    let (page, records) = read_page(&cluster, "jobs", bytes::Bytes::new()).await;
    assert!(proto::backup_page::Kind::try_from(page.kind).is_err(), "the page has a flag");
    let last = records.last().unwrap();
    let (_, further) = read_page(&cluster, "jobs", page.cursor).await;
    assert!(last.kind() == Kind::Page && further[0].kind() == Kind::Page && further[0].page > last.page);

    let full = kvctl_json(&cluster, &["backup", "create", &place]).await;
    assert!(full["rows"] == 2 && formats(&cluster, &full).contains(&3), "{full}");
    redis.expect(&format!("RPUSH list0 {}", element(10_000)), ":10001");
    let changes = kvctl_json(&cluster, &create).await;
    assert!(changes["bytes"].as_u64().unwrap() * 3 < full["bytes"].as_u64().unwrap(), "{changes} {full}");
    // Without the changelog, a scan calls the list unchanged.
    for number in 0..20 {
        redis.expect(&format!("SET plain {number}"), "+OK");
    }
    let config = cluster.configuration(&configuration());
    let config = config.replace("[storage]\n", "[storage]\nchange_bytes_max = \"1B\"\n");
    let node = cluster.node(1);
    node.kill();
    node.configure(&config);
    node.start();
    node.ready().await;
    let shard = client.admin().keyspaces(&["jobs"]).await.unwrap()[0].shards[0].id;
    wait_until("the changelog to be trimmed", || async {
        let status = cluster.nodes[0].status().await;
        status.replicas.iter().find(|it| it.shard == shard && it.change_oldest_seq > 10).map(drop)
    })
    .await;
    let scan = kvctl_json(&cluster, &create).await;
    assert!(scan["rows"] == 2 && scan["collections"] == false, "{scan}");

    let command = ["backup", "restore", &place, "-k", "jobs", "--as", "first"];
    let killed = Background::start(&cluster, &[&command[..], &["--rate", "20KiB"]].concat(), &[]);
    checkpoint(&client, |saved| saved["keyspaces"]["first"]["shards"][0]["pages"].as_u64() > Some(0)).await;
    drop(killed);
    let run = kvctl(&cluster, &command).await.ok();
    assert!(run.err.contains("continuing the interrupted restore") && run.out.contains(": 2 rows"), "{run:?}");
    let elements: Vec<String> = (0..=10_000).map(element).collect();
    assert!(strings(&open(&cluster, 1).call("LRANGE list0 0 -1")) == elements);
}

#[tokio::test]
async fn bounded_keyspace_keeps_its_bound_its_locks_and_its_evictions() {
    let (cluster, client, mut redis) = start_with_jobs(1).await;
    let place = destination(&cluster);
    let admin = client.admin();
    let bound = BoundOptions::default().max_bytes(1 << 20).default_ttl(Duration::from_secs(7_200));
    admin.configure_bound("jobs", bound).await.unwrap();
    // The shard has the bound once it gives out the default time to live.
    wait_until("the bound", || {
        redis.expect("SET probe 1", "+OK");
        std::future::ready((redis.call("TTL probe") != ":-1").then_some(()))
    })
    .await;
    redis.expect("SET lock held NX EX 1000", "+OK");
    for command in &additions(0, 0..600)[..2] {
        redis.expect(command, ":600");
    }
    redis.expect("EXPIRE set0 2000", ":1");
    kvctl(&cluster, &["backup", "create", &place]).await.ok();
    let flood = |redis: &mut Redis, prefix: &str| {
        for number in 0..30 {
            redis.expect(&format!("SET {prefix}{number} {}", "x".repeat(50_000)), "+OK");
        }
    };
    redis.write_until_evicted("set0");
    flood(&mut redis, "before");
    kvctl(&cluster, &["backup", "create", &place, "--incremental"]).await.ok();

    let mut copy = restore(&cluster, 1, &[]).await;
    assert_eq!(admin.bound_settings("first").await.unwrap().to_options(), bound);
    assert_eq!(copy.call("KEYS *"), redis.call("KEYS *"));
    let used_bytes = admin.describe_bound("jobs").await.unwrap().used_bytes;
    wait_until("the same count", || async {
        (admin.describe_bound("first").await.ok()?.used_bytes == used_bytes).then_some(())
    })
    .await;
    flood(&mut copy, "after");
    copy.expect("EXISTS before29", ":0");
    copy.expect("GET lock", "$4 held");
    copy.expect("LLEN list0", ":600");
    copy.expect("TTL list0", ":-1");
}

#[tokio::test]
async fn malformed_collections_are_refused_by_a_restore() {
    let (cluster, client, mut redis) = start_with_jobs(1).await;
    redis.expect("HSET small field value", ":1");
    let hash = read_page(&cluster, "jobs", bytes::Bytes::new()).await.1.remove(0);
    let settings = proto::BackupSettings { spec: Some(calls::hash(1).unwrap()), options: None };
    let request = proto::BeginRestoreRequest { name: "first".into(), settings: Some(settings) };
    let shard = client.backups().begin_restore(request).await.unwrap().shards[0].id;
    let address = cluster.nodes[0].address();
    let load = async |record: BackupRecord| {
        client.backups().load_records(&address, proto::LoadRecordsRequest { shard, records: vec![record] }).await
    };
    wait_until("the shard", || async { load(hash.clone()).await.ok() }).await;
    for (record, problem) in [
        (BackupRecord { collection: "junk".into(), ..hash.clone() }, "not a valid collection"),
        (BackupRecord { values: vec!["junk".into()], ..hash.clone() }, "not a valid collection"),
        (BackupRecord { kind: Kind::Page.into(), values: Vec::new(), ..hash.clone() }, "without exactly one value"),
        (BackupRecord { kind: Kind::Page.into(), key: "".into(), ..hash.clone() }, "key is empty"),
        (BackupRecord { kind: Kind::RemovedPages.into(), ..hash.clone() }, "not present"),
    ] {
        let failure = load(record).await.unwrap_err();
        assert!(failure.message.contains(problem), "{failure}");
    }
}

#[tokio::test]
#[ignore = "takes minutes: ./dev cache"]
async fn list_of_a_million_elements_is_restored() {
    let (cluster, _client, mut redis) = start_with_jobs(1).await;
    let chunks = || (0..1_000_000).step_by(10_000).map(|start| start..start + 10_000);
    for numbers in chunks() {
        redis.expect(&additions(0, numbers.clone())[0], &format!(":{}", numbers.end));
    }
    kvctl(&cluster, &["backup", "create", &destination(&cluster)]).await.ok();
    let mut copy = restore(&cluster, 1, &[]).await;
    for numbers in chunks() {
        let reply = copy.call(&format!("LRANGE list0 {} {}", numbers.start, numbers.end - 1));
        assert!(strings(&reply) == numbers.map(element).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn collections_are_restored_into_other_shards_but_not_as_ap() {
    let (cluster, _client, mut redis) = start_with_jobs(2).await;
    let place = destination(&cluster);
    populate(&mut redis);
    kvctl(&cluster, &["backup", "create", &place]).await.ok();
    let as_ap = kvctl(&cluster, &["backup", "restore", &place, "-k", "jobs", "--as", "first", "--mode", "ap"]).await;
    assert_fails(as_ap, 2, &["has collections"]);
    assert_eq!(checked_steps(&mut restore(&cluster, 1, &["--split-at", "m"]).await), 0);
}
