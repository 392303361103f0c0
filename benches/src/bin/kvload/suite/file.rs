//! The suite file: TOML that lists systems (`[peers.*]`), benchmark cases (`[[cells]]`) and budgets (`[[budgets]]`).
//!
//! A cell expands to one `Plan` per driver. One of `clients`, `keys`, `value_bytes`, `nodes` and `shards` may be a
//! list; the cell then sweeps that parameter and is plotted as a line.
//!
//! **Invariant.** Every error in the file is reported before anything runs, with the name of the cell.

use super::budget::Budget;
use crate::{
    drivers::Driver,
    load::{Arrivals, Load, OPEN_CLIENTS},
    targets::{System, parse_leaders},
    workload::{Distribution, Level, Mix, Operation, Workload},
};
use anyhow::{Context as _, Result, bail};
use clap::ValueEnum as _;
use kvorum_client::admin::LeaderMode;
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// A parsed suite file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Suite {
    /// The suite's name in reports, plots and documents.
    pub name: String,
    /// Measured seconds per cell.
    pub seconds: f64,
    /// Warm-up seconds per cell.
    pub warm_up: f64,
    /// How many times all cells are run, interleaved.
    pub repetitions: usize,
    /// The core that all servers share; without it they are not pinned.
    pub servers_core: Option<usize>,
    /// The core of the generator.
    pub generator_core: Option<usize>,
    pub peers: BTreeMap<System, LaunchSpec>,
    pub cells: Vec<CaseConfig>,
    #[serde(default)]
    pub budgets: Vec<Budget>,
}

/// How a system is started. By default, the installed program on free ports.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaunchSpec {
    pub program: Option<PathBuf>,
    pub first_port: Option<u16>,
}

/// A `[[cells]]` entry.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CaseConfig {
    pub name: String,
    pub workload: String,
    /// Driver names, each with an optional `@level` (default: the driver's strongest), and then `/together`, `/auto`
    /// or `/spread` for the keyspace's leaders (default: the server's).
    pub drivers: Vec<String>,
    /// The driver to which the others are compared; by default the first that is not Kvorum.
    pub against: Option<String>,
    /// Makes it an open loop.
    pub rate: Option<Rate>,
    #[serde(default)]
    pub arrivals: Arrivals,
    pub distribution: Option<Distribution>,
    pub clients: Option<OneOrMany>,
    pub keys: Option<OneOrMany>,
    pub value_bytes: Option<OneOrMany>,
    pub batch: Option<u64>,
    pub nodes: Option<OneOrMany>,
    pub shards: Option<OneOrMany>,
    /// Whether clients and members connect with TLS.
    #[serde(default)]
    pub tls: bool,
    /// TOML that is appended to the configuration of Kvorum's nodes.
    #[serde(default)]
    pub config: String,
    /// How many CP keyspaces of one shard Kvorum holds beside the one under load.
    #[serde(default)]
    pub idle_keyspaces: u16,
    /// Whether the load begins only when all of Kvorum's CP shards have hibernated.
    #[serde(default)]
    pub hibernated: bool,
    /// Measured seconds, instead of the suite's.
    pub seconds: Option<f64>,
    /// Whether it shares its clusters with no other cell, which would be charged for compacting its data.
    #[serde(default)]
    pub own_cluster: bool,
}

/// Requests per second.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
pub enum Rate {
    Fixed(f64),
    /// A fraction of the median throughput of `driver` in the cell `of`, in the same run.
    Share {
        share: f64,
        of: String,
        driver: String,
    },
}

/// One value, or a list of values to sweep.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
pub enum OneOrMany {
    One(u64),
    List(Vec<u64>),
}

/// A driver, its consistency level, and where its keyspace has its leaders.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DriverSpec {
    pub driver: Driver,
    pub level: Option<Level>,
    pub leaders: Option<LeaderMode>,
}

impl DriverSpec {
    /// `driver[@level][/leaders]`.
    pub fn parse(mut text: &str) -> Result<Self> {
        let mut leaders = None;
        if let Some((rest, word)) = text.split_once('/') {
            leaders = Some(parse_leaders(word)?);
            text = rest;
        }
        let (driver, level) = text.split_once('@').map_or((text, None), |(driver, level)| (driver, Some(level)));
        let names = |all: Vec<&str>| all.join(", ");
        let Ok(driver) = Driver::from_str(driver, false) else {
            let known = Driver::value_variants().iter().map(|driver| driver.name()).collect();
            bail!("there is no driver {driver:?}: {}", names(known));
        };
        let level = match level.map(|level| (level, Level::from_str(level, false))) {
            None => None,
            Some((_, Ok(level))) => Some(level),
            Some((level, Err(_))) => {
                let known = Level::value_variants().iter().map(|level| level.name()).collect();
                bail!("there is no level {level:?}: {}", names(known));
            }
        };
        Ok(DriverSpec { driver, level, leaders })
    }
}

