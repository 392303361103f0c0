//! The configuration schema: name, type, default and description of every field. Defaults, environment overrides,
//! unknown-field errors and `docs/reference/configuration.md` all derive from it.
//!
//! **Invariant.** Only the fields listed here are accepted, and their defaults are defined only here.

use super::units;
use kvorum_api::{
    keyspace_options::{OPTIONS, OptionKind},
    limits::{CONSUMER_BATCH_EVENTS_MAX, REDIS_DATABASES_MAX},
};
use std::sync::LazyLock;

/// The type of a field's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Text,
    Flag,
    /// An integer in this inclusive range.
    Number(u64, u64),
    /// An integer with a time unit.
    Duration,
    /// A duration that may be negative.
    SignedDuration,
    /// An integer with a size unit.
    Size,
    /// A list of strings.
    Texts,
    /// One of these words.
    Word(&'static [&'static str]),
}

/// One configuration key.
#[derive(Clone, Copy, Debug)]
pub struct Field {
    /// `cluster.nodes` and `keyspaces` are arrays of tables, and `sinks` is a table of named tables.
    pub section: &'static str,
    pub name: &'static str,
    pub kind: Kind,
    /// The default, in configuration syntax; `None` if the field may be absent.
    pub default: Option<&'static str>,
    /// Text for the reference page.
    pub description: &'static str,
}

/// Sections that are arrays of tables. Their fields cannot be set from the environment.
pub const LISTS: &[&str] = &["cluster.nodes", "keyspaces"];

const fn field(
    section: &'static str,
    name: &'static str,
    kind: Kind,
    default: Option<&'static str>,
    description: &'static str,
) -> Field {
    Field { section, name, kind, default, description }
}

/// The highest id of an initial member. Joining nodes get ids above those of the initial members.
pub const NODE_ID_MAX: u64 = 999;

/// Maximum replicas per shard.
const REPLICAS_MAX: u64 = 7;

/// All fields, in the order of the reference page.
pub static FIELDS: LazyLock<Vec<Field>> = LazyLock::new(|| {
    let mut fields = Vec::new();
    for own in OWN_FIELDS {
        fields.push(*own);
        if (own.section, own.name) == ("keyspaces", "changes") {
            fields.extend(option_fields());
        }
    }
    fields
});

/// The keyspace options that `[[keyspaces]]` takes.
fn option_fields() -> impl Iterator<Item = Field> {
    OPTIONS.iter().filter_map(|option| {
        let kind = match option.kind {
            OptionKind::Boolean => Kind::Flag,
            OptionKind::Text => Kind::Text,
            OptionKind::Word(words) => Kind::Word(words),
            OptionKind::RedisNumbers => Kind::Number(0, u64::from(REDIS_DATABASES_MAX - 1)),
        };
        Some(field("keyspaces", option.name, kind, None, option.configuration?))
    })
}

