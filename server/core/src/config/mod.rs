//! Configuration: parses and validates the TOML file and its environment overrides.
//!
//! ```text
//!   defaults ◀── file ◀── environment ──▶ one table ──▶ Config (typed, consistent) ──▶ everything else
//!    fields.rs   layers.rs                               mod.rs, cluster.rs
//! ```
//!
//! **Invariant.** A `Config` is fully validated; its users need not check it again.

mod cluster;
mod drift;
pub mod fields;
mod layers;
mod peers;
mod security;
mod sinks;
mod sizing;
pub mod units;

pub use cluster::{FIRST_NODE, KEYSPACE_NAME_BYTES_MAX, Keyspace, Member};
pub use drift::{differences, redis_differences};
pub use layers::{ConfigError, ENVIRONMENT_PREFIX};
pub use security::{Audit, Auth, CertificateFiles, PeerCertificates, StorageKeySource, Tls};
pub use sinks::sink_checksums;

use crate::limits::REQUEST_BYTES_MAX;
use kvorum_api::{
    ClusterId, Mode, NodeId, Sharding,
    limits::{BATCH_BYTES_MAX, VALUE_BYTES_CEILING},
};
use kvorum_consensus::metadata::{KeyspaceSpec, LeaderMode, SplitMode};
use kvorum_sinks::SinkConfig;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};
use toml::Table;

/// Maximum length of a zone name, which is sent in every gossip summary.
pub const ZONE_BYTES_MAX: usize = 64;

/// Lower bound of `balance.replace_after` and `balance.recover_after`.
const REPLACE_AFTER_MIN: Duration = Duration::from_secs(2);

/// The validated configuration of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// `None` if not configured: the id is then generated at bootstrap or learned on joining.
    pub cluster: Option<ClusterId>,
    /// The cluster key file; `None` uses the key stored in the data directory.
    pub key_file: Option<PathBuf>,
    /// The nodes of `[[cluster.nodes]]`, sorted by id; may be empty.
    pub initial_members: Vec<Member>,
    /// `cluster.peers`, sorted, each as `host:port`; may be empty.
    pub peers: Vec<String>,
    /// Whether the file has `[[keyspaces]]`.
    pub lists_keyspaces: bool,
    /// Keyspaces created at bootstrap; one named `default` if none are listed.
    pub keyspaces: Vec<Keyspace>,
    pub node: Node,
    /// Further names that the `Host` header of an HTTP request may have.
    pub http_hosts: Vec<String>,
    pub http_idle_timeout: Duration,
    /// 0 is no limit.
    pub http_session_bytes_max: u64,
    /// Keyspace names, by Redis database number. The cluster map goes before them.
    pub redis_databases: Vec<String>,
    pub redis_scripts: bool,
    pub redis_script_time_max: Duration,
    pub redis_script_memory_max: u64,
    pub limits: Limits,
    pub storage: Storage,
    pub raft: Raft,
    pub leaderless: Leaderless,
    pub balance: Balance,
    /// Queries and columnar mirrors.
    pub query: QueryConfig,
    pub tls: Tls,
    pub auth: Auth,
    pub audit: Audit,
    /// `None` if encryption at rest is off.
    pub storage_key: Option<StorageKeySource>,
    /// `[sinks.NAME]`, by name.
    pub sinks: BTreeMap<String, SinkConfig>,
    pub log: Log,
    pub tracing: Tracing,
    pub fault: Fault,
    effective: Table,
}

/// `[node]`
#[derive(Clone, Debug)]
pub struct Node {
    pub id: Option<NodeId>,
    /// Data directory.
    pub data: PathBuf,
    pub listen_client: SocketAddr,
    pub listen_peer: SocketAddr,
    pub listen_admin: SocketAddr,
    pub listen_http: Option<SocketAddr>,
    pub listen_redis: Option<SocketAddr>,
    /// Whether addresses other than loopback are allowed without encryption.
    pub insecure: bool,
    /// Whether the wall clock at boot is believed however long the node was stopped.
    pub trust_clock_at_boot: bool,
    /// The address for clients, if it differs from the listen address.
    pub advertise_client: Option<String>,
    /// The address for peers, if it differs from the listen address.
    pub advertise_peer: Option<String>,
    pub zone: String,
}

