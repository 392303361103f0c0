//! Leases: transactions over the lease table in a keyspace's first shard, and the reaper that ends overdue ones.
//!
//! A keep-alive gives the lease's row a new version. The leader ends a lease, on condition of that version, once it has
//! seen the version for the whole time to live by its monotonic clock.
//!
//! **Invariant.** Neither a leader change nor a jump of the wall clock shortens a lease. Its keys are deleted only
//! after it has ended.

use super::{
    TxnError,
    coordinator::{BACKGROUND_TIMEOUT, Coordinator, Parts},
    plan::{Shards, check_failure, put},
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{
    Effect, KeyspaceId, Refused, ShardId, Version,
    limits::{LEASE_TTL_MS_MAX, LEASE_TTL_MS_MIN},
};
use kvorum_storage::{
    Condition, CpShard, Entry, Operation, StorageError,
    command::Previous,
    planted,
    txn::{
        Key, Step, StepResult, Table,
        lease::{self, Lease, LeaseId},
    },
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The keys of an ended lease that one transaction deletes.
const KEYS_PER_TRANSACTION: usize = 500;

/// The keys of an ended lease that are in memory at once.
const KEYS_PER_ROUND_MAX: usize = 5_000;

/// The leases that one round of the reaper starts to end.
const ENDINGS_PER_ROUND_MAX: usize = 1_024;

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
        let unreadable = |error: StorageError| TxnError::Unavailable { why: error.to_string(), effect: Effect::None };
        Ok(LeaseInfo {
            id,
            lease: Lease::decode(row.value.unwrap_or_default()).map_err(unreadable)?,
            renewed: row.version,
        })
    }
}

/// The lease operations of one keyspace, until one deadline. Each fails as a transaction does, or with
/// [`TxnError::NoLease`].
pub struct Leases {
    coordinator: Arc<Coordinator>,
    keyspace: KeyspaceId,
    deadline: Instant,
}

#[expect(clippy::missing_errors_doc, reason = "stated once, on the type")]
impl Leases {
    pub(super) fn new(coordinator: Arc<Coordinator>, keyspace: KeyspaceId, deadline: Instant) -> Self {
        Leases { coordinator, keyspace, deadline }
    }

    pub async fn grant(&self, lease: Lease) -> Result<LeaseInfo, TxnError> {
        if !(LEASE_TTL_MS_MIN..=LEASE_TTL_MS_MAX).contains(&lease.ttl_ms) {
            let problem = format!("is {} ms: a lease lives for 1 second to 1 day between keep-alives", lease.ttl_ms);
            return Err(Refused::Malformed { field: "ttl_ms", problem }.into());
        }
        // The stamp is unique on this node, and the node's id changes only bits that stay the same for centuries.
        let Version { stamp, actor } = self.coordinator.new_id().0;
        let id = LeaseId((stamp.0 ^ actor.node.0.reverse_bits()).max(1));
        let is_new = Step::Check(id.live_row(), Condition::Absent);
        let steps = vec![is_new, put(id.live_row(), lease.encode()), put(id.open_row(), Bytes::new())];
        Ok(LeaseInfo { id, lease, renewed: self.run(steps).await?.0 })
    }

    pub async fn get(&self, id: LeaseId) -> Result<LeaseInfo, TxnError> {
        match self.run(vec![Step::Get(id.live_row())]).await?.1.pop().map(|result| result.found) {
            Some(Previous::Found(row)) => LeaseInfo::of(id, row),
            _ => Err(TxnError::NoLease),
        }
    }

    pub async fn list(&self) -> Result<Vec<LeaseInfo>, TxnError> {
        let rows = self.run(vec![Step::Scan(lease::live_rows(), 0)]).await?.1.into_iter().flat_map(|it| it.rows);
        rows.filter_map(|row| Some(LeaseInfo::of(LeaseId::of_row(&row.key)?.0, row.entry))).collect()
    }

    /// Restarts its time to live, and returns its new version.
    pub async fn keep_alive(&self, id: LeaseId) -> Result<Version, TxnError> {
        Ok(self.run(vec![Step::Touch(id.live_row())]).await?.0)
    }

