//! The history of a CP shard: the commands that keep it, and why a moment cannot be read.
//!
//! ```text
//!   stamps ──────────────┬──────────────┬───────────────┬─────────────────▶
//!     swept, or about to │ undo rows    │               │ not reached yet
//!                      floor          a hold      last version
//! ```
//!
//! A shard *records* while its keyspace keeps history or a *hold* exists. Each write then also stores the row that it
//! replaces, as an *undo row* under the write's stamp. A key's value at a stamp is its first undo row above that stamp,
//! or else its current row. `docs/internals/snapshots.md` gives the reasons.
//!
//! **Invariant.** Every change with a stamp above the floor has its undo row. The floor never falls, and each period of
//! recording begins above every stamp of the one before.

pub(crate) mod holds;
pub(crate) mod state;

pub use holds::{HoldName, NamedHold};
pub use state::History;

use kvorum_api::Stamp;
use std::sync::Arc;
use thiserror::Error;

// The limits decide what `apply` does, so changing one needs a new feature version.

/// The most bytes of history in a shard whose settings name no limit.
pub const BYTES_MAX_DEFAULT: u64 = 1 << 30;

/// The most named holds in a shard.
pub const HOLDS_MAX: u32 = 128;

/// The most named holds of one owner in a shard.
pub const HOLDS_PER_OWNER_MAX: u32 = 32;

/// The longest that one command keeps a hold.
pub(crate) const KEEP_MS_MAX: u64 = 3_600_000;

/// How far beyond its logged time a command can move a shard's versions.
pub(crate) const STAMP_AHEAD_MS_MAX: u64 = 600_000;

/// Times that are further apart than this come from a wrong clock, not from skew.
pub(crate) const CLOCK_ERROR_MS_MIN: u64 = 10_000;

/// How much history a shard keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistorySettings {
    /// In logged time; 0 = record only while there is a hold.
    pub keep_ms: u64,
    /// Of this shard; 0 = [`BYTES_MAX_DEFAULT`]. Beyond it the floor rises, past holds too.
    pub bytes_max: u64,
    /// When they were chosen. Older ones, from a leader with an outdated map, do not replace newer ones.
    pub changed_ms: u64,
}

impl HistorySettings {
    /// `bytes_max`, or its default.
    #[must_use]
    pub fn bytes_limit(&self) -> u64 {
        if self.bytes_max == 0 { BYTES_MAX_DEFAULT } else { self.bytes_max }
    }

    /// How far the floor stays behind the logged time. It is more than `keep_ms`, so that a read of exactly that age
    /// has time to take a hold.
    pub(crate) fn floor_age_ms(&self) -> u64 {
        self.keep_ms.saturating_add((self.keep_ms / 4).min(60_000))
    }
}

/// The moment of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// The read sees the changes up to and including this.
    pub stamp: Stamp,
    /// A named hold that must still exist.
    pub hold: Option<u64>,
}

/// A command that fixes a moment, or changes the holds. Each is harmless when it is repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryCommand {
    /// Holds a stamp, and starts recording if need be.
    Keep {
        /// A stamp that is still kept; `None` = the present.
        at: Option<Stamp>,
        /// At most an hour counts.
        keep_ms: u64,
        /// `None` = a transient hold, which counts towards no limit and is not released.
        name: Option<HoldName>,
    },
    /// Makes every later version larger than `stamp`.
    AtLeast {
        stamp: Stamp,
        /// A named hold to confirm, which moves up to `stamp`.
        hold: Option<u64>,
    },
    /// Keeps a named hold for at least `keep_ms` more.
    Renew {
        hold: u64,
        /// If set, the hold must be this owner's.
        owner: Option<Arc<str>>,
        keep_ms: u64,
    },
    /// Ends a named hold.
    Release {
        hold: u64,
        /// If set, the hold must be this owner's.
        owner: Option<Arc<str>>,
    },
    /// Ends all holds and raises the floor to the present, because an unsafe recovery may have lost writes.
    Reset,
    /// Ends the transient holds, so that deletes free the space of a full disk. It comes first in its log entry.
    EndTransient,
}

/// The result of a [`HistoryCommand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryGrant {
    /// For a hold of the present, the lowest stamp at which a read sees every write and expiry so far. For a command
    /// without a hold, the shard's last stamp. Otherwise as `held`.
    pub stamp: Stamp,
    /// The stamp of the hold or barrier. Every later version is larger.
    pub held: Stamp,
    /// When the hold ends, in logged time; 0 without one.
    pub expires_ms: u64,
}

/// What last raised the floor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FloorCause {
    /// Recording began there.
    Start,
    /// What is older is beyond `keep_ms`, and has no hold.
    Age,
    /// The byte limit.
    Bytes,
    /// A restore loaded rows.
    Load,
    /// An unsafe recovery.
    Recovery,
}

/// Why a moment cannot be read or held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum HistoryRefusal {
    #[error("the snapshot has expired or was released")]
    NoHold,
    #[error("the shard keeps no history")]
    NotRecorded,
    #[error("the shard's history begins at {floor}")]
    BelowFloor { floor: Stamp, cause: FloorCause },
    /// Writes of that period may have stamps of a later time, so a read by time could miss them.
    #[error("the shard's time was ahead of its leader's clock from {from_ms} to {until_ms} ms")]
    ClockError { from_ms: u64, until_ms: u64 },
    /// A later write could still fall into the moment.
    #[error("the replica has not reached that moment")]
    NotReached,
    #[error("the moment is in the future")]
    Future,
    #[error("the shard has {HOLDS_MAX} snapshots")]
    TooManyHolds,
    #[error("the owner has {HOLDS_PER_OWNER_MAX} snapshots of the shard")]
    TooManyHoldsOfOwner,
}
