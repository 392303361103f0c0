//! openraft's log store, backed by the node's shared journal (write-ahead log).
//!
//! A group's votes, entries and metadata records are written in order. `append` returns once the entries are readable
//! and reports durability later. A vote is durable when `save_vote` returns.
//!
//! **Invariant.** After a restart `get_log_state` reports the durable purge position. Until then it reports the
//! position that openraft requested.

use super::{ReplicaStore, VoteWrite, to_io};
use crate::{
    cp::{
        codec::raft::{decode_entry, encode_entry, encode_log_id, encode_vote},
        types::{Entry, LogId, Types, Vote},
    },
    shared::span::Span,
};
use bytes::Bytes;
use futures::{Stream, stream};
use kvorum_storage::{
    StorageError,
    journal::{Completion, LogRecord, MetaRecord},
    planted,
};
use openraft::{
    EntryPayload, LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::Mutex;
use std::{
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds},
    sync::Arc,
};
use tokio::time::Instant;

/// Entries this close to the end are cached by the journal, so reading them does not block on the disk.
const HOT_ENTRIES: u64 = 16;

/// Bytes read at a time when streaming entries to the state machine.
const APPLY_READ_BYTES: usize = 4 << 20;

/// One group's log. Cheap to clone: readers are clones.
#[derive(Clone)]
pub struct LogStore {
    store: Arc<ReplicaStore>,
}

impl LogStore {
    #[must_use]
    pub fn new(store: Arc<ReplicaStore>) -> Self {
        LogStore { store }
    }

    /// Encodes an entry. Records its trace context, and adds it to `traces`.
    fn encode(&self, entry: &Entry, traces: &mut Vec<Bytes>) -> LogRecord {
        if let EntryPayload::Normal(encoded) = &entry.payload
            && !encoded.trace.is_empty()
        {
            self.store.traces.record(entry.log_id.index, &encoded.trace);
            traces.push(encoded.trace.clone());
        }
        encode_entry(entry)
    }

