//! Claims of a running node: it tells whatever listens at a lost member's address whose address that is, and judges
//! the claims of other clusters on its own.
//!
//! An empty node that gets a claim joins the sender's cluster (`startup::discovery`). One that missed it has founded a
//! second cluster, and must stop serving.
//!
//! **Invariant.** Only a claim that the other cluster's metadata majority has just confirmed stops a node, and a sole
//! voter confirms none, so that one stale node cannot stop a restored cluster. Others are reported to `kvctl doctor`.

use super::startup::discovery::{self, Claim};
use futures::{StreamExt as _, stream::FuturesUnordered};
use kvorum_api::{Feature, NodeId, StartCount};
use kvorum_consensus::metadata::ClusterMap;
use kvorum_server_core::{
    datadir::{displaced, identity::Identity},
    services::ServerContext,
    tls::{Dial, DialKind, PeerTls},
};
use std::{collections::BTreeSet, convert::Infallible, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{sleep, timeout},
};

/// How often the node looks for lost members, and dials them.
const INTERVAL: Duration = Duration::from_millis(250);

/// A refused connection on loopback costs microseconds, and a lone node there listens only briefly.
const INTERVAL_ON_LOOPBACK: Duration = Duration::from_millis(20);

/// The pause after an address has accepted a connection.
const REPEAT_AFTER: Duration = Duration::from_secs(1);

/// The time limit of each step: connecting, sending a claim, and confirming the map.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// For this long after its bootstrap, a claim without the key can stop a cluster. Such claims come within seconds.
const NEW_FOR: Duration = Duration::from_secs(60);

/// How many addresses a claim offers for joining.
const PEERS_MAX: usize = 5;

/// What another cluster has said about this node's address.
struct Contest {
    /// Who said what, as a clause.
    what: String,
    /// The value for `--join`.
    peers: String,
    is_decisive: bool,
}

pub struct Claims {
    pub context: Arc<ServerContext>,
    pub identity: Identity,
    pub tls: PeerTls,
}

impl Claims {
    /// Sends claims, and judges the `received` ones. Returns the reason when this node must stop.
    pub async fn run(&self, received: watch::Receiver<Option<Claim>>) -> String {
        tokio::select! {
            biased;
            why = Box::pin(self.judge_all(received)) => why,
            never = Box::pin(self.send_all()) => match never {},
        }
    }

    async fn send_all(&self) -> Infallible {
        let node = &self.context.frontend.node;
        let mut members = BTreeSet::new();
        let mut senders = FuturesUnordered::new();
        loop {
            for member in node.map().nodes.keys().copied() {
                if self.claim_for(member, false).is_some() && members.insert(member) {
                    senders.push(self.send_while_lost(member));
                }
            }
            tokio::select! {
                biased;
                Some(member) = senders.next() => {
                    members.remove(&member);
                }
                () = sleep(INTERVAL) => {}
            }
        }
    }

    /// The address of `member` and the claim on it, if that member is lost and no other one has taken its address.
    fn claim_for(&self, member: NodeId, is_confirmed: bool) -> Option<(String, Claim)> {
        let node = &self.context.frontend.node;
        let map = node.map();
        if !node.liveness().is_lost(member) || !map.is_bootstrapped() || !map.has(Feature::DefaultReplicas) {
            return None;
        }
        let address = &map.nodes.get(&member)?.peer;
        let mut others = map.nodes.values().filter(|row| !node.liveness().is_lost(row.node));
        let peers = others.clone().take(PEERS_MAX).map(|row| row.peer.clone()).collect();
        if others.any(|row| row.peer == *address) {
            return None;
        }
        let claim = Claim { cluster: self.identity.cluster, member, sender: self.identity.node, is_confirmed, peers };
        Some((address.clone(), claim))
    }

    /// The first claim is not confirmed, because an empty node must hear it at once, and also without a majority.
    async fn send_while_lost(&self, member: NodeId) -> NodeId {
        while let Some((address, claim)) = self.claim_for(member, false) {
            if !self.send(&address, &claim).await {
                let is_loopback = address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
                sleep(if is_loopback { INTERVAL_ON_LOOPBACK } else { INTERVAL }).await;
                continue;
            }
            let node = &self.context.frontend.node;
            if node.catch_up_with_map(STEP_TIMEOUT).await.is_ok()
                && node.map().metadata.iter().filter(|replica| replica.is_member()).count() > 1
                && let Some((address, claim)) = self.claim_for(member, true)
            {
                self.send(&address, &claim).await;
            }
            sleep(REPEAT_AFTER).await;
        }
        member
    }

