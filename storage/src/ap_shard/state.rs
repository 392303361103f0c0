//! The persistent state of an AP replica, stored as one row.
//!
//! ```text
//!   │ 2 │ keyspace │ range │ node │ merged │ highest stamp │ marks │ GC due │ lost updates │ vector │ logged │
//!   │ count │ per peer: replica │ acked index │ hint count │ flags │
//! ```
//!
//! **Invariant.** The row is written with every batch, so it is always consistent with the data. No stored
//! `acked_index` exceeds `merged`: a crash can drop later log records, and their indexes are then reused.
//!
//! None of this is replicated: replicas with equal data can have different states.

use super::{NEVER, record::DurableMarks};
use crate::{
    codec::{Reader, Writer, flag},
    engine::{ColumnFamily, Engine},
    error::StorageError,
    keys::{self, MetaKind},
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, NodeId, PlacementRange, ReplicaId, ShardId, Stamp, VersionVector};
use std::{collections::BTreeMap, sync::Arc};

/// The state format this build writes. Format 1 lacks the marks, `gc_due` and the lost-update count.
const FORMAT: u8 = 2;
/// The same, with a CRDT watermark after the other marks (feature version 5).
const FORMAT_CRDT_WATERMARK: u8 = 3;
/// The same, with flags before the marks, which end with a fence and a floor (feature version 6).
const FORMAT_FENCE: u8 = 4;

const HAS_CRDT_WATERMARK: u8 = 1;

const NEEDS_FULL_REPAIR: u8 = 1;

/// The encoded size of one peer's hint state.
const PEER_BYTES: usize = 8 + 8 + 8 + 1;

/// The identity of an AP replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApShardSpec {
    pub shard: ShardId,
    pub keyspace: KeyspaceId,
    /// The placement keys that the shard owns.
    pub range: PlacementRange,
    /// The local node. The replica keeps hints for the writes that this node coordinated.
    pub node: NodeId,
}

impl ApShardSpec {
    /// The spec stored for `shard`; `None` if the engine has no AP state for it. For leftover data that the cluster map
    /// no longer lists.
    ///
    /// # Errors
    /// An engine error or an unknown format.
    pub fn stored(engine: &dyn Engine, shard: ShardId) -> Result<Option<Self>, StorageError> {
        let row = engine.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::ApState, shard))?;
        Ok(row.map(|row| decode(shard, row)).transpose()?.map(|(spec, _)| spec))
    }
}

/// The hinted-handoff state for one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerHints {
    /// Every locally coordinated write up to this log index is acknowledged by the peer, has a hint, or is covered by
    /// the pending full repair.
    pub acked_index: u64,
    /// The number of hints.
    pub keys: u64,
    /// Whether the peer may lack writes that have no hint.
    pub needs_full_repair: bool,
}

/// The state of an AP replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApShardState {
    /// The index of the last merged log record; 0 = none.
    pub merged: u64,
    /// The version vector of the rows.
    pub vector: Arc<VersionVector>,
    /// The part of `vector` that was coordinated here and went through the local log. The rest came from peers. It can
    /// include this node's own writes that a crash lost, for which there are no hints here.
    pub logged: Arc<VersionVector>,
    /// The highest stamp of any merged entry, and at least the floor of the marks.
    pub highest: Stamp,
    pub marks: DurableMarks,
    /// A lower bound of the GC watermark at which something can be collected.
    pub gc_due: Stamp,
    /// A lower bound of the locally coordinated writes that lost to a write that had not seen them.
    pub lost_updates: u64,
    /// The hint state of every known peer.
    pub hints: BTreeMap<ReplicaId, PeerHints>,
}

impl Default for ApShardState {
    fn default() -> Self {
        ApShardState {
            merged: 0,
            vector: Default::default(),
            logged: Default::default(),
            highest: Stamp(0),
            marks: Default::default(),
            gc_due: NEVER,
            lost_updates: 0,
            hints: Default::default(),
        }
    }
}

