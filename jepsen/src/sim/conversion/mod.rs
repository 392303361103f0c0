//! The conversion workload: one keyspace changes its mode and shards again and again, under clients and aimed faults.
//!
//! The nodes drive each conversion themselves. A pause lasts milliseconds, so the clients and the faults wait for one.
//!
//! **Invariant.** Across all conversions, registers are linearizable and increments count once. No old replica serves a
//! read that began after the swap, and every new shard is sealed before it. After healing, no conversion stays open,
//! and at least one has completed.

mod client;
mod converter;
mod faults;

use super::{
    actors::{cp_client::WorkloadContext, probe},
    env::{network::Boot, rng::SimRng},
    rare_states::RareState,
    scenario::{
        conversions::{ConversionScenario, NAME},
        faults::Fault,
        features::Feature,
    },
    verdict::run_checks_on_events,
    world::{CONVERGE_TIMEOUT, World},
};
use crate::history::{Record, RecordKind, Value};
use client::{ConversionClient, is_counter};
use futures::future::{join_all, select_all};
use kvorum_api::{KeyspaceId, Mode, NodeId, ReadLevel, ShardId};
use kvorum_consensus::{
    RequestContext,
    metadata::{ClusterMap, KeyspaceRow},
};
use parking_lot::Mutex;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, mpsc},
    task::JoinSet,
    time::{sleep, timeout},
};

/// The history of the registers.
pub const REGISTER_FILE: &str = "converted-registers.jsonl";
const COUNTER_FILE: &str = "converted-counters.jsonl";

/// Above the ids of all other clients.
const FIRST_CLIENT: u64 = 7_000;
const CLIENTS: u64 = 6;

/// Share of a conversion's requests that arrive twice, in runs without other workloads.
const REPLAYED_PER_MILLE: u32 = 250;

/// How soon the map of a restarted node is watched, and how long an old replica gets to answer.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// What the actors of the workload share.
struct Shared {
    ctx: WorkloadContext,
    scenario: ConversionScenario,
    /// The newest map that a node was seen with. It has the keyspace.
    map: Mutex<Arc<ClusterMap>>,
    /// Notified when the first node learns of a pause.
    paused: Notify,
    /// The invocation and the completion of each operation.
    operations: Mutex<Vec<[Record; 2]>>,
}

impl Shared {
    fn map(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.map.lock())
    }

    /// The keyspace that has the name now.
    fn row(&self) -> KeyspaceRow {
        self.map().keyspace(NAME).expect("only maps with the keyspace are kept").clone()
    }

    fn report_old_read(&self, node: NodeId, keyspace: KeyspaceId) {
        self.ctx
            .report_violation(format!("conversion: node {node} served a read of keyspace {keyspace} after its swap"));
    }
}

/// The workload while it runs.
pub struct ConversionWorkload {
    shared: Arc<Shared>,
    /// Outlives the clients.
    background: JoinSet<()>,
}

impl ConversionWorkload {
    /// Starts the actors, if the scenario has conversions. The caller injects what they send to `aimed`.
    pub fn start(
        clients: &mut JoinSet<()>,
        seed: u64,
        ctx: &WorkloadContext,
        aimed: mpsc::Sender<Fault>,
    ) -> Option<Self> {
        let shared = Arc::new(Shared {
            scenario: ctx.scenario.conversions.clone()?,
            ctx: ctx.clone(),
            map: Mutex::new(newest_map(ctx)?),
            paused: Notify::new(),
            operations: Mutex::default(),
        });
        if ctx.scenario.has(Feature::ConversionsOnly) {
            ctx.network.replay_conversions(REPLAYED_PER_MILLE);
        }
        for id in FIRST_CLIENT..FIRST_CLIENT + CLIENTS {
            clients.spawn(ConversionClient::new(id, seed, Arc::clone(&shared)).run());
        }
        clients.spawn(converter::run(SimRng::new(seed, "converter"), Arc::clone(&shared)));
        clients.spawn(faults::run(SimRng::new(seed, "conversion faults"), Arc::clone(&shared), aimed));
        let mut background = JoinSet::new();
        background.spawn(watch_maps(Arc::clone(&shared)));
        Some(ConversionWorkload { shared, background })
    }
}

fn newest_map(ctx: &WorkloadContext) -> Option<Arc<ClusterMap>> {
    let maps = ctx.nodes().into_iter().filter_map(|id| Some(ctx.network.node(id)?.0.map()));
    maps.max_by_key(|map| map.revision)
}

/// Follows the newest map until dropped, and acts on each step of a conversion in the millisecond of its commit.
async fn watch_maps(shared: Arc<Shared>) {
    let ctx = &shared.ctx;
    let mut boots_at_pause: Vec<Boot> = Vec::new();
    loop {
        let Some(map) = newest_map(ctx).filter(|map| map.revision > shared.map().revision) else {
            wait_for_map(ctx).await;
            continue;
        };
        let Some(after) = map.keyspace(NAME) else {
            return ctx.report_violation(format!("conversion: the map of revision {} lacks {NAME}", map.revision));
        };
        let before = shared.row();
        *shared.map.lock() = Arc::clone(&map);
        if let Some(state) = step_between(&before, after) {
            ctx.trace.event(format_args!("{state}: keyspace {} has {:?}", after.id, after.options.convert));
            ctx.trace.reach(state);
        }
        if after.is_paused() && !before.is_paused() {
            boots_at_pause = ctx.nodes().into_iter().filter_map(|id| Some(ctx.network.node(id)?.1)).collect();
            shared.paused.notify_waiters();
        }
        if after.id != before.id {
            // A restarted replica may have yet to apply its seal again.
            if boots_at_pause.len() == ctx.nodes().len() && boots_at_pause.iter().all(Boot::is_running) {
                check_seals(ctx, &map, before.id, after);
            }
            let mut reads = Vec::new();
            for shard in map.shards_of(before.id) {
                for replica in &shard.replicas {
                    reads.push(read_old_replica(&shared, &before, shard.shard, replica.node));
                }
            }
            join_all(reads).await;
        }
    }
}

