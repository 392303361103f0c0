//! Counter: one cell per actor, and what was reset of them.
//!
//! ```text
//!   cell       1:9 counted to 120 ┐
//!   cell       2:4 counted to 7   ├─▶ 120 + 7 - 100 = 27
//!   reset      3:1 when 1:7 said 100 ┘
//! ```
//!
//! An actor counts on in its own cell, of which the newest says all that it ever counted. A reset takes the cells that
//! it sees away and keeps what they said: whoever counted on meanwhile has a newer cell, of which that much is taken
//! off.
//!
//! **Invariant.** The number is the sum of all increments that no reset has seen. Nobody but its actor writes a cell.

use super::Overflow;
use crate::codec::{Reader, Writer};
use bytes::Bytes;
use kvorum_api::{Actor, Dot};
use std::collections::{BTreeMap, BTreeSet};

type Items = BTreeSet<(Dot, Bytes)>;

const CELL: u8 = 1;
const RESET: u8 = 2;

/// Bytes of what a reset says of one actor.
const RESET_ENTRY_BYTES: usize = 16 + 8 + 16;

/// What an actor has counted, up to one of its writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ActorTotal {
    /// The number of the write.
    number: u64,
    /// Of all increments in its life. Those have 64 bits, so it takes longer than a life to fill 128.
    total: i128,
}

/// Items, taken apart.
#[derive(Debug, Default)]
struct CounterState {
    cells: BTreeMap<Actor, ActorTotal>,
    /// Per actor the newest that any reset has seen.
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

/// What it says; `None` = nobody has counted since the last reset.
pub(super) fn value(items: &Items) -> Option<i128> {
    let state = CounterState::decode(items);
    (!state.cells.is_empty()).then(|| state.sum())
}

/// Counts on in the actor's own cell; gives the new number.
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

/// Takes away what is seen, and keeps what it said.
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
