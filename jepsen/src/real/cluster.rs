//! A test cluster of real `kvd` processes.
//!
//! Each node has a directory `n<number>/` with its `node.toml`, `data` and `kvd.log`.
//!
//! **Invariant.** Nodes know only the peer addresses that the test network provides, so all traffic between them can be
//! blocked.

use super::{
    admin_client,
    administrator::Administrator,
    directory::RunDirectory,
    fault_error::FaultError,
    fault_locks::FaultLock,
    network::{Link, LinkFaults, Network},
    node::{MemberState, Node, NodeSetting, Readiness},
    observer::Observer,
    pending_ops::{PendingOps, count_outcomes},
    secure::{Rotations, Secure},
    shim::Preload,
    webhook::Webhook,
};
use crate::workload::{Adapters, BOUNDED_CACHE, REDIS_SESSIONS, TYPED};
use anyhow::{Context, Result, bail};
use kvorum_client::admin::{LeaderMode, PlacementOptions, SplitMode};
use kvorum_launcher::config::{SMALL_CONFIG, member_section};
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// A timeout that only a broken node exceeds.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(60);

/// Time allowed for admin operations to finish after healing.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(120);

/// The key file in the run directory.
pub const CLUSTER_KEY: &str = "cluster.key";

/// A CP keyspace with one range shard.
pub const ORDERED: &str = "ordered";

/// A hash-sharded CP keyspace.
pub const SPREAD: &str = "spread";

/// Its shard count.
pub const SPREAD_SHARDS: u32 = 4;

/// An AP keyspace with last-writer-wins.
pub const CARTS: &str = "carts";

/// An AP keyspace of sets.
pub const TAGS: &str = "tags";

/// An AP keyspace of counters.
pub const LIKES: &str = "likes";

/// What a cluster has switched on.
#[derive(Clone, Debug, Default)]
pub struct Features {
    /// Whether the first node founds the cluster alone, and the other initial ones join it.
    pub is_grown: bool,
    pub has_leases: bool,
    /// Whether keyspaces have `--leaders spread` instead of the default.
    pub has_spread_leaders: bool,
    pub is_secure: bool,
    /// The HTTP and Redis listeners.
    pub has_adapters: bool,
    /// A webhook sink, and its receiver.
    pub has_webhook: bool,
    /// Whether faults can set the free space that nodes see.
    pub has_fake_free_space: bool,
    /// Zero keeps every shard awake, so that each has a leader to target.
    pub hibernate_after: Duration,
    /// The zone of each node, by its number from 1; empty = none.
    pub zones: Vec<String>,
    /// Added to every message between nodes of different zones, also after healing.
    pub zone_delay: Duration,
    pub settings: Vec<NodeSetting>,
}

/// The nodes of one run and their network.
pub struct Cluster {
    /// Ordered by node number, from 1.
    pub nodes: Vec<Node>,
    pub network: Arc<dyn Network>,
    /// Tracks shard leaders.
    pub observer: Observer,
    pub pending_ops: PendingOps,
    /// `None` without `--secure`.
    pub secure: Option<Secure>,
    /// While true, the workloads' clients start no operation.
    pub is_idle: watch::Sender<bool>,
    webhook: Option<Arc<Webhook>>,
    features: Features,
    kvd: PathBuf,
    directory: RunDirectory,
}

/// How many nodes a cluster has.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSize {
    pub initial_members: u64,
    /// Nodes that join through the initial members.
    pub joiners: u64,
}

