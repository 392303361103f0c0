//! Vectorized row selection: a filter gives a bitmap, and a top-N narrows it.
//!
//! A top-N maps each value to a rank, an integer that is smaller for a better row, and keeps a cutoff: the N-th best
//! rank so far. Rows are compared with the cutoff 64 at a time, and only the few that reach it are handled one by one.
//! Chunks are visited by the best rank that their zone maps allow, so in sorted data all but the first are skipped.
//!
//! **Invariant.** A row is dropped only if N rows that pass the filter rank strictly before it.

use super::{
    dispatch::{Level, Work, run},
    eval::{BATCH_ROWS, Batch},
    loops::ordered,
};
use crate::{
    chunk::{Chunk, Column, Selection, set_bits},
    expr::{Expr, QueryError, cannot_overflow},
    kernel::{Cost, RowScan, TopN, pruned},
    value::ValueType,
};
use std::sync::Arc;

/// Values take all 64-bit ranks, and a missing value ranks outside them.
type Rank = i128;

/// Runs a scan on one thread.
pub fn span(level: Level, scan: &RowScan, chunks: &[Arc<Chunk>]) -> Result<(Vec<Selection>, Cost), QueryError> {
    let query = scan.as_query();
    let may_skip = scan.filter.as_ref().is_none_or(cannot_overflow);
    let mut ranking = scan.top.map(Ranking::new);
    let mut order: Vec<usize> = (0..chunks.len()).collect();
    if let Some(ranking) = &ranking {
        order.sort_by_cached_key(|index| ranking.best_possible(&chunks[*index]));
    }
    let mut selections: Vec<Selection> = chunks.iter().map(|chunk| Selection::none(chunk.rows())).collect();
    let mut total = Cost::default();
    for index in order {
        let chunk = &chunks[index];
        if may_skip && ranking.as_ref().is_some_and(|ranking| ranking.best_possible(chunk) > ranking.cutoff) {
            total.chunks_skipped += 1;
            continue;
        }
        let (read, cost) = pruned(&query, std::slice::from_ref(chunk));
        total.include(cost);
        let Some(&(_, all_rows_pass)) = read.first() else { continue };
        let rows = passing(level, scan.filter.as_ref().filter(|_| !all_rows_pass), chunk)?;
        selections[index] = match &mut ranking {
            Some(ranking) => ranking.best_of(level, chunk, &rows),
            None => rows,
        };
    }
    Ok((selections, total))
}

/// The rows that are not deleted and pass the filter.
pub fn passing(level: Level, filter: Option<&Expr>, chunk: &Chunk) -> Result<Selection, QueryError> {
    let mut rows = chunk.deleted().map_or_else(|| Selection::all(chunk.rows()), Selection::complement);
    let Some(filter) = filter else { return Ok(rows) };
    let mut live = [0; BATCH_ROWS];
    for (batch, words) in batches(level, chunk).zip(rows.words_mut().chunks_mut(BATCH_ROWS / 64)) {
        let live = &mut live[..batch.rows];
        live.fill(0xFF);
        batch.without_deleted(live);
        let mut mask = batch.truth(filter, live)?.holds;
        mask.resize(words.len() * 64, 0);
        run(level, AndMask { mask: &mask, words });
    }
    Ok(rows)
}

fn batches(level: Level, chunk: &Chunk) -> impl Iterator<Item = Batch<'_>> {
    let batch = move |first: usize| Batch { chunk, first, rows: BATCH_ROWS.min(chunk.rows() - first), level };
    (0..chunk.rows()).step_by(BATCH_ROWS).map(batch)
}

/// ANDs a mask with one byte per row into a bitmap.
struct AndMask<'a> {
    mask: &'a [u8],
    words: &'a mut [u64],
}

impl Work for AndMask<'_> {
    type Output = ();

    #[inline(always)]
    fn work(self) {
        let bytes: &mut [u8] = bytemuck::cast_slice_mut(self.words);
        for (byte, marks) in bytes.iter_mut().zip(self.mask.as_chunks::<8>().0) {
            // Mark i keeps only its bit i, and the product sums all marks in its top byte.
            let bits = u64::from_le_bytes(*marks) & 0x8040_2010_0804_0201;
            *byte &= (bits.wrapping_mul(0x0101_0101_0101_0101) >> 56) as u8;
        }
    }
}

/// A top-N over the chunks so far.
struct Ranking {
    top: TopN,
    /// Includes the N best ranks.
    best: Vec<Rank>,
    cutoff: Rank,
}

