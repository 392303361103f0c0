//! Crash recovery of the journal.
//!
//! ```text
//!   names ─▶ scan segments, oldest first ─▶ bad bytes, in batch n ─┬─ some header shows n synced: corruption, refuse
//!                                                                  └─ none does: torn tail, truncate
//!         ─▶ rewrite the last segment, sync it, drop the old one ─▶ serve
//! ```
//!
//! The last segment is rewritten because what a killed process wrote may be only in the page cache, and because a
//! failed sync may leave unwritten pages marked clean. Older segments were synced before the next one began.
//!
//! **Invariant.** Truncated records were never reported durable. The one exception is damage that also takes every
//! later header; the sync marker (an empty batch) and its copy at the end of the segment keep that window short.

mod replay;
mod rewrite;
pub(crate) mod scan;

use super::{
    BatchNumber, JournalOptions,
    format::{
        record::BatchBuffer,
        segment::{Epoch, Role, SEGMENT_HEADER_BYTES, Segment, SegmentHeader},
    },
    fs::FileSystem,
    handle::{CORRUPTION_ADVICE, Shared},
    state::State,
    write::{
        Writer,
        prealloc::{SegmentPool, Spare, remove},
    },
};
use crate::{cipher::Cipher, error::StorageError, planted};
use parking_lot::Mutex;
use replay::Replay;
use rewrite::Rewrite;
use scan::{ScanItem, ScanResult, SegmentScanner, SyncEvidence};
use std::{
    collections::VecDeque,
    sync::{Arc, atomic::AtomicU64},
};

/// Smaller segments would hold only headers; larger ones would overflow the offsets in batch headers.
const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = 1 << 10..=1 << 30;

/// Recovers the directory and prepares it for writing.
pub(super) fn open(
    fs: Box<dyn FileSystem>,
    options: JournalOptions,
    cipher: Option<Arc<Cipher>>,
) -> Result<Writer, StorageError> {
    let directory = fs.path(".");
    let directory = directory.trim_end_matches("/.").to_owned();
    if !SEGMENT_BYTES.contains(&options.segment_bytes) || !options.segment_bytes.is_multiple_of(512) {
        let why = format!("segment_bytes {} is not a multiple of 512 in {SEGMENT_BYTES:?}", options.segment_bytes);
        return Err(StorageError::Io { operation: "open", path: directory, why });
    }
    let is_encrypted = cipher.is_some();
    let mut recovery = Recovery::read(&*fs, &options)?;
    recovery.check_encryption(is_encrypted)?;
    let found = recovery.find_end()?;
    let LogEnd { replay, last, number_max } = found;
    let tail = recovery.drop_beyond(last)?;
    let number = BatchNumber(number_max.max(options.resume_above).0 + 1);
    let rewrite = Rewrite { fs: &*fs, options: &options, number, is_encrypted };
    let Recovery { mut segments, mut spares, mut last_epoch, .. } = recovery;
    let before = segments.pop_if(|_| tail.is_some());
    let (active, replay) = rewrite.run(before.as_ref(), tail, replay, &mut spares, &mut last_epoch)?;
    if let Some(spare) = before.map(|old| Spare::retire(old, Role::Segment, &*fs, &options)).transpose()? {
        spares.extend(spare);
    }
    let index = replay.finish(options.cache_bytes_max, &directory)?;
    let mut state = State::new(&options, index, number, is_encrypted);
    state.segments.extend(segments.into_iter().chain([active.segment.clone()]).map(|segment| (segment.epoch, segment)));
    state.space.active_free = active.free();
    let shared = Arc::new(Shared {
        last_synced: AtomicU64::new(state.last_synced.0),
        state: Mutex::new(state),
        directory,
        cipher,
    });
    let mut writer = Writer {
        shared,
        fs,
        options,
        active,
        spares: SegmentPool::default(),
        last_epoch,
        last_batch: number,
        last_synced: number,
        backlog: VecDeque::new(),
        unsynced: None,
        needs_sync_marker: false,
        buffer: BatchBuffer::default(),
        is_copying_blocked: false,
    };
    spares.into_iter().for_each(|spare| writer.spares.add(spare));
    writer.prepare(true);
    writer.recycle()?;
    Ok(writer)
}

