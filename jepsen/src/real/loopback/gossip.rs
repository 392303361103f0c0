//! Datagrams between nodes, carried from door to door.
//!
//! ```text
//!   node 1 ──▶ door 2 ··· sent on from door 1 ──▶ node 2: it answers to door 1
//! ```
//!
//! **Invariant.** A node sees others' doors only, so its answers come back through here.

use super::links::Links;
use crate::real::fabric::Link;
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};
use tokio::{
    net::UdpSocket,
    task::JoinSet,
    time::{Instant, sleep_until},
};

/// Bytes of the largest datagram.
const DATAGRAM_BYTES_MAX: usize = 65_507;

/// Datagrams on their way to one node; more are dropped, as a full buffer would.
const IN_FLIGHT_MAX: usize = 1_024;

/// Carries what comes to one node's door, as long as the fabric lives. `proxies` are all nodes' sockets, `nodes` says who
/// sends from which address.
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
        // An error tells of a datagram sent earlier to a node that is down.
        let Ok((length, from)) = proxies[&node].recv_from(&mut buffer).await else { continue };
        let Some(sender) = nodes.get(&from).copied().filter(|sender| *sender != node) else { continue };
        let link = Link::between(sender, node);
        let bytes = buffer[..length].to_vec();
        match links.datagram(link).filter(|_| in_flight.len() < IN_FLIGHT_MAX) {
            None => links.count(link, |stats| stats.dropped_bytes += length as u64),
            Some(wait) => {
                let (proxy, links, due) = (proxies[&sender].clone(), links.clone(), Instant::now() + wait);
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
