//! Checks each linearizable read against the network's record of what its leader has heard.
//!
//! A history shows a false proof only if an election and a write fall into the gap. This check needs neither.
//!
//! **Invariant.** When a read is served, a majority of each voter set has answered a request that was sent after the
//! read began. With leases an earlier request counts too, while that voter's own settings make it refuse votes.

use crate::sim::{
    actors::{cp_client::WorkloadContext, probe},
    env::answers::{Answer, SendTime},
    rare_states::RareState,
};
use kvorum_api::{NodeId, ReadLevel, ReplicaId, ShardId};
use kvorum_consensus::{Replicator as _, RequestContext, replicator::Role};
use std::{collections::BTreeSet, time::Duration};
use tokio::{task::JoinSet, time::sleep};

/// Outlasts an election.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

const READ_INTERVAL: Duration = Duration::from_millis(100);

/// What decides which answers a replica's read needs.
#[derive(PartialEq)]
struct Quorum {
    leader: ReplicaId,
    voter_sets: Vec<BTreeSet<ReplicaId>>,
    has_leases: bool,
}

impl Quorum {
    /// `None` while the replica hibernates.
    fn of(ctx: &WorkloadContext, node: NodeId, shard: ShardId) -> Option<Self> {
        let group = ctx.network.node(node)?.0.replica(shard)?.group()?;
        let has_leases = group.shard().state().settings?.has_leases;
        Some(Quorum { leader: group.replica(), voter_sets: group.voter_sets(), has_leases })
    }

    fn is_reached(&self, confirms: impl Fn(ReplicaId) -> bool) -> bool {
        self.voter_sets.iter().all(|voters| {
            voters.iter().filter(|voter| **voter == self.leader || confirms(**voter)).count() > voters.len() / 2
        })
    }
}

/// A linearizable read that a replica has not answered yet.
pub struct OpenRead {
    node: NodeId,
    shard: ShardId,
    began: SendTime,
    quorum: Option<Quorum>,
}

impl OpenRead {
    pub fn begin(ctx: &WorkloadContext, node: NodeId, shard: ShardId) -> Self {
        OpenRead { node, shard, began: ctx.network.next_send_time(), quorum: Quorum::of(ctx, node, shard) }
    }

    /// Call this as soon as the read is served. One during which the voters or the lease setting changed is not judged.
    pub fn check_proof(self, ctx: &WorkloadContext) {
        let OpenRead { node, shard, began, .. } = self;
        let Some(quorum) = Quorum::of(ctx, node, shard) else { return };
        if self.quorum.is_some_and(|earlier| earlier != quorum) {
            return;
        }
        let last_answer = |voter| ctx.network.last_answer(node, shard.into(), voter);
        if quorum.is_reached(|voter| last_answer(voter).is_some_and(|answer| answer.sent > began)) {
            return;
        }
        let is_promised = |answer: Answer| answer.sent.at + ctx.scenario.timing(answer.node).election_max >= began.at;
        if quorum.has_leases && quorum.is_reached(|voter| last_answer(voter).is_some_and(is_promised)) {
            return ctx.trace.reach(RareState::LeaseRead);
        }
        let lease = if quorum.has_leases { ", or was still bound by a promise" } else { "" };
        ctx.report_violation(format!(
            "read proof: node {node} served a linearizable read of shard {shard}, but no majority of {:?} had answered \
             a request sent after the read began{lease}",
            quorum.voter_sets
        ));
    }
}

/// Keeps a read open on every leader while a link is faulty, until dropped. At other times groups may hibernate.
pub async fn keep_reads_pending(ctx: WorkloadContext) {
    let mut reads = JoinSet::new();
    let mut open = BTreeSet::new();
    loop {
        sleep(READ_INTERVAL).await;
        while let Some(Ok(ended)) = reads.try_join_next() {
            open.remove(&ended);
        }
        if !ctx.network.has_faulty_link() {
            continue;
        }
        for (id, shard) in leaders(&ctx) {
            if ctx.network.is_deposed(id, shard.into()) {
                ctx.trace.reach(RareState::ReadOnDeposedLeader);
            }
            if open.insert((id, shard)) {
                let ctx = ctx.clone();
                reads.spawn(async move {
                    read(&ctx, id, shard).await;
                    (id, shard)
                });
            }
        }
    }
}

fn leaders(ctx: &WorkloadContext) -> Vec<(NodeId, ShardId)> {
    let mut leaders = Vec::new();
    for id in ctx.nodes().into_iter().filter(|id| !ctx.network.is_paused(*id)) {
        let Some((node, _)) = ctx.network.node(id) else { continue };
        for row in node.map().serving_shards() {
            if node.replica(row.shard).is_some_and(|replica| replica.status().role == Role::Leader) {
                leaders.push((id, row.shard));
            }
        }
    }
    leaders
}

async fn read(ctx: &WorkloadContext, id: NodeId, shard: ShardId) {
    let Some((node, boot)) = ctx.network.node(id) else { return };
    let Some(replica) = node.replicator(shard) else { return };
    let Some(key) = probe::unused_key(&node.map(), shard) else { return };
    let context = RequestContext { timeout: READ_TIMEOUT, ..RequestContext::default() };
    let read = OpenRead::begin(ctx, id, shard);
    if let Some(Ok(_)) = boot.run(replica.get(key, ReadLevel::Linearizable, context)).await {
        read.check_proof(ctx);
    }
}
