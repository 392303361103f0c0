//! The read set and write set of one attempt of an interactive transaction. Pure.

use super::KeyRange;
use crate::{Condition, Entry};
use bytes::Bytes;
use kvorum_api::proto::{self, reserved_keys, txn_operation::Kind};
use std::{collections::BTreeMap, sync::Arc};

/// A keyspace's name and a key.
pub(super) type Key = (Arc<str>, Bytes);

#[derive(Debug, Default)]
pub(super) struct Footprint {
    /// The first answer for each key, so that reads are repeatable.
    pub(super) reads: BTreeMap<Key, Option<Entry>>,
    pub(super) ranges: Vec<(Arc<str>, proto::TxnRangeCheck)>,
    /// The last put of each key and its lease; `None` is a delete.
    pub(super) writes: BTreeMap<Key, Option<(proto::Put, u64)>>,
}

impl Footprint {
    /// The value that the transaction sees; `None` if the key must be read.
    pub(super) fn value(&self, key: &Key) -> Option<Option<Bytes>> {
        match self.writes.get(key) {
            Some(write) => Some(write.as_ref().map(|(put, _)| put.value.clone())),
            None => self.reads.get(key).map(|entry| entry.as_ref().map(|entry| entry.value.clone())),
        }
    }

    /// The buffered values in a range; `None` is a delete.
    pub(super) fn writes_in(&self, keyspace: &str, range: &KeyRange) -> Vec<(Bytes, Option<Bytes>)> {
        let inside = self.writes.iter().filter(|((name, key), _)| **name == *keyspace && range.contains(key));
        inside.map(|((_, key), write)| (key.clone(), write.as_ref().map(|(put, _)| put.value.clone()))).collect()
    }

    /// A check for everything that was read, then the writes. The check of a key that is written is that write's
    /// condition, which saves an operation.
    pub(super) fn operations(&self) -> Vec<proto::TxnOperation> {
        let condition = |key: &Key| {
            let version = |entry: &Entry| Condition::Version(entry.version);
            self.reads.get(key).map(|entry| entry.as_ref().map_or(Condition::Absent, version).into_proto())
        };
        let operation = |keyspace: &str, kind, lease| proto::TxnOperation {
            keyspace: keyspace.to_owned(),
            kind: Some(kind),
            lease,
        };
        let ranges = self.ranges.iter().map(|(name, check)| operation(name, Kind::RangeCheck(check.clone()), 0));
        let checks = self.reads.keys().filter(|key| !self.writes.contains_key(*key)).map(|key| {
            operation(&key.0, Kind::Check(proto::TxnCheck { key: key.1.clone(), condition: condition(key) }), 0)
        });
        let writes = self.writes.iter().map(|(key, write)| {
            let condition = condition(key);
            match write {
                Some((put, lease)) => operation(&key.0, Kind::Put(proto::Put { condition, ..put.clone() }), *lease),
                None => {
                    let delete = proto::Delete { key: key.1.clone(), condition, return_previous: false };
                    operation(&key.0, Kind::Delete(delete), 0)
                }
            }
        });
        ranges.chain(checks).chain(writes).collect()
    }

    /// What a reservation must cover for the same attempt to succeed.
    pub(super) fn reserved_keys(&self) -> Vec<proto::ReservedKeys> {
        let reserved = |keyspace: &str, kind| proto::ReservedKeys { keyspace: keyspace.to_owned(), kind: Some(kind) };
        let ranges = (self.ranges.iter())
            .map(|(name, check)| reserved(name, reserved_keys::Kind::Range(check.range.clone().unwrap_or_default())));
        let keys = self.reads.keys().filter(|key| !self.writes.contains_key(*key)).chain(self.writes.keys());
        ranges.chain(keys.map(|(name, key)| reserved(name, reserved_keys::Kind::Key(key.clone())))).collect()
    }
}

/// The first `limit` rows (0 = all) of a scan with the buffered writes applied. `stored` must have been read with one
/// more row for each buffered delete.
pub(super) fn overlay(stored: Vec<Entry>, writes: Vec<(Bytes, Option<Bytes>)>, limit: u32) -> Vec<(Bytes, Bytes)> {
    let mut rows: BTreeMap<_, _> = stored.into_iter().map(|entry| (entry.key, Some(entry.value))).collect();
    rows.extend(writes);
    let present = rows.into_iter().filter_map(|(key, value)| Some((key, value?)));
    present.take(if limit == 0 { usize::MAX } else { limit as usize }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::reply::entry_from;
    use proptest::{collection, prelude::*};

    proptest! {
        #[test]
        fn limited_scan_with_buffered_writes_equals_a_scan_after_them(
            stored in collection::btree_set(0_u8..12, 0..12),
            writes in collection::btree_map(0_u8..12, any::<bool>(), 0..6),
            limit in 1_usize..8,
        ) {
            let bytes = |byte: u8| Bytes::from(vec![byte]);
            let read = stored.iter().take(limit + writes.values().filter(|is_put| !**is_put).count());
            let read = read.map(|key| entry_from(proto::Entry { key: bytes(*key), ..Default::default() })).collect();
            let buffered = writes.iter().map(|(key, is_put)| (bytes(*key), is_put.then(|| bytes(1)))).collect();
            let expected = (0..12).filter_map(|key| match writes.get(&key) {
                Some(is_put) => is_put.then(|| (bytes(key), bytes(1))),
                None => stored.contains(&key).then(|| (bytes(key), Bytes::new())),
            });
            prop_assert_eq!(overlay(read, buffered, limit as u32), expected.take(limit).collect::<Vec<_>>());
        }
    }
}
