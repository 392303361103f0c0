//! Client failover on real nodes: a keyspace that is recreated, and a leader or follower that is paused.

#[path = "../../../client/examples/tour.rs"]
#[allow(dead_code, reason = "the example's `main` is not called here")]
mod tour;

use crate::cluster::{Cluster, FAST_ELECTIONS, WAIT_TIMEOUT, calls, wait_until};
use futures::future::try_join_all;
use kvorum_api::proto::{self, read_level::Kind};
use kvorum_client::{Client, Cp, Keyspace, Options, ReadLevel, Transport, admin::KeyspaceSpec};
use rustix::process::Signal;
use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{task::JoinSet, time::Instant};

async fn client_of(cluster: &Cluster) -> Client {
    let options = Options { timeout: WAIT_TIMEOUT, attempt_timeout: Duration::from_millis(500), ..Options::default() };
    Client::connect(cluster.endpoints(), options).await.unwrap()
}

#[tokio::test]
async fn tour_example_runs() {
    let cluster = Cluster::start(1).await;
    tour::tour(cluster.endpoints()).await.unwrap();
}

/// After another client drops and recreates the keyspace, new sessions and scans use the new one, and a session of the
/// dropped one is rejected.
#[tokio::test]
async fn live_client_follows_a_recreated_keyspace() {
    let cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    let admin = client_of(&cluster).await.admin();
    let spec = KeyspaceSpec { shard_by: "hash".to_owned(), shards: 2, ..KeyspaceSpec::default() };
    admin.create_keyspace_from("orders", spec.clone().into()).await.unwrap();
    let live = client_of(&cluster).await;
    let orders = live.keyspace("orders");
    let old = orders.session();
    old.put("k", "old").await.unwrap();
    for round in 0..3 {
        admin.drop_keyspace("orders").await.unwrap();
        let created = admin.create_keyspace_from("orders", spec.clone().into()).await.unwrap();
        // Nodes learn of it at different times; until then they reject requests or serve the dropped keyspace.
        let session = wait_until("the new keyspace to be written", || async {
            let session = orders.session();
            let written = session.put("k", round.to_string()).await.ok()?;
            // A leader that has not seen the drop may have applied the write to the dropped keyspace.
            created.shards.iter().any(|shard| shard.id == written.receipt.shard.0).then_some(session)
        })
        .await;
        for _ in 0..10 {
            let read =
                wait_until("every node to know the new keyspace", || async { session.get("k").await.ok() }).await;
            assert_eq!(read.entry.map(|entry| entry.value), Some(round.to_string().into()));
            assert_eq!(read.receipt.level, Some(ReadLevel::Session));
        }
        let mut scan = orders.scan().await.unwrap();
        assert_eq!(scan.next().await.unwrap().map(|entry| entry.value), Some(round.to_string().into()));
        assert!(scan.next().await.unwrap().is_none());
    }
    for error in [old.get("k").await.unwrap_err(), old.put("k", "v").await.unwrap_err()] {
        assert!(error.to_string().contains("session_token"), "{error}");
    }
}

/// No attempt times out before its call does, so a call succeeds only by finding the new leader.
#[tokio::test]
async fn calls_leave_a_paused_leader_once_it_is_replaced() {
    let mut cluster = Cluster::start_with(3, |_| format!("{FAST_ELECTIONS}[balance]\nenabled = false\n")).await;
    let options = Options {
        timeout: WAIT_TIMEOUT,
        attempt_timeout: WAIT_TIMEOUT,
        connect_timeout: WAIT_TIMEOUT,
        ..Options::default()
    };
    let connect = |endpoints: Vec<String>, transport| {
        Client::new(endpoints, options.clone().transport(transport)).unwrap().keyspace("default")
    };
    let streamed = connect(cluster.endpoints(), Transport::Stream);
    let unary = connect(cluster.endpoints(), Transport::Unary);
    streamed.increment("n", 1).await.unwrap();
    unary.increment("n", 1).await.unwrap();
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    // This one learns the map from the follower, and then waits for the leader's handshake.
    let unconnected =
        connect(vec![cluster.node(follower).address(), cluster.node(leader).address()], Transport::Stream);
    let mut plain = cluster.node(follower).kv();
    plain.increment(calls::increment("n", 1)).await.unwrap();

    cluster.node(leader).signal(Signal::STOP);
    // The forwarding node's attempts have the default timeout, so this checks only that it applies the write once.
    let mut request = tonic::Request::new(calls::increment("n", 1));
    request.set_timeout(WAIT_TIMEOUT);
    let increments = [&streamed, &unary, &unconnected].map(|keyspace| keyspace.increment("n", 1).into_future());
    let (counted, read, forwarded) =
        tokio::join!(try_join_all(increments), streamed.get("n").into_future(), plain.increment(request));
    counted.unwrap();
    read.unwrap();
    forwarded.unwrap();

    // The former leader now reads the first copies of these writes.
    cluster.node(leader).signal(Signal::CONT);
    cluster.node(leader).ready().await;
    assert_eq!(streamed.increment("n", 1).await.unwrap().number, 8);
}