/// The `[query]` section of the configuration.
#[derive(Clone, Copy, Debug)]
pub struct QueryConfig {
    /// Threads of the query pool; at least 1.
    pub threads: usize,
    /// Queries that this node coordinates at once.
    pub concurrent_max: usize,
    /// Bytes that all running queries may hold on this node.
    pub memory_max: u64,
    /// Groups of one result; `usize::MAX` if only memory limits them.
    pub groups_max: usize,
    /// Bytes of all mirrors on this node.
    pub mirror_bytes_max: u64,
    /// How long a query looks for a replica of a shard.
    pub replica_timeout: Duration,
    /// Whether to look for a GPU.
    pub gpu: bool,
}

/// `[limits]`
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The memory from which budgets were derived; `None` if they have their fixed defaults.
    pub memory: Option<u64>,
    pub request_bytes_in_flight_max: u64,
    /// Bytes of unsent replies and unfinished requests.
    pub client_buffers: u64,
    pub requests_in_flight_max: u64,
    pub scans_max: u64,
    /// Concurrent watches, counted per shard.
    pub watches_max: u64,
    /// Bytes of recent changes kept in memory for subscribers.
    pub watch_buffer: u64,
    /// Requests in flight on one connection.
    pub streams_per_connection_max: u32,
    /// Timeout of a request without `grpc-timeout`.
    pub request_timeout_default: Duration,
    /// Maximum timeout of a unary request.
    pub request_timeout_max: Duration,
    /// Maximum duration of a scan.
    pub scan_timeout_max: Duration,
    /// How long a graceful shutdown waits for requests in flight.
    pub drain_timeout: Duration,
}

/// `[storage]`
#[derive(Clone, Copy, Debug)]
pub struct Storage {
    /// Free space below which new data is refused.
    pub low_water: u64,
    /// Size of the reserve file that is deleted when the disk is nearly full.
    pub ballast: u64,
    /// Total bytes of the block cache, write buffers and row cache.
    pub engine_memory: u64,
    /// Bytes of the row cache; `None` = a share of `engine_memory`.
    pub row_cache: Option<u64>,
    /// Bytes of journal entries cached in memory.
    pub journal_cache: u64,
    /// Size of a journal segment.
    pub journal_segment: u64,
    /// Journal size above which the engine is flushed and logs are purged.
    pub journal_bytes_max: u64,
    /// Maximum changelog size per shard.
    pub change_bytes_max: u64,
    /// Maximum age of changelog records.
    pub change_age_max: Duration,
    /// How long a dropped keyspace can be undropped.
    pub drop_retention: Duration,
    pub scrub_interval: Duration,
    pub scrub_bytes_per_second: u64,
    /// Threads for blocking disk I/O.
    pub blocking_threads: usize,
}

/// `[raft]`
#[derive(Clone, Copy, Debug)]
pub struct Raft {
    /// Heartbeat interval.
    pub heartbeat: Duration,
    /// Shortest election timeout.
    pub election_min: Duration,
    /// Longest election timeout.
    pub election_max: Duration,
    /// Idle time after which a group hibernates; `None` disables hibernation.
    pub hibernate_after: Option<Duration>,
    /// Maximum delay of appends to a lazy follower (one outside the quorum); zero disables it.
    pub lazy_follower_delay_max: Duration,
    /// Maximum wait for a cross-shard batch; zero disables it.
    pub cross_shard_batch_delay_max: Duration,
    /// Log retained for a lagging follower.
    pub follower_log_bytes_max: u64,
    /// Bytes per snapshot chunk.
    pub snapshot_chunk: u64,
    /// Maximum tolerated clock skew.
    pub clock_offset_max: Duration,
}

/// `[leaderless]`
#[derive(Clone, Copy, Debug)]
pub struct Leaderless {
    /// Minimum retention of tombstones and expired entries.
    pub tombstone_retention: Duration,
}

