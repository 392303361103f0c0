//! A node stays within `limits.memory` when its clients ask for too much, do not read, or do not finish.

use crate::{
    cluster::{
        Cluster, Kvd, WAIT_TIMEOUT,
        calls::{self, ErrorDetails},
        http, wait_until,
    },
    resp::Redis,
    watch::next_change,
};
use bytes::Bytes;
use futures::{
    StreamExt as _,
    future::join_all,
    stream::{self, FuturesUnordered},
};
use kvorum_client::{Client, Cp, Keyspace, Options};
use kvorum_server_core::os::open_files;
use std::{
    convert::Infallible,
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
};
use tonic::{Status, body::Body, codegen::http::Request};
use tower::ServiceExt as _;

const LIMIT_MIB: u64 = 512;
const VALUE_BYTES: usize = 1_000_000;
const KEYS: usize = 20;

fn key(number: usize) -> String {
    format!("k{}", number % KEYS)
}

async fn start() -> Cluster {
    let limits = format!("[limits]\nmemory = \"{LIMIT_MIB}MiB\"\nrequest_timeout_default = \"60s\"\n");
    let cluster = Cluster::start_with(1, |_| limits.clone()).await;
    let mut kv = cluster.nodes[0].kv();
    for number in 0..KEYS {
        kv.put(calls::put(key(number), vec![b'v'; VALUE_BYTES])).await.unwrap();
    }
    cluster
}

/// Afterwards the values are on disk, and the node does not know how large they are.
async fn restart(node: &mut Kvd) {
    node.stop().await;
    node.start();
    node.ready().await;
}

async fn connect(cluster: &Cluster) -> Keyspace<Cp> {
    let options = Options { timeout: WAIT_TIMEOUT, ..Options::default() };
    Client::connect(cluster.endpoints(), options).await.unwrap().keyspace("default")
}

pub(crate) fn metric(node: &Kvd, name: &str) -> u64 {
    let page = http(node.ports.admin, "/metrics").unwrap().1;
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap_or(0)
}

/// Checks the peak without the program's own pages, and that nothing stays charged.
async fn assert_within_limit(node: &Kvd) {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let kib = |name: &str| -> u64 {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.trim_end_matches("kB").trim().parse().unwrap()
    };
    let peak_mib = (kib("VmHWM:") - kib("RssFile:")) >> 10;
    println!("peak: {peak_mib} MiB");
    assert!(peak_mib <= LIMIT_MIB);
    let is_released = || async { (metric(node, "kv_server_client_buffer_bytes") == 0).then_some(()) };
    wait_until("all charges to be released", is_released).await;
}

fn assert_overloaded(status: &Status) {
    let error = ErrorDetails::of(status);
    assert_eq!([&error.reason, &error.metadata["limit"], error.effect()], ["OVERLOADED", "client_buffers", "none"]);
}

/// Connections that send `request` and never read.
fn stall(address: &str, count: usize, request: &str) -> Vec<TcpStream> {
    let mut sockets = Vec::new();
    for _ in 0..count {
        let mut socket = TcpStream::connect(address).unwrap();
        socket.write_all(request.as_bytes()).unwrap();
        sockets.push(socket);
    }
    sockets
}

async fn wait_for_closures(node: &Kvd) {
    let are_closed = || async { (metric(node, "kv_server_slow_clients_closed_total") > 0).then_some(()) };
    wait_until("slow clients to be closed", are_closed).await;
}

#[tokio::test]
async fn unary_gets_of_large_values_wait_for_memory() {
    let mut cluster = start().await;
    restart(cluster.node(1)).await;
    let node = &cluster.nodes[0];
    let kv = node.kv();
    let get = async |number| match kv.clone().get(calls::get(key(number))).await {
        Ok(reply) => assert_eq!(reply.into_inner().entry.unwrap().value.len(), VALUE_BYTES),
        Err(status) => assert_overloaded(&status),
    };
    join_all((0..1_000).map(get)).await;
    assert_within_limit(node).await;
}

#[tokio::test]
async fn batched_gets_of_large_values_wait_for_memory() {
    let mut cluster = start().await;
    restart(cluster.node(1)).await;
    let keyspace = connect(&cluster).await;
    let get = async |number| drop(keyspace.get(key(number)).await.unwrap());
    join_all((0..1_000).map(get)).await;
    assert_within_limit(&cluster.nodes[0]).await;
}

#[tokio::test]
async fn redis_clients_that_do_not_read_are_closed_and_others_are_served() {
    let mut cluster = start().await;
    restart(cluster.node(1)).await;
    let node = &cluster.nodes[0];
    let pipeline: Vec<_> = (0..200).map(|number| format!("GET {}\r\n", key(number))).collect();
    let stalled = stall(&node.redis_address(), 80, &pipeline.concat());
    wait_for_closures(node).await;
    assert_eq!(calls::value(&mut node.kv(), key(0)).await.unwrap().unwrap().len(), VALUE_BYTES);
    drop(stalled);
    assert_within_limit(node).await;
}

