//! The audit log: JSON Lines in which each line holds the hash of the one before.
//!
//! A line ends with `,"hash":"…"}`, the SHA-256 of its bytes before that. `prev` is the previous line's hash.
//!
//! **Invariant.** The chain has no gap across restarts, rotation and write errors. Events that could not be written are
//! counted in a `dropped` line.

use super::{quota::RateLimiter, token::hex};
use crate::config;
use kvorum_api::NodeId;
use kvorum_consensus::Clock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::{
    fs::{self, File},
    io::{self, Write as _},
    net::SocketAddr,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

const QUEUE_MAX: usize = 16_384;
const BATCH_MAX: usize = 256;
const TEXT_CHARS_MAX: usize = 1_024;
const UNSYNCED_BYTES_MAX: usize = 256 << 10;
/// What a power loss can damage: the unsynced bytes and one batch of the longest lines.
const TAIL_BYTES: u64 = 4 << 20;
/// Denials are limited to 100 a second after a burst, so that a flood cannot push the history out of the files.
const DENIAL_INTERVAL: Duration = Duration::from_millis(10);
const DENIAL_BURST: Duration = Duration::from_secs(20);
/// How long a change waits for its line to be synced.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the audit log cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("audit log {}: {error}: fix or move the file, or set audit.file", .path.display())]
pub struct AuditError {
    path: PathBuf,
    error: io::Error,
}

/// Who did what, and the decision.
#[derive(Debug, Default, Serialize)]
pub(super) struct Event {
    /// `admin`, `sign_in`, `denial`, `data` or `dropped`.
    pub event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub credential: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<SocketAddr>,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub call: &'static str,
    pub detail: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub decision: &'static str,
}

type Queued = (u64, Event, Option<oneshot::Sender<()>>);

/// Queues events for the thread that writes them.
pub(super) struct AuditLog {
    queue: mpsc::Sender<Queued>,
    dropped: Arc<AtomicU64>,
    denials: Mutex<RateLimiter>,
    clock: Clock,
}

impl AuditLog {
    /// Continues the chain in the file. Without `audit.file`, the file is created with its first line.
    pub(super) fn start(config: &config::Audit, data: &Path, node: NodeId, clock: Clock) -> Result<Self, AuditError> {
        let path = config.file.clone().unwrap_or_else(|| data.join("audit.jsonl"));
        let failed = |error| AuditError { path: path.clone(), error };
        let mut writer = Writer::resume(path.clone(), config.clone(), node).map_err(failed)?;
        if config.file.is_some() {
            writer.open().map_err(failed)?;
        }
        let ((queue, mut events), dropped) = (mpsc::channel(QUEUE_MAX), Arc::<AtomicU64>::default());
        let count = dropped.clone();
        let write = move || {
            let mut batch = Vec::new();
            while events.blocking_recv_many(&mut batch, BATCH_MAX) > 0 {
                writer.write_batch(&batch, &count);
                batch.clear();
            }
        };
        std::thread::Builder::new().name("kvd-audit".to_owned()).spawn(write).map_err(failed)?;
        Ok(AuditLog { queue, dropped, denials: Mutex::default(), clock })
    }

    /// Queues an event without waiting.
    pub(super) fn record(&self, event: Event) {
        let is_flood = event.event == "denial" && self.denials.lock().take(DENIAL_INTERVAL, DENIAL_BURST).is_err();
        if is_flood || self.queue.try_send((self.clock.now_ms(), event.cut(), None)).is_err() {
            count_dropped(&self.dropped, 1);
        }
    }

    /// Waits until the event is on disk, or for a short time if the disk does not respond.
    pub(super) async fn record_durably(&self, event: Event) {
        let (done, is_done) = oneshot::channel();
        match timeout(SYNC_TIMEOUT, self.queue.send((self.clock.now_ms(), event.cut(), Some(done)))).await {
            Ok(Ok(())) => drop(timeout(SYNC_TIMEOUT, is_done).await),
            Ok(Err(_)) | Err(_) => count_dropped(&self.dropped, 1),
        }
    }
}

fn count_dropped(dropped: &AtomicU64, events: u64) {
    dropped.fetch_add(events, Ordering::Relaxed);
    metrics::counter!("kv_server_audit_dropped_total").increment(events);
}

impl Event {
    fn cut(mut self) -> Self {
        for text in self.user.iter_mut().chain([&mut self.detail]) {
            text.truncate(text.char_indices().nth(TEXT_CHARS_MAX).map_or(text.len(), |(at, _)| at));
        }
        self
    }
}

/// The end of the chain.
#[derive(Clone, Deserialize)]
struct Head {
    seq: u64,
    hash: String,
}

struct Writer {
    path: PathBuf,
    config: config::Audit,
    node: NodeId,
    head: Head,
    /// The bytes of whole lines in the current file.
    length: u64,
    unsynced_bytes: usize,
    file: Option<File>,
}

/// The length of a file's whole lines, and the last of them; `None` if it has none.
fn last_line(path: &Path) -> io::Result<Option<(u64, Head)>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let length = file.metadata()?.len();
    let start = length.saturating_sub(TAIL_BYTES);
    let mut tail = vec![0; (length - start) as usize];
    file.read_exact_at(&mut tail, start)?;
    // A sector that was lost reads as zeros. Nothing after it was synced.
    tail.truncate(tail.iter().position(|byte| *byte == 0).unwrap_or(tail.len()));
    let foreign = || io::Error::other("its last line is not an audit record");
    let Some(end) = tail.iter().rposition(|byte| *byte == b'\n') else {
        let is_torn = start == 0 && tail.iter().zip(b"{\"seq\":").all(|(byte, first)| byte == first);
        return if is_torn { Ok(None) } else { Err(foreign()) };
    };
    let line = tail[..end].rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    Ok(Some((start + end as u64 + 1, serde_json::from_slice(line).map_err(|_| foreign())?)))
}

