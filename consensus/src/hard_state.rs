//! The node's hard state: HLC bound, boot history, peer boot ids and fenced nodes.
//!
//! Kept as the newest [`MetaRecord::NodeState`] of [`NODE_GROUP`]. Version 4, integers big-endian:
//!
//! ```text
//!   version 4 (1) │ bound of the clock (8) │ peers (2) │ per peer: node, start count, boot nonce, last synced (8 each)
//!   │ boots (2) │ per boot of this directory, oldest first: start count, boot nonce, last batch recovered (8 each)
//!   │ serial of the newest map that caused a replica to be destroyed here (8)
//!   │ fenced: recovery (8, 8) │ lost nodes (4) │ per node: id (8) │ flag (1): 1 metadata │ its recovered shard?
//! ```
//!
//! The last boot is the current one, with batch 0. Version 3 ends before the fenced nodes and is written while there
//! are none, so that an older build can read it. Version 2 ends before the serial. Version 1 ends before the boots, so
//! such a directory's earlier boots are unknown.
//!
//! **Invariant.** Decoding never panics. An unreadable state aborts the start, because ignoring it could admit a peer
//! that lost its data.
//!
//! **Invariant.** Writes are serialized, so an older state never overwrites a newer one. The HLC ceiling is raised, and
//! a peer's boot counts as persisted, only after the sync.

use crate::{
    metadata::{RecoveredShard, RecoveryId},
    net::{
        fencing::{BootHistory, BootId, PastBoot, UNKNOWN_NONCE},
        peers::Peers,
    },
    shared::clock::hlc::Hlc,
};
use bytes::{BufMut, Bytes, BytesMut};
use kvorum_api::{NodeId, Stamp, StartCount};
use kvorum_storage::{
    Journal, StorageError,
    journal::{BatchNumber, Completion, MetaRecord, NODE_GROUP},
    message, record,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Mutex, Notify, oneshot, watch},
    time::Instant,
};

/// The format this build writes.
const FORMAT: u8 = 4;

/// The format without fenced nodes; written while there are none.
const FORMAT_WITHOUT_FENCED: u8 = 3;

/// The format without `erased_serial`; still read.
const FORMAT_WITHOUT_ERASED: u8 = 2;

/// The format without boot history; still read.
const FORMAT_WITHOUT_BOOTS: u8 = 1;

/// Bytes of one peer.
const PEER_BYTES: usize = 32;

/// Bytes of one boot.
const BOOT_BYTES: usize = 24;

/// The state that a node keeps across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeHardState {
    /// The next boot starts its HLC above this.
    pub bound: Stamp,
    /// The highest boot id seen of each peer.
    pub peers: BTreeMap<NodeId, BootId>,
    /// This directory's boot history.
    pub boots: BootHistory,
    /// Serial of the newest map that caused a replica to be destroyed here. An older map may still list that replica.
    pub erased_serial: u64,
    /// The nodes fenced off by an unsafe recovery.
    pub fenced: FencedNodes,
}

