//! Encoded column of a chunk, with its zone map.
//!
//! ```text
//!   Words       64 bits a row
//!   Packed      base + number of 0 to 32 bits            frame of reference
//!   Distinct    index in a list of 64-bit values          few values, far apart
//!   Runs        (value, last row + 1), …                  sorted, or constant for long
//!   Text        index in a dictionary of texts
//! ```
//!
//! **Invariant.** Every row has a readable bit pattern, which is meaningless if the value is missing. Every present
//! value lies within the zone map's bounds.

use super::{Dictionary, Packed, Selection};
use crate::value::{Value, ValueType};
use std::sync::Arc;

/// How the values are laid out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// 64-bit patterns.
    Words(Arc<[u64]>),
    /// `base + number`, for types whose bit patterns are integers.
    Packed {
        /// What every number is relative to.
        base: i64,
        /// The numbers.
        numbers: Packed,
    },
    /// Codes into a short list of patterns.
    Distinct {
        /// The patterns.
        values: Arc<[u64]>,
        /// One code per row.
        codes: Packed,
    },
    /// Runs of equal patterns.
    Runs {
        /// Where each run ends (exclusive), ascending; the last is the number of rows.
        ends: Arc<[u32]>,
        /// The pattern of each run.
        values: Arc<[u64]>,
    },
    /// Codes into a dictionary of texts.
    Text {
        /// The texts.
        dictionary: Dictionary,
        /// One code per row.
        codes: Packed,
    },
}

/// Statistics of a column in one chunk, used to skip chunks without reading them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneMap {
    /// The smallest present, non-NaN value; `Missing` if there is none.
    pub min: Value,
    /// The largest such value.
    pub max: Value,
    /// The number of missing values.
    pub missing: u32,
    /// The number of NaN values.
    pub nans: u32,
}

/// One column of one chunk. Clones share its memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    pub(super) kind: ValueType,
    pub(super) rows: usize,
    pub(super) encoding: Encoding,
    present: Option<Arc<Selection>>,
    pub(super) zone: ZoneMap,
    /// The bits of [`Column::magnitude_min`].
    magnitude_min: u64,
    identity: Arc<()>,
}

impl Column {
    pub(super) fn new(
        kind: ValueType,
        rows: usize,
        encoding: Encoding,
        present: Option<Selection>,
        zone: ZoneMap,
    ) -> Column {
        let magnitude_min = match &encoding {
            _ if kind != ValueType::F64 => 1.0_f64.to_bits(),
            Encoding::Words(values) | Encoding::Distinct { values, .. } | Encoding::Runs { values, .. } => {
                // Without the sign, bits are ordered as magnitudes.
                let magnitudes = values.iter().map(|bits| bits & (u64::MAX >> 1));
                magnitudes.filter(|bits| *bits != 0).fold(f64::INFINITY.to_bits(), u64::min)
            }
            Encoding::Packed { .. } | Encoding::Text { .. } => 0,
        };
        Column { kind, rows, encoding, present: present.map(Arc::new), zone, magnitude_min, identity: Arc::new(()) }
    }

    /// An allocation that exactly the clones of this column share. A GPU finds its copy of the column by it.
    #[cfg(feature = "gpu")]
    pub(crate) fn identity(&self) -> &Arc<()> {
        &self.identity
    }

    /// A lower bound on the magnitude of the numbers other than zero.
    pub(crate) fn magnitude_min(&self) -> f64 {
        f64::from_bits(self.magnitude_min)
    }

    /// The data type.
    #[must_use]
    pub fn kind(&self) -> ValueType {
        self.kind
    }

    /// The number of rows.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// The encoding.
    #[must_use]
    pub fn encoding(&self) -> &Encoding {
        &self.encoding
    }

    /// Which rows have a value; `None` = all.
    #[must_use]
    pub fn present(&self) -> Option<&Selection> {
        self.present.as_deref()
    }

    /// The zone map.
    #[must_use]
    pub fn zone(&self) -> &ZoneMap {
        &self.zone
    }

