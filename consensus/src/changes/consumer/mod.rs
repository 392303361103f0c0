//! Delivery to durable consumers: the leader of each shard hands out its changes in leased batches.
//!
//! ```text
//!   fetch, on any node ─▶ polls: which shard is ready? ─▶ router ─▶ leader: confirm, read, lease ─▶ events
//!   ack ─────────────────────────────────────────────────▶ router ─▶ leader: cursor ─▶ soon the shard's row
//!   reconcile, on every leader: opens and closes rows, marks them lost, releases the children of a split
//! ```
//!
//! `docs/internals/consumers.md` has the rules.
//!
//! **Invariant.** Every committed change is delivered at least once, or the consumer is marked lost. A shard delivers
//! in order, and a child only after its parent, so that the last event of a key is its newest.

mod cursor;
mod events;
mod leader;
mod polls;
mod reconcile;
mod router;
mod status;
mod wire;

pub use status::SinkProblem;

use crate::{
    metadata::{ClusterMap, ConsumerRow, KeyspaceRow, MetadataService, ShardStage},
    replicas::ReplicaRegistry,
    shared::worker::StepResult,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kvorum_api::{
    Feature, KeyspaceId, ReadError, ShardId,
    consumer::{Batch, BatchToken, ConsumerError, ConsumerId, Event, FetchOptions, ShardStatus},
};
use kvorum_storage::StorageError;
use leader::{Leader, children_of, delivering, is_in_charge, row_of};
use parking_lot::Mutex;
use polls::{POLL_WAIT, Polls};
use router::Router;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};
use wire::{Answer, Call, Request, Response, ShardError};

/// A fetch returns at most this long after its wait has ended.
pub const FETCH_MARGIN: Duration = Duration::from_secs(3);

/// The pause after a shard had only changes outside the prefix, so that their writes do not each cost a call.
const EMPTY_PAUSE: Duration = Duration::from_millis(10);

/// Shards that are called at once.
const CONCURRENCY: usize = 64;

/// A node's consumer service. Any node serves any consumer. The caller checks rights and limits.
pub struct Consumers {
    router: Arc<Router>,
    polls: Mutex<BTreeMap<ConsumerId, Arc<Polls>>>,
}

impl Consumers {
    pub(crate) fn new(replicas: &Arc<ReplicaRegistry>, metadata: &Arc<MetadataService>) -> Self {
        let router = Router::new(Leader::new(replicas.clone(), metadata.clone()));
        Consumers { router: Arc::new(router), polls: Mutex::default() }
    }

    fn map(&self) -> Arc<ClusterMap> {
        self.router.leader.metadata.routing_map()
    }

    /// Waits until every serving shard has started the run in this node's map. Every write that is acknowledged
    /// afterwards is delivered.
    ///
    /// # Errors
    /// The consumer does not exist, or a shard did not answer. Its leader then starts the run when it can.
    pub async fn wait_until_open(&self, id: ConsumerId, time_limit: Duration) -> Result<(), ConsumerError> {
        let deadline = Instant::now() + time_limit;
        let map = self.map();
        let mut shards: Vec<ShardId> = map.shards_of(find(&map, id)?.keyspace).iter().map(|row| row.shard).collect();
        while !shards.is_empty() {
            let responses = self.call_all(id, std::mem::take(&mut shards), Call::Open, deadline).await;
            for (shard, response) in responses {
                match response {
                    Ok(_) => {}
                    Err(ShardError::Split(low, high)) => shards.extend([low, high]),
                    Err(error) => return Err(self.to_error(id, shard, error)),
                }
            }
        }
        Ok(())
    }

