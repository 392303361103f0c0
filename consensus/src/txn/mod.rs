//! Transactions across CP shards, and the leases that are built on them. Snapshots use the same calls to a shard.
//!
//! ```text
//!   request ─▶ plan: a part per shard ─▶ coordinator: prepare, commit, resolve ─▶ router ─▶ the shards' leaders
//!                                                                   resolver, on every leader: what was abandoned
//! ```
//!
//! **Invariant.** Transactions are strictly serializable. Clocks and timeouts decide only how long something waits.

mod admission;
mod batch;
mod client_lists;
pub(crate) mod coordinator;
mod keyspace_drop;
mod leases;
mod locks;
mod name_counters;
mod participant;
pub(crate) mod parts;
pub(crate) mod plan;
mod reaper;
mod recall;
mod renewals;
mod residency;
mod resolver;
pub(crate) mod router;
mod run;
pub(crate) mod snapshot_replica;
pub(crate) mod snapshot_wire;
mod waiters;
pub(crate) mod wire;

pub use keyspace_drop::{DropOutcome, DropRequest};
pub use kvorum_admission::Slot;
pub use kvorum_storage::pages::{CollectionPut, PageRead};
pub use kvorum_storage::txn::{
    Cause, Failure, Note, PendingState, TxnId,
    lease::{Lease, LeaseId},
};
pub use leases::{LeaseInfo, Leases};
pub use locks::{Lock, LockKey, LockState, Turn};
pub use recall::needs_recall;
pub use waiters::{Contender, Finding, LockWaiter, WAITER_TTL};

use crate::{
    metadata::{ClusterMap, MetadataService, ShardRow},
    replicas::ReplicaRegistry,
    replicator::{RequestContext, WriteResult},
    shared::{context::NodeContext, worker::StepResult},
};
use admission::admit;
use bytes::Bytes;
use client_lists::ClientLists;
use coordinator::Coordinator;
use futures::{StreamExt as _, stream};
use kvorum_admission::{Admission, Priority};
use kvorum_api::{
    AdminError, Effect, KeyspaceId, NodeId, PlacementRange, Refused, SessionToken, ShardId, Stamp, Version, WriteError,
};
use kvorum_storage::{
    Condition, Entry, Operation, RequestId, StorageError, WriteCommand,
    backup::{BackupCommand, CopyBatch},
    command::Previous,
    cp_shard::Row,
    fence::Fence,
    pages::StoredPage,
    splice::CollectionSplice,
    txn::{Part, Pending, Span, Step, Table, TxnCommand, TxnOutcome},
};
use plan::{Plan, plan_error};
use recall::Recall;
use router::Router;
use run::Run;
use std::{sync::Arc, time::Duration};
use thiserror::Error;
use tokio::time::Instant;
use wire::{Answer, Call, ShardError, Wait};

/// The scripts that may always run. Each reads before it commits, and may have to repeat both, so more would queue
/// for seconds on a busy node.
const SCRIPTS_MIN: usize = 8;

/// Shards that are asked for their transactions at once.
const LIST_CONCURRENCY: usize = 64;

/// One operation of a transaction. Keys are the user's, not placement keys.
#[derive(Clone, Debug)]
pub enum Action {
    /// A put can attach its key to a lease of its keyspace.
    Write(Operation, Option<LeaseId>),
    Get(Bytes),
    /// A get without the value and the descriptor.
    Head(Bytes),
    Check(Bytes, Condition),
    /// The first rows of a range in key order; a limit of 0 returns all. Only in a read-only transaction.
    Scan(PlacementRange, u32),
    CheckRange(RangeCheck),
    /// Fails unless the key is absent, and returns the version of its marker.
    Watch(Bytes),
    /// Fails if the key may have been written since `Watch` returned this version, even if it is absent again.
    CheckWatch(Bytes, Version),
    /// Fails the key's watchers as a write would. The transaction must also delete the key, which locks it.
    BreakWatches(Bytes),
    /// Stands for a `PutCollection`.
    SpliceCollection(CollectionSplice),
    /// Writes a collection's row and edits its pages.
    PutCollection(CollectionPut),
    /// Only in a read-only transaction. It waits for no lock, since a page never changes.
    ReadPages(PageRead),
    /// A transaction that has one, and spans shards, ends in [`TxnError::Conflict`].
    Note(Arc<Note>),
}

