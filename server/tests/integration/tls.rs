//! TLS between nodes and to clients: what is on the wire, who is admitted, reloading and rotation.

use crate::cluster::{
    self, CLUSTER, Cluster, FAST_ELECTIONS, Kvd, WAIT_TIMEOUT,
    calls::{self, refusal},
    certificates::{TestCa, connect, node_channel, peer_tls, write_identity},
    http,
    program::kvctl,
    small_config, wait_until,
};
use futures::StreamExt as _;
use kvorum_api::{
    ClusterId, NodeId,
    proto::{self, kv_client::KvClient, peer_client::PeerClient},
};
use kvorum_client::{Client, Options};
use kvorum_consensus::net::envelope::{Envelope, Refusal};
use kvorum_server_core::{
    cluster_key::{ClusterKey, ClusterKeys},
    config::{CertificateFiles, PeerCertificates},
    connection::Connection,
    peer::tcp,
    tls::{ConnectError, PeerInfo, PeerTls, Protocol},
};
use parking_lot::Mutex;
use rustix::process::Signal;
use rustls::version::{TLS12, TLS13};
use std::{
    fs,
    net::Ipv4Addr,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};
use tonic::{Code, transport::Channel};

/// A single node with TLS for clients, configured and not started.
fn secured_node(ca: &TestCa) -> (TempDir, Kvd) {
    let root = tempfile::tempdir().unwrap();
    let node = Kvd::new(1, root.path());
    node.configure(&format!("{}{}", small_config(), ca.tls_config(root.path())));
    (root, node)
}

async fn put(channel: Channel, value: &str) {
    wait_until("a write", || async { KvClient::new(channel.clone()).put(calls::put("k", value)).await.ok() }).await;
}

async fn until_logged(node: &Kvd, text: &str) {
    wait_until(text, || async { (node.log_count(text) > 0).then_some(()) }).await;
}

fn has_metric(node: &Kvd, text: &str) -> bool {
    http(node.ports.admin, "/metrics").is_some_and(|(_, page)| page.contains(text))
}

async fn dial(tls: &PeerTls, port: u16, protocol: Protocol) -> Result<Connection<PeerInfo>, ConnectError> {
    tls.connect(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?, protocol).await
}

/// Opens an HTTP/2 connection, which then stays open until the node ends it.
async fn open_http2<S: AsyncWrite + Unpin>(mut connection: S) -> S {
    connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    connection.flush().await.unwrap();
    connection
}

/// Waits for the end of a connection from [`open_http2`], which must not be that of an unanswered keepalive ping.
async fn until_closed(mut connection: impl AsyncRead + Unpin) {
    let mut received = Vec::new();
    let _ = timeout(WAIT_TIMEOUT, connection.read_to_end(&mut received)).await.expect("the node ends it");
    assert!(!received.windows(5).any(|header| header == b"\0\0\x08\x06\0"), "it was open until a keepalive ping");
}

/// Sends a request to node 1 that claims to be from node `from`. Returns the answer, if there is one.
async fn ask_as(tls: &PeerTls, port: u16, from: u64) -> Option<Envelope> {
    let mut empty = vec![0; 105];
    empty[..2].fill(1);
    let cluster = ClusterId(u128::from_str_radix(CLUSTER, 16).unwrap().to_be_bytes());
    let envelope = Envelope { cluster, from: NodeId(from), to: NodeId(1), ..Envelope::decode(&empty.into()).unwrap() };
    let answer = call_on_lane(tls, port, proto::LaneCall { id: 1, envelope: envelope.encode() }).await?;
    Some(Envelope::decode(&answer.calls[0].envelope).unwrap())
}

/// Sends one call on a new lane. Returns the frame that answers it, if there is one.
async fn call_on_lane(tls: &PeerTls, port: u16, call: proto::LaneCall) -> Option<proto::LaneFrame> {
    let mut lane = dial(tls, port, Protocol::Lane).await.ok()?;
    tcp::handshake(&mut lane).await.then_some(())?;
    tcp::send(futures::stream::iter([proto::LaneFrame { calls: vec![call] }]), &mut lane).await.ok()?;
    Box::pin(tcp::receive(lane)).next().await?.ok()
}

type Recording = Arc<Mutex<Vec<u8>>>;