impl Cluster {
    /// Starts the initial members and waits until they are ready and every CP shard has a leader. Joining nodes are
    /// configured but not started. The network must have addresses for both.
    pub async fn start(
        directory: RunDirectory,
        network: Arc<dyn Network>,
        kvd: &Path,
        preload: &Preload,
        size: ClusterSize,
        features: Features,
    ) -> Result<Self> {
        let ClusterSize { initial_members, joiners } = size;
        let kvd = kvd.canonicalize().with_context(|| kvd.display().to_string())?;
        let key = directory.path().join(CLUSTER_KEY);
        let made = Command::new(&kvd).arg("--new-cluster-key").arg(&key).output();
        let made = made.with_context(|| format!("{} cannot be started", kvd.display()))?;
        if !made.status.success() {
            bail!("{} --new-cluster-key failed: {}", kvd.display(), String::from_utf8_lossy(&made.stderr).trim());
        }
        let place = |number: u64| directory.path().join(format!("n{number}"));
        let nodes =
            (1..=initial_members + joiners).map(|number| Node::new(number, place(number), network.addresses(number)));
        let mut nodes = nodes.collect::<Result<Vec<_>>>()?;
        for node in nodes.iter_mut() {
            node.preload(preload)?;
            node.settings = features.settings.iter().filter(|setting| setting.node == node.number).cloned().collect();
        }
        let leaders = if features.has_spread_leaders { "leaders = \"spread\"\n" } else { "" };
        let bootstrapping = if features.is_grown { 1 } else { initial_members as usize };
        let (initial_config, join_config) = configurations(&nodes[..bootstrapping], &key, &features, leaders);
        let seeds: Vec<SocketAddr> = nodes[..bootstrapping].iter().map(|node| node.addresses.peer).collect();
        for node in nodes[bootstrapping..].iter_mut() {
            node.join_via(seeds.clone());
        }
        if features.is_grown {
            nodes[0].found_alone();
        }
        let secure = features.is_secure.then(|| Secure::create(directory.path(), &nodes)).transpose()?;
        let mut webhook = None;
        if features.has_webhook {
            webhook = Some(Arc::new(Webhook::start(network.harness_address()).await?));
        }
        for node in &mut nodes {
            if features.has_fake_free_space {
                node.fake_free_space(false)?;
            }
            let mut config = String::new();
            if let Some(zone) = features.zones.get(node.number as usize - 1) {
                config.push_str(&format!("zone = \"{zone}\"\n"));
            }
            if features.has_adapters {
                config.push_str(&adapters_config(node));
            }
            if let Some(secure) = &secure {
                let channel = secure.channel(node.addresses.watch)?;
                node.use_tls(channel);
                config.push_str(&secure.config);
            }
            config.push_str(if node.member_state() == MemberState::Waiting { &join_config } else { &initial_config });
            if let Some(webhook) = &webhook {
                config.push_str(&webhook.config());
            }
            node.configure(&config)?;
        }
        let observer = Observer::start(nodes.iter().map(Node::admin_client).collect());
        let is_idle = watch::Sender::new(false);
        let pending_ops = PendingOps::default();
        let mut cluster =
            Cluster { nodes, network, observer, pending_ops, secure, is_idle, webhook, features, kvd, directory };
        cluster.delay_links_between_zones();
        for number in 1..=initial_members {
            cluster.launch(number)?;
        }
        for number in 1..=initial_members {
            // In a grown cluster the nodes join in turn, so that each gets its number as its id.
            if cluster.node(number).member_state() == MemberState::Waiting {
                cluster.node(number).set_member_state(MemberState::Member);
                cluster.launch(number)?;
            }
            match cluster.node(number).readiness(NODE_TIMEOUT).await {
                Readiness::Ready => {}
                Readiness::NotReady(why) => bail!("n{number} did not become ready: {why}"),
                Readiness::Exited(log_tail) => bail!("n{number} exited before it became ready: {log_tail}"),
            }
        }
        if cluster.features.is_grown {
            admin_client::until_settled(&cluster, ADMIN_TIMEOUT).await.context("the cluster has not grown")?;
        }
        cluster.wait_for_leaders().await?;
        let endpoints = cluster.endpoints();
        if let Some(secure) = &mut cluster.secure {
            Box::pin(secure.enable(endpoints)).await.context("cannot switch access control on")?;
        }
        Ok(cluster)
    }

    pub fn node(&mut self, number: u64) -> &mut Node {
        &mut self.nodes[number as usize - 1]
    }

