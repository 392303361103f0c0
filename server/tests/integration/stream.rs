//! `KvStream` on real nodes with multi-shard keyspaces, and the admin operations on those keyspaces.

use crate::cluster;
use crate::cluster::{
    Cluster, Kvd,
    calls::{self, refusal},
    http, wait_until,
};
use bytes::Bytes;
use kvorum_api::{
    ReadLevel, SessionToken, Sharding,
    frame::{Body, Call, Condition, Failure, Operation, Outcome, Request, RequestIdSuffix, ResponseFrame},
    proto::{self, admin_client::AdminClient, kv_stream_client::KvStreamClient},
};
use kvorum_client::{Client, Options};
use std::collections::BTreeMap;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming, transport::Channel};

/// One stream to one node.
struct Stream {
    frames: mpsc::Sender<proto::StreamFrame>,
    replies: Streaming<proto::StreamFrame>,
}

impl Stream {
    async fn open(node: &Kvd) -> Stream {
        let (frames, received) = mpsc::channel(16);
        let mut client = KvStreamClient::new(node.channel()).max_decoding_message_size(64 << 20);
        let replies = client.exchange(ReceiverStream::new(received)).await.unwrap().into_inner();
        Stream { frames, replies }
    }

    async fn send(&self, request: &Request) {
        self.frames.send(proto::StreamFrame { body: request.encode() }).await.unwrap();
    }

    /// Receives `count` responses, keyed by call id.
    async fn responses(&mut self, count: usize) -> BTreeMap<u64, Outcome> {
        let mut responses = BTreeMap::new();
        while responses.len() < count {
            let frame = self.replies.message().await.unwrap().expect("the stream goes on");
            let reply = ResponseFrame::decode(frame.body).unwrap();
            responses.extend(reply.answers.into_iter().map(|response| (response.id, response.outcome)));
        }
        responses
    }

    async fn call(&mut self, request: &Request) -> BTreeMap<u64, Outcome> {
        self.send(request).await;
        self.responses(request.calls.len()).await
    }

    async fn final_status(&mut self) -> Status {
        loop {
            match self.replies.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the stream ended without an error status"),
                Err(status) => return status,
            }
        }
    }
}

fn request_frame(keyspace: &str, calls: Vec<Call>) -> Request {
    Request { keyspace: keyspace.to_owned(), client: 9, lowest_unanswered: 1, calls, ..Request::default() }
}

fn put(key: &str, value: impl AsRef<[u8]>) -> Operation {
    Operation::Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_ref()),
        ttl_ms: None,
        condition: Condition::None,
        return_previous: false,
    }
}

fn write(id: u64, operation: Operation) -> Call {
    Call { id, deadline_ms: 20_000, epoch: 0, ack: None, body: Body::Single { request: None, operation } }
}

fn get(id: u64, key: &str, level: Option<ReadLevel>) -> Call {
    let body = Body::Get { key: Bytes::copy_from_slice(key.as_bytes()), level };
    Call { id, deadline_ms: 20_000, epoch: 0, ack: None, body }
}

fn value(outcome: &Outcome) -> Option<&[u8]> {
    match outcome {
        Outcome::Found { entry, .. } => entry.as_ref().map(|entry| entry.value.as_ref()),
        other => panic!("expected an answer to a get, got {other:?}"),
    }
}

fn failure(outcome: &Outcome) -> &Failure {
    match outcome {
        Outcome::Failed(failure) => failure,
        other => panic!("expected a failure, got {other:?}"),
    }
}

