//! Top-N of finished rows: `ORDER BY` with a `LIMIT`, in memory for twice the limit.
//!
//! Rows are buffered until there are twice as many as wanted, then sorted and cut. The last row that a cut keeps is a
//! threshold, which rejects most later rows with one comparison.
//!
//! **Invariant.** The result is the beginning of a stable sort of all rows.

use crate::value::Value;
use std::cmp::Ordering;

pub(super) struct TopRows<C> {
    wanted: usize,
    compare: C,
    /// Each row after its sort keys.
    rows: Vec<(Vec<Value>, Vec<Value>)>,
    threshold: Option<Vec<Value>>,
    bytes: usize,
}

impl<C: Fn(&[Value], &[Value]) -> Ordering> TopRows<C> {
    pub fn new(wanted: usize, compare: C) -> Self {
        TopRows { wanted, compare, rows: Vec::new(), threshold: None, bytes: 0 }
    }

    pub fn offer(&mut self, keys: &[Value], row: &[Value]) {
        if self.threshold.as_ref().is_some_and(|threshold| (self.compare)(keys, threshold).is_ge()) {
            return;
        }
        self.bytes += row_bytes(keys) + row_bytes(row);
        self.rows.push((keys.to_vec(), row.to_vec()));
        if self.rows.len() / 2 >= self.wanted {
            self.cut();
        }
    }

    fn cut(&mut self) {
        self.rows.sort_by(|one, other| (self.compare)(&one.0, &other.0));
        let kept = self.wanted.min(self.rows.len());
        for (keys, row) in self.rows.drain(kept..) {
            self.bytes -= row_bytes(&keys) + row_bytes(&row);
        }
        self.threshold = self.rows.last().map(|(keys, _)| keys.clone());
    }

    /// Estimated bytes of memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn finish(mut self) -> impl Iterator<Item = Vec<Value>> {
        self.cut();
        self.rows.into_iter().map(|(_, row)| row)
    }
}

pub(super) fn row_bytes(row: &[Value]) -> usize {
    size_of::<Vec<Value>>() + row.iter().map(Value::bytes).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::intern::mix;

    #[test]
    fn first_rows_are_those_of_a_stable_sort_in_bounded_memory() {
        let key = |id: i64| [Value::I64((mix(id.cast_unsigned()) % 20).cast_signed())];
        let mut sorted: Vec<i64> = (0..500).collect();
        sorted.sort_by_key(|id| key(*id));
        for wanted in [0, 1, 10, 40, 250, 499, 500, usize::MAX] {
            let mut top = TopRows::new(wanted, |one, other| one.cmp(other));
            for id in 0..500 {
                top.offer(&key(id), &[Value::I64(id)]);
                assert!(top.bytes() <= wanted.saturating_mul(4 * row_bytes(&key(id))));
            }
            let expected = sorted.iter().take(wanted).map(|id| vec![Value::I64(*id)]);
            assert!(top.finish().eq(expected), "the first {wanted}");
        }
    }
}