    /// Ends it and deletes its keys.
    pub async fn revoke(&self, id: LeaseId) -> Result<(), TxnError> {
        self.end(id, Condition::Present).await?;
        let why = |error| format!("the lease has ended, and its keys will be deleted later: {error}");
        self.delete_keys(id).await.map_err(|error| TxnError::Unavailable { why: why(error), effect: Effect::Unknown })
    }

    async fn end(&self, id: LeaseId, condition: Condition) -> Result<(), TxnError> {
        let close = delete(id.open_row(), Condition::Always);
        self.run(vec![delete(id.live_row(), condition), close, put(id.ended_row(), Bytes::new())]).await.map(drop)
    }

    /// Deletes the keys of an ended lease, shard by shard, so that one that is down does not keep the others' keys.
    async fn delete_keys(&self, id: LeaseId) -> Result<(), TxnError> {
        let (map, mut rest) = (self.coordinator.router.map(), id.attachments());
        let (shards, mut deletions) = (Shards::of(&map, self.keyspace)?, BTreeMap::<ShardId, Vec<Step>>::new());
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
        self.run(vec![delete(id.ended_row(), Condition::Always)]).await.map(drop)
    }

    /// Runs steps as one transaction, and returns its version and results.
    async fn run(&self, steps: Vec<Step>) -> Result<(Version, Vec<StepResult>), TxnError> {
        let (map, mut parts) = (self.coordinator.router.map(), Parts::new());
        let shards = Shards::of(&map, self.keyspace)?;
        for (at, step) in (0..).zip(steps) {
            let shard = match &step {
                Step::DeleteVersion(Key(Table::Data, key), _) => shards.holding(key),
                _ => shards.lease_home(),
            };
            parts.entry(shard).or_default().steps.push((at, step));
        }
        let finished = self.coordinator.run(parts, None, self.deadline).await?.finished;
        let results = finished.verdict.map_err(|failure| check_failure(&failure).err().unwrap_or(TxnError::NoLease))?;
        Ok((finished.version.unwrap_or_default(), results))
    }
}

fn delete(Key(table, key): Key, condition: Condition) -> Step {
    Step::Write(table, Operation::Delete { key, condition, return_previous: false })
}

/// Ends the overdue leases of the shards led here.
#[derive(Default)]
pub(super) struct Reaper {
    /// The version of each lease's row, and when to act if it is still the same.
    due: Mutex<BTreeMap<(ShardId, LeaseId), (Version, Instant)>>,
}

impl Reaper {
    pub(super) fn run_round(&self, coordinator: &Arc<Coordinator>, led: &[Arc<CpShard>]) -> Result<(), StorageError> {
        let (mut due, mut current, mut endings) = (self.due.lock(), BTreeMap::new(), 0);
        for store in led {
            // The time is taken after the rows, so that no row is newer.
            let (spec, rows, now) = (store.spec(), store.leases(), Instant::now());
            for (id, is_live, Entry { version, value, .. }) in rows {
                let mut due_at = match due.get(&(spec.shard, id)) {
                    Some((seen, at)) if *seen == version || is_live && planted!("bug-lease-ends-early") => *at,
                    _ if is_live => now + Duration::from_millis(Lease::decode(value.unwrap_or_default())?.ttl_ms),
                    // The caller that ended it is deleting its keys.
                    _ => now + BACKGROUND_TIMEOUT / 2,
                };
                if due_at <= now && endings < ENDINGS_PER_ROUND_MAX {
                    (due_at, endings) = (now + BACKGROUND_TIMEOUT, endings + 1);
                    let leases = Leases::new(coordinator.clone(), spec.keyspace, due_at);
                    coordinator.spawn(async move {
                        if !is_live || leases.end(id, Condition::Version(version)).await.is_ok() {
                            drop(leases.delete_keys(id).await);
                        }
                    });
                }
                current.insert((spec.shard, id), (version, due_at));
            }
        }
        *due = current;
        Ok(())
    }
}
