//! Runs one seed, and checks determinism by running it twice.
//!
//! **Invariant.** A failure prints the command that reproduces it.

use super::{panics, report::Report, scenario::features::Feature, trace, world::World};
use std::time::Duration;
use tokio::{
    runtime::{Builder, RngSeed},
    time::Instant,
};

/// Options of a run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Simulated duration of the workload and the faults.
    pub length: Duration,
    /// Whether to print every event, and what the nodes log, to stderr.
    pub prints: bool,
    /// The feature that the run has, whatever its seed draws.
    pub scenario: Option<Feature>,
}

/// Default length of a run.
pub const LENGTH: Duration = Duration::from_secs(20);

/// Runs one seed in its own single-threaded runtime, with paused time and a seeded RNG.
///
/// # Panics
/// If the runtime cannot be made.
#[must_use]
pub fn run(seed: u64, options: Options) -> Report {
    panics::install_hook();
    let _ = panics::take();
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_be_bytes()))
        .build()
        .expect("a runtime without I/O can always be built");
    let began = Instant::now();
    let mut report = runtime.block_on(async move {
        let _logs = options.prints.then(trace::print_node_logs);
        World::new(seed, options).run(options.length).await
    });
    report.violations.extend(panics::take());
    report.took = began.elapsed();
    report
}

/// Runs one seed twice and reports a violation if the traces differ.
#[must_use]
pub fn run_twice(seed: u64, options: Options) -> Report {
    let mut first = run(seed, options);
    let again = run(seed, Options { prints: false, ..options });
    if first.trace != again.trace {
        let differing = first.last_events.iter().zip(&again.last_events).find(|(left, right)| left != right);
        first.violations.push(format!(
            "seed {seed} is not deterministic: traces {} and {}; first difference in the last events: {differing:?}",
            first.trace, again.trace
        ));
    }
    first
}

/// The command that reproduces a run.
#[must_use]
pub fn command(seed: u64, options: Options) -> String {
    let seconds = options.length.as_secs();
    let scenario = options.scenario.map(|feature| format!(" --scenario {feature}")).unwrap_or_default();
    format!("cargo run -q -p kvorum-jepsen --bin jepsen -- sim --seed {seed} --seconds {seconds}{scenario} --trace")
}
