//! All processes that this one has started, directly or not, even those that left their group or session.
//!
//! On Linux this process becomes their subreaper, so it has descendants exactly while it has children. Elsewhere only
//! the command and its process group are known.

use super::signals::exit_code;
use rustix::{
    io::Errno,
    process::{Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, kill_process_group, wait},
};
use std::{fs, io, time::Duration};
use tokio::time::{Instant, sleep, sleep_until};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A process of another user cannot be killed, only waited for.
const KILL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// Makes orphans among the descendants children of this process, instead of init's.
pub fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(getpid()))?;
    Ok(())
}

/// The descendants, among which one child is waited for.
pub struct Descendants {
    child: Pid,
    has_own_group: bool,
    status: Option<WaitStatus>,
}

impl Descendants {
    pub fn new(child: &std::process::Child, has_own_group: bool) -> Self {
        Descendants { child: Pid::from_child(child), has_own_group, status: None }
    }

    /// The child's exit code as a shell would report it, once it has exited.
    pub fn exit_code(&mut self) -> Option<u8> {
        self.reap();
        let status = self.status?;
        Some(status.terminating_signal().map_or(status.exit_status().unwrap_or_default() as u8, exit_code))
    }

    pub fn was_child_killed(&self) -> bool {
        self.status.is_some_and(WaitStatus::signaled)
    }

    /// Collects the children that have exited, and returns whether any is left.
    fn reap(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.child => self.status = Some(status),
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    /// Signals the child, with its process group if it leads one.
    pub fn signal_child(&self, signal: Signal) {
        // They may have exited.
        if self.has_own_group {
            let _ = kill_process_group(self.child, signal);
        } else if self.status.is_none() {
            let _ = kill_process(self.child, signal);
        }
    }

    fn signal_all(&self, signal: Signal) {
        let descendants = list();
        if descendants.is_empty() {
            self.signal_child(signal);
        }
        for pid in descendants {
            let _ = kill_process(pid, signal);
        }
    }

    /// Sends SIGTERM, and SIGKILL from `kill_at` on. Returns when none is left.
    pub async fn end(&mut self, kill_at: Instant) {
        if self.reap() && Instant::now() < kill_at {
            self.signal_all(Signal::TERM);
        }
        while self.reap() && Instant::now() < kill_at {
            sleep_until(kill_at.min(Instant::now() + POLL_INTERVAL)).await;
        }
        // Repeated, since a process may fork between the listing and its signal.
        let mut pause = POLL_INTERVAL;
        while self.reap() {
            self.signal_all(Signal::KILL);
            sleep(pause).await;
            pause = KILL_INTERVAL_MAX.min(pause * 2);
        }
        if cfg!(not(target_os = "linux")) {
            self.signal_child(Signal::KILL);
        }
    }
}

/// The descendants by `/proc`, parents first.
fn list() -> Vec<Pid> {
    let directories = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = directories.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let mut others: Vec<(Pid, Pid)> = pids.filter_map(|pid| Some((pid, parent_of(pid)?))).collect();
    let mut found = vec![getpid()];
    let mut searched = 0;
    while let Some(&ancestor) = found.get(searched) {
        found.extend(others.extract_if(.., |(_, parent)| *parent == ancestor).map(|(pid, _)| pid));
        searched += 1;
    }
    found.split_off(1)
}

fn parent_of(pid: Pid) -> Option<Pid> {
    let stat = fs::read(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    // The name, in parentheses, may hold any bytes. The state and the parent follow it.
    let after_name = stat.rsplit(|byte| *byte == b')').next()?;
    Pid::from_raw(str::from_utf8(after_name).ok()?.split_whitespace().nth(1)?.parse().ok()?)
}