#[tokio::test]
async fn each_call_of_a_frame_gets_its_own_response() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let mut stream = Stream::open(node).await;
    let puts = (0..500).map(|id| write(id, put(&format!("k{id}"), format!("v{id}")))).collect();
    let written = stream.call(&request_frame("default", puts)).await;
    assert!(written.values().all(|outcome| matches!(outcome, Outcome::Written { applied: true, .. })));
    let gets = (0..500).map(|id| get(id, &format!("k{id}"), None)).collect();
    for (id, outcome) in stream.call(&request_frame("default", gets)).await {
        assert_eq!(value(&outcome), Some(format!("v{id}").as_bytes()), "k{id}");
    }
    let increment = Operation::Increment { key: "n".into(), delta: 5, return_previous: false };
    let guarded = Operation::Put {
        key: "k1".into(),
        value: "other".into(),
        ttl_ms: None,
        condition: Condition::Absent,
        return_previous: false,
    };
    let batch = Body::Batch { request: None, operations: vec![put("a", "1"), put("b", "2")] };
    let batch = Call { id: 3, deadline_ms: 0, epoch: 0, ack: None, body: batch };
    let responses = stream.call(&request_frame("default", vec![write(1, increment), write(2, guarded), batch])).await;
    let Outcome::Written { results, .. } = &responses[&1] else { panic!("{:?}", responses[&1]) };
    assert_eq!(results[0].number, Some(5));
    assert!(matches!(&responses[&2], Outcome::Written { applied: false, .. }));
    assert!(matches!(&responses[&3], Outcome::Written { applied: true, results, .. } if results.len() == 2));
    let (_, metrics) = http(node.ports.admin, "/metrics").unwrap();
    for line in
        ["kv_server_stream_frames_total{direction=\"in\"} 3", "kv_server_requests_total{op=\"get\",outcome=\"ok\"} 500"]
    {
        assert!(metrics.contains(line), "{line} is missing in:\n{metrics}");
    }
}

/// A repeated request id returns the first outcome, as it does for unary calls.
#[tokio::test]
async fn request_id_repeated_on_another_stream_is_applied_once() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let stamp = node.kv().handshake(proto::HandshakeRequest::default()).await.unwrap().into_inner().stamp;
    let request = Some(RequestIdSuffix { sequence: 1, first_sent: kvorum_api::Stamp(stamp) });
    let operation = Operation::Increment { key: "n".into(), delta: 1, return_previous: false };
    let call = Call { body: Body::Single { request, operation }, ..get(1, "", None) };
    let mut numbers = Vec::new();
    for is_repeated in [false, true] {
        let responses = Stream::open(node).await.call(&request_frame("default", vec![call.clone()])).await;
        let Outcome::Written { repeated, results, .. } = &responses[&1] else { panic!("{:?}", responses[&1]) };
        assert_eq!(*repeated, is_repeated);
        numbers.push(results[0].number);
    }
    assert_eq!(numbers, [Some(1), Some(1)]);
}

#[tokio::test]
async fn malformed_frame_ends_only_its_own_stream() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let mut stream = Stream::open(node).await;
    stream.call(&request_frame("default", vec![write(1, put("k", "v"))])).await;
    stream.frames.send(proto::StreamFrame { body: Bytes::from_static(b"\xff\xff") }).await.unwrap();
    let error = calls::ErrorDetails::of(&stream.final_status().await);
    assert_eq!((error.code, error.reason.as_str(), error.effect()), (Code::InvalidArgument, "MALFORMED", "none"));
    assert_eq!(error.metadata["field"], "frame");
    let responses = Stream::open(node).await.call(&request_frame("default", vec![get(1, "k", None)])).await;
    assert_eq!(value(&responses[&1]), Some(&b"v"[..]));
}

#[tokio::test]
async fn graceful_stop_ends_streams_with_draining() {
    let mut cluster = Cluster::start(1).await;
    let mut stream = Stream::open(&cluster.nodes[0]).await;
    stream.call(&request_frame("default", vec![write(1, put("k", "v"))])).await;
    let stopping = tokio::join!(cluster.node(1).stop(), async {
        let error = calls::ErrorDetails::of(&stream.final_status().await);
        assert_eq!((error.reason.as_str(), error.effect()), ("DRAINING", "none"));
    });
    assert!(stopping.0.success(), "an open stream does not block shutdown");
}

async fn admin(node: &Kvd) -> AdminClient<Channel> {
    AdminClient::new(node.channel())
}

