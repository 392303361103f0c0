//! Scans a segment up to its first invalid byte.
//!
//! ```text
//!   header ✓ │ batch n ✓ │ batch n+1 ✓ … ✗      the scan ends here
//!                                        └──────▶ evidence: does any valid header after it show that this was synced?
//! ```
//!
//! **Invariant.** A scan visits only what was written under this epoch, in order. It never panics on any input.

use crate::{
    error::StorageError,
    journal::{
        BatchNumber,
        format::{
            record::{self, BadRecord, DecodedRecord, HEADER_BYTES},
            segment::{BATCH_HEADER_BYTES, BatchHeader, SEGMENT_HEADER_BYTES, Segment, SegmentHeader, Window},
        },
        group_log::RecordLocation,
    },
};

/// An item that a scan visits.
pub(crate) enum ScanItem {
    Batch(BatchHeader),
    Record { record: DecodedRecord, location: RecordLocation },
}

/// Where and why a scan ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ScanResult {
    /// The last complete batch, or the one before the segment.
    pub(crate) complete: BatchNumber,
    /// Offset of the first invalid byte.
    pub(crate) end: u64,
    /// The batch to which the bytes at `end` must belong, if they belong to any.
    pub(crate) expected: BatchNumber,
    pub(crate) why: &'static str,
    /// The highest number in any valid header.
    pub(crate) number_max: BatchNumber,
}

/// Reads a segment's batches and records in order.
pub(crate) struct SegmentScanner<'a> {
    segment: &'a Segment,
    path: &'a str,
    window: Window<'a>,
    result: ScanResult,
}

/// The offset and reason at which a batch is incomplete.
type Torn = (u64, &'static str);

impl<'a> SegmentScanner<'a> {
    pub(crate) fn new(segment: &'a Segment, path: &'a str) -> Self {
        let nothing = BatchNumber(0);
        let result = ScanResult { complete: nothing, end: 0, expected: nothing, why: "", number_max: nothing };
        SegmentScanner { segment, path, window: Window::new(segment), result }
    }

    /// The batch before this segment, according to its header.
    pub(crate) fn previous(mut self) -> Result<Option<BatchNumber>, StorageError> {
        let bytes = self.read(0, SEGMENT_HEADER_BYTES)?;
        Ok(SegmentHeader::decode(&bytes, self.segment.epoch, self.path)?.map(|header| header.previous))
    }

    /// Visits all valid batches and records. `before` is the previous segment's last batch; `None` for the oldest
    /// segment.
    pub(crate) fn run(
        mut self,
        before: Option<BatchNumber>,
        visit: &mut dyn FnMut(ScanItem) -> Result<(), StorageError>,
    ) -> Result<ScanResult, StorageError> {
        let bytes = self.read(0, SEGMENT_HEADER_BYTES)?;
        let header = SegmentHeader::decode(&bytes, self.segment.epoch, self.path)?;
        let Some(header) = header else {
            return Ok(self.ended(0, before.unwrap_or_default(), "the segment header is damaged"));
        };
        if before.is_some_and(|before| before != header.previous) {
            return Ok(self.ended(0, before.unwrap_or_default(), "batches are missing before this segment"));
        }
        let mut offset = SEGMENT_HEADER_BYTES as u64;
        let mut previous = header.previous;
        loop {
            let bytes = self.read(offset, BATCH_HEADER_BYTES)?;
            let batch = BatchHeader::decode(&bytes, self.segment.epoch, offset);
            let Some(batch) = batch.filter(|b| b.previous == previous && b.number > previous) else {
                return Ok(self.ended(offset, previous, "there is no batch header"));
            };
            self.result.number_max = batch.number;
            visit(ScanItem::Batch(batch))?;
            if let Some((at, why)) = self.records(&batch, visit)? {
                self.result.expected = batch.number;
                return Ok(ScanResult { complete: previous, end: at, why, ..self.result });
            }
            previous = batch.number;
            offset += BATCH_HEADER_BYTES as u64 + u64::from(batch.bytes);
        }
    }

    fn ended(&self, end: u64, complete: BatchNumber, why: &'static str) -> ScanResult {
        ScanResult { complete, end, expected: BatchNumber(complete.0 + 1), why, ..self.result }
    }

    fn records(
        &mut self,
        batch: &BatchHeader,
        visit: &mut dyn FnMut(ScanItem) -> Result<(), StorageError>,
    ) -> Result<Option<Torn>, StorageError> {
        let mut at = batch.offset + BATCH_HEADER_BYTES as u64;
        let end = at + u64::from(batch.bytes);
        for _ in 0..batch.records {
            let head = self.read(at, HEADER_BYTES)?;
            let total = record::peek_total(&head).unwrap_or(usize::MAX);
            if total as u64 > end - at {
                return Ok(Some((at, BadRecord::Short.reason())));
            }
            match record::decode(&self.read(at, total)?, self.segment.epoch.seed()) {
                Ok(record) => {
                    let Segment { epoch, .. } = self.segment;
                    let location =
                        RecordLocation { epoch: *epoch, offset: at as u32, bytes: total as u32, batch: batch.number };
                    visit(ScanItem::Record { record, location })?;
                }
                Err(BadRecord::Kind(kind)) => {
                    let found = format!("kind {kind} at byte {at} of {}", self.path);
                    return Err(StorageError::UnknownFormat { what: "journal record", found });
                }
                Err(bad) => return Ok(Some((at, bad.reason()))),
            }
            at += total as u64;
        }
        Ok((at != end).then_some((at, "a batch is longer than its records")))
    }

    fn read(&mut self, offset: u64, length: usize) -> Result<bytes::Bytes, StorageError> {
        self.window.get(offset, length).map_err(|why| StorageError::io("read", self.path, &why))
    }
}

/// What the valid headers anywhere in a segment prove about synced batches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SyncEvidence {
    /// Some header was valid.
    pub(crate) is_found: bool,
    /// The highest batch shown to be synced.
    pub(crate) synced: BatchNumber,
    /// The highest number of a batch.
    pub(crate) number_max: BatchNumber,
}

