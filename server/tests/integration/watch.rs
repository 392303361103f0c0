//! Watches on real nodes: the library, `kvctl watch` and the gRPC service, across failures and with bad input.

use crate::cluster::{
    Cluster, FAST_ELECTIONS, WAIT_TIMEOUT, http,
    program::{Run, kvctl, kvctl_json},
    wait_until,
};
use bytes::Bytes;
use futures::{StreamExt as _, future::join_all};
use kvorum_api::proto::{self, watch_client::WatchClient};
use kvorum_client::{
    Client, Cp, Keyspace, Options, WriteAck,
    watch::{Change, ChangeKind, Cursor, Event, Start, WatchError, WatchStream},
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, timeout};

async fn connect(cluster: &Cluster) -> Client {
    Client::connect(cluster.endpoints(), Options { timeout: WAIT_TIMEOUT, ..Options::default() }).await.unwrap()
}

/// A cluster with the keyspace `k`, created with these flags.
async fn start(nodes: u64, configuration: &str, flags: &[&str]) -> (Cluster, Keyspace<Cp>) {
    let cluster = Cluster::start_with(nodes, |_| format!("{configuration}{FAST_ELECTIONS}")).await;
    kvctl(&cluster, &[&["keyspace", "create", "k"], flags].concat()).await.ok();
    let keyspace = connect(&cluster).await.keyspace("k");
    (cluster, keyspace)
}

async fn run(cluster: &Cluster, arguments: &[&str]) -> Run {
    kvctl(cluster, &[&["-k", "k"], arguments].concat()).await
}

async fn events(cluster: &Cluster, arguments: &[&str]) -> (Vec<Value>, String) {
    let run = run(cluster, &[&["watch", "-o", "json"], arguments].concat()).await.ok();
    (run.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect(), run.err)
}

async fn next_event(watch: &mut WatchStream) -> Result<Event, WatchError> {
    timeout(WAIT_TIMEOUT, watch.next()).await.expect("no event in time").expect("the stream ended")
}

pub async fn next_change(watch: &mut WatchStream) -> Change {
    loop {
        if let Event::Change(change) = next_event(watch).await.unwrap() {
            return change;
        }
    }
}

fn value(change: &Change) -> Option<Bytes> {
    change.entry.entry().map(|entry| entry.value.clone())
}

/// Every change that was acknowledged before the call.
pub async fn drain(watch: &mut WatchStream) -> Vec<Change> {
    let request = Instant::now();
    let mut changes = Vec::new();
    while request.elapsed() < WAIT_TIMEOUT {
        watch.marker().mark();
        while let Ok(event) = timeout(Duration::from_secs(1), next_event(watch)).await {
            match event.unwrap() {
                Event::Change(change) => changes.push(change),
                Event::Progress(at) if at + Duration::from_micros(1) >= request => return changes,
                _ => {}
            }
        }
    }
    panic!("no progress mark was confirmed");
}

fn metric(cluster: &Cluster, name: &str) -> f64 {
    let pages = cluster.nodes.iter().filter_map(|node| http(node.ports.admin, "/metrics"));
    let of = |page: String| page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
    pages.filter_map(|(_, page)| of(page)).sum()
}

