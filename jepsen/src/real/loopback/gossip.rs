//! UDP relay for gossip between nodes.
//!
//! A datagram from node 1 to the proxy port of node 2 is forwarded from the proxy port of node 1. Nodes therefore see
//! only proxy addresses, and replies pass through the relay too.

use super::links::Links;
use crate::real::network::Link;
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};
use tokio::{
    net::UdpSocket,
    task::JoinSet,
    time::{Instant, sleep_until},
};

/// Bytes of the largest datagram.
const DATAGRAM_BYTES_MAX: usize = 65_507;

/// Datagrams in flight to one node. More are dropped, as by a full buffer.
const IN_FLIGHT_MAX: usize = 1_024;

/// Relays the datagrams sent to one node's proxy port. `proxies` holds the proxy socket of every node; `nodes` maps
/// source addresses to nodes.
pub async fn relay(
    node: u64,
    target: SocketAddr,
    proxies: BTreeMap<u64, Arc<UdpSocket>>,
    nodes: BTreeMap<SocketAddr, u64>,
    links: Arc<Links>,
) {
    let mut in_flight = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        while in_flight.try_join_next().is_some() {}
        // An error here refers to an earlier datagram sent to a node that is down.
        let Ok((length, from)) = proxies[&node].recv_from(&mut buffer).await else { continue };
        let Some(sender) = nodes.get(&from).copied().filter(|sender| *sender != node) else { continue };
        let link = Link::between(sender, node);
        let bytes = buffer[..length].to_vec();
        match links.datagram(link).filter(|_| in_flight.len() < IN_FLIGHT_MAX) {
            None => links.count(link, |stats| stats.dropped_bytes += length as u64),
            Some(wait) => {
                let proxy = proxies[&sender].clone();
                let links = links.clone();
                let due = Instant::now() + wait;
                in_flight.spawn(async move {
                    sleep_until(due).await;
                    if links.state(link).is_cut() {
                        links.count(link, |stats| stats.dropped_bytes += bytes.len() as u64);
                        return;
                    }
                    if proxy.send_to(&bytes, target).await.is_ok() {
                        links.count(link, |stats| stats.passed_bytes += bytes.len() as u64);
                    }
                });
            }
        }
    }
}
