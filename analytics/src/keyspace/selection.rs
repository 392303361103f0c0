//! Row selection: the conditions on keys and on indexed fields that pick a query's rows before types are counted.
//!
//! **Invariant.** Every row that passes the filter is selected, and a scan, a mirror and an index select the same rows.

use super::{
    Extracted, Extractor, KEY_COLUMN,
    decode::ColumnSpec,
    segment::{RowKind, Segment, Source},
};
use crate::{
    chunk::Selection,
    logical::{FLOAT_DIGITS, LogicalType},
    query::{KeyRange, Statement, key_ranges},
    value::Value,
};

/// A query with an early `LIMIT` reads at least this many rows of each shard, so that they show the columns' types.
pub(super) const LIMITED_ROWS_MIN: u64 = 1_000;

/// `field = constant` or `field IN (constants)`, on a field that has an index.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct IndexCondition {
    /// The column.
    pub field: String,
    /// The type that the index declares.
    pub logical: LogicalType,
    /// The constants as [`Extractor::extract`] writes them, ascending and distinct.
    pub terms: Vec<Vec<u8>>,
    extractor: Extractor,
    /// In the plan.
    column: usize,
}

impl IndexCondition {
    /// `None` if a constant is compared in a way that terms do not express.
    fn new(spec: &ColumnSpec, column: usize, constants: &[Value]) -> Option<IndexCondition> {
        let logical = spec.fixed_type()?;
        let mut terms = Vec::new();
        for constant in constants.iter().filter(|constant| !constant.is_missing()) {
            terms.push(match stored(constant, logical)? {
                Value::Text(text) => text.as_bytes().to_vec(),
                value => value.pattern()?.to_be_bytes().to_vec(),
            });
        }
        terms.sort_unstable();
        terms.dedup();
        let extractor = Extractor::new(spec.name(), logical).ok()?;
        Some(IndexCondition { field: spec.name().to_owned(), logical, terms, extractor, column })
    }

    fn has_term(&self, term: &[u8]) -> bool {
        self.terms.binary_search_by(|other| other.as_slice().cmp(term)).is_ok()
    }

    /// The rows of a segment that pass.
    fn passing(&self, segment: &Segment, source: Source) -> Selection {
        let mut rows = Selection::none(segment.rows);
        let Some(field) = segment.field(source) else { return rows };
        let (column, _) = field.column(self.logical.physical(), segment.rows);
        let passes = |text: &str| self.has_term(text.as_bytes());
        let entries: Option<Vec<bool>> = column.dictionary().map(|(texts, _)| texts.iter().map(passes).collect());
        for (row, pattern) in column.present_patterns() {
            let is_passing = match &entries {
                Some(entries) => entries[pattern as usize],
                None => self.has_term(&pattern.to_be_bytes()),
            };
            if is_passing {
                rows.insert(row);
            }
        }
        rows
    }
}

/// The one stored value that equals a constant.
fn stored(constant: &Value, logical: LogicalType) -> Option<Value> {
    match (constant, logical) {
        (Value::Text(text), _) => logical.parse(text),
        (Value::I64(_), LogicalType::I64) | (Value::F64(_), LogicalType::F64) | (Value::Bool(_), LogicalType::Bool) => {
            Some(constant.clone())
        }
        (Value::Timestamp(_), LogicalType::Timestamp | LogicalType::Date) => Some(constant.clone()),
        (Value::I64(number), LogicalType::F64 | LogicalType::Decimal { .. }) => logical.parse(&number.to_string()),
        // Several integers or long decimals may equal one f64.
        (Value::F64(number), LogicalType::I64) if number.abs() < 1e15 => logical.parse(&number.to_string()),
        (Value::F64(number), LogicalType::Decimal { precision, .. }) if usize::from(precision) <= FLOAT_DIGITS => {
            logical.parse(&number.to_string())
        }
        _ => None,
    }
}

