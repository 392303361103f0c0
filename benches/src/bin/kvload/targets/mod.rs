//! The systems under test: how each is installed, started, queried for metrics and stopped.
//!
//! A `Cluster` is N processes on loopback, sharing one core and one temporary directory.
//!
//! **Invariant.** Dropping a cluster stops its processes. All systems keep their data on the same file system and sync
//! before they acknowledge.

mod kvorum;
mod leaders;
mod others;
mod tls;

pub use kvorum::{ADAPTERS_CONFIG, ap_keyspace_config, range_keyspace_config};
pub use leaders::{keyspace_with_leaders, parse_leaders, placement_of, set_leaders};

use crate::{
    drivers::{Driver, Target},
    find_program,
    process_stats::metric,
};
use anyhow::{Context as _, Result, bail};
use kvorum_launcher::{
    ports::{PORTS, PortRange},
    process::Process,
};
use rustix::process::{Pid, Signal, WaitOptions, waitpid};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs,
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};
use tempfile::TempDir;
use tls::TlsFiles;
use tokio::time::{Instant, sleep};

/// How long a cluster may take to elect its leaders.
const READY_MAX: Duration = Duration::from_secs(90);

/// Preferred to `redis-server` if it is installed.
const VALKEY: &str = "valkey-server";

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum System {
    Kvorum,
    Etcd,
    Redis,
}

impl System {
    /// The display name.
    pub fn name(self) -> &'static str {
        match self {
            System::Kvorum => "Kvorum",
            System::Etcd => "etcd",
            System::Redis => "Redis",
        }
    }

    /// The command that installs it.
    pub fn install_command(self) -> &'static str {
        match self {
            System::Kvorum => "cargo build --release --locked -p kvorum-server",
            System::Etcd => "apt-get install -y etcd-server",
            System::Redis => "apt-get install -y redis-server",
        }
    }

    /// The default program; a suite may name another.
    pub fn program(self) -> PathBuf {
        match self {
            System::Kvorum => find_program("kvd"),
            System::Etcd => PathBuf::from("etcd"),
            System::Redis if self.version(Some(Path::new(VALKEY))).is_some() => PathBuf::from(VALKEY),
            System::Redis => PathBuf::from("redis-server"),
        }
    }

    /// The version that the program reports; `None` if it is not installed.
    pub fn version(self, program: Option<&Path>) -> Option<String> {
        let program = program.map_or_else(|| self.program(), Path::to_owned);
        let output = Command::new(program).arg("--version").stdin(Stdio::null()).output().ok()?;
        let first_line = String::from_utf8_lossy(&output.stdout).lines().next()?.to_owned();
        // Take the first word that starts with a digit.
        let version =
            first_line.split([' ', '=', ',']).find(|word| word.starts_with(|first: char| first.is_ascii_digit()));
        let name = if first_line.starts_with("Valkey") { "Valkey" } else { self.name() };
        output.status.success().then(|| format!("{name} {}", version.unwrap_or(&first_line)))
    }

    /// The number of ports that `nodes` members need.
    pub fn ports(self, nodes: usize) -> usize {
        match self {
            System::Kvorum | System::Etcd => 3 * nodes,
            System::Redis => nodes,
        }
    }

    /// The total number of syncs of the members at these metrics addresses; `None` if the system does not report it.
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
            };
        }
        Ok(Some(sum))
    }
}

/// How the members of a cluster are started.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Overrides the default program.
    pub program: Option<PathBuf>,
    /// The core they share; `None` = all.
    pub core: Option<usize>,
    /// The parent directory of their data.
    pub root: PathBuf,
    /// The number of members.
    pub nodes: usize,
    /// The first of their ports; `None` picks free ones.
    pub first_port: Option<u16>,
    /// Whether clients and members connect with TLS. Kvorum's nodes always do among themselves.
    pub has_tls: bool,
}

impl ClusterOptions {
    /// Three members on free ports.
    pub fn three(program: Option<PathBuf>, core: Option<usize>, root: &Path) -> Self {
        ClusterOptions { program, core, root: root.to_owned(), nodes: 3, first_port: None, has_tls: false }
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
    /// The members precede `directory`, so that they are killed before it is removed.
    members: Vec<Process>,
    /// What started each member.
    commands: Vec<Command>,
    tls: Option<TlsFiles>,
    /// Client addresses.
    pub endpoints: Vec<String>,
    /// As in [`Target`].
    adapters: BTreeMap<String, (String, String)>,
    /// The members' metrics addresses, in member order.
    pub metrics: Vec<String>,
    /// Holds the data and logs; removed on drop.
    directory: TempDir,
}

impl Cluster {
    fn new(system: System, options: &ClusterOptions) -> Result<Self> {
        let root = &options.root;
        let prefix = format!("kvload-{}-", system.name().to_lowercase());
        let directory = TempDir::with_prefix_in(prefix, root)
            .with_context(|| format!("no data can be written to {}", root.display()))?;
        Ok(Cluster {
            system,
            members: Vec::new(),
            commands: Vec::new(),
            tls: options.has_tls.then(|| TlsFiles::create(directory.path())).transpose()?,
            endpoints: Vec::new(),
            adapters: BTreeMap::new(),
            metrics: Vec::new(),
            directory,
        })
    }

