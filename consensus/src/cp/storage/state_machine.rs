//! openraft's state machine, backed by the shard.
//!
//! Committed entries arrive as a stream. Those that are ready are applied as one batch once they are durable in the
//! local journal, and results are returned per entry. A snapshot is a pinned view that costs nothing until a follower
//! needs its bytes.
//!
//! **Invariant.** The shard never applies an entry that this node could lose, nor one from an older Raft instance of
//! the replica.

use super::{
    ReplicaStore,
    apply_fence::{ApplyFence, FenceToken},
    commit_timer::CommitTimer,
    to_io,
};
use crate::cp::{
    codec::raft::{decode_proposal, decode_stored_membership, encode_stored_membership},
    metrics,
    split::SealSignal,
    types::{ApplyResult, Entry, Membership, SnapshotMeta, StoredMembership, Types, log_id, position},
};
use futures::{FutureExt, Stream, StreamExt};
use kvorum_storage::{
    Outcome, StorageError,
    command::Command,
    cp_shard::{AppliedState, LogPayload, LoggedEntry, ShardSnapshot, StagedSnapshot},
    journal::BatchNumber,
    planted,
};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot,
    storage::{ApplyResponder, EntryResponder, RaftStateMachine},
};
use std::{
    io,
    sync::{Arc, atomic::Ordering},
};

/// Maximum entries per apply batch.
const BATCH_ENTRIES_MAX: usize = 256;

/// Maximum bytes per apply batch. A larger entry is applied alone.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Only batches up to this size are considered for applying inline.
const INLINE_APPLY_BYTES_MAX: usize = 32 << 10;

/// Chunk size for copying a snapshot within one process.
const LOCAL_CHUNK_BYTES: usize = 512 << 10;

type LogId = crate::cp::types::LogId;
type RaftSnapshot = openraft::alias::SnapshotOf<Types, SnapshotBytes>;

/// The data of a snapshot.
pub enum SnapshotBytes {
    /// No data: openraft only needs the snapshot's position.
    MetaOnly,
    /// A pinned view of this replica.
    Pinned(Box<ShardSnapshot>),
    /// Another replica's snapshot, staged, verified and synced on this node.
    Staged(StagedSnapshot),
}

/// One replica's state machine.
pub struct StateMachine {
    store: Arc<ReplicaStore>,
    token: FenceToken,
    commit_timer: Arc<CommitTimer>,
    /// The signal to raise when the shard becomes sealed. It is `None` afterwards, so that it is raised only once.
    seal_signal: Option<Arc<SealSignal>>,
}

/// Builds a metadata-only snapshot, from which openraft derives how far the log may be purged.
pub struct SnapshotBuilder {
    applied: AppliedState,
}

/// The next entries to apply and their responders.
#[derive(Default)]
struct ApplyBatch {
    entries: Vec<Entry>,
    responders: Vec<Option<ApplyResponder<Types>>>,
    bytes: usize,
}

impl ApplyBatch {
    fn push(&mut self, (entry, responder): EntryResponder<Types>) {
        if let EntryPayload::Normal(encoded) = &entry.payload {
            self.bytes += encoded.bytes.len();
        }
        self.entries.push(entry);
        self.responders.push(responder);
    }

    fn is_full(&self) -> bool {
        self.entries.len() >= BATCH_ENTRIES_MAX || self.bytes >= BATCH_BYTES_MAX
    }
}

impl StateMachine {
    /// Creates a state machine with its own fence, for a replica that is opened only once.
    #[must_use]
    pub fn new(store: Arc<ReplicaStore>) -> Self {
        Self::with_token(store, Arc::new(ApplyFence::default()).new_token(), Arc::default())
    }

    /// Creates the state machine of the Raft instance that holds `token`.
    #[must_use]
    pub fn with_token(store: Arc<ReplicaStore>, token: FenceToken, commit_timer: Arc<CommitTimer>) -> Self {
        StateMachine { store, token, commit_timer, seal_signal: None }
    }

