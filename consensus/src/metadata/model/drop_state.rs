//! The drop state of a keyspace, and the commands that change it.
//!
//! ```text
//!              Begin               Finish              CountDown to 0
//!   live ─────────────▶ frozen ─────────────▶ dropped ────────────────▶ purged: its rows leave the map
//!    ▲ ◀──── Cancel ──────┘                      │
//!    └───────────────── Undrop ──────────────────┘
//! ```
//!
//! **Invariant.** The epoch only grows, and is odd exactly while the keyspace is frozen or dropped. A command that
//! names an epoch changes nothing in another one.

use super::{ClusterMap, KeyspaceRow};
use kvorum_api::{KeyspaceId, ShardId};
use kvorum_storage::{record, tagged};

/// Where a keyspace is on its way to being purged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DropState {
    /// Whether drops are refused.
    pub is_protected: bool,
    /// Counts the freezes and their ends. The shards log it.
    pub epoch: u64,
    /// Set while the name is hidden.
    pub dropped: Option<UndoableDrop>,
}

/// A drop that can still be undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UndoableDrop {
    /// Unix milliseconds, for display only.
    pub at_ms: u64,
    /// The time until the purge, as last recorded.
    pub left_ms: u64,
    /// Whether it went ahead without draining every shard.
    pub is_forced: bool,
    /// Whether a newer keyspace has had the name since. Clients rely on the ids under one name only growing.
    pub is_name_reused: bool,
}

/// One attempt to drop a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DropId {
    pub keyspace: KeyspaceId,
    pub epoch: u64,
}

/// A change of a drop state. All are idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DropCommand {
    Protect {
        name: String,
        is_protected: bool,
    },
    /// Starts a drop, or joins the one under way.
    Begin {
        name: String,
    },
    Cancel(DropId),
    /// Hides the name; with a `keep_ms` of 0, purges the keyspace.
    Finish {
        id: DropId,
        keep_ms: u64,
        is_forced: bool,
    },
    Undrop {
        id: DropId,
        name: String,
    },
    /// Lowers the milliseconds that dropped keyspaces have left; 0 purges.
    CountDown(Vec<(DropId, u64)>),
}

record!(DropState { is_protected, epoch, dropped });
record!(UndoableDrop { at_ms, left_ms, is_forced, is_name_reused });
record!(DropId { keyspace, epoch });
tagged!(DropCommand {
    1 => Protect { name, is_protected },
    2 => Begin { name },
    3 => Cancel { 0: id },
    4 => Finish { id, keep_ms, is_forced },
    5 => Undrop { id, name },
    6 => CountDown { 0: times },
});

impl KeyspaceRow {
    /// Whether its name is hidden, and it only waits to be purged or undropped.
    #[must_use]
    pub fn is_dropped(&self) -> bool {
        self.options.drop.dropped.is_some()
    }

    /// Whether a drop has begun, and was neither cancelled nor undone.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        !self.options.drop.epoch.is_multiple_of(2)
    }

    /// Names its current epoch in a command.
    #[must_use]
    pub fn drop_id(&self) -> DropId {
        DropId { keyspace: self.id, epoch: self.options.drop.epoch }
    }

    /// Its name for display, which tells a dropped keyspace from a live one of the same name.
    #[must_use]
    pub fn label(&self) -> String {
        if self.is_dropped() { format!("{} (dropped)", self.name) } else { self.name.clone() }
    }
}

impl ClusterMap {
    /// The keyspaces that can be undropped, by id.
    pub fn dropped_keyspaces(&self) -> impl Iterator<Item = (&KeyspaceRow, UndoableDrop)> {
        self.keyspaces.values().filter_map(|row| Some((row, row.options.drop.dropped?)))
    }

    /// The dropped keyspaces that may be purged now.
    pub(in crate::metadata) fn purgeable_keyspaces(&self) -> impl Iterator<Item = (&KeyspaceRow, UndoableDrop)> {
        self.dropped_keyspaces().filter(|(row, _)| !self.is_predecessor(row.id))
    }

    /// The drop of a shard's keyspace, if that is dropped and not yet purged.
    #[must_use]
    pub fn drop_of(&self, shard: ShardId) -> Option<UndoableDrop> {
        self.keyspaces.get(&self.shards.get(&shard)?.keyspace)?.options.drop.dropped
    }
}
