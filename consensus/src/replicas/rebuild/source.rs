//! Serves rows to the damaged replicas of other nodes. It needs no leader, and wakes no group.

use super::{
    RebuildError,
    wire::{ChunkReply, FETCH_TIMEOUT, FetchRequest, RowsReply},
};
use crate::{
    cp::hibernate::last_leader,
    net::peers::VerifiedRequest,
    replicas::{CpReplica, ReplicaRegistry},
};
use bytes::Bytes;
use kvorum_api::{LogPosition, NodeId, PlacementRange};
use kvorum_storage::cp_shard::ShardSnapshot;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::time::{Instant, timeout};

/// How many of the configured snapshot chunks one reply holds.
const CHUNKS_PER_REPLY: usize = 4;

/// A snapshot between two requests.
struct Transfer {
    session: u64,
    next: u64,
    snapshot: ShardSnapshot,
    used_at: Instant,
}

/// The transfers under way. A node rebuilds one replica at a time.
#[derive(Default)]
pub(crate) struct RowSource(Mutex<BTreeMap<NodeId, Transfer>>);

impl RowSource {
    pub(crate) async fn handle(
        &self,
        replicas: &ReplicaRegistry,
        request: &VerifiedRequest,
    ) -> Result<Bytes, RebuildError> {
        let envelope = &request.envelope;
        let sender = (envelope.from_replica, envelope.from);
        let reply = match FetchRequest::decode(envelope.payload.clone())? {
            FetchRequest::Chunk { session, number, applied_min } => {
                let replica = replicas.get(envelope.group);
                let replica = replica.filter(|it| it.id() == envelope.to_replica && it.is_group_member(sender));
                let replica = replica.ok_or(RebuildError::UnknownReplica)?;
                let transfer = if number == 0 {
                    Transfer { session, next: 0, snapshot: pin(&replica, applied_min).await?, used_at: Instant::now() }
                } else {
                    let transfer = self.0.lock().remove(&envelope.from);
                    transfer
                        .filter(|it| it.session == session && it.next == number)
                        .ok_or(RebuildError::UnknownTransfer)?
                };
                self.next_chunk(&replica, envelope.from, transfer).await?.encode()
            }
            FetchRequest::Rows { start, end } => {
                let replica = replicas.ap_replica(envelope.group.into());
                let replica = replica.filter(|it| it.id() == envelope.to_replica && it.has_peer(sender));
                let replica = replica.ok_or(RebuildError::UnknownReplica)?;
                // Before the rows are read, since the repair may end meanwhile.
                let needs_repair = replica.needs_repair();
                let shard = replica.shard().clone();
                let copy = move || shard.copy_rows(&PlacementRange { start, end });
                let (record, end) = replicas.context.env.blocking.background().run(copy).await?;
                RowsReply { record: record.encode(), end, needs_repair }.encode()
            }
        };
        replicas.context.rate_limiter.take(reply.len()).await;
        Ok(reply)
    }

    async fn next_chunk(
        &self,
        replica: &CpReplica,
        to: NodeId,
        mut transfer: Transfer,
    ) -> Result<ChunkReply, RebuildError> {
        let context = &replica.context;
        let bytes_max = CHUNKS_PER_REPLY * context.size_limits.snapshot_chunk_bytes;
        let read = move || transfer.snapshot.next_chunk(bytes_max).map(|chunk| (chunk, transfer));
        let (chunk, transfer) = context.env.blocking.background().run(read).await?;
        if chunk.is_some() {
            self.0.lock().insert(to, Transfer { next: transfer.next + 1, used_at: Instant::now(), ..transfer });
        }
        let (term, _) = last_leader(&*context.env.journal, replica.group_id());
        Ok(ChunkReply { term, chunk })
    }

    /// Ends abandoned transfers, whose snapshots keep old data alive.
    pub(crate) fn sweep(&self) {
        self.0.lock().retain(|_, transfer| transfer.used_at.elapsed() < 2 * FETCH_TIMEOUT);
    }
}

async fn pin(replica: &CpReplica, applied_min: Option<LogPosition>) -> Result<ShardSnapshot, RebuildError> {
    let mut applied = replica.shard.watch_applied();
    let caught_up = async { applied.wait_for(|applied| *applied >= applied_min).await.is_ok() };
    if timeout(replica.context.timing.election_max, caught_up).await != Ok(true) {
        return Err(RebuildError::Behind);
    }
    let shard = replica.shard.clone();
    Ok(replica.context.env.blocking.run(move || shard.snapshot()).await?)
}
