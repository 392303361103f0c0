//! Reads keys whose values are large: without the values where they are not needed, and else in parts that are then
//! validated together.
//!
//! A *head* is an entry without its value and type. It has the version and the expiry.

use super::{
    evaluation::{reads_only_heads, version_of},
    table::Command,
    transaction::fetch_each,
};
use crate::{
    reply::{Code, Error, REPLY_BYTES_MAX, REPLY_TOO_LARGE, Result},
    store::{GETS_MAX, Store, shard_of},
    view::{Entries, Key},
};
use bytes::Bytes;
use kvorum_api::{
    ReadLevel, ShardId,
    frame::Entry,
    limits::{TXN_BYTES_MAX, TXN_OPERATIONS_MAX},
};
use kvorum_server_core::{frontend::convert::from_proto, services::txn::Step};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// So many values fit in a reply, whatever their size.
const LARGEST_VALUES_MAX: usize = 4;
/// The values that a validation reads again. They may have grown meanwhile.
const REREAD_BYTES_MAX: usize = TXN_BYTES_MAX / 2;

const CHANGING: Error =
    Error::coded(Code::TryAgain, "other clients kept changing over 8 MiB of its values: read fewer keys at once");

/// Reads what `commands` need of these keys, each key on its own.
pub async fn fetch_apart(
    store: &mut Store,
    commands: &[Command],
    mut keys: BTreeSet<Key>,
    level: Option<ReadLevel>,
) -> Result<Entries> {
    let heads = keys_without_values(commands, &keys);
    if are_few_and_small(store, &heads) {
        return fetch_each(store, keys, level).await;
    }
    keys.retain(|key| !heads.contains(key));
    let mut entries = fetch_each(store, keys, level).await?;
    entries.extend(fetch_heads(store, heads, level).await?);
    Ok(entries)
}

/// Whether gets of these keys probably cost less than a read of their heads.
pub fn are_few_and_small(store: &Store, keys: &BTreeSet<Key>) -> bool {
    keys.len() <= GETS_MAX && !keys.iter().any(|key| store.fills_batch(key.0, GETS_MAX))
}

/// Reads the head of each key on its own.
pub async fn fetch_heads(store: &mut Store, keys: BTreeSet<Key>, level: Option<ReadLevel>) -> Result<Entries> {
    let mut groups: BTreeMap<(usize, ShardId), Vec<Bytes>> = BTreeMap::new();
    for (db, name) in keys {
        let keyspace = store.keyspace(db).await?;
        groups.entry((db, shard_of(&keyspace, &name))).or_default().push(name);
    }
    let mut entries = Entries::new();
    for ((db, _), names) in groups {
        for names in names.chunks(TXN_OPERATIONS_MAX) {
            let keys: BTreeSet<Key> = names.iter().map(|name| (db, name.clone())).collect();
            if level == Some(ReadLevel::Linearizable) {
                // A transaction that only reads in one shard is not logged.
                entries.extend(Box::pin(read_snapshot(store, &keys, &BTreeSet::new(), None)).await?);
            } else {
                let heads = Box::pin(heads_with_gets(store, db, names, level)).await?;
                entries.extend(keys.into_iter().zip(heads));
            }
        }
    }
    Ok(entries)
}

/// Reads what `commands` need of these keys of CP keyspaces, at one point in time.
pub async fn fetch_together(
    store: &mut Store,
    commands: &[Command],
    keys: BTreeSet<Key>,
    reservation: Option<&Bytes>,
) -> Result<Entries> {
    let heads = keys_without_values(commands, &keys);
    let with_values: BTreeSet<Key> = keys.difference(&heads).cloned().collect();
    match read_snapshot(store, &keys, &with_values, reservation).await {
        // The values may be too large for one transaction, so they are read in parts. Any other refusal recurs there
        // and is reported.
        Err(error) if error.code == Code::Err && !with_values.is_empty() => {
            Box::pin(read_and_validate(store, keys, reservation)).await
        }
        found => found,
    }
}

