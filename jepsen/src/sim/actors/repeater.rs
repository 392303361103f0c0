//! Commits transactions in scenarios with splits, and repeats them seconds later under their request ids.
//!
//! Other clients retry too soon for many splits to come between two attempts.
//!
//! **Invariant.** A repeated transaction gets an error, or the version of its first commit.

use super::cp_client::WorkloadContext;
use crate::sim::{
    env::rng::SimRng,
    feed::{CP_KEYSPACE, store::SimStore},
    scenario::LETTERS,
    txn::SimCluster,
};
use bytes::Bytes;
use kvorum_api::{Sharding, Version};
use kvorum_consensus::{
    Node,
    txn::{Action, Request, TxnError},
};
use kvorum_storage::{Operation, RequestId};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A transaction whose commit was acknowledged.
struct Committed {
    request: Request,
    version: Version,
}

/// Runs until the workload ends.
pub(crate) async fn run(seed: u64, ctx: WorkloadContext) {
    let mut rng = SimRng::new(seed, "repeater");
    let Some(store) = SimStore::new(&ctx, CP_KEYSPACE, rng.any()) else { return };
    let cluster = SimCluster::new(store);
    let mut committed = Vec::new();
    while Instant::now() < ctx.until {
        if let Some(first) = commit(&cluster, &mut rng).await {
            committed.push(first);
        }
        sleep(rng.millis(500..2_000)).await;
        if !committed.is_empty() {
            let earlier = rng.pick(&committed);
            repeat(&cluster, earlier, &ctx).await;
        }
    }
}

/// Increments two counters, which usually lie in different shards. Each transaction has its own client id, so that no
/// later one acknowledges its outcome.
async fn commit(cluster: &SimCluster, rng: &mut SimRng) -> Option<Committed> {
    let mut actions = Vec::new();
    for number in 0..2 {
        let keyspace = cluster.id(*rng.pick(&[Sharding::Range, Sharding::Hash]));
        let key = Bytes::from(format!("{}-x{number}", rng.pick(&LETTERS)));
        let increment = Operation::Increment { key, delta: 1, return_previous: false };
        actions.push((keyspace, Action::Write(increment, None)));
    }
    let client = u128::from(rng.any());
    let send = move |node: Arc<Node>| async move {
        let id = RequestId { client, sequence: 1, first_sent: node.stamp(), lowest_unanswered: 1 };
        let request = Request { id: Some(id), actions, ..Request::default() };
        let reply = node.transactions().transact(request.clone(), REQUEST_TIMEOUT).await?;
        Ok::<_, TxnError>(reply.version.map(|version| Committed { request, version }))
    };
    cluster.call(send).await.ok()?
}

async fn repeat(cluster: &SimCluster, earlier: &Committed, ctx: &WorkloadContext) {
    let request = earlier.request.clone();
    let send = move |node: Arc<Node>| async move { node.transactions().transact(request, REQUEST_TIMEOUT).await };
    let Ok(reply) = cluster.call(send).await else { return };
    ctx.trace.event(format_args!("the repeater gets {:?} for {:?}", reply.version, earlier.version));
    if reply.version != Some(earlier.version) {
        ctx.report_violation(format!(
            "a transaction has two outcomes under one request id: it committed at {:?}, and its retry at {:?}",
            earlier.version, reply.version
        ));
    }
}