    #[must_use]
    pub fn zone_of(&self, number: u64) -> Option<&str> {
        self.features.zones.get(number as usize - 1).map(String::as_str)
    }

    fn delay_links_between_zones(&self) {
        let faults = LinkFaults { delay: self.features.zone_delay, ..LinkFaults::default() };
        for from in self.numbers() {
            for to in self.numbers() {
                if self.zone_of(from) != self.zone_of(to) {
                    self.network.degrade(Link::between(from, to), faults);
                }
            }
        }
    }

    /// The numbers of all nodes.
    #[must_use]
    pub fn numbers(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.number).collect()
    }

    /// The numbers of the current members.
    #[must_use]
    pub fn members(&self) -> Vec<u64> {
        let members = self.nodes.iter().filter(|node| node.member_state() == MemberState::Member);
        members.map(|node| node.number).collect()
    }

    /// Client addresses of all nodes except those still waiting to join.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        let there = self.nodes.iter().filter(|node| node.member_state() != MemberState::Waiting);
        there.map(|node| node.addresses.client.to_string()).collect()
    }

    /// The placement with which workloads and faults create keyspaces. Only faults split them, because some workloads
    /// depend on where the boundaries lie.
    #[must_use]
    pub fn placement(&self) -> PlacementOptions {
        let placement = PlacementOptions::default().split(SplitMode::Off);
        if self.features.has_spread_leaders { placement.leaders(LeaderMode::Spread) } else { placement }
    }

    /// The other ways to the nodes that [`Cluster::endpoints`] lists.
    pub fn adapters(&self) -> Result<Adapters> {
        let there = self.nodes.iter().filter(|node| node.member_state() != MemberState::Waiting);
        Ok(Adapters {
            addresses: there.clone().map(|node| (node.addresses.listen_http, node.addresses.listen_redis)).collect(),
            security: self.secure.as_ref().map(|secure| (secure.adapter_tls.clone(), secure.token.clone())),
            channels: there.map(Node::channel).collect(),
            kvctl: Some(Arc::new(Administrator::of(self)?.with_own_kvctl())),
            webhook: self.webhook.clone(),
            zones: self.features.zones.clone(),
            placement: self.placement(),
        })
    }

    /// Starts a member's process, unless it is running (another fault may have restarted it) or a fault holds it down.
    pub fn launch(&mut self, number: u64) -> Result<()> {
        let network = self.network.clone();
        let kvd = self.kvd.clone();
        let node = &mut self.nodes[number as usize - 1];
        if node.is_running() || node.is_held_down() || node.member_state() != MemberState::Member {
            return Ok(());
        }
        node.check_exit()?;
        let kvd = node.program.clone().unwrap_or(kvd);
        let started = match &self.secure {
            Some(secure) => secure.start_node(node, network.as_ref(), &kvd)?,
            None => node.start(network.as_ref(), &kvd)?,
        };
        match started {
            Some(process) => self.directory.register(process),
            None => Ok(()),
        }
    }

    /// Kills these nodes at once, like a shared power failure: all are signalled before any is reaped, so none sees
    /// another exit. They stay down until `bring_back`. Returns those that were running.
    pub fn bring_down(&mut self, numbers: &[u64]) -> Result<Vec<u64>> {
        let mut killed = Vec::new();
        for number in numbers {
            if self.node(*number).send_kill()? {
                killed.push(*number);
            }
        }
        for number in &killed {
            let node = self.node(*number);
            node.reap()?;
            node.hold_down(true);
        }
        Ok(killed)
    }

    /// Restarts nodes stopped by `bring_down`.
    pub fn bring_back(&mut self, numbers: &[u64]) -> Result<()> {
        for number in numbers {
            self.node(*number).hold_down(false);
            self.launch(*number)?;
        }
        Ok(())
    }

    /// Acquires a fault lock on all of these nodes, or on none.
    ///
    /// # Errors
    /// Names the node that already has the fault.
    pub fn lock_fault(&mut self, numbers: &[u64], fault: FaultLock) -> Result<(), FaultError> {
        for number in numbers {
            self.node(*number).check_fault_lock(fault)?;
        }
        for number in numbers.iter() {
            self.node(*number).lock_fault(fault);
        }
        Ok(())
    }

    /// Records nodes that have exited unexpectedly or are poisoned.
    pub async fn check_nodes(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.check_exit()?;
            // Only record the state; do not restart the node.
            let _ = node.is_poisoned().await;
        }
        Ok(())
    }

    /// The last observed leader of the first shard of [`ORDERED`].
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        self.observer.leader_of(1)
    }

    /// The program that the cluster was started with.
    #[must_use]
    pub fn kvd(&self) -> &Path {
        &self.kvd
    }

    /// The run directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    async fn wait_for_leaders(&self) -> Result<()> {
        let until = Instant::now() + NODE_TIMEOUT;
        let shards = 1 + SPREAD_SHARDS as usize;
        while self.observer.leaders().len() < shards {
            if Instant::now() > until {
                let led: Vec<u64> = self.observer.leaders().into_keys().collect();
                bail!("after {} s only the shards {led:?} of {shards} have a leader", NODE_TIMEOUT.as_secs());
            }
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Restarts a node that has exited or is poisoned, as an administrator would after fixing the disk, unless a fault
    /// holds it down. Returns whether it did.
    pub async fn revive(&mut self, number: u64) -> Result<bool> {
        let node = self.node(number);
        let is_out = node.is_held_down() || node.member_state() != MemberState::Member;
        if is_out || node.is_running() && !node.is_poisoned().await {
            return Ok(false);
        }
        self.node(number).kill()?;
        self.launch(number)?;
        Ok(true)
    }

    /// Heals all network, disk, clock, pause and kill faults. Returns a message for each node or admin operation that
    /// does not recover.
    pub async fn heal(&mut self) -> Result<Vec<String>> {
        self.network.heal();
        self.delay_links_between_zones();
        let mut failures = Vec::new();
        for number in self.numbers() {
            let node = self.node(number);
            if node.is_paused() {
                node.pause(false)?;
            }
            self.node(number).heal_shim()?;
            self.bring_back(&[number])?;
        }
        for number in self.numbers() {
            self.revive(number).await?;
        }
        for number in self.members() {
            match self.node(number).readiness(NODE_TIMEOUT).await {
                Readiness::Ready => {}
                Readiness::NotReady(why) => failures.push(format!("n{number} did not become ready again: {why}")),
                Readiness::Exited(log_tail) => failures.push(format!("n{number} ended: {log_tail}")),
            }
        }
        failures.append(&mut self.pending_ops.failures);
        if self.pending_ops.is_changed {
            if failures.is_empty() {
                failures.extend(self.finish_admin_ops().await.err().map(|why| why.to_string()));
            }
            match admin_client::all_operators(self, ADMIN_TIMEOUT).await {
                Ok(listed) => self.pending_ops.outcomes = count_outcomes(&self.pending_ops.requested, &listed),
                Err(why) => failures.push(format!("cannot list the operators: {why}")),
            }
        }
        Ok(failures)
    }

    /// In a secure run in which no fault restarted a node with a new storage key, restarts one. Returns a message if it
    /// does not recover.
    pub async fn ensure_storage_key_rotated(&mut self) -> Result<Option<String>> {
        let is_due = self.rotations()?.is_some_and(|rotations| rotations.storage_keys == 0);
        let Some(number) = self.members().first().copied().filter(|_| is_due) else { return Ok(None) };
        self.node(number).kill()?;
        self.launch(number)?;
        Ok(match self.node(number).readiness(NODE_TIMEOUT).await {
            Readiness::Ready => None,
            Readiness::NotReady(why) | Readiness::Exited(why) => {
                Some(format!("n{number} did not become ready with a new storage key: {why}"))
            }
        })
    }

    /// The rotations that nodes have loaded; `None` without `--secure`.
    pub fn rotations(&mut self) -> Result<Option<Rotations>> {
        self.secure.as_mut().map(Secure::rotations).transpose()
    }

    /// Applies the pending node states and waits for all operators to end.
    async fn finish_admin_ops(&mut self) -> Result<(), FaultError> {
        // Recommission first, to make room for the replicas of lost nodes.
        self.pending_ops.pending_states.sort_by_key(|(node, state)| (*state, *node));
        for (node, state) in std::mem::take(&mut self.pending_ops.pending_states) {
            let given = admin_client::change_node_with_retry(self, node, state, ADMIN_TIMEOUT).await;
            given.map_err(|why| FaultError::StateNotReached { node, state, why })?;
        }
        Ok(admin_client::until_settled(self, ADMIN_TIMEOUT).await?)
    }
}

