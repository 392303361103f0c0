//! The client against a multi-shard fake cluster: routing, batching, sessions and scans.

use crate::fake;
use crate::fake::{Fake, Fault, ScriptedError, SeenRequest};
use bytes::Bytes;
use kvorum_api::{PlacementRange, Sharding};
use kvorum_client::{Client, ClientError, Cp, Effect, FailureKind, Keyspace, Options, ReadLevel, Session, Transport};
use std::{collections::BTreeSet, future::IntoFuture as _, time::Duration};
use tokio::{task::JoinSet, time::Instant};
use tonic::Code;

/// Long enough for any machine; tests that wait for a deadline choose their own.
const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// For calls that should time out, but only after one response, even on a busy machine.
const DEADLINE: Duration = Duration::from_secs(4);

fn long_timeouts() -> Options {
    Options { timeout: LONG_TIMEOUT, attempt_timeout: LONG_TIMEOUT, ..Options::default() }
}

async fn orders_of(fake: &Fake, options: Options) -> Keyspace<Cp> {
    Client::connect(fake.endpoints(), options).await.unwrap().keyspace("orders")
}

/// Three nodes, eight shards by hash; shard n is led by node (n - 1) % 3.
fn eight_shards() -> Fake {
    let fake = Fake::sharded(3, Sharding::Hash, PlacementRange::of_hashes(8));
    fake.world.lock().leaders = (1..=8).map(|shard| (shard, (shard as usize - 1) % 3)).collect();
    fake
}

/// Two shards by range, cut at "m".
fn two_ranges(nodes: usize) -> Fake {
    Fake::sharded(nodes, Sharding::Range, PlacementRange::cut(&[Bytes::from_static(b"m")]))
}

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("key-{number}")).collect()
}

fn shard_of(fake: &Fake, key: &str) -> u64 {
    fake.world.lock().shard_of(&Bytes::copy_from_slice(key.as_bytes())).id
}

fn stale(reason: &'static str, metadata: &[(&'static str, &'static str)]) -> Fault {
    Fault::Refuse(ScriptedError::new(Code::FailedPrecondition, reason, metadata))
}

#[tokio::test]
async fn every_key_goes_directly_to_its_shard_leader() {
    let fake = eight_shards();
    let orders = orders_of(&fake, long_timeouts()).await;
    let mut handshakes_max = 4;
    for key in keys(60) {
        let started = tokio::time::Instant::now();
        orders.put(&key, "v").await.unwrap();
        let reply = orders.get(&key).await.unwrap();
        // A call that stalls for 300 ms may poll each node every 100 ms.
        handshakes_max += 3 * (started.elapsed().as_millis().saturating_sub(300) / 100) as usize;
        assert_eq!(reply.entry.unwrap().key, key);
        assert_eq!(reply.receipt.shard.0, shard_of(&fake, &key));
    }
    let world = fake.world.lock();
    assert_eq!(world.seen.len(), 120, "no request was redirected");
    assert!(world.seen.iter().all(|seen| world.leader_of(seen.shard) == Some(seen.node)));
    assert_eq!(world.seen.iter().map(|seen| seen.shard).collect::<BTreeSet<_>>().len(), 8);
    assert!(world.handshakes <= handshakes_max, "the map is fetched once, not per request: {}", world.handshakes);
}

#[tokio::test]
async fn other_members_serve_a_new_keyspace_after_the_only_seed_has_died() {
    let mut fake = Fake::sharded(3, Sharding::Hash, PlacementRange::of_hashes(1));
    fake.world.lock().leaders = [(1, 1)].into();
    let client = Client::connect([fake.address(0)], long_timeouts()).await.unwrap();
    fake.world.lock().keyspaces.push(("later", "cp"));
    fake.stop(0);
    assert_eq!(client.keyspace("later").get("k").await.unwrap().entry, None);
}

#[tokio::test]
async fn leader_change_costs_one_redirect_in_one_shard() {
    let fake = eight_shards();
    let orders = orders_of(&fake, long_timeouts()).await;
    let keys = keys(40);
    for key in &keys {
        orders.put(key, "1").await.unwrap();
    }
    fake.world.lock().leaders.insert(4, 2);
    fake.world.lock().seen.clear();
    for key in &keys {
        orders.put(key, "2").await.unwrap();
    }
    let wrong: Vec<SeenRequest> = {
        let world = fake.world.lock();
        world.seen.iter().filter(|seen| world.leader_of(seen.shard) != Some(seen.node)).cloned().collect()
    };
    assert_eq!(wrong.iter().map(|seen| (seen.shard, seen.node)).collect::<Vec<_>>(), [(4, 0)]);
}

