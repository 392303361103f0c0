//! Validates an experiment file.
//!
//! **Invariant.** An [`Experiment`] is runnable: all its names are known, its quantities parsed and its claims
//! measurable.

use super::{
    file::{self, File, Place, WorkloadSpec},
    probe::{Claim, Probe},
};
use crate::{
    real::{
        names,
        nemesis::{FaultPlan, NemesisSpec},
        node::NodeSetting,
        schedule::RecurringFault,
        units,
    },
    workload,
};
use anyhow::{Context, Result, bail};
use kvorum_client::Routing;
use rand::{SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};
use std::time::Duration;

/// Allowed cluster sizes: fewer nodes have no minority, and more do not fit on one machine.
const NODES: std::ops::RangeInclusive<u64> = 3..=6;

/// Faults that do not stop a leader.
const LEADER_SAFE_FAULTS: [&str; 16] = [
    "degrade-links",
    "slow-sync",
    "clock-offset",
    "clock-strobe",
    "join",
    "move",
    "split",
    "convert",
    "leaders",
    "drain",
    "idle",
    "bulk-load",
    "bulk-readers",
    "drop-keyspace",
    "backup-restore",
    "export-import",
];

/// Default operations per second of a workload.
const RATE: f64 = 100.0;

/// The schedule of a run is held in memory.
const LENGTH_MAX: Duration = Duration::from_secs(30 * 86_400);

/// A workload with its clients and rate.
#[derive(Clone)]
pub struct Load {
    pub kind: &'static workload::WorkloadKind,
    pub clients: u64,
    /// Operations per second of all its clients together.
    pub rate: f64,
    /// Whether it runs besides those that are drawn.
    pub is_always: bool,
}

impl Load {
    /// The mean time between two operations of one client.
    #[must_use]
    pub fn interval(&self) -> Duration {
        Duration::from_secs_f64(self.clients as f64 / self.rate)
    }
}

/// A validated experiment.
#[derive(Clone)]
pub struct Experiment {
    pub name: String,
    /// Description for the user.
    pub about: String,
    /// Number of initial members.
    pub nodes: u64,
    /// Number of machines that can join later.
    pub joiners: u64,
    /// Whether the first node founds the cluster alone, and the other initial ones join it.
    pub is_grown: bool,
    /// The zone of each machine; empty if they have none.
    pub zones: Vec<String>,
    /// Added to every message between zones.
    pub zone_delay: Duration,
    /// Duration of the fault phase.
    pub length: Duration,
    /// Duration of the fault-free phase before it.
    pub warm_up: Duration,
    /// Duration of the fault-free phase after it.
    pub quiet: Duration,
    /// Timeout of one client operation.
    pub deadline: Duration,
    /// Whether faults may overlap.
    pub may_overlap: bool,
    /// Whether leaders serve reads under a lease.
    pub has_leases: bool,
    /// Whether clients route requests themselves or have their node forward them.
    pub routing: Routing,
    /// Idle time before a shard hibernates; zero = never.
    pub hibernate_after: Duration,
    /// Configuration that differs between nodes.
    pub settings: Vec<NodeSetting>,
    /// How many workloads a seed draws. The faults of such an experiment are drawn too, and come one at a time.
    pub draw: Option<usize>,
    pub loads: Vec<Load>,
    pub faults: Vec<RecurringFault>,
    /// Claims that must hold before and after the faults.
    pub steady_state: Vec<Claim>,
    /// Claims that must hold during the faults.
    pub hypothesis: Vec<Claim>,
}

impl Experiment {
    /// Parses and validates YAML.
    ///
    /// # Errors
    /// The message names the line, the invalid field and what it accepts.
    pub fn parse(text: &str) -> Result<Self> {
        Self::validate(File::parse(text)?).map_err(|error| file::locate(error, text))
    }

    fn validate(file: File) -> Result<Self> {
        check_name("name", &file.name)?;
        for zone in &file.zones {
            check_name("zones", zone)?;
        }
        if file.workloads.is_empty() {
            return Err(Place::Key("workloads").error("at least one is required".to_owned()));
        }
        let duration = |key, text: &str| units::duration(text).context(Place::Key(key));
        let mut experiment = Experiment {
            name: file.name,
            about: file.about.split_whitespace().collect::<Vec<_>>().join(" "),
            nodes: 0,
            joiners: file.joiners,
            is_grown: file.grown,
            zones: file.zones,
            zone_delay: duration("zone_delay", file.zone_delay.as_deref().unwrap_or("0s"))?,
            length: Duration::ZERO,
            warm_up: duration("warm_up", &file.warm_up)?,
            quiet: duration("quiet", &file.quiet)?,
            deadline: duration("deadline", &file.deadline)?,
            may_overlap: file.overlap,
            has_leases: file.leases,
            routing: if file.forward { Routing::Endpoints } else { Routing::Auto },
            hibernate_after: duration("hibernate_after", file.hibernate_after.as_deref().unwrap_or("0s"))?,
            settings: file.settings,
            draw: file.draw,
            loads: entries("workloads", &file.workloads, load)?,
            faults: entries("faults", &file.faults, recurring)?,
            steady_state: entries("steady_state", &file.steady_state, Claim::of)?,
            hypothesis: entries("hypothesis", &file.hypothesis, Claim::of)?,
        };
        experiment.set_nodes(file.nodes)?;
        experiment.set_length(Duration::from_secs(file.seconds))?;
        experiment.check()?;
        Ok(experiment)
    }

