//! The client against the fake cluster: what is retried, what is not, and which errors the caller sees.

use crate::fake::{Fake, Fault, ScriptedError, shard::START_MS};
use kvorum_client::{Client, ClientError, Condition, Effect, FailureKind, Options, Put, ReadLevel};
use std::time::Duration;
use tonic::Code;

/// Long enough for any machine; tests that wait for a deadline choose their own.
const LONG_TIMEOUT: Duration = Duration::from_secs(30);
const SHORT: Duration = Duration::from_secs(2);

async fn connected(fake: &Fake) -> Client {
    let options = Options { timeout: LONG_TIMEOUT, attempt_timeout: LONG_TIMEOUT, ..Options::default() };
    Client::connect(fake.endpoints(), options).await.unwrap()
}

fn refused(metadata: &[(&'static str, &'static str)]) -> Fault {
    Fault::Refuse(ScriptedError::new(Code::Unavailable, "SCRIPTED", metadata))
}

#[tokio::test]
async fn every_operation_returns_a_receipt() {
    let fake = Fake::start(3);
    let client = connected(&fake).await;
    let orders = client.keyspace("orders");

    let written = orders.put("a", "1").ttl(Duration::from_secs(9)).await.unwrap();
    assert_eq!((written.receipt.durable_replicas, written.receipt.node.0), (2, 1));
    assert!(written.version().is_some() && written.request_id.is_some() && !written.repeated);

    let got = orders.get("a").await.unwrap();
    let entry = got.entry.unwrap();
    assert_eq!((&entry.value[..], got.receipt.level), (&b"1"[..], Some(ReadLevel::Linearizable)));
    assert!(entry.expires_ms.unwrap() >= START_MS + 9_000);

    let replaced = orders.compare_and_set("a", "1", "2").return_previous().await.unwrap();
    assert_eq!(&replaced.previous().unwrap().value[..], b"1");
    assert_eq!(orders.increment("a", -5).await.unwrap().number, -3);

    let batch = orders.batch().put("b", "x").delete("a").operation(Put::new("c", "y").condition(Condition::Absent));
    assert_eq!(batch.await.unwrap().results.len(), 3);
    assert_eq!(orders.get("a").await.unwrap().entry, None);
    orders.delete("b").condition(Condition::Present).await.unwrap();

    let mut scan = orders.scan().await.unwrap();
    assert_eq!(scan.receipts().len(), 1);
    assert_eq!(&scan.next().await.unwrap().unwrap().key[..], b"c");
    assert!(scan.next().await.unwrap().is_none());
    // A scan lasts as long as its reader: a deadline on the wire would end the stream half way.
    let seen = fake.world.lock().seen.clone();
    assert!(
        seen.iter().all(|seen| seen.deadline_sent == (seen.method != "scan")),
        "every unary call carries its deadline"
    );
}

#[tokio::test]
async fn failed_condition_returns_a_receipt() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    orders.put("k", "old").await.unwrap();
    let error = orders.put("k", "new").if_absent().await.unwrap_err();
    assert_eq!(error.effect(), Effect::None);
    let response = error.not_applied().unwrap();
    let (index, result) = response.first().unwrap();
    assert_eq!((index, &result.previous.as_ref().unwrap().value[..]), (0, &b"old"[..]));
    assert_eq!(response.answer.receipt.mode, kvorum_api::Mode::Cp);
    let error = orders.increment("k", 1).await.unwrap_err();
    assert!(error.to_string().contains("not a decimal 64-bit signed integer"), "{error}");
    assert_eq!(fake.value("k").as_deref(), Some("old"));
}

#[tokio::test]
async fn leader_hint_is_followed_and_cached() {
    let fake = Fake::start(3);
    let client = connected(&fake).await;
    let orders = client.keyspace("orders");
    orders.put("a", "1").await.unwrap();
    fake.world.lock().leader = Some(2);
    orders.put("a", "2").await.unwrap();
    orders.put("a", "3").await.unwrap();
    let nodes: Vec<usize> = fake.seen("put").iter().map(|seen| seen.node).collect();
    assert_eq!(nodes, [0, 0, 2, 2], "the old leader once, then the new one, remembered");
}

#[tokio::test]
async fn nodes_are_tried_in_turn_without_a_hint() {
    let fake = Fake::start(3);
    fake.world.lock().hints = false;
    fake.world.lock().leader = Some(2);
    let orders = connected(&fake).await.keyspace("orders");
    orders.put("a", "1").await.unwrap();
    assert_eq!(fake.seen("put").len(), 3);
}

