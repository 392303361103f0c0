//! Gossip tests over real loopback sockets.

use super::*;
use crate::cluster_key::ClusterKey;
use parking_lot::Mutex;
use std::net::Ipv4Addr;

const ROUND_IN_TESTS: Duration = Duration::from_millis(50);

/// Exceeded only if gossip is broken.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

type Addresses = Arc<Mutex<BTreeMap<NodeId, String>>>;

/// Gossip nodes that share one address table.
#[derive(Default)]
struct TestCluster {
    addresses: Addresses,
    nodes: BTreeMap<u64, Gossip>,
}

fn key(byte: u8) -> ClusterKey {
    ClusterKey::new([byte; 32])
}

impl TestCluster {
    /// Starts a node, adding it to the address table if `in_map`.
    async fn start(&mut self, node: u64, start: u64, key: &ClusterKey, in_map: bool) {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let advertised = socket.local_addr().unwrap();
        if in_map {
            self.addresses.lock().insert(NodeId(node), advertised.to_string());
        }
        let config = GossipConfig {
            cluster: ClusterId([7; 16]),
            node: NodeId(node),
            start: StartCount(start),
            advertised,
            round: Some(ROUND_IN_TESTS),
            cut_by: None,
        };
        let addresses = self.addresses.clone();
        let nodes = Box::new(move || addresses.lock().clone());
        let summary = Box::new(move || Summary { zone: format!("zone-{node}"), ..Summary::default() });
        self.nodes
            .insert(node, Gossip::start(config, GossipState::default(), key.clone().into(), socket, nodes, summary));
    }

    fn peer_state(&self, node: u64, other: u64) -> Option<GossipPeer> {
        self.nodes[&node].state().view().peers.get(&NodeId(other)).cloned()
    }

    fn sees_alive(&self, node: u64, other: u64) -> bool {
        self.peer_state(node, other).is_some_and(|peer| peer.is_alive && peer.summary.zone == format!("zone-{other}"))
    }
}

async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

async fn three_nodes() -> TestCluster {
    let mut cluster = TestCluster::default();
    for node in 1..=3 {
        cluster.start(node, 1, &key(1), true).await;
    }
    wait_until("all nodes to see each other", || {
        (1..=3).all(|node| (1..=3).all(|other| cluster.sees_alive(node, other)))
    })
    .await;
    cluster
}

#[tokio::test]
async fn three_nodes_see_each_other() {
    three_nodes().await;
}

#[tokio::test]
async fn dead_node_is_detected_and_seen_again_after_restart() {
    let mut cluster = three_nodes().await;
    cluster.nodes.remove(&3);
    wait_until("node 3 to be detected as dead", || {
        [1, 2].iter().all(|node| cluster.peer_state(*node, 3).is_some_and(|peer| !peer.is_alive))
    })
    .await;
    cluster.start(3, 2, &key(1), true).await;
    wait_until("node 3 after its restart", || {
        [1, 2]
            .iter()
            .all(|node| cluster.sees_alive(*node, 3) && cluster.peer_state(*node, 3).unwrap().start == StartCount(2))
    })
    .await;
}

/// The node has the right cluster id and addresses.
#[tokio::test]
async fn node_with_wrong_key_is_isolated() {
    let mut cluster = three_nodes().await;
    cluster.start(4, 1, &key(2), true).await;
    // Once a node that started later is visible, node 4 has had time to contact all others.
    cluster.start(5, 1, &key(1), true).await;
    wait_until("node 5", || [1, 2, 3].iter().all(|node| cluster.sees_alive(*node, 5) && cluster.sees_alive(5, *node)))
        .await;
    assert!([1, 2, 3, 5].iter().all(|node| cluster.peer_state(*node, 4).is_none()));
    assert!([1, 2, 3, 5].iter().all(|node| cluster.peer_state(4, *node).is_none()));
}

