//! Delivers a transaction call to the leader of a shard, on this node or over the peer connections.
//!
//! **Invariant.** A command that takes locks is sent again only if the last try certainly had no effect.

use super::{
    client_lists::ClientLists,
    participant::Participant,
    snapshot_wire::SnapshotCall,
    wire::{self, Answer, Call, ShardError},
};
use crate::{
    metadata::{ClusterMap, MetadataService},
    net::{peers::MessageKind, transport::Lane},
    replicas::{
        ReplicaRegistry,
        leader_router::{Guess, LeaderRouter, NO_NODE, SendError, TryLimits},
    },
    shared::context::NodeContext,
};
use kvorum_api::{
    NodeId, ShardId,
    limits::{large_txn_overhead_bytes, transfer_time},
};
use kvorum_storage::txn::{Part, Step, TxnCommand};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// How long a leader may take for one call, besides its wait for locks and the transfer of large values.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Larger calls travel with snapshots, so that one that waits for a lock cannot hold up Raft's messages.
pub(super) const DATA_LANE_BYTES_MAX: usize = 2 << 10;

/// The result of a call with all its tries.
pub(crate) struct Delivery {
    pub(crate) result: Result<Answer, ShardError>,
    /// Whether some try may have been applied, or may still be.
    pub(super) has_unknown_try: bool,
}

pub(crate) struct Router {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) participant: Participant,
    pub(super) metadata: Arc<MetadataService>,
    pub(super) leaders: LeaderRouter,
    pub(super) client_lists: ClientLists,
}

impl Router {
    pub(super) fn new(
        context: Arc<NodeContext>,
        replicas: Arc<ReplicaRegistry>,
        metadata: Arc<MetadataService>,
    ) -> Self {
        let participant = Participant::new(replicas.clone(), metadata.clone());
        let leaders = LeaderRouter::new(replicas, MessageKind::Transaction, Guess::EveryOtherTry);
        Router { context, participant, metadata, leaders, client_lists: ClientLists::default() }
    }

    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.metadata.routing_map()
    }

    /// Waits until the map shows that the shard was split. Returns false at `deadline`.
    pub(crate) async fn wait_for_split(&self, shard: ShardId, deadline: Instant) -> bool {
        let mut maps = self.metadata.watch_routing();
        matches!(timeout_at(deadline, maps.wait_for(|map| map.was_split(shard))).await, Ok(Ok(_)))
    }

    /// Calls a shard, or after a split the shards that serve its range. Returns the result of each.
    pub(crate) async fn call_successors(
        &self,
        shard: ShardId,
        call: &Call,
        deadline: Instant,
    ) -> Vec<(ShardId, Result<Answer, ShardError>)> {
        let mut results = Vec::new();
        let mut waiting = vec![shard];
        while let Some(shard) = waiting.pop() {
            match self.call(shard, call, deadline).await.result {
                Err(ShardError::Split(low, high)) => waiting.extend([high, low]),
                result => results.push((shard, result)),
            }
        }
        results
    }

    /// Calls the shard's leader, until `deadline`.
    pub(crate) async fn call(&self, shard: ShardId, call: &Call, deadline: Instant) -> Delivery {
        let takes_locks = matches!(call, Call::Propose(command, _)
            if matches!(**command, TxnCommand::Prepare { .. } | TxnCommand::Reserve { .. }));
        let mut tries = self.leaders.tries(shard, deadline);
        let mut has_unknown_try = false;
        let mut allowance = CALL_TIMEOUT;
        loop {
            let map = self.map();
            if let Some(split) = map.splits.get(&shard).filter(|_| !call.reaches_retired()) {
                let [low, high] = split.children;
                return Delivery { result: Err(ShardError::Split(low, high)), has_unknown_try };
            }
            let result = match tries.next_node(&map) {
                Some(node) => self.try_node(node, shard, call, allowance, deadline).await,
                // A shard's row is written with its id, so a map that is merely old never gets here.
                None if shard < map.counters.next_shard && !map.shards.contains_key(&shard) => Err(ShardError::Dropped),
                None => Err(ShardError::Unavailable(NO_NODE.to_owned())),
            };
            has_unknown_try |= matches!(result, Err(ShardError::Unknown(_)));
            let is_final = match &result {
                Err(ShardError::NotLeader(leader)) => {
                    tries.hint = leader.map(NodeId);
                    false
                }
                Err(ShardError::Unavailable(_)) => false,
                Err(ShardError::Unknown(_)) => {
                    // A large answer may need longer on a slow link.
                    allowance += CALL_TIMEOUT;
                    takes_locks
                }
                Err(ShardError::Split(low, high)) => {
                    self.metadata.note_sealed(shard, [*low, *high]);
                    true
                }
                Ok(_) => true,
                Err(error) => error.is_final(),
            };
            if is_final || !tries.pause().await {
                return Delivery { result, has_unknown_try };
            }
        }
    }

    /// One try, which may take `allowance` besides the call's own waits.
    pub(crate) async fn try_node(
        &self,
        node: NodeId,
        shard: ShardId,
        call: &Call,
        allowance: Duration,
        deadline: Instant,
    ) -> Result<Answer, ShardError> {
        let (wait, bytes) = match call {
            Call::Propose(command, wait) => (wait.limit(), command.part().map_or(0, timed_bytes)),
            Call::Backup(_, wait) => (wait.limit(), 0),
            Call::Read(part) => (CALL_TIMEOUT, timed_bytes(part)),
            Call::Snapshot(call) if let SnapshotCall::Read(_, part) = &**call => (CALL_TIMEOUT, timed_bytes(part)),
            Call::Renew(..) | Call::RenewAll(_) | Call::List | Call::Snapshot(_) | Call::Recall(..) => {
                (Duration::ZERO, 0)
            }
        };
        let timeout = deadline.saturating_duration_since(Instant::now()).min(wait + allowance + transfer_time(bytes));
        if node == self.context.me() {
            return self.participant.serve(shard, call, timeout).await;
        }
        let payload = wire::encode_call(shard, timeout, call);
        let lane = if payload.len() <= DATA_LANE_BYTES_MAX { Lane::Data } else { Lane::Bulk };
        let limits = TryLimits { timeout, deadline };
        let answer = match self.leaders.send(node, lane, payload, limits, wire::decode_answer).await {
            Ok(response) => response?,
            Err(SendError::NotSent(why)) => return Err(ShardError::Unavailable(why)),
            Err(SendError::Unanswered(why)) => return Err(ShardError::Unknown(why)),
        };
        self.leaders.note_answer(shard, node);
        Ok(answer)
    }
}

/// The size by which a part's time limit grows.
fn timed_bytes(part: &Part) -> usize {
    let values: usize = part.steps.iter().map(|(_, step)| value_bytes(step)).sum();
    values + large_txn_overhead_bytes(part.steps.len())
}

fn value_bytes(step: &Step) -> usize {
    match step {
        Step::Write(_, kvorum_storage::Operation::Put { value, .. }) => value.len(),
        Step::PutCollection(put) => put.bytes(),
        Step::Note(note) => note.body.len(),
        Step::SpliceCollection(splice) => splice.expanded_bytes(),
        _ => 0,
    }
}
