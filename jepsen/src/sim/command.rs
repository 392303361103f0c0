//! The `jepsen sim` command.
//!
//! - `--seed N` runs one seed in this process, twice by default to compare the traces.
//! - `--seeds A..B` runs one process per seed in parallel, then lists the failures and how to replay them.
//!
//! **Invariant.** Whatever kills a seed's process (panic, signal, memory limit, hang) fails that seed only.

use super::{
    rare_states::StateCounts,
    replay::{self, Options},
    report::Report,
};
use crate::history::write_jsonl;
use anyhow::{Context, Result};
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, setrlimit};
use std::{
    fs::File,
    io::{BufWriter, Write as _},
    ops::RangeInclusive,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::Duration,
};
use tokio::time::Instant;

/// Memory limit of one seed's process.
const MEMORY_BYTES_MAX: u64 = 4 << 30;

/// Base CPU limit of one seed's process. One second is added per simulated second.
const CPU_SECONDS_MAX: u64 = 240;

/// Wall-clock limit as a multiple of the CPU limit, so that a blocked process also ends.
const WALL_PER_CPU_MAX: u64 = 20;

/// Lines of stderr shown when a process dies.
const LAST_LINES: usize = 12;

/// Arguments of `jepsen sim`.
#[derive(Clone, Debug)]
pub struct Request {
    pub options: Options,
    /// Whether each seed runs once, instead of twice to compare the traces.
    pub is_once: bool,
    /// Directory for history files.
    pub out: Option<PathBuf>,
}

/// Resource limits of one seed's process.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// CPU time, in seconds.
    pub cpu_s_max: u64,
}

impl Limits {
    /// Limits for a child process of a seed sweep.
    fn of(request: &Request) -> Self {
        let runs = if request.is_once { 1 } else { 2 };
        Limits { cpu_s_max: CPU_SECONDS_MAX + runs * request.options.length.as_secs() }
    }
}

/// Runs one seed in this process, under `limits` if given. Returns whether it passed.
///
/// # Errors
/// The history cannot be written, or the limits cannot be set.
pub fn run_seed(seed: u64, request: &Request, limits: Option<Limits>, print: &dyn Fn(&str)) -> Result<bool> {
    if let Some(Limits { cpu_s_max }) = limits {
        let limit = |most| Rlimit { current: Some(most), maximum: Some(most) };
        setrlimit(Resource::As, limit(MEMORY_BYTES_MAX)).context("memory cannot be limited")?;
        // A soft limit below the hard one raises SIGXCPU, which identifies the cause.
        let cpu = Rlimit { current: Some(cpu_s_max), maximum: Some(cpu_s_max + 1) };
        setrlimit(Resource::Cpu, cpu).context("processor time cannot be limited")?;
        abort_after(Duration::from_secs(cpu_s_max * WALL_PER_CPU_MAX));
    }
    let run = if request.is_once { replay::run } else { replay::run_twice };
    let report = run(seed, request.options);
    if let Some(directory) = &request.out {
        write(directory, &report)?;
    }
    print(&report.to_string());
    Ok(report.violations.is_empty())
}

/// Aborts this process after `timeout`.
#[expect(clippy::disallowed_methods, reason = "a watchdog needs its own thread: the runtime may be stuck")]
fn abort_after(timeout: Duration) {
    thread::spawn(move || {
        thread::sleep(timeout);
        std::process::abort();
    });
}

fn write(directory: &Path, report: &Report) -> Result<()> {
    std::fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    for (name, history) in &report.histories {
        let path = directory.join(name);
        let mut file = BufWriter::new(File::create(&path).with_context(|| path.display().to_string())?);
        let written = write_jsonl(&mut file, history).and_then(|()| file.flush());
        written.with_context(|| path.display().to_string())?;
    }
    Ok(())
}

/// Result of a seed sweep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SweepResult {
    /// Failed seeds, ascending.
    pub failed: Vec<u64>,
    /// How many seeds reached each rare state.
    pub reached: StateCounts,
    /// Total wall time.
    pub took: Duration,
}

