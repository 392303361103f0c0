//! Simulated changelog reader: follows one shard's changelog and resumes from its seq at another replica.
//!
//! The reader switches replicas after a crash, after a pause, or at random. If its seq has been trimmed, it resyncs
//! from a pinned snapshot, page by page. It also crashes at random and restarts from its last checkpoint, so it
//! receives some changes again. After a split it goes on with one of the children. At the end its state must equal the
//! shard's contents.
//!
//! **Invariant.** A reader sees only what a real client could: nothing from a crashed process or a paused machine.
//!
//! This module reports only changes that it cannot apply. The changelog invariant checks the delivered sequence.

use super::cp_client::{SETTLE_TIMEOUT, WorkloadContext};
use crate::sim::{
    env::{network::Boot, rng::SimRng},
    invariants::changelog::{ChangelogRead, Delivery},
};
use bytes::Bytes;
use kvorum_api::{NodeId, ShardId, Version};
use kvorum_consensus::{metadata::METADATA_SHARD, replicas::CpReplica};
use kvorum_storage::{
    StorageError,
    changelog::{Change, ChangeKind, ChangeReader, ChangesError, Resync},
    split::Sealed,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long a reader waits for a paused machine.
const PAUSE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Rows per resync page. Small, so that the shard changes between pages.
const PAGE_ROWS: usize = 3;

const PAGE_BYTES: usize = 1 << 20;

/// Share of reads that resync without need.
const RANDOM_RESYNCS_PER_MILLE: u32 = 20;

/// Share of connections after which the reader crashes and returns to its checkpoint.
const CRASHES_PER_MILLE: u32 = 150;

/// Rows by placement key: the version, and the value if the changelog carries it.
type Content = BTreeMap<Bytes, (Version, Option<Bytes>)>;

/// A reader's position and the state it has built up to there.
#[derive(Clone, Default)]
struct ReaderState {
    next_seq: u64,
    content: Content,
}

/// The replica that a reader is connected to.
struct Connection {
    node: NodeId,
    boot: Boot,
    replica: Arc<CpReplica>,
}

/// Outcome of one read.
enum ReadOutcome {
    /// Changes or a snapshot were delivered.
    Progress,
    /// The reader has reached the end of this replica's changelog.
    AtEnd,
    /// The replica no longer responds.
    Unavailable,
}

/// Follows the changelog of one shard.
pub struct ChangelogReader {
    id: u64,
    ctx: WorkloadContext,
    rng: SimRng,
    /// Selects the shard, among those of the initial keyspaces and the metadata shard.
    shard_choice: u64,
    shard: Option<ShardId>,
    state: ReaderState,
    /// The state restored after a reader crash.
    checkpoint: ReaderState,
}

impl ChangelogReader {
    /// All readers of a run choose between the same two shards.
    pub fn new(id: u64, seed: u64, ctx: WorkloadContext) -> Self {
        let mut shared = SimRng::new(seed, "diaries that are read");
        let shard_choices = [shared.any(), shared.any()];
        let mut rng = SimRng::new(seed, &format!("reader {id}"));
        let shard_choice = *rng.pick(&shard_choices);
        ChangelogReader {
            id,
            ctx,
            rng,
            shard_choice,
            shard: None,
            state: ReaderState::default(),
            checkpoint: ReaderState::default(),
        }
    }

    /// Reads until the workload ends, then registers itself for the final checks.
    pub async fn run(mut self) {
        while Instant::now() < self.ctx.until {
            if let Some(conn) = self.connect() {
                self.follow(&conn).await;
            }
            if self.rng.hits(CRASHES_PER_MILLE) {
                self.event(format_args!("goes back from seq {} to {}", self.state.next_seq, self.checkpoint.next_seq));
                self.state = self.checkpoint.clone();
            } else if self.rng.hits(500) {
                self.checkpoint = self.state.clone();
            }
            sleep(self.rng.millis(0..500)).await;
        }
        let readers = Arc::clone(&self.ctx.readers);
        readers.lock().push(self);
    }

    /// Reads to the end of the changelog and compares the result with the shard's contents. Call after all faults are
    /// healed.
    ///
    /// # Errors
    /// A description of the violation.
    pub async fn finish(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let mut differs = "no replica holds it".to_owned();
        while Instant::now() < deadline {
            if let Some(conn) = self.connect() {
                match self.compare(&conn).await {
                    Ok(()) => return Ok(()),
                    Err(why) => differs = format!("at node {}: {why}", conn.node),
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
        let shard = self.shard.map(|shard| shard.to_string()).unwrap_or_default();
        Err(format!(
            "reader {} of shard {shard} does not know within {SETTLE_TIMEOUT:?} what is there, {differs}",
            self.id
        ))
    }

    /// Picks a random node and returns its replica of the shard, if it has one.
    fn connect(&mut self) -> Option<Connection> {
        let id = *self.rng.pick(&self.ctx.nodes());
        let (node, boot) = self.ctx.network.node(id)?;
        let shard = match self.shard {
            Some(shard) => shard,
            None => {
                let map = node.map();
                let names = self.ctx.scenario.keyspaces.iter().map(|(name, _)| name);
                let first: Option<Vec<_>> = names.map(|name| map.keyspace(name).map(|row| row.id)).collect();
                let shards = first?.into_iter().flat_map(|keyspace| map.shards_of(keyspace)).map(|row| row.shard);
                let shards: Vec<ShardId> = shards.chain([METADATA_SHARD]).collect();
                *self.shard.insert(shards[self.shard_choice as usize % shards.len()])
            }
        };
        let map = node.map();
        if map.was_split(shard) && !map.shards.contains_key(&shard) {
            self.enter_child(map.splits[&shard].children[0], ReaderState::default());
            return None;
        }
        let replica = node.replica(shard)?;
        // A child that awaits its first snapshot has neither rows nor changes.
        if map.parent_of(shard).is_some() && replica.shard().state().settings.is_none() {
            return None;
        }
        Some(Connection { node: id, boot, replica })
    }

    async fn follow(&mut self, conn: &Connection) {
        let until = (Instant::now() + self.rng.millis(300..6_000)).min(self.ctx.until);
        let mut reader = conn.replica.shard().changes(self.state.next_seq);
        while Instant::now() < until {
            let force_resync = self.rng.hits(RANDOM_RESYNCS_PER_MILLE);
            match self.read(conn, &mut reader, force_resync).await {
                ReadOutcome::Unavailable => return,
                ReadOutcome::Progress => sleep(self.rng.millis(0..200)).await,
                ReadOutcome::AtEnd => tokio::select! {
                    biased;
                    () = conn.boot.ended() => return,
                    _ = timeout_at(until, reader.wait()) => {}
                },
            }
        }
    }

    /// One read, or a resync if `force_resync` is set.
    async fn read(&mut self, conn: &Connection, reader: &mut ChangeReader, force_resync: bool) -> ReadOutcome {
        if !self.response_arrives(conn).await {
            return ReadOutcome::Unavailable;
        }
        let began = (self.ctx.tick(), self.ctx.began.elapsed());
        let bytes_max = self.rng.within(1..4_096) as usize;
        let changes_max = self.rng.within(1..20) as usize;
        let sealed = conn.replica.shard().sealed();
        if let Some(sealed) = sealed.as_ref().filter(|sealed| self.state.next_seq > sealed.last_seq) {
            return self.cross(sealed);
        }
        let read = if force_resync { Ok(None) } else { reader.read(bytes_max, changes_max).map(Some) };
        match read {
            Ok(Some(changes)) => {
                if !self.response_arrives(conn).await {
                    return ReadOutcome::Unavailable;
                }
                if changes.is_empty() && sealed.is_none() {
                    return ReadOutcome::AtEnd;
                }
                if changes.is_empty() {
                    return self.resync(conn, reader, began).await;
                }
                self.apply(&changes);
                self.record(began, Delivery::Changes(changes));
                ReadOutcome::Progress
            }
            Ok(None) => self.resync(conn, reader, began).await,
            Err(ChangesError::Truncated { oldest }) => {
                self.event(format_args!("fell off at seq {}: the oldest is {oldest}", self.state.next_seq));
                self.resync(conn, reader, began).await
            }
            Err(ChangesError::Storage(error)) => self.on_error(&error),
        }
    }

    /// Goes on with a child of a shard whose changes have all been read. The child must have the reader's rows.
    fn cross(&mut self, sealed: &Sealed) -> ReadOutcome {
        let mut state = self.state.clone();
        let upper = state.content.split_off(&sealed.plan.key);
        let side = self.rng.within(0..2) as usize;
        if side == 1 {
            state.content = upper;
        }
        self.enter_child(sealed.children()[side], state);
        ReadOutcome::Unavailable
    }

    /// The default state is before every changelog, and so begins with a resync.
    fn enter_child(&mut self, child: ShardId, state: ReaderState) {
        self.event(format_args!("goes on with shard {child} at seq {}", state.next_seq));
        self.shard = Some(child);
        self.checkpoint = state.clone();
        self.state = state;
    }

    /// Reads a pinned snapshot of the shard while writes continue.
    async fn resync(&mut self, conn: &Connection, reader: &mut ChangeReader, began: (u64, Duration)) -> ReadOutcome {
        if let Some(sealed) = conn.replica.shard().sealed() {
            self.enter_child(sealed.children()[0], ReaderState::default());
            return ReadOutcome::Unavailable;
        }
        let Resync { mut scan, next_seq, .. } = match reader.resync() {
            Ok(resync) => resync,
            Err(error) => return self.on_error(&error),
        };
        let mut content = Content::new();
        loop {
            let rows = match scan.next(PAGE_BYTES, PAGE_ROWS) {
                Ok(rows) => rows,
                Err(error) => return self.on_error(&error),
            };
            if rows.is_empty() {
                break;
            }
            content.extend(rows.into_iter().map(|row| (row.key, (row.entry.version, row.entry.value))));
            sleep(self.rng.millis(0..30)).await;
            if !self.response_arrives(conn).await {
                return ReadOutcome::Unavailable;
            }
        }
        self.state = ReaderState { next_seq, content };
        self.record(began, Delivery::Resync(next_seq));
        ReadOutcome::Progress
    }

    /// Applies changes to the reader's state.
    fn apply(&mut self, changes: &[Change]) {
        for Change { seq, kind, key, version, new, .. } in changes {
            let exists = self.state.content.contains_key(key);
            let is_consistent = match kind {
                ChangeKind::Insert => !exists,
                ChangeKind::Modify | ChangeKind::Remove => exists,
                // A snapshot omits keys that have expired by the shard's time, and their expiry records may follow
                // later.
                ChangeKind::Expire => true,
                ChangeKind::RemoveAbsent => false,
            };
            if !is_consistent {
                let id = self.id;
                let shard = self.shard.expect("the shard is chosen before the first read");
                let key = key.escape_ascii();
                self.ctx.report_violation(format!(
                    "reader {id} of shard {shard} gets {kind:?} of {key} at seq {seq}, and {key} is there: {exists}"
                ));
            }
            match kind {
                ChangeKind::Insert | ChangeKind::Modify | ChangeKind::RemoveAbsent => {
                    let value = new.as_ref().and_then(|entry| entry.value.clone());
                    self.state.content.insert(key.clone(), (*version, value));
                }
                ChangeKind::Remove | ChangeKind::Expire => drop(self.state.content.remove(key)),
            }
            self.state.next_seq = seq + 1;
        }
    }

    async fn compare(&mut self, conn: &Connection) -> Result<(), String> {
        let mut reader = conn.replica.shard().changes(self.state.next_seq);
        loop {
            match self.read(conn, &mut reader, false).await {
                ReadOutcome::Progress => {}
                ReadOutcome::AtEnd => break,
                ReadOutcome::Unavailable => return Err("it answers no more".to_owned()),
            }
        }
        let resync = reader.resync().map_err(|error| error.to_string())?;
        let Resync { mut scan, next_seq, .. } = resync;
        let mut held = Content::new();
        loop {
            let rows = scan.next(PAGE_BYTES, usize::MAX).map_err(|error| error.to_string())?;
            if rows.is_empty() {
                break;
            }
            held.extend(rows.into_iter().map(|row| (row.key, (row.entry.version, row.entry.value))));
        }
        if next_seq != self.state.next_seq {
            return Err(format!("the reader is at seq {}, the shard at {next_seq}", self.state.next_seq));
        }
        match first_difference(&self.state.content, &held) {
            Some(difference) => Err(difference),
            None => Ok(()),
        }
    }

    /// Whether the machine's response arrives.
    async fn response_arrives(&self, conn: &Connection) -> bool {
        timeout(PAUSE_TIMEOUT, self.ctx.network.wait_unpaused(conn.node)).await.is_ok() && conn.boot.is_running()
    }

    fn on_error(&self, error: &StorageError) -> ReadOutcome {
        self.event(format_args!("is refused: {error}"));
        ReadOutcome::Unavailable
    }

    fn record(&self, (moment, at): (u64, Duration), what: Delivery) {
        let shard = self.shard.expect("the shard is chosen before the first read");
        match &what {
            Delivery::Changes(changes) => {
                let versions = changes.iter().map(|change| (change.seq, change.version.stamp));
                self.event(format_args!("of shard {shard} is handed {:?}", versions.collect::<Vec<_>>()));
            }
            Delivery::Resync(next_seq) => self.event(format_args!("of shard {shard} goes on from seq {next_seq}")),
        }
        let moments = (moment, self.ctx.tick());
        let at = (at, self.ctx.began.elapsed());
        self.ctx.changelog_reads.lock().push(ChangelogRead { reader: self.id, shard, moments, at, delivery: what });
    }

    fn event(&self, what: std::fmt::Arguments<'_>) {
        self.ctx.trace.event(format_args!("reader {} {what}", self.id));
    }
}

/// Describes the first row in which the reader's state differs from the shard's.
fn first_difference(known: &Content, held: &Content) -> Option<String> {
    let keys = known.keys().chain(held.keys());
    let mut differing = keys.filter(|key| match (known.get(*key), held.get(*key)) {
        (Some((version, value)), Some((newest, there))) => version != newest || value.is_some() && value != there,
        (None, None) => false,
        _ => true,
    });
    let key = differing.next()?;
    Some(format!("{} is {:?} to the reader and {:?} there", key.escape_ascii(), known.get(key), held.get(key)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Actor, Stamp};

    #[test]
    fn first_difference_reports_mismatched_rows() {
        let row = |stamp, value: Option<&'static str>| {
            let version = Version { stamp: Stamp(stamp), actor: Actor::default() };
            Content::from([(Bytes::from_static(b"k"), (version, value.map(Bytes::from)))])
        };
        let held = row(5, Some("v"));
        assert_eq!(first_difference(&row(5, Some("v")), &held), None);
        assert_eq!(first_difference(&row(5, None), &held), None, "a changelog without images carries no values");
        for other in [row(4, Some("v")), row(5, Some("w")), Content::new()] {
            assert!(first_difference(&other, &held).is_some_and(|what| what.starts_with("k is")), "{other:?}");
        }
        assert!(first_difference(&held, &Content::new()).is_some());
    }
}
