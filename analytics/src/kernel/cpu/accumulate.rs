//! Per-group accumulators of the CPU kernel, with one array per aggregate.
//!
//! Slot 0 absorbs the rows that the filter rejects, which avoids a branch per row. Slots 1, 2, … are the groups. With
//! few groups each slot has four copies, so that consecutive rows of one group do not stall on the same accumulator.
//!
//! Missing values are counted instead of present ones, because most columns have none.
//!
//! **Invariant.** Rows go to the copies round-robin and the copies are summed in order, so results are bit-identical.
//! An f64 sum that needs no compensation is plain for as long as the bound of [`FloatSum`] allows, then carried over.

use super::{
    compensated, decode,
    eval::Batch,
    groups::{GroupKeys, GroupNumbering},
    loops,
};
use crate::{
    aggregate::{FloatSum, Meter, Moments, Partial, PartialBuilder, State},
    chunk::{Encoding, Lanes},
    expr::{Aggregate, Expr, Function, Query, QueryError},
    limits::CHUNK_ROWS,
    value::{Value, ValueType},
};

/// With fewer groups than this, each slot has four copies.
const COPIED_SLOTS_MAX: usize = 4_096;

/// Minimum rows per slot between two carries, which amortizes the cost of carrying.
const CARRIED_ROWS: usize = 32;

/// Sum and row count of one accumulator, adjacent so that one vector addition updates both.
pub type Pair = [f64; 2];

/// Extra slots after the last group, so that any byte code is a valid index.
const PADDING: usize = 256;

#[derive(Debug)]
enum Accumulator {
    /// `count()`: the rows of the group.
    Rows,
    /// `count(x)`: the number of missing values.
    Counts(Vec<u64>),
    /// Integer sum: the missing count and the sum.
    Integer(Vec<u64>, Vec<i128>),
    /// f64 sum: the missing count, the uncompensated sum and the carried compensated sum.
    Float(Vec<u64>, Vec<f64>, Vec<FloatSum>),
    /// f64 sum that is compensated at every addition: the missing count and the sum.
    Compensated(Vec<u64>, Vec<FloatSum>),
    /// Minimum or maximum, as order-preserving integers.
    Extreme { is_max: bool, missing: Vec<u64>, best: Vec<i64> },
    /// Any other aggregate: one state per slot.
    States(Vec<State>),
}

/// The accumulators of all groups for one span of chunks.
#[derive(Debug)]
pub struct GroupAccumulators<'a> {
    query: &'a Query,
    pub meter: Meter<'a>,
    copies: usize,
    slots: usize,
    rows: Vec<u64>,
    sums: Vec<Accumulator>,
    /// Accumulators of the fused loops; empty until one runs.
    pairs: Vec<Pair>,
    /// Rows added to the uncompensated sums since the last carry.
    pending: usize,
}