/// `[balance]`
#[derive(Clone, Copy, Debug)]
pub struct Balance {
    /// Whether replicas are moved automatically.
    pub enabled: bool,
    /// How long a node may be unreachable before it is replaced.
    pub replace_after: Duration,
    /// How long a node must be unreachable before `kvctl recover` may declare it lost.
    pub recover_after: Duration,
    /// Maximum concurrent replica moves to one node.
    pub moves_per_node: usize,
    /// Rate limit for sending snapshots; 0 means unlimited.
    pub move_bytes_per_second: u64,
    /// The window of request sampling.
    pub load_window: Duration,
    /// The load from which a shard may be hot.
    pub split_requests_per_second: u64,
    /// Maximum concurrent automatic splits.
    pub splits_max: usize,
}

/// The log output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Text on a terminal, JSON otherwise.
    Auto,
    Text,
    Json,
}

/// `[log]`
#[derive(Clone, Debug)]
pub struct Log {
    /// Levels by module.
    pub filter: String,
    pub format: LogFormat,
    /// The duration from which a request is logged; `None` logs none.
    pub slow_request: Option<Duration>,
}

/// `[tracing]`
#[derive(Clone, Debug)]
pub struct Tracing {
    /// The collector; `None` if tracing is off.
    pub endpoint: Option<String>,
    /// One in so many requests without a trace context is traced; 0 means none.
    pub sample_one_in: u64,
    pub traces_per_second_max: u64,
}

/// `[fault]`: for tests.
#[derive(Clone, Debug)]
pub struct Fault {
    /// Added to the wall clock, milliseconds.
    pub clock_offset_ms: i64,
    /// A file from which free space is read instead of from the file system.
    pub disk_free_from: Option<PathBuf>,
    /// A file whose existence makes the node drop all gossip.
    pub gossip_cut_by: Option<PathBuf>,
}

impl Config {
    /// Fills in the modes that the caller left unset for a new CP keyspace: `auto` leaders, and `auto` splits if it is
    /// sharded by range. The number of hash shards is the caller's choice, so it stays.
    ///
    /// Both modes need the balancer. Without it they stay unset, which apply reads as `spread` and `off`. The defaults
    /// are part of the proposed command, so that every replica and every replay creates the same keyspace.
    #[must_use]
    pub fn with_default_placement(&self, mut spec: KeyspaceSpec) -> KeyspaceSpec {
        if !self.balance.enabled || spec.mode == Some(Mode::Ap) {
            return spec;
        }
        let layout = &mut spec.options.layout;
        if layout.leaders.is_none() {
            layout.leaders = Some(LeaderMode::Auto);
        }
        if layout.split.is_none() && spec.sharding != Some(Sharding::Hash) {
            layout.split = Some(SplitMode::Auto);
        }
        spec
    }

    /// Loads the file and applies the process's environment. Without a file, the defaults describe a single node on
    /// loopback. `overrides` have the form of environment variables, and take precedence over those.
    ///
    /// # Errors
    /// A message that names the field and the fix.
    pub fn load(path: Option<&Path>, overrides: &[(String, String)]) -> Result<Self, ConfigError> {
        let text = match path {
            None => None,
            Some(path) => Some(fs::read_to_string(path).map_err(|error| ConfigError::Unreadable {
                path: path.display().to_string(),
                why: error.to_string(),
            })?),
        };
        let environment = std::env::vars_os().filter_map(|(name, text)| {
            // Do not skip `KV__` variables that are not UTF-8: pass on their lossy form for validation.
            let name = name.to_string_lossy().into_owned();
            name.starts_with(ENVIRONMENT_PREFIX).then(|| (name, text.to_string_lossy().into_owned()))
        });
        let environment = environment.chain(overrides.iter().cloned());
        Config::parse_within(text.as_deref(), environment, crate::os::cgroup::memory_limit())
    }

    /// Like `load`, from the file's text and the given environment, without a cgroup.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn parse(
        text: Option<&str>,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, ConfigError> {
        Config::parse_within(text, environment, None)
    }

