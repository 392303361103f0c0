//! Kernel cache: which kernels are loaded on the device, with LRU eviction. Bookkeeping only.
//!
//! Failed compilations are cached too, so that a query shape the compiler rejects is compiled once.

use super::Code;
use crate::intern::text_hash;
use std::collections::BTreeMap;

/// Kernels that were requested but not compiled, whose requests are counted.
const REQUESTED_MAX: usize = 4_096;

pub struct KernelCache {
    /// The outcome of each compilation, and its last use.
    entries: BTreeMap<Code, (Result<(), String>, u64)>,
    entries_max: usize,
    uses: u64,
    /// Requests for kernels that are not cached, by hash.
    requested: BTreeMap<u64, u32>,
}

fn hash(code: &Code) -> u64 {
    match code {
        Code::Generated(source) => text_hash(source),
        Code::Embedded(name) => text_hash(name),
    }
}

impl KernelCache {
    pub fn new(entries_max: usize) -> KernelCache {
        KernelCache { entries: BTreeMap::new(), entries_max, uses: 0, requested: BTreeMap::new() }
    }

    pub fn loaded(&self) -> u64 {
        self.entries.values().filter(|(outcome, _)| outcome.is_ok()).count() as u64
    }

    /// How compiling `code` went, if it is cached. Counts as a use.
    pub fn get(&mut self, code: &Code) -> Option<Result<(), String>> {
        let (outcome, last_use) = self.entries.get_mut(code)?;
        self.uses += 1;
        *last_use = self.uses;
        Some(outcome.clone())
    }

    /// Counts a request for a kernel that is not cached, and returns how many there have been.
    pub fn request(&mut self, code: &Code) -> u32 {
        if self.requested.len() >= REQUESTED_MAX {
            self.requested.clear();
        }
        let requests = self.requested.entry(hash(code)).or_default();
        *requests = requests.saturating_add(1);
        *requests
    }

    /// Caches an outcome and returns the kernel to unload for it, if any.
    pub fn insert(&mut self, code: &Code, outcome: Result<(), String>) -> Option<Code> {
        self.requested.remove(&hash(code));
        self.uses += 1;
        self.entries.insert(code.clone(), (outcome, self.uses));
        if self.entries.len() <= self.entries_max {
            return None;
        }
        let (oldest, _) = self.entries.iter().min_by_key(|(_, (_, last_use))| *last_use)?;
        let (oldest, (outcome, _)) = self.entries.remove_entry(&oldest.clone())?;
        outcome.is_ok().then_some(oldest)
    }
}
