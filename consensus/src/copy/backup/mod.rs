//! Backup and restore of one shard: reads its rows and changes with resolved timestamps, and loads rows into a new one.
//!
//! ```text
//!   barrier ─▶ scan ─▶ changes ─▶ barrier ─▶ changes up to it ─▶ resolved ─▶ changes …
//!               ▲         │ the changelog no longer reaches back
//!               └─────────┘
//! ```
//!
//! A shard that was split ends with [`Page::End`]. Its position is valid in each of its descendants, which continue its
//! seqs, and so scan again unless it was read to its last change.
//!
//! **Invariant.** The pages up to a resolved time give the shard's rows at that time. In CP every later write has a
//! larger version, so a cut at one time through several shards holds a transaction whole or not at all.

mod changes;
mod scan;

pub use scan::ScanPosition;

use crate::{
    Node,
    changes::feed::{Changes, FeedError, Point, Subscription},
    replicator::{Replicator, RequestContext},
    txn::TxnError,
};
use bytes::Bytes;
use changes::ChangeRecords;
use kvorum_api::{
    Effect, MergeRule, Mode, ReadError, ReadLevel, Refused, ShardId, Stamp, Version, VersionVector, WriteAck,
    collection::{Descriptor, PageId},
};
use kvorum_storage::{
    Condition, Entry, Operation, WriteCommand,
    bounds::IMPLIED_TTL_MS,
    changelog::ChangeSource,
    cp_shard::{Row, ScanRange},
    pages::StoredPage,
};
use scan::Scan;
use std::{sync::Arc, time::Duration};
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout_at};

const PAGE_BYTES: usize = 256 << 10;

/// How often a reader that has caught up resolves a new time. Each is a log entry, so the interval grows with the
/// readers on the node, up to a time that no client takes for silence.
const BARRIER_INTERVAL: Duration = Duration::from_millis(400);
const BARRIER_INTERVAL_PER_READER: Duration = Duration::from_millis(20);
const BARRIER_INTERVAL_MAX: Duration = Duration::from_secs(5);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an AP replica waits for all others before it settles for a quorum.
const ALL_REPLICAS_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause of a reader that has caught up, so that its pages are not tiny.
const IDLE_PAUSE: Duration = Duration::from_millis(20);

/// The writes that a backup is known to hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// CP: every version up to this.
    pub stamp: Stamp,
    /// AP.
    pub vector: VersionVector,
}

/// Where a reader continues, on any replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub covered: Coverage,
    pub scan: Option<ScanPosition>,
    /// The change that follows the scan; `None` if a scan must come first.
    pub next_seq: Option<u64>,
}

/// What a backup stores about a placement key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    Present(Row),
    Deleted(Bytes, Version),
    /// The backup has this row already.
    Unchanged(Bytes),
    /// A page of the collection whose row has this version. It is empty if it was removed before it could be read.
    Page(StoredPage, Version),
    RemovedPages {
        key: Bytes,
        version: Version,
        generation: u64,
        ids: Vec<PageId>,
    },
}

/// One step of a reader.
#[derive(Debug)]
pub enum Page {
    Scan {
        records: Vec<Record>,
        is_first: bool,
    },
    /// With gaps, the times since the last resolved one cannot be restored.
    Changes {
        records: Vec<Record>,
        has_gaps: bool,
    },
    Resolved(Stamp),
    /// The shard was split, and its children continue from the position.
    End,
}

