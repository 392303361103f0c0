//! Tests of peer connections over loopback.

use super::*;
use crate::{
    acceptor::Acceptor,
    cluster_key::ClusterKey,
    peer::{acceptor, tcp},
    tls::Protocol,
};
use futures::{FutureExt, StreamExt as _, future::join_all};
use parking_lot::Mutex;
use std::{
    future::pending,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio::{
    io::AsyncWriteExt as _,
    net::TcpListener,
    runtime::Runtime,
    sync::watch,
    time::{Instant, sleep, timeout},
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The remote side's envelope handler.
type Handle = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync>;

/// A peer on its own runtime, so that it can be killed with all its connections.
struct RemotePeer {
    runtime: Option<Runtime>,
    address: SocketAddr,
    stop: watch::Sender<bool>,
}

impl RemotePeer {
    /// Without `handle`, the peer accepts lanes and never reads from them.
    async fn at(address: SocketAddr, handle: Option<Handle>) -> RemotePeer {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (stop, stopped) = watch::channel(false);
        let (bound, found) = tokio::sync::oneshot::channel();
        runtime.spawn(async move {
            let listener = TcpListener::bind(address).await.unwrap();
            bound.send(listener.local_addr().unwrap()).unwrap();
            let tls = tls_of(2);
            let incoming = Acceptor::new(listener, "peer", 64, 0).handshakes(move |socket| tls.clone().accept(socket));
            if let Some(handle) = handle {
                // The lanes are served while this stream is polled.
                acceptor::demultiplex(incoming, tls_of(2), move |envelope| handle(envelope), stopped).count().await;
            } else {
                let lanes = incoming.then(|mut connection| async move {
                    assert!(tcp::handshake(&mut connection).await);
                    connection
                });
                let _unread: Vec<_> = lanes.collect().await;
            }
        });
        RemotePeer { address: found.await.unwrap(), runtime: Some(runtime), stop }
    }

    async fn with(handle: impl Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync + 'static) -> RemotePeer {
        RemotePeer::at((Ipv4Addr::LOCALHOST, 0).into(), Some(Arc::new(handle))).await
    }

    async fn echo() -> RemotePeer {
        RemotePeer::with(|envelope| async { envelope }.boxed()).await
    }

    fn kill(&mut self) {
        self.runtime.take().unwrap().shutdown_background();
    }
}

impl Drop for RemotePeer {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn tls_of(node: u64) -> PeerTls {
    PeerTls::new(None, ClusterKey::new([1; 32]).into(), Some(NodeId(node))).unwrap()
}

fn transport_to(address: SocketAddr) -> TcpTransport {
    let transport = TcpTransport::new(ClusterId::default(), BTreeMap::new(), Vec::new(), tls_of(1));
    transport.set_peers(&BTreeMap::from([(NodeId(2), address.to_string())]));
    transport
}

fn send_call(
    transport: &TcpTransport,
    envelope: impl Into<Bytes>,
) -> BoxFuture<'static, Result<Bytes, TransportError>> {
    transport.call(NodeId(2), Lane::Data, envelope.into(), WAIT_TIMEOUT)
}

fn is_unreachable(response: &Result<Bytes, TransportError>) -> bool {
    matches!(response, Err(TransportError::Unreachable { node: NodeId(2), .. }))
}

#[tokio::test]
async fn large_envelope_round_trips_on_every_lane() {
    let remote = RemotePeer::echo().await;
    let transport = transport_to(remote.address);
    let envelope = Bytes::from(vec![7; 40 << 20]);
    for lane in [Lane::Control, Lane::Data, Lane::Bulk] {
        let response = transport.call(NodeId(2), lane, envelope.clone(), WAIT_TIMEOUT).await.unwrap();
        assert_eq!(response.len(), envelope.len());
        assert!(response == envelope);
    }
}

#[tokio::test]
async fn connection_is_closed_after_caller_closes_its_side() {
    let remote = RemotePeer::echo().await;
    let socket = tokio::net::TcpStream::connect(remote.address).await.unwrap();
    let mut connection = tls_of(1).connect(socket, Protocol::Lane).await.unwrap();
    assert!(tcp::handshake(&mut connection).await);
    connection.shutdown().await.unwrap();
    assert_eq!(timeout(WAIT_TIMEOUT, tcp::receive(connection).count()).await, Ok(0));
}

#[tokio::test]
async fn silent_connection_does_not_block_others() {
    let remote = RemotePeer::echo().await;
    let _silent = tokio::net::TcpStream::connect(remote.address).await.unwrap();
    assert_eq!(send_call(&transport_to(remote.address), "hello").await.unwrap(), "hello");
}

#[tokio::test]
async fn oversized_envelope_is_rejected_before_sending() {
    let remote = RemotePeer::echo().await;
    let transport = transport_to(remote.address);
    assert!(is_unreachable(&send_call(&transport, vec![0; crate::limits::ENVELOPE_BYTES_MAX + 1]).await));
    assert_eq!(send_call(&transport, "small").await.unwrap(), "small");
}

/// The appends of a Raft group rely on this.
#[tokio::test]
async fn calls_start_in_the_order_they_were_made() {
    let started = Arc::new(Mutex::new(Vec::new()));
    let remote = RemotePeer::with({
        let started = Arc::clone(&started);
        move |envelope| {
            let started = Arc::clone(&started);
            async move {
                let number = u32::from_be_bytes(envelope[..].try_into().unwrap());
                started.lock().push(number);
                // Later ones are done first.
                sleep(Duration::from_millis(u64::from(20 - number / 100))).await;
                envelope
            }
            .boxed()
        }
    })
    .await;
    let transport = transport_to(remote.address);
    let calls: Vec<_> = (0..2_000_u32).map(|number| send_call(&transport, number.to_be_bytes().to_vec())).collect();
    // Waiting in another order changes nothing.
    for (number, response) in join_all(calls.into_iter().rev()).await.into_iter().rev().enumerate() {
        assert_eq!(response.unwrap(), (number as u32).to_be_bytes().to_vec());
    }
    assert_eq!(*started.lock(), (0..2_000).collect::<Vec<_>>());
}

#[tokio::test]
async fn ten_thousand_concurrent_calls_are_answered() {
    let remote = RemotePeer::echo().await;
    let transport = transport_to(remote.address);
    let calls = (0..10_000).map(|number: u32| send_call(&transport, format!("call {number}")));
    for (number, response) in join_all(calls).await.into_iter().enumerate() {
        assert_eq!(response.unwrap(), format!("call {number}"));
    }
}

#[tokio::test]
async fn absent_or_unknown_peer_is_unreachable() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    drop(listener);
    let transport = transport_to(address);
    assert!(is_unreachable(&send_call(&transport, "").await));
    let unknown_node = transport.call(NodeId(3), Lane::Control, Bytes::new(), WAIT_TIMEOUT).await;
    assert!(matches!(unknown_node, Err(TransportError::Unreachable { node: NodeId(3), .. })));
}

#[tokio::test]
async fn killed_peer_is_reported_without_a_call() {
    let mut remote = RemotePeer::echo().await;
    let transport = transport_to(remote.address);
    let (report, mut reported) = watch::channel(None);
    transport.on_refused_connection(Arc::new(move |node| {
        report.send_replace(Some(node));
    }));
    transport.call(NodeId(2), Lane::Control, Bytes::new(), WAIT_TIMEOUT).await.unwrap();
    assert_eq!(*reported.borrow(), None);
    remote.kill();
    assert_eq!(*timeout(WAIT_TIMEOUT, reported.wait_for(Option::is_some)).await.unwrap().unwrap(), Some(NodeId(2)));
}

#[tokio::test]
async fn killed_peer_fails_calls_immediately_and_reconnects_after_restart() {
    let (arrived, mut arrivals) = watch::channel(0);
    let mut remote = RemotePeer::with(move |_| {
        arrived.send_modify(|count| *count += 1);
        pending().boxed()
    })
    .await;
    let address = remote.address;
    let transport = transport_to(address);
    let start = Instant::now();
    let calls: Vec<_> = (0..100).map(|_| send_call(&transport, "never answered")).collect();
    arrivals.wait_for(|count| *count == 100).await.unwrap();
    remote.kill();
    assert!(join_all(calls).await.iter().all(is_unreachable));
    assert!(start.elapsed() < WAIT_TIMEOUT / 2, "the calls failed before their timeout");

    assert!(is_unreachable(&send_call(&transport, "peer is down").await));
    let _back = RemotePeer::at(address, Some(Arc::new(|envelope| async { envelope }.boxed()))).await;
    let returned = Instant::now();
    while send_call(&transport, "hello").await.is_err() {
        assert!(returned.elapsed() < WAIT_TIMEOUT, "no reconnection");
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn call_to_silent_peer_times_out() {
    let remote = RemotePeer::with(|_| pending().boxed()).await;
    let transport = transport_to(remote.address);
    let time_limit = Duration::from_millis(100);
    let response = transport.call(NodeId(2), Lane::Data, Bytes::new(), time_limit).await;
    assert_eq!(response, Err(TransportError::Timeout { node: NodeId(2), after: time_limit }));
}

#[tokio::test]
async fn changed_address_is_used_immediately() {
    let (arrived, mut arrivals) = watch::channel(false);
    let old = RemotePeer::with(move |_| {
        arrived.send_replace(true);
        pending().boxed()
    })
    .await;
    let new = RemotePeer::with(|_| async { Bytes::from_static(b"new") }.boxed()).await;
    let transport = transport_to(old.address);
    let in_flight = send_call(&transport, "to the old one");
    arrivals.wait_for(|arrived| *arrived).await.unwrap();
    transport.set_peers(&BTreeMap::from([(NodeId(2), new.address.to_string())]));
    assert!(is_unreachable(&in_flight.await), "its connection is gone");
    assert_eq!(send_call(&transport, "").await.unwrap(), "new");
    // The connection to an unchanged address is kept.
    let kept = send_call(&transport, "");
    transport.set_peers(&BTreeMap::from([(NodeId(2), new.address.to_string()), (NodeId(3), old.address.to_string())]));
    assert_eq!(kept.await.unwrap(), "new");
    transport.set_peers(&BTreeMap::new());
    assert!(is_unreachable(&send_call(&transport, "").await));
}

#[tokio::test]
async fn queue_for_peer_that_does_not_read_is_bounded() {
    let remote = RemotePeer::at((Ipv4Addr::LOCALHOST, 0).into(), None).await;
    let transport = transport_to(remote.address);
    let envelope = Bytes::from(vec![0; 1 << 20]);
    let mut calls = Vec::new();
    for _ in 0..200 {
        calls.push(send_call(&transport, envelope.clone()));
        // Gives the connection the time to send what it can.
        sleep(Duration::from_millis(1)).await;
    }
    let refused = calls.into_iter().filter_map(FutureExt::now_or_never).filter(is_unreachable).count();
    // 64 MiB are queued here, and a few more fit into the socket buffers.
    assert!((100..=137).contains(&refused), "{refused} of 200 were refused");
    // The dropped calls freed the queue.
    let again = send_call(&transport, envelope).now_or_never();
    assert!(again.is_none(), "{again:?}");
}

#[tokio::test]
async fn reading_pauses_at_the_in_flight_limit() {
    let started = Arc::new(AtomicUsize::new(0));
    let remote = RemotePeer::with({
        let started = Arc::clone(&started);
        move |_| {
            started.fetch_add(1, Ordering::SeqCst);
            pending().boxed()
        }
    })
    .await;
    let transport = transport_to(remote.address);
    let envelope = Bytes::from(vec![0; 1 << 20]);
    let calls: Vec<_> =
        (0..60).map(|_| transport.call(NodeId(2), Lane::Data, envelope.clone(), Duration::from_secs(3))).collect();
    let first = tokio::time::timeout(Duration::from_secs(4), futures::future::select_all(calls)).await;
    assert!(first.is_err(), "timeouts are extended by the backlog, so no call fails");
    let started = started.load(Ordering::SeqCst);
    assert!((16..=34).contains(&started), "{started} MiB are in flight");
}

#[tokio::test]
async fn stopping_peer_closes_its_connections() {
    let (arrived, mut arrivals) = watch::channel(false);
    let remote = RemotePeer::with(move |_| {
        arrived.send_replace(true);
        pending().boxed()
    })
    .await;
    let transport = transport_to(remote.address);
    let in_flight = send_call(&transport, "");
    arrivals.wait_for(|arrived| *arrived).await.unwrap();
    let start = Instant::now();
    remote.stop.send_replace(true);
    assert!(is_unreachable(&in_flight.await));
    assert!(start.elapsed() < WAIT_TIMEOUT / 2);
}
