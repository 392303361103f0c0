//! Followers with a full disk: decides which entries and snapshots they still accept.
//!
//! The log is ordered, so a follower that refuses new data would never get the deletes behind it, which are what frees
//! its disk. The leader therefore says in each append whether its log has deletes that the follower lacks. The follower
//! then catches up, by log or by snapshot, as far as the node's disk reserve allows.
//!
//! **Invariant.** While the leader reaches a majority with space, a full follower takes new data only on the way to a
//! delete, and only within the reserve.

use crate::{
    cp::{
        codec::raft::decode_proposal,
        error::RpcError,
        state::GroupState,
        types::{Entry, Types},
        write::proposer::needs_disk_space,
    },
    shared::config::METADATA_SHARD,
};
use kvorum_api::Stamp;
use kvorum_storage::{
    Operation,
    command::Command,
    txn::{Step, Table},
};
use openraft::{EntryPayload, raft::AppendEntriesRequest};
use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// How long snapshots are refused after one did not fit, since each attempt writes the whole reserve.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(30);

/// What one replica knows about deletes that a full follower lacks.
#[derive(Default)]
pub(crate) struct PendingDeletes {
    /// As a leader: the index of the last delete that it proposed while a disk was full.
    last_index: AtomicU64,
    /// As a follower: whether the leader's last append announced deletes.
    is_announced: AtomicBool,
    /// As a follower: when a snapshot last exceeded the reserve.
    snapshot_refused_at: Mutex<Option<Instant>>,
}

impl PendingDeletes {
    /// On the leader: the committed entry at `index` deletes rows.
    pub(crate) fn record(&self, index: u64) {
        self.last_index.fetch_max(index, Ordering::Relaxed);
    }
}

/// On the leader: whether `request` should announce that deletes follow its starting point. A leader that needs a
/// full follower for its majority says so too: the follower may reach voters with space that the leader does not.
pub(super) fn should_announce_deletes(core: &GroupState, request: &AppendEntriesRequest<Types>) -> bool {
    let last_delete = core.pending_deletes.last_index.load(Ordering::Relaxed);
    let has_deletes_ahead = last_delete > request.prev_log_id.map_or(0, |previous| previous.index);
    let needs_full_follower = !core.context.health.is_clear() && core.no_space_reason().is_some();
    has_deletes_ahead || needs_full_follower
}

/// Refuses entries that a full disk must not take. `has_deletes_ahead` is the leader's announcement.
pub(super) fn admit_entries(core: &GroupState, entries: &[Entry], has_deletes_ahead: bool) -> Result<(), RpcError> {
    let Some(why) = disk_full(core) else { return Ok(()) };
    core.pending_deletes.is_announced.store(has_deletes_ahead, Ordering::Relaxed);
    // The entries are accepted if no majority has space, because deletes and drops could not commit otherwise. The
    // leader then proposes no new data, so this adds at most the log that the leader has retained.
    if entries.is_empty() || core.shard_id() == METADATA_SHARD || core.no_space_reason().is_some() {
        return Ok(());
    }
    let is_recording = is_recording(core);
    let mut data_bytes = 0;
    let mut leads_to_delete = has_deletes_ahead;
    for entry in entries {
        let EntryPayload::Normal(encoded) = &entry.payload else { continue };
        let Ok(proposal) = decode_proposal(encoded) else { return Err(RpcError::DiskFull(why)) };
        if proposal.commands.iter().any(|it| needs_disk_space(it) || is_recording && deletes_keys(it)) {
            data_bytes += written_bytes(encoded.bytes.len(), &proposal.commands);
        }
        leads_to_delete |= !is_recording && proposal.commands.iter().any(deletes_rows);
    }
    if data_bytes == 0 || leads_to_delete && core.context.disk_reserve.take(data_bytes) {
        return Ok(());
    }
    Err(RpcError::DiskFull(why))
}

/// Estimates the disk space that an entry takes. An entry is written twice, to the journal and as rows, and its splices
/// expand to whole rows and pages.
fn written_bytes(entry_bytes: usize, commands: &[Command]) -> u64 {
    let expanded_bytes: usize = commands.iter().map(Command::expanded_bytes).sum();
    (2 * entry_bytes + expanded_bytes) as u64
}

