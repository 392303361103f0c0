//! Type resolution: which type a column has when its values differ.
//!
//! **Invariant.** The result is a function of counts that add up across shards.

use crate::value::Kind;
use std::collections::BTreeSet;

/// How many rows hold each type of value in one column. Rows without the field are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TypeCounts {
    /// Numbers without fraction or exponent that fit into 64 bits.
    pub integers: u64,
    /// All other numbers.
    pub floats: u64,
    /// `true` and `false`.
    pub booleans: u64,
    /// Strings that parse as a timestamp.
    pub timestamps: u64,
    /// All other strings.
    pub texts: u64,
    /// Objects, arrays, and values that do not convert to the declared type.
    pub others: u64,
    /// `null`.
    pub nulls: u64,
}

impl TypeCounts {
    /// The counts in the order of the fields.
    #[must_use]
    pub fn to_array(self) -> [u64; 7] {
        [self.integers, self.floats, self.booleans, self.timestamps, self.texts, self.others, self.nulls]
    }

    /// The inverse of [`TypeCounts::to_array`].
    #[must_use]
    pub fn from_array([integers, floats, booleans, timestamps, texts, others, nulls]: [u64; 7]) -> TypeCounts {
        TypeCounts { integers, floats, booleans, timestamps, texts, others, nulls }
    }

    /// Adds the counts of other rows.
    pub fn add(&mut self, other: TypeCounts) {
        let (mine, theirs) = (self.to_array(), other.to_array());
        *self = TypeCounts::from_array(std::array::from_fn(|index| mine[index] + theirs[index]));
    }

    /// Rows that have the field.
    #[must_use]
    pub fn total(self) -> u64 {
        self.to_array().iter().sum()
    }

    /// The most frequent of number, string and boolean, ties in that order. Numbers are i64 unless one is a float;
    /// strings are timestamps if all of them are. `None` if there is no such value.
    #[must_use]
    pub fn kind(self) -> Option<Kind> {
        let (numbers, strings) = (self.integers + self.floats, self.timestamps + self.texts);
        match numbers.max(strings).max(self.booleans) {
            0 => None,
            most if most == numbers => Some(if self.floats > 0 { Kind::F64 } else { Kind::I64 }),
            most if most == strings => Some(if self.texts > 0 { Kind::Text } else { Kind::Timestamp }),
            _ => Some(Kind::Bool),
        }
    }

    /// Values that a column of `kind` cannot hold, and that therefore count as null.
    #[must_use]
    pub fn mismatched(self, kind: Kind) -> u64 {
        let held = match kind {
            Kind::I64 => self.integers,
            Kind::F64 => self.integers + self.floats,
            Kind::Bool => self.booleans,
            Kind::Timestamp => self.timestamps,
            Kind::Text => self.timestamps + self.texts,
        };
        self.total() - self.nulls - held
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
}

impl Profile {
    const NAMES_MAX: usize = 1_024;

    /// Adds the statistics of other rows.
    pub fn add(&mut self, other: &Profile) {
        self.rows += other.rows;
        self.not_json += other.not_json;
        self.columns.resize(self.columns.len().max(other.columns.len()), TypeCounts::default());
        self.columns.iter_mut().zip(&other.columns).for_each(|(mine, theirs)| mine.add(*theirs));
        let room = Self::NAMES_MAX.saturating_sub(self.names.len());
        let new: Vec<String> = other.names.difference(&self.names).take(room).cloned().collect();
        self.names.extend(new);
    }

    /// The counts of one column of the plan.
    #[must_use]
    pub fn column(&self, index: usize) -> TypeCounts {
        self.columns.get(index).copied().unwrap_or_default()
    }
}
