//! Residency: which columns stay in device memory between scans. Bookkeeping only; the engine moves the bytes.
//!
//! A column is admitted when there is free room. It may evict, least recently used first, only columns that have been
//! idle since its own previous use. So a chunk seen for the first time evicts nothing, and a cycle of scans that
//! exceeds the budget keeps a stable part resident, where plain LRU would miss every time.
//!
//! A delete bitmap is treated as one more column.
//!
//! **Invariant.** Resident bytes never exceed the limit. An entry is identified by an allocation that all clones of its
//! column share, in whichever chunk they are. The entry's weak reference lets the column be dropped and keeps the
//! address from being reused. It also makes `Arc::make_mut` move a bitmap, so a changed bitmap is a new entry.

use super::image::{Image, Offsets};
use crate::chunk::{Chunk, Column, Selection};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
};

/// The address of the allocation that identifies an [`Input`].
pub type ColumnId = usize;

pub fn column_id(chunk: &Chunk, index: usize) -> ColumnId {
    Input::Column(&chunk.columns()[index]).id()
}

/// A part of a chunk that can be resident.
#[derive(Clone, Copy)]
pub enum Input<'a> {
    Column(&'a Column),
    Deleted(&'a Arc<Selection>),
}

impl Input<'_> {
    pub fn id(self) -> ColumnId {
        match self {
            Input::Column(column) => Arc::as_ptr(column.identity()).addr(),
            Input::Deleted(bitmap) => Arc::as_ptr(bitmap).addr(),
        }
    }

    fn owner(self) -> Weak<dyn Send + Sync> {
        match self {
            Input::Column(column) => Arc::<()>::downgrade(column.identity()),
            Input::Deleted(bitmap) => Arc::<Selection>::downgrade(bitmap),
        }
    }
}

/// What a scan of these columns reads.
fn inputs<'a>(chunks: &[&'a Arc<Chunk>], columns: &[usize]) -> Vec<Input<'a>> {
    let mut inputs = Vec::new();
    for &chunk in chunks {
        inputs.extend(columns.iter().map(|index| Input::Column(&chunk.columns()[*index])));
        inputs.extend(chunk.shared_deleted().map(Input::Deleted));
    }
    inputs
}

/// A column in device memory.
#[derive(Clone, Copy, Debug)]
pub struct Buffer {
    pub address: u64,
    pub bytes: u64,
    pub offsets: Offsets,
}

/// The resident inputs of one chunk. An input without a buffer is uploaded with its batch.
pub struct ChunkBuffers {
    pub deleted: Option<Buffer>,
    pub columns: Vec<Option<Buffer>>,
}

struct Entry {
    owner: Weak<dyn Send + Sync>,
    /// The scan that last read the column.
    last_use: u64,
    /// Scans that read it since it was first seen or evicted.
    uses: u64,
    buffer: Option<Buffer>,
}

/// What a scan does with the columns that are not resident.
#[derive(Debug, Default)]
pub struct Admission {
    /// Columns that stay after the scan. The others pass through scratch space.
    pub admitted: BTreeSet<ColumnId>,
    pub admitted_bytes: u64,
    pub victims: Vec<ColumnId>,
    pub upload_bytes: u64,
    pub upload_bytes_amortized: u64,
}

/// The columns that scans have read, and where the resident ones are.
#[derive(Default)]
pub struct Residency {
    entries: BTreeMap<ColumnId, Entry>,
    bytes: u64,
    bytes_max: u64,
    /// Number of the latest scan, from 1.
    scans: u64,
}

impl Residency {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn get(&self, id: ColumnId) -> Option<Buffer> {
        self.entries.get(&id)?.buffer
    }