    /// Clips `range` to the log's bounds as openraft sees them.
    fn clip(&self, range: &impl RangeBounds<u64>) -> Range<u64> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let (first, beyond) = self.store.with_bounds(|bounds| {
            (bounds.purged.map_or(0, |purged| purged.index + 1), bounds.last.map_or(0, |last| last.index + 1))
        });
        let start = start.max(first);
        start..end.min(beyond).max(start)
    }

    async fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let is_hot = self
            .store
            .with_bounds(|bounds| bounds.last.is_none_or(|last| range.start.saturating_add(HOT_ENTRIES) > last.index));
        let store = self.store.clone();
        let records = if is_hot {
            store.journal.entries(store.group, range, bytes_max)
        } else {
            self.store.blocking.run(move || store.journal.entries(store.group, range, bytes_max)).await
        };
        let records = records.inspect_err(|error| self.store.poison_if_fatal(error)).map_err(to_io)?;
        records.into_iter().map(|record| decode_entry(record).map_err(to_io)).collect()
    }

    /// Queues records. Waits out a full disk, because openraft treats any error as fatal. `span` ends with the
    /// sync.
    async fn append_records(
        &self,
        records: Vec<LogRecord>,
        flushed: IOFlushed<Types>,
        span: Span,
    ) -> Result<(), StorageError> {
        let is_signal = matches!(flushed, IOFlushed::Signal(_));
        let flushed = Arc::new(Mutex::new(Some((flushed, span))));
        loop {
            let store = self.store.clone();
            let callback_slot = flushed.clone();
            let on_complete = Box::new(move |result: Result<(), StorageError>| {
                if let Err(error) = &result {
                    store.poison_if_fatal(error);
                }
                if let Some((flushed, mut span)) = callback_slot.lock().take() {
                    if result.is_err() {
                        span.fail("storage");
                    }
                    drop(span);
                    flushed.io_completed(result.map_err(to_io));
                }
            });
            let done = if is_signal { Completion::Signal(on_complete) } else { Completion::Watermark(on_complete) };
            match self.store.journal.append(self.store.group, records.clone(), done) {
                Err(StorageError::DiskFull(why)) => {
                    self.store.wait_for_disk_space(&why).await?;
                }
                result => {
                    if planted!("ack-before-durable")
                        && let Some((flushed, _)) = flushed.lock().take()
                    {
                        flushed.io_completed(Ok(()));
                    }
                    return result;
                }
            }
        }
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(self.clip(&range), usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.store.with_bounds(|bounds| bounds.vote))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(self.clip(&(start..end)), self.store.read_bytes_max).await
    }

    /// Streams committed entries to the state machine, a few MiB at a time.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let log = self.clone();
        let range = self.clip(&range);
        let state = (log, range, Vec::new().into_iter());
        Box::pin(stream::try_unfold(state, |(log, range, mut ready): (LogStore, Range<u64>, _)| async move {
            if let Some(entry) = ready.next() {
                return Ok(Some((entry, (log, range, ready))));
            }
            let mut read = log.read(range.clone(), APPLY_READ_BYTES).await?.into_iter();
            Ok(read.next().map(|entry: Entry| {
                let start = read.as_slice().last().map_or(entry.log_id.index, |last| last.log_id.index) + 1;
                (entry, (log, start..range.end.max(start), read))
            }))
        }))
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        Ok(self.store.with_bounds(|bounds| LogState { last_purged_log_id: bounds.purged, last_log_id: bounds.last }))
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let began = Instant::now();
        *self.store.vote_write.lock() = VoteWrite::Syncing;
        if !planted!("vote-not-kept") {
            self.store.mark_durably(MetaRecord::Vote(encode_vote(vote)), None).await.map_err(to_io)?;
        }
        // Term checks rely on this being set before openraft grants the vote.
        self.store.with_bounds(|bounds| bounds.vote = Some(*vote));
        *self.store.vote_write.lock() = VoteWrite::Synced { at: Instant::now(), took: began.elapsed() };
        Ok(())
    }

    /// Records the commit index without waiting for a sync. The record only keeps a restarted replica from serving
    /// older data than before, so Raft's safety does not depend on it.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let Some(committed) = committed else { return Ok(()) };
        self.store.with_bounds(|bounds| bounds.committed = Some(committed));
        match self.store.journal.append_meta(
            self.store.group,
            MetaRecord::Committed(encode_log_id(&committed)),
            Completion::None,
        ) {
            Ok(()) | Err(StorageError::DiskFull(_)) => Ok(()),
            Err(error) => {
                self.store.poison_if_fatal(&error);
                Err(to_io(error))
            }
        }
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.store.with_bounds(|bounds| bounds.committed))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut traces = Vec::new();
        let records: Vec<LogRecord> = entries.into_iter().map(|entry| self.encode(&entry, &mut traces)).collect();
        let (Some(first), Some(last)) = (records.first(), records.last()) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        let last = LogId::new_term_index(last.term, last.index);
        let bytes = records.iter().map(|record| record.payload.len() as u64).sum();
        self.store.wait_for_end(first.index).await.map_err(to_io)?;
        let (mut span, _) = Span::shared("journal.sync", traces.iter());
        span.number("kvorum.bytes", bytes);
        let appended = self.append_records(records, callback, span).await;
        appended.inspect_err(|error| self.store.poison_if_fatal(error)).map_err(to_io)?;
        self.store.record_append(last, bytes);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        loop {
            match self.store.truncate(last) {
                Err(StorageError::DiskFull(why)) => self.store.wait_for_disk_space(&why).await.map_err(to_io)?,
                result => return result.map_err(to_io),
            }
        }
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.store.purge(upto).await.map_err(to_io)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cp::{storage::state_machine::StateMachine, types::Payload},
        shared::health::Health,
    };
    use futures::stream;
    use kvorum_api::{GroupId, KeyspaceId, ShardId};
    use kvorum_storage::{
        Blocking, CpShard, Engine, Journal,
        cp_shard::ShardSpec,
        engine::mem::{MemDisk as EngineDisk, MemEngine},
        journal::{JournalOptions, MemDisk, MemJournal},
    };
    use openraft::{storage::RaftStateMachine, type_config::TypeConfigExt as _};
    use std::time::Duration;

    const SPEC: ShardSpec = ShardSpec { shard: ShardId(1), keyspace: KeyspaceId(1) };

    struct Fixture {
        engine: Arc<MemEngine>,
        journal: Arc<MemJournal>,
        store: Arc<ReplicaStore>,
        log: LogStore,
    }

    fn open(engine: &EngineDisk, journal: &MemDisk) -> Fixture {
        let engine = engine.open();
        let journal = MemJournal::open(journal.clone(), JournalOptions::small()).unwrap();
        let shard = CpShard::open(engine.clone(), SPEC).unwrap();
        let storage = crate::cp::storage::NodeStorage {
            journal: journal.clone(),
            engine: engine.clone(),
            blocking: Blocking::inline(),
        };
        let store = ReplicaStore::open(storage, shard, Arc::new(Health::default()), 1 << 20).unwrap();
        Fixture { engine, journal, log: LogStore::new(store.clone()), store }
    }

    fn blank(index: u64) -> Entry {
        Entry { log_id: LogId::new_term_index(1, index), payload: Payload::Blank }
    }

    async fn append(log: &mut LogStore, indexes: Range<u64>) {
        let (done, durable) = Types::oneshot();
        log.append(indexes.map(blank), IOFlushed::signal(done)).await.unwrap();
        durable.await.unwrap().unwrap();
    }

    /// openraft sees a purge at once, but the journal drops only flushed entries. The rest follow after the next flush.
    #[tokio::test]
    async fn purge_never_passes_the_flushed_position() {
        let engine = EngineDisk::new();
        let journal = MemDisk::new();
        let mut fixture = open(&engine, &journal);
        append(&mut fixture.log, 0..10).await;
        let mut machine = StateMachine::new(fixture.store.clone());
        machine.apply(stream::iter((0..6).map(|index| Ok((blank(index), None))))).await.unwrap();
        fixture.log.purge(LogId::new_term_index(1, 5)).await.unwrap();
        assert_eq!(fixture.log.get_log_state().await.unwrap().last_purged_log_id.unwrap().index, 5);
        assert!(fixture.log.try_get_log_entries(0..6).await.unwrap().is_empty());
        assert_eq!(fixture.journal.group(GroupId(1)).purged, None, "nothing is flushed");

        // After a crash the whole log is back, and the entries are applied again.
        engine.lose_power();
        journal.lose_power(|_| false);
        let mut fixture = open(&engine, &journal);
        assert_eq!(fixture.log.get_log_state().await.unwrap().last_purged_log_id, None);
        assert_eq!(fixture.log.try_get_log_entries(0..10).await.unwrap().len(), 10);

        let mut machine = StateMachine::new(fixture.store.clone());
        machine.apply(stream::iter((0..4).map(|index| Ok((blank(index), None))))).await.unwrap();
        fixture.engine.flush().unwrap();
        machine.apply(stream::iter((4..6).map(|index| Ok((blank(index), None))))).await.unwrap();
        fixture.log.purge(LogId::new_term_index(1, 5)).await.unwrap();
        assert_eq!(fixture.journal.group(GroupId(1)).purged.unwrap().0, 3, "as far as it is flushed");
        fixture.engine.flush().unwrap();
        let flushed = fixture.store.flushed().await.unwrap();
        fixture.store.persist_purge(flushed).unwrap();
        assert_eq!(fixture.journal.group(GroupId(1)).purged.unwrap().0, 5, "the rest after the next flush");
    }

    #[tokio::test(start_paused = true)]
    async fn unsynced_entries_are_not_applied() {
        let engine = EngineDisk::new();
        let disk = MemDisk::new();
        let mut fixture = open(&engine, &disk);
        disk.stall(true);
        let (done, _durable) = Types::oneshot();
        fixture.log.append((0..3).map(blank), IOFlushed::signal(done)).await.unwrap();
        assert_eq!(fixture.log.try_get_log_entries(0..3).await.unwrap().len(), 3, "readable at once");
        let mut machine = StateMachine::new(fixture.store.clone());
        let shard = fixture.store.shard.clone();
        let mut applying = Box::pin(machine.apply(stream::iter((0..3).map(|index| Ok((blank(index), None))))));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut applying).await.is_err());
        assert_eq!(shard.state().applied.position, None);
        disk.stall(false);
        fixture.journal.run();
        applying.await.unwrap();
        assert_eq!(shard.state().applied.position.unwrap().index, 2);
    }

    /// Stalls the sync, flushes the engine, loses power and restarts. The journal must hold everything the engine kept.
    #[tokio::test(start_paused = true)]
    async fn engine_is_not_ahead_of_journal_after_power_loss() {
        let engine = EngineDisk::new();
        let disk = MemDisk::new();
        let mut fixture = open(&engine, &disk);
        fixture.log.append([blank(0)], IOFlushed::noop()).await.unwrap();
        let mut machine = StateMachine::new(fixture.store.clone());
        machine.apply(stream::iter([Ok((blank(0), None))])).await.unwrap();
        disk.stall(true);
        fixture.log.append((1..3).map(blank), IOFlushed::noop()).await.unwrap();
        {
            let mut applying = Box::pin(machine.apply(stream::iter((1..3).map(|index| Ok((blank(index), None))))));
            assert!(tokio::time::timeout(Duration::from_secs(1), &mut applying).await.is_err());
            fixture.engine.flush().unwrap();
        }
        engine.lose_power();
        disk.lose_power(|_| false);
        let fixture = open(&engine, &disk);
        assert_eq!(fixture.store.shard.state().applied.position.unwrap().index, 0);
        assert_eq!(fixture.journal.group(GroupId(1)).entries, Some((0, 0)));
    }

    #[tokio::test]
    async fn vote_is_durable_when_save_vote_returns() {
        let engine = EngineDisk::new();
        let disk = MemDisk::new();
        let mut fixture = open(&engine, &disk);
        let vote = Vote::new(7, 20);
        fixture.log.save_vote(&vote).await.unwrap();
        engine.lose_power();
        disk.lose_power(|_| false);
        let mut fixture = open(&engine, &disk);
        assert_eq!(fixture.log.read_vote().await.unwrap(), Some(vote));
    }

    /// openraft would treat an error as fatal.
    #[tokio::test(start_paused = true)]
    async fn vote_truncate_and_install_wait_for_disk_space() {
        let engine = EngineDisk::new();
        let disk = MemDisk::new();
        let mut fixture = open(&engine, &disk);
        append(&mut fixture.log, 0..3).await;
        fill(&fixture, &disk);
        let mut voter = fixture.log.clone();
        let mut truncator = fixture.log.clone();
        let store = fixture.store.clone();
        let vote = Vote::new(7, 20);
        let work = async {
            tokio::join!(
                voter.save_vote(&vote),
                truncator.truncate_after(Some(LogId::new_term_index(1, 1))),
                store.mark_durably(MetaRecord::InstallBegin(vec![1].into()), None),
            )
        };
        let mut work = Box::pin(work);
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut work).await.is_err(), "there is no room");
        assert_eq!(fixture.journal.group(GroupId(1)).entries, Some((0, 2)));
        assert!(!fixture.store.health.is_poisoned());
        disk.set_capacity_bytes(None);
        let (voted, cut, install_record) = work.await;
        voted.unwrap();
        cut.unwrap();
        install_record.unwrap();
        let state = fixture.journal.group(GroupId(1));
        assert_eq!((state.entries, state.vote), (Some((0, 1)), Some(encode_vote(&vote))));
        assert!(state.installing.is_some());
    }

    /// A purge is deferred, and a blocked append does not keep the replica from stopping.
    #[tokio::test(start_paused = true)]
    async fn full_disk_neither_stops_replica_nor_blocks_shutdown() {
        let engine = EngineDisk::new();
        let disk = MemDisk::new();
        let mut fixture = open(&engine, &disk);
        append(&mut fixture.log, 0..6).await;
        let mut machine = StateMachine::new(fixture.store.clone());
        machine.apply(stream::iter((0..6).map(|index| Ok((blank(index), None))))).await.unwrap();
        fixture.engine.flush().unwrap();
        fill(&fixture, &disk);
        fixture.log.purge(LogId::new_term_index(1, 3)).await.expect("the purge is deferred");
        assert_eq!(fixture.journal.group(GroupId(1)).purged, None);
        let mut log = fixture.log.clone();
        let (done, _durable) = Types::oneshot();
        let mut appending = Box::pin(log.append([blank(6)], IOFlushed::signal(done)));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut appending).await.is_err(), "there is no room");
        fixture.store.begin_shutdown();
        let ended = tokio::time::timeout(Duration::from_secs(1), &mut appending)
            .await
            .expect("the append ends with the replica");
        assert!(ended.is_err());
        drop(appending);
        assert!(!fixture.store.health.is_poisoned());
        disk.set_capacity_bytes(None);
        fixture.store.persist_purge(fixture.store.flushed().await.unwrap()).unwrap();
        assert_eq!(fixture.journal.group(GroupId(1)).purged.unwrap().0, 3, "the next retention round writes the purge");
    }

    fn fill(fixture: &Fixture, disk: &MemDisk) {
        disk.set_capacity_bytes(Some(disk.used_bytes()));
        for bytes in [4_096, 64, 1] {
            let filler = || MetaRecord::Vote(vec![0; bytes].into());
            while fixture.journal.append_meta(GroupId(9), filler(), Completion::None).is_ok() {}
        }
    }

    /// A leader must notice a stalled sync even if the writer has not reached its record yet.
    #[tokio::test(start_paused = true)]
    async fn pending_sync_time_is_measured_from_enqueue() {
        let journal = MemJournal::open_stepped(MemDisk::new(), JournalOptions::small()).unwrap();
        let pending = || Duration::from_micros(journal.status().sync_pending_us);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(pending(), Duration::ZERO, "no sync is pending");
        let signal = || Completion::Signal(Box::new(|_| {}));
        journal.append_meta(GroupId(1), MetaRecord::Vote(encode_vote(&Vote::new(1, 1))), signal()).unwrap();
        tokio::time::advance(Duration::from_secs(1)).await;
        journal.append_meta(GroupId(1), MetaRecord::Vote(encode_vote(&Vote::new(2, 1))), signal()).unwrap();
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(pending() >= Duration::from_secs(2), "{:?}", pending());
        journal.run();
        assert_eq!(pending(), Duration::ZERO);
    }
}
