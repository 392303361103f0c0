//! Rewrites the last segment into a new file at startup.
//!
//! The new file joins the log by a rename after its sync, and its header names the segment that it replaces. So after a
//! power loss at any point, recovery finds one of the two complete.
//!
//! It uses a spare segment if there is one and otherwise allocates. If the disk has no room for a full segment, a
//! shorter one is used, and the replaced segment becomes the missing spare. A node killed on a full disk can therefore
//! restart as long as the contents of its last segment fit.
//!
//! **Invariant.** Records, batch numbers and order are preserved, except that empty batches are dropped. One empty
//! batch at the end carries the number from which this boot continues.

use super::{
    Tail,
    replay::Replay,
    scan::{ScanItem, SegmentScanner},
};
use crate::{
    error::{StorageError, is_out_of_space},
    journal::{
        BatchNumber, JournalOptions,
        format::{
            record::BatchBuffer,
            segment::{BATCH_HEADER_BYTES, BatchHeader, Epoch, Role, SEGMENT_HEADER_BYTES, Segment, SegmentHeader},
        },
        fs::{FileSystem, SegmentFile},
        group_log::RecordLocation,
        state::RESERVE_BYTES,
        write::{
            ActiveSegment,
            prealloc::{SegmentPool, Spare, rename},
        },
    },
};
use std::{io::IoSlice, sync::Arc};

/// Bytes collected before they are written.
const WRITE_BYTES: usize = 1 << 20;

/// Lengths of files are multiples of this.
const BLOCK_BYTES: u64 = 512;

/// Room for meta records in a shortened segment, beyond the copied data.
const META_BYTES: u64 = 64 << 10;

/// Builds the first segment of this boot.
pub(crate) struct Rewrite<'a> {
    pub(crate) fs: &'a dyn FileSystem,
    pub(crate) options: &'a JournalOptions,
    /// The number of the final empty batch.
    pub(crate) number: BatchNumber,
    /// Entries are copied as they are stored, so this only goes into the header.
    pub(crate) is_encrypted: bool,
}

impl Rewrite<'_> {
    /// Copies `old` into a new segment and replays it. Without `old`, starts an empty log.
    pub(crate) fn run(
        &self,
        old: Option<&Segment>,
        tail: Option<Tail>,
        mut replay: Replay,
        spares: &mut Vec<Spare>,
        last_epoch: &mut Epoch,
    ) -> Result<(ActiveSegment, Replay), StorageError> {
        let full_bytes = old.map_or(0, |old| old.length).max(self.options.segment_bytes);
        let mut least = || self.min_bytes(old, tail);
        let FreshFile { file, epoch, length } = self.fresh_file(full_bytes, &mut least, spares, last_epoch)?;
        let name = Role::Rewrite.name(epoch);
        let io = |operation, why: std::io::Error| StorageError::io(operation, self.fs.path(&name), &why);
        let mut copier = SegmentCopier {
            out: Output { file: &*file, offset: 0, bytes: Vec::new() },
            epoch,
            previous: self.previous(old, tail)?,
            batch: None,
            buffer: BatchBuffer::default(),
            on_record: &mut |record, location| replay.apply(record.group, &record.content, location),
        };
        let replaces = old.map(|old| old.epoch);
        let previous = copier.previous;
        let header = SegmentHeader { epoch, replaces, length, previous, is_encrypted: self.is_encrypted };
        copier.out.put(&header.encode()).map_err(|why| io("write", why))?;
        if let Some(old) = old {
            let path = self.fs.path(&Role::Segment.name(old.epoch));
            let before = tail.and_then(|tail| tail.before);
            let mut visit = |visit| copier.visit(visit).map_err(|why| io("write", why));
            SegmentScanner::new(old, &path).run(before, &mut visit)?;
        }
        let offset = copier.finish(self.number).map_err(|why| io("write", why))?;
        file.sync().map_err(|why| io("sync", why))?;
        rename(self.fs, &name, &Role::Segment.name(epoch))?;
        Ok((ActiveSegment { segment: Segment { epoch, length, file }, offset }, replay))
    }

    /// The last batch before the old segment.
    fn previous(&self, old: Option<&Segment>, tail: Option<Tail>) -> Result<BatchNumber, StorageError> {
        let (Some(old), Some(tail)) = (old, tail) else { return Ok(BatchNumber(0)) };
        if let Some(before) = tail.before {
            return Ok(before);
        }
        // For the oldest segment, use its own header. If that is unreadable, the segment holds nothing.
        let path = self.fs.path(&Role::Segment.name(old.epoch));
        let previous = SegmentScanner::new(old, &path).previous()?;
        Ok(previous.unwrap_or_default())
    }

    /// The minimum size of the new segment: the contents of `old` plus room for some meta records.
    fn min_bytes(&self, old: Option<&Segment>, tail: Option<Tail>) -> Result<u64, StorageError> {
        let used = match old {
            Some(old) => {
                let path = self.fs.path(&Role::Segment.name(old.epoch));
                SegmentScanner::new(old, &path).run(tail.and_then(|tail| tail.before), &mut |_| Ok(()))?.end
            }
            None => 0,
        };
        let meta_bytes = META_BYTES.min(self.options.segment_bytes / 8);
        let bytes = used.max(SEGMENT_HEADER_BYTES as u64) + BATCH_HEADER_BYTES as u64 + RESERVE_BYTES + meta_bytes;
        Ok(bytes.next_multiple_of(BLOCK_BYTES))
    }

    /// A preallocated file, renamed to an epoch that was never used.
    fn fresh_file(
        &self,
        full_bytes: u64,
        least: &mut dyn FnMut() -> Result<u64, StorageError>,
        spares: &mut Vec<Spare>,
        last_epoch: &mut Epoch,
    ) -> Result<FreshFile, StorageError> {
        let spare = match spares.iter().position(|spare| spare.length == full_bytes) {
            Some(position) => spares.swap_remove(position),
            None => self.prepare(full_bytes, least, last_epoch)?,
        };
        *last_epoch = last_epoch.next();
        let epoch = *last_epoch;
        rename(self.fs, &spare.role.name(spare.epoch), &Role::Rewrite.name(epoch))?;
        Ok(FreshFile { file: spare.file, epoch, length: spare.length })
    }

    /// Allocates a full segment. On a full disk, halves the size down to the minimum.
    fn prepare(
        &self,
        full_bytes: u64,
        least: &mut dyn FnMut() -> Result<u64, StorageError>,
        last_epoch: &mut Epoch,
    ) -> Result<Spare, StorageError> {
        let mut length = full_bytes;
        loop {
            let mut fresh = SegmentPool::default();
            let failed = loop {
                match fresh.prepare_piece(self.fs, length, last_epoch) {
                    Ok(false) => {}
                    Ok(true) => return Ok(fresh.take().expect("it is ready")),
                    Err(why) => break why,
                }
            };
            fresh.abandon(self.fs);
            let directory = self.fs.path(".");
            let directory = directory.trim_end_matches("/.");
            if !is_out_of_space(&failed) {
                return Err(StorageError::io("prepare", directory, &failed));
            }
            let least = least()?;
            if length <= least {
                let why = format!("startup needs {least} free bytes for the journal in {directory}: {failed}");
                return Err(StorageError::DiskFull(why));
            }
            tracing::warn!(bytes = length, %failed, "no space for a journal segment; trying a shorter one");
            length = (length / 2).next_multiple_of(BLOCK_BYTES).min(length - BLOCK_BYTES).max(least);
        }
    }
}