/// All fields but the keyspace options.
#[rustfmt::skip]
const OWN_FIELDS: &[Field] = &[
    field("cluster", "id", Kind::Text, None,
        "cluster id, 32 hexadecimal digits; required with `[[cluster.nodes]]`, otherwise generated at the first start \
         and stored in the data directory"),
    field("cluster", "key_file", Kind::Text, Some(""),
        "file with the cluster key, 64 hexadecimal digits, the same on all nodes; during a rotation up to 8 keys, \
         one a line; required if `[[cluster.nodes]]` lists more than one node; a single node generates `cluster.key` \
         in its data directory"),
    field("cluster", "peers", Kind::Texts, Some("[]"),
        "names of 1, 3 or 5 nodes as `host` or `host:port` of their peer listeners, the same on all nodes; they form \
         the cluster, and other nodes join through them; replaces `[[cluster.nodes]]`, `node.id` and `--join`"),
    field("cluster.nodes", "id", Kind::Number(1, NODE_ID_MAX), None,
        "node id; never reused"),
    field("cluster.nodes", "client", Kind::Text, None,
        "`host:port` at which clients reach the node"),
    field("cluster.nodes", "peer", Kind::Text, None,
        "`host:port` at which other nodes reach the node"),
    field("cluster.nodes", "zone", Kind::Text, None,
        "the node's zone, used to place the initial keyspaces; must equal its `node.zone`"),
    field("keyspaces", "name", Kind::Text, None,
        "keyspace name, 1 to 64 characters of `a-z 0-9 -`"),
    field("keyspaces", "mode", Kind::Word(&["cp", "ap"]), Some("cp"),
        "`cp`: a Raft group per shard; `ap`: leaderless quorum replication"),
    field("keyspaces", "shard_by", Kind::Text, Some("range"),
        "`range`: ordered key ranges, split at `split_at`; `hash:8`: hashed over that many shards, at most 4096"),
    field("keyspaces", "split_at", Kind::Texts, Some("[]"),
        "split keys of a `range` keyspace, in ascending order; N keys make N + 1 shards"),
    field("keyspaces", "replicas", Kind::Number(1, REPLICAS_MAX), None,
        "replicas per shard, an odd number; default 3, or 1 until the cluster has three nodes"),
    field("keyspaces", "read_level", Kind::Text, None,
        "default read level. cp: `linearizable` (default), `session`, `local` or `bounded:200ms`; ap: `session`, \
         `one`, `quorum`, `all` or `bounded:200ms`, and by default it follows `write_ack`"),
    field("keyspaces", "write_ack", Kind::Word(&["one", "local_quorum", "quorum", "all"]), None,
        "ap: how many replicas must store a write before it is acknowledged, unless the request overrides it; default \
         `quorum`. cp: always a majority"),
    field("keyspaces", "durability", Kind::Text, None,
        "ap only, fixed at creation. `synced` (default): writes are synced to disk before they are acknowledged; \
         `interval:10ms`: writes are acknowledged from memory and synced within that interval"),
    field("keyspaces", "merge", Kind::Word(&["lww", "typed", "siblings", "counter", "set"]), None,
        "ap only: how concurrent writes are resolved. `lww` (default): last writer wins; \
         `typed`: Redis's strings, counters, hashes, sets and sorted sets each merge in their own way; \
         `siblings`: all values are kept until a client that has read them writes a new one; `counter`: all increments \
         are summed; `set`: an element stays until a client that has seen it removes it"),
    field("keyspaces", "value_bytes_max", Kind::Size, Some("1MiB"),
        "maximum value size, at most 16MiB"),
    field("keyspaces", "changes", Kind::Word(&["keys", "new", "new_and_old"]), None,
        "what a change record contains; cp: default `keys`; ap: no changelog unless set"),
    field("keyspaces", "split", Kind::Word(&["auto", "manual", "off"]), None,
        "cp: when shards split; default `auto` for `range`, or `off` for `hash` and without `balance.enabled`"),
    field("keyspaces", "leaders", Kind::Word(&["auto", "together", "spread"]), None,
        "cp: where the leaders go; default `auto`, or `spread` without `balance.enabled`"),
    field("keyspaces", "leases", Kind::Flag, None,
        "cp: serve linearizable reads under the leader lease, which saves a round trip but assumes that clocks run at \
         the same rate"),
    field("node", "id", Kind::Number(1, NODE_ID_MAX), None,
        "id of this initial member: one of `[[cluster.nodes]]`, or 1 if none are listed; omit it on a joining node, \
         which is assigned an id"),
    field("node", "data", Kind::Text, Some("./kvorum-data"),
        "data directory, created if missing"),
    field("node", "listen_client", Kind::Text, Some("127.0.0.1:7101"),
        "`ip:port` of the client listener"),
    field("node", "listen_peer", Kind::Text, Some("127.0.0.1:7201"),
        "`ip:port` of the peer listener; gossip uses the same port over UDP"),
    field("node", "listen_admin", Kind::Text, Some("127.0.0.1:7301"),
        "`ip:port` of the admin listener: `/metrics`, `/healthz`, `/readyz`"),
    field("node", "listen_http", Kind::Text, Some(""),
        "`ip:port` of the HTTP/JSON listener; off if empty"),
    field("node", "listen_redis", Kind::Text, Some(""),
        "`ip:port` of the Redis protocol listener; off if empty"),
    field("node", "insecure", Kind::Flag, Some("false"),
        "allow unencrypted connections from clients on non-loopback addresses; logs a warning at each start"),
    field("node", "trust_clock_at_boot", Kind::Flag, Some("false"),
        "believe the wall clock at boot however long the node was stopped, so that it takes all writes before a \
         majority confirms the clock; a wrong clock can then lose data"),
    field("node", "advertise_client", Kind::Text, Some(""),
        "`host:port` at which clients reach this node; defaults to its entry in `[[cluster.nodes]]`, else \
         `listen_client`"),
    field("node", "advertise_peer", Kind::Text, Some(""),
        "`host:port` at which other nodes reach this node; defaults to its entry in `[[cluster.nodes]]`, else \
         `listen_peer`"),
    field("node", "zone", Kind::Text, Some(""),
        "availability zone, at most 64 bytes; the replicas of a shard are spread over zones"),
    field("http", "hosts", Kind::Texts, Some("[]"),
        "further host names by which browsers and proxies may address the HTTP listener"),
    field("http", "idle_timeout", Kind::Duration, Some("75s"),
        "how long a connection may take to send the head of its next request; keep it above a proxy's idle timeout"),
    field("http", "session_bytes_max", Kind::Size, Some("3KiB"),
        "how long `Kvorum-Session` may get before it is shortened, so that it passes a proxy; `0B` never shortens it"),
    field("redis", "databases", Kind::Texts, Some("[]"),
        "the keyspaces of the Redis databases 0, 1, and so on; seeds the numbers that the cluster has never had"),
    field("redis", "scripts", Kind::Flag, Some("true"),
        "whether the Redis port runs Lua scripts"),
    field("redis", "script_time_max", Kind::Duration, Some("5s"),
        "how long a script may run, from 100ms to 60s"),
    field("redis", "script_memory_max", Kind::Size, Some("64MiB"),
        "how much Lua memory a script may allocate, from 1MiB to 1GiB; up to 8 scripts run at once"),
    field("limits", "memory", Kind::Size, None,
        "memory from which the budgets that are not set are derived; default the limit of the node's cgroup; without \
         one, or with 0B, they have the defaults given here"),
    field("limits", "request_bytes_in_flight_max", Kind::Size, Some("128MiB"),
        "total size of requests in flight; further requests are rejected"),
    field("limits", "client_buffers", Kind::Size, Some("512MiB"),
        "total size of unsent replies and unfinished requests in all protocols, at least 64MiB; large reads wait for \
         it, and the slowest clients are closed"),
    field("limits", "requests_in_flight_max", Kind::Number(1, 1_000_000), Some("16384"),
        "maximum requests in flight"),
    field("limits", "scans_max", Kind::Number(1, 100_000), Some("64"),
        "maximum concurrent scans"),
    field("limits", "watches_max", Kind::Number(1, 10_000_000), Some("200000"),
        "maximum concurrent watches, counted once for each shard they cover on this node"),
    field("limits", "watch_buffer", Kind::Size, Some("64MiB"),
        "recent changes kept in memory for watches and mirrors that have not read them yet"),
    field("limits", "streams_per_connection_max", Kind::Number(1, 1_000_000), Some("1024"),
        "maximum requests in flight on one connection"),
    field("limits", "request_timeout_default", Kind::Duration, Some("5s"),
        "timeout of a request without `grpc-timeout`"),
    field("limits", "request_timeout_max", Kind::Duration, Some("60s"),
        "maximum timeout of a unary request"),
    field("limits", "scan_timeout_max", Kind::Duration, Some("30m"),
        "maximum time a scan may hold its snapshot"),
    field("limits", "drain_timeout", Kind::Duration, Some("10s"),
        "how long a graceful shutdown waits for requests in flight"),
    field("storage", "low_water", Kind::Size, Some("256MiB"),
        "free disk space below which new data is refused (`disk_full`)"),
    field("storage", "ballast", Kind::Size, Some("64MiB"),
        "size of a reserve file that is deleted when the disk is nearly full, so that deletes and votes still \
         succeed; 0B disables it"),
    field("storage", "engine_memory", Kind::Size, Some("256MiB"),
        "total memory for the block cache, write buffers and row cache; allocated on demand"),
    field("storage", "row_cache", Kind::Size, None,
        "size of the row cache; default one eighth of `engine_memory`"),
    field("storage", "journal_cache", Kind::Size, Some("16MiB"),
        "journal entries cached in memory for followers, in addition to those not yet synced"),
    field("storage", "journal_segment", Kind::Size, Some("64MiB"),
        "size of one journal segment"),
    field("storage", "journal_bytes_max", Kind::Size, Some("512MiB"),
        "journal size beyond which the engine is flushed and logs are purged"),
    field("storage", "change_bytes_max", Kind::Size, Some("1GiB"),
        "maximum changelog size per shard"),
    field("storage", "change_age_max", Kind::Duration, Some("24h"),
        "maximum age of changelog records"),
    field("storage", "drop_retention", Kind::Duration, Some("24h"),
        "how long a dropped keyspace can be undropped, unless a disk fills up; 0s makes drops final"),
    field("storage", "scrub_interval", Kind::Duration, Some("168h"),
        "pause between two scrubs of the table files; 0s leaves them to `kvctl scrub`"),
    field("storage", "scrub_bytes_per_second", Kind::Size, Some("16MiB"),
        "rate limit for the scrub; 0B means unlimited"),
    field("storage", "blocking_threads", Kind::Number(1, 256), Some("4"),
        "threads for reads and applies that may block on disk I/O; the same number again is used for snapshots"),
    field("raft", "heartbeat", Kind::Duration, Some("250ms"),
        "interval between leader heartbeats"),
    field("raft", "election_min", Kind::Duration, Some("1000ms"),
        "shortest election timeout"),
    field("raft", "election_max", Kind::Duration, Some("1500ms"),
        "longest election timeout, also the leader's lease; a silent leader is replaced sooner, unless either \
         timeout is above its default"),
    field("raft", "lazy_follower_delay_max", Kind::Duration, Some("40ms"),
        "how long a busy shard may batch entries for a follower that is not needed for the quorum; 0s disables the \
         delay"),
    field("raft", "cross_shard_batch_delay_max", Kind::Duration, Some("25ms"),
        "how long an entry may wait to be batched with those of other shards when the node is CPU-bound; 0s disables \
         the delay"),
    field("raft", "hibernate_after", Kind::Duration, Some("10s"),
        "idle time after which a shard's Raft group hibernates (role `closed`) until it is needed; 0s disables \
         hibernation"),
    field("raft", "follower_log_bytes_max", Kind::Size, Some("64MiB"),
        "log retained for a lagging follower; one that lags further is sent a snapshot"),
    field("raft", "snapshot_chunk", Kind::Size, Some("128KiB"),
        "size of a snapshot chunk; one is in flight at a time, so over a link with a long round trip they grow, up \
         to 4MiB"),
    field("raft", "clock_offset_max", Kind::Duration, Some("500ms"),
        "maximum clock skew; a node beyond it neither leads nor accepts writes (`clock_suspect`)"),
    field("leaderless", "tombstone_retention", Kind::Duration, Some("10m"),
        "minimum retention of tombstones and expired entries in `ap` keyspaces; they are also kept until every \
         replica has them"),
    field("balance", "enabled", Kind::Flag, Some("true"),
        "automatically re-replicate the shards of failed nodes and balance load; draining works regardless"),
    field("balance", "replace_after", Kind::Duration, Some("10m"),
        "how long a node may be unreachable before its replicas are rebuilt on other nodes"),
    field("balance", "recover_after", Kind::Duration, Some("60s"),
        "how long a node must be unreachable before `kvctl recover` may declare it permanently lost"),
    field("balance", "moves_per_node", Kind::Number(1, 64), Some("2"),
        "maximum concurrent replica moves to one node"),
    field("balance", "move_bytes_per_second", Kind::Size, Some("64MiB"),
        "rate limit for snapshots sent by this node, over all shards; 0B means unlimited"),
    field("balance", "load_window", Kind::Duration, Some("10s"),
        "window of request sampling, from 1s to 10m; a load must last three windows to split a shard"),
    field("balance", "split_requests_per_second", Kind::Number(1, 100_000_000), Some("1000"),
        "a shard that serves fewer requests is neither reported as hot nor split by load"),
    field("balance", "splits_max", Kind::Number(1, 64), Some("2"),
        "maximum concurrent automatic splits in the cluster"),
    field("query", "threads", Kind::Number(0, 1_024), Some("0"),
        "low-priority query threads; 0 means one per core"),
    field("query", "concurrent_max", Kind::Number(1, 100_000), Some("64"),
        "maximum concurrent queries coordinated by this node; further queries are rejected"),
    field("query", "memory_max", Kind::Size, Some("1GiB"),
        "memory for the partial aggregates and results of all running queries on this node"),
    field("query", "groups_max", Kind::Number(0, 100_000_000), Some("0"),
        "maximum groups of one query; 0 means as many as fit into its memory"),
    field("query", "mirror_bytes_max", Kind::Size, Some("1GiB"),
        "memory for all columnar mirrors on this node; a shard whose mirror does not fit is scanned instead"),
    field("query", "replica_timeout", Kind::Duration, Some("5s"),
        "how long a query looks for a replica of a shard before it fails"),
    field("query", "gpu", Kind::Flag, Some("true"),
        "whether queries may use an NVIDIA GPU, if there is one"),
    field("tls", "cert_file", Kind::Text, Some(""),
        "PEM certificate chain of the client port; switches TLS on for clients; reloaded when it changes"),
    field("tls", "key_file", Kind::Text, Some(""),
        "PEM private key of `cert_file`"),
    field("tls", "ca_file", Kind::Text, Some(""),
        "PEM certificates of the CAs whose client certificates are accepted; without it, clients use tokens or \
         passwords"),
    field("tls", "peer_cert_file", Kind::Text, Some(""),
        "PEM certificate chain for connections between nodes; by default it is derived from the cluster key"),
    field("tls", "peer_key_file", Kind::Text, Some(""),
        "PEM private key of `peer_cert_file`"),
    field("tls", "peer_ca_file", Kind::Text, Some(""),
        "PEM certificates of the CAs that sign the other nodes' certificates"),
    field("tls", "peer_name", Kind::Text, Some(""),
        "the DNS name or SPIFFE id that makes a certificate of `peer_ca_file` a node's; a SPIFFE id may end in `/*`"),
    field("auth", "allow_anonymous", Kind::Flag, Some("false"),
        "until `kvctl auth enable`, serve callers without credentials on a TLS port beyond loopback too"),
    field("auth", "stale_max", Kind::Duration, Some("5m"),
        "how long a node that cannot reach the metadata goes on trusting its copy of the users and roles; `0s`: for \
         ever"),
    field("auth", "policy_file", Kind::Text, Some(""),
        "Rego policy whose rule `data.kvorum.deny` may refuse what the grants allow; needs a build with the feature \
         `rego`"),
    field("audit", "file", Kind::Text, Some(""),
        "the audit log; by default `audit.jsonl` in the data directory, written while access control is on"),
    field("audit", "data_access", Kind::Flag, Some("false"),
        "also record every read and write that is allowed"),
    field("audit", "file_bytes_max", Kind::Size, Some("64MiB"),
        "size at which the audit log is renamed to `FILE.1` and a new one continues its chain"),
    field("audit", "files_max", Kind::Number(2, 1000), Some("8"),
        "audit log files that are kept, the current one included"),
    field("encryption", "key_file", Kind::Text, Some(""),
        "file with the storage key, 64 hexadecimal digits; switches encryption at rest on; further lines are \
         earlier keys"),
    field("encryption", "key_command", Kind::Text, Some(""),
        "shell command that prints what `key_file` would hold"),
    field("sinks", "kind", Kind::Word(&["webhook", "files", "kafka", "amqp", "postgres"]), None,
        "`webhook`, `files`, `kafka`, `amqp` or `postgres`; required"),
    field("sinks", "url", Kind::Text, None,
        "webhook: `https://HOST/PATH`; files: `s3://BUCKET/PREFIX`; amqp: `amqp://HOST:PORT/VHOST` or `amqps://`; \
         postgres: `postgres://USER@HOST:PORT/DATABASE`"),
    field("sinks", "user", Kind::Text, None,
        "the user name; for S3, the access key id"),
    field("sinks", "secret_file", Kind::Text, None,
        "file with the signing key of a webhook, the password, or the secret access key of S3"),
    field("sinks", "secret", Kind::Text, None,
        "what `secret_file` would hold"),
    field("sinks", "ca_file", Kind::Text, None,
        "PEM certificates of the CAs that are trusted in place of the system's"),
    field("sinks", "path", Kind::Text, None,
        "files: an existing directory, in place of `url`"),
    field("sinks", "endpoint", Kind::Text, None,
        "S3: `https://HOST:PORT` of a store other than Amazon's"),
    field("sinks", "region", Kind::Text, Some("us-east-1"),
        "S3: the bucket's region"),
    field("sinks", "metadata_endpoint", Kind::Text, None,
        "S3: the instance metadata service that gives credentials, in place of `user` and a secret"),
    field("sinks", "brokers", Kind::Texts, None,
        "kafka: bootstrap brokers, each as `host:port`"),
    field("sinks", "topic", Kind::Text, None,
        "kafka: an existing topic"),
    field("sinks", "tls", Kind::Flag, Some("false"),
        "kafka: whether to connect with TLS"),
    field("sinks", "sasl", Kind::Word(&["plain", "scram-sha-256", "scram-sha-512"]), Some("plain"),
        "kafka: how `user` signs in: `plain`, `scram-sha-256` or `scram-sha-512`"),
    field("sinks", "exchange", Kind::Text, Some(""),
        "amqp: an existing exchange; empty for the default exchange"),
    field("sinks", "routing_key", Kind::Text, None,
        "amqp: the routing key of all messages; default each event's key"),
    field("sinks", "table", Kind::Text, None,
        "postgres: `TABLE` or `SCHEMA.TABLE`"),
    field("sinks", "timeout", Kind::Duration, Some("10s"),
        "how long one attempt at a batch may take, from 10ms to 10m"),
    field("sinks", "backoff_max", Kind::Duration, Some("5s"),
        "longest pause between two attempts, from 10ms to 10m"),
    field("sinks", "batch_events_max", Kind::Number(1, CONSUMER_BATCH_EVENTS_MAX as u64), Some("1000"),
        "maximum events in one batch"),
    field("sinks", "batch_interval", Kind::Duration, None,
        "least time between two batches of a shard that has no backlog, at most 10m; default 10ms, for files 1s"),
    field("log", "filter", Kind::Text, Some("info,openraft=error,rskafka=error"),
        "log levels by module, e.g. `info,kvorum_consensus=debug`"),
    field("log", "format", Kind::Word(&["auto", "text", "json"]), Some("auto"),
        "`auto`: text on a terminal, JSON otherwise"),
    field("log", "slow_request", Kind::Duration, Some("1s"),
        "a request that takes this long is logged, up to ten a second; 0s disables it"),
    field("tracing", "endpoint", Kind::Text, Some(""),
        "`http://host:port` of an OpenTelemetry collector's OTLP/gRPC receiver; tracing is off if empty"),
    field("tracing", "sample_one_in", Kind::Number(0, 1_000_000_000), Some("1000"),
        "one in so many requests without a trace context starts a trace; 0 traces only what clients have sampled"),
    field("tracing", "traces_per_second_max", Kind::Number(1, 1_000_000), Some("100"),
        "maximum requests a second that this node traces, including those that clients have sampled"),
    field("fault", "clock_offset", Kind::SignedDuration, Some("0ms"),
        "for tests: added to this node's wall clock"),
    field("fault", "disk_free_from", Kind::Text, Some(""),
        "for tests: a file from which the number of free bytes is read instead of from the file system"),
    field("fault", "gossip_cut_by", Kind::Text, Some(""),
        "for tests: while this file exists, the node drops all gossip datagrams"),
];

