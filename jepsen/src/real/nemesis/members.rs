//! Membership nemeses.
//!
//! - `join` adds the next waiting machine.
//! - `drain` drains a node and recommissions it at the end.
//! - `move` moves a replica or a shard's leadership to another node.
//! - `replace` kills a node permanently, adds the next waiting machine if there is one, and removes the dead node at
//!   the end.
//! - `grow-and-drain` runs a scripted sequence of these.
//!
//! **Invariant.** A lost node never returns, and no node is lost before the previous one has been removed. A rejected
//! action is skipped with its reason. Timeouts are short because other faults wait meanwhile: a node state that is not
//! accepted at once stays pending and must succeed after healing.

use super::{Cluster, Nemesis, Observation, Outcome, count, details, lifecycle::run_lifecycle};
use crate::{
    history::Value,
    real::{
        admin_client,
        fault_error::FaultError,
        node::{MemberState, Readiness},
        pending_ops::Loss,
    },
};
use anyhow::{Result, bail};
use futures::future::BoxFuture;
use rand::{
    rngs::SmallRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Timeout of one step of the scripted lifecycle, allowing for a busy machine.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout of an admin request that blocks other faults.
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a drain is prolonged until a replica has left.
const FIRST_MOVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Members that must remain after a permanent loss. Shards have three replicas, so with three nodes nothing could be
/// drained or moved.
const REMAINING_MIN: usize = 4;

/// A membership action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Adds the next waiting machine.
    Join,
    Drain,
    /// Moves a replica.
    Move,
    /// Transfers leadership.
    TransferLeader,
    /// Kills a node permanently and replaces it.
    Replace,
    /// Runs the scripted lifecycle.
    Lifecycle,
}

/// One membership change.
pub struct MembershipChange {
    action: Action,
    rng: SmallRng,
    node: Option<u64>,
    operator: Option<u64>,
    /// The node's replica count when the drain began.
    held: u64,
}

impl MembershipChange {
    pub fn new(action: Action, rng: SmallRng) -> Self {
        MembershipChange { action, rng, node: None, operator: None, held: 0 }
    }

    async fn begin(&mut self, cluster: &mut Cluster) -> Result<Outcome> {
        cluster.pending_ops.is_changed = true;
        for (node, state) in std::mem::take(&mut cluster.pending_ops.pending_states) {
            request_state(cluster, node, state).await;
        }
        let changed = match self.action {
            Action::Join => return join_next(cluster, SHORT_TIMEOUT).await,
            Action::Replace => return self.replace(cluster).await,
            Action::Lifecycle => run_lifecycle(cluster).await,
            Action::Drain => self.drain(cluster).await,
            Action::Move | Action::TransferLeader => self.move_shard(cluster).await,
        };
        Ok(changed.map_or_else(|why| Outcome::Skipped(why.to_string()), Outcome::Installed))
    }

    fn pick(&mut self, cluster: &Cluster) -> Result<u64, FaultError> {
        running(cluster).choose(&mut self.rng).copied().ok_or(FaultError::NoNodeUp)
    }

    async fn drain(&mut self, cluster: &mut Cluster) -> Result<Value, FaultError> {
        let node = self.pick(cluster)?;
        let held = admin_client::status_of(cluster, node).await.map(|status| status.replicas.len() as u64);
        self.held = held.filter(|held| *held > 0).ok_or(FaultError::NothingToDrain(node))?;
        admin_client::change_node(cluster, node, "draining", SHORT_TIMEOUT).await?;
        self.node = Some(node);
        Ok(details(&[], [("drained", name(node)), ("replicas", count(self.held))]))
    }

