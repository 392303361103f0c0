//! Vectorized expression evaluation over a batch of rows.
//!
//! A numeric expression yields 64-bit patterns and a validity mask. A condition yields a mask of the rows where it is
//! true and a mask of those where it is not null (three-valued logic).
//!
//! **Invariant.** Results equal those of [`Expr::value`] row by row. A row that is true is also valid. An overflow is
//! an error only in a selected row.

use super::{decode, dispatch::Level, loops};
use crate::{
    chunk::{Chunk, Column, Encoding, Lanes, Packed},
    expr::{Arithmetic, Comparison, Expr, QueryError, SourceLocation},
    value::{Value, ValueType},
};
use std::borrow::Cow;

/// Rows per batch, chosen so that a decoded batch fits in the L1 cache.
pub const BATCH_ROWS: usize = 2_048;

/// A range of rows of a chunk. `first` is a multiple of 64.
#[derive(Clone, Copy)]
pub struct Batch<'a> {
    pub chunk: &'a Chunk,
    pub first: usize,
    pub rows: usize,
    pub level: Level,
}

/// A validity mask with one byte per row; `None` if no value is missing.
pub type Validity = Option<Vec<u8>>;

/// The values of an expression.
pub struct Numbers<'a> {
    pub bits: Cow<'a, [u64]>,
    pub known: Validity,
}

/// The three-valued result of a condition.
pub struct Truth {
    pub holds: Vec<u8>,
    pub known: Validity,
}

fn and_validity(level: Level, left: Validity, right: Validity) -> Validity {
    match (left, right) {
        (Some(mut left), Some(right)) => {
            loops::and(level, &mut left, &right);
            Some(left)
        }
        (one, other) => one.or(other),
    }
}