    /// Leases the next batch of some shard, and waits up to `options.wait` for one. `None` means that the consumer is
    /// paused, or that every shard has answered and has nothing to hand out.
    ///
    /// A `Take` sent to every shard would lease batches that this fetch cannot return. So it keeps a long poll open
    /// on each shard, which takes no lease, and sends `Take` only to the shard that has been ready longest. That
    /// shard is polled again afterwards, and so goes to the back of the queue. A `Take` can come back empty, because
    /// another node was first or the changes were outside the prefix; the fetch then goes on waiting. A silent poll
    /// does not tell an idle shard from an unreachable one, so at the end of the wait every shard is asked directly.
    ///
    /// # Errors
    /// The consumer does not exist or is lost, its keyspace is dropped, or there is no batch and a shard is silent.
    pub async fn fetch(&self, id: ConsumerId, options: FetchOptions) -> Result<Option<Batch>, ConsumerError> {
        let until = Instant::now() + options.wait;
        find(&self.map(), id)?;
        let polls = self.polls.lock().entry(id).or_insert_with(|| Polls::new(id)).clone();
        let mut poll_ends = polls.watch();
        let mut maps = self.router.leader.metadata.watch_routing();
        loop {
            poll_ends.mark_unchanged();
            let shards = shards_to_fetch(&maps.borrow_and_update(), id)?;
            for shard in &shards {
                polls.start(&self.router, *shard, Duration::ZERO);
            }
            if let Some(shard) = polls.pop_ready() {
                // Half of the margin is left for the last look at all shards.
                let deadline = (Instant::now() + FETCH_MARGIN).min(until + FETCH_MARGIN / 2);
                let response = self.router.call(id, shard, take_call(options), deadline).await;
                let taken = self.to_batch(id, shard, response);
                let delay = if matches!(taken, Ok(Some(_))) { Duration::ZERO } else { EMPTY_PAUSE };
                polls.start(&self.router, shard, delay);
                if matches!(taken, Ok(Some(_)) | Err(ConsumerError::Lost { .. })) {
                    return taken;
                }
            } else {
                let changed = async {
                    tokio::select! {
                        biased;
                        _ = poll_ends.changed() => {}
                        _ = maps.changed() => {}
                    }
                };
                // A fetch that was cancelled may have left a shard without a poll.
                if Instant::now() < until {
                    let _ = timeout_at(until.min(Instant::now() + POLL_WAIT), changed).await;
                }
            }
            if Instant::now() >= until {
                return self.fetch_now(id, options, until + FETCH_MARGIN).await;
            }
        }
    }