/// The configuration without `[node]`, for initial members and for joining nodes. It uses small files, and
/// replaces a lost node within the experiment.
fn configurations(nodes: &[Node], key: &Path, features: &Features, leaders: &str) -> (String, String) {
    let has_leases = features.has_leases;
    let hibernate_after_ms = features.hibernate_after.as_millis();
    // Unique among concurrent runs.
    let cluster = u128::from(std::process::id()) << 64 | u128::from(nodes[0].addresses.peer.port());
    let mut text = format!(
        "{SMALL_CONFIG}\n[raft]\nhibernate_after = \"{hibernate_after_ms}ms\"\n\n[balance]\nreplace_after = \"20s\"\n\n\
         [cluster]\nid = \"{cluster:032x}\"\nkey_file = \"{}\"\n",
        key.display()
    );
    let join_config = text.clone();
    for node in nodes.iter().filter(|_| !features.is_grown) {
        text.push_str(&member_section(node.number, node.addresses.client, node.addresses.peer));
    }
    text.push_str(&format!("\n[[keyspaces]]\nname = \"{ORDERED}\"\nleases = {has_leases}\n{leaders}"));
    text.push_str(&format!(
        "\n[[keyspaces]]\nname = \"{SPREAD}\"\nshard_by = \"hash:{SPREAD_SHARDS}\"\nleases = {has_leases}\n{leaders}"
    ));
    for (name, merge) in [(CARTS, "lww"), (TAGS, "set"), (LIKES, "counter")] {
        text.push_str(&format!("\n[[keyspaces]]\nname = \"{name}\"\nmode = \"ap\"\nmerge = \"{merge}\"\n"));
    }
    (text, join_config)
}