fn rotated(path: &Path, number: u64) -> PathBuf {
    path.with_added_extension(number.to_string())
}

impl Writer {
    fn resume(path: PathBuf, config: config::Audit, node: NodeId) -> io::Result<Self> {
        let (length, head) = match last_line(&path)? {
            Some(found) => found,
            None => (0, last_line(&rotated(&path, 1))?.map_or(Head { seq: 0, hash: "0".repeat(64) }, |(_, head)| head)),
        };
        Ok(Writer { path, config, node, head, length, unsynced_bytes: UNSYNCED_BYTES_MAX, file: None })
    }

    /// Opens the current file, and removes a torn line from its end.
    fn open(&mut self) -> io::Result<&mut File> {
        if let Some(file) = self.file.take() {
            return Ok(self.file.insert(file));
        }
        let file = File::options().append(true).create(true).mode(0o600).open(&self.path)?;
        self.length = self.length.min(file.metadata()?.len());
        file.set_len(self.length)?;
        Ok(self.file.insert(file))
    }

    fn write_batch(&mut self, batch: &[Queued], dropped: &AtomicU64) {
        let missing = dropped.swap(0, Ordering::Relaxed);
        let gap = Event { event: "dropped", detail: format!("{missing} events were not recorded"), ..Event::default() };
        let gap = batch.first().filter(|_| missing > 0).map(|(time_ms, ..)| (*time_ms, &gap));
        let (mut head, mut lines) = (self.head.clone(), Vec::new());
        for (time_ms, event) in gap.into_iter().chain(batch.iter().map(|(time_ms, event, _)| (*time_ms, event))) {
            self.format(&mut head, time_ms, event, &mut lines);
        }
        match self.append(&lines, batch.iter().any(|(.., waiter)| waiter.is_some())) {
            Ok(()) => (self.head, self.length) = (head, self.length + lines.len() as u64),
            Err(error) => {
                if missing == 0 {
                    tracing::error!(%error, path = %self.path.display(), "cannot write the audit log");
                }
                self.file = None;
                dropped.fetch_add(missing, Ordering::Relaxed);
                count_dropped(dropped, batch.len() as u64);
            }
        }
    }

    fn format(&self, head: &mut Head, time_ms: u64, event: &Event, lines: &mut Vec<u8>) {
        #[derive(Serialize)]
        struct Line<'a> {
            seq: u64,
            time: String,
            node: u64,
            #[serde(flatten)]
            event: &'a Event,
            prev: &'a str,
        }
        let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(time_ms) * 1_000_000).ok();
        let time = time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_default();
        let (start, line) = (lines.len(), Line { seq: head.seq + 1, time, node: self.node.0, event, prev: &head.hash });
        serde_json::to_writer(&mut *lines, &line).expect("a line has only strings and numbers");
        lines.pop();
        *head = Head { seq: head.seq + 1, hash: hex(&Sha256::digest(&lines[start..])) };
        lines.extend_from_slice(format!(",\"hash\":\"{}\"}}\n", head.hash).as_bytes());
    }

    fn append(&mut self, lines: &[u8], must_sync: bool) -> io::Result<()> {
        if self.length > 0 && self.length >= self.config.file_bytes_max {
            self.open()?.sync_data()?;
            for number in (1..self.config.files_max - 1).rev().filter(|number| rotated(&self.path, *number).exists()) {
                fs::rename(rotated(&self.path, number), rotated(&self.path, number + 1))?;
            }
            fs::rename(&self.path, rotated(&self.path, 1))?;
            (self.file, self.length) = (None, 0);
        }
        self.open()?.write_all(lines)?;
        self.unsynced_bytes += lines.len();
        if must_sync || self.unsynced_bytes > UNSYNCED_BYTES_MAX {
            self.open()?.sync_data()?;
            self.unsynced_bytes = 0;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_continues_across_torn_lines_restarts_and_rotation() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("audit.jsonl");
        let config = config::Audit { file: None, data_access: false, file_bytes_max: 300, files_max: 3 };
        for _ in 0..9 {
            let mut writer = Writer::resume(path.clone(), config.clone(), NodeId(1)).unwrap();
            writer.write_batch(&[(5, Event { detail: "a\nb".into(), ..Event::default() }, None)], &AtomicU64::new(0));
            writer.open().unwrap().write_all(b"{\"seq\":9\0\0}\n").unwrap();
        }
        assert!(!rotated(&path, 3).exists());
        let text = [rotated(&path, 2), rotated(&path, 1), path].map(|path| fs::read_to_string(path).unwrap()).concat();
        let lines = text.strip_suffix("{\"seq\":9\0\0}\n").unwrap().lines();
        let lines: Vec<serde_json::Value> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!((lines.len(), &lines[4]["seq"]), (5, &9.into()));
        assert!(lines.windows(2).all(|pair| pair[1]["prev"] == pair[0]["hash"]));
    }

    #[test]
    fn unrelated_file_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["notes\n", "notes"] {
            fs::write(file.path(), text).unwrap();
            assert!(last_line(file.path()).is_err());
        }
    }
}