#[tokio::test]
async fn live_events_carry_values_and_replayed_ones_without_fail_unless_that_is_allowed() {
    let (mut cluster, keyspace) = start(1, "", &[]).await;
    let mut watch = keyspace.watch("a").previous().await.unwrap();
    let start = watch.cursor().to_string();
    for (key, text) in [("a", "1"), ("ab", "another key"), ("a", "2")] {
        keyspace.put(key, text).await.unwrap();
    }
    keyspace.delete("a").await.unwrap();
    keyspace.put("a", "3").ttl(Duration::from_millis(1)).await.unwrap();
    let expected = [
        (ChangeKind::Insert, Some("1"), None),
        (ChangeKind::Modify, Some("2"), Some("1")),
        (ChangeKind::Remove, None, Some("2")),
        (ChangeKind::Insert, Some("3"), None),
        (ChangeKind::Expire, None, Some("3")),
    ];
    for (kind, new, old) in expected {
        let change = next_change(&mut watch).await;
        let previous = change.previous.entry().map(|entry| entry.value.clone());
        assert_eq!((change.kind, value(&change), previous), (kind, new.map(Bytes::from), old.map(Bytes::from)));
    }
    drop(watch);
    wait_until("the watch to be cancelled", || async {
        (metric(&cluster, "kv_server_watch_subscriptions") == 0.0).then_some(())
    })
    .await;

    let (recent, _) = events(&cluster, &["a", "--from", &start, "--count", "1"]).await;
    assert_eq!(recent[0]["value"], json!({ "utf8": "1" }), "recent changes are still in memory");
    cluster.node(1).kill();
    cluster.node(1).start();
    cluster.node(1).ready().await;

    let refused = run(&cluster, &["watch", "a", "--from", &start, "--count", "1"]).await;
    assert_eq!((refused.code, refused.out.as_str()), (3, ""), "{refused:?}");
    assert!(refused.err.contains("--changes new`") && refused.err.contains("--allow-missing-values"), "{refused:?}");
    let mut strict = keyspace.watch("a").from(start.parse::<Start>().unwrap()).await.unwrap();
    let before = strict.cursor();
    assert!(matches!(next_event(&mut strict).await, Err(WatchError::ValueNotKept { is_previous: false, .. })));
    assert_eq!(strict.cursor(), before);
    let request =
        proto::WatchRequest { keyspace: "k".into(), key: "a".into(), from: start.clone(), ..Default::default() };
    for allow_missing_values in [false, true] {
        let request = proto::WatchRequest { allow_missing_values, ..request.clone() };
        let mut replies = WatchClient::new(cluster.node(1).channel()).watch(request).await.unwrap().into_inner();
        replies.message().await.unwrap();
        match replies.message().await {
            Ok(reply) => assert!(allow_missing_values && !reply.unwrap().events[0].has_value),
            Err(status) => assert!(!allow_missing_values && status.message().contains("set allow_missing_values")),
        }
    }

    let allowed = ["a", "--from", &start, "--prev", "--allow-missing-values", "--count", "2"];
    let (replayed, _) = events(&cluster, &allowed).await;
    assert_eq!((&replayed[0]["value"], &replayed[0]["value_not_kept"]), (&Value::Null, &json!(true)));
    assert_eq!((&replayed[1]["kind"], &replayed[1]["previous_not_kept"]), (&json!("modify"), &json!(true)));
    let (rest, _) = events(&cluster, &["a", "--from", replayed[1]["cursor"].as_str().unwrap(), "--count", "1"]).await;
    assert_eq!(rest[0]["kind"], "remove");
    // A value that is still current is read from its row.
    assert_eq!(
        run(&cluster, &["watch", "ab", "--from", "begin", "--count", "1"]).await.ok().out,
        "insert\tab\tanother key\n"
    );

    kvctl(&cluster, &["keyspace", "create", "full", "--changes", "new_and_old"]).await.ok();
    for text in ["\x1b[2J", "two\nlines"] {
        kvctl(&cluster, &["-k", "full", "put", "a", text]).await.ok();
    }
    let shown = kvctl(&cluster, &["-k", "full", "watch", "a", "--from", "begin", "--prev", "--count", "2"]).await.ok();
    assert_eq!(shown.out, "insert\ta\t\\u{1b}[2J\nmodify\ta\ttwo\\nlines\t\\u{1b}[2J\n");

    run(&cluster, &["watch", "a", "--from", &start[1..]]).await.refused(&["--from", "damaged"]);
    run(&cluster, &["watch", "b", "--from", &start]).await.refused(&["another key or prefix"]);
    kvctl(&cluster, &["-k", "full", "watch", "a", "--from", &start]).await.refused(&["another keyspace"]);
    kvctl(&cluster, &["-k", "nowhere", "watch", "a"]).await.refused(&["nowhere"]);
    run(&cluster, &["watch", "a", "--from", "begin", "--initial"]).await.refused(&["choose one"]);
    run(&cluster, &["watch", "a", "--level", "local"]).await.refused(&["--level"]);
    run(&cluster, &["watch", ""]).await.refused(&["empty"]);

    let mut watch = keyspace.watch_prefix("").await.unwrap();
    kvctl(&cluster, &["keyspace", "drop", "k", "--yes"]).await.ok();
    assert!(next_event(&mut watch).await.unwrap_err().to_string().contains("keyspace"));
    assert!(watch.next().await.is_none());
    let cached = connect(&cluster).await.keyspace("full");
    let name = "full";
    drop(cached.watch("a").await.unwrap());
    kvctl(&cluster, &["keyspace", "drop", name, "--yes"]).await.ok();
    kvctl(&cluster, &["keyspace", "create", name]).await.ok();
    cached.watch("a").await.expect("a cached map of the dropped keyspace is replaced");
}

