//! Grants, and whether one covers what a request needs. Pure.
//!
//! **Invariant.** A need is met by one grant alone, for every key that the request could touch.

use crate::text::quoted;
use kvorum_api::{
    Permission,
    frame::{Condition, Operation, edit::Edit},
    proto::Grant,
};
use std::fmt;

/// An action on every key that starts with a prefix. A single key is judged as the prefix that it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Need<'a> {
    pub action: Permission,
    /// Empty = the cluster.
    pub keyspace: &'a str,
    pub prefix: &'a [u8],
}

impl<'a> Need<'a> {
    /// Seeing the cluster's health.
    pub const MONITOR: Self = Need::cluster(Permission::Monitor);

    /// Making a backup.
    pub const BACKUP: Self = Need::cluster(Permission::Backup);

    #[must_use]
    pub const fn cluster(action: Permission) -> Self {
        Need { action, keyspace: "", prefix: &[] }
    }

    #[must_use]
    pub const fn keyspace(action: Permission, keyspace: &'a str) -> Self {
        Need { action, keyspace, prefix: &[] }
    }

    #[must_use]
    pub const fn read(keyspace: &'a str, prefix: &'a [u8]) -> Self {
        Need { action: Permission::Read, keyspace, prefix }
    }

    /// Reading from `start` to before `end`; an empty `end` is unbounded.
    #[must_use]
    pub fn read_range(keyspace: &'a str, start: &'a [u8], end: &[u8]) -> Self {
        let common = start.iter().zip(end).take_while(|(left, right)| left == right).count();
        // The keys under a prefix end at its successor: its last byte below 0xff, plus one.
        let bounded = match (start.get(common), end.get(common..)) {
            (Some(low), Some([high])) if low.checked_add(1) == Some(*high) => common + 1,
            _ if end.is_empty() => 0,
            _ => return Need::read(keyspace, &start[..common]),
        };
        let saturated = start[bounded..].iter().take_while(|byte| **byte == 0xff).count();
        Need::read(keyspace, &start[..bounded + saturated])
    }

    /// All that a grant covers. An unknown action counts as the widest.
    #[must_use]
    pub fn of(grant: &'a Grant) -> Self {
        Need {
            action: Permission::of(grant).unwrap_or(Permission::Admin),
            keyspace: &grant.keyspace,
            prefix: &grant.prefix,
        }
    }

    #[must_use]
    pub fn to_grant(self) -> Grant {
        self.action.on(self.keyspace, self.prefix.to_vec())
    }

    /// The first of `grants` that meets this need.
    #[must_use]
    pub fn met_by(self, grants: &[Grant]) -> Option<&Grant> {
        if self.action.is_cluster_only() && !self.keyspace.is_empty() {
            return None;
        }
        grants.iter().find(|grant| {
            includes(grant.action, self.action)
                && (grant.keyspace.is_empty() || grant.keyspace == self.keyspace)
                && self.prefix.starts_with(&grant.prefix)
        })
    }
}

/// Whether the action of a grant includes another, on the same keys.
fn includes(granted: i32, needed: Permission) -> bool {
    granted == needed as i32
        || granted == Permission::Admin as i32
        || needed == Permission::Monitor && (granted == Permission::Read as i32 || granted == Permission::Backup as i32)
}

/// Whether a grant shows health only.
#[must_use]
pub fn is_monitor(grant: &Grant) -> bool {
    grant.action == Permission::Monitor as i32
}

/// Whether a grant is for backups only.
#[must_use]
pub fn is_backup(grant: &Grant) -> bool {
    grant.action == Permission::Backup as i32
}

impl fmt::Display for Need<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keyspace = quoted(&self.keyspace.chars().take(64).collect::<String>());
        let shown = self.prefix[..self.prefix.len().min(128)].escape_ascii();
        match (self.action, self.keyspace, self.prefix) {
            (action, "", _) => write!(f, "{action} on the cluster"),
            (action, _, []) => write!(f, "{action} on the whole keyspace {keyspace}"),
            (action, ..) => write!(f, "{action} on \"{shown}\" in keyspace {keyspace}"),
        }
    }
}

