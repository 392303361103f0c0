//! The time by which a round's writes expire.

use crate::ap::replica_core::ReplicaCore;
use kvorum_api::{Expiry, WriteError};

/// What a coordinator knows of the time when it plans a round.
pub(super) struct RoundClock {
    /// Why this node does not know the time.
    doubt: Option<String>,
    /// See [`later_wall_ms`].
    later_wall_ms: Option<u64>,
    /// The time from which a time to live counts.
    pub(super) now_ms: u64,
}

impl RoundClock {
    pub(super) fn new(core: &ReplicaCore) -> Self {
        let doubt = core.node.health.time_doubt();
        let later_wall_ms = if doubt.is_some() { later_wall_ms(core) } else { None };
        RoundClock { doubt, later_wall_ms, now_ms: later_wall_ms.unwrap_or_else(|| core.node.hlc.physical_ms()) }
    }

    /// Refuses a write that `needs_time`, if this node does not know the time.
    pub(super) fn check(&self, needs_time: impl FnOnce() -> bool) -> Result<(), WriteError> {
        match &self.doubt {
            Some(why) if needs_time() => Err(WriteError::ClockSuspect { why: why.clone() }),
            Some(_) | None => Ok(()),
        }
    }

    /// Whether a key with a time to live could expire early, if the time is in doubt.
    pub(super) fn may_be_early(&self) -> bool {
        self.later_wall_ms.is_none()
    }

    pub(super) fn expires_ms(&self, ttl_ms: Option<u64>) -> Option<u64> {
        ttl_ms.map(|ttl_ms| Expiry::from_ttl_ms(ttl_ms).unix_ms(self.now_ms))
    }
}

/// The wall clock's time, if this node only estimates the time and the wall clock is ahead of the estimate. An expiry
/// that is computed from it is correct after a long downtime, and merely late if the wall clock is fast.
fn later_wall_ms(core: &ReplicaCore) -> Option<u64> {
    let node = &core.node;
    let wall_ms = node.peers.wall_ms();
    let estimated_ms = node.hlc.physical_ms().max(node.hlc.highest().ms());
    let is_ahead = wall_ms > estimated_ms + node.timing.clock_offset_max.as_millis() as u64;
    (is_ahead && node.health.is_time_estimated()).then_some(wall_ms)
}
