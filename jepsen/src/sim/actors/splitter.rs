//! Requests the splits of the fault schedule, cancels some of them at once, and races their seals with writes.
//!
//! A refusal is no violation: the shard may be busy, or the node's map old. The request is then repeated, so that
//! shards split under heavy faults too.

use super::{cp_client::WorkloadContext, probe};
use crate::{
    sim::{
        env::{network::Boot, rng::SimRng},
        world::World,
    },
    workload::{feed::CONSUMED, txn::split_point},
};
use bytes::Bytes;
use kvorum_api::{Mode, PlacementRange, ShardId, Sharding};
use kvorum_consensus::{
    Node, Replicator, RequestContext,
    metadata::{ClusterMap, MetadataCommand, Origin, ShardRow, SplitRequest},
    replicator::Role,
};
use kvorum_storage::{Condition, Operation, WriteCommand};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// How long nodes and shards are tried until one accepts the split.
const RETRY_TIME: Duration = Duration::from_secs(5);

const CANCELLED_PER_MILLE: u32 = 150;

/// Share of splits in the initial keyspaces, which the workloads use. The others are dropped now and then.
const INITIAL_PER_MILLE: u32 = 850;

/// Share of splits that go to the keyspace of the consumers, if there is one.
const CONSUMED_PER_MILLE: u32 = 400;

/// A hash shard with fewer of the 65,536 hashes is not split, so that the final checks find a key for each.
const HASHES_MIN: u64 = 2_048;

/// How long, and with how many writes, a split is raced.
const RACE_TIME: Duration = Duration::from_secs(1);
const RACING_WRITES_MAX: usize = 6;

impl World {
    /// Asks random nodes for a split. `draw` seeds its choices.
    pub(crate) fn request_split(&mut self, draw: u64, ctx: &WorkloadContext) {
        let mut rng = SimRng::new(draw, "splitter");
        let ctx = ctx.clone();
        let until = ctx.until.min(Instant::now() + RETRY_TIME);
        self.background.spawn(async move {
            while Instant::now() < until {
                if let Some((node, boot)) = ctx.network.node(*rng.pick(&ctx.nodes()))
                    && boot.run(split(&node, &mut rng, &ctx)).await == Some(true)
                {
                    return;
                }
                sleep(rng.millis(0..300)).await;
            }
        });
    }
}

/// Returns whether the split was accepted.
async fn split(node: &Node, rng: &mut SimRng, ctx: &WorkloadContext) -> bool {
    let Some(request) = draw_request(&node.map(), rng, ctx) else { return false };
    ctx.trace.event(format_args!("the splitter requests {request:?}"));
    let shard = request.shard;
    let result = node.metadata().split_shard(request, COMMAND_TIMEOUT).await;
    ctx.trace.event(format_args!("the splitter gets {result:?}"));
    let Ok(reply) = result else { return false };
    let Some(operator) = reply.operator else {
        ctx.report_violation("a split was planned, but the reply does not name its operator".to_owned());
        return true;
    };
    if rng.hits(CANCELLED_PER_MILLE) {
        sleep(rng.millis(0..20)).await;
        let result = node.change_metadata(MetadataCommand::CancelOperator { operator }, COMMAND_TIMEOUT).await;
        ctx.trace.event(format_args!("the splitter cancels operator {operator}: {result:?}"));
    }
    race_seal(node, shard, ctx).await;
    true
}

/// Writes to a shard whenever its leader has an entry in flight, until the split has ended. A write then follows the
/// seal in the log, which other clients achieve only by luck. The invariants of splits check that it has no effect.
async fn race_seal(node: &Node, shard: ShardId, ctx: &WorkloadContext) {
    let Some(key) = probe::unused_key(&node.map(), shard) else { return };
    let until = Instant::now() + RACE_TIME;
    let mut writes = 0;
    while writes < RACING_WRITES_MAX && Instant::now() < until && node.map().operator_of(shard).is_some() {
        let Some((leader, boot)) = busy_leader(shard, ctx) else {
            sleep(Duration::from_millis(1)).await;
            continue;
        };
        writes += 1;
        let put = Operation::Put {
            key: key.clone(),
            value: Bytes::from_static(b"race"),
            ttl_ms: None,
            condition: Condition::Always,
            return_previous: false,
        };
        let command = WriteCommand { request: None, principal: None, operations: vec![put] };
        let context = RequestContext { timeout: RACE_TIME, ..RequestContext::default() };
        let is_written = tokio::select! {
            biased;
            () = boot.ended() => false,
            result = leader.write(command, context) => result.is_ok(),
        };
        ctx.trace.event(format_args!("the splitter's write to shard {shard} is acknowledged: {is_written}"));
    }
}

/// The shard's leader, if it has logged an entry and not applied it yet.
fn busy_leader(shard: ShardId, ctx: &WorkloadContext) -> Option<(Arc<dyn Replicator>, Boot)> {
    for id in ctx.nodes() {
        let Some((node, boot)) = ctx.network.node(id) else { continue };
        let Some(replicator) = node.replicator(shard) else { continue };
        let status = replicator.status();
        let applied = status.state.applied.position.map_or(0, |position| position.index);
        if status.role == Role::Leader && status.last_log_index > applied {
            return Some((replicator, boot));
        }
    }
    None
}

fn draw_request(map: &ClusterMap, rng: &mut SimRng, ctx: &WorkloadContext) -> Option<SplitRequest> {
    let wants_initial = rng.hits(INITIAL_PER_MILLE);
    let mut keyspaces = Vec::new();
    for row in map.keyspaces.values() {
        let is_initial = ctx.scenario.keyspaces.iter().any(|(name, _)| *name == row.name);
        if row.mode == Mode::Cp && is_initial == wants_initial {
            keyspaces.push(row);
        }
    }
    if keyspaces.is_empty() {
        return None;
    }
    let keyspace = match map.keyspace(CONSUMED) {
        Some(consumed) if rng.hits(CONSUMED_PER_MILLE) => consumed,
        _ => *rng.pick(&keyspaces),
    };
    let at = match keyspace.sharding {
        Sharding::Range => Bytes::from(split_point(rng.any())),
        Sharding::Hash | Sharding::Partitioned(_) => Bytes::copy_from_slice(&(rng.any() as u16).to_be_bytes()),
    };
    let row: &ShardRow = map.shard_of(keyspace.id, &at)?;
    let at = match keyspace.sharding {
        Sharding::Range => Some(at),
        Sharding::Hash | Sharding::Partitioned(_) if hash_count(&row.range) < HASHES_MIN => return None,
        Sharding::Hash | Sharding::Partitioned(_) => None,
    };
    Some(SplitRequest { shard: row.shard, at, origin: Origin::User, cause: "simulated request".to_owned() })
}

fn hash_count(range: &PlacementRange) -> u64 {
    let hash = |bound: &[u8]| match bound {
        [high, low, ..] => u64::from(u16::from_be_bytes([*high, *low])),
        _ => 0,
    };
    range.end.as_deref().map_or(1 << 16, hash) - hash(&range.start)
}