/// What both lists allow.
#[must_use]
pub fn intersection(left: &[Grant], right: &[Grant]) -> Vec<Grant> {
    let mut both = Vec::new();
    for (one, other) in left.iter().flat_map(|one| right.iter().map(move |other| (one, other))) {
        // If they overlap, the overlap is the narrower of the two in each part.
        let action = match (Need::of(one).action, Need::of(other).action) {
            (_, narrower) if includes(one.action, narrower) => narrower,
            (narrower, _) if includes(other.action, narrower) => narrower,
            // Neither of read and backup includes the other, but both include this.
            _ => Permission::Monitor,
        };
        let overlap = Need {
            action,
            keyspace: if one.keyspace.is_empty() { &other.keyspace } else { &one.keyspace },
            prefix: if one.prefix.len() < other.prefix.len() { &other.prefix } else { &one.prefix },
        };
        let is_in = |grant| overlap.met_by(std::slice::from_ref(grant)).is_some();
        if is_in(one) && is_in(other) && overlap.met_by(&both).is_none() {
            both.push(overlap.to_grant());
        }
    }
    both
}

/// Whether the outcome of a write depends on what the key holds, so that it needs the read grant too.
#[must_use]
pub fn reveals_value(operation: &Operation) -> bool {
    match operation {
        Operation::Put { condition, return_previous, .. } | Operation::Delete { condition, return_previous, .. } => {
            *return_previous || !matches!(condition, Condition::None | Condition::Seen(_))
        }
        Operation::Increment { .. } | Operation::Touch { .. } => true,
        Operation::Edit { changes, .. } => !Edit::decode(changes.clone()).is_ok_and(|edit| edit.replaces),
        Operation::Add { .. } | Operation::Remove { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, sample::select};

    fn key() -> impl Strategy<Value = Vec<u8>> {
        vec(select(vec![0, 1, 2, 0xfe, 0xff]), 0..4)
    }

    fn grant() -> impl Strategy<Value = Grant> {
        let action = select(Permission::ALL);
        (action, select(vec!["", "a", "b"]), key()).prop_map(|(action, keyspace, prefix)| {
            let keyspace = if action.is_cluster_only() { "" } else { keyspace };
            Need { action, keyspace, prefix: &prefix[..prefix.len().min(keyspace.len())] }.to_grant()
        })
    }

    #[test]
    fn monitor_is_part_of_reading_the_cluster_and_includes_nothing_else() {
        for permission in Permission::ALL.iter().copied() {
            assert_eq!(Need::MONITOR.met_by(&[permission.on("", "")]).is_some(), permission != Permission::Write);
            assert!(Need::MONITOR.met_by(&[permission.on("a", "")]).is_none());
            assert!(Need::keyspace(permission, "a").met_by(&[Need::MONITOR.to_grant()]).is_none());
        }
    }

    #[test]
    fn backup_is_part_of_admin_alone_and_includes_only_monitor() {
        let backup = [Need::BACKUP.to_grant()];
        for permission in Permission::ALL.iter().copied() {
            let includes_backup = matches!(permission, Permission::Admin | Permission::Backup);
            assert_eq!(Need::BACKUP.met_by(&[permission.on("", "")]).is_some(), includes_backup);
            assert!(Need::BACKUP.met_by(&[permission.on("a", "")]).is_none());
            assert_eq!(Need::cluster(permission).met_by(&backup).is_some(), permission.is_cluster_only());
            assert!(Need::keyspace(permission, "a").met_by(&backup).is_none());
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4_000))]

        #[test]
        fn range_needs_a_prefix_of_all_its_keys(start in key(), end in key(), key in key()) {
            let is_inside = start <= key && (end.is_empty() || key < end);
            prop_assert!(!is_inside || key.starts_with(Need::read_range("k", &start, &end).prefix));
        }

        #[test]
        fn prefix_scan_needs_no_more_than_its_prefix(prefix in key()) {
            let end = kvorum_api::prefix_end(&prefix).unwrap_or_default();
            prop_assert_eq!(Need::read_range("k", &prefix, &end).prefix, &prefix[..]);
        }

        #[test]
        fn intersection_is_what_both_allow(left in vec(grant(), 0..4), right in vec(grant(), 0..4), need in grant()) {
            let allows = |grants: &[Grant]| Need::of(&need).met_by(grants).is_some();
            prop_assert_eq!(allows(&intersection(&left, &right)), allows(&left) && allows(&right));
        }
    }
}
