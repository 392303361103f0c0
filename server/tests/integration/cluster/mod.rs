//! Test cluster of real `kvd` processes on loopback, which can be started, killed, paused and inspected.
//!
//! ```text
//!   Cluster ── Kvd 1 ─ directory ─ node.toml ─ kvd.log ─ child process
//!           ├─ Kvd 2 ...
//!           └─ Kvd 3 ...
//! ```
//!
//! Ports are chosen below the ephemeral range, so that a restarted node finds its own free again; if one is taken at
//! the first start, the cluster retries with others. Waits poll, with a timeout that only a broken node exceeds.
//!
//! **Invariant.** No child outlives its test.

pub mod calls;
pub mod certificates;
pub mod demo;
pub mod program;
pub mod proxy;

use kvorum_api::proto::{self, admin_client::AdminClient, keyspaces_client::KeyspacesClient, kv_client::KvClient};
use kvorum_launcher::{
    config::{SMALL_CONFIG, member_section, node_section},
    ports::{PORTS, PortRange},
    process::{Process, read_log, without_overrides},
};
use std::{
    fs,
    io::{Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::Duration,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

/// Exceeded only if a node is broken.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The cluster every test's nodes belong to.
pub const CLUSTER: &str = "00112233445566778899aabbccddeeff";

/// Configuration for tests that wait for elections.
pub const FAST_ELECTIONS: &str = "[raft]\nheartbeat = \"100ms\"\nelection_min = \"400ms\"\nelection_max = \"800ms\"\n";

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(250);
const STARTS_MAX: usize = 5;

/// Ports of one node.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    pub client: u16,
    pub peer: u16,
    pub admin: u16,
    pub http: u16,
    pub redis: u16,
}

impl Ports {
    /// Ports that are free now.
    pub fn free() -> Ports {
        Ports { client: free_port(), peer: free_port(), admin: free_port(), http: free_port(), redis: free_port() }
    }
}

fn free_port() -> u16 {
    const SLOT_PORTS: u16 = 500;
    // Tests that nextest runs at once have different slots, so none takes the port of another's stopped node.
    let slot = std::env::var("NEXTEST_TEST_GLOBAL_SLOT").ok().and_then(|slot| slot.parse::<u16>().ok());
    let Some(slot) = slot else { return PortRange::new(PORTS).free().unwrap().port() };
    let first = PORTS.start + slot % ((PORTS.end - PORTS.start) / SLOT_PORTS) * SLOT_PORTS;
    PortRange::new(first..first + SLOT_PORTS).free().unwrap().port()
}

/// One node: its directory, its ports, and its process while it runs.
pub struct Kvd {
    pub id: u64,
    pub ports: Ports,
    pub directory: PathBuf,
    /// Extra command-line flags.
    pub flags: Vec<String>,
    /// Idle time before a shard hibernates. Disabled by default, so that tests always find a leader.
    pub hibernate_after: &'static str,
    /// Tombstone retention in AP keyspaces.
    pub tombstone_retention: &'static str,
    /// Shell commands that run before `kvd` in its process: limits and redirections.
    pub shell_prefix: String,
    /// Another build of `kvd` to run.
    pub program: Option<PathBuf>,
    child: Option<Process>,
}

impl Kvd {
    /// Creates a node in `directory` without starting it.
    pub fn new(id: u64, directory: &Path) -> Kvd {
        fs::create_dir_all(directory).unwrap();
        Kvd {
            id,
            ports: Ports::free(),
            directory: directory.to_owned(),
            flags: Vec::new(),
            hibernate_after: "0s",
            tombstone_retention: "10m",
            shell_prefix: String::new(),
            program: None,
            child: None,
        }
    }

    pub fn data(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Writes the configuration file: `[node]`, followed by the given text.
    pub fn configure(&self, extra: &str) {
        let Ports { client, peer, admin, .. } = self.ports;
        // A joining node is assigned its id.
        let joins = self.flags.iter().any(|flag| flag == "--join");
        let id = if joins { String::new() } else { format!("id = {}\n", self.id) };
        let node = node_section(&id, &self.data(), [client, peer, admin].map(|port| format!("127.0.0.1:{port}")));
        fs::write(self.directory.join("node.toml"), format!("{node}\n{extra}")).unwrap();
    }

    pub fn start(&mut self) {
        assert!(self.child.is_none(), "node {} runs already", self.id);
        let mut command = self.program.as_ref().map_or_else(kvd, Command::new);
        if !self.shell_prefix.is_empty() {
            command = Command::new("sh");
            command.arg("-c").arg(format!("{}; exec \"$0\" \"$@\"", self.shell_prefix)).arg(env!("CARGO_BIN_EXE_kvd"));
        }
        command.arg("--config").arg(self.directory.join("node.toml")).args(&self.flags);
        // The released build lacks these keys, or has other names for them.
        if self.program.is_none() {
            command.env("KV__NODE__LISTEN_HTTP", self.http_address());
            command.env("KV__NODE__LISTEN_REDIS", self.redis_address());
            command.env("KV__RAFT__HIBERNATE_AFTER", self.hibernate_after);
            command.env("KV__LEADERLESS__TOMBSTONE_RETENTION", self.tombstone_retention);
        }
        self.child = Some(Process::spawn(&mut command, &self.directory.join("kvd.log")).unwrap());
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        self.child.take().expect("runs").kill().unwrap();
    }

    pub fn signal(&self, signal: rustix::process::Signal) {
        self.child.as_ref().expect("runs").signal(signal).unwrap();
    }

    /// Copies the data directory as of one moment: a running node is paused meanwhile.
    pub fn copy_running(&self, to: &Path) {
        self.signal(rustix::process::Signal::STOP);
        copy_directory(&self.data(), to);
        self.signal(rustix::process::Signal::CONT);
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn stop(&mut self) -> ExitStatus {
        self.signal(rustix::process::Signal::TERM);
        self.exit().await
    }

    /// Waits for the process to exit.
    pub async fn exit(&mut self) -> ExitStatus {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(status) = self.try_exit_status() {
                self.child = None;
                return status;
            }
            assert!(Instant::now() < deadline, "node {} did not exit:\n{}", self.id, self.log_tail());
            sleep(POLL_INTERVAL).await;
        }
    }

    fn try_exit_status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut().expect("was started").0.try_wait().unwrap()
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("runs").0.id()
    }

    pub fn is_running(&mut self) -> bool {
        self.child.is_some() && self.try_exit_status().is_none()
    }

    /// Counts the log lines that contain `text`, over all runs.
    pub fn log_count(&self, text: &str) -> usize {
        read_log(&self.directory.join("kvd.log"), 0).lines().filter(|line| line.contains(text)).count()
    }

    /// The last 20 lines of the log.
    pub fn log_tail(&self) -> String {
        let log = read_log(&self.directory.join("kvd.log"), 0);
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    /// The error line that the process exited with.
    pub fn exit_message(&self) -> String {
        let log = read_log(&self.directory.join("kvd.log"), 0);
        let message = log.lines().rev().find(|line| line.starts_with("kvd: "));
        message.unwrap_or_else(|| panic!("node {} printed no exit message:\n{}", self.id, self.log_tail())).to_owned()
    }

    /// Waits for `/readyz`; returns false if the process exits first.
    pub async fn is_ready(&mut self) -> bool {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            if self.try_exit_status().is_some() {
                return false;
            }
            let response = http(self.ports.admin, "/readyz");
            if matches!(response, Some((200, _))) {
                return true;
            }
            let why = response.map_or_else(|| "it does not answer".to_owned(), |(_, why)| why);
            assert!(Instant::now() < deadline, "node {} is not ready: {why}\n{}", self.id, self.log_tail());
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the node is ready; panics if it exits.
    pub async fn ready(&mut self) {
        assert!(self.is_ready().await, "node {} ended instead of getting ready:\n{}", self.id, self.log_tail());
    }

    /// Waits until the node serves, though it may not have caught up.
    pub async fn serving(&self) {
        wait_until("the node to serve", || async {
            let (code, why) = http(self.ports.admin, "/readyz")?;
            (code == 200 || why.lines().all(|line| line.starts_with("catching_up"))).then_some(())
        })
        .await;
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.ports.client)
    }

    pub fn http_address(&self) -> String {
        format!("127.0.0.1:{}", self.ports.http)
    }

    pub fn redis_address(&self) -> String {
        format!("127.0.0.1:{}", self.ports.redis)
    }

    pub fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel())
    }

    pub fn keyspaces(&self) -> KeyspacesClient<Channel> {
        KeyspacesClient::new(self.channel())
    }

    /// A channel to the client port.
    pub fn channel(&self) -> Channel {
        channel(self.ports.client)
    }

    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel()).max_encoding_message_size(64 << 20).max_decoding_message_size(64 << 20)
    }

    /// The node's status; `None` if it does not respond.
    pub async fn try_status(&self) -> Option<proto::NodeStatusReply> {
        let mut admin = AdminClient::new(self.channel());
        let mut request = tonic::Request::new(proto::NodeStatusRequest {});
        request.set_timeout(Duration::from_secs(2));
        admin.node_status(request).await.ok().map(tonic::Response::into_inner)
    }

    /// Polls until the node returns its status.
    pub async fn status(&self) -> proto::NodeStatusReply {
        wait_until("its status", || self.try_status()).await
    }
}

