//! Counts the rows that a backup or restore has copied, shows that, and limits their rate.

use crate::{
    args::parse,
    exit::print_stderr,
    output::{Output, time_left::time_left},
};
use indicatif::{HumanCount, ProgressBar, ProgressDrawTarget};
use parking_lot::Mutex;
use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// How often a line is printed where there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

pub struct Progress {
    bar: ProgressBar,
    verb: &'static str,
    bytes_per_second: Option<u64>,
    began: Instant,
    counts: Mutex<Counts>,
}

struct Counts {
    rows: u64,
    bytes: u64,
    /// 0 if the number is not known.
    expected_rows: u64,
    /// When the rate allows more.
    next_bytes: Instant,
    /// `None` if no lines are printed.
    next_line: Option<Instant>,
}

impl Progress {
    pub fn new(output: &Output, verb: &'static str, bytes_per_second: Option<u64>) -> Self {
        let target = if output.quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let bar = ProgressBar::new_spinner();
        bar.set_draw_target(target);
        let prints_lines = !output.quiet && !io::stderr().is_terminal();
        let next_line = if prints_lines { Some(Instant::now() + LINE_INTERVAL) } else { None };
        let began = Instant::now();
        let counts = Mutex::new(Counts { rows: 0, bytes: 0, expected_rows: 0, next_bytes: began, next_line });
        Progress { bar, verb, bytes_per_second, began, counts }
    }

    /// Shows the time left until about this many rows are counted.
    pub fn expect(&self, rows: u64) {
        self.counts.lock().expected_rows = rows;
    }

    /// Counts rows, and waits until the rate allows them.
    pub async fn add(&self, rows: u64, bytes: usize) {
        let (now, until);
        {
            let mut counts = self.counts.lock();
            counts.rows += rows;
            counts.bytes += bytes as u64;
            now = Instant::now();
            let mut text = format!("{} {} rows, {}", self.verb, HumanCount(counts.rows), parse::bytes(counts.bytes));
            text += &time_left(counts.rows, counts.expected_rows.saturating_sub(counts.rows), now - self.began);
            if let Some(next_line) = counts.next_line.as_mut().filter(|next_line| now >= **next_line) {
                *next_line = now + LINE_INTERVAL;
                print_stderr(&text);
            }
            self.bar.set_message(text);
            until = counts.next_bytes;
            let cost = self.bytes_per_second.map_or(0.0, |rate| bytes as f64 / rate as f64);
            counts.next_bytes = until.max(now) + Duration::from_secs_f64(cost);
        }
        if bytes > 0 && until > now {
            sleep_until(until).await;
        }
    }

    /// Shows nothing more.
    pub fn hide(&self) {
        self.counts.lock().next_line = None;
        self.bar.finish_and_clear();
        self.bar.set_draw_target(ProgressDrawTarget::hidden());
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.hide();
    }
}
