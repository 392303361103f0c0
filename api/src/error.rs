//! Error types. Every write error states whether the write may have happened.
//!
//! ```text
//!   Refused      nothing was tried            Effect::None
//!   WriteError   Refused, or tried and failed Effect::None only where it is proven
//!   ReadError    reads have no effect
//! ```
//!
//! **Invariant.** `Effect::None` guarantees that the write did not and will not happen. Any doubt makes it `Unknown`.

mod admin;

pub use admin::AdminError;

use crate::{
    ids::{NodeId, ShardId},
    level::{Mode, ReadLevel, WriteAck},
    version::{LogPosition, Version},
};
use std::time::Duration;
use thiserror::Error;

/// Whether a failed write may have happened, or may still happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// It did not happen and never will.
    None,
    /// It may have happened, or may still.
    Unknown,
}

/// What the caller should do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Do not retry: the request itself is at fault.
    Never,
    /// Retry at once, at the hinted leader or another node.
    Elsewhere,
    /// Retry after this delay.
    Later(Duration),
    /// The outcome is unknown: retry only with the same request id.
    SameRequestId,
}

/// Where a leader can be found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderHint {
    /// Its node.
    pub node: NodeId,
    /// Its client address, `host:port`.
    pub address: String,
}

/// A request that was rejected before execution.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Refused {
    /// A malformed request; `field` names the invalid part.
    #[error("{field}: {problem}")]
    Malformed {
        /// The field at fault.
        field: &'static str,
        /// What is wrong with it and how to fix it.
        problem: String,
    },
    /// A field exceeds its limit.
    #[error("{field} has {actual}, the limit {limit} is {max}: {fix}")]
    OverLimit {
        /// The field at fault.
        field: &'static str,
        /// Its size.
        actual: u64,
        /// The name of the limit.
        limit: &'static str,
        /// The limit.
        max: u64,
        /// What to do about it.
        fix: &'static str,
    },
    /// The key is empty.
    #[error("key is empty: a key has 1 to {max} bytes", max = crate::limits::KEY_BYTES_MAX)]
    KeyEmpty,
    /// No keyspace of that name.
    #[error("unknown keyspace {name:?}: this cluster has {known}")]
    UnknownKeyspace {
        /// The requested name.
        name: String,
        /// The existing keyspaces, as text.
        known: String,
    },
    /// The mode of the keyspace cannot honour the level.
    #[error("level {level} is not offered by {mode} keyspaces: use {offered}")]
    LevelNotOffered {
        /// The requested level.
        level: ReadLevel,
        /// The keyspace's mode.
        mode: Mode,
        /// The levels that the mode supports, as text.
        offered: &'static str,
    },
    /// More bytes or calls in flight than the node admits.
    #[error("node is at its limit {limit} of {max}: try again later")]
    Overloaded {
        /// The name of the limit.
        limit: &'static str,
        /// The limit.
        max: u64,
    },
    /// The node is stopping.
    #[error("node is draining: ask another node")]
    Draining,
    /// A stamp too far ahead of this node's clock.
    #[error(
        "stamp is {ahead_ms} ms ahead of this node's clock, the limit max_clock_offset is {max_ms} ms: send the highest stamp a server gave you"
    )]
    StampAhead {
        /// How far.
        ahead_ms: u64,
        /// The limit.
        max_ms: u64,
    },
    /// A write needs room in a shard of a bounded keyspace that has too little to evict.
    #[error(
        "out_of_memory: the write does not fit in the share of shard {shard} of its keyspace's max_bytes, and its \
         eviction policy frees too little: delete rows, or use `kvctl keyspace alter` to raise --max-bytes or to \
         choose --eviction allkeys-lru, which also evicts locks and keys without a time to live"
    )]
    OutOfMemory {
        /// The shard.
        shard: ShardId,
    },
    /// A shard's changelog is full of changes that a consumer with the policy `refuse` has not acknowledged.
    #[error(
        "backlog_full: shard {shard} holds storage.change_bytes_max of changes that a consumer has not acknowledged, \
         and that consumer is set to refuse writes: try again once it has caught up; `kvctl consumer list` shows which"
    )]
    BacklogFull {
        /// The shard.
        shard: ShardId,
    },
    /// A write to a read-only keyspace.
    #[error("read_only: the keyspace is read-only: allow writes with `kvctl keyspace alter NAME --read-only=false`")]
    ReadOnly,
    /// An operation does not apply to what the key holds.
    #[error("wrong_type: {problem}")]
    WrongType {
        /// What the key holds, and what to do instead.
        problem: String,
    },
}

