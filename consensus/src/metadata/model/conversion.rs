//! The conversion state of a keyspace, and the commands that change it.
//!
//! A conversion copies a source keyspace into a hidden target of another mode or sharding, which then takes its name.
//!
//! ```text
//!   Begin ─▶ copying (open) ── Pause ─▶ paused (closed) ── Swap ─▶ done: the source is dropped and stays closed
//!             ▲  │ Restart                │ Resume
//!             └──┴────────────────────────┘                Cancel, from both: open, and the target is purged
//! ```
//!
//! **Invariant.** A keyspace's fence only grows. A step names the target and the fence that it was decided for, so a
//! source that has reopened is never swapped. While a conversion runs, the shards and replicas of both keyspaces stay
//! the same.

use super::{ClusterMap, KeyspaceRow};
use crate::metadata::{KeyspaceSpec, codec::Meta};
use kvorum_api::{KeyspaceId, NodeId, ShardId, Stamp};
use kvorum_storage::{
    fence::{Fence, FenceLevel},
    record, tagged,
};
use std::collections::BTreeMap;

/// What a keyspace's row records of conversions, and whether it takes writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConvertState {
    /// The fence that its replicas should have.
    pub fence: Fence,
    /// Whether an administrator has stopped its writes.
    pub is_read_only: bool,
    /// Set on a source while it is converted.
    pub conversion: Option<Conversion>,
    /// Set on a target until the swap: its source.
    pub converts: Option<KeyspaceId>,
    /// The first keyspace of the chain of conversions that led to this one.
    pub origin: Option<KeyspaceId>,
    /// Whether an earlier keyspace of that chain was CP, so that clients may still send request ids.
    pub was_cp: bool,
    /// Oldest first.
    pub predecessors: Vec<Predecessor>,
    /// How the latest conversion under this name ended.
    pub last: Option<ConversionEnd>,
}

/// A running conversion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conversion {
    /// The target of the current attempt.
    pub target: KeyspaceId,
    /// The target of the first attempt, which identifies the conversion.
    pub first_target: KeyspaceId,
    /// Bytes a second; 0 = unlimited.
    pub rate: u64,
    /// A longer pause is ended without a swap. Never 0.
    pub pause_ms_max: u64,
    /// Unix milliseconds.
    pub started_ms: u64,
    /// The pauses begun, including a current one.
    pub pauses: u32,
    pub restarts: u32,
    /// For each node that may have sent rows to the current target, the boot nonce of the first process to do so.
    pub claims: BTreeMap<NodeId, u64>,
}

/// A converted CP keyspace whose shards still answer for the outcomes of their writes. It is not purged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Predecessor {
    pub keyspace: KeyspaceId,
    /// A replica with this fence has applied all of the keyspace's writes.
    pub fence: Fence,
    /// It has executed no request id whose `first_sent` is in a later millisecond.
    pub floor: Stamp,
}

/// The result of a conversion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConversionEnd {
    pub first_target: KeyspaceId,
    /// The cause, unless it ended in a swap.
    pub cancelled: Option<String>,
    /// The length of the pause before the swap.
    pub pause_ms: u64,
}

/// The state of a conversion that a command is conditional on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConversionStep {
    pub source: KeyspaceId,
    pub target: KeyspaceId,
    /// The source's.
    pub fence: Fence,
}

/// A change of a conversion state. One with a [`ConversionStep`] is refused when repeated; the others are idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConvertCommand {
    /// Creates the target, or joins a running conversion to the same settings. The reply names the first target. A
    /// `rate` or `pause_ms_max` of 0 keeps the default, or the running value.
    Begin { source: KeyspaceId, spec: Box<KeyspaceSpec>, rate: u64, pause_ms_max: u64 },
    /// Closes the source at the next epoch.
    Pause(ConversionStep),
    /// Reopens the source at the next epoch.
    Resume(ConversionStep),
    /// As `Resume`, and replaces the target with an empty one.
    Restart(ConversionStep),
    /// Gives the target the name, and drops the source for `keep_ms`, or [`Predecessor::KEEP_MS`] if that is longer.
    Swap { step: ConversionStep, floor: Stamp, keep_ms: u64, pause_ms: u64 },
    /// Changes nothing if that conversion has ended: [`ConvertState::last`] says how.
    Cancel { first_target: KeyspaceId, why: String },
    /// Lets a predecessor be purged.
    Forget { predecessor: KeyspaceId },
    /// Stops or allows writes.
    SetReadOnly { name: String, is_read_only: bool },
    /// Adds to [`Conversion::claims`], unless the node has a claim or that attempt has ended.
    Claim { target: KeyspaceId, node: NodeId, boot_nonce: u64 },
}