    fn parse_within(
        text: Option<&str>,
        environment: impl IntoIterator<Item = (String, String)>,
        cgroup_limit: Option<u64>,
    ) -> Result<Self, ConfigError> {
        let effective = layers::effective(text, environment, cgroup_limit)?;
        let read = Reader(&effective);
        let node = node(&read)?;
        let (cluster, initial_members) = cluster::initial_members(&effective, &node)?;
        let peers = read.texts("cluster", "peers");
        let config = Config {
            cluster,
            key_file: read.path("cluster", "key_file"),
            initial_members,
            peers: Vec::new(),
            lists_keyspaces: effective.contains_key("keyspaces"),
            keyspaces: cluster::keyspaces(&effective)?,
            node,
            http_hosts: read.texts("http", "hosts"),
            http_idle_timeout: read.duration("http", "idle_timeout"),
            http_session_bytes_max: read.size("http", "session_bytes_max"),
            redis_databases: read.texts("redis", "databases"),
            redis_scripts: read.flag("redis", "scripts"),
            redis_script_time_max: read.duration("redis", "script_time_max"),
            redis_script_memory_max: read.size("redis", "script_memory_max"),
            limits: limits(&read),
            storage: storage(&read),
            raft: raft(&read),
            leaderless: leaderless(&read),
            balance: balance(&read),
            query: query(&read),
            tls: security::tls(&read)?,
            auth: security::auth(&read),
            audit: security::audit(&read),
            storage_key: security::storage_key(&read)?,
            sinks: sinks::parse(&effective)?,
            log: Log {
                filter: read.text("log", "filter").to_owned(),
                format: match read.text("log", "format") {
                    "text" => LogFormat::Text,
                    "json" => LogFormat::Json,
                    _ => LogFormat::Auto,
                },
                slow_request: Some(read.duration("log", "slow_request")).filter(|after| !after.is_zero()),
            },
            tracing: tracing(&read)?,
            fault: Fault {
                clock_offset_ms: units::signed_duration_ms(read.text("fault", "clock_offset")).expect("checked"),
                disk_free_from: read.path("fault", "disk_free_from"),
                gossip_cut_by: read.path("fault", "gossip_cut_by"),
            },
            effective,
        };
        config.check()?;
        config.check_protocols()?;
        config.with_peers(&peers)
    }

    /// Replaces `cluster.peers`.
    ///
    /// # Errors
    /// An entry is invalid, or the list conflicts with another key.
    pub fn with_peers(self, entries: &[String]) -> Result<Self, ConfigError> {
        Ok(Config { peers: peers::parse(entries, &self)?, ..self })
    }

    /// `cluster.peers` without this node's advertised address.
    #[must_use]
    pub fn other_peers(&self) -> Vec<String> {
        self.peers.iter().filter(|peer| Some(*peer) != self.node.advertise_peer.as_ref()).cloned().collect()
    }

    /// The effective configuration as TOML, every default written out, and without secrets.
    #[must_use]
    pub fn to_toml(&self) -> String {
        layers::print(&self.without_key_command())
    }

    /// `encryption.key_command` may hold a credential.
    fn without_key_command(&self) -> Table {
        let mut effective = self.effective.clone();
        let command = effective.get_mut("encryption").and_then(|section| section.get_mut("key_command"));
        if let Some(command) = command.filter(|command| command.as_str() != Some("")) {
            *command = "(not shown)".into();
        }
        effective
    }

    /// Every section with its keys, defaults included.
    #[must_use]
    pub fn effective(&self) -> &Table {
        &self.effective
    }

    /// As [`Config::to_toml`], without the split points of `[[keyspaces]]`, which are keys.
    #[must_use]
    pub fn to_toml_for_log(&self) -> String {
        let mut effective = self.without_key_command();
        if let Some(keyspaces) = effective.get_mut("keyspaces").and_then(toml::Value::as_array_mut) {
            for keyspace in keyspaces.iter_mut().filter_map(toml::Value::as_table_mut) {
                keyspace.remove("split_at");
            }
        }
        layers::print(&effective)
    }

