//! Faults aimed at the AP shard. Random faults hit whole links, and rarely leave a replica that answers but misses
//! writes, or one that serves with an old map: the states in which hinted handoff and moves can go wrong. Nor do
//! they often last until a node that still takes writes is replaced.

use super::{
    ap::NAME,
    crdt,
    faults::{CutId, between},
};
use crate::sim::{
    actors::{bootstrap::shard_in, cp_client::WorkloadContext},
    env::{network::Filter, rng::SimRng},
};
use kvorum_api::NodeId;
use kvorum_consensus::metadata::{MetadataCommand, OperatorSpec, Origin};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// Share of the moves that replace a node which is cut off.
const REPLACEMENT_PER_MILLE: u32 = 600;

/// Long enough for the node to count as lost, and for its replacement to catch up.
const REPLACEMENT_TIME: Duration = Duration::from_secs(7);

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

const REPLACEMENT_CUT: CutId = 8_000_000;

/// Runs until the clients stop. In worlds whose members change, it moves a replica under these faults.
pub async fn run(seed: u64, workload: WorkloadContext) {
    let mut rng = SimRng::new(seed, "ap nemesis");
    let mut replacements = SimRng::new(seed, "ap replacements");
    while Instant::now() < workload.until {
        sleep(rng.millis(200..1_500)).await;
        let nodes = workload.nodes();
        let Some((node, _)) = workload.network.node(*rng.pick(&nodes)) else { continue };
        let map = node.map();
        let Some(row) = shard_in(&map, NAME) else { continue };
        let holders: Vec<NodeId> = row.replicas.iter().map(|replica| replica.node).collect();
        let free: Vec<NodeId> = nodes.into_iter().filter(|node| !holders.contains(node)).collect();
        let from = *rng.pick(&holders);
        let other = *rng.pick(&holders);
        let to = (workload.scenario.membership.is_some() && !free.is_empty()).then(|| *rng.pick(&free));
        if let Some(to) = to
            && Instant::now() + REPLACEMENT_TIME < workload.until
            && replacements.hits(REPLACEMENT_PER_MILLE)
        {
            drop(node);
            replace_while_cut_off(&workload, from, to).await;
            continue;
        }
        let misses_map = to.is_some() && rng.hits(600);
        let filter = Filter { misses_writes: Some(to.unwrap_or(from)), misses_map: misses_map.then_some(other) };
        workload.trace.event(format_args!("now: {filter:?}"));
        workload.network.set_filter(filter);
        if let Some(to) = to {
            let spec = OperatorSpec::Move { from, to };
            let cause = "the nemesis moves it".to_owned();
            let command = MetadataCommand::Operate { shard: row.shard, spec, origin: Origin::Balance, cause };
            let reply = timeout(COMMAND_TIMEOUT, node.change_metadata(command, COMMAND_TIMEOUT)).await;
            workload.trace.event(format_args!("the AP shard moves from node {from} to node {to}: {reply:?}"));
        }
        drop(node);
        sleep(rng.millis(1_000..3_000)).await;
        workload.network.set_filter(Filter::default());
    }
}

/// Replaces the AP replicas on `from` as the balancer does after `replace_after`, while its clients go on writing.
async fn replace_while_cut_off(workload: &WorkloadContext, from: NodeId, to: NodeId) {
    let until = Instant::now() + REPLACEMENT_TIME;
    workload.trace.event(format_args!("now: node {from} is cut off, and is replaced by node {to}"));
    workload.network.cut(REPLACEMENT_CUT, between(&[from], &workload.nodes()));
    // The other faults of the run make many commands fail.
    while Instant::now() + COMMAND_TIMEOUT < until {
        for name in [NAME, crdt::NAME] {
            let Some((node, _)) = workload.network.node(to) else { break };
            let map = node.map();
            let Some(shard) = shard_in(&map, name).map(|row| row.shard) else { continue };
            if map.operator_of(shard).is_some() || map.replica_on(shard, from).is_none() {
                continue;
            }
            let spec = OperatorSpec::Move { from, to };
            let cause = "the nemesis replaces it".to_owned();
            let command = MetadataCommand::Operate { shard, spec, origin: Origin::Repair, cause };
            let reply = timeout_at(until, node.change_metadata(command, COMMAND_TIMEOUT)).await;
            workload.trace.event(format_args!("the replacement in shard {shard}: {reply:?}"));
        }
        sleep(RETRY_INTERVAL).await;
    }
    sleep_until(until).await;
    workload.network.heal(REPLACEMENT_CUT);
}