/// Identifies the cluster that a cell runs on. Each sweep point gets its own, shared by cells with the same point.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stage {
    /// The swept parameter and its value; empty for the cluster shared by all cells without a sweep.
    pub sweep_point: String,
    /// The cell that has this cluster to itself, if any.
    pub owner: Option<String>,
    pub nodes: usize,
    /// Shards of Kvorum's keyspaces; ignored by the other systems.
    pub shards: u32,
    pub has_tls: bool,
    /// Whether Kvorum's CP shards hibernate before the first cell runs.
    pub is_hibernated: bool,
    /// Appended to the configuration of Kvorum's nodes.
    pub config: String,
}

/// One driver in one cell.
#[derive(Clone, Debug)]
pub struct Plan {
    pub cell: String,
    /// As it is written: `driver@level/leaders`.
    pub driver_label: String,
    pub driver: Driver,
    pub leaders: Option<LeaderMode>,
    pub workload: Workload,
    /// A relative rate is 0 until it is resolved: see [`Plan::share`].
    pub load: Load,
    /// For a relative rate: the fraction, and the cell and driver whose throughput it refers to.
    pub share: Option<(f64, String, String)>,
    /// The swept parameter and its value in this plan.
    pub point: Option<(&'static str, u64)>,
    pub stage: Stage,
    /// The driver that it is compared with.
    pub against: Option<String>,
}

impl Suite {
    /// Reads a file.
    pub fn read(path: &Path) -> Result<Self> {
        let text = fs::read_to_string(path).with_context(|| format!("{} cannot be read", path.display()))?;
        toml::from_str(&text).with_context(|| format!("{} is not a valid suite file", path.display()))
    }

    /// Keeps only the named cells and their budgets.
    pub fn retain_cells(&mut self, names: &[String]) -> Result<()> {
        for name in names {
            if !self.cells.iter().any(|cell| cell.name == *name) {
                let known: Vec<&str> = self.cells.iter().map(|cell| cell.name.as_str()).collect();
                bail!("there is no cell {name:?}: {}", known.join(", "));
            }
        }
        self.cells.retain(|cell| names.contains(&cell.name));
        self.budgets.retain(|budget| names.contains(&budget.cell));
        Ok(())
    }

    /// The measured seconds of one run of a plan.
    pub fn seconds_of(&self, plan: &Plan) -> f64 {
        self.cells.iter().find(|cell| cell.name == plan.cell).and_then(|cell| cell.seconds).unwrap_or(self.seconds)
    }

    /// Validates the suite and expands it into plans.
    pub fn plans(&self) -> Result<Vec<Plan>> {
        if !(0.1..=3_600.0).contains(&self.seconds) || !(0.0..=600.0).contains(&self.warm_up) {
            bail!("seconds = {} and warm_up = {}: 0.1 to 3,600 and 0 to 600", self.seconds, self.warm_up);
        }
        if !(1..=1_000).contains(&self.repetitions) {
            bail!("repetitions = {}: 1 to 1,000", self.repetitions);
        }
        let mut plans = Vec::new();
        let mut names = BTreeSet::new();
        for cell in &self.cells {
            if !names.insert(&cell.name) {
                bail!("two cells are called {:?}", cell.name);
            }
            plans.extend(cell.plans().with_context(|| format!("cell {:?}", cell.name))?);
        }
        for plan in &plans {
            if !self.peers.contains_key(&plan.driver.system()) {
                let peer = format!("{:?}", plan.driver.system()).to_lowercase();
                bail!("cell {:?} uses {}, but [peers.{peer}] is missing", plan.cell, plan.driver_label);
            }
            if let Some((_, cell, driver_label)) = &plan.share {
                let is_it =
                    |other: &&Plan| (&other.cell, &other.driver_label) == (cell, driver_label) && other.share.is_none();
                let Some(other) = plans.iter().find(is_it) else {
                    bail!(
                        "cell {:?} needs the throughput of {driver_label} in {cell:?}, a closed loop: there is none",
                        plan.cell
                    );
                };
                if other.stage != plan.stage {
                    bail!("cell {:?} needs the throughput of {cell:?}, which runs on another cluster", plan.cell);
                }
            }
        }
        for budget in &self.budgets {
            budget.check(&plans).with_context(|| format!("budget {:?}", budget.what))?;
        }
        Ok(plans)
    }
}

impl CaseConfig {
    fn plans(&self) -> Result<Vec<Plan>> {
        if let Some(seconds) = self.seconds.filter(|seconds| !(0.1..=3_600.0).contains(seconds)) {
            bail!("seconds = {seconds}: 0.1 to 3,600");
        }
        let lists = [
            ("clients", &self.clients),
            ("keys", &self.keys),
            ("value_bytes", &self.value_bytes),
            ("nodes", &self.nodes),
            ("shards", &self.shards),
        ];
        let mut sweeps = lists.iter().filter_map(|(name, many)| match many {
            Some(OneOrMany::List(points)) => Some((*name, points.clone())),
            Some(OneOrMany::One(_)) | None => None,
        });
        let (parameter, points) = sweeps.next().map_or((None, vec![0]), |(name, points)| (Some(name), points));
        if let Some((second, _)) = sweeps.next() {
            bail!("both {} and {second} are lists: only one may be", parameter.unwrap_or_default());
        }
        if self.drivers.is_empty() || points.is_empty() {
            bail!("it has no driver, or an empty list: nothing would run");
        }
        let mut plans = Vec::new();
        for point in points {
            for driver_label in &self.drivers {
                plans.push(
                    self.plan(driver_label, parameter.map(|parameter| (parameter, point)))
                        .with_context(|| driver_label.clone())?,
                );
            }
        }
        Ok(plans)
    }