#[tokio::test]
async fn redis_pipeline_of_large_values_is_answered_in_order() {
    let mut cluster = start().await;
    restart(cluster.node(1)).await;
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    let gets = "GET k0\r\nGET absent\r\n".repeat(40);
    redis.send(format!("{gets}DEL k0\r\nGET k0\r\n{}", "GET k1\r\n".repeat(9)));
    for _ in 0..40 {
        assert!(redis.read().len() > VALUE_BYTES);
        assert_eq!(redis.read(), "$-1");
    }
    assert_eq!([redis.read(), redis.read()], [":1", "$-1"]);
    assert!((0..9).all(|_| redis.read().len() > VALUE_BYTES));
}

#[tokio::test]
async fn http_watchers_that_do_not_read_block_no_new_watch() {
    let cluster = start().await;
    let node = &cluster.nodes[0];
    let request = "GET /v1/keyspaces/default/watch?initial=true HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let stalled = stall(&node.http_address(), 40, request);
    wait_for_closures(node).await;
    let mut watch = connect(&cluster).await.watch(key(0)).initial().await.unwrap();
    assert_eq!(next_change(&mut watch).await.key, key(0));
    drop((stalled, watch));
    assert_within_limit(node).await;
}

#[tokio::test]
async fn unfinished_requests_are_refused_and_then_closed() {
    let cluster = start().await;
    let node = &cluster.nodes[0];
    let channel = node.channel();
    // The start of a message of 16 MiB.
    let start = Bytes::from([&[0, 1, 0, 0, 0], &[0; 1_000][..]].concat());
    let mut uploads = FuturesUnordered::new();
    for _ in 0..9 {
        let chunks = stream::iter([Ok::<_, Infallible>(start.clone())]).chain(stream::pending());
        let request = Request::post("http://127.0.0.1/kv.v1.Kv/Put").header("content-type", "application/grpc");
        uploads.push(channel.clone().oneshot(request.body(Body::new(axum::body::Body::from_stream(chunks))).unwrap()));
    }
    let refused = tokio::time::timeout(WAIT_TIMEOUT, uploads.next()).await.unwrap().unwrap().unwrap();
    assert_overloaded(&Status::from_header_map(refused.headers()).unwrap());
    node.kv().put(calls::put("small", "v")).await.unwrap();
    assert_eq!(calls::value(&mut node.kv(), key(0)).await.unwrap().unwrap().len(), VALUE_BYTES);
    assert!(uploads.next().await.unwrap().is_err());
    assert_within_limit(node).await;
}

#[tokio::test]
async fn requests_of_too_many_elements_are_refused_before_decoding() {
    let cluster = start().await;
    let node = &cluster.nodes[0];
    // Each has 512 KiB of empty operations. The second has as many empty columns in a nested message.
    let batch = [b"\0\0\x08\0\0".to_vec(), b"\x1a\0".repeat(1 << 18)].concat();
    let nested = [b"\0\0\x08\0\x04\x0a\x80\x80\x20".to_vec(), b"\x6a\0".repeat(1 << 18)].concat();
    let ids = kvorum_api::proto::ListOperatorsRequest { ids: vec![1; 2 << 20], ..Default::default() };
    let ids = prost::Message::encode_to_vec(&ids);
    let packed = [&[0][..], &(ids.len() as u32).to_be_bytes(), &ids].concat();
    for (path, message) in [("Kv/Batch", batch), ("Sql/Select", nested), ("Admin/ListOperators", packed)] {
        let url = format!("http://127.0.0.1/kv.v1.{path}");
        let request = Request::post(url).header("content-type", "application/grpc");
        let request = request.body(Body::new(axum::body::Body::from(message))).unwrap();
        let response = node.channel().oneshot(request).await.unwrap();
        let error = ErrorDetails::of(&Status::from_header_map(response.headers()).unwrap());
        assert_eq!(error.reason, "OVER_LIMIT", "{path}");
        assert_eq!(error.metadata["limit"], "request_elements_max");
        assert_eq!(error.effect(), "none");
    }
    assert_within_limit(node).await;
}

/// Sends `request` on a new connection, which the node may close at any time.
fn offer(address: &str, request: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
    drop(socket.write_all(request.as_bytes()));
    socket
}

fn wait_for_reply_or_close(mut socket: &TcpStream) {
    drop(socket.read_exact(&mut [0]));
}

async fn assert_recovers(node: &Kvd) {
    wait_until("a put", || async { node.kv().put(calls::put("small", "v")).await.ok() }).await;
    wait_until("a large get", || async { node.kv().get(calls::get(key(0))).await.ok() }).await;
    assert_within_limit(node).await;
}

#[tokio::test]
async fn many_connections_with_uncharged_buffers_stay_within_the_limit() {
    open_files::raise_limit();
    let cluster = start().await;
    let node = &cluster.nodes[0];
    let request = format!("PING\r\n*2\r\n$4\r\nECHO\r\n$121000\r\n{}", "v".repeat(120_000));
    let mut sockets = Vec::new();
    for number in 1..=open_files::OpenFiles::of_process().clients.min(5_000) {
        let socket = offer(&node.redis_address(), &request);
        // Keeps the listener's backlog from overflowing.
        if number.is_multiple_of(50) {
            wait_for_reply_or_close(&socket);
        }
        sockets.push(socket);
    }
    assert_recovers(node).await;
}