#[tokio::test]
async fn cycle_of_hints_ends_at_deadline_without_effect() {
    let fake = Fake::start(2);
    // The first backoff outlasts the deadline, so no attempt is in flight when the call ends.
    let pause = 3 * LONG_TIMEOUT;
    let options =
        Options { attempt_timeout: LONG_TIMEOUT, backoff_min: pause, backoff_max: pause, ..Options::default() };
    let orders = Client::connect(fake.endpoints(), options).await.unwrap().keyspace("orders");
    // Each node names the other as leader.
    let elsewhere = |leader: String| {
        let metadata =
            [("effect", "none"), ("retry", "elsewhere"), ("leader", "9"), ("leader_address", leader.leak() as &str)];
        refused(&metadata)
    };
    for _ in 0..1_000 {
        fake.fault(0, elsewhere(fake.address(1)));
        fake.fault(1, elsewhere(fake.address(0)));
    }
    let error = orders.put("a", "1").timeout(LONG_TIMEOUT).await.unwrap_err();
    assert_eq!(error.effect(), Effect::None);
    assert!(fake.seen("put").len() < 200, "{} attempts: the cycle of hints did not back off", fake.seen("put").len());
}

/// Even an increment is retried if the attempt had no effect.
#[tokio::test]
async fn attempt_without_effect_is_retried() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    fake.fault(0, refused(&[("effect", "none"), ("retry", "later"), ("retry_after_ms", "1")]));
    fake.fault(0, refused(&[("effect", "none"), ("retry", "elsewhere")]));
    assert_eq!(orders.increment("n", 1).await.unwrap().number, 1);
    assert_eq!(fake.seen("increment").len(), 3);
}

#[tokio::test]
async fn invalid_request_is_not_retried() {
    let fake = Fake::start(3);
    let client = connected(&fake).await;
    let error = client.keyspace("nowhere").put("a", "1").await.unwrap_err();
    assert_eq!(error.failure().unwrap().kind, FailureKind::Request);
    assert!(error.to_string().contains("this cluster has default, orders"), "{error}");
    assert_eq!(fake.seen("put").len(), 1);
}

/// The retry keeps the id, so the increment is applied once.
#[tokio::test]
async fn lost_acknowledgement_is_retried_with_same_id() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    fake.fault(0, Fault::ApplyThenLose);
    fake.fault(0, Fault::Lose);
    let incremented = orders.increment("n", 5).await.unwrap();
    assert_eq!((incremented.number, incremented.written.repeated), (5, true));
    let seen = fake.seen("increment");
    assert_eq!(seen.len(), 3);
    assert!(seen.iter().all(|seen| seen.sequence == 1));
    assert_eq!(fake.value("n").as_deref(), Some("5"));
}

/// After the attempt timeout, the request goes to another node with the same id.
#[tokio::test]
async fn hung_node_does_not_use_up_the_deadline() {
    let fake = Fake::start(2);
    let options = Options { timeout: LONG_TIMEOUT, attempt_timeout: Duration::from_millis(100), ..Options::default() };
    let orders = Client::connect(fake.endpoints(), options).await.unwrap().keyspace("orders");
    fake.fault(0, Fault::ApplyThenHang);
    assert_eq!(orders.increment("n", 1).await.unwrap().number, 1);
    assert_eq!(fake.value("n").as_deref(), Some("1"));
}

/// A hung leader is tried once, and probed once. The client then polls the followers until they elect another.
#[tokio::test]
async fn hung_leader_is_skipped_despite_leader_hints() {
    let fake = Fake::start(3);
    fake.world.lock().frozen.insert(0);
    let options = Options { timeout: LONG_TIMEOUT, avoid: LONG_TIMEOUT, ..Options::default() };
    let orders = Client::new([fake.address(1)], options).unwrap().keyspace("orders");
    let world = fake.world.clone();
    let mut put = tokio::task::JoinSet::new();
    put.spawn(std::future::IntoFuture::into_future(orders.put("k", "v")));
    // Elect a new leader once both followers have named the old one again.
    while world.lock().seen.len() < 4 {
        tokio::task::yield_now().await;
    }
    world.lock().leader = Some(2);
    put.join_next().await.unwrap().unwrap().unwrap();
    assert!(matches!(world.lock().frozen_requests[..], [0] | [0, 0]));
}

#[tokio::test]
async fn write_without_id_is_not_retried_after_unknown_outcome() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    fake.fault(0, Fault::ApplyThenLose);
    let error = orders.increment("n", 1).without_request_id().await.unwrap_err();
    assert_eq!((error.effect(), error.request_id()), (Effect::Unknown, None));
    assert_eq!(fake.seen("increment").len(), 1);
}

