//! The last phase of some runs: a majority of the nodes is lost for good, and the rest is recovered.
//!
//! Before the loss the replicas agree, so the recovery has no reason to lose a row of which a copy survives. Replicas
//! may be moving or leaving when the nodes are lost, and a survivor may lose power during the recovery.
//!
//! **Invariant.** The recovery ends, every shard takes writes again, and every key with a surviving replica reads as
//! before.

use super::{
    actors::{
        bootstrap::shard_in,
        cp_client::{Client, WorkloadContext},
        probe,
    },
    env::rng::SimRng,
    history::Record,
    rare_states::RareState,
    scenario::{RECOVER_AFTER, ap, faults::healing},
    world::{CONVERGE_TIMEOUT, World},
};
use bytes::Bytes;
use futures::future::select_all;
use kvorum_api::{NodeId, ReadLevel, ShardId, WriteAck};
use kvorum_consensus::{
    RequestContext,
    metadata::{ClusterMap, KeyspaceSpec, MetadataCommand, OperatorSpec, Origin},
    recovery::ShardRecoverability,
};
use kvorum_storage::{Condition, Operation, WriteCommand};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The key and the value of the AP row that must survive.
const AP_ROW: Bytes = Bytes::from_static(b"recovered");

impl World {
    pub(super) async fn run_recovery(&mut self, ctx: &WorkloadContext) {
        let mut rng = SimRng::new(self.seed, "recovery");
        self.inject_all(healing(&ctx.nodes()), ctx);
        self.wait_for_quiescence().await;
        let Some(map) = self.observer.newest_map().cloned() else { return };
        let ap_shard = shard_in(&map, ap::NAME).map(|row| row.shard);
        if let Some(shard) = ap_shard {
            self.write_ap_row(shard).await;
            // With interval durability, the row is on the disks only after a while.
            self.check_until(Instant::now() + RETRY_INTERVAL).await;
        }
        // The cluster's layout must survive, and its metadata must lose the majority.
        let mut nodes = ctx.nodes();
        rng.shuffle(&mut nodes);
        nodes.sort_by_key(|node| map.metadata.iter().all(|row| row.node != *node));
        if map.metadata.len() < 3 {
            return;
        }
        let coordinator = nodes[0];
        let lost: BTreeSet<NodeId> = nodes[1..].iter().copied().take(nodes.len() / 2 + 1).collect();
        self.begin_moves(&map, coordinator, &lost, &mut rng).await;
        if let Some(shard) = ap_shard
            && rng.hits(400)
        {
            self.begin_shrinking(shard, coordinator).await;
        }
        self.check_invariants();
        let Some(map) = self.observer.newest_map().cloned() else { return };
        self.trace.event(format_args!("now: nodes {lost:?} are lost for good"));
        for id in &lost {
            self.cut_power(*id);
            self.machines.remove(id);
        }
        self.members.current.lock().retain(|id| !lost.contains(id));
        self.observer.on_recovery();
        self.check_until(Instant::now() + RECOVER_AFTER + RETRY_INTERVAL).await;
        self.check_plan(coordinator, &lost).await;
        if rng.hits(500) {
            let victim = *rng.pick(&ctx.nodes());
            // With an old map and no majority to update it, a survivor would not know the lost nodes' ids.
            self.machine(victim).persist_maps();
            if timeout(rng.millis(1..20), self.recover(coordinator, &lost)).await.is_err() {
                self.trace.reach(RareState::InterruptedRecovery);
            }
            self.cut_power(victim);
            self.start(victim);
        }
        if timeout(CONVERGE_TIMEOUT, self.recover(coordinator, &lost)).await.is_err() {
            return self
                .report_violation(format!("recovery without {lost:?} does not end within {CONVERGE_TIMEOUT:?}"));
        }
        self.trace.reach(RareState::UnsafeRecovery);
        let has_copy = |shard| map.replicas_of(shard).iter().any(|row| row.is_member() && !lost.contains(&row.node));
        let mut expected = self.final_reads.clone();
        expected.retain(|Record { key, .. }| {
            let placement = map.keyspaces.get(&key.keyspace).map(|row| row.sharding.placement_key(&key.name));
            placement
                .and_then(|placement| map.shard_of(key.keyspace, &placement))
                .is_some_and(|row| has_copy(row.shard))
        });
        self.check_cp_shards(ctx, &map, expected).await;
        if let Some(shard) = ap_shard.filter(|shard| has_copy(*shard)) {
            self.read_ap_row(shard).await;
            self.write_ap_row(shard).await;
        }
    }

    /// Begins to move some replicas away from the nodes that will be lost, and leaves the moves unfinished.
    async fn begin_moves(&self, map: &ClusterMap, contact: NodeId, lost: &BTreeSet<NodeId>, rng: &mut SimRng) {
        let Some((node, _)) = self.network.node(contact) else { return };
        for row in map.serving_shards() {
            let Some(from) = row.replicas.iter().map(|it| it.node).find(|id| lost.contains(id)) else { continue };
            let Some(to) = map.nodes.keys().find(|id| map.replica_on(row.shard, **id).is_none()) else { continue };
            if rng.hits(300) {
                let spec = OperatorSpec::Move { from, to: *to };
                let cause = "simulated request".to_owned();
                let command = MetadataCommand::Operate { shard: row.shard, spec, origin: Origin::User, cause };
                let reply = node.change_metadata(command, REQUEST_TIMEOUT).await;
                self.trace.event(format_args!("shard {} moves from node {from} to node {to}: {reply:?}", row.shard));
            }
        }
        sleep(rng.millis(0..300)).await;
    }

