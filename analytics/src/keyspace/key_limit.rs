//! Early termination of `ORDER BY _key … LIMIT`, for rows that are stored in the order of their keys' bytes.
//!
//! The result is ordered by the keys' text, in which a byte that is not UTF-8 is `\xNN`. A backslash is below every
//! such byte, so a key's text is never above its bytes, and equals them if they are UTF-8. Only such keys count towards
//! the limit. Once it is reached, a descending read is complete. An ascending one is not: `a\xff` is stored after `ab`
//! and sorts before it. So it goes on as a skip scan. Each key whose text is certainly too high stands for a range of
//! keys that begin alike, and the reader seeks past that. ASCII keys take at most one seek for each character.
//!
//! The ranges of a filter such as `_key < 'ab'` include higher keys for the same reason. They are skipped in the same
//! way, in both directions.
//!
//! **Invariant.** No row of the result is excluded, and the same rows are excluded whether the reader seeks or not.

use super::{RowKind, condition::Verdict, selection::Selector};
use crate::query::{KeyRange, Statement, key_ranges};
use std::sync::Arc;

/// Each shard reads at least this many rows if values decide the type of a column.
const LIMITED_ROWS_MIN: u64 = 1_000;

/// Decides which rows of one shard a query needs, as they are read in its direction. From [`super::Plan::key_limit`].
#[derive(Clone, Debug)]
pub struct KeyLimit {
    selector: Arc<Selector>,
    is_descending: bool,
    /// Rows that must still pass the filter.
    pub(super) remaining: u64,
    /// No key with a higher text is needed.
    text_max: Option<String>,
}

impl KeyLimit {
    /// `None` unless the statement has this form, and its whole filter can be judged before the types are known.
    pub(super) fn new(statement: &Statement, selector: &Arc<Selector>, infers_types: bool) -> Option<KeyLimit> {
        let order = statement.order.first()?;
        let wanted = statement.limit?.saturating_add(statement.offset);
        if !statement.selects_rows || !key_ranges::is_key(&order.term.syntax) {
            return None;
        }
        if key_ranges::exact_conjuncts(statement) + selector.conditions.len() < statement.conjuncts().len() {
            return None;
        }
        Some(KeyLimit {
            selector: selector.clone(),
            is_descending: order.is_descending,
            remaining: wanted.max(if infers_types { LIMITED_ROWS_MIN } else { 1 }),
            text_max: key_ranges::upper_bound(statement),
        })
    }

    /// Whether the rows must be read from the highest key down.
    #[must_use]
    pub fn is_descending(&self) -> bool {
        self.is_descending
    }

    /// If the query does not need the next key: a range around it of which it needs no key.
    #[must_use]
    pub fn excluded_range(&self, key: &[u8]) -> Option<KeyRange> {
        if self.is_descending && self.remaining == 0 {
            return Some(KeyRange { start: Vec::new(), end: Some([key, &[0]].concat()) });
        }
        let text_max = self.text_max.as_deref()?;
        let valid = key.utf8_chunks().next()?.valid();
        if valid <= text_max {
            return None;
        }
        let (at, letter) = valid.char_indices().find(|(at, letter)| !text_max[*at..].starts_with(*letter))?;
        if !letter.is_ascii() {
            return Some(key_ranges::matching(&key[..at + letter.len_utf8()], true));
        }
        let shared = &key[..at];
        let lowest = text_max.as_bytes().get(at).map_or(0, |byte| byte + 1);
        Some(KeyRange { start: [shared, &[lowest]].concat(), end: Some([shared, &[0x80]].concat()) })
    }