#[tokio::test]
async fn stale_epoch_updates_shard_without_handshake() {
    // A sole replica is never pinged, however slow it is.
    let fake = Fake::sharded(1, Sharding::Hash, PlacementRange::of_hashes(8));
    let orders = orders_of(&fake, long_timeouts()).await;
    orders.put("key-1", "1").await.unwrap();
    let shard = shard_of(&fake, "key-1");
    let handshakes = fake.world.lock().handshakes;
    fake.world.lock().shards[shard as usize - 1].epoch = 7;
    fake.world.lock().seen.clear();
    assert_eq!(orders.put("key-1", "2").await.unwrap().receipt.epoch, 7);
    orders.put("key-1", "3").await.unwrap();
    assert_eq!(fake.seen("put").len(), 3, "refused once, then the new epoch is known");
    assert_eq!(fake.world.lock().handshakes, handshakes);
}

#[tokio::test]
async fn changed_map_is_refetched_and_write_applies_once() {
    let fake = two_ranges(2);
    let orders = orders_of(&fake, long_timeouts()).await;
    orders.increment("a", 1).await.unwrap();
    {
        // The keyspace is dropped and re-created with a single, different shard.
        let mut world = fake.world.lock();
        let mut shard = fake::shard::Shard::new(9, PlacementRange::all());
        shard.epoch = 3;
        world.shards = vec![shard];
        world.revision = 2;
        world.keyspace = 2;
    }
    let response = orders.increment("a", 1).await.unwrap();
    assert_eq!((response.number, response.written.receipt.shard.0), (1, 9));
    assert_eq!(orders.increment("z", 1).await.unwrap().number, 1);
    assert_eq!(fake.applied(), 2);
}

#[tokio::test]
async fn unknown_keyspace_is_retried_once() {
    let fake = Fake::start(1);
    let client = Client::connect(fake.endpoints(), long_timeouts()).await.unwrap();
    client.keyspace("orders").put("a", "1").await.unwrap();
    let unknown = ScriptedError::new(Code::NotFound, "UNKNOWN_KEYSPACE", &[("effect", "none"), ("retry", "never")]);
    fake.fault(0, Fault::Refuse(unknown));
    client.keyspace("orders").put("a", "2").await.unwrap();
    assert_eq!(fake.value("a").as_deref(), Some("2"));
}

#[tokio::test]
async fn put_many_is_batched_into_few_frames() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    let written = orders.put_many(keys(256).iter().map(|key| (key, "v"))).await;
    assert!(written.iter().all(Result::is_ok));
    let frames = fake.world.lock().frames.clone();
    assert_eq!(frames.iter().map(|(_, calls)| calls).sum::<usize>(), 256);
    assert!(frames.len() <= 16, "256 puts in {} frames", frames.len());
    assert!(fake.seen("put").iter().all(|seen| seen.deadline_sent));
}

#[tokio::test]
async fn concurrent_tasks_share_frames() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    let mut tasks = JoinSet::new();
    for key in keys(256) {
        let orders = orders.clone();
        tasks.spawn(async move {
            for round in 0..4 {
                orders.put(&key, round.to_string()).await.unwrap();
            }
        });
    }
    tasks.join_all().await;
    let frames = fake.world.lock().frames.len();
    assert!(frames <= 512, "1,024 puts in {frames} frames");
}

#[tokio::test]
async fn broken_stream_neither_loses_nor_duplicates_writes() {
    let fake = eight_shards();
    let orders = orders_of(&fake, long_timeouts()).await;
    for _ in 0..4 {
        for node in 0..3 {
            fake.fault(node, Fault::ApplyThenLose);
            fake.fault(node, Fault::Lose);
        }
    }
    let mut tasks = JoinSet::new();
    for task in 0..64 {
        let orders = orders.clone();
        tasks.spawn(async move {
            for _ in 0..5 {
                orders.increment(format!("n-{}", task % 8), 1).await.unwrap();
            }
        });
    }
    tasks.join_all().await;
    for key in 0..8 {
        assert_eq!(fake.value(&format!("n-{key}")).as_deref(), Some("40"), "n-{key}");
    }
}

