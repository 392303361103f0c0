//! The lock calls that wait on this node, each under a lease of its own.
//!
//! The waiters of a keyspace share one write that renews their leases, and one read that shows which of them have a
//! reason to act. Both use only the lease table, so they involve one shard. They run independently, because a
//! transaction in doubt can block the read, and that must not end any lease.
//!
//! **Invariant.** A [`Finding`] is only a hint: the transactions of [`Lock`](super::Lock) decide who holds a lock.

use super::{
    TxnError,
    coordinator::{BACKGROUND_TIMEOUT, Coordinator},
    leases::Leases,
    locks::LockKey,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{KeyspaceId, Version, lock_keys::Place};
use kvorum_storage::{
    command::Previous,
    txn::{
        Key, Step,
        lease::{Claim, LeaseId},
        lock_queue,
    },
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};

/// The time to live of a waiter's lease: how long the waiter of a node that died stays in the queue.
pub const WAITER_TTL: Duration = Duration::from_secs(5);

/// The time between two renewals, and between two checks.
const INTERVAL: Duration = Duration::from_millis(1_400);

/// A leader that hangs must leave time for another. It is below `INTERVAL`, so that checks do not pile up.
const STEP_TIMEOUT: Duration = Duration::from_millis(1_250);

/// Keeps a transaction near 1 MiB even if the locks have the longest names.
const WAITERS_PER_TRANSACTION: usize = 128;

/// What a check has found for one waiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    Unchanged,
    /// The caller's lease or what the waiter waits for has changed, or could not be read.
    Changed,
    /// The waiter's own lease has ended, or was not renewed within its time to live.
    Lost,
}

/// The lease for which a waiter acquires a lock.
#[derive(Clone, Debug)]
pub struct Contender {
    /// The lock's name.
    pub name: Bytes,
    pub lease: LeaseId,
    /// The version in its [`LockState::Free`](super::LockState::Free).
    pub seen: Option<Version>,
}

/// A row of the lease table, as it is while a waiter has nothing to do.
#[derive(Clone)]
enum Expected {
    Present(Key),
    /// `None` stands for an absent row.
    Version(Key, Option<Version>),
}

impl Expected {
    fn read(&self) -> Step {
        let (Expected::Present(row) | Expected::Version(row, _)) = self;
        Step::Get(row.clone())
    }

    fn is_met_by(&self, found: Option<Version>) -> bool {
        match self {
            Expected::Present(_) => found.is_some(),
            Expected::Version(_, version) => found == *version,
        }
    }
}

struct Wait {
    contender: Contender,
    obstacle: Option<Expected>,
    /// When its lease can expire; `None` once that has ended.
    valid_until: Option<Instant>,
    findings: watch::Sender<Finding>,
}

impl Wait {
    fn expected(&self) -> Vec<Expected> {
        let Contender { name, lease, seen } = &self.contender;
        let mut rows = vec![Expected::Present(lease.live_row()), Expected::Version(lease.claimed_row(name), *seen)];
        rows.extend(self.obstacle.clone());
        rows
    }

    fn report(&self, is_unchanged: bool) {
        let finding = if self.valid_until.is_none_or(|until| until <= Instant::now()) {
            Finding::Lost
        } else if is_unchanged {
            Finding::Unchanged
        } else {
            Finding::Changed
        };
        self.findings.send_replace(finding);
    }
}

/// The waiters of one keyspace, by their own leases.
struct Group {
    waits: BTreeMap<LeaseId, Wait>,
    renew_at: Instant,
    check_at: Instant,
}

#[derive(Default)]
pub(super) struct Waiters(Mutex<BTreeMap<KeyspaceId, Group>>);

impl Waiters {
    /// Starts the renewals and checks that are due. Called every 250 ms.
    pub(super) fn run_round(self: &Arc<Self>, coordinator: &Arc<Coordinator>) {
        let now = Instant::now();
        let mut groups = self.0.lock();
        groups.retain(|_, group| !group.waits.is_empty());
        for (&keyspace, group) in groups.iter_mut() {
            let batch = |ids: &[LeaseId]| Batch {
                waiters: self.clone(),
                keyspace,
                coordinator: coordinator.clone(),
                ids: ids.to_vec(),
            };
            let ids: Vec<_> = group.waits.keys().copied().collect();
            if group.renew_at <= now {
                group.renew_at = now + INTERVAL;
                for ids in ids.chunks(WAITERS_PER_TRANSACTION) {
                    coordinator.spawn(batch(ids).renew());
                }
            }
            if group.check_at <= now {
                group.check_at = now + INTERVAL;
                for ids in ids.chunks(WAITERS_PER_TRANSACTION) {
                    coordinator.spawn(batch(ids).check());
                }
            }
        }
    }

    /// `None` if the waiter has left.
    fn with_wait<T>(&self, keyspace: KeyspaceId, id: LeaseId, visit: impl FnOnce(&mut Wait) -> T) -> Option<T> {
        self.0.lock().get_mut(&keyspace)?.waits.get_mut(&id).map(visit)
    }

    fn remove(&self, keyspace: KeyspaceId, id: LeaseId) {
        if let Some(group) = self.0.lock().get_mut(&keyspace) {
            group.waits.remove(&id);
        }
    }
}

