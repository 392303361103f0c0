//! The keys of the `snapshot` workload. The range keyspace is split at `h` and `p`, so a key's first letter chooses its
//! shard.

use crate::workload::txn::Key;
use kvorum_api::Sharding::{self, Hash, Range};

/// Both keyspaces.
pub const KEYSPACES: [Sharding; 2] = [Range, Hash];

/// Part of every key. In the simulator other workloads share the keyspaces.
pub const MARK: &str = "/snapshot/";

/// Keys that are always written together.
pub(super) struct Group {
    pub(super) name: &'static str,
    /// A letter for each key in the range keyspace, and `#` for one in the hash keyspace.
    places: &'static str,
    /// Whether its keys share a shard, and are written by a batch.
    pub(super) is_batch: bool,
    /// After a delete of unknown outcome the check must accept absent rows for good, so most groups have none.
    pub(super) is_deleted: bool,
}

const fn transaction(name: &'static str, places: &'static str) -> Group {
    Group { name, places, is_batch: false, is_deleted: false }
}

const fn batch(name: &'static str, places: &'static str) -> Group {
    Group { name, places, is_batch: true, is_deleted: false }
}

pub(super) const HASH_KEY: Group = transaction("single", "#");
pub(super) const RANGE_BATCH: Group = batch("batch", "bbb");

pub(super) const GROUPS: [Group; 8] = [
    transaction("range", "bmt"),
    transaction("hash", "###"),
    transaction("both", "m#"),
    HASH_KEY,
    Group { is_deleted: true, ..transaction("deleted", "bt##") },
    RANGE_BATCH,
    batch("plain", "#"),
    Group { is_deleted: true, ..batch("deleted-batch", "mm") },
];

/// Written with a time to live.
pub(super) const EXPIRING: [Group; 4] =
    [batch("expiring-0", "b"), batch("expiring-1", "tt"), batch("expiring-2", "#"), batch("expiring-3", "#")];

const ACCOUNTS: Group = transaction("account", "bbmt####");

impl Group {
    pub(super) fn keys(&self) -> Vec<Key> {
        let key = |(at, place)| {
            let (keyspace, letter) = if place == '#' { (Hash, 'x') } else { (Range, place) };
            Key { keyspace, name: format!("{letter}{MARK}{}/{at}", self.name) }
        };
        self.places.chars().enumerate().map(key).collect()
    }
}

pub(super) fn accounts_of(keyspace: Sharding) -> Vec<Key> {
    ACCOUNTS.keys().into_iter().filter(|key| key.keyspace == keyspace).collect()
}

/// Every key that the workload writes in a keyspace.
#[must_use]
pub fn keys_of(keyspace: Sharding) -> Vec<String> {
    let keys = GROUPS.iter().chain(&EXPIRING).chain([&ACCOUNTS]).flat_map(Group::keys);
    keys.filter(|key| key.keyspace == keyspace).map(|key| key.name).collect()
}

/// Whether it is a key of the workload without a time to live.
pub(super) fn is_lasting(key: &str) -> bool {
    key.contains(MARK) && !key.contains("/expiring-")
}
