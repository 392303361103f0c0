//! The layout of every key in the engine.
//!
//! | column | key | value |
//! |---|---|---|
//! | `data` | keyspace u32 · placement key | [`Entry`](crate::Entry) |
//! | `changes` | shard u64 · last seq u64 | a page of [`Change`](crate::changelog::Change)s |
//! | `history` | keyspace u32 · tag 0 · escaped placement key · stamp u64 | the undo row of the write with that stamp |
//! | `meta` | 1 · shard u64 | the applied position: [`AppliedState`](crate::cp_shard::AppliedState) |
//! | `meta` | 2 · shard u64 | replicated scalars: last version, next seq, logged time, settings, rolling hash |
//! | `meta` | 3 · shard u64 · expires_ms u64 · placement key | the expiry index (the value is its format alone) |
//! | `meta` | 4 · shard u64 · client u128 | a client's ack watermark and last-seen time |
//! | `meta` | 5 · shard u64 · client u128 · sequence u64 | the stored outcome of a request |
//! | `meta` | 6 · shard u64 · seen_ms u64 · client u128 | clients by age (the value is its format alone) |
//! | `meta` | 7 · shard u64 | the bounds of a CP replica's changelog |
//! | `meta` | 8 · shard u64 | an AP replica's state, see [`crate::ap_shard`] |
//! | `meta` | 9 · shard u64 · replica u64 · placement key | a hint: the version of a write that the peer may lack |
//! | `meta` | 10 · shard u64 | the bounds of an AP replica's changelog |
//! | `meta` | 11 · shard u64 · transaction (24) | the locks and intents of a prepared transaction, or a reservation |
//! | `meta` | 12 · shard u64 · transaction (24) | a commit record or an abort record |
//! | `meta` | 13 · shard u64 · key | a row of the lease table, see [`crate::txn::lease`] |
//! | `meta` | 14 · shard u64 · stamp u64 · log index u64 | the undo index: the keys of one entry's undo rows |
//! | `meta` | 15 · shard u64 | the holds, see [`crate::history`] |
//! | `meta` | 16 · shard u64 · index u64 | the state of a local index, see [`crate::index`] |
//! | `meta` | 17 · shard u64 · index u64 · hash u64 · placement key | an index row (the value is its format alone) |
//! | `meta` | 18 · shard u64 | the shard's keyspace, see [`crate::cp_shard::claims`] |
//! | `meta` | 19 · shard u64 | the consumer table, see [`crate::consumer`] |
//! | `meta` | 20 · shard u64 | how far this replica has been copied for a conversion |
//!
//! [`pages`] has the keys of the `locks` column, and of tag 1 in `history`.
//!
//! Integers are big-endian, so key order is numeric order. An escaped key has 0 255 for each 0, and ends with 0 1. That
//! keeps the order of keys, and no escaped key is the prefix of another.
//!
//! **Invariant.** The numbers are stored on disk: append only, never reuse. The ranges from [`shard_ranges`] hold all
//! data of one shard and none of any other, because the shards of a keyspace have disjoint ranges.
//!
//! A shard's range is replicated state, so callers pass it in. A shard that has not applied its first `Configure` has
//! no range and no rows.

pub mod pages;

pub use pages::pages_range;

use crate::{
    cp_shard::ShardSpec,
    engine::{ColumnFamily, KeyRange},
    txn::TxnId,
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, PlacementRange, ReplicaId, ShardId, Stamp, Version};

