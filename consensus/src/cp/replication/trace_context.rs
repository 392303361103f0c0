//! Trace context propagation for Raft log entries.
//!
//! A proposal has the W3C trace context of its first sampled command. The context is not part of the log: the leader
//! keeps it for recent entries and puts it in the envelopes that carry them to followers. Heartbeats and ReadIndex
//! rounds serve many requests at once and carry none.

use bytes::Bytes;
use parking_lot::Mutex;
use std::{collections::BTreeMap, ops::RangeInclusive};

/// Maximum entries remembered. Older ones are sent to lagging followers without a context.
const ENTRIES_MAX: usize = 128;

/// The trace contexts of the newest entries, by index.
#[derive(Default)]
pub(crate) struct TraceContexts {
    by_index: Mutex<BTreeMap<u64, Bytes>>,
}

impl TraceContexts {
    /// Records an entry's trace context, unless it is empty.
    pub(crate) fn record(&self, index: u64, trace: &Bytes) {
        if trace.is_empty() {
            return;
        }
        let mut by_index = self.by_index.lock();
        by_index.insert(index, trace.clone());
        while by_index.len() > ENTRIES_MAX {
            by_index.pop_first();
        }
    }

    /// The first trace among some entries; empty = none.
    pub(crate) fn first_of(&self, indexes: RangeInclusive<u64>) -> Bytes {
        if indexes.is_empty() {
            return Bytes::new();
        }
        self.by_index.lock().range(indexes).next().map(|(_, trace)| trace.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_only_the_newest_entries() {
        let traces = TraceContexts::default();
        for index in 0..2 * ENTRIES_MAX as u64 {
            traces.record(index, &Bytes::from(index.to_string()));
        }
        assert_eq!(traces.first_of(0..=10), Bytes::new());
        assert_eq!(traces.first_of(0..=u64::MAX), Bytes::from(ENTRIES_MAX.to_string()));
        assert_eq!(traces.by_index.lock().len(), ENTRIES_MAX);
    }

    #[test]
    fn empty_context_is_not_recorded() {
        let traces = TraceContexts::default();
        traces.record(1, &Bytes::new());
        assert_eq!(traces.first_of(0..=5), Bytes::new());
    }
}