impl<'a> GroupAccumulators<'a> {
    /// Creates empty accumulators. `dense` is the number of possible groups, if known.
    pub fn new(
        query: &'a Query,
        meter: Meter<'a>,
        dense: Option<usize>,
        is_compensated: &[bool],
    ) -> GroupAccumulators<'a> {
        let is_few = dense.is_some_and(|groups| groups < COPIED_SLOTS_MAX);
        let mut sums = Vec::new();
        for (aggregate, is_compensated) in query.aggregates.iter().zip(is_compensated) {
            sums.push(if *is_compensated {
                Accumulator::Compensated(Vec::new(), Vec::new())
            } else {
                Accumulator::new(aggregate)
            });
        }
        let copies = if is_few { 4 } else { 1 };
        let mut totals =
            GroupAccumulators { query, meter, copies, slots: 0, rows: Vec::new(), sums, pairs: Vec::new(), pending: 0 };
        totals.grow(dense.unwrap_or(1));
        totals
    }

    /// Makes room for `groups` groups.
    pub fn grow(&mut self, groups: usize) {
        let slots = groups + 1;
        if slots <= self.slots {
            return;
        }
        self.slots = slots;
        let indices = slots * self.copies;
        self.rows.resize(indices, 0);
        for (sums, aggregate) in self.sums.iter_mut().zip(&self.query.aggregates) {
            sums.grow(indices, slots, aggregate);
        }
    }

    /// Adds a batch. `numbers` has each row's group number and `mask` marks the selected rows.
    pub fn add(&mut self, batch: &Batch<'_>, numbers: &mut [u32], mask: &[u8]) -> Result<(), QueryError> {
        let copies = self.copies;
        self.pending += batch.rows;
        decode::accumulator_indices(batch.level, mask, copies, numbers);
        let indices = &*numbers;
        count_into(&mut self.rows, indices);
        for (aggregate, sums) in self.query.aggregates.iter().zip(&mut self.sums) {
            sums.add(aggregate, batch, Slots { indices, copies }, mask, &mut self.meter)?;
        }
        Ok(())
    }

    /// Adds a batch of a query without `group by`, using vectorized sums instead of slots.
    pub fn add_ungrouped(&mut self, batch: &Batch<'_>, mask: &[u8]) -> Result<(), QueryError> {
        let rows = loops::count(batch.level, mask);
        self.rows[self.copies] += rows;
        for (aggregate, sums) in self.query.aggregates.iter().zip(&mut self.sums) {
            sums.add_ungrouped(aggregate, batch, Selected { mask, rows }, self.copies, &mut self.meter)?;
        }
        Ok(())
    }

    /// Adds the result of a fused loop: a row count and the sum of the only aggregate.
    pub fn add_fused(&mut self, rows: u64, sum: f64) {
        self.rows[self.copies] += rows;
        if let [Accumulator::Float(_, _, carried)] = &mut self.sums[..] {
            carried[1].add_sum(sum, 0);
        }
    }

    /// As [`GroupAccumulators::add_fused`], for a sum of integers.
    pub fn add_fused_integers(&mut self, rows: u64, sum: i128) {
        self.rows[self.copies] += rows;
        if let [Accumulator::Integer(_, sums)] = &mut self.sums[..] {
            sums[self.copies] += sum;
        }
    }

    /// The accumulators for a fused loop over `rows` rows, and the number of copies per slot. `None` unless the only
    /// aggregate is an f64 sum.
    pub fn pairs(&mut self, rows: usize) -> Option<(&mut [Pair], usize)> {
        let [Accumulator::Float(..)] = &self.sums[..] else { return None };
        self.pending += rows;
        self.pairs.resize((self.slots + PADDING) * self.copies, [0.0; 2]);
        Some((&mut self.pairs, self.copies))
    }

    /// Carries the uncompensated sums over before they exceed their error bound. Call after every chunk.
    pub fn end_chunk(&mut self) {
        if self.pending + CHUNK_ROWS > CHUNK_ROWS.max(self.slots * CARRIED_ROWS) {
            self.carry();
        }
    }

    fn carry(&mut self) {
        self.pending = 0;
        for sums in &mut self.sums {
            let Accumulator::Float(_, plain, carried) = sums else { continue };
            for (sums, carried) in plain.chunks_mut(self.copies).zip(&mut *carried) {
                sums.iter_mut().for_each(|sum| carried.add_sum(std::mem::take(sum), 0));
            }
            let slots = self.pairs.chunks_mut(self.copies).zip(self.rows.chunks_mut(self.copies));
            for ((pairs, rows), carried) in slots.zip(carried) {
                for (pair, rows) in pairs.iter_mut().zip(rows) {
                    let [sum, count] = std::mem::take(pair);
                    carried.add_sum(sum, 0);
                    *rows += count as u64;
                }
            }
        }
    }

    /// Merges the accumulators of a later span with the same dense groups.
    pub fn merge(&mut self, mut later: GroupAccumulators<'_>) -> Result<(), QueryError> {
        self.carry();
        later.carry();
        add_all(&mut self.rows, &later.rows);
        for (mine, theirs) in self.sums.iter_mut().zip(later.sums) {
            mine.merge(theirs, &mut self.meter)?;
        }
        Ok(())
    }

    /// The groups that have rows.
    pub fn finish(mut self, keys: &GroupKeys, numbering: GroupNumbering<'_>) -> Result<Partial, QueryError> {
        self.carry();
        let mut builder = PartialBuilder::default();
        let mut key = Vec::new();
        for slot in 1..self.slots {
            let indices = slot * self.copies..(slot + 1) * self.copies;
            let rows: u64 = self.rows[indices.clone()].iter().sum();
            // Without `group by` there is always one group, even for no rows.
            if rows == 0 && !keys.is_ungrouped() {
                continue;
            }
            let states = self.sums.iter_mut().zip(&self.query.aggregates);
            let states = states.map(|(sums, aggregate)| sums.take_state(slot, indices.clone(), rows, aggregate));
            keys.key(slot as u32 - 1, numbering.tables(), &mut key);
            self.meter.charge(key.iter().map(Value::heap_bytes).sum())?;
            builder.push(key.drain(..), states);
        }
        // The sort needs their memory.
        drop(self);
        drop(numbering);
        Ok(builder.finish())
    }
}