impl NodeHardState {
    /// Encodes the state.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let count = u16::try_from(self.peers.len()).expect("a cluster has fewer than 65,536 nodes");
        let mut bytes = BytesMut::with_capacity(11 + self.peers.len() * PEER_BYTES);
        let has_fenced = self.fenced != FencedNodes::default();
        bytes.put_u8(if has_fenced { FORMAT } else { FORMAT_WITHOUT_FENCED });
        bytes.put_u64(self.bound.0);
        bytes.put_u16(count);
        for (node, boot) in &self.peers {
            bytes.put_u64(node.0);
            bytes.put_u64(boot.start.0);
            bytes.put_u64(boot.boot_nonce);
            bytes.put_u64(boot.last_synced.0);
        }
        let current = self.boots.current.map(|(start, boot_nonce)| (start, boot_nonce, BatchNumber(0)));
        let past = self.boots.past.iter().map(|boot| (boot.start, boot.boot_nonce, boot.recovered_batch));
        bytes.put_u16((self.boots.past.len() + usize::from(current.is_some())) as u16);
        for (start, boot_nonce, recovered_batch) in past.chain(current) {
            bytes.put_u64(start.0);
            bytes.put_u64(boot_nonce);
            bytes.put_u64(recovered_batch.0);
        }
        bytes.put_u64(self.erased_serial);
        if has_fenced {
            bytes.put_slice(&self.fenced.encode());
        }
        bytes.freeze()
    }

    /// Decodes the state.
    ///
    /// # Errors
    /// An unknown format or malformed bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, StorageError> {
        let unknown = |found: String| StorageError::UnknownFormat { what: "node hard state", found };
        if bytes.len() < 11 || !(FORMAT_WITHOUT_BOOTS..=FORMAT).contains(&bytes[0]) {
            return Err(unknown(format!("{} bytes, format {:?}", bytes.len(), bytes.first())));
        }
        let word = |at: usize| u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let count = usize::from(u16::from_be_bytes([bytes[9], bytes[10]]));
        let peers_end = 11 + count * PEER_BYTES;
        let boots = match (bytes[0], bytes.get(peers_end..)) {
            (FORMAT_WITHOUT_BOOTS, Some([])) => {
                Some((BootHistory { current: Some((StartCount(0), UNKNOWN_NONCE)), past: Vec::new() }, &[][..]))
            }
            (FORMAT_WITHOUT_BOOTS, _) | (_, None) => None,
            (_, Some(rest)) => decode_boots(rest),
        };
        let bad_length = || unknown(format!("{} bytes for {count} peers", bytes.len()));
        let (boots, rest) = boots.ok_or_else(bad_length)?;
        let (erased_serial, fenced) = match (bytes[0], rest.split_first_chunk()) {
            (FORMAT_WITHOUT_BOOTS | FORMAT_WITHOUT_ERASED, None) if rest.is_empty() => (0, FencedNodes::default()),
            (FORMAT_WITHOUT_FENCED, Some((erased, []))) => (u64::from_be_bytes(*erased), FencedNodes::default()),
            (FORMAT, Some((erased, fenced))) => {
                (u64::from_be_bytes(*erased), FencedNodes::decode(Bytes::copy_from_slice(fenced))?)
            }
            _ => return Err(bad_length()),
        };
        let peers = (0..count).map(|row| {
            let at = 11 + row * PEER_BYTES;
            let boot = BootId {
                start: StartCount(word(at + 8)),
                boot_nonce: word(at + 16),
                last_synced: BatchNumber(word(at + 24)),
            };
            (NodeId(word(at)), boot)
        });
        Ok(NodeHardState { bound: Stamp(word(1)), peers: peers.collect(), boots, erased_serial, fenced })
    }
}

/// Returns the boot history and the remaining bytes.
fn decode_boots(bytes: &[u8]) -> Option<(BootHistory, &[u8])> {
    let [high, low, rest @ ..] = bytes else { return None };
    let (rows, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes([*high, *low])) * BOOT_BYTES)?;
    let word = |row: &[u8], at: usize| u64::from_be_bytes(row[at..at + 8].try_into().expect("eight bytes"));
    let boots = rows.as_chunks::<BOOT_BYTES>().0.iter().map(|row| PastBoot {
        start: StartCount(word(row, 0)),
        boot_nonce: word(row, 8),
        recovered_batch: BatchNumber(word(row, 16)),
    });
    let mut past: Vec<PastBoot> = boots.collect();
    let current = past.pop().map(|boot| (boot.start, boot.boot_nonce));
    Some((BootHistory { current, past }, rest))
}

/// Writes one node's hard state.
pub struct HardStateWriter {
    journal: Arc<dyn Journal>,
    at_start: NodeHardState,
    /// The boots of this directory, including the current one.
    boot_history: BootHistory,
    writer: Mutex<()>,
    /// Serial of the newest map that caused, or is about to cause, a replica to be destroyed here.
    erased_serial: AtomicU64,
    /// The same, as far as it is durable.
    durable_erased_serial: AtomicU64,
    /// The nodes that this node has fenced off, or is about to.
    fenced_nodes: parking_lot::Mutex<FencedNodes>,
    /// The revision of [`Peers::boots`] up to which the state is durable.
    revision: watch::Sender<u64>,
    wake: Arc<Notify>,
    write_times: parking_lot::Mutex<WriteTimes>,
}

