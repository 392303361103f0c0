//! Identifier newtypes, so that one kind of id cannot be mistaken for another.
//!
//! **Invariant.** Node ids and replica ids are never reused: a node that lost its data directory is a new node, and a
//! removed replica never returns under its old id.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }
    };
}

id!(
    /// A node, identified by its data directory. Never reused.
    NodeId(u64)
);
id!(
    /// One replica of one shard. This, not [`NodeId`], is openraft's node id. Never reused.
    ReplicaId(u64)
);
id!(
    /// A keyspace. Unlike its name, the id never changes.
    KeyspaceId(u32)
);
id!(
    /// A range of one keyspace. Unique in the cluster.
    ShardId(u64)
);
id!(
    /// The Raft group of a CP shard, in the journal and in peer messages. Equal to the shard's id.
    GroupId(u64)
);
id!(
    /// A consumer. Never reused.
    ConsumerId(u64)
);
id!(
    /// An operator: one change to a shard's replicas or leader. Never reused.
    OperatorId(u64)
);
id!(
    /// Identifies one process run on a data directory. It grows with every start and is synced before the node serves.
    StartCount(u64)
);

impl StartCount {
    /// The low bits count starts.
    const COUNT_BITS: u32 = 14;
    /// The high bits are eighths of a second since 2026. All fit into the 48 bits that gossip has for them.
    const TIME_BITS: u32 = 34;
    const EPOCH_MS: u64 = 1_767_225_600_000;

    /// The run after this one, starting at `now_ms` (Unix). It depends on the time, so that a restored copy of a
    /// directory does not repeat a run of the original and give AP writes the same dots.
    #[must_use]
    pub fn next(self, now_ms: u64) -> Self {
        let counted = StartCount(self.0 + 1);
        let time = now_ms.saturating_sub(Self::EPOCH_MS) / 125;
        if self.0 == 0 || time >= (1 << Self::TIME_BITS) - 1 {
            return counted;
        }
        counted.max(StartCount(time << Self::COUNT_BITS | counted.count()))
    }

    /// How often the directory was started, modulo 16,384.
    #[must_use]
    pub const fn count(self) -> u64 {
        self.0 % (1 << Self::COUNT_BITS)
    }
}

impl From<ShardId> for GroupId {
    fn from(shard: ShardId) -> Self {
        GroupId(shard.0)
    }
}

impl From<GroupId> for ShardId {
    fn from(group: GroupId) -> Self {
        ShardId(group.0)
    }
}

/// A node in one of its process runs, as the author of versions. Two runs of one node never issue the same version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Actor {
    /// The node.
    pub node: NodeId,
    /// The process run.
    pub start: StartCount,
}

/// Identifies a cluster: 16 random bytes, shown as 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ClusterId(pub [u8; 16]);

impl ClusterId {
    /// Reads 32 hexadecimal digits; `None` for anything else.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() != 32 || !text.is_ascii() {
            return None;
        }
        let mut bytes = [0; 16];
        for (index, byte) in bytes.iter_mut().enumerate() {
            let pair = &text[2 * index..2 * index + 2];
            // `from_str_radix` would take a sign.
            if !pair.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                return None;
            }
            *byte = u8::from_str_radix(pair, 16).ok()?;
        }
        Some(ClusterId(bytes))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_id_display_round_trips() {
        let id = ClusterId(*b"0123456789abcdef");
        assert_eq!(ClusterId::parse(&id.to_string()), Some(id));
        assert_eq!(ClusterId::parse("12"), None);
        assert_eq!(ClusterId::parse(&"+1".repeat(16)), None);
        assert_eq!(ClusterId::parse(&"é".repeat(16)), None);
    }
}
