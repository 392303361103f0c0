//! Failover: replaces a leader whose node has exited or fallen silent, without waiting for the election timeout.
//!
//! ```text
//!   a refused connection, or suspicion ─▶ each follower ends its promise not to vote ─▶ pre-vote ─▶ election
//! ```
//!
//! A follower acts only on what it saw itself, so an early election needs a majority that saw it. After a false alarm,
//! the leader's next append renews the promise, which blocks further campaigns, and cancels a pre-vote under way.
//!
//! **Invariant.** A promise that a leader lease may rely on is kept, since neither a refusal nor silence is proof.

use super::{
    election::{STAGGER, campaign_until_elected},
    group::Group,
    types::Vote,
};
use kvorum_api::ReplicaId;
use openraft::raft::TransferLeaderRequest;
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::sleep;

/// How many times a follower releases its promise to an exited leader. Once is not enough, because the leader's last
/// appends may still arrive and renew the promise. The first campaign waits one interval, so that the other followers
/// can release theirs.
const RELEASES: u32 = 10;
const RELEASE_INTERVAL: Duration = Duration::from_millis(10);

/// Why a leader's node is taken to have failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The node refused a connection.
    Exited,
    /// The node has sent nothing for a few heartbeats.
    Suspected,
    /// The node answers no handshakes, is poisoned or has restarted. Its appends may still arrive.
    Lost,
}

/// Campaigns as the `rank`th of the surviving replicas until the group has a new leader.
pub(crate) async fn replace_leader(group: &Group, rank: u32, evidence: Evidence) {
    let lost = group.core.known_leader();
    if evidence == Evidence::Suspected {
        // An unfit replica keeps its promise. Releasing it would make the election timer due early, and the replica
        // would campaign ahead of the fit ones.
        let is_electable = group.core.is_electable.load(Ordering::Relaxed);
        // The promise is released only once, because a later append disproves the suspicion.
        if !is_electable || !release_promise(group, lost).await {
            return;
        }
    }
    let release = async {
        for _ in 0..if evidence == Evidence::Exited { RELEASES } else { 0 } {
            release_promise(group, lost).await;
            sleep(RELEASE_INTERVAL).await;
        }
    };
    let campaign = async {
        sleep(RELEASE_INTERVAL + STAGGER * rank).await;
        campaign_until_elected(group, lost).await;
    };
    tokio::join!(biased; release, campaign);
}

/// Lets this replica vote at once, if it still follows the leader `lost`. Returns whether it did.
async fn release_promise(group: &Group, lost: (u64, Option<ReplicaId>)) -> bool {
    let core = &group.core;
    let (Some(leader), Some(vote)) = (lost.1, core.with_metrics(|metrics| metrics.vote)) else { return false };
    if core.known_leader() != lost || leader == core.replica || !core.lease.release_promise(core) {
        return false;
    }
    release_openraft_promise(group, vote).await;
    true
}

/// Ends the promise not to vote that openraft itself keeps to the leader of `vote`. openraft drops that promise for the
/// rest of the term when it learns of a transfer to another replica, so this function reports such a transfer.
pub(super) async fn release_openraft_promise(group: &Group, vote: Vote) {
    let transfer = TransferLeaderRequest::new(vote, vote.leader_id.voted_for, None);
    let _ = group.call_raft(|raft| async move { raft.handle_transfer_leader(transfer).await }).await;
}