    /// The keys whose values differ in another configuration, as `section.field`.
    #[must_use]
    pub fn changed_keys(&self, other: &Config) -> BTreeSet<String> {
        let mut changed = BTreeSet::new();
        let tables = [&self.effective, &other.effective];
        for (section, value) in tables.into_iter().flatten() {
            let [ours, theirs] = tables.map(|table| table.get(section));
            let Some(fields) = value.as_table() else {
                if ours != theirs {
                    changed.insert(section.clone());
                }
                continue;
            };
            let differs = |name: &&String| ours.and_then(|it| it.get(*name)) != theirs.and_then(|it| it.get(*name));
            changed.extend(fields.keys().filter(differs).map(|name| format!("{section}.{name}")));
        }
        changed
    }

    /// Returns the listen addresses that are reachable from the network and so need `node.insecure`. The peer port has
    /// TLS of its own, and the admin port, which serves no data, is allowed together with a client port that has TLS.
    #[must_use]
    pub fn non_loopback_addresses(&self) -> Vec<(&'static str, SocketAddr)> {
        let node = &self.node;
        let all = [
            ("node.listen_client", Some(node.listen_client)),
            ("node.listen_admin", Some(node.listen_admin)),
            ("node.listen_http", node.listen_http),
            ("node.listen_redis", node.listen_redis),
        ];
        let open = all.into_iter().filter_map(|(field, address)| Some((field, address?)));
        open.filter(|(_, address)| self.tls.client.is_none() && !address.ip().is_loopback()).collect()
    }

    fn check_protocols(&self) -> Result<(), ConfigError> {
        if !self.redis_databases.iter().all(|name| cluster::is_keyspace_name(name)) {
            let problem = "must list keyspace names, each 1 to 64 characters of a-z 0-9 -, such as [\"default\"]";
            return Err(ConfigError::invalid("redis.databases", problem));
        }
        let count_max = kvorum_api::limits::REDIS_DATABASES_MAX as usize;
        if self.redis_databases.len() > count_max {
            return Err(ConfigError::invalid("redis.databases", format!("must list at most {count_max} names")));
        }
        if !(Duration::from_millis(100)..=Duration::from_secs(60)).contains(&self.redis_script_time_max) {
            return Err(ConfigError::invalid("redis.script_time_max", "must be from 100ms to 60s"));
        }
        if !(1 << 20..=1 << 30).contains(&self.redis_script_memory_max) {
            return Err(ConfigError::invalid("redis.script_memory_max", "must be from 1MiB to 1GiB"));
        }
        if !(Duration::from_secs(1)..=Duration::from_secs(86_400)).contains(&self.http_idle_timeout) {
            return Err(ConfigError::invalid("http.idle_timeout", "must be from 1s to 1d"));
        }
        match self.http_hosts.iter().find(|host| host.is_empty() || host.contains(['/', '*', ' '])) {
            Some(host) => Err(ConfigError::invalid("http.hosts", format!("has {host:?}: write plain host names"))),
            None => Ok(()),
        }
    }

