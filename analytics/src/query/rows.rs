//! Late materialization: the steps around the kernel in a query that returns rows.
//!
//! ```text
//!   kernel: filter, top-N by the first sort key ─▶ break ties by the other keys ─▶ fetch the chosen rows ─▶ Partial
//! ```
//!
//! A kernel reads only stored columns. A filter or first sort key that needs others is evaluated here.
//!
//! **Invariant.** Which rows are chosen, and which expressions are evaluated for them, does not depend on how many
//! surplus rows the kernel selected.

use super::{
    Expr, Program, QueryError,
    computed::ROW_NUMBER,
    program::{COMPUTED_BYTES_MAX, spend_computed_bytes},
};
use crate::{
    aggregate::{Meter, Partial, PartialBuilder, State, check_groups},
    chunk::{Chunk, Column, Selection},
    kernel::{RowScan, TopN},
    limits::{CHUNK_ROWS, Limits},
    value::Value,
};
use std::{cmp::Ordering, sync::Arc};

/// A column that is costly to build. It is null in the chunks, and is read one row at a time.
#[derive(Clone, Copy)]
pub struct DeferredColumn<'a> {
    pub index: usize,
    /// Takes the index of a chunk, and a row.
    pub read: &'a dyn Fn(usize, usize) -> Value,
}

/// The kernel's share of a query.
pub struct KernelInput {
    pub scan: RowScan,
    pub chunks: Vec<Arc<Chunk>>,
}

/// Reads the stored and computed values of a program's rows.
#[derive(Clone, Copy)]
pub struct RowReader<'a> {
    pub program: &'a Program,
    pub chunks: &'a [Arc<Chunk>],
    /// Never a column that the filter reads.
    pub deferred: Option<DeferredColumn<'a>>,
}

impl<'a> RowReader<'a> {
    pub fn new(program: &'a Program, chunks: &'a [Arc<Chunk>]) -> RowReader<'a> {
        RowReader { program, chunks, deferred: None }
    }

    pub fn kernel_input(&self) -> Result<KernelInput, QueryError> {
        let program = self.program;
        let top = kernel_top(program, self.deferred.map(|deferred| deferred.index));
        let mut scan = RowScan::new(program.query.filter.clone(), top);
        let mut chunks = self.chunks.to_vec();
        if has_computed_filter(program) {
            scan.filter = None;
            for chunk in &mut chunks {
                let mut rejected = Selection::all(chunk.rows());
                program.matching(chunk)?.into_iter().for_each(|row| rejected.remove(row));
                *chunk = Arc::new(Chunk::clone(chunk).with_deleted(Some(Arc::new(rejected))));
            }
        }
        Ok(KernelInput { scan, chunks })
    }

    /// Narrows `selections`, one for each chunk, to the rows within `OFFSET` and `LIMIT`.
    ///
    /// Each sort key has a cutoff, the value of the last row that is wanted. Rows before it are chosen, rows after it
    /// are dropped, and those that tie with it compete for the remaining places by the next key.
    pub fn keep_best(&self, selections: &mut [Selection]) -> Result<(), QueryError> {
        let mut wanted = self.program.rows_wanted();
        if wanted == 0 {
            selections.iter_mut().for_each(|rows| rows.words_mut().fill(0));
        }
        let mut tied = selections.to_vec();
        for key in sort_keys(self.program) {
            if count(&tied) <= wanted {
                break;
            }
            let cutoff = self.cutoff(TopN { rows: wanted, ..key }, &tied, selections)?;
            for (chunk, (tied, selected)) in tied.iter_mut().zip(selections.iter_mut()).enumerate() {
                let rows: Vec<usize> = tied.iter().filter(|row| selected.contains(*row)).collect();
                tied.words_mut().fill(0);
                let mut value = self.column(chunk, key.column);
                for row in rows {
                    match key.compare(&value(row)?, &cutoff) {
                        Ordering::Less => wanted -= 1,
                        Ordering::Equal => tied.insert(row),
                        Ordering::Greater => selected.remove(row),
                    }
                }
            }
        }
        Ok(())
    }

    /// The value of the last of the `top` rows among `tied`, which has more. Holds at most twice as many values. Rows
    /// that are already seen to be worse leave `selections`, so that they are not evaluated again.
    fn cutoff(&self, top: TopN, tied: &[Selection], selections: &mut [Selection]) -> Result<Value, QueryError> {
        let tighten = |best: &mut Vec<Value>| {
            best.select_nth_unstable_by(top.rows - 1, |one, other| top.compare(one, other));
            best.truncate(top.rows);
            best[top.rows - 1].clone()
        };
        let mut best = Vec::new();
        let mut cutoff: Option<Value> = None;
        for (chunk, (tied, selected)) in tied.iter().zip(selections).enumerate() {
            let mut value = self.column(chunk, top.column);
            for row in tied.iter() {
                let value = value(row)?;
                match cutoff.as_ref().map_or(Ordering::Less, |cutoff| top.compare(&value, cutoff)) {
                    Ordering::Less => best.push(value),
                    Ordering::Equal => {}
                    Ordering::Greater => selected.remove(row),
                }
                if best.len() == 2 * top.rows {
                    cutoff = Some(tighten(&mut best));
                }
            }
        }
        Ok(tighten(&mut best))
    }

    /// The best of the rows that a kernel selected, each as a group of its own.
    pub fn fetch(
        &self,
        mut selections: Vec<Selection>,
        limits: &Limits,
        bytes_max: usize,
    ) -> Result<Partial, QueryError> {
        check_groups(count(&selections).min(self.program.rows_wanted()), limits)?;
        self.keep_best(&mut selections)?;
        let columns = &self.program.query.groups;
        let mut bytes_left = vec![COMPUTED_BYTES_MAX; self.chunks.len()];
        let mut meter = Meter::new(limits, bytes_max);
        meter.charge(count(&selections) * columns.len() * size_of::<Value>())?;
        let mut cells = vec![Value::Missing; count(&selections) * columns.len()];
        for (position, column) in columns.iter().enumerate() {
            let mut slots = cells.iter_mut().skip(position).step_by(columns.len());
            for (chunk, selected) in selections.iter().enumerate() {
                let mut value = self.column(chunk, *column);
                for (row, slot) in selected.iter().zip(&mut slots) {
                    *slot = value(row)?;
                    meter.charge(slot.heap_bytes())?;
                    if *column >= self.program.row_columns.first {
                        spend_computed_bytes(&mut bytes_left[chunk], slot)?;
                    }
                }
            }
        }
        let mut rows: Vec<&[Value]> = cells.chunks(columns.len()).collect();
        rows.sort_unstable();
        let mut partial = PartialBuilder::default();
        // A binary key and its escaped spelling have the same text, so rows can be equal.
        for equal in rows.chunk_by(|one, other| one == other) {
            partial.push(equal[0].iter().cloned(), [State::Count(equal.len() as u64)]);
        }
        Ok(partial.finish())
    }

    /// Reads one column of one chunk by row. A text column, or a function of one, is evaluated once for each text.
    pub fn column(&self, chunk: usize, column: usize) -> impl FnMut(usize) -> Result<Value, QueryError> {
        let input = self.program.row_columns.sole_input(column).map(|input| &self.chunks[chunk].columns()[input]);
        let entries = input.and_then(Column::dictionary).map_or(0, |(dictionary, _)| dictionary.len());
        let input = input.filter(|input| (1..input.rows()).contains(&entries));
        let mut known: Vec<Value> = Vec::new();
        // For each code, its position in `known` from 1.
        let mut positions: Vec<u32> = Vec::new();
        move |row| {
            let Some(input) = input.filter(|input| input.present().is_none_or(|present| present.contains(row))) else {
                return self.value(chunk, row, column);
            };
            positions.resize(entries, 0);
            let position = &mut positions[input.pattern(row) as usize];
            if *position == 0 {
                known.push(self.value(chunk, row, column)?);
                *position = known.len() as u32;
            }
            Ok(known[*position as usize - 1].clone())
        }
    }

    fn value(&self, chunk: usize, row: usize, column: usize) -> Result<Value, QueryError> {
        let stored = &self.chunks[chunk];
        let computed = &self.program.row_columns;
        let value = computed.value(column, &|input| {
            Ok(match self.deferred {
                Some(deferred) if deferred.index == input => (deferred.read)(chunk, row),
                _ if input == ROW_NUMBER => Value::I64((stored.id() * CHUNK_ROWS as u64 + row as u64).cast_signed()),
                _ => stored.columns()[input].get(row),
            })
        })?;
        // As a column would hold it: in the column's type, with one zero and one NaN.
        Ok(match (column.checked_sub(computed.first), value.pattern()) {
            (Some(index), Some(pattern)) => Value::of_pattern(computed.list[index].kind, pattern),
            _ => value,
        })
    }
}