#[derive(Default)]
struct WriteTimes {
    /// How long the last two writes took.
    last: [Duration; 2],
    running_since: Option<Instant>,
}

impl HardStateWriter {
    /// Reads the hard state of earlier boots and adds the current boot. The journal must have just been opened: its
    /// last synced batch is then the last recovered one plus this start's empty header.
    ///
    /// # Errors
    /// The stored state is in a format this build cannot read.
    pub fn read(journal: Arc<dyn Journal>, start: StartCount, boot_nonce: u64) -> Result<Self, StorageError> {
        let at_start = journal
            .group(NODE_GROUP)
            .node_state
            .map(|hard_state| NodeHardState::decode(&hard_state))
            .transpose()?
            .unwrap_or_default();
        let recovered_batch = BatchNumber(journal.status().last_synced.0.saturating_sub(1));
        let boot_history = at_start.boots.clone().begin(start, boot_nonce, recovered_batch);
        let revision = watch::Sender::new(0);
        let erased = at_start.erased_serial;
        let fenced_nodes = parking_lot::Mutex::new(at_start.fenced.clone());
        Ok(HardStateWriter {
            journal,
            fenced_nodes,
            at_start,
            boot_history,
            writer: Mutex::new(()),
            erased_serial: AtomicU64::new(erased),
            durable_erased_serial: AtomicU64::new(erased),
            revision,
            wake: Arc::default(),
            write_times: parking_lot::Mutex::default(),
        })
    }

    /// The hard state as read at startup.
    pub fn at_start(&self) -> &NodeHardState {
        &self.at_start
    }

    /// The boots of this directory, including the current one.
    pub fn boot_history(&self) -> &BootHistory {
        &self.boot_history
    }

