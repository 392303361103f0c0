//! The fence of a shard: whether it is open, read-only, or closed for the swap that ends a conversion.
//!
//! **Invariant.** A replica keeps the highest fence that it has seen, so a late message neither closes nor reopens it.

use crate::record;
use kvorum_api::{Refused, ShardId, WriteError};

/// The low bits of a fence, which hold its level.
const LEVEL_BITS: u32 = 2;

/// What a shard refuses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FenceLevel {
    #[default]
    Open = 0,
    /// The writes of clients. Rows and leases still expire.
    ReadOnly = 1,
    /// The writes and the reads of clients.
    Closed = 2,
}

/// An epoch and a level, compared in that order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fence(pub u64);

record!(Fence { 0 });

impl Fence {
    #[must_use]
    pub const fn new(epoch: u64, level: FenceLevel) -> Self {
        Fence((epoch << LEVEL_BITS) | level as u64)
    }

    #[must_use]
    pub const fn epoch(self) -> u64 {
        self.0 >> LEVEL_BITS
    }

    #[inline]
    #[must_use]
    pub const fn level(self) -> FenceLevel {
        match self.0 % (1 << LEVEL_BITS) {
            0 => FenceLevel::Open,
            1 => FenceLevel::ReadOnly,
            _ => FenceLevel::Closed,
        }
    }

    /// The fence of the next epoch.
    #[must_use]
    pub const fn next(self, level: FenceLevel) -> Self {
        Fence::new(self.epoch() + 1, level)
    }

    #[inline]
    #[must_use]
    pub fn is_open(self) -> bool {
        self.level() == FenceLevel::Open
    }

    #[inline]
    #[must_use]
    pub fn is_closed(self) -> bool {
        self.level() == FenceLevel::Closed
    }

    /// The error of a write that meets this fence, which has no effect; `None` if it is open.
    #[inline]
    #[must_use]
    pub fn write_error(self, shard: ShardId) -> Option<WriteError> {
        match self.level() {
            FenceLevel::Open => None,
            FenceLevel::ReadOnly => Some(Refused::ReadOnly.into()),
            FenceLevel::Closed => Some(WriteError::Paused { shard }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Effect, Retry};

    #[test]
    fn later_epoch_is_higher_at_any_level() {
        let closed = Fence::new(3, FenceLevel::Closed);
        assert_eq!((closed.0, closed.epoch(), closed.level()), (14, 3, FenceLevel::Closed));
        assert!(Fence::new(3, FenceLevel::ReadOnly) < closed && closed < closed.next(FenceLevel::Open));
    }

    #[test]
    fn refused_write_has_no_effect_and_only_a_paused_one_is_retried() {
        let error = |level| Fence::new(1, level).write_error(ShardId(1));
        let traits = |level| error(level).map(|error| (error.is_paused(), error.effect(), error.retry()));
        assert_eq!(traits(FenceLevel::Open), None);
        assert_eq!(traits(FenceLevel::ReadOnly), Some((false, Effect::None, Retry::Never)));
        assert_eq!(traits(FenceLevel::Closed), Some((true, Effect::None, Retry::Elsewhere)));
    }
}