/// A preallocated file that is about to become a segment.
struct FreshFile {
    file: Arc<dyn SegmentFile>,
    epoch: Epoch,
    length: u64,
}

/// Copies records from the old segment to the new one.
struct SegmentCopier<'a> {
    out: Output<'a>,
    epoch: Epoch,
    /// The last batch written.
    previous: BatchNumber,
    /// The batch being collected: its number and its count of records.
    batch: Option<(BatchNumber, u32)>,
    buffer: BatchBuffer,
    on_record: &'a mut dyn FnMut(crate::journal::format::record::DecodedRecord, RecordLocation),
}

impl SegmentCopier<'_> {
    fn visit(&mut self, visit: ScanItem) -> std::io::Result<()> {
        match visit {
            ScanItem::Batch(header) => {
                self.end_batch()?;
                self.batch = Some((header.number, 0));
                Ok(())
            }
            ScanItem::Record { record, location } => {
                let (_, records) = self.batch.as_mut().expect("a record belongs to a batch");
                *records += 1;
                let offset = self.out.offset + BATCH_HEADER_BYTES as u64 + self.buffer.len() as u64;
                self.buffer.put_record(record.group, &record.content, self.epoch.seed());
                (self.on_record)(record, RecordLocation { epoch: self.epoch, offset: offset as u32, ..location });
                Ok(())
            }
        }
    }

    fn end_batch(&mut self) -> std::io::Result<()> {
        let Some((number, records)) = self.batch.take().filter(|(_, records)| *records > 0) else { return Ok(()) };
        self.put_batch(number, records)
    }

    fn put_batch(&mut self, number: BatchNumber, records: u32) -> std::io::Result<()> {
        // This holds by the time anything reads it: the file joins the log only after its sync.
        let synced = self.previous;
        let offset = self.out.offset;
        let bytes = self.buffer.len() as u32;
        let header = BatchHeader { number, previous: self.previous, synced, offset, records, bytes };
        self.out.put(&header.encode(self.epoch))?;
        for slice in self.buffer.slices() {
            self.out.put(&slice)?;
        }
        self.buffer.clear();
        self.previous = number;
        Ok(())
    }

    /// Writes the final empty batch and returns the log's end offset.
    fn finish(mut self, number: BatchNumber) -> std::io::Result<u64> {
        self.end_batch()?;
        self.put_batch(number, 0)?;
        self.out.flush()?;
        Ok(self.out.offset)
    }
}

/// A buffered sequential file writer.
struct Output<'a> {
    file: &'a dyn SegmentFile,
    /// Where the next byte goes, those still in `bytes` included.
    offset: u64,
    bytes: Vec<u8>,
}

impl Output<'_> {
    fn put(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.bytes.extend_from_slice(bytes);
        self.offset += bytes.len() as u64;
        if self.bytes.len() >= WRITE_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        let start = self.offset - self.bytes.len() as u64;
        self.file.write_at(start, &mut [IoSlice::new(&self.bytes)])?;
        self.bytes.clear();
        Ok(())
    }
}
