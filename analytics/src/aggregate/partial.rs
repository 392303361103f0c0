//! Partial aggregation: per-group states of a subset of the rows.
//!
//! **Invariant.** Groups are sorted by key and keys are unique. Without `group by` there is exactly one group, even for
//! no rows.

use super::State;
use crate::{
    limits::Limits,
    query::{Query, QueryError},
    value::Value,
};

/// One group: its key and one state per aggregate.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    /// The values of the group's columns.
    pub key: Vec<Value>,
    /// One state per aggregate, in query order.
    pub states: Vec<State>,
}

/// The per-group aggregate states of a subset of the rows.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Partial {
    groups: Vec<Group>,
}

impl Partial {
    /// Creates the partial result of no rows.
    #[must_use]
    pub fn new(query: &Query) -> Partial {
        let mut partial = Partial::default();
        if query.groups.is_empty() {
            partial.groups.push(Group { key: Vec::new(), states: states(query) });
        }
        partial
    }

    /// Builds a partial result from groups with distinct keys, in any order.
    #[must_use]
    pub fn of_groups(mut groups: Vec<Group>) -> Partial {
        groups.sort_by(|left, right| left.key.cmp(&right.key));
        assert!(groups.windows(2).all(|pair| pair[0].key < pair[1].key), "duplicate group key");
        Partial { groups }
    }

    /// The groups, ascending.
    #[must_use]
    pub fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// Merges the partial result of later rows into this one.
    ///
    /// # Errors
    /// If the number of groups, or of distinct values in a group, exceeds its limit.
    pub fn merge(&mut self, later: Partial, limits: &Limits) -> Result<(), QueryError> {
        let mut merged = Vec::with_capacity(self.groups.len().max(later.groups.len()));
        let mut mine = std::mem::take(&mut self.groups).into_iter().peekable();
        let mut theirs = later.groups.into_iter().peekable();
        loop {
            let is_mine = match (mine.peek(), theirs.peek()) {
                (Some(one), Some(other)) => match one.key.cmp(&other.key) {
                    std::cmp::Ordering::Less => true,
                    std::cmp::Ordering::Greater => false,
                    std::cmp::Ordering::Equal => {
                        let mut one = mine.next().expect("it was peeked");
                        let other = theirs.next().expect("it was peeked");
                        for (state, more) in one.states.iter_mut().zip(&other.states) {
                            state.merge(more, limits)?;
                        }
                        merged.push(one);
                        continue;
                    }
                },
                (Some(_), None) => true,
                (None, Some(_)) => false,
                (None, None) => break,
            };
            merged.extend(if is_mine { mine.next() } else { theirs.next() });
        }
        self.groups = merged;
        check_groups(self.groups.len(), limits)
    }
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
