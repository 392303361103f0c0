//! Online conversion: copies a keyspace into a hidden one of another mode or sharding, which then takes its name.
//!
//! - `copier`, with `rows`, `piece_size`, `sender` and `checkpoint`: one task for each source shard, on a node with a
//!   replica of it.
//! - `driver`: on the metadata leader, pauses the keyspace and swaps it.
//! - `participant`, `calls`, `wire`: the calls that the copiers and the driver send to other nodes.
//!
//! `docs/internals/conversion.md` has the protocol.
//!
//! **Invariant.** The tasks of an attempt run while this node's map lists it. Only the map decides how it ends.

mod attempt;
mod calls;
mod checkpoint;
mod clients;
mod copier;
mod driver;
mod local;
mod participant;
mod piece_size;
mod rows;
mod sender;
mod wire;

pub use wire::Capacity;

use crate::{
    metadata::{ClusterMap, ConvertCommand, KeyspaceRow, MetadataService, Predecessor},
    replicas::ReplicaRegistry,
    shared::worker::StepResult,
    txn::Transactions,
};
use attempt::Attempt;
use bytes::Bytes;
use calls::{call, call_each, gather, required_nodes};
use checkpoint::Checkpoints;
use futures::future::{join_all, try_join_all};
use kvorum_api::{AdminError, Effect, KeyspaceId, Mode, ShardId, Stamp};
use kvorum_storage::{
    StorageError,
    fence::{Fence, FenceLevel},
};
use parking_lot::Mutex;
use participant::{Participant, time_left};
use sender::Sender;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use wire::{Answer, Call, Failure, Request, encode_response};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The pause after no node could list the clients of an old shard.
const LISTING_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How long a check waits for a node or a leader that may be about to answer.
const CHECK_RETRY_MAX: Duration = Duration::from_secs(3);

/// How far a conversion is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// `copying`, `comparing`, `following` or `paused`; `none` if the keyspace is not being converted.
    pub stage: &'static str,
    pub copied_bytes: u64,
    /// The bytes to copy in all. This is an estimate until the first pass has ended.
    pub total_bytes: u64,
    /// The changes that are still to be copied.
    pub lag_changes: u64,
    /// A description of what holds the conversion up; empty if nothing does.
    pub waits_for: String,
}

/// A node's conversion service. Its methods work on any node.
pub struct Conversions {
    node: Arc<Participant>,
    /// The driver and the local copiers of each attempt, by its target.
    tasks: Mutex<BTreeMap<KeyspaceId, JoinSet<()>>>,
    /// When this process first saw each predecessor. The time is monotonic, so that a jump of the wall clock cannot
    /// release a predecessor early.
    predecessors: Mutex<BTreeMap<KeyspaceId, Instant>>,
    /// The task that lists the clients of predecessors, while one is needed.
    listing: Mutex<JoinSet<()>>,
}

impl Conversions {
    pub(crate) fn new(
        replicas: &Arc<ReplicaRegistry>,
        metadata: &Arc<MetadataService>,
        transactions: &Arc<Transactions>,
        boot_nonce: u64,
    ) -> Self {
        let node = Participant {
            context: replicas.context.clone(),
            replicas: replicas.clone(),
            metadata: metadata.clone(),
            transactions: transactions.clone(),
            checkpoints: Checkpoints::new(replicas.context.clone()),
            boot_nonce,
            attempts: Mutex::default(),
        };
        Conversions {
            node: Arc::new(node),
            tasks: Mutex::default(),
            predecessors: Mutex::default(),
            listing: Mutex::default(),
        }
    }