#[tokio::test]
async fn broken_stream_reports_unknown_effect() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    fake.fault(0, Fault::ApplyThenLose);
    let error = orders.increment("n", 1).without_request_id().await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown, "{error}");
    assert!(error.to_string().contains("the stream broke"), "{error}");
    assert_eq!(fake.value("n").as_deref(), Some("1"));
    orders.increment("n", 1).await.unwrap();
}

#[tokio::test]
async fn unary_transport_sends_no_frames() {
    let fake = eight_shards();
    let orders = orders_of(&fake, long_timeouts().transport(Transport::Unary)).await;
    orders.put("a", "1").await.unwrap();
    assert_eq!(orders.increment("n", 2).await.unwrap().number, 2);
    assert!(fake.world.lock().frames.is_empty());
}

#[tokio::test]
async fn one_timeout_opens_breaker_and_node_is_skipped() {
    let fake = Fake::start(3);
    let options = Options { attempt_timeout: DEADLINE / 2, avoid: LONG_TIMEOUT, ..long_timeouts() };
    let orders = orders_of(&fake, options).await;
    orders.put("a", "1").await.unwrap();
    fake.world.lock().seen.clear();
    fake.fault(0, Fault::Hang);
    fake.world.lock().leader = Some(1);
    orders.put("a", "2").await.unwrap();
    for round in 0..20 {
        orders.put("a", round.to_string()).await.unwrap();
        orders.get("a").level(ReadLevel::Local).await.unwrap();
    }
    let requests = fake.world.lock().seen.iter().filter(|seen| seen.node == 0).count();
    assert!(requests <= 1, "the node got more than the put that hung: {requests}");
}

#[tokio::test]
async fn probe_detects_recovered_node() {
    let fake = Fake::start(2);
    let options = Options {
        attempt_timeout: Duration::from_millis(200),
        connect_timeout: Duration::from_millis(200),
        avoid: Duration::from_millis(100),
        ..long_timeouts()
    };
    let orders = orders_of(&fake, options).await;
    fake.world.lock().leader = Some(1);
    fake.world.lock().frozen.insert(0);
    let read = async || orders.get("a").level(ReadLevel::Local).await.unwrap().receipt.node.0;
    while !fake.world.lock().frozen_requests.contains(&0) {
        assert_eq!(read().await, 2);
    }
    fake.world.lock().frozen.clear();
    while read().await != 1 {
        tokio::task::yield_now().await;
    }
}

/// Moves the replicas to `holders` and makes `leader` lead.
fn move_to(fake: &Fake, holders: [usize; 3], leader: usize) {
    let mut world = fake.world.lock();
    world.holders = BTreeSet::from(holders);
    world.leader = Some(leader);
    world.revision += 1;
}

/// Replicas move without a new epoch, so a leader outside the cached replicas is the sign of a stale map.
#[tokio::test]
async fn leader_outside_cached_replicas_refreshes_map() {
    let fake = Fake::start(4);
    move_to(&fake, [1, 2, 3], 3);
    let client = Client::connect([fake.address(0)], long_timeouts()).await.unwrap();
    let orders = client.keyspace("orders");
    orders.put("a", "1").await.unwrap();
    for leader in 0..3 {
        move_to(&fake, [0, 1, 2], leader);
        orders.put("a", "2").await.unwrap();
    }
    move_to(&fake, [1, 2, 3], 3);
    orders.put("a", "3").await.unwrap();
    for _ in 0..6 {
        let reply = orders.get("a").level(ReadLevel::Local).await.unwrap();
        assert_ne!(reply.receipt.node.0, 1, "it holds nothing any more");
    }
}