    /// Persists the current boot. No peer may learn of it before that.
    ///
    /// # Errors
    /// A journal error.
    pub async fn persist_boot(&self, peers: &Peers) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        self.write(self.at_start.bound, peers).await
    }

    /// Notified when a write should not wait for the next tick.
    pub fn wake(&self) -> Arc<Notify> {
        Arc::clone(&self.wake)
    }

    /// Writes and syncs the state if the HLC needs a new bound or a peer has a new boot. The peers' last synced batches
    /// are included; the HLC needs a write every second, which is often enough for fencing.
    ///
    /// # Errors
    /// A journal error.
    pub async fn persist_if_due(&self, hlc: &Hlc, peers: &Peers) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        let bound = hlc.wanted_bound();
        if bound.is_none() && peers.boots().1 <= *self.revision.borrow() {
            return Ok(());
        }
        // The state always includes a bound; reuse the current one if no new one is due.
        let bound = bound.unwrap_or_else(|| hlc.ceiling());
        self.write(bound, peers).await?;
        hlc.extend(bound);
        Ok(())
    }

    /// How long a sync takes at present. The state is written every second, so this measures an idle node's disk as
    /// well as a busy one's. One slow write counts only while it runs.
    pub fn sync_time(&self) -> Duration {
        let times = self.write_times.lock();
        let running = times.running_since.map_or(Duration::ZERO, |since| since.elapsed());
        running.max(times.last[0].min(times.last[1]))
    }

    /// Serial of the newest map that caused a replica to be destroyed here.
    pub fn erased_serial(&self) -> u64 {
        self.erased_serial.load(Ordering::Acquire)
    }

    /// Persists that the map with this serial is about to destroy a replica. From then on no older map can assign
    /// replicas here, even if the newer one is lost.
    ///
    /// # Errors
    /// A journal error.
    pub async fn persist_erased_serial(&self, serial: u64, hlc: &Hlc, peers: &Peers) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        if self.durable_erased_serial.load(Ordering::Acquire) >= serial {
            return Ok(());
        }
        self.erased_serial.fetch_max(serial, Ordering::AcqRel);
        self.write(hlc.ceiling(), peers).await?;
        self.durable_erased_serial.fetch_max(serial, Ordering::AcqRel);
        Ok(())
    }

    /// The nodes that this node has fenced off.
    pub fn fenced_nodes(&self) -> FencedNodes {
        self.fenced_nodes.lock().clone()
    }

    /// Persists a new set of fenced nodes. It takes effect even if the write fails, which is safe because it only
    /// restricts the node.
    ///
    /// # Errors
    /// A journal error.
    pub async fn persist_fenced_nodes(
        &self,
        fenced_nodes: FencedNodes,
        hlc: &Hlc,
        peers: &Peers,
    ) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        *self.fenced_nodes.lock() = fenced_nodes;
        self.write(hlc.ceiling(), peers).await
    }

    /// The final write of this boot. Stops the HLC and saves the peers' boot ids.
    ///
    /// # Errors
    /// A journal error.
    pub async fn persist_final(&self, hlc: &Hlc, peers: &Peers) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        self.write(hlc.close(), peers).await
    }

    /// Waits until the peer boot ids up to `revision` are durable.
    pub async fn wait_persisted(&self, revision: u64) {
        let mut durable = self.revision.subscribe();
        if *durable.borrow() >= revision {
            return;
        }
        self.wake.notify_one();
        if durable.wait_for(|durable| *durable >= revision).await.is_err() {
            // The writer was dropped with the node; never report the state as durable.
            std::future::pending::<()>().await;
        }
    }

    async fn write(&self, bound: Stamp, peers: &Peers) -> Result<(), StorageError> {
        let (peer_boots, revision) = peers.boots();
        let erased_serial = self.erased_serial();
        let own_boots = self.boot_history.clone();
        let fenced_nodes = self.fenced_nodes();
        let hard_state =
            NodeHardState { bound, peers: peer_boots, boots: own_boots, erased_serial, fenced: fenced_nodes };
        let (done, receiver) = oneshot::channel();
        let done = Completion::Signal(Box::new(move |outcome| {
            // The receiver is gone if the task was stopped.
            let _ = done.send(outcome);
        }));
        self.journal.append_meta(NODE_GROUP, MetaRecord::NodeState(hard_state.encode()), done)?;
        let began = Instant::now();
        self.write_times.lock().running_since = Some(began);
        let outcome = receiver.await.unwrap_or(Err(StorageError::Stopped));
        {
            let mut times = self.write_times.lock();
            times.last = [times.last[1], began.elapsed()];
            times.running_since = None;
        }
        outcome?;
        self.revision.send_if_modified(|durable| {
            let grows = revision > *durable;
            *durable = (*durable).max(revision);
            grows
        });
        Ok(())
    }
}

/// The format of [`FencedNodes`], and its flag for a forced metadata group.
const FENCED_FORMAT: u8 = 1;

/// The nodes that this node has permanently fenced off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FencedNodes {
    /// The newest recovery that this node takes part in. Only that one may create a group here.
    pub id: RecoveryId,
    /// The nodes declared permanently lost.
    pub lost: BTreeSet<NodeId>,
    /// Set if a new metadata group was forced on the local replica; the map records it afterwards.
    pub metadata: Option<RecoveredShard>,
}