/// The handle keeps the id, so its retry returns the original outcome.
#[tokio::test]
async fn unknown_write_is_resolved_through_its_handle() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    fake.fault(0, Fault::ApplyThenHang);
    let error = orders.put("k", "v").timeout(SHORT).await.unwrap_err();
    let ClientError::Unknown(unknown) = error else { panic!("{error}") };
    // The id stays open while its handle exists, so no other write may raise the watermark above it.
    orders.put("other", "x").await.unwrap();
    assert_eq!(fake.seen("put").last().unwrap().lowest, 1);
    let id = unknown.request_id();
    let written = unknown.retry_within(LONG_TIMEOUT).await.unwrap();
    assert_eq!((written.repeated, written.request_id), (true, Some(id)));
    orders.put("other", "y").await.unwrap();
    assert_eq!(fake.seen("put").last().unwrap().lowest, 3, "resolved: nothing older is open");
}

/// Request ids are private to a user, so the shard would not recognize the repeat.
#[tokio::test]
async fn unknown_write_is_not_repeated_under_other_credentials() {
    let fake = Fake::start(1);
    let client = connected(&fake).await;
    fake.fault(0, Fault::ApplyThenHang);
    let error = client.keyspace("orders").increment("n", 1).timeout(SHORT).await.unwrap_err();
    let ClientError::Unknown(unknown) = error else { panic!("{error}") };
    client.set_security(kvorum_client::Security::default()).unwrap();
    let error = unknown.retry_within(LONG_TIMEOUT).await.unwrap_err();
    assert!(error.effect() == Effect::Unknown && error.to_string().contains("credentials were replaced"), "{error}");
    assert_eq!(fake.seen("increment").len(), 1);
}

/// Dropping the handle raises the watermark, so the shard rejects a late copy.
#[tokio::test]
async fn late_copy_of_abandoned_write_cannot_overwrite_later_put() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    fake.fault(0, Fault::Hold);
    for _ in 0..100 {
        fake.fault(0, Fault::Lose);
    }
    let error = orders.put("k", "earlier").timeout(SHORT).await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
    drop(error);
    fake.world.lock().faults.clear();
    orders.put("k", "later").await.unwrap();
    assert_eq!(fake.deliver_held(), 0, "the late copy must be refused");
    assert_eq!(fake.value("k").as_deref(), Some("later"));
}

/// Cancelling a call abandons its id, like dropping the handle.
#[tokio::test]
async fn late_copy_of_cancelled_write_is_rejected() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    fake.fault(0, Fault::Hold);
    fake.fault(0, Fault::Hang);
    assert!(
        tokio::time::timeout(SHORT, std::future::IntoFuture::into_future(orders.put("k", "earlier"))).await.is_err()
    );
    orders.put("k", "later").await.unwrap();
    assert_eq!(fake.deliver_held(), 0);
    assert_eq!(fake.value("k").as_deref(), Some("later"));
}

/// Control for the two tests above: without a later write, a late copy is applied, as `Unknown` allows.
#[tokio::test]
async fn late_copy_is_applied_before_the_next_write() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    fake.fault(0, Fault::Hold);
    fake.fault(0, Fault::Hang);
    drop(orders.put("k", "earlier").timeout(SHORT).await.unwrap_err());
    assert_eq!(fake.deliver_held(), 1);
}

#[tokio::test]
async fn rejection_after_lost_attempt_leaves_write_unknown() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    fake.fault(0, Fault::ApplyThenLose);
    fake.fault(0, refused(&[("effect", "none"), ("retry", "never")]));
    let error = orders.put("k", "v").await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
    assert_eq!(fake.value("k").as_deref(), Some("v"), "it did happen");
}

/// An id that expires after it may have been executed is not sent again.
#[tokio::test]
async fn expired_id_that_was_sent_before_stays_unknown() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    fake.fault(0, Fault::ApplyThenLose);
    let expired = ScriptedError::new(
        Code::FailedPrecondition,
        "REQUEST_ID_EXPIRED",
        &[("effect", "unknown"), ("retry", "never")],
    );
    fake.fault(0, Fault::Refuse(expired));
    let error = orders.increment("n", 1).await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
    assert_eq!(fake.seen("increment").len(), 2);
    assert_eq!(fake.value("n").as_deref(), Some("1"));
}

