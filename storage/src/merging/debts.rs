//! Debts: what other replicas may lack of what was coordinated here.
//!
//! ```text
//!                     settle                          owe                          begin_walk … walked
//!   confirmed ──▶ a number in memory    missed ──▶ dirty keys ──too many──▶ a walk ─────────────▶ nothing
//!                                                      └──paid──▶ nothing
//! ```
//!
//! **Invariant.** Every write of the own log is confirmed, or a dirty key, or the walk's, or above the `acked_index` of the
//! last flush, and then the log still has it: see [`ApShard::flushed`].
//!
//! **Deliberately absent.** Values: what is sent is what is held when it is sent.

use super::{
    ApShard,
    state::{self, PeerHints},
};
use crate::{
    codec::{Reader, Writer},
    engine::{Batch, ColumnFamily, Direction},
    error::StorageError,
    keys::{self, MetaKind},
    planted,
};
use bytes::Bytes;
use kvorum_api::{ReplicaId, Version};

/// The format of dirty rows this build writes.
const FORMAT: u8 = 1;

/// How many keys are noted for one replica. Beyond that, comparing everything is cheaper, and so is noting nothing.
pub const HINTS_MAX: u64 = 100_000;

/// A debt, and what only this life knows of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingHints {
    pub(super) peer_hints: PeerHints,
    /// Where it began, for as long as no row on the disk says anything of it.
    pub(super) initial_acked_index: u64,
    /// What was owed when this record had been merged was not noted by key: a walk that began earlier may have missed
    /// some of it.
    pub(super) lost_at: u64,
    /// Whether a walk is under way that began after the last loss: what it may have passed is noted by key again.
    pub(super) is_repairing: bool,
}

impl PendingHints {
    pub(super) fn new(peer_hints: PeerHints, merged: u64) -> Self {
        PendingHints { peer_hints, initial_acked_index: peer_hints.acked_index, lost_at: merged, is_repairing: false }
    }

    /// Something is owed that no key says: it is the next walk's.
    fn record_unhinted_miss(&mut self, merged: u64) {
        self.peer_hints.needs_full_repair = true;
        (self.lost_at, self.is_repairing) = (merged, false);
    }
}

/// A walk that has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "a walk that nobody ends pays nothing"]
pub struct FullRepair {
    replica: ReplicaId,
    /// What was merged when it began.
    merged: u64,
}

impl ApShard {
    /// Says which other replicas there are. The debts of those not known yet begin so, the others stay what they are.
    /// To be called before the first record is merged, and whenever the replicas change.
    ///
    /// # Panics
    /// If a debt begins with keys: those are noted here or nowhere.
    pub fn add_peers(&self, replicas: &[(ReplicaId, PeerHints)]) {
        let merged = self.merged();
        let mut hints = self.hints.lock();
        for (replica, peer_hints) in replicas {
            assert_eq!(peer_hints.keys, 0, "a debt begins without keys");
            hints.entry(*replica).or_insert_with(|| PendingHints::new(*peer_hints, merged));
        }
    }

    /// Another replica has confirmed everything of the own log up to here, except what is owed to it. In memory only:
    /// the number rides along with the next batch, or with [`ApShard::persist_hints`].
    pub fn ack_up_to(&self, replica: ReplicaId, up_to: u64) {
        if let Some(pending) = self.hints.lock().get_mut(&replica) {
            pending.peer_hints.acked_index = pending.peer_hints.acked_index.max(up_to);
        }
    }