/// The files found in the directory.
struct Recovery<'a> {
    fs: &'a dyn FileSystem,
    options: &'a JournalOptions,
    /// Oldest first.
    segments: Vec<Segment>,
    spares: Vec<Spare>,
    last_epoch: Epoch,
}

/// Where the log ends.
struct LogEnd {
    /// Everything in the segments before the last one.
    replay: Replay,
    /// The last segment with anything in it, and what came before it.
    last: Option<(usize, Tail)>,
    number_max: BatchNumber,
}

/// What the rewrite needs to know about the last segment.
#[derive(Clone, Copy)]
pub(super) struct Tail {
    /// The last batch of the previous segment; `None` if there is no previous one.
    pub(super) before: Option<BatchNumber>,
}

impl<'a> Recovery<'a> {
    fn read(fs: &'a dyn FileSystem, options: &'a JournalOptions) -> Result<Self, StorageError> {
        let mut recovery = Recovery { fs, options, segments: Vec::new(), spares: Vec::new(), last_epoch: Epoch(0) };
        let mut names = fs.names().map_err(|why| StorageError::io("list", fs.path("."), &why))?;
        names.sort();
        for name in names {
            let Some((role, epoch)) = Role::parse(&name) else { continue };
            recovery.last_epoch = recovery.last_epoch.max(epoch);
            if role == Role::Preparing {
                remove(fs, &name)?;
                continue;
            }
            let opened = fs.open(&name).and_then(|file| Ok((file.length()?, file)));
            let (length, file) = opened.map_err(|why| StorageError::io("open", fs.path(&name), &why))?;
            if role == Role::Segment {
                recovery.segments.push(Segment { epoch, length, file });
            } else if length == options.segment_bytes {
                recovery.spares.push(Spare { epoch, role, length, file });
            } else {
                remove(fs, &name)?;
            }
        }
        recovery.drop_replaced()?;
        Ok(recovery)
    }

    fn path(&self, segment: &Segment) -> String {
        self.fs.path(&Role::Segment.name(segment.epoch))
    }

    /// Retires segments that a rewrite replaced. A crash between its two renames leaves both files.
    fn drop_replaced(&mut self) -> Result<(), StorageError> {
        let mut replaced = Vec::new();
        for segment in &self.segments {
            replaced.extend(self.header(segment)?.and_then(|header| header.replaces));
        }
        while let Some(position) = self.segments.iter().position(|segment| replaced.contains(&segment.epoch)) {
            self.retire(position)?;
        }
        Ok(())
    }

    /// Fails unless all segments are as the caller expects, so that ciphertext is never taken for an entry.
    fn check_encryption(&self, is_encrypted: bool) -> Result<(), StorageError> {
        for segment in &self.segments {
            if self.header(segment)?.is_some_and(|header| header.is_encrypted != is_encrypted) {
                let path = self.path(segment);
                let found = if is_encrypted { "not encrypted" } else { "encrypted" };
                return Err(StorageError::Encryption(format!(
                    "{path} is {found}, unlike its data directory: restore all files of the directory together"
                )));
            }
        }
        Ok(())
    }

    fn header(&self, segment: &Segment) -> Result<Option<SegmentHeader>, StorageError> {
        let path = self.path(segment);
        let mut bytes = [0; SEGMENT_HEADER_BYTES];
        let read = segment.file.read_at(0, &mut bytes).map_err(|why| StorageError::io("read", &path, &why))?;
        SegmentHeader::decode(&bytes[..read], segment.epoch, &path)
    }

