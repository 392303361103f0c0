//! Tests that the balancer terminates and reaches a valid placement.

use super::*;
use crate::metadata::{
    BootstrapConfig, ClusterMap, KeyspaceSpec, NodeRow, OperatorResult, Row, RowEdit, ShardRow,
    plan::{Plan, plan_bootstrap},
};
use kvorum_api::{ReplicaId, Sharding};
use proptest::prelude::*;

/// A config with automatic balancing enabled.
const ENABLED: BalanceConfig =
    BalanceConfig { is_enabled: true, replace_after: Duration::from_secs(600), moves_max: 2 };

pub(in crate::metadata) const LONG: Duration = Duration::from_secs(3_600);

fn node(id: u64, zone: u64) -> NodeRow {
    let (client, peer) = (format!("10.0.0.{id}:7101"), format!("10.0.0.{id}:7201"));
    NodeRow::of_this_build(NodeId(id), client, peer, format!("z{zone}"), 0)
}

fn apply_plan(map: &mut ClusterMap, plan: Plan) {
    map.revision += plan.edits.len() as u64;
    plan.edits.into_iter().for_each(|edit| map.apply(edit));
}

pub(in crate::metadata) fn apply_command(map: &mut ClusterMap, command: &MetadataCommand, lost: &BTreeSet<NodeId>) {
    let planned = plan(map, command, 1, lost).unwrap_or_else(|error| panic!("{command:?}: {error}"));
    apply_plan(map, planned);
}

/// A cluster whose shards are ready; `zones[n]` is the zone of node n + 1.
pub(in crate::metadata) fn cluster(zones: &[u64], keyspaces: &[(u32, u32)]) -> ClusterMap {
    let nodes = zones.iter().zip(1..).map(|(zone, id)| node(id, *zone)).collect();
    let mut map = ClusterMap::default();
    apply_plan(&mut map, plan_bootstrap(&BootstrapConfig { nodes, keyspaces: Vec::new() }, 1).unwrap());
    for (at, (shards, replicas)) in keyspaces.iter().enumerate() {
        let spec = KeyspaceSpec {
            sharding: Some(Sharding::Hash),
            shards: Some(*shards),
            replicas: Some(*replicas),
            ..KeyspaceSpec::default()
        };
        apply_command(&mut map, &MetadataCommand::CreateKeyspace { name: format!("k{at}"), spec }, &BTreeSet::new());
    }
    let shards = map.shards.keys().copied().collect();
    apply_command(&mut map, &MetadataCommand::ShardsReady { shards }, &BTreeSet::new());
    map
}

pub(in crate::metadata) fn add_node(map: &mut ClusterMap, id: u64, zone: u64) {
    map.apply(RowEdit::Put(Row::Node(node(id, zone))));
    map.counters.next_node = map.counters.next_node.max(NodeId(id + 1));
}

/// Applies the balancer's commands until it has none. Returns the number of replicas moved.
pub(in crate::metadata) fn run_to_completion(
    map: &mut ClusterMap,
    stats: &ClusterStats,
    config: BalanceConfig,
) -> usize {
    let lost: BTreeSet<NodeId> = stats.lost.keys().copied().collect();
    let mut moved = 0;
    for _ in 0..500 {
        let output = balance(map, stats, config);
        if output.commands.is_empty() {
            return moved;
        }
        for command in output.commands {
            moved += usize::from(matches!(command, MetadataCommand::Operate { spec: OperatorSpec::Move { .. }, .. }));
            apply_command(map, &command, &lost);
        }
        let open: Vec<_> = map.operators.values().filter(|row| row.is_open()).map(|row| row.id).collect();
        for operator in open {
            apply_command(map, &MetadataCommand::OperatorEnded { operator, result: OperatorResult::Done }, &lost);
        }
    }
    panic!("the balancer does not terminate");
}

pub(in crate::metadata) fn loads(map: &ClusterMap) -> BTreeMap<NodeId, usize> {
    let mut loads: BTreeMap<NodeId, usize> = map.nodes.keys().map(|node| (*node, 0)).collect();
    let replicas = map.shards.values().flat_map(|row| &row.replicas);
    replicas.for_each(|replica| *loads.entry(replica.node).or_default() += 1);
    loads
}

pub(in crate::metadata) fn lost(nodes: &[u64], lost_for: Duration) -> ClusterStats {
    ClusterStats { lost: nodes.iter().map(|node| (NodeId(*node), lost_for)).collect(), ..ClusterStats::default() }
}

