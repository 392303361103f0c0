//! Kill nemesis: `kill -9` of one node, the leader, a minority or all nodes.

use super::{Cluster, Nemesis, Observation, Outcome, count, details, pick_targets};
use crate::history::Value;
use anyhow::Result;
use futures::future::BoxFuture;
use rand::rngs::SmallRng;
use tokio::time::Instant;

pub struct Kill {
    target: String,
    rng: SmallRng,
    killed: Vec<u64>,
    since: Instant,
}

impl Kill {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        Kill { target: target.to_owned(), rng, killed: Vec::new(), since: Instant::now() }
    }
}

impl Nemesis for Kill {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let nodes = match pick_targets(&self.target, cluster, &mut self.rng) {
                Ok(nodes) => nodes,
                Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
            };
            let leader = cluster.leader();
            self.since = Instant::now();
            self.killed = cluster.bring_down(&nodes)?;
            if self.killed.is_empty() {
                return Ok(Outcome::Skipped("no node is up".to_owned()));
            }
            let leader = leader.map(|leader| Value::Text(format!("n{leader}"))).unwrap_or_default();
            Ok(Outcome::Installed(details(&self.killed, [("gone", Value::Bool(true)), ("leader_before", leader)])))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            let changes = cluster.observer.changes_since(self.since);
            let election = changes.iter().find(|change| change.shard == 1 && !self.killed.contains(&change.node));
            let new_leader = election
                .map(|change| count(u64::try_from((change.at - self.since).as_millis()).unwrap_or(u64::MAX)))
                .unwrap_or_default();
            cluster.bring_back(&self.killed)?;
            let fields = [("started_again", Value::Bool(true)), ("new_leader_after_ms", new_leader)];
            Ok(details(&self.killed, fields).into())
        })
    }
}
