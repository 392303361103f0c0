//! Tests of the loopback proxies, with in-process echo servers as nodes.

use super::*;
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UdpSocket,
    time::{sleep, timeout},
};

/// How long to wait for a message that must not arrive.
const SHORT: Duration = Duration::from_millis(200);
const LONG: Duration = Duration::from_secs(20);

async fn echo(listener: TcpListener) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(async move {
            let (mut read, mut write) = stream.into_split();
            let _ = tokio::io::copy(&mut read, &mut write).await;
        });
    }
}

async fn round_trip(stream: &mut TcpStream, word: &[u8; 4], time_limit: Duration) -> Option<[u8; 4]> {
    let mut response = [0; 4];
    stream.write_all(word).await.ok()?;
    timeout(time_limit, stream.read_exact(&mut response)).await.ok()?.ok()?;
    Some(response)
}

async fn setup() -> (LoopbackProxies, JoinSet<()>) {
    let network = LoopbackProxies::start(2, 1).await.unwrap();
    let mut nodes = JoinSet::new();
    for node in [1, 2] {
        let addresses = network.addresses(node);
        for listens in [addresses.listen_client, addresses.listen_peer] {
            nodes.spawn(echo(TcpListener::bind(listens).await.unwrap()));
        }
    }
    // This process plays node 1.
    network.started(1, std::process::id());
    (network, nodes)
}

#[tokio::test]
async fn hold_delays_one_direction_of_one_connection() {
    let (network, _nodes) = setup().await;
    let mut held = TcpStream::connect(network.addresses(2).peer).await.unwrap();
    let mut other = TcpStream::connect(network.addresses(2).peer).await.unwrap();
    let replies = Flow { link: Link::between(2, 1), port: held.local_addr().unwrap().port(), is_replies: true };
    network.flows().hold(replies);
    assert_eq!(round_trip(&mut held, b"late", SHORT).await, None);
    assert_eq!(round_trip(&mut other, b"open", LONG).await.as_ref(), Some(b"open"));
    network.flows().release(replies);
    assert_eq!(round_trip(&mut held, b"next", LONG).await.as_ref(), Some(b"late"));
}

#[tokio::test]
async fn cut_blocks_one_direction_until_restored() {
    let (network, _nodes) = setup().await;
    let forward = Link::between(1, 2);
    let back = Link::between(2, 1);
    let mut stream = TcpStream::connect(network.addresses(2).peer).await.unwrap();
    assert_eq!(round_trip(&mut stream, b"open", LONG).await.as_ref(), Some(b"open"));
    network.cut(back);
    assert_eq!(round_trip(&mut stream, b"late", SHORT).await, None);
    // The response reaches the cut, possibly late on a busy machine.
    let held = async {
        while network.stats()[&back].held_bytes < 4 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(LONG, held).await.expect("the other direction is open");
    let stats = network.stats();
    assert_eq!((stats[&forward].passed_bytes, stats[&back].passed_bytes), (8, 4));
    network.cut(back);
    network.uncut(back);
    assert_eq!(round_trip(&mut stream, b"late", SHORT).await, None, "cut twice, restored once");
    network.uncut(back);
    let mut response = [0; 4];
    // The data was either delayed or lost in a reset. A new connection works.
    if timeout(LONG, stream.read_exact(&mut response)).await.unwrap().is_ok() {
        assert_eq!(&response, b"late");
    }
    let mut again = TcpStream::connect(network.addresses(2).peer).await.unwrap();
    assert_eq!(round_trip(&mut again, b"well", LONG).await.as_ref(), Some(b"well"));
}

#[tokio::test]
async fn clients_and_nodes_use_separate_links() {
    let (network, _nodes) = setup().await;
    network.cut(Link { from: End::Clients, to: End::Node(2) });
    let mut client = TcpStream::connect(network.addresses(2).client).await.unwrap();
    assert_eq!(round_trip(&mut client, b"cut.", SHORT).await, None);
    let mut peer = TcpStream::connect(network.addresses(2).peer).await.unwrap();
    assert_eq!(round_trip(&mut peer, b"peer", LONG).await.as_ref(), Some(b"peer"));
    let mut other = TcpStream::connect(network.addresses(1).client).await.unwrap();
    assert_eq!(round_trip(&mut other, b"one.", LONG).await.as_ref(), Some(b"one."));
}

#[tokio::test]
async fn delay_is_applied_and_counted() {
    let (network, _nodes) = setup().await;
    let delay = Duration::from_millis(60);
    network.degrade(Link::between(1, 2), LinkFaults { delay, ..LinkFaults::default() });
    let mut stream = TcpStream::connect(network.addresses(2).peer).await.unwrap();
    let before = tokio::time::Instant::now();
    assert_eq!(round_trip(&mut stream, b"slow", LONG).await.as_ref(), Some(b"slow"));
    assert!(before.elapsed() >= delay);
    assert!(network.stats()[&Link::between(1, 2)].disturbed >= 1);
}

#[tokio::test]
async fn datagrams_come_from_senders_proxy_and_obey_cuts() {
    let (network, _nodes) = setup().await;
    let one = network.addresses(1);
    let two = network.addresses(2);
    let first = UdpSocket::bind(one.listen_peer).await.unwrap();
    let second = UdpSocket::bind(two.listen_peer).await.unwrap();
    let mut buffer = [0; 16];
    first.send_to(b"hello", two.peer).await.unwrap();
    let (length, from) = timeout(LONG, second.recv_from(&mut buffer)).await.unwrap().unwrap();
    assert_eq!((&buffer[..length], from), (&b"hello"[..], one.peer));
    second.send_to(b"back", from).await.unwrap();
    let (length, from) = timeout(LONG, first.recv_from(&mut buffer)).await.unwrap().unwrap();
    assert_eq!((&buffer[..length], from), (&b"back"[..], two.peer));
    network.cut(Link::between(1, 2));
    first.send_to(b"gone", two.peer).await.unwrap();
    assert!(timeout(SHORT, second.recv_from(&mut buffer)).await.is_err());
    assert_eq!(network.stats()[&Link::between(1, 2)].dropped_bytes, 4);
}

#[tokio::test]
async fn connection_from_unknown_process_is_closed() {
    let (network, _nodes) = setup().await;
    network.started(1, u32::MAX);
    let mut stranger = TcpStream::connect(network.addresses(2).peer).await.unwrap();
    assert_eq!(round_trip(&mut stranger, b"who?", LONG).await, None, "the proxy closes the connection");
}
