//! One real node: its directory, its process and its reported status.
//!
//! **Invariant.** The process never outlives this value. An unexpected exit or a poisoned node is recorded as a
//! [`Crash`], even if it is restarted.

use super::{
    directory::ProcessIdentity,
    fault_error::FaultError,
    fault_locks::{FaultLock, FaultLocks},
    network::{Addresses, Network},
    orphans,
    shim::{Preload, Shim},
};
use anyhow::{Context, Result};
use kvorum_api::proto::{NodeStatusReply, NodeStatusRequest, admin_client::AdminClient};
use kvorum_launcher::{
    config::node_section,
    process::{Process, read_log, without_overrides},
};
use rustix::process::{Pid, Signal};
use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::ExitStatus,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};
use tonic::transport::{Channel, Endpoint};

/// Directory of the shim's files, next to the node's data.
pub const SHIM: &str = "shim";

/// The file from which a node reads its free space, if that is faked.
const FREE_SPACE: &str = "free";

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Logged by a node when its journal becomes poisoned.
const POISONED: &str = "the journal is poisoned";

/// Timeout of a readiness request; a healthy node is much faster.
const READY_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a node's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    /// Running but not ready, with the reason it gives.
    NotReady(String),
    /// Exited, with its last log message.
    Exited(String),
}

/// An unexpected exit, or a node that became poisoned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crash {
    pub node: u64,
    /// What happened, with the last log message.
    pub how: String,
    /// The faults since the last start that make this acceptable; `None` makes it a violation.
    pub expected_because: Option<String>,
}

impl Crash {
    #[must_use]
    pub fn describe(&self) -> String {
        let expected_because = self
            .expected_because
            .as_ref()
            .map(|expected_because| format!("; expected because {expected_because}"))
            .unwrap_or_default();
        format!("n{} {}{expected_because}", self.node, self.how)
    }
}

/// A node's membership in the test cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// Has not joined yet.
    Waiting,
    Member,
    /// Permanently lost.
    Gone,
}

/// A configuration key in which one node differs from the others.
#[derive(Clone, Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSetting {
    pub node: u64,
    /// Such as `raft.election_min`.
    pub key: String,
    pub value: String,
}

pub struct Node {
    /// Overrides the cluster's `kvd` binary.
    pub program: Option<PathBuf>,
    /// Configuration keys with values that override its file.
    pub settings: Vec<NodeSetting>,
    pub number: u64,
    /// Its id in the cluster, which is its number until its data directory is emptied.
    pub id: u64,
    pub addresses: Addresses,
    directory: PathBuf,
    member_state: MemberState,
    /// Peer addresses to join through; empty for an initial member.
    seeds: Vec<SocketAddr>,
    /// Whether its configuration names its id.
    has_fixed_id: bool,
    child: Option<Process>,
    is_paused: bool,
    is_held_down: bool,
    fault_locks: FaultLocks,
    /// Faults since the last start that allow the process to exit.
    exit_causes: BTreeSet<&'static str>,
    /// Corruption applied to its disk while it was down.
    corruption: Option<&'static str>,
    crashes: Vec<Crash>,
    /// Whether a crash of the current process has been recorded.
    is_crash_recorded: bool,
    /// Length of the log at the last start.
    log_bytes: usize,
    /// The shim, or why there is none.
    shim: Result<Shim, String>,
    channel: Channel,
    has_tls: bool,
}

impl Node {
    /// Creates the node's directory without starting it.
    pub fn new(number: u64, directory: PathBuf, addresses: Addresses) -> Result<Self> {
        fs::create_dir_all(&directory).with_context(|| directory.display().to_string())?;
        // Status requests bypass network faults.
        let endpoint = Endpoint::from_shared(format!("http://{}", addresses.watch))?;
        let channel = endpoint.connect_timeout(Duration::from_secs(1)).connect_lazy();
        let shim = Err("the experiment was started without the shim".to_owned());
        Ok(Node {
            program: None,
            settings: Vec::new(),
            number,
            id: number,
            addresses,
            directory,
            member_state: MemberState::Member,
            seeds: Vec::new(),
            has_fixed_id: true,
            child: None,
            is_paused: false,
            is_held_down: false,
            fault_locks: FaultLocks::default(),
            exit_causes: BTreeSet::new(),
            corruption: None,
            crashes: Vec::new(),
            is_crash_recorded: false,
            log_bytes: 0,
            shim,
            channel,
            has_tls: false,
        })
    }

