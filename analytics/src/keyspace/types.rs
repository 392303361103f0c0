//! Profiles: the counts from which column types are resolved, and the released rules for that.
//!
//! **Invariant.** The result is a function of counts that add up across shards.

use super::shapes::{Shape, Shapes};
use crate::value::ValueType;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What a query does with a column, from the least to the most demanding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Usage {
    /// Groups by it, counts it, shows it, or treats it as text.
    Label,
    /// Tests it as true or false.
    Condition,
    /// Takes its minimum or maximum.
    Order,
    /// Computes with it, or compares it with a number.
    Number,
}

/// How many rows hold each type of value in one column. Rows without the field are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TypeCounts {
    /// Numbers without fraction or exponent that fit into 64 bits.
    pub integers: u64,
    /// Numbers with a fraction or an exponent.
    pub floats: u64,
    /// `true` and `false`.
    pub booleans: u64,
    /// Strings that parse as a timestamp.
    pub timestamps: u64,
    /// All other strings, and integers beyond 64 bits.
    pub texts: u64,
    /// Objects, arrays, and values that do not convert to the declared type.
    pub others: u64,
    /// `null`.
    pub nulls: u64,
    /// Of the texts, those that read as a number.
    pub numeric_texts: u64,
    /// Of the numeric texts, those that are not 64-bit integers.
    pub float_texts: u64,
    /// Of the numeric texts, those that would lose digits as a number, like `007`.
    pub codes: u64,
}

impl TypeCounts {
    /// The counts in the order of the fields.
    #[must_use]
    pub fn to_array(self) -> [u64; 10] {
        let TypeCounts { integers, floats, booleans, timestamps, texts, others, nulls, .. } = self;
        [integers, floats, booleans, timestamps, texts, others, nulls, self.numeric_texts, self.float_texts, self.codes]
    }

    /// The inverse of [`TypeCounts::to_array`].
    #[must_use]
    pub fn from_array(counts: [u64; 10]) -> TypeCounts {
        let [integers, floats, booleans, timestamps, texts, others, nulls, numeric_texts, float_texts, codes] = counts;
        TypeCounts { integers, floats, booleans, timestamps, texts, others, nulls, numeric_texts, float_texts, codes }
    }

    /// Adds the counts of other rows.
    pub fn add(&mut self, other: TypeCounts) {
        let mine = self.to_array();
        let theirs = other.to_array();
        *self = TypeCounts::from_array(std::array::from_fn(|index| mine[index] + theirs[index]));
    }

    fn scalars(self) -> u64 {
        self.integers + self.floats + self.booleans + self.timestamps + self.texts
    }

    /// Rows that have the field.
    #[must_use]
    pub fn total(self) -> u64 {
        self.scalars() + self.others + self.nulls
    }

    /// The type that all values have. Where they differ it is text, which holds them all, unless the query needs
    /// numbers or booleans and at least half of the values read as such. `None` if there is no value.
    #[must_use]
    pub fn kind(self, usage: Usage) -> Option<ValueType> {
        let all = self.scalars();
        let numbers = self.integers + self.floats;
        let needs_numbers = usage == Usage::Number || (usage == Usage::Order && self.codes == 0);
        Some(match () {
            () if all == 0 => return None,
            () if numbers == all || (needs_numbers && 2 * (numbers + self.numeric_texts) >= all) => {
                if self.floats + self.float_texts > 0 { ValueType::F64 } else { ValueType::I64 }
            }
            () if self.booleans == all || (usage == Usage::Condition && 2 * self.booleans >= all) => ValueType::Bool,
            () if self.timestamps == all => ValueType::Timestamp,
            () => ValueType::Text,
        })
    }

    /// Values that a column of `kind` cannot hold, and that therefore count as null.
    #[must_use]
    pub fn mismatched(self, kind: ValueType) -> u64 {
        let held = match kind {
            ValueType::I64 => self.integers + self.numeric_texts.saturating_sub(self.float_texts),
            ValueType::F64 => self.integers + self.floats + self.numeric_texts,
            ValueType::Bool => self.booleans,
            ValueType::Timestamp => self.timestamps,
            ValueType::Text => self.scalars(),
        };
        (self.scalars() + self.others).saturating_sub(held)
    }
}

/// Type statistics of some rows, for the columns of one [`super::Plan`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Profile {
    /// Live rows.
    pub rows: u64,
    /// Rows whose value is not JSON.
    pub not_json: u64,
    /// One entry for each column of the plan; may be empty if there are no rows.
    pub columns: Vec<TypeCounts>,
    /// Field names that occur, for suggestions. Filled only when a column of the plan does not occur.
    pub names: BTreeSet<String>,
    /// What `columns` sums up. Empty in a profile from a node of the released rules.
    pub(super) shapes: Vec<Shapes>,
    /// The keys of the rows whose value is the summary of a large collection.
    pub(super) summaries: Shapes,
}

/// The wire format of a [`Profile`].
#[derive(Serialize, Deserialize)]
struct EncodedProfile {
    rows: u64,
    not_json: u64,
    names: BTreeSet<String>,
    shapes: Vec<Shapes>,
    #[serde(default, skip_serializing_if = "Shapes::is_empty")]
    summaries: Shapes,
}

impl Profile {
    const NAMES_MAX: usize = 1_024;

    /// Adds the statistics of other rows.
    pub fn add(&mut self, other: &Profile) {
        self.rows += other.rows;
        self.not_json += other.not_json;
        self.summaries.add(&other.summaries);
        self.columns.resize(self.columns.len().max(other.columns.len()), TypeCounts::default());
        self.columns.iter_mut().zip(&other.columns).for_each(|(mine, theirs)| mine.add(*theirs));
        self.shapes.resize(self.shapes.len().max(other.shapes.len()), Shapes::default());
        self.shapes.iter_mut().zip(&other.shapes).for_each(|(mine, theirs)| mine.add(theirs));
        let room = Self::NAMES_MAX.saturating_sub(self.names.len());
        let new: Vec<String> = other.names.difference(&self.names).take(room).cloned().collect();
        self.names.extend(new);
    }

    /// Drops the counts that a node of feature version 5 cannot decode. They decide only warnings.
    pub fn restrict_to_v5(&mut self) {
        self.shapes.iter_mut().for_each(Shapes::restrict_to_v5);
    }

    /// The wire form, as JSON.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Profile { rows, not_json, names, shapes, summaries, .. } = self.clone();
        serde_json::to_vec(&EncodedProfile { rows, not_json, names, shapes, summaries }).expect("all keys are strings")
    }

    /// The inverse of [`Profile::encode`]; `None` if the bytes are no profile.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Profile> {
        let EncodedProfile { rows, not_json, names, shapes, summaries } = serde_json::from_slice(bytes).ok()?;
        let columns = shapes.iter().map(Shapes::type_counts).collect();
        Some(Profile { rows, not_json, columns, names, shapes, summaries })
    }

    pub(super) fn summary_rows(&self) -> u64 {
        self.summaries.count(&[Shape::Text])
    }

    pub(super) fn shapes(&self, index: usize) -> &Shapes {
        static NONE: Shapes = Shapes::NONE;
        self.shapes.get(index).unwrap_or(&NONE)
    }

    /// The counts of one column of the plan.
    #[must_use]
    pub fn column(&self, index: usize) -> TypeCounts {
        self.columns.get(index).copied().unwrap_or_default()
    }
}
