//! Client-side latency, error and availability statistics over a time window.

use crate::{history::RecordKind, workload::Sample};

const SECOND_NS: u64 = 1_000_000_000;

/// The operations that completed within a time window.
#[derive(Clone, Debug, Default)]
pub struct Window {
    pub from_ns: u64,
    pub until_ns: u64,
    pub samples: Vec<Sample>,
    /// Times from each leader fault to the next acknowledged write on one of its shards, ascending. Infinite if there
    /// was none.
    pub recoveries_ms: Vec<f64>,
    /// The longest time for which a leader that was cut off went on leading, up to the end of its partition.
    pub step_down_max_ms: Option<f64>,
}

impl Window {
    /// Selects the samples that completed in `from_ns..until_ns`.
    #[must_use]
    pub fn of(samples: &[Sample], from_ns: u64, until_ns: u64) -> Self {
        let within = samples.iter().filter(|sample| (from_ns..until_ns).contains(&sample.ended_ns));
        Window { from_ns, until_ns, samples: within.copied().collect(), ..Window::default() }
    }

    /// Number of operations with this outcome.
    #[must_use]
    pub fn count(&self, kind: RecordKind) -> usize {
        self.samples.iter().filter(|sample| sample.kind == kind).count()
    }

    /// A latency percentile of the operations that `counts` selects. One that failed never got its answer, however
    /// soon it gave up, so its latency is infinite. It also stands for those that its client could not start meanwhile,
    /// or a long outage would yield too few samples to show (coordinated omission).
    #[must_use]
    pub fn latency_ms(&self, percentile: usize, counts: impl Fn(&Sample) -> bool) -> Option<f64> {
        let mut latencies_ns = Vec::new();
        let mut failed = 0;
        for sample in self.samples.iter().filter(|sample| counts(sample)) {
            if sample.is_ok() {
                latencies_ns.push(sample.ended_ns - sample.invoked_ns);
            } else {
                failed += sample.slots as usize;
            }
        }
        latencies_ns.sort_unstable();
        let index = ((latencies_ns.len() + failed) * percentile).div_ceil(100).checked_sub(1)?;
        Some(latencies_ns.get(index).map_or(f64::INFINITY, |latency_ns| *latency_ns as f64 / 1e6))
    }

    /// Share of operations that did not succeed.
    #[must_use]
    pub fn error_percent(&self) -> Option<f64> {
        self.percent(self.samples.len() - self.count(RecordKind::Ok))
    }

    /// Share of operations with an unknown outcome.
    #[must_use]
    pub fn unknown_percent(&self) -> Option<f64> {
        self.percent(self.count(RecordKind::Info))
    }

    fn percent(&self, part: usize) -> Option<f64> {
        (!self.samples.is_empty()).then(|| part as f64 * 100.0 / self.samples.len() as f64)
    }

    /// Successful operations per second.
    #[must_use]
    pub fn throughput(&self) -> Option<f64> {
        let seconds = self.until_ns.saturating_sub(self.from_ns) as f64 / 1e9;
        (seconds > 0.0).then(|| self.count(RecordKind::Ok) as f64 / seconds)
    }

    /// Share of whole seconds with an acknowledged write.
    #[must_use]
    pub fn availability_percent(&self) -> Option<f64> {
        let seconds = (self.until_ns.saturating_sub(self.from_ns) / SECOND_NS) as usize;
        let mut had = vec![false; seconds];
        for sample in self.samples.iter().filter(|sample| sample.is_write && sample.kind == RecordKind::Ok) {
            if let Some(second) = had.get_mut(((sample.ended_ns - self.from_ns) / SECOND_NS) as usize) {
                *second = true;
            }
        }
        (seconds > 0).then(|| had.iter().filter(|had| **had).count() as f64 * 100.0 / seconds as f64)
    }
}

/// Whether any of these shards acknowledged a write. Recovery cannot be measured on an unused shard.
#[must_use]
pub fn has_writes(samples: &[Sample], shards: &[u64]) -> bool {
    let mut written = samples.iter().filter(|sample| sample.is_write && sample.kind == RecordKind::Ok);
    written.any(|sample| sample.shard.is_some_and(|shard| shards.contains(&shard)))
}

/// Time from `from_ns` until a write invoked after it is acknowledged on one of `shards`.
#[must_use]
pub fn recovery_ms(samples: &[Sample], from_ns: u64, shards: &[u64]) -> Option<f64> {
    let next = samples.iter().filter(|sample| {
        let is_there = sample.shard.is_some_and(|shard| shards.contains(&shard));
        sample.is_write && sample.kind == RecordKind::Ok && is_there && sample.invoked_ns >= from_ns
    });
    next.map(|sample| sample.ended_ns).min().map(|ended_ns| (ended_ns - from_ns) as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(invoked_ms: u64, ended_ms: u64, kind: RecordKind, is_write: bool) -> Sample {
        Sample {
            invoked_ns: invoked_ms * 1_000_000,
            ended_ns: ended_ms * 1_000_000,
            kind,
            is_write,
            shard: Some(1),
            slots: 1,
        }
    }

    #[test]
    fn window_counts_operations_that_completed_in_it() {
        let samples = [
            sample(0, 10, RecordKind::Ok, true),
            sample(100, 140, RecordKind::Ok, false),
            sample(100, 1_900, RecordKind::Info, true),
            sample(2_000, 3_500, RecordKind::Ok, true),
        ];
        let window = Window::of(&samples, 0, 3 * SECOND_NS);
        assert_eq!((window.count(RecordKind::Ok), window.count(RecordKind::Info)), (2, 1));
        assert_eq!(window.latency_ms(50, |_| true), Some(40.0));
        assert_eq!(window.latency_ms(99, |_| true), Some(f64::INFINITY), "the failed write counts");
        assert_eq!(window.latency_ms(99, |sample| !sample.is_write), Some(40.0));
        assert_eq!(window.availability_percent().map(f64::round), Some(33.0));
        assert_eq!(window.error_percent().map(f64::round), Some(33.0));
        assert_eq!(Window::default().error_percent(), None);
    }

    #[test]
    fn recovery_needs_a_later_write_on_an_affected_shard() {
        let samples = [
            sample(0, 250, RecordKind::Ok, true),
            sample(200, 300, RecordKind::Info, true),
            sample(210, 900, RecordKind::Ok, true),
        ];
        assert_eq!(recovery_ms(&samples, 100 * 1_000_000, &[1]), Some(800.0));
        assert_eq!(recovery_ms(&samples, 100 * 1_000_000, &[2]), None);
        assert_eq!(recovery_ms(&samples, 500 * 1_000_000, &[1]), None);
        assert!(has_writes(&samples, &[2, 1]) && !has_writes(&samples, &[2]) && !has_writes(&samples, &[]));
    }

    #[test]
    fn failed_operation_stands_for_those_that_it_held_up() {
        let mut samples = vec![sample(0, 1, RecordKind::Ok, true); 500];
        samples.push(sample(0, 2_000, RecordKind::Info, true));
        assert_eq!(Window::of(&samples, 0, u64::MAX).latency_ms(99, |_| true), Some(1.0));
        samples[500].slots = 33;
        assert_eq!(Window::of(&samples, 0, u64::MAX).latency_ms(99, |_| true), Some(f64::INFINITY));
    }
}
