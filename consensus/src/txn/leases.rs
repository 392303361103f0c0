//! Leases: grant, keep-alive, revocation and lease expiry, as transactions over the lease table in a keyspace's first
//! shard, and the claims of leases on locks.
//!
//! A keep-alive gives the lease's row a new version. A lease expires when the reaper has seen one version for its whole
//! time to live.
//!
//! **Invariant.** A lease's keys are deleted, and its claims pass to others, only after it has ended. The
//! exception is a lock that it hands over or unlocks, whose queue key and claim change in one transaction.

use super::{
    TxnError,
    coordinator::Coordinator,
    parts::Parts,
    plan::{Shards, check_failure, plan_error, put},
    run::Run,
};
use crate::metadata::ClusterMap;
use bytes::Bytes;
use futures::future::join_all;
use kvorum_admission::Priority;
use kvorum_api::{
    Effect, Expiry, Feature, KeyspaceId, Refused, ShardId, Sharding, Version,
    limits::{LEASE_TTL_MS_MAX, LEASE_TTL_MS_MIN},
};
use kvorum_storage::{
    Condition, Entry, Operation, StorageError,
    command::Previous,
    txn::{
        Key, Step, StepResult, Table,
        lease::{self, Checkpoint, Claim, Lease, LeaseId, Release},
    },
};
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::Instant;

/// The keys of an ended lease that one transaction deletes.
const KEYS_PER_TRANSACTION: usize = 500;

/// The keys of an ended lease that are in memory at once.
const KEYS_PER_ROUND_MAX: usize = 5_000;

/// A live lease.
#[derive(Clone, Debug)]
pub struct LeaseInfo {
    pub id: LeaseId,
    pub lease: Lease,
    /// The version of its grant or its last keep-alive.
    pub renewed: Version,
}

impl LeaseInfo {
    fn of(id: LeaseId, row: Entry) -> Result<Self, TxnError> {
        Ok(LeaseInfo {
            id,
            lease: Lease::decode(row.value.unwrap_or_default()).map_err(unreadable)?,
            renewed: row.version,
        })
    }
}

/// One acquisition of a lock.
#[derive(Clone, Debug)]
pub struct LockHolder {
    pub name: Bytes,
    /// The queue key of its ticket.
    pub key: Bytes,
    pub lease: LeaseId,
}

impl LockHolder {
    /// The checks that it still holds the lock. They read only the lease table, which users cannot change.
    fn checks(&self, placed_key: &[u8]) -> Vec<Step> {
        vec![
            Step::Check(self.lease.open_row(), Condition::Present),
            Step::Check(Claim::row(&self.name), Condition::Value(Claim(self.lease).encode())),
            Step::Check(self.lease.attachment_row(placed_key), Condition::Present),
        ]
    }
}

/// What a lease has to do with a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockState {
    /// It holds the lock with this token.
    Held(u64),
    /// It does not hold the lock.
    Free {
        /// The token of its last acquisition that it has unlocked; 0 if there is none.
        released: u64,
        /// The version of the row that says so, if there is one.
        version: Option<Version>,
    },
}

/// Keeps the reaper from deleting the keys of a lease until it is dropped. Under load, two deletions of the same keys
/// would delay each other and every other lease, and so cause more second deletions.
pub(super) struct CleanupMark<'a> {
    leases: &'a Leases,
    id: LeaseId,
}

impl Drop for CleanupMark<'_> {
    fn drop(&mut self) {
        self.leases.coordinator.cleanups.lock().remove(&(self.leases.keyspace, self.id));
    }
}

/// The lease operations of one keyspace, until one deadline. Each fails as a transaction does, or with
/// [`TxnError::NoLease`].
pub struct Leases {
    coordinator: Arc<Coordinator>,
    keyspace: KeyspaceId,
    deadline: Instant,
    principal: Option<Arc<str>>,
}

#[expect(clippy::missing_errors_doc, reason = "stated once, on the type")]
impl Leases {
    pub(super) fn new(coordinator: Arc<Coordinator>, keyspace: KeyspaceId, deadline: Instant) -> Self {
        Leases { coordinator, keyspace, deadline, principal: None }
    }

    /// Sets the user that change records name.
    #[must_use]
    pub fn written_by(self, principal: Option<Arc<str>>) -> Self {
        Leases { principal, ..self }
    }

