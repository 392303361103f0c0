//! Merges a long sequence of partials in order, without copying a large result once for every small input.

use super::{Distinct, Partial, State};
use crate::{expr::QueryError, limits::Limits, value::Value};

/// Estimated overhead of one entry of a B-tree, as a factor.
const TREE_FACTOR: usize = 2;

/// Merges partials of the same query.
#[derive(Debug, Default)]
pub struct Merger {
    /// Partials of consecutive rows with their sizes, each more than twice as large as the next.
    stack: Vec<(Partial, usize)>,
}

impl Merger {
    /// Adds the partial of the next rows.
    ///
    /// # Errors
    /// As [`Partial::merge`].
    pub fn push(&mut self, mut partial: Partial, limits: &Limits) -> Result<(), QueryError> {
        let mut bytes = partial.bytes();
        while let Some((mut earlier, _)) = self.stack.pop_if(|(_, earlier)| *earlier <= 2 * bytes) {
            earlier.merge(partial, limits)?;
            bytes = earlier.bytes();
            partial = earlier;
        }
        self.stack.push((partial, bytes));
        Ok(())
    }

    /// Estimated bytes of memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.stack.iter().map(|(_, bytes)| bytes).sum()
    }

    /// A lower bound of the number of groups.
    pub(crate) fn groups_min(&self) -> usize {
        self.stack.iter().map(|(partial, _)| partial.len()).max().unwrap_or(0)
    }

    /// The partial of all rows; `None` if nothing was pushed.
    ///
    /// # Errors
    /// As [`Partial::merge`].
    pub fn finish(mut self, limits: &Limits) -> Result<Option<Partial>, QueryError> {
        let Some((mut later, _)) = self.stack.pop() else { return Ok(None) };
        while let Some((mut earlier, _)) = self.stack.pop() {
            earlier.merge(later, limits)?;
            later = earlier;
        }
        Ok(Some(later))
    }
}

impl State {
    /// Estimated bytes of memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let heap = match self {
            State::Count(_) | State::Whole { .. } | State::Float(_) | State::Moments(_) => 0,
            State::Distinct(Distinct::Exact(hashes)) => tree_bytes(hashes.len(), 8),
            State::Distinct(Distinct::Registers(registers)) => registers.len(),
            State::Extreme { best, .. } => best.heap_bytes(),
            State::Quantile(quantile) => tree_bytes(quantile.cells.len(), 12),
            State::Top(counts) => {
                let texts: usize = counts.keys().map(Value::heap_bytes).sum();
                tree_bytes(counts.len(), size_of::<Value>() + 8) + texts
            }
            State::Histogram(histogram) => histogram.counts.len() * 8,
            State::Correlation(correlation) => (correlation.means.len() * 2 + correlation.moments.len()) * 8,
        };
        size_of::<State>() + heap
    }
}

/// The first entry allocates a whole node of eleven.
pub(super) fn tree_bytes(entries: usize, entry_bytes: usize) -> usize {
    if entries == 0 { 0 } else { (entries * TREE_FACTOR).max(11) * entry_bytes }
}
