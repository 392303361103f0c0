//! Holds: the stamps that a shard's floor must not pass, each until a deadline in logged time.
//!
//! **Invariant.** Their number is bounded: named holds by limits, and transient ones because deadlines are rounded up
//! and each deadline has one hold. No transient hold is extended for the sake of a later one, so the floor moves on
//! under a steady stream of them.

use super::{HOLDS_MAX, HOLDS_PER_OWNER_MAX, HistoryRefusal, KEEP_MS_MAX};
use kvorum_api::{KeyspaceId, Stamp};
use std::sync::Arc;

/// The smallest step between the deadlines of transient holds.
const DEADLINE_STEP_MS_MIN: u64 = 1_024;

/// Identifies a named hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldName {
    pub id: u64,
    /// Not empty, at most 255 bytes; `None` without access control.
    pub owner: Option<Arc<str>>,
    /// The keyspaces of its snapshot, for listing.
    pub keyspaces: Vec<KeyspaceId>,
}

/// The hold of a snapshot that is listed and can be released.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedHold {
    pub name: HoldName,
    pub stamp: Stamp,
    /// In logged time.
    pub expires_ms: u64,
    /// Whether `stamp` is the snapshot's own. Until then it is this shard's lower bound of it.
    pub is_confirmed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransientHold {
    pub(crate) stamp: Stamp,
    pub(crate) expires_ms: u64,
}

impl TransientHold {
    fn covers(&self, other: &TransientHold) -> bool {
        self.stamp <= other.stamp && self.expires_ms >= other.expires_ms
    }
}

/// All holds of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holds {
    pub(crate) named: Vec<NamedHold>,
    /// None covers another.
    pub(crate) transient: Vec<TransientHold>,
}

/// The deadline of a hold that is taken or renewed at `time_ms`.
pub(crate) fn deadline_ms(time_ms: u64, keep_ms: u64) -> u64 {
    time_ms.saturating_add(keep_ms.min(KEEP_MS_MAX))
}

impl Holds {
    pub(crate) fn is_empty(&self) -> bool {
        self.named.is_empty() && self.transient.is_empty()
    }

    /// The lowest stamp that is held.
    pub(crate) fn oldest(&self) -> Option<Stamp> {
        self.named.iter().map(|hold| hold.stamp).chain(self.transient.iter().map(|hold| hold.stamp)).min()
    }

    pub(crate) fn first_expiry_ms(&self) -> Option<u64> {
        self.named.iter().map(|hold| hold.expires_ms).chain(self.transient.iter().map(|hold| hold.expires_ms)).min()
    }

    /// Ends the holds that are due at `time_ms`.
    pub(crate) fn expire(&mut self, time_ms: u64) {
        self.named.retain(|hold| hold.expires_ms > time_ms);
        self.transient.retain(|hold| hold.expires_ms > time_ms);
    }

    /// The index of a named hold, which must be `owner`'s if that is set.
    pub(crate) fn find(&self, id: u64, owner: Option<&str>) -> Result<usize, HistoryRefusal> {
        let is_owned = |name: &HoldName| owner.is_none() || name.owner.as_deref() == owner;
        self.named.iter().position(|hold| hold.name.id == id && is_owned(&hold.name)).ok_or(HistoryRefusal::NoHold)
    }

    /// Whether the limits admit this name. One that exists is admitted again.
    pub(crate) fn admit(&self, name: &HoldName) -> Result<(), HistoryRefusal> {
        if self.find(name.id, None).is_ok() {
            return Ok(());
        }
        let owned = self.named.iter().filter(|hold| hold.name.owner == name.owner).count();
        if name.owner.is_some() && owned >= HOLDS_PER_OWNER_MAX as usize {
            return Err(HistoryRefusal::TooManyHoldsOfOwner);
        }
        if self.named.len() >= HOLDS_MAX as usize {
            return Err(HistoryRefusal::TooManyHolds);
        }
        Ok(())
    }

    /// Adds an admitted hold. If its id exists, that hold keeps its stamp and gets the later deadline.
    pub(crate) fn add_named(&mut self, hold: NamedHold) -> &NamedHold {
        let at = match self.find(hold.name.id, None) {
            Ok(at) => {
                self.named[at].expires_ms = self.named[at].expires_ms.max(hold.expires_ms);
                at
            }
            Err(_) => {
                self.named.push(hold);
                self.named.len() - 1
            }
        };
        &self.named[at]
    }

    /// Holds `stamp` for at least `keep_ms` from `time_ms`, and returns the deadline.
    pub(crate) fn add_transient(&mut self, stamp: Stamp, time_ms: u64, keep_ms: u64) -> u64 {
        // Each of the ten step sizes has at most ten deadlines ahead.
        let step_ms = (keep_ms.min(KEEP_MS_MAX) / 8).next_power_of_two().max(DEADLINE_STEP_MS_MIN);
        let expires_ms = deadline_ms(time_ms, keep_ms).div_ceil(step_ms).saturating_mul(step_ms);
        let hold = TransientHold { stamp, expires_ms };
        if !self.transient.iter().any(|other| other.covers(&hold)) {
            self.transient.retain(|other| !hold.covers(other));
            self.transient.push(hold);
        }
        expires_ms
    }

    /// Until when transient holds keep `stamp`.
    pub(crate) fn transient_expiry_ms(&self, stamp: Stamp) -> Option<u64> {
        self.transient.iter().filter(|hold| hold.stamp <= stamp).map(|hold| hold.expires_ms).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn transient_holds_are_few_and_keep_what_was_asked(
            requests in proptest::collection::vec((0..3_000u64, (0..23u32, any::<u64>())), 1..400),
        ) {
            let mut holds = Holds::default();
            let mut time_ms = 0;
            let mut promises = Vec::new();
            for (step_ms, (bits, random)) in requests {
                time_ms += step_ms;
                let keep_ms = random % (1 << bits);
                holds.expire(time_ms);
                let expires_ms = holds.add_transient(Stamp::from_ms(time_ms), time_ms, keep_ms);
                prop_assert!(expires_ms >= deadline_ms(time_ms, keep_ms));
                prop_assert!(holds.transient.len() <= 100);
                promises.push((Stamp::from_ms(time_ms), expires_ms));
            }
            for (stamp, expires_ms) in promises.into_iter().filter(|(_, expires_ms)| *expires_ms > time_ms) {
                prop_assert!(holds.transient_expiry_ms(stamp) >= Some(expires_ms));
            }
        }
    }

    #[test]
    fn oldest_hold_moves_on_under_a_steady_stream() {
        let mut holds = Holds::default();
        for time_ms in (0..600_000).step_by(7) {
            holds.expire(time_ms);
            holds.add_transient(Stamp::from_ms(time_ms), time_ms, 30_000);
            assert!(time_ms - holds.oldest().unwrap().ms() < 35_000);
            assert!(holds.transient.len() <= 10);
        }
    }
}