    /// Checks on every node for obstacles to a conversion that the cluster map cannot show. Returns the estimated bytes
    /// of one copy of the keyspace.
    ///
    /// # Errors
    /// A node is down or its disk is full, or the keyspace holds what a conversion to this target cannot carry over.
    pub async fn check(&self, source: KeyspaceId, target: Capacity, time_limit: Duration) -> Result<u64, AdminError> {
        let began = Instant::now();
        let map = self.node.metadata.map();
        let row = keyspace_row(&map, source)?;
        if row.is_converting() {
            return Ok(self.progress(source, time_limit).await.total_bytes);
        }
        let nodes = &required_nodes(&map) | &map.nodes_of(source);
        let check = Call::Check { source, revision: map.revision, target };
        let why = loop {
            match try_join_all(call_each(&self.node, &nodes, &check, time_left(began + time_limit))).await {
                Ok(answers) => {
                    let size = |answer: &Answer| if let Answer::Size(bytes) = answer { *bytes } else { 0 };
                    return Ok(answers.iter().map(size).sum());
                }
                Err(Failure::Retry(_)) if began.elapsed() < CHECK_RETRY_MAX.min(time_limit / 2) => {}
                Err(Failure::Retry(why)) => break format!("{why}: a conversion needs every node and replica to be up"),
                Err(failure) => break failure.to_string(),
            }
            sleep(RETRY_INTERVAL).await;
        };
        Err(AdminError::Invalid { field: "name", problem: format!("{} cannot be converted, because {why}", row.name) })
    }

    /// Asks the nodes how far the conversion of `source` is.
    pub async fn progress(&self, source: KeyspaceId, time_limit: Duration) -> Progress {
        let map = self.node.metadata.map();
        let row = map.keyspaces.get(&source);
        let state = row.and_then(|row| row.conversion_step().zip(row.options.convert.conversion.as_ref()));
        let Some((step, conversion)) = state else { return Progress { stage: "none", ..Progress::default() } };
        let report = gather(&self.node, step, 0, time_limit).await;
        let stage = match (report.copying, report.comparing) {
            _ if step.fence.is_closed() => "paused",
            (0, 0) => "following",
            (0, _) => "comparing",
            _ => "copying",
        };
        Progress {
            stage,
            copied_bytes: report.copied_bytes,
            total_bytes: report.total_bytes,
            lag_changes: report.lag_changes,
            waits_for: driver::waits_for(&report, conversion).unwrap_or_default(),
        }
    }

