//! Vectorized, multi-threaded CPU kernel: decodes, filters and aggregates in one pass.
//!
//! The chunks are split into spans. A span is processed in cache-sized batches of 2,048 rows: filter (`eval`), group
//! numbers (`groups`), then aggregation (`accumulate`), all built on `loops`. Spans are merged in order.
//!
//! **Invariant.** If an aggregate rounds, the thread count affects only when a span is computed, not its content or
//! merge order. So aggregates are bit-identical on any number of threads.

mod accumulate;
mod compensated;
mod decode;
pub mod dispatch;
mod eval;
mod fused;
mod groups;
mod hash_table;
pub mod loops;
mod select;

use super::{Cost, Kernel, RowScan, ScanError, pruned};
use crate::{
    aggregate::{Meter, Partial, State, group_bytes},
    chunk::{Chunk, Selection},
    expr::{Aggregate, Expr, Query, QueryError},
    limits::Limits,
};
use accumulate::GroupAccumulators;
use dispatch::Level;
use eval::{BATCH_ROWS, Batch};
use groups::{GroupKeys, GroupNumbering};
use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering},
};

/// The most spans per scan: enough for many cores, few enough to merge cheaply.
const SPANS_MAX: usize = 64;

/// The most spans per scan with many groups, since each span allocates a slot per group.
const SPANS_WIDE_MAX: usize = 4;

/// The number of dense groups from which `SPANS_WIDE_MAX` applies.
const GROUPS_WIDE: usize = 65_536;

/// Allocating this many group slots costs about as much as scanning one chunk. Spans are made long enough to amortize
/// that.
const GROUPS_PER_CHUNK: usize = 512;

/// With more possible groups than this for each row, hashing costs less than allocating a slot for each.
const DENSE_GROUPS_PER_ROW_MAX: usize = 2;

/// Chunks per span. Does not depend on the thread count.
fn span_chunks(chunks: usize, dense: Option<usize>) -> usize {
    let spans_max = if dense.is_none_or(|groups| groups >= GROUPS_WIDE) { SPANS_WIDE_MAX } else { SPANS_MAX };
    let worth_it = dense.map_or(1, |groups| groups / GROUPS_PER_CHUNK);
    chunks.div_ceil(spans_max).max(worth_it.min(chunks.div_ceil(SPANS_WIDE_MAX))).max(1)
}

fn depends_on_merge_order(aggregate: &Aggregate) -> bool {
    matches!(State::new(aggregate), State::Float(_) | State::Moments(_) | State::Correlation(_))
}

/// The vectorized CPU kernel.
#[derive(Clone, Copy, Debug)]
pub struct Cpu {
    threads: usize,
    level: Level,
}

impl Default for Cpu {
    fn default() -> Self {
        Cpu::new(std::thread::available_parallelism().map_or(1, usize::from))
    }
}

impl Cpu {
    /// Creates a kernel with `threads` threads and the best available instruction set.
    #[must_use]
    pub fn new(threads: usize) -> Cpu {
        Cpu { threads: threads.max(1), level: Level::detect() }
    }

    /// Overrides the instruction set.
    #[must_use]
    pub fn with_level(self, level: Level) -> Cpu {
        Cpu { level, ..self }
    }

    /// The number of threads.
    #[must_use]
    pub fn threads(&self) -> usize {
        self.threads
    }

    /// The rows of `chunk` that are not deleted and pass `filter`, ascending.
    ///
    /// # Errors
    /// An integer overflows.
    pub fn select(&self, filter: &Expr, chunk: &Chunk) -> Result<Vec<usize>, QueryError> {
        Ok(select::passing(self.level, Some(filter), chunk)?.iter().collect())
    }
}

/// A chunk to scan, and whether its zone maps show that every row passes the filter.
type ChunkToScan<'a> = (&'a Arc<Chunk>, bool);

