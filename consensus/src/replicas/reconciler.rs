//! Applies each new cluster map to this node: its replicas, its metadata replica and the addresses in leader hints.
//!
//! **Invariant.** A map's serial is durable before anything is erased for it, so that an older map cannot create the
//! erased replica again.

use super::{Assignment, CpReplica, ReplicaRegistry, split::Lineage};
use crate::{
    hard_state::HardStateWriter,
    metadata::{ClusterMap, METADATA_GROUP, METADATA_SHARD, MetadataService, ShardStage},
    replicator::Replicator,
    shared::{config::ShardConfig, context::NodeContext, error::StartError, worker::StepResult},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// How long one step waits for a newer map.
const MAP_WAIT_TIMEOUT: Duration = Duration::from_millis(500);

/// Delay after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Keeps the local replicas in line with the map.
pub(crate) struct Reconciler {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) replicas: Arc<ReplicaRegistry>,
    pub(crate) metadata: Arc<MetadataService>,
    pub(crate) hard_state: Arc<HardStateWriter>,
    /// Held while the local metadata replica is created or taken over, and while nodes are being fenced.
    pub(crate) takeover_lock: tokio::sync::Mutex<()>,
    is_open: AtomicBool,
    /// The revision that the local replicas have been reconciled with.
    reconciled: AtomicU64,
}

impl Reconciler {
    pub(crate) fn new(
        replicas: Arc<ReplicaRegistry>,
        metadata: Arc<MetadataService>,
        hard_state: Arc<HardStateWriter>,
    ) -> Self {
        Reconciler {
            context: Arc::clone(&replicas.context),
            replicas,
            metadata,
            hard_state,
            takeover_lock: tokio::sync::Mutex::default(),
            is_open: AtomicBool::new(false),
            reconciled: AtomicU64::new(0),
        }
    }

    /// Opens the statically configured shards and the replicas of the map that the node starts with.
    pub(crate) async fn open(&self, static_shards: &[ShardConfig]) -> Result<(), StartError> {
        for config in static_shards {
            self.replicas.open_pinned(config.clone(), ShardStage::Creating).await?;
        }
        let map = self.metadata.map();
        self.update_addresses(&map);
        // If a former replica is not destroyed yet, the reconcile task creates this one later.
        if let Some(assignment) = self
            .metadata_assignment(&map)
            .filter(|assignment| self.replicas.check_can_open(assignment, map.counters.serial).is_ok())
        {
            self.replicas.open_or_update(assignment, map.counters.serial).await?;
        }
        self.attach_metadata_replica(&map).await;
        self.replicas.open_initial(&map).await?;
        self.replicas.finish_handovers(&self.metadata);
        self.is_open.store(true, Ordering::Release);
        Ok(())
    }

    /// Whether [`Reconciler::open`] has finished. Until then the node does not answer handshakes.
    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    /// Reconciles the local replicas, and the addresses used in leader hints, with `map`. A map older than the last one
    /// has no effect.
    ///
    /// # Errors
    /// The first replica that could not be created or destroyed; the others are reconciled.
    pub(crate) async fn reconcile(&self, map: &ClusterMap) -> Result<(), StartError> {
        self.update_addresses(map);
        if self.replicas.would_erase(map) {
            self.replicas.record_erased_serial(map.counters.serial);
            self.hard_state.persist_erased_serial(map.counters.serial, &self.context.hlc, &self.context.peers).await?;
        }
        self.attach_metadata_replica(map).await;
        let reconciled = self.replicas.reconcile(map).await;
        self.replicas.finish_handovers(&self.metadata);
        let metadata_result = self.reconcile_metadata(map).await;
        reconciled.and(metadata_result)
    }

    fn update_addresses(&self, map: &ClusterMap) {
        if !map.nodes.is_empty() {
            let addresses = map.nodes.values().map(|row| (row.node, row.client.clone())).collect();
            self.context.addresses.store(Arc::new(addresses));
        }
    }

    /// The assignment of the local metadata replica, from the map or, if that is too old, from the journal.
    fn metadata_assignment(&self, map: &ClusterMap) -> Option<Assignment> {
        // Without a map, nothing else tells that a replica is being erased.
        let recorded = self.replicas.recorded_owner(METADATA_GROUP, &[]).filter(|owner| *owner != crate::NO_OWNER);
        let config = self.metadata.shard_config(map, recorded)?;
        let stage = if map.is_bootstrapped() { ShardStage::Ready } else { ShardStage::Creating };
        let is_operated = map.operator_of(METADATA_SHARD).is_some();
        Some(Assignment {
            config,
            stage,
            preferred_leader: None,
            is_pinned: true,
            has_operator: is_operated,
            indexes: Vec::new(),
            lineage: Lineage::default(),
        })
    }

    /// Creates or updates the local metadata replica according to `map`.
    async fn reconcile_metadata(&self, map: &ClusterMap) -> Result<(), StartError> {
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
    async fn attach_metadata_replica(&self, map: &ClusterMap) {
        let held = self.replicas.get(METADATA_GROUP);
        let attached = held.filter(|replica: &Arc<CpReplica>| !map.has_dropped(METADATA_SHARD, replica.id()));
        if attached.is_some() != self.metadata.has_local_replica() {
            let local_replica = attached.map(|replica| {
                let shard = Arc::clone(replica.shard());
                (replica as Arc<dyn Replicator>, shard)
            });
            self.metadata.set_local_replica(local_replica).await;
        }
    }

    /// Reconciles the local replicas with the newest map.
    async fn apply_latest_map(&self) -> Result<(), StartError> {
        let map = self.metadata.map();
        self.reconcile(&map).await?;
        self.reconciled.fetch_max(map.revision, Ordering::Relaxed);
        Ok(())
    }

    /// Reconciles when a newer map arrives, a replica becomes sealed, or the last attempt failed.
    pub(crate) async fn reconcile_next(&self) -> StepResult {
        let known = self.reconciled.load(Ordering::Relaxed);
        let mut map = self.metadata.watch();
        let seal_signal = &self.replicas.instances.seal_signal;
        let newer = tokio::select! {
            biased;
            newer = timeout(MAP_WAIT_TIMEOUT, map.wait_for(|map| map.revision > known)) => newer.is_ok(),
            () = seal_signal.wait() => false,
        };
        let has_new_seal = seal_signal.take();
        let result = match newer || has_new_seal {
            true => self.apply_latest_map().await,
            false => self.replicas.remove_erased_in_time(&self.metadata.map()).await,
        };
        if result.is_err() {
            if has_new_seal {
                seal_signal.raise();
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(result?)
    }
}