    /// Sets the channel to a client port that has TLS. Call this before [`Node::configure`].
    pub fn use_tls(&mut self, channel: Channel) {
        self.channel = channel;
        self.has_tls = true;
    }

    /// Marks the node as waiting. Once started, it joins through `seeds`.
    pub fn join_via(&mut self, seeds: Vec<SocketAddr>) {
        self.member_state = MemberState::Waiting;
        self.seeds = seeds;
        self.has_fixed_id = false;
    }

    /// Lets the node found a cluster alone, with no id in its configuration. Call this before [`Node::configure`].
    pub fn found_alone(&mut self) {
        self.has_fixed_id = false;
    }

    /// Removes the data directory of a node that is down. Later starts have only its configuration file, as those of
    /// a service have.
    pub fn lose_disk(&mut self) -> Result<()> {
        self.seeds.clear();
        Ok(fs::remove_dir_all(self.data())?)
    }

    #[must_use]
    pub fn member_state(&self) -> MemberState {
        self.member_state
    }

    pub fn set_member_state(&mut self, member_state: MemberState) {
        self.member_state = member_state;
    }

    /// Configures the shim, if any, for future starts.
    pub fn preload(&mut self, preload: &Preload) -> Result<()> {
        match preload {
            Preload::NotWanted => {}
            Preload::Missing(why) => self.shim = Err(why.clone()),
            Preload::Library { path, is_recording } => {
                self.shim = Ok(Shim::prepare(path, self.directory.join(SHIM), self.data(), *is_recording)?);
            }
        }
        Ok(())
    }

    /// The node's shim.
    ///
    /// # Errors
    /// The reason why it is unavailable.
    pub fn shim(&self) -> Result<&Shim, FaultError> {
        let shim = self.shim.as_ref().map_err(|why| FaultError::NoShim(why.clone()))?;
        match shim.check() {
            None => Ok(shim),
            Some(why) => Err(FaultError::Node(self.number, why.to_string())),
        }
    }

    /// Checks that no fault holds this lock.
    ///
    /// # Errors
    /// A message such as `n2's clock is already wrong`.
    pub fn check_fault_lock(&self, fault: FaultLock) -> Result<(), FaultError> {
        self.fault_locks.check_free(fault).map_err(|taken| FaultError::Locked(self.number, taken))
    }

    /// Acquires a fault lock, which must be free.
    pub fn lock_fault(&mut self, fault: FaultLock) {
        self.fault_locks.acquire(fault);
        self.exit_causes.extend(fault.exit_cause());
    }

    pub fn unlock_fault(&mut self, fault: FaultLock) {
        self.fault_locks.release(fault);
    }

    /// Records that the disk was corrupted while the node was down, so its next process may exit.
    pub fn expect_exit(&mut self, reason: &'static str) {
        self.corruption = Some(reason);
    }

    /// Clears all shim faults and fault locks.
    pub fn heal_shim(&mut self) -> Result<()> {
        self.fault_locks.clear();
        self.shim.as_ref().map_or(Ok(()), Shim::heal)
    }

    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Writes its configuration: `[node]`, then `rest`.
    pub fn configure(&self, rest: &str) -> Result<()> {
        let Addresses { listen_client, listen_peer, listen_admin, client, peer, .. } = self.addresses;
        let is_loopback = [listen_client, listen_peer, listen_admin].iter().all(|listens| listens.ip().is_loopback());
        // A joining node is assigned its id and must advertise its addresses itself.
        let identity = match self.has_fixed_id {
            true => format!("id = {}\n", self.number),
            false => format!("advertise_client = \"{client}\"\nadvertise_peer = \"{peer}\"\n"),
        };
        let node = node_section(&identity, &self.data(), [listen_client, listen_peer, listen_admin]);
        let text = format!("{node}insecure = {}\n\n{rest}", !is_loopback && !self.has_tls);
        Ok(fs::write(self.directory.join("node.toml"), text)?)
    }