#[tokio::test]
async fn cp_watch_shows_every_change_once_across_kills_moves_and_its_own_restart() {
    let (mut cluster, keyspace) = start(3, "", &["--shard-by", "hash:4", "--leaders=spread"]).await;
    let mut watch = keyspace.watch_prefix("n").allow_missing_values().await.unwrap();
    let mut seen = BTreeMap::<Bytes, Vec<_>>::new();
    let mut written = BTreeMap::<Bytes, Vec<_>>::new();
    for round in 0..5 {
        let disturb = async {
            match round {
                0..3 => {
                    cluster.node(round + 1).kill();
                    tokio::time::sleep(Duration::from_millis(900)).await;
                    cluster.node(round + 1).start();
                    cluster.node(round + 1).ready().await;
                }
                3 => drop(cluster.join().await),
                _ => drop(kvctl(&cluster, &["node", "drain", "1", "--wait", "--timeout", "60s"]).await.ok()),
            }
        };
        let write = async {
            for number in 0..100 {
                let key = Bytes::from(format!("n{}", number % 17));
                let version = keyspace.put(key.clone(), "v").await.unwrap().version().unwrap();
                written.entry(key).or_default().push(version);
                keyspace.put("other", "v").await.unwrap();
            }
        };
        let read = async {
            for number in 0..100 {
                let change = next_change(&mut watch).await;
                seen.entry(change.key).or_default().push(change.version);
                if number == 40 {
                    let cursor: Cursor = change.cursor.to_string().parse().unwrap();
                    watch = keyspace.watch_prefix("n").allow_missing_values().from(cursor).await.unwrap();
                }
            }
        };
        tokio::join!(disturb, write, read);
    }
    assert!(drain(&mut watch).await.is_empty());
    assert_eq!(seen, written);
}