/// Why a shard cannot be read now.
#[derive(Debug, Error)]
pub enum BackupError {
    #[error(transparent)]
    Feed(#[from] FeedError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Barrier(#[from] TxnError),
}

/// Reads the local replica of a shard for a backup.
pub struct ShardReader {
    node: Arc<Node>,
    shard: ShardId,
    mode: Mode,
    replica: Arc<dyn Replicator>,
    subscription: Subscription,
    position: Position,
    scan: Option<Box<Scan>>,
    /// A barrier that is resolved once the changes up to its point are read.
    pending: Option<(Stamp, Point)>,
    next_barrier: Instant,
    barrier_interval: Duration,
}

impl ShardReader {
    /// Continues at `position`.
    ///
    /// # Errors
    /// The shard has no usable replica on this node.
    pub async fn open(
        node: Arc<Node>,
        shard: ShardId,
        mode: Mode,
        mut position: Position,
    ) -> Result<Self, BackupError> {
        let replica = node.replicator(shard).ok_or_else(|| no_replica(shard))?;
        let mut subscription = replica.subscribe().await?;
        if mode == Mode::Ap {
            // Its seqs mean nothing to another replica or another run of the node.
            position.next_seq = None;
        }
        if let Some(next_seq) = position.next_seq {
            subscription.seek(next_seq);
        }
        Ok(ShardReader {
            node,
            shard,
            mode,
            replica,
            subscription,
            position,
            scan: None,
            pending: None,
            next_barrier: Instant::now(),
            barrier_interval: BARRIER_INTERVAL,
        })
    }

    /// Slows the barriers down for the number of readers that the node has now.
    pub fn set_readers(&mut self, readers: u32) {
        self.barrier_interval = (BARRIER_INTERVAL_PER_READER * readers).clamp(BARRIER_INTERVAL, BARRIER_INTERVAL_MAX);
    }

    /// The position after the last page.
    #[must_use]
    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Waits for the next page. Not cancel-safe.
    ///
    /// # Errors
    /// The replica cannot serve; open another at the last position.
    pub async fn next(&mut self) -> Result<Page, BackupError> {
        match self.next_page().await {
            Err(BackupError::Feed(FeedError::Split)) => Ok(Page::End),
            page => page,
        }
    }

