//! The command that runs under a lock.
//!
//! **Invariant.** It does not outlive kvctl, even if kvctl is killed with SIGKILL.

use super::signals::exit_code;
use crate::exit::print_stderr;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::{
    io::{self, IsTerminal as _},
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    process::{self, Command, Stdio},
    time::Duration,
};
use tokio::signal::unix::{self, SignalKind};

/// Kills its argument once its stdin, a pipe from kvctl, is closed.
const WATCHDOG: &str = r#"read _; kill -s KILL -- "$0""#;

pub struct Child {
    process: process::Child,
    /// It leads a process group, so that signals reach what it started. A command on a terminal stays in kvctl's
    /// group, or it could not read from the terminal.
    has_own_group: bool,
    exits: unix::Signal,
    watchdog: Option<process::Child>,
}

impl Child {
    pub fn spawn(mut command: Command) -> io::Result<Self> {
        let (has_own_group, exits) = (!io::stdin().is_terminal(), unix::signal(SignalKind::child())?);
        if has_own_group {
            command.process_group(0);
        }
        let process = command.spawn()?;
        let target = format!("{}{}", if has_own_group { "-" } else { "" }, process.id());
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", WATCHDOG, &target]).env_clear().process_group(0);
        let watchdog = shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let warn = |error| print_stderr(&format!("warning: the command goes on if kvctl is killed: /bin/sh: {error}"));
        Ok(Child { process, has_own_group, exits, watchdog: watchdog.map_err(warn).ok() })
    }

    /// Returns its exit code as a shell would. Safe to cancel.
    pub async fn wait(&mut self) -> io::Result<u8> {
        loop {
            if let Some(status) = self.process.try_wait()? {
                if let Some(mut watchdog) = self.watchdog.take() {
                    watchdog.kill().and_then(|()| watchdog.wait())?;
                }
                return Ok(status.signal().map_or(status.code().unwrap_or_default() as u8, exit_code));
            }
            self.exits.recv().await;
        }
    }

    /// Passes on a signal, unless the terminal has sent it to the command too.
    pub fn forward(&self, signal: Signal) {
        if self.has_own_group || ![Signal::INT, Signal::QUIT].contains(&signal) {
            self.signal(signal);
        }
    }

    /// Sends SIGTERM, and SIGKILL to whatever is left once it has exited or `grace` has passed.
    pub async fn terminate(&mut self, grace: Duration) -> io::Result<()> {
        self.signal(Signal::TERM);
        if tokio::time::timeout(grace, self.wait()).await.is_err() || self.has_own_group {
            self.signal(Signal::KILL);
        }
        self.wait().await.map(drop)
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.process);
        // It may have exited.
        let _ = if self.has_own_group { kill_process_group(pid, signal) } else { kill_process(pid, signal) };
    }
}