impl Drop for Kvd {
    #[expect(clippy::print_stderr, reason = "on the stream of a panic, its message comes before the logs")]
    fn drop(&mut self) {
        // The process is killed first, so that its log is complete.
        self.child = None;
        if std::thread::panicking() {
            eprintln!("--- node {}, end of log:\n{}", self.id, self.log_tail());
        }
    }
}

/// The nodes of one test cluster.
pub struct Cluster {
    pub nodes: Vec<Kvd>,
    root: TempDir,
}

impl Cluster {
    /// Nodes that are neither configured nor started.
    pub fn prepare(root: TempDir, count: u64) -> Cluster {
        let nodes = (1..=count).map(|id| Kvd::new(id, &root.path().join(format!("node{id}")))).collect();
        Cluster { nodes, root }
    }

    /// Starts `count` nodes and waits until each is ready.
    pub async fn start(count: u64) -> Cluster {
        Cluster::start_with(count, |_| String::new()).await
    }

    /// Like `start`, with extra configuration for each node id.
    pub async fn start_with(count: u64, extra: impl Fn(u64) -> String) -> Cluster {
        'starts: for _ in 0..STARTS_MAX {
            let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), count);
            for node in &cluster.nodes {
                node.configure(&cluster.configuration(&extra(node.id)));
            }
            cluster.nodes.iter_mut().for_each(Kvd::start);
            for node in &mut cluster.nodes {
                if !node.is_ready().await {
                    let message = node.exit_message();
                    assert!(message.contains("the port is in use"), "node {} ended: {message}", node.id);
                    continue 'starts;
                }
            }
            return cluster;
        }
        panic!("no free ports after {STARTS_MAX} attempts");
    }

    /// Configures a node that will join this cluster, without starting it.
    pub fn prepare_joiner(&self) -> Kvd {
        let number = self.nodes.len() as u64 + 1;
        let mut node = Kvd::new(number, &self.root.path().join(format!("node{number}")));
        let peers: Vec<String> = self.nodes.iter().map(|node| format!("127.0.0.1:{}", node.ports.peer)).collect();
        let key = self.key_file().display().to_string();
        node.flags = vec!["--join".to_owned(), peers.join(","), "--cluster-key".to_owned(), key];
        node.configure(small_config());
        node
    }

    /// Joins one more node, waits until it is ready, and returns its id.
    pub async fn join(&mut self) -> u64 {
        let mut node = self.prepare_joiner();
        node.start();
        node.ready().await;
        let id = node.status().await.node;
        self.nodes.push(node);
        id
    }

    /// All configuration sections except `[node]`.
    pub fn configuration(&self, extra: &str) -> String {
        let key = self.key_file().display().to_string();
        let mut text = format!("{}\n{extra}\n[cluster]\nid = \"{CLUSTER}\"\nkey_file = \"{key}\"\n", small_config());
        for node in &self.nodes {
            text.push_str(&member_section(node.id, node.address(), format!("127.0.0.1:{}", node.ports.peer)));
        }
        text + "\n[[keyspaces]]\nname = \"default\"\n"
    }

    pub fn key_file(&self) -> PathBuf {
        key_file(self.root.path())
    }

    /// The directory that holds the nodes' directories.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    pub fn node(&mut self, id: u64) -> &mut Kvd {
        &mut self.nodes[id as usize - 1]
    }

    /// Client addresses, for the client library.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(Kvd::address).collect()
    }

    /// Waits until a node leads the first data shard, and returns its id.
    pub async fn leader(&self) -> u64 {
        wait_until("a leader", || async {
            for node in &self.nodes {
                let status = node.try_status().await;
                if status
                    .is_some_and(|status| first_data_replica(&status).is_some_and(|replica| replica.role == "leader"))
                {
                    return Some(node.id);
                }
            }
            None
        })
        .await
    }
}