/// What a scan has seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeCheck {
    pub range: PlacementRange,
    pub fingerprint: Bytes,
}

/// A one-shot transaction, or the commit of an interactive one.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// Only for a transaction that writes.
    pub id: Option<RequestId>,
    pub principal: Option<Arc<str>>,
    /// Released afterwards, unless all actions are scans.
    pub reservation: Option<Reservation>,
    pub actions: Vec<(KeyspaceId, Action)>,
    /// Lets an unconditional delete that asks for the previous entry return only its version.
    pub omits_deleted_values: bool,
    /// Its reads do not count as a use of their rows for eviction.
    pub is_inspection: bool,
    /// An earlier attempt with this id has an unknown outcome.
    pub is_in_doubt: bool,
    /// Its caller has no deadline, and would rather wait for the time limit again than get an unknown outcome.
    pub may_run_over: bool,
}

impl Request {
    fn priority(&self) -> Priority {
        // Those that wait for its keys may have taken every slot.
        if self.reservation.is_some() {
            return Priority::Exempt;
        }
        // A note belongs to a forwarded batch. One that comes alone ends the doubt about that batch.
        if matches!(self.actions[..], [(_, Action::Note(_))]) {
            return Priority::Exempt;
        }
        let continues = |action: &Action| matches!(action, Action::Write(_, Some(_)) | Action::Note(_));
        if self.is_in_doubt || self.actions.iter().any(|(_, action)| continues(action)) {
            Priority::Continuation
        } else {
            Priority::New
        }
    }

    fn plan<'a>(&self, map: &'a ClusterMap) -> Result<Plan<'a>, TxnError> {
        let keyspaces = self.actions.iter().map(|(keyspace, _)| *keyspace);
        Plan::of_request(map, self).map_err(|refused| plan_error(map, keyspaces, refused))
    }
}

/// The result of one action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActionResult {
    /// Gets, and writes that ask for the previous entry.
    pub found: Previous,
    /// Increments.
    pub number: Option<i64>,
    /// Scans: the rows by the user's key, and the check that they are unchanged.
    pub rows: Vec<(Bytes, Entry)>,
    pub range_check: Option<RangeCheck>,
    /// Page reads: the first of the pages asked for; `None` for one that does not exist.
    pub pages: Vec<Option<Bytes>>,
}

/// The outcome of a transaction.
#[derive(Clone, Debug)]
pub struct Reply {
    pub id: TxnId,
    /// The version of its writes; `None` if it failed or is read-only.
    pub version: Option<Version>,
    /// Whether this is the outcome of an earlier request with the same id.
    pub repeated: bool,
    /// One result per action, or the action whose condition or increment failed.
    pub results: Result<Vec<ActionResult>, Failure>,
    /// One per keyspace.
    pub sessions: Vec<SessionToken>,
}

/// Keys that are kept free for one client's next transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reservation {
    id: TxnId,
    shards: Vec<ShardId>,
}

impl Reservation {
    #[must_use]
    pub fn shards(&self) -> &[ShardId] {
        &self.shards
    }
}

/// One shard's part of an unfinished transaction.
#[derive(Clone, Debug)]
pub struct PendingPart {
    pub pending: Pending,
    /// How long the shard's leader has known it.
    pub age: Duration,
}

/// Why a transaction has no outcome.
#[derive(Clone, Debug, Error)]
pub enum TxnError {
    /// A refusal, a full disk or an expired request id.
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("the lease does not exist or has ended: grant a new one")]
    NoLease,
    #[error("the transaction needs a locked key outside its reservation: reserve again, with that key")]
    Conflict,
    #[error("{why}")]
    Unavailable { why: String, effect: Effect },
}

impl From<Refused> for TxnError {
    fn from(refused: Refused) -> Self {
        TxnError::Write(refused.into())
    }
}

impl TxnError {
    /// Whether the transaction may have committed.
    #[must_use]
    pub fn effect(&self) -> Effect {
        match self {
            TxnError::Write(error) => error.effect(),
            TxnError::NoLease | TxnError::Conflict => Effect::None,
            TxnError::Unavailable { effect, .. } => *effect,
        }
    }
}

/// Lets other tasks run between two passes over the operations of a large transaction, so that Raft's heartbeats are
/// not held up for all passes together.
pub async fn yield_if_large(operations: usize) {
    if operations > kvorum_api::limits::TXN_OPERATIONS_MAX {
        tokio::task::yield_now().await;
    }
}

