//! The checks of `kvctl doctor` and the console, as functions from facts to findings.
//!
//! `kvctl` runs them itself, so that it can judge nodes of any release.
//!
//! **Invariant.** A check whose facts could not be read says so; it never passes silently.

mod conversion;
mod state;
mod targets;

pub use conversion::{ConversionFacts, RunningConversion, check_conversions};
pub use state::{LoadState, ShardHealth};
pub use targets::redis_list;

use kvorum_api::{
    consumer::{BacklogPolicy, ConsumerState, ConsumerStatus},
    proto::{
        ClusterSample, Finding, HotShard, KeyspaceSample, LastBackupsReply, NodeResources, NodeSample, NodeStatusReply,
        UpgradeReply,
    },
    text::{self, listed, named, plural},
    units,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The severity of something that has failed.
pub const ERROR: &str = "error";
/// The severity of something that may fail, or makes a failure worse.
pub const WARNING: &str = "warning";

const DISK_FREE_PERCENT_MIN: u64 = 10;
const OPEN_FILES_MIN: u64 = 16_384;
const OPERATOR_AGE_MAX_MS: u64 = 10 * 60_000;
const CONSUMER_LAG_MS_MAX: u64 = 5 * 60_000;
const BACKLOG_PERCENT_MAX: u8 = 50;
const REPLICAS_SAFE: u32 = 3;
/// Of the final name, within the temporary name of a restore.
const RESTORE_NAME_BYTES_MAX: usize = 40;
const SECOND_CLUSTER_FIX: &str = "if the other cluster is given up, stop its nodes; if this node was its member, stop it, \
                                  move its data directory away, and start it with --join and that cluster's key";

/// How the balancer begins its report of a departed replica.
const DEPARTED: &str = "departed: ";

/// More keyspaces with one replica share a finding.
const SINGLE_REPLICA_FINDINGS_MAX: usize = 8;

/// Prefixes of the settings that must be the same on all nodes. Budgets and paths may differ with the host.
const COMMON_SETTINGS: [&str; 9] = [
    "balance.",
    "raft.",
    "leaderless.",
    "auth.allow_anonymous",
    "auth.stale_max",
    "audit.data_access",
    "node.insecure",
    "storage.change_",
    "storage.drop_retention",
];

/// An error says why a fact is unknown.
pub struct Facts {
    pub sample: ClusterSample,
    pub upgrade: Result<UpgradeReply, String>,
    pub has_access_control: Result<bool, String>,
    pub backups: Result<BTreeMap<String, LastBackup>, String>,
}

/// The last good backup of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastBackup {
    pub age: Duration,
    pub is_continuous: bool,
}

impl LastBackup {
    /// By keyspace.
    #[must_use]
    pub fn of_all(reply: &LastBackupsReply, now_ms: u64) -> BTreeMap<String, LastBackup> {
        let continuous = BTreeSet::from_iter(&reply.continuous);
        let of = |(keyspace, time_ms): (&String, &u64)| {
            let age = Duration::from_millis(now_ms.saturating_sub(*time_ms));
            (keyspace.clone(), LastBackup { age, is_continuous: continuous.contains(keyspace) })
        };
        reply.time_ms.iter().map(of).collect()
    }
}

/// The limits that a user may choose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    pub backup_age_max: Duration,
    /// The age at which a continuous backup counts as stopped.
    pub backup_lag_max: Duration,
    pub cert_ttl_min: Duration,
}

impl Thresholds {
    pub const DEFAULT: Thresholds = Thresholds {
        backup_age_max: Duration::from_secs(25 * 3_600),
        backup_lag_max: Duration::from_secs(5 * 60),
        cert_ttl_min: Duration::from_secs(30 * 86_400),
    };

    /// Whether a later backup is overdue.
    #[must_use]
    pub fn is_old(&self, backup: LastBackup) -> bool {
        backup.age > self.backup_age_max || backup.is_continuous && backup.age > self.backup_lag_max
    }
}

#[derive(Default)]
struct Findings(Vec<Finding>);

/// Errors first.
#[must_use]
pub fn check(facts: &Facts, thresholds: Thresholds) -> Vec<Finding> {
    let mut found = Findings::default();
    let sample = &facts.sample;
    for node in &sample.nodes {
        let first = found.0.len();
        found.node(node, sample, thresholds.cert_ttl_min);
        for finding in &mut found.0[first..] {
            finding.node = Some(node_id(node));
        }
    }
    found.shards(sample);
    found.replicas(sample);
    found.moves(sample);
    found.settings(sample);
    found.redis_databases(facts);
    found.sink_targets(&sample.nodes);
    found.backups(facts, thresholds);
    found.restores(sample);
    found.upgrade(facts);
    if found.known("access_control", &facts.has_access_control) == Some(&false) {
        let fix = "`kvctl cert init DIR --hosts HOSTS` if there is no TLS yet, then `kvctl auth enable`";
        found.warn("access_control", "access control is off: every client may read, change and drop everything", fix);
    }
    found.0.sort_by_key(|finding| finding.severity != ERROR);
    found.0
}