impl Kernel for Cpu {
    fn name(&self) -> &'static str {
        "cpu"
    }

    fn select_rows(&self, scan: &RowScan, chunks: &[Arc<Chunk>]) -> Result<(Vec<Selection>, Cost), ScanError> {
        let spans: Vec<&[Arc<Chunk>]> = chunks.chunks(chunks.len().div_ceil(self.threads).max(1)).collect();
        let mut selections = Vec::new();
        let mut total = Cost::default();
        for part in self.on_threads(&spans, |span| select::span(self.level, scan, span)) {
            let (rows, cost) = part?;
            selections.extend(rows);
            total.include(cost);
        }
        Ok((selections, total))
    }

    fn scan(&self, query: &Query, chunks: &[Arc<Chunk>], limits: &Limits) -> Result<(Partial, Cost), ScanError> {
        self.scan_within(query, chunks, limits, usize::MAX)
    }

    fn scan_within(
        &self,
        query: &Query,
        chunks: &[Arc<Chunk>],
        limits: &Limits,
        bytes_max: usize,
    ) -> Result<(Partial, Cost), ScanError> {
        let (read, cost) = pruned(query, chunks);
        let chunks: Vec<&Arc<Chunk>> = read.iter().map(|(chunk, _)| *chunk).collect();
        let is_compensated: Vec<bool> =
            query.aggregates.iter().map(|aggregate| compensated::is_needed(aggregate, &chunks)).collect();
        let dense_max = GROUPS_WIDE.max(cost.rows as usize * DENSE_GROUPS_PER_ROW_MAX).min(limits.groups_max);
        let keys = GroupKeys::new(query, chunks.iter().copied()).dense_up_to(dense_max);
        let mut span = span_chunks(read.len(), keys.dense());
        if keys.dense().is_none() && !query.aggregates.iter().any(depends_on_merge_order) {
            // Each span sorts its groups, so more spans than threads only cost time.
            span = span.max(read.len().div_ceil(self.threads));
        }
        let spans: Vec<&[ChunkToScan<'_>]> = read.chunks(span).collect();
        let meter = Meter::new(limits, bytes_max);
        let group_bytes = group_bytes(query);
        let scan = Scan {
            query,
            limits,
            meter: &meter,
            group_bytes,
            keys: &keys,
            is_compensated: &is_compensated,
            level: self.level,
        };
        if let Some(groups) = keys.dense() {
            meter.check(groups * group_bytes)?;
            if self.threads == 1 {
                // Each span is merged before the next one takes memory.
                return Ok((scan.merge_dense(spans.iter().map(|span| scan.span(span)))?, cost));
            }
            let parts = self.on_threads(&spans, |span| scan.span(span));
            return Ok((scan.merge_dense(parts)?, cost));
        }
        let mut partial = Partial::new(query);
        // Each span may have all groups, so only one for each thread is in memory.
        for spans in spans.chunks(self.threads) {
            for part in self.on_threads(spans, |span| scan.hashed_span(span)) {
                partial.merge(part?, limits)?;
                meter.check(partial.bytes())?;
            }
        }
        Ok((partial, cost))
    }
}

impl Cpu {
    /// Computes the spans in parallel and returns their results in span order.
    fn on_threads<S: Sync, T: Send>(&self, spans: &[&[S]], compute: impl Fn(&[S]) -> T + Sync) -> Vec<T> {
        if self.threads == 1 || spans.len() <= 1 {
            return spans.iter().map(|span| compute(span)).collect();
        }
        let next = AtomicUsize::new(0);
        let done: Vec<Mutex<Option<T>>> = spans.iter().map(|_| Mutex::new(None)).collect();
        std::thread::scope(|scope| {
            for _ in 0..self.threads.min(spans.len()) {
                scope.spawn(|| {
                    loop {
                        let mine = next.fetch_add(1, Ordering::Relaxed);
                        let (Some(span), Some(slot)) = (spans.get(mine), done.get(mine)) else { return };
                        *slot.lock().expect("no panic while the lock is held") = Some(compute(span));
                    }
                });
            }
        });
        let taken =
            |slot: Mutex<Option<T>>| slot.into_inner().expect("no worker panicked").expect("every span was done");
        done.into_iter().map(taken).collect()
    }
}

/// The state shared by the spans of one scan.
#[derive(Clone, Copy)]
struct Scan<'a> {
    query: &'a Query,
    limits: &'a Limits,
    /// Empty. Each span counts with a copy.
    meter: &'a Meter<'a>,
    group_bytes: usize,
    keys: &'a GroupKeys,
    /// For each aggregate.
    is_compensated: &'a [bool],
    level: Level,
}