/// A node times out, loses its replicas, and later leads a shard again. A client with the map from in between must
/// still probe it when other nodes name it.
#[tokio::test]
async fn hinted_leader_outside_map_is_probed_despite_open_breaker() {
    let fake = Fake::start(4);
    let options = Options {
        attempt_timeout: Duration::from_millis(200),
        connect_timeout: Duration::from_millis(200),
        avoid: Duration::from_millis(100),
        timeout: Duration::from_secs(5),
        ..Options::default()
    };
    move_to(&fake, [1, 2, 3], 3);
    let client = Client::connect([fake.address(0)], options).await.unwrap();
    let orders = client.keyspace("orders");
    orders.put("a", "1").await.unwrap();
    fake.world.lock().frozen.insert(3);
    // Every other node completes its handshake with this map, and so does not repeat it.
    for leader in 0..3 {
        move_to(&fake, [0, 1, 2], leader);
        orders.put("a", "2").await.unwrap();
    }
    fake.world.lock().frozen.clear();
    move_to(&fake, [1, 2, 3], 3);
    orders.put("a", "3").await.unwrap();
    assert_eq!(fake.value("a").as_deref(), Some("3"));
}

#[tokio::test]
async fn in_flight_limit_rejects_and_names_the_limit() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, Options { in_flight_operations_max: 2, ..long_timeouts() }).await;
    for _ in 0..2 {
        fake.fault(0, Fault::Hang);
    }
    let mut held = JoinSet::new();
    for _ in 0..2 {
        held.spawn(orders.put("a", "1").into_future());
    }
    while fake.seen("put").len() < 2 {
        tokio::task::yield_now().await;
    }
    let error = orders.put("a", "2").await.unwrap_err();
    let failure = error.failure().unwrap();
    assert_eq!((failure.kind, failure.limit.as_deref()), (FailureKind::Throttled, Some("in_flight_operations_max")));
    assert_eq!(error.effect(), Effect::None);
    held.abort_all();
    while held.join_next().await.is_some() {}
    orders.put("a", "3").await.unwrap();
}

#[tokio::test]
async fn session_resumes_in_another_client() {
    let fake = eight_shards();
    let session = orders_of(&fake, long_timeouts()).await.session();
    assert!(session.token().is_empty(), "nothing seen yet");
    session.put("key-1", "1").await.unwrap();
    session.put("key-2", "2").await.unwrap();
    let token = session.token();

    // Lagging replicas reject the token, and another replica serves the read.
    fake.world.lock().lagging = BTreeSet::from([0, 1]);
    let elsewhere = Session::from_token(&orders_of(&fake, long_timeouts()).await, &token).unwrap();
    for (key, value) in [("key-1", "1"), ("key-2", "2")] {
        fake.world.lock().lagging.clear();
        let leader = {
            let shard = shard_of(&fake, key);
            let mut world = fake.world.lock();
            let leader = world.leader_of(shard).unwrap();
            world.lagging = (0..3).filter(|node| *node != leader).collect();
            leader
        };
        for _ in 0..3 {
            let reply = elsewhere.get(key).await.unwrap();
            assert_eq!((&reply.entry.unwrap().value[..], reply.receipt.node.0), (value.as_bytes(), leader as u64 + 1));
        }
    }
    let reads = fake.seen("get");
    assert!(reads.iter().all(|seen| seen.level == "Session(0)"));
    let tokens = reads.iter().map(|seen| kvorum_api::SessionToken::decode(&seen.token).unwrap());
    assert!(tokens.zip(&reads).all(|(token, seen)| token.shard_ids().all(|shard| shard.0 == seen.shard)));
    let refused = Session::from_token(&orders_of(&fake, long_timeouts()).await, b"rubbish").unwrap_err();
    assert!(matches!(refused, ClientError::Refused(_)), "{refused}");
}

#[tokio::test]
async fn session_token_covers_reads() {
    let fake = two_ranges(2);
    let orders = orders_of(&fake, long_timeouts()).await;
    orders.put("a", "1").await.unwrap();
    let session = orders.session();
    session.get("a").level(ReadLevel::Local).await.unwrap();
    let seen = kvorum_api::SessionToken::decode(&session.token()).unwrap();
    assert_eq!(seen.shards.values().map(|seen| seen.position.index).collect::<Vec<_>>(), [1]);
}