fn hashed(shards: u32) -> Option<proto::KeyspaceSpec> {
    Some(proto::KeyspaceSpec { shard_by: "hash".into(), shards, ..proto::KeyspaceSpec::default() })
}

async fn create(node: &Kvd, name: &str, spec: Option<proto::KeyspaceSpec>) -> proto::KeyspaceDescription {
    let request = calls::spread_keyspace(name, spec);
    node.keyspaces().create(request).await.unwrap().into_inner()
}

/// Waits until a node reports a leader for every shard of a keyspace, and returns the shards.
async fn wait_for_leaders(node: &Kvd, name: &str) -> Vec<proto::ShardDescription> {
    wait_until("a leader of every shard", || async {
        let request = proto::ListKeyspacesRequest { names: vec![name.to_owned()] };
        let reply = node.keyspaces().list(request).await.ok()?.into_inner();
        let shards = reply.keyspaces.into_iter().next()?.shards;
        shards.iter().all(|shard| shard.leader.is_some_and(|leader| leader > 0)).then_some(shards)
    })
    .await
}

/// Sends the calls to each node in turn, resending those that failed with a retryable error, until all have a final
/// outcome.
async fn call_any_node(cluster: &Cluster, request: &Request) -> BTreeMap<u64, Outcome> {
    let mut streams = Vec::new();
    for node in &cluster.nodes {
        streams.push(Stream::open(node).await);
    }
    let mut responses = BTreeMap::new();
    let mut left = request.calls.clone();
    let deadline = tokio::time::Instant::now() + cluster::WAIT_TIMEOUT;
    while !left.is_empty() {
        assert!(tokio::time::Instant::now() < deadline, "no node serves {left:?}");
        for stream in &mut streams {
            let outcomes = stream.call(&Request { calls: left.clone(), ..request.clone() }).await;
            for (id, outcome) in outcomes {
                match &outcome {
                    Outcome::Failed(failure) if failure.metadata["retry"] != "never" => {}
                    _ => {
                        left.retain(|call| call.id != id);
                        responses.insert(id, outcome);
                    }
                }
            }
        }
    }
    responses
}

#[tokio::test]
async fn sharded_keyspace_lifecycle_works_through_any_node() {
    let cluster = Cluster::start(3).await;
    let created = create(&cluster.nodes[1], "orders", hashed(8)).await;
    assert_eq!((created.shards.len(), created.spec.as_ref().unwrap().shard_by.as_str()), (8, "hash"));
    let shards = wait_for_leaders(&cluster.nodes[0], "orders").await;
    let mut expected: Vec<String> = (0..200).map(|number| format!("order-{number}")).collect();
    let puts = expected.iter().zip(0..).map(|(key, id)| write(id, put(key, key))).collect();
    let written = call_any_node(&cluster, &request_frame("orders", puts)).await;
    assert!(written.values().all(|outcome| matches!(outcome, Outcome::Written { applied: true, .. })));

    // Scan each shard on its leader: keys come in hash order, each once.
    let mut keys = Vec::new();
    for shard in &shards {
        let leader = cluster.nodes.iter().find(|node| Some(node.id) == shard.leader).unwrap();
        let scan = proto::ScanRequest { header: calls::header_of("orders"), shard: shard.id, ..calls::scan() };
        let mut stream = leader.kv().scan(scan).await.unwrap().into_inner();
        while let Some(message) = stream.message().await.unwrap() {
            keys.extend(message.entries.into_iter().map(|entry| entry.key));
        }
    }
    let placements: Vec<Bytes> = keys.iter().map(|key| Sharding::Hash.placement_key(key)).collect();
    assert!(placements.is_sorted(), "shards in placement order are one order");
    let mut found: Vec<String> = keys.into_iter().map(|key| String::from_utf8(key.to_vec()).unwrap()).collect();
    found.sort();
    expected.sort();
    assert_eq!(found, expected);

    let bounded = proto::ScanRequest { header: calls::header_of("orders"), start: "order-5".into(), ..calls::scan() };
    let error = refusal(cluster.nodes[0].kv().scan(bounded).await.map(drop));
    assert_eq!((error.reason.as_str(), error.metadata["field"].as_str()), ("MALFORMED", "full_scan"));

    let spec = Some(proto::KeyspaceSpec { value_bytes_max: 5, ..proto::KeyspaceSpec::default() });
    let alter = calls::keyspace_change("orders", spec);
    let altered = cluster.nodes[2].keyspaces().alter(alter).await.unwrap().into_inner();
    assert_eq!(altered.spec.unwrap().value_bytes_max, 5);
    let large = request_frame("orders", vec![write(1, put("order-1", "too large"))]);
    let refused = Stream::open(&cluster.nodes[2]).await.call(&large).await;
    assert_eq!(failure(&refused[&1]).metadata["limit"], "value_bytes_max", "the new limit holds at once");

    let dropped = proto::DropWithRequest { name: "orders".into(), ..Default::default() };
    cluster.nodes[0].keyspaces().drop(dropped).await.unwrap();
    assert_unknown(&cluster.nodes[0], "orders").await;
}

