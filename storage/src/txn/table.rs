//! The lock table: a shard's prepared transactions, decisions and leases, mirrored in memory from their rows.
//!
//! Only `apply` changes it. Readers on other threads use it to find what they must wait for.
//!
//! **Invariant.** A reader sees a lock from before its batch is written until after the batch that releases it is.

use super::{
    Footprint, Hold, Key, TxnId,
    lease::{self, LeaseId},
    watch::{Markers, is_marker},
};
use crate::{
    codec::txn::{decode_decision, decode_prepared},
    engine::{ColumnFamily, Direction, KeyRange, View},
    entry::Entry,
    error::StorageError,
    keys::{self, MetaKind},
};
use bytes::Bytes;
use kvorum_api::{
    ShardId, Stamp, Version,
    collection::{Descriptor, PageEdits},
    limits::TXN_OPERATIONS_MAX,
};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::sync::watch;

/// A part that waits for its decision, or a reservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PreparedPart {
    /// `None` for a reservation.
    pub(crate) primary: Option<ShardId>,
    pub(crate) principal: Option<Arc<str>>,
    /// The logged time of its evaluation.
    pub(crate) time_ms: u64,
    /// When the first entry that it has seen expires. The expiry is a write, so it waits for the locks too.
    pub(crate) expires_ms: Option<u64>,
    pub(crate) footprint: Footprint,
    pub(crate) intents: Vec<Intent>,
    /// The room that it has taken within the shard's bound, so that it can always commit.
    pub(crate) reserved_bytes: u64,
}

/// A write that is not applied yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Intent {
    pub(crate) key: Key,
    /// `None` deletes.
    pub(crate) value: Option<Bytes>,
    pub(crate) expires_ms: Option<u64>,
    /// Whether the expiry is a time to live, which starts again when the intent is applied.
    pub(crate) has_ttl: bool,
    /// The lease that the key is attached to; 0 = none.
    pub(crate) lease: u64,
    pub(crate) is_protected: bool,
    pub(crate) collection: Option<Arc<Descriptor>>,
    /// The edits of the generation in `collection`.
    pub(crate) edits: Option<Arc<PageEdits>>,
}

impl Intent {
    /// The write of a string, or a delete.
    pub(crate) fn plain(key: Key, value: Option<Bytes>, expires_ms: Option<u64>, has_ttl: bool) -> Self {
        Intent { key, value, expires_ms, has_ttl, lease: 0, is_protected: false, collection: None, edits: None }
    }

    /// The entry that it writes.
    pub(crate) fn entry(&self, version: Version) -> Option<Entry> {
        let plain = Entry::plain(version, Some(self.value.clone()?), self.expires_ms);
        Some(Entry {
            number: self.lease,
            collection: self.collection.clone(),
            is_protected: self.is_protected,
            ..plain
        })
    }
}

/// A primary's record that a transaction committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommitRecord {
    pub(crate) version: Version,
    pub(crate) participants: Vec<ShardId>,
}

/// A transaction that a shard has not finished with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pending {
    pub id: TxnId,
    pub state: PendingState,
    /// The keys and ranges that it holds here.
    pub locks: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PendingState {
    Reserved,
    /// In doubt until the primary is asked.
    Prepared {
        primary: ShardId,
    },
    /// This shard is the primary, and the participants may not know yet.
    Committed {
        version: Version,
        participants: Vec<ShardId>,
    },
}

/// Signals that a lock is gone.
#[derive(Clone, Debug)]
pub struct Release(watch::Receiver<()>);

impl Release {
    /// A signal that fires when `holder` is dropped.
    #[must_use]
    pub fn of(holder: &watch::Sender<()>) -> Self {
        Release(holder.subscribe())
    }

    #[must_use]
    pub fn has_fired(&self) -> bool {
        self.0.has_changed().unwrap_or(true)
    }

    pub async fn wait(mut self) {
        let _ = self.0.changed().await;
    }
}

#[derive(Debug)]
struct Holder {
    prepared: PreparedPart,
    /// Its transaction can commit only above this. It is not stored, so it is 0 after a restart.
    stamp: Stamp,
    signal: watch::Sender<()>,
}

impl Holder {
    fn blocks(&self, footprint: &Footprint, time_ms: u64) -> bool {
        match self.prepared.expires_ms {
            Some(expires_ms) if expires_ms <= time_ms => self.prepared.footprint.overlaps(footprint, true),
            _ => self.prepared.footprint.conflicts_with(footprint),
        }
    }
}

