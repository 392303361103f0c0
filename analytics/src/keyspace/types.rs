//! Profiles: the counts from which column types are resolved.
//!
//! **Invariant.** The result is a function of counts that add up across shards.

use super::shapes::{Shape, Shapes};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The shapes under which a profile counts the rows whose value cannot be read.
pub(super) const LARGE_HASH: Shape = Shape::Text;
pub(super) const LARGE_ARRAY: Shape = Shape::ArrayText;
pub(super) const MALFORMED: Shape = Shape::Misfit;

/// How many rows hold each class of value in one column. Rows without the field are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TypeCounts {
    /// Strings, numbers and booleans.
    pub scalars: u64,
    /// Objects, arrays, and values that are not written as the declared type.
    pub others: u64,
    /// `null`.
    pub nulls: u64,
}

impl TypeCounts {
    pub(super) fn of(shapes: &Shapes) -> TypeCounts {
        TypeCounts {
            scalars: shapes.count_if(Shape::is_scalar),
            others: shapes.count(&[Shape::Array, Shape::Object, Shape::Whole, Shape::Misfit]),
            nulls: shapes.count(&[Shape::Null]),
        }
    }

    pub(super) fn add(&mut self, other: TypeCounts) {
        self.scalars += other.scalars;
        self.others += other.others;
        self.nulls += other.nulls;
    }

    /// Rows that have the field.
    #[must_use]
    pub fn total(self) -> u64 {
        self.scalars + self.others + self.nulls
    }
}

/// Type statistics of some rows, for the columns of one [`super::Plan`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Profile {
    /// Live rows.
    pub rows: u64,
    /// Those that count towards the plan's [row limit](super::Plan::row_limit), if it has one.
    pub accepted_rows: Option<u64>,
    /// Rows whose value begins like a JSON object, and is none.
    pub not_json: u64,
    /// One entry for each column of the plan; may be empty if there are no rows.
    pub columns: Vec<TypeCounts>,
    /// Field names that occur, for suggestions. Filled only when a column of the plan does not occur.
    pub names: BTreeSet<String>,
    /// What `columns` sums up.
    pub(super) shapes: Vec<Shapes>,
    /// The rows whose value is the summary of a large collection, as [`LARGE_HASH`] and [`LARGE_ARRAY`].
    pub(super) summaries: Shapes,
    /// Those of `not_json`, as [`MALFORMED`], for the key of one.
    pub(super) malformed: Shapes,
}

/// The wire format of a [`Profile`].
#[derive(Serialize, Deserialize)]
struct EncodedProfile {
    rows: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    accepted_rows: Option<u64>,
    not_json: u64,
    names: BTreeSet<String>,
    shapes: Vec<Shapes>,
    #[serde(default, skip_serializing_if = "Shapes::is_empty")]
    summaries: Shapes,
    #[serde(default, skip_serializing_if = "Shapes::is_empty")]
    malformed: Shapes,
}

impl Profile {
    const NAMES_MAX: usize = 1_024;

    /// Adds the statistics of other rows, without their [accepted rows](Profile::accepted_rows).
    pub fn add(&mut self, other: &Profile) {
        self.rows += other.rows;
        self.not_json += other.not_json;
        self.summaries.add(&other.summaries);
        self.malformed.add(&other.malformed);
        self.columns.resize(self.columns.len().max(other.columns.len()), TypeCounts::default());
        self.columns.iter_mut().zip(&other.columns).for_each(|(mine, theirs)| mine.add(*theirs));
        self.shapes.resize(self.shapes.len().max(other.shapes.len()), Shapes::default());
        self.shapes.iter_mut().zip(&other.shapes).for_each(|(mine, theirs)| mine.add(theirs));
        let room = Self::NAMES_MAX.saturating_sub(self.names.len());
        let new: Vec<String> = other.names.difference(&self.names).take(room).cloned().collect();
        self.names.extend(new);
    }

    /// Drops what a node of the last release does not know: the keys of its examples, and the accepted rows.
    pub fn downgrade(&mut self) {
        self.accepted_rows = None;
        self.malformed = Shapes::default();
        for shapes in self.shapes.iter_mut().chain([&mut self.summaries]) {
            shapes.forget_places();
        }
    }

    /// The wire form, as JSON.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Profile { rows, accepted_rows, not_json, names, shapes, summaries, malformed, .. } = self.clone();
        serde_json::to_vec(&EncodedProfile { rows, accepted_rows, not_json, names, shapes, summaries, malformed })
            .expect("all keys are strings")
    }

    /// The inverse of [`Profile::encode`]; `None` if the bytes are no profile.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Profile> {
        let EncodedProfile { rows, accepted_rows, not_json, names, shapes, summaries, malformed } =
            serde_json::from_slice(bytes).ok()?;
        let columns = shapes.iter().map(TypeCounts::of).collect();
        Some(Profile { rows, accepted_rows, not_json, columns, names, shapes, summaries, malformed })
    }

    pub(super) fn summary_rows(&self) -> u64 {
        self.summaries.count(&[LARGE_HASH, LARGE_ARRAY])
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