    /// Sets the free space that the node sees: none, or plenty. The first call must precede its start.
    pub fn fake_free_space(&self, is_full: bool) -> Result<()> {
        let fresh = self.directory.join("free.new");
        fs::write(&fresh, if is_full { "0" } else { "1000000000000" })?;
        Ok(fs::rename(fresh, self.directory.join(FREE_SPACE))?)
    }

    /// Starts the process and returns its identity. `None` if it exited at once, which is recorded.
    pub fn start(&mut self, network: &dyn Network, kvd: &Path) -> Result<Option<ProcessIdentity>> {
        assert!(self.child.is_none(), "a node has one process");
        self.log_bytes = fs::metadata(self.log()).map_or(0, |found| found.len() as usize);
        let mut command = without_overrides(network.command(self.number, kvd));
        for setting in &self.settings {
            command.env(format!("KV__{}", setting.key.replace('.', "__").to_uppercase()), &setting.value);
        }
        if self.directory.join(FREE_SPACE).exists() {
            command.env("KV__FAULT__DISK_FREE_FROM", self.directory.join(FREE_SPACE));
        }
        orphans::mark(&mut command, self.directory.parent().unwrap_or(&self.directory));
        command.arg("--config").arg(self.directory.join("node.toml"));
        command.args(self.seeds.iter().flat_map(|seeds| ["--join".to_owned(), seeds.to_string()]));
        if let Ok(shim) = &self.shim {
            shim.apply_to(&mut command)?;
        }
        let child = Process::spawn(&mut command, &self.log());
        let child = child.with_context(|| format!("{} cannot be started", kvd.display()))?;
        network.started(self.number, child.0.id());
        let name = ProcessIdentity::of(child.0.id());
        self.child = Some(child);
        self.is_paused = false;
        self.is_crash_recorded = false;
        self.exit_causes = self.fault_locks.exit_causes().chain(self.corruption.take()).collect();
        self.check_exit()?;
        Ok(name)
    }

    /// Sends `SIGKILL` and reaps the process. Returns false if it was not running.
    pub fn kill(&mut self) -> Result<bool> {
        let was_running = self.send_kill()?;
        self.reap()?;
        Ok(was_running)
    }

    /// Sends `SIGKILL` without waiting. Returns false if the process was not running.
    pub fn send_kill(&mut self) -> Result<bool> {
        self.check_exit()?;
        let Some(child) = &mut self.child else { return Ok(false) };
        child.0.kill()?;
        Ok(true)
    }

    /// Waits for a killed process to exit.
    pub fn reap(&mut self) -> Result<()> {
        let Some(mut child) = self.child.take() else { return Ok(()) };
        self.is_paused = false;
        let status = child.0.wait()?;
        if status.signal() != Some(Signal::KILL.as_raw()) {
            self.record_exit(status);
        } else if let Some(line) = self.find_log_line(POISONED)
            && !self.is_crash_recorded
        {
            // It became poisoned before any readiness check noticed.
            self.record_crash(format!("was poisoned when it was killed: {line}"));
        }
        Ok(())
    }

    /// Sends `SIGTERM` and waits. After `time_limit`, kills the process and returns false.
    pub async fn stop_gracefully(&mut self, time_limit: Duration) -> Result<bool> {
        self.check_exit()?;
        let Some(child) = self.child.as_mut() else { return Ok(true) };
        child.signal(Signal::TERM)?;
        let until = Instant::now() + time_limit;
        while Instant::now() < until {
            if let Some(status) = child.0.try_wait()? {
                self.child = None;
                if !status.success() {
                    self.record_exit(status);
                }
                return Ok(true);
            }
            sleep(POLL_INTERVAL).await;
        }
        self.kill().map(|_| false)
    }

