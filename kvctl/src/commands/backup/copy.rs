//! Copies one shard: follows its pages from any replica, and writes them as data files.
//!
//! An open stream makes its shard log a barrier at short intervals, and hundreds would starve the shards that are still
//! to be scanned. So in a backup of many shards, a copy that has caught up pauses until a later time is needed.
//!
//! **Invariant.** What [`ShardCopy::save`] returns has a cursor that lies exactly behind its files.

use super::{
    RETRY_PAUSE,
    check::KnownFiles,
    connections::Connections,
    destination::{Destination, FileSummary},
    manifest::{Base64, DataFile, FileKind, ShardBackup, Window},
    progress::Progress,
    retry::is_denied,
};
use bytes::Bytes;
use kvorum_api::proto::{self, BackupPageFlag, backup_page::Kind};
use kvorum_client::{ClientError, Failure, FailureKind, admin::BackupPages};
use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Mutex, Semaphore, SemaphorePermit, mpsc, watch},
    time::{Instant, sleep},
};

/// Bytes of rows in a file. Every shard may hold changes at once, but only a few scan.
const SCAN_FILE_BYTES: usize = 8 << 20;
const CHANGES_FILE_BYTES: usize = 1 << 20;

/// Bytes of pages that all copies together read while they wait for the destination, and pages that one does.
pub const READ_AHEAD_BYTES: usize = 32 << 20;
const READ_AHEAD_PAGES: usize = 32;

/// After this many pauses a copy stays open, so that the cut is found however the windows move.
const PAUSES_MAX: u32 = 4;

/// A node that takes this long to fail is tried last by the other copies.
const STALL_MIN: Duration = Duration::from_secs(1);

/// A node that sends nothing for this long is given up.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// What the copies of one backup share.
pub struct CopyContext {
    pub connections: Arc<Connections>,
    pub destination: Arc<Destination>,
    pub files: KnownFiles,
    pub progress: Progress,
    /// One permit for each shard that has not caught up yet.
    pub catching_up: Semaphore,
    /// One permit for each byte of [`READ_AHEAD_BYTES`].
    pub read_ahead: Semaphore,
    pub is_continuous: bool,
    pub has_many_shards: bool,
    /// The time that every shard must resolve; 0 until each has resolved one.
    pub needed_ms: watch::Sender<u64>,
    /// In the names of the files, so that a run that has lost its lock overwrites none of its successor's.
    pub token: u32,
}

/// A time in which a shard has sent nothing.
#[derive(Clone)]
pub struct Outage {
    pub since: Instant,
    what: String,
    failure: Failure,
}

impl Outage {
    pub fn error(self) -> anyhow::Error {
        anyhow::Error::from(ClientError::from(self.failure)).context(self.what)
    }
}

pub struct ShardCopy {
    shared: Arc<CopyContext>,
    pub outage: parking_lot::Mutex<Option<Outage>>,
    /// As of the last catalog.
    pub route: parking_lot::Mutex<proto::Shard>,
    /// Whether a catalog has shown that the shard was split. Its route is then that of a successor.
    pub is_retired: AtomicBool,
    /// When a shard that was split had nothing more to send, or no node had it.
    pub exhausted_at: OnceLock<Instant>,
    /// An AP shard has no cut to wait for, so a single backup needs only its scan.
    pub ends_after_scan: bool,
    /// Not in AP, where each new stream scans again.
    may_pause: bool,
    state: Mutex<State>,
}

struct State {
    /// Where files go; `None` once the copy has ended.
    directory: Option<String>,
    /// Its cursor and windows include the buffer.
    backup: ShardBackup,
    buffer: Option<Buffer>,
    /// The first time resolved in this run. No write that was acknowledged before the run is later.
    first_ms: Option<u64>,
}

/// What a copy keeps from one stream to the next.
struct Attempts<'a> {
    /// Held until the shard has caught up.
    permit: Option<SemaphorePermit<'a>>,
    last_page: Instant,
    pauses: u32,
}

