//! Hinted handoff: tracks which locally coordinated writes each peer may lack.
//!
//! ```text
//!                     ack_up_to                     add_hints                 begin_full_repair … finish_full_repair
//!   acked ──▶ an index in memory        missed ──▶ hint keys ──too many──▶ full repair ─────────▶ done
//!                                                      └──ack_hints──▶ done
//! ```
//!
//! **Invariant.** Every write in this replica's log is acknowledged by the peer, has a hint, is covered by a pending
//! full repair, or is above the last flushed `acked_index` and so still in the log: see [`ApShard::flushed`].
//!
//! Hints hold no values: replay sends the key's current entry.

use super::{ApShard, state::PeerHints};
use crate::{
    codec::{Reader, Writer},
    engine::{Batch, ColumnFamily, Direction},
    error::StorageError,
    keys::{self, MetaKind},
    planted,
};
use bytes::Bytes;
use kvorum_api::{ReplicaId, Version};

/// The hint format this build writes.
const FORMAT: u8 = 1;

/// The limit of hints per peer. Beyond it, a full repair is cheaper than recording and replaying hints.
pub const HINTS_MAX: u64 = 100_000;

/// A peer's hint state, with the parts that are kept only in memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingHints {
    pub(super) peer_hints: PeerHints,
    /// The initial `acked_index`, which limits log purging until this peer appears in a flushed state row.
    pub(super) initial_acked_index: u64,
    /// The merged index when a missed write last went without a hint. A full repair that began earlier may not cover
    /// that write.
    pub(super) lost_at: u64,
    /// Whether a full repair that began after `lost_at` is running. New misses then need hints, since it may have
    /// passed their keys.
    pub(super) is_repairing: bool,
}

impl PendingHints {
    pub(super) fn new(peer_hints: PeerHints, merged: u64) -> Self {
        PendingHints { peer_hints, initial_acked_index: peer_hints.acked_index, lost_at: merged, is_repairing: false }
    }

    /// Records a miss that has no hint, which the next full repair must cover.
    pub(super) fn record_unhinted_miss(&mut self, merged: u64) {
        self.peer_hints.needs_full_repair = true;
        self.lost_at = merged;
        self.is_repairing = false;
    }
}

/// A full repair in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "a full repair has no effect until it is finished"]
pub struct FullRepair {
    replica: ReplicaId,
    /// The merged index when it began.
    merged: u64,
}

impl ApShard {
    /// Adds the peers that are not known yet, with the given initial state; known peers are unchanged. Call it before
    /// the first record is merged and whenever the membership changes.
    ///
    /// # Panics
    /// If an initial state has a non-zero hint count.
    pub fn add_peers(&self, replicas: &[(ReplicaId, PeerHints)]) {
        let merged = self.merged();
        let mut hints = self.hints.lock();
        for (replica, peer_hints) in replicas {
            assert_eq!(peer_hints.keys, 0, "a new peer has no hints");
            hints.entry(*replica).or_insert_with(|| PendingHints::new(*peer_hints, merged));
        }
    }

    /// Records that the peer has acknowledged this replica's log up to `up_to`, except for hinted writes. In memory
    /// only: persisted with the next batch or by [`ApShard::persist_hints`].
    pub fn ack_up_to(&self, replica: ReplicaId, up_to: u64) {
        if let Some(pending) = self.hints.lock().get_mut(&replica) {
            pending.peer_hints.acked_index = pending.peer_hints.acked_index.max(up_to);
        }
    }