/// A bounded read that one replica cannot serve is retried with the same point in time as its bound.
#[tokio::test]
async fn bounded_read_tries_next_replica_then_leader() {
    let fake = Fake::start(3);
    let orders = orders_of(&fake, long_timeouts()).await;
    orders.put("a", "1").await.unwrap();
    fake.world.lock().lagging = BTreeSet::from([1, 2]);
    for _ in 0..6 {
        let reply = orders.get("a").level(ReadLevel::Bounded(Duration::from_millis(200))).await.unwrap();
        assert_eq!(reply.receipt.level, Some(ReadLevel::Bounded(Duration::from_millis(200))));
        assert_eq!(reply.receipt.node.0, 1);
    }
    let reads = fake.seen("get");
    let nodes: BTreeSet<usize> = reads.iter().map(|seen| seen.node).collect();
    assert_eq!(nodes, BTreeSet::from([0, 1, 2]), "replicas are asked in turn");
    let bounds = reads.iter().map(|seen| {
        let ms = seen.level.strip_prefix("Bounded(").unwrap().trim_end_matches(')');
        ms.parse::<u128>().unwrap()
    });
    assert!(bounds.into_iter().all(|ms| (200..200 + LONG_TIMEOUT.as_millis()).contains(&ms)));
}

#[tokio::test]
async fn unservable_bounded_read_fails_within_deadline() {
    let fake = Fake::start(2);
    let orders = orders_of(&fake, long_timeouts()).await;
    fake.world.lock().lagging = BTreeSet::from([0, 1]);
    let level = ReadLevel::Bounded(Duration::from_millis(10));
    let error = orders.get("a").level(level).timeout(DEADLINE).await.unwrap_err();
    assert_eq!(error.failure().unwrap().reason, "TOO_STALE");
}

/// When a server rejects a stamp as too far ahead, the client resets its clock from the next handshake.
#[tokio::test]
async fn stamp_ahead_resets_clock_and_write_succeeds() {
    for transport in [Transport::Stream, Transport::Unary] {
        let fake = Fake::start(2);
        fake.world.lock().ahead_ms.insert(1, 3_600_000);
        let orders = orders_of(&fake, long_timeouts().transport(transport)).await;
        // Pick up a stamp from the node whose clock is ahead.
        while orders.get("a").level(ReadLevel::Local).await.unwrap().receipt.node.0 != 2 {}
        assert_eq!(orders.increment("n", 1).await.unwrap().number, 1);
        let seen = fake.seen("increment");
        assert_eq!(seen.len(), 2, "refused once");
        assert!(seen[1].stamp < seen[0].stamp && seen[1].stamp > 0);
        assert_eq!(seen[0].sequence, seen[1].sequence);
    }
}

