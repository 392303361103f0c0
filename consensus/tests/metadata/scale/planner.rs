//! The planner and the balancer on one map. Replicas are modelled: every operator succeeds before the next round.

use super::{Size, assert_replaced, cpu_time, forget, limits, replicas_on};
use kvorum_api::{NodeId, OperatorId};
use kvorum_consensus::metadata::{
    BootstrapConfig, ClusterMap, MetadataCommand, OperatorResult,
    plan::{Plan, plan, plan_bootstrap},
    scheduler::{ClusterStats, balance},
};
use std::{collections::BTreeSet, time::Duration};

/// Exceeded only if the balancer never finishes.
const ROUNDS_MAX: u32 = 20_000;

/// Rounds over which the CPU time of an idle one is averaged.
const IDLE_ROUNDS: u32 = 10;

#[derive(Default)]
struct Model {
    map: ClusterMap,
    stats: ClusterStats,
}

impl Model {
    fn new(size: Size) -> Model {
        let mut model = Model::default();
        let config = BootstrapConfig { nodes: size.node_rows(), keyspaces: Vec::new() };
        model.commit(plan_bootstrap(&config, 0).expect("a valid configuration"));
        for command in size.create_commands() {
            model.execute(&command);
        }
        let shards = model.map.shards.keys().copied().collect();
        model.execute(&MetadataCommand::ShardsReady { shards });
        model
    }

    fn commit(&mut self, planned: Plan) {
        self.map.revision += planned.edits.len() as u64;
        for edit in planned.edits {
            self.map.apply(edit);
        }
    }

    fn execute(&mut self, command: &MetadataCommand) {
        let lost = self.stats.lost.keys().copied().collect();
        let planned = plan(&self.map, command, 0, &lost).unwrap_or_else(|error| panic!("{command:?}: {error}"));
        self.commit(planned);
    }

    /// Runs balancer rounds until one proposes nothing.
    fn settle(&mut self, what: &str) {
        let serial = self.map.counters.serial;
        let mut slowest = Duration::ZERO;
        for round in 0..ROUNDS_MAX {
            let before = cpu_time();
            let commands = balance(&self.map, &self.stats, limits().balance).commands;
            slowest = slowest.max(cpu_time() - before);
            let changes = self.map.counters.serial - serial;
            if commands.is_empty() {
                println!("{what}: {round} rounds, {changes} map changes; the slowest round took {slowest:.1?} of CPU");
                return;
            }
            if round % 100 == 99 {
                println!("  {what}: {changes} map changes so far");
            }
            for command in &commands {
                self.execute(command);
            }
            self.finish_operators();
        }
        panic!("{what}: the balancer still has work after {ROUNDS_MAX} rounds");
    }

    fn finish_operators(&mut self) {
        let open: Vec<OperatorId> = self.map.operators.values().filter(|row| row.is_open()).map(|row| row.id).collect();
        for operator in open {
            self.execute(&MetadataCommand::OperatorEnded { operator, result: OperatorResult::Done });
        }
    }

    fn report_idle_round(&self) {
        let before = cpu_time();
        for _ in 0..IDLE_ROUNDS {
            assert!(balance(&self.map, &self.stats, limits().balance).commands.is_empty());
        }
        println!("an idle balancer round: {:.1?} of CPU", (cpu_time() - before) / IDLE_ROUNDS);
    }

    /// Checks that every shard is in three zones, and that the nodes of `zone` differ by at most one replica.
    fn assert_even(&self, zone: &str) {
        let map = &self.map;
        for row in map.shards.values() {
            let zones: BTreeSet<&str> = row.replicas.iter().map(|replica| map.zone_of(replica.node)).collect();
            assert_eq!(zones.len(), 3, "{row:?}");
        }
        let load = |node: NodeId| replicas_on(map, node) + map.metadata.iter().filter(|row| row.node == node).count();
        let loads: Vec<usize> = map.nodes.values().filter(|row| row.zone == zone).map(|row| load(row.node)).collect();
        let lowest = loads.iter().min().expect("the zone has nodes");
        assert!(loads.iter().all(|load| *load <= lowest + 1), "uneven replica counts: {loads:?}");
    }
}

/// Forgets a dead node, and then adds an empty one to its zone.
pub(super) fn run(size: Size) {
    println!("\nplanner and balancer, {size:?}");
    let mut model = Model::new(size);
    model.settle("balancing the new keyspaces");
    model.report_idle_round();
    println!("the map, which each node writes at a change: {} bytes", model.map.encode().len());

    let victim = size.victim();
    let zone = model.map.zone_of(victim).to_owned();
    let replicas = replicas_on(&model.map, victim);
    model.stats.lost.insert(victim, Duration::ZERO);
    model.execute(&forget(victim));
    model.settle(&format!("rebuilding the {replicas} replicas of a dead node"));
    assert_replaced(&model.map, victim);

    model.stats.lost.clear();
    let client = "new:7101".to_owned();
    let peer = "new:7201".to_owned();
    model.execute(&MetadataCommand::Join { directory: 1, client, peer, zone: zone.clone() });
    model.settle("filling a new node");
    model.assert_even(&zone);
}