/// An id rejected on its first send was never executed, so the write is sent once more with a new id.
#[tokio::test]
async fn id_expired_on_first_send_is_renewed_once() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    let expired = ScriptedError::new(
        Code::FailedPrecondition,
        "REQUEST_ID_EXPIRED",
        &[("effect", "unknown"), ("retry", "never")],
    );
    fake.fault(0, Fault::Refuse(expired.clone()));
    assert_eq!(orders.increment("n", 1).await.unwrap().number, 1);
    let sequences: Vec<u64> = fake.seen("increment").iter().map(|seen| seen.sequence).collect();
    assert_eq!(sequences, [1, 2]);
    fake.fault(0, Fault::Refuse(expired.clone()));
    fake.fault(0, Fault::Refuse(expired));
    assert_eq!(orders.increment("n", 1).await.unwrap_err().effect(), Effect::Unknown);
}

/// Another process retries a write with its printed id.
#[tokio::test]
async fn another_client_resolves_write_by_its_id() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    fake.fault(0, Fault::ApplyThenHang);
    let error = orders.increment("n", 1).timeout(SHORT).await.unwrap_err();
    let id = error.request_id().unwrap();
    let other = connected(&fake).await.keyspace("orders");
    let again = other.increment("n", 1).request_id(id.to_string().parse().unwrap()).await.unwrap();
    assert_eq!((again.number, again.written.repeated), (1, true));
}

/// The original send may have been applied, even if the retry reaches no node.
#[tokio::test]
async fn retry_by_id_stays_unknown_when_all_nodes_are_down() {
    let mut fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    let written = orders.put("k", "v").await.unwrap();
    fake.stop_all();
    let error = orders.put("k", "v").request_id(written.request_id.unwrap()).timeout(SHORT).await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
}

#[tokio::test]
async fn write_has_no_effect_when_all_nodes_are_down() {
    let mut fake = Fake::start(3);
    let client = connected(&fake).await;
    let orders = client.keyspace("orders");
    fake.stop_all();
    // Bound without listening, the ports refuse connections and are given to no other test.
    let keep = |address: &String| {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(address.parse().unwrap()).ok().map(|()| socket)
    };
    let _kept: Vec<_> = fake.endpoints().iter().map(keep).collect();
    let brief = Duration::from_millis(300);
    // The first write may hit dying connections. After that every node needs a handshake first.
    let _ = orders.put("k", "v").timeout(brief).await;
    let error = orders.put("k", "v").timeout(brief).await.unwrap_err();
    assert_eq!(error.effect(), Effect::None, "{error}");
    let fresh = Client::new(fake.endpoints(), Options { timeout: brief, ..Options::default() }).unwrap();
    let error = fresh.keyspace("orders").put("k", "v").await.unwrap_err();
    assert_eq!(error.effect(), Effect::None, "{error}");
    let error = Client::connect(fake.endpoints(), Options { timeout: SHORT, ..Options::default() }).await.unwrap_err();
    assert!(fake.endpoints().iter().all(|address| error.to_string().contains(address)), "{error}");
}

#[tokio::test]
async fn stopped_leader_is_skipped() {
    let mut fake = Fake::start(3);
    let orders = connected(&fake).await.keyspace("orders");
    orders.put("k", "1").await.unwrap();
    fake.stop(0);
    fake.world.lock().leader = Some(1);
    orders.put("k", "2").await.unwrap();
    assert_eq!(fake.value("k").as_deref(), Some("2"));
}

#[tokio::test]
async fn local_read_is_served_by_configured_endpoint() {
    let fake = Fake::start(3);
    let client = Client::connect([fake.address(1)], Options::default()).await.unwrap();
    let orders = client.keyspace("orders");
    orders.put("k", "v").await.unwrap();
    let got = orders.get("k").level(ReadLevel::Local).await.unwrap();
    assert_eq!((got.receipt.node.0, got.receipt.staleness), (2, Some(Duration::from_millis(40))));
}

#[tokio::test]
async fn failed_read_is_retried() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    fake.fault(0, Fault::Lose);
    fake.fault(0, refused(&[("effect", "none"), ("retry", "later")]));
    assert_eq!(orders.get("k").await.unwrap().entry, None);
    fake.fault(0, Fault::Hang);
    let error = orders.get("k").timeout(SHORT).await.unwrap_err();
    assert_eq!(error.effect(), Effect::None, "a read changes nothing");
}

