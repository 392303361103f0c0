//! Cost model: how long a scan is expected to take on the CPU and on the device.
//!
//! ```text
//!   cpu      bytes / (rate of a thread × threads)
//!   device   waiting + compilation + launches + bytes to and from it / transfer rate + bytes / device rate
//! ```
//!
//! Compilation and uploads are amortized over the scans that need them (see [`Forecast`]). The device's initial rates
//! are assumptions; all of them adapt to measurements. The averages are of times: an average of rates would hardly move
//! for a scan that is a hundred times slower than assumed.

use crate::kernel::offload::Forecast;
use std::{fmt, time::Duration};

/// Assumed time to load the driver and create a context.
pub(super) const OPEN: Duration = Duration::from_millis(300);

/// Smaller scans are too short to measure a rate alone. A thread is done with them in about the time of a launch.
const OBSERVED_BYTES_MIN: u64 = 256 << 10;

/// The weight of one scan in a moving average.
const WEIGHT: f64 = 0.25;

/// A device scan counts as at most this many times slower than expected, so that one stall is soon forgotten.
const SLOWDOWN_MAX: f64 = 16.0;

/// By how much each scan moves the device's estimates back towards their initial values.
const RELAXATION: f64 = 1.01;

/// The assumed cost of a launch that the host does not wait for, relative to [`Rates::launch`].
const EXTRA_LAUNCH_SHARE: f64 = 0.25;

/// Throughputs in bytes per second, and the launch overhead.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rates {
    /// Scan rate of one CPU thread.
    pub thread: f64,
    /// Scan rate of the device, from its own memory.
    pub device: f64,
    /// Host-to-device transfer rate.
    pub transfer: f64,
    /// Fixed cost of launching a kernel and waiting for it.
    pub launch: Duration,
}

impl Default for Rates {
    fn default() -> Self {
        Rates { thread: 4e9, device: 1e12, transfer: 10e9, launch: Duration::from_micros(60) }
    }
}

/// The estimated duration of a scan on the CPU and on the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Estimate {
    /// On the CPU.
    pub cpu: Duration,
    /// On the device.
    pub device: Duration,
}

impl Rates {
    /// Estimates a scan of `bytes`, of which `moved` must first be uploaded to the device.
    #[must_use]
    pub fn estimate(&self, bytes: u64, moved: u64, threads: usize) -> Estimate {
        let seconds = |bytes: u64, rate: f64| Duration::from_secs_f64(bytes as f64 / rate);
        Estimate {
            cpu: seconds(bytes, self.thread * threads as f64),
            device: self.launch + seconds(moved, self.transfer) + seconds(bytes, self.device),
        }
    }

    /// Updates a rate from a scan of `bytes`, of which `moved` were uploaded. The time for a byte is a moving average.
    pub fn observe(&mut self, executor: &str, (bytes, moved): (u64, u64), took: Duration, threads: usize) {
        if bytes < OBSERVED_BYTES_MIN || took.is_zero() {
            return;
        }
        let average = |rate: f64, bytes: f64| 1.0 / ((1.0 - WEIGHT) / rate + WEIGHT * took.as_secs_f64() / bytes);
        match executor {
            "cpu" => self.thread = average(self.thread, bytes as f64 / threads as f64),
            "cuda" if moved == 0 => self.device = average(self.device, bytes as f64),
            // The upload dominated the time.
            "cuda" if moved >= OBSERVED_BYTES_MIN => self.transfer = average(self.transfer, moved as f64),
            _ => {}
        }
    }
}

/// The rates, and the time to compile a kernel.
#[derive(Clone, Copy, Debug)]
pub(super) struct CostModel {
    pub rates: Rates,
    pub compile: Duration,
}

impl Default for CostModel {
    fn default() -> Self {
        CostModel { rates: Rates::default(), compile: Duration::from_millis(200) }
    }
}

impl CostModel {
    fn launches(&self, forecast: &Forecast) -> Duration {
        self.rates.launch.mul_f64(1.0 + EXTRA_LAUNCH_SHARE * forecast.extra_launches as f64)
    }