/// Counts cannot reach 2^64, so `wrapping_add` only removes the overflow check from the loop.
fn count_into(counts: &mut [u64], indices: &[u32]) {
    indices.iter().for_each(|index| counts[*index as usize] = counts[*index as usize].wrapping_add(1));
}

/// Counts the missing values per accumulator.
fn count_missing(missing: &mut [u64], indices: &[u32], known: Option<&[u8]>) {
    let Some(known) = known else { return };
    for (index, _) in indices.iter().zip(known).filter(|(_, known)| **known == 0) {
        missing[*index as usize] += 1;
    }
}

fn add_all(mine: &mut [u64], theirs: &[u64]) {
    mine.iter_mut().zip(theirs).for_each(|(mine, theirs)| *mine += theirs);
}

impl Accumulator {
    fn new(aggregate: &Aggregate) -> Accumulator {
        let kind = aggregate.argument_kind();
        match aggregate.function {
            Function::Count if aggregate.arguments.is_empty() => Accumulator::Rows,
            Function::Count => Accumulator::Counts(Vec::new()),
            Function::Sum | Function::Average if kind == Some(ValueType::F64) => {
                Accumulator::Float(Vec::new(), Vec::new(), Vec::new())
            }
            Function::Sum | Function::Average => Accumulator::Integer(Vec::new(), Vec::new()),
            Function::Min | Function::Max if kind != Some(ValueType::Text) => Accumulator::Extreme {
                is_max: aggregate.function == Function::Max,
                missing: Vec::new(),
                best: Vec::new(),
            },
            _ => Accumulator::States(Vec::new()),
        }
    }

    fn grow(&mut self, indices: usize, slots: usize, aggregate: &Aggregate) {
        match self {
            Accumulator::Rows => {}
            Accumulator::Counts(missing) => missing.resize(indices, 0),
            Accumulator::Integer(missing, sums) => {
                missing.resize(indices, 0);
                sums.resize(indices, 0);
            }
            Accumulator::Float(missing, plain, carried) => {
                missing.resize(indices, 0);
                plain.resize(indices, 0.0);
                carried.resize(slots, FloatSum::default());
            }
            Accumulator::Compensated(missing, sums) => {
                missing.resize(indices, 0);
                sums.resize(indices, FloatSum::default());
            }
            Accumulator::Extreme { is_max, missing, best } => {
                missing.resize(indices, 0);
                best.resize(indices, if *is_max { i64::MIN } else { i64::MAX });
            }
            Accumulator::States(states) => states.resize_with(slots, || State::new(aggregate)),
        }
    }