    fn retire(&mut self, position: usize) -> Result<(), StorageError> {
        let segment = self.segments.remove(position);
        let spare = Spare::retire(segment, Role::Segment, self.fs, self.options)?;
        self.spares.extend(spare);
        Ok(())
    }

    /// Scans all segments and finds the end of the log. Fails on corruption.
    fn find_end(&self) -> Result<LogEnd, StorageError> {
        let mut number_max = BatchNumber(0);
        let mut last = self.last_with_content()?;
        'again: loop {
            let mut replay = Replay::default();
            let Some(end) = last else { return Ok(LogEnd { replay, last: None, number_max }) };
            let mut before = None;
            for position in 0..=end {
                let is_last = position == end;
                let mut visit = |visit| {
                    if let (ScanItem::Record { record, location }, false) = (visit, is_last) {
                        replay.apply(record.group, &record.content, location);
                    }
                    Ok(())
                };
                let segment = &self.segments[position];
                let scanned = SegmentScanner::new(segment, &self.path(segment)).run(before, &mut visit)?;
                number_max = number_max.max(scanned.number_max).max(scanned.complete);
                if is_last || self.continues(position, &scanned)? {
                    if is_last {
                        number_max = number_max.max(self.check_torn_tail(position, &scanned)?.number_max);
                        break;
                    }
                    before = Some(scanned.complete);
                    continue;
                }
                number_max = number_max.max(self.check_torn_tail(position, &scanned)?.number_max);
                last = Some(position);
                continue 'again;
            }
            return Ok(LogEnd { replay, last: Some((end, Tail { before })), number_max });
        }
    }

    fn last_with_content(&self) -> Result<Option<usize>, StorageError> {
        for (position, segment) in self.segments.iter().enumerate().rev() {
            let has_header = self.header(segment)?.is_some();
            if has_header || SyncEvidence::search(segment, &self.path(segment), 0)?.is_found {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }

    /// Whether the next segment begins where this one ended.
    fn continues(&self, position: usize, scanned: &ScanResult) -> Result<bool, StorageError> {
        let Some(next) = self.segments.get(position + 1) else { return Ok(false) };
        Ok(self.header(next)?.is_some_and(|header| header.previous == scanned.complete))
    }

    /// Distinguishes a torn tail from corruption by checking every header after the first bad byte.
    fn check_torn_tail(&self, position: usize, scanned: &ScanResult) -> Result<SyncEvidence, StorageError> {
        let segment = &self.segments[position];
        let here = SyncEvidence::search(segment, &self.path(segment), scanned.end)?;
        let mut found = here;
        for later in &self.segments[position + 1..] {
            found = found.merge(SyncEvidence::search(later, &self.path(later), 0)?);
        }
        if found.synced < scanned.expected || planted!("corruption-truncated") {
            return Ok(found);
        }
        let next = self.segments.get(position + 1);
        let (corrupt, offset, why) = match next {
            // This segment ended cleanly, so the corruption is in the next one's header.
            Some(next) if here.synced < scanned.expected && self.header(next)?.is_none() => {
                (next, 0, "the segment header is damaged")
            }
            _ => (segment, scanned.end, scanned.why),
        };
        let expected = scanned.expected.0;
        let synced = found.synced.0;
        let why = format!("{why} in batch {expected}, and batch {synced} is known to be synced; {CORRUPTION_ADVICE}");
        Err(StorageError::Corrupt { file: self.path(corrupt), offset, why })
    }

    /// Retires the segments after the end of the log. They hold nothing that was ever synced.
    fn drop_beyond(&mut self, last: Option<(usize, Tail)>) -> Result<Option<Tail>, StorageError> {
        let kept = last.map_or(0, |(position, _)| position + 1);
        while self.segments.len() > kept {
            self.retire(self.segments.len() - 1)?;
        }
        Ok(last.map(|(_, tail)| tail))
    }
}
