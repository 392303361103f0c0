//! Row selection: the conditions on keys and the equalities on fields that pick a query's rows before types are
//! counted.
//!
//! They select whether or not a field has an index, so an index only finds the same rows sooner.
//!
//! **Invariant.** Every row that passes the filter is selected, and a scan, a mirror and an index select the same rows.

use super::{
    KEY_COLUMN,
    condition::{Condition, Verdict},
    decode::{ColumnSpec, Decoder, Located, read_column},
    extractor::locate,
    segment::{RowKind, Segment, Source},
};
use crate::{
    chunk::Selection,
    query::{KeyRange, Statement, key_ranges},
    value::Value,
};

/// Which rows a plan reads; by default all.
#[derive(Debug, Default)]
pub struct Selector {
    /// Ascending and disjoint.
    ranges: Option<Vec<KeyRange>>,
    pub conditions: Vec<Condition>,
    pub row_limit: Option<u64>,
    /// The filter passes no key with a higher text.
    text_max: Option<String>,
}

impl Selector {
    /// `column_named` finds a name that certainly is a column, with its index in the plan.
    pub fn new<'a>(statement: &Statement, column_named: impl Fn(&str) -> Option<(usize, &'a ColumnSpec)>) -> Selector {
        let ranges = key_ranges::of_statement(statement);
        let mut conditions = Vec::new();
        let mut key_equalities = 0;
        for (name, constants) in statement.equalities() {
            let is_plain = |constant: &Value| matches!(constant, Value::Text(text) if !text.contains('\\'));
            if name == KEY_COLUMN && ranges.is_some() && constants.iter().all(is_plain) {
                key_equalities += 1;
            }
            if let Some((column, spec)) = column_named(&name) {
                conditions.extend(Condition::new(column, spec, &constants));
            }
        }
        let is_whole_filter =
            key_ranges::is_exact(statement) || conditions.len() + key_equalities == statement.conjuncts().len();
        // Pages must be cut from one order, and the first rows of a hashed shard are not those with the lowest keys.
        let needs_order = !statement.order.is_empty() || statement.has_offset;
        let row_limit = match statement.limit {
            Some(0) => Some(0),
            Some(rows) if is_whole_filter && statement.selects_rows && !needs_order => Some(rows),
            _ => None,
        };
        Selector { ranges, conditions, row_limit, text_max: key_ranges::upper_bound(statement) }
    }

    pub fn has_ranges(&self) -> bool {
        self.ranges.is_some()
    }

    pub fn has_conditions(&self) -> bool {
        self.has_ranges() || !self.conditions.is_empty()
    }

    #[inline]
    pub fn selects_key(&self, key: &[u8]) -> bool {
        let Some(ranges) = &self.ranges else { return true };
        let started = &ranges[..ranges.partition_point(|range| *range.start <= *key)];
        started.last().is_some_and(|range| range.end.as_deref().is_none_or(|end| key < end))
    }

    /// The ranges also hold keys that the filter fails: some that are not UTF-8, and some above its upper bound. Such a
    /// key must not count towards the row limit.
    #[inline]
    pub fn judge_key(&self, key: &[u8]) -> Verdict {
        let is_below_bound = |text: &str| self.text_max.as_deref().is_none_or(|bound| text < bound);
        if !self.selects_key(key) {
            Verdict::Rejected
        } else if self.row_limit.is_none() || !self.has_ranges() || str::from_utf8(key).is_ok_and(is_below_bound) {
            Verdict::Accepted
        } else {
            Verdict::Open
        }
    }

    /// The verdict on a row whose fields cannot be read, and might meet any condition.
    fn judge_unread(&self) -> Verdict {
        if self.conditions.is_empty() { Verdict::Accepted } else { Verdict::Open }
    }

    /// The verdict of the conditions on fields, for a row that `decoder` has located.
    #[inline]
    pub fn judge_located(&self, decoder: &Decoder, row: &Located<'_>, kind: RowKind) -> Verdict {
        let mut verdict = Verdict::Accepted;
        for condition in &self.conditions {
            let mut own = Verdict::Rejected;
            if is_unread(condition, kind, row.is_malformed) {
                own = Verdict::Open;
            } else if !kind.is_summary() {
                decoder.read(row, condition.column, |datum| own = condition.judge(datum));
            }
            verdict = verdict.min(own);
        }
        verdict
    }

    /// The verdict on a row that is not decoded. It is never more certain than that on the decoded row.
    pub fn judge(&self, key: &[u8], value: &[u8], kind: RowKind) -> Verdict {
        if !self.selects_key(key) {
            return Verdict::Rejected;
        }
        if kind.is_summary() {
            return self.judge_unread();
        }
        let mut verdict = Verdict::Accepted;
        for condition in &self.conditions {
            let mut own = Verdict::Rejected;
            match locate(value, condition.spec.name()) {
                Ok(Some(raw)) => read_column(&condition.spec, raw, 0, |datum| own = condition.judge(datum)),
                Ok(None) => {}
                Err(_) => own = Verdict::Open,
            }
            verdict = verdict.min(own);
        }
        verdict
    }

    /// The verdict on each row of a segment; a deleted one is rejected. `sources` are those of the plan's columns.
    pub fn judge_segment(&self, segment: &Segment, sources: &[Source], deleted: Option<&Selection>) -> Vec<Verdict> {
        let mut verdicts = vec![Verdict::Accepted; segment.rows];
        for condition in &self.conditions {
            let mut own = vec![Verdict::Rejected; segment.rows];
            if let Some(field) = segment.field(sources[condition.column]) {
                field.map_values(&mut own, |datum| condition.judge(datum));
            }
            for (row, kind) in segment.unread_rows() {
                if is_unread(condition, kind, kind == RowKind::Plain) {
                    own[row] = Verdict::Open;
                }
            }
            for (verdict, own) in verdicts.iter_mut().zip(own) {
                *verdict = own.min(*verdict);
            }
        }
        for row in deleted.into_iter().flat_map(Selection::iter) {
            verdicts[row] = Verdict::Rejected;
        }
        if self.has_ranges() {
            for (row, verdict) in verdicts.iter_mut().enumerate() {
                *verdict = self.judge_key(segment.keys.get(row)).min(*verdict);
            }
        }
        verdicts
    }
}

/// Whether the row may have a value in the condition's column that queries cannot read. It is then selected, so that
/// the query does not pass over it in silence.
#[inline]
fn is_unread(condition: &Condition, kind: RowKind, is_malformed: bool) -> bool {
    match kind {
        RowKind::LargeHash => true,
        RowKind::LargeArray => !condition.spec.is_field(),
        RowKind::Plain | RowKind::Hash => is_malformed && condition.spec.is_field(),
    }
}