    fn add(
        &mut self,
        aggregate: &Aggregate,
        batch: &Batch<'_>,
        slots: Slots<'_>,
        mask: &[u8],
        meter: &mut Meter<'_>,
    ) -> Result<(), QueryError> {
        let Slots { indices, copies } = slots;
        let missing = match self {
            Accumulator::Rows => return Ok(()),
            Accumulator::States(states) => {
                return add_states(states, aggregate, batch, Some(slots), mask, meter);
            }
            Accumulator::Counts(missing) => {
                let known = validity_of(&aggregate.arguments[0], batch, mask)?;
                count_missing(missing, indices, known.as_deref());
                return Ok(());
            }
            Accumulator::Integer(missing, _)
            | Accumulator::Float(missing, ..)
            | Accumulator::Compensated(missing, _)
            | Accumulator::Extreme { missing, .. } => missing,
        };
        let argument = &aggregate.arguments[0];
        let numbers = batch.numbers(argument, mask)?;
        count_missing(missing, indices, numbers.known.as_deref());
        let indices = decode::mask_missing(indices, numbers.known.as_deref(), copies);
        let pairs = indices.iter().map(|index| *index as usize).zip(numbers.bits.iter());
        match self {
            Accumulator::Integer(_, sums) => {
                pairs.for_each(|(index, bits)| sums[index] = sums[index].wrapping_add(i128::from(bits.cast_signed())));
            }
            Accumulator::Float(_, plain, _) => pairs.for_each(|(index, bits)| plain[index] += f64::from_bits(*bits)),
            Accumulator::Compensated(_, sums) => {
                pairs.for_each(|(index, bits)| sums[index].add_sum(f64::from_bits(*bits), 0));
            }
            Accumulator::Extreme { is_max, best, .. } => {
                let is_float = argument.kind() == ValueType::F64;
                for (index, bits) in pairs {
                    let key = if is_float { loops::ordered(*bits) } else { bits.cast_signed() };
                    best[index] = if *is_max { best[index].max(key) } else { best[index].min(key) };
                }
            }
            Accumulator::Rows | Accumulator::Counts(_) | Accumulator::States(_) => {}
        }
        Ok(())
    }

    fn add_ungrouped(
        &mut self,
        aggregate: &Aggregate,
        batch: &Batch<'_>,
        selected: Selected<'_>,
        index: usize,
        meter: &mut Meter<'_>,
    ) -> Result<(), QueryError> {
        let Selected { mask, rows } = selected;
        match self {
            Accumulator::Rows => {}
            Accumulator::States(states) => return add_states(states, aggregate, batch, None, mask, meter),
            Accumulator::Counts(missing) => {
                let known = validity_of(&aggregate.arguments[0], batch, mask)?;
                let known = known.map_or(rows, |known| loops::count(batch.level, &masked(batch, mask, &known)));
                missing[index] += rows - known;
            }
            Accumulator::Integer(missing, sums) => {
                if let Some(sum) = packed_sum(&aggregate.arguments[0], batch, mask, rows) {
                    sums[index] += sum;
                    return Ok(());
                }
                let numbers = batch.numbers(&aggregate.arguments[0], mask)?;
                let (mask, known) = masked_rows(batch, mask, rows, numbers.known.as_deref());
                missing[index] += rows - known;
                sums[index] += loops::sum_whole(batch.level, &numbers.bits, &mask);
            }
            Accumulator::Float(missing, _, carried) => {
                let numbers = batch.numbers(&aggregate.arguments[0], mask)?;
                let (mask, known) = masked_rows(batch, mask, rows, numbers.known.as_deref());
                missing[index] += rows - known;
                carried[1].add_sum(loops::sum_floats(batch.level, &numbers.bits, &mask), 0);
            }
            Accumulator::Compensated(missing, sums) => {
                let numbers = batch.numbers(&aggregate.arguments[0], mask)?;
                let (mask, known) = masked_rows(batch, mask, rows, numbers.known.as_deref());
                missing[index] += rows - known;
                compensated::add(batch.level, &numbers.bits, &mask, &mut sums[index]);
            }
            Accumulator::Extreme { is_max, missing, best } => {
                let argument = &aggregate.arguments[0];
                let numbers = batch.numbers(argument, mask)?;
                let (mask, known) = masked_rows(batch, mask, rows, numbers.known.as_deref());
                missing[index] += rows - known;
                let (min, max) = loops::ends(batch.level, argument.kind() == ValueType::F64, &numbers.bits, &mask);
                best[index] = if *is_max { best[index].max(max) } else { best[index].min(min) };
            }
        }
        Ok(())
    }