    /// Overrides the number of nodes.
    ///
    /// # Errors
    /// Too few or too many, or too few for a fault.
    pub fn set_nodes(&mut self, nodes: u64) -> Result<()> {
        if !NODES.contains(&nodes) {
            return Err(Place::Key("nodes").error(format!("{nodes}: write {} to {}", NODES.start(), NODES.end())));
        }
        if nodes.saturating_add(self.joiners) > *NODES.end() {
            let problem = format!("{} beside {nodes} nodes: at most {} fit one machine", self.joiners, NODES.end());
            return Err(Place::Key("joiners").error(problem));
        }
        if nodes < 5
            && let Some(index) = self.faults.iter().position(|fault| fault.plan.target == "ring")
        {
            return Err(Place::Entry("faults", index).error(format!("a ring partition needs 5 nodes, not {nodes}")));
        }
        let machines = nodes + self.joiners;
        if let Some(index) = self.settings.iter().position(|setting| !(1..=machines).contains(&setting.node)) {
            let problem = format!("node: {}: write 1 to {machines}", self.settings[index].node);
            return Err(Place::Entry("settings", index).error(problem));
        }
        if !self.zones.is_empty() && self.zones.len() as u64 != machines {
            return Err(Place::Key("zones").error(format!("write one for each of the {machines} machines")));
        }
        self.nodes = nodes;
        Ok(())
    }

    /// Overrides the duration of the fault phase.
    ///
    /// # Errors
    /// The duration is too long, or too short for a fault.
    pub fn set_length(&mut self, length: Duration) -> Result<()> {
        if length.is_zero() && !self.faults.is_empty() {
            return Err(Place::Key("seconds").error("0: no fault would happen: write at least 1".to_owned()));
        }
        if length > LENGTH_MAX {
            let problem = format!("{}: write at most {}", length.as_secs(), LENGTH_MAX.as_secs());
            return Err(Place::Key("seconds").error(problem));
        }
        if let Some(index) = self.faults.iter().position(|fault| *fault.hold.start() > length) {
            let name = self.faults[index].plan.name();
            let problem = format!("{name} holds longer than the experiment: lengthen seconds");
            return Err(Place::Entry("faults", index).error(problem));
        }
        self.length = length;
        Ok(())
    }

    /// Keeps the workloads that this seed draws.
    pub fn draw_workloads(&mut self, seed: u64) {
        let Some(count) = self.draw else { return };
        let (always, mut others): (Vec<Load>, Vec<Load>) = self.loads.drain(..).partition(|load| load.is_always);
        others.shuffle(&mut SmallRng::seed_from_u64(!seed));
        others.truncate(count);
        self.loads = [always, others].concat();
    }

    /// Whether it needs `--kvd` to name an older program.
    #[must_use]
    pub fn is_upgrade(&self) -> bool {
        self.faults.iter().any(|fault| fault.plan.kind.name == "upgrade")
    }

    fn check_draw(&self) -> Result<()> {
        let Some(count) = self.draw else {
            return match self.loads.iter().position(|load| load.is_always) {
                Some(index) => {
                    let problem = "always has no effect without draw: remove it".to_owned();
                    Err(Place::Entry("workloads", index).error(problem))
                }
                None => Ok(()),
            };
        };
        let candidates = self.loads.iter().filter(|load| !load.is_always).count();
        if !(1..=candidates).contains(&count) {
            let problem = format!("{count}: write 1 to {candidates}, the number of workloads without always");
            return Err(Place::Key("draw").error(problem));
        }
        if self.may_overlap {
            let problem = "with draw, faults come one at a time: remove one of the two".to_owned();
            return Err(Place::Key("overlap").error(problem));
        }
        Ok(())
    }

    fn check_zones(&self) -> Result<()> {
        if self.zones.iter().any(|zone| *zone != self.zones[0]) {
            return Ok(());
        }
        let problem = "this needs several zones: write one for each node, as in zones: [eu, eu, us]".to_owned();
        if let Some(index) = self.loads.iter().position(|load| load.kind.name == "ap-zones") {
            return Err(Place::Entry("workloads", index).error(problem));
        }
        if let Some(index) = self.faults.iter().position(|fault| fault.plan.target == "zone") {
            return Err(Place::Entry("faults", index).error(problem));
        }
        if !self.zone_delay.is_zero() {
            return Err(Place::Key("zone_delay").error(problem));
        }
        Ok(())
    }

