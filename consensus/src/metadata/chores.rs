//! What a node does for the metadata without being asked.
//!
//! ```text
//!   map        as it comes   follows the newest map
//!   reconcile  as it comes   brings the replicas here in line with the newest map
//!   metadata   250 ms        founds what is not founded, says where this node is
//!   operators  250 ms        the shards led here take the next step of what is being done to them
//!   balancer   1 s           where the metadata is led: nodes are weighed, what should be done next is asked for
//! ```

use super::{
    ClusterMap, DryRun, METADATA_GROUP, METADATA_SHARD, MetadataCommand, MetadataReply, ShardStage, balance::balance,
};
use crate::{
    groups::{Assignment, CpReplica},
    node::{Node, StartError},
    peers::{Incoming, VerifiedRequest},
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

/// After a failure.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// How long telling which shards are ready may take before it is tried again.
const READY_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long one change that the balancer asks for may take.
const BALANCE_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Shards that are told of at once.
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

    /// Waits until the map here shows everything that was agreed before this call. Many at once cost no more than one.
    ///
    /// # Errors
    /// Why that is not certain.
    pub async fn catch_up_with_map(&self, time_limit: Duration) -> Result<(), String> {
        self.metadata.catch_up(time_limit).await
    }

    /// Changes the map, wherever the metadata is led.
    ///
    /// # Errors
    /// What cannot be, or `Unavailable` with its effect.
    pub async fn change_metadata(
        &self,
        command: MetadataCommand,
        time_limit: Duration,
    ) -> Result<MetadataReply, AdminError> {
        self.metadata.command(command, time_limit).await
    }

    /// What a change of the map would lead to; nothing is changed.
    ///
    /// # Errors
    /// As the change itself.
    pub async fn dry_run(&self, command: MetadataCommand, time_limit: Duration) -> Result<DryRun, AdminError> {
        self.metadata.dry_run(command, time_limit).await
    }

    /// About how many bytes of rows each replica here has.
    pub async fn local_shard_sizes(&self) -> BTreeMap<ShardId, u64> {
        self.metadata.local_shard_sizes().await
    }

    /// What the balancer would do and cannot, and why; nothing where the metadata is not led.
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

    /// Answers another node about the metadata.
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

    /// The replica of group 0 that is here, by a map or, if that is too old to know it, by the journal.
    pub(crate) fn metadata_assignment(&self, map: &ClusterMap) -> Option<Assignment> {
        let recorded = self.replicas.recorded_owner(METADATA_GROUP, &[]);
        let config = self.metadata.shard_config(map, recorded)?;
        let stage = if map.is_bootstrapped() { ShardStage::Ready } else { ShardStage::Creating };
        let is_operated = map.operator_of(METADATA_SHARD).is_some();
        Some(Assignment { config, stage, preferred_leader: None, is_pinned: true, has_operator: is_operated })
    }

    /// Holds the replica of group 0 that a map places here.
    pub(crate) async fn reconcile_metadata(&self, map: &ClusterMap) -> Result<(), StartError> {
        let _no_takeover = self.takeover_lock.lock().await;
        self.reconcile_metadata_locked(map).await
    }

    /// The same, for whoever sees to it that nothing is handed down meanwhile.
    pub(crate) async fn reconcile_metadata_locked(&self, map: &ClusterMap) -> Result<(), StartError> {
        if let Some(assignment) = self.metadata_assignment(map) {
            self.replicas.open_or_update(assignment, map.counters.serial).await?;
        }
        self.attach_metadata_replica(map).await;
        Ok(())
    }

    /// Whoever holds a replica of group 0 follows and changes the map through it, unless the map has dropped it: also
    /// one that the map takes for a newcomer, or does not know yet, for it may lead, and nobody else could say
    /// otherwise.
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

    /// Asks for what the balancer advises, if the metadata is led here.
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
                // The map has changed since: the next round looks at it anew.
                Err(AdminError::Invalid { problem, .. }) => tracing::debug!(problem, "advice came too late"),
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(())
    }

    async fn maintain_metadata(self: Arc<Self>) -> StepResult {
        self.metadata.bootstrap_if_needed().await?;
        self.metadata.announce().await
    }

    /// Brings the replicas here in line with the newest map.
    pub(crate) async fn apply_latest_map(&self) -> Result<(), StartError> {
        let map = self.map();
        self.reconcile(&map).await?;
        self.metadata.reconciled.fetch_max(map.revision, Ordering::Relaxed);
        Ok(())
    }

    /// One step: as soon as there is a newer map, or the last could not be taken in wholly.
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
