//! Group keys on the device: how a row's key is packed into words, and how many distinct keys to expect.
//!
//! Each column gives a code: a text's number in a dictionary of the whole scan, or a number's distance from the
//! column's minimum. The last code stands for a missing value. As many codes as fit are the digits of one word, in
//! mixed radix. A *dense* key is one word with few unused values, and is itself the slot in the group table. Any other
//! key is *hashed*, and its words are stored plus one, because zero marks a free slot.
//!
//! **Invariant.** Two rows have the same words if and only if their keys are equal. The estimate changes no result.

use crate::{
    chunk::Chunk,
    intern::{TextInterner, mix, text_hash},
    kernel::{
        cpu::loops::{of_ordered, ordered},
        offload::Unsupported,
    },
    value::{Value, ValueType},
};
use std::sync::Arc;

/// The most words of a key. A thread holds them in registers, or on the interpreter's stack.
const WORDS_MAX: usize = 4;

/// A key with at most this many possible values is dense, and its rows are not sampled.
const SMALL_KEYS_MAX: usize = 4_096;

/// A larger key is dense if it has at most this many possible values for each expected group.
const SPARSITY_MAX: usize = 8;

/// One column of a key.
pub struct KeyColumn {
    /// The column's index in the schema.
    pub index: usize,
    pub kind: ValueType,
    /// Subtracted from a number to give its code. An f64 is first made an order-preserving integer.
    pub min: i64,
    /// The code of a missing value, which is the largest.
    pub missing: u64,
    /// The word of the key that holds the code, and what the code is multiplied by.
    pub word: usize,
    pub stride: u64,
    texts: TextInterner,
}

impl KeyColumn {
    /// `None` if the codes do not fit a word, which takes both ends of the range of i64.
    fn new(index: usize, chunks: &[&Arc<Chunk>]) -> Option<KeyColumn> {
        let columns = chunks.iter().map(|chunk| &chunk.columns()[index]);
        let kind = chunks.first().map_or(ValueType::I64, |chunk| chunk.columns()[index].kind());
        let mut texts = TextInterner::default();
        let (min, max) = match kind {
            ValueType::Text => {
                for (dictionary, _) in columns.filter_map(|column| column.dictionary()) {
                    for text in dictionary.iter() {
                        texts.intern(text);
                    }
                }
                (0, texts.texts().len() as i64 - 1)
            }
            ValueType::F64 => (ordered(f64::NEG_INFINITY.to_bits()), ordered(f64::NAN.to_bits())),
            ValueType::I64 | ValueType::Bool | ValueType::Timestamp => {
                let ends = columns.flat_map(|column| [&column.zone().min, &column.zone().max]);
                let ends = ends.filter_map(Value::pattern).map(u64::cast_signed);
                (ends.clone().min().unwrap_or(0), ends.max().unwrap_or(0))
            }
        };
        let codes = u64::try_from(i128::from(max) - i128::from(min) + 2).ok()?;
        Some(KeyColumn { index, kind, min, missing: codes - 1, word: 0, stride: 1, texts })
    }

    /// The code of each text in the chunk's dictionary; empty for a column of numbers.
    pub fn translation(&self, chunk: &Chunk) -> Vec<u32> {
        let Some((dictionary, _)) = chunk.columns()[self.index].dictionary() else { return Vec::new() };
        dictionary.iter().map(|text| self.texts.find(text).expect("every chunk's texts are known")).collect()
    }

    fn value(&self, code: u64) -> Value {
        let number = self.min.wrapping_add_unsigned(code);
        match self.kind {
            _ if code == self.missing => Value::Missing,
            ValueType::Text => Value::Text(self.texts.texts().get(code as usize).into()),
            ValueType::F64 => Value::F64(of_ordered(number)),
            kind => Value::of_pattern(kind, number.cast_unsigned()),
        }
    }
}