    fn merge(&mut self, later: Accumulator, meter: &mut Meter<'_>) -> Result<(), QueryError> {
        match (self, later) {
            (Accumulator::Rows, Accumulator::Rows) => {}
            (Accumulator::Counts(mine), Accumulator::Counts(theirs)) => add_all(mine, &theirs),
            (Accumulator::Integer(counts, sums), Accumulator::Integer(more, other)) => {
                add_all(counts, &more);
                sums.iter_mut().zip(other).for_each(|(mine, theirs)| *mine += theirs);
            }
            (Accumulator::Float(counts, _, carried), Accumulator::Float(more, _, other))
            | (Accumulator::Compensated(counts, carried), Accumulator::Compensated(more, other)) => {
                add_all(counts, &more);
                carried.iter_mut().zip(&other).for_each(|(mine, theirs)| mine.merge(theirs));
            }
            (
                Accumulator::Extreme { is_max, missing, best },
                Accumulator::Extreme { missing: more, best: other, .. },
            ) => {
                add_all(missing, &more);
                let better = |mine: i64, theirs: i64| if *is_max { mine.max(theirs) } else { mine.min(theirs) };
                best.iter_mut().zip(other).for_each(|(mine, theirs)| *mine = better(*mine, theirs));
            }
            (Accumulator::States(mine), Accumulator::States(theirs)) => {
                for (mine, theirs) in mine.iter_mut().zip(&theirs).skip(1) {
                    meter.merge(mine, theirs)?;
                }
            }
            (mine, theirs) => panic!("{mine:?} and {theirs:?} belong to different aggregates"),
        }
        Ok(())
    }

    fn take_state(&mut self, slot: usize, indices: std::ops::Range<usize>, rows: u64, aggregate: &Aggregate) -> State {
        let present_count = |missing: &[u64]| rows - missing[indices.clone()].iter().sum::<u64>();
        match self {
            Accumulator::Rows => State::Count(rows),
            Accumulator::Counts(missing) => State::Count(present_count(missing)),
            Accumulator::Integer(missing, sums) => {
                State::Whole { count: present_count(missing), sum: sums[indices].iter().sum() }
            }
            Accumulator::Float(missing, _, carried) => {
                let mut sum = carried[slot];
                sum.add_sum(0.0, present_count(missing));
                State::Float(sum)
            }
            Accumulator::Compensated(missing, sums) => {
                let mut sum = FloatSum::default();
                sum.add_sum(0.0, present_count(missing));
                sums[indices].iter().for_each(|copy| sum.merge(copy));
                State::Float(sum)
            }
            Accumulator::Extreme { is_max, missing, best } => {
                let best = best[indices.clone()].iter().copied();
                let key = if *is_max { best.max() } else { best.min() }.unwrap_or(0);
                let kind = aggregate.argument_kind().unwrap_or(ValueType::I64);
                let value = match kind {
                    _ if present_count(missing) == 0 => Value::Missing,
                    ValueType::F64 => Value::F64(loops::of_ordered(key)),
                    kind => Value::of_pattern(kind, key.cast_unsigned()),
                };
                State::Extreme { is_max: *is_max, best: value }
            }
            Accumulator::States(states) => std::mem::replace(&mut states[slot], State::Count(0)),
        }
    }
}

