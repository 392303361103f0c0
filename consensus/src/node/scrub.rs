//! The scrub: verifies every table file at a limited rate, so that damage is found while the other replicas are whole.

use crate::shared::{
    config::ScrubConfig,
    rate_limit::RateLimiter,
    worker::{StepResult, join_failures},
};
use kvorum_storage::{Blocking, engine::Integrity};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The first pass begins no later than this after a start, since the time of the last one is not stored.
const FIRST_PASS_AFTER: Duration = Duration::from_secs(3_600);

/// How many problems a pass keeps.
const PROBLEMS_MAX: usize = 16;

/// The progress of one pass over the files.
#[derive(Clone, Debug, Default)]
pub struct ScrubPass {
    pub is_done: bool,
    pub verified_bytes: u64,
    pub total_bytes: u64,
    /// Files that are damaged, or could not be checked.
    pub problems: Vec<String>,
}

pub(super) struct Scrubber {
    integrity: Arc<dyn Integrity>,
    config: ScrubConfig,
    state: Mutex<State>,
}

struct State {
    is_requested: bool,
    /// The start of the node, or the end of the last pass.
    idle_since: Instant,
    pass: Option<ScrubPass>,
}

impl Scrubber {
    pub(super) fn new(integrity: Arc<dyn Integrity>, config: ScrubConfig) -> Self {
        let state = State { is_requested: false, idle_since: Instant::now(), pass: None };
        Scrubber { integrity, config, state: Mutex::new(state) }
    }

    /// Has a pass begin, in place of one that is under way.
    pub(super) fn request(&self) {
        self.state.lock().is_requested = true;
    }

    /// The newest pass, which may be one that is about to begin.
    pub(super) fn pass(&self) -> Option<ScrubPass> {
        let state = self.state.lock();
        if state.is_requested { Some(ScrubPass::default()) } else { state.pass.clone() }
    }

    fn begin_if_due(&self) -> bool {
        let mut state = self.state.lock();
        let pause =
            if state.pass.is_some() { self.config.interval } else { self.config.interval.min(FIRST_PASS_AFTER) };
        if !state.is_requested && (pause.is_zero() || state.idle_since.elapsed() < pause) {
            return false;
        }
        state.is_requested = false;
        state.pass = Some(ScrubPass::default());
        true
    }

    /// Runs a pass if one is due.
    pub(super) async fn run(&self, blocking: &Blocking) -> StepResult {
        if !self.begin_if_due() {
            return Ok(());
        }
        let mut pass = ScrubPass::default();
        let integrity = self.integrity.clone();
        let files = blocking.run(move || integrity.table_files()).await;
        let files = files.inspect_err(|error| pass.problems.push(error.to_string())).unwrap_or_default();
        pass.total_bytes = files.iter().map(|file| file.bytes).sum();
        let rate_limiter = RateLimiter::new(self.config.bytes_per_second);
        for file in files {
            self.state.lock().pass = Some(pass.clone());
            rate_limiter.take(file.bytes as usize).await;
            if self.state.lock().is_requested {
                return Ok(());
            }
            pass.verified_bytes += file.bytes;
            let integrity = self.integrity.clone();
            if let Err(error) = blocking.background().run(move || integrity.verify_file(&file)).await
                && pass.problems.len() < PROBLEMS_MAX
            {
                pass.problems.push(error.to_string());
            }
        }
        let result = join_failures(pass.problems.clone());
        let mut state = self.state.lock();
        state.pass = Some(ScrubPass { is_done: true, ..pass });
        state.idle_since = Instant::now();
        result
    }
}
