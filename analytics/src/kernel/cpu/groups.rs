//! Group-by numbering: maps each row's key to a small group number.
//!
//! - Dense: the code range of every key column is known in advance (from dictionaries for text, from zone maps for
//!   integers). The number is `code + range × (code + range × …)`.
//! - Hashed: otherwise, column by column. A hash table turns the values of a column without such a range into codes,
//!   and another one numbers the pairs (number so far, code). A single column of ids needs only the first.
//!
//! **Invariant.** Two rows have the same number if and only if their keys are equal; missing values are equal to each
//! other. Dense numbers are the same in every span.

use super::{decode, eval::Batch, hash_table::HashTable, loops};
use crate::{
    aggregate::check_groups,
    chunk::{Chunk, Encoding},
    expr::{Query, QueryError},
    intern::TextInterner,
    limits::Limits,
    value::{Value, ValueType},
};
use std::sync::Arc;

/// The most groups for dense numbering, which allocates a slot per possible group.
const DENSE_MAX: u64 = 1 << 20;

/// How one key column is mapped to codes.
#[derive(Debug)]
enum Codes {
    /// Text: one code per distinct string across all chunks.
    Texts(TextInterner),
    /// Integers: the offset from the minimum.
    Range { min: i64, values: u32 },
    /// Anything else: the bit pattern, interned on first occurrence.
    Patterns,
}

/// How rows are grouped; the same for all spans.
#[derive(Debug)]
pub struct GroupKeys {
    columns: Vec<(usize, ValueType, Codes)>,
    /// How many dense numbers there are; `None` = hashed.
    dense: Option<usize>,
}

