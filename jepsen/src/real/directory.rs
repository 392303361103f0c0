//! The directory of one run, and cleanup after killed runs.
//!
//! It holds `running` (the harness and node processes, while the run lasts), one directory per node (`n1/`, ...),
//! `history*.jsonl`, `result.json` and `report.html`.
//!
//! **Invariant.** Process ids are reused, so a process is killed only if both its id and its start time match the
//! record. A run overwrites and removes only what it made: it refuses a directory that has one of its names.

use super::{administrator::COPIES, orphans};
use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

/// Default parent directory of runs.
pub const HOME: &str = ".local/jepsen";

/// The copy of an experiment file.
pub const REPLAY: &str = "replay.yaml";

const RUNNING: &str = "running";

/// Identifies a process even if its id is reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessIdentity {
    pub id: u32,
    /// Start time, in clock ticks since the machine booted.
    pub started_ticks: u64,
}

impl ProcessIdentity {
    /// `None` if no such process is running.
    #[must_use]
    pub fn of(id: u32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
        Some(ProcessIdentity { id, started_ticks: started_ticks(&stat)? })
    }

    /// Whether the process still exists, even if stopped.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        ProcessIdentity::of(self.id) == Some(*self)
    }

    /// Waits for a killed process to end, for a few seconds at most.
    #[expect(clippy::disallowed_methods, reason = "cleaning up runs on real processes, before any other work")]
    fn wait_until_gone(&self) {
        for _ in 0..500 {
            if !self.is_alive() {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Kills the process if it still exists.
    fn kill(&self) -> bool {
        let process = i32::try_from(self.id).ok().and_then(Pid::from_raw).filter(|_| self.is_alive());
        process.is_some_and(|process| kill_process(process, Signal::KILL).is_ok())
    }
}

/// Parses field 22 of `/proc/<pid>/stat`. Field 2 is a parenthesised name that may contain anything. A zombie counts as
/// gone.
fn started_ticks(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
    if fields.next()? == "Z" {
        return None;
    }
    fields.nth(18)?.parse().ok()
}

/// Contents of the `running` file.
#[derive(Debug, Serialize, Deserialize)]
struct Running {
    harness: ProcessIdentity,
    nodes: Vec<ProcessIdentity>,
}

/// A run directory owned by this process.
pub struct RunDirectory {
    path: PathBuf,
    running: Running,
}

impl RunDirectory {
    /// Claims an unused directory.
    pub fn claim(path: &Path) -> Result<Self> {
        if let Some(running) = running(path) {
            let path = path.display();
            if running.harness.is_alive() {
                bail!("{path} is used by a run: choose another --out");
            }
            bail!("{path} was left by a killed run: choose another --out; `jepsen clean --dir {path}` ends its nodes");
        }
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if is_run_file(&name) {
                let path = path.display();
                bail!("{path} holds an earlier run, or another {name}: choose another --out, or remove it");
            }
        }
        fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))?;
        let path = path.canonicalize().with_context(|| path.display().to_string())?;
        let harness = ProcessIdentity::of(std::process::id()).context("/proc does not show this process")?;
        let directory = RunDirectory { path, running: Running { harness, nodes: Vec::new() } };
        directory.write()?;
        Ok(directory)
    }

    /// Claims a new directory under `home`, adding a numeric suffix to `name` if needed.
    pub fn claim_new(home: &Path, name: &str) -> Result<Self> {
        const ATTEMPTS_MAX: usize = 10_000;
        for attempt in 1..=ATTEMPTS_MAX {
            let path = home.join(if attempt == 1 { name.to_owned() } else { format!("{name}-{attempt}") });
            if !path.exists() {
                return Self::claim(&path);
            }
        }
        bail!("{} holds {ATTEMPTS_MAX} runs of {name}: remove some", home.display())
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Records a node's process. Call this right after spawning it.
    pub fn register(&mut self, process: ProcessIdentity) -> Result<()> {
        self.running.nodes.retain(ProcessIdentity::is_alive);
        self.running.nodes.push(process);
        self.write()
    }

    fn write(&self) -> Result<()> {
        let text = serde_json::to_string(&self.running)?;
        let file = self.path.join(RUNNING);
        let fresh = self.path.join("running.new");
        fs::write(&fresh, text).and_then(|()| fs::rename(&fresh, &file)).with_context(|| file.display().to_string())
    }
}

impl Drop for RunDirectory {
    fn drop(&mut self) {
        self.running.nodes.iter().for_each(|process| {
            process.kill();
        });
        // If this fails, `jepsen clean` removes the file later.
        let _ = fs::remove_file(self.path.join(RUNNING));
    }
}

/// Whether a run may create a file or directory of this name.
fn is_run_file(name: &str) -> bool {
    const NAMES: [&str; 6] = [RUNNING, REPLAY, COPIES, "result.json", "report.html", "ca.pem"];
    const KEY_FILES: [&str; 6] = ["cluster.key", "storage.key", "node.pem", "node.key", "admin.pem", "admin.key"];
    let name = name.strip_suffix(".new").unwrap_or(name);
    NAMES.contains(&name)
        || KEY_FILES.contains(&name)
        || is_node_directory(name)
        || name.starts_with("history") && name.ends_with(".jsonl")
        || name.starts_with("timeline-") && name.ends_with(".html")
}

fn is_node_directory(name: &str) -> bool {
    matches!(name.as_bytes(), [b'n', b'1'..=b'9'])
}

fn running(path: &Path) -> Option<Running> {
    serde_json::from_str(&fs::read_to_string(path.join(RUNNING)).ok()?).ok()
}