    pub fn estimate(&self, bytes: u64, forecast: &Forecast, threads: usize) -> Estimate {
        let moved = forecast.upload_bytes_amortized + forecast.download_bytes;
        let rates = Rates { launch: self.launches(forecast), ..self.rates };
        let mut estimate = rates.estimate(bytes, moved, threads);
        // The requests ahead are probably other shards of the same query, of about the same size.
        estimate.device += rates.estimate(bytes, 0, threads).device * forecast.requests_ahead;
        estimate.device += self.compile.mul_f64(forecast.compilations_amortized + f64::from(forecast.is_compiling));
        estimate
    }

    /// Updates the model from a device scan of any size.
    ///
    /// Only the sum of launch, transfer and scan is measured. Its error is divided among them by the squares of their
    /// expected times (normalized least mean squares), so small scans teach the launch and large ones the rates.
    pub fn observe_device(&mut self, bytes: u64, forecast: &Forecast, took: Duration) {
        // It has waited for an unknown part of another scan's compilation.
        if forecast.is_compiling || took.is_zero() {
            return;
        }
        let launches = self.launches(forecast);
        let rates = &mut self.rates;
        let moved = forecast.upload_bytes + forecast.download_bytes;
        let terms = [launches.as_secs_f64(), moved as f64 / rates.transfer, bytes as f64 / rates.device];
        let expected: f64 = terms.iter().sum();
        let requests = f64::from(forecast.requests_ahead + 1);
        if forecast.compilations > 0 {
            let compiling = took.saturating_sub(Duration::from_secs_f64(expected * requests)).max(took / 4);
            self.compile = self.compile.mul_f64(1.0 - WEIGHT) + compiling.mul_f64(WEIGHT) / forecast.compilations;
            return;
        }
        let error = (took.as_secs_f64() / requests).min(expected * SLOWDOWN_MAX) - expected;
        let squares: f64 = terms.iter().map(|term| term * term).sum();
        let [launch, transfer, scan] = terms.map(|term| 1.0 + WEIGHT * error * term / squares);
        rates.launch = rates.launch.mul_f64(launch).max(Duration::from_micros(1));
        rates.transfer /= transfer;
        rates.device /= scan;
    }

    /// Moves the device's rates back towards their initial values while it is not used, so that a device that was slow
    /// for a while is tried again.
    pub fn relax(&mut self) {
        let initial = Rates::default();
        let rates = &mut self.rates;
        for (rate, initial) in [(&mut rates.device, initial.device), (&mut rates.transfer, initial.transfer)] {
            *rate = rate.max((*rate * RELAXATION).min(initial));
        }
        rates.launch = rates.launch.min(rates.launch.div_f64(RELAXATION).max(initial.launch));
    }
}

impl Estimate {
    /// Whether the device is expected to be done first.
    #[must_use]
    pub fn is_device_faster(&self) -> bool {
        self.device < self.cpu
    }
}

