//! Describes the machine and commit that a report's results were measured on.

use rustix::fs::statvfs;
use std::{fs, path::Path, process::Command};

/// A one-line description of this machine and of the data directory's file system.
pub fn describe(data: &Path) -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name)).and_then(|line| line.split_once(':'));
        line.map_or_else(|| "?".to_owned(), |(_, value)| value.trim().to_owned())
    };
    let cpuinfo = read("/proc/cpuinfo");
    let memory = field(&read("/proc/meminfo"), "MemTotal");
    let processor = field(&cpuinfo, "model name");
    // Count all cores, since this process may be pinned to one.
    let cores = cpuinfo.lines().filter(|line| line.starts_with("processor")).count();
    let gib = memory.trim_end_matches(" kB").parse::<f64>().unwrap_or(0.0) / f64::from(1 << 20);
    format!(
        "{cores} cores of {processor}, {gib:.0} GiB, Linux {}, data on {}",
        read("/proc/sys/kernel/osrelease").trim(),
        file_system(data),
    )
}

/// The one-minute load average, which shows whether other work disturbed the run.
pub fn load_average() -> String {
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    load.split(' ').next().unwrap_or("?").to_owned()
}

/// The file system type of a directory. Syncs cost nothing on a RAM disk.
pub fn file_system(directory: &Path) -> String {
    let output = Command::new("stat").args(["-f", "-c", "%T"]).arg(directory).output();
    output.map_or_else(|_| "?".to_owned(), |output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// The free bytes in a directory's file system.
pub fn free_bytes(directory: &Path) -> std::io::Result<u64> {
    let found = statvfs(directory)?;
    Ok(found.f_bavail * found.f_frsize)
}

/// The commit that is checked out here, if this is a checkout.
pub fn commit() -> String {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let Some(commit) = git(&["rev-parse", "--short", "HEAD"]) else { return "an unknown commit".to_owned() };
    let is_changed = git(&["status", "--porcelain", "--untracked-files=no"]).is_some_and(|changes| !changes.is_empty());
    if is_changed { format!("commit {commit} with changes") } else { format!("commit {commit}") }
}