#[test]
fn new_node_is_filled_without_moving_a_replica_twice() {
    let mut map = cluster(&[0, 0, 0], &[(64, 3)]);
    assert_eq!(run_to_completion(&mut map, &ClusterStats::default(), ENABLED), 0, "what was just placed is balanced");
    add_node(&mut map, 4, 0);
    let moved = run_to_completion(&mut map, &ClusterStats::default(), ENABLED);
    let loads = loads(&map);
    assert!(loads.values().all(|load| (47..=49).contains(load)), "{loads:?}");
    let led: Vec<usize> =
        map.nodes.keys().map(|n| map.shards.values().filter(|s| s.preferred_leader == *n).count()).collect();
    assert!(led.iter().max().unwrap() - led.iter().min().unwrap() <= 1, "{led:?}");
    assert_eq!(moved, 48, "not one more than the new node gets");
}

#[test]
fn drained_node_is_emptied_and_forgotten_node_is_removed() {
    let mut map = cluster(&[0, 0, 0, 0], &[(8, 3)]);
    let state = NodeState::Draining;
    apply_command(&mut map, &MetadataCommand::SetNodeState { node: NodeId(2), state }, &BTreeSet::new());
    run_to_completion(&mut map, &ClusterStats::default(), BalanceConfig::default());
    assert_eq!(loads(&map)[&NodeId(2)], 0);
    assert!(map.metadata.iter().all(|row| row.node != NodeId(2)) && map.metadata.len() == 3);
    assert!(map.shards.values().all(|row| row.preferred_leader != NodeId(2)));
    let dead = lost(&[2], LONG);
    let state = NodeState::Forgetting;
    apply_command(&mut map, &MetadataCommand::SetNodeState { node: NodeId(2), state }, &BTreeSet::from([NodeId(2)]));
    run_to_completion(&mut map, &dead, ENABLED);
    assert!(!map.nodes.contains_key(&NodeId(2)) && map.was_removed(NodeId(2)));
}

#[test]
fn dead_node_is_replaced_after_timeout() {
    let mut map = cluster(&[0, 0, 0, 0], &[(8, 3)]);
    let config = ENABLED;
    let before = map.clone();
    run_to_completion(&mut map, &lost(&[3], config.replace_after / 2), config);
    assert_eq!(map, before, "it may come back");
    run_to_completion(&mut map, &lost(&[3], config.replace_after), BalanceConfig { is_enabled: false, ..config });
    assert_eq!(map, before, "automatic balancing is off");
    run_to_completion(&mut map, &lost(&[3], config.replace_after), config);
    assert_eq!(loads(&map)[&NodeId(3)], 0);
    assert!(map.shards.values().all(|row| row.replicas.len() == 3));
    let fresh =
        map.shards.values().flat_map(|row| &row.replicas).filter(|row| row.replica >= before.counters.next_replica);
    assert_eq!(fresh.count(), loads(&before)[&NodeId(3)], "as many as were lost, and under ids of their own");
}

#[test]
fn blocked_move_is_reported() {
    let map = cluster(&[0, 0, 0], &[(2, 3)]);
    let output = balance(&map, &lost(&[3], LONG), ENABLED);
    assert_eq!(output.commands, []);
    assert!(output.blocked[0].contains("no other node is up that could take it"), "{:?}", output.blocked);
    let output = balance(&map, &lost(&[2, 3], LONG), ENABLED);
    assert_eq!(output.commands, [], "no majority could agree on anything");
}

#[test]
fn an_operator_whose_new_node_died_is_cancelled() {
    let mut map = cluster(&[0, 0, 0, 0], &[(1, 3)]);
    let row = map.shards.values().next().unwrap().clone();
    let to = map.nodes.keys().copied().find(|node| row.replicas.iter().all(|replica| replica.node != *node)).unwrap();
    let spec = OperatorSpec::Move { from: row.replicas[0].node, to };
    let command = MetadataCommand::Operate { shard: row.shard, spec, origin: Origin::User, cause: String::new() };
    apply_command(&mut map, &command, &BTreeSet::new());
    let operator = map.operator_of(row.shard).unwrap().id;
    assert_eq!(balance(&map, &lost(&[to.0], TARGET_DOWN_TIMEOUT), ENABLED).commands, []);
    let output = balance(&map, &lost(&[to.0], LONG), ENABLED);
    assert_eq!(output.commands, [MetadataCommand::CancelOperator { operator }]);
}

