//! Probes (metrics of a time window) and claims (thresholds on them).
//!
//! A probe without data has no value, and its claim neither holds nor fails.

use super::measure::Window;
use crate::real::names;
use anyhow::{Result, bail};
use serde::Deserialize;

/// A metric of a time window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Median latency; that of a failed operation is infinite.
    P50Ms,
    /// 99th percentile latency.
    P99Ms,
    /// The same for writes.
    WriteP99Ms,
    /// The same for reads.
    ReadP99Ms,
    /// Share of operations that did not succeed.
    ErrorPercent,
    /// Share of operations with an unknown outcome.
    UnknownPercent,
    /// Successful operations per second.
    Throughput,
    /// Share of seconds with an acknowledged write.
    AvailabilityPercent,
    /// Longest time from a leader fault to the next acknowledged write on one of its shards.
    RecoveryMaxMs,
    /// The median of those times.
    RecoveryMedianMs,
    /// Longest time for which a leader went on leading in a partition that cut it off.
    StepDownMaxMs,
}

impl Probe {
    pub const ALL: [Probe; 11] = [
        Probe::P50Ms,
        Probe::P99Ms,
        Probe::WriteP99Ms,
        Probe::ReadP99Ms,
        Probe::ErrorPercent,
        Probe::UnknownPercent,
        Probe::Throughput,
        Probe::AvailabilityPercent,
        Probe::RecoveryMaxMs,
        Probe::RecoveryMedianMs,
        Probe::StepDownMaxMs,
    ];

    /// Its name in experiments.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Probe::P50Ms => "p50_ms",
            Probe::P99Ms => "p99_ms",
            Probe::WriteP99Ms => "write_p99_ms",
            Probe::ReadP99Ms => "read_p99_ms",
            Probe::ErrorPercent => "error_percent",
            Probe::UnknownPercent => "unknown_percent",
            Probe::Throughput => "throughput",
            Probe::AvailabilityPercent => "availability_percent",
            Probe::RecoveryMaxMs => "recovery_max_ms",
            Probe::RecoveryMedianMs => "recovery_median_ms",
            Probe::StepDownMaxMs => "step_down_max_ms",
        }
    }

    /// Whether it can only be measured during faults.
    #[must_use]
    pub const fn needs_faults(self) -> bool {
        matches!(self, Probe::RecoveryMaxMs | Probe::RecoveryMedianMs | Probe::StepDownMaxMs)
    }

    #[must_use]
    pub fn value(self, window: &Window) -> Option<f64> {
        match self {
            Probe::P50Ms => window.latency_ms(50, |_| true),
            Probe::P99Ms => window.latency_ms(99, |_| true),
            Probe::WriteP99Ms => window.latency_ms(99, |sample| sample.is_write),
            Probe::ReadP99Ms => window.latency_ms(99, |sample| !sample.is_write),
            Probe::ErrorPercent => window.error_percent(),
            Probe::UnknownPercent => window.unknown_percent(),
            Probe::Throughput => window.throughput(),
            Probe::AvailabilityPercent => window.availability_percent(),
            Probe::RecoveryMaxMs => window.recoveries_ms.last().copied(),
            Probe::RecoveryMedianMs => window.recoveries_ms.get(window.recoveries_ms.len() / 2).copied(),
            Probe::StepDownMaxMs => window.step_down_max_ms,
        }
    }
}

/// A claim as written in an experiment file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimSpec {
    probe: String,
    below: Option<f64>,
    above: Option<f64>,
}

/// A threshold and its direction.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Threshold {
    Below(f64),
    Above(f64),
}

/// A threshold on a probe.
#[derive(Clone, Debug)]
pub struct Claim {
    pub probe: Probe,
    threshold: Threshold,
}

/// A claim with its measured value.
#[derive(Clone, Debug)]
pub struct ClaimResult {
    /// The claim as text.
    pub claim: String,
    pub value: Option<f64>,
    /// Whether the claim holds; `None` if there was no data.
    pub holds: Option<bool>,
}

impl Claim {
    /// Validates a claim.
    pub fn of(spec: &ClaimSpec) -> Result<Self> {
        let Some(probe) = Probe::ALL.into_iter().find(|probe| probe.name() == spec.probe) else {
            bail!(names::unknown("probe", &spec.probe, Probe::ALL.iter().map(|probe| probe.name())));
        };
        let threshold = match (spec.below, spec.above) {
            (Some(below), None) => Threshold::Below(below),
            (None, Some(above)) => Threshold::Above(above),
            _ => bail!("{}: give exactly one of below or above", spec.probe),
        };
        Ok(Claim { probe, threshold })
    }

    /// Evaluates the claim on a window.
    #[must_use]
    pub fn measure(&self, window: &Window) -> ClaimResult {
        let value = self.probe.value(window);
        let (claim, holds) = match self.threshold {
            Threshold::Below(limit) => {
                (format!("{} below {limit}", self.probe.name()), value.map(|value| value < limit))
            }
            Threshold::Above(limit) => {
                (format!("{} above {limit}", self.probe.name()), value.map(|value| value > limit))
            }
        };
        ClaimResult { claim, value, holds }
    }
}

impl ClaimResult {
    /// For example `p99_ms below 100: 41.2`.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("{}: {}", self.claim, describe_value(self.value))
    }
}

/// A probe's value in words.
#[must_use]
pub fn describe_value(value: Option<f64>) -> String {
    match value {
        None => "nothing to measure".to_owned(),
        Some(value) if value.is_infinite() => "infinite, because operations failed".to_owned(),
        Some(value) => format!("{value:.1}"),
    }
}