impl<'a> Scan<'a> {
    fn span(&self, chunks: &[ChunkToScan<'_>]) -> Result<(GroupAccumulators<'a>, GroupNumbering<'a>), QueryError> {
        let mut numbering = GroupNumbering::new(self.keys);
        let mut totals = GroupAccumulators::new(self.query, self.meter.clone(), self.keys.dense(), self.is_compensated);
        let mut numbers = Vec::new();
        let mut mask = Vec::new();
        for (chunk, all_rows_pass) in chunks {
            if self.fused(&mut totals, chunk) {
                totals.end_chunk();
                continue;
            }
            numbering.start_chunk(chunk);
            for first in (0..chunk.rows()).step_by(BATCH_ROWS) {
                let rows = BATCH_ROWS.min(chunk.rows() - first);
                let batch = Batch { chunk, first, rows, level: self.level };
                self.filter(&batch, *all_rows_pass, &mut mask)?;
                if self.keys.is_ungrouped() {
                    totals.add_ungrouped(&batch, &mask)?;
                    continue;
                }
                let groups = numbering.count();
                numbering.numbers(&batch, &mask, self.limits, &mut numbers)?;
                totals.meter.charge((numbering.count() - groups) * self.group_bytes)?;
                totals.grow(numbering.count());
                totals.add(&batch, &mut numbers, &mask)?;
            }
            totals.end_chunk();
        }
        Ok((totals, numbering))
    }

    fn hashed_span(&self, chunks: &[ChunkToScan<'_>]) -> Result<Partial, QueryError> {
        let (totals, numbering) = self.span(chunks)?;
        totals.finish(self.keys, numbering)
    }

    /// Runs a fused loop over the chunk if one applies, and returns whether it did.
    fn fused(&self, totals: &mut GroupAccumulators<'_>, chunk: &Chunk) -> bool {
        if self.is_compensated.contains(&true) {
            return false;
        }
        if self.keys.is_ungrouped() {
            if let Some((rows, sum)) = fused::filtered_integer_sum(self.level, self.query, chunk) {
                totals.add_fused_integers(rows, sum);
                return true;
            }
            let found = fused::filtered_sum(self.level, self.query, chunk);
            return found.map(|(rows, sum)| totals.add_fused(rows, sum)).is_some();
        }
        let min = self.keys.only_range();
        min.is_some_and(|min| fused::grouped_sum(self.level, self.query, chunk, min, totals))
    }

    /// Computes the mask of selected rows of a batch.
    fn filter(&self, batch: &Batch<'_>, all_rows_pass: bool, mask: &mut Vec<u8>) -> Result<(), QueryError> {
        mask.clear();
        mask.resize(batch.rows, 0xFF);
        batch.without_deleted(mask);
        if let (Some(filter), false) = (&self.query.filter, all_rows_pass) {
            let truth = batch.truth(filter, mask)?;
            loops::and(self.level, mask, &truth.holds);
        }
        Ok(())
    }

    /// Merges the spans' results in order. Returns the error of the first failed span.
    fn merge_dense(
        &self,
        parts: impl IntoIterator<Item = Result<(GroupAccumulators<'a>, GroupNumbering<'a>), QueryError>>,
    ) -> Result<Partial, QueryError> {
        let mut whole: Option<(GroupAccumulators<'_>, GroupNumbering<'_>)> = None;
        for part in parts {
            let (totals, numbering) = part?;
            match &mut whole {
                Some((sum, _)) => sum.merge(totals)?,
                None => whole = Some((totals, numbering)),
            }
        }
        let Some((totals, numbering)) = whole else { return Ok(Partial::new(self.query)) };
        let partial = totals.finish(self.keys, numbering)?;
        crate::aggregate::check_groups(partial.len(), self.limits)?;
        Ok(partial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        aggregate::limits_for_memory,
        kernel::{Scalar, sample::difference, suite},
        query::Text,
    };

    #[test]
    fn every_instruction_set_passes_the_suite() {
        for level in Level::all() {
            suite::check(&Cpu::new(1).with_level(level));
            suite::check_rows(&Cpu::new(1).with_level(level));
        }
    }

    #[test]
    fn random_row_scans_select_the_right_rows() {
        suite::check_row_seeds(&Cpu::new(1), 0..200);
        suite::check_row_seeds(&Cpu::new(2), 200..240);
    }

    #[test]
    fn hashed_keys_agree_with_scalar_up_to_the_exact_limit() {
        let (schema, chunks) = suite::chunks(5, &[4_200, 49, 2_100]);
        for groups in ["wide", "x", "far", "name", "byte, few", "few, x, far", "half, place", "flag, wide, at"] {
            for (aggregates, filter) in [("count(), max(name)", None), ("sum(y), variance(y)", Some("byte < 40"))] {
                let text = Text { aggregates, filter, groups: Some(groups) };
                let query = Query::parse(text, &schema, &Limits::default()).unwrap();
                let (expected, _) = Scalar.scan(&query, &chunks, &Limits::default()).unwrap();
                let bytes = expected.len() * group_bytes(&query);
                let scan = |bytes| Cpu::new(2).scan(&query, &chunks, &limits_for_memory(&query, bytes));
                assert_eq!(difference(&query, &scan(bytes).unwrap().0, &expected), None, "{text:?}");
                assert!(matches!(scan(bytes - 1), Err(ScanError::Query(QueryError::Limit { .. }))), "{text:?}");
            }
        }
    }

    #[test]
    fn results_are_bit_identical_on_any_thread_count() {
        suite::check(&Cpu::new(3));
        suite::check_repeats(&Cpu::new(1), &Cpu::new(3));
    }
}
