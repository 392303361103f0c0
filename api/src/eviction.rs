//! The eviction policy of a bounded keyspace.

use crate::Refused;
use std::{fmt, str::FromStr};

/// Which rows a keyspace evicts when it reaches its bound. No policy evicts a key with a lease.
///
/// ```
/// use kvorum_api::EvictionPolicy;
///
/// assert_eq!("allkeys-lru".parse(), Ok(EvictionPolicy::AllKeysLru));
/// assert_eq!(EvictionPolicy::default().to_string(), "safe");
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[repr(u8)]
pub enum EvictionPolicy {
    /// The least used rows that have a time to live, except strings that may be locks.
    #[default]
    Safe = 0,
    /// The least used of all rows.
    AllKeysLru = 1,
    /// The least used rows that have a time to live.
    VolatileLru = 2,
    /// The rows with a time to live that expire soonest.
    VolatileTtl = 3,
    /// None: a write that needs room is refused.
    NoEviction = 4,
}

impl EvictionPolicy {
    /// Every policy.
    pub const ALL: &[Self] = &[Self::Safe, Self::AllKeysLru, Self::VolatileLru, Self::VolatileTtl, Self::NoEviction];

    /// The name that `kvctl` and Redis use.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Safe => "safe",
            Self::AllKeysLru => "allkeys-lru",
            Self::VolatileLru => "volatile-lru",
            Self::VolatileTtl => "volatile-ttl",
            Self::NoEviction => "noeviction",
        }
    }

    /// The number that is stored.
    #[doc(hidden)]
    #[must_use]
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// The reverse of [`Self::code`].
    #[doc(hidden)]
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.iter().copied().find(|policy| policy.code() == code)
    }
}

impl fmt::Display for EvictionPolicy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl FromStr for EvictionPolicy {
    type Err = Refused;

    fn from_str(text: &str) -> Result<Self, Refused> {
        Self::ALL.iter().copied().find(|policy| policy.as_str() == text).ok_or_else(|| {
            let names: Vec<_> = Self::ALL.iter().map(|policy| policy.as_str()).collect();
            Refused::Malformed { field: "eviction", problem: format!("use one of {}", names.join(", ")) }
        })
    }
}