/// The contents of a [`TxnTable`].
#[derive(Debug, Default)]
pub(crate) struct Records {
    holders: BTreeMap<TxnId, Holder>,
    by_key: BTreeMap<Key, Vec<TxnId>>,
    /// The holders that every request is compared with, and that are not in `by_key`.
    unindexed: BTreeSet<TxnId>,
    /// Released by the batch that is being applied.
    releasing: Vec<Holder>,
    pub(crate) commits: BTreeMap<TxnId, CommitRecord>,
    pub(crate) aborts: BTreeSet<TxnId>,
    /// The live and ended rows of the lease table.
    pub(crate) leases: BTreeMap<Bytes, Entry>,
    /// The value of its checkpoint row.
    pub(crate) lease_checkpoint: Option<Bytes>,
    pub(crate) markers: Markers,
    /// The sum over the holders.
    pub(crate) reserved_bytes: u64,
}

impl Records {
    /// Reads them from a shard's rows.
    pub(crate) fn in_view(view: &dyn View, shard: ShardId) -> Result<Self, StorageError> {
        let mut records = Records::default();
        let rows = |range| view.cursor(ColumnFamily::Meta, range, Direction::Forward);
        let mut cursor = rows(keys::meta_range(MetaKind::Prepared, shard));
        while let Some((key, value)) = cursor.next()? {
            records.insert(keys::parse_txn_key(&key), decode_prepared(value)?, Stamp::default());
        }
        let mut cursor = rows(keys::meta_range(MetaKind::Decision, shard));
        while let Some((key, value)) = cursor.next()? {
            match decode_decision(value)? {
                Some(record) => drop(records.commits.insert(keys::parse_txn_key(&key), record)),
                None => drop(records.aborts.insert(keys::parse_txn_key(&key))),
            }
        }
        let start = keys::lease_key(shard, &[lease::LIVE]).to_vec();
        let mut cursor = rows(KeyRange { start, ..keys::meta_range(MetaKind::Lease, shard) });
        while let Some((key, value)) = cursor.next()? {
            records.set_lease_row(keys::parse_lease_key(&key), Some(Entry::decode(value)?));
        }
        Ok(records)
    }

    pub(crate) fn get(&self, id: TxnId) -> Option<&PreparedPart> {
        self.holders.get(&id).map(|holder| &holder.prepared)
    }

    fn insert(&mut self, id: TxnId, prepared: PreparedPart, stamp: Stamp) {
        let footprint = &prepared.footprint;
        // Indexing the keys of a large transaction would keep the shard's readers out of the table for long.
        if footprint.has_spans() || footprint.keys.len() > TXN_OPERATIONS_MAX {
            self.unindexed.insert(id);
        } else {
            for (key, _) in &footprint.keys {
                self.by_key.entry(key.clone()).or_default().push(id);
            }
        }
        self.reserved_bytes += prepared.reserved_bytes;
        self.holders.insert(id, Holder { prepared, stamp, signal: watch::Sender::new(()) });
    }

    /// Releases a holder's locks for the commands that follow, and returns its intents.
    pub(crate) fn release(&mut self, id: TxnId) -> Vec<Intent> {
        let Some(mut holder) = self.holders.remove(&id) else { return Vec::new() };
        if !self.unindexed.remove(&id) {
            for (key, _) in &holder.prepared.footprint.keys {
                let Some(ids) = self.by_key.get_mut(key) else { continue };
                ids.retain(|other| *other != id);
                if ids.is_empty() {
                    self.by_key.remove(key);
                }
            }
        }
        self.reserved_bytes -= holder.prepared.reserved_bytes;
        let intents = std::mem::take(&mut holder.prepared.intents);
        self.releasing.push(holder);
        intents
    }

    /// Whether any transaction holds a lock or a reservation. Deterministic, unlike [`TxnTable::has_locks`].
    pub(crate) fn has_holders(&self) -> bool {
        !self.holders.is_empty()
    }

    pub(crate) fn clear_lease_table(&mut self) {
        self.leases.clear();
        self.lease_checkpoint = None;
        self.markers = Markers::default();
    }

    pub(crate) fn set_lease_row(&mut self, key: Bytes, entry: Option<Entry>) {
        match entry {
            _ if key == lease::CHECKPOINT_KEY => self.lease_checkpoint = entry.and_then(|entry| entry.value),
            _ if is_marker(&key) => self.markers.set(key, entry.map(|entry| entry.version)),
            Some(entry) if LeaseId::of_row(&key).is_some() => drop(self.leases.insert(key, entry)),
            _ => drop(self.leases.remove(&key)),
        }
    }

    /// The holders that may share a key with `footprint`, except the reservation `own`.
    fn near(&self, footprint: &Footprint, own: Option<TxnId>) -> impl Iterator<Item = &Holder> {
        let ids: BTreeSet<TxnId> = if footprint.spans.is_empty() && footprint.keys.len() <= TXN_OPERATIONS_MAX {
            let named = footprint.keys.iter().filter_map(|(key, _)| self.by_key.get(key)).flatten();
            named.chain(&self.unindexed).copied().collect()
        } else {
            self.holders.keys().copied().collect()
        };
        let holders = ids.into_iter().map(|id| (id, &self.holders[&id]));
        let is_own = move |id, holder: &Holder| Some(id) == own && holder.prepared.footprint.hold == Hold::Reservation;
        holders.filter(move |(id, holder)| !is_own(*id, holder)).map(|(_, holder)| holder)
    }

