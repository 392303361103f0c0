//! Gossip's work: what this node tells the others, and what it does with their hints.
//!
//! ```text
//!   liveness, draining, disk, load ─▶ the order in which the embedded client tries nodes
//!   map revision                   ─▶ a newer map is fetched from the node that has it
//!   digests of version vectors     ─▶ anti-entropy starts early where they stay different
//! ```
//!
//! **Invariant.** Each action is safe if its hint is wrong, and without gossip a slower timer or a retry has the same
//! result. Nothing here runs on the path of a request.

mod load;
mod summary;

pub use summary::summary_fn;

use crate::{
    frontend::Frontend,
    gossip::{
        GossipView, Rank,
        digest::{Differences, Digests, slot_of},
    },
    observability::metrics,
};
use kvorum_api::NodeId;
use kvorum_client::forward::NodeHints;
use std::{collections::BTreeMap, sync::Arc};
use tokio::{task::JoinSet, time::Instant};

/// Starts the tasks that act on the gossip view.
pub fn spawn_all(frontend: &Arc<Frontend>, tasks: &mut JoinSet<()>) {
    tasks.spawn(steer_requests(frontend.clone()));
    tasks.spawn(fetch_newer_maps(frontend.clone()));
    tasks.spawn(start_repairs(frontend.clone()));
}

/// Keeps the embedded client's order of nodes current. It serves forwarding, relayed watches and Redis tracking.
async fn steer_requests(frontend: Arc<Frontend>) {
    let mut views = frontend.gossip.watch();
    let mut applied = NodeHints::default();
    while views.changed().await.is_ok() {
        let table = frontend.router.table();
        let view = frontend.gossip.view();
        let mut hints = NodeHints::default();
        for row in table.map.nodes.values() {
            match view.rank(row.node) {
                Rank::Good => {}
                Rank::Busy | Rank::Impaired => hints.impaired.push(row.client.clone()),
                Rank::Dead => hints.dead.push(row.client.clone()),
            }
        }
        if hints != applied
            && let Ok(client) = frontend.forwarder.client(&table)
        {
            client.set_node_hints(&hints);
            applied = hints;
        }
    }
}

/// Fetches the map from a peer whose revision this node has not reached a round later.
async fn fetch_newer_maps(frontend: Arc<Frontend>) {
    let mut views = frontend.gossip.watch();
    let mut previous = frontend.gossip.view();
    let mut turn: usize = 0;
    while views.changed().await.is_ok() {
        let known = frontend.node.map().revision;
        let ahead = previous.peers.iter().filter(|(_, peer)| peer.is_alive && peer.summary.map_revision > known);
        let ahead: Vec<NodeId> = ahead.map(|(node, _)| *node).collect();
        previous = frontend.gossip.view();
        if ahead.is_empty() {
            continue;
        }
        // In rotation, because a node that gossips may still be unreachable over TCP.
        turn = turn.wrapping_add(1);
        let node = ahead[turn % ahead.len()];
        match frontend.node.metadata().fetch_newer_map(node).await {
            Ok(true) => {
                metrics::gossip_action("map_fetch");
                tracing::info!(%node, known, "fetched the newer cluster map that gossip announced");
            }
            Ok(false) => {}
            Err(error) => tracing::debug!(%node, %error, "cannot fetch the cluster map that gossip announced"),
        }
    }
}

/// Starts anti-entropy with the peers whose digests stay different from this node's.
async fn start_repairs(frontend: Arc<Frontend>) {
    let mut views = frontend.gossip.watch();
    let mut differences = Differences::default();
    while views.changed().await.is_ok() {
        let theirs = peer_digests(&frontend.gossip.view(), frontend.id);
        let own = summary::digests(&frontend);
        for (peer, slot) in differences.update(&own, &theirs, Instant::now()) {
            metrics::gossip_action("repair");
            for replica in frontend.node.replicas().ap_replicas() {
                if slot_of(replica.config().keyspace) == slot {
                    replica.expedite_repair(peer);
                }
            }
        }
    }
}

/// The digests for `me` of the peers that could take a repair now.
fn peer_digests(view: &GossipView, me: NodeId) -> BTreeMap<NodeId, Digests> {
    let mut digests = BTreeMap::new();
    for (node, peer) in &view.peers {
        if peer.is_alive
            && view.rank(*node) < Rank::Impaired
            && let Some(for_me) = peer.summary.digests.get(&me)
        {
            digests.insert(*node, for_me.clone());
        }
    }
    digests
}