    /// Checks ranges and constraints between fields.
    fn check(&self) -> Result<(), ConfigError> {
        let invalid = |field: &str, problem: String| Err(ConfigError::invalid(field, problem));
        if let (false, Some((field, address))) = (self.node.insecure, self.non_loopback_addresses().first()) {
            return invalid(
                field,
                format!(
                    "{address} is not a loopback address and TLS is off: set tls.cert_file and tls.key_file (`kvctl \
                     cert init` makes them), use 127.0.0.1, or set node.insecure = true if every host on that network \
                     may read and write all data"
                ),
            );
        }
        let raft = &self.raft;
        if raft.heartbeat.is_zero() || raft.heartbeat * 2 > raft.election_min {
            return invalid("raft.heartbeat", "must be above 0 and at most half of raft.election_min".into());
        }
        let waits = [
            ("raft.lazy_follower_delay_max", raft.lazy_follower_delay_max),
            ("raft.cross_shard_batch_delay_max", raft.cross_shard_batch_delay_max),
        ];
        if let Some((field, _)) = waits.into_iter().find(|(_, wait)| *wait > raft.election_min / 2) {
            return invalid(field, "must be at most half of raft.election_min".into());
        }
        if self.leaderless.tombstone_retention < 4 * raft.clock_offset_max {
            // Otherwise a write from a slow clock could fall below the GC watermark and be refused.
            let problem = "must be at least four times raft.clock_offset_max";
            return invalid("leaderless.tombstone_retention", problem.into());
        }
        if raft.election_min >= raft.election_max {
            return invalid("raft.election_max", "must be longer than raft.election_min".into());
        }
        // A record cannot span segments, so one must hold the largest possible command plus framing.
        let segment_min = (2 * VALUE_BYTES_CEILING).max(BATCH_BYTES_MAX) + (2 << 20);
        if !(segment_min as u64..=1 << 30).contains(&self.storage.journal_segment) {
            let problem =
                format!("must be between {}MiB (a segment must hold the largest command) and 1GiB", segment_min >> 20);
            return invalid("storage.journal_segment", problem);
        }
        if self.node.zone.len() > ZONE_BYTES_MAX {
            return invalid("node.zone", format!("has {} bytes: write at most {ZONE_BYTES_MAX}", self.node.zone.len()));
        }
        if self.storage.journal_bytes_max < 2 * self.storage.journal_segment {
            return invalid("storage.journal_bytes_max", "must be at least twice storage.journal_segment".into());
        }
        if !(4 << 10..=8 << 20).contains(&self.raft.snapshot_chunk) {
            return invalid("raft.snapshot_chunk", "must be between 4KiB and 8MiB".into());
        }
        // A node counts as down after two seconds without contact; a plain restart must not trigger replacement.
        let Balance { replace_after, recover_after, .. } = self.balance;
        for (field, after) in [("balance.replace_after", replace_after), ("balance.recover_after", recover_after)] {
            if after < REPLACE_AFTER_MIN {
                return invalid(field, "must be at least 2s: a restarting node must not count as lost".into());
            }
        }
        if !(Duration::from_secs(1)..=Duration::from_secs(600)).contains(&self.balance.load_window) {
            return invalid("balance.load_window", "must be from 1s to 10m".into());
        }
        if self.query.replica_timeout.is_zero() {
            return invalid("query.replica_timeout", "must be above 0".into());
        }
        let move_rate = self.balance.move_bytes_per_second;
        if move_rate > 0 && move_rate < self.raft.snapshot_chunk {
            let problem = "must be at least raft.snapshot_chunk, or 0B for no limit".to_owned();
            return invalid("balance.move_bytes_per_second", problem);
        }
        if self.limits.request_timeout_default > self.limits.request_timeout_max {
            return invalid("limits.request_timeout_default", "must be at most limits.request_timeout_max".into());
        }
        if self.limits.request_timeout_default.is_zero() {
            return invalid("limits.request_timeout_default", "must be above 0".into());
        }
        if self.limits.client_buffers < 64 << 20 {
            return invalid("limits.client_buffers", "must be at least 64MiB".into());
        }
        // The largest request must fit, or it could never be admitted.
        if self.limits.request_bytes_in_flight_max < REQUEST_BYTES_MAX as u64 {
            let problem = format!("must be at least {}MiB, the largest request", REQUEST_BYTES_MAX >> 20);
            return invalid("limits.request_bytes_in_flight_max", problem);
        }
        Ok(())
    }
}

fn node(read: &Reader<'_>) -> Result<Node, ConfigError> {
    Ok(Node {
        id: read.optional("node", "id").and_then(|id| id.as_integer()).map(|id| NodeId(id as u64)),
        data: PathBuf::from(read.text("node", "data")),
        listen_client: read.address("node", "listen_client")?,
        listen_peer: read.address("node", "listen_peer")?,
        listen_admin: read.address("node", "listen_admin")?,
        listen_http: read.optional_address("node", "listen_http")?,
        listen_redis: read.optional_address("node", "listen_redis")?,
        insecure: read.flag("node", "insecure"),
        trust_clock_at_boot: read.flag("node", "trust_clock_at_boot"),
        advertise_client: read.host("node", "advertise_client")?,
        advertise_peer: read.host("node", "advertise_peer")?,
        zone: read.text("node", "zone").to_owned(),
    })
}