/// Why a write was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum WriteError {
    /// Rejected before execution.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// This replica does not lead the shard; checked before proposing.
    #[error("node does not lead shard {shard}{}", hint_text(.leader.as_ref()))]
    NotLeader {
        /// The shard.
        shard: ShardId,
        /// The leader, if known.
        leader: Option<LeaderHint>,
    },
    /// This replica leads but cannot reach a majority, or not yet; checked before proposing.
    #[error("shard {shard} has no leader with a majority: {why}")]
    NoQuorum {
        /// The shard.
        shard: ShardId,
        /// What is missing.
        why: String,
    },
    /// Too few replicas are reachable for the acknowledgement level (AP); checked before writing.
    #[error(
        "shard {shard} has {living} of {replicas} replicas within reach{}, and {ack} takes {}",
        zone_suffix(*.ack), .ack.needs(*.replicas)
    )]
    TooFewReplicas {
        /// The shard.
        shard: ShardId,
        /// The requested acknowledgement level.
        ack: WriteAck,
        /// Reachable replicas, including this one.
        living: usize,
        /// Replicas of the shard; for a local quorum, those in this zone.
        replicas: usize,
    },
    /// Too few replicas acknowledged the write in time (AP). It is not rolled back: repair copies it to all replicas.
    #[error(
        "shard {shard}: {durable} of {replicas} replicas{} have the write, {ack} takes {}; it stays and spreads: {why}",
        zone_suffix(*.ack), .ack.needs(*.replicas)
    )]
    NotAcknowledged {
        /// The shard.
        shard: ShardId,
        /// The requested acknowledgement level.
        ack: WriteAck,
        /// Replicas that are known to have it durably.
        durable: usize,
        /// Replicas of the shard.
        replicas: usize,
        /// The write's version.
        version: Version,
        /// The errors of the other replicas.
        why: String,
    },
    /// Below the low-water mark of free disk space.
    #[error("disk_full: {why}")]
    DiskFull {
        /// Which node, how much is left.
        why: String,
    },
    /// The node's clock is skewed, so it neither leads nor coordinates.
    #[error("clock_suspect: {why}")]
    ClockSuspect {
        /// By how much.
        why: String,
    },
    /// A disk write or sync failed, so the node acknowledges nothing until it restarts.
    #[error("node is poisoned: {why}")]
    Poisoned {
        /// The first failure.
        why: String,
        /// `Unknown` if the write was proposed before the failure was detected.
        effect: Effect,
    },
    /// The request id is outside the shard's deduplication window.
    #[error("request_id_expired: {why}")]
    RequestIdExpired {
        /// What is too old.
        why: String,
    },
    /// The shard is being rebuilt on this node.
    #[error("shard {shard} is installing a snapshot on this node")]
    Installing {
        /// The shard.
        shard: ShardId,
    },
    /// The key is outside the shard's range, or the request carries an older epoch.
    #[error("stale_epoch: shard {shard} is at epoch {epoch}: {why}")]
    StaleEpoch {
        /// The shard.
        shard: ShardId,
        /// Its epoch.
        epoch: u64,
        /// The mismatch.
        why: String,
    },
    /// No outcome within the deadline.
    #[error("no outcome for shard {shard} within the deadline of {deadline:?}{}", not_started_text(*.effect))]
    DeadlineExceeded {
        /// The shard.
        shard: ShardId,
        /// The caller's deadline.
        deadline: Duration,
        /// Whether it had been proposed.
        effect: Effect,
    },
    /// The leader was deposed after proposing the write.
    #[error("shard {shard} changed leaders while the write was under way: {why}")]
    LeadershipLost {
        /// The shard.
        shard: ShardId,
        /// openraft's error.
        why: String,
    },
    /// The replica stopped while the write was in progress.
    #[error("shard {shard} stopped on this node: {why}")]
    Stopped {
        /// The shard.
        shard: ShardId,
        /// Why.
        why: String,
        /// Whether it had been proposed.
        effect: Effect,
    },
    /// The shard is closed for a conversion, or was replaced by one.
    #[error("shard {shard} stopped on this node: its keyspace is paused for a conversion: try again")]
    Paused {
        /// The shard.
        shard: ShardId,
    },
}

impl WriteError {
    /// Whether it is [`WriteError::Paused`].
    #[must_use]
    pub fn is_paused(&self) -> bool {
        matches!(self, WriteError::Paused { .. })
    }

