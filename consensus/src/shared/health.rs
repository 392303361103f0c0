//! A node's degraded states, shared by its replicas and frontends.
//!
//! **Invariant.** Poison is permanent: the first failure is kept, and only a restart clears it.

use kvorum_api::NodeId;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::{sync::watch, time::timeout};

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

/// What the time that a node uses rests on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimeBasis {
    /// A majority backs it, or the node is alone and its clock fits the time at which it last ran.
    #[default]
    Known,
    /// The node has just started, and is still comparing clocks.
    Unchecked,
    /// Nothing backs it. Unless the clock is also suspect, it is the earliest that the present can be.
    Estimated,
}

const UNCHECKED: &str = "this node has just started, and has not compared its clock with the others' yet: retry";

const ESTIMATED: &str = "no majority of the nodes has confirmed this node's clock since it started: start the other \
                         nodes or ask one of them, or check this clock and restart with \
                         node.trust_clock_at_boot = true";

/// The conditions that degrade a node; `None` where one does not apply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthState {
    /// A write or sync failed, or peers permanently refused this node. It does not lead, vote or acknowledge, but
    /// still serves `local` reads.
    pub poisoned: Option<String>,
    /// The clock is skewed; the node does not lead.
    pub clock_suspect: Option<String>,
    /// What the time in use rests on.
    pub time_basis: TimeBasis,
    /// The disk is full. New data is refused; deletes, reads and votes continue.
    pub disk_full: Option<String>,
    /// Other nodes whose disks are full.
    pub full_peers: BTreeSet<NodeId>,
    /// Unreachable nodes; tracked only while some disk is full.
    pub lost_peers: BTreeSet<NodeId>,
    /// Its syncs take much longer than those of the other nodes.
    pub slow_disk: Option<String>,
    /// The nodes that can coordinate AP writes in its place; tracked only while its disk is slow.
    pub fit_peers: BTreeSet<NodeId>,
    /// It reaches fewer nodes than another node does.
    pub broken_link: Option<String>,
    /// One of its table files has an unreadable block.
    pub damaged: Option<String>,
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

    /// Whether other nodes make better progress, and so should lead if they can.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        if self.is_clear() {
            return false;
        }
        let causes = self.causes.borrow();
        causes.slow_disk.is_some() || causes.broken_link.is_some() || causes.damaged.is_some()
    }

    /// Whether this node's syncs take much longer than those of the others.
    #[must_use]
    pub fn has_slow_disk(&self) -> bool {
        !self.is_clear() && self.causes.borrow().slow_disk.is_some()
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

    /// What the time in use rests on.
    #[must_use]
    pub fn time_basis(&self) -> TimeBasis {
        if self.is_clear() { TimeBasis::Known } else { self.causes.borrow().time_basis }
    }

    /// Sets the result of [`Health::time_basis`].
    pub fn set_time_basis(&self, basis: TimeBasis) {
        self.change(|causes| causes.time_basis = basis);
    }

    /// Holds a request while a node that has just started compares clocks. It waits for half of `time_limit` at most,
    /// which leaves the caller time to ask another node.
    pub async fn wait_for_clock_check(&self, time_limit: Duration) {
        if self.time_basis() == TimeBasis::Unchecked {
            // Boxed so that this rare path does not enlarge every request's future.
            Box::pin(async {
                let mut causes = self.watch();
                let checked = causes.wait_for(|causes| causes.time_basis != TimeBasis::Unchecked);
                drop(timeout(time_limit / 2, checked).await);
            })
            .await;
        }
    }

    /// Why this node must not judge expiry or coordinate AP writes, if it must not.
    #[must_use]
    pub fn clock_refusal(&self) -> Option<String> {
        if self.is_clear() {
            return None;
        }
        let causes = self.causes.borrow();
        match causes.time_basis {
            TimeBasis::Unchecked if causes.clock_suspect.is_none() => Some(UNCHECKED.to_owned()),
            TimeBasis::Known | TimeBasis::Unchecked | TimeBasis::Estimated => causes.clock_suspect.clone(),
        }
    }

    /// Why this node does not know the time, and so must not compute a deadline or a date. A suspect that has taken
    /// the time from the majority knows it.
    #[must_use]
    pub fn time_doubt(&self) -> Option<String> {
        match self.time_basis() {
            TimeBasis::Known => None,
            TimeBasis::Unchecked => Some(self.clock_refusal().unwrap_or_else(|| UNCHECKED.to_owned())),
            TimeBasis::Estimated => Some(self.clock_refusal().unwrap_or_else(|| ESTIMATED.to_owned())),
        }
    }

    /// Whether the node serves by the earliest time that the present can be: nothing backs its clock, and nothing
    /// contradicts it.
    #[must_use]
    pub fn is_time_estimated(&self) -> bool {
        self.time_basis() == TimeBasis::Estimated && self.clock_refusal().is_none()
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

    /// Sets or clears the slow-disk condition.
    pub fn set_slow_disk(&self, why: Option<String>, fit_peers: BTreeSet<NodeId>) {
        self.change(|causes| {
            causes.fit_peers = if why.is_some() { fit_peers } else { BTreeSet::new() };
            causes.slow_disk = why;
        });
    }

    /// Sets or clears the broken-link condition.
    pub fn set_broken_link(&self, why: Option<String>) {
        self.change(|causes| causes.broken_link = why);
    }

    /// Sets or clears the damaged-file condition.
    pub fn set_damaged(&self, why: Option<String>) {
        self.change(|causes| causes.damaged = why);
    }

    /// Refuses new requests from now on.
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