/// The first byte of a key in the `meta` column family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum MetaKind {
    /// The applied position.
    Position = 1,
    /// Replicated scalars.
    State = 2,
    /// The expiry index.
    Expiry = 3,
    /// Clients and their ack watermarks.
    Client = 4,
    /// Stored outcomes, for request deduplication.
    Outcome = 5,
    /// Clients by age.
    ClientAge = 6,
    /// The bounds of a CP replica's changelog.
    ChangelogBounds = 7,
    /// The state of an AP replica.
    ApState = 8,
    /// A hinted-handoff entry of an AP replica.
    Hint = 9,
    /// The bounds of an AP replica's changelog.
    ApChangelog = 10,
    /// Prepared transactions and reservations.
    Prepared = 11,
    /// Commit and abort records.
    Decision = 12,
    /// The lease table.
    Lease = 13,
    /// The undo rows by stamp.
    UndoIndex = 14,
    /// The holds on the history.
    Holds = 15,
    /// The state of each local index.
    IndexState = 16,
    /// The rows of the local indexes.
    Index = 17,
    /// The keyspace of a CP shard.
    Keyspace = 18,
    /// The consumer table.
    Consumers = 19,
    /// The checkpoint of a conversion's copier.
    CopyCheckpoint = 20,
}

impl MetaKind {
    /// Every kind, in number order.
    pub const ALL: [MetaKind; 20] = [
        MetaKind::Position,
        MetaKind::State,
        MetaKind::Expiry,
        MetaKind::Client,
        MetaKind::Outcome,
        MetaKind::ClientAge,
        MetaKind::ChangelogBounds,
        MetaKind::ApState,
        MetaKind::Hint,
        MetaKind::ApChangelog,
        MetaKind::Prepared,
        MetaKind::Decision,
        MetaKind::Lease,
        MetaKind::UndoIndex,
        MetaKind::Holds,
        MetaKind::IndexState,
        MetaKind::Index,
        MetaKind::Keyspace,
        MetaKind::Consumers,
        MetaKind::CopyCheckpoint,
    ];

    /// The replicated kinds, which a snapshot carries, in number order. The position, the changelog and the indexes
    /// are local to each replica, and AP replicas send no snapshots.
    pub const REPLICATED: [MetaKind; 12] = [
        MetaKind::State,
        MetaKind::Expiry,
        MetaKind::Client,
        MetaKind::Outcome,
        MetaKind::ClientAge,
        MetaKind::Prepared,
        MetaKind::Decision,
        MetaKind::Lease,
        MetaKind::UndoIndex,
        MetaKind::Holds,
        MetaKind::Keyspace,
        MetaKind::Consumers,
    ];
}

/// Bytes of `kind · shard`.
const META_PREFIX_BYTES: usize = 1 + 8;

/// Follows the keyspace in the key of an undo row of `data`.
const UNDO_TAG_DATA: u8 = 0;

/// Bytes of `keyspace · tag`.
const UNDO_PREFIX_BYTES: usize = 4 + 1;

const ESCAPED_ZERO: [u8; 2] = [0, 255];
const ESCAPED_END: [u8; 2] = [0, 1];

/// The value of index rows, where only the key matters: just a format byte.
pub const MARKER: &[u8] = &[1];

/// The engine key of a user key's entry.
#[must_use]
pub fn data_key(keyspace: KeyspaceId, key: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(4 + key.len());
    write_data_key(&mut bytes, keyspace, key);
    Bytes::from(bytes)
}

/// Like `data_key`, but reuses the buffer `into`.
pub(crate) fn write_data_key(into: &mut Vec<u8>, keyspace: KeyspaceId, key: &[u8]) {
    into.clear();
    into.extend_from_slice(&keyspace.0.to_be_bytes());
    into.extend_from_slice(key);
}

/// The `data` keys of several placement keys, packed into `buffer`.
pub(crate) fn data_keys<'a>(buffer: &'a mut Vec<u8>, keyspace: KeyspaceId, keys: &[Bytes]) -> Vec<&'a [u8]> {
    let prefix = keyspace.0.to_be_bytes();
    *buffer = Vec::with_capacity(keys.iter().map(|key| prefix.len() + key.len()).sum());
    for key in keys {
        buffer.extend_from_slice(&prefix);
        buffer.extend_from_slice(key);
    }
    let mut rest = &buffer[..];
    keys.iter().map(|key| rest.split_off(..prefix.len() + key.len()).expect("it was written just now")).collect()
}