    /// Decides what a scan would admit and evict. Changes nothing.
    pub fn admission(&self, chunks: &[&Arc<Chunk>], columns: &[usize]) -> Admission {
        let mut needed = BTreeSet::new();
        let mut missing = Vec::new();
        for input in inputs(chunks, columns) {
            let id = input.id();
            if needed.insert(id) && self.get(id).is_none() {
                let (last_use, uses) = self.entries.get(&id).map_or((0, 0), |entry| (entry.last_use, entry.uses));
                missing.push((id, Image::bytes(input), last_use, uses));
            }
        }
        missing.sort_by_key(|(_, _, last_use, _)| Reverse(*last_use));
        let upload_bytes = missing.iter().map(|(_, bytes, ..)| bytes).sum();
        let mut free = self.bytes_max - self.bytes;
        let mut idle = match missing.first() {
            Some((_, _, last_use, _)) if upload_bytes > free => self.idle_before(*last_use),
            _ => Vec::new(),
        };
        idle.retain(|(_, id, _)| !needed.contains(id));
        let mut idle = &idle[..];
        let mut admission = Admission { upload_bytes, ..Admission::default() };
        for (id, bytes, last_use, uses) in missing {
            let mut room = free;
            let mut victims = 0;
            while room < bytes && idle.get(victims).is_some_and(|(idle_since, ..)| *idle_since < last_use) {
                room += idle[victims].2;
                victims += 1;
            }
            if room < bytes {
                admission.upload_bytes_amortized += bytes;
                continue;
            }
            admission.victims.extend(idle[..victims].iter().map(|(_, id, _)| id));
            free = room - bytes;
            idle = &idle[victims..];
            admission.admitted.insert(id);
            admission.admitted_bytes += bytes;
            admission.upload_bytes_amortized += bytes / (uses + 1);
        }
        admission
    }

    /// Last use, id and bytes of the resident columns last used before `scan`, oldest first.
    fn idle_before(&self, scan: u64) -> Vec<(u64, ColumnId, u64)> {
        let idle = self.entries.iter().filter(|(_, entry)| entry.last_use < scan);
        let mut idle: Vec<_> =
            idle.filter_map(|(id, entry)| Some((entry.last_use, *id, entry.buffer?.bytes))).collect();
        idle.sort_unstable();
        idle
    }

    /// Records a scan of these columns, on the device or on the CPU.
    pub fn record_use(&mut self, chunks: &[&Arc<Chunk>], columns: &[usize]) {
        self.scans += 1;
        for input in inputs(chunks, columns) {
            let unseen = || Entry { owner: input.owner(), last_use: 0, uses: 0, buffer: None };
            let entry = self.entries.entry(input.id()).or_insert_with(unseen);
            entry.last_use = self.scans;
            entry.uses += 1;
        }
    }

    /// Makes an admitted column resident.
    pub fn insert(&mut self, id: ColumnId, buffer: Buffer) {
        self.entries.get_mut(&id).expect("the scan recorded its columns and holds them").buffer = Some(buffer);
        self.bytes += buffer.bytes;
    }

    /// Evicts a resident column and returns the address to free.
    pub fn evict(&mut self, id: ColumnId) -> u64 {
        let entry = self.entries.get_mut(&id).expect("victims have an entry");
        let buffer = entry.buffer.take().expect("victims are resident");
        entry.uses = 0;
        self.bytes -= buffer.bytes;
        buffer.address
    }

    /// Sets the limit, evicts what exceeds it, and returns the addresses to free.
    pub fn set_limit(&mut self, bytes_max: u64) -> Vec<u64> {
        self.bytes_max = bytes_max;
        let idle = if self.bytes > bytes_max { self.idle_before(u64::MAX) } else { Vec::new() };
        idle.into_iter().map_while(|(_, id, _)| (self.bytes > bytes_max).then(|| self.evict(id))).collect()
    }

    /// Forgets the dropped columns and returns the addresses to free.
    pub fn remove_dropped(&mut self) -> Vec<u64> {
        let dropped = self.entries.extract_if(.., |_, entry| entry.owner.strong_count() == 0);
        let buffers: Vec<Buffer> = dropped.filter_map(|(_, entry)| entry.buffer).collect();
        self.bytes -= buffers.iter().map(|buffer| buffer.bytes).sum::<u64>();
        buffers.iter().map(|buffer| buffer.address).collect()
    }
}
