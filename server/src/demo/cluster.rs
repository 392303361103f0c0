//! The demo's node processes: starts, kills, cuts off and restores them.

use super::{directory::TemporaryDirectory, layout::Layout};
use anyhow::{Context as _, Result, anyhow, bail};
use kvorum_server_core::config::ENVIRONMENT_PREFIX;
use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    os::{
        fd::OwnedFd,
        unix::{net, process::CommandExt as _},
    },
    path::PathBuf,
    process::{Child, Command},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    time::{Instant, sleep, timeout},
};

pub const NODES: u16 = 3;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Small files, and no consequences for a node that the user leaves stopped.
const SETTINGS: [(&str, &str); 6] = [
    ("KV__STORAGE__JOURNAL_SEGMENT", "34MiB"),
    ("KV__STORAGE__BALLAST", "0B"),
    ("KV__STORAGE__LOW_WATER", "64MiB"),
    ("KV__BALANCE__REPLACE_AFTER", "7d"),
    ("KV__NODE__TRUST_CLOCK_AT_BOOT", "true"),
    ("KV__LOG__FORMAT", "text"),
];

/// Not for `./dev up`: its cluster may exist without them, and would then warn at each start.
const MORE_KEYSPACES: &str = r#"
[[keyspaces]]
name = "demo-ap"
mode = "ap"
merge = "typed"
shard_by = "hash:4"
changes = "new"

[[keyspaces]]
name = "default"
"#;

pub struct Cluster {
    pub layout: Layout,
    program: PathBuf,
    /// Declared before the directory, so that the processes end before it is removed.
    running: BTreeMap<u16, NodeProcess>,
    directory: TemporaryDirectory,
}

/// Killed when it is dropped.
struct NodeProcess {
    child: Child,
    control: UnixStream,
    is_cut: bool,
    is_ready: bool,
}

impl Cluster {
    /// Checks the ports and writes the configurations.
    pub fn create(base_port: u16) -> Result<Self> {
        let directory = TemporaryDirectory::create()?;
        let layout = Layout { directory: directory.path().to_owned(), base_port, initial_members: NODES };
        for node in 1..=NODES {
            layout.check_ports(node).map_err(|error| {
                anyhow!("{error:#}; stop the other demo or server, or try --base-port {}", base_port + 10)
            })?;
            layout.write_config(node, MORE_KEYSPACES)?;
        }
        let program = env::current_exe().context("cannot find the path of kvd")?;
        Ok(Cluster { layout, program, running: BTreeMap::new(), directory })
    }

    pub async fn start(&mut self) -> Result<()> {
        for node in 1..=NODES {
            self.spawn(node)?;
        }
        if !self.settle(START_TIMEOUT).await? {
            bail!("the nodes are not ready after {START_TIMEOUT:?}; node 1 last logged: {}", self.last_log_line(1));
        }
        Ok(())
    }

    pub async fn stop(&mut self, name: &str) -> Result<String> {
        let node = parse_node(name)?;
        self.running.remove(&node);
        self.report(node).await
    }

    pub async fn cut(&mut self, name: &str) -> Result<String> {
        let node = parse_node(name)?;
        let process =
            self.running.get_mut(&node).with_context(|| format!("node {node} is stopped: restore it first"))?;
        process.is_cut = true;
        self.report(node).await
    }

    pub async fn restore(&mut self, name: &str) -> Result<String> {
        let node = parse_node(name)?;
        // The node may have been killed from outside.
        let _ = self.poll(node).await;
        match self.running.get_mut(&node) {
            Some(process) => process.is_cut = false,
            None => self.spawn(node)?,
        }
        self.report(node).await
    }

    pub async fn status(&mut self) -> String {
        let mut states = Vec::new();
        for node in 1..=NODES {
            // A node that has ended shows as stopped.
            let _ = self.poll(node).await;
            states.push(self.describe(node));
        }
        states.join("; ")
    }

    async fn report(&mut self, node: u16) -> Result<String> {
        self.poll(node).await?;
        self.settle(SETTLE_TIMEOUT).await?;
        Ok(self.describe(node))
    }

    fn describe(&self, node: u16) -> String {
        let state = match self.running.get(&node) {
            None => "stopped",
            Some(process) if process.is_cut => "cut off from the other nodes",
            Some(process) if process.is_ready => "up",
            Some(_) if self.has_majority() => "catching up",
            Some(_) => "up, without a majority",
        };
        format!("node {node} is {state}")
    }

    fn has_majority(&self) -> bool {
        self.running.values().filter(|process| !process.is_cut).count() > usize::from(NODES / 2)
    }

    /// Waits until the nodes have noticed a change: just those of a connected majority are ready. Returns whether
    /// that happened in time.
    async fn settle(&mut self, time_limit: Duration) -> Result<bool> {
        let deadline = Instant::now() + time_limit;
        while Instant::now() < deadline {
            for node in 1..=NODES {
                self.poll(node).await?;
            }
            let has_majority = self.has_majority();
            if self.running.values().all(|process| process.is_ready == (has_majority && !process.is_cut)) {
                return Ok(true);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }

    /// Sends a node whether it is cut off, and learns whether it is ready. One that does not answer is stopped.
    async fn poll(&mut self, node: u16) -> Result<()> {
        let Some(process) = self.running.get_mut(&node) else { return Ok(()) };
        let exchange = async {
            process.control.write_u8(u8::from(process.is_cut)).await?;
            process.control.read_u8().await
        };
        let reply = timeout(START_TIMEOUT, exchange).await;
        if let Ok(Ok(ready)) = reply {
            process.is_ready = ready != 0;
            return Ok(());
        }
        self.running.remove(&node);
        bail!("node {node} has ended; it last logged: {}", self.last_log_line(node))
    }

    fn spawn(&mut self, node: u16) -> Result<()> {
        let (ours, theirs) = net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let control = UnixStream::from_std(ours)?;
        let log = File::options().create(true).append(true).open(self.log_file(node));
        let log = log.with_context(|| format!("cannot write {}", self.log_file(node).display()))?;
        let mut command = Command::new(&self.program);
        command.arg("--demo-node").arg("--config").arg(self.layout.config_file(node));
        // The user's variables could point a node at real data.
        let inherited = env::vars_os().filter(|(name, _)| !name.to_string_lossy().starts_with(ENVIRONMENT_PREFIX));
        command.env_clear().envs(inherited).envs(SETTINGS);
        // In its own process group, the node gets no signals from the terminal.
        command.stdin(OwnedFd::from(theirs)).stdout(self.directory.hold()?).stderr(log).process_group(0);
        let child = command.spawn().with_context(|| format!("cannot run {}", self.program.display()))?;
        self.running.insert(node, NodeProcess { child, control, is_cut: false, is_ready: false });
        Ok(())
    }

    fn log_file(&self, node: u16) -> PathBuf {
        self.directory.path().join(format!("node{node}.log"))
    }

    fn last_log_line(&self, node: u16) -> String {
        let log = fs::read_to_string(self.log_file(node)).unwrap_or_default();
        log.lines().next_back().unwrap_or("nothing").trim_start_matches("kvd: ").to_owned()
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn parse_node(name: &str) -> Result<u16> {
    let node = name.parse::<u16>().ok().filter(|node| (1..=NODES).contains(node));
    node.with_context(|| format!("there is no node {name:?}: write 1, 2 or 3"))
}
