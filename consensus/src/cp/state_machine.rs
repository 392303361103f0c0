//! openraft's state machine over the shard.
//!
//! Committed entries arrive as a stream. What is ready is applied in one go, after the journal has it durably here;
//! answers go back entry by entry. Snapshots are promises (rules S1, S2): a pinned view that costs nothing until a
//! follower needs its bytes.
//!
//! **Invariant.** The shard never applies what this node could lose (rule J2), nor anything of a former opening of the
//! replica (rule G3).

use super::{
    codec::raft::{decode_proposal, decode_stored_membership, encode_stored_membership},
    door::{ApplyFence, FenceToken},
    figures,
    store::{ReplicaStore, to_io},
    types::{ApplyResult, Entry, Membership, SnapshotMeta, StoredMembership, Types, log_id, position},
};
use futures::{FutureExt, Stream, StreamExt};
use kvorum_storage::{
    Outcome, StorageError,
    journal::BatchNumber,
    planted,
    shard::{Applied, LogPayload, LoggedEntry, ShardSnapshot, StagedSnapshot},
};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot,
    storage::{ApplyResponder, EntryResponder, RaftStateMachine},
};
use std::{
    io,
    sync::{Arc, atomic::Ordering},
};

/// Entries applied as one batch.
const BATCH_ENTRIES_MAX: usize = 256;

/// Bytes applied as one batch (one larger entry is applied alone).
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Bytes of entries up to which it is worth asking whether they can be applied at once.
const INLINE_APPLY_BYTES_MAX: usize = 32 << 10;

/// Chunks of a snapshot that is copied inside one process.
const LOCAL_CHUNK_BYTES: usize = 512 << 10;

type LogId = super::types::LogId;
type RaftSnapshot = openraft::alias::SnapshotOf<Types, SnapshotBytes>;

/// The bytes of a snapshot, or the promise of them.
pub enum SnapshotBytes {
    /// None: openraft only asks where the snapshot stands.
    MetaOnly,
    /// A pinned view of this replica.
    Pinned(Box<ShardSnapshot>),
    /// Another replica's, verified and synced in this node's stage.
    Staged(StagedSnapshot),
}

/// One replica's state machine.
pub struct StateMachine {
    store: Arc<ReplicaStore>,
    token: FenceToken,
}

/// Tells openraft up to where the log may be purged. It keeps nothing else of what is built.
pub struct SnapshotBuilder {
    applied: Applied,
}

/// What is applied next: entries and whoever waits for their answers.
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
    /// The state machine of a replica that is opened once.
    #[must_use]
    pub fn new(store: Arc<ReplicaStore>) -> Self {
        Self::with_token(store, Arc::new(ApplyFence::default()).new_token())
    }

    /// The state machine of one opening of a replica.
    #[must_use]
    pub fn with_token(store: Arc<ReplicaStore>, token: FenceToken) -> Self {
        StateMachine { store, token }
    }

    async fn apply_batch(&mut self, ready: ApplyBatch) -> io::Result<()> {
        let Some(last) = ready.entries.last() else { return Ok(()) };
        // What openraft hands over was read from the log, so it is never beyond its end.
        let index = self.store.with_bounds(|bounds| bounds.last.map(|end| end.index.min(last.log_id.index)));
        let batch = match index {
            Some(_) if planted!("bug-engine-ahead") => self.store.journal.last_synced(),
            Some(index) => self.store.wait_durable(index).await.map_err(to_io)?,
            None => BatchNumber::default(),
        };
        let ApplyBatch { entries, responders, bytes } = ready;
        let outcomes = self.apply_entries(entries, batch, bytes <= INLINE_APPLY_BYTES_MAX).await;
        let outcomes = outcomes.inspect_err(|error| self.store.poison_if_fatal(error)).map_err(to_io)?;
        figures::applied(outcomes.len());
        self.store.hash_history.record(self.store.shard.applied_hash());
        assert_eq!(outcomes.len(), responders.len(), "a shard answers every entry it applies");
        for (responder, outcomes) in responders.into_iter().zip(outcomes) {
            if let Some(responder) = responder {
                responder.send(ApplyResult { outcomes });
            }
        }
        Ok(())
    }

    /// Applies entries, here and now if they are few and touch nothing but memory: two changes of threads would cost
    /// more than they do.
    async fn apply_entries(
        &self,
        entries: Vec<Entry>,
        batch: BatchNumber,
        is_small: bool,
    ) -> Result<Vec<Vec<Outcome>>, StorageError> {
        let read =
            move || entries.into_iter().map(|entry| to_logged_entry(entry, batch)).collect::<Result<Vec<_>, _>>();
        let (shard, token) = (self.store.shard.clone(), self.token.clone());
        let apply = move |entries: &[LoggedEntry]| match token.enter() {
            Some(_guard) => shard.apply(entries),
            None => Err(StorageError::Stopped),
        };
        if !is_small {
            return self.store.blocking.run(move || apply(&read()?)).await;
        }
        let entries = read()?;
        if self.store.shard.can_apply_inline(&entries) {
            return apply(&entries);
        }
        self.store.blocking.run(move || apply(&entries)).await
    }

    /// A pinned view and what it is of; the metadata comes from inside the view (rule S1). A view takes the newest
    /// rows of all shards to the engine first, which is no work for a thread that serves requests.
    async fn pin(&self) -> Result<Option<RaftSnapshot>, StorageError> {
        let shard = self.store.shard.clone();
        let view = self.store.blocking.run(move || shard.snapshot()).await?;
        let Some(meta) = meta_of(view.applied())? else { return Ok(None) };
        Ok(Some(Snapshot { meta, snapshot: SnapshotBytes::Pinned(Box::new(view)) }))
    }

    /// Copies a pinned view of another replica of this process into a stage of this one.
    async fn stage(&self, mut view: Box<ShardSnapshot>) -> Result<StagedSnapshot, StorageError> {
        let (shard, stage) = (self.store.shard.clone(), self.store.next_stage());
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

/// An entry as the shard applies it.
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

/// What a snapshot at `applied` is of; `None` when nothing was applied yet.
fn meta_of(applied: &Applied) -> Result<Option<SnapshotMeta>, StorageError> {
    let Some(position) = applied.position else { return Ok(None) };
    let last_membership = decode_stored_membership(applied.membership.clone()).map_err(super::store::unknown_format)?;
    Ok(Some(SnapshotMeta { last_log_id: Some(log_id(position)), last_membership }))
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotBytes;

    /// Answers at once with the applied position: purging is what waits for the flush (rule S2).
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
        Ok((applied.position.map(log_id), decode_stored_membership(applied.membership)?))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(first) = entries.next().await {
            let mut ready = ApplyBatch::default();
            ready.push(first?);
            // What is ready rides along; nobody waits for more.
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
            SnapshotBytes::MetaOnly => return Err(io::Error::other("a promised snapshot has no bytes to install")),
        };
        if meta_of(&staged.applied).map_err(to_io)?.as_ref() != Some(meta) {
            return Err(io::Error::other("a staged snapshot is not the one that was announced"));
        }
        self.store.install(staged, &self.token).await.map_err(to_io)?;
        figures::snapshot_installed();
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
