//! What an empty node hears on its peer port before it founds a cluster.
//!
//! The members of a cluster keep dialling the address of one that is lost, and send it [claims](super::claim). So a
//! node that has lost its disk hears of its cluster within a short time, even if its configuration names none of them.
//!
//! **Invariant.** A node that has been dialled as a member founds no cluster in this run, unless it is told to. Even
//! then it founds none against a confirmed claim.

use super::{claim::Claim, decision::Decision};
use kvorum_api::ClusterId;
use kvorum_server_core::{
    config::Config,
    tls::{Dial, DialKind},
};
use std::time::Duration;
use tokio::{sync::watch, time::Instant};

/// Covers the two seconds after which a silent member counts as lost, and the interval of claims.
const ON_NETWORK: Duration = Duration::from_secs(3);

/// On loopback the end of a process is noticed at once, and no packet is lost.
const ON_LOOPBACK: Duration = Duration::from_millis(750);

/// Three intervals of claims on loopback, which no user notices at a start. A later claim stops the node.
const ALONE_ON_LOOPBACK: Duration = Duration::from_millis(60);

/// The evidence of another cluster so far.
#[derive(Clone, Default)]
pub(super) struct Heard {
    pub claim: Option<Claim>,
    pub dial: Option<Dial>,
    /// Whether a running cluster would have been heard by now.
    pub is_complete: bool,
}

impl Heard {
    /// Why the node must not found a cluster now, as what it does instead.
    pub fn objection(self) -> Option<Decision> {
        if let Some(claim) = self.claim {
            return Some(Decision::Join(claim.peers));
        }
        if let Some(Dial { from, .. }) = self.dial {
            return Some(Decision::Wait(format!(
                "a node at {from} dials this address as a member of its cluster, but has not sent a claim with this \
                 cluster key: check the key, or name any of its nodes in cluster.peers or with --join. If that cluster \
                 is given up, restart this node with --new-cluster, or after stopping the others"
            )));
        }
        if self.is_complete { None } else { Some(Decision::Listen) }
    }
}

/// Collects the evidence while the peer port is served.
pub(super) struct Listener {
    claims: watch::Receiver<Option<Claim>>,
    dials: watch::Receiver<Option<Dial>>,
    /// Weaker evidence is ignored.
    weakest: DialKind,
    /// Only this cluster may be joined.
    required: Option<ClusterId>,
    duration: Duration,
    pub complete_at: Instant,
}

impl Listener {
    /// `is_told` stands for `--new-cluster`.
    pub fn new(
        config: &Config,
        is_told: bool,
        claims: watch::Receiver<Option<Claim>>,
        dials: watch::Receiver<Option<Dial>>,
    ) -> Self {
        let weakest = if is_told {
            DialKind::ConfirmedClaim
        } else if config.initial_members.len() > 1 {
            // The other initial members dial this one as soon as they start.
            DialKind::Claim
        } else {
            DialKind::Lane
        };
        let node = &config.node;
        // Behind another address there is a proxy, which hides that the port is closed.
        let is_direct = node.advertise_peer.as_ref().is_none_or(|address| *address == node.listen_peer.to_string());
        let duration = if !node.listen_peer.ip().is_loopback() || !is_direct {
            ON_NETWORK
        } else if config.peers.is_empty() {
            ALONE_ON_LOOPBACK
        } else {
            ON_LOOPBACK
        };
        Listener { claims, dials, weakest, required: config.cluster, duration, complete_at: Instant::now() + duration }
    }

    /// Begins the time to listen again, and keeps what was heard.
    pub fn restart(&mut self) {
        self.complete_at = Instant::now() + self.duration;
    }

    pub fn heard(&self) -> Heard {
        let counts = |claim: &Claim| {
            claim.dial_kind() >= self.weakest && self.required.is_none_or(|cluster| cluster == claim.cluster)
        };
        Heard {
            claim: self.claims.borrow().clone().filter(counts),
            dial: self.dials.borrow().filter(|dial| dial.kind >= self.weakest),
            is_complete: Instant::now() >= self.complete_at,
        }
    }
}
