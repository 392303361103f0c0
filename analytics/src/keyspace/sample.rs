//! Sample: the first rows of a keyspace, which give a query its columns and types where no schema does.
//!
//! A query that reads only some rows would otherwise have other columns whenever other rows match. The rows that it
//! reads can still add a column or widen a type, so that no value is lost.
//!
//! **Invariant.** The sample depends on the rows and their scan order, and not on how they are split into shards.

use super::{
    Plan, Profile, RowKind, TypeCounts,
    decode::{ColumnSpec, row_text, with_finite_numbers},
    flat::members,
    shapes::Shapes,
    star::{self, Fields, HASH_MARK},
};
use crate::{query::QueryError, result::DocumentType, value::ValueType};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, OnceLock},
};

/// A sample ends after this many bytes of values, even with fewer rows.
const BYTES_MAX: usize = 4 << 20;

/// Columns whose shapes a sample remembers.
const REMEMBERED_COLUMNS_MAX: usize = 2_048;

/// The first rows of a keyspace.
///
/// ```
/// use kvorum_analytics::keyspace::{RowKind, Sample};
///
/// let mut sample = Sample::default();
/// sample.push(b"order/1", br#"{"total":19.9,"buyer":{"name":"Ada"}}"#, RowKind::Plain);
/// assert_eq!(sample.star_names()?, ["total", "buyer.name"]);
/// # Ok::<(), kvorum_analytics::query::QueryError>(())
/// ```
#[derive(Debug, Default)]
pub struct Sample {
    /// The values as `*` has them, by key.
    values: BTreeMap<Vec<u8>, String>,
    rows: usize,
    bytes: usize,
    /// Counted on first use.
    shapes: Mutex<BTreeMap<String, Shapes>>,
    document_types: Mutex<BTreeMap<String, DocumentType>>,
    fields: OnceLock<Result<Fields, QueryError>>,
}

impl Sample {
    /// The most rows of a sample.
    pub const ROWS_MAX: usize = 1_000;

    /// Adds the next row in scan order, unless the sample [is full](Sample::is_full).
    pub fn push(&mut self, key: &[u8], value: &[u8], kind: RowKind) {
        if self.is_full() {
            return;
        }
        self.rows += 1;
        let Some(value) = kind.readable(value) else { return };
        let mut text = row_text(value);
        if kind == RowKind::Hash {
            text.push(HASH_MARK);
        }
        self.bytes += value.len();
        self.values.insert(key.to_vec(), text);
    }

    /// Whether it takes no more rows. If not, it has every row that was offered.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.rows >= Sample::ROWS_MAX || self.bytes >= BYTES_MAX
    }

    /// The columns of `*`.
    ///
    /// # Errors
    /// The rows have more fields than a query may name.
    pub fn star_names(&self) -> Result<Vec<String>, QueryError> {
        Ok(self.fields()?.columns())
    }

    /// The names of the members of its objects, in the order of their first occurrence.
    #[must_use]
    pub fn member_names(&self) -> Vec<String> {
        let mut names = Vec::new();
        let mut known = BTreeSet::new();
        for value in self.texts() {
            let patched =
                if value.contains("NaN") || value.contains("Infinity") { with_finite_numbers(value) } else { None };
            // A value that is no object has no members.
            let _ = members(patched.as_deref().unwrap_or(value), |name, _| {
                if !known.contains(name) {
                    known.insert(name.to_owned());
                    names.push(name.to_owned());
                }
            });
        }
        names
    }

    /// Whether one of its values is no object.
    #[must_use]
    pub fn has_plain_values(&self) -> bool {
        self.texts().any(|value| !value.starts_with('{'))
    }

    /// The Arrow type that holds the arrays and objects of a column.
    #[must_use]
    pub fn document_type(&self, name: &str) -> DocumentType {
        let mut known = self.document_types.lock().expect("nothing panics under the lock");
        if let Some(kind) = known.get(name) {
            return kind.clone();
        }
        let mut kind = DocumentType::default();
        let spec = ColumnSpec::Inferred(name.to_owned());
        for chunk in star::decode([spec], self.texts().map(|text| ("", text))).chunks(&[ValueType::Text]) {
            for document in chunk.columns()[0].dictionary().into_iter().flat_map(|(texts, _)| texts.iter()) {
                kind.widen(document);
            }
        }
        if known.len() < REMEMBERED_COLUMNS_MAX {
            known.insert(name.to_owned(), kind.clone());
        }
        kind
    }

    /// Decodes the columns of `plan`, so that [`Plan::set_sample`] takes only microseconds.
    pub fn read(&self, plan: &Plan) {
        self.profile(&plan.specs().collect::<Vec<_>>());
    }

    /// Whether [`Sample::read`] has nothing to do.
    #[must_use]
    pub fn has_read(&self, plan: &Plan) -> bool {
        // Another thread may be decoding.
        let Ok(known) = self.shapes.try_lock() else { return false };
        plan.specs().all(|spec| spec.fixed_type().is_some() || known.contains_key(spec.name()))
    }

    pub(super) fn texts(&self) -> impl Iterator<Item = &str> {
        self.values.values().map(String::as_str)
    }

    pub(super) fn fields(&self) -> Result<&Fields, QueryError> {
        self.fields.get_or_init(|| Fields::default().with(self.texts())).as_ref().map_err(Clone::clone)
    }

    /// The profile of its rows in these columns. It is empty for those that have a type already.
    pub(super) fn profile(&self, specs: &[&ColumnSpec]) -> Profile {
        let mut known = self.shapes.lock().expect("nothing panics under the lock");
        if known.len() > REMEMBERED_COLUMNS_MAX {
            known.clear();
        }
        let is_new = |spec: &&ColumnSpec| spec.fixed_type().is_none() && !known.contains_key(spec.name());
        let new: Vec<ColumnSpec> = specs.iter().copied().filter(is_new).cloned().collect();
        if !new.is_empty() {
            let counted = star::decode(new.clone(), self.texts().map(|text| ("", text))).profile();
            known.extend(new.iter().map(|spec| spec.name().to_owned()).zip(counted.shapes));
        }
        let shapes_of = |spec: &&ColumnSpec| known.get(spec.name()).filter(|_| spec.fixed_type().is_none()).cloned();
        let shapes: Vec<Shapes> = specs.iter().map(|spec| shapes_of(spec).unwrap_or_default()).collect();
        let columns = shapes.iter().map(TypeCounts::of).collect();
        Profile { rows: self.values.len() as u64, columns, shapes, ..Profile::default() }
    }
}
