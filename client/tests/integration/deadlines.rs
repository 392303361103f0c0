//! The library against a scripted cluster when a call runs out of time: what it says, and whom it takes for silent.

use crate::fake::{Fake, Fault, Told};
use kvorum_client::{Client, ClientError, Cp, Effect, Keyspace, Options, Transport};
use std::time::Duration;
use tonic::Code;

/// Long enough for any machine.
const PATIENCE: Duration = Duration::from_secs(30);

/// For a call that is to run out of time, but not before it has been answered once on a busy machine.
const DEADLINE: Duration = Duration::from_secs(4);

/// Only the deadline of a call ends a wait, and a node that is taken for silent stays so.
fn orders_of(fake: &Fake, transport: Transport) -> Keyspace<Cp> {
    let options = Options {
        timeout: PATIENCE,
        attempt_timeout: PATIENCE,
        connect_timeout: PATIENCE,
        avoid: PATIENCE,
        ..Options::default()
    };
    Client::new(fake.endpoints(), options.transport(transport)).unwrap().keyspace("orders")
}

/// The leader has its next caller wait for more than half of [`DEADLINE`], and then never answers it.
async fn with_a_last_attempt_that_is_cut_short(nodes: usize, transport: Transport) -> (Fake, Keyspace<Cp>) {
    let fake = Fake::start(nodes);
    let orders = orders_of(&fake, transport);
    orders.put("a", "1").await.unwrap();
    let later = [("effect", "none"), ("retry", "later"), ("retry_after_ms", "2100")];
    fake.fault(0, Fault::Refuse(Told::new(Code::Unavailable, "INSTALLING", &later)));
    fake.fault(0, Fault::Hang);
    (fake, orders)
}

#[tokio::test]
async fn an_attempt_cut_short_by_the_deadline_hides_no_reason_and_opens_no_breaker() {
    let through = async |transport| {
        let (fake, orders) = with_a_last_attempt_that_is_cut_short(2, transport).await;
        let error = orders.get("a").timeout(DEADLINE).await.unwrap_err();
        assert_eq!(error.failure().unwrap().reason, "INSTALLING", "{error}");
        assert_eq!(fake.seen("get").len(), 2);
        let reply = orders.get("a").timeout(PATIENCE / 2).await;
        assert_eq!(reply.expect("the leader is not left alone").receipt.node.0, 1);
    };
    tokio::join!(through(Transport::Stream), through(Transport::Unary));
}

#[tokio::test]
async fn after_an_attempt_cut_short_the_node_is_greeted_before_it_gets_a_write() {
    let (fake, orders) = with_a_last_attempt_that_is_cut_short(1, Transport::Stream).await;
    orders.get("a").timeout(DEADLINE).await.unwrap_err();
    fake.world.lock().frozen.insert(0);
    let error = orders.put("a", "2").timeout(DEADLINE / 4).await.unwrap_err();
    assert_eq!(error.effect(), Effect::None, "{error}");
}

#[tokio::test]
async fn a_scan_whose_time_went_to_a_node_that_hangs_begins_with_another_next_time() {
    let fake = Fake::start(2);
    fake.world.lock().leader = Some(1);
    fake.world.lock().frozen.insert(0);
    let orders = orders_of(&fake, Transport::Stream);
    // Too short for the other endpoint to be tried in parallel.
    orders.scan().timeout(Duration::from_millis(200)).await.unwrap_err();
    orders.scan().timeout(DEADLINE).await.unwrap();
    assert!(fake.world.lock().asked_frozen.len() <= 1, "the frozen node was asked again");
}

/// Its first attempt has all of its time, which is less than an attempt may take.
#[tokio::test]
async fn a_caller_in_a_hurry_learns_to_pass_over_a_node_that_hangs() {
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
async fn a_write_cut_short_by_the_deadline_is_in_doubt_and_says_what_held_it_up() {
    let (_fake, orders) = with_a_last_attempt_that_is_cut_short(1, Transport::Stream).await;
    let error = orders.put("a", "2").timeout(DEADLINE).await.unwrap_err();
    assert!(error.to_string().contains("before that: told by the script"), "{error}");
    let ClientError::Unknown(unknown) = error else { panic!("{error}") };
    assert!(unknown.retry_within(PATIENCE).await.is_ok());
}
