//! The supervisor: a second kvctl process, between the one that holds a lock and the command that runs under it.
//! `kvctl consumer run` holds the lease of a batch in the same way.
//!
//! The holder sends it each new deadline of the lease through a pipe. It has a process group and a name of its own, so
//! what suspends or kills the holder does not reach it.
//!
//! **Invariant.** It exits only after the command and all that it started have ended, and it ends them at the deadline,
//! or when the pipe closes.

use super::{
    descendants::{self, Descendants},
    signals::Signals,
};
use crate::exit::{CONFLICT, print_stderr};
use anyhow::Context as _;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::{
    env,
    fs::File,
    io::{self, ErrorKind},
    os::{fd::RawFd, unix::process::CommandExt as _},
    process::{Command, ExitCode},
    time::{Duration, SystemTime},
};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    net::unix::pipe,
    signal::unix::{self, SignalKind},
    time::{Instant, sleep_until},
};

/// The `argv[0]` that makes kvctl the supervisor. The [`Setup`] as JSON and the command follow.
pub const NAME: &str = "kvorum-lock-supervisor";

/// The longest time between SIGTERM and SIGKILL for processes that a command leaves behind.
const LEFTOVER_GRACE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize, Deserialize)]
pub struct Setup {
    /// The inherited end of the pipe, which carries one [`Order`] per line.
    pub pipe: RawFd,
    /// The time between SIGTERM and SIGKILL.
    pub grace: Duration,
    /// The process group that the command joins; `None` gives it its own.
    pub group: Option<i32>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    /// The command may run until then. An `Instant` cannot be sent, and a duration would be too long after a pause of
    /// the sender. The wall clock matters only while the order is under way.
    RunUntil(SystemTime),
    Forward(i32),
    Terminate,
}

impl Order {
    pub fn run_until(deadline: Instant) -> Self {
        let now = wall_clock();
        Order::RunUntil(now + deadline.saturating_duration_since(Instant::now()))
    }
}

fn instant_of(time: SystemTime) -> Instant {
    let now = Instant::now();
    now + time.duration_since(wall_clock()).unwrap_or_default()
}

#[expect(clippy::disallowed_methods, reason = "the only clock that two processes can both read")]
fn wall_clock() -> SystemTime {
    SystemTime::now()
}

pub fn is_requested() -> bool {
    env::args_os().next().is_some_and(|name| name == NAME)
}

/// Exits with the command's code, or with [`CONFLICT`] if it had to end the command.
pub fn main() -> anyhow::Result<ExitCode> {
    let mut arguments = env::args_os().skip(1);
    let (setup, program) = arguments.next().zip(arguments.next()).context("only `kvctl lock` starts this program")?;
    let setup: Setup = serde_json::from_slice(setup.as_encoded_bytes())?;
    let mut command = Command::new(program);
    command.args(arguments).process_group(setup.group.unwrap_or(0));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let code = runtime.block_on(supervise(&setup, command)).context("cannot supervise the command")?;
    Ok(ExitCode::from(code))
}

async fn supervise(setup: &Setup, mut command: Command) -> io::Result<u8> {
    // Handled, so that a signal to every process of a service does not end this one before the command.
    let _signals = Signals::listen()?;
    let mut exits = unix::signal(SignalKind::child())?;
    descendants::adopt_orphans()?;
    let mut orders = BufReader::new(pipe::Receiver::from_file(File::open(format!("/dev/fd/{}", setup.pipe))?)?).lines();
    let Some(Order::RunUntil(first)) = next_order(&mut orders).await else { return Ok(CONFLICT) };
    let mut deadline = instant_of(first);
    if deadline <= Instant::now() {
        return Ok(CONFLICT);
    }
    let mut processes = match command.spawn() {
        Ok(child) => Descendants::new(&child, setup.group.is_none()),
        Err(error) => {
            print_stderr(&format!("error: cannot run {}: {error}", command.get_program().display()));
            // As a shell reports it.
            return Ok(if error.kind() == ErrorKind::NotFound { 127 } else { 126 });
        }
    };
    let (code, grace) = loop {
        if let Some(code) = processes.exit_code() {
            break (code, setup.grace.min(LEFTOVER_GRACE_MAX));
        }
        tokio::select! {
            biased;
            order = next_order(&mut orders) => match order {
                Some(Order::RunUntil(time)) => deadline = instant_of(time),
                Some(Order::Forward(signal)) => {
                    if let Some(signal) = Signal::from_named_raw(signal) {
                        processes.signal_child(signal);
                    }
                }
                Some(Order::Terminate) => break (CONFLICT, setup.grace),
                None => break (CONFLICT, Duration::ZERO),
            },
            _ = exits.recv() => {}
            () = sleep_until(deadline) => break (CONFLICT, setup.grace),
        }
    };
    processes.end(deadline.min(Instant::now()) + grace).await;
    Ok(code)
}

/// `None` once the holder has gone. Safe to cancel.
async fn next_order(orders: &mut Lines<BufReader<pipe::Receiver>>) -> Option<Order> {
    serde_json::from_str(&orders.next_line().await.ok()??).ok()
}