    /// Whether the write may have happened.
    #[must_use]
    pub fn effect(&self) -> Effect {
        match self {
            WriteError::Refused(_)
            | WriteError::NotLeader { .. }
            | WriteError::NoQuorum { .. }
            | WriteError::TooFewReplicas { .. }
            | WriteError::DiskFull { .. }
            | WriteError::ClockSuspect { .. }
            | WriteError::StaleEpoch { .. }
            | WriteError::Paused { .. }
            | WriteError::Installing { .. } => Effect::None,
            WriteError::Poisoned { effect, .. }
            | WriteError::DeadlineExceeded { effect, .. }
            | WriteError::Stopped { effect, .. } => *effect,
            // The id may belong to a write that was applied long ago.
            WriteError::RequestIdExpired { .. }
            | WriteError::LeadershipLost { .. }
            | WriteError::NotAcknowledged { .. } => Effect::Unknown,
        }
    }

    /// What the caller should do next.
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            WriteError::Refused(refused) => refused.retry(),
            // AP keyspaces do not deduplicate requests, so a retry would be a new write.
            WriteError::RequestIdExpired { .. } | WriteError::NotAcknowledged { .. } => Retry::Never,
            WriteError::NotLeader { .. }
            | WriteError::ClockSuspect { .. }
            | WriteError::StaleEpoch { .. }
            | WriteError::Paused { .. }
            | WriteError::Installing { .. } => Retry::Elsewhere,
            WriteError::NoQuorum { .. } | WriteError::TooFewReplicas { .. } => Retry::Later(Duration::from_millis(100)),
            WriteError::DiskFull { .. } => Retry::Later(Duration::from_secs(1)),
            WriteError::Poisoned { effect, .. }
            | WriteError::DeadlineExceeded { effect, .. }
            | WriteError::Stopped { effect, .. } => match effect {
                Effect::None => Retry::Elsewhere,
                Effect::Unknown => Retry::SameRequestId,
            },
            WriteError::LeadershipLost { .. } => Retry::SameRequestId,
        }
    }
}

/// Why a read failed. Reads have no effect.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ReadError {
    /// Rejected before execution.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// This replica does not lead the shard and the level needs the leader.
    #[error("node does not lead shard {shard}{}", hint_text(.leader.as_ref()))]
    NotLeader {
        /// The shard.
        shard: ShardId,
        /// The leader, if known.
        leader: Option<LeaderHint>,
    },
    /// The level could not be guaranteed, because no majority responded.
    #[error("shard {shard} cannot prove the level: {why}")]
    NoQuorum {
        /// The shard.
        shard: ShardId,
        /// What is missing.
        why: String,
    },
    /// The shard is being rebuilt on this node.
    #[error("shard {shard} is installing a snapshot on this node")]
    Installing {
        /// The shard.
        shard: ShardId,
    },
    /// No result within the deadline.
    #[error("no answer from shard {shard} within the deadline of {deadline:?}")]
    DeadlineExceeded {
        /// The shard.
        shard: ShardId,
        /// The caller's deadline.
        deadline: Duration,
    },
    /// The node's clock is skewed, so it does not lead.
    #[error("clock_suspect: {why}")]
    ClockSuspect {
        /// By how much.
        why: String,
    },
    /// The key is outside the shard's range, or the request carries an older epoch.
    #[error("stale_epoch: shard {shard} is at epoch {epoch}: {why}")]
    StaleEpoch {
        /// The shard.
        shard: ShardId,
        /// Its epoch.
        epoch: u64,
        /// The mismatch.
        why: String,
    },
    /// This replica has not applied what the session token covers.
    #[error("session_not_met: shard {shard} on this node is at {at}, the session has seen {wanted}")]
    SessionNotMet {
        /// The shard.
        shard: ShardId,
        /// The replica's applied position.
        at: LogPosition,
        /// The token's position.
        wanted: LogPosition,
        /// The leader, which has reached that position.
        leader: Option<LeaderHint>,
    },
    /// The reachable replicas lack writes that the session token covers (AP).
    #[error("session_not_met: shard {shard}: {why}")]
    SessionNotCovered {
        /// The shard.
        shard: ShardId,
        /// Which replicas were read, and what is missing.
        why: String,
    },
    /// The requested staleness bound could not be proven.
    #[error("staleness of shard {shard} within {bound:?} cannot be proven: {why}")]
    TooStale {
        /// The shard.
        shard: ShardId,
        /// The requested bound.
        bound: Duration,
        /// What is missing.
        why: String,
        /// The leader, which is up to date.
        leader: Option<LeaderHint>,
    },
    /// The storage engine failed to read.
    #[error("storage of shard {shard} cannot be read: {why}")]
    Storage {
        /// The shard.
        shard: ShardId,
        /// The engine's error.
        why: String,
    },
    /// The replica stopped.
    #[error("shard {shard} stopped on this node: {why}")]
    Stopped {
        /// The shard.
        shard: ShardId,
        /// Why.
        why: String,
    },
    /// The shard is closed for a conversion, or was replaced by one.
    #[error("shard {shard} stopped on this node: its keyspace is paused for a conversion: try again")]
    Paused {
        /// The shard.
        shard: ShardId,
    },
}

