//! The client against an AP keyspace of the fake cluster: any replica serves, and no write is applied twice.

use crate::fake::{Fake, Fault, ScriptedError};
use kvorum_api::{Retry, SessionToken};
use kvorum_client::{Ap, Client, ClientError, Effect, Keyspace, Options, Transport, WriteAck};
use std::{collections::BTreeSet, time::Duration};
use tonic::Code;

/// Long enough for any machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// Three nodes; the second leads the CP shards.
fn fake() -> Fake {
    let fake = Fake::start(3);
    let mut world = fake.world.lock();
    world.keyspaces.push(("carts", "ap"));
    world.leader = Some(1);
    drop(world);
    fake
}

async fn carts(fake: &Fake, transport: Transport) -> Keyspace<Ap> {
    let options = Options { timeout: LONG_TIMEOUT, attempt_timeout: LONG_TIMEOUT, ..Options::default() };
    let client = Client::connect(fake.endpoints(), options.transport(transport)).await.unwrap();
    client.keyspace("carts").leaderless()
}

#[tokio::test]
async fn ap_write_has_no_id_and_carries_its_ack_level() {
    for transport in [Transport::Stream, Transport::Unary] {
        let fake = fake();
        let carts = carts(&fake, transport).await;
        for (key, ack) in [("a", WriteAck::One), ("b", WriteAck::Quorum), ("c", WriteAck::All)] {
            let written = carts.put(key, "v").ack(ack).await.unwrap();
            assert_eq!(written.request_id, None);
        }
        carts.delete("a").await.unwrap();
        let seen: Vec<_> = fake.world.lock().seen.iter().map(|seen| (seen.ack.clone(), seen.sequence)).collect();
        let expected = ["one", "quorum", "all", ""].map(|ack| (ack.to_owned(), 0));
        assert_eq!(seen, expected, "each write is sent once, {transport:?}");
    }
}

/// Replicas without a recent latency sample are tried first; after that the fastest is used.
#[tokio::test]
async fn every_replica_gets_a_latency_sample() {
    let fake = fake();
    let carts = carts(&fake, Transport::Stream).await;
    for key in 0..12 {
        carts.put(key.to_string(), "v").await.unwrap();
    }
    let nodes: BTreeSet<usize> = fake.world.lock().seen.iter().map(|seen| seen.node).collect();
    assert_eq!(nodes.len(), 3, "{nodes:?}");
}

/// AP keyspaces do not deduplicate, so the caller decides what to do after an unknown outcome.
#[tokio::test]
async fn ap_write_with_unknown_outcome_is_not_retried() {
    for transport in [Transport::Stream, Transport::Unary] {
        let fake = fake();
        let carts = carts(&fake, transport).await;
        (0..3).for_each(|node| fake.fault(node, Fault::ApplyThenLose));
        let error = carts.put("k", "v").await.unwrap_err();
        assert!(matches!(&error, ClientError::Failed(failure) if failure.effect == Effect::Unknown), "{error:?}");
        assert_eq!((fake.applied(), fake.seen("put").len(), error.request_id()), (1, 1, None), "{transport:?}");
    }
}

#[tokio::test]
async fn ap_write_gets_all_the_time_of_its_call_and_is_not_to_be_repeated() {
    let fake = fake();
    let options = Options { timeout: LONG_TIMEOUT, attempt_timeout: Duration::from_millis(50), ..Options::default() };
    let carts = Client::connect(fake.endpoints(), options).await.unwrap().keyspace("carts").leaderless();
    let metadata = [("effect", "unknown"), ("retry", "same_request_id")];
    for node in 0..3 {
        let late = ScriptedError::new(Code::Unavailable, "STOPPED", &metadata);
        fake.fault(node, Fault::RefuseLate(Duration::from_millis(600), late));
    }
    let error = carts.put("k", "v").await.unwrap_err();
    let failure = error.failure().unwrap();
    assert_eq!((failure.reason.as_str(), failure.retry), ("STOPPED", Retry::Never), "{error}");
    assert!(fake.seen("put")[0].deadline_ms > 1_000);
}