/// A node's replica of the first data shard, if it has one. Shard 0 is the metadata.
pub fn first_data_replica(status: &proto::NodeStatusReply) -> Option<&proto::ReplicaStatus> {
    status.replicas.iter().find(|replica| replica.shard == 1)
}

/// Configuration for many test nodes on one machine: small journal segments, no ballast.
pub fn small_config() -> &'static str {
    SMALL_CONFIG
}

/// The cluster key file under `root`, generated on first use.
pub fn key_file(root: &Path) -> PathBuf {
    let file = root.join("cluster.key");
    if !file.exists() {
        assert!(kvd().arg("--new-cluster-key").arg(&file).status().unwrap().success());
    }
    file
}

/// A `kvd` command without inherited `KV__` variables.
pub fn kvd() -> Command {
    without_overrides(Command::new(env!("CARGO_BIN_EXE_kvd")))
}

/// The path of a program that an ignored test needs, from the variable that `./dev` sets.
#[track_caller]
pub fn prerequisite(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable);
    path.unwrap_or_else(|| panic!("{variable} is not set: run the `./dev` command that the test names")).into()
}

/// Polls until the probe returns `Some`; panics after `WAIT_TIMEOUT`.
pub async fn wait_until<T, F: Future<Output = Option<T>>>(what: &str, probe: impl FnMut() -> F) -> T {
    poll_every(POLL_INTERVAL, what, probe).await
}

