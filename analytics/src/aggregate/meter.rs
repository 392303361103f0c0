//! Memory accounting inside one kernel call, which stops at the row that exceeds its limit.

use super::{State, merger::tree_bytes};
use crate::{expr::QueryError, limits::Limits, value::Value};

#[derive(Clone, Debug)]
pub(crate) struct Meter<'a> {
    limits: &'a Limits,
    bytes: usize,
    bytes_max: usize,
}

impl<'a> Meter<'a> {
    pub fn new(limits: &'a Limits, bytes_max: usize) -> Meter<'a> {
        Meter { limits, bytes: 0, bytes_max }
    }

    /// Checks that `more` bytes would fit.
    pub fn check(&self, more: usize) -> Result<(), QueryError> {
        if self.bytes + more <= self.bytes_max {
            return Ok(());
        }
        Err(QueryError::Limit { what: "the bytes", limit: "memory_max", limit_value: self.bytes_max })
    }

    pub fn charge(&mut self, bytes: usize) -> Result<(), QueryError> {
        self.resize(0, bytes)
    }

    fn resize(&mut self, before: usize, after: usize) -> Result<(), QueryError> {
        self.bytes = (self.bytes + after).saturating_sub(before);
        self.check(0)
    }

    /// Calls [`State::add`], and charges what the state gains.
    pub fn add(&mut self, state: &mut State, values: &[Value]) -> Result<(), QueryError> {
        // Measuring value counts would visit all of them. Only the length of a new value affects the difference.
        let bytes = |state: &State| match state {
            State::Top(counts) => {
                tree_bytes(counts.len(), size_of::<Value>() + 8) + counts.len() * values[0].heap_bytes()
            }
            state => state.bytes(),
        };
        let before = bytes(state);
        state.add(values, self.limits)?;
        self.resize(before, bytes(state))
    }

    /// Calls [`State::merge`], and charges what the state gains.
    pub fn merge(&mut self, state: &mut State, later: &State) -> Result<(), QueryError> {
        let before = state.bytes();
        state.merge(later, self.limits)?;
        self.resize(before, state.bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::aggregate::Distinct;
    use std::collections::BTreeMap;

    #[test]
    fn charges_equal_the_growth_of_a_state() {
        let limits = Limits::default();
        let extreme = State::Extreme { is_max: true, best: Value::Missing };
        for mut state in [State::Top(BTreeMap::new()), State::Distinct(Distinct::default()), extreme] {
            let empty = state.bytes();
            let mut meter = Meter::new(&limits, usize::MAX);
            for row in 0..500_usize {
                let text = (row % 300).to_string().repeat(row % 5);
                meter.add(&mut state, &[Value::Text(text.as_str().into())]).unwrap();
                assert_eq!(meter.bytes, state.bytes() - empty);
            }
        }
    }
}
