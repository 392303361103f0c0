//! The event `leaders`: changes where the leaders of the workloads' keyspaces go.
//!
//! The settings stay when the event ends, so that later faults meet them.

use super::{Cluster, Nemesis, Observation, Outcome, count, details, split::KEYSPACES};
use crate::{history::Value, real::administrator::Administrator};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_client::admin::{LeaderMode, PlacementOptions};
use rand::{
    rngs::SmallRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// Short, because other faults wait meanwhile.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// One such event.
pub struct LeaderModes {
    rng: SmallRng,
    /// The shards of each keyspace that now keeps its leaders together.
    gathered: Vec<Vec<u64>>,
}

impl LeaderModes {
    pub fn new(rng: SmallRng) -> Self {
        LeaderModes { rng, gathered: Vec::new() }
    }

    /// One of the other modes.
    fn draw(&mut self, present: LeaderMode) -> LeaderMode {
        let mut modes = vec![LeaderMode::Spread, LeaderMode::Together, LeaderMode::Auto];
        modes.retain(|mode| *mode != present);
        modes.choose(&mut self.rng).copied().unwrap_or_default()
    }

    async fn begin(&mut self, cluster: &mut Cluster) -> Result<Outcome> {
        let admin = Administrator::of(cluster)?.client.admin().with_timeout(REQUEST_TIMEOUT);
        let until = Instant::now() + REQUEST_TIMEOUT;
        let mut keyspaces = match admin.keyspaces(&[]).await {
            Ok(keyspaces) => keyspaces,
            Err(error) => return Ok(Outcome::Skipped(error.to_string())),
        };
        let placements = match admin.placements().await {
            Ok(placements) => placements,
            Err(error) => return Ok(Outcome::Skipped(error.to_string())),
        };
        keyspaces.retain(|keyspace| KEYSPACES.contains(&keyspace.name.as_str()));
        keyspaces.shuffle(&mut self.rng);
        cluster.pending_ops.is_changed = true;
        let mut refusal = "no keyspace was tried in time".to_owned();
        let mut changed = Vec::new();
        for keyspace in &keyspaces {
            if Instant::now() >= until {
                break;
            }
            let name = &keyspace.name;
            let present = placements.get(name).map_or(LeaderMode::Spread, |placement| placement.leaders);
            let mode = self.draw(present);
            let placement = PlacementOptions::default().leaders(mode);
            let altered = admin.alter_keyspace(name, placement.into());
            if let Err(error) = altered.await {
                refusal = error.to_string();
                continue;
            }
            changed.push(Value::Text(format!("{name}: {mode}")));
            if mode != LeaderMode::Spread {
                self.gathered.push(keyspace.shards.iter().map(|shard| shard.id).collect());
            }
        }
        if changed.is_empty() {
            return Ok(Outcome::Skipped(refusal));
        }
        Ok(Outcome::Installed(details(&[], [("keyspaces", Value::List(changed))])))
    }

    /// Counts the nodes that lead each keyspace that keeps its leaders together.
    fn end(&self, cluster: &Cluster) -> Observation {
        let leaders = cluster.observer.leaders();
        let mut counts = Vec::new();
        for shards in &self.gathered {
            let nodes: BTreeSet<&u64> = shards.iter().filter_map(|shard| leaders.get(shard)).collect();
            counts.push(count(nodes.len() as u64));
        }
        details(&[], [("leading_nodes", Value::List(counts))]).into()
    }
}

impl Nemesis for LeaderModes {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.begin(cluster))
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move { Ok(self.end(cluster)) })
    }
}
