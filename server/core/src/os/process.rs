//! The CPU time and the memory of this process. Both are zero on a system without `/proc`.

use std::{fs, num::NonZero, time::Duration};

/// The unit of the times in `/proc`, on every architecture that Linux runs on.
const MS_PER_TICK: u64 = 10;

/// Since the process started.
pub struct CpuTimes {
    pub user: Duration,
    pub system: Duration,
}

pub fn cpu_times() -> CpuTimes {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The two times follow the process name, which may have spaces.
    let mut fields = stat.rsplit(") ").next().unwrap_or_default().split(' ').skip(11);
    let mut next = || {
        let ticks: u64 = fields.next().and_then(|ticks| ticks.parse().ok()).unwrap_or(0);
        Duration::from_millis(ticks * MS_PER_TICK)
    };
    CpuTimes { user: next(), system: next() }
}

/// User and system time together.
pub fn cpu_time() -> Duration {
    let times = cpu_times();
    times.user + times.system
}

/// A clock that advances as fast as real time while the process keeps all the cores that it may use busy.
pub fn cpu_time_per_core() -> impl Fn() -> Duration + Send + 'static {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get) as u32;
    move || cpu_time() / cores
}

pub fn resident_bytes() -> u64 {
    status_bytes("VmRSS:")
}

/// The resident memory that no file backs.
pub fn anonymous_bytes() -> u64 {
    status_bytes("RssAnon:")
}

fn status_bytes(field: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let resident = status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
    resident.and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) << 10
}