impl fmt::Display for Estimate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "expected: cpu {:?}, cuda {:?}", self.cpu, self.device)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_and_cold_scans_stay_on_the_cpu() {
        let rates = Rates::default();
        assert!(!rates.estimate(100_000, 0, 2).is_device_faster(), "the launch alone takes longer");
        assert!(rates.estimate(1 << 30, 0, 2).is_device_faster(), "resident");
        assert!(!rates.estimate(1 << 30, 1 << 30, 16).is_device_faster(), "the upload takes longer");
    }

    #[test]
    fn compilation_counts_and_does_not_distort_the_rates() {
        let mut model = CostModel::default();
        let first = Forecast { compilations: 1, compilations_amortized: 1.0, ..Forecast::default() };
        assert!(!model.estimate(100 << 20, &first, 2).is_device_faster());
        let frequent = Forecast { compilations_amortized: 0.01, ..first };
        assert!(model.estimate(100 << 20, &frequent, 2).is_device_faster());
        assert!(!model.estimate(100 << 20, &Forecast { is_compiling: true, ..frequent }, 2).is_device_faster());
        (0..40).for_each(|_| model.observe_device(100 << 20, &first, Duration::from_secs(1)));
        assert!((model.compile.as_secs_f64() - 1.0).abs() < 0.01, "{model:?}");
        assert_eq!(model.rates, Rates::default());
    }

    #[test]
    fn device_that_was_slow_is_tried_again() {
        let mut model = CostModel::default();
        let warm = Forecast::default();
        (0..40).for_each(|_| model.observe_device(1 << 30, &warm, Duration::from_secs(1)));
        assert!(!model.estimate(1 << 30, &warm, 2).is_device_faster());
        (0..300).for_each(|_| model.relax());
        assert!(model.estimate(1 << 30, &warm, 2).is_device_faster());
    }

    #[test]
    fn slow_device_is_left_after_a_few_scans_but_not_after_one_stall() {
        let warm = Forecast::default();
        for bytes in [8 << 20, 1 << 30] {
            let mut model = CostModel::default();
            model.observe_device(bytes, &warm, Duration::from_secs(1));
            assert!(model.estimate(bytes, &warm, 2).is_device_faster(), "{model:?}");
            (0..3).for_each(|_| model.observe_device(bytes, &warm, Duration::from_secs(1)));
            assert!(!model.estimate(bytes, &warm, 2).is_device_faster(), "{model:?}");
            (0..600).for_each(|_| model.relax());
            assert!(model.estimate(bytes, &warm, 2).is_device_faster(), "{model:?}");
        }
    }

    #[test]
    fn launch_and_rates_are_learned_from_small_large_and_queued_scans() {
        let real = Rates { device: 1e11, transfer: 3e9, launch: Duration::from_micros(400), ..Rates::default() };
        let scans = [(300 << 10, 0), (128 << 20, 0), (8 << 20, 8 << 20)];
        for requests_ahead in [0, 3] {
            let mut model = CostModel::default();
            for (bytes, upload_bytes) in scans.repeat(25) {
                let took = real.estimate(bytes, upload_bytes, 1).device * (requests_ahead + 1);
                model.observe_device(bytes, &Forecast { upload_bytes, requests_ahead, ..Forecast::default() }, took);
            }
            let Rates { launch, device, transfer, .. } = model.rates;
            for ratio in [launch.div_duration_f64(real.launch), device / real.device, transfer / real.transfer] {
                assert!((ratio - 1.0).abs() < 0.05, "{model:?}");
            }
        }
    }

    #[test]
    fn launches_of_a_top_n_count_and_do_not_distort_the_time_of_one() {
        let mut model = CostModel::default();
        let top = Forecast { extra_launches: 10, ..Forecast::default() };
        assert!(model.estimate(1 << 20, &Forecast::default(), 2).is_device_faster());
        let estimate = model.estimate(1 << 20, &top, 2);
        assert!(!estimate.is_device_faster());
        model.observe_device(1 << 20, &top, estimate.device);
        assert!(model.rates.launch.abs_diff(Rates::default().launch) < Duration::from_micros(1), "{model:?}");
    }

    #[test]
    fn reading_a_large_output_counts() {
        let forecast = Forecast { download_bytes: 32 << 20, ..Forecast::default() };
        assert!(!CostModel::default().estimate(8 << 20, &forecast, 2).is_device_faster());
    }

    #[test]
    fn rates_converge_to_measurements() {
        let mut rates = Rates::default();
        (0..40).for_each(|_| rates.observe("cpu", (1 << 30, 0), Duration::from_secs(1), 2));
        assert!((rates.thread / f64::from(1 << 29) - 1.0).abs() < 0.01, "{rates:?}");
        let before = rates;
        rates.observe("cpu", (10, 0), Duration::from_secs(1), 2);
        assert_eq!(rates, before);
    }

    #[test]
    fn scans_with_uploads_update_only_the_transfer_rate() {
        let mut rates = Rates::default();
        (0..40).for_each(|_| rates.observe("cuda", (1 << 30, 1 << 29), Duration::from_secs(1), 2));
        assert!((rates.transfer / f64::from(1 << 29) - 1.0).abs() < 0.01, "{rates:?}");
        assert_eq!(rates.device, Rates::default().device);
        (0..40).for_each(|_| rates.observe("cuda", (1 << 30, 0), Duration::from_secs(1), 2));
        assert!((rates.device / f64::from(1 << 30) - 1.0).abs() < 0.01, "{rates:?}");
    }
}
