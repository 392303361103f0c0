//! Wire format of dry-run results and shard sizes.
//!
//! ```text
//!   dry run  │ count │ (shard (8) │ spec │ bytes? │ tolerance before (4) │ during (4)) … │ count │ blocked …
//!   sizes    │ count │ (shard (8) │ bytes (8)) …
//! ```
//!
//! **Invariant.** Decoding never panics.

use super::{
    command::{operator_spec, put_operator_spec},
    option, put_option,
};
use crate::metadata::{
    codec::text,
    scheduler::dry_run::{DryRun, PlannedMove},
};
use kvorum_api::ShardId;
use kvorum_storage::{
    StorageError,
    codec::{Reader, Writer},
};
use std::collections::BTreeMap;

pub(crate) fn put_dry_run(writer: &mut Writer, result: &DryRun) {
    writer.count(result.moves.len());
    for planned in &result.moves {
        writer.u64(planned.shard.0);
        put_operator_spec(writer, planned.spec);
        put_option(writer, planned.bytes.as_ref(), |writer, bytes| writer.u64(*bytes));
        writer.u32(planned.tolerance_before);
        writer.u32(planned.tolerance_during);
    }
    writer.count(result.blocked.len());
    result.blocked.iter().for_each(|why| writer.bytes(why.as_bytes()));
}

pub(crate) fn dry_run(reader: &mut Reader) -> Result<DryRun, StorageError> {
    let mut moves = Vec::new();
    for _ in 0..reader.count(26)? {
        moves.push(PlannedMove {
            shard: ShardId(reader.u64()?),
            spec: operator_spec(reader)?,
            bytes: option(reader, |reader| reader.u64())?,
            tolerance_before: reader.u32()?,
            tolerance_during: reader.u32()?,
        });
    }
    let mut blocked = Vec::new();
    for _ in 0..reader.count(4)? {
        blocked.push(text(reader)?);
    }
    Ok(DryRun { moves, blocked })
}

pub(crate) fn put_shard_sizes(writer: &mut Writer, sizes: &BTreeMap<ShardId, u64>) {
    writer.count(sizes.len());
    for (shard, bytes) in sizes {
        writer.u64(shard.0);
        writer.u64(*bytes);
    }
}

pub(crate) fn shard_sizes(reader: &mut Reader) -> Result<BTreeMap<ShardId, u64>, StorageError> {
    let count = reader.count(16)?;
    (0..count).map(|_| Ok((ShardId(reader.u64()?), reader.u64()?))).collect()
}