impl SyncEvidence {
    pub(crate) fn merge(self, other: SyncEvidence) -> SyncEvidence {
        SyncEvidence {
            is_found: self.is_found || other.is_found,
            synced: self.synced.max(other.synced),
            number_max: self.number_max.max(other.number_max),
        }
    }

    /// Searches `segment` for headers at every 8-byte boundary from `from` on.
    pub(crate) fn search(segment: &Segment, path: &str, from: u64) -> Result<SyncEvidence, StorageError> {
        let mut found = SyncEvidence::default();
        let mut window = Window::new(segment);
        let mut read = |offset, length| window.get(offset, length).map_err(|why| StorageError::io("read", path, &why));
        if from == 0 {
            let bytes = read(0, SEGMENT_HEADER_BYTES)?;
            if let Some(header) = SegmentHeader::decode(&bytes, segment.epoch, path)? {
                // A segment begins only when everything before it is synced.
                found = SyncEvidence { is_found: true, synced: header.previous, number_max: header.previous };
            }
        }
        let mut start = from.next_multiple_of(8);
        while start + BATCH_HEADER_BYTES as u64 <= segment.length {
            let chunk = read(start, SEARCH_BYTES)?;
            for (position, at) in (0..chunk.len()).step_by(8).zip((start..).step_by(8)) {
                if !BatchHeader::may_begin(&chunk[position..]) {
                    continue;
                }
                if let Some(header) = BatchHeader::decode(&read(at, BATCH_HEADER_BYTES)?, segment.epoch, at) {
                    let SyncEvidence { synced, number_max, .. } = found;
                    let synced = synced.max(header.synced);
                    let number_max = number_max.max(header.number);
                    found = SyncEvidence { is_found: true, synced, number_max };
                }
            }
            if chunk.len() < SEARCH_BYTES {
                break;
            }
            start += SEARCH_BYTES as u64;
        }
        Ok(found)
    }
}

/// The chunk size of the search; a multiple of eight.
const SEARCH_BYTES: usize = 1 << 20;