    fn check(&self) -> Result<()> {
        self.check_draw()?;
        self.check_zones()?;
        for (index, load) in self.loads.iter().enumerate() {
            if self.loads[..index].iter().any(|earlier| earlier.kind.name == load.kind.name) {
                let problem = format!("{} is named twice: give it more clients instead", load.kind.name);
                return Err(Place::Entry("workloads", index).error(problem));
            }
        }
        if !(Duration::from_millis(100)..=Duration::from_secs(10)).contains(&self.deadline) {
            let problem = "write 100ms to 10s: a longer one would hide outages".to_owned();
            return Err(Place::Key("deadline").error(problem));
        }
        if self.warm_up < Duration::from_secs(1) {
            return Err(Place::Key("warm_up").error("write at least 1s, to measure the steady state".to_owned()));
        }
        entries("faults", &self.faults, |fault| self.check_fault(&fault.plan))?;
        entries("steady_state", &self.steady_state, |claim| {
            if claim.probe.needs_faults() {
                bail!("{} needs faults: it can only be claimed in the hypothesis", claim.probe.name());
            }
            Ok(())
        })?;
        let stops_leader = self.faults.iter().any(|fault| !LEADER_SAFE_FAULTS.contains(&fault.plan.kind.name));
        entries("hypothesis", &self.hypothesis, |claim| {
            if claim.probe.needs_faults() && !stops_leader {
                bail!("{} cannot be probed: no fault stops a leader: add one, such as kill", claim.probe.name());
            }
            Ok(())
        })?;
        Ok(())
    }

    fn check_fault(&self, plan: &FaultPlan) -> Result<()> {
        if ["join", "replace", "grow-and-drain"].contains(&plan.kind.name) && self.joiners == 0 {
            bail!("{} needs spare machines: write joiners: 1 or 2", plan.name());
        }
        if plan.kind.name == "empty" {
            if !self.is_grown {
                bail!("empty needs nodes without fixed ids: write grown: true");
            }
            let names_ids = self.faults.iter().any(|fault| ["drain", "move"].contains(&fault.plan.kind.name));
            if self.joiners > 0 || names_ids || self.may_overlap {
                bail!("empty gives a node a new id, and waits for that: remove joiners, overlap, drain and move");
            }
        }
        if plan.kind.name == "convert" && self.may_overlap {
            bail!(
                "convert waits until every node is up: remove overlap, and use its targets kill-node and cut-replica"
            );
        }
        if plan.kind.name == "degrade-links" && !self.zone_delay.is_zero() {
            bail!("degrade-links would replace zone_delay: remove one of the two");
        }
        if plan.kind.name == "idle" && self.hibernate_after.is_zero() {
            bail!("idle needs shards that hibernate: write hibernate_after: 2s");
        }
        Ok(())
    }
}

fn check_name(key: &'static str, name: &str) -> Result<()> {
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_lowercase() || b"-0123456789".contains(&byte)) {
        return Err(Place::Key(key).error(format!("{name:?} is invalid: use only a-z, 0-9 and -")));
    }
    Ok(())
}

/// Validates each entry of the list `key`.
fn entries<S, T>(key: &'static str, list: &[S], validate: impl Fn(&S) -> Result<T>) -> Result<Vec<T>> {
    list.iter().enumerate().map(|(index, entry)| validate(entry).context(Place::Entry(key, index))).collect()
}

fn load(spec: &WorkloadSpec) -> Result<Load> {
    let Some(kind) = workload::KINDS.iter().find(|kind| kind.name == spec.workload) else {
        let known = workload::KINDS.iter().map(|kind| kind.name);
        bail!(names::unknown("workload", &spec.workload, known));
    };
    let clients = spec.clients.unwrap_or(kind.clients);
    if !(1..=100).contains(&clients) {
        bail!("{}: clients: {clients}: write 1 to 100", kind.name);
    }
    if kind.name == "progress" && clients < kind.clients {
        bail!("progress: clients: {clients}: write at least {}, one for each of its roles", kind.clients);
    }
    let rate = spec.rate.unwrap_or(RATE);
    if !(0.001..=100_000.0).contains(&rate) {
        bail!("{}: rate: write 0.001 to 100000 operations a second", kind.name);
    }
    Ok(Load { kind, clients, rate, is_always: spec.always })
}