/// The acknowledged values of a counter, with their times.
type Acknowledged = Arc<Mutex<Vec<(Instant, u64)>>>;

const BOUND: Duration = Duration::from_millis(200);

async fn count_up(keyspace: Keyspace<Cp>, stop: Arc<AtomicBool>, acknowledged: Acknowledged) {
    while !stop.load(Ordering::Acquire) {
        let counted = keyspace.increment("n", 1).await.unwrap();
        acknowledged.lock().unwrap().push((Instant::now(), u64::try_from(counted.number).unwrap()));
    }
}

/// Asserts that a read reflects every increment acknowledged at least `BOUND` before it was sent. A missing key counts
/// as 0.
#[track_caller]
fn check(acknowledged: &Acknowledged, sent: Instant, value: Option<&[u8]>) {
    let value: u64 = value.map_or(0, |value| std::str::from_utf8(value).unwrap().parse().unwrap());
    let acknowledged = acknowledged.lock().unwrap();
    let due = acknowledged.iter().rev().find(|(at, _)| *at + BOUND <= sent).map_or(0, |(_, number)| *number);
    assert!(value >= due, "{value} is older than {BOUND:?}: {due} had been acknowledged");
}

/// Reads repeatedly from one node, and returns the times of its successful responses.
async fn read_from_node(
    mut node: proto::kv_client::KvClient<tonic::transport::Channel>,
    stop: Arc<AtomicBool>,
    acknowledged: Acknowledged,
) -> Vec<Instant> {
    let mut responses = Vec::new();
    while !stop.load(Ordering::Acquire) {
        let bound_ms = u32::try_from(BOUND.as_millis()).unwrap();
        let level = Some(proto::ReadLevel { kind: Kind::Bounded.into(), staleness_ms_max: bound_ms });
        let mut request = tonic::Request::new(proto::GetRequest { level, ..calls::get("n") });
        request.set_timeout(Duration::from_secs(10));
        let sent = Instant::now();
        if let Ok(reply) = node.get(request).await {
            check(&acknowledged, sent, reply.into_inner().entry.map(|entry| entry.value).as_deref());
            responses.push(Instant::now());
        }
    }
    responses
}

/// While a follower is paused, other replicas serve `bounded` reads. After it resumes, it serves them only once it has
/// confirmed its staleness again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bounded_read_respects_its_bound_while_a_follower_is_paused() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    let leader = cluster.leader().await;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let keyspace = client_of(&cluster).await.keyspace("default");
    keyspace.increment("n", 1).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Acknowledged::default();
    let mut writer = JoinSet::new();
    writer.spawn(count_up(client_of(&cluster).await.keyspace("default"), stop.clone(), acknowledged.clone()));
    let mut reader = JoinSet::new();
    reader.spawn(read_from_node(cluster.node(follower).kv(), stop.clone(), acknowledged.clone()));
    let read = async || {
        let sent = Instant::now();
        let reply = keyspace.get("n").level(ReadLevel::Bounded(BOUND)).await.unwrap();
        check(&acknowledged, sent, reply.entry.map(|entry| entry.value).as_deref());
        reply.receipt.node.0
    };
    wait_until("the follower to answer", || async { (read().await == follower).then_some(()) }).await;
    cluster.node(follower).signal(Signal::STOP);
    let stopped = Instant::now();
    let mut responses = 0;
    while stopped.elapsed() < Duration::from_secs(10) {
        read().await;
        responses += 1;
    }
    let resumed = Instant::now();
    cluster.node(follower).signal(Signal::CONT);
    wait_until("the follower to answer again", || async { (read().await == follower).then_some(()) }).await;
    stop.store(true, Ordering::Release);
    let follower_responses = reader.join_next().await.unwrap().unwrap();
    writer.join_next().await.unwrap().unwrap();
    assert!(responses > 10, "others answered while it was stopped: {responses}");
    assert!(follower_responses.iter().any(|at| *at >= resumed), "the follower served direct reads after it resumed");
}