#[tokio::test]
async fn grpc_streams_that_keep_large_buffers_are_evicted() {
    const URL: &str = "http://127.0.0.1/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
    let cluster = start().await;
    let node = &cluster.nodes[0];
    // The prefix, `list_services`, and an unknown field of 2 MiB.
    let mut message = b"\0\0\x20\0\x07\x3a\0\x7a\x80\x80\x80\x01".to_vec();
    message.resize(message.len() + (2 << 20), 1);
    let message = Bytes::from(message);
    let channels: Vec<_> = (0..20).map(|_| node.channel()).collect();
    let mut streams = Vec::new();
    for channel in channels.iter().cycle().take(300) {
        let chunks = stream::iter([Ok::<_, Infallible>(message.clone())]).chain(stream::pending());
        let request = Request::post(URL).header("content-type", "application/grpc");
        let request = request.body(Body::new(axum::body::Body::from_stream(chunks))).unwrap();
        if let Ok(response) = channel.clone().oneshot(request).await {
            let mut replies = axum::body::Body::new(response.into_body()).into_data_stream();
            drop(tokio::time::timeout(WAIT_TIMEOUT, replies.next()).await.unwrap());
            streams.push(replies);
        }
    }
    assert!(metric(node, "kv_server_clients_evicted_total") > 0);
    assert_recovers(node).await;
}

#[tokio::test]
async fn large_redis_replies_stay_within_the_limit() {
    let cluster = start().await;
    let node = &cluster.nodes[0];
    let command = format!("MGET{}", " k0".repeat(50));
    assert!(Redis::connect(node, 0).call(&command).len() > 50 * VALUE_BYTES);
    let stalled: Vec<_> = (0..20).map(|_| offer(&node.redis_address(), &format!("{command}\r\n"))).collect();
    stalled.iter().for_each(wait_for_reply_or_close);
    drop(stalled);
    assert_recovers(node).await;
}

#[tokio::test]
async fn multi_queues_stay_within_the_limit() {
    let cluster = start().await;
    let node = &cluster.nodes[0];
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${VALUE_BYTES}\r\n{}\r\n", "v".repeat(VALUE_BYTES));
    let request = format!("MULTI\r\n{}", set.repeat(30));
    let queues: Vec<_> = (0..20).map(|_| offer(&node.redis_address(), &request)).collect();
    drop(queues);
    assert_recovers(node).await;
}

#[tokio::test]
async fn large_scripts_take_turns_and_write_once() {
    let cluster = start().await;
    let node = &cluster.nodes[0];
    let mut redis = Redis::connect(node, 0);
    redis.expect("EVAL redis.call('incr','runs');return#string.rep('x',2e7) 0", ":20000000");
    redis.expect("GET runs", "$1 1");
    let script = "local t = {} for i = 1, 100 do t[i] = string.rep('x', 1e6 + i) end";
    let request = format!("*3\r\n$4\r\nEVAL\r\n${}\r\n{script}\r\n$1\r\n0\r\n", script.len());
    let callers: Vec<_> = (0..12).map(|_| offer(&node.redis_address(), &request)).collect();
    callers.iter().for_each(wait_for_reply_or_close);
    assert_recovers(node).await;
}

#[tokio::test]
async fn pubsub_backlog_follows_the_limit() {
    let cluster = start().await;
    let node = &cluster.nodes[0];
    let subscribe = |number| offer(&node.redis_address(), &format!("SUBSCRIBE c{number}\r\n"));
    let stalled: Vec<_> = (0..6).map(subscribe).collect();
    stalled.iter().for_each(wait_for_reply_or_close);
    let mut publisher = Redis::connect(node, 0);
    let payload = "v".repeat(VALUE_BYTES);
    // Each subscriber stays below its own limit.
    for number in (0..6).cycle().take(180) {
        publisher.send(format!("*3\r\n$7\r\nPUBLISH\r\n$2\r\nc{number}\r\n${VALUE_BYTES}\r\n{payload}\r\n"));
        assert!(publisher.read().starts_with(':'));
    }
    let are_closed = || async { (metric(node, "kv_server_redis_closed_total{reason=\"slow\"}") > 0).then_some(()) };
    wait_until("a subscriber to be closed", are_closed).await;
    drop(stalled);
    assert_recovers(node).await;
}

#[tokio::test]
async fn lagging_live_watches_stay_within_the_limit() {
    let cluster = start().await;
    let node = &cluster.nodes[0];
    let request = "GET /v1/keyspaces/default/watch HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let stalled: Vec<_> = (0..60).map(|_| offer(&node.http_address(), request)).collect();
    stalled.iter().for_each(wait_for_reply_or_close);
    for number in 0..12 {
        let put = || async { node.kv().put(calls::put(key(number), vec![b'w'; VALUE_BYTES])).await.ok() };
        wait_until("a large put", put).await;
    }
    drop(stalled);
    assert_recovers(node).await;
}