/// The warnings about shards that `--keep-together` keeps from splitting. `split_sizes` has the split size in bytes of
/// each keyspace with that rule and `--split auto`.
#[must_use]
pub fn check_splits(split_sizes: &Result<BTreeMap<String, u64>, String>, sample: &ClusterSample) -> Vec<Finding> {
    let mut found = Findings::default();
    let Some(split_sizes) = found.known("oversized_shard", split_sizes) else { return found.0 };
    for KeyspaceSample { name, shards, .. } in keyspaces_in_use(sample) {
        let Some(limit) = split_sizes.get(name) else { continue };
        // A size is an estimate, which includes overwritten rows.
        let ids: Vec<u64> = shards.iter().filter(|shard| shard.bytes / 2 > *limit).map(|shard| shard.id).collect();
        if ids.is_empty() {
            continue;
        }
        let message = format!(
            "keyspace {name} has over twice its split size of {} in {}: --keep-together allows no split within a \
             prefix, and all keys that begin with the delimiter have the same prefix",
            text::size(*limit),
            named("shard", &ids)
        );
        let fix = format!(
            "if it lasts, `kvctl keyspace alter {name} --keep-together off` (`convert` with hash sharding), or raise \
             --split-size"
        );
        found.warn("oversized_shard", message, fix);
    }
    found.0
}

/// The warnings about hot shards. They name no key, since support bundles hold them.
#[must_use]
pub fn check_load(shards: &Result<Vec<HotShard>, String>) -> Vec<Finding> {
    let mut found = Findings::default();
    let Some(shards) = found.known("hot_shard", shards) else { return found.0 };
    for hot in shards {
        let HotShard { keyspace, shard, node, reads_per_second, writes_per_second, advice, .. } = hot;
        let load = format!("shard {keyspace}/{shard} serves {} requests/s", reads_per_second + writes_per_second);
        match LoadState::of(hot) {
            Some(LoadState::HotKey) => {
                let message = format!("{load}, most of them for one key; `kvctl shard hot -k {keyspace}` shows it");
                found.warn("hot_key", message, advice);
            }
            Some(LoadState::Hot) => {
                found.warn("hot_shard", format!("{load}, which gives node {node} far more than its share"), advice);
            }
            Some(LoadState::Normal) | None => {}
        }
    }
    found.0
}

/// The findings about consumers. They name no prefix, which is part of a key.
#[must_use]
pub fn check_consumers(consumers: &Result<Vec<ConsumerStatus>, String>, sample: &ClusterSample) -> Vec<Finding> {
    let mut found = Findings::default();
    for consumer in found.known("consumer", consumers).into_iter().flatten() {
        found.consumer(consumer);
        found.missing_sink(consumer, sample);
    }
    found.0
}

#[must_use]
pub fn node_id(node: &NodeSample) -> u64 {
    node.description.as_ref().map_or(0, |description| description.id)
}

/// The name that a keyspace gets when its restore ends, if it has the temporary name `restoring-NAME-CHECKSUM`. A
/// sample has nothing but the name to tell by.
#[must_use]
pub fn restore_target(keyspace: &str) -> Option<&str> {
    let (target, checksum) = keyspace.strip_prefix("restoring-")?.rsplit_once('-')?;
    // The checksum is that of the whole name, which cannot be checked if the name was cut.
    let is_cut = target.len() == RESTORE_NAME_BYTES_MAX && is_hex(checksum, 8);
    if is_cut || checksum == format!("{:08x}", crc32fast::hash(target.as_bytes())) { Some(target) } else { None }
}

/// Whether a keyspace holds the progress of a restore, and never gets a name of its own.
#[must_use]
pub fn is_restore_checkpoint(keyspace: &str) -> bool {
    let id = restore_target(keyspace).and_then(|target| target.strip_prefix("checkpoint-"));
    id.is_some_and(|id| is_hex(id, 16))
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// The keyspaces that are not being restored.
fn keyspaces_in_use(sample: &ClusterSample) -> impl Iterator<Item = &KeyspaceSample> {
    sample.keyspaces.iter().filter(|keyspace| restore_target(&keyspace.name).is_none())
}

/// A gauge without labels; 0 if the node's build lacks it.
fn gauge(node: &NodeSample, name: &str) -> usize {
    let value = node.metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<f64>().ok());
    value.unwrap_or_default() as usize
}

/// How many more active nodes `replicas` replicas need.
fn nodes_missing(sample: &ClusterSample, replicas: u32) -> usize {
    let active = sample.nodes.iter().flat_map(|node| &node.description).filter(|node| node.state == "active");
    (replicas as usize).saturating_sub(active.count())
}

fn setting<'a>(node: &'a NodeSample, key: &str) -> &'a str {
    node.settings.get(key).map_or("", String::as_str)
}

/// The nodes that are up, and do not reach nodes that may be up too.
fn partitioned_nodes(sample: &ClusterSample) -> Vec<u64> {
    let is_partition = |cause: &String| cause.starts_with("cut_off") || cause.starts_with("broken_link");
    let statuses = sample.nodes.iter().flat_map(|node| &node.status);
    statuses.filter(|status| status.degraded.iter().any(is_partition)).map(|status| status.node).collect()
}

/// The node that answers at the peer address of node `id`, which does not: that machine has lost its disk, and
/// rejoined.
fn successor(sample: &ClusterSample, id: u64) -> Option<u64> {
    let described = |is_up: bool| {
        let nodes = sample.nodes.iter().filter(move |node| node.status.is_some() == is_up);
        nodes.filter_map(|node| node.description.as_ref())
    };
    let lost = described(false).find(|node| node.id == id)?;
    described(true).find(|node| node.id > id && node.peer == lost.peer).map(|node| node.id)
}

/// What must precede any advice to give up a node that the responding node does not reach.
fn partition_caution(sample: &ClusterSample) -> String {
    if !partitioned_nodes(sample).contains(&sample.node) {
        return String::new();
    }
    format!("node {} may be the one that is cut off, so first check from the other hosts; then ", sample.node)
}

