//! Row selection on the GPU: a filter writes a bitmap for each chunk, which a top-N then narrows in place.
//!
//! ```text
//!   output  │ error │ 0 │ bitmap of the first chunk │ of the second │ …
//! ```
//!
//! **Invariant.** The output is read once, and only its header is uploaded. Kernels write the 32-bit words of a bitmap
//! that have rows; the others hold anything.

use super::{
    Call, Code, DeviceError,
    engine::Engine,
    group_table::NO_ERROR,
    plan::{Plan, Target},
    rank::{RANK, Ranking},
};
use crate::{
    chunk::{Chunk, Selection},
    expr::QueryError,
    kernel::{RowScan, offload::Unsupported},
};
use std::{collections::BTreeMap, sync::Arc};

/// The error word, and the word with which a ranking clears its counts.
const HEADER: [u64; 2] = [NO_ERROR, 0];

/// One row scan, ready for the device.
pub struct SelectPlan {
    pub filter: Plan,
    ranking: Option<Ranking>,
    /// The distance between two bitmaps, which fits the longest chunk.
    bitmap_words: usize,
}

impl SelectPlan {
    /// Plans a scan, or reports what the device has no kernel for.
    pub fn new(scan: &RowScan, chunks: &[&Arc<Chunk>], target: Target) -> Result<SelectPlan, Unsupported> {
        let filter = Plan::of_filter(scan, chunks, target)?;
        let ranking = scan.top.as_ref().and_then(|top| Ranking::new(top, &filter));
        let bitmap_words = chunks.iter().map(|chunk| chunk.rows().div_ceil(64)).max().unwrap_or(0);
        Ok(SelectPlan { filter, ranking, bitmap_words })
    }

    /// The kernel that it needs beside that of the filter.
    pub fn ranking_kernel(&self) -> Option<&'static Code> {
        self.ranking.is_some().then_some(&RANK)
    }

    pub fn ranking_launches(&self) -> usize {
        self.ranking.as_ref().map_or(0, Ranking::launches)
    }

    pub fn output_words(&self) -> usize {
        HEADER.len() + self.filter.chunks.len() * self.bitmap_words
    }

    /// Filters and ranks each batch while its columns are on the device, and returns the output.
    pub fn run(&self, engine: &mut Engine) -> Result<Vec<u64>, DeviceError> {
        let admitted = engine.admit(&self.filter);
        let output = engine.allocate_scratch(self.output_words())?;
        engine.write(output, &HEADER)?;
        let mut call = Call::new([0, 0, 0, output], &[]);
        call.slots = self.bitmap_words as u64;
        let mut bitmaps = output + HEADER.len() as u64 * 8;
        let scratch = match &self.ranking {
            Some(ranking) => engine.allocate_scratch(ranking.scratch_words(self.filter.chunks.len()))?,
            None => 0,
        };
        engine.run_batches(&self.filter, &admitted, call, |engine, mut batch| {
            batch.out = bitmaps;
            bitmaps += batch.chunks * batch.slots * 8;
            engine.launch(&self.filter.code, &batch)?;
            match &self.ranking {
                Some(ranking) => ranking.launch(engine, &batch, scratch, output + 8),
                None => Ok(()),
            }
        })?;
        engine.read(output, self.output_words())
    }

    /// The selection of each of `chunks`; an empty one for those that the plan does not read.
    pub fn finish(&self, output: &[u64], chunks: &[Arc<Chunk>]) -> Result<Vec<Selection>, QueryError> {
        if let Some(place) = self.filter.overflow_location(output[0]) {
            return Err(QueryError::Overflow { place: place.clone() });
        }
        let read = self.filter.chunks.iter().map(Arc::as_ptr);
        let bitmaps: BTreeMap<_, _> = read.zip(output[HEADER.len()..].chunks_exact(self.bitmap_words)).collect();
        let selection = |chunk: &Arc<Chunk>| {
            let Some(bitmap) = bitmaps.get(&Arc::as_ptr(chunk)) else { return Selection::none(chunk.rows()) };
            let mut selection = Selection::all(chunk.rows());
            for (word, bits) in selection.words_mut().iter_mut().zip(*bitmap) {
                *word &= bits;
            }
            selection
        };
        Ok(chunks.iter().map(selection).collect())
    }
}