/// An unknown write holds back only its own shard's watermark, so another shard still rejects a late copy.
#[tokio::test]
async fn unknown_write_holds_back_only_its_own_shard() {
    let fake = two_ranges(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    fake.fault(0, Fault::Hang);
    let error = orders.put("a", "doubt").timeout(DEADLINE / 2).await.unwrap_err();
    let ClientError::Unknown(unknown) = error else { panic!("{error}") };
    fake.fault(0, Fault::Hold);
    fake.fault(0, Fault::Hang);
    drop(orders.put("z", "earlier").timeout(DEADLINE / 2).await.unwrap_err());
    // Write both shards at once: the watermark of "a" must stay, and that of "z" must pass the abandoned write.
    let both = orders.put_many([("a", "1"), ("z", "later")]).await;
    assert!(both.iter().all(Result::is_ok), "{both:?}");
    assert_eq!(fake.deliver_held(), 0, "the late copy must be refused");
    assert_eq!(fake.value("z").as_deref(), Some("later"));
    assert!(unknown.retry_within(LONG_TIMEOUT).await.is_ok(), "the unknown write can still be resolved");
}

#[tokio::test]
async fn scan_reads_shards_in_placement_order_and_resumes() {
    for fake in [eight_shards(), two_ranges(3)] {
        let orders = orders_of(&fake, long_timeouts()).await;
        let all: Vec<String> =
            (0..60).map(|number| format!("{}{number}", if number % 2 == 0 { "a" } else { "z" })).collect();
        assert!(orders.put_many(all.iter().map(|key| (key, "v"))).await.iter().all(Result::is_ok));
        let sharding = fake.world.lock().sharding;
        let mut expected: Vec<Bytes> = all.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
        expected.sort_by_key(|key| sharding.placement_key(key));
        for is_reverse in [false, true] {
            let scan = || if is_reverse { orders.scan().per_shard().reverse() } else { orders.scan().per_shard() };
            let mut found = Vec::new();
            let mut stream = scan().await.unwrap();
            while let Some(entry) = stream.next().await.unwrap() {
                found.push(entry.key);
            }
            assert_eq!(found, expected, "{sharding} {is_reverse}");
            assert_eq!(stream.receipts().len(), fake.world.lock().shards.len());
            for stop in [1, 17, 30, 31, 59, 60] {
                let mut head = scan().limit(stop).await.unwrap();
                while head.next().await.unwrap().is_some() {}
                let position = head.position().cloned().unwrap();
                assert_eq!(position, expected[stop as usize - 1]);
                let mut tail = scan().after(position).limit(7).await.unwrap();
                let mut rest = Vec::new();
                while let Some(entry) = tail.next().await.unwrap() {
                    rest.push(entry.key);
                }
                let until = expected.len().min(stop as usize + 7);
                assert_eq!(rest, expected[stop as usize..until], "{sharding} {is_reverse} {stop}");
            }
            expected.reverse();
        }
    }
}

#[tokio::test]
async fn bounded_scan_of_hash_keyspace_needs_full_scan() {
    let fake = eight_shards();
    let orders = orders_of(&fake, long_timeouts()).await;
    orders.put_many(keys(30).iter().map(|key| (key, "v"))).await;
    let error = orders.scan().per_shard().prefix("key-1").await.unwrap_err();
    assert!(matches!(&error, ClientError::Refused(refused) if refused.to_string().contains("full_scan")), "{error}");
    let mut scan = orders.scan().per_shard().prefix("key-1").full_scan().await.unwrap();
    let mut found = BTreeSet::new();
    while let Some(entry) = scan.next().await.unwrap() {
        found.insert(entry.key);
    }
    assert_eq!(found.len(), 11);
}

#[tokio::test]
async fn range_scan_skips_other_shards() {
    let fake = two_ranges(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    orders.put_many([("a", "1"), ("b", "2"), ("n", "3")]).await;
    let mut scan = orders.scan().prefix("a").await.unwrap();
    assert_eq!(scan.next().await.unwrap().unwrap().key, "a");
    assert!(scan.next().await.unwrap().is_none());
    assert_eq!(fake.seen("scan").iter().map(|seen| seen.shard).collect::<Vec<_>>(), [1]);
}

#[tokio::test]
async fn multi_key_calls_return_independent_results() {
    let fake = eight_shards();
    let orders = orders_of(&fake, long_timeouts()).await;
    let operations = vec![
        kvorum_client::Put::new("a", "1").into(),
        kvorum_client::Increment::new("a", 1).into(),
        kvorum_client::Put::new("", "no key").into(),
        kvorum_client::Delete::new("gone").into(),
    ];
    let results = orders.write_many(operations).await;
    assert_eq!(results.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, true, false, true]);
    let replies = orders.get_many(["a", "gone"]).await;
    let values: Vec<_> = replies.into_iter().map(|reply| reply.unwrap().entry.map(|entry| entry.value)).collect();
    assert_eq!(values, [Some(Bytes::from_static(b"2")), None]);
}

/// A cycle of map refreshes backs off and ends at the deadline, without effect.
#[tokio::test]
async fn endless_stale_epochs_end_at_deadline() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    for _ in 0..1_000 {
        fake.fault(0, stale("STALE_EPOCH", &[("effect", "none"), ("retry", "elsewhere")]));
    }
    let started = Instant::now();
    let error = orders.put("a", "1").timeout(Duration::from_secs(2)).await.unwrap_err();
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
    let reason = error.failure().unwrap().reason.clone();
    let was_in_flight = ["DEADLINE_EXCEEDED", "NO_ANSWER"].contains(&&*reason) && error.effect() == Effect::Unknown;
    assert!((reason == "STALE_EPOCH" && error.effect() == Effect::None) || was_in_flight, "{error:?}");
    assert!(fake.seen("put").len() > 1, "it tried more than once");
}

/// Simulates another client dropping and re-creating the keyspace: new ids, but no stale epoch.
fn recreate_keyspace(fake: &Fake) {
    let mut world = fake.world.lock();
    let sharding = world.sharding;
    let keyspace = world.keyspace;
    let ranges: Vec<PlacementRange> = world.shards.iter().map(|shard| shard.range.clone()).collect();
    world.shards = ranges.into_iter().zip(50..).map(|(range, id)| fake::shard::Shard::new(id, range)).collect();
    world.sharding = sharding;
    world.keyspace = keyspace + 1;
    world.revision += 1;
}