/// Relays connections to `target` and records both directions. Returns its port.
async fn recording_proxy(tasks: &mut JoinSet<()>, target: u16, recording: Recording) -> u16 {
    async fn relay(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, recording: &Recording) {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            recording.lock().extend(&buffer[..length]);
            let Ok(()) = to.write_all(&buffer[..length]).await else { return };
        }
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tasks.spawn(async move {
        let mut relays = JoinSet::new();
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).await else { continue };
            let near = near.into_split();
            let far = far.into_split();
            let recording = recording.clone();
            relays.spawn(async move {
                tokio::select! {
                    () = relay(near.0, far.1, &recording) => {}
                    () = relay(far.0, near.1, &recording) => {}
                }
            });
        }
    });
    port
}

/// Without TLS for clients, the test's own calls bypass the proxies, and forwarding still goes through them.
#[tokio::test]
async fn value_is_in_no_byte_of_replication_forwarding_or_client_traffic() {
    let ca = TestCa::new();
    let marker = "planted marker ".repeat(4_000);
    for has_client_tls in [true, false] {
        let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), 3);
        let tls = if has_client_tls { ca.tls_config(cluster.root()) } else { String::new() };
        let mut text = cluster.configuration(&format!("{FAST_ELECTIONS}{tls}"));
        let mut proxies = JoinSet::new();
        let mut channels = Vec::new();
        let to_clients = Recording::default();
        let to_peers = Recording::default();
        for node in &cluster.nodes {
            let client = recording_proxy(&mut proxies, node.ports.client, to_clients.clone()).await;
            let peer = recording_proxy(&mut proxies, node.ports.peer, to_peers.clone()).await;
            for (port, proxy) in [(node.ports.client, client), (node.ports.peer, peer)] {
                text = text.replace(&format!(":{port}\""), &format!(":{proxy}\""));
            }
            channels.push(if has_client_tls { ca.channel(client, None) } else { node.channel() });
        }
        for node in &mut cluster.nodes {
            node.configure(&text);
            node.start();
        }
        for channel in channels {
            put(channel.clone(), &marker).await;
            let get = || async { calls::value(&mut KvClient::new(channel.clone()), "k").await.ok() };
            assert!(wait_until("a read", get).await.unwrap() == marker.as_bytes());
        }
        assert!(cluster.nodes.iter().any(|node| has_metric(node, "kv_server_forwarded_total")));
        for recording in [to_clients, to_peers] {
            let bytes = recording.lock();
            assert!(bytes.len() > marker.len(), "the value did not pass the proxies");
            assert!(!bytes.windows(14).any(|part| part == b"planted marker"));
        }
    }
}

#[tokio::test]
async fn peer_port_admits_only_holders_of_the_key_and_only_as_themselves() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let port = cluster.nodes[0].ports.peer;
    let join = |channel| async { refusal(PeerClient::new(channel).join(proto::JoinRequest::default()).await) };
    assert_eq!(join(cluster::channel(port)).await.reason, "TLS_REQUIRED");
    let mut plaintext = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
    assert!(!tcp::handshake(&mut plaintext).await);

    // With the right key as its second, a node trusts the cluster, but the cluster does not trust it.
    let other = cluster::key_file(&node.directory);
    let both = cluster.root().join("both");
    write_keys(&both, &[&other, &cluster.key_file()]);
    for (file, port) in [(&other, port), (&both, port), (&both, node.ports.client)] {
        let refused = dial(&peer_tls(file, Some(7)), port, Protocol::Grpc).await;
        assert!(matches!(refused, Err(ConnectError::WrongKey)), "{:?}", refused.err());
    }

    let seven = peer_tls(&cluster.key_file(), Some(7));
    let joiner = peer_tls(&cluster.key_file(), None);
    assert_eq!(ask_as(&seven, port, 7).await.unwrap().kind, Refusal::UnknownNode as u8);
    assert_eq!(ask_as(&seven, port, 8).await, None);
    assert_eq!(ask_as(&joiner, port, 7).await, None);
    assert_eq!(join(node_channel(&joiner, port)).await.reason, "WRONG_KEY", "it reaches the handler");
}

/// The frame is valid protobuf, but the envelope inside it is not.
#[tokio::test]
async fn malformed_envelope_gets_an_envelope_in_response() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let tls = peer_tls(&cluster.key_file(), Some(2));
    for envelope in [vec![], vec![0xff; 3], vec![0; 4_096], b"GET / HTTP/1.1\r\n\r\n".to_vec()] {
        let call = proto::LaneCall { id: 7, envelope: envelope.into() };
        let responses = call_on_lane(&tls, node.ports.peer, call).await.unwrap();
        assert!(responses.calls.len() == 1 && responses.calls[0].id == 7 && !responses.calls[0].envelope.is_empty());
    }
    put(node.channel(), "still served").await;
}

