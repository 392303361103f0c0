//! Apply fence: only the newest Raft instance of a replica may modify the shard.
//!
//! openraft's shutdown does not wait for its state machine worker, so a group that hibernates and wakes may briefly
//! have two workers. Each instance holds a numbered fencing token, and older tokens are refused.
//!
//! **Invariant.** Once [`ApplyFence::new_token`] has returned, no older instance applies anything.

use kvorum_storage::planted;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;

/// The apply fence of one shard on this node.
#[derive(Debug, Default)]
pub struct ApplyFence {
    newest: Mutex<u64>,
}

/// One Raft instance's permission to modify the shard, valid until the next token is issued.
#[derive(Clone, Debug)]
pub struct FenceToken {
    fence: Arc<ApplyFence>,
    number: u64,
}

impl ApplyFence {
    /// Issues a new token and invalidates all older ones. Waits for a modification in progress.
    #[must_use]
    pub fn new_token(self: &Arc<Self>) -> FenceToken {
        let mut newest = self.newest.lock();
        *newest += 1;
        FenceToken { fence: self.clone(), number: *newest }
    }
}

impl FenceToken {
    /// Returns the guard to hold while modifying the shard, or `None` if a newer token exists.
    #[must_use]
    pub fn enter(&self) -> Option<MutexGuard<'_, u64>> {
        Some(self.fence.newest.lock()).filter(|newest| **newest == self.number || planted!("former-instance"))
    }

    /// The instance's sequence number within this process, from 1.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_token_is_rejected() {
        let fence = Arc::new(ApplyFence::default());
        let first = fence.new_token();
        assert!(first.enter().is_some());
        let second = fence.new_token();
        assert!(first.enter().is_none(), "a worker that outlives its instance is fenced out");
        assert!(second.enter().is_some());
        assert_eq!((first.number(), second.number()), (1, 2));
    }
}