    async fn next_page(&mut self) -> Result<Page, BackupError> {
        loop {
            if self.position.scan.is_some() || self.position.next_seq.is_none() {
                return Box::pin(self.next_of_scan()).await;
            }
            let next_seq = self.subscription.next_seq();
            if let Some((stamp, point)) = self.pending.take_if(|(_, point)| next_seq >= point.next_seq) {
                self.position.covered = Coverage { stamp, vector: point.vector };
                return Ok(Page::Resolved(stamp));
            }
            if self.pending.is_none() && Instant::now() >= self.next_barrier && !self.subscription.is_sealed() {
                match Box::pin(self.barrier()).await {
                    Ok(barrier) => self.pending = Some(barrier),
                    Err(_) if self.subscription.is_sealed() => {}
                    Err(error) => return Err(error),
                }
                continue;
            }
            match self.subscription.read(PAGE_BYTES, u64::MAX).await {
                Ok(changes) if changes.iter().next().is_none() => {
                    let _ = timeout_at(self.next_barrier, self.subscription.wait()).await;
                    sleep(IDLE_PAUSE).await;
                }
                Ok(changes) => return self.page_of(changes).await,
                Err(FeedError::Truncated(_)) => {
                    self.position.next_seq = None;
                    self.pending = None;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// A time, and a point of this replica behind all changes up to it. The time is the last stamp of its millisecond.
    async fn barrier(&mut self) -> Result<(Stamp, Point), BackupError> {
        let wait = |level, timeout| self.replica.read_barrier(level, RequestContext { timeout, ..Default::default() });
        let stamp = match self.mode {
            Mode::Cp => {
                let stamp = self.node.transactions().barrier(self.shard, BARRIER_TIMEOUT).await?;
                // This also waits for the transactions that were prepared before the barrier.
                wait(ReadLevel::Linearizable, BARRIER_TIMEOUT).await?;
                stamp
            }
            Mode::Ap => {
                if let Some(why) = self.node.time_doubt() {
                    return Err(ReadError::ClockSuspect { why }.into());
                }
                let stamp = self.node.stamp();
                if wait(ReadLevel::All, ALL_REPLICAS_TIMEOUT).await.is_err() {
                    wait(ReadLevel::Quorum, BARRIER_TIMEOUT).await?;
                }
                stamp
            }
        };
        self.next_barrier = Instant::now() + self.barrier_interval;
        Ok((stamp, self.subscription.head()))
    }

    /// Begins a scan, or continues one that another reader began.
    async fn open_scan(&mut self) -> Result<Scan, BackupError> {
        if self.subscription.is_sealed() {
            return Err(FeedError::Split.into());
        }
        let (stamp, _) = self.barrier().await?;
        let covered = self.position.covered.clone();
        let Some(mut position) = self.position.scan.clone() else {
            let snapshot = self.subscription.snapshot(ScanRange::default()).await?;
            let coverage = Coverage { stamp, vector: snapshot.point.vector.clone() };
            self.position.next_seq = Some(snapshot.point.next_seq);
            self.pending = match self.mode {
                Mode::Ap => Some((stamp, snapshot.point.clone())),
                Mode::Cp => None,
            };
            self.next_barrier = Instant::now();
            return Ok(Scan::new(snapshot, ScanPosition { coverage, ..ScanPosition::default() }, self.mode, covered));
        };
        let snapshot = self.subscription.pin_rows(position.rest()).await?;
        if !snapshot.point.vector.covers(&position.coverage.vector) {
            position.coverage.vector = VersionVector::new();
        }
        Ok(Scan::new(snapshot, position, self.mode, covered))
    }

    async fn next_of_scan(&mut self) -> Result<Page, BackupError> {
        let is_first = self.position.scan.is_none();
        let mut scan = match self.scan.take() {
            Some(scan) => scan,
            None => Box::new(self.open_scan().await?),
        };
        let read = move |_: &dyn ChangeSource| Ok((scan.next()?, scan));
        let (records, scan) = self.subscription.background(read).await?;
        if records.is_some() {
            self.position.scan = Some(scan.position.clone());
            self.scan = Some(scan);
        } else {
            self.position.scan = None;
            self.position.covered = scan.position.coverage;
        }
        Ok(Page::Scan { records: records.unwrap_or_default(), is_first })
    }

    async fn page_of(&mut self, changes: Changes) -> Result<Page, BackupError> {
        let mode = self.mode;
        let ChangeRecords { records, has_gaps, next_seq, .. } =
            self.subscription.blocking(move |source| Ok(ChangeRecords::read(source, mode, &changes)?)).await?;
        if has_gaps && self.subscription.is_sealed() {
            // A row that is missing here may only have moved away with its child, which must then be scanned.
            return Ok(Page::End);
        }
        self.subscription.seek(next_seq);
        self.position.next_seq = Some(next_seq);
        if has_gaps {
            // The write that replaced a missing value may be newer than the barrier.
            self.pending = None;
        }
        Ok(Page::Changes { records, has_gaps })
    }
}

/// A key with a lease is left out: no client would hold the lease after a restore, and the key would stay for ever.
fn is_leased(mode: Mode, entry: &Entry) -> bool {
    mode == Mode::Cp && entry.number != 0
}

fn no_replica(shard: ShardId) -> ReadError {
    ReadError::Stopped { shard, why: "this node has no replica of it".to_owned() }
}

/// A row to restore.
#[derive(Clone, Debug)]
pub struct RestoredRow {
    /// Its placement key.
    pub key: Bytes,
    pub version: Version,
    /// As a read returns them.
    pub values: Vec<Bytes>,
    pub expires_ms: Option<u64>,
    /// CP only.
    pub collection: Option<Arc<Descriptor>>,
    /// From eviction. CP only.
    pub is_protected: bool,
}

/// Stores rows in a shard that is being restored, without those that have expired. A CP shard keeps their versions.
/// An AP shard gets them as new writes: the old actors may be in use in this cluster, and tombstone collection ignores
/// old stamps.
///
/// # Errors
/// A row does not fit the merge rule, or the shard did not take all rows in time.
pub async fn load(
    node: &Node,
    shard: ShardId,
    mode: Mode,
    rule: MergeRule,
    mut rows: Vec<RestoredRow>,
    timeout: Duration,
) -> Result<(), TxnError> {
    let now_ms = node.stamp().ms();
    rows.retain(|row| row.expires_ms.is_none_or(|expires_ms| expires_ms > now_ms));
    // A shard ingests rows that ascend.
    rows.sort_by(|row, other| row.key.cmp(&other.key));
    let is_single = matches!(rule, MergeRule::Lww | MergeRule::Counter | MergeRule::Typed);
    if rows.iter().any(|row| row.values.is_empty() || is_single && row.values.len() > 1) {
        return Err(malformed(format!("has a number of values that the merge rule {rule} does not allow")).into());
    }
    if mode == Mode::Cp {
        let row = |RestoredRow { key, version, mut values, expires_ms, collection, is_protected }| Row {
            key,
            entry: Entry { rule, collection, is_protected, ..Entry::plain(version, values.pop(), expires_ms) },
        };
        return node.transactions().load(shard, rows.into_iter().map(row).collect(), timeout).await;
    }
    let unavailable = |why: String, effect| TxnError::Unavailable { why, effect };
    let replica = node.replicator(shard).ok_or_else(|| unavailable(no_replica(shard).to_string(), Effect::None))?;
    let commands = rows.into_iter().map(|row| command_of(row, rule, now_ms)).collect::<Result<_, _>>()?;
    let context = RequestContext { timeout, ack: WriteAck::Quorum, ..RequestContext::default() };
    let results = replica.write_many(commands, context).await;
    let errors = || results.iter().filter_map(|result| result.as_ref().err());
    let had_no_effect = errors().filter(|error| error.effect() == Effect::None).count() == results.len();
    match errors().next() {
        None => Ok(()),
        Some(error) if had_no_effect => Err(error.clone().into()),
        Some(error) => Err(unavailable(error.to_string(), Effect::Unknown)),
    }
}

/// Stores pages in a CP shard that is being restored. Those whose collection it does not have are skipped.
///
/// # Errors
/// The shard did not take them in time.
pub async fn load_pages(
    node: &Node,
    shard: ShardId,
    pages: Vec<StoredPage>,
    timeout: Duration,
) -> Result<(), TxnError> {
    node.transactions().load_pages(shard, pages, timeout).await
}

fn malformed(problem: String) -> Refused {
    Refused::Malformed { field: "rows", problem }
}

fn command_of(row: RestoredRow, rule: MergeRule, now_ms: u64) -> Result<WriteCommand, Refused> {
    let key = row.key;
    // An implied expiry is left over from a bound, which AP does not have.
    let ttl_ms = row.expires_ms.filter(|expires_ms| *expires_ms < IMPLIED_TTL_MS).map(|expires_ms| expires_ms - now_ms);
    if rule == MergeRule::Typed || rule == MergeRule::Counter && ttl_ms.is_some() {
        let plain =
            Entry { collection: row.collection, ..Entry::plain(row.version, row.values.first().cloned(), None) };
        let value = plain.to_state(rule).map_err(|unfit| malformed(format!("has {unfit}")))?.encode(rule);
        let condition = Condition::Seen(VersionVector::new());
        let operations = vec![Operation::Put { key, value, ttl_ms, condition, return_previous: false }];
        return Ok(WriteCommand { request: None, principal: None, operations });
    }
    let operation = |value: Bytes| {
        let key = key.clone();
        let return_previous = false;
        let condition = match rule {
            MergeRule::Lww | MergeRule::Set | MergeRule::Typed => Condition::Always,
            MergeRule::Siblings => Condition::Seen(VersionVector::new()),
            MergeRule::Counter => {
                let delta = str::from_utf8(&value).ok().and_then(|text| text.parse().ok());
                let delta = delta.ok_or_else(|| malformed("has a counter that is not a 64-bit number".to_owned()))?;
                return Ok(Operation::Increment { key, delta, return_previous });
            }
        };
        Ok(Operation::Put { key, value, ttl_ms, condition, return_previous })
    };
    let operations = row.values.into_iter().map(operation).collect::<Result<_, Refused>>()?;
    Ok(WriteCommand { request: None, principal: None, operations })
}