const CLOCK_FIX: &str = "synchronise its clock: `timedatectl set-ntp true`, or `chronyc makestep`";

const CERTIFICATE_FIX: &str =
    "`kvctl cert issue NODE --dir DIR --hosts HOSTS`, or set node.advertise_client to a name in its certificate";

fn disk_fix(id: u64) -> String {
    format!("add space, delete data, or move its replicas away with `kvctl node drain {id}`")
}

impl Findings {
    fn add(&mut self, severity: &str, check: &str, message: String, fix: String) {
        self.0.push(Finding { severity: severity.to_owned(), check: check.to_owned(), message, fix, node: None });
    }

    fn error(&mut self, check: &str, message: impl Into<String>, fix: impl Into<String>) {
        self.add(ERROR, check, message.into(), fix.into());
    }

    fn warn(&mut self, check: &str, message: impl Into<String>, fix: impl Into<String>) {
        self.add(WARNING, check, message.into(), fix.into());
    }

    fn known<'a, T>(&mut self, check: &str, fact: &'a Result<T, String>) -> Option<&'a T> {
        if let Err(why) = fact {
            self.warn(check, format!("not checked: {why}"), "remove that cause, and run `kvctl doctor` again");
        }
        fact.as_ref().ok()
    }

    fn node(&mut self, node: &NodeSample, sample: &ClusterSample, cert_ttl_min: Duration) {
        let id = node_id(node);
        let address = node.description.as_ref().map_or("", |it| &it.client);
        if let Some(new_id) = successor(sample, id) {
            let message = format!("node {id} is gone: its machine has joined again as node {new_id}");
            return self.error("node_down", message, format!("`kvctl node forget {id}`, which rebuilds its replicas"));
        }
        let Some(status) = &node.status else {
            let caution = partition_caution(sample);
            return self.error(
                "node_down",
                format!("node {id} at {address} does not answer node {}: {}", sample.node, node.failure),
                format!("{caution}start it (`systemctl start kvd`); if it is lost for good, `kvctl node forget {id}`"),
            );
        };
        self.health(status, &node.unready, sample);
        let is_reported = |cause: &str| status.degraded.iter().any(|it| it.starts_with(cause));
        let offset = status.clock_offset_ms.unwrap_or(0);
        let max = setting(node, "raft.clock_offset_max");
        let max_ms = units::duration(max).map_or(u64::MAX, |max| max.as_millis() as u64);
        if offset.unsigned_abs() > max_ms / 2 && !is_reported("clock_suspect") {
            let message = if offset.unsigned_abs() > max_ms {
                format!(
                    "the clock of node {id} differs by {offset:+} ms from another node's, and too few nodes respond to \
                     decide; a majority confirmed it earlier, so it still takes writes"
                )
            } else {
                format!("the clock of node {id} is off by {offset:+} ms; beyond {max} it refuses writes")
            };
            self.warn("clock_skew", message, CLOCK_FIX);
        }
        let Some(resources) = &node.resources else { return };
        let free = resources.disk_free_bytes;
        let total = resources.disk_total_bytes;
        let low_water = units::size(setting(node, "storage.low_water")).unwrap_or(0);
        if free < (total / 100 * DISK_FREE_PERCENT_MIN).max(low_water.saturating_mul(2)) && !is_reported("disk_full") {
            let message = format!("node {id} has {} of {} free on its disk", text::size(free), text::size(total));
            self.warn("disk", message, disk_fix(id));
        }
        if gauge(node, "kv_storage_salvages_total") > 0 {
            let message = format!("node {id} has repaired a damaged table file since it started");
            self.warn("damage", message, format!("check its disk, or move its replicas with `kvctl node drain {id}`"));
        }
        self.open_files(id, resources);
        self.certificates(id, address, resources, cert_ttl_min);
        self.security_gauges(node);
    }

    fn health(&mut self, status: &NodeStatusReply, unready: &[String], sample: &ClusterSample) {
        let id = status.node;
        let details = format!("`kvctl node status {id}` shows details");
        for cause in &status.degraded {
            let (check, fix) = match cause.split(':').next().unwrap_or_default() {
                "clock_suspect" => ("clock_skew", CLOCK_FIX.to_owned()),
                "clock_unconfirmed" => ("clock_skew", "start the other nodes, and check this one's clock".to_owned()),
                "log_ahead" | "versions_ahead" => ("clock_skew", "keep the clock right, and wait that long".into()),
                "disk_full" => ("disk", disk_fix(id)),
                "poisoned" | "sync_overdue" => ("disk", "check its disk, then `systemctl restart kvd`".to_owned()),
                "slow_disk" => ("disk", format!("check its disk, or move its replicas with `kvctl node drain {id}`")),
                "damaged" => ("damage", "check its disk; it repairs itself unless a failing task says why not".into()),
                "broken_link" => ("network", "check the network and the firewalls between them".to_owned()),
                "certificate" => ("certificate", CERTIFICATE_FIX.to_owned()),
                "differs" => {
                    ("replicas_differ", "`kvctl shard describe ID`, then `kvctl shard move` the odd one".into())
                }
                "cut_off" => ("node_unready", "start the other nodes, or check the network to their peer ports".into()),
                "repairing" => ("repair", "start any node that is down, and wait: `kvctl repair status`".to_owned()),
                "contested" => ("second_cluster", SECOND_CLUSTER_FIX.to_owned()),
                // The checks of the shards report what holds them up.
                "held_up" => continue,
                _ => ("node_unready", details.clone()),
            };
            self.error(check, format!("node {id}: {cause}"), fix);
        }
        if let Some(why) = unready.iter().find(|why| !status.degraded.contains(why)) {
            let fix =
                if why.starts_with("catching_up") { format!("wait; if it lasts, {details}") } else { details.clone() };
            self.error("node_unready", format!("node {id} is not ready: {why}"), fix);
        }
        for peer in
            status.peers.iter().filter(|peer| !peer.refused.is_empty() && successor(sample, peer.node).is_none())
        {
            self.error("peer_refused", format!("node {id} refuses node {}: {}", peer.node, peer.refused), &details);
        }
        let stopped = status.replicas.iter().filter(|replica| replica.role == "stopped");
        let stopped: Vec<String> = stopped.map(|replica| format!("{}/{}", replica.keyspace, replica.shard)).collect();
        // A rebuild stops its replica for a while.
        if !stopped.is_empty() && !status.degraded.iter().any(|cause| cause.starts_with("damaged")) {
            let message = format!("node {id} has stopped its replica of {}", named("shard", &stopped));
            self.error("replica_stopped", message, "its log says why; then `systemctl restart kvd`");
        }
        // A node that is down is reported once, not by each task that calls it.
        for worker in status.workers.iter().filter(|it| it.state == "failed" && !it.last_error.contains("unreachable"))
        {
            let message = format!("node {id}: the background task `{}` fails: {}", worker.name, worker.last_error);
            self.warn("worker", message, format!("see `kvctl workers --node {id}`, and the node's log"));
        }
    }

    fn consumer(&mut self, consumer: &ConsumerStatus) {
        let name = &consumer.spec.name;
        let keyspace = &consumer.spec.keyspace;
        let subject = format!("consumer {name} of keyspace {keyspace}");
        let cause = if consumer.message().is_empty() { String::new() } else { format!(": {}", consumer.message()) };
        let drop = format!("`kvctl consumer drop {name}`");
        let catch_up = match &consumer.spec.sink {
            _ if consumer.is_paused => format!("`kvctl consumer resume {name}`, or {drop}"),
            Some(sink) => format!("check the receiver of sink {sink}, and [sinks.{sink}] on every node"),
            None => format!("start its workers or add some, or {drop}"),
        };
        self.dead_letters(consumer, &subject);
        match consumer.state() {
            ConsumerState::Lost => {
                let message = format!("{subject} is lost: changes are gone that it had not acknowledged");
                return self.error("consumer", message, format!("`kvctl consumer reset {name} --from initial`"));
            }
            ConsumerState::KeyspaceDropped => {
                let fix = format!("`kvctl keyspace undrop {keyspace}`, or {drop}");
                return self.warn("consumer", format!("the keyspace of consumer {name} was dropped"), fix);
            }
            ConsumerState::Full => {
                self.error("consumer", format!("{subject} has a full backlog, so writes are refused"), &catch_up);
            }
            ConsumerState::Stopped => self.error("consumer", format!("{subject} has stopped{cause}"), &catch_up),
            ConsumerState::Retrying => self.warn("consumer", format!("{subject} cannot deliver{cause}"), &catch_up),
            ConsumerState::Unavailable => {
                let fix = format!("`kvctl consumer describe {name}` shows the shards");
                self.warn("consumer", format!("{subject} is not checked in every shard{cause}"), fix);
            }
            _ => {}
        }
        let percent = consumer.backlog_percent();
        if percent >= BACKLOG_PERCENT_MAX && consumer.state() != ConsumerState::Full {
            let is_lost = consumer.spec.on_full == Some(BacklogPolicy::Lose);
            let outcome = if is_lost { "it is lost" } else { "writes are refused" };
            let message =
                format!("{subject} has a backlog of {percent} % of storage.change_bytes_max; beyond it {outcome}");
            self.warn("consumer_backlog", message, &catch_up);
        }
        if consumer.lag_ms() > CONSUMER_LAG_MS_MAX {
            let changes = plural(consumer.lag_changes() as usize, "change");
            let message = format!("{subject} is {changes} and {} behind", text::duration(consumer.lag_ms()));
            self.warn("consumer_lag", message, catch_up);
        }
    }

    fn dead_letters(&mut self, consumer: &ConsumerStatus, subject: &str) {
        let name = &consumer.spec.name;
        let Some(keyspace) = &consumer.spec.dead_letter else { return };
        if consumer.are_dead_letters_unknown {
            let fix = format!("check that keyspace {keyspace} is available, and holds little besides dead letters");
            self.warn("dead_letters", format!("the dead letters of {subject} could not be counted"), fix);
        } else if consumer.dead_letters > 0 {
            let letters = plural(consumer.dead_letters as usize, "dead letter");
            let fix = format!(
                "the rows under {name}/ in keyspace {keyspace} say why: correct the receiver and run \
                 `kvctl consumer replay {name}`, or delete them"
            );
            self.warn("dead_letters", format!("{subject} has {letters}, which its receiver lacks"), fix);
        }
    }

    /// A node that leads none of the consumer's shards shows no problem until it does.
    fn missing_sink(&mut self, consumer: &ConsumerStatus, sample: &ClusterSample) {
        let Some(sink) = &consumer.spec.sink else { return };
        let key = format!("sinks.{sink}");
        let lacking = sample.nodes.iter().filter(|node| !node.settings.is_empty() && !node.settings.contains_key(&key));
        let nodes: Vec<u64> = lacking.map(node_id).collect();
        if !nodes.is_empty() {
            let name = &consumer.spec.name;
            let message = format!("the sink of consumer {name} is not configured on {}", named("node", &nodes));
            self.warn(
                "consumer",
                message,
                format!("add [{key}] there, and restart: a leader without it delivers nothing"),
            );
        }
    }

    fn open_files(&mut self, id: u64, resources: &NodeResources) {
        let open = resources.open_files.unwrap_or(0);
        let max = resources.open_files_max;
        // Client connections are refused at 3/8 of the limit.
        if max < OPEN_FILES_MIN || open > max / 3 {
            self.warn(
                "open_files",
                format!("node {id} may open {max} files and has {open} open; clients may use {}", max * 3 / 8),
                "set `LimitNOFILE=1048576` with `systemctl edit kvd`, or `ulimit -Hn 1048576`, and restart it",
            );
        }
    }

    fn certificates(&mut self, id: u64, address: &str, resources: &NodeResources, ttl_min: Duration) {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let replace_ca =
            |key: &str| format!("replace it in {key}, or remove it if it is unused; the node's log names it");
        for (name, ttl_s) in resources.certificate_ttl_s.iter().collect::<BTreeMap<_, _>>() {
            let fix = match name.as_str() {
                "client" => format!(
                    "`kvctl cert issue NODE --dir DIR --hosts {host}`, and replace tls.cert_file and tls.key_file"
                ),
                "client_ca" => replace_ca("tls.ca_file"),
                "peer_ca" => replace_ca("tls.peer_ca_file"),
                _ => "renew it with your CA, and replace tls.peer_cert_file and tls.peer_key_file".to_owned(),
            };
            let subject = match name.strip_suffix("_ca") {
                Some(port) => format!("a CA certificate of the {port} port of node {id}"),
                None => format!("the certificate of the {name} port of node {id}"),
            };
            if *ttl_s == 0 {
                self.error("certificate", format!("{subject} has expired"), fix);
            } else if *ttl_s < ttl_min.as_secs() {
                self.warn("certificate", format!("{subject} expires in {}", text::duration(ttl_s * 1_000)), fix);
            }
        }
    }

    fn security_gauges(&mut self, node: &NodeSample) {
        let id = node_id(node);
        let expiring = gauge(node, "kv_server_expiring_client_certificates");
        if expiring > 0 {
            let users = plural(expiring, "user");
            let message = format!("{users} signed in to node {id} with a certificate that is about to expire");
            self.warn("certificate", message, "the node's log names them; `kvctl cert issue USER --dir DIR --renew`");
        }
        if gauge(node, "kv_server_credentials_reload_failed") > 0 {
            let message = format!("node {id} cannot use a changed certificate or key file, and keeps the old one");
            self.warn("certificate", message, "its log says why; correct the file before the node restarts");
        }
        if gauge(node, "kv_server_audit_failing") > 0 {
            self.error("audit", format!("node {id} cannot write its audit log"), "the node's log says why");
        }
    }

    /// Follows the checks of the nodes, to whose errors it refers.
    fn shards(&mut self, sample: &ClusterSample) {
        let down: Vec<u64> = sample.nodes.iter().filter(|node| node.status.is_none()).map(node_id).collect();
        let failed =
            self.0.iter().filter(|it| it.severity == ERROR && ["disk", "replica_stopped"].contains(&&*it.check));
        let failed: Vec<u64> = failed.filter_map(|it| it.node).collect::<BTreeSet<_>>().into_iter().collect();
        let partitioned = partitioned_nodes(sample);
        let remedy = |otherwise: &str, without_node: &str| {
            if !partitioned.is_empty() && 2 * down.len() < sample.nodes.len() {
                format!("most nodes are up, so remove none: repair the network of {}", named("node", &partitioned))
            } else if !down.is_empty() {
                format!("{}start {}; {otherwise}", partition_caution(sample), named("node", &down))
            } else if !failed.is_empty() {
                format!("fix the errors of {}", named("node", &failed))
            } else {
                without_node.to_owned()
            }
        };
        let lost = down.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
        let recover = remedy(
            &format!("if that is impossible, `kvctl recover plan --lost {lost}`"),
            "if it lasts, `kvctl shard describe ID` shows which replicas are missing",
        );
        if !sample.metadata_available {
            let message = "the metadata group has no majority: keyspaces, users and replicas cannot change";
            self.error("no_majority", message, &recover);
        }
        let desired =
            sample.keyspaces.iter().filter(|it| it.shards.iter().any(|it| ShardHealth::UnderReplicated.describes(it)));
        let desired = desired.map(|keyspace| keyspace.replicas).max().unwrap_or(0);
        let without_node = match nodes_missing(sample, desired) {
            0 => "wait until they are rebuilt; `kvctl operator list` shows the progress, or what blocks it".to_owned(),
            missing => {
                format!("{desired} replicas need as many nodes: add {} (`kvctl node add`)", plural(missing, "node"))
            }
        };
        let rebuild = "otherwise they are rebuilt on a spare node after balance.replace_after (`kvctl node add`)";
        let replenish = match down.iter().find(|id| successor(sample, **id).is_some()) {
            Some(id) => format!("`kvctl node forget {id}`"),
            None => remedy(rebuild, &without_node),
        };
        for (health, what, fix) in [
            (ShardHealth::NoMajority, "without a majority of replicas", recover),
            (ShardHealth::NoLeader, "without a leader", "if it lasts, `kvctl shard describe ID` shows why".to_owned()),
            (ShardHealth::UnderReplicated, "with too few replicas", replenish),
        ] {
            let affected = |keyspace: &KeyspaceSample| -> Vec<String> {
                let shards = keyspace.shards.iter().filter(|shard| health.describes(shard));
                shards.map(|shard| format!("{}/{}", keyspace.name, shard.id)).collect()
            };
            let shards: Vec<String> = sample.keyspaces.iter().flat_map(affected).collect();
            if !shards.is_empty() {
                self.error(
                    health.word(),
                    format!("{} {what}: {}", plural(shards.len(), "shard"), listed(&shards)),
                    fix,
                );
            }
        }
    }

    fn replicas(&mut self, sample: &ClusterSample) {
        let first = match nodes_missing(sample, REPLICAS_SAFE) {
            0 => String::new(),
            missing => format!(
                "add {} (`kvctl node add`); a count that was not chosen then rises by itself, and another with ",
                plural(missing, "node")
            ),
        };
        let fix = |name: &str| format!("{first}`kvctl keyspace alter {name} --replicas {REPLICAS_SAFE}`");
        let single = keyspaces_in_use(sample).filter(|keyspace| keyspace.replicas == 1);
        let single: Vec<&str> = single.map(|keyspace| keyspace.name.as_str()).collect();
        if single.len() > SINGLE_REPLICA_FINDINGS_MAX {
            let message = format!("{} have one replica, so a lost disk loses their data", named("keyspace", &single));
            self.warn("single_replica", message, fix("NAME"));
        } else {
            for name in single {
                let message = format!("keyspace {name} has one replica, so a lost disk loses its data");
                self.warn("single_replica", message, fix(name));
            }
        }
        for KeyspaceSample { name, shards, .. } in &sample.keyspaces {
            if let Some(shard) =
                shards.iter().find(|it| ShardHealth::Healthy.describes(it) && !it.repair_failure.is_empty())
            {
                let message = format!("the last repair of {name}/{} failed: {}", shard.id, shard.repair_failure);
                self.warn("repair", message, format!("`kvctl repair start {name}`, then `kvctl repair status {name}`"));
            }
        }
    }

    fn moves(&mut self, sample: &ClusterSample) {
        for it in sample.operators.iter().filter(|it| it.ended_ms.is_none() && it.age_ms > OPERATOR_AGE_MAX_MS) {
            let id = it.id;
            let age = text::duration(it.age_ms);
            let waits = if it.waits_for.is_empty() { String::new() } else { format!(": {}", it.waits_for) };
            let message = format!("operator {id} on {}/{} has run for {age}{waits}", it.keyspace, it.shard);
            self.warn("move", message, format!("if it makes no progress, `kvctl operator cancel {id}`"));
        }
        let held_up = sample.nodes.iter().flat_map(|node| &node.status).flat_map(|status| &status.held_up);
        let (departed, blocked): (Vec<&String>, Vec<&String>) = held_up.partition(|why| why.starts_with(DEPARTED));
        for why in BTreeSet::from_iter(departed) {
            let fix = "start that node or reconnect it; if it is lost for good, `kvctl node forget ID` gives them up";
            self.warn("departed_replica", why.trim_start_matches(DEPARTED), fix);
        }
        if let Some(why) = blocked.first() {
            self.warn("move", format!("the balancer is blocked: {why}"), "`kvctl operator list` shows all that waits");
        }
    }

    fn settings(&mut self, sample: &ClusterSample) {
        let mut values: BTreeMap<&str, BTreeMap<&str, Vec<u64>>> = BTreeMap::new();
        let mut drift: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        let mut insecure = Vec::new();
        for node in sample.nodes.iter().filter(|node| !node.settings.is_empty()) {
            let common = node.settings.iter().filter(|(key, _)| COMMON_SETTINGS.iter().any(|it| key.starts_with(it)));
            let state = |keys: &[&str]| {
                if keys.iter().all(|key| setting(node, key).is_empty()) { "disabled" } else { "enabled" }
            };
            let features = [
                ("TLS for clients", state(&["tls.cert_file"])),
                ("encryption at rest", state(&["encryption.key_file", "encryption.key_command"])),
            ];
            for (key, value) in common.map(|(key, value)| (key.as_str(), value.as_str())).chain(features) {
                values.entry(key).or_default().entry(value).or_default().push(node_id(node));
            }
            for text in node.resources.iter().flat_map(|resources| &resources.drift) {
                drift.entry(text).or_default().push(node_id(node));
            }
            if setting(node, "node.insecure") == "true" {
                insecure.push(node_id(node));
            }
        }
        for (key, values) in values.into_iter().filter(|(_, values)| !are_equal(values.keys().copied())) {
            let each: Vec<_> =
                values.iter().map(|(value, nodes)| format!("{value} on {}", named("node", nodes))).collect();
            let fix = "configure all nodes alike, then `kvctl cluster rolling-restart --command COMMAND`";
            self.warn("config_drift", format!("{key} is {}", each.join(", but ")), fix);
        }
        for (text, nodes) in drift {
            let fix = if text.starts_with("redis.databases") {
                "`kvctl keyspace alter NAME --redis-db N`, or correct or remove the list, which seeds each number once"
            } else {
                "`kvctl keyspace alter`, or correct [[keyspaces]], which counts only at the first start"
            };
            self.warn("config_drift", format!("{}: {text}", named("node", &nodes)), fix);
        }
        if !insecure.is_empty() {
            let message = format!("node.insecure allows unencrypted connections to {}", named("node", &insecure));
            self.warn("tls", message, "`kvctl cert init DIR --hosts HOSTS`, set tls.cert_file, remove node.insecure");
        }
    }

    fn backups(&mut self, facts: &Facts, thresholds: Thresholds) {
        let Some(backups) = self.known("backup", &facts.backups) else { return };
        let mut never = Vec::new();
        let mut old = Vec::new();
        let mut stopped = Vec::new();
        for KeyspaceSample { name, .. } in keyspaces_in_use(&facts.sample) {
            match backups.get(name) {
                None => never.push(name.clone()),
                Some(backup) if thresholds.is_old(*backup) => {
                    let names = if backup.is_continuous { &mut stopped } else { &mut old };
                    names.push(format!("{name} ({})", text::duration(backup.age.as_millis() as u64)));
                }
                Some(_) => {}
            }
        }
        if !stopped.is_empty() {
            let message = format!("the continuous backup of {} has stopped or stalls", named("keyspace", &stopped));
            let fix =
                "its log says why; start it again, or end this finding with one `kvctl backup create DESTINATION`";
            self.warn("backup", message, fix);
        }
        for (what, names) in [("no backup", never), ("no recent backup", old)] {
            if !names.is_empty() {
                let fix = "`kvctl backup create DESTINATION`; with `--every 1h` it repeats";
                self.warn("backup", format!("there is {what} of {}", named("keyspace", &names)), fix);
            }
        }
    }

    fn restores(&mut self, sample: &ClusterSample) {
        let names = sample.keyspaces.iter().map(|keyspace| keyspace.name.as_str());
        let names: Vec<&str> = names.filter(|name| restore_target(name).is_some()).collect();
        let name = match names[..] {
            [] => return,
            [name] => name,
            _ => "NAME",
        };
        let fix = format!(
            "unless it is still running, run the same `kvctl backup restore` again, which continues it, or give it up \
             with `kvctl keyspace drop {name}`"
        );
        self.warn(
            "restore",
            format!("a restore has not finished: it has the temporary {}", named("keyspace", &names)),
            fix,
        );
    }

    fn upgrade(&mut self, facts: &Facts) {
        let awaits = |node: &&NodeSample| node.resources.as_ref().is_some_and(|it| it.awaits_file_encryption);
        let waiting: Vec<u64> = facts.sample.nodes.iter().filter(awaits).map(node_id).collect();
        if !waiting.is_empty() {
            let message = format!("keys are readable on the encrypted disk of {}", named("node", &waiting));
            let fix = "restart one node at a time, with room for a copy of its data; its log says why a copy failed";
            self.warn("encryption", message, fix);
        }
        let Some(upgrade) = self.known("upgrade", &facts.upgrade) else { return };
        let mut builds: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        for status in facts.sample.nodes.iter().flat_map(|node| &node.status) {
            builds.entry(&status.build).or_default().push(status.node);
        }
        if builds.len() > 1 {
            let each: Vec<_> =
                builds.iter().map(|(build, nodes)| format!("{build} on {}", named("node", nodes))).collect();
            let fix = "install one build everywhere, then `kvctl cluster rolling-restart --command COMMAND`";
            self.warn("upgrade", format!("the nodes run different builds: {}", each.join("; ")), fix);
        } else if upgrade.behaviour < upgrade.newest {
            let UpgradeReply { behaviour: current, newest, .. } = upgrade;
            let message = format!("the cluster uses feature version {current}, though every node supports {newest}");
            self.warn("upgrade", message, "`kvctl cluster upgrade finalize`, after which there is no rollback");
        }
    }
}

