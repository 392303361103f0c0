//! The audit log: JSON Lines in which each line holds the hash of the one before.
//!
//! A line ends with `,"hash":"…"}`, the SHA-256 of its bytes before that. `prev` is the previous line's hash.
//!
//! **Invariant.** The chain has no gap across restarts, rotation and write errors. Events that could not be written are
//! counted in a `dropped` line, and a file that another program took or changed is followed by a `reopened` line.

mod file;
mod redact;

use super::{quota::RateLimiter, token::hex};
use crate::config;
use file::{Head, LogFile};
use kvorum_api::NodeId;
use kvorum_consensus::Clock;
use parking_lot::Mutex;
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use std::{
    io,
    net::SocketAddr,
    path::PathBuf,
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
/// Holds all grants of a role, with names and prefixes of usual lengths.
const ADMIN_TEXT_CHARS_MAX: usize = 8_192;
/// How often an idle log checks its file.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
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
    /// `admin`, `sign_in`, `denial`, `data`, `dropped` or `reopened`.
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
    /// The log is plain text, so on an encrypted node it names keys only if `audit.data_access` asks for them.
    hides_keys: bool,
    clock: Clock,
}

impl AuditLog {
    /// Continues the chain in the file. Without `audit.file`, the file is created with its first line.
    pub(super) fn start(config: &config::Config, node: NodeId, clock: Clock) -> Result<Self, AuditError> {
        let hides_keys = config.storage_key.is_some() && !config.audit.data_access;
        let path = config.audit.file.clone().unwrap_or_else(|| config.node.data.join("audit.jsonl"));
        let failed = |error| AuditError { path: path.clone(), error };
        let mut writer = Writer::resume(path.clone(), config.audit.clone(), node).map_err(failed)?;
        let (queue, mut events) = mpsc::channel(QUEUE_MAX);
        let dropped = Arc::<AtomicU64>::default();
        let count = dropped.clone();
        let own_clock = clock.clone();
        let write = move || {
            // Only for a receive with a timeout: the thread may block on its disk.
            let timer = tokio::runtime::Builder::new_current_thread().enable_time().build();
            let timer = timer.expect("a runtime without I/O needs no resource that can run out");
            let mut batch = Vec::new();
            while timer.block_on(async { timeout(CHECK_INTERVAL, events.recv_many(&mut batch, BATCH_MAX)).await })
                != Ok(0)
            {
                writer.write_batch(&batch, &count, own_clock.now_ms());
                metrics::gauge!("kv_server_audit_failing").set(f64::from(u8::from(writer.is_failing)));
                batch.clear();
            }
        };
        std::thread::Builder::new().name("kvd-audit".to_owned()).spawn(write).map_err(failed)?;
        Ok(AuditLog { queue, dropped, denials: Mutex::default(), hides_keys, clock })
    }

    fn as_written(&self, mut event: Event) -> Event {
        if self.hides_keys {
            event.detail = redact::without_keys(&event.detail);
        }
        event.cut()
    }

    /// Queues an event without waiting.
    pub(super) fn record(&self, event: Event) {
        let is_flood = event.event == "denial" && self.denials.lock().take(DENIAL_INTERVAL, DENIAL_BURST).is_err();
        if is_flood || self.queue.try_send((self.clock.now_ms(), self.as_written(event), None)).is_err() {
            count_dropped(&self.dropped, 1);
        }
    }

    /// Waits until the event is on disk, or for a short time if the disk does not respond.
    pub(super) async fn record_durably(&self, event: Event) {
        let (done, is_done) = oneshot::channel();
        let queued = (self.clock.now_ms(), self.as_written(event), Some(done));
        match timeout(SYNC_TIMEOUT, self.queue.send(queued)).await {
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
        let chars_max = if self.event == "admin" { ADMIN_TEXT_CHARS_MAX } else { TEXT_CHARS_MAX };
        for text in self.user.iter_mut().chain([&mut self.detail]) {
            if let Some((at, _)) = text.char_indices().nth(chars_max) {
                text.truncate(at);
                text.push('…');
            }
        }
        self
    }
}

struct Writer {
    file: LogFile,
    node: NodeId,
    head: Head,
    /// What another program did to the file, until a line says so.
    change: Option<&'static str>,
    is_failing: bool,
}

impl Writer {
    fn resume(path: PathBuf, config: config::Audit, node: NodeId) -> io::Result<Self> {
        let (file, head) = LogFile::resume(path, config)?;
        // The chain comes from a rotated file, and records after that may have been taken.
        let change = if head.seq > 0 && file.is_empty() { Some("found missing or empty") } else { None };
        Ok(Writer { file, node, head, change, is_failing: false })
    }

    /// Also runs without events, so that a new file holds the head of the chain before the node restarts.
    fn write_batch(&mut self, batch: &[Queued], dropped: &AtomicU64, now_ms: u64) {
        if let Some(change) = self.file.close_if_changed() {
            tracing::info!(path = %self.file.path.display(), "the audit log was {change}, and is reopened");
            self.change = Some(change);
        }
        let missing = dropped.swap(0, Ordering::Relaxed);
        let mut head = self.head.clone();
        let mut lines = Vec::new();
        let first_ms = batch.first().map_or(now_ms, |(time_ms, ..)| *time_ms);
        if let Some(change) = self.change {
            let detail = format!("the file was {change} after seq {}", head.seq);
            self.format(&mut head, first_ms, &Event { event: "reopened", detail, ..Event::default() }, &mut lines);
        }
        if missing > 0 {
            let detail = format!("{missing} events were not recorded");
            self.format(&mut head, first_ms, &Event { event: "dropped", detail, ..Event::default() }, &mut lines);
        }
        for (time_ms, event, _) in batch {
            self.format(&mut head, *time_ms, event, &mut lines);
        }
        if lines.is_empty() {
            return;
        }
        let must_sync = self.change.is_some() || batch.iter().any(|(.., waiter)| waiter.is_some());
        let written = self.file.append(&lines, must_sync);
        self.log_outcome(&written);
        if written.is_ok() {
            self.head = head;
            self.change = None;
        } else {
            dropped.fetch_add(missing, Ordering::Relaxed);
            count_dropped(dropped, batch.len() as u64);
        }
    }