impl<'a> Batch<'a> {
    pub fn column(&self, index: usize) -> &'a Column {
        &self.chunk.columns()[index]
    }

    fn words_of(&self, words: &'a [u64]) -> &'a [u64] {
        &words[self.first / 64..(self.first + self.rows).div_ceil(64)]
    }

    /// Which rows of a column have a value.
    pub fn present(&self, index: usize) -> Validity {
        let words = self.words_of(self.column(index).present()?.words());
        if words.iter().take(self.rows / 64).all(|word| *word == u64::MAX) && self.rows.is_multiple_of(64) {
            return None;
        }
        let mut known = vec![0; self.rows];
        loops::spread(self.level, words, &mut known);
        Some(known)
    }

    /// Clears the deleted rows in `mask`.
    pub fn without_deleted(&self, mask: &mut [u8]) {
        if let Some(deleted) = self.chunk.deleted() {
            let mut deleted_mask = vec![0; self.rows];
            loops::spread(self.level, self.words_of(deleted.words()), &mut deleted_mask);
            mask.iter_mut().zip(deleted_mask).for_each(|(mask, deleted_mask)| *mask &= !deleted_mask);
        }
    }

    /// The patterns of a column.
    pub fn patterns(&self, index: usize) -> Cow<'a, [u64]> {
        if let Encoding::Words(words) = self.column(index).encoding() {
            return Cow::Borrowed(&words[self.first..self.first + self.rows]);
        }
        let mut bits = vec![0; self.rows];
        decode::patterns(self.level, self.column(index), self.first, &mut bits);
        Cow::Owned(bits)
    }

    /// Evaluates a numeric expression. Booleans become 0 and 1.
    pub fn numbers(&self, expr: &Expr, selected: &[u8]) -> Result<Numbers<'a>, QueryError> {
        match expr {
            Expr::Column { index, .. } => Ok(Numbers { bits: self.patterns(*index), known: self.present(*index) }),
            Expr::Constant(value) => {
                let known = value.is_missing().then(|| vec![0; self.rows]);
                Ok(Numbers { bits: vec![value.pattern().unwrap_or(0); self.rows].into(), known })
            }
            Expr::Arithmetic { operator, left, right, place: location } => {
                let left = self.numbers(left, selected)?;
                let right = self.numbers(right, selected)?;
                let known = and_validity(self.level, left.known, right.known);
                if expr.kind() == ValueType::F64 {
                    return Ok(Numbers { bits: float_arithmetic(*operator, &left.bits, &right.bits).into(), known });
                }
                let (bits, known) = integer_arithmetic(*operator, &left.bits, &right.bits, known, selected, location)?;
                Ok(Numbers { bits: bits.into(), known })
            }
            Expr::ToFloat(inner) => self.mapped(inner, selected, |bits| (bits.cast_signed() as f64).to_bits()),
            Expr::Micros(inner) => self.numbers(inner, selected),
            Expr::Part(part, inner) => self.mapped(inner, selected, |bits| part.of(bits.cast_signed()).cast_unsigned()),
            Expr::Absolute(inner, _) if inner.kind() == ValueType::F64 => {
                self.mapped(inner, selected, |bits| bits & !(1 << 63))
            }
            Expr::Absolute(inner, location) => self
                .try_mapped(inner, selected, location, |bits| bits.cast_signed().checked_abs().map(i64::cast_unsigned)),
            Expr::ToWhole(inner, location) => self.try_mapped(inner, selected, location, |bits| {
                crate::number::whole(f64::from_bits(bits)).map(i64::cast_unsigned)
            }),
            condition => {
                let truth = self.truth(condition, selected)?;
                let bits: Vec<u64> = truth.holds.iter().map(|mask| u64::from(mask & 1)).collect();
                Ok(Numbers { bits: bits.into(), known: truth.known })
            }
        }
    }

    fn mapped(&self, inner: &Expr, selected: &[u8], map: impl Fn(u64) -> u64) -> Result<Numbers<'a>, QueryError> {
        let numbers = self.numbers(inner, selected)?;
        let bits: Vec<u64> = numbers.bits.iter().map(|bits| map(*bits)).collect();
        Ok(Numbers { bits: bits.into(), known: numbers.known })
    }

    fn try_mapped(
        &self,
        inner: &Expr,
        selected: &[u8],
        location: &SourceLocation,
        map: impl Fn(u64) -> Option<u64>,
    ) -> Result<Numbers<'a>, QueryError> {
        let numbers = self.numbers(inner, selected)?;
        let mut bits = Vec::with_capacity(self.rows);
        for (row, number) in numbers.bits.iter().enumerate() {
            let result = map(*number);
            let counts = selected[row] != 0 && numbers.known.as_ref().is_none_or(|known| known[row] != 0);
            if result.is_none() && counts {
                return Err(QueryError::Overflow { place: location.clone() });
            }
            bits.push(result.unwrap_or(0));
        }
        Ok(Numbers { bits: bits.into(), known: numbers.known })
    }

    /// Evaluates a condition.
    pub fn truth(&self, expr: &Expr, selected: &[u8]) -> Result<Truth, QueryError> {
        match expr {
            Expr::Compare { operator, left, right } => {
                if let (Expr::Column { index, .. }, Expr::Constant(value)) = (left.as_ref(), right.as_ref())
                    && let Some(truth) = self.against_constant(*operator, *index, value)
                {
                    return Ok(truth);
                }
                let is_float = left.kind() == ValueType::F64;
                let left = self.numbers(left, selected)?;
                let right = self.numbers(right, selected)?;
                let mut holds = vec![0; self.rows];
                loops::compare(self.level, *operator, is_float, &left.bits, &right.bits, &mut holds);
                Ok(self.truth_of(holds, and_validity(self.level, left.known, right.known)))
            }
            Expr::And(left, right) => {
                let left = self.truth(left, selected)?;
                let right = self.truth(right, selected)?;
                Ok(self.conjunction(left, right))
            }
            Expr::Or(left, right) => {
                let left = self.truth(left, selected)?;
                let right = self.truth(right, selected)?;
                Ok(self.negate(self.conjunction(self.negate(left), self.negate(right))))
            }
            Expr::Not(inner) => Ok(self.negate(self.truth(inner, selected)?)),
            Expr::IsMissing(inner) => Ok(Truth { holds: self.missing(inner, selected)?, known: None }),
            Expr::Text { column, test } => Ok(self.text(*column, |text| test.holds(text))),
            Expr::TextCompare { operator, left, right } => Ok(self.texts(*operator, *left, *right)),
            flags => {
                let numbers = self.numbers(flags, selected)?;
                let holds = numbers.bits.iter().map(|bits| if *bits == 0 { 0 } else { 0xFF }).collect();
                Ok(self.truth_of(holds, numbers.known))
            }
        }
    }

    fn truth_of(&self, mut holds: Vec<u8>, known: Validity) -> Truth {
        if let Some(known) = &known {
            loops::and(self.level, &mut holds, known);
        }
        Truth { holds, known }
    }

    /// Three-valued AND: the result is known if both sides are, or if either is known to be false.
    fn conjunction(&self, left: Truth, right: Truth) -> Truth {
        let known = match (&left.known, &right.known) {
            (None, None) => None,
            (left_known, right_known) => {
                let mut known = vec![0xFF; self.rows];
                for (row, known) in known.iter_mut().enumerate() {
                    let mine = left_known.as_ref().map_or(0xFF, |known| known[row]);
                    let theirs = right_known.as_ref().map_or(0xFF, |known| known[row]);
                    *known = (mine & theirs) | (mine & !left.holds[row]) | (theirs & !right.holds[row]);
                }
                Some(known)
            }
        };
        let mut holds = left.holds;
        loops::and(self.level, &mut holds, &right.holds);
        Truth { holds, known }
    }

    fn negate(&self, truth: Truth) -> Truth {
        let holds = truth.holds.iter().map(|mask| !mask).collect();
        self.truth_of(holds, truth.known)
    }

    fn missing(&self, inner: &Expr, selected: &[u8]) -> Result<Vec<u8>, QueryError> {
        let known = match inner {
            Expr::Column { index, .. } => self.present(*index),
            inner if inner.kind() == ValueType::Bool => self.truth(inner, selected)?.known,
            inner => self.numbers(inner, selected)?.known,
        };
        Ok(known.map_or_else(|| vec![0; self.rows], |known| known.iter().map(|mask| !mask).collect()))
    }

    /// Tests each dictionary entry once, then looks up the result by code.
    fn text(&self, column: usize, holds: impl Fn(&str) -> bool) -> Truth {
        let (dictionary, codes) = self.column(column).dictionary().expect("the query was checked against the schema");
        let answers: Vec<u8> = dictionary.iter().map(|text| if holds(text) { 0xFF } else { 0 }).collect();
        let mut numbers = vec![0; self.rows];
        codes.unpack(self.first, &mut numbers);
        let holds = numbers.iter().map(|code| answers.get(*code as usize).copied().unwrap_or(0)).collect();
        self.truth_of(holds, self.present(column))
    }

    fn texts(&self, operator: Comparison, left: usize, right: usize) -> Truth {
        let side = |column: usize| self.column(column).dictionary().expect("the query was checked");
        let (texts, codes) = side(left);
        let (other_texts, other_codes) = side(right);
        let known = and_validity(self.level, self.present(left), self.present(right));
        let holds = (0..self.rows).map(|row| {
            let one = codes.get(self.first + row) as usize;
            let other = other_codes.get(self.first + row) as usize;
            // In an all-missing column the dictionary is empty and the codes are out of range.
            let is_present = one < texts.len() && other < other_texts.len();
            let holds = is_present && operator.holds(texts.get(one).cmp(other_texts.get(other)));
            if holds { 0xFF } else { 0 }
        });
        self.truth_of(holds.collect(), known)
    }

    /// Compares packed numbers without unpacking them, by translating the constant to a range of codes.
    fn against_constant(&self, operator: Comparison, index: usize, value: &Value) -> Option<Truth> {
        let Encoding::Packed { base, numbers } = self.column(index).encoding() else { return None };
        let (low, high, is_inside) = code_range(operator, *base, value)?;
        let mut holds = vec![0_u8; self.rows];
        if low <= high {
            self.codes_within(numbers, low, high, &mut holds);
        }
        if !is_inside {
            holds.iter_mut().for_each(|mask| *mask = !*mask);
        }
        Some(self.truth_of(holds, self.present(index)))
    }

    fn codes_within(&self, numbers: &Packed, low: u32, high: u32, out: &mut [u8]) {
        let rows = self.first..self.first + self.rows;
        match numbers.lanes() {
            Lanes::U8(lanes) => {
                if let Ok(low) = u8::try_from(low) {
                    let high = u8::try_from(high).unwrap_or(u8::MAX);
                    loops::within(self.level, &lanes[rows], low, high - low, out);
                }
            }
            Lanes::U16(lanes) => {
                if let Ok(low) = u16::try_from(low) {
                    let high = u16::try_from(high).unwrap_or(u16::MAX);
                    loops::within(self.level, &lanes[rows], low, high - low, out);
                }
            }
            Lanes::U32(lanes) => loops::within(self.level, &lanes[rows], low, high - low, out),
            Lanes::Zero | Lanes::Narrow(..) => {
                if let Ok(low) = u8::try_from(low) {
                    let high = u8::try_from(high).unwrap_or(u8::MAX);
                    let codes = decode::narrow(self.level, numbers, self.first, self.rows);
                    loops::within(self.level, &codes, low, high - low, out);
                }
            }
        }
    }
}