impl Ranking {
    fn new(top: TopN) -> Ranking {
        Ranking { top, best: Vec::new(), cutoff: Rank::MAX }
    }

    /// `None` is a missing value.
    fn rank(&self, column: &Column, pattern: Option<u64>) -> Rank {
        match pattern {
            Some(pattern) => value_rank(pattern, column.kind() == ValueType::F64, self.top.is_descending).into(),
            None if self.top.nulls_first => Rank::MIN,
            None => Rank::MAX,
        }
    }

    /// No row of the chunk ranks before this.
    fn best_possible(&self, chunk: &Chunk) -> Rank {
        let column = &chunk.columns()[self.top.column];
        if column.kind() == ValueType::Text {
            return Rank::MIN;
        }
        let zone = column.zone();
        let nan = if zone.nans > 0 { Some(f64::NAN.to_bits()) } else { None };
        let missing = if zone.missing > 0 { self.rank(column, None) } else { Rank::MAX };
        let ends = [zone.min.pattern(), zone.max.pattern(), nan].into_iter().flatten();
        ends.map(|pattern| self.rank(column, Some(pattern))).fold(missing, Rank::min)
    }

    /// Adds `rows` of a chunk, and returns those of them that are among the best so far.
    fn best_of(&mut self, level: Level, chunk: &Chunk, rows: &Selection) -> Selection {
        if chunk.columns()[self.top.column].kind() == ValueType::Text {
            // Codes of different dictionaries do not compare.
            *self = Ranking::new(self.top);
        }
        let mut candidates = Vec::new();
        for (batch, words) in batches(level, chunk).zip(rows.words().chunks(BATCH_ROWS / 64)) {
            if words.iter().any(|word| *word != 0) {
                self.add(&batch, words, &mut candidates);
            }
            if self.best.len() / 2 >= self.top.rows {
                self.tighten();
            }
        }
        self.tighten();
        let mut best = Selection::none(chunk.rows());
        for (rank, row) in candidates {
            if rank <= self.cutoff {
                best.insert(row);
            }
        }
        best
    }

    /// Appends the rows in `words` that reach the cutoff to `candidates`.
    fn add(&mut self, batch: &Batch<'_>, words: &[u64], candidates: &mut Vec<(Rank, usize)>) {
        let column = batch.column(self.top.column);
        let patterns = batch.patterns(self.top.column);
        let work = ReachCutoff {
            patterns: &patterns,
            is_float: column.kind() == ValueType::F64,
            is_descending: self.top.is_descending,
            cutoff: self.cutoff.clamp(i64::MIN.into(), i64::MAX.into()) as i64,
        };
        let reaching = run(batch.level, work);
        let missing_reach = if self.rank(column, None) <= self.cutoff { u64::MAX } else { 0 };
        for (index, (word, values_reach)) in words.iter().zip(reaching).enumerate() {
            let present = column.present().map_or(u64::MAX, |present| present.words()[batch.first / 64 + index]);
            for bit in set_bits(word & ((present & values_reach) | (!present & missing_reach))) {
                let row = index * 64 + bit;
                let rank = self.rank(column, if (present >> bit) & 1 == 1 { Some(patterns[row]) } else { None });
                self.best.push(rank);
                candidates.push((rank, batch.first + row));
            }
        }
    }

    /// Moves the cutoff to the N-th best rank.
    fn tighten(&mut self) {
        if (1..=self.best.len()).contains(&self.top.rows) {
            self.cutoff = *self.best.select_nth_unstable(self.top.rows - 1).1;
            self.best.truncate(self.top.rows);
        }
    }
}

#[inline(always)]
fn value_rank(pattern: u64, is_float: bool, is_descending: bool) -> i64 {
    let rank = if is_float { ordered(pattern) } else { pattern.cast_signed() };
    if is_descending { !rank } else { rank }
}

/// The bitmap of the values of a batch whose rank is at most `cutoff`.
struct ReachCutoff<'a> {
    patterns: &'a [u64],
    is_float: bool,
    is_descending: bool,
    cutoff: i64,
}

impl Work for ReachCutoff<'_> {
    type Output = [u64; BATCH_ROWS / 64];

    #[inline(always)]
    fn work(self) -> Self::Output {
        let ReachCutoff { patterns, is_float, is_descending, cutoff } = self;
        let mut words = [0; BATCH_ROWS / 64];
        for (word, patterns) in words.iter_mut().zip(patterns.chunks(64)) {
            for (bit, pattern) in patterns.iter().enumerate() {
                *word |= u64::from(value_rank(*pattern, is_float, is_descending) <= cutoff) << (bit % 64);
            }
        }
        words
    }
}