    pub async fn grant(&self, lease: Lease) -> Result<LeaseInfo, TxnError> {
        if !(LEASE_TTL_MS_MIN..=LEASE_TTL_MS_MAX).contains(&lease.ttl_ms) {
            let problem = format!("is {} ms: a lease lives for 1 second to 1 day between keep-alives", lease.ttl_ms);
            return Err(Refused::Malformed { field: "ttl_ms", problem }.into());
        }
        // Eviction or a default time to live would take a lock's keys from its holder.
        let map = self.coordinator.router.map();
        if map.keyspaces.get(&self.keyspace).is_some_and(|row| row.options.bound.is_set()) {
            let problem = "a keyspace with max_bytes or a default time to live has no leases, and so no native locks: \
                           keep them in another keyspace";
            return Err(Refused::Malformed { field: "lease", problem: problem.to_owned() }.into());
        }
        // The stamp is unique on this node, and the node's id changes only bits that stay the same for centuries.
        let Version { stamp, actor } = self.coordinator.new_id().0;
        let id = LeaseId((stamp.0 ^ actor.node.0.reverse_bits()).max(1));
        let is_new = Step::Check(id.live_row(), Condition::Absent);
        let steps = vec![is_new, put(id.live_row(), lease.encode()), put(id.open_row(), Bytes::new())];
        Ok(LeaseInfo { id, lease, renewed: self.run_with(Priority::New, steps).await?.0 })
    }

    pub async fn get(&self, id: LeaseId) -> Result<LeaseInfo, TxnError> {
        let row = self.read(id.live_row()).await?;
        LeaseInfo::of(id, row.ok_or(TxnError::NoLease)?)
    }

    pub async fn list(&self) -> Result<Vec<LeaseInfo>, TxnError> {
        let rows = self.run(vec![Step::Scan(lease::live_rows(), 0)]).await?.1.into_iter().flat_map(|it| it.rows);
        rows.filter_map(|row| Some(LeaseInfo::of(LeaseId::of_row(&row.key)?.0, row.entry))).collect()
    }

    /// Restarts its time to live, and returns its new version.
    pub async fn keep_alive(&self, id: LeaseId) -> Result<Version, TxnError> {
        Ok(self.run(vec![Step::Touch(id.live_row())]).await?.0)
    }

    /// Reserves the lock `name` for the lease until that ends. Returns the version of the claim, or `None` if another
    /// lease has it.
    pub async fn claim(&self, id: LeaseId, name: &[u8]) -> Result<Option<Version>, TxnError> {
        let map = self.coordinator.router.map();
        self.shards(&map)?.check_lease_residency(name)?;
        let mut condition = Condition::Absent;
        if let Some(row) = self.read(Claim::row(name)).await? {
            let Claim(holder) = Claim::decode(row.value.unwrap_or_default()).map_err(unreadable)?;
            if holder == id {
                return Ok(Some(row.version));
            }
            if self.read(holder.live_row()).await?.is_some() {
                return Ok(None);
            }
            condition = Condition::Version(row.version);
        }
        let steps = vec![
            Step::Check(id.open_row(), Condition::Present),
            Step::Check(Claim::row(name), condition),
            put(Claim::row(name), Claim(id).encode()),
            put(id.claimed_row(name), Bytes::new()),
        ];
        match self.run(steps).await {
            Ok((version, _)) => Ok(Some(version)),
            // Either check fails like this: the lease has ended, or the claim has changed meanwhile.
            Err(TxnError::NoLease) => {
                self.get(id).await?;
                Box::pin(self.claim(id, name)).await
            }
            Err(error) => Err(error),
        }
    }

    /// Whether the lease holds the lock `name`. `ticket_of` takes the name and a key of the lease.
    pub async fn lock_state(
        &self,
        id: LeaseId,
        name: &[u8],
        ticket_of: fn(&[u8], &[u8]) -> Option<u64>,
    ) -> Result<LockState, TxnError> {
        self.get(id).await?;
        let Some(row) = self.read(id.claimed_row(name)).await? else {
            return Ok(LockState::Free { released: 0, version: None });
        };
        let version = Some(row.version);
        if let Some(value) = row.value.filter(|value| !value.is_empty()) {
            return Ok(LockState::Free { released: Release::decode(value).map_err(unreadable)?.token, version });
        }
        match self.held_ticket(id, name, ticket_of).await? {
            Some(token) => Ok(LockState::Held(token)),
            None if self.read(id.claimed_row(name)).await?.map(|row| row.version) == version => {
                Ok(LockState::Free { released: 0, version })
            }
            // The lease has unlocked between the two reads.
            None => Box::pin(self.lock_state(id, name, ticket_of)).await,
        }
    }

    async fn held_ticket(
        &self,
        id: LeaseId,
        name: &[u8],
        ticket_of: fn(&[u8], &[u8]) -> Option<u64>,
    ) -> Result<Option<u64>, TxnError> {
        let sharding = self.sharding()?;
        let mut rest = id.attachments();
        loop {
            let (_, scanned) = self.run(vec![Step::Scan(rest.clone(), KEYS_PER_TRANSACTION as u32)]).await?;
            let rows: Vec<_> = scanned.into_iter().flat_map(|result| result.rows).collect();
            let Some(last) = rows.last() else { return Ok(None) };
            rest.bounds.start = [&last.key[..], &[0]].concat().into();
            let ticket = rows.iter().find_map(|row| ticket_of(name, &sharding.key(&lease::attached_key(&row.key))));
            if ticket.is_some() {
                return Ok(ticket);
            }
        }
    }