/// Like `wait_until`, for a state that takes seconds to reach and then lasts. A probe that starts `kvctl` would
/// otherwise keep half a core busy.
pub async fn wait_until_settled<T, F: Future<Output = Option<T>>>(what: &str, probe: impl FnMut() -> F) -> T {
    poll_every(SLOW_POLL_INTERVAL, what, probe).await
}

async fn poll_every<T, F: Future<Output = Option<T>>>(
    interval: Duration,
    what: &str,
    mut probe: impl FnMut() -> F,
) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(value) = probe().await {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        sleep(interval).await;
    }
}

/// A channel that connects when it is used.
pub fn channel(port: u16) -> Channel {
    let endpoint = Channel::from_shared(format!("http://127.0.0.1:{port}")).unwrap();
    endpoint.connect_timeout(Duration::from_secs(2)).connect_lazy()
}

/// Sends one HTTP GET; `None` if there is no response.
pub fn http(port: u16, page: &str) -> Option<(u16, String)> {
    http_within(port, page, Duration::from_secs(5))
}

pub fn http_within(port: u16, page: &str, time_limit: Duration) -> Option<(u16, String)> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1)).ok()?;
    stream.set_read_timeout(Some(time_limit)).ok()?;
    write!(stream, "GET {page} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").ok()?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).ok()?;
    let response = String::from_utf8_lossy(&response).into_owned();
    let status = response.split(' ').nth(1)?.parse().ok()?;
    Some((status, response.split_once("\r\n\r\n")?.1.to_owned()))
}

/// Copies a directory recursively, tolerating concurrent writes.
pub fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_directory(&entry.path(), &target);
        } else if let Err(error) = fs::copy(entry.path(), &target) {
            // A file may vanish between being listed and being copied.
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{}", entry.path().display());
        }
    }
}
