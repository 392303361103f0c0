//! Failover: replaces a leader whose node is lost, without waiting for the election timeout if its process has ended.
//!
//! ```text
//!   the leader's node refuses a connection ─▶ each follower ends its promise not to vote ─▶ pre-vote ─▶ election
//! ```
//!
//! A follower acts only on a refusal that it saw itself, so an early election needs a majority that saw one. Silence,
//! as in a partition, a pause or overload, changes nothing.
//!
//! **Invariant.** A promise that a leader lease may rely on is kept, since a refusal is no proof.

use super::{election::campaign_until_elected, group::Group, types::Vote};
use kvorum_api::ReplicaId;
use openraft::raft::TransferLeaderRequest;
use std::time::Duration;
use tokio::time::sleep;

/// The delay between the campaigns of a lost leader's followers, by replica order.
const STAGGER: Duration = Duration::from_millis(50);

/// The last appends of an exited leader may still renew the promise, so it is ended this often. The first campaign
/// waits one interval for the other followers.
const RELEASES: u32 = 10;
const RELEASE_INTERVAL: Duration = Duration::from_millis(10);

/// Campaigns as the `rank`th of the surviving replicas until the group has a new leader.
pub(crate) async fn replace_leader(group: &Group, rank: u32, has_exited: bool) {
    let lost = group.core.known_leader();
    let release = async {
        for _ in 0..if has_exited { RELEASES } else { 0 } {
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

/// Lets this replica vote at once, if it still follows the leader `lost`.
async fn release_promise(group: &Group, lost: (u64, Option<ReplicaId>)) {
    let core = &group.core;
    let (Some(leader), Some(vote)) = (lost.1, core.with_metrics(|metrics| metrics.vote)) else { return };
    if core.known_leader() != lost || leader == core.replica || !core.lease.release_promise(core) {
        return;
    }
    release_openraft_promise(group, vote).await;
}

/// openraft keeps a promise of its own to the leader of `vote`. It ends, for the rest of the term, when it learns of a
/// transfer to another replica.
pub(super) async fn release_openraft_promise(group: &Group, vote: Vote) {
    let transfer = TransferLeaderRequest::new(vote, vote.leader_id.voted_for, None);
    let _ = group.call_raft(|raft| async move { raft.handle_transfer_leader(transfer).await }).await;
}
