//! The read before a touch, which finds the entry that gets the new expiry.
//!
//! It is an ordinary read, with read repair, of as many replicas as must acknowledge the touch. At `one` it is a
//! session read. A touch of an absent key ends with that read, and writes nothing.
//!
//! **Invariant.** A touch applies to every write that was acknowledged before it began by replicas that intersect its
//! own. If too few replicas respond, it fails without effect.

use super::{
    coordinator::WriteCoordinator,
    queue::{ObservedEntries, WriteResults},
    waiter::failed,
};
use crate::{
    ap::{read::ReadCoordinator, replica_core::ReplicaCore},
    replicator::{ReadResult, RequestContext, WriteResult},
};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use kvorum_api::{Effect, ReadError, ReadLevel, Receipt, ShardId, WriteAck, WriteError};
use kvorum_storage::{Entry, Operation, WriteCommand, command::OperationStatus, planted};
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::Instant;

const CONCURRENT_READS_MAX: usize = 64;

/// The key of a command that is a touch.
pub(crate) fn touched_key(command: &WriteCommand) -> Option<&Bytes> {
    if let [Operation::Touch { key, .. }] = &command.operations[..] { Some(key) } else { None }
}

/// A touch that names another version writes nothing. A newer entry stays as it is, as if the touch had come first.
fn applies_to(command: &WriteCommand, entry: &Entry) -> bool {
    !matches!(command.operations[..], [Operation::Touch { if_version: Some(version), .. }] if version != entry.version)
}

/// Coordinates the writes of a request that has touches.
pub(crate) async fn read_and_write(
    core: &Arc<ReplicaCore>,
    writes: &Arc<WriteCoordinator>,
    commands: Vec<WriteCommand>,
    mut context: RequestContext,
) -> WriteResults {
    let began = Instant::now();
    core.node.health.wait_for_clock_check(context.timeout).await;
    if let Some(error) = writes.fence_error().or_else(|| writes.check_may_coordinate(&context).err()) {
        return vec![Err(error); commands.len()];
    }
    let found = read_touched_keys(core, &commands, &context).await;
    let mut observed = ObservedEntries::new();
    let mut results = Vec::with_capacity(commands.len());
    let mut to_write = Vec::with_capacity(commands.len());
    for command in commands {
        let result = match touched_key(&command).and_then(|key| found.get_key_value(key)) {
            None => None,
            Some((key, Ok(ReadResult { entry: Some(entry), .. }))) if applies_to(&command, entry) => {
                observed.insert(key.clone(), entry.clone());
                None
            }
            Some((_, Ok(ReadResult { receipt, .. }))) => Some(Ok(not_found(receipt, context.ack))),
            Some((_, Err(error))) => Some(Err(write_error(error.clone(), core.shard_id()))),
        };
        if result.is_none() {
            to_write.push(command);
        }
        results.push(result);
    }
    let mut written = Vec::new();
    if !to_write.is_empty() {
        context.timeout = context.timeout.saturating_sub(began.elapsed());
        written = writes.coordinate(to_write, observed, context).await;
    }
    let mut written = written.into_iter();
    results.into_iter().filter_map(|result| result.or_else(|| written.next())).collect()
}

async fn read_touched_keys(
    core: &Arc<ReplicaCore>,
    commands: &[WriteCommand],
    context: &RequestContext,
) -> BTreeMap<Bytes, Result<ReadResult, ReadError>> {
    let level = match context.ack {
        _ if planted!("touch-reads-locally") => ReadLevel::One,
        WriteAck::One => ReadLevel::Session,
        WriteAck::LocalQuorum | WriteAck::Quorum => ReadLevel::Quorum,
        WriteAck::All => ReadLevel::All,
    };
    let reader = match context.ack {
        WriteAck::LocalQuorum => ReadCoordinator::zonal(core.clone()),
        WriteAck::One | WriteAck::Quorum | WriteAck::All => ReadCoordinator::new(core.clone()),
    };
    let deadline = Instant::now() + context.timeout;
    let mut reads = Vec::new();
    for key in commands.iter().filter_map(touched_key) {
        let reader = &reader;
        let read = async move {
            let timeout = deadline.saturating_duration_since(Instant::now());
            let found = reader.read(key.clone(), level, RequestContext { timeout, ..context.clone() }).await;
            (key.clone(), core.check_open().and(found))
        };
        reads.push(read.boxed());
    }
    stream::iter(reads).buffer_unordered(CONCURRENT_READS_MAX).collect().await
}

/// The result of a touch of an absent key. Its receipt continues the session with what the read has seen.
fn not_found(read: &Receipt, ack: WriteAck) -> WriteResult {
    failed(OperationStatus::ConditionFailed, Receipt { level: None, staleness: None, ack: Some(ack), ..read.clone() })
}

/// Why a touch whose read has failed had no effect.
fn write_error(error: ReadError, shard: ShardId) -> WriteError {
    match error {
        ReadError::Refused(refused) => refused.into(),
        ReadError::ClockSuspect { why } => WriteError::ClockSuspect { why },
        ReadError::StaleEpoch { shard, epoch, why } => WriteError::StaleEpoch { shard, epoch, why },
        ReadError::Paused { shard } => WriteError::Paused { shard },
        error => {
            let why = format!("the touch could not read its key: {error}");
            WriteError::Stopped { shard, why, effect: Effect::None }
        }
    }
}
