//! The counters of the port that `INFO` reports.

use kvorum_server_core::frontend::router::Keyspace;
use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// The shortest time over which the rate of commands is measured.
const RATE_PERIOD_MIN: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub struct Total(AtomicU64);

impl Total {
    pub fn add(&self, count: usize) {
        if count > 0 {
            self.0.fetch_add(count as u64, Ordering::Relaxed);
        }
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The keys that commands which only read have found, and have not.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lookups {
    pub hits: usize,
    pub misses: usize,
}

#[derive(Debug)]
struct RateSample {
    time: Instant,
    commands: u64,
    per_second: u64,
}

/// The port's totals since the node started.
#[derive(Debug, Default)]
pub struct Statistics {
    pub connections: Total,
    pub commands: Total,
    pub input_bytes: Total,
    pub output_bytes: Total,
    pub hits: Total,
    pub misses: Total,
    rate: Mutex<Option<RateSample>>,
}

impl Statistics {
    pub fn add_lookups(&self, keyspace: &Keyspace, lookups: Lookups) {
        if keyspace.is_bounded() {
            keyspace.stats.add_lookups(lookups.hits, lookups.misses);
        }
        self.hits.add(lookups.hits);
        self.misses.add(lookups.misses);
    }

    /// The mean since the last call, or else since `started`.
    pub fn commands_per_second(&self, started: Instant) -> u64 {
        let mut rate = self.rate.lock();
        let last = rate.get_or_insert(RateSample { time: started, commands: 0, per_second: 0 });
        let period = last.time.elapsed();
        if period >= RATE_PERIOD_MIN {
            let commands = self.commands.get();
            let per_second = ((commands - last.commands) as f64 / period.as_secs_f64()).round() as u64;
            *last = RateSample { time: Instant::now(), commands, per_second };
        }
        last.per_second
    }
}
