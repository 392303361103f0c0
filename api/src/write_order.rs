//! What orders the writes of an AP keyspace that merges by `lww`.

use std::fmt;

/// How a write above `one` gets its version. At `one`, the clocks always decide.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum WriteOrder {
    /// It first asks the replicas that its level counts, and wins over all that they have. Two round trips.
    #[default]
    Quorum,
    /// From its coordinator's clock, so it can lose to an earlier write through a node that is ahead. One round trip.
    Clock,
}

impl WriteOrder {
    /// Its name in flags, configuration and the protocol.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Quorum => "quorum",
            Self::Clock => "clock",
        }
    }

    /// The order of that name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Quorum, Self::Clock].into_iter().find(|order| order.as_str() == name)
    }
}

impl fmt::Display for WriteOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