/// Runs each seed in its own process, `jobs` at a time.
///
/// # Errors
/// A child process cannot be started.
pub fn run_seeds(
    seeds: RangeInclusive<u64>,
    request: &Request,
    jobs: usize,
    print: &(dyn Fn(&str) + Sync),
) -> Result<SweepResult> {
    let program = std::env::current_exe().context("cannot determine the path of this executable")?;
    let began = Instant::now();
    let count = seeds.end() - seeds.start() + 1;
    let next = AtomicU64::new(*seeds.start());
    let failed = Mutex::new(Vec::new());
    let reached = Mutex::new(StateCounts::default());
    let spawn_error = Mutex::new(None);
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::SeqCst);
            if !seeds.contains(&seed) || spawn_error.lock().is_some() {
                return;
            }
            match child(&program, seed, request, Limits::of(request)).output() {
                Err(error) => *spawn_error.lock() = Some(error),
                Ok(output) => {
                    if !output.status.success() {
                        failed.lock().push(seed);
                    }
                    let report = describe_output(seed, &output);
                    reached.lock().add_report(&report);
                    print(&report);
                }
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(work);
        }
    });
    if let Some(error) = spawn_error.into_inner() {
        return Err(error).context("a process for a seed cannot be started");
    }
    let mut failed = failed.into_inner();
    failed.sort_unstable();
    let reached = reached.into_inner();
    print(&format!("seeds that reached a rare state: {reached}"));
    for seed in &failed {
        print(&format!("replay: {}", replay::command(*seed, request.options)));
    }
    let runs = if request.is_once { count } else { 2 * count };
    let simulated = request.options.length * runs as u32;
    let took = began.elapsed();
    print(&format!(
        "{count} seeds, {} failed; {} s of work simulated in {} s, {} at a time: {:.0} s a second",
        failed.len(),
        simulated.as_secs(),
        took.as_secs(),
        jobs.max(1),
        simulated.as_secs_f64() / took.as_secs_f64().max(0.001),
    ));
    Ok(SweepResult { failed, reached, took })
}

/// The command that runs one seed in a child process.
pub(crate) fn child(program: &Path, seed: u64, request: &Request, limits: Limits) -> Command {
    let mut command = Command::new(program);
    command.args(["sim", "--seed", &seed.to_string(), "--cpu-seconds-max", &limits.cpu_s_max.to_string()]);
    command.args(["--seconds", &request.options.length.as_secs().to_string()]);
    if let Some(feature) = request.options.scenario {
        command.args(["--scenario", &feature.to_string()]);
    }
    if request.is_once {
        command.arg("--once");
    }
    if let Some(directory) = &request.out {
        command.arg("--out").arg(directory.join(format!("seed-{seed}")));
    }
    command.stdin(Stdio::null());
    command
}

/// A child's stdout. If it died without a verdict, adds its exit status and the end of its stderr.
fn describe_output(seed: u64, output: &Output) -> String {
    let printed = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
    if output.status.success() || printed.contains("VIOLATION") {
        return printed;
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let lines: Vec<&str> = stderr.lines().collect();
    let last = lines[lines.len().saturating_sub(LAST_LINES)..].join("\n  ");
    format!("seed {seed}: VIOLATION: its process died ({})\n{printed}\n  {last}", output.status)
}

/// Default number of parallel seeds.
#[must_use]
pub fn jobs() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt as _;

    #[test]
    fn dead_process_fails_its_seed() {
        let output = |status, stdout: &str, stderr: &str| Output {
            status: std::process::ExitStatus::from_raw(status),
            stdout: stdout.into(),
            stderr: stderr.into(),
        };
        let died = describe_output(7, &output(6, "", "memory allocation of 99 bytes failed\n"));
        assert!(died.starts_with("seed 7: VIOLATION: its process died") && died.contains("allocation"), "{died}");
        assert_eq!(describe_output(7, &output(0, "seed 7: ok\n", "noise")), "seed 7: ok");
        assert_eq!(describe_output(7, &output(1 << 8, "seed 7: VIOLATION\n", "noise")), "seed 7: VIOLATION");
    }

    #[test]
    fn written_history_can_be_loaded() {
        let directory = tempfile::tempdir().unwrap();
        let options = Options { length: Duration::from_secs(5), prints: false, scenario: None };
        let request = Request { options, is_once: true, out: Some(directory.path().to_owned()) };
        assert!(run_seed(3, &request, None, &|_| {}).unwrap());
        let history = crate::history::load(&directory.path().join("history.jsonl"), crate::history::Format::Jsonl);
        assert!(history.unwrap().operations.len() > 10);
    }
}
