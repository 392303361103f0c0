//! The Redis protocol against real nodes: a small blocking client, and a cluster with a database of each kind.

mod access;
mod at_leader;
mod backups;
mod bad_input;
mod blocking;
mod bounded;
mod cache_settings;
mod clients;
mod collection_commands;
mod collections;
mod conversions;
mod databases;
mod differential;
mod differential_collections;
mod differential_pubsub;
mod differential_scripts;
mod differential_streams;
mod eviction_by_use;
mod expectations;
mod export;
mod guarantees;
mod import_redis;
mod large;
mod libraries;
mod outcomes;
mod pubsub;
pub mod readers;
mod scripts;
mod sessions;
mod sites;
mod splices;
mod stream_commands;
mod stream_storage;
mod touches;
mod tracking;
mod typed;
mod valkey;

use crate::cluster::{Cluster, Kvd, WAIT_TIMEOUT, http};
use std::{
    io::{BufRead as _, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

/// Database 0 has one CP shard and 1 has four. 2 is AP, 3 an AP counter, and 4 keeps siblings. 5 is on one node only.
const DATABASES: &str = r#"
[redis]
databases = ["default", "sharded", "ap", "counters", "siblings", "single"]
[[keyspaces]]
name = "sharded"
shard_by = "hash:4"
leaders = "spread"
[[keyspaces]]
name = "ap"
mode = "ap"
shard_by = "hash:2"
[[keyspaces]]
name = "counters"
mode = "ap"
merge = "counter"
[[keyspaces]]
name = "siblings"
mode = "ap"
merge = "siblings"
[[keyspaces]]
name = "single"
mode = "ap"
replicas = 1
"#;

async fn start(nodes: u64) -> Cluster {
    // A busy machine must not turn into an error reply.
    Cluster::start_with(nodes, |_| format!("[limits]\nrequest_timeout_default = \"30s\"\n{DATABASES}")).await
}

trait Socket: Read + Write + Send {}

impl<S: Read + Write + Send> Socket for S {}

/// A command is its words, with `""` for an empty one. A reply is its lines, joined by spaces.
pub struct Redis(BufReader<Box<dyn Socket>>);

fn tcp(node: &Kvd) -> TcpStream {
    let socket = TcpStream::connect(node.redis_address()).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.set_nodelay(true).unwrap();
    socket
}

fn encode(command: &str) -> String {
    let words = command.split(' ').map(|word| if word == "\"\"" { "" } else { word });
    let bulks: Vec<String> = words.map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    format!("*{}\r\n{}", bulks.len(), bulks.concat())
}

impl Redis {
    fn over(socket: impl Socket + 'static) -> Redis {
        Redis(BufReader::new(Box::new(socket)))
    }

    pub fn connect(node: &Kvd, db: usize) -> Redis {
        let mut redis = Redis::over(tcp(node));
        redis.expect(&format!("SELECT {db}"), "+OK");
        redis
    }

    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.get_mut().write_all(bytes.as_ref()).unwrap();
    }

    /// Empty once the connection is closed.
    pub fn read(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        line.truncate(line.len().saturating_sub(2));
        let length = line.get(1..).and_then(|length| length.parse::<usize>().ok());
        let rest: Vec<String> = match (line.chars().next(), length) {
            (Some('$' | '='), Some(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes).unwrap();
                vec![String::from_utf8_lossy(&bytes[..length]).into_owned()]
            }
            (Some('*' | '~' | '>'), Some(count)) => (0..count).map(|_| self.read()).collect(),
            (Some('%'), Some(count)) => (0..2 * count).map(|_| self.read()).collect(),
            _ => Vec::new(),
        };
        [vec![line], rest].concat().join(" ")
    }

    /// Sends all commands before it reads a reply.
    fn pipeline(&mut self, commands: &[impl AsRef<str>]) -> Vec<String> {
        self.send(commands.iter().map(|command| encode(command.as_ref())).collect::<String>());
        commands.iter().map(|_| self.read()).collect()
    }

    pub fn call(&mut self, command: &str) -> String {
        self.pipeline(&[command]).remove(0)
    }

    /// The reply to the `EXEC` of these commands.
    pub fn exec(&mut self, commands: &[impl AsRef<str>]) -> String {
        let queued = commands.iter().map(AsRef::as_ref);
        let all: Vec<&str> = ["MULTI"].into_iter().chain(queued).chain(["EXEC"]).collect();
        self.pipeline(&all).pop().unwrap()
    }

    /// Asserts how the reply starts.
    #[track_caller]
    pub fn expect(&mut self, command: &str, start: &str) {
        let reply = self.call(command);
        assert!(reply.starts_with(start), "{command:.80} gave {reply:.300}, expected {start}");
    }

    /// A key that was used several times outlives some newer ones. `KEYS` does not use it again.
    #[track_caller]
    fn write_until_evicted(&mut self, key: &str) {
        for number in 0..1_000 {
            if self.call(&format!("KEYS {key}")) == "*0" {
                return;
            }
            self.wait_for(&format!("SET filler{number} {} EX 86400", "f".repeat(30_000)), "+OK");
        }
        panic!("{key} is not evicted");
    }

    /// Repeats a command until its reply starts with `start`.
    #[track_caller]
    pub fn wait_for(&mut self, command: &str, start: &str) {
        self.wait_until(command, |reply| reply.starts_with(start));
    }

    #[track_caller]
    fn wait_until(&mut self, command: &str, is_expected: impl Fn(&str) -> bool) {
        let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
        loop {
            let reply = self.call(command);
            if is_expected(&reply) {
                return;
            }
            assert!(tokio::time::Instant::now() < deadline, "{command} still gives {reply:.300}");
            std::thread::park_timeout(Duration::from_millis(10));
        }
    }
}

/// The value of a series on a node's metrics page; 0 if it has none.
fn metric(node: &Kvd, series: &str) -> u64 {
    let page = http(node.ports.admin, "/metrics").expect("the node serves metrics").1;
    let value = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    value.map_or(0, |value| value.parse().expect("a whole number"))
}

/// The contents of the bulk strings in a reply, which must have no spaces.
pub fn strings(reply: &str) -> Vec<&str> {
    reply.split(' ').filter(|word| !word.starts_with(['*', '$'])).collect()
}
