//! Recoveries as bytes.
//!
//! ```text
//!   recovery  │ 1 │ lost: count (4), node (8) … │ at ms (8) │ revision (8) │ count (4) │ rescue …
//!   rescue    shard (8) │ flags: 1 source │ source (8), node (8)? │ heir (8) │ term (8), index (8) │ committed (8)
//!             │ written ms (8) │ voters (4) │ lost (4)
//! ```
//!
//! **Invariant.** Decoding takes any bytes without a panic. Numbers are append-only.

use super::recovered::{RecoveryId, RecoveryRow, Rescue};
use kvorum_api::{NodeId, ReplicaId, ShardId, Stamp};
use kvorum_storage::{
    StorageError,
    codec::{Reader, Writer},
};
use std::collections::BTreeSet;

const HAS_SOURCE: u8 = 1;

/// Bytes of the smallest rescue.
const RESCUE_BYTES_MIN: usize = 57;

pub(crate) fn put_recovery_id(writer: &mut Writer, id: RecoveryId) {
    writer.u64(id.stamp.0);
    writer.u64(id.node.0);
}

pub(crate) fn recovery_id(reader: &mut Reader) -> Result<RecoveryId, StorageError> {
    Ok(RecoveryId { stamp: Stamp(reader.u64()?), node: NodeId(reader.u64()?) })
}

pub(crate) fn put_nodes(writer: &mut Writer, nodes: &BTreeSet<NodeId>) {
    writer.count(nodes.len());
    nodes.iter().for_each(|node| writer.u64(node.0));
}

pub(crate) fn nodes(reader: &mut Reader) -> Result<BTreeSet<NodeId>, StorageError> {
    (0..reader.count(8)?).map(|_| reader.u64().map(NodeId)).collect()
}

pub(super) fn put_recovery(writer: &mut Writer, row: &RecoveryRow) {
    put_nodes(writer, &row.lost);
    writer.u64(row.at_ms);
    writer.u64(row.revision);
    writer.count(row.rescues.len());
    row.rescues.iter().for_each(|rescue| put_rescue(writer, rescue));
}

pub(super) fn recovery(reader: &mut Reader, id: RecoveryId) -> Result<RecoveryRow, StorageError> {
    let (lost, at_ms, revision) = (nodes(reader)?, reader.u64()?, reader.u64()?);
    let rescues: Result<Vec<Rescue>, StorageError> =
        (0..reader.count(RESCUE_BYTES_MIN)?).map(|_| rescue(reader)).collect();
    let rescues = rescues?;
    if !rescues.is_sorted_by_key(|rescue| rescue.shard) {
        return Err(reader.format_error("rescues out of order"));
    }
    Ok(RecoveryRow { id, lost, at_ms, revision, rescues })
}

pub(crate) fn put_rescue(writer: &mut Writer, rescue: &Rescue) {
    writer.u64(rescue.shard.0);
    writer.u8(if rescue.source.is_some() { HAS_SOURCE } else { 0 });
    if let Some((source, node)) = rescue.source {
        writer.u64(source.0);
        writer.u64(node.0);
    }
    writer.u64(rescue.heir.0);
    writer.position(rescue.last);
    writer.u64(rescue.committed);
    writer.u64(rescue.written_ms);
    writer.u32(rescue.voters);
    writer.u32(rescue.lost);
}

pub(crate) fn rescue(reader: &mut Reader) -> Result<Rescue, StorageError> {
    let shard = ShardId(reader.u64()?);
    let has_source = reader.flags(HAS_SOURCE)? & HAS_SOURCE != 0;
    let source = if has_source { Some((ReplicaId(reader.u64()?), NodeId(reader.u64()?))) } else { None };
    Ok(Rescue {
        shard,
        source,
        heir: ReplicaId(reader.u64()?),
        last: reader.position()?,
        committed: reader.u64()?,
        written_ms: reader.u64()?,
        voters: reader.u32()?,
        lost: reader.u32()?,
    })
}