    /// Gives a lock's claim and queue key to the lease `to`, which may be the holder's, and sets the key's value. Both
    /// get a new version, so the end of the former lease deletes neither. `false` if `holder` no longer holds the lock,
    /// its key is gone, or `to` has ended. If `to` is another lease, also if its [`LockState::Free`] no longer has the
    /// version `seen`.
    pub async fn hand_over(
        &self,
        holder: &LockHolder,
        to: LeaseId,
        seen: Option<Version>,
        value: Bytes,
    ) -> Result<bool, TxnError> {
        let key = self.sharding()?.placement_key(&holder.key);
        let ttl_ms = Some(Expiry::At(Expiry::LOCK_ROW_MS).ttl_ms());
        let write =
            Operation::Put { key: key.clone(), value, ttl_ms, condition: Condition::Present, return_previous: false };
        let mut steps = holder.checks(&key);
        if to != holder.lease {
            steps.push(Step::Check(to.claimed_row(&holder.name), seen.map_or(Condition::Absent, Condition::Version)));
        }
        steps.extend([
            Step::Check(to.open_row(), Condition::Present),
            put(Claim::row(&holder.name), Claim(to).encode()),
            put(to.claimed_row(&holder.name), Bytes::new()),
            put(to.attachment_row(&key), Bytes::new()),
            Step::Write(Table::Data, write),
            Step::Attach(Key(Table::Data, key), to.0),
        ]);
        self.try_commit(steps).await
    }

    /// Deletes a lock's claim and queue key, and keeps the lease, which remembers `token` until it ends. `false` if
    /// `holder` no longer holds the lock.
    pub async fn unlock(&self, holder: &LockHolder, token: u64) -> Result<bool, TxnError> {
        let key = self.sharding()?.placement_key(&holder.key);
        let claimed = holder.lease.claimed_row(&holder.name);
        let release = if self.coordinator.router.map().has(Feature::LockReleases) {
            put(claimed, Release { token }.encode())
        } else {
            delete(claimed, Condition::Always)
        };
        let mut steps = holder.checks(&key);
        steps.extend([
            delete(Claim::row(&holder.name), Condition::Always),
            release,
            delete(holder.lease.attachment_row(&key), Condition::Always),
            delete(Key(Table::Data, key), Condition::Always),
        ]);
        self.try_commit(steps).await
    }

    /// Ends it and deletes its keys.
    pub async fn revoke(&self, id: LeaseId) -> Result<(), TxnError> {
        self.end(id, Condition::Present).await?;
        let why = |error| format!("the lease has ended, and its keys will be deleted later: {error}");
        let _mark = self.mark_cleanup(id);
        self.delete_keys(id).await.map_err(|error| TxnError::Unavailable { why: why(error), effect: Effect::Unknown })
    }