/// The placement key inside a key of the `data` column.
#[must_use]
pub fn placement_key(data_key: &Bytes) -> Bytes {
    data_key.slice(4..)
}

/// The keyspace inside a key of the `data` column.
///
/// # Panics
/// If the key is not a `data` key.
#[must_use]
pub fn keyspace_of(data_key: &[u8]) -> KeyspaceId {
    KeyspaceId(u32::from_be_bytes(data_key[..4].try_into().expect("four bytes")))
}

/// Every entry of a keyspace.
#[must_use]
pub fn keyspace_range(keyspace: KeyspaceId) -> KeyRange {
    KeyRange::prefix(keyspace.0.to_be_bytes())
}

/// The entries of a range of a keyspace.
#[must_use]
pub fn data_range(keyspace: KeyspaceId, range: &PlacementRange) -> KeyRange {
    let end = match &range.end {
        Some(end) => Some(data_key(keyspace, end).to_vec()),
        None => keyspace_range(keyspace).end,
    };
    KeyRange { start: data_key(keyspace, &range.start).to_vec(), end }
}

/// The key of the undo row that the write with `stamp` leaves for a placement key.
#[must_use]
pub fn undo_key(keyspace: KeyspaceId, key: &[u8], stamp: Stamp) -> Bytes {
    let mut bytes = escaped_bound(keyspace, UNDO_TAG_DATA, key, 8);
    bytes.extend_from_slice(&ESCAPED_END);
    bytes.extend_from_slice(&stamp.0.to_be_bytes());
    Bytes::from(bytes)
}

/// Under `tag`: above the rows of all lower placement keys, and below the others. It has room for `more` bytes.
fn escaped_bound(keyspace: KeyspaceId, tag: u8, key: &[u8], more: usize) -> Vec<u8> {
    let zeros = key.iter().filter(|byte| **byte == 0).count();
    let mut bytes = Vec::with_capacity(UNDO_PREFIX_BYTES + key.len() + zeros + ESCAPED_END.len() + more);
    bytes.extend_from_slice(&keyspace.0.to_be_bytes());
    bytes.push(tag);
    for (at, run) in key.split(|byte| *byte == 0).enumerate() {
        if at > 0 {
            bytes.extend_from_slice(&ESCAPED_ZERO);
        }
        bytes.extend_from_slice(run);
    }
    bytes
}

/// The placement key inside the key of an undo row; `None` if that is malformed.
#[must_use]
pub fn undo_placement_key(undo_key: &[u8]) -> Option<Bytes> {
    unescape(undo_key, 8)
}

/// The placement key between `keyspace · tag` and the last `suffix_bytes` of a key.
fn unescape(key: &[u8], suffix_bytes: usize) -> Option<Bytes> {
    let escaped = key.get(UNDO_PREFIX_BYTES..key.len().checked_sub(suffix_bytes)?)?.strip_suffix(&ESCAPED_END)?;
    let mut key = Vec::with_capacity(escaped.len());
    let mut bytes = escaped.iter();
    while let Some(&byte) = bytes.next() {
        if byte == 0 && bytes.next() != Some(&ESCAPED_ZERO[1]) {
            return None;
        }
        key.push(byte);
    }
    Some(Bytes::from(key))
}

/// The stamp inside the key of an undo row.
///
/// # Panics
/// If the key is malformed.
#[must_use]
pub fn undo_stamp(undo_key: &[u8]) -> Stamp {
    Stamp(u64_at(undo_key, undo_key.len() - 8))
}

/// What the key of an undo row shares with the others of its placement key, and only with them.
#[must_use]
pub fn undo_prefix(undo_key: &Bytes) -> Bytes {
    undo_key.slice(..undo_key.len() - 8)
}