/// Sums a bit-packed column without missing values directly from its codes.
fn packed_sum(argument: &Expr, batch: &Batch<'_>, mask: &[u8], rows: u64) -> Option<i128> {
    let Expr::Column { index, .. } = argument else { return None };
    let column = batch.column(*index);
    let (None, Encoding::Packed { base, numbers }) = (column.present(), column.encoding()) else { return None };
    let range = batch.first..batch.first + batch.rows;
    let sum = match numbers.lanes() {
        Lanes::Zero => 0,
        Lanes::U8(lanes) => loops::sum_bytes(batch.level, &lanes[range], mask),
        Lanes::U16(lanes) => loops::sum_codes(batch.level, &lanes[range], mask),
        Lanes::U32(lanes) => loops::sum_codes(batch.level, &lanes[range], mask),
        Lanes::Narrow(..) => {
            let codes = decode::narrow(batch.level, numbers, batch.first, batch.rows);
            loops::sum_bytes(batch.level, &codes, mask)
        }
    };
    Some(i128::from(*base) * i128::from(rows) + i128::from(sum))
}

/// The validity mask of an argument; `None` if no value is missing.
fn validity_of(argument: &Expr, batch: &Batch<'_>, mask: &[u8]) -> Result<Option<Vec<u8>>, QueryError> {
    match argument {
        Expr::Column { index, .. } => Ok(batch.present(*index)),
        argument => Ok(batch.numbers(argument, mask)?.known),
    }
}

fn masked(batch: &Batch<'_>, mask: &[u8], known: &[u8]) -> Vec<u8> {
    let mut masked = mask.to_vec();
    loops::and(batch.level, &mut masked, known);
    masked
}

fn masked_rows<'m>(
    batch: &Batch<'_>,
    mask: &'m [u8],
    rows: u64,
    known: Option<&[u8]>,
) -> (std::borrow::Cow<'m, [u8]>, u64) {
    match known {
        None => (mask.into(), rows),
        Some(known) => {
            let masked = masked(batch, mask, known);
            let rows = loops::count(batch.level, &masked);
            (masked.into(), rows)
        }
    }
}

/// The accumulator of each row of a batch. A group has `copies` of them, side by side.
#[derive(Clone, Copy)]
struct Slots<'a> {
    indices: &'a [u32],
    copies: usize,
}

/// The rows of a batch that count, and how many they are.
#[derive(Clone, Copy)]
struct Selected<'a> {
    mask: &'a [u8],
    rows: u64,
}

/// Updates aggregates that need a full `State`, row by row, decoding each column once.
fn add_states(
    states: &mut [State],
    aggregate: &Aggregate,
    batch: &Batch<'_>,
    slots: Option<Slots<'_>>,
    mask: &[u8],
    meter: &mut Meter<'_>,
) -> Result<(), QueryError> {
    let selected = || (0..batch.rows).filter(|row| mask[*row] != 0);
    let slot = |row: usize| slots.map_or(1, |Slots { indices, copies }| indices[row] as usize / copies);
    let columns: Vec<_> = aggregate
        .arguments
        .iter()
        .filter(|argument| argument.kind() != ValueType::Text)
        .map(|argument| Ok((argument.kind(), batch.numbers(argument, mask)?)))
        .collect::<Result<_, QueryError>>()?;
    if columns.len() < aggregate.arguments.len() {
        for row in selected() {
            let values: Result<Vec<Value>, _> =
                aggregate.arguments.iter().map(|argument| argument.value(batch.chunk, batch.first + row)).collect();
            meter.add(&mut states[slot(row)], &values?)?;
        }
        return Ok(());
    }
    if let (Function::Variance { .. }, None, [(_, numbers)]) = (&aggregate.function, slots, &columns[..]) {
        let is_in = |row: &usize| numbers.known.as_ref().is_none_or(|known| known[*row] != 0);
        let values: Vec<f64> = selected().filter(is_in).map(|row| f64::from_bits(numbers.bits[row])).collect();
        return meter.merge(&mut states[1], &State::Moments(Moments::of_values(&values)));
    }
    let mut values = Vec::with_capacity(columns.len());
    for row in selected() {
        values.clear();
        values.extend(columns.iter().map(|(kind, numbers)| {
            let is_missing = numbers.known.as_ref().is_some_and(|known| known[row] == 0);
            if is_missing { Value::Missing } else { Value::of_pattern(*kind, numbers.bits[row]) }
        }));
        meter.add(&mut states[slot(row)], &values)?;
    }
    Ok(())
}
