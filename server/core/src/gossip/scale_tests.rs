//! Gossip among many nodes in virtual time, for the capacity guide. `./dev scale` shows the figures.
//!
//! The supervisor and chitchat are real. Datagrams are encoded but not encrypted, and pass through channels without
//! delay or loss.

use super::*;
use chitchat::transport::ChannelTransport;
use std::net::Ipv4Addr;

/// Exceeded only if gossip is broken.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// How long traffic is counted.
const WINDOW_SECONDS: u64 = 4;

/// The name of a node's channel. No socket is opened.
fn address(node: u64) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, node as u16))
}

/// Starts one of `count` nodes. Its load changes every round, as that of a busy node does.
fn start(node: u64, count: u64, transport: &ChannelTransport) -> Gossip {
    let config = GossipConfig {
        cluster: ClusterId([7; 16]),
        node: NodeId(node),
        start: StartCount(1),
        advertised: address(node),
        round: None,
        cut_by: None,
    };
    let addresses: BTreeMap<NodeId, String> = (1..=count).map(|id| (NodeId(id), address(id).to_string())).collect();
    let nodes: PeerAddressesFn = Box::new(move || addresses.clone());
    let began = Instant::now();
    let summary: SummaryFn = Box::new(move || {
        let round = (began.elapsed().as_millis() / ROUND.as_millis()) as u64;
        let condition = Condition { load_percent: ((node + round) % 80) as u32, ..Condition::default() };
        Summary { zone: format!("zone-{}", node % 3), condition: Some(condition), ..Summary::default() }
    });
    let state = GossipState::default();
    let supervisor = Supervisor { config, transport: transport.clone(), nodes, summary, state: state.clone() };
    let mut task = JoinSet::new();
    task.spawn(supervisor.run());
    Gossip { state, _task: task }
}

/// Waits until `holds` is true of every node's view.
async fn wait_for_views(what: &str, nodes: &[Gossip], holds: impl Fn(&GossipView) -> bool) {
    let began = Instant::now();
    while !nodes.iter().all(|node| holds(&node.state.view())) {
        assert!(began.elapsed() < WAIT_TIMEOUT, "timed out waiting until {what}");
        sleep(Duration::from_millis(100)).await;
    }
    println!("{what} after {:.1?}", began.elapsed());
}

async fn simulate(count: u64) {
    println!("\ngossip, {count} nodes");
    let transport = ChannelTransport::default();
    let mut nodes: Vec<Gossip> = (1..=count).map(|node| start(node, count, &transport)).collect();
    let alive = |view: &GossipView| view.peers.values().filter(|peer| peer.is_alive).count() as u64;
    wait_for_views("all nodes see each other", &nodes, |view| alive(view) == count).await;

    let before = transport.statistics();
    sleep(Duration::from_secs(WINDOW_SECONDS)).await;
    let after = transport.statistics();
    let datagrams = after.num_messages_total - before.num_messages_total;
    let bytes = after.num_bytes_total - before.num_bytes_total + datagrams * crypto::OVERHEAD_BYTES as u64;
    let node_seconds = count * WINDOW_SECONDS;
    println!("a node sends each second: {} datagrams, {} bytes", datagrams / node_seconds, bytes / node_seconds);

    drop(nodes.pop());
    let is_noticed = |view: &GossipView| view.peers[&NodeId(count)].is_dead() && alive(view) == count - 1;
    wait_for_views("all others call a crashed node dead", &nodes, is_noticed).await;
}

#[tokio::test(start_paused = true)]
async fn few_nodes_meet_and_notice_a_crash() {
    simulate(6).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "simulates many nodes: ./dev scale"]
async fn many_nodes_meet_and_notice_a_crash() {
    let count = match std::env::var("KVORUM_TEST_NODES") {
        Ok(text) => text.parse().expect("KVORUM_TEST_NODES is a number"),
        Err(_) => 100,
    };
    simulate(count).await;
}