/// Uses chitchat's plaintext transport with the right cluster id.
#[tokio::test]
async fn node_without_encryption_is_isolated() {
    let mut cluster = three_nodes().await;
    let port = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap().local_addr().unwrap();
    cluster.addresses.lock().insert(NodeId(4), port.to_string());
    let config = GossipConfig {
        cluster: ClusterId([7; 16]),
        node: NodeId(4),
        start: StartCount(1),
        advertised: port,
        round: Some(ROUND_IN_TESTS),
        cut_by: None,
    };
    let socket = Arc::new(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap());
    let transport = EncryptedTransport::new(socket, crypto::GossipCipher::new(key(1).into(), config.cluster));
    let nodes: PeerAddressesFn = Box::new(BTreeMap::new);
    let supervisor =
        Supervisor { config, transport, nodes, summary: Box::new(Summary::default), state: GossipState::default() };
    let mut settings = supervisor.settings(0);
    settings.seed_nodes = cluster.addresses.lock().values().cloned().collect();
    let handle = chitchat::spawn_chitchat(settings, Vec::new(), &chitchat::transport::UdpTransport).await.unwrap();
    let outsider = ChitchatGuard(handle);
    cluster.start(5, 1, &key(1), true).await;
    wait_until("node 5", || [1, 2, 3].iter().all(|node| cluster.sees_alive(*node, 5))).await;
    assert!([1, 2, 3, 5].iter().all(|node| cluster.peer_state(*node, 4).is_none()));
    let known = outsider.0.with_chitchat(|chitchat| chitchat.node_states().len()).await;
    assert_eq!(known, 1, "the outsider knows only itself");
}

#[tokio::test]
async fn node_added_to_the_map_becomes_visible() {
    let mut cluster = three_nodes().await;
    cluster.start(4, 1, &key(1), false).await;
    assert_eq!(cluster.peer_state(1, 4), None);
    let address = cluster.nodes[&1].state();
    assert!(!address.view().peers.contains_key(&NodeId(4)), "a node outside the map is not shown");
    let port = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap().local_addr().unwrap();
    // The address in the map may be wrong: node 4 contacts the others, and gossip carries its real address.
    cluster.addresses.lock().insert(NodeId(4), port.to_string());
    wait_until("node 4", || [1, 2, 3].iter().all(|node| cluster.sees_alive(*node, 4))).await;
}

#[tokio::test]
async fn node_is_visible_again_after_chitchat_restart() {
    let cluster = three_nodes().await;
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let advertised = socket.local_addr().unwrap();
    cluster.addresses.lock().insert(NodeId(4), advertised.to_string());
    let config = GossipConfig {
        cluster: ClusterId([7; 16]),
        node: NodeId(4),
        start: StartCount(1),
        advertised,
        round: Some(ROUND_IN_TESTS),
        cut_by: None,
    };
    let addresses = cluster.addresses.clone();
    let supervisor = Supervisor {
        transport: EncryptedTransport::new(Arc::new(socket), crypto::GossipCipher::new(key(1).into(), config.cluster)),
        config,
        nodes: Box::new(move || addresses.lock().clone()),
        summary: Box::new(|| Summary { zone: "zone-4".into(), ..Summary::default() }),
        state: GossipState::default(),
    };
    let spawn = |restart| chitchat::spawn_chitchat(supervisor.settings(restart), Vec::new(), &supervisor.transport);
    let first = ChitchatGuard(spawn(0).await.unwrap());
    // Abort the task, so that there is no graceful shutdown.
    first.0.abort();
    let why = supervisor.supervise(first).await;
    assert!(!why.is_empty());
    let second = ChitchatGuard(spawn(1).await.unwrap());
    let supervised = async { supervisor.supervise(second).await };
    let visible = wait_until("node 4 after the restart", || [1, 2, 3].iter().all(|node| cluster.sees_alive(*node, 4)));
    tokio::select! {
        why = supervised => panic!("ended again: {why}"),
        () = visible => {}
    }
}
