//! Log size accounting: estimates the bytes between an index and the end of the log, such as a follower's lag.
//!
//! Keeps one sample per append, not per entry. Entries found at startup are only counted, and are assumed to have the
//! average size of later appends.

use crate::cp::types::LogId;
use std::collections::VecDeque;

/// The assumed entry size before the first append.
const GUESS_BYTES: u64 = 512;

/// Above this many samples, every second one is dropped.
const SAMPLES_MAX: usize = 8_192;

/// Estimates the size of log suffixes.
pub(crate) struct LogBytes {
    /// Last index of an append, and the bytes of all appends up to it.
    samples: VecDeque<(u64, u64)>,
    total_bytes: u64,
    total_entries: u64,
    /// Entries found at start, and their last index.
    found: u64,
    found_last: u64,
}

impl LogBytes {
    /// `found` is the number of entries already in the log.
    pub(crate) fn new(found: u64, last: Option<LogId>) -> Self {
        LogBytes {
            samples: VecDeque::new(),
            total_bytes: 0,
            total_entries: 0,
            found,
            found_last: last.map_or(0, |last| last.index),
        }
    }

    /// Records an append of `bytes` that ended at index `last`.
    pub(crate) fn append(&mut self, last: u64, bytes: u64) {
        let entries = self.samples.back().map_or(1, |(before, _)| last.saturating_sub(*before));
        self.total_bytes += bytes;
        self.total_entries += entries;
        self.samples.push_back((last, self.total_bytes));
        if self.samples.len() > SAMPLES_MAX {
            let mut keep = false;
            self.samples.retain(|_| {
                keep = !keep;
                keep
            });
        }
    }

    /// Drops everything after `after`.
    pub(crate) fn truncate(&mut self, after: Option<u64>) {
        let Some(after) = after else {
            self.samples.clear();
            self.found = 0;
            return;
        };
        while self.samples.back().is_some_and(|(last, _)| *last > after) {
            self.samples.pop_back();
        }
    }

    /// Drops everything up to `upto`.
    pub(crate) fn purge(&mut self, upto: u64) {
        while self.samples.front().is_some_and(|(last, _)| *last <= upto) {
            self.samples.pop_front();
        }
        if upto >= self.found_last {
            self.found = 0;
        } else {
            self.found = self.found.min(self.found_last - upto);
        }
    }

    /// The approximate bytes of log after `index`.
    pub(crate) fn after(&self, index: Option<u64>) -> u64 {
        let average = self.total_bytes.checked_div(self.total_entries).unwrap_or(GUESS_BYTES);
        let found = match index {
            Some(index) if self.found > 0 => self.found.min(self.found_last.saturating_sub(index)) * average,
            Some(_) => 0,
            None => self.found * average,
        };
        let end = self.samples.back().map_or(0, |(_, bytes)| *bytes);
        let at = match index {
            None => self.samples.front().map_or(end, |(_, bytes)| *bytes),
            Some(index) => {
                let beyond = self.samples.partition_point(|(last, _)| *last <= index);
                match beyond.checked_sub(1) {
                    Some(at) => self.samples[at].1,
                    None => self.samples.front().map_or(end, |(_, bytes)| *bytes).saturating_sub(average),
                }
            }
        };
        found + end.saturating_sub(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_bytes_after_an_index() {
        let mut log = LogBytes::new(0, None);
        for index in 1..=10 {
            log.append(index, 100);
        }
        assert_eq!(log.after(Some(10)), 0);
        assert_eq!(log.after(Some(7)), 300);
        log.truncate(Some(8));
        assert_eq!(log.after(Some(7)), 100);
        log.purge(7);
        assert_eq!(log.after(Some(8)), 0);
    }

    #[test]
    fn entries_found_at_startup_get_the_average_size() {
        let mut log = LogBytes::new(100, Some(LogId::new_term_index(1, 100)));
        assert_eq!(log.after(Some(90)), 10 * GUESS_BYTES);
        log.append(101, 40);
        assert_eq!(log.after(Some(90)), 10 * 40 + 40);
        log.purge(95);
        assert_eq!(log.after(Some(80)), 5 * 40 + 40);
        log.purge(100);
        assert_eq!(log.after(Some(80)), 40);
    }
}
