//! Column encoding: picks the smallest layout for a column's values.
//!
//! **Invariant.** The choice depends only on the values, so the same rows always give the same bytes. Run-length
//! encoding needs a binary search per lookup, so it is chosen only if it halves the size of the next best layout.

use super::{Column, Dictionary, Encoding, Packed, Selection, ZoneMap, packed};
use crate::{
    intern::{Texts, WordInterner},
    value::{Value, ValueType, compare_numbers},
};
use std::cmp::Ordering;

/// The most distinct values for which dictionary encoding is tried.
const DISTINCT_MAX: usize = 4_096;

impl Column {
    /// A column without any value.
    pub(crate) fn nulls(kind: ValueType, rows: usize) -> Column {
        match kind {
            ValueType::Text => Column::of_codes(&Texts::default(), &vec![0; rows], Selection::none(rows)),
            kind => Column::of_patterns(kind, vec![0; rows], Selection::none(rows)),
        }
    }

    /// Encodes the bit patterns of one column. `present` marks the rows that have a value.
    ///
    /// # Panics
    /// If `patterns` and `present` differ in length, or `kind` is text.
    #[must_use]
    pub fn of_patterns(kind: ValueType, mut patterns: Vec<u64>, present: Selection) -> Column {
        assert_eq!(patterns.len(), present.rows(), "expected one presence bit per value");
        assert!(kind != ValueType::Text, "text is encoded through its dictionary");
        let rows = patterns.len();
        fill_gaps(&mut patterns, &present);
        let zone = zone_of(kind, &patterns, &present);
        let encoding = if kind == ValueType::F64 { encode_numbers(patterns) } else { encode_integers(patterns) };
        Column::new(kind, rows, encoding, some_if_gaps(present), zone)
    }

    /// Encodes a text column. `codes` has one index per row into `texts`, which are distinct and in any order.
    ///
    /// # Panics
    /// If a code has no text.
    #[must_use]
    pub fn of_codes(texts: &Texts, codes: &[u32], present: Selection) -> Column {
        assert_eq!(codes.len(), present.rows(), "expected one presence bit per value");
        let mut order: Vec<u32> = (0..u32::try_from(texts.len()).expect("codes have 32 bits")).collect();
        order.sort_unstable_by_key(|code| texts.get(*code as usize));
        let mut rank_of = vec![0_u32; texts.len()];
        for (rank, code) in (0_u32..).zip(&order) {
            rank_of[*code as usize] = rank;
        }
        let sorted = order.iter().map(|code| texts.get(*code as usize));
        let dictionary = Dictionary::of_sorted(sorted).expect("distinct texts of one chunk");
        let bits = packed::width_for(texts.len().saturating_sub(1) as u64).expect("codes have 32 bits");
        let has = |row: usize| present.contains(row);
        let ranks = codes.iter().enumerate().map(|(row, code)| if has(row) { rank_of[*code as usize] } else { 0 });
        let codes = Packed::pack(bits, ranks, codes.len());
        let end = |text: Option<&str>| text.map_or(Value::Missing, |text| Value::Text(text.into()));
        let missing = (present.rows() as u64 - present.count()) as u32;
        let zone =
            ZoneMap { min: end(dictionary.iter().next()), max: end(dictionary.iter().next_back()), missing, nans: 0 };
        let rows = present.rows();
        let encoding = Encoding::Text { dictionary, codes };
        Column::new(ValueType::Text, rows, encoding, some_if_gaps(present), zone)
    }
}

fn some_if_gaps(present: Selection) -> Option<Selection> {
    (present.count() < present.rows() as u64).then_some(present)
}

/// Fills each missing value with the previous one, which neither breaks a run nor widens the range.
fn fill_gaps(patterns: &mut [u64], present: &Selection) {
    if present.count() == present.rows() as u64 {
        return;
    }
    let mut last = (0..patterns.len()).find(|row| present.contains(*row)).map_or(0, |row| patterns[row]);
    for (row, pattern) in patterns.iter_mut().enumerate() {
        if present.contains(row) {
            last = *pattern;
        } else {
            *pattern = last;
        }
    }
}

