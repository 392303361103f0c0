//! Runs the balancer on the metadata leader, collects the shard sizes that it needs, and serves its dry runs.
//!
//! Every 10 s the leader queries each live node for the sizes of its replicas. A shard's size is that of its largest
//! replica. Sizes are estimates for the balancer and for display; no guarantee depends on them.
//!
//! **Invariant.** A dry run fails for the same reasons as the command itself.

use super::{MetadataService, downtime::Downtime};
use crate::{
    metadata::{
        MetadataCommand, ShardRow,
        scheduler::{
            BalanceConfig, ClusterStats, balance,
            dry_run::{DryRun, dry_run},
        },
        wire::{CommandResult, MetadataRequest, MetadataResponse},
    },
    net::liveness::NodeLiveness,
    shared::{health::HealthState, worker::StepResult},
};
use futures::future::join_all;
use kvorum_api::{AdminError, Effect, NodeId, ShardId};
use kvorum_storage::{engine::ColumnFamily, keys};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Timeout for one node's size report.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for one command from the balancer.
const BALANCE_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between attempts to reach the leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a node that has come back counts as likely to fail again.
const RETURNED_FOR: Duration = Duration::from_secs(60);

/// The known shard sizes, and when they were last polled.
#[derive(Debug, Default)]
pub(crate) struct ShardSizes {
    polled_at: Option<Instant>,
    shards: BTreeMap<ShardId, u64>,
}

impl ShardSizes {
    /// 0 if unknown.
    pub(super) fn bytes_of(&self, shard: ShardId) -> u64 {
        self.shards.get(&shard).copied().unwrap_or(0)
    }
}