record!(FencedNodes { id, lost, metadata });
message!(FencedNodes, FENCED_FORMAT, "fenced nodes");

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::raw_and_mutated;
    use proptest::prelude::*;

    #[test]
    fn version_1_golden_bytes() {
        let boot = BootId { start: StartCount(3), boot_nonce: 4, last_synced: BatchNumber(5) };
        let boots = BootHistory { current: Some((StartCount(0), UNKNOWN_NONCE)), past: Vec::new() };
        let peers = BTreeMap::from([(NodeId(2), boot)]);
        let state = NodeHardState { bound: Stamp(9), peers, boots, ..NodeHardState::default() };
        let mut expected = vec![1, 0, 0, 0, 0, 0, 0, 0, 9, 0, 1];
        for word in [2_u64, 3, 4, 5] {
            expected.extend_from_slice(&word.to_be_bytes());
        }
        assert_eq!(NodeHardState::decode(&expected), Ok(state));
    }

    #[test]
    fn versions_2_to_4_golden_bytes() {
        let boot = BootId { start: StartCount(3), boot_nonce: 4, last_synced: BatchNumber(5) };
        let past = PastBoot { start: StartCount(6), boot_nonce: 7, recovered_batch: BatchNumber(8) };
        let boots = BootHistory { current: Some((StartCount(10), 11)), past: vec![past] };
        let peers = BTreeMap::from([(NodeId(2), boot)]);
        let mut state = NodeHardState { bound: Stamp(9), peers, boots, ..NodeHardState::default() };
        let mut expected = vec![2, 0, 0, 0, 0, 0, 0, 0, 9, 0, 1];
        expected.extend([2_u64, 3, 4, 5].into_iter().flat_map(u64::to_be_bytes));
        expected.extend([0, 2]);
        expected.extend([6_u64, 7, 8, 10, 11, 0].into_iter().flat_map(u64::to_be_bytes));
        assert_eq!(NodeHardState::decode(&expected), Ok(state.clone()));
        expected[0] = 3;
        expected.extend(12_u64.to_be_bytes());
        state.erased_serial = 12;
        assert_eq!(state.encode(), expected);
        assert_eq!(NodeHardState::decode(&expected), Ok(state.clone()));
        state.fenced.lost.insert(NodeId(3));
        expected[0] = 4;
        expected.extend(state.fenced.encode());
        assert_eq!(state.encode(), expected);
        assert_eq!(NodeHardState::decode(&expected), Ok(state));
    }

    proptest! {
        #[test]
        fn any_hard_state_round_trips(
            bound in any::<u64>(),
            peers in proptest::collection::btree_map(any::<u64>(), any::<[u64; 3]>(), 0..9),
            current in any::<[u64; 2]>(),
            past in proptest::collection::vec(any::<[u64; 3]>(), 0..9),
            erased_serial in any::<u64>(),
            lost in proptest::collection::btree_set(any::<u64>().prop_map(NodeId), 0..3),
        ) {
            let past = past.into_iter().map(|[start, boot_nonce, batch]| {
                PastBoot { start: StartCount(start), boot_nonce, recovered_batch: BatchNumber(batch) }
            });
            let boots = BootHistory { current: Some((StartCount(current[0]), current[1])), past: past.collect() };
            let peers = peers
                .into_iter()
                .map(|(node, [start, boot_nonce, batch])| {
                    (NodeId(node), BootId { start: StartCount(start), boot_nonce, last_synced: BatchNumber(batch) })
                })
                .collect();
            let fenced = FencedNodes { lost, ..FencedNodes::default() };
            let state = NodeHardState { bound: Stamp(bound), peers, boots, erased_serial, fenced };
            prop_assert_eq!(NodeHardState::decode(&state.encode()), Ok(state));
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let boot = BootId { start: StartCount(3), boot_nonce: 4, last_synced: BatchNumber(5) };
        let past = vec![PastBoot { start: StartCount(6), boot_nonce: 7, recovered_batch: BatchNumber(8) }];
        let boots = BootHistory { current: Some((StartCount(10), 11)), past };
        let peers = BTreeMap::from([(NodeId(2), boot)]);
        let fenced = FencedNodes { lost: [NodeId(3)].into(), ..FencedNodes::default() };
        let valid = NodeHardState { bound: Stamp(9), peers, boots, erased_serial: 12, fenced }.encode();
        bolero::check!().with_iterations(2_000).with_max_len(100).for_each(|input: &[u8]| {
            let of_a_format = Bytes::from([&[input.len() as u8 % 5], input].concat());
            for bytes in raw_and_mutated(&valid, input).into_iter().chain([of_a_format]) {
                if let Ok(state) = NodeHardState::decode(&bytes) {
                    assert_eq!(NodeHardState::decode(&state.encode()), Ok(state));
                }
            }
        });
    }
}