/// The undo rows of a placement key whose stamps are above `stamp`.
#[must_use]
pub fn undo_range_above(keyspace: KeyspaceId, key: &[u8], stamp: Stamp) -> KeyRange {
    let at = undo_key(keyspace, key, stamp);
    // The smallest key above.
    KeyRange { start: [&at[..], &[0]].concat(), ..KeyRange::prefix(undo_prefix(&at)) }
}

/// The undo rows of a range of a keyspace.
#[must_use]
pub fn history_range(keyspace: KeyspaceId, range: &PlacementRange) -> KeyRange {
    escaped_range(keyspace, UNDO_TAG_DATA, range)
}

fn escaped_range(keyspace: KeyspaceId, tag: u8, range: &PlacementRange) -> KeyRange {
    let bound = |key: &[u8]| escaped_bound(keyspace, tag, key, 0);
    let end = range.end.as_deref().map(bound).or(KeyRange::prefix(bound(&[])).end);
    KeyRange { start: bound(&range.start), end }
}

/// The key of the index row of the log entry at `index`, whose highest undo row has `stamp`.
#[must_use]
pub fn undo_index_key(shard: ShardId, stamp: Stamp, index: u64) -> Bytes {
    let mut bytes = meta_prefix(MetaKind::UndoIndex, shard, 16);
    bytes.extend_from_slice(&stamp.0.to_be_bytes());
    bytes.extend_from_slice(&index.to_be_bytes());
    Bytes::from(bytes)
}

/// The stamp inside a key of the undo index.
///
/// # Panics
/// If the key is malformed.
#[must_use]
pub fn undo_index_stamp(key: &[u8]) -> Stamp {
    Stamp(u64_at(key, META_PREFIX_BYTES))
}

/// The undo index from `stamp` on.
#[must_use]
pub fn undo_index_from(shard: ShardId, stamp: Stamp) -> KeyRange {
    KeyRange { start: undo_index_key(shard, stamp, 0).to_vec(), ..meta_range(MetaKind::UndoIndex, shard) }
}

/// The size of a key in the `changes` column.
pub(crate) const CHANGE_KEY_BYTES: usize = 16;

/// The key of the changelog page that ends with `seq`.
#[must_use]
pub fn change_key(shard: ShardId, seq: u64) -> Bytes {
    let mut bytes = [0; CHANGE_KEY_BYTES];
    bytes[..8].copy_from_slice(&shard.0.to_be_bytes());
    bytes[8..].copy_from_slice(&seq.to_be_bytes());
    Bytes::copy_from_slice(&bytes)
}

/// The last seq of a changelog page, from its key.
///
/// # Panics
/// If the key is not a `changes` key.
#[must_use]
pub fn change_seq(key: &[u8]) -> u64 {
    u64::from_be_bytes(key[8..].try_into().expect("a change key is sixteen bytes"))
}

/// A shard's changelog pages, starting with the one that contains `from`.
#[must_use]
pub fn changes_from(shard: ShardId, from: u64) -> KeyRange {
    KeyRange { start: change_key(shard, from).to_vec(), ..KeyRange::prefix(shard.0.to_be_bytes()) }
}

/// `kind · shard`: the key of a shard's position, state, changelog bounds or holds.
#[must_use]
pub fn meta_key(kind: MetaKind, shard: ShardId) -> Bytes {
    Bytes::from(meta_prefix(kind, shard, 0))
}

/// The shard inside a key of the `meta` column.
pub(crate) fn shard_of(meta_key: &[u8]) -> ShardId {
    ShardId(u64_at(meta_key, 1))
}

/// The same key of the `meta` column in another shard.
pub(crate) fn with_shard(meta_key: &[u8], shard: ShardId) -> Bytes {
    let mut bytes = meta_key.to_vec();
    bytes[1..META_PREFIX_BYTES].copy_from_slice(&shard.0.to_be_bytes());
    Bytes::from(bytes)
}

