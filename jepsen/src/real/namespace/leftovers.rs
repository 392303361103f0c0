//! Names network namespaces, and removes those left by killed runs.
//!
//! A name such as `kvorum-4711-98765-3-n1` holds the harness's process id and start time, its subnet pair and the node.
//! When a harness is killed the kernel removes its TUN devices, but its namespaces and the nodes in them remain.
//!
//! **Invariant.** Only namespaces with our prefix are touched, and only if their owner process is gone.

use super::host::{Host, Ip};
use crate::real::directory::ProcessIdentity;
use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;

/// Where `ip` stores named namespaces.
const NAMES: &str = "/run/netns";

/// Prefix of our namespace names.
const PREFIX: &str = "kvorum";

/// The name of a node's namespace.
pub fn name(harness: ProcessIdentity, subnets: u16, node: u64) -> String {
    format!("{PREFIX}-{}-{}-{subnets}-n{node}", harness.id, harness.started_ticks)
}

/// The process that created a namespace, if the name is one of ours.
fn owner(name: &str) -> Option<ProcessIdentity> {
    let mut parts = name.strip_prefix(PREFIX)?.strip_prefix('-')?.splitn(3, '-');
    let id = parts.next()?.parse().ok()?;
    let started_ticks = parts.next()?.parse().ok()?;
    Some(ProcessIdentity { id, started_ticks })
}

/// The names whose owner is gone.
fn orphaned(names: impl Iterator<Item = String>) -> Vec<String> {
    names.filter(|name| owner(name).is_some_and(|owner| !owner.is_alive())).collect()
}

/// What was cleaned up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cleanup {
    /// Namespaces that were removed.
    pub namespaces: usize,
    /// Processes killed in them.
    pub killed: usize,
}

/// Kills the processes in the namespaces of killed runs and removes the namespaces.
///
/// # Errors
/// There are such namespaces, and this user cannot remove them.
pub fn clean(host: &Host) -> Result<Cleanup> {
    // The directory does not exist until the first namespace is created.
    let Ok(entries) = fs::read_dir(NAMES) else { return Ok(Cleanup::default()) };
    let names = orphaned(entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()));
    let mut cleaned = Cleanup::default();
    if names.is_empty() {
        return Ok(cleaned);
    }
    let ip = host.ip().with_context(|| format!("killed runs left the namespaces {}", names.join(", ")))?;
    for name in names {
        cleaned.killed += kill_all(&ip, &name)?;
        ip.run(&["netns", "delete", &name])?;
        cleaned.namespaces += 1;
    }
    Ok(cleaned)
}

fn kill_all(ip: &Ip, name: &str) -> Result<usize> {
    let processes = ip.run(&["netns", "pids", name])?;
    let processes = processes.split_whitespace().filter_map(|id| Pid::from_raw(id.parse().ok()?));
    Ok(processes.filter(|process| kill_process(*process, Signal::KILL).is_ok()).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_namespaces_with_dead_owner_are_orphaned() {
        let here = ProcessIdentity::of(std::process::id()).unwrap();
        let gone = ProcessIdentity { started_ticks: 0, ..here };
        assert_eq!(owner(&name(here, 3, 1)), Some(here));
        let names = [name(here, 3, 1), name(gone, 3, 1), "kvorum".to_owned(), "kvorum-x-1-2".to_owned(), "blue".into()];
        assert_eq!(orphaned(names.into_iter()), [name(gone, 3, 1)]);
    }
}