fn token_of(seen: &SeenRequest) -> kvorum_api::SessionToken {
    kvorum_api::SessionToken::decode(&seen.token).unwrap()
}

/// The token must name the new keyspace's shard.
#[tokio::test]
async fn session_reads_its_writes_in_recreated_keyspace() {
    for transport in [Transport::Stream, Transport::Unary] {
        let fake = two_ranges(2);
        let orders = orders_of(&fake, long_timeouts().transport(transport)).await;
        orders.put("a", "old").await.unwrap();
        recreate_keyspace(&fake);
        let session = orders.session();
        session.put("a", "new").await.unwrap();
        assert_eq!(session.get("a").await.unwrap().entry.unwrap().value, "new");
        let token = token_of(fake.seen("get").last().unwrap());
        let shards: Vec<u64> = token.shard_ids().map(|shard| shard.0).collect();
        assert_eq!((token.keyspace.0, shards), (2, vec![50]), "{transport:?}");
        assert_eq!(fake.value("a").as_deref(), Some("new"));
    }
}

/// A token built from a stale map is rebuilt. One that really saw another keyspace is rejected, for writes too.
#[tokio::test]
async fn new_session_survives_stale_map_and_foreign_one_is_rejected() {
    let fake = two_ranges(2);
    let orders = orders_of(&fake, long_timeouts()).await;
    let old = orders.session();
    old.put("a", "old").await.unwrap();
    recreate_keyspace(&fake);
    assert_eq!(orders.session().get("a").await.unwrap().entry, None);
    let applied = fake.applied();
    let fresh = orders_of(&fake, long_timeouts()).await;
    let foreign = Session::from_token(&fresh, &old.token()).unwrap();
    for error in [foreign.get("a").await.unwrap_err(), foreign.put("a", "1").await.unwrap_err()] {
        let failure = error.failure().unwrap();
        assert_eq!((failure.reason.as_str(), failure.kind), ("MALFORMED", FailureKind::Request), "{error}");
        assert_eq!(error.effect(), Effect::None);
    }
    assert_eq!(fake.applied(), applied, "nothing was written");
    fresh.put("a", "1").await.unwrap();
}

#[tokio::test]
async fn scan_with_stale_map_restarts() {
    let fake = two_ranges(2);
    let orders = orders_of(&fake, long_timeouts()).await;
    orders.put("a", "old").await.unwrap();
    recreate_keyspace(&fake);
    let elsewhere = orders_of(&fake, long_timeouts()).await;
    elsewhere.put_many([("b", "1"), ("z", "2")]).await;
    for scan in [orders.scan().per_shard(), orders.session().scan().per_shard()] {
        let mut scan = scan.await.unwrap();
        let mut found = Vec::new();
        while let Some(entry) = scan.next().await.unwrap() {
            found.push(entry.key);
        }
        assert_eq!(found, ["b", "z"]);
    }
}

#[tokio::test]
async fn scan_fails_if_keyspace_is_recreated() {
    let fake = two_ranges(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    orders.put_many([("a", "1"), ("z", "2")]).await;
    let mut scan = orders.scan().per_shard().await.unwrap();
    assert_eq!(scan.next().await.unwrap().unwrap().key, "a");
    recreate_keyspace(&fake);
    // Another call refreshes the client's map.
    orders.put("z", "new").await.unwrap();
    orders.get("z").await.unwrap();
    let error = scan.next().await.unwrap_err();
    assert!(error.to_string().contains("re-created"), "{error}");
}

/// The shard keeps an unknown write's outcome, however much its client writes meanwhile.
#[tokio::test]
async fn unknown_write_stays_resolvable_while_client_keeps_writing() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    fake.fault(0, Fault::ApplyThenHang);
    let error = orders.increment("n", 1).timeout(DEADLINE / 2).await.unwrap_err();
    let ClientError::Unknown(unknown) = error else { panic!("{error}") };
    let mut written = 0;
    let refused = loop {
        match orders.put(format!("k{}", written % 10), "v").timeout(Duration::from_secs(2)).await {
            Ok(_) => written += 1,
            Err(error) => break error,
        }
        assert!(written <= 1_024, "more than the shard remembers");
    };
    let failure = refused.failure().unwrap();
    assert_eq!((refused.effect(), failure.limit.as_deref()), (Effect::None, Some("outcomes_ahead_max")), "{refused}");
    assert_eq!((failure.kind, written), (FailureKind::Throttled, 767));
    let puts = fake.seen("put").len();
    assert_eq!(puts, written, "what was refused was not sent");
    // A waiting write proceeds once the unknown one is resolved.
    let mut waiting = JoinSet::new();
    waiting.spawn(orders.put("later", "v").into_future());
    assert!(unknown.retry_within(LONG_TIMEOUT).await.unwrap().repeated, "its outcome is remembered");
    waiting.join_next().await.unwrap().unwrap().unwrap();
    assert_eq!(fake.value("n").as_deref(), Some("1"));
    for key in keys(1_100) {
        orders.put(&key, "v").await.unwrap();
    }
}