/// Stops and resumes in the middle of the snapshot, on other replicas, while rows before and after the cursor change.
async fn initial_rows_and_changes_add_up_to_the_keyspace(flags: &[&str], is_cp: bool) {
    let (mut cluster, keyspace) = start(3, "", flags).await;
    let key = |number: usize| Bytes::from(format!("r{number:04}"));
    let mut expected = BTreeMap::new();
    let mut put = async |numbers: Vec<usize>, text: String| {
        let write = |number: &usize| match is_cp {
            true => keyspace.put(key(*number), text.clone()).into_future(),
            false => keyspace.leaderless().put(key(*number), text.clone()).ack(WriteAck::Quorum).into_future(),
        };
        // An AP coordinator misses its quorum until it has noticed that the previously killed node is back.
        let deadline = Instant::now() + Duration::from_secs(30);
        while let Some(error) =
            futures::future::join_all(numbers.iter().map(write)).await.into_iter().find_map(Result::err)
        {
            assert!(!is_cp && Instant::now() < deadline, "{error}");
        }
        expected.extend(numbers.into_iter().map(|number| (key(number), Bytes::from(text.clone()))));
    };
    for first in (0..3_000).step_by(500) {
        put((first..first + 500).collect(), "0".to_owned()).await;
    }
    let mut rows = BTreeMap::new();
    let mut start = Start::Now;
    let mut apply = |change: Change| {
        let before = rows.insert(change.key.clone(), (change.version, value(&change).unwrap_or_default()));
        assert!(
            before
                .as_ref()
                .is_none_or(|(version, _)| *version < change.version || !is_cp && *version == change.version)
        );
        assert!(!is_cp || !change.is_initial || before.is_none(), "a row was sent twice");
    };
    for round in 1..=3 {
        let mut watch = keyspace.watch_prefix("r").initial().from(start).await.unwrap();
        for _ in 0..700 {
            apply(next_change(&mut watch).await);
        }
        start = watch.cursor().to_string().parse().unwrap();
        drop(watch);
        cluster.node(round).kill();
        put((round as usize..3_000).step_by(30).collect(), round.to_string()).await;
        cluster.node(round).start();
        cluster.node(round).ready().await;
    }
    drain(&mut keyspace.watch_prefix("r").from(start).await.unwrap()).await.into_iter().for_each(&mut apply);
    assert!(rows.into_iter().map(|(key, (_, value))| (key, value)).eq(expected));
}

#[tokio::test]
async fn cp_snapshot_resumes_without_a_gap() {
    initial_rows_and_changes_add_up_to_the_keyspace(&["--split-at", "r1500"], true).await;
}

#[tokio::test]
async fn ap_snapshot_resumes_without_a_gap() {
    initial_rows_and_changes_add_up_to_the_keyspace(&["--mode", "ap", "--shard-by", "hash:2", "--changes"], false)
        .await;
}

#[tokio::test]
async fn ap_watch_needs_a_changelog_and_never_goes_back() {
    let (mut cluster, keyspace) = start(3, "", &["--mode", "ap"]).await;
    run(&cluster, &["watch", "a"]).await.refused(&["kvctl keyspace alter k --changes"]);
    kvctl(&cluster, &["keyspace", "alter", "k", "--changes"]).await.ok();
    let mut watch = keyspace.watch("a").await.unwrap();
    let keyspace = keyspace.leaderless();
    let mut newest = 0;
    for node in 1..=3 {
        cluster.node(node).kill();
        let last = 20 * node;
        for number in last - 19..=last {
            wait_until("a put", || async { keyspace.put("a", number.to_string()).await.ok() }).await;
        }
        while newest < last {
            let number =
                String::from_utf8(value(&next_change(&mut watch).await).unwrap().into()).unwrap().parse().unwrap();
            assert!(number >= newest, "{number} after {newest}");
            newest = number;
        }
        cluster.node(node).start();
        cluster.node(node).ready().await;
    }
    keyspace.delete("a").await.unwrap();
    assert_eq!(drain(&mut watch).await.last().unwrap().kind, ChangeKind::Remove);

    kvctl(&cluster, &["keyspace", "create", "likes", "--mode", "ap", "--merge", "counter", "--changes"]).await.ok();
    kvctl(&cluster, &["-k", "likes", "incr", "post", "5"]).await.ok();
    let counted = kvctl(&cluster, &["-k", "likes", "watch", "post", "--from", "begin", "--count", "1"]).await.ok();
    assert_eq!(counted.out, "insert\tpost\t5\n");

    kvctl(&cluster, &["keyspace", "alter", "k", "--changes", "off"]).await.ok();
    assert!(next_event(&mut watch).await.unwrap_err().to_string().contains("keeps no changelog"));
    kvctl(&cluster, &["keyspace", "alter", "default", "--changes", "off"]).await.refused(&["always keeps"]);
}