#[tokio::test]
async fn scan_streams_in_order_within_bounds() {
    let fake = Fake::start(3);
    let orders = connected(&fake).await.keyspace("orders");
    for number in 0..9 {
        orders.put(format!("k{number}"), "v").await.unwrap();
    }
    orders.put("l", "v").await.unwrap();
    let keys = async |scan: kvorum_client::Scan| {
        use futures::TryStreamExt as _;
        let entries: Vec<_> = scan.await.unwrap().into_stream().try_collect().await.unwrap();
        entries.iter().map(|entry| String::from_utf8(entry.key.to_vec()).unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(keys(orders.scan().prefix("k")).await.len(), 9);
    assert_eq!(keys(orders.scan().start("k7")).await, ["k7", "k8", "l"]);
    assert_eq!(keys(orders.scan().end("k2").reverse()).await, ["k1", "k0"]);
    assert_eq!(keys(orders.scan().limit(1).keys_only()).await, ["k0"]);
    assert!(keys(orders.scan().prefix("z")).await.is_empty());
}

#[tokio::test]
async fn scan_is_not_retried_after_first_message() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    for number in 0..6 {
        orders.put(format!("k{number}"), "v").await.unwrap();
    }
    fake.fault(0, Fault::BreakScan);
    let mut scan = orders.scan().await.unwrap();
    let mut count = 0;
    let error = loop {
        match scan.next().await {
            Ok(Some(_)) => count += 1,
            Ok(None) => panic!("a broken scan must not look complete"),
            Err(error) => break error,
        }
    };
    assert_eq!((count, error.effect()), (2, Effect::None));
    assert!(error.to_string().contains("restart it"), "{error}");
    assert!(scan.next().await.unwrap().is_none(), "nothing follows an error");
}

/// Stamps come from servers, never from the local wall clock.
#[tokio::test]
async fn client_stamps_derive_from_server_stamps() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    orders.put("k", "v").await.unwrap();
    orders.get("k").await.unwrap();
    let world = fake.world.lock();
    for seen in &world.seen {
        let ms = seen.stamp >> 16;
        assert!((START_MS..=world.now_ms()).contains(&ms), "{ms}");
    }
}

#[tokio::test]
async fn trace_context_is_sent_in_header() {
    let fake = Fake::start(1);
    let traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let options = Options { traceparent: Some(traceparent.to_owned()), ..Options::default() };
    let client = Client::connect(fake.endpoints(), options).await.unwrap();
    client.keyspace("orders").put("k", "v").await.unwrap();
    assert_eq!(fake.seen("put")[0].traceparent, traceparent);
}

#[tokio::test]
async fn global_limits_are_checked_before_sending() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    let errors = [
        orders.put("", "v").await.unwrap_err(),
        orders.get(vec![b'k'; 4_097]).await.unwrap_err(),
        orders.put("k", vec![0; (16 << 20) + 1]).await.unwrap_err(),
        orders.batch().await.unwrap_err(),
        orders.batch().operations((0..8_193).map(|n| Put::new(n.to_string(), "v").into())).await.unwrap_err(),
    ];
    let expected = ["key is empty", "key_bytes_max", "value_bytes_ceiling", "at least one", "batch_operations_max"];
    for (error, expected) in errors.iter().zip(expected) {
        assert!(matches!(error, ClientError::Refused(_)) && error.to_string().contains(expected), "{error}");
    }
    assert!(fake.world.lock().seen.is_empty(), "nothing was sent");
}

#[tokio::test]
async fn cluster_status_includes_unreachable_nodes() {
    let mut fake = Fake::start(3);
    let client = Client::connect([fake.address(0)], Options::default()).await.unwrap();
    fake.stop(2);
    let reports = client.cluster_status().await;
    assert_eq!(reports.len(), 3);
    let reached: Vec<bool> = reports.iter().map(|report| report.status.is_ok()).collect();
    assert_eq!(reached, [true, true, false]);
}

#[tokio::test]
async fn handles_are_shared_between_tasks() {
    let fake = Fake::start(3);
    let orders = connected(&fake).await.keyspace("orders");
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..64 {
        let orders = orders.clone();
        tasks.spawn(async move { orders.increment("n", 1).await.unwrap().number });
    }
    let mut numbers = tasks.join_all().await;
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=64).collect::<Vec<i64>>());
}

/// The deadline also covers the retry with a new id.
#[tokio::test]
async fn renewed_write_gets_only_the_remaining_time() {
    let fake = Fake::start(1);
    let orders = connected(&fake).await.keyspace("orders");
    let expired = ScriptedError::new(
        Code::FailedPrecondition,
        "REQUEST_ID_EXPIRED",
        &[("effect", "unknown"), ("retry", "never")],
    );
    let late = Duration::from_millis(400);
    fake.fault(0, Fault::RefuseLate(late, expired));
    assert_eq!(orders.increment("n", 1).await.unwrap().number, 1);
    let deadlines: Vec<u64> = fake.seen("increment").iter().map(|seen| seen.deadline_ms).collect();
    assert!(deadlines.len() == 2 && deadlines[1] <= deadlines[0] - 400, "{deadlines:?}");
}