pub(super) fn encode(spec: &ApShardSpec, state: &ApShardState) -> Bytes {
    let range = 1 + 4 + spec.range.start.len() + 4 + spec.range.end.as_ref().map_or(0, Bytes::len);
    let vectors = state.vector.encoded_bytes() + state.logged.encoded_bytes();
    let capacity = 4 + range + 3 * 8 + 1 + 10 * 8 + vectors + 4 + state.hints.len() * PEER_BYTES;
    let format = if state.marks.has_fence() {
        FORMAT_FENCE
    } else if state.marks.has_crdt_watermark() {
        FORMAT_CRDT_WATERMARK
    } else {
        FORMAT
    };
    let mut writer = Writer::new(format, capacity);
    writer.u32(spec.keyspace.0);
    writer.range(Some(&spec.range));
    writer.u64(spec.node.0);
    writer.u64(state.merged);
    writer.u64(state.highest.0);
    if format == FORMAT_FENCE {
        writer.u8(flag(HAS_CRDT_WATERMARK, state.marks.has_crdt_watermark()));
    }
    writer.marks(state.marks);
    writer.u64(state.gc_due.0);
    writer.u64(state.lost_updates);
    writer.vector(&state.vector);
    writer.vector(&state.logged);
    writer.count(state.hints.len());
    for (replica, peer) in &state.hints {
        writer.u64(replica.0);
        writer.u64(peer.acked_index.min(state.merged));
        writer.u64(peer.keys);
        writer.u8(flag(NEEDS_FULL_REPAIR, peer.needs_full_repair));
    }
    writer.finish()
}

