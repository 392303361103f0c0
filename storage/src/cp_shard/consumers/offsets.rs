//! Estimates the bytes of a backlog without reading the changelog.
//!
//! An *offset* counts all bytes before a change, trimmed ones included. A replica notes the offset of the changelog's
//! end now and then, and interpolates between these samples. They are in memory, so the changes from before a restart
//! count with their average size.

use crate::cp_shard::ShardState;
use std::collections::VecDeque;

/// The samples are this fraction of the limit apart, which bounds both their number and the error.
const SAMPLES_PER_LIMIT: u64 = 64;

#[derive(Clone, Copy)]
struct Sample {
    seq: u64,
    offset: u64,
}

#[derive(Default)]
pub(super) struct ChangelogOffsets {
    trimmed_bytes: u64,
    /// Ascending.
    samples: VecDeque<Sample>,
}

impl ChangelogOffsets {
    pub(super) fn add_trimmed(&mut self, bytes: u64) {
        self.trimmed_bytes += bytes;
    }

    fn ends(&self, state: &ShardState) -> [Sample; 2] {
        let start = Sample { seq: state.change_oldest_seq, offset: self.trimmed_bytes };
        [start, Sample { seq: state.change_next_seq, offset: start.offset + state.change_bytes }]
    }

    pub(super) fn sample(&mut self, state: &ShardState, bytes_max: u64) {
        let [start, end] = self.ends(state);
        self.samples.retain(|sample| sample.seq > start.seq);
        if end.offset.saturating_sub(self.samples.back().unwrap_or(&start).offset) > bytes_max / SAMPLES_PER_LIMIT {
            self.samples.push_back(end);
        }
    }

    /// About how many bytes the changes from `seq` on take.
    pub(super) fn bytes_from(&self, seq: u64, state: &ShardState) -> u64 {
        let [start, end] = self.ends(state);
        let seq = seq.clamp(start.seq, end.seq);
        let before = self.samples.iter().rfind(|sample| (start.seq..=seq).contains(&sample.seq)).unwrap_or(&start);
        let after = self.samples.iter().find(|sample| sample.seq > seq).unwrap_or(&end);
        let share = (seq - before.seq) as f64 / (after.seq - before.seq).max(1) as f64;
        let offset = before.offset + (share * after.offset.saturating_sub(before.offset) as f64) as u64;
        end.offset.saturating_sub(offset)
    }
}