/// Which rows a plan reads; by default all.
#[derive(Debug, Default)]
pub struct Selector {
    /// Ascending and disjoint.
    ranges: Option<Vec<KeyRange>>,
    pub conditions: Vec<IndexCondition>,
    pub row_limit: Option<u64>,
}

impl Selector {
    pub fn new(statement: &Statement, specs: &[&ColumnSpec], indexes: &[(String, LogicalType)]) -> Selector {
        let ranges = key_ranges::of_statement(statement);
        let mut conditions = Vec::new();
        let mut key_equalities = 0;
        for (name, constants) in statement.equalities() {
            let is_plain = |constant: &Value| matches!(constant, Value::Text(text) if !text.contains('\\'));
            if name == KEY_COLUMN && ranges.is_some() && constants.iter().all(is_plain) {
                key_equalities += 1;
            }
            let Some((_, logical)) = indexes.iter().find(|(field, _)| *field == name) else { continue };
            let indexed = ColumnSpec::declared(&name, *logical);
            if let Some(column) = specs.iter().position(|spec| **spec == indexed) {
                conditions.extend(IndexCondition::new(&indexed, column, &constants));
            }
        }
        let is_whole_filter =
            key_ranges::is_exact(statement) || conditions.len() + key_equalities == statement.conjuncts().len();
        // Pages must be cut from one order, and the first rows of a hashed shard are not those with the lowest keys.
        let needs_order = !statement.order.is_empty() || statement.has_offset;
        let stops_early = is_whole_filter && statement.selects_rows && !needs_order;
        let wanted = statement.limit.filter(|_| stops_early);
        Selector { ranges, conditions, row_limit: wanted.map(|rows| rows.max(LIMITED_ROWS_MIN)) }
    }

    pub fn has_conditions(&self) -> bool {
        self.ranges.is_some() || !self.conditions.is_empty()
    }

    #[inline]
    fn selects_key(&self, key: &[u8]) -> bool {
        let Some(ranges) = &self.ranges else { return true };
        let started = &ranges[..ranges.partition_point(|range| *range.start <= *key)];
        started.last().is_some_and(|range| range.end.as_deref().is_none_or(|end| key < end))
    }

    /// Whether a row is selected. `term` is scratch space.
    #[inline]
    pub fn selects(&self, key: &[u8], value: &[u8], term: &mut Vec<u8>) -> bool {
        let passes = |it: &IndexCondition| it.extractor.extract(value, term) == Extracted::Term && it.has_term(term);
        self.selects_key(key) && self.conditions.iter().all(passes)
    }

    /// As [`Selector::selects`], for a row of any kind. A large hash might meet any condition on a field. It is
    /// selected so that the query warns of it, and then fails the filter.
    #[inline]
    pub fn selects_as(&self, key: &[u8], value: &[u8], kind: RowKind, term: &mut Vec<u8>) -> bool {
        match kind {
            RowKind::Plain | RowKind::Hash => self.selects(key, value, term),
            RowKind::LargeHash => self.selects_key(key),
            RowKind::LargeArray => self.conditions.is_empty() && self.selects_key(key),
        }
    }

    /// Whether a selected row of this kind will fail the conditions, so that it must not use up a limit.
    #[inline]
    pub fn only_warns_of(&self, kind: RowKind) -> bool {
        kind == RowKind::LargeHash && !self.conditions.is_empty()
    }

    /// The rows of a segment that are deleted or not selected. `sources` are those of the plan's columns.
    pub fn mask(&self, segment: &Segment, sources: &[Source], deleted: Option<&Selection>) -> Selection {
        let mut mask = deleted.cloned().unwrap_or_else(|| Selection::none(segment.rows));
        let conditions = self.conditions.iter();
        let passing: Vec<Selection> = conditions.map(|it| it.passing(segment, sources[it.column])).collect();
        for row in 0..segment.rows {
            let may_pass = passing.iter().all(|rows| rows.contains(row)) || segment.is_large_hash(row);
            if !may_pass || !self.selects_key(segment.keys.get(row)) {
                mask.insert(row);
            }
        }
        mask
    }
}