/// Asserts that a node reports a keyspace as unknown, as soon as it can confirm its map.
async fn assert_unknown(node: &Kvd, keyspace: &str) {
    let request = request_frame(keyspace, vec![get(1, "k", None)]);
    let reason = wait_until("a confirmed map", || async {
        let outcomes = Stream::open(node).await.call(&request).await;
        Some(failure(&outcomes[&1]).reason.clone()).filter(|reason| reason != "METADATA_UNAVAILABLE")
    })
    .await;
    assert_eq!(reason, "UNKNOWN_KEYSPACE");
}

#[tokio::test]
async fn node_that_missed_a_create_never_denies_the_keyspace() {
    let mut cluster = Cluster::start(3).await;
    wait_until("the map on disk", || async { cluster.nodes[2].data().join("map").exists().then_some(()) }).await;
    cluster.node(3).stop().await;
    create(&cluster.nodes[0], "orders", hashed(2)).await;
    cluster.node(1).kill();
    cluster.node(2).kill();
    cluster.node(3).start();
    let alone = &cluster.nodes[2];
    wait_until("the node", || alone.try_status()).await;
    let frame = request_frame("orders", vec![write(1, put("k", "v"))]);
    let refused = Stream::open(alone).await.call(&frame).await;
    assert_eq!(failure(&refused[&1]).reason, "METADATA_UNAVAILABLE");
    let unary = refusal(alone.kv().put(calls::put_in("orders", "k", "v")).await);
    let list = proto::ListKeyspacesRequest { names: vec!["orders".to_owned()] };
    let listed = refusal(alone.keyspaces().list(list).await);
    for error in [unary, listed] {
        assert_eq!((error.reason.as_str(), error.effect()), ("METADATA_UNAVAILABLE", "none"), "{error:?}");
        assert!(error.metadata["retry"] == "elsewhere" && error.message.contains("orders"), "{error:?}");
    }

    let options = Options { timeout: cluster::WAIT_TIMEOUT, ..Options::default() };
    let client = Client::new(vec![alone.address()], options).unwrap();
    let orders = client.keyspace("orders");
    cluster.node(1).start();
    cluster.node(2).start();
    // A scan fetches the shard map in a way of its own.
    let scanning = Box::pin(async { orders.scan().await.map(drop) });
    let writing = Box::pin(async { orders.put("k", "v").await.map(drop) });
    let (scanned, written) = tokio::join!(scanning, writing);
    scanned.unwrap();
    written.unwrap();
    assert_unknown(&cluster.nodes[2], "odrers").await;
}

