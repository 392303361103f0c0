//! Encoding of recovery rows.
//!
//! ```text
//!   recovery  │ 1 │ lost: count (4), node (8) … │ at ms (8) │ revision (8) │ count (4) │ shard …
//!   shard     id (8) │ flags: 1 source │ source (8), node (8)? │ successor (8) │ term (8), index (8) │ committed (8)
//!             │ written ms (8) │ voters (4) │ lost (4)
//! ```
//!
//! **Invariant.** Decoding never panics. Numbers are append-only.

use crate::metadata::model::recovery::{RecoveredShard, RecoveryId, RecoveryRow};
use kvorum_api::{NodeId, ReplicaId, ShardId, Stamp};
use kvorum_storage::{
    StorageError,
    codec::{Reader, Writer},
};
use std::collections::BTreeSet;

const HAS_SOURCE: u8 = 1;

/// Minimum encoded size of a recovered shard.
const RECOVERED_SHARD_BYTES_MIN: usize = 57;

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

pub(crate) fn put_recovery(writer: &mut Writer, row: &RecoveryRow) {
    put_nodes(writer, &row.lost);
    writer.u64(row.at_ms);
    writer.u64(row.revision);
    writer.count(row.shards.len());
    row.shards.iter().for_each(|recovered| put_recovered_shard(writer, recovered));
}

pub(crate) fn recovery(reader: &mut Reader, id: RecoveryId) -> Result<RecoveryRow, StorageError> {
    let (lost, at_ms, revision) = (nodes(reader)?, reader.u64()?, reader.u64()?);
    let shards: Result<Vec<RecoveredShard>, StorageError> =
        (0..reader.count(RECOVERED_SHARD_BYTES_MIN)?).map(|_| recovered_shard(reader)).collect();
    let shards = shards?;
    if !shards.is_sorted_by_key(|recovered| recovered.shard) {
        return Err(reader.format_error("recovered shards out of order"));
    }
    Ok(RecoveryRow { id, lost, at_ms, revision, shards })
}

pub(crate) fn put_recovered_shard(writer: &mut Writer, recovered: &RecoveredShard) {
    writer.u64(recovered.shard.0);
    writer.u8(if recovered.source.is_some() { HAS_SOURCE } else { 0 });
    if let Some((source, node)) = recovered.source {
        writer.u64(source.0);
        writer.u64(node.0);
    }
    writer.u64(recovered.successor.0);
    writer.position(recovered.last);
    writer.u64(recovered.committed);
    writer.u64(recovered.written_ms);
    writer.u32(recovered.voters);
    writer.u32(recovered.lost);
}

pub(crate) fn recovered_shard(reader: &mut Reader) -> Result<RecoveredShard, StorageError> {
    let shard = ShardId(reader.u64()?);
    let has_source = reader.flags(HAS_SOURCE)? & HAS_SOURCE != 0;
    let source = if has_source { Some((ReplicaId(reader.u64()?), NodeId(reader.u64()?))) } else { None };
    Ok(RecoveredShard {
        shard,
        source,
        successor: ReplicaId(reader.u64()?),
        last: reader.position()?,
        committed: reader.u64()?,
        written_ms: reader.u64()?,
        voters: reader.u32()?,
        lost: reader.u32()?,
    })
}
