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
//! A field or a member with a score has cells and reset records of its own. Totals wrap around, which keeps their
//! differences exact.
//!
//! **Invariant.** The value is the sum of all increments that no reset has seen. Only its actor writes a cell.

use super::items::{Content, Item, Items, Origin, Slot};
use crate::planted;
use kvorum_api::{Actor, Stamp};
use std::collections::{BTreeMap, BTreeSet};

/// An actor's cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cell {
    /// The sum of the actor's increments: whole numbers under the rule `counter`, and else
    /// [fixed-point ones](kvorum_api::decimal).
    pub(super) total: i128,
    /// The number of the first write that the total includes; 0 if it includes all of the actor's.
    pub(super) since: u64,
    pub(super) rounding: Option<Rounding>,
}

/// What the writer of a score's cell has replied, which a sum of totals can miss in the last digits. Both are the bits
/// of a double.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rounding {
    /// The sum of the score's items after the write.
    pub(super) sum: u64,
    /// The score while the items have that sum.
    pub(super) score: u64,
}

/// An actor's running total as of one of its writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SeenTotal {
    pub(super) actor: Actor,
    pub(super) number: u64,
    pub(super) total: i128,
}

impl SeenTotal {
    pub(super) const BYTES: usize = 16 + 8 + 16;
}

/// The cells and reset records of one slot.
#[derive(Debug, Default)]
pub(super) struct Counter {
    /// Each with the number of its latest write.
    cells: BTreeMap<Actor, (u64, Cell)>,
    /// Per actor, the newest total that any reset has seen.
    resets: BTreeMap<Actor, SeenTotal>,
}

impl Counter {
    pub(super) fn of(items: &[&Item]) -> Counter {
        let mut counter = Counter::default();
        for Item { origin, content, .. } in items {
            match content {
                Content::Value(_) => {}
                Content::Cell(cell) => drop(counter.cells.insert(origin.dot.actor, (origin.dot.number, *cell))),
                Content::Reset(totals) => {
                    for seen in totals {
                        let newest = counter.resets.entry(seen.actor).or_insert(*seen);
                        *newest = *seen.max(newest);
                    }
                }
            }
        }
        counter
    }

    /// `None` if there was no increment since the last reset.
    pub(super) fn sum(&self) -> Option<i128> {
        let counted = |(actor, (_, cell)): (&Actor, &(u64, Cell))| {
            cell.total.wrapping_sub(self.reset_of(actor, cell.since).map_or(0, |seen| seen.total))
        };
        self.cells.iter().map(counted).reduce(i128::wrapping_add)
    }

    /// The cell of a write that adds `amount`. With `restarts`, a new cell does not continue the total that was reset.
    pub(super) fn cell_after(&self, origin: Origin, amount: i128, restarts: bool) -> Cell {
        let actor = &origin.dot.actor;
        let (total, since) = if let Some((_, cell)) = self.cells.get(actor) {
            (cell.total, cell.since)
        } else {
            let since = if restarts { origin.dot.number } else { 0 };
            // Writes of one round share a dot, so a reset earlier in this round applies to the new cell too.
            (self.reset_of(actor, since).map_or(0, |seen| seen.total), since)
        };
        Cell { total: total.wrapping_add(amount), since, rounding: None }
    }

    /// The reset of the actor's cell that begins with the write `since`.
    fn reset_of(&self, actor: &Actor, since: u64) -> Option<&SeenTotal> {
        self.resets.get(actor).filter(|seen| seen.number >= since)
    }

    fn needs_resets(&self) -> bool {
        self.cells.iter().any(|(actor, (_, cell))| self.reset_of(actor, cell.since).is_some())
    }
}

/// Replaces the writer's own cell.
pub(super) fn put_cell(items: &mut Items, slot: Slot, origin: Origin, cell: Cell) {
    items.remove(&slot, |item| matches!(item.content, Content::Cell(_)) && item.origin.dot.actor == origin.dot.actor);
    items.insert(slot, origin, Content::Cell(cell));
}

/// Removes the values of a slot, and replaces its cells with a record of their totals.
pub(super) fn clear_slot(items: &mut Items, slot: &Slot, origin: Origin) {
    let Counter { cells, mut resets } = Counter::of(&items.of(slot));
    if cells.is_empty() || planted!("cell-removed-without-reset") {
        return items.remove(slot, |item| !item.is_reset());
    }
    for (actor, (number, cell)) in cells {
        resets.insert(actor, SeenTotal { actor, number, total: cell.total });
    }
    items.remove(slot, |_| true);
    items.insert(slot.clone(), origin, Content::Reset(resets.into_values().collect()));
}

/// As [`clear_slot`], for every chosen slot.
pub(super) fn clear_slots(items: &mut Items, origin: Origin, is_chosen: impl Fn(&Slot) -> bool) {
    let cells = items.iter().filter(|item| matches!(item.content, Content::Cell(_)) && is_chosen(&item.slot));
    let counted: BTreeSet<Slot> = cells.map(|item| item.slot.clone()).collect();
    for slot in &counted {
        clear_slot(items, slot, origin);
    }
    items.retain(|item| item.is_reset() || !is_chosen(&item.slot));
}

/// Removes the reset records that no cell can need any more. Below the CRDT watermark, this replica has every cell that
/// was written without knowing the reset.
pub(super) fn prune_resets(items: &mut Items, crdt_watermark: Stamp) {
    if items.size().reset_bytes == 0 {
        return;
    }
    let is_old = |item: &Item| item.is_reset() && item.origin.stamp <= crdt_watermark;
    let slots: BTreeSet<Slot> = items.iter().filter(|item| is_old(item)).map(|item| item.slot.clone()).collect();
    for slot in &slots {
        if !Counter::of(&items.of(slot)).needs_resets() {
            items.remove(slot, is_old);
        }
    }
}
