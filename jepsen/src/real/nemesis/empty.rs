//! The `empty` nemesis: a node loses its disk, and is started again with its unchanged configuration.
//!
//! It must join its cluster under a new id. The old id is then forgotten, as the node's log advises.
//!
//! **Invariant.** A disk is removed only while every shard has all its replicas, so that no write may be lost.

use super::{Cluster, Nemesis, Observation, Outcome, count, details, members::STEP_TIMEOUT, pick_targets};
use crate::real::{admin_client, cluster::NODE_TIMEOUT, node::Readiness};
use anyhow::Result;
use futures::future::BoxFuture;
use rand::rngs::SmallRng;
use std::time::Duration;

/// How long the cluster may take to get over the previous fault.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

pub struct EmptyNode {
    target: String,
    rng: SmallRng,
    emptied: Option<u64>,
}

impl EmptyNode {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        EmptyNode { target: target.to_owned(), rng, emptied: None }
    }

    async fn empty(&mut self, cluster: &mut Cluster) -> Result<Outcome> {
        if let Err(why) = admin_client::until_settled(cluster, SETTLE_TIMEOUT).await {
            return Ok(Outcome::Skipped(why.to_string()));
        }
        let picked =
            if self.target == "first" { Ok(vec![1]) } else { pick_targets(&self.target, cluster, &mut self.rng) };
        let number = match picked {
            Ok(nodes) => nodes[0],
            Err(why) => return Ok(Outcome::Skipped(why.to_string())),
        };
        cluster.bring_down(&[number])?;
        cluster.node(number).lose_disk()?;
        self.emptied = Some(number);
        Ok(Outcome::Installed(details(&[number], [("old_id", count(cluster.node(number).id))])))
    }

    async fn restart(&mut self, cluster: &mut Cluster) -> Result<Observation> {
        let Some(number) = self.emptied else { return Ok(Observation::default()) };
        let old_id = cluster.node(number).id;
        let highest_id = cluster.nodes.iter().map(|node| node.id).max().unwrap_or(old_id);
        cluster.bring_back(&[number])?;
        let id = match cluster.node(number).readiness(NODE_TIMEOUT).await {
            Readiness::Ready => admin_client::status_of(cluster, number).await.map(|status| status.node),
            Readiness::NotReady(_) | Readiness::Exited(_) => None,
        };
        let failure = match id {
            Some(id) if id > highest_id => {
                cluster.node(number).id = id;
                forget(cluster, old_id).await.err()
            }
            Some(id) => Some(format!("founded a second cluster, as its node {id}, after it had lost its disk")),
            None => Some(format!("did not rejoin after it had lost its disk: {}", cluster.node(number).last_message())),
        };
        if let Some(how) = failure {
            cluster.node(number).record_violation(how);
        }
        Ok(details(&[number], [("new_id", id.map(count).unwrap_or_default())]).into())
    }
}

/// Removes the old id, and waits until its replicas are rebuilt.
async fn forget(cluster: &Cluster, id: u64) -> Result<(), String> {
    let failure = |why| format!("has rejoined, but its old id {id} was not replaced: {why}");
    admin_client::change_node_with_retry(cluster, id, "forgotten", STEP_TIMEOUT).await.map_err(failure)?;
    admin_client::until_settled(cluster, STEP_TIMEOUT).await.map_err(failure)
}

impl Nemesis for EmptyNode {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.empty(cluster))
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(self.restart(cluster))
    }
}
