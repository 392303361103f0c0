//! Leases: grant, keep-alive, revocation and lease expiry, as transactions over the lease table in a keyspace's first
//! shard.
//!
//! A keep-alive gives the lease's row a new version. A lease expires when the reaper has seen one version for its whole
//! time to live.
//!
//! **Invariant.** A lease's keys are deleted, and its claims pass to others, only after it has ended. The
//! exception is a lock that it hands over or unlocks, whose key and claim change in one transaction.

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
    Effect, Feature, KeyspaceId, Refused, ShardId, Sharding, Stamp, Version,
    limits::{LEASE_TTL_MS_MAX, LEASE_TTL_MS_MIN},
    lock_keys::{self, Place},
};
use kvorum_storage::{
    Condition, Entry, Operation, StorageError,
    command::Previous,
    txn::{
        Key, Span, Step, StepResult, Table,
        lease::{self, Checkpoint, Claim, Lease, LeaseId},
        lock_queue,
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

/// A key that is attached to a lease.
pub(super) struct Attachment {
    pub(super) placed_key: Bytes,
    /// The version of the put.
    pub(super) version: Version,
}

impl Attachment {
    /// Deletes the key unless it was written again, and then the attachment.
    pub(super) fn removal(self, lease: LeaseId) -> [Step; 2] {
        let row = lease.attachment_row(&self.placed_key);
        [Step::DeleteVersion(Key(Table::Data, self.placed_key), self.version), delete(row, Condition::Always)]
    }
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

    /// The attached keys that begin with `prefix`.
    pub(super) async fn attachments_under(&self, id: LeaseId, prefix: &Bytes) -> Result<Vec<Attachment>, TxnError> {
        let sharding = self.sharding()?;
        let is_ordered = sharding == Sharding::Range;
        let has_prefix = |attachment: &Attachment| sharding.key(&attachment.placed_key).starts_with(prefix);
        let mut rest = id.attachments();
        if is_ordered {
            rest.bounds.start = id.attachment_row(prefix).1;
        }
        let mut found = Vec::new();
        loop {
            let page = self.next_attachments(&mut rest).await?;
            let is_last = page.len() < KEYS_PER_TRANSACTION || is_ordered && !page.iter().all(has_prefix);
            found.extend(page.into_iter().filter(has_prefix));
            if is_last {
                return Ok(found);
            }
        }
    }

    /// One of `prefixes` under which some lease has a key, if there is any. The keyspace must be sharded by range.
    pub async fn prefix_in_use(&self, prefixes: &[Bytes]) -> Result<Option<Bytes>, TxnError> {
        let mut rest = LeaseId(0).attachments();
        rest.bounds.end = LeaseId(u64::MAX).attachments().bounds.end;
        loop {
            let page = self.next_attachments(&mut rest).await?;
            let used = prefixes.iter().find(|prefix| page.iter().any(|it| it.placed_key.starts_with(prefix)));
            if used.is_some() || page.len() < KEYS_PER_TRANSACTION {
                return Ok(used.cloned());
            }
        }
    }

    /// Reads the first attachments of `rest`, and moves its start past them.
    async fn next_attachments(&self, rest: &mut Span) -> Result<Vec<Attachment>, TxnError> {
        let (_, scanned) = self.run(vec![Step::Scan(rest.clone(), KEYS_PER_TRANSACTION as u32)]).await?;
        let mut page = Vec::new();
        for row in scanned.into_iter().flat_map(|result| result.rows) {
            rest.bounds.start = [&row.key[..], &[0]].concat().into();
            page.push(Attachment { placed_key: lease::attached_key(&row.key), version: row.entry.version });
        }
        Ok(page)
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
            let page = self.next_attachments(&mut rest).await?;
            let is_last = page.len() < KEYS_PER_TRANSACTION;
            read += page.len();
            for attachment in page {
                let key = shards.sharding.key(&attachment.placed_key);
                let steps = deletions.entry(shards.holding(&attachment.placed_key)).or_default();
                steps.extend(self.lock_cleanup(id, &key, &attachment).await?);
                steps.extend(attachment.removal(id));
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

    /// What else goes with an attached key, if it is that of a lock's waiter or holder.
    async fn lock_cleanup(&self, id: LeaseId, key: &[u8], attachment: &Attachment) -> Result<Option<Step>, TxnError> {
        if let Some((name, place)) = Place::of_key(key).filter(|(_, place)| place.lease == id.0) {
            return Ok(Some(delete(lock_queue::row(name, place), Condition::Always)));
        }
        let Some((name, _)) = lock_keys::holder_of(key) else { return Ok(None) };
        // A holder's key goes even if a user has overwritten it, because a transaction may check only that it is
        // present. After a hand-over, the key and the claim are another lease's.
        let has_claim = self.read(Claim::row(name)).await?.is_some_and(|row| row.value == Some(Claim(id).encode()));
        Ok(has_claim.then(|| delete(Key(Table::Data, attachment.placed_key.clone()), Condition::Always)))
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

    pub(super) fn now(&self) -> Stamp {
        self.coordinator.new_id().0.stamp
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.coordinator.router.map().has(feature)
    }

    /// Refuses a lock whose keys the lease table must not hold, because that lies outside their region.
    pub(super) fn check_residency(&self, name: &[u8]) -> Result<(), TxnError> {
        let map = self.coordinator.router.map();
        Ok(self.shards(&map)?.check_lease_residency(&lock_keys::prefix(name))?)
    }

    pub(super) fn sharding(&self) -> Result<Sharding, TxnError> {
        let map = self.coordinator.router.map();
        Ok(self.shards(&map)?.sharding)
    }

    /// As [`Leases::run`]; `None` if a condition failed.
    pub(super) async fn try_commit(&self, steps: Vec<Step>) -> Result<Option<(Version, Vec<StepResult>)>, TxnError> {
        match self.run(steps).await {
            Ok(committed) => Ok(Some(committed)),
            Err(TxnError::NoLease) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads one of the user's rows.
    pub(super) async fn read_key(&self, key: &Bytes) -> Result<Option<Entry>, TxnError> {
        self.read(Key(Table::Data, self.sharding()?.placement_key(key))).await
    }

    pub(super) async fn read(&self, row: Key) -> Result<Option<Entry>, TxnError> {
        let (_, mut results) = self.run(vec![Step::Get(row)]).await?;
        match results.pop().map(|result| result.found) {
            Some(Previous::Found(entry)) => Ok(Some(entry)),
            _ => Ok(None),
        }
    }

    /// Overload refuses only new leases. Refusing the work of the others would end them, or keep their locks held.
    pub(super) async fn run(&self, steps: Vec<Step>) -> Result<(Version, Vec<StepResult>), TxnError> {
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
                let shard = step.data_key().map_or(shards.lease_home(), |key| shards.holding(key));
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

pub(super) fn delete(Key(table, key): Key, condition: Condition) -> Step {
    Step::Write(table, Operation::Delete { key, condition, return_previous: false })
}

pub(super) fn unreadable(error: StorageError) -> TxnError {
    TxnError::Unavailable { why: error.to_string(), effect: Effect::None }
}