record!(ConvertState { fence, is_read_only, conversion, converts, origin, was_cp, predecessors, last });
record!(Conversion { target, first_target, rate, pause_ms_max, started_ms, pauses, restarts, claims });
record!(Predecessor { keyspace, fence, floor });
record!(ConversionEnd { first_target, cancelled, pause_ms });
record!(ConversionStep { source, target, fence });
tagged!(ConvertCommand {
    1 => Begin { source, spec as Meta, rate, pause_ms_max },
    2 => Pause { 0: step },
    3 => Resume { 0: step },
    4 => Restart { 0: step },
    5 => Swap { step, floor, keep_ms, pause_ms },
    6 => Cancel { first_target, why },
    7 => Forget { predecessor },
    8 => SetReadOnly { name, is_read_only },
    9 => Claim { target, node, boot_nonce },
});

impl Conversion {
    /// Below the time after which clients give an attempt up.
    pub const PAUSE_MS_DEFAULT: u64 = 1_500;
}

impl Predecessor {
    /// How long it is listed after its swap. This outlasts every request id.
    pub const KEEP_MS: u64 = 15 * 60_000;
}

impl ConvertState {
    /// Moves to the next epoch, in which the keyspace serves.
    pub(in crate::metadata) fn reopen(&mut self) {
        self.fence = self.fence.next(if self.is_read_only { FenceLevel::ReadOnly } else { FenceLevel::Open });
    }
}

impl KeyspaceRow {
    /// Whether its requests wait for a conversion to swap or resume.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.options.convert.conversion.is_some() && self.options.convert.fence.is_closed()
    }

    /// Whether it is the source or the target of a running conversion.
    #[must_use]
    pub fn is_converting(&self) -> bool {
        self.options.convert.conversion.is_some() || self.is_conversion_target()
    }

    /// Whether a conversion is filling it. Clients cannot address it.
    #[must_use]
    pub fn is_conversion_target(&self) -> bool {
        self.options.convert.converts.is_some()
    }

    /// An id that conversions do not change.
    #[must_use]
    pub fn origin(&self) -> KeyspaceId {
        self.options.convert.origin.unwrap_or(self.id)
    }

    /// Its place in the order in which transactions lock keyspaces, which no conversion changes. The name tells it from
    /// its undropped source.
    pub(crate) fn lock_rank(&self) -> (KeyspaceId, &str) {
        (self.origin(), &self.name)
    }

    /// Names the current state of its conversion in a command; `None` unless it is a source.
    #[must_use]
    pub fn conversion_step(&self) -> Option<ConversionStep> {
        let state = &self.options.convert;
        Some(ConversionStep { source: self.id, target: state.conversion.as_ref()?.target, fence: state.fence })
    }
}

impl ClusterMap {
    /// The node that copies a source's shard, or loads an AP target's.
    #[must_use]
    pub fn worker_of(&self, shard: ShardId) -> Option<NodeId> {
        let replicas = self.replicas_of(shard);
        let at = shard.0.checked_rem(replicas.len() as u64)?;
        Some(replicas[at as usize].node)
    }

    /// Whether the shard belongs to the source or the target of a running conversion.
    #[must_use]
    pub fn is_converting(&self, shard: ShardId) -> bool {
        self.shards
            .get(&shard)
            .and_then(|row| self.keyspaces.get(&row.keyspace))
            .is_some_and(KeyspaceRow::is_converting)
    }

    /// Whether another keyspace lists this one as a [`Predecessor`].
    #[must_use]
    pub fn is_predecessor(&self, keyspace: KeyspaceId) -> bool {
        self.successor_of(keyspace).is_some()
    }

    /// The keyspace that lists this one as a [`Predecessor`].
    pub(in crate::metadata) fn successor_of(&self, keyspace: KeyspaceId) -> Option<&KeyspaceRow> {
        self.keyspaces.values().find(|row| row.options.convert.predecessors.iter().any(|it| it.keyspace == keyspace))
    }
}
