//! The command that runs under a lock or a batch's lease, as the holder controls it through its [`supervisor`].

use super::{
    descendants::{self, Descendants},
    supervisor::{self, Order, Setup},
};
use rustix::{
    io::{FdFlags, fcntl_setfd},
    process::{Signal, getpgrp},
};
use std::{
    env,
    ffi::OsString,
    io::{self, IsTerminal as _, PipeReader, PipeWriter, Write as _},
    os::{fd::AsRawFd as _, unix::process::CommandExt as _},
    process::Command,
    time::Duration,
};
use tokio::{
    signal::unix::{self, SignalKind},
    time::{Instant, timeout},
};

/// How long processes may take to exit after SIGKILL.
const KILL_WAIT: Duration = Duration::from_secs(1);

pub struct Child {
    supervisor: Descendants,
    orders: PipeWriter,
    /// A command on a terminal stays in kvctl's process group, or it could not read from the terminal.
    is_on_terminal: bool,
    grace: Duration,
    exits: unix::Signal,
}

impl Child {
    /// The command starts at the first [`Child::run_until`]. It gets `grace` between SIGTERM and SIGKILL.
    /// Without `input` it has this process's stdin.
    pub fn spawn(
        command: &[OsString],
        environment: &[(&str, String)],
        input: Option<PipeReader>,
        grace: Duration,
    ) -> io::Result<Self> {
        let exits = unix::signal(SignalKind::child())?;
        descendants::adopt_orphans()?;
        let is_on_terminal = input.is_none() && io::stdin().is_terminal();
        let (inherited, orders) = io::pipe()?;
        fcntl_setfd(&inherited, FdFlags::empty())?;
        let group = if is_on_terminal { Some(getpgrp().as_raw_nonzero().get()) } else { None };
        let setup = serde_json::to_string(&Setup { pipe: inherited.as_raw_fd(), grace, group })?;
        // This path still works after an upgrade has replaced the file.
        let program = if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { env::current_exe()? };
        let mut supervisor = Command::new(program);
        supervisor.arg0(supervisor::NAME).arg(setup).args(command).process_group(0);
        supervisor.envs(environment.iter().cloned());
        if let Some(input) = input {
            supervisor.stdin(input);
        }
        let supervisor = Descendants::new(&supervisor.spawn()?, true);
        Ok(Child { supervisor, orders, is_on_terminal, grace, exits })
    }

    /// Lets the command run until `deadline`, even if this process is suspended, and no longer.
    pub fn run_until(&mut self, deadline: Instant) {
        self.send(&Order::run_until(deadline));
    }

    /// Returns its exit code as a shell would, once all that it started has ended too. Safe to cancel.
    pub async fn wait(&mut self) -> u8 {
        loop {
            if let Some(code) = self.supervisor.exit_code() {
                // What a killed supervisor leaves behind has become this process's.
                if self.supervisor.was_child_killed() {
                    self.supervisor.end(Instant::now()).await;
                }
                return code;
            }
            self.exits.recv().await;
        }
    }

    /// Passes on a signal, unless the terminal has sent it to the command too.
    pub fn forward(&mut self, signal: Signal) {
        if !self.is_on_terminal || ![Signal::INT, Signal::QUIT].contains(&signal) {
            self.send(&Order::Forward(signal.as_raw()));
        }
    }

    /// Ends the command and all that it started. Returns false if some process survives SIGKILL.
    pub async fn terminate(&mut self) -> bool {
        self.send(&Order::Terminate);
        if timeout(self.grace + KILL_WAIT, self.wait()).await.is_ok() {
            return true;
        }
        timeout(KILL_WAIT, self.supervisor.end(Instant::now())).await.is_ok()
    }

    fn send(&mut self, order: &Order) {
        let mut line = serde_json::to_vec(order).expect("an order has only numbers");
        line.push(b'\n');
        // The supervisor may have exited, which `wait` reports.
        let _ = self.orders.write_all(&line);
    }
}