    /// Writes the state row if it has changed. Otherwise an idle shard could never purge its log.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn persist_hints(&self) -> Result<(), StorageError> {
        let _writer = self.begin_write()?;
        let state = self.state();
        let row = self.engine.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::ApState, self.spec.shard))?;
        if row == Some(self.encode_state(&state)) { Ok(()) } else { self.write(Batch::new(), state) }
    }

    /// Adds hints for writes that the peer may lack and, in the same batch, records that everything up to `acked_index`
    /// is acknowledged or hinted. The writes must be merged already, because a full repair covers only the rows.
    /// Ignores an unknown peer.
    ///
    /// # Errors
    /// An engine error, or `Installing`. Nothing is recorded then.
    pub fn add_hints(
        &self,
        replica: ReplicaId,
        writes: &[(Bytes, Version)],
        acked_index: u64,
    ) -> Result<(), StorageError> {
        let _writer = self.begin_write()?;
        let merged = self.merged();
        let Some(mut pending) = self.peer(replica) else { return Ok(()) };
        pending.peer_hints.acked_index = pending.peer_hints.acked_index.max(acked_index);
        if pending.peer_hints.needs_full_repair && !pending.is_repairing {
            // The pending full repair covers them, so a peer that is down for days costs no writes.
            pending.record_unhinted_miss(merged);
            self.update_peer(replica, pending);
            return Ok(());
        }
        let mut batch = Batch::new();
        for (key, version) in writes {
            let hint_key = keys::hint_key(self.spec.shard, replica, key);
            let hinted = match self.hinted(&batch, &hint_key) {
                Err(StorageError::Damaged(_)) => {
                    pending.record_unhinted_miss(merged);
                    continue;
                }
                hinted => hinted?,
            };
            if hinted.is_none_or(|hinted| hinted < *version) {
                pending.peer_hints.keys += u64::from(hinted.is_none());
                batch.put(ColumnFamily::Meta, hint_key, encode(*version));
            }
        }
        if pending.peer_hints.keys > self.hints_max {
            batch = self.delete_hints_batch(replica);
            pending.peer_hints.keys = 0;
            pending.record_unhinted_miss(merged);
        }
        self.write_peer(batch, replica, pending)
    }

    /// The peer's hints in key order, starting after `after`. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn pending_hints(
        &self,
        replica: ReplicaId,
        after: Option<&[u8]>,
        keys_max: usize,
    ) -> Result<Vec<(Bytes, Version)>, StorageError> {
        let range = keys::hint_range(self.spec.shard, replica, after);
        let mut cursor = self.view()?.cursor(ColumnFamily::Meta, range, Direction::Forward);
        let mut hints = Vec::new();
        while hints.len() < keys_max {
            let Some((key, version)) = cursor.next()? else { break };
            hints.push((keys::parse_hint_key(&key), decode(version)?));
        }
        Ok(hints)
    }

    /// Removes hints that were replayed to the peer. A key that got a newer hint meanwhile keeps it.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn ack_hints(&self, replica: ReplicaId, replayed: &[(Bytes, Version)]) -> Result<(), StorageError> {
        let _writer = self.begin_write()?;
        let Some(mut pending) = self.peer(replica) else { return Ok(()) };
        let mut batch = Batch::new();
        for (key, version) in replayed {
            let hint_key = keys::hint_key(self.spec.shard, replica, key);
            let hinted = self.hinted(&batch, &hint_key)?;
            if hinted == Some(*version) || (planted!("dirty-key-cleared") && hinted.is_some()) {
                pending.peer_hints.keys -= 1;
                batch.delete(ColumnFamily::Meta, hint_key);
            }
        }
        if batch.is_empty() { Ok(()) } else { self.write_peer(batch, replica, pending) }
    }

    /// Requires a full repair with the peer, regardless of its hints.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn request_full_repair(&self, replica: ReplicaId) -> Result<(), StorageError> {
        let _writer = self.begin_write()?;
        let Some(mut pending) = self.peer(replica) else { return Ok(()) };
        pending.record_unhinted_miss(self.merged());
        self.write_peer(Batch::new(), replica, pending)
    }

    /// Starts a full repair with the peer. From now on, misses get hints again, since the repair may have passed their
    /// keys. May wait for the writer lock.
    pub fn begin_full_repair(&self, replica: ReplicaId) -> FullRepair {
        let _writer = self.writer.lock();
        if let Some(pending) = self.hints.lock().get_mut(&replica) {
            pending.is_repairing = true;
        }
        FullRepair { replica, merged: self.merged() }
    }

    /// Records that the peer now has everything that was here when the repair began. Clears the need for a full repair,
    /// unless the hints overflowed meanwhile.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn finish_full_repair(&self, repair: FullRepair) -> Result<(), StorageError> {
        let _writer = self.begin_write()?;
        self.overflow.lock().end_for(repair.replica, repair.merged);
        let Some(mut pending) = self.peer(repair.replica) else { return Ok(()) };
        if !pending.peer_hints.needs_full_repair || repair.merged < pending.lost_at {
            return Ok(());
        }
        pending.peer_hints.needs_full_repair = false;
        pending.is_repairing = false;
        self.write_peer(Batch::new(), repair.replica, pending)
    }

    /// Drops all hint state of a peer that was permanently removed.
    ///
    /// # Errors
    /// An engine error, or `Installing`. The state is kept then.
    pub fn drop_peer(&self, replica: ReplicaId) -> Result<(), StorageError> {
        let _writer = self.begin_write()?;
        if self.peer(replica).is_none() {
            return Ok(());
        }
        let mut state = self.state();
        state.hints.remove(&replica);
        self.write(self.delete_hints_batch(replica), state)?;
        self.hints.lock().remove(&replica);
        self.overflow.lock().end_for(replica, u64::MAX);
        Ok(())
    }

    fn peer(&self, replica: ReplicaId) -> Option<PendingHints> {
        self.hints.lock().get(&replica).copied()
    }

    /// The hinted version as it will be once the batch is written.
    fn hinted(&self, batch: &Batch, hint_key: &[u8]) -> Result<Option<Version>, StorageError> {
        let hinted = match batch.get(ColumnFamily::Meta, hint_key) {
            Some(batched) => batched.cloned(),
            None => self.engine.get(ColumnFamily::Meta, hint_key)?,
        };
        hinted.map(decode).transpose()
    }

    /// A batch that deletes all hints of a peer.
    fn delete_hints_batch(&self, replica: ReplicaId) -> Batch {
        let range = keys::hint_range(self.spec.shard, replica, None);
        let mut batch = Batch::new();
        batch.delete_range(ColumnFamily::Meta, range.start, range.end.expect("the last shard is reserved"));
        batch
    }

    /// Writes a batch with a peer's changed state, and updates the in-memory state only on success.
    fn write_peer(&self, batch: Batch, replica: ReplicaId, pending: PendingHints) -> Result<(), StorageError> {
        let mut state = self.state();
        state.hints.insert(replica, pending.peer_hints);
        self.write(batch, state)?;
        self.update_peer(replica, pending);
        Ok(())
    }

    /// `acked_index` can advance without the writer lock, so keep the higher value.
    fn update_peer(&self, replica: ReplicaId, mut pending: PendingHints) {
        let mut hints = self.hints.lock();
        let acked_index = hints.get(&replica).map_or(0, |now| now.peer_hints.acked_index);
        pending.peer_hints.acked_index = pending.peer_hints.acked_index.max(acked_index);
        hints.insert(replica, pending);
    }
}

/// A hint's value: `│ 1 │ version │`.
fn encode(version: Version) -> Bytes {
    let mut writer = Writer::new(FORMAT, Version::BYTES);
    writer.version(version);
    writer.finish()
}

fn decode(bytes: Bytes) -> Result<Version, StorageError> {
    let mut reader = Reader::open("hint", bytes, FORMAT)?;
    let version = reader.version()?;
    reader.end()?;
    Ok(version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutate::raw_and_mutated;
    use kvorum_api::{Actor, NodeId, Stamp, StartCount};

    #[test]
    fn hint_golden_bytes() {
        let version = Version { stamp: Stamp(1), actor: Actor { node: NodeId(2), start: StartCount(3) } };
        let fixture: &[u8] = &[1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3];
        assert_eq!(encode(version), fixture);
        assert_eq!(decode(Bytes::from_static(fixture)).unwrap(), version);
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid = encode(Version::default());
        bolero::check!().with_iterations(1_000).with_max_len(40).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&valid, input) {
                if let Ok(version) = decode(bytes.clone()) {
                    assert_eq!(encode(version), bytes);
                }
            }
        });
    }
}