/// Translates a comparison with a constant to an inclusive range of codes, and whether rows inside (or outside) it
/// pass. The range is empty if `low > high`.
pub fn code_range(operator: Comparison, base: i64, value: &Value) -> Option<(u32, u32, bool)> {
    let constant = i128::from(value.pattern()?.cast_signed()) - i128::from(base);
    let top = i128::from(u32::MAX);
    let (low, high, is_inside) = match operator {
        Comparison::Equal => (constant, constant, true),
        Comparison::NotEqual => (constant, constant, false),
        Comparison::Less => (0, constant - 1, true),
        Comparison::LessOrEqual => (0, constant, true),
        Comparison::Greater => (constant + 1, top, true),
        Comparison::GreaterOrEqual => (constant, top, true),
    };
    let low = low.max(0);
    let high = high.min(top);
    if low > high { Some((1, 0, is_inside)) } else { Some((low as u32, high as u32, is_inside)) }
}

fn float_arithmetic(operator: Arithmetic, left: &[u64], right: &[u64]) -> Vec<u64> {
    let zipped = |compute: fn(f64, f64) -> f64| {
        let pairs = left.iter().zip(right);
        pairs.map(|(left, right)| compute(f64::from_bits(*left), f64::from_bits(*right)).to_bits()).collect()
    };
    match operator {
        Arithmetic::Add => zipped(|left, right| left + right),
        Arithmetic::Subtract => zipped(|left, right| left - right),
        Arithmetic::Multiply => zipped(|left, right| left * right),
        Arithmetic::Divide => zipped(|left, right| left / right),
        Arithmetic::DivideWhole => zipped(|left, right| (left / right).trunc()),
        Arithmetic::Remainder => zipped(|left, right| left % right),
    }
}