    async fn move_shard(&mut self, cluster: &mut Cluster) -> Result<Value, FaultError> {
        let up = running(cluster);
        let leaders = cluster.observer.leaders();
        let candidates = leaders.iter().flat_map(|(shard, leader)| up.iter().map(|to| (*shard, *leader, *to)));
        // A transfer to the current leader would succeed without doing anything.
        let mut candidates: Vec<(u64, u64, u64)> = candidates.filter(|(_, leader, to)| leader != to).collect();
        candidates.shuffle(&mut self.rng);
        let mut refused = FaultError::NothingToMove;
        let until = Instant::now() + SHORT_TIMEOUT;
        for (shard, leader, to) in candidates {
            if Instant::now() >= until {
                break;
            }
            let result = match self.action {
                Action::TransferLeader => admin_client::transfer_leader(cluster, shard, to).await,
                _ => admin_client::move_replica(cluster, shard, leader, to).await,
            };
            match result {
                Ok(operator) => {
                    self.operator = Some(operator);
                    let what = if self.action == Action::TransferLeader { "move lead" } else { "move replica" };
                    cluster.pending_ops.requested.push((what, operator));
                    let fields = [("from", name(leader)), ("to", name(to)), ("shard", count(shard))];
                    return Ok(details(&[], fields.into_iter().chain([("operator", count(operator))])));
                }
                Err(why) => refused = why.into(),
            }
        }
        Err(refused)
    }

    /// Kills a node permanently and adds a replacement.
    async fn replace(&mut self, cluster: &mut Cluster) -> Result<Outcome> {
        let chosen = match self.pick(cluster) {
            Ok(_) if cluster.members().len() <= REMAINING_MIN && waiting(cluster).is_none() => Err(FaultError::NoSpare),
            Ok(node) => match admin_client::check_lost_nodes_removed(cluster, SHORT_TIMEOUT).await {
                Ok(()) => {
                    admin_client::check_all_joined(cluster, SHORT_TIMEOUT).await.map(|()| node).map_err(Into::into)
                }
                Err(why) => Err(why.into()),
            },
            refused => refused,
        };
        let node = match chosen {
            Ok(node) => node,
            Err(why) => return Ok(Outcome::Skipped(why.to_string())),
        };
        remove(cluster, node)?;
        self.node = Some(node);
        let replacement = match waiting(cluster) {
            None => Value::Nil,
            Some(_) => match join_next(cluster, SHORT_TIMEOUT).await? {
                Outcome::Installed(value) => value,
                Outcome::Skipped(why) | Outcome::Indeterminate(why) => Value::Text(why),
            },
        };
        Ok(Outcome::Installed(details(&[node], [("in_its_place", replacement)])))
    }

    async fn finish(&mut self, cluster: &mut Cluster) -> Result<Observation> {
        Ok(match (self.action, self.node, self.operator) {
            (Action::Drain, Some(node), _) => self.recommission(cluster, node).await,
            (Action::Replace, Some(node), _) => {
                let given = request_state(cluster, node, "forgotten").await;
                details(&[], [("lost", name(node)), ("forgotten", given)]).into()
            }
            (_, _, Some(operator)) => {
                let found = admin_client::operators(cluster, vec![operator], SHORT_TIMEOUT).await;
                let found = found.map(|found| found.into_iter().next());
                match found {
                    Ok(Some(operator)) => {
                        let description = admin_client::describe_operator(&operator);
                        let is_aborted = ["failed", "cancelled"].contains(&operator.state.as_str());
                        Observation {
                            value: Value::Text(description.clone()),
                            inconclusive: is_aborted.then_some(description),
                        }
                    }
                    Ok(None) => Value::from("the operator is no longer listed").into(),
                    Err(why) => Value::Text(why.to_string()).into(),
                }
            }
            _ => Value::Bool(true).into(),
        })
    }

