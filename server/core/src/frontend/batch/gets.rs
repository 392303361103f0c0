//! Submits the gets of a frame to one shard, within the memory that their caller may use.

use super::{
    start::{Frame, ShardBatch},
    work::{ChargedOutcomes, Outcomes, Work},
};
use crate::{
    error::Error,
    frontend::{
        convert::{response, routing},
        telemetry::{counts_lookups, within},
    },
    observability::metrics::Op,
};
use bytes::Bytes;
use kvorum_api::{MergeRule, ReadLevel, Refused, frame::WireReceipt};
use kvorum_consensus::{RequestContext, replicator::MultiGetResult};
use kvorum_storage::Entry;

/// Maximum gets per batch. A batch of large values has fewer.
pub const GETS_MAX: usize = 32;

/// The level of a get, and whether it stands for `local_quorum`.
pub(super) type GetLevel = (ReadLevel, bool);

pub(super) fn submit(
    frame: &Frame<'_>,
    gets: ShardBatch<Bytes>,
    epoch: u64,
    (level, is_local_quorum): GetLevel,
) -> Work {
    let origin = frame.origin(Op::Get, &gets.route);
    let context = RequestContext { is_local_quorum, ..origin.resolved.context(&gets.route, epoch, gets.max_timeout()) };
    let ShardBatch { replicator, requests, calls, .. } = gets;
    let resolved = frame.resolved.clone();
    let account = frame.frontend.account(frame.authorizer.caller).clone();
    let is_counted = counts_lookups(frame.authorizer.caller, &resolved.keyspace);
    let future = async move {
        let count = requests.len();
        let value_size = &resolved.keyspace.stats.value_size;
        let reserved = match account.reserve(count * value_size.bytes(), context.timeout).await {
            Ok(reserved) => reserved,
            Err(refused) => return refuse_all(count, refused),
        };
        // The keys are needed only to build the causal contexts of siblings.
        let keys = if resolved.keyspace.row.merge == MergeRule::Siblings { requests.clone() } else { Vec::new() };
        let read = replicator.get_many(requests, level, context).await;
        let bytes = value_bytes(&read);
        let succeeded = match &read {
            MultiGetResult::SharedReceipt { .. } => count,
            MultiGetResult::PerKey(results) => results.iter().flatten().count(),
        };
        if succeeded > 0 {
            value_size.record(succeeded, bytes);
        }
        if is_counted {
            let hits = hit_count(&read);
            resolved.keyspace.stats.add_lookups(hits, succeeded - hits);
        }
        let charge = match account.settle(reserved, count, bytes) {
            Ok(charge) => charge,
            Err(refused) => return refuse_all(count, refused),
        };
        let read = match read {
            MultiGetResult::SharedReceipt { entries, receipt } if resolved.keyspace.row.merge == MergeRule::Lww => {
                let wire_receipt = WireReceipt { keyspace: resolved.keyspace_id(), receipt };
                return (Outcomes::Values(entries, Box::new(wire_receipt)), charge);
            }
            read => read.into_per_key(),
        };
        let outcomes = read.into_iter().enumerate().map(move |(index, read)| match read {
            Ok(found) => Ok(response::found(found, keys.get(index).map_or(&[], |key| key), &resolved.keyspace.row)),
            Err(error) => Err(routing::read_error(error, &resolved.table)),
        });
        (Outcomes::Each(Box::new(outcomes)), charge)
    };
    let future = within(&origin.resolved.trace, Box::pin(future));
    Work { origin, calls, future }
}

fn hit_count(read: &MultiGetResult) -> usize {
    match read {
        MultiGetResult::SharedReceipt { entries, .. } => entries.iter().flatten().count(),
        MultiGetResult::PerKey(results) => results.iter().flatten().filter(|read| read.entry.is_some()).count(),
    }
}

fn value_bytes(read: &MultiGetResult) -> usize {
    let bytes = |entry: &Entry| entry.value.as_ref().map_or(0, Bytes::len);
    match read {
        MultiGetResult::SharedReceipt { entries, .. } => entries.iter().flatten().map(bytes).sum(),
        MultiGetResult::PerKey(results) => results.iter().flatten().flat_map(|read| &read.entry).map(bytes).sum(),
    }
}

#[cold]
fn refuse_all(count: usize, refused: Refused) -> ChargedOutcomes {
    (Outcomes::Each(Box::new(std::iter::repeat_n(Error::from(refused), count).map(Err))), None)
}