    /// Notes the next row that is not excluded.
    pub fn count(&mut self, key: &[u8], value: &[u8], kind: RowKind) {
        let Ok(text) = std::str::from_utf8(key) else { return };
        // The filter's own bound may be exclusive.
        let may_fail = self.text_max.as_deref() == Some(text);
        if self.remaining == 0 || may_fail || self.selector.judge(key, value, kind) != Verdict::Accepted {
            return;
        }
        self.remaining -= 1;
        if self.remaining == 0 {
            self.text_max = Some(text.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        keyspace::{Plan, decode::key_text, parse_schema},
        query::Bindings,
    };
    use proptest::prelude::*;

    fn limit_of(sql: &str) -> Option<KeyLimit> {
        let statement = Statement::parse(sql, &[], &Bindings::default()).unwrap();
        let plan = Plan::new(statement, &[], parse_schema("x:i64").unwrap().as_ref()).unwrap();
        plan.with_ordered_keys().key_limit().cloned()
    }

    #[test]
    fn only_an_order_by_key_over_selected_rows_stops_early() {
        for (sql, rows) in [
            ("SELECT y ORDER BY _key DESC LIMIT 5", Some(1_000)),
            ("SELECT x + 1 ORDER BY _key DESC, x LIMIT 5", Some(5)),
            ("SELECT y + 1 ORDER BY _key LIMIT 5", None),
            ("SELECT _key AS k ORDER BY k LIMIT 5 OFFSET 2000", Some(2_005)),
            ("SELECT _key WHERE _key > 'a' AND x IN (1, 2) ORDER BY 1 LIMIT 5", Some(5)),
            ("SELECT y ORDER BY _key", None),
            ("SELECT x ORDER BY x, _key LIMIT 5", None),
            ("SELECT y AS _key ORDER BY _key LIMIT 5", None),
            ("SELECT y WHERE y = 1 ORDER BY _key LIMIT 5", Some(1_000)),
            ("SELECT y WHERE y > 1 ORDER BY _key LIMIT 5", None),
            ("SELECT y WHERE _key LIKE 'a%b' ORDER BY _key LIMIT 5", None),
            (r"SELECT y WHERE _key LIKE 'a\%' ORDER BY _key LIMIT 5", None),
            ("SELECT _key GROUP BY 1 HAVING sum(y) > 0 ORDER BY 1 LIMIT 5", None),
        ] {
            assert_eq!(limit_of(sql).map(|limit| limit.remaining), rows, "{sql}");
        }
    }

    proptest! {
        #[test]
        fn rows_that_are_read_have_the_result(
            keys in prop::collection::btree_set(
                prop::collection::vec(prop::sample::select(&b"A\\abx\xc3\xa9\xff"[..]), 1..4),
                0..80,
            ),
            bound in r"(A|\\a|a|b|é){1,2}",
            operator in prop::sample::select(&["<>", "<", "<=", ">", ">="][..]),
            direction in prop::sample::select(&["ASC", "DESC"][..]),
            wanted in 1..6_usize,
        ) {
            let sql = format!("SELECT _key WHERE _key {operator} '{bound}' ORDER BY _key {direction} LIMIT 1");
            let mut limit = limit_of(&sql).unwrap();
            limit.remaining = wanted as u64;
            let mut keys = Vec::from_iter(keys);
            if limit.is_descending {
                keys.reverse();
            }
            let mut read = Vec::new();
            let mut skipped = Vec::new();
            for key in &keys {
                if let Some(range) = limit.excluded_range(key) {
                    prop_assert!(range.contains(key));
                    skipped.push(range);
                } else {
                    limit.count(key, b"{}", RowKind::Plain);
                    read.push(key.clone());
                }
            }
            prop_assert!(read.iter().all(|key| skipped.iter().all(|range| !range.contains(key))));
            let result = |keys: &[Vec<u8>]| {
                let mut texts = Vec::new();
                for key in keys {
                    let text = key_text(key, &mut String::new()).to_owned();
                    let order = text.cmp(&bound);
                    if operator.contains(if order.is_lt() { '<' } else if order.is_gt() { '>' } else { '=' }) {
                        texts.push(text);
                    }
                }
                texts.sort();
                if limit.is_descending {
                    texts.reverse();
                }
                texts.truncate(wanted);
                texts
            };
            prop_assert_eq!(result(&read), result(&keys));
        }
    }
}
