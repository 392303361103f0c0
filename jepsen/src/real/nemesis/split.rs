//! The event `split`: splits a random shard in one or several of the keyspaces that workloads use.
//!
//! It does not wait for the split, so that other faults can meet it. A refused split is skipped with its reason.

use super::{Cluster, Nemesis, Observation, Outcome, count, details};
use crate::{
    history::Value,
    real::{
        admin_client,
        administrator::Administrator,
        cluster::{ORDERED, SPREAD},
    },
    workload::{
        expiry::EXPIRY,
        feed::{CONSUMED, FEED, HOOKED, INDEXED},
        progress::PROGRESS,
        snapshot::{SNAPSHOT_HASH, SNAPSHOT_RANGE},
        txn::{TXN_HASH, TXN_RANGE, split_point},
    },
};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_api::{ShardId, proto::KeyspaceDescription};
use kvorum_client::admin::SplitOptions;
use rand::{
    RngExt as _,
    rngs::SmallRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use std::time::Duration;
use tokio::time::Instant;

/// The CP keyspaces that workloads may have. The others belong to events that count on their shards.
pub(super) const KEYSPACES: [&str; 12] = [
    ORDERED,
    SPREAD,
    FEED,
    INDEXED,
    CONSUMED,
    HOOKED,
    EXPIRY,
    PROGRESS,
    TXN_RANGE,
    TXN_HASH,
    SNAPSHOT_RANGE,
    SNAPSHOT_HASH,
];

/// The splits of the target `several`.
const SEVERAL: usize = 3;

/// Short, because other faults wait meanwhile.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// A split that was accepted.
struct Planned {
    operator: u64,
    parent: u64,
    first_child: u64,
}

/// One such event.
pub struct Splits {
    wanted: usize,
    rng: SmallRng,
    planned: Vec<Planned>,
}

impl Splits {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        Splits { wanted: if target == "several" { SEVERAL } else { 1 }, rng, planned: Vec::new() }
    }

    /// A shard of the keyspace and where to split it. The server chooses the key unless a workload restricts it.
    fn draw(&mut self, keyspace: &KeyspaceDescription) -> Option<(u64, SplitOptions)> {
        if keyspace.name != TXN_RANGE {
            return Some((keyspace.shards.choose(&mut self.rng)?.id, SplitOptions::default()));
        }
        let key = split_point(self.rng.random());
        let shard = keyspace.shards.iter().rfind(|shard| shard.start.as_ref() <= key.as_bytes())?;
        Some((shard.id, SplitOptions::default().at(key)))
    }

    async fn begin(&mut self, cluster: &mut Cluster) -> Result<Outcome> {
        let admin = Administrator::of(cluster)?.client.admin().with_timeout(REQUEST_TIMEOUT);
        let until = Instant::now() + REQUEST_TIMEOUT;
        let mut keyspaces = match admin.keyspaces(&[]).await {
            Ok(keyspaces) => keyspaces,
            Err(error) => return Ok(Outcome::Skipped(error.to_string())),
        };
        keyspaces.retain(|keyspace| KEYSPACES.contains(&keyspace.name.as_str()));
        keyspaces.shuffle(&mut self.rng);
        cluster.pending_ops.is_changed = true;
        let mut refusal = "no keyspace was tried in time".to_owned();
        let mut shards = Vec::new();
        for keyspace in &keyspaces {
            if self.planned.len() == self.wanted || Instant::now() >= until {
                break;
            }
            let Some((parent, options)) = self.draw(keyspace) else { continue };
            match admin.split_shard(ShardId(parent), options).await {
                Ok(split) => {
                    let (Some(operator), Some(child)) = (&split.operator, split.children.first()) else { continue };
                    cluster.pending_ops.requested.push(("split", operator.id));
                    self.planned.push(Planned { operator: operator.id, parent, first_child: child.id });
                    shards.push(Value::Text(format!("{parent} of {}", keyspace.name)));
                }
                Err(error) => refusal = error.to_string(),
            }
        }
        if shards.is_empty() {
            return Ok(Outcome::Skipped(refusal));
        }
        Ok(Outcome::Installed(details(&[], [("shards", Value::List(shards))])))
    }

    async fn end(&self, cluster: &Cluster) -> Observation {
        if self.planned.is_empty() {
            return Observation::default();
        }
        let ids = self.planned.iter().map(|planned| planned.operator).collect();
        let operators = match admin_client::operators(cluster, ids, REQUEST_TIMEOUT).await {
            Ok(operators) => operators,
            Err(why) => return Value::Text(why.to_string()).into(),
        };
        let mut done = 0;
        for planned in &self.planned {
            if operators.iter().any(|operator| operator.id == planned.operator && operator.state == "done") {
                cluster.observer.note_split(planned.parent, planned.first_child);
                done += 1;
            }
        }
        let open = operators.iter().filter(|operator| operator.state != "done");
        let open = open.map(|operator| Value::Text(admin_client::describe_operator(operator))).collect();
        details(&[], [("done", count(done)), ("others", Value::List(open))]).into()
    }
}

impl Nemesis for Splits {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.begin(cluster))
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move { Ok(self.end(cluster).await) })
    }
}
