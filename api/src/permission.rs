//! What a grant allows: the actions of the protocol's `Action` enum, with their names.

use crate::proto::Grant;
use bytes::Bytes;
use std::fmt;

/// The action of a [`Grant`]. Its number is the value of `Grant::action`.
///
/// ```
/// use kvorum_api::Permission;
///
/// let grant = Permission::Monitor.on("", "");
/// assert_eq!(Permission::of(&grant), Permission::parse("monitor"));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
#[repr(i32)]
pub enum Permission {
    /// Get, scan, watch and query. On the cluster it includes [`Permission::Monitor`].
    Read = 1,
    /// Put and delete.
    Write = 2,
    /// Everything. Not on a prefix.
    Admin = 3,
    /// The cluster's health, without keys or values. Only on the cluster.
    Monitor = 4,
    /// Making backups, which hold every key and the hashes of passwords. It includes [`Permission::Monitor`], and
    /// changes nothing. Only on the cluster.
    Backup = 5,
}

impl Permission {
    /// The permissions that this release knows.
    pub const ALL: &[Permission] = &[Self::Read, Self::Write, Self::Admin, Self::Monitor, Self::Backup];

    /// Its name in commands, JSON and Rego.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
            Self::Monitor => "monitor",
            Self::Backup => "backup",
        }
    }

    /// Whether it applies to no single keyspace.
    #[must_use]
    pub const fn is_cluster_only(self) -> bool {
        matches!(self, Self::Monitor | Self::Backup)
    }

    /// The permission of that name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|permission| permission.as_str() == name)
    }

    /// What `grant` allows; `None` if it names no action, or one of a later release.
    #[must_use]
    pub fn of(grant: &Grant) -> Option<Self> {
        Self::ALL.iter().copied().find(|permission| *permission as i32 == grant.action)
    }

    /// The grant of this on the keys of `keyspace` that start with `prefix`. An empty keyspace means the cluster.
    #[must_use]
    pub fn on(self, keyspace: &str, prefix: impl Into<Bytes>) -> Grant {
        Grant { action: self as i32, keyspace: keyspace.to_owned(), prefix: prefix.into() }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::Action;

    #[test]
    fn numbers_are_those_of_the_protocol() {
        let actions: Vec<Action> = Permission::ALL.iter().map(|permission| permission.on("", "").action()).collect();
        assert_eq!(actions, [Action::Read, Action::Write, Action::Admin, Action::Monitor, Action::Backup]);
    }
}
