//! Backoff for scans whose sums or groups were beyond the device, so that `auto` does not run each of them twice.

use super::residency::column_id;
use crate::{chunk::Chunk, expr::Query, intern::text_hash};
use std::{collections::BTreeMap, sync::Arc};

/// Scans that go straight to the CPU before the device is tried again, because the rows may have changed.
pub const SKIPS: u32 = 1_000;

const ENTRIES_MAX: usize = 4_096;

#[derive(Default)]
pub struct Backoff {
    skips_left: BTreeMap<u64, u32>,
}

impl Backoff {
    pub fn start(&mut self, query: &Query, chunks: &[Arc<Chunk>]) {
        if self.skips_left.len() >= ENTRIES_MAX {
            self.skips_left.clear();
        }
        self.skips_left.insert(key(query, chunks), SKIPS);
    }

    /// Whether to leave this scan to the CPU, which uses up one skip.
    pub fn skip(&mut self, query: &Query, chunks: &[Arc<Chunk>]) -> bool {
        match self.skips_left.get_mut(&key(query, chunks)) {
            None | Some(0) => false,
            Some(left) => {
                *left -= 1;
                true
            }
        }
    }
}

/// The first chunk identifies a growing table. The filter is left out, because a time range differs in every query.
fn key(query: &Query, chunks: &[Arc<Chunk>]) -> u64 {
    let table = chunks.first().filter(|chunk| !chunk.columns().is_empty()).map(|chunk| column_id(chunk, 0));
    text_hash(&format!("{table:?} {:?} {:?}", query.groups, query.aggregates))
}