    /// The dictionary of a text column.
    #[must_use]
    pub fn dictionary(&self) -> Option<(&Dictionary, &Packed)> {
        match &self.encoding {
            Encoding::Text { dictionary, codes } => Some((dictionary, codes)),
            _ => None,
        }
    }

    /// The pattern of `row`; for text, its code.
    #[must_use]
    pub fn pattern(&self, row: usize) -> u64 {
        match &self.encoding {
            Encoding::Words(words) => words[row],
            Encoding::Packed { base, numbers } => base.wrapping_add(i64::from(numbers.get(row))).cast_unsigned(),
            Encoding::Distinct { values, codes } => values[codes.get(row) as usize],
            Encoding::Runs { ends, values } => values[ends.partition_point(|end| *end as usize <= row)],
            Encoding::Text { codes, .. } => u64::from(codes.get(row)),
        }
    }

    /// The value of `row`.
    #[must_use]
    pub fn get(&self, row: usize) -> Value {
        if self.present.as_ref().is_some_and(|present| !present.contains(row)) {
            return Value::Missing;
        }
        match &self.encoding {
            Encoding::Text { dictionary, codes } => Value::Text(dictionary.get(codes.get(row) as usize).into()),
            _ => Value::of_pattern(self.kind, self.pattern(row)),
        }
    }

    /// Writes the patterns of the rows from `first` on into `out`; for text, their codes. `first` is a multiple of 64.
    #[inline(always)]
    pub fn patterns(&self, first: usize, out: &mut [u64]) {
        match &self.encoding {
            Encoding::Words(words) => out.copy_from_slice(&words[first..first + out.len()]),
            Encoding::Packed { base, numbers } => {
                unpack_in_batches(numbers, first, out, |number| base.wrapping_add(i64::from(number)).cast_unsigned());
            }
            Encoding::Distinct { values, codes } => unpack_in_batches(codes, first, out, |code| values[code as usize]),
            Encoding::Runs { ends, values } => fill_runs(ends, values, first, out),
            Encoding::Text { codes, .. } => unpack_in_batches(codes, first, out, u64::from),
        }
    }

    /// The rows that have a value, each with its pattern.
    pub(crate) fn present_patterns(&self) -> impl Iterator<Item = (usize, u64)> {
        let mut patterns = vec![0; self.rows];
        self.patterns(0, &mut patterns);
        patterns.into_iter().enumerate().filter(|(row, _)| self.present.as_ref().is_none_or(|it| it.contains(*row)))
    }

    /// Memory used by the values, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let values = match &self.encoding {
            Encoding::Words(words) => words.len() * 8,
            Encoding::Packed { numbers, .. } => numbers.words().len() * 8,
            Encoding::Distinct { values, codes } => values.len() * 8 + codes.words().len() * 8,
            Encoding::Runs { ends, values } => ends.len() * 4 + values.len() * 8,
            Encoding::Text { dictionary, codes } => dictionary.bytes() + codes.words().len() * 8,
        };
        values + self.present.as_ref().map_or(0, |present| present.words().len() * 8)
    }
}

/// Unpacks a few numbers at a time, so that they are still in the cache when they are turned into patterns.
#[inline(always)]
fn unpack_in_batches(numbers: &Packed, first: usize, out: &mut [u64], pattern: impl Fn(u32) -> u64) {
    let mut batch = [0_u32; 256];
    for (index, out) in out.chunks_mut(batch.len()).enumerate() {
        let batch = &mut batch[..out.len()];
        numbers.unpack(first + index * 256, batch);
        for (to, from) in out.iter_mut().zip(batch) {
            *to = pattern(*from);
        }
    }
}

fn fill_runs(ends: &[u32], values: &[u64], first: usize, out: &mut [u64]) {
    let mut run = ends.partition_point(|end| *end as usize <= first);
    let mut at = 0;
    while at < out.len() {
        let until = (ends[run] as usize - first).min(out.len());
        out[at..until].fill(values[run]);
        at = until;
        run += 1;
    }
}