fn limits(read: &Reader<'_>) -> Limits {
    Limits {
        memory: read.optional("limits", "memory").map(|_| read.size("limits", "memory")).filter(|bytes| *bytes > 0),
        request_bytes_in_flight_max: read.size("limits", "request_bytes_in_flight_max"),
        requests_in_flight_max: read.number("limits", "requests_in_flight_max"),
        client_buffers: read.size("limits", "client_buffers"),
        scans_max: read.number("limits", "scans_max"),
        watches_max: read.number("limits", "watches_max"),
        watch_buffer: read.size("limits", "watch_buffer"),
        streams_per_connection_max: read.number("limits", "streams_per_connection_max") as u32,
        request_timeout_default: read.duration("limits", "request_timeout_default"),
        request_timeout_max: read.duration("limits", "request_timeout_max"),
        scan_timeout_max: read.duration("limits", "scan_timeout_max"),
        drain_timeout: read.duration("limits", "drain_timeout"),
    }
}

fn storage(read: &Reader<'_>) -> Storage {
    Storage {
        low_water: read.size("storage", "low_water"),
        ballast: read.size("storage", "ballast"),
        engine_memory: read.size("storage", "engine_memory"),
        row_cache: read.optional("storage", "row_cache").map(|_| read.size("storage", "row_cache")),
        journal_cache: read.size("storage", "journal_cache"),
        journal_segment: read.size("storage", "journal_segment"),
        journal_bytes_max: read.size("storage", "journal_bytes_max"),
        change_bytes_max: read.size("storage", "change_bytes_max"),
        change_age_max: read.duration("storage", "change_age_max"),
        drop_retention: read.duration("storage", "drop_retention"),
        scrub_interval: read.duration("storage", "scrub_interval"),
        scrub_bytes_per_second: read.size("storage", "scrub_bytes_per_second"),
        blocking_threads: read.number("storage", "blocking_threads") as usize,
    }
}

fn raft(read: &Reader<'_>) -> Raft {
    Raft {
        heartbeat: read.duration("raft", "heartbeat"),
        election_min: read.duration("raft", "election_min"),
        election_max: read.duration("raft", "election_max"),
        lazy_follower_delay_max: read.duration("raft", "lazy_follower_delay_max"),
        cross_shard_batch_delay_max: read.duration("raft", "cross_shard_batch_delay_max"),
        hibernate_after: Some(read.duration("raft", "hibernate_after")).filter(|after| !after.is_zero()),
        follower_log_bytes_max: read.size("raft", "follower_log_bytes_max"),
        snapshot_chunk: read.size("raft", "snapshot_chunk"),
        clock_offset_max: read.duration("raft", "clock_offset_max"),
    }
}

fn leaderless(read: &Reader<'_>) -> Leaderless {
    Leaderless { tombstone_retention: read.duration("leaderless", "tombstone_retention") }
}

fn query(read: &Reader<'_>) -> QueryConfig {
    QueryConfig {
        threads: match read.number("query", "threads") {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            threads => threads as usize,
        },
        concurrent_max: read.number("query", "concurrent_max") as usize,
        memory_max: read.size("query", "memory_max"),
        groups_max: match read.number("query", "groups_max") {
            0 => usize::MAX,
            groups => groups as usize,
        },
        mirror_bytes_max: read.size("query", "mirror_bytes_max"),
        replica_timeout: read.duration("query", "replica_timeout"),
        gpu: read.flag("query", "gpu"),
    }
}

fn tracing(read: &Reader<'_>) -> Result<Tracing, ConfigError> {
    let endpoint = Some(read.text("tracing", "endpoint")).filter(|text| !text.is_empty());
    let is_valid = |text: &str| {
        let address = text.strip_prefix("http://").map(|rest| rest.strip_suffix('/').unwrap_or(rest));
        address.is_some_and(|address| is_host_and_port(address) && !address.contains(['@', '/', ' ']))
    };
    if !endpoint.is_none_or(is_valid) {
        // Not quoted, since a URL may hold a password.
        let problem = "must be http://host:port of an OTLP/gRPC receiver, such as http://127.0.0.1:4317; for TLS, run a \
                       collector on this host";
        return Err(ConfigError::invalid("tracing.endpoint", problem));
    }
    Ok(Tracing {
        endpoint: endpoint.map(str::to_owned),
        sample_one_in: read.number("tracing", "sample_one_in"),
        traces_per_second_max: read.number("tracing", "traces_per_second_max"),
    })
}