#[tokio::test]
async fn ap_watch_on_a_lone_replica_says_so_and_goes_on() {
    let (mut cluster, _) = start(3, "", &["--mode", "ap", "--changes", "--shard-by", "hash:1"]).await;
    let options = Options { timeout: Duration::from_secs(2), ..Options::default() };
    let keyspace = Client::connect(cluster.endpoints(), options).await.unwrap().keyspace("k");
    let mut watch = wait_until("the watch", || async { keyspace.watch("a").await.ok() }).await;
    cluster.node(1).kill();
    cluster.node(2).kill();
    loop {
        if let Event::Stalled(_, failure) = next_event(&mut watch).await.unwrap()
            && failure.message.contains("reaches only 1 of its 3 replicas")
        {
            break;
        }
    }
    let keyspace = keyspace.leaderless();
    wait_until("a put", || async { keyspace.put("a", "1").ack(kvorum_client::WriteAck::One).await.ok() }).await;
    assert_eq!(next_change(&mut watch).await.key, "a");
}

#[tokio::test]
async fn count_zero_prints_a_cursor_that_resumes_from_a_file() {
    let (cluster, keyspace) = start(1, "", &[]).await;
    let file = cluster.root().join("cursor");
    let from = format!("@{}", file.display());
    run(&cluster, &["watch", "a", "--from", &from]).await.code_is(1);
    std::fs::write(&file, run(&cluster, &["watch", "a", "--count", "0", "-q"]).await.ok().out).unwrap();
    keyspace.put("a", "1").await.unwrap();
    assert_eq!(run(&cluster, &["watch", "a", "--from", &from, "--count", "1"]).await.ok().out, "insert\ta\t1\n");
}

#[tokio::test]
async fn trimmed_cursor_is_refused_with_the_oldest_position() {
    let mut cluster = Cluster::start(1).await;
    cluster.node(1).stop().await;
    let configuration = cluster.configuration("").replace("[storage]\n", "[storage]\nchange_bytes_max = \"2KiB\"\n");
    cluster.node(1).configure(&configuration);
    cluster.node(1).start();
    cluster.node(1).ready().await;
    for mode in ["cp", "ap"] {
        let name = mode;
        kvctl(&cluster, &["keyspace", "create", name, "--mode", mode, "--changes"]).await.ok();
        let keyspace = connect(&cluster).await.keyspace(name);
        let cursor = keyspace.watch_prefix("").await.unwrap().cursor();
        for number in 0..100 {
            match mode {
                "cp" => keyspace.put(format!("k{number}"), "v").await.unwrap(),
                _ => keyspace.leaderless().put(format!("k{number}"), "v").await.unwrap(),
            };
        }
        let oldest = wait_until("the changelog to be trimmed", || async {
            match keyspace.watch_prefix("").from(cursor.clone()).await {
                Err(WatchError::Truncated { oldest, .. }) => Some(oldest),
                other => other.map(|_| None).unwrap(),
            }
        })
        .await;
        let left = drain(&mut keyspace.watch_prefix("").from(oldest).await.unwrap()).await;
        assert!((1..100).contains(&left.len()) && left.last().unwrap().key == "k99", "{}", left.len());
        let refused = kvctl(&cluster, &["-k", name, "watch", "--prefix", "", "--from", &cursor.to_string()]).await;
        assert!(refused.code == 3 && refused.err.contains("storage.change_bytes_max"), "{refused:?}");
        let begun =
            kvctl(&cluster, &["-k", name, "watch", "--prefix", "", "--from", "begin", "--count", "1"]).await.ok();
        assert!(begun.err.contains("no longer kept"), "{begun:?}");
    }
}