/// A node's transaction service. Any node can coordinate any transaction.
pub struct Transactions {
    pub(crate) coordinator: Arc<Coordinator>,
    scripts: Arc<Admission>,
    reaper: reaper::Reaper,
    waiters: Arc<waiters::Waiters>,
}

impl Transactions {
    pub(crate) fn new(context: &Arc<NodeContext>, replicas: &Arc<ReplicaRegistry>, map: &Arc<MetadataService>) -> Self {
        let router = Router::new(context.clone(), replicas.clone(), map.clone());
        let coordinator = Arc::new(Coordinator::new(router));
        let scripts = Arc::new(Admission::with_minimum(SCRIPTS_MIN));
        Transactions { coordinator, scripts, reaper: reaper::Reaper::default(), waiters: Arc::default() }
    }

    fn router(&self) -> &Router {
        &self.coordinator.router
    }

    /// The node that probably leads a CP shard. `None` if it is lost, or the replica here is hibernated or knows none.
    #[must_use]
    pub fn leader_of(&self, row: &ShardRow) -> Option<NodeId> {
        self.router().leaders.live_leader(row)
    }

    /// Corrects [`Transactions::leader_of`] for a shard without a replica here.
    pub fn note_leader(&self, shard: ShardId, node: NodeId) {
        self.router().leaders.note_answer(shard, node);
    }

    /// Runs a transaction. A failed condition is an outcome, not an error.
    ///
    /// # Errors
    /// It is invalid or had no outcome in time; see [`TxnError::effect`].
    pub async fn transact(&self, request: Request, time_limit: Duration) -> Result<Reply, TxnError> {
        let deadline = Instant::now() + time_limit;
        let mut run = Run::new(&self.coordinator, request.id, request.priority(), deadline);
        if request.may_run_over {
            run.overtime = Some(time_limit);
        }
        let outcome = async {
            loop {
                let map = self.router().map();
                let plan = request.plan(&map).map_err(|error| run.fail(error))?;
                if plan.parts.len() > 1 && plan.parts.values().any(|part| part.notes().next().is_some()) {
                    return Err(run.fail(TxnError::Conflict));
                }
                yield_if_large(request.actions.len()).await;
                let mut outcome = None;
                if plan.layout.has_predecessors() {
                    let recall = Recall { coordinator: &self.coordinator, map: &map, deadline };
                    let recalled = Box::pin(recall.transaction(&request, &plan.parts)).await;
                    outcome = recalled.map_err(|error| run.fail(error))?;
                }
                if outcome.is_none() {
                    outcome = run.execute(plan.parts).await?;
                }
                if let Some(outcome) = outcome {
                    let stamp = self.router().context.hlc.now_advertised();
                    return plan.layout.reply(&request.actions, outcome, stamp);
                }
            }
        };
        let outcome = outcome.await;
        let only_scans = request.actions.iter().all(|(_, action)| matches!(action, Action::Scan(..)));
        if !only_scans && let Some(reservation) = request.reservation {
            self.release(reservation);
        }
        outcome
    }

    /// Waits until a script on `shards` may start. A refusal at its commit would waste most of its work.
    ///
    /// # Errors
    /// More scripts were running than finish in time, for all of `wait_max`.
    pub async fn admit_script(&self, shards: &[ShardId], wait_max: Duration) -> Result<Slot, TxnError> {
        admit(&self.scripts, Priority::New, shards, Instant::now() + 2 * wait_max).await
    }

    /// Applies a batch whose placement keys may lie in several shards. It has at least one operation.
    ///
    /// # Errors
    /// As a write to one shard.
    pub async fn write_batch(
        &self,
        keyspace: KeyspaceId,
        command: WriteCommand,
        context: RequestContext,
    ) -> Result<WriteResult, WriteError> {
        batch::write(&self.coordinator, keyspace, command, context).await
    }

    /// The result that a write had before its keyspace was converted; `None` if it was not executed there. Call it
    /// before a write to one shard for which [`needs_recall`] holds.
    ///
    /// # Errors
    /// The request id has expired, or the old shard did not answer. The write must not run then.
    pub async fn recall_write(
        &self,
        keyspace: KeyspaceId,
        command: &WriteCommand,
        time_limit: Duration,
    ) -> Result<Option<WriteResult>, WriteError> {
        Box::pin(batch::recall(&self.coordinator, keyspace, command, Instant::now() + time_limit)).await
    }