fn balance(read: &Reader<'_>) -> Balance {
    Balance {
        enabled: read.flag("balance", "enabled"),
        replace_after: read.duration("balance", "replace_after"),
        recover_after: read.duration("balance", "recover_after"),
        moves_per_node: read.number("balance", "moves_per_node") as usize,
        move_bytes_per_second: read.size("balance", "move_bytes_per_second"),
        load_window: read.duration("balance", "load_window"),
        split_requests_per_second: read.number("balance", "split_requests_per_second"),
        splits_max: read.number("balance", "splits_max") as usize,
    }
}

/// Whether `text` has a non-empty host and a non-zero port.
#[must_use]
pub fn is_host_and_port(text: &str) -> bool {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty());
    port.and_then(|(_, port)| port.parse::<u16>().ok()).is_some_and(|port| port > 0)
}

/// Reads validated fields from a table with all defaults filled in.
struct Reader<'a>(&'a Table);

impl<'a> Reader<'a> {
    fn value(&self, section: &str, name: &str) -> &'a toml::Value {
        self.0.get(section).and_then(|table| table.get(name)).expect("defaults were filled in")
    }

    /// Reads a field that has no default.
    fn optional(&self, section: &str, name: &str) -> Option<&'a toml::Value> {
        self.0.get(section).and_then(|table| table.get(name))
    }

    /// Reads an advertised address; an empty string is `None`.
    fn host(&self, section: &str, name: &str) -> Result<Option<String>, ConfigError> {
        match self.text(section, name) {
            "" => Ok(None),
            text if is_host_and_port(text) => Ok(Some(text.to_owned())),
            text => {
                let problem = format!("{text:?} is not host:port");
                Err(ConfigError::invalid(format!("{section}.{name}"), problem))
            }
        }
    }

    fn text(&self, section: &str, name: &str) -> &'a str {
        self.value(section, name).as_str().expect("checked: text")
    }

    /// An empty string is `None`.
    fn path(&self, section: &str, name: &str) -> Option<PathBuf> {
        Some(self.text(section, name)).filter(|text| !text.is_empty()).map(PathBuf::from)
    }

    fn flag(&self, section: &str, name: &str) -> bool {
        self.value(section, name).as_bool().expect("checked: flag")
    }

    fn number(&self, section: &str, name: &str) -> u64 {
        self.value(section, name).as_integer().and_then(|n| u64::try_from(n).ok()).expect("checked: number")
    }

    fn duration(&self, section: &str, name: &str) -> Duration {
        units::duration(self.text(section, name)).expect("checked: duration")
    }

    fn size(&self, section: &str, name: &str) -> u64 {
        units::size(self.text(section, name)).expect("checked: size")
    }

    fn texts(&self, section: &str, name: &str) -> Vec<String> {
        let list = self.value(section, name).as_array().expect("checked: list");
        list.iter().filter_map(|text| text.as_str()).map(str::to_owned).collect()
    }

    /// An empty string is `None`.
    fn optional_address(&self, section: &str, name: &str) -> Result<Option<SocketAddr>, ConfigError> {
        if self.text(section, name).is_empty() {
            return Ok(None);
        }
        self.address(section, name).map(Some)
    }

    fn address(&self, section: &str, name: &str) -> Result<SocketAddr, ConfigError> {
        let text = self.text(section, name);
        text.parse().map_err(|_| {
            let problem = format!("{text:?} is not a valid address: write ip:port, e.g. \"127.0.0.1:7101\"");
            ConfigError::invalid(format!("{section}.{name}"), problem)
        })
    }
}

#[cfg(test)]
mod tests;