impl GroupKeys {
    pub fn new<'a>(query: &Query, chunks: impl Iterator<Item = &'a Arc<Chunk>> + Clone) -> GroupKeys {
        let mut columns = Vec::new();
        for index in &query.groups {
            let of_column = chunks.clone().map(|chunk| &chunk.columns()[*index]);
            let kind = of_column.clone().next().map_or(ValueType::I64, crate::chunk::Column::kind);
            let codes = match kind {
                ValueType::Text => {
                    let mut texts = TextInterner::default();
                    of_column.filter_map(|column| column.dictionary()).for_each(|(dictionary, _)| {
                        for text in dictionary.iter() {
                            texts.intern(text);
                        }
                    });
                    Codes::Texts(texts)
                }
                ValueType::F64 => Codes::Patterns,
                ValueType::I64 | ValueType::Bool | ValueType::Timestamp => {
                    let end = |value: &Value| value.pattern().map(u64::cast_signed);
                    let min = of_column.clone().filter_map(|column| end(&column.zone().min)).min();
                    let max = of_column.filter_map(|column| end(&column.zone().max)).max();
                    let min = min.unwrap_or(0);
                    let max = max.unwrap_or(0);
                    let values = max.checked_sub(min).filter(|span| span.cast_unsigned() < DENSE_MAX);
                    values.map_or(Codes::Patterns, |span| Codes::Range { min, values: span as u32 + 1 })
                }
            };
            columns.push((*index, kind, codes));
        }
        let size = columns.iter().try_fold(1_u64, |size, (_, _, codes)| Some(size.saturating_mul(codes.size()?)));
        let dense = size.filter(|size| *size <= DENSE_MAX).map(|size| size as usize);
        GroupKeys { columns, dense }
    }

    /// Falls back to hashing if dense numbering would allocate more than `groups_max` groups.
    pub fn dense_up_to(self, groups_max: usize) -> GroupKeys {
        GroupKeys { dense: self.dense.filter(|size| *size <= groups_max.max(1)), ..self }
    }

    /// How many dense numbers there are.
    pub fn dense(&self) -> Option<usize> {
        self.dense
    }

    /// Whether the query has no `group by`.
    pub fn is_ungrouped(&self) -> bool {
        self.columns.is_empty()
    }

    /// The minimum key, if the key is a single dense integer column.
    pub fn only_range(&self) -> Option<i64> {
        match (&self.columns[..], self.dense) {
            ([(_, _, Codes::Range { min, .. })], Some(_)) => Some(*min),
            _ => None,
        }
    }

    /// For a text key column, maps the chunk's dictionary codes to scan-wide codes.
    pub fn translation(&self, position: usize, chunk: &Chunk) -> Vec<u32> {
        let (index, _, codes) = &self.columns[position];
        match (codes, chunk.columns()[*index].dictionary()) {
            (Codes::Texts(texts), Some((dictionary, _))) => {
                dictionary.iter().map(|text| texts.find(text).expect("every chunk's texts are known")).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Writes the key of a group number into `key`, which is empty.
    pub fn key(&self, number: u32, tables: &[KeyTables], key: &mut Vec<Value>) {
        if self.dense.is_some() {
            let mut rest = u64::from(number);
            for (_, kind, codes) in self.columns.iter().rev() {
                let size = codes.size().expect("dense columns have a size");
                key.push(codes.value(*kind, rest % size));
                rest /= size;
            }
        } else {
            let mut number = number;
            for ((_, kind, codes), tables) in self.columns.iter().zip(tables).rev() {
                let mut code = number;
                if let Some(pair) = tables.pairs.as_ref().and_then(|pairs| pairs.word(number)) {
                    number = (pair >> 32) as u32;
                    code = pair as u32;
                }
                let word = match codes {
                    Codes::Patterns => tables.patterns.word(code),
                    Codes::Texts(_) | Codes::Range { .. } => Some(u64::from(code)),
                };
                key.push(word.map_or(Value::Missing, |word| codes.value(*kind, word)));
            }
        }
        key.reverse();
    }
}

impl Codes {
    /// The number of codes, including one for a missing value; `None` if unknown.
    fn size(&self) -> Option<u64> {
        match self {
            Codes::Texts(texts) => Some(texts.texts().len() as u64 + 1),
            Codes::Range { values, .. } => Some(u64::from(*values) + 1),
            Codes::Patterns => None,
        }
    }

    fn value(&self, kind: ValueType, code: u64) -> Value {
        match self {
            Codes::Texts(texts) if code == texts.texts().len() as u64 => Value::Missing,
            Codes::Texts(texts) => Value::Text(texts.texts().get(code as usize).into()),
            Codes::Range { values, .. } if code == u64::from(*values) => Value::Missing,
            Codes::Range { min, .. } => Value::of_pattern(kind, min.wrapping_add(code.cast_signed()).cast_unsigned()),
            Codes::Patterns => Value::of_pattern(kind, code),
        }
    }
}

/// The hash tables of one key column.
#[derive(Debug)]
pub struct KeyTables {
    /// For [`Codes::Patterns`], each value's code. That of a missing value is 0.
    patterns: HashTable,
    /// `None` for a first column of patterns, whose codes are the numbers so far.
    pairs: Option<HashTable>,
}

/// Per-span state for numbering groups.
#[derive(Debug)]
pub struct GroupNumbering<'a> {
    keys: &'a GroupKeys,
    tables: Vec<KeyTables>,
    /// Per text key column, the mapping from the current chunk's codes to scan-wide codes.
    translations: Vec<Vec<u32>>,
}

impl<'a> GroupNumbering<'a> {
    pub fn new(keys: &'a GroupKeys) -> GroupNumbering<'a> {
        let tables = keys.columns.iter().enumerate().map(|(position, (_, _, codes))| KeyTables {
            patterns: HashTable::default(),
            pairs: (position > 0 || codes.size().is_some()).then(HashTable::default),
        });
        GroupNumbering { keys, tables: tables.collect(), translations: Vec::new() }
    }

    pub fn tables(&self) -> &[KeyTables] {
        &self.tables
    }

    /// One more than the highest group number so far, or than the highest possible one if dense.
    pub fn count(&self) -> usize {
        let highest = |tables: &KeyTables| tables.pairs.as_ref().unwrap_or(&tables.patterns).count();
        self.keys.dense.unwrap_or_else(|| self.tables.last().map_or(0, highest) + 1)
    }

    /// Prepares for the batches of `chunk`.
    pub fn start_chunk(&mut self, chunk: &Chunk) {
        self.translations.clear();
        self.translations.extend((0..self.keys.columns.len()).map(|position| self.keys.translation(position, chunk)));
    }

    /// Computes each row's group number. The number of an unselected row is meaningless.
    ///
    /// # Errors
    /// If the number of groups exceeds its limit.
    pub fn numbers(
        &mut self,
        batch: &Batch<'_>,
        selected: &[u8],
        limits: &Limits,
        out: &mut Vec<u32>,
    ) -> Result<(), QueryError> {
        out.clear();
        out.resize(batch.rows, 0);
        match self.keys.dense {
            Some(_) => self.dense_numbers(batch, out),
            None => {
                self.hashed_numbers(batch, selected, out);
                check_groups(self.count() - 1, limits)?;
            }
        }
        Ok(())
    }

    fn dense_numbers(&self, batch: &Batch<'_>, out: &mut [u32]) {
        for (position, (index, _, codes)) in self.keys.columns.iter().enumerate() {
            let later = &self.keys.columns[position + 1..];
            let stride = later.iter().map(|(_, _, codes)| codes.size().expect("dense")).product::<u64>() as u32;
            let missing = codes.size().expect("dense") as u32 - 1;
            let column = batch.column(*index);
            // Without missing values, packed numbers are added directly, which saves a pass.
            if let (None, Encoding::Packed { base, numbers }, Codes::Range { min, .. }) =
                (column.present(), column.encoding(), codes)
            {
                let offset = base.wrapping_sub(*min) as u32;
                decode::add_packed(batch.level, numbers, batch.first, offset, stride, out);
                continue;
            }
            let codes = self.codes(batch, position, missing);
            loops::add_indices(batch.level, &codes, 0, stride, out);
        }
    }

    /// The code of each row in one column.
    fn codes(&self, batch: &Batch<'_>, position: usize, missing: u32) -> Vec<u32> {
        let (index, _, codes) = &self.keys.columns[position];
        let patterns = batch.patterns(*index);
        let mut out: Vec<u32> = match codes {
            Codes::Texts(_) => {
                let translation = &self.translations[position];
                patterns.iter().map(|code| translation.get(*code as usize).copied().unwrap_or(missing)).collect()
            }
            Codes::Range { min, .. } => {
                patterns.iter().map(|pattern| pattern.cast_signed().wrapping_sub(*min) as u32).collect()
            }
            Codes::Patterns => patterns.iter().map(|pattern| *pattern as u32).collect(),
        };
        if let Some(known) = batch.present(*index) {
            out.iter_mut().zip(known).for_each(|(code, known)| *code = if known == 0 { missing } else { *code });
        }
        out
    }

    fn hashed_numbers(&mut self, batch: &Batch<'_>, selected: &[u8], out: &mut [u32]) {
        let keys = self.keys;
        for (position, (index, _, codes)) in keys.columns.iter().enumerate() {
            let codes = match codes.size() {
                Some(size) => self.codes(batch, position, size as u32 - 1),
                None => {
                    let mut known = batch.present(*index);
                    if let Some(known) = &mut known {
                        loops::and(batch.level, known, selected);
                    }
                    let mask = known.as_deref().unwrap_or(selected);
                    let mut codes = vec![0; batch.rows];
                    self.tables[position].patterns.number(&batch.patterns(*index), mask, &mut codes);
                    codes
                }
            };
            match &mut self.tables[position].pairs {
                Some(table) => {
                    let pair = |(number, code): (&u32, u32)| (u64::from(*number) << 32) | u64::from(code);
                    let pairs: Vec<u64> = out.iter().zip(codes).map(pair).collect();
                    table.number(&pairs, selected, out);
                }
                None => out.copy_from_slice(&codes),
            }
        }
    }
}
