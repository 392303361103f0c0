//! The state that the tasks of one node share about one attempt of a conversion. The target keyspace's id identifies
//! the attempt.

use super::wire::{Failure, Report};
use crate::metadata::{ClusterMap, Conversion, ConversionStep, KeyspaceRow, ShardRow};
use bytes::Bytes;
use kvorum_api::{NodeId, ShardId};
use kvorum_storage::fence::Fence;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
};
use tokio::{
    sync::{Notify, Semaphore},
    time::Instant,
};

/// The most scan steps and change steps that a node runs at once for an attempt. These limits bound the node's memory,
/// whatever the number of shards.
const SCAN_STEPS_MAX: usize = 4;
const CHANGE_STEPS_MAX: usize = 16;

/// A step of the first pass has a larger piece, and counts as this many scan steps.
pub(super) const COPY_STEP_PERMITS: u32 = 2;

pub(super) struct Attempt {
    /// The first cluster map on this node that listed the attempt. It stays valid for routing, because neither keyspace
    /// moves or splits during a conversion.
    pub(super) map: Arc<ClusterMap>,
    pub(super) source: KeyspaceRow,
    pub(super) target: KeyspaceRow,
    /// The shards of the target, in placement order.
    target_shards: Vec<ShardRow>,
    pub(super) copiers: BTreeMap<ShardId, Arc<CopierHandle>>,
    /// Held while a copier claims the target, so that the node sends one claim command for all its copiers.
    pub(super) claiming: tokio::sync::Mutex<()>,
    /// [`Conversion::rate`] as last read.
    rate: AtomicU64,
    /// How many copiers of all nodes share the rate. Never 0.
    pub(super) scanners: AtomicU32,
    pub(super) scan_permits: Semaphore,
    pub(super) change_permits: Semaphore,
    /// The start count that each node last reported for its loaders. A loader refuses a batch with another count.
    pub(super) loader_starts: Mutex<BTreeMap<NodeId, u64>>,
    /// See [`Report::setback`].
    pub(super) setback: Mutex<Option<String>>,
}

/// The part of a copier that other tasks see.
#[derive(Default)]
pub(super) struct CopierHandle {
    pub(super) state: Mutex<CopierState>,
    pub(super) wake: Notify,
}

#[derive(Default)]
pub(super) struct CopierState {
    pub(super) stage: Stage,
    pub(super) copied_bytes: u64,
    pub(super) estimated_bytes: u64,
    pub(super) lag_changes: u64,
    /// The target has every change from before this time. `None` while the copier is idle.
    pub(super) behind_since: Option<Instant>,
    pub(super) steps: u64,
    /// When the rate allows the next piece of a pass.
    pub(super) paced_until: Option<Instant>,
    pub(super) obstacle: Option<Failure>,
    /// The fence under which the local replica has had its last write.
    pub(super) drain_requested: Fence,
    /// The fence under which the copier has sent its last batch.
    pub(super) drained: Fence,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Copying,
    Comparing,
    Following,
}

impl Attempt {
    pub(super) fn new(map: &Arc<ClusterMap>, step: ConversionStep, me: NodeId) -> Option<Self> {
        let shards = map.shards_of(step.source);
        let own = shards.iter().filter(|row| map.worker_of(row.shard) == Some(me));
        let source = map.keyspaces.get(&step.source)?;
        Some(Attempt {
            map: map.clone(),
            source: source.clone(),
            target: map.keyspaces.get(&step.target)?.clone(),
            target_shards: map.shards_of(step.target).into_iter().cloned().collect(),
            copiers: own.map(|row| (row.shard, Arc::default())).collect(),
            claiming: tokio::sync::Mutex::new(()),
            rate: AtomicU64::new(source.options.convert.conversion.as_ref()?.rate),
            scanners: AtomicU32::new(shards.len().max(1) as u32),
            scan_permits: Semaphore::new(SCAN_STEPS_MAX),
            change_permits: Semaphore::new(CHANGE_STEPS_MAX),
            loader_starts: Mutex::default(),
            setback: Mutex::default(),
        })
    }

    /// Returns the attempt's step and conversion in `map`, or a failure if the attempt has ended.
    pub(super) fn state_in(&self, map: &ClusterMap) -> Result<(ConversionStep, Conversion), Failure> {
        let row = map.keyspaces.get(&self.source.id);
        let state = row.and_then(|row| row.conversion_step().zip(row.options.convert.conversion.clone()));
        state.filter(|(step, _)| step.target == self.target.id).ok_or_else(|| Failure::retry("the attempt has ended"))
    }

    /// Adopts a changed rate limit, and ends the copiers' waits that were computed from the old rate. After a large row
    /// such a wait can take minutes.
    pub(super) fn follow_rate(&self, map: &ClusterMap) {
        let Ok((_, Conversion { rate, .. })) = self.state_in(map) else { return };
        if self.rate.swap(rate, Ordering::Relaxed) != rate {
            for copier in self.copiers.values() {
                copier.state.lock().paced_until = None;
                copier.wake.notify_one();
            }
        }
    }

    /// The bytes a second that one copier may scan; `None` without a limit.
    pub(super) fn rate_share(&self) -> Option<u64> {
        match self.rate.load(Ordering::Relaxed) {
            0 => None,
            rate => Some(rate.div_ceil(self.scanners.load(Ordering::Relaxed).into())),
        }
    }

    /// The target's shard and placement key for a placement key of the source.
    pub(super) fn route(&self, key: &Bytes) -> (ShardId, Bytes) {
        let placed = self.target.sharding.placement_key(&self.source.sharding.key(key));
        let after = self.target_shards.partition_point(|row| row.range.start <= placed);
        (self.target_shards[after - 1].shard, placed)
    }

    /// The reverse of [`Attempt::route`].
    pub(super) fn source_key(&self, key: &Bytes) -> Bytes {
        self.source.sharding.placement_key(&self.target.sharding.key(key))
    }

    pub(super) fn report(&self) -> Report {
        let mut report = Report { setback: self.setback.lock().clone(), ..Report::default() };
        for copier in self.copiers.values() {
            report.add(copier.state.lock().report());
        }
        report
    }
}

impl CopierState {
    pub(super) fn is_paced(&self) -> bool {
        self.stage != Stage::Following && self.paced_until.is_some_and(|until| until > Instant::now())
    }

    fn report(&self) -> Report {
        let is_copying = self.stage == Stage::Copying;
        Report {
            copying: is_copying.into(),
            comparing: (self.stage == Stage::Comparing).into(),
            copied_bytes: self.copied_bytes,
            total_bytes: if is_copying { self.estimated_bytes.max(self.copied_bytes) } else { self.copied_bytes },
            lag_changes: self.lag_changes,
            lag_ms: self.behind_since.map_or(0, |since| since.elapsed().as_millis() as u64),
            steps: self.steps,
            is_paced: self.is_paced(),
            obstacle: self.obstacle.clone(),
            setback: None,
        }
    }
}
