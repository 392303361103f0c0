//! Who is measured: how each is installed, started, asked for its figures, and stopped.
//!
//! ```text
//!   Peer ─ program, install command, native tool
//!     └─▶ Cluster ─ N processes on loopback, on one core, their data in one temporary directory ─▶ Target
//! ```
//!
//! **Invariant.** What was started is stopped when its owner goes, whatever happened; its data lies on the same file
//! system for everybody. All of them sync before they acknowledge.

mod kvorum;
mod others;

pub use kvorum::{ap_keyspace_config, range_keyspace_config};

use crate::{
    accounting::metric,
    drivers::{Driver, Target, zookeeper_says},
    find_program,
};
use anyhow::{Context as _, Result, bail};
use serde::{Deserialize, Serialize};
use std::{
    fs,
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

/// How long a cluster may take to elect its leaders.
const READY_MAX: Duration = Duration::from_secs(90);

/// Where Debian puts ZooKeeper.
const ZOOKEEPER: &str = "/usr/share/java/zookeeper.jar";

/// One kind of system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum System {
    Kvorum,
    Etcd,
    Redis,
    Zookeeper,
}

impl System {
    /// What it is called.
    pub fn name(self) -> &'static str {
        match self {
            System::Kvorum => "Kvorum",
            System::Etcd => "etcd",
            System::Redis => "Redis",
            System::Zookeeper => "ZooKeeper",
        }
    }

    /// The command that installs it.
    pub fn install_command(self) -> &'static str {
        match self {
            System::Kvorum => "cargo build --release --locked -p kvorum-server",
            System::Etcd => "apt-get install -y etcd-server",
            System::Redis => "apt-get install -y redis-server",
            System::Zookeeper => "apt-get install -y zookeeper default-jre-headless",
        }
    }

    /// The program, unless a suite names another one.
    pub fn program(self) -> PathBuf {
        match self {
            System::Kvorum => find_program("kvd"),
            System::Etcd => PathBuf::from("etcd"),
            System::Redis => PathBuf::from("redis-server"),
            System::Zookeeper => PathBuf::from("java"),
        }
    }

    /// What it says about itself; `None` = it is not installed.
    pub fn version(self, program: Option<&Path>) -> Option<String> {
        let program = program.map_or_else(|| self.program(), Path::to_owned);
        let arguments: &[&str] = match self {
            System::Kvorum | System::Etcd | System::Redis => &["--version"],
            System::Zookeeper => &["-cp", ZOOKEEPER, "org.apache.zookeeper.version.VersionInfoMain"],
        };
        let output = Command::new(program).args(arguments).stdin(Stdio::null()).output().ok()?;
        let first_line = String::from_utf8_lossy(&output.stdout).lines().next()?.to_owned();
        // Words that look like a version: the rest is decoration.
        let version =
            first_line.split([' ', '=', ',']).find(|word| word.starts_with(|first: char| first.is_ascii_digit()));
        output.status.success().then(|| format!("{} {}", self.name(), version.unwrap_or(&first_line)))
    }

    /// Ports that so many members need.
    pub fn ports(self, nodes: usize) -> usize {
        match self {
            System::Kvorum | System::Zookeeper => 3 * nodes,
            System::Etcd => 2 * nodes,
            System::Redis => nodes,
        }
    }

    /// How often the members whose figures are there have synced, all together; `None` = it does not tell.
    pub async fn syncs(self, metrics: &[String]) -> Result<Option<u64>> {
        if metrics.is_empty() {
            return Ok(None);
        }
        let mut sum = 0;
        for address in metrics {
            sum += match self {
                System::Kvorum => metric(address, "kv_storage_journal_syncs_total").await?,
                System::Etcd => {
                    metric(address, "etcd_disk_wal_fsync_duration_seconds_count").await?
                        + metric(address, "etcd_disk_backend_commit_duration_seconds_count").await?
                }
                System::Redis => return Ok(None),
                System::Zookeeper => {
                    let reply = zookeeper_says(address, "mntr").await?;
                    let syncs = reply.lines().find_map(|line| line.strip_prefix("zk_cnt_fsynctime"));
                    syncs.context("no zk_cnt_fsynctime")?.trim().parse()?
                }
            };
        }
        Ok(Some(sum))
    }
}

/// How the members of a cluster are started.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Another program than the usual one.
    pub program: Option<PathBuf>,
    /// The core they share; `None` = all.
    pub core: Option<usize>,
    /// Where their data goes.
    pub root: PathBuf,
    /// Members.
    pub nodes: usize,
    /// The first of their ports; `None` = whichever are free.
    pub first_port: Option<u16>,
}

impl ClusterOptions {
    /// Three of them, wherever ports are free.
    pub fn three(program: Option<PathBuf>, core: Option<usize>, root: &Path) -> Self {
        ClusterOptions { program, core, root: root.to_owned(), nodes: 3, first_port: None }
    }