    /// The node's replica count once it has fallen, or after a while. A drain waits for moves that began before it.
    async fn wait_for_first_move(&self, cluster: &mut Cluster, node: u64) -> Option<u64> {
        let until = Instant::now() + FIRST_MOVE_TIMEOUT;
        loop {
            let left = admin_client::status_of(cluster, node).await?.replicas.len() as u64;
            if left < self.held || Instant::now() >= until {
                return Some(left);
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Recommissions the node. The drain is inconclusive if no replica has left it.
    async fn recommission(&self, cluster: &mut Cluster, node: u64) -> Observation {
        let left = self.wait_for_first_move(cluster, node).await;
        let given = match cluster.node(node).member_state() {
            MemberState::Gone => Value::from("the node was lost permanently"),
            MemberState::Waiting | MemberState::Member => request_state(cluster, node, "active").await,
        };
        let fields =
            [("drained", name(node)), ("replicas_left", left.map_or(Value::Nil, count)), ("taken_back", given)];
        let inconclusive =
            left.filter(|left| *left >= self.held).map(|left| format!("n{node} still held {left} replicas"));
        Observation { value: details(&[], fields), inconclusive }
    }
}

/// Requests a node state. If that fails, records it as pending.
async fn request_state(cluster: &mut Cluster, node: u64, state: &'static str) -> Value {
    match admin_client::change_node(cluster, node, state, SHORT_TIMEOUT).await {
        Ok(()) => Value::Bool(true),
        Err(why) => {
            cluster.pending_ops.pending_states.push((node, state));
            Value::Text(format!("not yet: {why}"))
        }
    }
}

impl Nemesis for MembershipChange {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.begin(cluster))
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(self.finish(cluster))
    }
}

/// The shards that a node was last seen to lead.
pub(super) fn led_by(cluster: &Cluster, node: u64) -> Vec<u64> {
    let leaders = cluster.observer.leaders();
    leaders.into_iter().filter(|(_, leader)| *leader == node).map(|(shard, _)| shard).collect()
}

fn name(node: u64) -> Value {
    Value::Text(format!("n{node}"))
}

fn running(cluster: &Cluster) -> Vec<u64> {
    let up = cluster.nodes.iter().filter(|node| node.is_running() && !node.is_paused());
    up.map(|node| node.number).collect()
}

/// The next machine that has not joined yet.
pub(super) fn waiting(cluster: &Cluster) -> Option<u64> {
    cluster.nodes.iter().find(|node| node.member_state() == MemberState::Waiting).map(|node| node.number)
}

/// Joins the next waiting machine. If it is not ready in time it keeps retrying, and must be ready after healing.
pub(super) async fn join_next(cluster: &mut Cluster, timeout: Duration) -> Result<Outcome> {
    let Some(number) = waiting(cluster) else {
        return Ok(Outcome::Skipped("no machine is waiting to join".to_owned()));
    };
    // Join one at a time, so that each machine's number matches the node id it gets.
    if let Err(why) = admin_client::check_all_joined(cluster, SHORT_TIMEOUT).await {
        return Ok(Outcome::Skipped(why.to_string()));
    }
    let began = Instant::now();
    cluster.node(number).set_member_state(MemberState::Member);
    cluster.launch(number)?;
    match cluster.node(number).readiness(timeout).await {
        Readiness::Ready => {}
        Readiness::NotReady(why) => return Ok(Outcome::Indeterminate(format!("n{number} has not joined yet: {why}"))),
        Readiness::Exited(why) => return Ok(Outcome::Indeterminate(format!("n{number} ended: {why}"))),
    }
    let given = admin_client::status_of(cluster, number).await.map(|status| status.node);
    if given.is_some_and(|given| given != number) {
        bail!("machine n{number} joined as node {given:?}: later requests would target the wrong node");
    }
    Ok(Outcome::Installed(details(&[], [("joined", name(number)), ("ready_after_ms", millis(began))])))
}

pub(super) fn millis(since: Instant) -> Value {
    count(u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX))
}

/// Kills a node permanently and drops its pending state changes.
pub(super) fn remove(cluster: &mut Cluster, node: u64) -> Result<()> {
    let shards = led_by(cluster, node);
    let at = Instant::now();
    cluster.bring_down(&[node])?;
    cluster.node(node).set_member_state(MemberState::Gone);
    cluster.pending_ops.pending_states.retain(|(of, _)| *of != node);
    cluster.pending_ops.losses.push(Loss { at, shards });
    Ok(())
}
