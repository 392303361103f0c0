//! Serves the calls of a conversion on this node's replicas and copiers.
//!
//! **Invariant.** A call about an attempt is answered only if this node knows the attempt, and so all of its replicas.
//! The fence comes with the call, so that no step of a pause waits for the map.

use super::{
    attempt::{Attempt, CopierHandle},
    checkpoint::Checkpoints,
    clients,
    local::LocalReplica,
    rows::{self, PIECE_BYTES},
    wire::{Answer, Call, Capacity, Failure, Frontier, Response},
};
use crate::{
    ap::LoadError,
    metadata::{ClusterMap, ConversionStep, MetadataService, ShardStage},
    replicas::ReplicaRegistry,
    shared::context::NodeContext,
    txn::Transactions,
};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, join, try_join_all};
use kvorum_api::{KeyspaceId, Mode, ShardId, Stamp};
use kvorum_storage::{
    ColumnFamily, CpShard,
    backup::CopyBatch,
    fence::{Fence, FenceLevel},
    keys, planted,
    txn::PendingState,
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How long the pause waits for the list of the source's clients. A longer list is completed after the swap.
const LISTING_TIME_MAX: Duration = Duration::from_millis(100);

/// The longest time for which a call is served, whatever timeout its sender requests.
const TIMEOUT_MAX: Duration = Duration::from_secs(3_600);

pub(super) struct Participant {
    pub(super) context: Arc<NodeContext>,
    pub(super) replicas: Arc<ReplicaRegistry>,
    pub(super) metadata: Arc<MetadataService>,
    pub(super) transactions: Arc<Transactions>,
    pub(super) checkpoints: Checkpoints,
    pub(super) boot_nonce: u64,
    /// The attempts that this node knows, by their target keyspaces.
    pub(super) attempts: Mutex<BTreeMap<KeyspaceId, Arc<Attempt>>>,
}

pub(super) fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// Polls `check` while it returns `Failure::Retry`. At the deadline that failure is returned, which describes what was
/// still missing.
async fn wait_for<T>(deadline: Instant, check: impl Fn() -> Result<T, Failure>) -> Result<T, Failure> {
    loop {
        match check() {
            Err(Failure::Retry(_)) if Instant::now() < deadline => {}
            result => return result,
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl Participant {
    pub(super) fn serve(&self, call: Call, timeout: Duration) -> BoxFuture<'_, Response> {
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        match call {
            Call::Status { target, scanners } => std::future::ready(self.status(target, scanners)).boxed(),
            Call::Prepare(step) => self.prepare(step, deadline).boxed(),
            Call::Close(step) => self.close(step, deadline).boxed(),
            Call::Drain(step, closed) => self.drain(step, closed, deadline).boxed(),
            Call::Seal(step, loaded) => self.seal(step, loaded, deadline).boxed(),
            Call::Load { shard, start, batch } => self.load(shard, start, batch, deadline).boxed(),
            Call::Digests { shard, keys } => self.digests(shard, keys, deadline).boxed(),
            Call::Check { source, revision, target } => self.check(source, revision, target, deadline).boxed(),
            Call::Clients { shard, fence, from } => clients::serve(self, shard, fence, from).boxed(),
            Call::Fence { shard, fence } => Box::pin(async move {
                self.raise_fence(shard, fence, Stamp::default(), deadline).await.map(|()| Answer::Done)
            }),
        }
    }

    pub(super) fn replica(&self, shard: ShardId) -> Result<LocalReplica, Failure> {
        let cp = self.replicas.get(shard.into()).map(LocalReplica::Cp);
        let found = cp.or_else(|| self.replicas.ap_replica(shard).map(LocalReplica::Ap));
        found.ok_or_else(|| self.not_yet(&format!("opened its replica of shard {shard}")))
    }

    fn attempt(&self, target: KeyspaceId) -> Result<Arc<Attempt>, Failure> {
        self.attempts.lock().get(&target).cloned().ok_or_else(|| self.not_yet("learned of the conversion"))
    }

    fn not_yet(&self, what: &str) -> Failure {
        Failure::Retry(format!("node {} has not {what} yet", self.context.me()))
    }

    /// The serving shards of these keyspaces that have a replica here.
    fn held(&self, map: &ClusterMap, keyspaces: &[KeyspaceId]) -> Vec<ShardId> {
        let shards = map.serving_shards().filter(|row| keyspaces.contains(&row.keyspace)).map(|row| row.shard);
        shards.filter(|shard| map.replica_on(*shard, self.context.me()).is_some()).collect()
    }

    fn is_worker(&self, shard: ShardId) -> bool {
        self.metadata.map().worker_of(shard) == Some(self.context.me())
    }

    fn frontier(&self, shards: &[ShardId]) -> Result<Frontier, Failure> {
        let mut frontier = Frontier { stamp: self.context.hlc.now_advertised(), ..Frontier::default() };
        for shard in shards {
            frontier.join(self.replica(*shard)?.frontier()?);
        }
        Ok(frontier)
    }

    /// The highest `first_sent` in the CP shards that this node copies.
    async fn first_sent_ms(&self, attempt: &Attempt) -> Result<u64, Failure> {
        let mut highest_ms: u64 = 0;
        for shard in attempt.copiers.keys() {
            let LocalReplica::Cp(replica) = self.replica(*shard)? else { continue };
            let store = replica.shard().clone();
            highest_ms = highest_ms.max(self.context.env.blocking.run(move || store.first_sent_ms_max()).await?);
        }
        Ok(highest_ms)
    }

    /// The size on disk of the local replica's rows and pages, from the placement key `start` on.
    pub(super) async fn estimate_bytes(&self, map: &ClusterMap, shard: ShardId, start: Bytes) -> u64 {
        let Some(mut row) = map.shards.get(&shard).cloned() else { return 0 };
        row.range.start = row.range.start.max(start);
        let engine = self.context.env.engine.clone();
        let estimate = move || {
            let rows = engine.estimate(ColumnFamily::Data, &[keys::data_range(row.keyspace, &row.range)]);
            let pages = engine.estimate(ColumnFamily::Locks, &[keys::pages_range(row.keyspace, &row.range)]);
            rows[0] + pages[0]
        };
        self.context.env.blocking.run(estimate).await
    }

    fn status(&self, target: KeyspaceId, scanners: u32) -> Response {
        let attempt = self.attempt(target)?;
        if scanners > 0 {
            attempt.scanners.store(scanners, Ordering::Relaxed);
        }
        let mut report = attempt.report();
        report.obstacle = report.obstacle.take().max(self.check_health().err());
        Ok(Answer::Status(report))
    }

    fn check_health(&self) -> Result<(), Failure> {
        let me = self.context.me();
        let causes = self.context.health.causes();
        if causes.disk_full.is_some() {
            return Err(Failure::Cancel(format!("the disk of node {me} is full: add space, and convert again")));
        }
        if causes.poisoned.is_some() || causes.damaged.is_some() {
            return Err(Failure::Retry(format!("node {me} has a storage fault: see `kvctl doctor`")));
        }
        Ok(())
    }

    pub(super) fn check_clock(&self) -> Result<(), Failure> {
        match self.context.health.time_doubt() {
            Some(why) => Err(Failure::Retry(format!("the clock of node {} is in doubt: {why}", self.context.me()))),
            None => Ok(()),
        }
    }

    async fn prepare(&self, step: ConversionStep, deadline: Instant) -> Response {
        let attempt = self.attempt(step.target)?;
        // A removed replica that is not erased yet would not be closed by the pause, and would serve stale reads after
        // a restart with an old map.
        if self.replicas.would_erase(&self.metadata.map()) {
            return Err(self.not_yet("erased the replicas that were removed from it"));
        }
        let shards = self.held(&attempt.map, &[step.source, step.target]);
        if shards.is_empty() {
            return Ok(Answer::Done);
        }
        // The seal raises the target's stamps to this node's time, so a wrong clock would spread to the target's
        // versions.
        self.check_clock()?;
        self.frontier(&shards)?;
        self.catch_up(&shards, deadline).await?;
        // The first call scans the deduplication tables. It is made now, so that the drain need not scan during the
        // pause.
        self.first_sent_ms(&attempt).await?;
        self.context.flush().await?;
        Ok(Answer::Done)
    }

    async fn catch_up(&self, shards: &[ShardId], deadline: Instant) -> Result<(), Failure> {
        let mut barriers = Vec::new();
        for shard in shards {
            let replica = self.replica(*shard)?;
            barriers.push(async move { replica.catch_up(time_left(deadline)).await });
        }
        try_join_all(barriers).await.map(drop)
    }

    /// Returns once the local replica has the fence. In CP the shard's worker logs it.
    async fn raise_fence(&self, shard: ShardId, fence: Fence, floor: Stamp, deadline: Instant) -> Result<(), Failure> {
        let replica = self.replica(shard)?;
        if let LocalReplica::Ap(replica) = &replica {
            return Box::pin(replica.raise_fence(fence, floor)).await.map_err(Failure::retry);
        }
        if self.is_worker(shard) {
            Box::pin(self.transactions.fence(shard, fence, floor, time_left(deadline))).await?;
        }
        let lacking = self.not_yet(&format!("applied the fence of shard {shard}"));
        wait_for(deadline, || if replica.fence() >= fence { Ok(()) } else { Err(lacking.clone()) }).await
    }

    async fn raise_fences(
        &self,
        shards: &[ShardId],
        fence: Fence,
        floor: Stamp,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let mut raises = Vec::new();
        for shard in shards {
            raises.push(self.raise_fence(*shard, fence, floor, deadline));
        }
        try_join_all(raises).await.map(drop)
    }

    async fn close(&self, step: ConversionStep, deadline: Instant) -> Response {
        let attempt = self.attempt(step.target)?;
        let mut shards = self.held(&attempt.map, &[step.source]);
        if planted!("close-skips-replica") {
            shards.retain(|shard| self.is_worker(*shard));
        }
        self.raise_fences(&shards, step.fence, Stamp::default(), deadline).await?;
        if attempt.source.mode == Mode::Cp {
            // The fence is flushed, because a restarted replica serves local reads before it learns what is committed.
            // Without the fence on disk it would serve them after the swap.
            self.context.flush().await?;
        }
        self.frontier(&shards).map(Answer::Frontier)
    }

    async fn drain(&self, step: ConversionStep, closed: Frontier, deadline: Instant) -> Response {
        let attempt = self.attempt(step.target)?;
        let mut drains = Vec::new();
        for (shard, copier) in &attempt.copiers {
            drains.push(self.drain_shard(*shard, copier, step.fence, &closed, deadline));
        }
        try_join_all(drains).await?;
        wait_for(deadline, || self.check_retired_settled(step.source)).await?;
        let first_sent_ms = self.first_sent_ms(&attempt).await?;
        let frontier = self.frontier(&self.held(&attempt.map, &[step.source]))?;
        Ok(Answer::Frontier(Frontier { first_sent_ms, ..frontier }))
    }

    async fn drain_shard(
        &self,
        shard: ShardId,
        copier: &CopierHandle,
        fence: Fence,
        closed: &Frontier,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let replica = self.replica(shard)?;
        if replica.fence() != fence {
            return Err(Failure::Retry(format!("shard {shard} is not closed for this pause")));
        }
        match &replica {
            LocalReplica::Cp(replica) => {
                wait_for(deadline, || check_settled(&self.metadata.map(), replica.shard())).await?;
                check_convertible(replica.shard())?;
            }
            LocalReplica::Ap(_) => wait_for(deadline, || replica.check_covers(closed)).await?,
        }
        copier.state.lock().drain_requested = fence;
        copier.wake.notify_one();
        let behind = self.not_yet(&format!("copied the last changes of shard {shard}"));
        wait_for(deadline, || {
            let state = copier.state.lock();
            if state.drained == fence { Ok(()) } else { Err(state.obstacle.as_ref().unwrap_or(&behind).clone()) }
        })
        .await
    }

    /// Checks that the retired shards of the source have no open transactions. The parent of a split may still hold
    /// commit decisions that other shards wait for.
    fn check_retired_settled(&self, source: KeyspaceId) -> Result<(), Failure> {
        let map = self.metadata.map();
        for row in map.shards.values().filter(|row| row.keyspace == source && row.stage == ShardStage::Retired) {
            if let Some(replica) = self.replicas.get(row.shard.into()) {
                check_settled(&map, replica.shard())?;
            }
        }
        Ok(())
    }

    async fn seal(&self, step: ConversionStep, loaded: Frontier, deadline: Instant) -> Response {
        let attempt = self.attempt(step.target)?;
        let mut shards = self.held(&attempt.map, &[step.target]);
        if attempt.target.mode == Mode::Ap {
            shards.retain(|shard| self.is_worker(*shard) || loaded.vectors.contains_key(shard));
        }
        for shard in &shards {
            let replica = self.replica(*shard)?;
            wait_for(deadline, || replica.check_covers(&loaded)).await?;
        }
        let level = if attempt.source.options.convert.is_read_only { FenceLevel::ReadOnly } else { FenceLevel::Open };
        let sealing = async {
            self.raise_fences(&shards, step.fence.next(level), loaded.stamp, deadline).await?;
            if attempt.target.mode == Mode::Cp && !shards.is_empty() {
                // A restarted replica serves weak reads before it learns what is committed. Without the last copied
                // rows it would show older values than the source did.
                self.context.flush().await?;
            }
            Ok::<_, Failure>(())
        };
        let listing = async {
            if attempt.source.mode == Mode::Cp {
                let time_limit = LISTING_TIME_MAX.min(time_left(deadline) / 4);
                let _ = timeout(time_limit, Box::pin(clients::list_all(self, step.source, step.fence))).await;
            }
        };
        join(Box::pin(sealing), listing).await.0?;
        self.frontier(&shards).map(Answer::Frontier)
    }

    async fn load(&self, shard: ShardId, start: u64, batch: CopyBatch, deadline: Instant) -> Response {
        let LocalReplica::Ap(replica) = self.replica(shard)? else {
            return Err(Failure::Cancel(format!("shard {shard} is not an AP shard")));
        };
        self.attempt(replica.config().keyspace)?;
        match Box::pin(replica.load_copy(batch, start, time_left(deadline))).await {
            Ok(()) => Ok(Answer::Done),
            Err(LoadError::WrongStart(start)) => Ok(Answer::WrongStart(start)),
            Err(LoadError::Retry(why)) => Err(Failure::Retry(why)),
            Err(LoadError::Restart) => {
                Err(Failure::Restart(format!("node {} restarted while it loaded shard {shard}", self.context.me())))
            }
        }
    }

    async fn digests(&self, shard: ShardId, keys: Vec<Bytes>, deadline: Instant) -> Response {
        let replica = self.replica(shard)?;
        let mode = match &replica {
            LocalReplica::Cp(_) => {
                replica.catch_up(time_left(deadline)).await?;
                Mode::Cp
            }
            // The call goes to the shard's loader, which has every copied write and so need not catch up.
            LocalReplica::Ap(_) => Mode::Ap,
        };
        let target = replica.rows();
        // The scan waits while the shard ingests a run, and must not keep a thread from requests meanwhile.
        let pool = self.context.env.blocking.background();
        let digests = pool.run(move || rows::digests(&*target, &keys, mode)).await?;
        let now_ms = self.context.hlc.physical_ms().max(replica.replicator().status().state.logged_time_ms);
        Ok(Answer::Digests { digests, time_ms: now_ms + self.context.timing.clock_offset_max.as_millis() as u64 })
    }

    /// Answers with the size of the shards that this node would copy.
    async fn check(&self, source: KeyspaceId, revision: u64, target: Capacity, deadline: Instant) -> Response {
        let scan_until = deadline - time_left(deadline) / 2;
        let map = wait_for(deadline, || {
            let map = self.metadata.map();
            if map.revision >= revision { Ok(map) } else { Err(self.not_yet("received the cluster map")) }
        })
        .await?;
        let mut shards = self.held(&map, &[source]);
        if !shards.is_empty() {
            self.check_health()?;
        }
        shards.retain(|shard| self.is_worker(*shard));
        let mut bytes = 0;
        for shard in &shards {
            bytes += self.estimate_bytes(&map, *shard, Bytes::new()).await;
        }
        shards.retain(|shard| map.mode_of(*shard) == Mode::Cp);
        self.catch_up(&shards, deadline).await?;
        for shard in shards {
            let LocalReplica::Cp(replica) = self.replica(shard)? else { continue };
            check_convertible(replica.shard())?;
            if target != Capacity::Everything {
                self.check_collections(replica.shard(), target, scan_until).await?;
            }
        }
        Ok(Answer::Size(bytes))
    }

    /// Fails if a scan of the shard finds, before `until`, a collection that the target cannot hold. A scan is needed
    /// because no counter covers small collections. The copier refuses those that the scan does not reach.
    async fn check_collections(&self, shard: &Arc<CpShard>, target: Capacity, until: Instant) -> Result<(), Failure> {
        let pool = self.context.env.blocking.background();
        let mut start = Bytes::new();
        while Instant::now() < until {
            let shard = shard.clone();
            let check_piece = move || -> Result<Option<Bytes>, Failure> {
                let scanned = rows::scan(&*shard, start, PIECE_BYTES)?;
                let scanned = rows::up_to_a_piece(scanned);
                let next = rows::next_start(&scanned);
                for row in scanned.into_iter().filter(|row| row.entry.collection.is_some()) {
                    rows::check_collection(&*shard, row, target)?;
                }
                Ok(next)
            };
            let Some(next) = pool.run(check_piece).await? else { break };
            start = next;
        }
        Ok(())
    }
}

fn check_convertible(shard: &CpShard) -> Result<(), Failure> {
    match shard.conversion_blocker() {
        Some(what) => Err(rows::blocked_by(what)),
        None => Ok(()),
    }
}

/// Checks that no transaction can still write to the shard, and that no other keyspace waits for its decision.
fn check_settled(map: &ClusterMap, store: &CpShard) -> Result<(), Failure> {
    let spec = store.spec();
    let is_foreign = |other: &ShardId| match map.shards.get(other) {
        Some(row) => row.keyspace != spec.keyspace && map.drop_of(*other).is_none(),
        // A shard that this map does not list may have been created since, so it counts as foreign if its id is that
        // new.
        None => *other >= map.counters.next_shard,
    };
    for pending in store.pending_transactions() {
        let is_open = match &pending.state {
            PendingState::Reserved => false,
            PendingState::Prepared { .. } => true,
            PendingState::Committed { participants, .. } => participants.iter().any(is_foreign),
        };
        if is_open {
            return Err(Failure::Retry(format!("shard {} has not finished transaction {}", spec.shard, pending.id)));
        }
    }
    Ok(())
}
