//! Partial aggregation: per-group states of a subset of the rows.
//!
//! **Invariant.** Groups are sorted by key and keys are unique. Without `group by` there is exactly one group, even for
//! no rows.

use super::{
    State,
    columns::{StateColumn, ValueColumn},
};
use crate::{
    expr::{Query, QueryError},
    limits::Limits,
    value::Value,
};
use std::{borrow::Cow, cmp::Ordering, fmt, sync::OnceLock};

/// One group: its key and one state per aggregate.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    /// The values of the group's columns.
    pub key: Vec<Value>,
    /// One state per aggregate, in query order.
    pub states: Vec<State>,
}

/// The per-group aggregate states of a subset of the rows, stored by column.
#[derive(Clone, Default)]
pub struct Partial {
    len: usize,
    /// A partial without groups has no columns.
    keys: Vec<ValueColumn>,
    states: Vec<StateColumn>,
    /// The copy that [`Partial::groups`] lends.
    groups: OnceLock<Vec<Group>>,
}

impl Partial {
    /// Creates the partial result of no rows.
    #[must_use]
    pub fn new(query: &Query) -> Partial {
        let mut builder = PartialBuilder::default();
        if query.groups.is_empty() {
            builder.push([], states(query));
        }
        builder.finish()
    }

    /// Builds a partial result from groups of one query with distinct keys, in any order.
    #[must_use]
    pub fn of_groups(groups: Vec<Group>) -> Partial {
        let mut builder = PartialBuilder::default();
        for group in groups {
            builder.push(group.key, group.states);
        }
        builder.finish()
    }

    /// The number of groups.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no group.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The groups, ascending. The first call makes a copy that is up to ten times as large as the partial, so prefer
    /// [`Partial::iter`] for many groups.
    #[must_use]
    pub fn groups(&self) -> &[Group] {
        self.groups.get_or_init(|| self.iter().collect())
    }

    /// A copy of each group, ascending.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Group> {
        (0..self.len).map(|group| Group {
            key: self.key(group).collect(),
            states: self.states(group).map(Cow::into_owned).collect(),
        })
    }

    pub(crate) fn key(&self, group: usize) -> impl Iterator<Item = Value> {
        self.keys.iter().map(move |column| column.get(group))
    }

    pub(crate) fn states(&self, group: usize) -> impl Iterator<Item = Cow<'_, State>> {
        self.states.iter().map(move |column| column.get(group))
    }

    /// Estimated bytes of memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.keys.iter().map(ValueColumn::bytes).chain(self.states.iter().map(StateColumn::bytes)).sum()
    }

    /// Merges the partial result of later rows into this one.
    ///
    /// # Errors
    /// If the number of groups, or of distinct values in a group, exceeds its limit.
    pub fn merge(&mut self, later: Partial, limits: &Limits) -> Result<(), QueryError> {
        if self.is_empty() || later.is_empty() {
            if self.is_empty() {
                *self = later;
            }
            return check_groups(self.len, limits);
        }
        let steps = self.merge_steps(&later);
        check_groups(steps.len(), limits)?;
        // Each column is freed as soon as it is merged.
        let earlier = std::mem::take(self);
        let keys = earlier.keys.into_iter().zip(later.keys);
        let keys = keys.map(|(earlier, later)| merge_keys(&earlier, &later, &steps)).collect();
        let states = earlier.states.into_iter().zip(later.states);
        let states = states.map(|(earlier, later)| merge_states(earlier, later, &steps, limits));
        *self = Partial { len: steps.len(), keys, states: states.collect::<Result<_, _>>()?, groups: OnceLock::new() };
        Ok(())
    }

    /// Where each merged group comes from: `Less` = this partial, `Greater` = the later one, `Equal` = both.
    fn merge_steps(&self, later: &Partial) -> Vec<Ordering> {
        let mut steps = Vec::with_capacity(self.len + later.len);
        let mut cursor = MergeCursor::default();
        while cursor.earlier < self.len && cursor.later < later.len {
            let step = self.compare(cursor.earlier, later, cursor.later);
            steps.push(step);
            cursor.advance(step);
        }
        steps.extend(std::iter::repeat_n(Ordering::Less, self.len - cursor.earlier));
        steps.extend(std::iter::repeat_n(Ordering::Greater, later.len - cursor.later));
        steps
    }

    fn compare(&self, group: usize, other: &Partial, other_group: usize) -> Ordering {
        let mut orders = self.keys.iter().zip(&other.keys).map(|(one, other)| one.compare(group, other, other_group));
        orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
    }
}

