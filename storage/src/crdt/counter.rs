//! A resettable counter CRDT: one cell per actor, plus reset records.
//!
//! ```text
//!   cell       1:9 total 120        ┐
//!   cell       2:4 total 7          ├─▶ 120 + 7 - 100 = 27
//!   reset      3:1 saw 1:7 at 100   ┘
//! ```
//!
//! Each actor keeps its running total in its own cell. A reset removes the cells it has seen and records their totals.
//! An actor that incremented concurrently has a newer cell, from which the recorded total is subtracted.
//!
//! **Invariant.** The value is the sum of all increments that no reset has seen. Only its actor writes a cell.

use super::Overflow;
use crate::codec::{Reader, Writer};
use bytes::Bytes;
use kvorum_api::{Actor, Dot};
use std::collections::{BTreeMap, BTreeSet};

type Items = BTreeSet<(Dot, Bytes)>;

const CELL: u8 = 1;
const RESET: u8 = 2;

/// The size of one actor's record in a reset.
const RESET_ENTRY_BYTES: usize = 16 + 8 + 16;

/// An actor's running total as of one of its writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ActorTotal {
    /// The number of the write.
    number: u64,
    /// The sum of the actor's increments. They are 64-bit, so 128 bits cannot overflow in practice.
    total: i128,
}

/// The decoded items of a counter.
#[derive(Debug, Default)]
struct CounterState {
    cells: BTreeMap<Actor, ActorTotal>,
    /// Per actor, the newest total that any reset has seen.
    resets: BTreeMap<Actor, ActorTotal>,
}

impl CounterState {
    fn decode(items: &Items) -> Self {
        let mut state = CounterState::default();
        for (dot, payload) in items {
            // A payload that cannot be read counts as nothing.
            let _ = state.read(*dot, payload.clone());
        }
        state
    }

    fn read(&mut self, dot: Dot, payload: Bytes) -> Option<()> {
        match *payload.first()? {
            CELL => {
                let total = Reader::open("cell", payload, CELL).ok()?.u128().ok()?.cast_signed();
                self.cells.insert(dot.actor, ActorTotal { number: dot.number, total });
            }
            RESET => {
                let mut reader = Reader::open("reset", payload, RESET).ok()?;
                for _ in 0..reader.count(RESET_ENTRY_BYTES).ok()? {
                    let (actor, number) = (reader.actor().ok()?, reader.u64().ok()?);
                    let seen = ActorTotal { number, total: reader.u128().ok()?.cast_signed() };
                    let newest = self.resets.entry(actor).or_default();
                    *newest = seen.max(*newest);
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn total_of(&self, actor: &Actor) -> i128 {
        self.cells.get(actor).or(self.resets.get(actor)).map_or(0, |counted| counted.total)
    }

    fn sum(&self) -> i128 {
        let reset = |actor| self.resets.get(actor).map_or(0, |seen: &ActorTotal| seen.total);
        self.cells.iter().map(|(actor, cell)| cell.total - reset(actor)).sum()
    }
}

/// The counter's value; `None` if there was no increment since the last reset.
pub(super) fn value(items: &Items) -> Option<i128> {
    let state = CounterState::decode(items);
    (!state.cells.is_empty()).then(|| state.sum())
}

/// Adds `delta` to the actor's own cell and returns the counter's new value.
pub(super) fn increment(items: &mut Items, dot: Dot, delta: i64) -> Result<i64, Overflow> {
    let state = CounterState::decode(items);
    let sum = state.sum() + i128::from(delta);
    let number = i64::try_from(sum).map_err(|_| Overflow(sum))?;
    let total = state.total_of(&dot.actor) + i128::from(delta);
    let mut cell = Writer::new(CELL, 16);
    cell.u128(total.cast_unsigned());
    items.retain(|(other, payload)| other.actor != dot.actor || payload.first() != Some(&CELL));
    items.insert((dot, cell.finish()));
    Ok(number)
}

/// Replaces all observed cells with a record of their totals.
pub(super) fn reset(items: &mut Items, dot: Dot) {
    let CounterState { cells, mut resets } = CounterState::decode(items);
    resets.extend(cells);
    let mut seen = Writer::new(RESET, 4 + resets.len() * RESET_ENTRY_BYTES);
    seen.count(resets.len());
    for (actor, ActorTotal { number, total }) in resets {
        seen.actor(actor);
        seen.u64(number);
        seen.u128(total.cast_unsigned());
    }
    items.clear();
    items.insert((dot, seen.finish()));
}