/// A dead replica cannot hand over its data, so the move must become a repair.
#[test]
fn move_from_dead_node_of_ap_shard_becomes_repair() {
    let mut map = cluster(&[0, 0, 0, 0], &[]);
    let spec = KeyspaceSpec { mode: Some(Mode::Ap), replicas: Some(3), ..KeyspaceSpec::default() };
    apply_command(&mut map, &MetadataCommand::CreateKeyspace { name: "carts".to_owned(), spec }, &BTreeSet::new());
    let shards = map.shards.keys().copied().collect();
    apply_command(&mut map, &MetadataCommand::ShardsReady { shards }, &BTreeSet::new());
    let row = map.shards.values().next().unwrap().clone();
    let to = map.nodes.keys().copied().find(|node| row.replicas.iter().all(|replica| replica.node != *node)).unwrap();
    let from = row.replicas[0].node;
    let spec = OperatorSpec::Move { from, to };
    let command = MetadataCommand::Operate { shard: row.shard, spec, origin: Origin::Balance, cause: String::new() };
    apply_command(&mut map, &command, &BTreeSet::new());
    let operator = map.operator_of(row.shard).unwrap().id;
    assert_eq!(balance(&map, &lost(&[from.0], ENABLED.replace_after / 2), ENABLED).commands, [], "it may come back");
    let dead = lost(&[from.0], ENABLED.replace_after);
    let commands = balance(&map, &dead, ENABLED).commands;
    assert_eq!(commands[0], MetadataCommand::CancelOperator { operator });
    let is_about =
        |command: &MetadataCommand| matches!(command, MetadataCommand::Operate { shard, .. } if *shard == row.shard);
    assert!(!commands.iter().any(is_about), "the repair waits until the move is cancelled: {commands:?}");
    apply_command(&mut map, &MetadataCommand::CancelOperator { operator }, &BTreeSet::from([from]));
    apply_command(
        &mut map,
        &MetadataCommand::OperatorEnded { operator, result: OperatorResult::Cancelled },
        &BTreeSet::from([from]),
    );
    run_to_completion(&mut map, &dead, ENABLED);
    assert_eq!(loads(&map)[&from], 0);
}

#[test]
fn incoming_moves_per_node_are_limited() {
    let mut map = cluster(&[0, 0, 0], &[(64, 3)]);
    add_node(&mut map, 4, 0);
    let output = balance(&map, &ClusterStats::default(), BalanceConfig { moves_max: 3, ..ENABLED });
    assert_eq!(output.commands.len(), 3);
}

const MIB: u64 = 1 << 20;

/// Bytes per node, given the shard sizes.
fn bytes_on(map: &ClusterMap, bytes: &BTreeMap<ShardId, u64>) -> BTreeMap<NodeId, u64> {
    let mut all: BTreeMap<NodeId, u64> = map.nodes.keys().map(|node| (*node, 0)).collect();
    for row in map.shards.values() {
        row.replicas.iter().for_each(|replica| *all.entry(replica.node).or_default() += bytes[&row.shard]);
    }
    all
}

/// Counts are even but one node holds all large replicas, so large ones are swapped for small ones.
#[test]
fn bytes_are_evened_out_without_unevening_counts() {
    let mut map = cluster(&[0, 0, 0], &[(12, 1)]);
    let weight = |row: &ShardRow| if row.replicas[0].node == NodeId(1) { 100 * MIB } else { MIB };
    let bytes: BTreeMap<ShardId, u64> = map.shards.values().map(|row| (row.shard, weight(row))).collect();
    let stats = ClusterStats { bytes: bytes.clone(), ..ClusterStats::default() };
    let before = loads(&map);
    run_to_completion(&mut map, &stats, ENABLED);
    assert_eq!(loads(&map), before);
    let on = bytes_on(&map, &bytes);
    assert_eq!(on.values().max().unwrap() / MIB, 202, "four large ones on three nodes: {on:?}");
}

#[test]
fn heavy_node_with_extra_replica_gives_one_away() {
    let mut map = cluster(&[0, 0, 0], &[(4, 1)]);
    let most = *loads(&map).iter().max_by_key(|(_, load)| **load).unwrap().0;
    let held = map.shards.values().filter(|row| row.replicas[0].node == most).map(|row| row.shard);
    let held: Vec<ShardId> = held.collect();
    let weight = |shard: ShardId| match held.iter().position(|held| *held == shard) {
        Some(0) => 300 * MIB,
        Some(_) => 100 * MIB,
        None => 50 * MIB,
    };
    let bytes: BTreeMap<ShardId, u64> = map.shards.keys().map(|shard| (*shard, weight(*shard))).collect();
    let moved = run_to_completion(&mut map, &ClusterStats { bytes: bytes.clone(), ..ClusterStats::default() }, ENABLED);
    assert!(moved > 0);
    assert_eq!(bytes_on(&map, &bytes)[&most], 300 * MIB, "the large one stays, the other goes");
    assert!(loads(&map).values().all(|load| *load == 1 || *load == 2));
}

