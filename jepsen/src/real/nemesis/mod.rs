//! Nemeses: the faults injected into a real cluster.
//!
//! An experiment names a fault kind from [`KINDS`], which builds a [`Nemesis`]. To add a fault, implement that trait in
//! a new file and add a row to the table. [`super::schedule`] decides when faults run.
//!
//! **Invariant.** A nemesis reports what it observed, not what it attempted: a fault that had no effect is reported as
//! such.

mod bulk_readers;
mod clock;
mod clock_boot;
mod convert;
mod corrupt_engine;
mod corrupt_journal;
mod damage_table;
mod disk;
mod empty;
mod flap;
mod hold_lane;
mod idle;
mod kill;
mod leaders;
mod ledger;
mod lifecycle;
mod low_disk;
mod members;
mod netem;
mod orderly_stop;
mod overload;
mod partition;
mod pause;
mod power;
mod replace_alive;
mod split;
mod storm;
mod upgrade;

use super::cluster::Cluster;
use crate::{
    history::Value,
    real::{fault_error::FaultError, names},
};
use anyhow::{Result, bail};
use futures::future::BoxFuture;
use ledger::{LedgerCommand, LedgerEvent};
use members::{Action, MembershipChange};
use rand::{rngs::SmallRng, seq::IndexedRandom as _};
use serde::Deserialize;
use std::collections::BTreeMap;

/// The field of an observation that says how long a leader without a majority went on leading; nil if to the end.
pub const LED_FOR_MS: &str = "led_for_ms";

/// The result of starting a fault.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The fault was observed to take effect.
    Installed(Value),
    /// The fault was not attempted.
    Skipped(String),
    /// The fault was attempted, but its effect could not be confirmed.
    Indeterminate(String),
}

/// What a nemesis observed while its fault was active.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Observation {
    /// Details for the history.
    pub value: Value,
    /// Why the fault cannot be confirmed after all, although it started as installed.
    pub inconclusive: Option<String>,
}

impl From<Value> for Observation {
    fn from(value: Value) -> Self {
        Observation { value, inconclusive: None }
    }
}

/// One injection of one fault.
pub trait Nemesis: Send {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>>;

    /// Ends the fault and returns what was observed.
    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>>;
}

/// A fault as written in an experiment file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NemesisSpec {
    /// The fault kind.
    pub fault: String,
    /// Defaults to the kind's first target.
    pub target: Option<String>,
    /// Mean time from the end of one injection to the start of the next.
    pub every: String,
    /// Duration of one injection: `2s` or `1s..5s`.
    pub hold: String,
    /// `degrade-links`: added to every message. `slow-sync`: added to every sync (`20ms` or `20ms..2s`). `power-loss`:
    /// added to every sync just before the loss.
    pub delay: Option<String>,
    /// `degrade-links`: maximum random extra delay.
    pub jitter: Option<String>,
    /// `degrade-links`: share of messages lost.
    pub loss_percent: Option<f64>,
    /// `degrade-links`: share of packets duplicated.
    pub duplicate_percent: Option<f64>,
    /// `degrade-links`: share of packets reordered.
    pub reorder_percent: Option<f64>,
    /// `degrade-links`: bandwidth limit per direction, in Mbit/s.
    pub bandwidth_mbit: Option<f64>,
    /// Disk faults: the files affected, `journal`, `engine` or `all`.
    pub part: Option<String>,
    /// Disk faults: maximum number of hits; unlimited by default.
    pub times: Option<u64>,
    /// Clock faults: the offset, `1s` or `100ms..288s`. Its sign is random.
    pub offset: Option<String>,
    /// `clock-strobe`: the time between jumps.
    pub period: Option<String>,
}

impl NemesisSpec {
    /// The names of the kind-specific fields that are set.
    fn set_fields(&self) -> impl Iterator<Item = &'static str> {
        let fields = [
            ("delay", self.delay.is_some()),
            ("jitter", self.jitter.is_some()),
            ("loss_percent", self.loss_percent.is_some()),
            ("duplicate_percent", self.duplicate_percent.is_some()),
            ("reorder_percent", self.reorder_percent.is_some()),
            ("bandwidth_mbit", self.bandwidth_mbit.is_some()),
            ("part", self.part.is_some()),
            ("times", self.times.is_some()),
            ("offset", self.offset.is_some()),
            ("period", self.period.is_some()),
        ];
        fields.into_iter().filter(|(_, is_given)| *is_given).map(|(name, _)| name)
    }
}

