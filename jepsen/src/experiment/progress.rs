//! Progress output on stderr during an experiment.

use super::measure::Window;
use crate::{
    history::RecordKind,
    workload::{Recorder, Sample},
};
use std::{
    io::{IsTerminal as _, Write as _},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, interval},
};

/// One line on stderr. A closed terminal must not make the harness panic.
pub fn line(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// Prints operation counts every second until the run ends, if stderr is a terminal.
pub async fn watch(recorders: Vec<Arc<Recorder>>, begun: Instant, mut is_over: watch::Receiver<bool>) {
    if !std::io::stderr().is_terminal() {
        return;
    }
    let mut seconds = interval(Duration::from_secs(1));
    let mut known = vec![0; recorders.len()];
    loop {
        // Check for the end first, to avoid printing a stale line.
        tokio::select! {
            biased;
            _ = is_over.wait_for(|is_over| *is_over) => return,
            _ = seconds.tick() => {}
        }
        let mut window = Window::default();
        for (recorder, known) in recorders.iter().zip(&mut known) {
            let fresh = recorder.samples_from(*known);
            *known += fresh.len();
            window.samples.extend(fresh);
        }
        line(&format!("{:5.1} s  {}", begun.elapsed().as_secs_f64(), describe(&window)));
    }
}

fn describe(window: &Window) -> String {
    let latency = window.latency_ms(99, Sample::is_ok).map(|ms| format!(", p99 {ms:.0} ms")).unwrap_or_default();
    format!(
        "{} answered, {} failed, {} unknown{latency}",
        window.count(RecordKind::Ok),
        window.count(RecordKind::Fail),
        window.count(RecordKind::Info),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_line_summarizes_a_window() {
        let sample =
            Sample { invoked_ns: 0, ended_ns: 7_000_000, kind: RecordKind::Ok, is_write: true, shard: None, slots: 1 };
        let window = Window { samples: vec![sample, Sample { kind: RecordKind::Info, ..sample }], ..Window::default() };
        assert_eq!(describe(&window), "1 answered, 0 failed, 1 unknown, p99 7 ms");
        assert_eq!(describe(&Window::default()), "0 answered, 0 failed, 0 unknown");
    }
}
