//! The fault `replace-alive`: a node with an AP replica is cut off from its peers until the balancer has replaced that
//! replica, and then returns.
//!
//! **Invariant.** Clients reach the node all the time, and it is never forgotten, so no acknowledged write may be lost.

use super::{Cluster, Nemesis, Observation, Outcome, details, partition::both_ways};
use crate::real::{admin_client, cluster::TAGS};
use anyhow::Result;
use futures::future::BoxFuture;
use rand::{rngs::SmallRng, seq::IndexedRandom as _};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the cut may outlast its hold time, and how long the cluster may take to settle after it.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub struct ReplaceAlive {
    rng: SmallRng,
    /// The node that is cut off, and how many replicas the shard had.
    isolated: Option<(u64, usize)>,
}

impl ReplaceAlive {
    pub fn new(rng: SmallRng) -> Self {
        ReplaceAlive { rng, isolated: None }
    }

    async fn begin(&mut self, cluster: &mut Cluster) -> Result<Outcome> {
        let holders = holders(cluster).await;
        let has_spare = holders.len() < cluster.members().len();
        let Some(node) = holders.choose(&mut self.rng).copied().filter(|_| has_spare) else {
            return Ok(Outcome::Skipped(format!("no node is left that could take a replica of {TAGS}")));
        };
        for link in both_ways(&[node], &others(cluster, node)) {
            cluster.network.cut(link);
        }
        self.isolated = Some((node, holders.len()));
        Ok(Outcome::Installed(details(&[node], [])))
    }

    async fn end(&mut self, cluster: &mut Cluster) -> Result<Observation> {
        let Some((node, replicas)) = self.isolated.take() else { return Ok(details(&[], []).into()) };
        let until = Instant::now() + STEP_TIMEOUT;
        let mut inconclusive = None;
        while !is_replaced(cluster, node, replicas).await {
            if Instant::now() >= until {
                inconclusive = Some(format!("the replica on n{node} was not replaced"));
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        for link in both_ways(&[node], &others(cluster, node)) {
            cluster.network.uncut(link);
        }
        if let Err(why) = admin_client::until_settled(cluster, STEP_TIMEOUT).await {
            cluster.pending_ops.failures.push(format!("replace-alive: after n{node} has returned, {why}"));
        }
        Ok(Observation { value: details(&[node], []), inconclusive })
    }
}

fn others(cluster: &Cluster, node: u64) -> Vec<u64> {
    cluster.numbers().into_iter().filter(|other| *other != node).collect()
}

/// The nodes that report a replica of the sets.
async fn holders(cluster: &Cluster) -> Vec<u64> {
    let mut holders = Vec::new();
    for node in cluster.members() {
        let status = admin_client::status_of(cluster, node).await;
        if status.is_some_and(|status| status.replicas.iter().any(|replica| replica.keyspace == TAGS)) {
            holders.push(node);
        }
    }
    holders
}

/// Whether the other nodes have all replicas, and count none as missing.
async fn is_replaced(cluster: &Cluster, node: u64, replicas: usize) -> bool {
    let mut holders = holders(cluster).await;
    holders.retain(|holder| *holder != node);
    if holders.len() < replicas {
        return false;
    }
    admin_client::status_of(cluster, holders[0]).await.is_some_and(|status| status.short.is_empty())
}

impl Nemesis for ReplaceAlive {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.begin(cluster))
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(self.end(cluster))
    }
}