/// Reads heads at any level and in any mode. The values are fetched, but only a few are in memory at once.
pub async fn heads_with_gets(
    store: &mut Store,
    db: usize,
    keys: &[Bytes],
    level: Option<ReadLevel>,
) -> Result<Vec<Option<Entry>>> {
    let mut heads = Vec::with_capacity(keys.len());
    while heads.len() < keys.len() {
        let rest = &keys[heads.len()..];
        let count = if store.fills_batch(db, LARGEST_VALUES_MAX) { LARGEST_VALUES_MAX } else { GETS_MAX };
        for found in store.read_each(db, &rest[..rest.len().min(count)], level).await? {
            heads.push(found.map(|entry| Entry { value: Bytes::new(), values: Vec::new(), ..entry }));
        }
    }
    Ok(heads)
}

/// Those of `keys` whose heads are enough for `commands`.
fn keys_without_values(commands: &[Command], keys: &BTreeSet<Key>) -> BTreeSet<Key> {
    let others = || commands.iter().filter(|command| !reads_only_heads(command.spec));
    let needs_every_value = !commands.is_empty() && others().count() == commands.len();
    // `SORT` is the only command that reads keys which are not among its arguments.
    if needs_every_value || others().any(|command| matches!(command.spec.name, "sort" | "sort_ro")) {
        return BTreeSet::new();
    }
    let arguments: BTreeSet<&Bytes> = others().flat_map(|command| &command.args).collect();
    keys.iter().filter(|(_, name)| !arguments.contains(name)).cloned().collect()
}

/// A snapshot of more bytes than one transaction returns.
///
/// It reads each key on its own, and then the heads of all at one point in time. If every version agrees, the values
/// are those of that point. Otherwise it reads the changed keys again and repeats the validation. Later validations
/// also return the values of keys that have changed before, so that a few busy keys cannot fail them all.
async fn read_and_validate(store: &mut Store, keys: BTreeSet<Key>, reservation: Option<&Bytes>) -> Result<Entries> {
    let level = Some(ReadLevel::Linearizable);
    let mut entries = fetch_each(store, keys.clone(), level).await?;
    let deadline = Instant::now() + store.timeout();
    let mut busy = BTreeSet::new();
    while Instant::now() < deadline {
        if entries.values().map(bytes_of).sum::<usize>() > REPLY_BYTES_MAX {
            return Err(REPLY_TOO_LARGE);
        }
        let snapshot = read_snapshot(store, &keys, &busy, reservation).await;
        if !busy.is_empty() && snapshot.as_ref().is_err_and(|error| error.code == Code::Err) {
            // The busy keys have outgrown a transaction.
            busy.clear();
            continue;
        }
        let mut changed = BTreeSet::new();
        for (key, found) in snapshot? {
            if found.is_none() || busy.contains(&key) {
                entries.insert(key, found);
            } else if found.map(|head| head.version) != version_of(&entries, &key) {
                changed.insert(key);
            }
        }
        if changed.is_empty() {
            return Ok(entries);
        }
        let mut busy_bytes: usize = busy.iter().map(|key| bytes_of(&entries[key])).sum();
        for (key, found) in fetch_each(store, changed, level).await? {
            if busy_bytes + bytes_of(&found) <= REREAD_BYTES_MAX {
                busy_bytes += bytes_of(&found);
                busy.insert(key.clone());
            }
            entries.insert(key, found);
        }
    }
    Err(CHANGING)
}

fn bytes_of(found: &Option<Entry>) -> usize {
    found.as_ref().map_or(0, |entry| entry.value.len())
}

/// Reads `keys` at one point in time: those in `with_values` whole, and the heads of the others.
async fn read_snapshot(
    store: &mut Store,
    keys: &BTreeSet<Key>,
    with_values: &BTreeSet<Key>,
    reservation: Option<&Bytes>,
) -> Result<Entries> {
    let mut operations = Vec::with_capacity(keys.len());
    for key in keys {
        let step = if with_values.contains(key) { Step::Get(key.1.clone()) } else { Step::Head(key.1.clone()) };
        operations.push(store.operation(key.0, step));
    }
    let reply = store.read_in_transaction(operations, reservation).await?;
    let found = reply.results.into_iter().map(|result| result.entry.map(from_proto::entry));
    Ok(keys.iter().cloned().zip(found).collect())
}