    /// Asks every shard once, because the answer of a poll may still be on its way.
    async fn fetch_now(
        &self,
        id: ConsumerId,
        options: FetchOptions,
        deadline: Instant,
    ) -> Result<Option<Batch>, ConsumerError> {
        let shards = shards_to_fetch(&self.map(), id)?;
        let router = &self.router;
        let ask_until = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        let ask = |shard| async move { (shard, router.call(id, shard, Call::Wait { wait_ms: 0 }, ask_until).await) };
        let mut responses = stream::iter(shards).map(ask).buffer_unordered(CONCURRENCY);
        let mut failure = None;
        while let Some((shard, mut response)) = responses.next().await {
            if response == Ok(Answer::Done) {
                response = router.call(id, shard, take_call(options), deadline).await;
            }
            match self.to_batch(id, shard, response) {
                Ok(None) => {}
                taken @ (Ok(Some(_)) | Err(ConsumerError::Lost { .. })) => return taken,
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(None), Err)
    }

    /// As [`Consumers::fetch`], from one shard that this node leads.
    ///
    /// # Errors
    /// As [`Consumers::fetch`], and `NotLeader`.
    pub async fn fetch_local(
        &self,
        id: ConsumerId,
        shard: ShardId,
        options: FetchOptions,
    ) -> Result<Option<Batch>, ConsumerError> {
        let me = self.router.leader.context.me();
        let until = Instant::now() + options.wait;
        loop {
            find_with_keyspace(&self.map(), id)?;
            let wait = until.saturating_duration_since(Instant::now()).min(POLL_WAIT);
            let deadline = Instant::now() + wait + FETCH_MARGIN;
            let call = Call::Wait { wait_ms: wait.as_micros().div_ceil(1_000) as u64 };
            let mut response = self.router.try_node(me, id, shard, call, deadline).await;
            let is_ready = response == Ok(Answer::Done);
            if is_ready {
                response = self.router.try_node(me, id, shard, take_call(options), deadline).await;
            }
            if let Err(ShardError::NotLeader(leader)) = response {
                let leader = leader.and_then(|node| self.router.leader.context.leader_hint(node));
                return Err(ReadError::NotLeader { shard, leader }.into());
            }
            let batch = self.to_batch(id, shard, response)?;
            if batch.is_some() || Instant::now() >= until {
                return Ok(batch);
            }
            if is_ready {
                sleep(EMPTY_PAUSE).await;
            }
        }
    }

    /// Acknowledges a batch, also after its lease has ended. Returns false, and does nothing, if the token is stale:
    /// the events were handed out again, the shard has a new leader, or the consumer was reset.
    ///
    /// The position is logged shortly afterwards, so a failover may still repeat the batch.
    ///
    /// # Errors
    /// The consumer does not exist, or the shard did not answer.
    pub async fn ack(&self, token: &BatchToken, time_limit: Duration) -> Result<bool, ConsumerError> {
        self.settle(token, Call::Ack { lease: token.lease }, time_limit).await
    }

    /// Acknowledges the events that precede `event` in a batch from [`Consumers::fetch_local`], and keeps the lease.
    /// Does nothing if the token is stale.
    pub fn ack_before(&self, token: &BatchToken, event: &Event) {
        let leader = &self.router.leader;
        let Some(replica) = leader.replicas.get(token.shard.into()) else { return };
        let map = self.map();
        let Ok((_, keyspace)) = find_with_keyspace(&map, token.consumer) else { return };
        let position = events::position_of(event.seq, &event.key, token, keyspace.sharding);
        _ = leader.settle(&replica, token.consumer, |cursor| cursor.acknowledge_part(token.lease, &position));
    }

    /// Ends a batch's lease, so that its events are handed out again. Returns false if the token is stale.
    ///
    /// # Errors
    /// As [`Consumers::ack`].
    pub async fn nack(&self, token: &BatchToken, time_limit: Duration) -> Result<bool, ConsumerError> {
        self.extend(token, Duration::ZERO, time_limit).await
    }

    /// As [`Consumers::nack`], but it acknowledges the events before the one with this seq and key. Below feature
    /// version 7 those are handed out again too.
    ///
    /// # Errors
    /// As [`Consumers::ack`].
    pub async fn nack_from(
        &self,
        token: &BatchToken,
        seq: Option<u64>,
        key: &Bytes,
        time_limit: Duration,
    ) -> Result<bool, ConsumerError> {
        let map = self.map();
        if !map.has(Feature::PartialAcks) {
            return self.nack(token, time_limit).await;
        }
        let position = events::position_of(seq, key, token, find_with_keyspace(&map, token.consumer)?.1.sharding);
        self.settle(token, Call::NackFrom { lease: token.lease, position }, time_limit).await
    }

    /// Makes a batch's lease end `lease` from now. Returns false if the token is stale.
    ///
    /// # Errors
    /// As [`Consumers::ack`].
    pub async fn extend(
        &self,
        token: &BatchToken,
        lease: Duration,
        time_limit: Duration,
    ) -> Result<bool, ConsumerError> {
        self.settle(token, Call::Hold { lease: token.lease, hold_ms: lease.as_millis() as u64 }, time_limit).await
    }

    async fn settle(&self, token: &BatchToken, call: Call, time_limit: Duration) -> Result<bool, ConsumerError> {
        let map = self.map();
        let consumer = find(&map, token.consumer)?;
        let is_own_shard = match map.shards.get(&token.shard) {
            Some(row) => row.keyspace == consumer.keyspace,
            // This node's map may be older than a split.
            None => token.shard >= map.counters.next_shard,
        };
        if token.run < consumer.run || !is_own_shard {
            return Ok(false);
        }
        match self.router.call(consumer.id, token.shard, call, Instant::now() + time_limit).await {
            Ok(answer) => Ok(answer == Answer::Done),
            Err(error) => Err(self.to_error(token.consumer, token.shard, error)),
        }
    }

    /// The consumer's state in every shard that serves keys or still has events to deliver, by shard id. A shard that
    /// does not answer in time is `Unavailable`. Wakes no shard.
    ///
    /// # Errors
    /// The consumer does not exist.
    pub async fn status(&self, id: ConsumerId, time_limit: Duration) -> Result<Vec<ShardStatus>, ConsumerError> {
        let deadline = Instant::now() + time_limit;
        let map = self.map();
        let mut shards = shards_with_changes(&map, find(&map, id)?.keyspace);
        let mut asked: BTreeSet<ShardId> = shards.iter().copied().collect();
        let mut statuses = Vec::new();
        while !shards.is_empty() {
            let responses = self.call_all(id, std::mem::take(&mut shards), Call::Status, deadline).await;
            for (shard, response) in responses {
                match response {
                    Ok(Answer::Status(status, children)) => {
                        statuses.extend(status);
                        shards.extend(children.into_iter().filter(|child| asked.insert(*child)));
                    }
                    Ok(_) => statuses.push(status::unavailable(shard, "its leader gave a wrong answer".to_owned())),
                    Err(error) => statuses.push(status::unavailable(shard, error.to_string())),
                }
            }
        }
        statuses.sort_by_key(|status| status.shard);
        Ok(statuses)
    }

    /// The state of every consumer in the shards that this node delivers. Calls no other node, and wakes no shard.
    pub async fn local_status(&self) -> Vec<(ConsumerId, ShardStatus)> {
        let leader = &self.router.leader;
        let map = self.map();
        let mut statuses = Vec::new();
        for (id, shard) in self.local_shards(&map, |_| true) {
            let Some(replica) = leader.replicas.get(shard.into()) else { continue };
            let Some(consumer) = map.consumers.get(&id) else { continue };
            if let Some(status) = status::shard_status(leader, &self.router.sinks, &replica, consumer).await {
                statuses.push((id, status));
            }
        }
        statuses
    }

    /// The shards for which this node runs a sink's worker, hibernated and sealed ones included. Paused consumers and
    /// those of dropped keyspaces have none.
    pub fn sink_shards(&self) -> Vec<(ConsumerId, ShardId)> {
        let map = self.map();
        self.local_shards(&map, |consumer| consumer.sink.is_some() && delivering(&map, consumer.id).is_some())
    }

    /// Whether the run has yet to scan any of the shard, according to this node's replica.
    pub fn is_before_scan(&self, id: ConsumerId, run: u64, shard: ShardId) -> bool {
        let leader = &self.router.leader;
        let Some(replica) = leader.replicas.get(shard.into()) else { return false };
        let Some(row) = row_of(&replica, id, run) else { return true };
        leader.position(&replica, id, &row).scan.is_some_and(|from| from.is_empty())
    }

    fn local_shards(&self, map: &ClusterMap, is_wanted: impl Fn(&ConsumerRow) -> bool) -> Vec<(ConsumerId, ShardId)> {
        let consumers: Vec<&ConsumerRow> = map.consumers.values().filter(|consumer| is_wanted(consumer)).collect();
        let mut shards = Vec::new();
        if consumers.is_empty() {
            return shards;
        }
        for replica in self.router.leader.replicas.all() {
            for consumer in consumers.iter().filter(|it| it.keyspace == replica.shard().spec().keyspace) {
                let has_row = row_of(&replica, consumer.id, consumer.run).is_some();
                if (has_row || children_of(map, &replica).is_none()) && is_in_charge(&replica) {
                    shards.push((consumer.id, replica.shard_id()));
                }
            }
        }
        shards
    }

    /// Sets or clears the problem that the status shows for a sink's worker on this node.
    pub fn report_sink(&self, id: ConsumerId, shard: ShardId, problem: Option<SinkProblem>) {
        if let Some(consumer) = self.map().consumers.get(&id) {
            self.router.sinks.update((id, shard), consumer.run, |report| report.problem = problem);
        }
    }

    /// Adds to the number of events that a sink's worker on this node has written to the dead-letter keyspace.
    pub fn count_dead_letters(&self, id: ConsumerId, shard: ShardId, count: u64) {
        if let Some(consumer) = self.map().consumers.get(&id) {
            self.router.sinks.update((id, shard), consumer.run, |report| report.dead_letters += count);
        }
    }

    /// Serves a call from another node.
    pub(crate) async fn handle(&self, payload: Bytes) -> Result<Bytes, StorageError> {
        let request = Request::decode(payload)?;
        Ok(wire::encode_response(&self.router.serve(request).await))
    }

    /// Starts the next round of [`Consumers::maintain`] at once.
    pub(crate) fn work(&self) -> Arc<Notify> {
        self.router.leader.work.clone()
    }

    /// One round of the background task.
    pub(crate) async fn maintain(&self) -> StepResult {
        let map = self.map();
        self.polls.lock().retain(|id, _| map.consumers.contains_key(id));
        self.router.forget_ended();
        reconcile::run_round(&self.router).await
    }

    async fn call_all(
        &self,
        id: ConsumerId,
        shards: Vec<ShardId>,
        call: Call,
        deadline: Instant,
    ) -> Vec<(ShardId, Response)> {
        let router = &self.router;
        let call = &call;
        let ask = |shard| async move { (shard, router.call(id, shard, call.clone(), deadline).await) };
        stream::iter(shards).map(ask).buffer_unordered(CONCURRENCY).collect().await
    }

    /// The batch in an answer, if there is one.
    fn to_batch(&self, id: ConsumerId, shard: ShardId, response: Response) -> Result<Option<Batch>, ConsumerError> {
        let answer = response.map_err(|error| self.to_error(id, shard, error))?;
        let Answer::Batch(Some(leased)) = answer else { return Ok(None) };
        let map = self.map();
        let keyspace = find_with_keyspace(&map, id)?.1;
        Ok(Some(events::to_batch(id, keyspace, shard, leased)))
    }

    fn to_error(&self, id: ConsumerId, shard: ShardId, error: ShardError) -> ConsumerError {
        match find(&self.map(), id) {
            Ok(consumer) if error == ShardError::Lost => ConsumerError::Lost { name: consumer.name.clone(), shard },
            Ok(_) => ReadError::NoQuorum { shard, why: error.to_string() }.into(),
            Err(not_found) => not_found,
        }
    }
}

fn find(map: &ClusterMap, id: ConsumerId) -> Result<&ConsumerRow, ConsumerError> {
    map.consumers.get(&id).ok_or_else(|| ConsumerError::NotFound { name: id.to_string() })
}

fn find_with_keyspace(map: &ClusterMap, id: ConsumerId) -> Result<(&ConsumerRow, &KeyspaceRow), ConsumerError> {
    let consumer = find(map, id)?;
    match map.keyspaces.get(&consumer.keyspace) {
        Some(keyspace) if !keyspace.is_dropped() => Ok((consumer, keyspace)),
        Some(_) | None => Err(ConsumerError::KeyspaceDropped { name: consumer.name.clone() }),
    }
}

/// The shards that a fetch asks: none while the consumer is paused.
fn shards_to_fetch(map: &ClusterMap, id: ConsumerId) -> Result<Vec<ShardId>, ConsumerError> {
    let (consumer, keyspace) = find_with_keyspace(map, id)?;
    Ok(if consumer.is_paused { Vec::new() } else { shards_with_changes(map, keyspace.id) })
}

/// The serving shards of a keyspace, and its retired ones.
fn shards_with_changes(map: &ClusterMap, keyspace: KeyspaceId) -> Vec<ShardId> {
    let rows = map.shards.values().filter(|row| row.keyspace == keyspace && row.stage != ShardStage::Pending);
    rows.map(|row| row.shard).collect()
}

fn take_call(options: FetchOptions) -> Call {
    Call::Take { events_max: options.events_max as u64, lease_ms: options.lease.as_millis() as u64 }
}