/// Why a stream is no longer read.
enum StreamEnd {
    Finished,
    /// The shard was split.
    Exhausted,
    /// With the last resolved time.
    Paused(u64),
    Failed(Failure),
}

/// The rows of the next file.
struct Buffer {
    kind: FileKind,
    after_ms: u64,
    rows: u64,
    has_collections: bool,
    has_streams: bool,
    /// Protobuf messages that follow each other are one message with all their rows.
    pages: Vec<Bytes>,
    bytes: usize,
}

impl ShardCopy {
    pub fn new(
        shared: Arc<CopyContext>,
        route: proto::Shard,
        is_ap: bool,
        directory: &str,
        backup: ShardBackup,
    ) -> Self {
        let state = State { directory: Some(directory.to_owned()), backup, buffer: None, first_ms: None };
        let ends_after_scan = is_ap && !shared.is_continuous;
        let may_pause = shared.has_many_shards && !is_ap;
        ShardCopy {
            shared,
            outage: None.into(),
            route: route.into(),
            is_retired: AtomicBool::new(false),
            exhausted_at: OnceLock::new(),
            ends_after_scan,
            may_pause,
            state: state.into(),
        }
    }

    /// The newest times that can be restored and include every write from before this run.
    pub async fn window(&self) -> Option<Window> {
        let state = self.state.lock().await;
        let (from, to) = *state.backup.windows.last()?;
        Some((from.max(state.first_ms?), to))
    }

    /// Writes the buffer and returns what is stored. Later files go to the directory `next`; `None` ends the copy.
    pub async fn save(&self, next: Option<&str>) -> anyhow::Result<ShardBackup> {
        let mut state = self.state.lock().await;
        state.flush(&self.shared).await?;
        let saved = state.backup.clone();
        if state.directory.is_some() && state.directory.as_deref() != next {
            if next.is_some() {
                state.backup = saved.continued();
            }
            state.directory = next.map(str::to_owned);
        }
        Ok(saved)
    }