/// The key of a scan. The default has no columns.
#[derive(Default)]
pub struct KeyLayout {
    pub columns: Vec<KeyColumn>,
    /// The number of possible keys, if they are dense.
    pub dense: Option<usize>,
    /// The words that a slot stores of its key; none if it is dense.
    pub hashed_words: usize,
    /// An estimate of the groups, and an upper bound. Both ignore the filter.
    pub groups_expected: usize,
    pub groups_max: usize,
}

impl KeyLayout {
    /// The layout of a key of these columns.
    pub fn new(indices: &[usize], chunks: &[&Arc<Chunk>]) -> Result<KeyLayout, Unsupported> {
        let too_wide = || Unsupported::Feature("such a wide group key".to_owned());
        let mut columns = Vec::new();
        let mut word = 0;
        let mut stride = 1_u64;
        for index in indices {
            let column = KeyColumn::new(*index, chunks).ok_or_else(too_wide)?;
            let codes = column.missing + 1;
            if stride.checked_mul(codes).is_none() {
                word += 1;
                stride = 1;
            }
            columns.push(KeyColumn { word, stride, ..column });
            stride *= codes;
        }
        if word >= WORDS_MAX {
            return Err(too_wide());
        }
        let possible = if word == 0 { usize::try_from(stride).unwrap_or(usize::MAX) } else { usize::MAX };
        let rows = chunks.iter().map(|chunk| chunk.rows()).sum::<usize>().max(1);
        let groups_max = possible.min(rows);
        let mut groups_expected = groups_max;
        if possible > SMALL_KEYS_MAX {
            groups_expected = estimate_groups(indices, chunks, rows).clamp(1, groups_max);
        }
        let is_dense = possible <= SMALL_KEYS_MAX.max(groups_expected * SPARSITY_MAX);
        let hashed_words = if is_dense { 0 } else { word + 1 };
        Ok(KeyLayout { columns, dense: is_dense.then_some(possible), hashed_words, groups_expected, groups_max })
    }

    /// The columns of each word.
    pub fn words(&self) -> impl Iterator<Item = &[KeyColumn]> {
        self.columns.chunk_by(|one, other| one.word == other.word)
    }

    /// The key of a slot with these words; `None` if no row can have it.
    pub fn decode(&self, slot: u64, words: &[u64]) -> Option<Vec<Value>> {
        let stored = &words[words.len() - self.hashed_words..];
        let mut key = Vec::with_capacity(self.columns.len());
        for (word, columns) in self.words().enumerate() {
            let mut rest = if stored.is_empty() { slot } else { stored[word].checked_sub(1)? };
            for column in columns {
                key.push(column.value(rest % (column.missing + 1)));
                rest /= column.missing + 1;
            }
            if rest > 0 {
                return None;
            }
        }
        Some(key)
    }
}

/// Estimates the distinct keys from a sample, with the bias-corrected Chao1 estimator: many keys that were drawn once,
/// beside few that were drawn twice, mean many that were not drawn. It is too low for skewed keys. A sample of twice
/// the square root of the rows has a few repeats even if all keys differ.
fn estimate_groups(indices: &[usize], chunks: &[&Arc<Chunk>], rows: usize) -> usize {
    let draws = (2 * rows.isqrt()).max(256);
    let mut hashes: Vec<u64> = Vec::new();
    for chunk in chunks {
        for _ in 0..(draws * chunk.rows()).div_ceil(rows) {
            let row = mix(hashes.len() as u64) as usize % chunk.rows();
            let words = indices.iter().map(|index| match chunk.columns()[*index].get(row) {
                Value::Text(text) => text_hash(&text),
                value => value.pattern().unwrap_or(u64::MAX),
            });
            hashes.push(words.fold(0, |hash, word| mix(hash ^ word)));
        }
    }
    hashes.sort_unstable();
    let counts: Vec<usize> = hashes.chunk_by(|one, other| one == other).map(<[u64]>::len).collect();
    let once = counts.iter().filter(|count| **count == 1).count();
    let twice = counts.iter().filter(|count| **count == 2).count();
    counts.len() + once * once.saturating_sub(1) / (2 * (twice + 1))
}