    /// Waits until the fence in the map holds: in the log of every CP shard, with no earlier write still to be
    /// resolved, or on every AP replica.
    ///
    /// # Errors
    /// `Unavailable`, which names a shard or node that lacks the fence. The fence still reaches it later, without
    /// another call.
    pub async fn wait_for_fence(&self, keyspace: KeyspaceId, time_limit: Duration) -> Result<(), AdminError> {
        let deadline = Instant::now() + time_limit;
        let unavailable = |why: String| AdminError::Unavailable {
            why: format!("the setting is saved, but not yet in force everywhere: {why}"),
            effect: Effect::Unknown,
        };
        Box::pin(self.node.metadata.catch_up(time_limit)).await.map_err(|error| unavailable(error.to_string()))?;
        loop {
            // A split or a move may change the replicas between tries.
            let map = self.node.metadata.map();
            match self.spread_fence(&map, keyspace_row(&map, keyspace)?, deadline).await {
                Ok(()) => return Ok(()),
                Err(why) if time_left(deadline) <= 2 * RETRY_INTERVAL => return Err(unavailable(why.to_string())),
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn spread_fence(&self, map: &ClusterMap, row: &KeyspaceRow, deadline: Instant) -> Result<(), Failure> {
        let fence = row.options.convert.fence;
        // A keyspace that never had a fence needs no calls, and the cluster's feature version may be too low for them.
        if fence == Fence::default() {
            return Ok(());
        }
        let mut logs = Vec::new();
        let mut calls = Vec::new();
        for shard in map.shards_of(row.id) {
            if row.mode == Mode::Cp {
                logs.push(self.log_fence(shard.shard, fence, deadline));
                continue;
            }
            for replica in &shard.replicas {
                let request = Call::Fence { shard: shard.shard, fence };
                calls.push(call(&self.node, replica.node, request, time_left(deadline)));
            }
        }
        try_join_all(logs).await?;
        join_all(calls).await.into_iter().try_for_each(|response| response.map(drop))
    }

    async fn log_fence(&self, shard: ShardId, fence: Fence, deadline: Instant) -> Result<(), Failure> {
        Box::pin(self.node.transactions.fence(shard, fence, Stamp::default(), time_left(deadline))).await?;
        if fence.level() == FenceLevel::Open {
            return Ok(());
        }
        // The fence refuses the writes of later transactions, so only the intents that exist now have to be resolved.
        Ok(Box::pin(self.node.transactions.wait_for_intents(shard, time_left(deadline))).await?)
    }

    /// Serves a call from another node.
    pub(crate) async fn handle(&self, payload: Bytes) -> Result<Bytes, StorageError> {
        let Request { timeout_ms, call } = Request::decode(payload)?;
        Ok(encode_response(&self.node.serve(call, Duration::from_millis(timeout_ms)).await))
    }

    /// Starts and ends tasks as the map says, and releases the predecessors whose time is over. Called every 250 ms.
    pub(crate) async fn maintain(&self) -> StepResult {
        let map = self.node.metadata.map();
        self.follow_map(&map);
        self.update_client_lists(&map);
        if let Some(predecessor) = self.due_predecessor(&map)
            && self.node.metadata.is_leader()
        {
            driver::command(&self.node, ConvertCommand::Forget { predecessor }).await?;
        }
        Ok(())
    }

    fn follow_map(&self, map: &Arc<ClusterMap>) {
        let mut tasks = self.tasks.lock();
        let mut attempts = self.node.attempts.lock();
        attempts.retain(|_, attempt| attempt.state_in(map).is_ok());
        tasks.retain(|target, _| attempts.contains_key(target));
        for step in map.keyspaces.values().filter_map(KeyspaceRow::conversion_step) {
            let running = tasks.entry(step.target).or_default();
            if !running.is_empty() {
                continue;
            }
            let Some(attempt) = Attempt::new(map, step, self.node.context.me()).map(Arc::new) else { continue };
            running.spawn(driver::run(self.node.clone(), attempt.clone()));
            for shard in attempt.copiers.keys() {
                running.spawn(copier::run(Sender::new(self.node.clone(), attempt.clone(), *shard)));
            }
            attempts.insert(step.target, attempt);
        }
        for attempt in attempts.values() {
            attempt.follow_rate(map);
        }
    }

    /// Drops the lists of clients that no request needs any more, and starts to fetch those that are missing.
    fn update_client_lists(&self, map: &ClusterMap) {
        let is_old = |shard| map.shards.get(&shard).is_some_and(|row| map.is_predecessor(row.keyspace));
        self.node.transactions.client_lists().retain(|shard| map.is_converting(shard) || is_old(shard));
        let mut listing = self.listing.lock();
        while listing.try_join_next().is_some() {}
        if !listing.is_empty() {
            return;
        }
        for old in map.keyspaces.values().flat_map(|row| &row.options.convert.predecessors) {
            let Predecessor { keyspace, fence, .. } = *old;
            if !clients::unlisted(&self.node, map, keyspace, fence).is_empty() {
                let node = self.node.clone();
                listing.spawn(async move {
                    if !clients::list_all(&node, keyspace, fence).await {
                        sleep(LISTING_RETRY_INTERVAL).await;
                    }
                });
            }
        }
    }

    fn due_predecessor(&self, map: &ClusterMap) -> Option<KeyspaceId> {
        let mut first_seen = self.predecessors.lock();
        first_seen.retain(|keyspace, _| map.is_predecessor(*keyspace));
        for predecessor in map.keyspaces.values().flat_map(|row| &row.options.convert.predecessors) {
            let since = first_seen.entry(predecessor.keyspace).or_insert_with(Instant::now);
            if since.elapsed() >= Duration::from_millis(Predecessor::KEEP_MS) {
                return Some(predecessor.keyspace);
            }
        }
        None
    }

    /// Ends all tasks. The node's workers must have stopped.
    pub(crate) async fn stop(&self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        let listing = std::mem::take(&mut *self.listing.lock());
        for mut running in tasks.into_values().chain([listing]) {
            running.shutdown().await;
        }
    }
}

fn keyspace_row(map: &ClusterMap, id: KeyspaceId) -> Result<&KeyspaceRow, AdminError> {
    map.keyspaces.get(&id).ok_or_else(|| AdminError::NotFound { what: format!("keyspace with the id {id}") })
}
