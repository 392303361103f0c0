//! Failover from a silent leader against the fake cluster. No attempt times out before its call does.

use crate::fake::{Fake, Fault, ScriptedError};
use kvorum_client::{Client, Cp, Effect, Keyspace, Options, Routing, Transport};
use std::time::Duration;
use tonic::Code;

const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// For calls that should time out: longer than a failover takes.
const DEADLINE: Duration = Duration::from_millis(1_500);

/// A client that has written to the leader. Behind a load balancer, that is its only endpoint.
async fn connect(fake: &Fake, transport: Transport, routing: Routing) -> Keyspace<Cp> {
    let options = Options {
        timeout: LONG_TIMEOUT,
        attempt_timeout: LONG_TIMEOUT,
        connect_timeout: LONG_TIMEOUT,
        transport,
        ..Options::default()
    };
    let endpoints = if routing == Routing::Endpoints { vec![fake.address(0)] } else { fake.endpoints() };
    let orders = Client::new(endpoints, options).unwrap().with_routing(routing).keyspace("orders");
    orders.put("a", "1").await.unwrap();
    orders
}

fn replace_leader(fake: &Fake) {
    let mut world = fake.world.lock();
    world.frozen.extend([0, 1]);
    world.leader = Some(2);
}

#[tokio::test]
async fn write_that_a_silent_leader_applied_is_resent_to_its_successor_and_applies_once() {
    let check = async |transport| {
        let fake = Fake::start(3);
        let orders = connect(&fake, transport, Routing::Auto).await;
        fake.fault(0, Fault::ApplyThenHang);
        let fail = async {
            while fake.value("n").is_none() {
                tokio::task::yield_now().await;
            }
            replace_leader(&fake);
        };
        let (counted, ()) = tokio::join!(orders.increment("n", 1).into_future(), fail);
        assert_eq!(counted.unwrap().number, 1);
        assert_eq!(fake.seen("increment").iter().map(|seen| seen.node).collect::<Vec<_>>(), [0, 2]);
    };
    tokio::join!(check(Transport::Stream), check(Transport::Unary));
}

/// The cached leader is a candidate when the call arrives, so it gives no hint. It then wins.
#[tokio::test]
async fn call_leaves_a_silent_node_that_is_not_the_cached_leader() {
    let fake = Fake::start(3);
    let orders = connect(&fake, Transport::Stream, Routing::Auto).await;
    let details = [("effect", "none"), ("retry", "elsewhere")];
    fake.fault(0, Fault::Refuse(ScriptedError::new(Code::FailedPrecondition, "NOT_LEADER", &details)));
    fake.world.lock().frozen.extend([1, 2]);
    assert_eq!(orders.increment("n", 1).await.unwrap().number, 1);
}

#[tokio::test]
async fn waiting_calls_share_their_polls() {
    let fake = Fake::start(3);
    let orders = connect(&fake, Transport::Stream, Routing::Auto).await;
    replace_leader(&fake);
    let replies = orders.get_many((0..200).map(|number| format!("k{number}"))).await;
    assert!(replies.iter().all(Result::is_ok));
    assert!(fake.world.lock().handshakes < 50);
}

/// A node that stalls on a busy machine is rightly left, so the test then starts again.
#[tokio::test]
async fn node_that_answers_a_ping_keeps_its_call() {
    for _ in 0..10 {
        let fake = Fake::start(3);
        let orders = connect(&fake, Transport::Stream, Routing::Auto).await;
        fake.fault(0, Fault::Hang);
        fake.world.lock().leader = Some(2);
        if orders.put("a", "2").timeout(DEADLINE).await.is_err() {
            return;
        }
    }
    panic!("every call left the node");
}

#[tokio::test]
async fn write_without_id_or_behind_a_load_balancer_stays_with_a_silent_node() {
    let fake = Fake::start(3);
    let direct = connect(&fake, Transport::Stream, Routing::Auto).await;
    let balanced = connect(&fake, Transport::Stream, Routing::Endpoints).await;
    replace_leader(&fake);
    let (without_id, forwarded) = tokio::join!(
        direct.put("a", "2").without_request_id().timeout(DEADLINE).into_future(),
        balanced.put("a", "3").timeout(DEADLINE).into_future(),
    );
    for error in [without_id.unwrap_err(), forwarded.unwrap_err()] {
        assert_eq!(error.effect(), Effect::Unknown);
        assert!(error.failure().unwrap().leader.is_none(), "a successor ended the attempt: {error}");
    }
    assert_eq!(fake.value("a").as_deref(), Some("1"));
}