    fn ports(&self, count: usize) -> Result<Vec<u16>> {
        match self.first_port {
            None => free_ports(count),
            Some(first) => (first..).take(count).map(|port| check_port_free(port).map(|()| port)).collect(),
        }
    }
}

/// A running cluster.
pub struct Cluster {
    system: System,
    members: Vec<Child>,
    /// Client addresses.
    pub endpoints: Vec<String>,
    /// Where the members tell their figures, in their order.
    pub metrics: Vec<String>,
    /// Its data and logs; removed with it.
    directory: TempDir,
}

impl Cluster {
    fn new(system: System, root: &Path) -> Result<Self> {
        let prefix = format!("kvload-{}-", system.name().to_lowercase());
        let directory = TempDir::with_prefix_in(prefix, root)
            .with_context(|| format!("no data can be written to {}", root.display()))?;
        Ok(Cluster { system, members: Vec::new(), endpoints: Vec::new(), metrics: Vec::new(), directory })
    }

    /// It as a target.
    pub fn target(&self, driver: Driver) -> Target {
        let keyspace = if matches!(driver, Driver::ApUnary | Driver::ApStream) { "load-ap" } else { "load" };
        Target {
            driver,
            endpoints: self.endpoints.clone(),
            keyspace: keyspace.to_owned(),
            server_pids: self.members.iter().map(Child::id).collect(),
            metrics: self.metrics.clone(),
        }
    }

    /// Kills a member, which does not come back: it loses its number in the lists.
    pub fn kill(&mut self, member: usize) -> Result<()> {
        let mut child = self.members.remove(member);
        self.endpoints.remove(member);
        self.metrics.remove(member);
        let killed = child.kill();
        child.wait()?;
        killed.context("the member ended before it was killed")
    }

    /// Waits until all of it takes writes.
    async fn wait_until_ready(&mut self, driver: Driver) -> Result<()> {
        let (until, target, name) = (Instant::now() + READY_MAX, self.target(driver), self.system.name());
        loop {
            let error = match target.is_ready().await {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            self.check()?;
            if Instant::now() >= until {
                bail!("{name} was not ready within {READY_MAX:?}: {error:#}");
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Says so if a member has ended by itself.
    pub fn check(&mut self) -> Result<()> {
        for (number, member) in self.members.iter_mut().enumerate() {
            if let Some(status) = member.try_wait()? {
                let (name, log_tail) = (self.system.name(), last_log_lines(self.directory.path()));
                bail!("member {} of {name} has ended ({status}); last words: {log_tail}", number + 1);
            }
        }
        Ok(())
    }

    /// Starts the next member; its words go to a log in the directory.
    fn start(&mut self, options: &ClusterOptions, arguments: &[&str]) -> Result<()> {
        let program = options.program.clone().unwrap_or_else(|| self.system.program());
        let log = self.directory.path().join(format!("m{}.log", self.members.len() + 1));
        let output = fs::File::create(log)?;
        let mut command = match options.core {
            Some(core) => {
                let mut command = Command::new("taskset");
                command.args(["-c", &core.to_string()]).arg(&program);
                command
            }
            None => Command::new(&program),
        };
        command.args(arguments).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let member = command.spawn().with_context(|| {
            format!("{} cannot be started; to install it: {}", program.display(), self.system.install_command())
        })?;
        self.members.push(member);
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            // One that has ended already is as good.
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}

fn last_log_lines(directory: &Path) -> String {
    let logs = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let logs = logs.filter(|path| path.extension().is_some_and(|kind| kind == "log"));
    let last = logs.filter_map(|path| fs::read_to_string(path).ok()?.lines().last().map(str::to_owned));
    last.collect::<Vec<_>>().join(" | ")
}

/// Says who is in the way if that port of loopback is taken.
pub fn check_port_free(port: u16) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    listener.map(drop).with_context(|| {
        format!("port {port} on loopback is in use: stop what listens there (ss -ltnp 'sport = :{port}')")
    })
}

/// Ports that nobody listens on now.
fn free_ports(count: usize) -> Result<Vec<u16>> {
    let held = (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect::<Result<Vec<_>, _>>()?;
    held.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// The address of a port on this machine.
fn local(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_error_names_the_port() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let options = ClusterOptions { first_port: Some(port), ..ClusterOptions::three(None, None, Path::new("/")) };
        let error = format!("{:#}", options.ports(1).unwrap_err());
        assert!(error.contains(&format!("port {port} on loopback is in use")), "{error}");
        assert_eq!(free_ports(4).unwrap().len(), 4);
    }

    #[test]
    fn missing_program_has_no_version() {
        assert_eq!(System::Etcd.version(Some(Path::new("/no/such/program"))), None);
    }
}