/// The waiters that share a transaction.
struct Batch {
    waiters: Arc<Waiters>,
    keyspace: KeyspaceId,
    coordinator: Arc<Coordinator>,
    ids: Vec<LeaseId>,
}

impl Batch {
    /// Each step has a timeout of its own. On a slow disk, a failed renewal would otherwise leave none for the next.
    fn leases(&self) -> Leases {
        Leases::new(self.coordinator.clone(), self.keyspace, Instant::now() + STEP_TIMEOUT)
    }

    async fn renew(self) {
        let sent = Instant::now();
        let steps = self.ids.iter().map(|id| Step::Touch(id.live_row())).collect();
        let outcomes = match self.leases().run(steps).await.map(drop) {
            // One ended lease fails the whole transaction. Under contention it would often fail another shared one too.
            Err(TxnError::NoLease) => join_all(self.ids.iter().map(|id| self.renew_one(*id))).await,
            outcome => vec![outcome; self.ids.len()],
        };
        let mut groups = self.waiters.0.lock();
        let Some(group) = groups.get_mut(&self.keyspace) else { return };
        for (id, outcome) in self.ids.iter().zip(outcomes) {
            let Some(wait) = group.waits.get_mut(id) else { continue };
            match outcome {
                Ok(()) => wait.valid_until = Some(sent + WAITER_TTL),
                Err(TxnError::NoLease) => wait.valid_until = None,
                Err(_) => group.renew_at = sent,
            }
        }
    }

    async fn renew_one(&self, id: LeaseId) -> Result<(), TxnError> {
        self.leases().keep_alive(id).await.map(drop)
    }

    async fn check(self) {
        let mut rows = Vec::new();
        for id in &self.ids {
            let expected = self.waiters.with_wait(self.keyspace, *id, |wait| wait.expected());
            rows.extend(expected.into_iter().flatten().map(|row| (*id, row)));
        }
        if rows.is_empty() {
            return;
        }
        let mut found = vec![None; rows.len()];
        let steps = rows.iter().map(|(_, row)| row.read()).collect();
        // After a failed read every caller's lease counts as absent, so each waiter finds out the cause by itself.
        let (_, results) = self.leases().run(steps).await.unwrap_or_default();
        for result in results {
            if let Previous::Found(entry) = result.found {
                found[result.at as usize] = Some(entry.version);
            }
        }
        let mut is_unchanged = BTreeMap::new();
        for ((id, row), version) in rows.iter().zip(found) {
            *is_unchanged.entry(*id).or_insert(true) &= row.is_met_by(version);
        }
        for (id, is_unchanged) in is_unchanged {
            self.waiters.with_wait(self.keyspace, id, |wait| wait.report(is_unchanged));
        }
    }
}

/// A waiter whose lease the node keeps alive. Dropping it revokes that lease in the background.
pub struct LockWaiter {
    coordinator: Arc<Coordinator>,
    waiters: Arc<Waiters>,
    keyspace: KeyspaceId,
    lease: LeaseId,
    findings: watch::Sender<Finding>,
    has_left: bool,
}

impl LockWaiter {
    pub(super) fn new(
        coordinator: Arc<Coordinator>,
        waiters: Arc<Waiters>,
        keyspace: KeyspaceId,
        lease: LeaseId,
        contender: Contender,
    ) -> Self {
        let now = Instant::now();
        let findings = watch::Sender::new(Finding::Unchanged);
        let wait = Wait { contender, obstacle: None, valid_until: Some(now + WAITER_TTL), findings: findings.clone() };
        let new_group = || Group { waits: BTreeMap::new(), renew_at: now + INTERVAL, check_at: now + INTERVAL };
        waiters.0.lock().entry(keyspace).or_insert_with(new_group).waits.insert(lease, wait);
        LockWaiter { coordinator, waiters, keyspace, lease, findings, has_left: false }
    }

    /// The waiter's own lease.
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.lease
    }

    /// Has the checks cover the waiter or holder that has `key`. Its row in the lease table has the key's version.
    pub fn follow(&self, key: &LockKey) {
        self.waiters.with_wait(self.keyspace, self.lease, |wait| {
            let row = match Place::of_key(&key.key) {
                Some((name, place)) => lock_queue::row(name, place),
                None => Claim::row(&wait.contender.name),
            };
            wait.obstacle = Some(Expected::Version(row, Some(key.version)));
        });
    }

    /// Waits for the next check. A finding that is missed is repeated by the check after it.
    pub async fn next_finding(&self) -> Finding {
        let mut findings = self.findings.subscribe();
        findings.changed().await.expect("the waiter holds a sender");
        *findings.borrow()
    }

    /// Revokes the lease, which gives up the place in the queue. If that fails, the lease expires.
    pub async fn leave(mut self, time_limit: Duration) {
        self.waiters.remove(self.keyspace, self.lease);
        drop(self.leases(time_limit).revoke(self.lease).await);
        self.has_left = true;
    }

    fn leases(&self, time_limit: Duration) -> Leases {
        Leases::new(self.coordinator.clone(), self.keyspace, Instant::now() + time_limit)
    }
}

impl Drop for LockWaiter {
    fn drop(&mut self) {
        if !self.has_left {
            self.waiters.remove(self.keyspace, self.lease);
            let leases = self.leases(BACKGROUND_TIMEOUT);
            let lease = self.lease;
            self.coordinator.spawn(async move { drop(leases.revoke(lease).await) });
        }
    }
}