/// The key of an entry in the expiry index.
#[must_use]
pub fn expiry_key(shard: ShardId, expires_ms: u64, key: &[u8]) -> Bytes {
    let mut bytes = meta_prefix(MetaKind::Expiry, shard, 8 + key.len());
    bytes.extend_from_slice(&expires_ms.to_be_bytes());
    bytes.extend_from_slice(key);
    Bytes::from(bytes)
}

/// The expiry and the placement key of a key of the expiry index.
///
/// # Panics
/// If the key is malformed.
#[must_use]
pub fn parse_expiry_key(key: &Bytes) -> (u64, Bytes) {
    (u64_at(key, META_PREFIX_BYTES), key.slice(META_PREFIX_BYTES + 8..))
}

/// The expiry index from `from_ms` (inclusive) to `up_to_ms` (inclusive).
#[must_use]
pub fn expiry_range(shard: ShardId, from_ms: u64, up_to_ms: u64) -> KeyRange {
    let start = expiry_key(shard, from_ms, &[]).to_vec();
    match up_to_ms.checked_add(1) {
        Some(next) => KeyRange { start, end: Some(expiry_key(shard, next, &[]).to_vec()) },
        None => KeyRange { start, end: meta_range(MetaKind::Expiry, shard).end },
    }
}

/// The key of a client's deduplication record.
#[must_use]
pub fn client_key(shard: ShardId, client: u128) -> Bytes {
    let mut bytes = meta_prefix(MetaKind::Client, shard, 16);
    bytes.extend_from_slice(&client.to_be_bytes());
    Bytes::from(bytes)
}

/// The key of a stored outcome.
#[must_use]
pub fn outcome_key(shard: ShardId, client: u128, sequence: u64) -> Bytes {
    let mut bytes = meta_prefix(MetaKind::Outcome, shard, 24);
    bytes.extend_from_slice(&client.to_be_bytes());
    bytes.extend_from_slice(&sequence.to_be_bytes());
    Bytes::from(bytes)
}

/// The sequence inside the key of an outcome.
///
/// # Panics
/// If the key is malformed.
#[must_use]
pub fn outcome_sequence(key: &[u8]) -> u64 {
    u64_at(key, META_PREFIX_BYTES + 16)
}

/// The outcomes of a client.
#[must_use]
pub fn outcome_range(shard: ShardId, client: u128) -> KeyRange {
    let mut prefix = meta_prefix(MetaKind::Outcome, shard, 16);
    prefix.extend_from_slice(&client.to_be_bytes());
    KeyRange::prefix(prefix)
}

/// The key of a client in the index by last-seen time.
#[must_use]
pub fn client_age_key(shard: ShardId, seen_ms: u64, client: u128) -> Bytes {
    let mut bytes = meta_prefix(MetaKind::ClientAge, shard, 24);
    bytes.extend_from_slice(&seen_ms.to_be_bytes());
    bytes.extend_from_slice(&client.to_be_bytes());
    Bytes::from(bytes)
}

/// The last-seen time and the client, from a key of the index by age.
///
/// # Panics
/// If the key is malformed.
#[must_use]
pub fn parse_client_age_key(key: &[u8]) -> (u64, u128) {
    let client = key[META_PREFIX_BYTES + 8..].try_into().expect("an age key ends with sixteen bytes of client");
    (u64_at(key, META_PREFIX_BYTES), u128::from_be_bytes(client))
}

/// The clients last seen before `before_ms`.
#[must_use]
pub fn client_age_range(shard: ShardId, before_ms: u64) -> KeyRange {
    KeyRange { start: client_age_key(shard, 0, 0).to_vec(), end: Some(client_age_key(shard, before_ms, 0).to_vec()) }
}

/// The key of a prepared row or a decision row.
#[must_use]
pub fn txn_key(kind: MetaKind, shard: ShardId, id: TxnId) -> Bytes {
    let mut bytes = meta_prefix(kind, shard, Version::BYTES);
    bytes.extend_from_slice(&id.0.to_bytes());
    Bytes::from(bytes)
}

