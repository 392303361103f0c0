//! The pages of one column chunk, within a memory budget that all columns share.
//!
//! **Invariant.** A page is charged by the size in its header, before it is read or decompressed.

use super::{damaged, levels::varint};
use bytes::Bytes;
use parquet::{
    errors::{ParquetError, Result},
    file::reader::{ChunkReader, Length},
};
use std::{
    fs::File,
    io::{BufRead as _, BufReader},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// Pages of the usual size are not charged, or a file with hundreds of columns would be refused.
pub const USUAL_PAGE_BYTES_MAX: u64 = 2 << 20;

/// The compression ratio up to which a page is of the usual size. It keeps their sum proportional to the file.
const USUAL_RATIO_MAX: u64 = 16;

/// In the compact encoding of a page's header, the tag of an `i32` that is the next field.
const NEXT_I32: u8 = 0x15;

/// The type of a dictionary page.
const DICTIONARY: u64 = 2;

pub struct PageBudget {
    bytes_max: u64,
    bytes: AtomicU64,
}

impl PageBudget {
    pub fn new(bytes_max: u64) -> PageBudget {
        PageBudget { bytes_max, bytes: AtomicU64::new(0) }
    }

    pub fn release(&self, bytes: u64) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Fails if `bytes` more would exceed the budget.
    pub fn charge(&self, bytes: u64) -> Result<()> {
        let needed = self.bytes.load(Ordering::Relaxed) + bytes;
        if needed <= self.bytes_max {
            self.bytes.store(needed, Ordering::Relaxed);
            return Ok(());
        }
        Err(ParquetError::General(format!(
            "its pages need {needed} bytes of memory, and the limit is {}: raise --page-memory-max",
            self.bytes_max
        )))
    }
}

/// The file as the library's page reader sees it. That reader calls `get_read` once for the header of each page.
pub struct BudgetedFile {
    file: Arc<File>,
    budget: Arc<PageBudget>,
    /// The charge for the current data page. A dictionary stays charged.
    data_bytes: AtomicU64,
}

impl BudgetedFile {
    pub fn new(file: Arc<File>, budget: Arc<PageBudget>) -> BudgetedFile {
        BudgetedFile { file, budget, data_bytes: AtomicU64::new(0) }
    }
}

impl Length for BudgetedFile {
    fn len(&self) -> u64 {
        self.file.len()
    }
}

impl ChunkReader for BudgetedFile {
    type T = BufReader<File>;

    fn get_read(&self, start: u64) -> Result<BufReader<File>> {
        let mut reader = self.file.get_read(start)?;
        let header = first_fields(reader.fill_buf()?);
        let [kind, bytes, compressed_bytes] = header.ok_or_else(|| damaged("a page has no header"))?;
        let charge = bytes.saturating_sub(USUAL_PAGE_BYTES_MAX.min(USUAL_RATIO_MAX * compressed_bytes));
        let released = if kind == DICTIONARY { 0 } else { self.data_bytes.swap(charge, Ordering::Relaxed) };
        self.budget.release(released);
        self.budget.charge(charge)?;
        Ok(reader)
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        self.file.get_bytes(start, length)
    }
}

/// The type, size and compressed size with which a page's header begins. The library does not expose the sizes.
fn first_fields(header: &[u8]) -> Option<[u64; 3]> {
    let mut fields = [0; 3];
    let mut at = 0;
    for field in &mut fields {
        if header.get(at) != Some(&NEXT_I32) {
            return None;
        }
        at += 1;
        // The lowest bit is the sign, which the library checks.
        *field = u64::from(varint(header, &mut at)? >> 1);
    }
    Some(fields)
}
