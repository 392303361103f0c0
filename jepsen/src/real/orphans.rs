//! Finds the nodes of killed runs, wherever their directories are: each node's environment names its run.
//!
//! **Invariant.** A process counts only if it carries the mark, is in this process id namespace, and its harness is
//! gone.

use super::directory::ProcessIdentity;
use std::{
    ffi::OsStr,
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    process::Command,
};

const HARNESS_VARIABLE: &str = "KVORUM_JEPSEN_HARNESS";
const RUN_VARIABLE: &str = "KVORUM_JEPSEN_RUN";

/// A node whose harness is gone.
pub struct Orphan {
    pub process: ProcessIdentity,
    /// The directory of its run.
    pub run: PathBuf,
}

/// Marks the process of `command` as a node of this process's run in `run`.
pub fn mark(command: &mut Command, run: &Path) {
    if let Some(harness) = ProcessIdentity::of(std::process::id()) {
        command.env(HARNESS_VARIABLE, format!("{}-{}", harness.id, harness.started_ticks)).env(RUN_VARIABLE, run);
    }
}

/// The orphans that this user can see.
#[must_use]
pub fn find() -> Vec<Orphan> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(|entry| orphan(entry.file_name().to_str()?.parse().ok()?)).collect()
}

fn orphan(id: u32) -> Option<Orphan> {
    let process = ProcessIdentity::of(id)?;
    // In another namespace, the harness's id names another process than here.
    if fs::read_link(format!("/proc/{id}/ns/pid")).ok()? != fs::read_link("/proc/self/ns/pid").ok()? {
        return None;
    }
    let environment = fs::read(format!("/proc/{id}/environ")).ok()?;
    let value = |name: &str| {
        let mut variables = environment.split(|byte| *byte == 0);
        variables.find_map(|variable| variable.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
    };
    let (harness_id, started_ticks) = str::from_utf8(value(HARNESS_VARIABLE)?).ok()?.split_once('-')?;
    let harness = ProcessIdentity { id: harness_id.parse().ok()?, started_ticks: started_ticks.parse().ok()? };
    if harness.is_alive() {
        return None;
    }
    Some(Orphan { process, run: OsStr::from_bytes(value(RUN_VARIABLE)?).into() })
}