fn integer_arithmetic(
    operator: Arithmetic,
    left: &[u64],
    right: &[u64],
    known: Validity,
    selected: &[u8],
    location: &SourceLocation,
) -> Result<(Vec<u64>, Validity), QueryError> {
    let pairs = || left.iter().zip(right).map(|(left, right)| (left.cast_signed(), right.cast_signed()));
    let divides = matches!(operator, Arithmetic::Divide | Arithmetic::DivideWhole | Arithmetic::Remainder);
    let known = if divides && right.contains(&0) {
        let mut known = known.unwrap_or_else(|| vec![0xFF; left.len()]);
        known.iter_mut().zip(right).for_each(|(known, right)| *known &= if *right == 0 { 0 } else { 0xFF });
        Some(known)
    } else {
        known
    };
    let compute: fn(i64, i64) -> (i64, bool) = match operator {
        Arithmetic::Add => i64::overflowing_add,
        Arithmetic::Subtract => i64::overflowing_sub,
        Arithmetic::Multiply => i64::overflowing_mul,
        Arithmetic::Divide | Arithmetic::DivideWhole => |left, right| {
            if right == 0 { (0, false) } else { left.overflowing_div(right) }
        },
        Arithmetic::Remainder => |left, right| (if right == 0 { 0 } else { left.wrapping_rem(right) }, false),
    };
    let mut bits = Vec::with_capacity(left.len());
    let mut has_overflow = false;
    for (row, (left, right)) in pairs().enumerate() {
        let (result, overflows) = compute(left, right);
        bits.push(result.cast_unsigned());
        let counts = selected[row] != 0 && known.as_ref().is_none_or(|known| known[row] != 0);
        has_overflow |= overflows && counts;
    }
    if has_overflow { Err(QueryError::Overflow { place: location.clone() }) } else { Ok((bits, known)) }
}