/// Whether the texts are one value, such as `1s` and `1000ms`.
fn are_equal<'a>(texts: impl Iterator<Item = &'a str>) -> bool {
    let value = |text: &'a str| {
        units::duration(text).map(|it| it.as_millis() as u64).or_else(|_| units::size(text)).map_err(|_| text)
    };
    texts.map(value).collect::<BTreeSet<_>>().len() <= 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::proto::{NodeDescription, OperatorDescription, ShardSample};

    const DAY: Duration = Duration::from_secs(86_400);

    fn healthy() -> Facts {
        let settings = [("raft.clock_offset_max", "500ms"), ("storage.low_water", "256MiB")];
        let node = |id| NodeSample {
            description: Some(NodeDescription {
                id,
                peer: format!("n{id}:7201"),
                state: "active".to_owned(),
                ..Default::default()
            }),
            status: Some(NodeStatusReply { node: id, ..Default::default() }),
            resources: Some(NodeResources { disk_free_bytes: 1 << 30, open_files_max: 1 << 20, ..Default::default() }),
            settings: settings.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..Default::default()
        };
        let shards = vec![ShardSample { health: "healthy".to_owned(), ..Default::default() }];
        let keyspaces = vec![KeyspaceSample { name: "k".to_owned(), replicas: 3, shards, ..Default::default() }];
        let nodes = (1..=3).map(node).collect();
        Facts {
            sample: ClusterSample { nodes, keyspaces, metadata_available: true, ..Default::default() },
            upgrade: Ok(UpgradeReply::default()),
            has_access_control: Ok(true),
            backups: backups(Duration::ZERO, true),
        }
    }

    fn backups(age: Duration, is_continuous: bool) -> Result<BTreeMap<String, LastBackup>, String> {
        Ok([("k".to_owned(), LastBackup { age, is_continuous })].into())
    }

    fn status(facts: &mut Facts) -> &mut NodeStatusReply {
        facts.sample.nodes[0].status.as_mut().unwrap()
    }

    fn resources(facts: &mut Facts) -> &mut NodeResources {
        facts.sample.nodes[0].resources.as_mut().unwrap()
    }

    fn set(facts: &mut Facts, key: &str, value: &str) {
        facts.sample.nodes[0].settings.insert(key.to_owned(), value.to_owned());
    }

    fn set_metric(facts: &mut Facts, line: &str) {
        facts.sample.nodes[0].metrics = format!("# TYPE other gauge\nother 1\n{line}\n");
    }

    #[test]
    fn consumer_is_reported_for_its_lag_and_for_a_node_without_its_sink() {
        use kvorum_api::consumer::ShardStatus;
        let mut facts = healthy();
        let mut consumer = ConsumerStatus::default();
        consumer.shards.push(ShardStatus::default());
        assert_eq!(check_consumers(&Ok(vec![consumer.clone()]), &facts.sample), []);

        consumer.spec.sink = Some("hook".to_owned());
        consumer.shards[0].lag_ms = CONSUMER_LAG_MS_MAX + 1;
        set(&mut facts, "sinks.hook", "(set)");
        let findings = check_consumers(&Ok(vec![consumer]), &facts.sample);
        let [lag, sink] = &findings[..] else { panic!("{findings:?}") };
        assert_eq!(lag.check, "consumer_lag");
        assert!(sink.message.ends_with(&named("node", &[2, 3])), "{sink:?}");
    }

    #[test]
    fn each_fault_gives_exactly_its_finding() {
        type Fault = fn(&mut Facts);
        let faults: [(&str, Fault); 26] = [
            ("", |it| set(it, "raft.clock_offset_max", "0.5s")),
            ("error node_down", |it| it.sample.nodes[0].status = None),
            ("error no_majority", |it| it.sample.metadata_available = false),
            ("error no_leader", |it| it.sample.keyspaces[0].shards[0].health = "no_leader".to_owned()),
            ("error disk", |it| status(it).degraded.push("poisoned: sync failed".to_owned())),
            ("warning disk", |it| resources(it).disk_total_bytes = 20 << 30),
            ("warning clock_skew", |it| status(it).clock_offset_ms = Some(-300)),
            ("warning open_files", |it| resources(it).open_files = Some(1 << 19)),
            ("warning certificate", |it| _ = resources(it).certificate_ttl_s.insert("client".to_owned(), 9)),
            ("error certificate", |it| _ = resources(it).certificate_ttl_s.insert("peer".to_owned(), 0)),
            ("warning certificate", |it| _ = resources(it).certificate_ttl_s.insert("peer_ca".to_owned(), 9)),
            ("warning certificate", |it| set_metric(it, "kv_server_expiring_client_certificates 2")),
            ("error audit", |it| set_metric(it, "kv_server_audit_failing 1")),
            ("", |it| set_metric(it, "kv_server_audit_failing 0")),
            ("warning restore", |it| it.sample.keyspaces[0].name = "restoring-k-0862575d".to_owned()),
            ("warning config_drift", |it| set(it, "encryption.key_file", "(set)")),
            ("warning encryption", |it| resources(it).awaits_file_encryption = true),
            ("warning tls", |it| set(it, "node.insecure", "true")),
            ("", |it| it.backups = backups(DAY, false)),
            ("warning backup", |it| it.backups = backups(2 * DAY, false)),
            ("warning backup", |it| it.backups = backups(DAY / 24, true)),
            ("error certificate", |it| status(it).degraded.push("certificate: for another name".to_owned())),
            ("warning backup", |it| it.backups = Err("no answer".to_owned())),
            ("warning upgrade", |it| it.upgrade.as_mut().unwrap().newest = 4),
            ("warning upgrade", |it| status(it).build = "other".to_owned()),
            ("warning move", |it| {
                it.sample.operators.push(OperatorDescription { age_ms: 1 << 20, ..Default::default() })
            }),
        ];
        for (expected, fault) in faults {
            let mut facts = healthy();
            fault(&mut facts);
            let found = check(&facts, Thresholds::DEFAULT);
            let names: Vec<_> = found.iter().map(|it| format!("{} {}", it.severity, it.check)).collect();
            assert_eq!(names.join(", "), expected, "{found:?}");
        }
    }

    #[test]
    fn remedy_for_too_few_replicas_names_the_cause() {
        type Cause = fn(&mut Facts);
        let causes: [(&str, Cause); 6] = [
            ("wait until they are rebuilt", |_| {}),
            ("add 2 nodes", |it| it.sample.nodes.truncate(1)),
            ("start node 1", |it| it.sample.nodes[0].status = None),
            ("repair the network of node 1", |it| status(it).degraded.push("cut_off: 1 of 3".to_owned())),
            ("node 1 may be the one that is cut off", |it| {
                it.sample.node = 1;
                it.sample.nodes[1].status = None;
                it.sample.nodes[2].status = None;
                status(it).degraded.push("cut_off: 1 of 3".to_owned());
            }),
            ("fix the errors of node 1", |it| status(it).degraded.push("poisoned: sync failed".to_owned())),
        ];
        for (expected, cause) in causes {
            let mut facts = healthy();
            facts.sample.keyspaces[0].shards[0].health = "under_replicated".to_owned();
            cause(&mut facts);
            let found = check(&facts, Thresholds::DEFAULT);
            let finding = found.iter().find(|it| it.check == "under_replicated").unwrap();
            assert!(finding.fix.contains(expected), "{finding:?}");
        }
    }

    #[test]
    fn only_temporary_names_are_restores() {
        assert_eq!(restore_target("restoring-my-shop-ef5fd659"), Some("my-shop"));
        assert_eq!(restore_target("restoring-orders-20261229"), None);
        assert!(is_restore_checkpoint("restoring-checkpoint-0123456789abcdef-9b2151a4"));
        assert!(!is_restore_checkpoint("restoring-checkpoint-a-02d9f257"));
    }
}