    /// Notes that this node is deleting the lease's keys. `None` if it is doing so already.
    pub(super) fn mark_cleanup(&self, id: LeaseId) -> Option<CleanupMark<'_>> {
        let is_first = self.coordinator.cleanups.lock().insert((self.keyspace, id));
        is_first.then(|| CleanupMark { leases: self, id })
    }

    pub(super) async fn save(&self, checkpoint: &Checkpoint) -> Result<(), TxnError> {
        self.run(vec![put(Checkpoint::row(), checkpoint.encode())]).await.map(drop)
    }

    pub(super) async fn end(&self, id: LeaseId, condition: Condition) -> Result<(), TxnError> {
        let close = delete(id.open_row(), Condition::Always);
        self.run(vec![delete(id.live_row(), condition), close, put(id.ended_row(), Bytes::new())]).await.map(drop)
    }

    /// Deletes the keys of an ended lease, shard by shard, so that one that is down does not keep the others' keys.
    pub(super) async fn delete_keys(&self, id: LeaseId) -> Result<(), TxnError> {
        let map = self.coordinator.router.map();
        let mut rest = id.attachments();
        let shards = self.shards(&map)?;
        let mut deletions = BTreeMap::<ShardId, Vec<Step>>::new();
        let mut read = 0;
        while read < KEYS_PER_ROUND_MAX {
            let (_, scanned) = self.run(vec![Step::Scan(rest.clone(), KEYS_PER_TRANSACTION as u32)]).await?;
            let rows: Vec<_> = scanned.into_iter().flat_map(|result| result.rows).collect();
            let is_last = rows.len() < KEYS_PER_TRANSACTION;
            read += rows.len();
            for row in rows {
                rest.bounds.start = [&row.key[..], &[0]].concat().into();
                let key = lease::attached_key(&row.key);
                deletions.entry(shards.holding(&key)).or_default().extend([
                    Step::DeleteVersion(Key(Table::Data, key), row.entry.version),
                    delete(Key(Table::Leases, row.key), Condition::Always),
                ]);
            }
            if is_last {
                break;
            }
        }
        let of_shard = |steps: Vec<Step>| async move {
            for steps in steps.chunks(2 * KEYS_PER_TRANSACTION) {
                self.run(steps.to_vec()).await?;
            }
            Ok::<_, TxnError>(())
        };
        join_all(deletions.into_values().map(of_shard)).await.into_iter().collect::<Result<(), _>>()?;
        if read >= KEYS_PER_ROUND_MAX {
            return Box::pin(self.delete_keys(id)).await;
        }
        self.forget(id).await
    }

    /// Deletes the claims of an ended lease, and last its own row.
    async fn forget(&self, id: LeaseId) -> Result<(), TxnError> {
        loop {
            let (_, scanned) = self.run(vec![Step::Scan(id.claimed_rows(), KEYS_PER_TRANSACTION as u32)]).await?;
            let rows: Vec<_> = scanned.into_iter().flat_map(|result| result.rows).collect();
            let is_last = rows.len() < KEYS_PER_TRANSACTION;
            let mut steps = Vec::new();
            for row in rows {
                steps.push(Step::DeleteVersion(Claim::row(&lease::attached_key(&row.key)), row.entry.version));
                steps.push(delete(Key(Table::Leases, row.key), Condition::Always));
            }
            if is_last {
                steps.push(delete(id.ended_row(), Condition::Always));
                return self.run(steps).await.map(drop);
            }
            self.run(steps).await?;
        }
    }

    fn shards<'a>(&self, map: &'a ClusterMap) -> Result<Shards<'a>, TxnError> {
        Shards::of(map, self.keyspace).map_err(|refused| plan_error(map, [self.keyspace], refused))
    }

    fn sharding(&self) -> Result<Sharding, TxnError> {
        let map = self.coordinator.router.map();
        Ok(self.shards(&map)?.sharding)
    }

    /// `false` if a condition failed.
    async fn try_commit(&self, steps: Vec<Step>) -> Result<bool, TxnError> {
        match self.run(steps).await {
            Ok(_) => Ok(true),
            Err(TxnError::NoLease) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn read(&self, row: Key) -> Result<Option<Entry>, TxnError> {
        let (_, mut results) = self.run(vec![Step::Get(row)]).await?;
        match results.pop().map(|result| result.found) {
            Some(Previous::Found(entry)) => Ok(Some(entry)),
            _ => Ok(None),
        }
    }

    /// Overload refuses only new leases. Refusing the work of the others would end them, or keep their locks held.
    async fn run(&self, steps: Vec<Step>) -> Result<(Version, Vec<StepResult>), TxnError> {
        self.run_with(Priority::Exempt, steps).await
    }

    /// Runs steps as one transaction, and returns its version and results.
    async fn run_with(&self, priority: Priority, steps: Vec<Step>) -> Result<(Version, Vec<StepResult>), TxnError> {
        let mut run = Run::new(&self.coordinator, None, priority, self.deadline);
        loop {
            let map = self.coordinator.router.map();
            let shards = self.shards(&map).map_err(|error| run.fail(error))?;
            let mut parts = Parts::default();
            for (at, step) in (0..).zip(&steps) {
                let shard = match step {
                    Step::DeleteVersion(Key(Table::Data, key), _) | Step::Attach(Key(Table::Data, key), _) => {
                        shards.holding(key)
                    }
                    Step::Write(Table::Data, operation) => shards.holding(operation.key()),
                    _ => shards.lease_home(),
                };
                let part = parts.entry(&map, shard);
                part.principal.clone_from(&self.principal);
                part.steps.push((at, step.clone()));
            }
            let Some(outcome) = run.execute(parts).await? else { continue };
            return match outcome.finished.verdict {
                Ok(results) => Ok((outcome.finished.version.unwrap_or_default(), results)),
                Err(failure) => {
                    check_failure(&failure, shards.lease_home())?;
                    Err(TxnError::NoLease)
                }
            };
        }
    }
}

fn delete(Key(table, key): Key, condition: Condition) -> Step {
    Step::Write(table, Operation::Delete { key, condition, return_previous: false })
}

fn unreadable(error: StorageError) -> TxnError {
    TxnError::Unavailable { why: error.to_string(), effect: Effect::None }
}
