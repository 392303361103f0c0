//! Consistency modes, read levels and write acknowledgement levels.

use std::{fmt, time::Duration};

/// The replication mode of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// One Raft group per shard: linearizable, and unavailable without a majority.
    Cp,
    /// Leaderless quorum replication: highly available and eventually consistent.
    Ap,
}

impl Mode {
    /// The inverse of `as_str`.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        [Mode::Cp, Mode::Ap].into_iter().find(|mode| mode.as_str() == word)
    }

    /// The word used on the wire, in configuration and on the command line.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Mode::Cp => "cp",
            Mode::Ap => "ap",
        }
    }

    /// The read levels that this mode supports, as text.
    #[must_use]
    pub const fn levels(self) -> &'static str {
        match self {
            Mode::Cp => "linearizable, session, bounded or local",
            Mode::Ap => "session, bounded, one, quorum or all",
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// On how many replicas an AP write must be durable before it is acknowledged. CP always uses a majority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WriteAck {
    /// The coordinating replica.
    One,
    /// A majority of the shard's replicas in the coordinator's zone.
    LocalQuorum,
    /// A majority of the shard's replicas.
    #[default]
    Quorum,
    /// Every replica of the shard.
    All,
}

impl WriteAck {
    /// All levels, weakest first.
    pub const ALL: [WriteAck; 4] = [WriteAck::One, WriteAck::LocalQuorum, WriteAck::Quorum, WriteAck::All];

    /// The word used on the wire and on the command line.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            WriteAck::One => "one",
            WriteAck::LocalQuorum => "local_quorum",
            WriteAck::Quorum => "quorum",
            WriteAck::All => "all",
        }
    }

    /// The inverse of `as_str`.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        WriteAck::ALL.into_iter().find(|ack| ack.as_str() == word)
    }

    /// How many of `replicas` must acknowledge. For a local quorum, pass the number in the coordinator's zone.
    #[must_use]
    pub const fn needs(self, replicas: usize) -> usize {
        match self {
            WriteAck::One => 1,
            WriteAck::LocalQuorum | WriteAck::Quorum => replicas / 2 + 1,
            WriteAck::All => replicas,
        }
    }
}

impl fmt::Display for WriteAck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReadLevel {
    /// The newest acknowledged write, at some moment within the call (CP).
    Linearizable,
    /// Nothing older than what this session has seen (both modes).
    Session,
    /// The newest state at some moment at most this long before the request was sent (both modes).
    Bounded(Duration),
    /// The local replica's state, with a staleness bound if one is known (CP).
    Local,
    /// One replica's state (AP).
    One,
    /// A majority of replicas (AP).
    Quorum,
    /// Every replica (AP).
    All,
}

impl ReadLevel {
    /// The word used on the wire and on the command line.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            ReadLevel::Linearizable => "linearizable",
            ReadLevel::Session => "session",
            ReadLevel::Bounded(_) => "bounded",
            ReadLevel::Local => "local",
            ReadLevel::One => "one",
            ReadLevel::Quorum => "quorum",
            ReadLevel::All => "all",
        }
    }
}

impl fmt::Display for ReadLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadLevel::Bounded(bound) => write!(f, "bounded({}ms)", bound.as_millis()),
            other => f.write_str(other.as_str()),
        }
    }
}