#[test]
fn small_gaps_and_unknown_sizes_cause_no_moves() {
    let map = cluster(&[0, 0, 0], &[(12, 1)]);
    let weigh = |large: u64, small: u64| -> BTreeMap<ShardId, u64> {
        let weight = |row: &ShardRow| if row.replicas[0].node == NodeId(1) { large } else { small };
        map.shards.values().map(|row| (row.shard, weight(row))).collect()
    };
    let commands = |bytes| balance(&map, &ClusterStats { bytes, ..ClusterStats::default() }, ENABLED).commands.len();
    assert_eq!(commands(weigh(16 * MIB, 0)), 0, "64 MiB are not worth it");
    assert_eq!(commands(weigh(17 * MIB, 0)), 2, "one goes, one comes");
    assert_eq!(commands(weigh(1_000 * MIB, 900 * MIB)), 0, "nor is a tenth");
    let mut bytes = weigh(1_000 * MIB, 0);
    bytes.pop_first();
    assert_eq!(commands(bytes), 0, "a shard of unknown size may be the largest");
}

proptest! {
    /// Balancing by size still terminates, and keeps the counts even.
    #[test]
    fn balancer_terminates_for_any_shard_sizes(
        zones in proptest::collection::vec(0..3_u64, 2..7),
        shards in 1..24_u32,
        replicas in prop_oneof![Just(1_u32), Just(3)],
        weights in proptest::collection::vec(0..2_000_u64, 24),
        new_node in proptest::option::of(0..3_u64),
    ) {
        prop_assume!(replicas as usize <= zones.len());
        let mut map = cluster(&zones, &[(shards, replicas)]);
        if let Some(zone) = new_node {
            add_node(&mut map, zones.len() as u64 + 1, zone);
        }
        let bytes: BTreeMap<ShardId, u64> =
            map.shards.keys().zip(&weights).map(|(shard, weight)| (*shard, weight * MIB)).collect();
        let by_counts = { let mut map = map.clone(); run_to_completion(&mut map, &ClusterStats::default(), ENABLED); map };
        let spread = |map: &ClusterMap| {
            let on = loads(map);
            on.values().max().unwrap() - on.values().min().unwrap()
        };
        let squares = |map: &ClusterMap| -> u128 {
            bytes_on(map, &bytes).values().map(|bytes| u128::from(*bytes) * u128::from(*bytes)).sum()
        };
        // Starting from balanced counts, balancing by size never makes things worse.
        let mut weighed = by_counts.clone();
        let stats = ClusterStats { bytes: bytes.clone(), ..ClusterStats::default() };
        run_to_completion(&mut weighed, &stats, ENABLED);
        prop_assert!(squares(&weighed) <= squares(&by_counts));
        prop_assert!(spread(&weighed) <= spread(&by_counts).max(1) + 1);
        let mut at_once = map.clone();
        run_to_completion(&mut at_once, &stats, ENABLED);
        prop_assert_eq!(balance(&at_once, &stats, ENABLED).commands, []);
    }

    #[test]
    fn balancer_terminates_with_valid_placement(
        zones in proptest::collection::vec(0..3_u64, 3..8),
        keyspaces in proptest::collection::vec((1..12_u32, prop_oneof![Just(1_u32), Just(3)]), 1..3),
        new_nodes in proptest::collection::vec(0..4_u64, 0..3),
        drained in proptest::option::of(0..8_usize),
    ) {
        let mut map = cluster(&zones, &keyspaces);
        for (zone, id) in new_nodes.iter().zip(zones.len() as u64 + 1..) {
            add_node(&mut map, id, *zone);
        }
        let drained = drained.map(|at| NodeId(at as u64 % map.nodes.len() as u64 + 1));
        if let Some(node) = drained {
            let command = MetadataCommand::SetNodeState { node, state: NodeState::Draining };
            match plan(&map, &command, 1, &BTreeSet::new()) {
                Ok(planned) => apply_plan(&mut map, planned),
                Err(_) => return Ok(()),
            }
        }
        let highest = map.counters.next_replica;
        run_to_completion(&mut map, &ClusterStats::default(), ENABLED);
        let mut seen = BTreeSet::new();
        for (shard, replicas) in shards(&map) {
            let nodes: BTreeSet<NodeId> = replicas.iter().map(|row| row.node).collect();
            prop_assert_eq!(nodes.len(), replicas.len(), "one replica of a shard on a node");
            prop_assert!(drained.is_none_or(|drained| !nodes.contains(&drained)), "shard {}", shard);
            prop_assert!(replicas.iter().all(|row| row.is_member()));
            prop_assert!(replicas.iter().all(|row| seen.insert(row.replica)), "an id is used once");
            if let Some(row) = map.shards.get(&shard) {
                prop_assert!(nodes.contains(&row.preferred_leader));
                prop_assert_eq!(replicas.len() as u32, map.keyspaces[&row.keyspace].replicas);
            }
        }
        prop_assert!(map.counters.next_replica >= highest);
        prop_assert!(map.counters.next_replica > seen.into_iter().max().unwrap_or(ReplicaId(0)));
    }
}