/// Refuses `bytes` of a snapshot that a full disk must not take. One that replaces older rows frees their space.
pub(super) fn admit_snapshot(core: &GroupState, bytes: usize) -> Result<(), RpcError> {
    let Some(why) = disk_full(core) else { return Ok(()) };
    let pending = &core.pending_deletes;
    let mut refused_at = pending.snapshot_refused_at.lock();
    let is_paused = refused_at.is_some_and(|at| at.elapsed() < SNAPSHOT_RETRY_DELAY);
    let is_new_replica = core.applied().index == 0;
    let leads_to_delete = !is_new_replica && pending.is_announced.load(Ordering::Relaxed);
    // A needed replica takes the snapshot without an announcement, because a leader that lacks it for a majority cannot
    // commit any delete.
    let is_needed = core.no_space_reason().is_some();
    if is_paused || !(leads_to_delete || is_needed) {
        return Err(RpcError::DiskFull(why));
    }
    if !core.context.disk_reserve.take(bytes as u64) {
        *refused_at = Some(Instant::now());
        return Err(RpcError::DiskFull(why));
    }
    Ok(())
}

fn disk_full(core: &GroupState) -> Option<String> {
    let health = &core.context.health;
    if health.is_clear() { None } else { health.causes().disk_full }
}

/// Whether a delete stores the row that it removes, and so takes space. Holds that are due do not count: a leader with
/// a full disk may log no expiry, and the delete's own entry ends them.
pub(crate) fn is_recording(core: &GroupState) -> bool {
    let state = core.store.shard.state();
    let Some(history) = &state.history else { return false };
    history.transient_expiry_ms(Stamp(u64::MAX)) > Some(core.context.hlc.physical_ms()) || is_recording_by_request(core)
}

/// Whether the shard records for a history or a named snapshot. The holds of running reads give way to a full disk.
pub(crate) fn is_recording_by_request(core: &GroupState) -> bool {
    let state = core.store.shard.state();
    let Some(history) = &state.history else { return false };
    let now_ms = core.context.hlc.physical_ms();
    history.named_holds().iter().any(|hold| hold.expires_ms > now_ms)
        || state.settings.is_some_and(|settings| settings.history.keep_ms > 0)
}

/// Whether a command can free disk space.
pub(crate) fn deletes_rows(command: &Command) -> bool {
    matches!(command, Command::Maintain { .. } | Command::Evict(_)) || deletes_keys(command)
}

/// Whether a command has a client's delete.
pub(crate) fn deletes_keys(command: &Command) -> bool {
    match command {
        Command::Write(write) => write.operations.iter().any(|operation| matches!(operation, Operation::Delete { .. })),
        other => other
            .steps()
            .any(|step| matches!(step, Step::Write(Table::Data, Operation::Delete { .. }) | Step::Remove(_))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use kvorum_api::{ShardId, Version, collection::Descriptor};
    use kvorum_storage::{
        codec::encoded_command_bytes,
        command::Condition,
        pages::CollectionPut,
        splice::{CollectionSplice, SpliceBase},
        txn::{Part, TxnCommand, TxnId},
    };
    use std::sync::Arc;

    #[test]
    fn spliced_pop_is_no_delete_and_costs_its_whole_row() {
        let descriptor = Descriptor::decode(Bytes::from_static(b"\0\x01\x04\0\0\0\0\0\0\0\x07")).unwrap();
        let base = SpliceBase { value: vec![b'x'; 10_100].into(), descriptor, pages: Vec::new() };
        let pop = CollectionPut {
            key: "list".into(),
            value: base.value.slice(100..),
            descriptor: Arc::new(base.descriptor.clone()),
            edits: Arc::default(),
            ttl_ms: None,
            condition: Condition::Version(Version::default()),
        };
        let step = Step::SpliceCollection(Arc::new(CollectionSplice::of(&pop, &base).unwrap()));
        let part = Part { steps: vec![(0, step)], ..Part::default() };
        let command = Command::from(TxnCommand::Prepare { id: TxnId(Version::default()), primary: ShardId(1), part });
        assert!(needs_disk_space(&command) && !deletes_rows(&command));
        let entry_bytes = encoded_command_bytes(&command);
        assert!(entry_bytes < 1_000);
        assert!(written_bytes(entry_bytes, &[command]) > 10_000);
    }
}