    fn log_outcome(&mut self, written: &io::Result<()>) {
        let path = self.file.path.display();
        match (written, self.is_failing) {
            (Err(error), false) => tracing::error!(%error, %path, "cannot write the audit log: events are dropped"),
            (Ok(()), true) => tracing::info!(%path, "the audit log is written again"),
            _ => {}
        }
        self.is_failing = written.is_err();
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
        let start = lines.len();
        let line = Line { seq: head.seq + 1, time, node: self.node.0, event, prev: &head.hash };
        serde_json::to_writer(&mut *lines, &line).expect("a line has only strings and numbers");
        lines.pop();
        *head = Head { seq: head.seq + 1, hash: hex(&Sha256::digest(&lines[start..])) };
        lines.extend_from_slice(format!(",\"hash\":\"{}\"}}\n", head.hash).as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::{file::rotated, *};
    use serde_json::Value;
    use std::{
        fs::{self, File},
        io::Write as _,
        path::Path,
    };

    fn write_one(writer: &mut Writer, dropped: &AtomicU64) {
        writer.write_batch(
            &[(5, Event { event: "admin", detail: "a\nb".into(), ..Event::default() }, None)],
            dropped,
            5,
        );
    }

    fn records(text: &str) -> Vec<Value> {
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn is_chained(records: &[Value]) -> bool {
        records.windows(2).all(|pair| pair[1]["prev"] == pair[0]["hash"])
    }

    fn writer_at(path: &Path) -> Writer {
        let file = Some(path.to_owned());
        let config = config::Audit { file, data_access: false, file_bytes_max: 1 << 20, files_max: 3 };
        Writer::resume(path.to_owned(), config, NodeId(1)).unwrap()
    }

    #[test]
    fn chain_continues_across_torn_lines_restarts_and_rotation() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("audit.jsonl");
        let config = config::Audit { file: None, data_access: false, file_bytes_max: 300, files_max: 3 };
        for _ in 0..9 {
            write_one(&mut Writer::resume(path.clone(), config.clone(), NodeId(1)).unwrap(), &AtomicU64::new(0));
            File::options().append(true).open(&path).unwrap().write_all(b"{\"seq\":9\0\0}\n").unwrap();
        }
        assert!(!rotated(&path, 3).exists());
        let text = [rotated(&path, 2), rotated(&path, 1), path].map(|path| fs::read_to_string(path).unwrap()).concat();
        let lines = records(text.strip_suffix("{\"seq\":9\0\0}\n").unwrap());
        assert_eq!((lines.len(), &lines[4]["seq"]), (5, &9.into()));
        assert!(is_chained(&lines));
    }

    #[test]
    fn chain_continues_at_the_path_whatever_takes_the_file() {
        type Take = fn(&Path) -> io::Result<()>;
        let ways: [(&str, Take); 6] = [
            ("moved", |path| fs::rename(path, path.with_extension("old"))),
            ("moved", |path| fs::rename(path, path.with_extension("old")).and_then(|()| fs::write(path, ""))),
            ("truncated", |path| fs::write(path, "")),
            ("truncated", |path| fs::write(path, "\n")),
            ("deleted", |path| fs::remove_file(path)),
            ("deleted", |path| fs::remove_dir_all(path.parent().unwrap())),
        ];
        for (change, take) in ways {
            let root = tempfile::tempdir().unwrap();
            let path = root.path().join("audit.jsonl");
            let dropped = AtomicU64::new(0);
            let mut writer = writer_at(&path);
            write_one(&mut writer, &dropped);
            let shipped = fs::read_to_string(&path).unwrap();
            take(&path).unwrap();
            writer.write_batch(&[], &dropped, 5);
            write_one(&mut writer_at(&path), &dropped);
            let lines = records(&(shipped + &fs::read_to_string(&path).unwrap()));
            assert_eq!(lines[1]["detail"], format!("the file was {change} after seq 1"));
            assert!(lines.len() == 3 && is_chained(&lines), "{lines:?}");
        }
    }

    #[test]
    fn start_without_the_file_is_recorded() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("audit.jsonl");
        write_one(&mut writer_at(&path), &AtomicU64::new(0));
        fs::rename(&path, rotated(&path, 1)).unwrap();
        write_one(&mut writer_at(&path), &AtomicU64::new(0));
        let lines = records(&fs::read_to_string(&path).unwrap());
        assert_eq!(lines[0]["detail"], "the file was found missing or empty after seq 1");
    }

    #[test]
    fn events_are_counted_while_the_path_is_unusable_and_other_text_is_kept() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("audit.jsonl");
        let dropped = AtomicU64::new(0);
        let mut writer = writer_at(&path);
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        write_one(&mut writer, &dropped);
        write_one(&mut writer, &dropped);
        assert!(writer.is_failing);
        fs::remove_dir(&path).unwrap();
        fs::write(&path, "notes").unwrap();
        writer.write_batch(&[], &dropped, 5);
        let lines = records(fs::read_to_string(&path).unwrap().strip_prefix("notes\n").unwrap());
        assert_eq!(lines[1]["detail"], "2 events were not recorded");
        assert!(!writer.is_failing);
    }
}