    /// Begins to reduce the AP shard to one replica, by removing that of a survivor.
    async fn begin_shrinking(&self, shard: ShardId, survivor: NodeId) {
        let Some((node, _)) = self.network.node(survivor) else { return };
        let spec = KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::default() };
        let alter = MetadataCommand::AlterKeyspace { name: ap::NAME.to_owned(), spec };
        let spec = OperatorSpec::Remove(survivor);
        let cause = "simulated request".to_owned();
        for command in [alter, MetadataCommand::Operate { shard, spec, origin: Origin::User, cause }] {
            let reply = node.change_metadata(command, REQUEST_TIMEOUT).await;
            self.trace.event(format_args!("shard {shard} shrinks: {reply:?}"));
        }
    }

    /// An administrator decides by the plan, and a recovery is refused if that shows no loss.
    async fn check_plan(&self, coordinator: NodeId, lost: &BTreeSet<NodeId>) {
        let Some((node, _)) = self.network.node(coordinator) else { return };
        let Ok(plan) = node.plan_recovery(lost).await else { return };
        let map = node.map();
        for row in map.serving_shards().filter(|row| map.operator_of(row.shard).is_none()) {
            let survivors = row.replicas.iter().filter(|replica| !lost.contains(&replica.node)).count();
            let assessed = plan.assessments.iter().find(|it| it.shard == row.shard);
            let is_reported = assessed.is_some_and(|it| it.recoverability != ShardRecoverability::HasMajority);
            if survivors <= row.replicas.len() / 2 && !is_reported {
                self.report_violation(format!("the recovery plan overlooks the lost majority of shard {}", row.shard));
            }
        }
    }

    /// Repeats the command, as an administrator would, until the map records it.
    async fn recover(&self, coordinator: NodeId, lost: &BTreeSet<NodeId>) {
        while let Some((node, _)) = self.network.node(coordinator)
            && !node.map().fenced_nodes().is_superset(lost)
        {
            let result = node.recover(lost, true, REQUEST_TIMEOUT).await;
            self.trace.event(format_args!("node {coordinator} recovers: {result:?}"));
            if result.is_ok() {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn check_cp_shards(&self, ctx: &WorkloadContext, map: &ClusterMap, expected: Vec<Record>) {
        for shard in probe::writable_shards(map, &self.scenario) {
            let writers = ctx.nodes().into_iter().map(|id| Box::pin(probe::commit(ctx, id, shard)));
            if timeout(CONVERGE_TIMEOUT, select_all(writers)).await.is_err() {
                return self.report_violation(format!("shard {shard} takes no write after the recovery"));
            }
        }
        let mut reader = Client::new(self.scenario.clients + 1, self.seed, ctx.clone());
        for before in expected {
            match reader.final_read(&before.key).await {
                Ok(after) if after.result == before.result => {}
                Ok(after) => self.report_violation(format!("the recovery has changed a row: {before}, then {after}")),
                Err(why) => return self.report_violation(format!("after the recovery: {why}")),
            }
        }
    }

    async fn write_ap_row(&self, shard: ShardId) {
        let deadline = Instant::now() + CONVERGE_TIMEOUT;
        while Instant::now() < deadline {
            for (_, node) in self.running() {
                let Some(replica) = node.replicator(shard) else { continue };
                let condition = Condition::Always;
                let put =
                    Operation::Put { key: AP_ROW, value: AP_ROW, ttl_ms: None, condition, return_previous: false };
                let command = WriteCommand { request: None, principal: None, operations: vec![put] };
                let context = RequestContext { timeout: RETRY_INTERVAL, ack: WriteAck::All, ..Default::default() };
                match replica.write(command, context).await {
                    Ok(_) => return,
                    Err(error) => self.trace.event(format_args!("the write to AP shard {shard} fails: {error}")),
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
        self.report_violation(format!("recovery: AP shard {shard} takes no write at all its replicas"));
    }

    async fn read_ap_row(&self, shard: ShardId) {
        let deadline = Instant::now() + CONVERGE_TIMEOUT;
        while Instant::now() < deadline {
            for (_, node) in self.running() {
                let Some(replica) = node.replicator(shard) else { continue };
                let context = RequestContext { timeout: RETRY_INTERVAL, ..Default::default() };
                match replica.get(AP_ROW, ReadLevel::Quorum, context).await {
                    Ok(found) if found.entry.is_some() => return,
                    Ok(_) => return self.report_violation(format!("the recovery has lost a row of AP shard {shard}")),
                    Err(error) => self.trace.event(format_args!("the read of AP shard {shard} fails: {error}")),
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
        self.report_violation(format!("AP shard {shard} answers no quorum read after the recovery"));
    }
}