/// Those of `ORDER BY`, and then the column that identifies a row.
fn sort_keys(program: &Program) -> Vec<TopN> {
    let columns = &program.query.groups;
    let rows = program.rows_wanted();
    let mut keys = Vec::new();
    for key in &program.order {
        // Any other key is the constant null.
        if let Expr::Column { index, .. } = key.expr {
            let column = columns[index];
            keys.push(TopN { column, rows, is_descending: key.is_descending, nulls_first: key.nulls_first });
        }
    }
    keys.push(TopN::new(columns[0], rows));
    keys
}

/// Whether it has both `ORDER BY` and `LIMIT`.
pub fn is_top_n(program: &Program) -> bool {
    (1..usize::MAX).contains(&program.rows_wanted()) && !program.order.is_empty()
}

/// The first sort key of a top-N, if a kernel can read it.
fn kernel_top(program: &Program, deferred: Option<usize>) -> Option<TopN> {
    let first = sort_keys(program)[0];
    let is_stored = first.column < program.row_columns.first && deferred != Some(first.column);
    if is_top_n(program) && is_stored { Some(first) } else { None }
}

fn has_computed_filter(program: &Program) -> bool {
    program.filter_columns().iter().any(|column| *column >= program.row_columns.first)
}

/// The key column, unless a kernel needs it. Building it sorts all keys, which takes far longer than a scan.
pub fn deferred_key(program: &Program, key_column: Option<usize>) -> Option<usize> {
    key_column.filter(|key| program.selects_rows && !program.filters_by(*key))
}

/// What the CPU does row by row whichever kernel runs, apart from breaking ties and fetching.
pub fn cpu_steps(program: &Program, key_column: Option<usize>) -> Vec<&'static str> {
    let deferred = deferred_key(program, key_column);
    let mut steps = Vec::new();
    if deferred != key_column {
        steps.push("reading `_key`");
    }
    if has_computed_filter(program) {
        steps.push("a filter with computed values");
    }
    let filtered = program.filter_columns();
    let is_computed = |column: &usize| *column >= program.row_columns.first && !filtered.contains(column);
    if !program.selects_rows && program.query.columns().iter().any(is_computed) {
        steps.push("computed groups or arguments");
    }
    if program.selects_rows && is_top_n(program) && kernel_top(program, deferred).is_none() {
        steps.push("ranking by `_key` or a computed value");
    }
    steps
}

fn count(selections: &[Selection]) -> usize {
    selections.iter().map(|rows| rows.count() as usize).sum()
}