#[tokio::test]
async fn malformed_frame_ends_its_lane_and_is_counted() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let mut lane = dial(&peer_tls(&cluster.key_file(), Some(2)), node.ports.peer, Protocol::Lane).await.unwrap();
    assert!(tcp::handshake(&mut lane).await);
    lane.write_all(b"\0\0\0\x02\xff\xff").await.unwrap();
    lane.flush().await.unwrap();
    let response = timeout(WAIT_TIMEOUT, Box::pin(tcp::receive(lane)).next()).await.expect("the node ends the lane");
    assert!(!matches!(response, Some(Ok(_))), "{response:?}");
    assert!(has_metric(node, "kv_server_undecodable_requests_total 1"));
    put(node.channel(), "still served").await;
}

#[tokio::test]
async fn forgotten_node_loses_its_connections_and_learns_why() {
    let mut cluster = Cluster::start_with(1, |_| "[balance]\nenabled = false\n".to_owned()).await;
    assert_eq!(cluster.join().await, 2);
    cluster.node(2).kill();
    let tls = peer_tls(&cluster.key_file(), Some(2));
    let ports = cluster.node(1).ports;
    let mut open = Vec::new();
    for port in [ports.peer, ports.client] {
        open.push(open_http2(dial(&tls, port, Protocol::Grpc).await.unwrap()).await);
    }
    let forget = || async { (kvctl(&cluster, &["node", "forget", "2", "--wait=60s"]).await.code == 0).then_some(()) };
    wait_until("node 2 to be forgotten", forget).await;
    for connection in open {
        until_closed(connection).await;
    }
    for port in [ports.peer, ports.client] {
        assert!(dial(&tls, port, Protocol::Grpc).await.is_err());
    }
    assert_eq!(ask_as(&tls, ports.peer, 2).await.unwrap().kind, Refusal::Forgotten as u8);
    let node = cluster.node(2);
    node.start();
    assert_eq!(node.exit().await.code(), Some(1));
    assert!(node.exit_message().contains("was forgotten by its cluster"), "{}", node.exit_message());
}

/// The `peer_*` keys for the files `NAME.pem`, `NAME.key` and `ca.pem`.
fn peer_config(directory: &Path, name: &str) -> String {
    let at = directory.display();
    format!(
        "[tls]\npeer_cert_file = \"{at}/{name}.pem\"\npeer_key_file = \"{at}/{name}.key\"\n\
         peer_ca_file = \"{at}/ca.pem\"\npeer_name = \"spiffe://example.org/kvorum/*\"\n"
    )
}

#[tokio::test]
async fn own_ca_admits_certificates_with_the_peer_name_and_can_be_replaced() {
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let at = files.path();
    fs::write(at.join("ca.pem"), ca.pem()).unwrap();
    write_identity(at, "peer", &ca.issue("a", &["spiffe://example.org/kvorum/a"]));
    write_identity(at, "app", &ca.issue("app", &["spiffe://example.org/app"]));
    let mut cluster = Cluster::start_with(1, |_| peer_config(at, "peer")).await;
    let mut joiner = cluster.prepare_joiner();
    joiner.start();
    assert_eq!(joiner.exit().await.code(), Some(1), "the cluster key alone does not admit it");
    joiner.configure(&format!("{}{}", small_config(), peer_config(at, "peer")));
    joiner.start();
    joiner.ready().await;
    put(joiner.channel(), "forwarded").await;

    let keys = ClusterKeys::read(&cluster.key_file()).unwrap();
    let node = &*cluster.node(1);
    let holder_of = |name: &str| {
        let own = CertificateFiles { certificate: at.join(format!("{name}.pem")), key: at.join(format!("{name}.key")) };
        let files = PeerCertificates { own, ca: at.join("ca.pem"), name: "spiffe://example.org/*".to_owned() };
        PeerTls::new(Some(files), keys.clone(), None).unwrap()
    };
    for port in [node.ports.peer, node.ports.client] {
        let refused = dial(&holder_of("app"), port, Protocol::Grpc).await.err().unwrap();
        assert!(refused.to_string().contains("rejected this node's certificate for its name"), "{refused}");
    }

    let old = open_http2(dial(&holder_of("peer"), node.ports.peer, Protocol::Grpc).await.unwrap()).await;
    let next = TestCa::new();
    fs::write(at.join("ca.pem"), next.pem()).unwrap();
    write_identity(at, "peer", &next.issue_for_years("a", &["spiffe://example.org/kvorum/a"], 2000, 2099));
    until_closed(old).await;
    let expiry = "kv_server_certificate_expiry_timestamp_seconds{port=\"peer\"} 4070908800";
    wait_until("the new expiry", || async { has_metric(&joiner, expiry).then_some(()) }).await;
    put(joiner.channel(), "forwarded again").await;
}