    /// The cluster as a target for `driver`.
    pub fn target(&self, driver: Driver) -> Target {
        let keyspace =
            if matches!(driver, Driver::ApUnary | Driver::ApStream | Driver::ApResp) { "load-ap" } else { "load" };
        Target {
            security: self.tls.as_ref().map(TlsFiles::security).unwrap_or_default(),
            driver,
            endpoints: self.endpoints.clone(),
            adapters: self.adapters.clone(),
            keyspace: keyspace.to_owned(),
            server_pids: self.members.iter().map(|member| member.0.id()).collect(),
            metrics: self.metrics.clone(),
        }
    }

    /// Kills a member and removes it from the lists, which shifts the later indices.
    pub fn kill(&mut self, member: usize) -> Result<()> {
        let mut child = self.members.remove(member);
        self.commands.remove(member);
        self.endpoints.remove(member);
        self.metrics.remove(member);
        child.kill().context("the member ended before it was killed")
    }

    /// Stops a member with `SIGSTOP`, and waits until it has stopped. Its connections stay open.
    pub fn pause(&self, member: usize) -> Result<()> {
        self.members[member].signal(Signal::STOP)?;
        waitpid(Some(Pid::from_child(&self.members[member].0)), WaitOptions::UNTRACED)?;
        Ok(())
    }

    /// Kills a member and starts it again. Does not wait for it.
    pub fn restart(&mut self, member: usize) -> Result<()> {
        self.members[member].kill()?;
        self.members[member] = Process(self.commands[member].spawn()?);
        Ok(())
    }

    /// Waits until the cluster accepts writes.
    async fn wait_until_ready(&mut self, driver: Driver) -> Result<()> {
        let until = Instant::now() + READY_MAX;
        let target = self.target(driver);
        let name = self.system.name();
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

    /// Fails if a member has exited.
    pub fn check(&mut self) -> Result<()> {
        for (number, member) in self.members.iter_mut().enumerate() {
            if let Some(status) = member.0.try_wait()? {
                let name = self.system.name();
                let log_tail = last_log_lines(self.directory.path());
                bail!("member {} of {name} exited ({status}); last log lines: {log_tail}", number + 1);
            }
        }
        Ok(())
    }

    /// Starts the next member, with its output in a log file in the cluster's directory.
    fn start(&mut self, options: &ClusterOptions, arguments: &[&str]) -> Result<()> {
        let program = options.program.clone().unwrap_or_else(|| self.system.program());
        let log = self.directory.path().join(format!("m{}.log", self.members.len() + 1));
        let mut command = match options.core {
            Some(core) => {
                let mut command = Command::new("taskset");
                command.args(["-c", &core.to_string()]).arg(&program);
                command
            }
            None => Command::new(&program),
        };
        let member = Process::spawn(command.args(arguments), &log).with_context(|| {
            format!("{} cannot be started; to install it: {}", program.display(), self.system.install_command())
        })?;
        self.members.push(member);
        self.commands.push(command);
        Ok(())
    }
}

fn last_log_lines(directory: &Path) -> String {
    let logs = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let logs = logs.filter(|path| path.extension().is_some_and(|kind| kind == "log"));
    let last = logs.filter_map(|path| fs::read_to_string(path).ok()?.lines().last().map(str::to_owned));
    last.collect::<Vec<_>>().join(" | ")
}

/// Fails if the loopback port is in use.
pub fn check_port_free(port: u16) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    listener.map(drop).with_context(|| {
        format!("port {port} on loopback is in use: stop what listens there (ss -ltnp 'sport = :{port}')")
    })
}

/// Finds free loopback ports.
fn free_ports(count: usize) -> Result<Vec<u16>> {
    let mut ports = PortRange::new(PORTS);
    (0..count).map(|_| Ok(ports.free()?.port())).collect()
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
        let ports = free_ports(4).unwrap();
        assert_eq!(ports.len(), 4);
        assert!(ports.iter().all(|port| *port < 32_768), "{ports:?}");
    }

    #[test]
    fn missing_program_has_no_version() {
        assert_eq!(System::Etcd.version(Some(Path::new("/no/such/program"))), None);
    }
}
