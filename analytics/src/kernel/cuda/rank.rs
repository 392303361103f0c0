//! Top-N on the GPU: a radix select over the rows that a filter has left in their bitmaps.
//!
//! A row's key is its distance from the first value that the zone maps allow. The rounds find the key of the last
//! wanted row, the cutoff, a byte at a time from the highest. Each round is one launch over all tiles. It takes a digit
//! of the cutoff from the previous round's counts, clears the rows that are now known to be past it, and counts the
//! next digit of those that still tie. So later rounds read little but the bitmaps, and the host waits for none.
//! Missing values have a digit of their own above the others, since a key may need all 64 bits.
//!
//! **Invariant.** Exactly the top rows of a scope and their ties remain. A scope is all chunks of a launch, or one
//! chunk for text, whose codes compare only within their dictionary.

use super::{Call, Code, DeviceError, engine::Engine, group_table::CLEAR, layout::table_words, plan::Plan};
use crate::{
    chunk::Column,
    kernel::{TopN, cpu::loops::ordered},
    value::ValueType,
};

pub static RANK: Code = Code::Embedded("rank_rows");

const DIGIT_BITS: u64 = 8;

/// `KV_CLASS_DIGIT` and `KV_NO_DIGIT` in `rank.cu`.
const CLASS_DIGIT: u64 = 64;
const NO_DIGIT: u64 = 65;

/// The size of `kv_round` in `rank.cu`: a cutoff, and a 32-bit count for each value of a digit.
const ROUND_WORDS: usize = 2 + (1 << DIGIT_BITS) / 2;

/// The rounds that rank the chunks of one scan.
pub struct Ranking {
    /// The position of each digit in a key, highest first. The last digit may overlap the one before it.
    shifts: Vec<u64>,
    is_by_chunk: bool,
    /// The fields of `kv_ranking` that are the same in every round.
    constants: [u64; 8],
}

impl Ranking {
    /// `None` if no row can be ruled out: all are wanted, or all tie.
    pub fn new(top: &TopN, plan: &Plan) -> Option<Ranking> {
        let columns: Vec<&Column> = plan.chunks.iter().map(|chunk| &chunk.columns()[top.column]).collect();
        let bounds: Vec<i64> = columns.iter().copied().flat_map(bounds).collect();
        let min = *bounds.iter().min()?;
        let max = *bounds.iter().max()?;
        let mut shifts = Vec::new();
        if columns.iter().any(|column| column.present().is_some()) {
            shifts.push(CLASS_DIGIT);
        }
        let mut bits = u64::from(u64::BITS - max.abs_diff(min).leading_zeros());
        while bits > 0 {
            bits = bits.saturating_sub(DIGIT_BITS);
            shifts.push(bits);
        }
        if shifts.is_empty() || top.rows >= columns.iter().map(|column| column.rows()).sum::<usize>() {
            return None;
        }
        let place = plan.columns.iter().position(|index| *index == top.column).expect("the sort column is listed");
        let is_by_chunk = columns[0].kind() == ValueType::Text;
        // Flipping all bits reverses the order, and cannot overflow as a negation would.
        let (flip, key_min) = if top.is_descending { (u64::MAX, !max) } else { (0, min) };
        let constants = [
            table_words(plan.columns.len(), plan.tests.len(), 0) as u64,
            place as u64,
            u64::from(columns[0].kind() == ValueType::F64),
            flip,
            key_min.cast_unsigned(),
            u64::from(top.nulls_first),
            u64::from(is_by_chunk),
            top.rows as u64,
        ];
        Some(Ranking { shifts, is_by_chunk, constants })
    }

    /// One launch clears the counts, one counts each digit, and one applies the last.
    pub fn launches(&self) -> usize {
        self.shifts.len() + 2
    }

    fn round_words(&self, chunks: usize) -> usize {
        if self.is_by_chunk { ROUND_WORDS * chunks } else { ROUND_WORDS }
    }

    /// The scratch space that a launch over so many chunks needs.
    pub fn scratch_words(&self, chunks: usize) -> usize {
        self.shifts.len() * self.round_words(chunks)
    }

    /// Narrows the bitmaps that the launch `filter` writes. `zero` is the address of a word that holds zero.
    pub fn launch(&self, engine: &mut Engine, filter: &Call, scratch: u64, zero: u64) -> Result<(), DeviceError> {
        let mut clear = Call::new([zero, 0, scratch, 0], &[1]);
        clear.slots = self.scratch_words(filter.chunks as usize) as u64;
        engine.load(&CLEAR)?;
        engine.launch(&CLEAR, &clear)?;
        engine.load(&RANK)?;
        let mut previous = 0;
        let mut previous_shift = NO_DIGIT;
        for (round, shift) in self.shifts.iter().copied().chain([NO_DIGIT]).enumerate() {
            let next = scratch + (round * self.round_words(filter.chunks as usize)) as u64 * 8;
            let mut constants = vec![previous, next, previous_shift, shift];
            constants.extend(self.constants);
            let mut call = *filter;
            call.constants[..constants.len()].copy_from_slice(&constants);
            engine.launch(&RANK, &call)?;
            previous = next;
            previous_shift = shift;
        }
        Ok(())
    }
}

/// Numbers that enclose a column's values, as the kernel orders them.
fn bounds(column: &Column) -> Vec<i64> {
    if let Some((dictionary, _)) = column.dictionary() {
        return vec![0, dictionary.len().saturating_sub(1) as i64];
    }
    let zone = column.zone();
    let mut patterns: Vec<u64> = zone.min.pattern().into_iter().chain(zone.max.pattern()).collect();
    if zone.nans > 0 {
        patterns.push(f64::NAN.to_bits());
    }
    let is_float = column.kind() == ValueType::F64;
    patterns.into_iter().map(|bits| if is_float { ordered(bits) } else { bits.cast_signed() }).collect()
}
