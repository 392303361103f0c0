//! Failover from a silent leader: ends an attempt as soon as another replica leads, instead of at its timeout.
//!
//! A call that has waited for [`SILENCE_MIN`], while its node answered no other, pings that node with a handshake. A
//! node that answers is only slow and keeps the call. While it does not, the shard's other replicas are polled, until
//! one names itself as leader. A follower's word is not enough: one that is cut off may name a former leader.
//!
//! **Invariant.** Silence alone ends no attempt, so a slow link costs only handshakes. An attempt that is ended has
//! timed out: if it was sent, its effect is unknown.

use super::{Call, needs_forwarding, route};
use crate::{
    client::Inner,
    failure::Failure,
    routing::{cache::ShardRoute, selector::Route},
    transport::pool::ConnectionPool,
};
use futures::{
    StreamExt as _,
    future::{BoxFuture, Either, select},
    stream::FuturesUnordered,
};
use kvorum_api::{NodeId, error::LeaderHint};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// With the next wait and a poll's delay, this is a little less than followers wait before they campaign.
pub(super) const SILENCE_MIN: Duration = Duration::from_millis(300);

/// How long a ping, with its delay, may take before the other replicas are polled.
const PING_WAIT: Duration = Duration::from_millis(300);

/// The pause after an answered ping doubles up to this, because a call may wait long for a lock.
const PING_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// The node that a call waits for.
pub(super) struct Failover<'a> {
    pub(super) inner: &'a Inner,
    pub(super) node: &'a str,
    /// The route by which the node was chosen.
    pub(super) shard_route: Option<&'a ShardRoute>,
    pub(super) since: Instant,
}

impl Failover<'_> {
    /// Waits for `work`. Fails if `call` needs the leader, the node is silent, and another replica leads.
    pub(super) async fn race<C: Call, F: Future + Unpin>(&self, call: &C, mut work: F) -> Result<F::Output, Failure> {
        if let Ok(output) = timeout_at(self.since + SILENCE_MIN, &mut work).await {
            return Ok(output);
        }
        let needs_leader = route(self.inner, call) == Route::Leader && !needs_forwarding(self.inner, call);
        let shard_route = match self.shard_route {
            Some(it) if needs_leader && it.replicas.len() > 1 => it,
            _ => return Ok(work.await),
        };
        let search = LeaderSearch { pool: &self.inner.pool, keyspace: call.keyspace(), shard_route, node: self.node };
        match select(work, search.start()).await {
            Either::Left((output, _)) => Ok(output),
            Either::Right((successor, _)) => Err(Failure::leader_replaced(self.node, successor)),
        }
    }
}

/// The search for the successor of `node` as the leader of one shard.
struct LeaderSearch<'a> {
    pool: &'a ConnectionPool,
    keyspace: &'a str,
    shard_route: &'a ShardRoute,
    node: &'a str,
}

impl<'a> LeaderSearch<'a> {
    /// Boxed, so that the future of every request stays small.
    fn start(self) -> BoxFuture<'a, LeaderHint> {
        Box::pin(async move {
            let mut interval = SILENCE_MIN;
            loop {
                self.until_silent().await;
                let successor = tokio::select! {
                    biased;
                    () = self.until_ping_is_answered() => None,
                    successor = self.successor() => successor,
                };
                // The ping may be queued behind a transfer.
                if let Some(successor) = successor
                    && self.silent_at().is_none()
                {
                    return successor;
                }
                interval = PING_INTERVAL_MAX.min(interval * 2);
                sleep(interval).await;
            }
        })
    }

    /// When the node will count as silent; `None` if it does now.
    fn silent_at(&self) -> Option<Instant> {
        let silent_at = self.pool.last_heard(self.node)? + SILENCE_MIN;
        if silent_at > Instant::now() { Some(silent_at) } else { None }
    }

    async fn until_silent(&self) {
        while let Some(silent_at) = self.silent_at() {
            sleep_until(silent_at).await;
        }
    }

    async fn until_ping_is_answered(&self) {
        while let Some(ping) = self.pool.poll_leaders(self.node, self.keyspace) {
            // An error from the server itself shows that it is up.
            if ping.await.err().and_then(|failure| failure.breaker_failure()).is_none() {
                return;
            }
        }
    }

    /// Polls each replica on its own, because more than one may be silent.
    async fn successor(&self) -> Option<LeaderHint> {
        sleep(PING_WAIT).await;
        let mut polls = FuturesUnordered::new();
        for replica in self.shard_route.replicas.iter() {
            if **replica != *self.node {
                polls.push(self.until_leads(replica));
            }
        }
        while let Some(successor) = polls.next().await {
            if successor.is_some() {
                return successor;
            }
        }
        None
    }

    /// `None` if the replica cannot be asked.
    async fn until_leads(&self, replica: &str) -> Option<LeaderHint> {
        loop {
            // An overloaded node may answer other calls long before the ping.
            self.until_silent().await;
            let reply = match self.pool.poll_leaders(replica, self.keyspace)?.await {
                Ok(reply) => reply,
                Err(failure) if failure.is_access_refusal() => return None,
                Err(_) => continue,
            };
            for keyspace in &reply.keyspaces {
                let shard = keyspace.shards.iter().find(|shard| shard.id == self.shard_route.shard.0);
                if shard.is_some_and(|shard| shard.leader == Some(reply.node)) {
                    return Some(LeaderHint { node: NodeId(reply.node), address: replica.to_owned() });
                }
            }
        }
    }
}