#[tokio::test]
async fn watcher_that_does_not_read_blocks_neither_writers_nor_other_watchers() {
    let (cluster, keyspace) = start(1, "[limits]\nwatches_max = 2\nwatch_buffer = \"1MiB\"\n", &[]).await;
    let mut stalled = keyspace.watch_prefix("").await.unwrap();
    let mut live = keyspace.watch_prefix("").await.unwrap();
    let third = run(&cluster, &["watch", "a", "--timeout", "2s"]).await;
    assert!(third.code == 9 && third.err.contains("watches_max"), "{third:?}");
    let large = Bytes::from(vec![b'v'; 64 << 10]);
    for number in 0..200 {
        keyspace.put(format!("k{number}"), large.clone()).await.unwrap();
        assert_eq!(value(&next_change(&mut live).await), Some(large.clone()));
    }
    for number in 0..200 {
        let change = next_change(&mut stalled).await;
        assert_eq!((value(&change), change.key), (Some(large.clone()), format!("k{number}").into()));
    }
}

#[tokio::test]
async fn watchers_that_stall_in_their_initial_rows_block_no_new_watch_and_miss_nothing() {
    let (_cluster, keyspace) = start(1, "[limits]\nscans_max = 1\n", &[]).await;
    let key = |number: usize| Bytes::from(format!("r{number:03}"));
    let large = Bytes::from(vec![b'v'; 128 << 10]);
    for number in 0..100 {
        keyspace.put(key(number), large.clone()).await.unwrap();
    }
    keyspace.put("flag", "on").await.unwrap();
    let mut stalled = keyspace.watch_prefix("r").initial().await.unwrap();
    assert_eq!(next_change(&mut stalled).await.key, key(0));

    let mut new = keyspace.watch("flag").initial().await.unwrap();
    // A stalled subscription is ended after 30 s, which would free its slot too.
    let row = timeout(Duration::from_secs(20), next_change(&mut new)).await.expect("the slot is still held");
    assert_eq!(value(&row), Some("on".into()));

    keyspace.put(key(0), "sent before").await.unwrap();
    keyspace.put(key(99), "not sent yet").await.unwrap();
    let changes = drain(&mut stalled).await;
    assert_eq!(changes.len(), 100, "99 rows and one change");
    let rows: BTreeMap<_, _> = changes.iter().map(|change| (change.key.clone(), value(change).unwrap())).collect();
    assert!(rows.keys().cloned().eq((0..100).map(key)));
    assert_eq!([&rows[&key(0)], &rows[&key(99)]], ["sent before", "not sent yet"]);
}

#[tokio::test]
async fn watchers_of_one_prefix_each_get_every_change_once_in_their_own_format() {
    const PUTS: usize = 60;
    let (_cluster, keyspace) = start(1, "", &[]).await;
    let mut watches = Vec::new();
    // More than the queue of their one stream holds.
    for number in 0..90 {
        let watch = keyspace.watch_prefix("a/");
        let watch = match number % 3 {
            0 => watch,
            1 => watch.previous(),
            _ => watch.keys_only(),
        };
        watches.push(watch.await.unwrap());
    }
    let text = |put: usize| Bytes::from(put.to_string());
    let write = async {
        for put in 0..PUTS {
            keyspace.put("a/key", text(put)).await.unwrap();
            keyspace.put("b/key", "unwatched").await.unwrap();
        }
    };
    let readers = watches.iter_mut().enumerate().map(|(number, watch)| async move {
        for put in 0..PUTS {
            let change = next_change(watch).await;
            let new = if number % 3 == 2 { None } else { Some(text(put)) };
            let old = if number % 3 == 1 && put > 0 { Some(text(put - 1)) } else { None };
            assert_eq!(value(&change), new, "watcher {number}");
            assert_eq!(change.previous.entry().map(|entry| entry.value.clone()), old, "watcher {number}");
            // For a mark, the subscription takes over from the dispatcher.
            if put % 20 == number % 20 {
                watch.marker().mark();
            }
        }
        assert!(drain(watch).await.is_empty(), "watcher {number} got a change twice");
    });
    tokio::join!(write, join_all(readers));
    let mut resumed = keyspace.watch_prefix("a/").from(watches[0].cursor()).await.unwrap();
    keyspace.put("a/key", "last").await.unwrap();
    assert_eq!(value(&next_change(&mut resumed).await), Some(Bytes::from("last")));
}