/// The reverse of [`encode`].
pub(super) fn decode(shard: ShardId, row: Bytes) -> Result<(ApShardSpec, ApShardState), StorageError> {
    let (mut reader, format) = Reader::open_up_to("AP replica state", row, FORMAT_FENCE)?;
    let keyspace = KeyspaceId(reader.u32()?);
    let Some(range) = reader.range()? else { return Err(reader.format_error("no range")) };
    let node = NodeId(reader.u64()?);
    let merged = reader.u64()?;
    let highest = reader.stamp()?;
    let has_fence = format == FORMAT_FENCE;
    let has_crdt_watermark =
        if has_fence { reader.flags(HAS_CRDT_WATERMARK)? != 0 } else { format == FORMAT_CRDT_WATERMARK };
    // Format 1 has no `gc_due`, so assume that there may be garbage.
    let (marks, gc_due, lost_updates) = match format {
        1 => (DurableMarks::default(), Stamp(0), 0),
        _ => (reader.marks(has_crdt_watermark, has_fence)?, reader.stamp()?, reader.u64()?),
    };
    let vector = Arc::new(reader.vector()?);
    let logged = Arc::new(reader.vector()?);
    let mut hints = BTreeMap::new();
    for _ in 0..reader.count(PEER_BYTES)? {
        let replica = ReplicaId(reader.u64()?);
        let acked_index = reader.u64()?;
        let keys = reader.u64()?;
        let peer = PeerHints { acked_index, keys, needs_full_repair: reader.flags(NEEDS_FULL_REPAIR)? != 0 };
        if acked_index > merged || hints.last_key_value().is_some_and(|(before, _)| *before >= replica) {
            return Err(reader.format_error("a peer that is out of order or acked beyond the merged index"));
        }
        hints.insert(replica, peer);
    }
    reader.end()?;
    let state = ApShardState { merged, vector, logged, highest, marks, gc_due, lost_updates, hints };
    Ok((ApShardSpec { shard, keyspace, range, node }, state))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ap_shard::record::tests::{any_marks, any_vector},
        fence::Fence,
        mutate::raw_and_mutated,
    };
    use kvorum_api::{Actor, NodeId, StartCount};
    use proptest::prelude::*;

    fn spec() -> ApShardSpec {
        let range = PlacementRange { start: "b".into(), end: Some("d".into()) };
        ApShardSpec { shard: ShardId(1), keyspace: KeyspaceId(2), range, node: NodeId(5) }
    }

    fn state() -> ApShardState {
        let mut vector = VersionVector::new();
        vector.add_run(Actor { node: NodeId(5), start: StartCount(6) }, 1, 7);
        let mut logged = VersionVector::new();
        logged.add_run(Actor { node: NodeId(5), start: StartCount(6) }, 1, 2);
        let hints = [
            (ReplicaId(8), PeerHints { acked_index: 2, keys: 0, needs_full_repair: false }),
            (ReplicaId(9), PeerHints { acked_index: 3, keys: 10, needs_full_repair: true }),
        ];
        let vector = Arc::new(vector);
        let logged = Arc::new(logged);
        let marks = DurableMarks {
            joint_epoch: 1,
            gc_fence: Stamp(2),
            gc_watermark: Stamp(1),
            last_start: 5,
            last_clean_shutdown: 6,
            ..DurableMarks::default()
        };
        let hints = hints.into();
        ApShardState { merged: 3, vector, logged, highest: Stamp(4), marks, gc_due: Stamp(9), lost_updates: 11, hints }
    }

    proptest! {
        #[test]
        fn state_round_trips(
            (merged, highest, vector, logged) in (any::<u64>(), any::<u64>(), any_vector(), any_vector()),
            (marks, gc_due, lost_updates) in (any_marks(), any::<u64>(), any::<u64>()),
            hints in proptest::collection::btree_map(any::<u64>(), (any::<u64>(), any::<u64>(), any::<bool>()), 0..4),
        ) {
            let peer = |(acked_index, keys, needs_full_repair)| PeerHints { acked_index, keys, needs_full_repair };
            let hints = hints.into_iter().map(|(replica, of)| (ReplicaId(replica), peer(of))).collect();
            let vector = Arc::new(vector);
            let logged = Arc::new(logged);
            let highest = Stamp(highest);
            let gc_due = Stamp(gc_due);
            let mut state = ApShardState { merged, vector, logged, highest, marks, gc_due, lost_updates, hints };
            let read = decode(ShardId(1), encode(&spec(), &state)).unwrap();
            // Encoding caps the acked index at `merged`, since a crash can drop later records.
            state.hints.values_mut().for_each(|peer| peer.acked_index = peer.acked_index.min(merged));
            prop_assert_eq!(read, (spec(), state));
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid = encode(&spec(), &state());
        bolero::check!().with_iterations(4_000).with_max_len(160).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&valid, input) {
                if let Ok((spec, state)) = decode(ShardId(1), bytes.clone()) {
                    let again = encode(&spec, &state);
                    assert!(bytes[0] == 1 || again == bytes);
                    assert_eq!(decode(ShardId(1), again).unwrap(), (spec, state));
                }
            }
        });
    }

    const VECTORS_AND_HINTS: &[u8] = &[
        0, 1, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6, 0, 1, //
        0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 7, //
        0, 1, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6, 0, 1, //
        0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, //
        0, 0, 0, 2, //
        0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, //
        0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 10, 1, //
    ];

    /// The format, then keyspace, range, node, merged and highest.
    fn head(format: u8) -> Vec<u8> {
        #[rustfmt::skip]
        let head = &[
            0, 0, 0, 2,  3,  0, 0, 0, 1, b'b',  0, 0, 0, 1, b'd',
            0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 4,
        ];
        [&[format][..], head].concat()
    }

    #[test]
    fn format_2_and_3_golden_bytes() {
        #[rustfmt::skip]
        let marks_due_and_losses = &[
            0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 1,
            0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 6,  0, 0, 0, 0, 0, 0, 0, 9,  0, 0, 0, 0, 0, 0, 0, 11,
        ];
        let fixture = [&head(2)[..], marks_due_and_losses, VECTORS_AND_HINTS].concat();
        assert_eq!(encode(&spec(), &state()), fixture);
        assert_eq!(decode(ShardId(1), fixture.into()).unwrap(), (spec(), state()));

        let mut state = state();
        state.marks.crdt_watermark = Stamp(1);
        let (marks, rest) = marks_due_and_losses.split_at(40);
        let fixture = [&head(3)[..], marks, &[0, 0, 0, 0, 0, 0, 0, 1], rest, VECTORS_AND_HINTS].concat();
        assert_eq!(encode(&spec(), &state), fixture);
        assert_eq!(decode(ShardId(1), fixture.into()).unwrap(), (spec(), state));
    }

    #[test]
    fn format_4_golden_bytes() {
        let mut state = state();
        state.marks.fence = Fence(14);
        state.marks.floor = Stamp(3);
        let numbers = [1_u64, 2, 1, 5, 6, 14, 3, 9, 11].map(u64::to_be_bytes).concat();
        let fixture = [&head(4)[..], &[0], &numbers[..], VECTORS_AND_HINTS].concat();
        assert_eq!(encode(&spec(), &state), fixture);
        assert_eq!(decode(ShardId(1), fixture.into()).unwrap(), (spec(), state));
    }

    #[test]
    fn format_1_decodes_with_gc_due_at_zero() {
        let fixture = [&head(1)[..], VECTORS_AND_HINTS].concat();
        let read = ApShardState { marks: DurableMarks::default(), gc_due: Stamp(0), lost_updates: 0, ..state() };
        assert_eq!(decode(ShardId(1), fixture.into()).unwrap(), (spec(), read));
    }
}