impl PartialEq for Partial {
    fn eq(&self, other: &Partial) -> bool {
        self.iter().eq(other.iter())
    }
}

impl fmt::Debug for Partial {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Partial").field("groups", &self.iter().collect::<Vec<_>>()).finish()
    }
}

/// The next group of each input of a merge.
#[derive(Default)]
struct MergeCursor {
    earlier: usize,
    later: usize,
}

impl MergeCursor {
    fn advance(&mut self, step: Ordering) {
        self.earlier += usize::from(step.is_le());
        self.later += usize::from(step.is_ge());
    }
}

fn merge_keys(earlier: &ValueColumn, later: &ValueColumn, steps: &[Ordering]) -> ValueColumn {
    let mut merged = ValueColumn::default();
    let mut cursor = MergeCursor::default();
    for step in steps {
        if step.is_le() {
            merged.push_from(earlier, cursor.earlier);
        } else {
            merged.push_from(later, cursor.later);
        }
        cursor.advance(*step);
    }
    merged
}

fn merge_states(
    mut earlier: StateColumn,
    mut later: StateColumn,
    steps: &[Ordering],
    limits: &Limits,
) -> Result<StateColumn, QueryError> {
    let mut merged = StateColumn::like(&earlier.get(0));
    let mut cursor = MergeCursor::default();
    for step in steps {
        let mut state = if step.is_le() { earlier.take(cursor.earlier) } else { later.take(cursor.later) };
        if step.is_eq() {
            state.merge(&later.take(cursor.later), limits)?;
        }
        merged.push(state);
        cursor.advance(*step);
    }
    Ok(merged)
}

/// Builds a [`Partial`] group by group.
///
/// ```
/// use kvorum_analytics::{Value, aggregate::{PartialBuilder, State}};
///
/// let mut builder = PartialBuilder::default();
/// builder.push([Value::I64(7)], [State::Count(1)]);
/// builder.push([Value::I64(3)], [State::Count(2)]);
/// assert_eq!(builder.finish().groups()[0].key, [Value::I64(3)]);
/// ```
#[derive(Debug, Default)]
pub struct PartialBuilder {
    unsorted: Partial,
}

impl PartialBuilder {
    /// Adds a group. Groups may come in any order, and must belong to one query.
    pub fn push(&mut self, key: impl IntoIterator<Item = Value>, states: impl IntoIterator<Item = State>) {
        let partial = &mut self.unsorted;
        for (column, value) in key.into_iter().enumerate() {
            if partial.is_empty() {
                partial.keys.push(ValueColumn::default());
            }
            partial.keys[column].push(value);
        }
        for (column, state) in states.into_iter().enumerate() {
            if partial.is_empty() {
                partial.states.push(StateColumn::like(&state));
            }
            partial.states[column].push(state);
        }
        partial.len += 1;
    }

    /// Whether each key is greater than the one before it.
    pub(super) fn is_ascending(&self) -> bool {
        let partial = &self.unsorted;
        (1..partial.len).all(|group| partial.compare(group - 1, partial, group).is_lt())
    }

    /// Sorts the groups.
    ///
    /// # Panics
    /// If two groups have the same key.
    #[must_use]
    pub fn finish(mut self) -> Partial {
        if !self.is_ascending() {
            self.sort();
            assert!(self.is_ascending(), "duplicate group key");
        }
        self.unsorted
    }

    fn sort(&mut self) {
        let partial = &mut self.unsorted;
        let Some(first) = partial.keys.first() else { return };
        let mut order = first.abbreviations();
        order.sort_unstable_by_key(|(abbreviation, _)| *abbreviation);
        for ties in order.chunk_by_mut(|one, other| one.0 == other.0) {
            ties.sort_unstable_by(|one, other| partial.compare(one.1, partial, other.1));
        }
        for column in &mut partial.keys {
            let unsorted = std::mem::take(column);
            order.iter().for_each(|(_, group)| column.push_from(&unsorted, *group));
        }
        for column in &mut partial.states {
            let mut sorted = StateColumn::like(&column.get(0));
            order.iter().for_each(|(_, group)| sorted.push(column.take(*group)));
            *column = sorted;
        }
    }
}

