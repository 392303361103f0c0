//! The policy of the server's row cache for one keyspace.

use std::fmt;

/// How a keyspace uses the row cache of each node. The cache lies below replication, so no policy changes what a read
/// level guarantees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[repr(u8)]
pub enum RowCachePolicy {
    /// Rows enter the cache when they are written or read.
    #[default]
    WriteThrough = 1,
    /// Rows enter the cache when they are read; a write evicts its row.
    WriteAround = 2,
    /// No row is cached.
    Off = 3,
}

impl RowCachePolicy {
    const ALL: [RowCachePolicy; 3] = [Self::WriteThrough, Self::WriteAround, Self::Off];

    /// Its name in flags, configuration and the protocol.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::WriteThrough => "write-through",
            Self::WriteAround => "write-around",
            Self::Off => "off",
        }
    }

    /// The policy of that name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|policy| policy.as_str() == name)
    }

    /// The policy that is stored as this number.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|policy| *policy as u8 == number)
    }
}

impl fmt::Display for RowCachePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
