//! A node's metadata API and periodic metadata tasks.
//!
//! ```text
//!   map        on change     keeps the local map current
//!   reconcile  on change     creates and destroys local replicas to match the map
//!   metadata   250 ms        bootstraps the map, publishes this node's row
//!   operators  250 ms        runs the next operator step of the shards led here
//!   balancer   1 s           on the metadata leader: collects shard sizes, runs the balancer
//! ```

use crate::{
    metadata::{
        ClusterMap, DryRun, METADATA_GROUP, METADATA_SHARD, MetadataCommand, MetadataReply, ShardStage,
        scheduler::balance,
    },
    net::peers::{Incoming, VerifiedRequest},
    node::{Node, StartError},
    replicas::{Assignment, CpReplica},
    replicator::Replicator,
    worker::{StepResult, Workers},
};
use kvorum_api::{AdminError, ShardId};
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

/// How long one step waits for a newer map.
const MAP_WAIT_TIMEOUT: Duration = Duration::from_millis(500);

/// Delay after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Timeout for reporting ready shards; the report is then retried.
const READY_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for one command from the balancer.
const BALANCE_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Shards per ready report.
const READY_SHARDS_MAX: usize = 1_024;

impl Node {
    /// The newest map this node has.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.metadata.map()
    }

    /// The newest map, as it changes.
    pub fn watch_map(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.metadata.watch()
    }

    /// Waits until the local map includes everything committed before this call. Concurrent calls share one request.
    ///
    /// # Errors
    /// Why that could not be confirmed.
    pub async fn catch_up_with_map(&self, time_limit: Duration) -> Result<(), String> {
        self.metadata.catch_up(time_limit).await
    }

    /// Runs a command on the metadata leader.
    ///
    /// # Errors
    /// The command is invalid, or `Unavailable` with its effect.
    pub async fn change_metadata(
        &self,
        command: MetadataCommand,
        time_limit: Duration,
    ) -> Result<MetadataReply, AdminError> {
        self.metadata.command(command, time_limit).await
    }

    /// Computes the moves that a command would cause, without changing anything.
    ///
    /// # Errors
    /// As for the command itself.
    pub async fn dry_run(&self, command: MetadataCommand, time_limit: Duration) -> Result<DryRun, AdminError> {
        self.metadata.dry_run(command, time_limit).await
    }

    /// Approximate size in bytes of each local replica.
    pub async fn local_shard_sizes(&self) -> BTreeMap<ShardId, u64> {
        self.metadata.local_shard_sizes().await
    }

    /// The balancer's blocked moves with their reasons; empty unless this node is the metadata leader.
    pub fn blocked_moves(&self) -> Vec<String> {
        self.metadata.balancer_blocked_moves()
    }

    pub(crate) fn start_metadata_tasks(self: &Arc<Self>, workers: &Workers) {
        let service = Arc::downgrade(&self.metadata);
        self.set_ready_report(Arc::new(move |shards| {
            let service = service.upgrade();
            Box::pin(async move {
                let Some(service) = service else { return Ok(()) };
                let shards = shards.into_iter().take(READY_SHARDS_MAX).collect();
                let result = service.command(MetadataCommand::ShardsReady { shards }, READY_REPORT_TIMEOUT).await;
                result.map(drop).map_err(|error| error.to_string())
            })
        }));
        let node: Weak<Node> = Arc::downgrade(self);
        let sync = move || {
            let service = Arc::clone(&node.upgrade()?.metadata);
            Some(Box::pin(async move { service.sync_step().await }) as _)
        };
        workers.start("map", Duration::ZERO, Arc::default(), sync);
        let node: Weak<Node> = Arc::downgrade(self);
        let reconcile = move || node.upgrade().map(|node| Box::pin(node.reconcile_next()) as _);
        workers.start("reconcile", Duration::ZERO, Arc::default(), reconcile);
        let node: Weak<Node> = Arc::downgrade(self);
        let maintain = move || node.upgrade().map(|node| Box::pin(node.maintain_metadata()) as _);
        workers.start("metadata", Duration::from_millis(250), Arc::default(), maintain);
        let node: Weak<Node> = Arc::downgrade(self);
        let operate = move || node.upgrade().map(|node| Box::pin(node.run_operators()) as _);
        workers.start("operators", Duration::from_millis(250), Arc::default(), operate);
        let node: Weak<Node> = Arc::downgrade(self);
        let balance = move || node.upgrade().map(|node| Box::pin(node.balance()) as _);
        workers.start("balancer", Duration::from_secs(1), Arc::default(), balance);
    }

    /// Handles a metadata RPC from a peer.
    pub(crate) async fn handle_metadata(&self, request: &VerifiedRequest) -> Result<bytes::Bytes, String> {
        let envelope = &request.envelope;
        let incoming = Incoming {
            from: envelope.from,
            from_replica: envelope.from_replica,
            kind: request.kind,
            payload: envelope.payload.clone(),
        };
        self.metadata.handle(incoming).await
    }

    /// The assignment of the local metadata replica, from the map or, if that is too old, from the journal.
    pub(crate) fn metadata_assignment(&self, map: &ClusterMap) -> Option<Assignment> {
        let recorded = self.replicas.recorded_owner(METADATA_GROUP, &[]);
        let config = self.metadata.shard_config(map, recorded)?;
        let stage = if map.is_bootstrapped() { ShardStage::Ready } else { ShardStage::Creating };
        let is_operated = map.operator_of(METADATA_SHARD).is_some();
        Some(Assignment { config, stage, preferred_leader: None, is_pinned: true, has_operator: is_operated })
    }

    /// Creates or updates the local metadata replica according to `map`.
    pub(crate) async fn reconcile_metadata(&self, map: &ClusterMap) -> Result<(), StartError> {
        let _no_takeover = self.takeover_lock.lock().await;
        self.reconcile_metadata_locked(map).await
    }

    /// The same, for a caller that already excludes a concurrent recovery takeover.
    pub(crate) async fn reconcile_metadata_locked(&self, map: &ClusterMap) -> Result<(), StartError> {
        if let Some(assignment) = self.metadata_assignment(map) {
            self.replicas.open_or_update(assignment, map.counters.serial).await?;
        }
        self.attach_metadata_replica(map).await;
        Ok(())
    }

    /// Attaches the local metadata replica to the service unless the map has dropped it. This includes one that the map
    /// lists as joining or not at all: it may be the leader, and then no other replica could update the map.
    pub(crate) async fn attach_metadata_replica(&self, map: &ClusterMap) {
        let held = self.replica(METADATA_SHARD);
        let attached = held.filter(|replica: &Arc<CpReplica>| !map.has_dropped(METADATA_SHARD, replica.id()));
        if attached.is_some() != self.metadata.has_local_replica() {
            let local_replica = attached.map(|replica| {
                let shard = Arc::clone(replica.shard());
                (replica as Arc<dyn Replicator>, shard)
            });
            self.metadata.set_local_replica(local_replica).await;
        }
    }

    /// Runs the balancer and submits its commands, if this node is the metadata leader.
    async fn balance(self: Arc<Self>) -> StepResult {
        let map = self.map();
        if !self.metadata.is_leader() || !map.is_bootstrapped() {
            self.metadata.lost_since.lock().clear();
            self.metadata.clear_shard_sizes();
            return Ok(());
        }
        self.metadata.poll_shard_sizes().await;
        let stats = self.metadata.stats();
        let (map, config) = (Arc::clone(&map), self.config.limits.balance);
        let output = self.env.blocking.run(move || balance(&map, &stats, config)).await;
        *self.metadata.blocked_moves.lock() = output.blocked;
        for command in output.commands {
            match self.metadata.command(command, BALANCE_COMMAND_TIMEOUT).await {
                Ok(_) => {}
                // The map changed in the meantime; the next round plans again.
                Err(AdminError::Invalid { problem, .. }) => {
                    tracing::debug!(problem, "balancer command is no longer valid")
                }
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(())
    }

    async fn maintain_metadata(self: Arc<Self>) -> StepResult {
        self.metadata.bootstrap_if_needed().await?;
        self.metadata.announce().await
    }

    /// Reconciles the local replicas with the newest map.
    pub(crate) async fn apply_latest_map(&self) -> Result<(), StartError> {
        let map = self.map();
        self.reconcile(&map).await?;
        self.metadata.reconciled.fetch_max(map.revision, Ordering::Relaxed);
        Ok(())
    }

    /// Reconciles when a newer map arrives or the last attempt failed.
    async fn reconcile_next(self: Arc<Self>) -> StepResult {
        let known = self.metadata.reconciled.load(Ordering::Relaxed);
        let mut map = self.watch_map();
        let newer = timeout(MAP_WAIT_TIMEOUT, map.wait_for(|map| map.revision > known)).await.is_ok();
        let result = match newer {
            true => self.apply_latest_map().await,
            false => self.replicas().remove_erased_in_time(&self.map()).await,
        };
        if result.is_err() {
            sleep(RETRY_DELAY).await;
        }
        result.map_err(|error| error.to_string())
    }
}