/// How nodes must be started for a fault kind to work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Requirement {
    Nothing,
    /// With the shim preloaded.
    Shim,
    /// With the shim recording unsynced writes.
    Recording,
}

/// A kind of fault.
pub struct FaultKind {
    /// Its name in experiments.
    pub name: &'static str,
    /// Description for the user.
    pub about: &'static str,
    /// Valid targets; the first is the default.
    pub targets: &'static [&'static str],
    /// The kind-specific fields that it accepts.
    pub fields: &'static [&'static str],
    pub needs: Requirement,
    /// Builds one nemesis, drawing its random parameters.
    pub build: fn(&NemesisSpec, &str, SmallRng) -> Result<Box<dyn Nemesis>>,
}

/// All fault kinds.
pub const KINDS: &[FaultKind] = &[
    FaultKind {
        name: "partition",
        about: "cuts links: isolates one node, the leader or a zone, splits the cluster in halves or into a ring of \
             majorities, cuts one link or one direction only, or cuts the leader off from clients too",
        targets: &[
            "one",
            "leader",
            "leader-link",
            "halves",
            "ring",
            "one-way",
            "deaf",
            "deaf-leader",
            "unreachable",
            "zone",
        ],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| Ok(Box::new(partition::Partition::new(target, rng))),
    },
    FaultKind {
        name: "degrade-links",
        about: "adds delay, jitter, loss, duplication and reordering to traffic between nodes",
        targets: &["all", "one", "leader"],
        fields: &["delay", "jitter", "loss_percent", "duplicate_percent", "reorder_percent", "bandwidth_mbit"],
        needs: Requirement::Nothing,
        build: |spec, target, rng| Ok(Box::new(netem::DegradeLinks::new(spec, target, rng)?)),
    },
    FaultKind {
        name: "hold-lane",
        about: "stalls connections between nodes in one direction, and delivers their data late: one connection, the \
             requests of one node, the replies to the leader's entries, or those and then all its traffic",
        targets: &["one", "requests", "leader", "deposed-leader"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| Ok(Box::new(hold_lane::HoldLane::new(target, rng))),
    },
    FaultKind {
        name: "kill",
        about: "kills processes with SIGKILL and restarts them",
        targets: &["one", "leader", "minority", "all"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| Ok(Box::new(kill::Kill::new(target, rng))),
    },
    FaultKind {
        name: "pause",
        about: "pauses processes with SIGSTOP and resumes them",
        targets: &["one", "leader", "minority"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| Ok(Box::new(pause::Pause::new(target, rng))),
    },
    FaultKind {
        name: "flap",
        about: "pauses one node three times, with about ten seconds between: it must lead nothing at the third",
        targets: &["leader", "one"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| Ok(Box::new(flap::Flap::new(target, rng))),
    },
    FaultKind {
        name: "replace-alive",
        about: "cuts a node with an AP replica off until that is replaced, and lets it return: it must lose no write",
        targets: &["one"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, rng| Ok(Box::new(replace_alive::ReplaceAlive::new(rng))),
    },
    FaultKind {
        name: "orderly-stop",
        about: "stops all nodes with SIGTERM, one after the other, and restarts them: keys in idle shards must expire",
        targets: &["all"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, rng| Ok(Box::new(orderly_stop::OrderlyStop::new(rng))),
    },
    FaultKind {
        name: "restart-storm",
        about: "kills and restarts every node in turn, repeatedly, without waiting for readiness",
        targets: &["all"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, rng| Ok(Box::new(storm::Storm::new(rng))),
    },
    FaultKind {
        name: "upgrade",
        about: "restarts the nodes in turn on the kvd beside this program, on the first one again, on the new one \
                again, and finalizes the upgrade",
        targets: &["all"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, _| Ok(Box::new(upgrade::Upgrade)),
    },
    FaultKind {
        name: "join",
        about: "adds a waiting machine to the cluster",
        targets: &["next"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, rng| Ok(Box::new(MembershipChange::new(Action::Join, rng))),
    },
    FaultKind {
        name: "drain",
        about: "drains a node and then recommissions it",
        targets: &["one"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, rng| Ok(Box::new(MembershipChange::new(Action::Drain, rng))),
    },
    FaultKind {
        name: "move",
        about: "moves a shard leader's replica, or only its leadership, to another node",
        targets: &["replica", "lead"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| {
            let action = if target == "lead" { Action::TransferLeader } else { Action::Move };
            Ok(Box::new(MembershipChange::new(action, rng)))
        },
    },
    FaultKind {
        name: "split",
        about: "splits a shard in one or in three of the CP keyspaces of the workloads",
        targets: &["one", "several"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| Ok(Box::new(split::Splits::new(target, rng))),
    },
    FaultKind {
        name: "convert",
        about: "converts a keyspace to the other mode or to other shards, also while kvctl or a node is killed or an \
             AP replica is cut off: the conversion must complete",
        targets: &["mode", "reshard", "kill-kvctl", "kill-node", "cut-replica"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| Ok(Box::new(convert::Convert::new(target, rng))),
    },
    FaultKind {
        name: "leaders",
        about: "gives each CP keyspace of the workloads another setting of --leaders, and leaves it",
        targets: &["all"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, rng| Ok(Box::new(leaders::LeaderModes::new(rng))),
    },
    FaultKind {
        name: "replace",
        about: "kills a node permanently, adds a replacement and removes the dead node",
        targets: &["one"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, rng| Ok(Box::new(MembershipChange::new(Action::Replace, rng))),
    },
    FaultKind {
        name: "empty",
        about: "kills a node, removes its data directory and starts it as before: it must rejoin under a new id",
        targets: &["first", "one", "leader"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| Ok(Box::new(empty::EmptyNode::new(target, rng))),
    },
    FaultKind {
        name: "grow-and-drain",
        about: "adds all waiting machines, drains two original nodes, removes one, kills and removes another, then \
             restarts the rest one by one",
        targets: &["all"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, rng| Ok(Box::new(MembershipChange::new(Action::Lifecycle, rng))),
    },
    FaultKind {
        name: "flip-journal",
        about: "kills a node, flips bits in its journal and restarts it: it must refuse to start or recover",
        targets: &["one", "leader"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| Ok(Box::new(corrupt_journal::CorruptJournal::new(target, rng))),
    },
    FaultKind {
        name: "flip-engine",
        about: "stops a node, flips bits in its SST files and restarts it: it must refuse to start and name the file, or \
             never return corrupt data",
        targets: &["one", "leader"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| Ok(Box::new(corrupt_engine::CorruptEngine::new(target, rng))),
    },
    FaultKind {
        name: "damage-table",
        about: "restarts a node with one flipped bit among its rows, and starts a scrub: the node must repair itself",
        targets: &["one", "leader"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| Ok(Box::new(damage_table::DamageTable::new(target, rng))),
    },
    FaultKind {
        name: "disturbed-repair",
        about: "as damage-table, and meanwhile any node is killed, paused, cut off or slow: the repair must end after it",
        targets: &["one", "leader"],
        fields: &[],
        needs: Requirement::Recording,
        build: |spec, target, rng| Ok(Box::new(damage_table::DamageTable::disturbed(spec, target, rng)?)),
    },
    FaultKind {
        name: "slow-sync",
        about: "every sync takes longer",
        targets: &["one", "leader", "minority", "all"],
        fields: &["delay", "part", "times"],
        needs: Requirement::Shim,
        build: |spec, target, rng| disk_fault(disk::DiskFaultKind::SlowSync, spec, target, rng),
    },
    FaultKind {
        name: "failing-sync",
        about: "syncs fail (EIO) and their data is never made durable; then the node is restarted",
        targets: &["one", "leader", "minority", "all"],
        fields: &["part", "times"],
        needs: Requirement::Shim,
        build: |spec, target, rng| disk_fault(disk::DiskFaultKind::FailingSync, spec, target, rng),
    },
    FaultKind {
        name: "write-error",
        about: "writes fail (EIO); then the node is restarted",
        targets: &["one", "leader", "minority", "all"],
        fields: &["part", "times"],
        needs: Requirement::Shim,
        build: |spec, target, rng| disk_fault(disk::DiskFaultKind::WriteError, spec, target, rng),
    },
    FaultKind {
        name: "disk-full",
        about: "files cannot grow or be created (ENOSPC); then the node is restarted if necessary",
        targets: &["one", "leader", "minority", "all"],
        fields: &["part", "times"],
        needs: Requirement::Shim,
        build: |spec, target, rng| disk_fault(disk::DiskFaultKind::DiskFull, spec, target, rng),
    },
    FaultKind {
        name: "power-loss",
        about: "kills processes and discards or tears their unsynced writes",
        targets: &["one", "leader", "minority", "all"],
        fields: &["delay"],
        needs: Requirement::Recording,
        build: |spec, target, rng| Ok(Box::new(power::PowerLoss::new(spec, target, rng)?)),
    },
    FaultKind {
        name: "clock-offset",
        about: "shifts a process's wall clock, then restores it",
        targets: &["one", "leader", "minority", "all"],
        fields: &["offset"],
        needs: Requirement::Shim,
        build: |spec, target, rng| Ok(Box::new(clock::ClockSkew::new(false, spec, target, rng)?)),
    },
    FaultKind {
        name: "clock-strobe",
        about: "flips a process's wall clock back and forth",
        targets: &["one", "leader", "minority", "all"],
        fields: &["offset", "period"],
        needs: Requirement::Shim,
        build: |spec, target, rng| Ok(Box::new(clock::ClockSkew::new(true, spec, target, rng)?)),
    },
    FaultKind {
        name: "clock-boot",
        about: "restarts a node with a clock that is hours off: alone, with one other node down, or with only one up",
        targets: &["one", "beside-down", "pair"],
        fields: &["offset"],
        needs: Requirement::Shim,
        build: |spec, target, rng| Ok(Box::new(clock_boot::ClockBoot::new(spec, target, rng)?)),
    },
    FaultKind {
        name: "low-disk",
        about: "free space falls below the low-water mark, so that the node refuses new data",
        targets: &["one", "leader", "minority", "all"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, rng| Ok(Box::new(low_disk::LowDisk::new(target, rng))),
    },
    FaultKind {
        name: "idle",
        about: "stops all clients until a shard hibernates: its next write must be quick and send no snapshot",
        targets: &["all", "after-load"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, _| Ok(Box::new(idle::Idle::new(target))),
    },
    FaultKind {
        name: "bulk-load",
        about: "writes 40 MiB to one shard",
        targets: &["all"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, _| Ok(Box::new(idle::BulkLoad)),
    },
    FaultKind {
        name: "bulk-readers",
        about: "8 more clients scan 40 MiB without a pause, or 64 begin such a scan and stop reading",
        targets: &["busy", "stalled"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, _| Ok(Box::new(bulk_readers::BulkReaders::new(target))),
    },
    FaultKind {
        name: "overload",
        about: "sends three times what the cluster can serve: half of the best rate must remain, the rest must fail \
             without effect, and 10 s later a moderate load must be served",
        targets: &["transactions", "puts", "ap-writes", "locks", "scripts"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, _| Ok(Box::new(overload::Overload::new(target))),
    },
    FaultKind {
        name: "stall-under-load",
        about: "pauses all nodes for 5 s while a moderate load goes on arriving: 10 s later it must be served again",
        targets: &["transactions", "puts", "ap-writes", "locks", "scripts"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, target, _| Ok(Box::new(overload::Overload::by_stall(target))),
    },
    FaultKind {
        name: "drop-keyspace",
        about: "drops a keyspace under transfers to it, and undoes that: no transfer may be torn",
        targets: &["all"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, rng| Ok(Box::new(LedgerEvent::new(LedgerCommand::Drop, rng))),
    },
    FaultKind {
        name: "backup-restore",
        about: "backs up a keyspace under transfers and restores it: the total must hold",
        targets: &["all"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, rng| Ok(Box::new(LedgerEvent::new(LedgerCommand::Backup, rng))),
    },
    FaultKind {
        name: "export-import",
        about: "exports a keyspace of accounts and imports it: the total must hold",
        targets: &["all"],
        fields: &[],
        needs: Requirement::Nothing,
        build: |_, _, rng| Ok(Box::new(LedgerEvent::new(LedgerCommand::Export, rng))),
    },
];

fn disk_fault(kind: disk::DiskFaultKind, spec: &NemesisSpec, target: &str, rng: SmallRng) -> Result<Box<dyn Nemesis>> {
    Ok(Box::new(disk::DiskFault::new(kind, spec, target, rng)?))
}

/// A validated fault specification.
#[derive(Clone)]
pub struct FaultPlan {
    pub spec: NemesisSpec,
    pub kind: &'static FaultKind,
    /// The target, with the default applied.
    pub target: String,
}

impl FaultPlan {
    /// Validates a specification against its kind.
    pub fn of(spec: &NemesisSpec) -> Result<Self> {
        let Some(kind) = KINDS.iter().find(|kind| kind.name == spec.fault) else {
            bail!(names::unknown("fault", &spec.fault, KINDS.iter().map(|kind| kind.name)));
        };
        let target = spec.target.clone().unwrap_or_else(|| kind.targets[0].to_owned());
        if !kind.targets.contains(&target.as_str()) {
            bail!("{}: {}", kind.name, names::unknown("target", &target, kind.targets.iter().copied()));
        }
        if let Some(field) = spec.set_fields().find(|field| !kind.fields.contains(field)) {
            let candidates: Vec<&str> =
                KINDS.iter().filter(|kind| kind.fields.contains(&field)).map(|kind| kind.name).collect();
            bail!("{}: {field} is for {}", kind.name, candidates.join(", "));
        }
        // Build one nemesis now, so that invalid parameters fail before the run.
        (kind.build)(spec, &target, rand::SeedableRng::seed_from_u64(0))?;
        Ok(FaultPlan { spec: spec.clone(), kind, target })
    }

    /// Whether some shards have no healthy majority while it lasts, by design.
    #[must_use]
    pub fn ends_majority(&self) -> bool {
        self.kind.name == "clock-boot" && self.target != "one"
            || ["orderly-stop", "disturbed-repair", "stall-under-load"].contains(&self.kind.name)
    }

    /// `kill leader`.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{} {}", self.spec.fault, self.target)
    }
}

/// Resolves a target to nodes that are running and not paused.
fn pick_targets(target: &str, cluster: &Cluster, rng: &mut SmallRng) -> Result<Vec<u64>, FaultError> {
    let candidates: Vec<u64> =
        cluster.nodes.iter().filter(|node| node.is_running() && !node.is_paused()).map(|node| node.number).collect();
    let minority = (cluster.members().len() - 1) / 2;
    match target {
        "leader" => match cluster.leader() {
            Some(leader) if candidates.contains(&leader) => Ok(vec![leader]),
            Some(leader) => Err(FaultError::LeaderDown(leader)),
            None => Err(FaultError::NoLeader),
        },
        "one" => candidates.choose(rng).map(|node| vec![*node]).ok_or(FaultError::NoNodeUp),
        "minority" => Ok(candidates.sample(rng, minority).copied().collect()),
        _ => Ok(candidates),
    }
}

/// Builds the history value `{"nodes": ["n1"], …}`.
fn details(nodes: &[u64], more: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
    let nodes = nodes.iter().map(|node| Value::Text(format!("n{node}"))).collect();
    let fields = more.into_iter().chain([("nodes", Value::List(nodes))]);
    Value::Map(fields.map(|(name, value)| (name.to_owned(), value)).collect::<BTreeMap<_, _>>())
}

/// The node numbers of (node, count) pairs.
fn numbers(counted: &[(u64, u64)]) -> Vec<u64> {
    counted.iter().map(|(node, _)| *node).collect()
}

/// A count as a history value.
fn count(number: u64) -> Value {
    Value::Int(i64::try_from(number).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_plan(text: &str) -> Result<FaultPlan> {
        FaultPlan::of(&serde_json::from_str(text).unwrap())
    }

    #[test]
    fn invalid_fault_spec_is_rejected_with_suggestion() {
        let refused = |text| parse_plan(text).err().unwrap().to_string();
        let unknown = refused(r#"{"fault": "partitoin", "every": "5s", "hold": "1s"}"#);
        assert!(unknown.contains("\"partitoin\"") && unknown.contains("did you mean partition"), "{unknown}");
        let target = refused(r#"{"fault": "kill", "target": "leadr", "every": "5s", "hold": "1s"}"#);
        assert!(target.contains("did you mean leader"), "{target}");
        let field = refused(r#"{"fault": "kill", "delay": "5ms", "every": "5s", "hold": "1s"}"#);
        assert!(field.contains("kill: delay is for degrade-links, slow-sync, power-loss"), "{field}");
        let empty = refused(r#"{"fault": "degrade-links", "every": "5s", "hold": "1s"}"#);
        assert!(empty.contains("does nothing"), "{empty}");
        let slow = refused(r#"{"fault": "slow-sync", "every": "5s", "hold": "1s"}"#);
        assert!(slow.contains("delay is missing"), "{slow}");
        let part = refused(r#"{"fault": "write-error", "part": "jornal", "every": "5s", "hold": "1s"}"#);
        assert!(part.contains("did you mean journal"), "{part}");
    }

    #[test]
    fn target_defaults_to_first_of_its_kind() {
        let plan = parse_plan(r#"{"fault": "partition", "every": "5s", "hold": "1s"}"#).unwrap();
        assert_eq!(plan.name(), "partition one");
    }
}
