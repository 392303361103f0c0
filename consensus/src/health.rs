//! A node's degraded states, shared by its replicas and frontends.
//!
//! **Invariant.** Poison is permanent: the first failure is kept, and only a restart clears it.

use kvorum_api::NodeId;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;

/// Shared health state, cheap to check before every proposal.
#[derive(Debug)]
pub struct Health {
    causes: watch::Sender<HealthState>,
    is_clear: AtomicBool,
    is_clock_confirmed: AtomicBool,
}

impl Default for Health {
    fn default() -> Self {
        Health {
            causes: watch::Sender::new(HealthState::default()),
            is_clear: AtomicBool::new(true),
            is_clock_confirmed: AtomicBool::new(false),
        }
    }
}

/// The conditions that degrade a node; `None` where one does not apply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthState {
    /// A write or sync failed, or peers permanently rejected this node. It does not lead, vote or acknowledge, but
    /// still serves `local` reads.
    pub poisoned: Option<String>,
    /// The clock is skewed; the node does not lead.
    pub clock_suspect: Option<String>,
    /// The disk is full. New data is rejected; deletes, reads and votes continue.
    pub disk_full: Option<String>,
    /// Other nodes whose disks are full.
    pub full_peers: BTreeSet<NodeId>,
    /// Unreachable nodes; tracked only while some disk is full.
    pub lost_peers: BTreeSet<NodeId>,
    /// The process is stopping: no new requests.
    pub draining: bool,
}

impl Health {
    /// The current conditions.
    #[must_use]
    pub fn causes(&self) -> HealthState {
        self.causes.borrow().clone()
    }

    /// Subscribes to changes.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<HealthState> {
        self.causes.subscribe()
    }

    /// Whether no condition applies. The only check on the hot path.
    #[must_use]
    pub fn is_clear(&self) -> bool {
        self.is_clear.load(Ordering::Acquire)
    }

    /// Whether this node must not acknowledge, vote or lead.
    #[must_use]
    pub fn is_poisoned(&self) -> bool {
        !self.is_clear() && self.causes.borrow().poisoned.is_some()
    }

    /// The current changelog size limit per shard. It is small on a full disk, so that deleted values free their space.
    #[must_use]
    pub fn changelog_bytes_max(&self, configured: u64) -> u64 {
        const WHILE_FULL: u64 = 16 << 20;
        if self.causes.borrow().disk_full.is_some() { configured.min(WHILE_FULL) } else { configured }
    }

    /// Poisons the node; only the first reason is kept.
    pub fn poison(&self, why: String) {
        self.change(|causes| {
            causes.poisoned.get_or_insert(why);
        });
    }

    /// Sets or clears the clock-skew condition.
    pub fn set_clock_suspect(&self, why: Option<String>) {
        self.change(|causes| causes.clock_suspect = why);
    }

    /// Whether a majority of the nodes agrees with this clock now. Whatever removes data by its age must check this: a
    /// clock that is not suspect may simply not have been compared yet.
    #[must_use]
    pub fn is_clock_confirmed(&self) -> bool {
        self.is_clock_confirmed.load(Ordering::Acquire)
    }

    /// Sets the result of [`Health::is_clock_confirmed`].
    pub fn set_clock_confirmed(&self, is_confirmed: bool) {
        self.is_clock_confirmed.store(is_confirmed, Ordering::Release);
    }

    /// Sets or clears the disk-full condition.
    pub fn set_disk_full(&self, why: Option<String>) {
        self.change(|causes| causes.disk_full = why);
    }

    /// Sets the peers that cannot accept data.
    pub fn set_unavailable_peers(&self, full: BTreeSet<NodeId>, lost: BTreeSet<NodeId>) {
        self.change(|causes| (causes.full_peers, causes.lost_peers) = (full, lost));
    }

    /// Rejects new requests from now on.
    pub fn set_draining(&self) {
        self.change(|causes| causes.draining = true);
    }

    /// Wakes subscribers only if the state actually changed.
    fn change(&self, edit: impl FnOnce(&mut HealthState)) {
        self.causes.send_if_modified(|causes| {
            let before = causes.clone();
            edit(causes);
            self.is_clear.store(*causes == HealthState::default(), Ordering::Release);
            *causes != before
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn poison_is_permanent_and_keeps_first_failure() {
        let health = Health::default();
        assert!(health.is_clear());
        health.poison("sync of segment 3: I/O error".into());
        health.poison("later".into());
        assert!(!health.is_clear());
        assert!(health.is_poisoned());
        assert_eq!(health.causes().poisoned.as_deref(), Some("sync of segment 3: I/O error"));
    }

    #[test]
    fn transient_condition_can_be_cleared() {
        let health = Health::default();
        let mut watch = health.watch();
        health.set_clock_suspect(Some("10000 ms ahead".into()));
        assert!(!health.is_clear());
        assert!(!health.is_poisoned());
        assert!(watch.has_changed().unwrap());
        watch.mark_unchanged();
        health.set_clock_suspect(Some("10000 ms ahead".into()));
        assert!(!watch.has_changed().unwrap(), "nothing changed");
        health.set_clock_suspect(None);
        assert!(health.is_clear());
    }
}
