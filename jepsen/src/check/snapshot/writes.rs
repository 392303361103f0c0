//! The writes of a snapshot history, and whether they explain what a read showed of one group.

use super::number;
use crate::{
    history::{History, Operation, Value},
    model::{InvalidOperation, invalid_value},
};
use kvorum_api::Stamp;
use std::collections::{BTreeMap, BTreeSet};

/// A time to live counts from the shard's time, which a write's stamp may be ahead of by `raft.clock_offset_max`.
const EXPIRY_SLACK_MS: u64 = 500;

/// The moment that an operation read.
pub(super) struct Moment<'a> {
    pub(super) operation: &'a Operation,
    /// `None` for the present, if the answer names no stamp.
    pub(super) stamp: Option<u64>,
    /// No write that began after this belongs to it.
    pub(super) fixed_ns: u64,
    pub(super) are_clocks_right: bool,
}

/// A write to a group that did not fail.
struct Write<'a> {
    operation: &'a Operation,
    /// `None` if its outcome is unknown.
    stamp: Option<u64>,
    /// `None` for a delete.
    value: Option<i64>,
    ttl_ms: Option<u64>,
}

impl Write<'_> {
    fn is_required(&self, moment: &Moment<'_>) -> bool {
        match (self.stamp, moment.stamp) {
            (Some(own), Some(read)) => own <= read,
            (Some(_), None) => self.operation.precedes(moment.operation),
            (None, _) => false,
        }
    }

    fn is_possible(&self, moment: &Moment<'_>) -> bool {
        match (self.stamp, moment.stamp) {
            (Some(own), Some(read)) => own <= read,
            _ => self.operation.invoked_ns <= moment.fixed_ns,
        }
    }

    fn may_have_expired(&self, moment: &Moment<'_>) -> bool {
        match (self.ttl_ms, self.stamp, moment.stamp) {
            (Some(ttl_ms), Some(own), Some(read)) if moment.are_clocks_right => {
                Stamp(read).ms() + EXPIRY_SLACK_MS >= Stamp(own).ms() + ttl_ms
            }
            (ttl_ms, ..) => ttl_ms.is_some(),
        }
    }
}

/// Why no write explains a value.
pub(super) struct Mismatch<'a> {
    pub(super) anomaly: &'static str,
    pub(super) why: String,
    pub(super) write: Option<&'a Operation>,
}

/// Keys that are always written together.
pub(super) struct Group<'a> {
    /// The keyspace of each key.
    keys: &'a BTreeMap<String, Value>,
    writes: Vec<Write<'a>>,
}

impl<'a> Group<'a> {
    pub(super) fn keys_in(&self, keyspace: &str) -> impl Iterator<Item = &'a str> {
        self.keys.iter().filter(move |(_, own)| own.as_text() == Some(keyspace)).map(|(key, _)| key.as_str())
    }

    pub(super) fn expires(&self) -> bool {
        self.writes.iter().any(|write| write.ttl_ms.is_some())
    }

    /// Whether the group can hold `value` at that moment.
    pub(super) fn explain(&self, value: Option<i64>, moment: &Moment<'_>) -> Result<(), Mismatch<'a>> {
        let newest = self.writes.iter().filter(|write| write.is_required(moment)).max_by_key(|write| write.stamp);
        let leaves = |write: &&Write<'_>| write.value == value || value.is_none() && write.may_have_expired(moment);
        let is_overwritten =
            |write: &Write<'_>| write.stamp.is_some() && write.stamp < newest.and_then(|newest| newest.stamp);
        let is_initial = value.is_none() && newest.is_none();
        let mut sources = self.writes.iter().filter(leaves);
        if is_initial || sources.any(|write| write.is_possible(moment) && !is_overwritten(write)) {
            return Ok(());
        }
        let source = self.writes.iter().find(|write| value.is_some() && write.value == value);
        let (anomaly, write, why) = match (source, newest) {
            (Some(source), _) if !source.is_possible(moment) => ("future-write", source, "wrote that only afterwards"),
            (_, Some(newest)) if source.is_some() || value.is_none() => ("missing-write", newest, "had replaced that"),
            _ => return Err(Mismatch { anomaly: "garbage-read", why: "no write has that".to_owned(), write: None }),
        };
        let stamp = |stamp: Option<u64>| stamp.map_or("none".to_owned(), |stamp| stamp.to_string());
        let why =
            format!("#{} {why} (stamp {}, read at {})", write.operation.id, stamp(write.stamp), stamp(moment.stamp));
        Err(Mismatch { anomaly, why, write: Some(write.operation) })
    }
}

