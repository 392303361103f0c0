//! Collects the nodes' request samples and split points, and runs the policy of automatic splits on the metadata
//! leader.
//!
//! **Invariant.** No message is sent periodically unless a keyspace has `--split auto` or `--leaders auto`.

mod sizes;

use crate::{
    metadata::{
        ClusterMap, MetadataError, MetadataService,
        scheduler::auto_split::{AutoSplitPolicy, Decisions, PolicyInput, SplitCause, is_shard_watched, is_watched},
    },
    net::peers::MessageKind,
    replicas::ReplicaRegistry,
    shared::{
        context::NodeContext,
        load::{
            SplitConfig,
            report::{LoadRequest, LoadResponse, ShardLoad},
        },
        worker::{StepResult, join_failures},
    },
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{AdminError, Effect, GroupId, KeyspaceId, NodeId, ShardId, Sharding, placement::HASH_BYTES};
use kvorum_storage::StorageError;
use metrics::{counter, gauge};
use parking_lot::Mutex;
use sizes::SizeMonitor;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use thiserror::Error;
use tokio::time::Instant;

/// Shorter than a client's attempt, so that a frozen node does not make the asking one look frozen too.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Timeout for one command of the policy.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node did not report.
#[derive(Debug, Error)]
pub enum LoadError {
    #[error("it is unreachable")]
    Lost,
    #[error("it has no replica of shard {0} that holds the shard's rows")]
    NoReplica(ShardId),
    #[error("it answered another question")]
    WrongResponse,
    #[error(transparent)]
    Call(#[from] MetadataError),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Turns the CPU time of the process into its use between two readings.
struct CpuMeter {
    time_per_core: Box<dyn Fn() -> Duration + Send>,
    read_at: Instant,
    used: Duration,
}

impl CpuMeter {
    fn percent(&mut self) -> u32 {
        let used = (self.time_per_core)();
        let share = used.saturating_sub(self.used).div_duration_f64(self.read_at.elapsed());
        self.read_at = Instant::now();
        self.used = used;
        (100.0 * share).min(100.0) as u32
    }
}

/// One node's access to the load and the sizes of all shards.
pub struct LoadService {
    context: Arc<NodeContext>,
    replicas: Arc<ReplicaRegistry>,
    metadata: Arc<MetadataService>,
    sizes: SizeMonitor,
    sizes_checked_at: Mutex<Option<Instant>>,
    /// Kept only on the metadata leader.
    policy: Mutex<AutoSplitPolicy>,
    polled_at: Mutex<Option<Instant>>,
    cpu: Mutex<Option<CpuMeter>>,
}

impl LoadService {
    pub(super) fn new(
        context: &Arc<NodeContext>,
        replicas: &Arc<ReplicaRegistry>,
        metadata: &Arc<MetadataService>,
    ) -> Self {
        LoadService {
            context: context.clone(),
            replicas: replicas.clone(),
            metadata: metadata.clone(),
            sizes: SizeMonitor::new(context.clone(), replicas.clone(), metadata.clone()),
            sizes_checked_at: Mutex::default(),
            policy: Mutex::default(),
            polled_at: Mutex::default(),
            cpu: Mutex::default(),
        }
    }

    /// Gives `--leaders auto` the CPU time of the process, divided by the cores that it may use. Without it the node
    /// counts as idle.
    pub fn measure_cpu_with(&self, time_per_core: impl Fn() -> Duration + Send + 'static) {
        let used = time_per_core();
        *self.cpu.lock() = Some(CpuMeter { time_per_core: Box::new(time_per_core), read_at: Instant::now(), used });
    }

    /// This node's settings.
    pub fn config(&self) -> SplitConfig {
        self.context.size_limits.split
    }

    /// What each node has served recently, by shard. A node's `limit` busiest shards, in `keyspace` if one is given,
    /// come with their busiest keys.
    pub async fn recent(
        &self,
        keyspace: Option<KeyspaceId>,
        limit: u32,
    ) -> BTreeMap<NodeId, Result<Vec<ShardLoad>, LoadError>> {
        let mut reports = BTreeMap::new();
        for (node, response) in self.ask_all(&LoadRequest::Recent { keyspace, limit }).await {
            let report = match response {
                Ok(LoadResponse::Recent(shards)) => Ok(shards),
                Ok(_) => Err(LoadError::WrongResponse),
                Err(error) => Err(error),
            };
            reports.insert(node, report);
        }
        reports
    }

    /// Asks a replica of a serving CP shard for the allowed placement key that halves its bytes.
    ///
    /// # Errors
    /// There is no such shard, no allowed key has rows on both sides, or no replica answered.
    pub async fn split_point(&self, shard: ShardId, time_limit: Duration) -> Result<Bytes, AdminError> {
        let map = self.metadata.map();
        let Some(row) = map.shards.get(&shard) else {
            return Err(AdminError::NotFound { what: format!("shard {shard}: kvctl shard list shows them") });
        };
        let mut nodes: Vec<NodeId> = row.replicas.iter().filter(|it| it.is_member()).map(|it| it.node).collect();
        // A follower may not have applied the latest writes.
        let leader = self.replicas.get(GroupId::from(shard)).and_then(|replica| replica.last_known_leader());
        let leader = leader.map_or(row.preferred_leader, |(node, _)| node);
        nodes.sort_by_key(|node| *node != leader);
        let mut failures = Vec::new();
        for node in &nodes {
            match self.ask(*node, &LoadRequest::SplitPoint(shard), time_limit / nodes.len() as u32).await {
                Ok(LoadResponse::SplitPoint(Some(point))) => return Ok(point),
                Ok(LoadResponse::SplitPoint(None)) => {
                    let problem = format!(
                        "shard {shard} has fewer than two keys, or all must stay together: name a key with --at"
                    );
                    return Err(AdminError::Invalid { field: "shard", problem });
                }
                Ok(_) => failures.push(format!("node {node}: {}", LoadError::WrongResponse)),
                Err(error) => failures.push(format!("node {node}: {error}")),
            }
        }
        let why = format!("no replica of shard {shard} named a split point ({})", failures.join("; "));
        Err(AdminError::Unavailable { why, effect: Effect::None })
    }

    /// Handles a peer's request.
    pub(super) async fn handle(&self, payload: Bytes) -> Result<Bytes, LoadError> {
        let request = LoadRequest::decode(payload)?;
        Ok(self.answer(&request).await?.encode())
    }

    async fn answer(&self, request: &LoadRequest) -> Result<LoadResponse, LoadError> {
        let map = self.metadata.map();
        let sampler = &self.context.load;
        match *request {
            LoadRequest::Recent { keyspace, limit } => {
                let is_wanted = |shard: ShardId| match map.shards.get(&shard) {
                    Some(row) => row.is_serving() && keyspace.is_none_or(|keyspace| keyspace == row.keyspace),
                    None => false,
                };
                Ok(LoadResponse::Recent(sampler.recent(limit as usize, is_wanted)))
            }
            LoadRequest::Window => {
                let mut load = sampler.last_window(|shard| is_shard_watched(&map, shard));
                load.cpu_percent = self.cpu.lock().as_mut().map_or(0, CpuMeter::percent);
                Ok(LoadResponse::Window { load, oversized: self.sizes.oversized() })
            }
            LoadRequest::SplitPoint(shard) => {
                let point = local_split_point(&self.context, &self.replicas, &map, shard).await?;
                Ok(LoadResponse::SplitPoint(point))
            }
        }
    }

    async fn ask(&self, node: NodeId, request: &LoadRequest, time_limit: Duration) -> Result<LoadResponse, LoadError> {
        if node == self.context.me() {
            return self.answer(request).await;
        }
        if self.context.liveness.is_lost(node) {
            return Err(LoadError::Lost);
        }
        let response = self.metadata.call(node, MessageKind::Load, request.encode(), time_limit).await?;
        Ok(LoadResponse::decode(response)?)
    }

    async fn ask_all(&self, request: &LoadRequest) -> Vec<(NodeId, Result<LoadResponse, LoadError>)> {
        let nodes: Vec<NodeId> = self.metadata.map().nodes.keys().copied().collect();
        let ask = |node: NodeId| async move { (node, self.ask(node, request, REPORT_TIMEOUT).await) };
        join_all(nodes.into_iter().map(ask)).await
    }

    /// The shards whose leaders are placed by load; empty unless this node leads the metadata group.
    pub(super) fn placed_shards(&self) -> BTreeSet<ShardId> {
        self.policy.lock().placed_shards(&self.metadata.map())
    }

    /// Looks for oversized shards, once a window.
    pub(super) async fn check_sizes(&self) -> StepResult {
        if self.context.size_limits.balance.is_enabled && self.take_turn(&self.sizes_checked_at) {
            self.sizes.check().await?;
        }
        Ok(())
    }

    /// Frees old samples. On the metadata leader, also runs the policy once a window.
    pub(super) async fn run_policy(&self) -> StepResult {
        let busiest = self.context.load.recent(0, |_| false).first().map_or(0, ShardLoad::requests);
        gauge!("kv_consensus_busiest_shard_requests_per_second").set(busiest as f64);
        let is_wanted = self.context.size_limits.balance.is_enabled
            && self.metadata.is_leader()
            && self.metadata.map().keyspaces.values().any(is_watched);
        if !is_wanted {
            *self.policy.lock() = AutoSplitPolicy::default();
            return Ok(());
        }
        if !self.take_turn(&self.polled_at) {
            return Ok(());
        }
        let mut loads = BTreeMap::new();
        let mut all_oversized = Vec::new();
        for (node, response) in self.ask_all(&LoadRequest::Window).await {
            if let Ok(LoadResponse::Window { load, oversized }) = response {
                loads.insert(node, load);
                all_oversized.extend(oversized);
            }
        }
        let decisions = self.policy.lock().step(&PolicyInput {
            map: &self.metadata.map(),
            config: self.config(),
            moves_max: self.context.size_limits.balance.moves_max,
            now_ms: self.context.env.clock.now_ms(),
            lost: &self.metadata.lost(),
            loads: &loads,
            oversized: &all_oversized,
        });
        self.submit(decisions).await
    }

    /// Whether a window has passed since `last`, which it then sets.
    fn take_turn(&self, last: &Mutex<Option<Instant>>) -> bool {
        let mut last = last.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= self.config().window);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }

    async fn submit(&self, decisions: Decisions) -> StepResult {
        let mut errors = Vec::new();
        for (cause, request) in decisions.splits {
            let cause = if cause == SplitCause::Size { "size" } else { "load" };
            match self.metadata.split_shard(request, COMMAND_TIMEOUT).await {
                Ok(_) => counter!("kv_consensus_auto_splits_total", "cause" => cause).increment(1),
                Err(error) => errors.push(error),
            }
        }
        for command in decisions.moves {
            match self.metadata.command(command, COMMAND_TIMEOUT).await {
                Ok(_) => counter!("kv_consensus_load_moves_total").increment(1),
                Err(error) => errors.push(error),
            }
        }
        for command in decisions.switches {
            if let Err(error) = self.metadata.command(command, COMMAND_TIMEOUT).await {
                errors.push(error);
            }
        }
        // After a refusal the map has changed in the meantime, and the next window decides again.
        errors.retain(|error| matches!(error, AdminError::Unavailable { .. }));
        join_failures(errors.iter().map(ToString::to_string).collect())
    }
}

/// The allowed placement key that halves the bytes of the local replica.
async fn local_split_point(
    context: &NodeContext,
    replicas: &ReplicaRegistry,
    map: &ClusterMap,
    shard: ShardId,
) -> Result<Option<Bytes>, LoadError> {
    let replica = replicas.get(GroupId::from(shard)).filter(|replica| replica.shard().state().range().is_some());
    let keyspace = map.shards.get(&shard).and_then(|row| map.keyspaces.get(&row.keyspace));
    let (Some(replica), Some(keyspace)) = (replica, keyspace) else { return Err(LoadError::NoReplica(shard)) };
    let sharding = keyspace.sharding;
    let layout = keyspace.options.layout.clone();
    let round = move |key: &[u8]| match sharding {
        Sharding::Hash | Sharding::Partitioned(_) => Bytes::copy_from_slice(&key[..HASH_BYTES.min(key.len())]),
        Sharding::Range => layout.boundary_at_or_before(&Bytes::copy_from_slice(key)),
    };
    let shard = replica.shard().clone();
    let search = move || match shard.split_point(&round) {
        Ok(Some(point)) if sharding == Sharding::Range => shard.shortest_separator(&point),
        found => found,
    };
    Ok(context.env.blocking.run(search).await?)
}
