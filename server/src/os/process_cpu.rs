//! The CPU time of this process.

use std::{fs, time::Duration};

/// The unit of the times in `/proc`, on every architecture that Linux runs on.
const MS_PER_TICK: u64 = 10;

/// User and system time since the process started; zero on a system without `/proc`.
pub fn cpu_time() -> Duration {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The two times follow the process name, which may have spaces.
    let ticks = stat.rsplit(") ").next().unwrap_or_default().split(' ').skip(11).take(2);
    Duration::from_millis(ticks.filter_map(|ticks| ticks.parse::<u64>().ok()).sum::<u64>() * MS_PER_TICK)
}