/// The transaction inside the key of a prepared row or a decision row.
///
/// # Panics
/// If the key is malformed.
#[must_use]
pub fn parse_txn_key(key: &[u8]) -> TxnId {
    TxnId(Version::from_bytes(key[META_PREFIX_BYTES..].try_into().expect("the key ends with a transaction id")))
}

/// The engine key of a row of the lease table.
#[must_use]
pub fn lease_key(shard: ShardId, key: &[u8]) -> Bytes {
    let mut bytes = meta_prefix(MetaKind::Lease, shard, key.len());
    bytes.extend_from_slice(key);
    Bytes::from(bytes)
}

/// The reverse of [`lease_key`].
#[must_use]
pub fn parse_lease_key(key: &Bytes) -> Bytes {
    key.slice(META_PREFIX_BYTES..)
}

/// The key of the state of a local index.
#[must_use]
pub fn index_state_key(shard: ShardId, index: u64) -> Bytes {
    let mut bytes = meta_prefix(MetaKind::IndexState, shard, 8);
    bytes.extend_from_slice(&index.to_be_bytes());
    Bytes::from(bytes)
}

/// The key of the index row that lists a placement key under the hash of its term.
#[must_use]
pub fn index_key(shard: ShardId, index: u64, hash: u64, key: &[u8]) -> Bytes {
    let mut bytes = meta_prefix(MetaKind::Index, shard, 16 + key.len());
    bytes.extend_from_slice(&index.to_be_bytes());
    bytes.extend_from_slice(&hash.to_be_bytes());
    bytes.extend_from_slice(key);
    Bytes::from(bytes)
}

/// The placement key inside the key of an index row.
///
/// # Panics
/// If the key is malformed.
#[must_use]
pub fn indexed_key(index_key: &Bytes) -> Bytes {
    index_key.slice(META_PREFIX_BYTES + 16..)
}

/// All rows of an index.
#[must_use]
pub fn index_range(shard: ShardId, index: u64) -> KeyRange {
    let mut prefix = meta_prefix(MetaKind::Index, shard, 8);
    prefix.extend_from_slice(&index.to_be_bytes());
    KeyRange::prefix(prefix)
}

/// The rows of an index that list a key of `range` under `hash`.
#[must_use]
pub fn index_term_range(shard: ShardId, index: u64, hash: u64, range: &PlacementRange) -> KeyRange {
    let end = match &range.end {
        Some(end) => Some(index_key(shard, index, hash, end).to_vec()),
        None => kvorum_api::prefix_end(&index_key(shard, index, hash, &[])),
    };
    KeyRange { start: index_key(shard, index, hash, &range.start).to_vec(), end }
}

/// The key of a hint that `replica` may lack a write to `key`.
#[must_use]
pub fn hint_key(shard: ShardId, replica: ReplicaId, key: &[u8]) -> Bytes {
    let mut bytes = hint_prefix(shard, replica, key.len());
    bytes.extend_from_slice(key);
    Bytes::from(bytes)
}

/// The placement key inside a hint key.
///
/// # Panics
/// If the key is malformed.
#[must_use]
pub fn parse_hint_key(key: &Bytes) -> Bytes {
    key.slice(META_PREFIX_BYTES + 8..)
}

/// The hints for `replica` with keys above `after`; `None` = all of them.
#[must_use]
pub fn hint_range(shard: ShardId, replica: ReplicaId, after: Option<&[u8]>) -> KeyRange {
    let all = KeyRange::prefix(hint_prefix(shard, replica, 0));
    match after {
        // The smallest key above.
        Some(after) => KeyRange { start: [&hint_key(shard, replica, after)[..], &[0]].concat(), ..all },
        None => all,
    }
}

fn hint_prefix(shard: ShardId, replica: ReplicaId, more: usize) -> Vec<u8> {
    let mut bytes = meta_prefix(MetaKind::Hint, shard, 8 + more);
    bytes.extend_from_slice(&replica.0.to_be_bytes());
    bytes
}

