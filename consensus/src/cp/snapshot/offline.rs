//! Installs a peer's snapshot into a replica whose Raft instance is stopped.
//!
//! openraft ignores a snapshot that is not ahead of the commit index, so it cannot replace damaged rows. This does what
//! Raft's InstallSnapshot does. The replica first enters the sender's term, which is no lower than the one that
//! committed the snapshot, so that no deposed leader can append behind it. It keeps the entries after the snapshot if
//! its log has the snapshot's last entry. Otherwise those entries can never commit.
//!
//! **Invariant.** The replica forgets no vote, and no entry that is or may be committed.

use crate::cp::{
    check_quorum::NO_CANDIDATE,
    codec::raft::encode_vote,
    storage::{ReplicaStore, apply_fence::FenceToken},
    types::{Vote, position},
};
use kvorum_api::LogPosition;
use kvorum_storage::{StorageError, cp_shard::StagedSnapshot, journal::MetaRecord};

/// The oldest position from which the replica's log leads to its applied state.
pub(crate) fn log_start(store: &ReplicaStore) -> Option<LogPosition> {
    store.with_bounds(|bounds| bounds.purged.as_ref().map(position))
}

/// Installs a staged snapshot without openraft. `sender_term` must have been read after the snapshot was taken, so that
/// it is no lower than the term that committed the snapshot.
pub(crate) async fn install_offline(
    store: &ReplicaStore,
    staged: StagedSnapshot,
    sender_term: u64,
    token: &FenceToken,
) -> Result<(), StorageError> {
    let Some(last) = staged.applied.position.filter(|last| Some(*last) >= log_start(store)) else {
        return Err(StorageError::Refused("the snapshot is older than this replica's log".to_owned()));
    };
    let term = sender_term.max(last.term);
    if store.with_bounds(|bounds| bounds.vote).is_none_or(|vote| vote.leader_id.term < term) {
        store.mark_durably(MetaRecord::Vote(encode_vote(&Vote::new(term, NO_CANDIDATE))), Some(token)).await?;
    }
    let group = store.group;
    let journal = store.journal.clone();
    if journal.group(group).entries.is_some_and(|(first, end)| (first..=end).contains(&last.index)) {
        let own = store.blocking.run(move || journal.entries(group, last.index..last.index + 1, usize::MAX)).await?;
        if own.first().is_some_and(|record| record.term != last.term) {
            store.mark_durably(MetaRecord::TruncatedAfter(last.index.checked_sub(1)), Some(token)).await?;
        }
    }
    store.install(staged, token).await
}