    /// Records a crash if the process has exited on its own.
    pub fn check_exit(&mut self) -> Result<()> {
        let Some(child) = &mut self.child else { return Ok(()) };
        if let Some(status) = child.0.try_wait()? {
            self.child = None;
            self.is_paused = false;
            self.record_exit(status);
        }
        Ok(())
    }

    fn record_exit(&mut self, status: ExitStatus) {
        let how = format!("exited unexpectedly ({status}): {}", self.last_message());
        // A fault may justify an exit with an error, but never death by a signal.
        match status.signal() {
            Some(_) => self.record_violation(how),
            None => self.record_crash(how),
        }
    }

    /// Records a crash that no fault justifies.
    pub fn record_violation(&mut self, how: String) {
        self.is_crash_recorded = true;
        self.crashes.push(Crash { node: self.number, how, expected_because: None });
    }

    fn record_crash(&mut self, how: String) {
        let exit_causes: Vec<&str> = self.exit_causes.iter().copied().collect();
        let expected_because = (!exit_causes.is_empty()).then(|| exit_causes.join(", "));
        self.is_crash_recorded = true;
        self.crashes.push(Crash { node: self.number, how, expected_because });
    }

    #[must_use]
    pub fn crashes(&self) -> &[Crash] {
        &self.crashes
    }

    /// Sets whether a fault keeps the node from being restarted.
    pub fn hold_down(&mut self, is_held_down: bool) {
        self.is_held_down = is_held_down;
    }

    #[must_use]
    pub fn is_held_down(&self) -> bool {
        self.is_held_down
    }

    /// Pauses or resumes the process. Returns false if it is not running.
    pub fn pause(&mut self, is_paused: bool) -> Result<bool> {
        let Some(child) = self.child.as_ref().filter(|_| self.is_running()) else { return Ok(false) };
        child.signal(if is_paused { Signal::STOP } else { Signal::CONT })?;
        self.is_paused = is_paused;
        Ok(true)
    }