#[tokio::test]
async fn invalid_keyspace_spec_is_rejected_with_the_field() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let create_error = async |name: &str, spec: proto::KeyspaceSpec| {
        let request = calls::keyspace_change(name, Some(spec));
        refusal(node.keyspaces().create(request).await)
    };
    let spec = proto::KeyspaceSpec::default;
    let range = || proto::KeyspaceSpec { shard_by: "range".into(), ..spec() };
    for (name, requested, field) in [
        ("Orders!", spec(), "name"),
        ("k", proto::KeyspaceSpec { mode: "eventual".into(), ..spec() }, "mode"),
        ("k", proto::KeyspaceSpec { write_ack: "one".into(), ..spec() }, "write_ack"),
        ("k", proto::KeyspaceSpec { mode: "ap".into(), leases: Some(true), ..spec() }, "leases"),
        ("k", proto::KeyspaceSpec { replicas: 3, ..spec() }, "replicas"),
        ("k", proto::KeyspaceSpec { split_at: vec!["m".into(), "c".into()], ..range() }, "split_at"),
        ("k", proto::KeyspaceSpec { read_level: "quorum".into(), ..spec() }, "read_level"),
        ("k", proto::KeyspaceSpec { shard_by: "geo".into(), ..spec() }, "shard_by"),
    ] {
        let error = create_error(name, requested).await;
        assert_eq!((error.code, error.effect()), (Code::InvalidArgument, "none"), "{}", error.message);
        assert_eq!(error.metadata["field"], field, "{}", error.message);
    }
    create(node, "orders", None).await;
    assert_eq!(create_error("orders", spec()).await.reason, "EXISTS");
    let dropped = node.keyspaces().drop(proto::DropWithRequest { name: "carts".into(), ..Default::default() }).await;
    assert_eq!(refusal(dropped).reason, "NOT_FOUND");
}

/// A CP session token is honoured on any node, and rejected for another or a dropped keyspace.
#[tokio::test]
async fn session_token_works_across_nodes_but_not_keyspaces() {
    let cluster = Cluster::start(3).await;
    create(&cluster.nodes[0], "orders", hashed(2)).await;
    create(&cluster.nodes[0], "carts", hashed(2)).await;
    wait_for_leaders(&cluster.nodes[0], "orders").await;
    for round in 0..20_u32 {
        let value = round.to_string();
        let written = call_any_node(&cluster, &request_frame("orders", vec![write(1, put("k", &value))])).await;
        let Outcome::Written { delivered: wire_receipt, .. } = &written[&1] else { panic!("{:?}", written[&1]) };
        let token = wire_receipt.session_token().encode();
        for node in &cluster.nodes {
            let session = Request {
                session_token: token.clone(),
                ..request_frame("orders", vec![get(1, "k", Some(ReadLevel::Session))])
            };
            let responses = Stream::open(node).await.call(&session).await;
            match &responses[&1] {
                Outcome::Failed(failure) => assert_eq!(failure.reason, "SESSION_NOT_MET", "{failure:?}"),
                found => assert_eq!(self::value(found), Some(value.as_bytes()), "node {}", node.id),
            }
        }
        let foreign = proto::RequestHeader { session_token: token.clone(), ..calls::header_of("carts").unwrap() };
        let request = proto::GetRequest { header: Some(foreign), ..calls::get("k") };
        let error = refusal(cluster.nodes[0].kv().get(request).await);
        assert_eq!((error.code, error.metadata["field"].as_str()), (Code::InvalidArgument, "session_token"));
        assert!(error.message.contains("orders") && error.message.contains("carts"), "{}", error.message);
    }
    let written = call_any_node(&cluster, &request_frame("orders", vec![write(1, put("k", "last"))])).await;
    let Outcome::Written { delivered: wire_receipt, .. } = &written[&1] else { panic!("{:?}", written[&1]) };
    let dropped = proto::DropWithRequest { name: "orders".into(), ..Default::default() };
    cluster.nodes[0].keyspaces().drop(dropped).await.unwrap();
    create(&cluster.nodes[0], "orders", hashed(2)).await;
    let session_token = wire_receipt.session_token().encode();
    assert_eq!(SessionToken::decode(&session_token).unwrap().keyspace, wire_receipt.keyspace);
    let again = Request { session_token, ..request_frame("orders", vec![get(1, "k", Some(ReadLevel::Session))]) };
    let responses = Stream::open(&cluster.nodes[0]).await.call(&again).await;
    assert_eq!(failure(&responses[&1]).metadata["field"], "session_token");
    assert!(failure(&responses[&1]).message.contains("dropped"), "{}", failure(&responses[&1]).message);
}

