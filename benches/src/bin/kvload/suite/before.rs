//! Preflight checks, so that a suite fails at once rather than after ten minutes.
//!
//! Checks that the systems are installed (missing ones are skipped, with their install command), the ports are free,
//! the disk has room and the generator can sustain the rates.

use super::{
    file::{Plan, Suite},
    machine::{file_system, free_bytes},
};
use crate::{
    load::{Load, check_rate},
    targets::{System, check_port_free},
    workload::Operation,
};
use anyhow::{Context as _, Result, bail};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

/// An upper bound on puts per second for any system, used to estimate disk space.
const PUTS_MAX: f64 = 15_000.0;

/// An upper bound on sustained disk throughput, in bytes per second.
const BYTES_PER_SECOND_MAX: f64 = 100e6;

/// Disk space that a member uses before any request, such as preallocated logs.
const BYTES_MIN: f64 = 256e6;

/// Returns the installed systems with their versions and reports the missing ones. Fails if the suite could not
/// complete.
pub async fn preflight(suite: &Suite, plans: &[Plan], data: &Path) -> Result<BTreeMap<System, String>> {
    let mut found = BTreeMap::new();
    for system in plans.iter().map(|plan| plan.driver.system()).collect::<BTreeSet<_>>() {
        let program = suite.peers.get(&system).and_then(|launch| launch.program.as_deref());
        match system.version(program) {
            Some(version) => drop(found.insert(system, version)),
            None => eprintln!("skipping {}: not installed. {}", system.name(), system.install_command()),
        }
    }
    if found.is_empty() {
        bail!("none of the suite's systems is installed");
    }
    let plans: Vec<&Plan> = plans.iter().filter(|plan| found.contains_key(&plan.driver.system())).collect();
    check_ports(suite, &plans)?;
    check_disk_space(suite, &plans, data)?;
    for plan in plans {
        if let (Load::Open { rate, .. }, None) = (plan.load, &plan.share) {
            check_rate(rate).await.with_context(|| format!("cell {:?}", plan.cell))?;
        }
    }
    Ok(found)
}

fn check_ports(suite: &Suite, plans: &[&Plan]) -> Result<()> {
    let mut given = BTreeMap::new();
    for (system, launch) in &suite.peers {
        let Some(first) = launch.first_port else { continue };
        let nodes = plans.iter().filter(|plan| plan.driver.system() == *system).map(|plan| plan.stage.nodes).max();
        for port in (first..).take(system.ports(nodes.unwrap_or(0))) {
            check_port_free(port).with_context(|| format!("{} cannot be started", system.name()))?;
            if let Some(other) = given.insert(port, system) {
                bail!("{} and {} are both given port {port}", other.name(), system.name());
            }
        }
    }
    Ok(())
}

fn check_disk_space(suite: &Suite, plans: &[&Plan], data: &Path) -> Result<()> {
    let free = free_bytes(data).with_context(|| format!("{} cannot be used for data", data.display()))?;
    let needed = bytes_needed(suite, plans);
    let mib = |bytes: u64| bytes >> 20;
    if free < needed {
        bail!(
            "{} has {} MiB left, and this suite may write {} MiB: free some, or choose another directory (--directory)",
            data.display(),
            mib(free),
            mib(needed),
        );
    }
    if file_system(data) == "tmpfs" {
        eprintln!("{} is a RAM disk, where syncs cost nothing: choose another with --directory", data.display());
    }
    Ok(())
}

/// The most bytes that all members may write in any one stage. Each stage's data is removed before the next.
fn bytes_needed(suite: &Suite, plans: &[&Plan]) -> u64 {
    let mut stages: BTreeMap<_, BTreeMap<System, (f64, f64)>> = BTreeMap::new();
    for plan in plans {
        let workload = &plan.workload;
        let row = (workload.value_bytes + 64) as f64;
        // Once in the log, once in the tables, and once more during compaction.
        let filled = 3.0 * row * workload.keys as f64;
        let is_writing = !workload.kind.includes(Operation::Scan) && workload.kind.mix != [(Operation::Get, 100)];
        let seconds = suite.repetitions as f64 * (suite.seconds_of(plan) + suite.warm_up);
        let written = if is_writing { seconds * (PUTS_MAX * row).min(BYTES_PER_SECOND_MAX) } else { 0.0 };
        let system = stages.entry(&plan.stage).or_default().entry(plan.driver.system()).or_default();
        *system = (system.0.max(filled), system.1 + written);
    }
    let of = |(stage, peers): (&&super::file::Stage, &BTreeMap<System, (f64, f64)>)| {
        peers.values().map(|(filled, written)| stage.nodes as f64 * (BYTES_MIN + filled + written)).sum::<f64>()
    };
    stages.iter().map(of).fold(0.0, f64::max) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suite(rest: &str) -> (Suite, Vec<Plan>) {
        let head = "name = \"t\"\nseconds = 1.0\nwarm_up = 0.1\nrepetitions = 3\n";
        let cell = "[[cells]]\nname = \"a\"\nworkload = \"put\"\ndrivers = [\"etcd\"]\n";
        let suite: Suite = toml::from_str(&format!("{head}{rest}\n{cell}")).unwrap();
        let plans = suite.plans().unwrap();
        (suite, plans)
    }

    #[tokio::test]
    async fn preflight_fails_if_no_system_is_installed() {
        let (suite, plans) = suite("[peers.etcd]\nprogram = \"/no/such/etcd\"");
        let error = preflight(&suite, &plans, Path::new("/tmp")).await.unwrap_err().to_string();
        assert!(error.contains("none of the suite's systems"), "{error}");
    }

    #[test]
    fn preflight_reports_port_in_use_and_full_disk() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let (suite, plans) = suite(&format!("[peers.etcd]\nfirst_port = {port}"));
        let plans: Vec<&Plan> = plans.iter().collect();
        let error = format!("{:#}", check_ports(&suite, &plans).unwrap_err());
        assert!(error.contains("etcd cannot be started") && error.contains("in use"), "{error}");
        // `/proc` reports no free space for any user.
        let error = format!("{:#}", check_disk_space(&suite, &plans, Path::new("/proc")).unwrap_err());
        assert!(error.contains("/proc has 0 MiB left, and this suite may write"), "{error}");
    }
}
