//! Requests the splits of the fault schedule, and cancels some of them at once.
//!
//! A refusal is no violation: the shard may be busy, or the node's map old.

use super::cp_client::WorkloadContext;
use crate::{
    sim::{env::rng::SimRng, world::World},
    workload::txn::split_point,
};
use bytes::Bytes;
use kvorum_api::{Mode, PlacementRange, Sharding};
use kvorum_consensus::{
    Node,
    metadata::{ClusterMap, MetadataCommand, Origin, ShardRow, SplitRequest},
};
use std::time::Duration;
use tokio::time::sleep;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// Shards that are tried until one accepts the split.
const ATTEMPTS_MAX: usize = 3;

const CANCELLED_PER_MILLE: u32 = 150;

/// Share of splits in the initial keyspaces, which the workloads use. The others are dropped now and then.
const INITIAL_PER_MILLE: u32 = 850;

/// A hash shard with fewer of the 65,536 hashes is not split, so that the final checks find a key for each.
const HASHES_MIN: u64 = 2_048;

impl World {
    /// Asks a random node for a split. `draw` seeds its choices.
    pub(crate) fn request_split(&mut self, draw: u64, ctx: &WorkloadContext) {
        let mut rng = SimRng::new(draw, "splitter");
        let running: Vec<_> = ctx.nodes().into_iter().filter_map(|id| self.network.node(id)).collect();
        if running.is_empty() {
            return;
        }
        let (node, boot) = rng.pick(&running).clone();
        let ctx = ctx.clone();
        self.background.spawn(async move {
            tokio::select! {
                biased;
                () = boot.ended() => {}
                () = split(&node, &mut rng, &ctx) => {}
            }
        });
    }
}

async fn split(node: &Node, rng: &mut SimRng, ctx: &WorkloadContext) {
    for _ in 0..ATTEMPTS_MAX {
        let Some(request) = draw_request(&node.map(), rng, ctx) else { continue };
        ctx.trace.event(format_args!("the splitter requests {request:?}"));
        let result = node.metadata().split_shard(request, COMMAND_TIMEOUT).await;
        ctx.trace.event(format_args!("the splitter gets {result:?}"));
        let Ok(reply) = result else { continue };
        let Some(operator) = reply.operator else {
            return ctx.report_violation("a split was planned, but the reply does not name its operator".to_owned());
        };
        if rng.hits(CANCELLED_PER_MILLE) {
            sleep(rng.millis(0..20)).await;
            let result = node.change_metadata(MetadataCommand::CancelOperator { operator }, COMMAND_TIMEOUT).await;
            ctx.trace.event(format_args!("the splitter cancels operator {operator}: {result:?}"));
        }
        return;
    }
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
    let keyspace = *rng.pick(&keyspaces);
    let at = match keyspace.sharding {
        Sharding::Range => Bytes::from(split_point(rng.any())),
        Sharding::Hash => Bytes::copy_from_slice(&(rng.any() as u16).to_be_bytes()),
    };
    let row: &ShardRow = map.shard_of(keyspace.id, &at)?;
    let at = match keyspace.sharding {
        Sharding::Range => Some(at),
        Sharding::Hash if hash_count(&row.range) < HASHES_MIN => return None,
        Sharding::Hash => None,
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