/// Atomically replaces `file` by the keys of `sources`.
fn write_keys(file: &Path, sources: &[&Path]) {
    let new = file.with_extension("next");
    fs::write(&new, sources.iter().map(|source| fs::read_to_string(source).unwrap()).collect::<String>()).unwrap();
    fs::set_permissions(&new, fs::Permissions::from_mode(0o600)).unwrap();
    fs::rename(new, file).unwrap();
}

#[tokio::test]
async fn cluster_key_rotates_under_writes_and_across_restarts() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    cluster.join().await;
    let file = cluster.key_file();
    let old = cluster.root().join("old");
    let new = cluster::key_file(&cluster.nodes[0].directory);
    write_keys(&old, &[&file]);
    let port = cluster.node(1).ports.peer;
    let by_old_key = open_http2(dial(&peer_tls(&old, Some(2)), port, Protocol::Grpc).await.unwrap()).await;
    let options = Options { timeout: WAIT_TIMEOUT, ..Options::default() };
    let keyspace = Client::connect(cluster.endpoints(), options).await.unwrap().keyspace("default");
    let is_done = AtomicBool::new(false);
    let writes = async {
        while !is_done.load(Ordering::Relaxed) {
            keyspace.put("k", "v").await.unwrap();
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    let rotation = async {
        for (keys, restarted) in [(&[&*old, &*new][..], 4), (&[&*new, &*old], 3), (&[&*new], 2)] {
            write_keys(&file, keys);
            let prints: Vec<String> = keys.iter().map(|key| ClusterKey::read(key).unwrap().fingerprint()).collect();
            for node in &cluster.nodes {
                until_logged(node, &format!("accepted={} ", prints.join(","))).await;
                let in_use = format!("kv_server_cluster_key_position{{fingerprint=\"{}\"}} 1", prints[0]);
                wait_until("the metric", || async { has_metric(node, &in_use).then_some(()) }).await;
            }
            assert!(cluster.node(restarted).stop().await.success());
            cluster.node(restarted).start();
            cluster.node(restarted).ready().await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(writes, rotation);
    until_closed(by_old_key).await;
    assert!(matches!(dial(&peer_tls(&old, Some(2)), port, Protocol::Grpc).await, Err(ConnectError::WrongKey)));
    assert_eq!(fs::read(cluster.node(4).data().join("cluster.key")).unwrap(), fs::read(&new).unwrap());
    assert!(cluster.nodes.iter().all(|node| !has_metric(node, "unsealed")), "gossip was dropped");
    assert_eq!(cluster.join().await, 5);

    fs::write(&file, "torn").unwrap();
    until_logged(cluster.node(1), "hexadecimal digits").await;
    dial(&peer_tls(&new, Some(2)), port, Protocol::Grpc).await.unwrap();
}

#[tokio::test]
async fn client_port_explains_each_refusal() {
    let ca = TestCa::new();
    let (_root, mut node) = secured_node(&ca);
    node.start();
    node.ready().await;
    let error = refusal(node.kv().put(calls::put("k", "plaintext")).await);
    assert_eq!((error.code, error.reason.as_str(), error.effect()), (Code::Unauthenticated, "TLS_REQUIRED", "none"));
    assert!(error.message.contains("--cacert") && error.metadata["retry"] == "never", "{error:?}");
    let mut kv = KvClient::new(ca.channel(node.ports.client, Some(&ca.issue("app", &[]))));
    assert_eq!(calls::value(&mut kv, "k").await.unwrap(), None);

    for version in [&TLS12, &TLS13] {
        let accepted = connect(&ca.connector(None, version), node.ports.client).await.unwrap();
        assert_eq!(accepted.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
        let rejected =
            [(TestCa::new().issue("app", &[]), "UnknownCA"), (ca.issue_expired("app"), "CertificateExpired")];
        for (identity, alert) in rejected {
            let connector = ca.connector(Some(&identity), version);
            let read = async { connect(&connector, node.ports.client).await?.read_u8().await };
            let error = read.await.unwrap_err().to_string();
            assert!(error.contains(alert), "{error}");
        }
    }
    assert!(has_metric(&node, "kv_server_tls_handshake_failures_total{port=\"client\"}"));

    assert!(node.stop().await.success());
    node.configure(small_config());
    node.start();
    node.ready().await;
    let error = connect(&ca.connector(None, &TLS13), node.ports.client).await.unwrap_err().to_string();
    assert!(error.contains("InvalidContentType"), "{error}");
}

#[tokio::test]
async fn client_certificates_reload_and_a_bad_file_changes_nothing() {
    let ca = TestCa::new();
    let next = TestCa::new();
    let (root, mut node) = secured_node(&ca);
    node.start();
    node.ready().await;
    let port = node.ports.client;
    let by_old_ca = connect(&ca.connector(Some(&ca.issue("app", &[])), &TLS13), port).await.unwrap();
    let by_old_ca = open_http2(by_old_ca).await;
    let anonymous = ca.channel(port, None);
    put(anonymous.clone(), "before").await;

    write_identity(root.path(), "node", &ca.issue_expired("node"));
    node.signal(Signal::HUP);
    until_logged(&node, "the certificate expired").await;
    put(ca.channel(port, None), "with the old certificate").await;

    next.tls_config(root.path());
    put(next.channel(port, Some(&next.issue("app", &[]))), "after").await;
    until_closed(by_old_ca).await;
    put(anonymous, "on a connection that stayed open").await;
    assert!(has_metric(&node, "kv_server_certificate_expiry_timestamp_seconds{port=\"client\"} 4102444800"));

    assert_eq!(node.log_count("does not cover"), 0);
    write_identity(root.path(), "node", &next.issue("node", &["elsewhere.example"]));
    node.signal(Signal::HUP);
    until_logged(&node, "does not cover the advertised client host").await;
}

/// There are more of them than either port has room for.
#[tokio::test]
async fn abandoned_handshakes_give_way_to_new_connections() {
    let ca = TestCa::new();
    let (_root, mut node) = secured_node(&ca);
    node.shell_prefix = "ulimit -n 256".to_owned();
    node.start();
    node.ready().await;
    let mut abandoned = Vec::new();
    for port in [node.ports.client, node.ports.peer] {
        for _ in 0..110 {
            let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
            let _ = socket.write_all(b"\x16\x03\x01\x02\x00\x01").await;
            abandoned.push(socket);
            // A burst could fill the port before the handshakes that gave way have closed their sockets.
            http(node.ports.admin, "/healthz").unwrap();
        }
    }
    connect(&ca.connector(None, &TLS13), node.ports.client).await.unwrap();
    dial(&peer_tls(&node.data().join("cluster.key"), Some(7)), node.ports.peer, Protocol::Lane).await.unwrap();
    until_closed(abandoned.swap_remove(0)).await;
}

#[tokio::test]
async fn unusable_certificate_files_are_named_and_no_start_is_counted() {
    let ca = TestCa::new();
    let (root, mut node) = secured_node(&ca);
    let at = root.path();
    let good = ca.issue("node", &["127.0.0.1"]);
    let expect = async |node: &mut Kvd, parts: [&str; 2]| {
        node.start();
        assert_eq!(node.exit().await.code(), Some(1));
        assert!(parts.iter().all(|part| node.exit_message().contains(part)), "{}", node.exit_message());
    };
    for (identity, parts) in [
        (ca.issue_expired("node"), ["tls.cert_file", "expired on Jan  1 00:00:00 2001"]),
        (ca.issue_for_years("node", &[], 2200, 2201), ["tls.cert_file", "not valid before"]),
        ((good.0.clone(), ca.issue("other", &[]).1), ["tls.key_file", "does not match"]),
        ((good.1.clone(), good.1.clone()), ["tls.cert_file", "BEGIN CERTIFICATE"]),
        ((good.0.clone(), good.0.clone()), ["tls.key_file", "no usable private key"]),
    ] {
        write_identity(at, "node", &identity);
        expect(&mut node, parts).await;
    }
    write_identity(at, "node", &good);
    fs::remove_file(at.join("ca.pem")).unwrap();
    expect(&mut node, ["tls.ca_file", "cannot read it"]).await;

    node.configure(&format!("{}{}", small_config(), peer_config(at, "node")));
    fs::write(at.join("ca.pem"), ca.pem()).unwrap();
    expect(&mut node, ["tls.peer_cert_file", "does not have tls.peer_name"]).await;
    write_identity(at, "node", &TestCa::new().issue("node", &["spiffe://example.org/kvorum/a"]));
    expect(&mut node, ["tls.peer_cert_file", "a CA of tls.peer_ca_file"]).await;

    node.configure(small_config());
    node.start();
    node.ready().await;
    assert_eq!(node.status().await.start_count, 1);
}
