//! Pause nemesis: stops processes with `SIGSTOP` and resumes them with `SIGCONT`.

use super::{Cluster, Nemesis, Observation, Outcome, count, details, pick_targets};
use crate::history::Value;
use anyhow::Result;
use futures::future::BoxFuture;
use rand::rngs::SmallRng;
use std::time::Duration;
use tokio::time::Instant;

/// A shorter pause is no more than the scheduler causes.
const PAUSE_MIN: Duration = Duration::from_millis(5);

pub struct Pause {
    target: String,
    rng: SmallRng,
    paused: Vec<u64>,
    since: Instant,
}

impl Pause {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        Pause { target: target.to_owned(), rng, paused: Vec::new(), since: Instant::now() }
    }
}

impl Nemesis for Pause {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let nodes = match pick_targets(&self.target, cluster, &mut self.rng) {
                Ok(nodes) => nodes,
                Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
            };
            self.since = Instant::now();
            for number in nodes {
                if cluster.node(number).pause(true)? {
                    self.paused.push(number);
                }
            }
            Ok(match self.paused.is_empty() {
                true => Outcome::Skipped("no node is up".to_owned()),
                false => Outcome::Installed(details(&self.paused, [])),
            })
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            let lasted = self.since.elapsed();
            let mut resumed = true;
            for number in &self.paused {
                resumed &= cluster.node(*number).pause(false)?;
            }
            let changes = cluster.observer.changes_since(self.since);
            let election = changes.iter().find(|change| change.shard == 1 && !self.paused.contains(&change.node));
            let new_leader = election
                .map(|change| count(u64::try_from((change.at - self.since).as_millis()).unwrap_or(u64::MAX)))
                .unwrap_or_default();
            let fields = [("went_on", Value::Bool(resumed)), ("new_leader_after_ms", new_leader)];
            let inconclusive =
                (lasted < PAUSE_MIN).then(|| format!("it lasted {} ms: lengthen hold", lasted.as_millis()));
            Ok(Observation { value: details(&self.paused, fields), inconclusive })
        })
    }
}