    /// Whether a command is blocked. Deterministic, unlike [`Records::blockers`].
    pub(crate) fn blocks(&self, footprint: &Footprint, own: Option<TxnId>, time_ms: u64) -> bool {
        self.near(footprint, own).any(|holder| holder.blocks(footprint, time_ms))
    }

    /// What a reader must wait for.
    pub(crate) fn blockers(&self, footprint: &Footprint, own: Option<TxnId>, time_ms: u64) -> Vec<Release> {
        let holders = self.near(footprint, own).chain(&self.releasing);
        holders.filter(|holder| holder.blocks(footprint, time_ms)).map(|holder| Release::of(&holder.signal)).collect()
    }

    /// What a read at `stamp` must wait for: the intents that may commit at or below it.
    pub(crate) fn blockers_at(&self, footprint: &Footprint, stamp: Stamp) -> Vec<Release> {
        let blocks = |holder: &&Holder| {
            let PreparedPart { primary, footprint: locked, .. } = &holder.prepared;
            primary.is_some() && holder.stamp < stamp && locked.overlaps(footprint, false)
        };
        let holders = self.near(footprint, None).chain(&self.releasing);
        holders.filter(blocks).map(|holder| Release::of(&holder.signal)).collect()
    }

    /// Whether a key was locked before it expired at `expires_ms`, and so is still alive.
    pub(crate) fn delays_expiry(&self, key: &[u8], expires_ms: u64) -> bool {
        let footprint = Footprint::of_get(Bytes::copy_from_slice(key));
        self.near(&footprint, None).chain(&self.releasing).any(|Holder { prepared, .. }| {
            prepared.primary.is_some() && prepared.time_ms < expires_ms && prepared.footprint.overlaps(&footprint, true)
        })
    }

    /// The earliest expiry among the locked entries.
    pub(crate) fn first_locked_expiry(&self) -> Option<u64> {
        self.holders.values().filter_map(|holder| holder.prepared.expires_ms).min()
    }

    pub(crate) fn pending(&self) -> Vec<Pending> {
        let held = self.holders.iter().map(|(id, Holder { prepared, .. })| Pending {
            id: *id,
            state: prepared.primary.map_or(PendingState::Reserved, |primary| PendingState::Prepared { primary }),
            locks: prepared.footprint.lock_count(),
        });
        let committed = self.commits.iter().map(|(id, CommitRecord { version, participants })| Pending {
            id: *id,
            state: PendingState::Committed { version: *version, participants: participants.clone() },
            locks: 0,
        });
        held.chain(committed).collect()
    }

    /// Whether the shard's leader has anything to watch over.
    pub(crate) fn needs_leader(&self) -> bool {
        !(self.holders.is_empty() && self.commits.is_empty() && self.leases.is_empty())
    }
}

/// A shard's lock table.
#[derive(Debug, Default)]
pub(crate) struct TxnTable {
    records: RwLock<Records>,
    /// Odd while there are locks, so that a shard without any pays one load.
    phase: AtomicU64,
}

impl TxnTable {
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Records> {
        self.records.read()
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Records> {
        self.records.write()
    }

    /// `None` while there are locks; otherwise a number that changes when a lock is taken.
    pub(crate) fn unlocked_phase(&self) -> Option<u64> {
        Some(self.phase.load(Ordering::SeqCst)).filter(|phase| phase.is_multiple_of(2))
    }

    pub(crate) fn has_locks(&self) -> bool {
        self.unlocked_phase().is_none()
    }

    pub(crate) fn insert(&self, id: TxnId, prepared: PreparedPart, stamp: Stamp) {
        self.phase.fetch_or(1, Ordering::SeqCst);
        self.write().insert(id, prepared, stamp);
    }

    /// Wakes those who wait for the locks that a batch released. Call it once the batch is visible.
    pub(crate) fn end_batch(&self) {
        if self.has_locks() {
            let mut records = self.write();
            records.releasing.clear();
            self.phase.fetch_add(u64::from(records.holders.is_empty()), Ordering::SeqCst);
        }
    }

    /// Replaces the contents, and wakes those who wait for a lock that is gone.
    pub(crate) fn replace(&self, mut records: Records) {
        self.phase.fetch_or(1, Ordering::SeqCst);
        let mut old = self.write();
        for (id, holder) in &mut records.holders {
            if let Some(old) = old.holders.remove(id) {
                holder.signal = old.signal;
            }
        }
        *old = records;
        drop(old);
        self.end_batch();
    }
}
