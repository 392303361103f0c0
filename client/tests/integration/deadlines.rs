//! Client deadlines against the fake cluster: the error a timed-out call reports, and which nodes it marks
//! unresponsive.

use crate::fake::{Fake, Fault, ScriptedError};
use kvorum_client::{Client, ClientError, Cp, Effect, Keyspace, Options, Transport};
use std::time::Duration;
use tonic::Code;

/// Long enough for any machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// For calls that should time out, but only after one response, even on a busy machine.
const DEADLINE: Duration = Duration::from_secs(4);

/// Only a call's deadline ends a wait, and an open breaker stays open.
fn orders_of(fake: &Fake, transport: Transport) -> Keyspace<Cp> {
    let options = Options {
        timeout: LONG_TIMEOUT,
        attempt_timeout: LONG_TIMEOUT,
        connect_timeout: LONG_TIMEOUT,
        avoid: LONG_TIMEOUT,
        ..Options::default()
    };
    Client::new(fake.endpoints(), options.transport(transport)).unwrap().keyspace("orders")
}

/// The leader delays its next caller by more than half of [`DEADLINE`], then hangs on the retry.
async fn cluster_with_truncated_last_attempt(nodes: usize, transport: Transport) -> (Fake, Keyspace<Cp>) {
    let fake = Fake::start(nodes);
    let orders = orders_of(&fake, transport);
    orders.put("a", "1").await.unwrap();
    let later = [("effect", "none"), ("retry", "later"), ("retry_after_ms", "2100")];
    fake.fault(0, Fault::Refuse(ScriptedError::new(Code::Unavailable, "INSTALLING", &later)));
    fake.fault(0, Fault::Hang);
    (fake, orders)
}

#[tokio::test]
async fn truncated_attempt_keeps_earlier_reason_and_breaker_closed() {
    let check = async |transport| {
        let (fake, orders) = cluster_with_truncated_last_attempt(2, transport).await;
        let error = orders.get("a").timeout(DEADLINE).await.unwrap_err();
        assert_eq!(error.failure().unwrap().reason, "INSTALLING", "{error}");
        assert_eq!(fake.seen("get").len(), 2);
        let reply = orders.get("a").timeout(LONG_TIMEOUT / 2).await;
        assert_eq!(reply.expect("the leader's breaker is closed").receipt.node.0, 1);
    };
    tokio::join!(check(Transport::Stream), check(Transport::Unary));
}

#[tokio::test]
async fn truncated_attempt_forces_handshake_before_next_write() {
    let (fake, orders) = cluster_with_truncated_last_attempt(1, Transport::Stream).await;
    orders.get("a").timeout(DEADLINE).await.unwrap_err();
    fake.world.lock().frozen.insert(0);
    let error = orders.put("a", "2").timeout(DEADLINE / 4).await.unwrap_err();
    assert_eq!(error.effect(), Effect::None, "{error}");
}

#[tokio::test]
async fn scan_avoids_node_that_hung_last_time() {
    let fake = Fake::start(2);
    fake.world.lock().leader = Some(1);
    fake.world.lock().frozen.insert(0);
    let orders = orders_of(&fake, Transport::Stream);
    // Too short for the other endpoint to be tried in parallel.
    orders.scan().timeout(Duration::from_millis(200)).await.unwrap_err();
    orders.scan().timeout(DEADLINE).await.unwrap();
    assert!(fake.world.lock().frozen_requests.len() <= 1, "the frozen node was asked again");
}

/// The first attempt gets the call's whole timeout, which is shorter than the attempt timeout.
#[tokio::test]
async fn short_timeout_caller_learns_to_skip_hung_node() {
    let fake = Fake::start(2);
    let orders = orders_of(&fake, Transport::Stream);
    orders.put("a", "1").await.unwrap();
    fake.fault(0, Fault::Hang);
    let error = orders.get("a").timeout(DEADLINE / 4).await.unwrap_err();
    assert_eq!(error.failure().unwrap().reason, "NO_ANSWER");
    fake.world.lock().leader = Some(1);
    orders.get("a").await.unwrap();
    assert_eq!(fake.seen("get").iter().map(|seen| seen.node).collect::<Vec<_>>(), [0, 1]);
}

#[tokio::test]
async fn truncated_write_is_unknown_and_reports_earlier_failure() {
    let (_fake, orders) = cluster_with_truncated_last_attempt(1, Transport::Stream).await;
    let error = orders.put("a", "2").timeout(DEADLINE).await.unwrap_err();
    assert!(error.to_string().contains("told by the script"), "{error}");
    let ClientError::Unknown(unknown) = error else { panic!("{error}") };
    assert!(unknown.retry_within(LONG_TIMEOUT).await.is_ok());
}

/// As a watch does that is left unpolled while it reconnects.
#[tokio::test]
async fn call_left_unpolled_while_connecting_blocks_no_other_call() {
    for has_handshake in [false, true] {
        let fake = Fake::start(1);
        let orders = orders_of(&fake, Transport::Stream);
        if has_handshake {
            orders.scan().await.unwrap();
        }
        let mut unpolled = Box::pin(orders.put("a", "1").into_future());
        assert!(futures::poll!(&mut unpolled).is_pending());
        orders.put("b", "2").timeout(DEADLINE).await.unwrap();
        unpolled.await.unwrap();
        assert_eq!(fake.world.lock().handshakes, 1);
    }
}

#[tokio::test]
async fn call_with_a_short_timeout_keeps_no_other_call_from_the_leader() {
    let fake = Fake::start(2);
    let orders = orders_of(&fake, Transport::Stream);
    orders.put("a", "1").await.unwrap();
    fake.fault(0, Fault::Hang);
    orders.get("a").timeout(DEADLINE / 8).await.unwrap_err();
    orders.put("a", "2").timeout(DEADLINE).await.unwrap();
}