    /// Lets the node's threads run only on `cpus`. New threads inherit that.
    ///
    /// # Errors
    /// Its threads cannot be listed.
    pub fn confine(&self, cpus: &rustix::thread::CpuSet) -> Result<()> {
        let Some(child) = &self.child else { return Ok(()) };
        for thread in std::fs::read_dir(format!("/proc/{}/task", child.0.id()))? {
            let id = thread?.file_name().to_string_lossy().parse()?;
            match rustix::thread::sched_setaffinity(Pid::from_raw(id), cpus) {
                // The thread may have ended meanwhile.
                Ok(()) | Err(rustix::io::Errno::SRCH) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    #[must_use]
    pub fn is_running(&self) -> bool {
        self.child.as_ref().is_some_and(|child| ProcessIdentity::of(child.0.id()).is_some())
    }

    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Waits up to `time_limit` for the node to become ready or exit.
    pub async fn readiness(&mut self, time_limit: Duration) -> Readiness {
        let until = Instant::now() + time_limit;
        loop {
            if !self.is_running() {
                return Readiness::Exited(self.last_message());
            }
            let response = http_get(self.addresses.listen_admin, "/readyz").await;
            let why = match response {
                Some((200, _)) => return Readiness::Ready,
                Some((_, why)) => why,
                None => "it does not answer".to_owned(),
            };
            if Instant::now() >= until {
                return Readiness::NotReady(why);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the node reports being poisoned; if so, records a crash.
    pub async fn is_poisoned(&mut self) -> bool {
        match self.readiness(Duration::ZERO).await {
            Readiness::NotReady(why) if why.contains("poisoned") => {
                self.record_crash(format!("is poisoned: {}", why.trim()));
                true
            }
            Readiness::NotReady(_) | Readiness::Ready | Readiness::Exited(_) => false,
        }
    }

    /// A counter without labels from the node's metrics; `None` if it has none or does not respond.
    pub async fn counter(&self, name: &str) -> Option<u64> {
        let (_, page) = http_get(self.addresses.listen_admin, "/metrics").await?;
        page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    }

    /// An admin client that does not borrow the node.
    #[must_use]
    pub fn admin_client(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel())
    }

    /// An administrator's channel to its client port, which bypasses network faults.
    #[must_use]
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// The log file of all its processes.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.directory.join("kvd.log")
    }

    /// The fatal error message, or else the last log line, since the last start.
    #[must_use]
    pub fn last_message(&self) -> String {
        let log = self.log_since_start();
        let text = log.lines().rev().find(|line| line.starts_with("kvd: "));
        text.or_else(|| log.lines().last()).unwrap_or("no log output").to_owned()
    }

    fn log_since_start(&self) -> String {
        read_log(&self.log(), self.log_bytes)
    }

    /// The first log line since the last start that contains `text`.
    #[must_use]
    pub fn find_log_line(&self, text: &str) -> Option<String> {
        self.log_since_start().lines().find(|line| line.contains(text)).map(str::to_owned)
    }

    /// The panic lines of the whole log.
    #[must_use]
    pub fn panics(&self) -> Vec<String> {
        read_log(&self.log(), 0).lines().filter(|line| line.contains("panicked at")).map(str::to_owned).collect()
    }
}

/// Fetches a node's status; `None` on error or timeout.
pub async fn status(mut admin: AdminClient<Channel>, time_limit: Duration) -> Option<NodeStatusReply> {
    let response = timeout(time_limit, admin.node_status(NodeStatusRequest {})).await.ok()?;
    response.ok().map(tonic::Response::into_inner)
}

/// One HTTP GET; `None` on error or timeout.
async fn http_get(address: SocketAddr, page: &str) -> Option<(u16, String)> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        let request = format!("GET {page} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.ok()?;
        let response = String::from_utf8_lossy(&response).into_owned();
        let status = response.split(' ').nth(1)?.parse().ok()?;
        Some((status, response.split_once("\r\n\r\n")?.1.to_owned()))
    };
    timeout(READY_TIMEOUT, exchange).await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// A node whose process is a script.
    fn running(directory: &Path, script: &str) -> Node {
        let unused = SocketAddr::from(([127, 0, 0, 1], 1));
        let [listen_client, listen_peer, listen_admin, listen_http, listen_redis, client, peer, watch] = [unused; 8];
        let addresses =
            Addresses { listen_client, listen_peer, listen_admin, listen_http, listen_redis, client, peer, watch };
        let mut node = Node::new(1, directory.to_owned(), addresses).unwrap();
        node.log_bytes = read_log(&node.log(), 0).len();
        node.child = Some(Process::spawn(Command::new("/bin/sh").arg("-c").arg(script), &node.log()).unwrap());
        node
    }

    async fn until_down(node: &Node) {
        while node.is_running() {
            sleep(Duration::from_millis(2)).await;
        }
    }

    fn crashes(node: &Node) -> Vec<(&str, Option<&str>)> {
        node.crashes().iter().map(|crash| (crash.how.as_str(), crash.expected_because.as_deref())).collect()
    }

    #[tokio::test]
    async fn unexpected_exit_is_recorded_but_kill_is_not() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("kvd.log"), "kvd: said at an earlier start\n").unwrap();
        let mut node = running(directory.path(), "echo 'kvd: out of luck'; echo more; exit 3");
        until_down(&node).await;
        assert!(!node.kill().unwrap(), "the process had already exited");
        assert_eq!(crashes(&node), [("exited unexpectedly (exit status: 3): kvd: out of luck", None)]);
        let mut node = running(directory.path(), "kill -SEGV $$");
        until_down(&node).await;
        node.check_exit().unwrap();
        assert!(crashes(&node)[0].0.starts_with("exited unexpectedly (signal: 11"), "{:?}", crashes(&node));
        assert!(crashes(&node)[0].0.ends_with("no log output"), "earlier log lines are ignored");
        let mut node = running(directory.path(), "exec sleep 100");
        assert!(node.kill().unwrap());
        assert_eq!((crashes(&node), node.is_running()), (Vec::new(), false));
    }

    #[tokio::test]
    async fn poisoning_is_recorded_when_node_is_killed() {
        let directory = tempfile::tempdir().unwrap();
        let mut node = running(directory.path(), "echo 'ERROR the journal is poisoned why=x'; exec sleep 100");
        while node.find_log_line(POISONED).is_none() {
            sleep(Duration::from_millis(2)).await;
        }
        assert!(node.kill().unwrap());
        let how = "was poisoned when it was killed: ERROR the journal is poisoned why=x";
        assert_eq!(crashes(&node), [(how, None)]);
    }

    #[tokio::test]
    async fn only_disk_errors_justify_an_exit() {
        let directory = tempfile::tempdir().unwrap();
        for (fault, cause) in
            [(FaultLock::FailSync, Some("its syncs failed")), (FaultLock::SlowSync, None), (FaultLock::Clock, None)]
        {
            let mut node = running(directory.path(), "exit 1");
            node.lock_fault(fault);
            node.unlock_fault(fault);
            until_down(&node).await;
            node.check_exit().unwrap();
            assert_eq!(node.crashes()[0].expected_because.as_deref(), cause);
        }
    }

    #[tokio::test]
    async fn death_by_signal_is_never_justified() {
        let directory = tempfile::tempdir().unwrap();
        let mut node = running(directory.path(), "kill -ABRT $$");
        node.lock_fault(FaultLock::Engine);
        until_down(&node).await;
        node.check_exit().unwrap();
        assert_eq!(node.crashes()[0].expected_because, None);
    }

    #[tokio::test]
    async fn graceful_stop_is_no_crash_and_times_out_to_kill() {
        let directory = tempfile::tempdir().unwrap();
        let mut node = running(directory.path(), "exec sleep 100");
        // Death by an unhandled SIGTERM is not a graceful stop.
        assert!(node.stop_gracefully(Duration::from_secs(10)).await.unwrap());
        assert!(crashes(&node)[0].0.starts_with("exited unexpectedly (signal: 15"), "{:?}", crashes(&node));
        let mut node = running(directory.path(), "trap 'exit 0' TERM; echo set; while :; do sleep 0.01; done");
        while node.find_log_line("set").is_none() {
            sleep(Duration::from_millis(2)).await;
        }
        assert!(node.stop_gracefully(Duration::from_secs(10)).await.unwrap());
        assert_eq!((crashes(&node), node.is_running()), (Vec::new(), false));
        let mut node = running(directory.path(), "trap '' TERM; echo deaf; while :; do sleep 0.01; done");
        while node.find_log_line("deaf").is_none() {
            sleep(Duration::from_millis(2)).await;
        }
        assert!(!node.stop_gracefully(Duration::from_millis(20)).await.unwrap());
        assert_eq!((crashes(&node), node.is_running()), (Vec::new(), false));
    }

    #[tokio::test]
    async fn fault_lock_is_exclusive_until_released() {
        let directory = tempfile::tempdir().unwrap();
        let mut node = running(directory.path(), "exec sleep 100");
        node.lock_fault(FaultLock::Clock);
        assert_eq!(node.check_fault_lock(FaultLock::Clock).unwrap_err().to_string(), "n1's clock is already wrong");
        node.check_fault_lock(FaultLock::SlowSync).unwrap();
        node.unlock_fault(FaultLock::Clock);
        node.check_fault_lock(FaultLock::Clock).unwrap();
    }

    #[tokio::test]
    async fn send_kill_ends_process_before_it_is_reaped() {
        let directory = tempfile::tempdir().unwrap();
        let mut nodes = [0, 1].map(|_| running(directory.path(), "exec sleep 100"));
        assert!(nodes.iter_mut().all(|node| node.send_kill().unwrap()));
        for node in &mut nodes {
            until_down(node).await;
            node.reap().unwrap();
            assert!(node.crashes().is_empty());
        }
    }
}