/// Estimated bytes that a group takes from its first row on: in a kernel's hash table and accumulators, and in the
/// partial. Texts, and what states gain from further rows, show only in [`Partial::bytes`].
#[must_use]
pub fn group_bytes(query: &Query) -> usize {
    /// The count of its rows, and its entry in the sort.
    const GROUP_BYTES: usize = 32;
    const KEY_COLUMN_BYTES: usize = 32;
    let state_bytes = |state: State| match state {
        State::Count(_) => 16,
        state => state.bytes(),
    };
    let states: usize = query.aggregates.iter().map(State::new).map(state_bytes).sum();
    GROUP_BYTES + query.groups.len() * KEY_COLUMN_BYTES + states
}

/// The limits of a query that has `bytes` of memory: `groups_max` is the number of its groups that fit. Texts and
/// states that grow, such as those of `top_k`, are limited by `Executor::with_memory`.
#[must_use]
pub fn limits_for_memory(query: &Query, bytes: usize) -> Limits {
    // Kernels keep a group's number in 32 bits.
    let groups_max = (bytes / group_bytes(query)).clamp(1, 1 << 31);
    Limits { groups_max, top_values_max: usize::MAX, ..Limits::default() }
}

/// One empty state per aggregate of the query.
#[must_use]
pub fn states(query: &Query) -> Vec<State> {
    query.aggregates.iter().map(State::new).collect()
}

/// Checks a group count against `groups_max`.
///
/// # Errors
/// If the count exceeds the limit.
pub fn check_groups(groups: usize, limits: &Limits) -> Result<(), QueryError> {
    if groups <= limits.groups_max {
        return Ok(());
    }
    Err(QueryError::Limit { what: "the groups", limit: "groups_max", limit_value: limits.groups_max })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::intern::mix;
    use std::collections::BTreeMap;

    /// Values of each type whose abbreviations tie or lie at the ends, and a mix of types.
    fn key_pools() -> [Vec<Value>; 6] {
        let text = |text: &str| Value::Text(text.into());
        [
            [i64::MIN, -1, 0, 1, i64::MAX].map(Value::I64).to_vec(),
            [f64::NEG_INFINITY, -2.5, -1.0, -0.0, 0.0, 5e-324, f64::INFINITY, -f64::NAN].map(Value::F64).to_vec(),
            ["", "\0", "a", "a\0", "abcdefgh1", "abcdefgh2"].map(text).to_vec(),
            ["user-ä", "user-ö", "user-ö12345678a", "user-ö12345678b"].map(text).to_vec(),
            [false, true].map(Value::Bool).to_vec(),
            vec![Value::I64(3), Value::F64(2.5), Value::Wide(1 << 70), Value::Timestamp(-1), text("a")],
        ]
    }

    fn groups_of(rows: &[(Vec<Value>, i64)]) -> Vec<Group> {
        let empty = vec![
            State::Count(0),
            State::Whole { count: 0, sum: 0 },
            State::Extreme { is_max: true, best: Value::Missing },
            State::Top(BTreeMap::new()),
        ];
        let mut groups = BTreeMap::new();
        for (key, number) in rows {
            for state in groups.entry(key.clone()).or_insert_with(|| empty.clone()) {
                state.add(&[Value::I64(*number)], &Limits::default()).unwrap();
            }
        }
        groups.into_iter().map(|(key, states)| Group { key, states }).collect()
    }

    #[test]
    fn sorting_and_merging_agree_with_an_ordered_map() {
        let pools = key_pools();
        let mut draws = 0;
        let mut draw = |below: usize| {
            draws += 1;
            mix(draws) as usize % below
        };
        for case in 0..360 {
            let mut rows = Vec::new();
            for number in 0..draw(60) {
                let key = [&pools[case % 6], &pools[case / 6 % 6]]
                    .map(|pool| pool.get(draw(pool.len() + 1)).cloned().unwrap_or(Value::Missing));
                rows.push((key.to_vec(), number as i64));
            }
            let mut merged = Partial::default();
            let mut done = 0;
            for part in rows.chunks(draw(30) + 1) {
                let mut groups = groups_of(part);
                groups.sort_by_cached_key(|_| draw(100));
                merged.merge(Partial::of_groups(groups), &Limits::default()).unwrap();
                merged.merge(Partial::default(), &Limits::default()).unwrap();
                done += part.len();
                assert_eq!(merged.groups(), groups_of(&rows[..done]), "case {case}");
            }
        }
    }

    #[test]
    fn an_id_and_a_count_take_17_bytes() {
        let mut builder = PartialBuilder::default();
        (0..100).for_each(|id| builder.push([Value::I64(id)], [State::Count(1)]));
        assert_eq!(builder.finish().bytes(), 1_700);
    }
}
