//! Finds a shard's leader and delivers a transaction call to it, on this node or over the peer connections.
//!
//! **Invariant.** A command that takes locks is sent again only if the last try certainly had no effect.

use super::{
    participant::Participant,
    snapshot::wire::SnapshotCall,
    wire::{self, Answer, Call, ShardError},
};
use crate::{
    context::NodeContext,
    metadata::{ClusterMap, MetadataService, ShardRow},
    net::{
        peers::{MessageKind, Outgoing},
        transport::Lane,
    },
};
use kvorum_api::{
    NodeId, ReplicaId, ShardId,
    limits::{large_txn_overhead_bytes, transfer_time},
};
use kvorum_storage::{
    journal::NODE_GROUP,
    txn::{Part, Step, TxnCommand},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// How long a leader may take for one call, besides its wait for locks and the transfer of large values.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for a leader's answer to arrive, so that a call that times out there reports its exact effect.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);

const PAUSE_STEP: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Larger calls travel with snapshots, so that one that waits for a lock cannot hold up Raft's messages.
const DATA_LANE_BYTES_MAX: usize = 2 << 10;

/// The result of a call with all its tries.
pub(super) struct Delivery {
    pub(super) result: Result<Answer, ShardError>,
    /// Whether some try may have been applied, or may still be.
    pub(super) has_unknown_try: bool,
}

pub(super) struct Router {
    pub(super) context: Arc<NodeContext>,
    pub(super) participant: Participant,
    pub(super) metadata: Arc<MetadataService>,
    /// Where a shard last answered.
    leaders: Mutex<BTreeMap<ShardId, NodeId>>,
}

impl Router {
    pub(super) fn new(context: Arc<NodeContext>, metadata: Arc<MetadataService>, participant: Participant) -> Self {
        Router { context, participant, metadata, leaders: Mutex::default() }
    }

    pub(super) fn map(&self) -> Arc<ClusterMap> {
        self.metadata.routing_map()
    }

    /// Waits until the map shows that the shard was split. Returns false at `deadline`.
    pub(super) async fn wait_for_split(&self, shard: ShardId, deadline: Instant) -> bool {
        let mut maps = self.metadata.watch_routing();
        matches!(timeout_at(deadline, maps.wait_for(|map| map.was_split(shard))).await, Ok(Ok(_)))
    }

    /// Calls a shard, or after a split the shards that serve its range. Returns the result of each.
    pub(super) async fn call_successors(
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
    pub(super) async fn call(&self, shard: ShardId, call: &Call, deadline: Instant) -> Delivery {
        let takes_locks = matches!(call, Call::Propose(command, _)
            if matches!(**command, TxnCommand::Prepare { .. } | TxnCommand::Reserve { .. }));
        let mut hint = None;
        let mut has_unknown_try = false;
        let mut allowance = CALL_TIMEOUT;
        for tries in 0.. {
            let map = self.map();
            if let Some(split) = map.splits.get(&shard).filter(|_| !call.reaches_retired()) {
                let [low, high] = split.children;
                return Delivery { result: Err(ShardError::Split(low, high)), has_unknown_try };
            }
            let result = match map.shards.get(&shard).and_then(|row| self.choose_node(row, hint.take(), tries)) {
                Some(node) => self.try_node(node, shard, call, allowance, deadline).await,
                // A shard's row is written with its id, so a map that is merely old never gets here.
                None if shard < map.counters.next_shard && !map.shards.contains_key(&shard) => Err(ShardError::Dropped),
                None => Err(ShardError::Unavailable("none of its nodes can be reached".to_owned())),
            };
            has_unknown_try |= matches!(result, Err(ShardError::Unknown(_)));
            let is_final = match &result {
                Err(ShardError::NotLeader(leader)) => {
                    hint = leader.map(NodeId);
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
            let pause = PAUSE_MAX.min(PAUSE_STEP * tries);
            if is_final || Instant::now() + pause >= deadline {
                return Delivery { result, has_unknown_try };
            }
            sleep(pause).await;
        }
        unreachable!("the deadline ends the loop")
    }

    /// The best guess at the leader; after that has failed, each live replica in turn.
    fn choose_node(&self, row: &ShardRow, hint: Option<NodeId>, tries: u32) -> Option<NodeId> {
        let is_reachable = |node: &NodeId| !self.context.liveness.is_lost(*node);
        let known = || {
            let replica = self.participant.replica(row.shard);
            let local = replica.and_then(|replica| replica.node_of(replica.group()?.core.known_leader().1?));
            local.or_else(|| self.leaders.lock().get(&row.shard).copied()).or(Some(row.preferred_leader))
        };
        let guess = if hint.is_none() && tries.is_multiple_of(2) { known() } else { hint };
        if let Some(node) = guess
            && is_reachable(&node)
            && row.replicas.iter().any(|it| it.node == node)
        {
            return Some(node);
        }
        let nodes: Vec<NodeId> = row.replicas.iter().map(|it| it.node).filter(is_reachable).collect();
        if nodes.is_empty() {
            return None;
        }
        Some(nodes[tries as usize / 2 % nodes.len()])
    }

    /// One try, which may take `allowance` besides the call's own waits.
    pub(super) async fn try_node(
        &self,
        node: NodeId,
        shard: ShardId,
        call: &Call,
        allowance: Duration,
        deadline: Instant,
    ) -> Result<Answer, ShardError> {
        let (wait, bytes) = match call {
            Call::Propose(command, wait) => (wait.limit(), command.part().map_or(0, timed_bytes)),
            Call::Read(part) => (CALL_TIMEOUT, timed_bytes(part)),
            Call::Snapshot(call) if let SnapshotCall::Read(_, part) = &**call => (CALL_TIMEOUT, timed_bytes(part)),
            Call::Renew(..) | Call::List | Call::Snapshot(_) => (Duration::ZERO, 0),
        };
        let timeout = deadline.saturating_duration_since(Instant::now()).min(wait + allowance + transfer_time(bytes));
        if node == self.context.me() {
            return self.participant.serve(shard, call, timeout).await;
        }
        if let Some(why) = self.context.peers.send_block_reason(MessageKind::Transaction) {
            return Err(ShardError::Unavailable(why));
        }
        let payload = wire::encode_call(shard, timeout, call);
        let answer = self.context.peers.call(Outgoing {
            to: node,
            lane: if payload.len() <= DATA_LANE_BYTES_MAX { Lane::Data } else { Lane::Bulk },
            group: NODE_GROUP,
            from_replica: ReplicaId(0),
            to_replica: ReplicaId(0),
            kind: MessageKind::Transaction,
            payload,
            timeout: timeout + ANSWER_MARGIN,
        });
        let unknown = |why: String| ShardError::Unknown(format!("node {node}: {why}"));
        let answer = answer.await.map_err(|error| unknown(error.to_string()))?;
        let answer = wire::decode_answer(answer).map_err(|error| unknown(error.to_string()))??;
        self.leaders.lock().insert(shard, node);
        Ok(answer)
    }

    /// Drops the leaders of shards that no longer exist.
    pub(super) fn forget_dropped_shards(&self) {
        let map = self.map();
        let mut leaders = self.leaders.lock();
        if leaders.len() > map.shards.len() {
            leaders.retain(|shard, _| map.shards.contains_key(shard));
        }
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
        _ => 0,
    }
}