#[tokio::test]
async fn any_node_serves_a_plain_grpc_watch_of_all_shards() {
    let (mut cluster, keyspace) = start(3, "", &["--shard-by", "hash:6", "--replicas", "1"]).await;
    keyspace.put("before", "0").await.unwrap();
    let request = proto::WatchRequest { keyspace: "k".to_owned(), prefix: true, initial: true, ..Default::default() };
    let mut replies = WatchClient::new(cluster.node(1).channel()).watch(request.clone()).await.unwrap().into_inner();
    let mut keys = Vec::new();
    let mut cursor = String::new();
    while let Some(reply) = replies.message().await.unwrap() {
        keys.extend(reply.events.into_iter().map(|event| (event.initial, event.entry.unwrap().key)));
        cursor = reply.cursor;
        if reply.snapshot_done {
            break;
        }
    }
    assert_eq!(keys, [(true, Bytes::from("before"))]);
    for number in 0..20 {
        keyspace.put(format!("k{number}"), "v").await.unwrap();
    }
    let mut other = WatchClient::new(cluster.node(2).channel());
    let mut replies = other.watch(proto::WatchRequest { from: cursor, ..request.clone() }).await.unwrap().into_inner();
    let mut count = 0;
    while count < 20 {
        let events = replies.message().await.unwrap().unwrap().events;
        assert!(events.iter().all(|event| event.has_value && !event.initial));
        count += events.len();
    }
    let damaged = other.watch(proto::WatchRequest { from: "x".to_owned(), ..request.clone() }).await.unwrap_err();
    assert_eq!(damaged.code(), tonic::Code::InvalidArgument);
    let unknown = proto::WatchRequest { keyspace: "x".to_owned(), ..request };
    let confirmed = || async {
        let code = other.clone().watch(unknown.clone()).await.unwrap_err().code();
        (code != tonic::Code::Unavailable).then_some(code)
    };
    assert_eq!(wait_until("a confirmed map", confirmed).await, tonic::Code::NotFound);
    assert!(cluster.node(2).stop().await.success());
    assert_eq!(cluster.node(2).log_count("requests were cut off"), 0, "open watches do not hold up a stop");
}

#[tokio::test]
async fn row_cache_policy_is_set_per_keyspace_and_shown() {
    let (cluster, keyspace) = start(1, "", &["--row-cache", "off"]).await;
    let stats = async || kvctl_json(&cluster, &["-k", "k", "cache", "stats"]).await["nodes"][0]["keyspaces"][0].clone();
    let read_twice = async |policy: &str| {
        wait_until("the policy", || async { (stats().await["policy"] == policy).then_some(()) }).await;
        for _ in 0..2 {
            assert!(keyspace.get("absent").await.unwrap().entry.is_none());
        }
        let stats = stats().await;
        (
            stats["misses"].as_u64().unwrap(),
            stats["negative_hits"].as_u64().unwrap(),
            stats["entries"].as_u64().unwrap(),
        )
    };
    assert_eq!(read_twice("off").await, (2, 0, 0));
    let altered = kvctl_json(&cluster, &["keyspace", "alter", "k", "--row-cache", "write-around"]).await;
    assert_eq!(altered["options"]["row_cache"], "write-around");
    assert_eq!(read_twice("write-around").await, (3, 1, 1));
    assert_eq!(metric(&cluster, "kv_storage_row_cache_reads_total{keyspace=\"k\",result=\"negative_hit\"}"), 1.0);
    assert!(kvctl(&cluster, &["keyspace", "describe", "k"]).await.ok().out.contains("row cache write-around"));
    kvctl(&cluster, &["keyspace", "alter", "k", "--row-cache", "lru"]).await.refused(&["write-through"]);
    kvctl(&cluster, &["-k", "nowhere", "cache", "stats"]).await.refused(&["nowhere"]);
}
