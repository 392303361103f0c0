//! A child process and its log file.
//!
//! **Invariant.** The child never outlives its [`Process`].

use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs, io,
    path::Path,
    process::{Child, Command, Stdio},
};

/// A child that is killed and reaped on drop.
pub struct Process(pub Child);

impl Process {
    /// Starts `command` without input, and appends its output to `log`.
    pub fn spawn(command: &mut Command, log: &Path) -> io::Result<Self> {
        let log = fs::File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn().map(Process)
    }

    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.0), signal)?)
    }

    /// Sends `SIGKILL` and reaps the child.
    pub fn kill(&mut self) -> io::Result<()> {
        self.0.kill()?;
        self.0.wait().map(drop)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The child may have exited already.
        let _ = self.kill();
    }
}

/// Removes the inherited `KV__` variables, which would override a node's configuration file.
pub fn without_overrides(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("KV__")) {
        command.env_remove(name);
    }
    command
}

/// The text of a log from byte `offset` on; empty if the file cannot be read.
pub fn read_log(path: &Path, offset: usize) -> String {
    let log = fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(log.get(offset..).unwrap_or_default()).into_owned()
}