#[tokio::test]
async fn leader_transfer_succeeds_and_invalid_targets_are_rejected() {
    let cluster = Cluster::start(3).await;
    create(&cluster.nodes[0], "orders", hashed(1)).await;
    let written = call_any_node(&cluster, &request_frame("orders", vec![write(1, put("k", "v"))])).await;
    assert!(matches!(written[&1], Outcome::Written { applied: true, .. }), "{written:?}");
    let shard = wait_for_leaders(&cluster.nodes[0], "orders").await.remove(0);
    let leader = shard.leader.unwrap();
    let transferee = leader % 3 + 1;
    let third = (leader + 1) % 3 + 1;
    let node = |id: u64| cluster.nodes.iter().find(|node| node.id == id).unwrap();
    let transfer_to = |to_node: u64| proto::TransferLeaderRequest { shard: shard.id, to_node, dry_run: false };

    wait_until("the shard to be ready", || async {
        let request = proto::ListKeyspacesRequest { names: vec!["orders".to_owned()] };
        let reply = node(leader).keyspaces().list(request).await.ok()?.into_inner();
        (reply.keyspaces[0].shards[0].state == "ready").then_some(())
    })
    .await;
    let nowhere = refusal(admin(node(leader)).await.transfer_leader(transfer_to(77)).await);
    assert_eq!((nowhere.reason.as_str(), nowhere.metadata["field"].as_str()), ("INVALID", "to"));
    // Any node can create the operator; the shard's leader executes it.
    let created =
        admin(node(third)).await.transfer_leader(transfer_to(transferee)).await.unwrap().into_inner().operator.unwrap();
    assert_eq!((created.task.as_str(), created.to_node, created.origin.as_str()), ("lead", Some(transferee), "user"));
    wait_until("the move", || async {
        let request = proto::ListOperatorsRequest { ids: vec![created.id], ..proto::ListOperatorsRequest::default() };
        let listed = admin(node(transferee)).await.list_operators(request).await.ok()?.into_inner();
        (listed.operators[0].state == "done").then_some(())
    })
    .await;
    assert_eq!(wait_for_leaders(node(transferee), "orders").await[0].leader, Some(transferee));
    let responses = call_any_node(&cluster, &request_frame("orders", vec![get(1, "k", None)])).await;
    assert_eq!(value(&responses[&1]), Some(&b"v"[..]));
    let missing = proto::TransferLeaderRequest { shard: 9_999, ..proto::TransferLeaderRequest::default() };
    let unknown = admin(node(1)).await.transfer_leader(missing).await;
    assert_eq!(refusal(unknown).reason, "NOT_FOUND");
}

#[tokio::test]
async fn list_nodes_reports_liveness_and_detects_a_lost_node() {
    let mut cluster = Cluster::start(3).await;
    let nodes =
        async |node: &Kvd| admin(node).await.list_nodes(proto::ListNodesRequest {}).await.unwrap().into_inner().nodes;
    wait_until("three live nodes", || async {
        nodes(&cluster.nodes[0]).await.iter().all(|node| node.liveness == "alive").then_some(())
    })
    .await;
    let described = nodes(&cluster.nodes[1]).await;
    assert_eq!(described.iter().map(|node| node.id).collect::<Vec<_>>(), [1, 2, 3]);
    assert!(described.iter().all(|node| node.metadata_voter && !node.client.is_empty()));
    cluster.node(3).kill();
    wait_until("the loss of node 3", || async {
        let seen = nodes(&cluster.nodes[0]).await;
        (seen[2].liveness == "lost" && seen[2].heard_ms_ago > Some(1_000)).then_some(())
    })
    .await;
}
