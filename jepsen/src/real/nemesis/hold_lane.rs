//! The fault `hold-lane`: connections between nodes stall in one direction, and deliver their data late.
//!
//! - `one`: the requests or the replies of one connection.
//! - `requests`: the requests on one node's busiest connection to each peer. The node still answers theirs.
//! - `leader`: the replies on the leader's busiest connection to each peer. Under writes that is the data lane.
//! - `deposed-leader`: the same, and a moment later all its other traffic, so that the replies outlive an election.
//!
//! Flows are released one by one, in the order in which they were held. Gossip and new connections are not held.

use super::{Cluster, Nemesis, Observation, Outcome, count, details, pick_targets};
use crate::{
    history::Value,
    real::{flows::Flow, network::End},
};
use anyhow::Result;
use futures::future::BoxFuture;
use rand::{RngExt as _, rngs::SmallRng, seq::IteratorRandom as _};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::sleep;

/// How long traffic is watched to find the connections in use. It covers a handshake on every control lane.
const WATCH_TIME: Duration = Duration::from_millis(700);

const RELEASE_INTERVAL: Duration = Duration::from_millis(50);

pub struct HoldLane {
    target: String,
    rng: SmallRng,
    held: Vec<Flow>,
    /// The traffic counters when the first flow was held.
    before: BTreeMap<Flow, u64>,
}

impl HoldLane {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        HoldLane { target: target.to_owned(), rng, held: Vec::new(), before: BTreeMap::new() }
    }

    fn hold(&mut self, cluster: &Cluster, flows: impl IntoIterator<Item = Flow>) {
        for flow in flows {
            if !self.held.contains(&flow) {
                cluster.network.flows().hold(flow);
                self.held.push(flow);
            }
        }
    }
}

/// The replies on the connection to each peer on which `node` has sent most.
fn busiest_replies(traffic: &BTreeMap<Flow, u64>, node: End) -> Vec<Flow> {
    let mut busiest = BTreeMap::new();
    for (flow, bytes) in traffic.iter().filter(|(flow, _)| flow.link.from == node && !flow.is_replies) {
        let known = busiest.entry(flow.link.to).or_insert(flow);
        if *bytes > traffic[*known] {
            *known = flow;
        }
    }
    busiest.into_values().map(|flow| flow.reversed()).collect()
}

impl Nemesis for HoldLane {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let earlier = cluster.network.flows().sent_bytes();
            sleep(WATCH_TIME).await;
            let target = if matches!(self.target.as_str(), "one" | "requests") { "one" } else { "leader" };
            let nodes = match pick_targets(target, cluster, &mut self.rng) {
                Ok(nodes) => nodes,
                Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
            };
            let node = End::Node(nodes[0]);
            let mut traffic = cluster.network.flows().sent_since(&earlier);
            traffic.retain(|flow, _| {
                let ends = [flow.link.from, flow.link.to];
                ends.contains(&node) && !ends.contains(&End::Clients)
            });
            self.before = cluster.network.flows().sent_bytes();
            if self.target == "one" {
                let flow = traffic.keys().copied().choose(&mut self.rng);
                self.hold(cluster, flow);
            } else if self.target == "requests" {
                self.hold(cluster, busiest_replies(&traffic, node).into_iter().map(|flow| flow.reversed()));
            } else {
                self.hold(cluster, busiest_replies(&traffic, node));
            }
            if self.target == "deposed-leader" {
                sleep(Duration::from_millis(self.rng.random_range(50..400))).await;
                self.hold(cluster, traffic.into_keys());
            }
            let held = self.held.iter().map(|flow| Value::Text(flow.to_string())).collect();
            Ok(Outcome::Installed(details(&nodes, [("held", Value::List(held))])))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            let traffic = cluster.network.flows().sent_since(&self.before);
            let held_bytes: u64 = self.held.iter().filter_map(|flow| traffic.get(flow)).sum();
            for flow in &self.held {
                cluster.network.flows().release(*flow);
                sleep(RELEASE_INTERVAL).await;
            }
            let inconclusive = (held_bytes == 0).then(|| "nothing was sent on the held connections".to_owned());
            Ok(Observation { value: details(&[], [("held_bytes", count(held_bytes))]), inconclusive })
        })
    }
}