fn zone_of(kind: ValueType, patterns: &[u64], present: &Selection) -> ZoneMap {
    let missing = (present.rows() as u64 - present.count()) as u32;
    let nothing = ZoneMap { min: Value::Missing, max: Value::Missing, missing, nans: 0 };
    // Missing values were filled with present ones, so only an all-missing column needs special handling.
    if present.count() == 0 {
        return nothing;
    }
    if kind == ValueType::F64 {
        let is_present = |row: &usize| present.contains(*row);
        let numbers = || (0..patterns.len()).filter(is_present).map(|row| f64::from_bits(patterns[row]));
        let nans = numbers().filter(|number| number.is_nan()).count() as u32;
        let non_nan = || numbers().filter(|number| !number.is_nan());
        let pick = |wanted: Ordering| {
            let better = |best: f64, next: f64| if compare_numbers(next, best) == wanted { next } else { best };
            non_nan().reduce(better).map_or(Value::Missing, Value::F64)
        };
        return ZoneMap { min: pick(Ordering::Less), max: pick(Ordering::Greater), missing, nans };
    }
    let (min, max) = integer_range(patterns);
    let value = |number: i64| Value::of_pattern(kind, number.cast_unsigned());
    ZoneMap { min: value(min), max: value(max), missing, nans: 0 }
}

fn integer_range(patterns: &[u64]) -> (i64, i64) {
    patterns.iter().fold((i64::MAX, i64::MIN), |(min, max), pattern| {
        let number = pattern.cast_signed();
        (min.min(number), max.max(number))
    })
}

fn encode_integers(patterns: Vec<u64>) -> Encoding {
    if patterns.is_empty() {
        return Encoding::Words([].into());
    }
    let (min, max) = integer_range(&patterns);
    let Some(bits) = packed::width_for(max.wrapping_sub(min).cast_unsigned()) else {
        return encode_numbers(patterns);
    };
    let best_bytes = packed::words_for(patterns.len(), bits) * 8;
    if let Some(runs) = runs_within(&patterns, best_bytes / 2) {
        return runs;
    }
    if bits == 32
        && let Some(distinct) = distinct_within(&patterns, best_bytes)
    {
        return distinct;
    }
    let offset = |pattern: &u64| pattern.cast_signed().wrapping_sub(min) as u32;
    Encoding::Packed { base: min, numbers: Packed::pack(bits, patterns.iter().map(offset), patterns.len()) }
}

fn encode_numbers(patterns: Vec<u64>) -> Encoding {
    let bytes = patterns.len() * 8;
    runs_within(&patterns, bytes / 4)
        .or_else(|| distinct_within(&patterns, bytes))
        .unwrap_or_else(|| Encoding::Words(padded(patterns)))
}

/// Pads to an even length, because a 16-byte load may read one word past an odd number of rows.
fn padded(mut patterns: Vec<u64>) -> std::sync::Arc<[u64]> {
    if patterns.len() % 2 == 1 {
        patterns.push(0);
    }
    patterns.into()
}

/// Run-length encoding, if it takes fewer than `bytes_max` bytes.
fn runs_within(patterns: &[u64], bytes_max: usize) -> Option<Encoding> {
    let changes = patterns.windows(2).filter(|pair| pair[0] != pair[1]).count();
    if (changes + 1) * 12 >= bytes_max {
        return None;
    }
    let mut ends = Vec::with_capacity(changes + 1);
    let mut values = Vec::with_capacity(changes + 1);
    for (row, pattern) in (1_u32..).zip(patterns) {
        if values.last() == Some(pattern) {
            *ends.last_mut()? = row;
        } else {
            values.push(*pattern);
            ends.push(row);
        }
    }
    Some(Encoding::Runs { ends: ends.into(), values: values.into() })
}

/// Dictionary encoding, if it takes fewer than `bytes_max` bytes.
fn distinct_within(patterns: &[u64], bytes_max: usize) -> Option<Encoding> {
    if patterns.is_empty() {
        return None;
    }
    let mut interner = WordInterner::default();
    let mut codes = Vec::with_capacity(patterns.len());
    for pattern in patterns {
        codes.push(interner.intern(*pattern, 0));
        if interner.len() > DISTINCT_MAX {
            return None;
        }
    }
    let bits = packed::width_for(interner.len() as u64 - 1)?;
    let bytes = interner.len() * 8 + packed::words_for(patterns.len(), bits) * 8;
    if bytes >= bytes_max {
        return None;
    }
    let values = interner.keys().iter().map(|(pattern, _)| *pattern).collect();
    Some(Encoding::Distinct { values, codes: Packed::pack(bits, codes.into_iter(), patterns.len()) })
}