impl ReadError {
    /// Whether it is [`ReadError::Paused`].
    #[must_use]
    pub fn is_paused(&self) -> bool {
        matches!(self, ReadError::Paused { .. })
    }

    /// What the caller should do next.
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            ReadError::Refused(refused) => refused.retry(),
            ReadError::NotLeader { .. }
            | ReadError::StaleEpoch { .. }
            | ReadError::SessionNotMet { .. }
            | ReadError::TooStale { .. }
            | ReadError::Installing { .. }
            | ReadError::ClockSuspect { .. }
            | ReadError::Storage { .. }
            | ReadError::Paused { .. }
            | ReadError::Stopped { .. } => Retry::Elsewhere,
            ReadError::NoQuorum { .. } | ReadError::SessionNotCovered { .. } | ReadError::DeadlineExceeded { .. } => {
                Retry::Later(Duration::from_millis(100))
            }
        }
    }
}

impl Refused {
    /// What the caller should do next.
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            Refused::Malformed { .. }
            | Refused::OverLimit { .. }
            | Refused::KeyEmpty
            | Refused::UnknownKeyspace { .. }
            | Refused::LevelNotOffered { .. }
            | Refused::StampAhead { .. }
            | Refused::OutOfMemory { .. }
            | Refused::ReadOnly
            | Refused::WrongType { .. } => Retry::Never,
            // The consumer frees room as it catches up.
            Refused::BacklogFull { .. } => Retry::Later(Duration::from_secs(1)),
            Refused::Overloaded { .. } => Retry::Later(Duration::from_millis(50)),
            Refused::Draining => Retry::Elsewhere,
        }
    }
}

/// The message suffix for an acknowledgement level that is limited to one zone.
fn zone_suffix(ack: WriteAck) -> &'static str {
    match ack {
        WriteAck::LocalQuorum => " of its zone",
        WriteAck::One | WriteAck::Quorum | WriteAck::All => "",
    }
}

fn not_started_text(effect: Effect) -> &'static str {
    match effect {
        Effect::None => {
            ": nothing was written, because a transaction holds or has reserved a key, or the shard is busy"
        }
        Effect::Unknown => "",
    }
}

fn hint_text(leader: Option<&LeaderHint>) -> String {
    match leader {
        Some(hint) => format!(", node {} at {} does", hint.node, hint.address),
        None => ", and knows no leader".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_before_proposing_has_no_effect() {
        let error = WriteError::NotLeader { shard: ShardId(1), leader: None };
        assert_eq!(error.effect(), Effect::None);
        assert_eq!(error.retry(), Retry::Elsewhere);
        assert_eq!(error.to_string(), "node does not lead shard 1, and knows no leader");
    }

    /// An AP write with too few acknowledgements may or may not become visible, and is not retried.
    #[test]
    fn under_acknowledged_ap_write_is_unknown_and_not_retried() {
        let shard = ShardId(1);
        let ack = WriteAck::Quorum;
        let before = WriteError::TooFewReplicas { shard, ack, living: 1, replicas: 3 };
        assert_eq!(before.effect(), Effect::None);
        assert_eq!(before.to_string(), "shard 1 has 1 of 3 replicas within reach, and quorum takes 2");
        let version = Version::default();
        let after = WriteError::NotAcknowledged { shard, ack, durable: 1, replicas: 3, version, why: "x".into() };
        assert_eq!((after.effect(), after.retry()), (Effect::Unknown, Retry::Never));
    }

    /// A forwarding node passes the message of another node on, so both builds of a rolling upgrade use these texts.
    #[test]
    fn refusals_and_pauses_have_golden_messages() {
        let shard = ShardId(7);
        assert!(Refused::OutOfMemory { shard }.to_string().starts_with("out_of_memory: the write does not fit"));
        assert!(Refused::BacklogFull { shard }.to_string().starts_with("backlog_full: shard 7 holds"));
        assert!(Refused::ReadOnly.to_string().starts_with("read_only: the keyspace is read-only"));
        assert_eq!(Refused::WrongType { problem: "p".to_owned() }.to_string(), "wrong_type: p");
        let paused = "shard 7 stopped on this node: its keyspace is paused for a conversion: try again";
        assert_eq!(WriteError::Paused { shard }.to_string(), paused);
        assert_eq!(ReadError::Paused { shard }.to_string(), paused);
    }

    #[test]
    fn leadership_lost_has_unknown_effect() {
        let error = WriteError::LeadershipLost { shard: ShardId(1), why: "x".into() };
        assert_eq!(error.effect(), Effect::Unknown);
        assert_eq!(error.retry(), Retry::SameRequestId);
    }
}
