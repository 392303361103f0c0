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
//! Reset records are lost when a deleted counter is collected. So in a shard that collects, an actor whose cell was
//! reset starts again from zero, and its new cell names its first write: resets of earlier writes do not apply to it.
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
/// A cell that names its first write (feature version 5).
const CELL_SINCE: u8 = 3;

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

/// An actor's cell.
#[derive(Clone, Copy, Debug)]
struct Cell {
    latest: ActorTotal,
    /// The number of the first write that the total includes; 0 if it includes all of the actor's.
    since: u64,
}

/// The decoded items of a counter.
#[derive(Debug, Default)]
struct CounterState {
    cells: BTreeMap<Actor, Cell>,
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
            kind @ (CELL | CELL_SINCE) => {
                let mut reader = Reader::open("cell", payload, kind).ok()?;
                let latest = ActorTotal { number: dot.number, total: reader.u128().ok()?.cast_signed() };
                let since = if kind == CELL_SINCE { reader.u64().ok()? } else { 0 };
                self.cells.insert(dot.actor, Cell { latest, since });
            }
            RESET => {
                let mut reader = Reader::open("reset", payload, RESET).ok()?;
                for _ in 0..reader.count(RESET_ENTRY_BYTES).ok()? {
                    let actor = reader.actor().ok()?;
                    let number = reader.u64().ok()?;
                    let seen = ActorTotal { number, total: reader.u128().ok()?.cast_signed() };
                    let newest = self.resets.entry(actor).or_default();
                    *newest = seen.max(*newest);
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// The total and the first write of the cell that an increment under `dot` adds to.
    fn cell_before(&self, dot: Dot, restarts: bool) -> (i128, u64) {
        if let Some(cell) = self.cells.get(&dot.actor) {
            return (cell.latest.total, cell.since);
        }
        let since = if restarts { dot.number } else { 0 };
        // Writes of one round share a dot, so a reset earlier in this round applies to the new cell too.
        (self.reset_total(&dot.actor, since), since)
    }

    /// How much was reset of the actor's cell that begins with the write `since`.
    fn reset_total(&self, actor: &Actor, since: u64) -> i128 {
        self.resets.get(actor).filter(|seen| seen.number >= since).map_or(0, |seen| seen.total)
    }

    fn sum(&self) -> i128 {
        self.cells.iter().map(|(actor, cell)| cell.latest.total - self.reset_total(actor, cell.since)).sum()
    }
}

fn is_cell(payload: &Bytes) -> bool {
    matches!(payload.first(), Some(&(CELL | CELL_SINCE)))
}

/// Whether there was an increment since the last reset.
pub(super) fn has_cells(items: &Items) -> bool {
    items.iter().any(|(_, payload)| is_cell(payload))
}

/// The counter's value; `None` if there was no increment since the last reset.
pub(super) fn value(items: &Items) -> Option<i128> {
    let state = CounterState::decode(items);
    (!state.cells.is_empty()).then(|| state.sum())
}

/// Adds `delta` to the actor's own cell and returns the counter's new value. With `restarts`, a new cell does not
/// continue the total that was reset.
pub(super) fn increment(items: &mut Items, dot: Dot, delta: i64, restarts: bool) -> Result<i64, Overflow> {
    let state = CounterState::decode(items);
    let sum = state.sum() + i128::from(delta);
    let number = i64::try_from(sum).map_err(|_| Overflow(sum))?;
    let (total, since) = state.cell_before(dot, restarts);
    items.retain(|(other, payload)| other.actor != dot.actor || !is_cell(payload));
    items.insert((dot, encode_cell(total + i128::from(delta), since)));
    Ok(number)
}

pub(super) fn encode_cell(total: i128, since: u64) -> Bytes {
    let mut cell = Writer::new(if since > 0 { CELL_SINCE } else { CELL }, 24);
    cell.u128(total.cast_unsigned());
    if since > 0 {
        cell.u64(since);
    }
    cell.finish()
}

/// Replaces all observed cells with a record of their totals.
pub(super) fn reset(items: &mut Items, dot: Dot) {
    let CounterState { cells, mut resets } = CounterState::decode(items);
    resets.extend(cells.into_iter().map(|(actor, cell)| (actor, cell.latest)));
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
