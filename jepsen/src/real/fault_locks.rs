//! Per-node fault locks: faults may overlap, but the shim has only one setting for each kind.
//!
//! **Invariant.** Only the holder of a lock ends the fault that it guards.

use super::shim::layout::Fault;
use std::collections::BTreeSet;

/// A node resource that only one fault may use at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultLock {
    SlowSync,
    FailSync,
    FailWrite,
    DiskFull,
    Clock,
    /// The engine's files.
    Engine,
}

impl From<Fault> for FaultLock {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::SlowSync => FaultLock::SlowSync,
            Fault::FailSync => FaultLock::FailSync,
            Fault::FailWrite => FaultLock::FailWrite,
            Fault::DiskFull => FaultLock::DiskFull,
        }
    }
}

impl FaultLock {
    fn conflict(self) -> &'static str {
        match self {
            FaultLock::SlowSync => "syncs are already slow",
            FaultLock::FailSync => "syncs already fail",
            FaultLock::FailWrite => "writes already fail",
            FaultLock::DiskFull => "disk is already full",
            FaultLock::Clock => "clock is already wrong",
            FaultLock::Engine => "engine is already corrupted",
        }
    }

    /// Why a node may exit or become poisoned under this fault; `None` if it must not.
    #[must_use]
    pub fn exit_cause(self) -> Option<&'static str> {
        match self {
            FaultLock::FailSync => Some("its syncs failed"),
            FaultLock::FailWrite => Some("its writes failed"),
            FaultLock::DiskFull => Some("its disk was full"),
            FaultLock::Engine => Some("bits of its engine were flipped"),
            FaultLock::SlowSync | FaultLock::Clock => None,
        }
    }
}

/// The held locks of one node.
#[derive(Debug, Default)]
pub struct FaultLocks(BTreeSet<FaultLock>);

impl FaultLocks {
    /// Fails with a description of the conflict if the lock is held.
    pub fn check_free(&self, lock: FaultLock) -> Result<(), &'static str> {
        if self.0.contains(&lock) { Err(lock.conflict()) } else { Ok(()) }
    }

    /// Acquires a lock, which must be free.
    pub fn acquire(&mut self, lock: FaultLock) {
        assert!(self.0.insert(lock), "the fault lock is already held");
    }

    pub fn release(&mut self, lock: FaultLock) {
        self.0.remove(&lock);
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// The reasons why the node may exit under the held locks.
    pub fn exit_causes(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().filter_map(|lock| lock.exit_cause())
    }
}