/// Continues the `[node]` section.
fn adapters_config(node: &Node) -> String {
    let http = node.addresses.listen_http;
    let redis = node.addresses.listen_redis;
    let databases = format!("databases = {:?}", [SPREAD, BOUNDED_CACHE, REDIS_SESSIONS, ORDERED, CARTS, TYPED]);
    format!("listen_http = \"{http}\"\nlisten_redis = \"{redis}\"\n\n[redis]\n{databases}\n\n")
}

/// Locates `kvd`: at the given path, or next to this executable.
pub fn find_kvd(explicit: Option<&Path>) -> Result<PathBuf> {
    let (path, how) = match explicit {
        Some(path) => (path.to_owned(), "name the program with --kvd"),
        None => {
            let here = std::env::current_exe().context("cannot determine the path of this executable")?;
            let here = here.canonicalize().unwrap_or(here);
            (
                here.with_file_name("kvd"),
                "build it with `cargo build -p kvorum-server --bin kvd`, or name one with --kvd",
            )
        }
    };
    match path.is_file() {
        true => Ok(path),
        false => bail!("there is no kvd at {}: {how}", path.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_kvd_error_names_the_path() {
        let refused = find_kvd(Some(Path::new("/nowhere/kvd"))).unwrap_err().to_string();
        assert_eq!(refused, "there is no kvd at /nowhere/kvd: name the program with --kvd");
    }
}