#[must_use]
pub fn find(section: &str, name: &str) -> Option<&'static Field> {
    FIELDS.iter().find(|field| field.section == section && field.name == name)
}

/// Returns the distinct section names, in order.
#[must_use]
pub fn sections() -> Vec<&'static str> {
    let mut sections: Vec<&'static str> = Vec::new();
    for field in FIELDS.iter() {
        if !sections.contains(&field.section) {
            sections.push(field.section);
        }
    }
    sections
}

/// Returns the known name with the smallest edit distance; the first one wins a tie.
#[must_use]
pub fn nearest<'a>(unknown: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    known.into_iter().min_by_key(|name| edit_distance(unknown, name))
}

/// Case-insensitive Levenshtein distance.
fn edit_distance(left: &str, right: &str) -> usize {
    strsim::levenshtein(&left.to_lowercase(), &right.to_lowercase())
}

impl Field {
    /// Returns `section.name`, as used in error messages.
    #[must_use]
    pub fn path(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// Validates a TOML value against the field's type.
    ///
    /// # Errors
    /// What is wrong and how to fix it.
    pub fn check(&self, value: &toml::Value) -> Result<(), String> {
        let text = || value.as_str().ok_or_else(|| format!("is {value}: write a quoted string"));
        match self.kind {
            Kind::Text => text().map(drop),
            Kind::Flag => value.as_bool().map(drop).ok_or_else(|| format!("is {value}: write true or false")),
            Kind::Number(min, max) => match value.as_integer().and_then(|number| u64::try_from(number).ok()) {
                Some(number) if (min..=max).contains(&number) => Ok(()),
                _ => Err(format!("is {value}: write a whole number from {min} to {max}")),
            },
            Kind::Duration => quoted(value, units::duration),
            Kind::SignedDuration => quoted(value, units::signed_duration_ms),
            Kind::Size => quoted(value, units::size),
            Kind::Texts => match value.as_array().is_some_and(|list| list.iter().all(toml::Value::is_str)) {
                true => Ok(()),
                false => Err(format!("is {value}: write a list of strings, e.g. [\"g\", \"p\"]")),
            },
            Kind::Word(words) => match words.contains(&text()?) {
                true => Ok(()),
                false => Err(format!("is {value}: use one of {}", words.join(", "))),
            },
        }
    }

    /// Parses a value from unquoted text (an environment variable or a default).
    ///
    /// # Errors
    /// What is wrong and how to fix it.
    pub fn read(&self, text: &str) -> Result<toml::Value, String> {
        let value = match self.kind {
            Kind::Flag => text.parse().map(toml::Value::Boolean).unwrap_or(toml::Value::String(text.into())),
            Kind::Number(..) => text.parse().map(toml::Value::Integer).unwrap_or(toml::Value::String(text.into())),
            Kind::Texts if !text.trim_start().starts_with('[') || text.contains("]:") && !text.contains('"') => {
                toml::Value::Array(text.split_terminator(',').map(|item| item.trim().into()).collect())
            }
            Kind::Texts => text.parse().map_err(|_| format!("is {text:?}: write a list, such as [\"a\", \"b\"]"))?,
            Kind::Text | Kind::Duration | Kind::SignedDuration | Kind::Size | Kind::Word(_) => {
                toml::Value::String(text.into())
            }
        };
        self.check(&value)?;
        Ok(value)
    }
}

/// Validates a quantity. A bare number is passed to the parser as text, which reports the missing unit.
fn quoted<T>(value: &toml::Value, read: impl Fn(&str) -> Result<T, String>) -> Result<(), String> {
    let text = match value {
        toml::Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    read(&text).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_is_valid() {
        for field in FIELDS.iter() {
            if let Some(default) = field.default {
                field.read(default).unwrap_or_else(|problem| panic!("{}: {problem}", field.path()));
            }
        }
    }

    #[test]
    fn nearest_name_has_smallest_edit_distance() {
        let names = ["listen_client", "listen_peer", "insecure"];
        assert_eq!(nearest("listen_clinet", names), Some("listen_client"));
        assert_eq!(nearest("inscure", names), Some("insecure"));
    }

    #[test]
    fn reference_lists_every_field_with_its_default() {
        let reference = include_str!("../../../../docs/reference/configuration.md");
        for field in FIELDS.iter() {
            let default = match field.default {
                None => "-".to_owned(),
                Some("") => "empty".to_owned(),
                Some(text) => format!("`{text}`"),
            };
            let row = format!("| `{}` | {default} | {} |", field.name, field.description);
            assert!(
                reference.contains(&row),
                "docs/reference/configuration.md lacks this row of [{}]:\n{row}",
                field.section
            );
        }
    }
}
