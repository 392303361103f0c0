//! Determinism trace: hashes and optionally prints every event of a run.
//!
//! **Invariant.** Two runs of one seed hash the same events in the same order. The printed lines are the hashed ones
//! and the nodes' logs, so two listings can be diffed.

use super::rare_states::{RareState, StateCounts};
use parking_lot::Mutex;
use std::{collections::VecDeque, fmt, io, sync::Arc};
use tokio::time::Instant;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::{format::Writer, time::FormatTime};
use xxhash_rust::xxh3::Xxh3;

/// Number of recent events kept for a failure report.
const EVENTS_KEPT: usize = 400;

/// The event sink of a run. Clones share one trace.
#[derive(Clone)]
pub struct EventTrace {
    state: Arc<Mutex<TraceState>>,
    began: Instant,
    prints: bool,
}

struct TraceState {
    hash: Xxh3,
    events: u64,
    newest: VecDeque<String>,
    reached: StateCounts,
}

/// Prints what the nodes of this thread log, with the simulated time, until the guard is dropped.
pub fn print_node_logs() -> DefaultGuard {
    let subscriber = tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(false).with_target(false);
    tracing::subscriber::set_default(subscriber.with_timer(SimulatedTime(Instant::now())).finish())
}

struct SimulatedTime(Instant);

impl FormatTime for SimulatedTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let at = self.0.elapsed();
        write!(writer, "{:>7}.{:03}", at.as_secs(), at.subsec_millis())
    }
}

/// Digest of a whole run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TraceHash {
    /// Number of events.
    pub events: u64,
    /// Hash of all events, in order.
    pub hash: u128,
}

impl fmt::Display for TraceHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x} over {} events", self.hash, self.events)
    }
}

impl fmt::Debug for TraceHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl EventTrace {
    /// Starts an empty trace. With `prints`, every event also goes to stderr.
    pub fn new(prints: bool) -> Self {
        let trace =
            TraceState { hash: Xxh3::new(), events: 0, newest: VecDeque::new(), reached: StateCounts::default() };
        EventTrace { state: Arc::new(Mutex::new(trace)), began: Instant::now(), prints }
    }

    /// Records an event with the current simulated time.
    pub fn event(&self, what: impl fmt::Display) {
        let at = self.began.elapsed();
        let line = format!("{:>7}.{:03} {what}", at.as_secs(), at.subsec_millis());
        if self.prints {
            print_event(&line);
        }
        let mut trace = self.state.lock();
        trace.hash.update(line.as_bytes());
        trace.hash.update(b"\n");
        trace.events += 1;
        if trace.newest.len() == EVENTS_KEPT {
            trace.newest.pop_front();
        }
        trace.newest.push_back(line);
    }

    /// Records and counts a rare state.
    pub fn reach(&self, state: RareState) {
        self.event(format_args!("reached {state}"));
        self.state.lock().reached.add(state, 1);
    }

    /// The rare states so far.
    pub fn reached(&self) -> StateCounts {
        self.state.lock().reached.clone()
    }

    /// The hash so far.
    pub fn hash(&self) -> TraceHash {
        let trace = self.state.lock();
        TraceHash { events: trace.events, hash: trace.hash.digest128() }
    }

    /// The newest events, oldest first.
    pub fn newest(&self) -> Vec<String> {
        self.state.lock().newest.iter().cloned().collect()
    }
}

#[expect(clippy::print_stderr, reason = "`--trace` prints events as they happen")]
fn print_event(line: &str) {
    eprintln!("{line}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hash_depends_on_order_and_content() {
        let hash = |events: &[&str]| {
            let trace = EventTrace::new(false);
            events.iter().for_each(|event| trace.event(event));
            trace.hash()
        };
        assert_eq!(hash(&["a", "b"]), hash(&["a", "b"]));
        assert_ne!(hash(&["a", "b"]), hash(&["b", "a"]));
        assert_ne!(hash(&["ab"]), hash(&["a", "b"]));
    }
}