/// Whether `key` is a well-formed `meta` key. Check keys from other nodes before storing them: the parsers in this file
/// panic on malformed keys.
#[must_use]
pub fn is_meta_key(key: &[u8]) -> bool {
    let Some(kind) = MetaKind::ALL.into_iter().find(|kind| key.first() == Some(&(*kind as u8))) else { return false };
    let Some(more) = key.len().checked_sub(META_PREFIX_BYTES) else { return false };
    match kind {
        MetaKind::Position
        | MetaKind::State
        | MetaKind::ChangelogBounds
        | MetaKind::ApState
        | MetaKind::ApChangelog
        | MetaKind::Keyspace
        | MetaKind::Consumers
        | MetaKind::CopyCheckpoint
        | MetaKind::Holds => more == 0,
        MetaKind::Expiry | MetaKind::Hint => more >= 8,
        MetaKind::Client | MetaKind::UndoIndex => more == 16,
        MetaKind::Outcome | MetaKind::ClientAge | MetaKind::Prepared | MetaKind::Decision => more == 24,
        MetaKind::Lease => more >= 9,
        MetaKind::IndexState => more == 8,
        MetaKind::Index => more >= 16,
    }
}

/// Everything of one kind that a shard has in `meta`.
#[must_use]
pub fn meta_range(kind: MetaKind, shard: ShardId) -> KeyRange {
    KeyRange::prefix(meta_prefix(kind, shard, 0))
}

/// The ranges keyed by shard id: everything except its [`placed_ranges`].
pub fn own_ranges(shard: ShardId) -> impl Iterator<Item = (ColumnFamily, KeyRange)> + use<> {
    let changes = (ColumnFamily::Changes, changes_from(shard, 0));
    std::iter::once(changes)
        .chain(MetaKind::ALL.into_iter().map(move |kind| (ColumnFamily::Meta, meta_range(kind, shard))))
}

/// The ranges keyed by placement key: the rows, undo rows, pages and marks of a range of a keyspace.
#[must_use]
pub fn placed_ranges(keyspace: KeyspaceId, range: &PlacementRange) -> [(ColumnFamily, KeyRange); 5] {
    [
        (ColumnFamily::Data, data_range(keyspace, range)),
        (ColumnFamily::History, history_range(keyspace, range)),
        (ColumnFamily::History, pages::page_undo_range(keyspace, range)),
        (ColumnFamily::Locks, pages_range(keyspace, range)),
        (ColumnFamily::Locks, pages::mark_range(keyspace, range)),
    ]
}

/// All of a shard's ranges, which a snapshot install replaces.
pub fn shard_ranges(
    spec: ShardSpec,
    range: Option<&PlacementRange>,
) -> impl Iterator<Item = (ColumnFamily, KeyRange)> + use<> {
    let placed = range.map(|range| placed_ranges(spec.keyspace, range));
    placed.into_iter().flatten().chain(own_ranges(spec.shard))
}

/// The ranges that every snapshot carries, in transfer order. The changelog pages that consumers need follow them.
pub fn snapshot_ranges(
    spec: ShardSpec,
    range: Option<&PlacementRange>,
) -> impl Iterator<Item = (ColumnFamily, KeyRange)> + use<> {
    let placed = range.map(|range| placed_ranges(spec.keyspace, range));
    placed
        .into_iter()
        .flatten()
        .chain(MetaKind::REPLICATED.into_iter().map(move |kind| (ColumnFamily::Meta, meta_range(kind, spec.shard))))
}

fn meta_prefix(kind: MetaKind, shard: ShardId, more: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(META_PREFIX_BYTES + more);
    bytes.push(kind as u8);
    bytes.extend_from_slice(&shard.0.to_be_bytes());
    bytes
}

fn u64_at(key: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(key[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests;