    /// Writes the state row alone, if it would say more than the last one: a shard that nobody writes to any more would
    /// hold its log back for ever.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
    pub fn persist_hints(&self) -> Result<(), StorageError> {
        let _writer = self.begin_write()?;
        let state = self.state();
        let row = self.engine.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::ApState, self.spec.shard))?;
        if row == Some(state::encode(&self.spec, &state)) { Ok(()) } else { self.write(Batch::new(), state) }
    }

    /// Another replica may lack these writes, and has confirmed or is owed everything up to `acked_index`. Keys and number
    /// are one batch. All of the writes must have been merged here: a walk covers what is in the rows. Nothing happens
    /// for a replica that is not known.
    ///
    /// # Errors
    /// The engine's, or `Installing`: nothing was noted or settled then.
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
            // The walk to come covers them, and nothing needs to be written for a replica that is away for days.
            pending.record_unhinted_miss(merged);
            self.update_peer(replica, pending);
            return Ok(());
        }
        let mut batch = Batch::new();
        for (key, version) in writes {
            let hint_key = keys::hint_key(self.spec.shard, replica, key);
            let hinted = self.hinted(&batch, &hint_key)?;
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

    /// What is owed to another replica, by key, from the first one above `after` on. May wait for the disk.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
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

    /// Another replica has merged what was held here of these keys when the versions were owed. A key that was written
    /// again since stays owed.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
    pub fn ack_hints(&self, replica: ReplicaId, replayed: &[(Bytes, Version)]) -> Result<(), StorageError> {
        let _writer = self.begin_write()?;
        let Some(mut pending) = self.peer(replica) else { return Ok(()) };
        let mut batch = Batch::new();
        for (key, version) in replayed {
            let hint_key = keys::hint_key(self.spec.shard, replica, key);
            let hinted = self.hinted(&batch, &hint_key)?;
            if hinted == Some(*version) || (planted!("bug-dirty-key-cleared") && hinted.is_some()) {
                pending.peer_hints.keys -= 1;
                batch.delete(ColumnFamily::Meta, hint_key);
            }
        }
        if batch.is_empty() { Ok(()) } else { self.write_peer(batch, replica, pending) }
    }

    /// Whatever is known of another replica, it is to be compared with as a whole.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
    pub fn request_full_repair(&self, replica: ReplicaId) -> Result<(), StorageError> {
        let _writer = self.begin_write()?;
        let Some(mut pending) = self.peer(replica) else { return Ok(()) };
        pending.record_unhinted_miss(self.merged());
        self.write_peer(Batch::new(), replica, pending)
    }

    /// A walk with another replica begins: what is owed from now on is noted by key again, for the walk may have passed
    /// it. May wait for a batch that is being written.
    pub fn begin_full_repair(&self, replica: ReplicaId) -> FullRepair {
        let _writer = self.writer.lock();
        if let Some(pending) = self.hints.lock().get_mut(&replica) {
            pending.is_repairing = true;
        }
        FullRepair { replica, merged: self.merged() }
    }

    /// A walk has ended, and the other replica has everything that was here when it began. The debt needs none any
    /// more, unless more was lost meanwhile than keys could be noted.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
    pub fn finish_full_repair(&self, repair: FullRepair) -> Result<(), StorageError> {
        let _writer = self.begin_write()?;
        let Some(mut pending) = self.peer(repair.replica) else { return Ok(()) };
        if !pending.peer_hints.needs_full_repair || repair.merged < pending.lost_at {
            return Ok(());
        }
        (pending.peer_hints.needs_full_repair, pending.is_repairing) = (false, false);
        self.write_peer(Batch::new(), repair.replica, pending)
    }

    /// Another replica is gone for good, and its debt with it.
    ///
    /// # Errors
    /// The engine's, or `Installing`: the debt stays then.
    pub fn drop_peer(&self, replica: ReplicaId) -> Result<(), StorageError> {
        let _writer = self.begin_write()?;
        if self.peer(replica).is_none() {
            return Ok(());
        }
        let mut state = self.state();
        state.hints.remove(&replica);
        self.write(self.delete_hints_batch(replica), state)?;
        self.hints.lock().remove(&replica);
        Ok(())
    }

    fn peer(&self, replica: ReplicaId) -> Option<PendingHints> {
        self.hints.lock().get(&replica).copied()
    }

    /// The version under a dirty key, as it will be once the batch is written.
    fn hinted(&self, batch: &Batch, hint_key: &[u8]) -> Result<Option<Version>, StorageError> {
        let hinted = match batch.get(ColumnFamily::Meta, hint_key) {
            Some(batched) => batched.cloned(),
            None => self.engine.get(ColumnFamily::Meta, hint_key)?,
        };
        hinted.map(decode).transpose()
    }

    /// A batch that removes every dirty key of a replica.
    fn delete_hints_batch(&self, replica: ReplicaId) -> Batch {
        let range = keys::hint_range(self.spec.shard, replica, None);
        let mut batch = Batch::new();
        batch.delete_range(ColumnFamily::Meta, range.start, range.end.expect("the last shard is reserved"));
        batch
    }

    /// Writes a batch with a debt that has changed, and believes the change once it is written.
    fn write_peer(&self, batch: Batch, replica: ReplicaId, pending: PendingHints) -> Result<(), StorageError> {
        let mut state = self.state();
        state.hints.insert(replica, pending.peer_hints);
        self.write(batch, state)?;
        self.update_peer(replica, pending);
        Ok(())
    }

    /// Only the number changes without the writer's lock, and it only grows.
    fn update_peer(&self, replica: ReplicaId, mut pending: PendingHints) {
        let mut hints = self.hints.lock();
        let acked_index = hints.get(&replica).map_or(0, |now| now.peer_hints.acked_index);
        pending.peer_hints.acked_index = pending.peer_hints.acked_index.max(acked_index);
        hints.insert(replica, pending);
    }
}

/// What lies under a dirty key: `│ 1 │ version │`.
fn encode(version: Version) -> Bytes {
    let mut writer = Writer::new(FORMAT, Version::BYTES);
    writer.version(version);
    writer.finish()
}

fn decode(bytes: Bytes) -> Result<Version, StorageError> {
    let mut reader = Reader::open("dirty key", bytes, FORMAT)?;
    let version = reader.version()?;
    reader.end()?;
    Ok(version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spoil::raw_and_mutated;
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