    /// The body that was stored under a note's id before a conversion, also one to AP. `None` if no old shard returns
    /// one in time.
    pub async fn recall_note(&self, keyspace: KeyspaceId, note: &Note, time_limit: Duration) -> Option<Bytes> {
        let map = self.router().map();
        let recall = Recall { coordinator: &self.coordinator, map: &map, deadline: Instant::now() + time_limit };
        match Box::pin(recall.note(keyspace, note)).await {
            Ok(Some(Previous::Found(entry))) => entry.value,
            Ok(_) | Err(_) => None,
        }
    }

    /// Reserves what these gets and scans name. It lasts while it is renewed, for at most a minute.
    ///
    /// # Errors
    /// It is invalid, or the keys were not free in time.
    pub async fn reserve(
        &self,
        keys: Vec<(KeyspaceId, Action)>,
        time_limit: Duration,
    ) -> Result<Reservation, TxnError> {
        let request = Request { actions: keys, ..Request::default() };
        let deadline = Instant::now() + time_limit;
        loop {
            let parts = request.plan(&self.router().map())?.parts;
            let unfinished = match self.coordinator.reserve(parts, deadline).await {
                Ok(reservation) => return Ok(reservation),
                Err(unfinished) => unfinished,
            };
            match unfinished.split {
                Some(shard) if self.router().wait_for_split(shard, deadline).await => {}
                Some(_) | None => return Err(unfinished.error),
            }
        }
    }

    /// Extends a reservation, if it still exists.
    pub async fn renew(&self, reservation: &Reservation) {
        self.coordinator.renew_reservation(reservation).await;
    }

    /// Ends a reservation in the background.
    pub fn release(&self, Reservation { id, shards }: Reservation) {
        self.coordinator.spawn_broadcast(shards, TxnCommand::Release { id });
    }

    /// The unfinished transactions of each shard. Wakes no shard.
    pub async fn pending(
        &self,
        shards: Vec<ShardId>,
        time_limit: Duration,
    ) -> Vec<(ShardId, Result<Vec<PendingPart>, TxnError>)> {
        let deadline = Instant::now() + time_limit;
        let list = |shard| async move {
            let parts = match self.router().call(shard, &Call::List, deadline).await.result {
                Ok(Answer::Pending(parts)) => Ok(parts),
                Ok(_) => Ok(Vec::new()),
                Err(error) => Err(error.into_txn_error(shard)),
            };
            let part = |(pending, age_ms)| PendingPart { pending, age: Duration::from_millis(age_ms) };
            (shard, parts.map(|parts| parts.into_iter().map(part).collect()))
        };
        stream::iter(shards).map(list).buffered(LIST_CONCURRENCY).collect().await
    }

    /// Drops a keyspace, once no other depends on it for the outcome of a transaction.
    ///
    /// # Errors
    /// It is unknown or protected, a shard could not be drained, or the metadata group is unavailable.
    pub async fn drop_keyspace(&self, request: DropRequest, time_limit: Duration) -> Result<DropOutcome, AdminError> {
        keyspace_drop::run(&self.coordinator, request, time_limit).await
    }

    /// Logs a barrier in a shard, and returns its stamp.
    pub(crate) async fn barrier(&self, shard: ShardId, time_limit: Duration) -> Result<Stamp, TxnError> {
        match self.propose(shard, BackupCommand::Barrier, time_limit).await? {
            Answer::Outcome(TxnOutcome::Prepared { stamp, .. }, _) => Ok(stamp),
            other => Err(ShardError::Unavailable(format!("a barrier got the answer {other:?}")).into_txn_error(shard)),
        }
    }

    /// Stores restored rows in a shard.
    pub(crate) async fn load(&self, shard: ShardId, rows: Vec<Row>, time_limit: Duration) -> Result<(), TxnError> {
        self.propose(shard, BackupCommand::Load { rows }, time_limit).await.map(drop)
    }

    /// Stores the pages of restored collections, after their rows.
    pub(crate) async fn load_pages(
        &self,
        shard: ShardId,
        pages: Vec<StoredPage>,
        time_limit: Duration,
    ) -> Result<(), TxnError> {
        self.propose(shard, BackupCommand::LoadPages { pages }, time_limit).await.map(drop)
    }