async fn wait_for_map(ctx: &WorkloadContext) {
    let mut changes = Vec::new();
    for id in ctx.nodes() {
        let Some((node, _)) = ctx.network.node(id) else { continue };
        let mut maps = node.watch_map();
        changes.push(Box::pin(async move { maps.changed().await }));
    }
    if changes.is_empty() {
        sleep(WATCH_INTERVAL).await;
    } else {
        let _ = timeout(WATCH_INTERVAL, select_all(changes)).await;
    }
}

fn step_between(before: &KeyspaceRow, after: &KeyspaceRow) -> Option<RareState> {
    if after.id != before.id {
        return Some(match (before.mode, after.mode) {
            (Mode::Cp, Mode::Ap) => RareState::ConversionToAp,
            (Mode::Ap, Mode::Cp) => RareState::ConversionToCp,
            _ => RareState::Resharding,
        });
    }
    if before.is_converting() && !after.is_converting() {
        return Some(RareState::CancelledConversion);
    }
    if before.is_paused() && !after.is_paused() { Some(RareState::ResumedConversion) } else { None }
}

/// A history shows a missing seal only if a late batch or a slow clock follows the swap at once.
fn check_seals(ctx: &WorkloadContext, map: &ClusterMap, old_id: KeyspaceId, new: &KeyspaceRow) {
    let Some(old) = map.keyspaces.get(&old_id) else { return };
    for row in map.shards_of(new.id) {
        let fence_on = |id| {
            let (node, _) = ctx.network.node(id)?;
            match new.mode {
                Mode::Cp => Some(node.replica(row.shard)?.shard().fence()),
                Mode::Ap => Some(node.replicas().ap_replica(row.shard)?.fence()),
            }
        };
        let is_unsealed = |id| fence_on(id).is_some_and(|fence| fence <= old.options.convert.fence);
        if row.replicas.iter().all(|replica| is_unsealed(replica.node)) {
            ctx.report_violation(format!("conversion: shard {} took over before it was sealed", row.shard));
        }
    }
}

/// The level at which a replica answers alone.
fn weakest_level(mode: Mode) -> ReadLevel {
    match mode {
        Mode::Cp => ReadLevel::Local,
        Mode::Ap => ReadLevel::One,
    }
}

/// Most nodes do not know of the swap yet, so only the replica's own fence can refuse this read.
async fn read_old_replica(shared: &Shared, old: &KeyspaceRow, shard: ShardId, id: NodeId) {
    let Some((node, boot)) = shared.ctx.network.node(id) else { return };
    let Some(replica) = node.replicator(shard) else { return };
    let Some(key) = probe::unused_key(&shared.map(), shard) else { return };
    let context = RequestContext { timeout: WATCH_INTERVAL, ..RequestContext::default() };
    if let Some(Ok(_)) = boot.run(replica.get(key, weakest_level(old.mode), context)).await {
        shared.report_old_read(id, old.id);
    }
}

impl World {
    /// Reads every key and checks the history. The cluster must be quiescent, and is so again afterwards.
    pub(in crate::sim) async fn finish_conversions(&mut self) {
        let Some(ConversionWorkload { shared, mut background }) = self.conversions.take() else { return };
        if !self.has_converted() {
            background.spawn(converter::convert_once(SimRng::new(self.seed, "last conversion"), Arc::clone(&shared)));
            if !self.wait_until(CONVERGE_TIMEOUT, World::has_converted).await {
                let state = shared.row().options.convert;
                return self.report_violation(format!("conversion: none completes in a healthy cluster: {state:?}"));
            }
            self.wait_for_quiescence().await;
        }
        let keys: BTreeSet<String> = shared.operations.lock().iter().filter_map(|[it, _]| it.key.clone()).collect();
        let mut last = ConversionClient::new(FIRST_CLIENT + CLIENTS, self.seed, Arc::clone(&shared));
        if let Some(key) = last.first_unserved(keys).await {
            self.report_violation(format!("conversion: {key} is not served after healing"));
        }
        let operations = std::mem::take(&mut *shared.operations.lock());
        let (counters, registers): (Vec<_>, Vec<_>) =
            operations.into_iter().partition(|[it, _]| it.key.as_deref().is_some_and(is_counter));
        for (file, check, operations) in [(REGISTER_FILE, "register", registers), (COUNTER_FILE, "counter", counters)] {
            let events = to_events(operations);
            let mut violations = Vec::new();
            run_checks_on_events(events.clone(), &[check], &mut violations);
            for violation in violations {
                self.report_violation(format!("conversion: {violation}"));
            }
            self.feed_histories.push((file, events));
        }
    }

    fn has_converted(&self) -> bool {
        self.observer.newest_map().and_then(|map| map.keyspace(NAME)).is_some_and(|row| row.origin() != row.id)
    }
}

/// In time order. An unknown put that no read shows is left out: it explains nothing, and would double the search.
fn to_events(mut operations: Vec<[Record; 2]>) -> Vec<Record> {
    let shown: BTreeSet<Value> = operations.iter().map(|[_, completion]| completion.value.clone()).collect();
    operations.retain(|[invocation, completion]| {
        invocation.operation != "write" || completion.kind != RecordKind::Info || shown.contains(&invocation.value)
    });
    let mut events: Vec<Record> = operations.into_iter().flatten().collect();
    events.sort_by_key(|event| event.time_ns);
    events
}
