//! Whether an AP keyspace takes the Redis commands that only consensus makes exact.

use std::fmt;

/// What becomes of `SET NX`, `GETDEL` and a `MULTI` of several keys while a keyspace is AP. In CP they are exact.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Conditions {
    /// They are refused.
    #[default]
    Exact,
    /// They read and then write, so two clients can both succeed, and others can see a part of a `MULTI`.
    Relaxed,
}

impl Conditions {
    /// Its name in flags and the protocol.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Exact => "exact",
            Self::Relaxed => "relaxed",
        }
    }

    /// The value of that name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Exact, Self::Relaxed].into_iter().find(|conditions| conditions.as_str() == name)
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