    /// Copies until the copy is ended, or the destination fails, or a single backup has waited too long for the shard.
    pub async fn run(self: Arc<Self>, keyspace: String) -> anyhow::Result<()> {
        let connections = &self.shared.connections;
        let permit = Some(self.shared.catching_up.acquire().await?);
        let mut attempts = Attempts { permit, last_page: Instant::now(), pauses: 0 };
        let mut failures = 0;
        let mut failures_as_retired = 0;
        loop {
            let route = self.route.lock().clone();
            let nodes = connections.nodes_for(&route);
            let node = &nodes[failures % nodes.len()];
            let renewals = connections.renewals();
            let began = Instant::now();
            let failure = match self.follow(node, &mut attempts).await? {
                StreamEnd::Finished => break,
                StreamEnd::Exhausted => {
                    self.exhausted_at.get_or_init(Instant::now);
                    break;
                }
                StreamEnd::Paused(resolved_ms) => {
                    let mut needed_ms = self.shared.needed_ms.subscribe();
                    while *needed_ms.borrow_and_update() <= resolved_ms {
                        needed_ms.changed().await?;
                    }
                    let permit = Some(self.shared.catching_up.acquire().await?);
                    attempts = Attempts { permit, last_page: Instant::now(), pauses: attempts.pauses + 1 };
                    continue;
                }
                StreamEnd::Failed(failure) => failure,
            };
            failures += 1;
            let last_page = attempts.last_page;
            if self.state.lock().await.directory.is_none() {
                break;
            }
            if self.is_retired.load(Ordering::Relaxed) {
                failures_as_retired += 1;
                if failures_as_retired < nodes.len() {
                    continue;
                }
                // Its successors make up for its last changes with a scan.
                self.exhausted_at.get_or_init(Instant::now);
                break;
            }
            if began.max(last_page).elapsed() > STALL_MIN {
                connections.note_stall(node);
            }
            let is_denied = is_denied(&failure);
            if failure.kind == FailureKind::Denied {
                connections.renew();
            }
            let what = format!("cannot read shard {} of keyspace {keyspace}", route.id);
            let outage = Outage { since: last_page, what, failure };
            let is_late = last_page.elapsed() > connections.timeout;
            if is_denied && connections.renewals() == renewals || is_late && !self.shared.is_continuous {
                return Err(outage.error());
            }
            *self.outage.lock() = Some(outage);
            if is_late {
                // The other shards must not wait for this one.
                attempts.permit = None;
            }
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Whether to pause at a resolved time. A shard that has changed during a pause stays open: its changelog may lack
    /// overwritten values, so each further pause could move its window past those of the others.
    fn should_pause(&self, pauses: u32, has_changed: bool) -> bool {
        let is_first_pass = *self.shared.needed_ms.borrow() == 0;
        self.may_pause && (is_first_pass || !self.shared.is_continuous && !has_changed && pauses < PAUSES_MAX)
    }

    /// Stores the pages of one node.
    async fn follow(&self, node: &str, attempts: &mut Attempts<'_>) -> anyhow::Result<StreamEnd> {
        let request = {
            let state = self.state.lock().await;
            proto::BackupReadRequest { shard: state.backup.id, cursor: state.backup.cursor.0.clone() }
        };
        let cluster = self.shared.connections.cluster();
        let connection = self.shared.connections.reserve_stream(node);
        let pages = match cluster.backups.read_on(node, *connection, request).await {
            Ok(pages) => pages,
            Err(failure) => return Ok(StreamEnd::Failed(failure)),
        };
        let (sender, mut receiver) = mpsc::channel(READ_AHEAD_PAGES);
        let store = async {
            let mut has_changed = false;
            while let Some(received) = receiver.recv().await {
                let ReadPage { page, _memory } = match received {
                    Ok(read) => read,
                    Err(failure) => return Ok(StreamEnd::Failed(failure)),
                };
                match BackupPageFlag::try_from(page.kind) {
                    Ok(BackupPageFlag::Split) => continue,
                    Ok(BackupPageFlag::End) => return Ok(StreamEnd::Exhausted),
                    Ok(BackupPageFlag::None | BackupPageFlag::Collections | BackupPageFlag::Streams) | Err(_) => {}
                }
                let is_resolved = page.kind() == Kind::Resolved;
                has_changed |= !is_resolved;
                let mut state = self.state.lock().await;
                if state.directory.is_none() {
                    break;
                }
                state.add(page, &self.shared).await?;
                attempts.last_page = Instant::now();
                *self.outage.lock() = None;
                if !is_resolved {
                    continue;
                }
                attempts.permit = None;
                if self.ends_after_scan {
                    state.flush(&self.shared).await?;
                    break;
                }
                if self.should_pause(attempts.pauses, has_changed) {
                    return Ok(StreamEnd::Paused(state.backup.resolved_ms()));
                }
            }
            anyhow::Ok(StreamEnd::Finished)
        };
        tokio::select! {
            stored = store => stored,
            never = read_ahead(&self.shared, pages, sender) => match never {},
        }
    }
}

/// A page with its share of [`READ_AHEAD_BYTES`].
struct ReadPage<'a> {
    page: proto::BackupPage,
    _memory: Option<SemaphorePermit<'a>>,
}

/// Passes on the pages and then the failure of a stream, so that the node scans on while a file is written.
async fn read_ahead<'a>(
    shared: &'a CopyContext,
    mut pages: BackupPages,
    sender: mpsc::Sender<Result<ReadPage<'a>, Failure>>,
) -> std::convert::Infallible {
    let failure = loop {
        let page = match pages.next(SILENCE_MAX).await {
            Ok(page) => page,
            Err(failure) => break failure,
        };
        shared.progress.add(page.row_count.into(), page.rows.len()).await;
        let memory = shared.read_ahead.acquire_many(page.rows.len().min(READ_AHEAD_BYTES) as u32).await.ok();
        drop(sender.send(Ok(ReadPage { page, _memory: memory })).await);
    };
    drop(sender.send(Err(failure)).await);
    std::future::pending().await
}

