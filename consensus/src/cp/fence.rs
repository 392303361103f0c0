//! A Raft group's part in a fence: refusing reads while it is closed, and telling the followers of a change at once.
//!
//! **Invariant.** Each replica checks the fence that it has applied itself, so neither an old map nor a leader lease
//! lets a closed replica answer. Writes are refused when they are applied, after deduplication.

use super::group::Group;
use kvorum_api::ReadError;
use kvorum_storage::{CpShard, planted};

/// Fails if the shard is closed.
#[inline]
pub(crate) fn check_readable(shard: &CpShard) -> Result<(), ReadError> {
    if shard.fence().is_closed() && !planted!("closed-shard-serves-reads") {
        return Err(ReadError::Paused { shard: shard.spec().shard });
    }
    Ok(())
}

/// Makes the leader send its entries to the lazy followers without their usual delay.
pub(super) fn catch_up_followers(group: &Group) {
    for voter in group.voter_sets().iter().flatten().filter(|voter| **voter != group.core.replica) {
        group.core.lazy_followers.on_catch_up_request(voter.0);
    }
}

/// Has every follower apply what is committed. They learn of a commit only from the next append.
pub(crate) async fn announce_commit(group: &Group) {
    catch_up_followers(group);
    let _ = group.call_raft(|raft| async move { raft.trigger().heartbeat().await }).await;
}