fn recurring(spec: &NemesisSpec) -> Result<RecurringFault> {
    let plan = FaultPlan::of(spec)?;
    let every = units::duration(&spec.every).with_context(|| format!("{}: every", plan.name()))?;
    let hold = units::duration_range(&spec.hold).with_context(|| format!("{}: hold", plan.name()))?;
    if every < Duration::from_millis(100) {
        bail!("{}: every: write at least 100ms", plan.name());
    }
    Ok(RecurringFault { plan, every, hold })
}

/// The names of all probes.
pub fn probes() -> Vec<&'static str> {
    Probe::ALL.iter().map(|probe| probe.name()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "name: one\nabout: x\nseconds: 10\nworkloads: [{workload: register}]\n";

    fn refused(more: &str) -> String {
        format!("{:#}", Experiment::parse(&format!("{GOOD}{more}")).err().unwrap())
    }

    #[test]
    fn valid_experiment_gets_defaults() {
        let faults = "faults: [{fault: kill, target: leader, every: 5s, hold: 1s..2s}]\n";
        let claims =
            "steady_state: [{probe: p99_ms, below: 500}]\nhypothesis: [{probe: recovery_max_ms, below: 9000}]\n";
        let experiment = Experiment::parse(&format!("{GOOD}{faults}{claims}")).unwrap();
        assert_eq!((experiment.nodes, experiment.loads[0].clients), (3, 6));
        assert_eq!(experiment.faults[0].plan.name(), "kill leader");
        assert_eq!(experiment.warm_up, Duration::from_secs(5));
    }

    #[test]
    fn invalid_experiment_is_rejected_with_a_reason() {
        assert!(refused("nods: 3\n").contains("nods"));
        assert!(refused("nodes: 2\n").contains("3 to 6"));
        assert!(refused("deadline: 60s\n").contains("100ms to 10s"));
        assert!(refused("nodes: 4\njoiners: 3\n").contains("at most 6 fit"));
        assert!(refused("zones: [eu, us]\n").contains("each of the 3 machines"));
        assert!(refused("zone_delay: 40ms\n").contains("needs several zones"));
        assert!(refused("faults: [{fault: partition, target: zone, every: 5s, hold: 1s}]\n").contains("several zones"));
        assert!(refused("overlap: true\nfaults: [{fault: convert, every: 5s, hold: 1s}]\n").contains("remove overlap"));
        assert!(refused("faults: [{fault: join, every: 5s, hold: 1s}]\n").contains("write joiners"));
        assert!(refused("faults: [{fault: kil, every: 5s, hold: 1s}]\n").contains("did you mean kill"));
        assert!(refused("faults: [{fault: kill, every: 5, hold: 1s}]\n").contains("every"));
        assert!(refused("faults: [{fault: kill, every: 5s, hold: 11s}]\n").contains("longer than the experiment"));
        assert!(refused("faults: [{fault: partition, target: ring, every: 5s, hold: 1s}]\n").contains("needs 5 nodes"));
        let unknown = Experiment::parse("name: one\nabout: x\nseconds: 9\nworkloads: [{workload: registr}]\n");
        assert!(format!("{:#}", unknown.err().unwrap()).contains("did you mean register"));
    }

    #[test]
    fn unmeasurable_claim_is_rejected() {
        let claim = "hypothesis: [{probe: recovery_max_ms, below: 9000}]\n";
        assert!(refused(claim).contains("cannot be probed: no fault stops a leader"));
        let link_faults = "faults: [{fault: degrade-links, delay: 5ms, every: 5s, hold: 1s}]\n";
        assert!(refused(&format!("{link_faults}{claim}")).contains("cannot be probed"));
        assert!(refused("hypothesis: [{probe: p98_ms, below: 1}]\n").contains("did you mean p99_ms"));
        assert!(refused("hypothesis: [{probe: p99_ms}]\n").contains("below or above"));
        assert!(refused("steady_state: [{probe: recovery_max_ms, below: 1}]\n").contains("needs faults"));
    }

    #[test]
    fn seed_draws_the_workloads_besides_those_that_always_run() {
        let text = "name: one\nabout: x\nseconds: 10\ndraw: 1\n\
                    workloads: [{workload: set}, {workload: bank}, {workload: progress, always: true}]\n";
        let drawn = |seed| {
            let mut experiment = Experiment::parse(text).unwrap();
            experiment.draw_workloads(seed);
            experiment.loads.iter().map(|load| load.kind.name).collect::<Vec<_>>().join(" ")
        };
        let all: std::collections::BTreeSet<String> = (0..20).map(drawn).collect();
        assert_eq!(all, ["progress bank".to_owned(), "progress set".to_owned()].into());
        assert!(refused("draw: 2\n").contains("write 1 to 1"));
        assert!(refused("draw: 1\noverlap: true\n").contains("one at a time"));
        assert!(refused("faults: [{fault: idle, every: 5s, hold: 1s}]\n").contains("write hibernate_after"));
    }
}