/// More concurrent writes than fit in a shard's window wait for each other.
#[tokio::test]
async fn writers_beyond_the_window_queue_up() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    let mut tasks = JoinSet::new();
    for key in keys(1_000) {
        let orders = orders.clone();
        tasks.spawn(async move {
            for _ in 0..2 {
                orders.increment(&key, 1).await.unwrap();
            }
        });
    }
    tasks.join_all().await;
    assert!(keys(1_000).iter().all(|key| fake.value(key).as_deref() == Some("2")));
}

/// Unread scan data must not fill a flow-control window that other requests need.
#[tokio::test]
async fn stalled_scans_block_neither_writes_nor_other_scans() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    for key in keys(8) {
        orders.put(&key, vec![b'v'; 1 << 20]).await.unwrap();
    }
    let mut scans = Vec::new();
    for _ in 0..6 {
        scans.push(orders.scan().await.unwrap());
        orders.put("small", "v").timeout(Duration::from_secs(10)).await.unwrap();
        orders.get("small").timeout(Duration::from_secs(10)).await.unwrap();
    }
    let mut last = scans.pop().unwrap();
    let mut entries = 0;
    while last.next().await.unwrap().is_some() {
        entries += 1;
    }
    assert_eq!(entries, 9);
}

/// A server that has found nothing yet sends empty messages as keep-alives.
#[tokio::test]
async fn empty_scan_messages_prevent_timeout() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    orders.put("a", "1").await.unwrap();
    fake.fault(0, Fault::IdleScan(8, Duration::from_millis(250)));
    let mut scan = orders.scan().timeout(Duration::from_millis(1_500)).await.unwrap();
    assert_eq!(scan.next().await.unwrap().unwrap().key, "a");
    assert!(scan.next().await.unwrap().is_none());
    assert_eq!(scan.receipts().len(), 1);
}

#[tokio::test]
async fn session_level_is_rejected_outside_a_session() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    let level = ReadLevel::Session;
    let refused = [
        orders.get("a").level(level).await.unwrap_err(),
        orders.scan().level(level).await.unwrap_err(),
        orders.clone().with_level(level).get("a").await.unwrap_err(),
    ];
    for error in refused {
        assert!(matches!(&error, ClientError::Refused(why) if why.to_string().contains("session()")), "{error}");
    }
    assert!(fake.seen("get").is_empty());
}

#[tokio::test]
async fn running_client_follows_a_change_of_the_default_level() {
    let fake = Fake::start(1);
    let orders = orders_of(&fake, long_timeouts()).await;
    let written = orders.put("a", "1").await.unwrap();
    fake.world.lock().read_level = "session";
    orders.get("a").await.unwrap();
    let token = token_of(fake.seen("get").last().unwrap());
    assert_eq!(token.shards[&written.receipt.shard].position, written.receipt.position);
}

/// If the keyspace's default level is `session`, each handle is an implicit session.
#[tokio::test]
async fn implicit_session_reads_its_own_writes() {
    let fake = Fake::start(1);
    fake.world.lock().read_level = "session";
    let orders = orders_of(&fake, long_timeouts()).await;
    orders.put("a", "1").await.unwrap();
    orders.clone().get("a").await.unwrap();
    let token = token_of(fake.seen("get").last().unwrap());
    assert_eq!(token.shard_ids().map(|shard| shard.0).collect::<Vec<_>>(), [1]);
    // An implicit session survives re-creation of the keyspace.
    recreate_keyspace(&fake);
    assert_eq!(orders.get("a").await.unwrap().entry, None);
    orders.put("a", "2").await.unwrap();
    assert_eq!(orders.get("a").await.unwrap().entry.unwrap().value, "2");
}