impl State {
    async fn add(&mut self, mut page: proto::BackupPage, shared: &CopyContext) -> anyhow::Result<()> {
        let collections_flag = i32::from(BackupPageFlag::Collections);
        let streams_flag = i32::from(BackupPageFlag::Streams);
        let has_collections = page.kind & collections_flag != 0;
        let has_streams = page.kind & streams_flag != 0;
        page.kind &= !(collections_flag | streams_flag);
        let kind = match Kind::try_from(page.kind) {
            Ok(Kind::ScanStart) => FileKind::ScanStart,
            Ok(Kind::Scan) => FileKind::Scan,
            Ok(Kind::Changes | Kind::ChangesWithGaps) => FileKind::Changes,
            Ok(Kind::Resolved) => {
                self.resolve(page.resolved_ms);
                self.backup.cursor = Base64(page.cursor);
                // The last rows of a scan must not wait in memory while other shards scan.
                let is_scan = self.buffer.as_ref().is_some_and(|buffer| buffer.kind != FileKind::Changes);
                return if is_scan { self.flush(shared).await } else { Ok(()) };
            }
            Err(_) => anyhow::bail!("the cluster is newer than this kvctl: use the kvctl of its release"),
        };
        let is_changes = kind == FileKind::Changes;
        let bytes_max = if is_changes { CHANGES_FILE_BYTES } else { SCAN_FILE_BYTES };
        let fits = |buffer: &Buffer| (buffer.kind == FileKind::Changes) == is_changes && buffer.bytes < bytes_max;
        if kind == FileKind::ScanStart || !self.buffer.as_ref().is_none_or(fits) {
            self.flush(shared).await?;
        }
        // A scan without rows has a file too: it says that the earlier rows are gone.
        if kind == FileKind::ScanStart || !page.rows.is_empty() {
            let after_ms = self.backup.resolved_ms();
            let empty = Buffer { kind, after_ms, rows: 0, has_collections, has_streams, pages: Vec::new(), bytes: 0 };
            let buffer = self.buffer.get_or_insert(empty);
            buffer.has_collections |= has_collections;
            buffer.has_streams |= has_streams;
            buffer.bytes += page.rows.len();
            buffer.pages.push(page.rows.clone());
            buffer.rows += u64::from(page.row_count);
        }
        self.backup.is_exact &= page.kind() == Kind::Changes;
        self.backup.cursor = Base64(page.cursor);
        Ok(())
    }

    fn resolve(&mut self, time_ms: u64) {
        let backup = &mut self.backup;
        // The replicas of an AP shard have different clocks.
        let time_ms = time_ms.max(backup.resolved_ms() + 1);
        match backup.windows.last_mut() {
            Some(window) if backup.is_exact => window.1 = time_ms,
            _ => backup.windows.push((time_ms, time_ms)),
        }
        backup.is_exact = true;
        self.first_ms.get_or_insert(time_ms);
    }

    async fn flush(&mut self, shared: &CopyContext) -> anyhow::Result<()> {
        let (Some(directory), Some(buffer)) = (&self.directory, &self.buffer) else { return Ok(()) };
        let path = format!("{directory}/{}-{}-{:08x}.rows", self.backup.id, self.backup.files.len(), shared.token);
        let Buffer { kind, after_ms, rows, has_collections, has_streams, .. } = *buffer;
        // The buffer stays until it is stored, in case this fails or is cancelled.
        let stored = shared.destination.put(&path, buffer.pages.clone());
        let FileSummary { bytes, checksum, tag } = stored.await?;
        shared.files.add_written(path.clone(), tag);
        self.backup.files.push(DataFile { path, kind, after_ms, rows, bytes, checksum, has_collections, has_streams });
        self.buffer = None;
        Ok(())
    }
}