    /// Returns whether the address has accepted the connection.
    async fn send(&self, address: &str, claim: &Claim) -> bool {
        let Ok(Ok(socket)) = timeout(STEP_TIMEOUT, TcpStream::connect(address)).await else { return false };
        let sending = Box::pin(discovery::send_claim(address, socket, &self.tls, claim));
        if let Ok(Err(error)) = timeout(STEP_TIMEOUT, sending).await {
            tracing::debug!(address, %error, "a claim was not delivered");
        }
        true
    }

    async fn judge_all(&self, mut claims: watch::Receiver<Option<Claim>>) -> String {
        let mut dials = self.tls.foreign_dials();
        loop {
            let contest = tokio::select! {
                biased;
                Ok(()) = claims.changed() => {
                    let Some(claim) = claims.borrow_and_update().clone() else { continue };
                    self.judge_claim(claim).await
                }
                Ok(()) = dials.changed() => {
                    let Some(dial) = *dials.borrow_and_update() else { continue };
                    self.judge_dial(dial)
                }
                else => return "the peer listener has stopped".to_owned(),
            };
            match contest {
                Some(contest) if contest.is_decisive => return self.displace(&contest),
                Some(contest) => self.context.readiness.report_contest(contest.what),
                None => {}
            }
        }
    }

    /// Judges the claim of a node that has this node's cluster key.
    async fn judge_claim(&self, claim: Claim) -> Option<Contest> {
        let Claim { cluster, member, sender, is_confirmed, peers } = claim;
        let node = &self.context.frontend.node;
        if cluster == self.identity.cluster {
            // A configured id is shared by a second cluster, which has never given out the id of the sender. A map
            // that is merely out of date has not either, so it must be confirmed first.
            let is_unknown = || sender >= node.map().counters.next_node;
            if !is_unknown() || node.catch_up_with_map(STEP_TIMEOUT).await.is_err() || !is_unknown() {
                return None;
            }
        }
        Some(Contest {
            what: format!("node {sender} of another cluster, {cluster}, has this address as that of its node {member}"),
            peers: peers.join(","),
            // A node that has joined its cluster did not found it, and has only taken over a free address.
            is_decisive: is_confirmed && !self.identity.members.is_empty(),
        })
    }

    /// Judges a dial of a node that has another cluster key.
    fn judge_dial(&self, dial: Dial) -> Option<Contest> {
        let node = &self.context.frontend.node;
        let map = node.map();
        // In a larger cluster, a lane or a claim may come from a member that was given a wrong key.
        if !has_been_alone(&map) && dial.kind != DialKind::ConfirmedClaim {
            return None;
        }
        // Nothing proves this claim. It counts only if its sender could also drop every keyspace as a client, and
        // only against a cluster that was just founded: an older one has merely been started on a taken port.
        let is_new = self.identity.start == StartCount(1) && node.liveness().age() < NEW_FOR;
        let is_open = map.access.is_empty() && self.context.config.tls.client.is_none();
        let is_trusted = is_open && dial.from.to_canonical().is_loopback();
        Some(Contest {
            what: format!("a node at {} with another cluster key has this address as that of a member", dial.from),
            peers: "HOST:PORT".to_owned(),
            is_decisive: dial.kind == DialKind::ConfirmedClaim && is_trusted && is_new && has_been_alone(&map),
        })
    }

    /// Marks the data directory, so that a restart does not serve either, and returns the reason.
    fn displace(&self, contest: &Contest) -> String {
        let directory = &self.context.config.node.data;
        let why = format!(
            "{}, and the majority of its cluster confirms that, so data directory {} holds a second cluster. To rejoin \
             the first, move this directory away, and start with --join {} --cluster-key FILE. To keep this one, give \
             it other addresses, and delete the file `{}` in it",
            contest.what,
            directory.display(),
            contest.peers,
            displaced::FILE
        );
        if let Err(error) = displaced::record(directory, &why) {
            tracing::error!(%error, "cannot mark the data directory as that of a second cluster");
        }
        why
    }
}

/// Whether the cluster has never had a second node.
fn has_been_alone(map: &ClusterMap) -> bool {
    map.nodes.len() == 1 && map.nodes.keys().all(|node| node.0 + 1 >= map.counters.next_node.0)
}