/// What was cleaned up in one directory.
#[derive(Debug, PartialEq, Eq)]
pub struct Cleanup {
    /// The run directory.
    pub path: PathBuf,
    /// Number of processes killed.
    pub killed: usize,
}

/// Kills the leftover processes of killed runs and removes their data. It looks at `home`, the directories in it, and
/// the runs of nodes that are still running. Live runs are not touched.
pub fn clean(home: &Path) -> Result<Vec<Cleanup>> {
    let mut runs: BTreeMap<PathBuf, Vec<ProcessIdentity>> = BTreeMap::new();
    if let Ok(home) = home.canonicalize() {
        runs.extend(fs::read_dir(&home).into_iter().flatten().flatten().map(|entry| (entry.path(), Vec::new())));
        runs.insert(home, Vec::new());
    }
    for orphan in orphans::find() {
        runs.entry(orphan.run).or_default().push(orphan.process);
    }
    let mut cleaned = Vec::new();
    for (path, mut nodes) in runs {
        let abandoned = running(&path).filter(|running| !running.harness.is_alive());
        if let Some(running) = &abandoned {
            nodes.retain(|node| !running.nodes.contains(node));
            nodes.extend(&running.nodes);
        }
        let killed = nodes.iter().filter(|process| process.kill()).count();
        // A node that is still ending could write into a directory while that is removed.
        nodes.iter().for_each(ProcessIdentity::wait_until_gone);
        if abandoned.is_some() {
            // Another harness may be cleaning up the same run.
            let removed = remove_data(&path).and_then(|()| Ok(fs::remove_file(path.join(RUNNING))?));
            if let Err(error) = removed
                && error.downcast_ref::<io::Error>().is_none_or(|error| error.kind() != io::ErrorKind::NotFound)
            {
                return Err(error.context(path.display().to_string()));
            }
        }
        if abandoned.is_some() || killed > 0 {
            cleaned.push(Cleanup { path, killed });
        }
    }
    Ok(cleaned)
}

/// Removes the nodes' data but keeps their configurations and logs.
pub fn remove_data(run: &Path) -> Result<()> {
    for node in fs::read_dir(run).with_context(|| run.display().to_string())?.flatten() {
        if !node.file_name().to_str().is_some_and(is_node_directory) {
            continue;
        }
        for stored in [node.path().join("data"), node.path().join(super::node::SHIM)] {
            if stored.is_dir() {
                fs::remove_dir_all(&stored).with_context(|| format!("{} cannot be removed", stored.display()))?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn start_time_is_parsed_despite_odd_process_name() {
        let rest = "S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 777 20";
        assert_eq!(started_ticks(&format!("12 (a) b (c)) {rest}")), Some(777));
        assert_eq!(started_ticks(&format!("12 (a) {}", rest.replace('S', "Z"))), None, "a zombie");
        assert!(ProcessIdentity::of(std::process::id()).unwrap().is_alive());
    }

    #[test]
    fn clean_kills_leftovers_and_spares_live_run() {
        let home = tempfile::tempdir().unwrap();
        let mut node = Command::new("sleep").arg("600").spawn().unwrap();
        let process = ProcessIdentity::of(node.id()).unwrap();
        let path = home.path().join("run");
        fs::create_dir_all(path.join("n1/data")).unwrap();
        let gone = ProcessIdentity { id: std::process::id(), started_ticks: 0 };
        let left = Running { harness: gone, nodes: vec![process] };
        fs::write(path.join(RUNNING), serde_json::to_string(&left).unwrap()).unwrap();

        let refused = RunDirectory::claim(&path).err().unwrap().to_string();
        assert!(refused.contains("was left by a killed run"), "{refused}");
        let kept = RunDirectory::claim_new(home.path(), "other").unwrap();
        assert!(clean(home.path()).unwrap().contains(&Cleanup { path: path.clone(), killed: 1 }));
        node.wait().unwrap();
        assert!(!process.is_alive() && !path.join("n1/data").exists());
        assert!(kept.path().join(RUNNING).exists());
        assert!(clean(home.path()).unwrap().iter().all(|cleaned| cleaned.path != path));
    }

    #[test]
    fn directory_holds_only_one_run() {
        let home = tempfile::tempdir().unwrap();
        let first = RunDirectory::claim_new(home.path(), "run").unwrap();
        assert!(RunDirectory::claim(first.path()).err().unwrap().to_string().contains("is used by a run"));
        let second = RunDirectory::claim_new(home.path(), "run").unwrap();
        assert!(second.path().ends_with("run-2"));
        let path = first.path().to_owned();
        drop(first);
        assert!(!path.join(RUNNING).exists());
    }

    #[test]
    fn files_of_others_are_neither_removed_nor_overwritten() {
        let home = tempfile::tempdir().unwrap();
        let foreign = ["survey/data", "tool/shim"].map(|name| home.path().join(name));
        foreign.iter().for_each(|path| fs::create_dir_all(path).unwrap());
        let run = RunDirectory::claim(home.path()).unwrap();
        fs::create_dir_all(run.path().join("n1/data")).unwrap();
        remove_data(run.path()).unwrap();
        assert!(foreign.iter().all(|path| path.exists()) && !run.path().join("n1/data").exists());

        for name in ["n2", "report.html", "history.jsonl", "cluster.key", "running"] {
            let home = tempfile::tempdir().unwrap();
            fs::write(home.path().join(name), "mine").unwrap();
            let refused = RunDirectory::claim(home.path()).err().unwrap().to_string();
            assert!(refused.contains(name), "{refused}");
        }
    }
}