#[tokio::test]
async fn calls_that_overloaded_nodes_refuse_end_with_the_retry_budget() {
    let fake = fake();
    let carts = carts(&fake, Transport::Stream).await;
    for node in (0..3).cycle().take(60_000) {
        let metadata = [("effect", "none"), ("retry", "later"), ("retry_after_ms", "1")];
        fake.fault(node, Fault::Refuse(ScriptedError::new(Code::ResourceExhausted, "OVERLOADED", &metadata)));
    }
    let put = |number: u32| carts.put(number.to_string(), "v").into_future();
    for result in futures::future::join_all((0..500).map(put)).await {
        let error = result.unwrap_err();
        assert_eq!((error.failure().unwrap().reason.as_str(), error.effect()), ("OVERLOADED", Effect::None));
    }
    let earned_by_time = 50 * LONG_TIMEOUT.as_secs() as usize;
    assert!((1_524..1_524 + earned_by_time).contains(&fake.seen("put").len()), "{}", fake.seen("put").len());
}

#[tokio::test]
async fn attempts_get_all_the_time_of_their_calls_after_many_timeouts_at_live_nodes() {
    let fake = fake();
    let options = Options { timeout: LONG_TIMEOUT, attempt_timeout: Duration::from_secs(5), ..Options::default() };
    let orders = Client::connect(fake.endpoints(), options).await.unwrap().keyspace("orders");
    let deadline_ms = || fake.seen("put").last().unwrap().deadline_ms;
    orders.put("k", "v").await.unwrap();
    assert!(deadline_ms() < 10_000);
    for _ in 0..64 {
        let metadata = [("effect", "unknown"), ("retry", "same_request_id")];
        fake.fault(1, Fault::Refuse(ScriptedError::new(Code::DeadlineExceeded, "DEADLINE_EXCEEDED", &metadata)));
    }
    let put = |number: u32| orders.put(number.to_string(), "v").into_future();
    futures::future::try_join_all((0..64).map(put)).await.unwrap();
    assert!(deadline_ms() > 10_000);
}

#[tokio::test]
async fn ap_write_without_effect_is_retried_on_another_replica() {
    let mut fake = fake();
    let carts = carts(&fake, Transport::Stream).await;
    let error = || ScriptedError::new(Code::Unavailable, "INSTALLING", &[("effect", "none"), ("retry", "elsewhere")]);
    fake.fault(0, Fault::Refuse(error()));
    fake.fault(2, Fault::Refuse(error()));
    carts.put("k", "1").await.unwrap();
    assert_eq!(fake.applied(), 1);
    fake.stop(1);
    fake.stop(2);
    carts.put("k", "2").await.unwrap();
    assert_eq!(fake.value("k").as_deref(), Some("2"), "one replica is enough, without a leader");
}

#[tokio::test]
async fn slow_read_is_hedged_to_another_replica() {
    let fake = fake();
    let carts = carts(&fake, Transport::Stream).await;
    carts.put("k", "v").await.unwrap();
    // On a busy machine a read may find the hedge budget spent, or be slow before it is sent.
    for _ in 0..20 {
        fake.world.lock().faults.clear();
        for _ in 0..40 {
            carts.get("k").await.unwrap();
        }
        let nearest = fake.seen("get").last().unwrap().node;
        fake.fault(nearest, Fault::Hang);
        let Ok(found) = tokio::time::timeout(Duration::from_secs(1), carts.get("k")).await else { continue };
        assert_eq!(&found.unwrap().entry.unwrap().value[..], b"v");
        if fake.world.lock().faults.values().all(|faults| faults.is_empty()) {
            return;
        }
    }
    panic!("no read sent to a hung node was served by another");
}

/// An implicit session may depend on a node that is gone for good, so it fails once and resets. An explicit session
/// keeps its guarantee.
#[tokio::test]
async fn unmet_implicit_session_resets_but_explicit_one_does_not() {
    let fake = fake();
    fake.world.lock().read_level = "session";
    let carts = carts(&fake, Transport::Stream).await;
    let session = carts.session();
    carts.put("k", "v").await.unwrap();
    session.put("k", "v").await.unwrap();
    for (is_session, has_seen) in [(false, false), (true, true)] {
        let get = || if is_session { session.get("k") } else { carts.get("k") };
        let has_token = || !SessionToken::decode(&fake.seen("get").last().unwrap().token).unwrap().shards.is_empty();
        get().await.unwrap();
        assert!(has_token());
        let error = || {
            ScriptedError::new(Code::FailedPrecondition, "SESSION_NOT_MET", &[("effect", "none"), ("retry", "never")])
        };
        (0..3).for_each(|node| fake.fault(node, Fault::Refuse(error())));
        get().await.unwrap_err();
        fake.world.lock().faults.clear();
        get().await.unwrap();
        assert_eq!(has_token(), has_seen, "session: {is_session}");
    }
}
