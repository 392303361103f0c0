//! Applies the transactions of a watch to its initial rows, and keeps the state after each.

use super::{Rows, keys::is_lasting};
use kvorum_api::Stamp;

/// The states that a watch went through. Keys that expire are left out.
#[derive(Clone, Debug)]
pub struct Replay {
    /// Never empty. A state has a stamp once the next transaction shows up to where it held.
    pub(super) states: Vec<(Option<Stamp>, Rows)>,
    newest: Stamp,
}

impl Replay {
    /// Begins with the initial rows.
    #[must_use]
    pub fn new(mut rows: Rows) -> Self {
        rows.retain(|key, _| is_lasting(key));
        Replay { states: vec![(None, rows)], newest: Stamp::default() }
    }

    /// Applies a transaction's new values; `None` removes a key.
    pub fn apply(&mut self, stamp: Stamp, mut changes: Vec<(String, Option<i64>)>) {
        changes.retain(|(key, _)| is_lasting(key));
        if changes.is_empty() {
            return;
        }
        let (held_until, before) = self.states.last_mut().expect("it begins with a state");
        if stamp > self.newest {
            *held_until = Some(Stamp(stamp.0 - 1));
            self.newest = stamp;
        }
        let mut rows = before.clone();
        for (key, value) in changes {
            match value {
                Some(value) => rows.insert(key, value),
                None => rows.remove(&key),
            };
        }
        self.states.push((None, rows));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_between_transactions_of_one_stamp_has_no_stamp() {
        let key = "b/snapshot/plain/0";
        let mut replay = Replay::new(Rows::new());
        replay.apply(Stamp(5), vec![(key.to_owned(), Some(1))]);
        replay.apply(Stamp(5), vec![(key.to_owned(), Some(2))]);
        replay.apply(Stamp(7), vec![("b/snapshot/expiring-0/0".to_owned(), None)]);
        replay.apply(Stamp(9), vec![(key.to_owned(), None)]);
        let states: Vec<_> = replay.states.iter().map(|(stamp, rows)| (*stamp, rows.get(key).copied())).collect();
        assert_eq!(states, [(Some(Stamp(4)), None), (None, Some(1)), (Some(Stamp(8)), Some(2)), (None, None)]);
    }
}
