//! What of a node only one fault at a time can use: faults may overlap, and the shim has one word for each.
//!
//! **Invariant.** Who has taken a seat is the only one who ends what happens there.

use super::shim::layout::Fault;
use std::collections::BTreeSet;

/// One of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultLock {
    /// How long syncs take.
    SlowSync,
    /// Whether syncs succeed.
    FailSync,
    /// Whether writes succeed.
    FailWrite,
    /// Whether there is room.
    DiskFull,
    /// The time of day.
    Clock,
    /// The files of its engine.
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
            FaultLock::Engine => "engine already rots",
        }
    }

    /// Why a node may end or promise nothing more while this is taken; `None` = it must not.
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

/// The seats of one node.
#[derive(Debug, Default)]
pub struct FaultLocks(BTreeSet<FaultLock>);

impl FaultLocks {
    /// Whether it is free; otherwise what is in the way, for people.
    pub fn check_free(&self, lock: FaultLock) -> Result<(), &'static str> {
        if self.0.contains(&lock) { Err(lock.conflict()) } else { Ok(()) }
    }

    /// Takes a free one.
    pub fn acquire(&mut self, lock: FaultLock) {
        assert!(self.0.insert(lock), "a seat is taken once");
    }

    /// Gives one back.
    pub fn release(&mut self, lock: FaultLock) {
        self.0.remove(&lock);
    }

    /// Gives all back.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Why a node may end while things are as they are.
    pub fn exit_causes(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().filter_map(|lock| lock.exit_cause())
    }
}