    /// Raises `signal` when the shard becomes sealed.
    #[must_use]
    pub(crate) fn with_seal_signal(mut self, signal: Arc<SealSignal>) -> Self {
        if self.store.shard.sealed().is_none() {
            self.seal_signal = Some(signal);
        }
        self
    }

    fn signal_if_sealed(&mut self) {
        if self.store.shard.sealed().is_some()
            && let Some(signal) = self.seal_signal.take()
        {
            signal.raise();
        }
    }

    async fn apply_batch(&mut self, ready: ApplyBatch) -> io::Result<()> {
        let Some(last) = ready.entries.last() else { return Ok(()) };
        // openraft read these entries from the log, so they are never beyond its end.
        let index = self.store.with_bounds(|bounds| bounds.last.map(|end| end.index.min(last.log_id.index)));
        let batch = match index {
            Some(_) if planted!("engine-ahead") => self.store.journal.last_synced(),
            Some(index) => self.store.wait_durable(index).await.map_err(to_io)?,
            None => BatchNumber::default(),
        };
        let ApplyBatch { entries, responders, bytes } = ready;
        let first_awaited = responders.iter().take_while(|responder| responder.is_none()).count();
        let outcomes = self.apply_entries(entries, first_awaited, batch, bytes <= INLINE_APPLY_BYTES_MAX).await;
        let outcomes = outcomes.inspect_err(|error| self.store.poison_if_fatal(error)).map_err(to_io)?;
        metrics::applied(outcomes.len());
        self.signal_if_sealed();
        self.store.hash_history.record(self.store.shard.applied_hash());
        assert_eq!(outcomes.len(), responders.len(), "a shard returns one result per applied entry");
        for (responder, outcomes) in responders.into_iter().zip(outcomes) {
            if let Some(responder) = responder {
                responder.send(ApplyResult { outcomes });
            }
        }
        Ok(())
    }

    /// Applies entries. A small batch that touches only memory is applied inline, since two thread switches would cost
    /// more.
    async fn apply_entries(
        &self,
        entries: Vec<Entry>,
        first_awaited: usize,
        batch: BatchNumber,
        is_small: bool,
    ) -> Result<Vec<Vec<Outcome>>, StorageError> {
        let read =
            move || entries.into_iter().map(|entry| to_logged_entry(entry, batch)).collect::<Result<Vec<_>, _>>();
        let store = self.store.clone();
        let token = self.token.clone();
        let commit_timer = self.commit_timer.clone();
        let apply = move |entries: &[LoggedEntry]| {
            let _guard = token.enter().ok_or(StorageError::Stopped)?;
            note_leases(&store, entries);
            commit_timer.restart_for(&store.shard, entries);
            store.shard.apply_awaited_from(entries, first_awaited)
        };
        let blocking = &self.store.blocking;
        if is_small {
            let entries = read()?;
            if self.store.shard.can_apply_inline(&entries) {
                return apply(&entries);
            }
            return blocking.run(move || apply(&entries)).await;
        }
        let shard = self.store.shard.clone();
        let (may_ingest, entries) = blocking.run(move || read().map(|it| (shard.may_ingest(&it), it))).await?;
        // Writing a table file takes long, and reads must not queue behind that.
        if may_ingest {
            return blocking.background().run(move || apply(&entries)).await;
        }
        blocking.run(move || apply(&entries)).await
    }

    /// Pins a view and reads the snapshot metadata from inside it. Runs on the blocking pool, because pinning first
    /// writes the buffered rows of all shards to the engine.
    async fn pin(&self) -> Result<Option<RaftSnapshot>, StorageError> {
        let shard = self.store.shard.clone();
        let view = self.store.blocking.run(move || shard.snapshot()).await?;
        let Some(meta) = meta_of(view.applied())? else { return Ok(None) };
        Ok(Some(Snapshot { meta, snapshot: SnapshotBytes::Pinned(Box::new(view)) }))
    }

    /// Copies a pinned view of another replica of this process into a stage of this one.
    async fn stage(&self, mut view: Box<ShardSnapshot>) -> Result<StagedSnapshot, StorageError> {
        let shard = self.store.shard.clone();
        let stage = self.store.next_stage();
        let staged = self.store.blocking.run(move || {
            let mut receiver = shard.receive_snapshot(stage)?;
            while let Some(chunk) = view.next_chunk(LOCAL_CHUNK_BYTES)? {
                receiver.put_chunk(&chunk)?;
            }
            receiver.finish()
        });
        staged.await
    }
}

