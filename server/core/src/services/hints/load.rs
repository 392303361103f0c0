//! The load that a node gossips: its use of its CPUs or of an admission limit, whichever is highest.

use crate::{frontend::admission::Admission, os::process::cpu_time};
use parking_lot::Mutex;
use std::{num::NonZero, time::Duration};
use tokio::time::Instant;

/// CPU time is counted in ticks of 10 ms, so a shorter window would be mostly noise.
const WINDOW_MIN: Duration = Duration::from_secs(1);

/// Load is rounded down to a multiple of this, so that small changes are not sent to every node.
const STEP_PERCENT: u32 = 10;

pub(super) struct LoadMeter {
    cores: u32,
    window: Mutex<Window>,
}

struct Window {
    started: Instant,
    cpu_at_start: Duration,
    /// The CPU use in the window before.
    previous_percent: u32,
}

impl LoadMeter {
    pub(super) fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get) as u32;
        let window = Window { started: Instant::now(), cpu_at_start: cpu_time(), previous_percent: 0 };
        LoadMeter { cores, window: Mutex::new(window) }
    }

    pub(super) fn percent(&self, admission: &Admission) -> u32 {
        let percent = self.cpu_percent().max(admission.used_percent()).min(100);
        percent - percent % STEP_PERCENT
    }

    fn cpu_percent(&self) -> u32 {
        let mut window = self.window.lock();
        let elapsed = window.started.elapsed();
        if elapsed >= WINDOW_MIN {
            let cpu = cpu_time();
            let share = cpu.saturating_sub(window.cpu_at_start).div_duration_f64(elapsed * self.cores);
            *window = Window { started: Instant::now(), cpu_at_start: cpu, previous_percent: (100.0 * share) as u32 };
        }
        window.previous_percent
    }
}