impl MetadataService {
    /// Runs the balancer and submits its commands, if this node is the metadata leader. The leaders of the `busy`
    /// shards are placed by load, and stay.
    pub(crate) async fn balance(
        &self,
        config: BalanceConfig,
        busy: BTreeSet<ShardId>,
        health: HealthState,
    ) -> StepResult {
        let map = self.map();
        self.observe_downtime(config);
        if !self.is_leader() || !map.is_bootstrapped() {
            *self.shard_sizes.lock() = ShardSizes::default();
            return Ok(());
        }
        self.poll_shard_sizes().await;
        let unconfirmed = self.confirm_notices(&map).await;
        let mut full = health.full_peers;
        if health.disk_full.is_some() {
            full.insert(self.me);
        }
        let mut degraded = BTreeSet::new();
        for (node, handshake) in self.peers.handshakes() {
            if handshake.report.is_some_and(|report| report.is_degraded) {
                degraded.insert(node);
            }
        }
        if self.peers.health.is_degraded() {
            degraded.insert(self.me);
        }
        let now_ms = self.env.clock.now_ms();
        let flapping = self.map().nodes.keys().copied().filter(|node| self.liveness.is_flapping(*node)).collect();
        let degraded = &degraded | &flapping;
        let stats = ClusterStats { busy, full, degraded, returned: self.returned(), now_ms, ..self.stats() };
        let mut output = self.env.blocking.run(move || balance(&map, &stats, config)).await;
        output.blocked.extend(unconfirmed);
        *self.blocked_moves.lock() = output.blocked;
        for command in output.commands {
            match self.command(command, BALANCE_COMMAND_TIMEOUT).await {
                Ok(_) => {}
                // The map changed in the meantime; the next round plans again.
                Err(AdminError::Invalid { problem, .. }) => {
                    tracing::debug!(problem, "balancer command is no longer valid")
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// The balancer's blocked moves with their reasons; empty unless this node is the leader.
    pub fn balancer_blocked_moves(&self) -> Vec<String> {
        if self.is_leader() { self.blocked_moves.lock().clone() } else { Vec::new() }
    }

    /// A node that misses a majority of the metadata group may itself be cut off, so it starts its account anew.
    fn observe_downtime(&self, config: BalanceConfig) {
        let map = self.map();
        let lost = self.lost();
        let reached = map.metadata.iter().filter(|row| !lost.contains(&row.node)).count();
        if self.is_leader() || reached > map.metadata.len() / 2 {
            self.downtime.lock().observe(&lost, RETURNED_FOR.min(config.replace_after), Instant::now());
        } else {
            *self.downtime.lock() = Downtime::default();
        }
    }

    /// The unreachable nodes, and their recent downtime.
    fn lost_for(&self) -> BTreeMap<NodeId, Duration> {
        let lost = self.lost();
        let downtime = self.downtime.lock();
        lost.into_iter().map(|node| (node, downtime.of(node))).collect()
    }

    /// The nodes that came up a short time ago. Those that started together with this one do not count, so that a new
    /// cluster does not wait.
    fn returned(&self) -> BTreeSet<NodeId> {
        let uptime_min = RETURNED_FOR.min(self.liveness.age() / 2);
        let mut nodes: BTreeSet<NodeId> = self.map().nodes.keys().copied().collect();
        nodes.retain(|node| match self.liveness.of(*node) {
            NodeLiveness::Alive { since } => since.elapsed() < uptime_min,
            NodeLiveness::Lost | NodeLiveness::Unknown => true,
        });
        nodes
    }

    /// Approximate size in bytes of each local replica.
    pub async fn local_shard_sizes(&self) -> BTreeMap<ShardId, u64> {
        let map = self.map();
        let me = self.me;
        let engine = Arc::clone(&self.env.engine);
        let local_shard_sizes = move || {
            let held = map.serving_shards().filter(|row| row.replicas.iter().any(|replica| replica.node == me));
            let rows: Vec<_> = held.clone().map(|row| keys::data_range(row.keyspace, &row.range)).collect();
            let undo_rows: Vec<_> = held.clone().map(|row| keys::history_range(row.keyspace, &row.range)).collect();
            let pages: Vec<_> = held.clone().map(|row| keys::pages_range(row.keyspace, &row.range)).collect();
            let rows = engine.estimate(ColumnFamily::Data, &rows);
            let undo_rows = engine.estimate(ColumnFamily::History, &undo_rows);
            let pages = engine.estimate(ColumnFamily::Locks, &pages);
            held.enumerate().map(|(at, row)| (row.shard, rows[at] + undo_rows[at] + pages[at])).collect()
        };
        self.env.blocking.run(local_shard_sizes).await
    }

    /// Polls the live nodes for their replica sizes, if due. Shards without a new report keep their last size.
    async fn poll_shard_sizes(&self) {
        let now = Instant::now();
        let is_due =
            self.shard_sizes.lock().polled_at.is_none_or(|polled_at| now.duration_since(polled_at) >= POLL_INTERVAL);
        if !is_due {
            return;
        }
        self.shard_sizes.lock().polled_at = Some(now);
        let map = self.map();
        let live = map.nodes.keys().copied().filter(|node| *node != self.me && !self.is_lost(*node));
        let responses = join_all(live.map(|node| self.fetch_shard_sizes(node))).await;
        let mut shards: BTreeMap<ShardId, u64> = BTreeMap::new();
        for (shard, bytes) in responses.into_iter().flatten().chain([self.local_shard_sizes().await]).flatten() {
            let largest = shards.entry(shard).or_default();
            *largest = bytes.max(*largest);
        }
        let mut sizes = self.shard_sizes.lock();
        sizes.shards.extend(shards);
        sizes.shards.retain(|shard, _| map.shards.get(shard).is_some_and(ShardRow::is_serving));
    }

    /// The balancer's inputs. A new leader starts without the sizes.
    fn stats(&self) -> ClusterStats {
        ClusterStats { lost: self.lost_for(), bytes: self.shard_sizes.lock().shards.clone(), ..ClusterStats::default() }
    }

    async fn fetch_shard_sizes(&self, node: NodeId) -> Option<BTreeMap<ShardId, u64>> {
        match self.request(node, &MetadataRequest::ShardSizes, POLL_TIMEOUT).await {
            Ok(MetadataResponse::ShardSizes(sizes)) => Some(sizes),
            // The node is down. Its shards keep their last size.
            Ok(_) | Err(_) => None,
        }
    }

    /// Queries the metadata leader for the moves that a command would cause, without changing anything.
    ///
    /// # Errors
    /// As for the command itself; `Unavailable` never has an effect.
    pub async fn dry_run(&self, command: MetadataCommand, time_limit: Duration) -> Result<DryRun, AdminError> {
        let deadline = Instant::now() + time_limit;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let response = match self.is_leader() {
                true => Ok(self.dry_run_locally(&command).await),
                false => match self.find_leader(deadline).await {
                    Ok(node) => self.request(node, &MetadataRequest::DryRun(command.clone()), left).await,
                    Err(why) => Err(why),
                },
            };
            let why = match response {
                Ok(MetadataResponse::DryRun(result)) => return Ok(result),
                Ok(MetadataResponse::CommandResult(CommandResult::Refused(error))) => return Err(error),
                Ok(
                    MetadataResponse::CommandResult(CommandResult::NotDone(why))
                    | MetadataResponse::CommandResult(CommandResult::Unknown(why)),
                ) => why,
                Ok(other) => format!("the metadata's leader answered {other:?}"),
                Err(why) => why.to_string(),
            };
            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(AdminError::Unavailable { why, effect: Effect::None });
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Runs a dry run here, if this node is the leader.
    pub(crate) async fn dry_run_locally(&self, command: &MetadataCommand) -> MetadataResponse {
        if !self.is_leader() {
            return MetadataResponse::CommandResult(CommandResult::NotDone(
                "this node does not lead the metadata".to_owned(),
            ));
        }
        let map = self.map();
        let command = command.clone();
        let stats = self.stats();
        match self.env.blocking.run(move || dry_run(&map, &command, &stats)).await {
            Ok(result) => MetadataResponse::DryRun(result),
            Err(error) => MetadataResponse::CommandResult(CommandResult::Refused(error)),
        }
    }
}