/// Records whether leases are enabled before or by a change of the settings among `entries`.
fn note_leases(store: &ReplicaStore, entries: &[LoggedEntry]) {
    for entry in entries {
        let LogPayload::Commands(proposal) = &entry.payload else { continue };
        for command in &proposal.commands {
            if let Command::Configure(settings) = command
                && (settings.has_leases || store.shard.state().settings.is_some_and(|before| before.has_leases))
            {
                store.has_had_leases.store(true, Ordering::SeqCst);
            }
        }
    }
}

/// Converts a Raft entry to the form that the shard applies.
fn to_logged_entry(entry: Entry, batch: BatchNumber) -> Result<LoggedEntry, StorageError> {
    let step = match &entry.payload {
        EntryPayload::Blank => LogPayload::Blank,
        EntryPayload::Normal(encoded) => LogPayload::Commands(decode_proposal(encoded)?),
        EntryPayload::Membership(membership) => {
            LogPayload::Membership(encode_stored_membership(&stored(entry.log_id, membership)))
        }
    };
    Ok(LoggedEntry { position: position(&entry.log_id), batch, payload: step })
}

fn stored(log_id: LogId, membership: &Membership) -> StoredMembership {
    StoredMembership::new(Some(log_id), membership.clone())
}

/// The metadata of a snapshot at `applied`; `None` if nothing is applied yet.
fn meta_of(applied: &AppliedState) -> Result<Option<SnapshotMeta>, StorageError> {
    let Some(position) = applied.position else { return Ok(None) };
    let last_membership = decode_stored_membership(applied.membership.clone())?;
    Ok(Some(SnapshotMeta { last_log_id: Some(log_id(position)), last_membership }))
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotBytes;

    /// Returns the applied position at once. The snapshot need not be flushed, because the log purge waits for the
    /// flush itself.
    async fn build_snapshot(&mut self) -> Result<RaftSnapshot, io::Error> {
        let meta = meta_of(&self.applied).map_err(to_io)?.unwrap_or_default();
        Ok(Snapshot { meta, snapshot: SnapshotBytes::MetaOnly })
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotBytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.store.shard.state().applied;
        Ok((applied.position.map(log_id), decode_stored_membership(applied.membership).map_err(to_io)?))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(first) = entries.next().await {
            let mut ready = ApplyBatch::default();
            ready.push(first?);
            // Batch only entries that are ready; do not wait for more.
            while !ready.is_full() {
                let Some(Some(item)) = entries.next().now_or_never() else { break };
                ready.push(item?);
            }
            self.apply_batch(ready).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { applied: self.store.shard.state().applied }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotBytes) -> Result<(), io::Error> {
        let staged = match snapshot {
            SnapshotBytes::Staged(staged) => staged,
            SnapshotBytes::Pinned(view) => self.stage(view).await.map_err(to_io)?,
            SnapshotBytes::MetaOnly => {
                return Err(io::Error::other("a metadata-only snapshot has no bytes to install"));
            }
        };
        if meta_of(&staged.applied).map_err(to_io)?.as_ref() != Some(meta) {
            return Err(io::Error::other("a staged snapshot is not the one that was announced"));
        }
        self.commit_timer.restart_for_install();
        self.store.install(staged, &self.token).await.map_err(to_io)?;
        metrics::snapshot_installed();
        self.signal_if_sealed();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<RaftSnapshot>, io::Error> {
        if !self.store.is_starting.load(Ordering::Acquire) {
            return self.pin().await.map_err(to_io);
        }
        let shard = self.store.shard.clone();
        let flushed = self.store.blocking.run(move || shard.flushed()).await.map_err(to_io)?;
        let meta = meta_of(&flushed).map_err(to_io)?;
        Ok(meta.map(|meta| Snapshot { meta, snapshot: SnapshotBytes::MetaOnly }))
    }
}