/// The writes and transfers of a history.
#[derive(Default)]
pub(super) struct Writes<'a> {
    pub(super) groups: BTreeMap<&'a str, Group<'a>>,
    /// The keys that transfers name, by keyspace.
    accounts: BTreeMap<&'a str, BTreeSet<&'a str>>,
    /// Each acknowledged one with its stamp, once for every keyspace that it wrote.
    acknowledged: BTreeMap<&'a str, Vec<(&'a Operation, u64)>>,
}

impl<'a> Writes<'a> {
    pub(super) fn of(history: &'a History) -> Result<Self, InvalidOperation> {
        let mut writes = Writes::default();
        for operation in history.operations.iter().filter(|operation| operation.may_have_happened()) {
            let stamp = number(&operation.result, "stamp");
            let keyspaces = match operation.name.as_str() {
                "write" => writes.add_write(operation, stamp)?,
                "transfer" => writes.add_transfer(operation)?,
                _ => continue,
            };
            for keyspace in keyspaces {
                writes.acknowledged.entry(keyspace).or_default().extend(stamp.map(|stamp| (operation, stamp)));
            }
        }
        Ok(writes)
    }

    /// Returns its keyspaces.
    fn add_write(
        &mut self,
        operation: &'a Operation,
        stamp: Option<u64>,
    ) -> Result<BTreeSet<&'a str>, InvalidOperation> {
        let argument = &operation.argument;
        let invalid = || invalid_value(operation, argument, "a map with `keys`, which are the same in its whole group");
        let Some(Value::Map(keys)) = argument.field("keys") else { return Err(invalid()) };
        let name = operation.key.as_deref().unwrap_or_default();
        let group = self.groups.entry(name).or_insert(Group { keys, writes: Vec::new() });
        if group.keys != keys {
            return Err(invalid());
        }
        let value = argument.field("value").and_then(Value::as_int);
        group.writes.push(Write { operation, stamp, value, ttl_ms: number(argument, "ttl_ms") });
        Ok(keys.values().filter_map(Value::as_text).collect())
    }

    /// Returns its keyspace.
    fn add_transfer(&mut self, operation: &'a Operation) -> Result<BTreeSet<&'a str>, InvalidOperation> {
        let keyspace = operation.key.as_deref().unwrap_or_default();
        for field in ["from", "to"] {
            let Some(account) = operation.argument.field(field).and_then(Value::as_text) else {
                return Err(invalid_value(operation, &operation.argument, "a map with `from` and `to`"));
            };
            self.accounts.entry(keyspace).or_default().insert(account);
        }
        Ok(BTreeSet::from([keyspace]))
    }

    pub(super) fn group_of(&self, key: &str) -> Option<&Group<'a>> {
        self.groups.values().find(|group| group.keys.contains_key(key))
    }

    pub(super) fn accounts(&self, keyspace: &str) -> impl Iterator<Item = &'a str> {
        self.accounts.get(keyspace).into_iter().flatten().copied()
    }

    /// The acknowledged writes to a keyspace, or to all, with their stamps.
    pub(super) fn acknowledged(&self, keyspace: Option<&str>) -> impl Iterator<Item = (&'a Operation, u64)> {
        let chosen = self.acknowledged.iter().filter(move |(name, _)| keyspace.is_none_or(|wanted| wanted == **name));
        chosen.flat_map(|(_, writes)| writes.iter().copied())
    }
}
