//! Watches across splits: live and resumed, plain and of whole transactions, and what is built on them.

use super::{STEADY, client_of, run, shards_of, split_at};
use crate::{
    cluster::{Cluster, WAIT_TIMEOUT, wait_until},
    transaction_watch::next_event,
    watch::{drain, next_change},
};
use bytes::Bytes;
use futures::{StreamExt as _, future::join_all, stream};
use kvorum_api::proto::{self, follow_request::Kind, shard_watch_client::ShardWatchClient, watch_client::WatchClient};
use kvorum_client::{
    Client, Cp, Keyspace, Routing, Version,
    cache::{CacheOptions, Source, Strategy},
    watch::{Change, ChangeKind, Cursor, Event, Start, TransactionStream, WatchError},
};
use std::{cell::Cell, collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// The versions of each key, in order.
type History = BTreeMap<Bytes, Vec<Version>>;

const LETTERS: [&str; 6] = ["a", "g", "k", "n", "r", "w"];
const BALANCE: i64 = 100;

async fn create(cluster: &Cluster, name: &str, flags: &str) -> Keyspace<Cp> {
    run(cluster, format!("keyspace create {name} --split manual {flags}").trim_end()).await.ok();
    client_of(cluster).keyspace(name)
}

fn history_of(changes: Vec<Change>) -> History {
    let mut history = History::new();
    for change in changes {
        history.entry(change.key).or_default().push(change.version);
    }
    history
}

/// Writes each key once.
async fn write_round(keyspace: &Keyspace<Cp>, written: &mut History) {
    for key in LETTERS {
        let version = keyspace.put(key, "v").await.unwrap().version().unwrap();
        written.entry(key.into()).or_default().push(version);
    }
}

async fn resumed(keyspace: &Keyspace<Cp>, start: impl Into<Start>) -> History {
    history_of(drain(&mut keyspace.watch_prefix("").from(start).await.unwrap()).await)
}

#[tokio::test]
async fn every_kind_of_watch_shows_every_change_once_across_splits() {
    let mut cluster = Cluster::start_with(3, |_| STEADY.to_owned()).await;
    let (start, written) = Box::pin(live_watches_cross_splits_under_load(&cluster)).await;
    Box::pin(saved_cursor_resumes_in_every_interface(&cluster, &start, &written)).await;
    Box::pin(initial_rows_continue_in_the_children(&cluster)).await;
    Box::pin(transactions_stay_whole_and_in_order(&cluster)).await;
    Box::pin(near_cache_and_lock_waiter_follow_the_children(&cluster)).await;
    Box::pin(relayed_watch_crosses_and_a_moved_parent_reports_its_gap(&cluster)).await;
    // A sealed replica serves its changelog after a restart too.
    for id in 1..=3 {
        cluster.node(id).kill();
        cluster.node(id).start();
    }
    for id in 1..=3 {
        cluster.node(id).ready().await;
    }
    assert_eq!(resumed(&client_of(&cluster).keyspace("k"), start).await, written);
}

async fn live_watches_cross_splits_under_load(cluster: &Cluster) -> (Cursor, History) {
    let keyspace = create(cluster, "k", "--changes new").await;
    let mut unread = keyspace.watch_prefix("").await.unwrap();
    let mut live = keyspace.watch_prefix("").await.unwrap();
    let mut one_key = keyspace.watch("n").await.unwrap();
    let with_old_map = client_of(cluster).keyspace("k");
    with_old_map.get("a").await.unwrap();
    let start = live.cursor();
    let is_split = Cell::new(false);
    let mut written = History::new();
    let mut seen = Vec::new();
    let split = async {
        for key in ["m", "f", "t"] {
            split_at(cluster, "k", key).await;
        }
        is_split.set(true);
    };
    let write = async {
        while !is_split.get() {
            write_round(&keyspace, &mut written).await;
        }
        write_round(&keyspace, &mut written).await;
    };
    let read = async {
        loop {
            seen.push(next_change(&mut live).await);
        }
    };
    tokio::select! {
        _ = futures::future::join(split, write) => {}
        () = read => {}
    }
    seen.extend(drain(&mut live).await);
    let middle = seen.len() / 2;
    assert_eq!(resumed(&keyspace, seen[middle].cursor.clone()).await, history_of(seen[middle + 1..].to_vec()));
    assert_eq!(history_of(seen), written);
    assert_eq!(history_of(drain(&mut unread).await), written, "a mark is confirmed only by the children");
    assert_eq!(history_of(drain(&mut one_key).await)[&b"n"[..]], written[&b"n"[..]]);
    let mut late = with_old_map.watch_prefix("").await.unwrap();
    assert!(drain(&mut late).await.is_empty(), "a watch from now replays nothing of a retired shard");
    (start, written)
}

async fn saved_cursor_resumes_in_every_interface(cluster: &Cluster, start: &Cursor, written: &History) {
    let keyspace = client_of(cluster).keyspace("k");
    let count: usize = written.values().map(Vec::len).sum();
    assert_eq!(resumed(&keyspace, start.clone()).await, *written);
    let mut from_begin = keyspace.watch_prefix("").from(Start::Begin).await.unwrap();
    assert!(!from_begin.is_history_trimmed());
    assert_eq!(history_of(drain(&mut from_begin).await), *written);

    let printed = run(cluster, &format!("-k k watch --prefix= --from {start} --count {count}")).await.ok();
    assert_eq!(printed.out.lines().count(), count);

    let request =
        proto::WatchRequest { keyspace: "k".into(), prefix: true, from: start.to_string(), ..Default::default() };
    let mut replies = WatchClient::new(cluster.nodes[0].channel()).watch(request).await.unwrap().into_inner();
    let mut events = 0;
    while events < count {
        events += timeout(WAIT_TIMEOUT, replies.message()).await.unwrap().unwrap().unwrap().events.len();
    }
    assert_eq!(events, count);

    // A client that does not know splits is refused at once, so it fetches the map, where it finds a later incarnation.
    let placement = client_of(cluster).admin().placement("k").await.unwrap();
    let parent = placement.inactive_shards.iter().map(|shard| shard.id).min().unwrap();
    let subscribe = proto::ShardSubscribe { keyspace: "k".into(), shard: parent, prefix: true, ..Default::default() };
    let requests = stream::iter([proto::FollowRequest { id: 1, kind: Some(Kind::Subscribe(subscribe)) }]);
    let mut node = ShardWatchClient::new(cluster.nodes[0].channel());
    let first = node.follow(requests.chain(stream::pending())).await.unwrap().into_inner().message().await;
    assert_eq!(first.unwrap().unwrap().failure.unwrap().reason, "STALE_EPOCH");
    assert!(shards_of(cluster, "k").await.iter().all(|shard| shard.incarnation > 0));
}

async fn initial_rows_continue_in_the_children(cluster: &Cluster) {
    let keyspace = create(cluster, "rows", "").await;
    write_round(&keyspace, &mut History::new()).await;
    let mut watch = keyspace.watch_prefix("").initial().await.unwrap();
    next_change(&mut watch).await;
    let second = next_change(&mut watch).await;
    assert_eq!(second.key, "g");
    keyspace.put("a", "sent before").await.unwrap();
    keyspace.put("r", "not sent before").await.unwrap();
    split_at(cluster, "rows", "m").await;
    split_at(cluster, "rows", "c").await;
    keyspace.delete("g").await.unwrap();

    let mut watch = keyspace.watch_prefix("").from(second.cursor).await.unwrap();
    let mut changes = Vec::new();
    loop {
        match timeout(WAIT_TIMEOUT, watch.next()).await.unwrap().unwrap().unwrap() {
            Event::Change(change) => changes.push(change),
            Event::SnapshotDone => break,
            _ => {}
        }
    }
    assert_eq!(changes.iter().filter(|change| change.is_initial).count(), 4);
    changes.extend(drain(&mut watch).await);
    changes.sort_by(|left, right| left.key.cmp(&right.key));
    let describe = |change: &Change| {
        let value = change.entry.entry().map(|entry| entry.value.clone()).unwrap_or_default();
        format!("{} {} {}", change.kind, change.key.escape_ascii(), value.escape_ascii())
    };
    let expected =
        ["modify a sent before", "remove g ", "insert k v", "insert n v", "insert r not sent before", "insert w v"];
    assert_eq!(changes.iter().map(describe).collect::<Vec<_>>(), expected);
}

/// Applies transactions until `last` has come, and returns their ids. The total must be whole after each.
async fn replay_transfers(mut watch: TransactionStream, last: &str) -> Vec<String> {
    let mut balances: BTreeMap<Bytes, i64> = LETTERS.into_iter().map(|key| (key.into(), BALANCE)).collect();
    let mut ids: Vec<String> = Vec::new();
    let mut version = Version::default();
    while ids.last().is_none_or(|id| id != last) {
        let Event::Transaction(transaction) = next_event(&mut watch).await else { continue };
        assert!(transaction.version >= version);
        version = transaction.version;
        for change in transaction.changes {
            let value = str::from_utf8(&change.entry.entry().unwrap().value).unwrap().parse().unwrap();
            balances.insert(change.key, value);
        }
        assert_eq!(balances.values().sum::<i64>(), BALANCE * LETTERS.len() as i64);
        if !transaction.id.is_empty() {
            ids.push(transaction.id);
        }
    }
    ids.sort();
    ids
}

async fn transfer(client: &Client, turn: usize) -> Option<String> {
    let from = LETTERS[turn % LETTERS.len()];
    let to = LETTERS[(turn + 1 + turn % 4) % LETTERS.len()];
    let committed = client.transaction().increment("bank", from, -3).increment("bank", to, 3).await;
    committed.ok().map(|committed| committed.id)
}

async fn transactions_stay_whole_and_in_order(cluster: &Cluster) {
    let keyspace = create(cluster, "bank", "--changes new --split-at j").await;
    let client = client_of(cluster);
    for key in LETTERS {
        keyspace.put(key, BALANCE.to_string()).await.unwrap();
    }
    let watch = || keyspace.watch_prefix("");
    let live = watch().transactions().await.unwrap();
    let start = live.cursor();
    let is_split = Cell::new(false);
    let split = async {
        for key in ["p", "c", "t"] {
            split_at(cluster, "bank", key).await;
        }
        is_split.set(true);
    };
    let transfers = async |mut turn: usize| {
        let mut ids = Vec::new();
        while !is_split.get() {
            turn += 1;
            ids.extend(transfer(&client, turn).await);
        }
        ids
    };
    let ((), ids) = tokio::join!(split, join_all([0, 3].map(&transfers)));
    let last = transfer(&client, 0).await.unwrap();
    let mut acknowledged = ids.concat();
    acknowledged.push(last.clone());
    acknowledged.sort();
    assert_eq!(replay_transfers(live, &last).await, acknowledged);
    for start in [Start::Cursor(start), Start::Begin] {
        assert_eq!(replay_transfers(watch().from(start).transactions().await.unwrap(), &last).await, acknowledged);
    }
}

async fn near_cache_and_lock_waiter_follow_the_children(cluster: &Cluster) {
    const BOUND: Duration = Duration::from_millis(200);
    let keyspace = create(cluster, "cached", "--shard-by hash:1").await;
    let other = client_of(cluster).keyspace("cached");
    let cache = keyspace.near_cache(CacheOptions::new(Strategy::ReadThrough, BOUND)).await.unwrap();
    let lock = other.lock("lock").await.unwrap();
    let split = async {
        for (round, at) in ["a", "g"].into_iter().enumerate() {
            for key in LETTERS {
                cache.get(key).await.unwrap();
            }
            split_at(cluster, "cached", at).await;
            for key in LETTERS {
                other.put(key, round.to_string()).await.unwrap();
            }
            // The promise is about reads that begin this much later.
            sleep(BOUND).await;
            for key in LETTERS {
                assert_eq!(cache.get(key).await.unwrap().value, Some(round.to_string().into()));
            }
        }
        lock.release().await.unwrap();
    };
    let ((), waiter) = tokio::join!(split, keyspace.lock("lock").wait(WAIT_TIMEOUT).into_future());
    waiter.unwrap().release().await.unwrap();
    // Only the children's progress marks let an entry be served for longer than the bound.
    let loaded = Cell::new(Instant::now());
    wait_until("a lasting hit", || async {
        if cache.get("w").await.unwrap().source != Source::Cache {
            loaded.set(Instant::now());
        }
        (loaded.get().elapsed() > 2 * BOUND).then_some(())
    })
    .await;
    assert_eq!(cache.stats().resets, 0, "the cache's watch never ended");
}

async fn relayed_watch_crosses_and_a_moved_parent_reports_its_gap(cluster: &Cluster) {
    let keyspace = create(cluster, "single", "--replicas 1 --changes new").await;
    let parent = shards_of(cluster, "single").await.remove(0);
    let holder = parent.replicas[0].node;
    let other = holder % 3 + 1;
    let options = kvorum_client::Options { timeout: WAIT_TIMEOUT, ..Default::default() };
    let behind_proxy = Client::new([cluster.nodes[other as usize - 1].address()], options).unwrap();
    let behind_proxy = behind_proxy.with_routing(Routing::Endpoints).keyspace("single");
    let mut relayed = behind_proxy.watch_prefix("").await.unwrap();
    let start = relayed.cursor();
    let mut written = History::new();
    write_round(&keyspace, &mut written).await;
    split_at(cluster, "single", "m").await;
    write_round(&keyspace, &mut written).await;
    assert_eq!(history_of(drain(&mut relayed).await), written);
    assert_eq!(resumed(&behind_proxy, start.clone()).await, written);

    // The new replica gets a snapshot, which has no changelog.
    let line = format!("shard move single/{} --from {holder} --to {other}", parent.id);
    wait_until("the retired shard to move", || async { (run(cluster, &line).await.code == 0).then_some(()) }).await;
    let oldest = oldest_after_gap(&keyspace, &start).await;
    let children: History = written.into_iter().map(|(key, versions)| (key, versions[1..].to_vec())).collect();
    assert_eq!(resumed(&keyspace, oldest).await, children);
    assert!(keyspace.watch_prefix("").from(Start::Begin).await.unwrap().is_history_trimmed());
}

/// Waits until a watch from `start` reports a gap, and returns the cursor that it offers.
async fn oldest_after_gap(keyspace: &Keyspace<Cp>, start: &Cursor) -> Cursor {
    wait_until("a gap", || async {
        match keyspace.watch_prefix("").from(start.clone()).await {
            Err(WatchError::Truncated { oldest, .. }) => Some(oldest),
            opened => opened.map(|_| None).unwrap(),
        }
    })
    .await
}

#[tokio::test]
#[ignore = "a retired shard stays for ten minutes; run by ./dev splits"]
async fn cursor_of_a_shard_that_has_left_the_map_is_too_old() {
    let mut cluster = Cluster::start(1).await;
    cluster.node(1).stop().await;
    let configuration = cluster.configuration("").replace("[storage]\n", "[storage]\nchange_age_max = \"5m\"\n");
    cluster.node(1).configure(&configuration);
    cluster.node(1).start();
    cluster.node(1).ready().await;
    let keyspace = create(&cluster, "k", "").await;
    let start = keyspace.watch_prefix("").await.unwrap().cursor();
    let ordered_start = keyspace.watch_prefix("").transactions().await.unwrap().cursor();
    let with_old_map = client_of(&cluster).keyspace("k");
    with_old_map.get("a").await.unwrap();
    write_round(&keyspace, &mut History::new()).await;
    split_at(&cluster, "k", "m").await;
    let admin = client_of(&cluster).admin();
    let removal = async {
        while !admin.placement("k").await.unwrap().inactive_shards.is_empty() {
            sleep(Duration::from_secs(2)).await;
        }
    };
    timeout(Duration::from_secs(15 * 60), removal).await.expect("the retired shard stays");

    let mut from_now = with_old_map.watch_prefix("").await.unwrap();
    let mut written = History::new();
    write_round(&keyspace, &mut written).await;
    assert_eq!(history_of(drain(&mut from_now).await), written);
    assert_eq!(resumed(&keyspace, oldest_after_gap(&keyspace, &start).await).await, written);
    let mut from_begin = keyspace.watch_prefix("").from(Start::Begin).await.unwrap();
    assert!(from_begin.is_history_trimmed());
    assert_eq!(history_of(drain(&mut from_begin).await), written);
    let refused = keyspace.watch_prefix("").from(ordered_start).transactions().await;
    let Err(WatchError::Truncated { oldest, .. }) = refused else { panic!("{refused:?}") };
    let mut ordered = keyspace.watch_prefix("").from(oldest).transactions().await.unwrap();
    let first = crate::transaction_watch::next_transaction(&mut ordered).await;
    assert_eq!(first.changes[0].kind, ChangeKind::Modify);
}