    fn plan(&self, text: &str, point: Option<(&'static str, u64)>) -> Result<Plan> {
        let driver_label = DriverSpec::parse(text)?;
        let number = |many: &Option<OneOrMany>, otherwise: u64| match many {
            None => otherwise,
            Some(OneOrMany::One(number)) => *number,
            Some(OneOrMany::List(_)) => point.map_or(otherwise, |(_, point)| point),
        };
        let kind = Mix::parse(&self.workload)?;
        let workload = Workload {
            kind,
            distribution: self.distribution.unwrap_or(kind.distribution),
            keys: number(&self.keys, 10_000),
            value_bytes: number(&self.value_bytes, 256) as usize,
            batch: self.batch.unwrap_or(1) as usize,
            level: driver_label.level,
        };
        workload.check()?;
        driver_label.driver.check(&workload)?;
        let leaders = driver_label.leaders;
        let has_choice = matches!(driver_label.driver, Driver::Unary | Driver::Stream | Driver::Http);
        if leaders.is_some() && (!has_choice || kind.includes(Operation::Scan)) {
            bail!("leaders are chosen only for unary, stream and http, and not for scans: leave out what follows /");
        }
        let open = |rate| Load::Open {
            rate,
            arrivals: self.arrivals,
            clients: number(&self.clients, OPEN_CLIENTS as u64) as usize,
        };
        let (load, share) = match &self.rate {
            None => (Load::Closed { clients: number(&self.clients, 64) as usize }, None),
            Some(Rate::Fixed(rate)) => (open(*rate), None),
            Some(Rate::Share { share, of, driver }) => (open(0.0), Some((*share, of.clone(), driver.clone()))),
        };
        load.check()?;
        let sweep_point = point.map_or_else(String::new, |(parameter, point)| format!("{parameter} {point}"));
        let nodes = number(&self.nodes, 3) as usize;
        let shards = number(&self.shards, 1) as u32;
        let idle = (0..self.idle_keyspaces)
            .map(|number| format!("\n[[keyspaces]]\nname = \"idle-{number}\"\nmode = \"cp\"\n"));
        let config = self.config.clone() + &idle.collect::<String>();
        let owner = self.own_cluster.then(|| self.name.clone());
        let stage =
            Stage { sweep_point, owner, nodes, shards, has_tls: self.tls, is_hibernated: self.hibernated, config };
        check_shape(driver_label.driver, &workload, &stage)?;
        let first_other = || {
            let is_other = |driver_label: &&String| {
                DriverSpec::parse(driver_label).is_ok_and(|driver_label| driver_label.driver.system() != System::Kvorum)
            };
            self.drivers.iter().find(is_other).cloned()
        };
        let against = self.against.clone().or_else(first_other);
        if let Some(missing) = against.as_ref().filter(|against| !self.drivers.contains(against)) {
            bail!("it is compared to {missing:?}, which is not one of its drivers");
        }
        let cell = self.name.clone();
        let driver = driver_label.driver;
        let driver_label = text.to_owned();
        Ok(Plan { cell, driver_label, driver, leaders, workload, load, share, point, stage, against })
    }
}

fn check_shape(driver: Driver, workload: &Workload, stage: &Stage) -> Result<()> {
    if !(1..=9).contains(&stage.nodes) {
        bail!("{} nodes: 1 to 9", stage.nodes);
    }
    if !(1..=kvorum_api::placement::SHARDS_MAX).contains(&stage.shards) {
        bail!("{} shards: 1 to {}", stage.shards, kvorum_api::placement::SHARDS_MAX);
    }
    if stage.has_tls && driver == Driver::Http {
        bail!("{} has no TLS: leave it out of this cell", driver.name());
    }
    if stage.shards > 1 && driver == Driver::Unary && workload.batch > 1 && workload.kind.includes(Operation::Put) {
        bail!("a batch of {} is atomic within a shard, and there are {}: use stream", workload.batch, stage.shards);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suite(cells: &str) -> Result<Vec<Plan>> {
        let head = "name = \"t\"\nseconds = 1.0\nwarm_up = 0.1\nrepetitions = 3\n[peers.kvorum]\n[peers.etcd]\n";
        toml::from_str::<Suite>(&format!("{head}{cells}"))?.plans()
    }

    fn error_of(cells: &str) -> String {
        format!("{:#}", suite(cells).unwrap_err())
    }

    #[test]
    fn cell_expands_to_one_plan_per_driver_and_point() {
        let plans = suite(
            "[[cells]]\nname = \"a\"\nworkload = \"get\"\ndrivers = [\"stream@local\", \"etcd\"]\n\
             value_bytes = [16, 64]\n",
        )
        .unwrap();
        let summary =
            |plan: &Plan| (plan.driver_label.clone(), plan.workload.value_bytes, plan.stage.sweep_point.clone());
        assert_eq!(plans.len(), 4);
        assert_eq!(summary(&plans[2]), ("stream@local".to_owned(), 64, "value_bytes 64".to_owned()));
        assert_eq!(plans[0].against.as_deref(), Some("etcd"));
        assert_eq!(plans[0].workload.level, Some(Level::Local));
    }

    #[test]
    fn large_values_run_longer_on_their_own_clusters() {
        let suite: Suite = toml::from_str(include_str!("../../../../suites/quick.toml")).unwrap();
        let plans = suite.plans().unwrap();
        let large = plans.iter().find(|plan| plan.cell == "put-64k").unwrap();
        assert!(suite.seconds_of(large) > suite.seconds_of(&plans[0]));
        assert!(plans.iter().all(|plan| (plan.stage == large.stage) == (plan.cell == large.cell)));
    }

    #[test]
    fn suite_errors_name_the_cell() {
        let cell = |rest: &str| error_of(&format!("[[cells]]\nname = \"a\"\n{rest}"));
        let error = cell("workload = \"putt\"\ndrivers = [\"etcd\"]");
        assert!(error.contains("cell \"a\"") && error.contains("no workload \"putt\": put, get"), "{error}");
        let error = cell("workload = \"put\"\ndrivers = [\"etdc\"]");
        assert!(error.contains("no driver \"etdc\": unary, stream"), "{error}");
        let error = cell("workload = \"put\"\ndrivers = [\"etcd/together\"]");
        assert!(error.contains("only for unary, stream and http"), "{error}");
        let error = cell("workload = \"put\"\ndrivers = [\"unary/apart\"]");
        assert!(error.contains("use together, spread or auto"), "{error}");
        let error = cell("workload = \"put\"\ndrivers = [\"redis\"]");
        assert!(error.contains("[peers.redis] is missing"), "{error}");
        let error = cell("workload = \"put\"\ndrivers = [\"etcd\"]\nclinets = 3");
        assert!(error.contains("clinets"), "{error}");
        let error = cell("workload = \"put\"\ndrivers = [\"etcd\"]\nseconds = -1.0");
        assert!(error.contains("seconds = -1: 0.1 to 3,600"), "{error}");
        let error = cell("workload = \"put\"\ndrivers = [\"etcd\"]\nkeys = [1, 2]\nclients = [1, 2]");
        assert!(error.contains("only one may be"), "{error}");
        let error = cell("workload = \"put\"\ndrivers = [\"unary\"]\nshards = 4\nbatch = 2");
        assert!(error.contains("use stream"), "{error}");
        let error =
            cell("workload = \"put\"\ndrivers = [\"etcd\"]\nrate = { share = 0.5, of = \"b\", driver = \"etcd\" }");
        assert!(error.contains("there is none"), "{error}");
    }
}