    /// Loads a conversion's batch into a shard of its target. Returns the collections that must be sent whole.
    pub(crate) async fn copy(
        &self,
        shard: ShardId,
        batch: CopyBatch,
        time_limit: Duration,
    ) -> Result<Vec<Bytes>, TxnError> {
        match self.propose(shard, BackupCommand::Copy { batch }, time_limit).await? {
            Answer::Outcome(TxnOutcome::Copied { missing }, _) => Ok(missing),
            _ => {
                let why = format!("shard {shard} refused copied rows, because it has a later batch or fence");
                Err(TxnError::Unavailable { why, effect: Effect::None })
            }
        }
    }

    /// Raises a shard's fence, and makes its later versions exceed `floor`.
    ///
    /// # Errors
    /// The shard did not answer in time.
    pub async fn fence(
        &self,
        shard: ShardId,
        fence: Fence,
        floor: Stamp,
        time_limit: Duration,
    ) -> Result<(), TxnError> {
        self.propose(shard, BackupCommand::Fence { fence, floor }, time_limit).await.map(drop)
    }

    /// Waits for a moment at which no prepared transaction has a write in the shard. It is a linearizable read of the
    /// whole range, so neither a deposed leader nor a replica that lags can answer it.
    pub(crate) async fn wait_for_intents(&self, shard: ShardId, time_limit: Duration) -> Result<(), TxnError> {
        let range = self.router().map().shards.get(&shard).map(|row| row.range.clone()).unwrap_or_default();
        let part = Part { steps: vec![(0, Step::Scan(Span::of(Table::Data, range), 1))], ..Part::default() };
        let delivery = self.router().call(shard, &Call::Read(Arc::new(part)), Instant::now() + time_limit).await;
        delivery.result.map(drop).map_err(|error| error.into_txn_error(shard))
    }

    pub(crate) fn client_lists(&self) -> &ClientLists {
        &self.router().client_lists
    }

    async fn propose(&self, shard: ShardId, command: BackupCommand, time_limit: Duration) -> Result<Answer, TxnError> {
        // The wait is for no lock: it gives a large command more time.
        let wait = Wait { limit_ms: time_limit.as_millis() as u64 / 2, ..Wait::default() };
        let call = Call::Backup(Arc::new(command), wait);
        let deadline = Instant::now() + time_limit;
        self.router().call(shard, &call, deadline).await.result.map_err(|error| error.into_txn_error(shard))
    }

    /// The leases of a keyspace.
    #[must_use]
    pub fn leases(&self, keyspace: KeyspaceId, time_limit: Duration) -> Leases {
        Leases::new(self.coordinator.clone(), keyspace, Instant::now() + time_limit)
    }

    /// Takes over `lease`, which was just granted for [`WAITER_TTL`], to wait under it for a lock.
    #[must_use]
    pub fn lock_waiter(&self, keyspace: KeyspaceId, lease: LeaseId, contender: Contender) -> LockWaiter {
        LockWaiter::new(self.coordinator.clone(), self.waiters.clone(), keyspace, lease, contender)
    }

    /// Serves a call from another node.
    pub(crate) async fn handle(&self, payload: Bytes) -> Result<Bytes, StorageError> {
        let (shard, timeout, call) = wire::decode_call(payload)?;
        Ok(wire::encode_answer(self.router().participant.serve(shard, &call, timeout).await))
    }

    /// Renews this node's transactions and lock waiters. Resolves abandoned transactions and ends expired leases in the
    /// shards led here. Called every 250 ms.
    pub(crate) fn maintain(&self) -> StepResult {
        renewals::run_round(&self.coordinator);
        self.waiters.run_round(&self.coordinator);
        let mut led = self.router().participant.led_shards();
        resolver::run_round(&self.coordinator, &led);
        let map = self.router().map();
        // No holder can keep its lease alive while the cluster refuses requests, so that time does not count.
        if map.is_below_minimum_version() {
            return Ok(());
        }
        // A dropped keyspace takes no transaction, so its leases end only after an undrop.
        led.retain(|store| map.drop_of(store.spec().shard).is_none());
        Ok(self.reaper.run_round(&self.coordinator, &self.router().participant.busy_shards(), &led)?)
    }
}
