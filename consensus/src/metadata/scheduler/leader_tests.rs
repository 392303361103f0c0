//! Tests of `--leaders together` and `auto`, and of pinned leaders.

use super::{
    BalanceConfig, ClusterStats, LEAD_RETRY_MS, LEAD_TIMEOUT_MS, balance,
    tests::{ENABLED, LONG, add_node, cluster, lost, run_to_completion},
};
use crate::metadata::{
    ClusterMap, KeyspaceSpec, LayoutSpec, LeaderCommand, LeaderMode, MetadataCommand, NodeState, OperatorResult,
    OperatorSpec, SplitMode,
    plan::split_tests::{FIRST, assert_refused, create, end, operate, report_ready, run, split, with_layout},
};
use kvorum_api::{Mode, NodeId, Sharding};
use proptest::{collection::vec, prelude::*};
use std::{collections::BTreeSet, time::Duration};

fn together() -> LayoutSpec {
    LayoutSpec { leaders: Some(LeaderMode::Together), ..LayoutSpec::default() }
}

fn auto() -> LayoutSpec {
    LayoutSpec { leaders: Some(LeaderMode::Auto), ..LayoutSpec::default() }
}

fn add(map: &mut ClusterMap, name: &str, shards: u32, layout: LayoutSpec) {
    let spec = KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(shards), ..with_layout(layout) };
    run(map, &MetadataCommand::CreateKeyspace { name: name.to_owned(), spec });
    report_ready(map);
}

fn alter(map: &mut ClusterMap, name: &str, mode: LeaderMode) {
    let spec = with_layout(LayoutSpec { leaders: Some(mode), ..LayoutSpec::default() });
    run(map, &MetadataCommand::AlterKeyspace { name: name.to_owned(), spec });
}

fn leaders(map: &ClusterMap, name: &str) -> BTreeSet<NodeId> {
    map.shards_of(map.keyspace(name).unwrap().id).iter().map(|row| row.preferred_leader).collect()
}

fn settle(map: &mut ClusterMap) {
    run_to_completion(map, &ClusterStats::default(), ENABLED);
}

/// Three nodes, of which the first leads both shards of `k0`.
fn gathered_on_first_node() -> ClusterMap {
    let mut map = cluster(&[0, 0, 0], &[(2, 3)]);
    alter(&mut map, "k0", LeaderMode::Together);
    for row in map.shards.values_mut() {
        row.preferred_leader = NodeId(1);
    }
    map
}

/// Transfers the first shard's leader to another node, as an administrator.
fn transfer(map: &mut ClusterMap) -> NodeId {
    let row = &map.shards[&FIRST];
    let to = row.replicas.iter().map(|replica| replica.node).find(|node| *node != row.preferred_leader).unwrap();
    run(map, &operate(FIRST, OperatorSpec::Lead(to)));
    end(map, FIRST, OperatorResult::Done);
    to
}

#[test]
fn new_keyspaces_start_together_on_different_nodes() {
    let mut map = cluster(&[0, 0, 0], &[]);
    let mut nodes = BTreeSet::new();
    for name in ["a", "b", "c"] {
        add(&mut map, name, 8, together());
        assert_eq!(leaders(&map, name).len(), 1);
        nodes.extend(leaders(&map, name));
    }
    assert_eq!(nodes.len(), 3);
    add(&mut map, "spread", 3, LayoutSpec::default());
    assert_eq!(leaders(&map, "spread").len(), 3);
    assert_eq!(balance(&map, &ClusterStats::default(), ENABLED).commands, []);
}

#[test]
fn alter_moves_each_leader_at_most_once_and_can_be_undone() {
    let mut map = cluster(&[0, 0, 0], &[(30, 3), (30, 3)]);
    alter(&mut map, "k0", LeaderMode::Together);
    alter(&mut map, "k1", LeaderMode::Auto);
    run_to_completion(&mut map, &ClusterStats::default(), BalanceConfig { is_enabled: false, ..ENABLED });
    assert_eq!([leaders(&map, "k0").len(), leaders(&map, "k1").len()], [1, 1]);
    assert_ne!(leaders(&map, "k0"), leaders(&map, "k1"));
    assert_eq!(map.operators.len(), 40);
    alter(&mut map, "k0", LeaderMode::Spread);
    settle(&mut map);
    assert_eq!([leaders(&map, "k0").len(), leaders(&map, "k1").len()], [3, 1]);
}

#[test]
fn leaders_leave_a_dead_node_together_and_do_not_return() {
    let mut map = cluster(&[0, 0, 0], &[]);
    add(&mut map, "a", 8, together());
    let first = *leaders(&map, "a").first().unwrap();
    assert_eq!(balance(&map, &lost(&[first.0], Duration::from_secs(1)), ENABLED).commands, []);
    assert_eq!(balance(&map, &lost(&[first.0, first.0 % 3 + 1], LONG), ENABLED).commands, [], "no majority");
    run_to_completion(&mut map, &lost(&[first.0], Duration::from_secs(5)), ENABLED);
    let second = leaders(&map, "a");
    assert!(second.len() == 1 && !second.contains(&first), "{second:?}");
    assert_eq!(balance(&map, &ClusterStats::default(), ENABLED).commands, []);
}

#[test]
fn auto_keyspaces_of_one_shard_are_balanced_as_spread_ones() {
    let [with_auto, with_spread] = [auto(), LayoutSpec::default()].map(|layout| {
        let mut map = cluster(&[0; 5], &[]);
        for number in 0..20 {
            add(&mut map, &format!("k{number}"), 1, layout.clone());
        }
        add_node(&mut map, 6, 0);
        settle(&mut map);
        assert_eq!(balance(&map, &lost(&[1], Duration::from_secs(5)), ENABLED).commands, []);
        map.shards
    });
    assert_eq!(with_auto, with_spread);
}

#[test]
fn auto_leaders_of_five_nodes_stay_on_few_and_gather_on_no_degraded_node() {
    let mut map = cluster(&[0; 5], &[]);
    add(&mut map, "a", 8, auto());
    settle(&mut map);
    let before = leaders(&map, "a");
    assert!(before.len() <= 3, "{before:?}");
    let failed = *before.first().unwrap();
    let degraded = map.nodes.keys().copied().find(|node| !before.contains(node)).unwrap();
    let stats = ClusterStats { degraded: [degraded].into(), ..lost(&[failed.0], Duration::from_secs(5)) };
    run_to_completion(&mut map, &stats, ENABLED);
    let after = leaders(&map, "a");
    assert!(!after.contains(&failed) && !after.contains(&degraded), "{after:?}");

    let drained = *after.first().unwrap();
    run(&mut map, &MetadataCommand::SetNodeState { node: drained, state: NodeState::Draining });
    settle(&mut map);
    let after = leaders(&map, "a");
    assert!(after.len() <= 2 && !after.contains(&drained), "{after:?}");
}

#[test]
fn leaders_gather_on_no_full_disk() {
    for full in [2, 3] {
        let mut map = gathered_on_first_node();
        let stats = ClusterStats { full: [NodeId(full)].into(), ..lost(&[1], Duration::from_secs(5)) };
        run_to_completion(&mut map, &stats, ENABLED);
        assert_eq!(leaders(&map, "k0"), [NodeId(5 - full)].into());
    }
}

#[test]
fn stuck_transfer_is_cancelled_and_its_target_is_avoided_for_a_while() {
    let mut map = gathered_on_first_node();
    let at = |now_ms: u64| ClusterStats { now_ms, ..lost(&[1], Duration::from_secs(5)) };
    let transfers = balance(&map, &at(1), ENABLED).commands;
    for command in &transfers {
        run(&mut map, command);
    }
    assert_eq!(balance(&map, &at(LEAD_TIMEOUT_MS), ENABLED).commands, []);
    let cancels = balance(&map, &at(2 * LEAD_TIMEOUT_MS), ENABLED).commands;
    assert_eq!(cancels.len(), 2);
    for command in &cancels {
        let MetadataCommand::CancelOperator { operator } = command else { panic!("{command:?}") };
        run(&mut map, command);
        run(&mut map, &MetadataCommand::OperatorEnded { operator: *operator, result: OperatorResult::Cancelled });
    }
    assert_eq!(balance(&map, &at(2 * LEAD_RETRY_MS), ENABLED).commands, transfers);
    run_to_completion(&mut map, &at(2 * LEAD_TIMEOUT_MS), ENABLED);
    assert_eq!(leaders(&map, "k0"), [NodeId(3)].into());
}

#[test]
fn leaders_move_to_a_returned_node_only_if_they_must() {
    let mut map = gathered_on_first_node();
    add(&mut map, "b", 2, together());
    for row in map.shards.values_mut() {
        row.preferred_leader = NodeId(1);
    }
    let returned = ClusterStats { returned: [NodeId(2), NodeId(3)].into(), ..ClusterStats::default() };
    assert_eq!(balance(&map, &returned, ENABLED).commands, []);
    assert_eq!(balance(&map, &ClusterStats::default(), ENABLED).commands.len(), 2);
    let stats = ClusterStats { returned: returned.returned, ..lost(&[1], Duration::from_secs(5)) };
    run_to_completion(&mut map, &stats, ENABLED);
    assert!(map.shards.values().all(|row| row.preferred_leader != NodeId(1)));
}

#[test]
fn pinned_replica_stays_if_another_can_leave() {
    for is_surplus in [false, true] {
        let mut map = cluster(&[0, 0, 0], &[(1, 3)]);
        let row = map.shards.get_mut(&FIRST).unwrap();
        row.preferred_leader = NodeId(2);
        row.is_leader_pinned = true;
        if is_surplus {
            map.keyspaces.get_mut(&row.keyspace).unwrap().replicas = 1;
        } else {
            add_node(&mut map, 4, 1);
        }
        settle(&mut map);
        assert!(map.replica_on(FIRST, NodeId(1)).is_none(), "surplus: {is_surplus}");
        assert!(map.shards[&FIRST].is_leader_pinned, "surplus: {is_surplus}");
    }
}

#[test]
fn leader_zone_comes_before_other_keyspaces() {
    let mut map = cluster(&[0, 1, 2], &[]);
    for name in ["a", "b"] {
        add(&mut map, name, 4, LayoutSpec { leader_zone: Some("z1".to_owned()), ..together() });
        assert_eq!(leaders(&map, name), [NodeId(2)].into());
    }
    assert_eq!(balance(&map, &ClusterStats::default(), ENABLED).commands, []);
}

#[test]
fn leader_mode_needs_cp() {
    let map = cluster(&[0, 0, 0], &[(3, 3)]);
    assert_refused(&map, &create(KeyspaceSpec { mode: Some(Mode::Ap), ..with_layout(together()) }), "no leaders");
}

#[test]
fn transferred_leader_stays_until_it_is_unpinned() {
    for mode in [LeaderMode::Spread, LeaderMode::Together] {
        let mut map = cluster(&[0, 0, 0], &[(3, 3)]);
        alter(&mut map, "k0", mode);
        settle(&mut map);
        let nodes = leaders(&map, "k0").len();
        let to = transfer(&mut map);
        settle(&mut map);
        assert_eq!(map.shards[&FIRST].preferred_leader, to, "{mode}");
        assert_eq!(map.shards.values().filter(|row| row.is_leader_pinned).count(), 1, "the balancer pins none");
        run(&mut map, &MetadataCommand::Leaders(LeaderCommand::Unpin(FIRST)));
        settle(&mut map);
        assert_eq!(leaders(&map, "k0").len(), nodes, "{mode}");
    }
}

#[test]
fn pin_passes_to_the_children_of_a_split_and_ends_with_a_drain() {
    let mut map = cluster(&[0, 0, 0, 0], &[]);
    let layout = LayoutSpec { split: Some(SplitMode::Manual), ..LayoutSpec::default() };
    run(&mut map, &create(with_layout(layout)));
    report_ready(&mut map);
    let to = transfer(&mut map);
    split(&mut map, FIRST, b"m");
    settle(&mut map);
    assert_eq!(leaders(&map, "k"), [to].into());
    run(&mut map, &MetadataCommand::SetNodeState { node: to, state: NodeState::Draining });
    settle(&mut map);
    assert!(map.serving_shards().all(|row| row.preferred_leader != to && !row.is_leader_pinned));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// `run_to_completion` fails unless the balancer comes to rest.
    #[test]
    fn leaders_come_to_rest_on_one_node_if_one_holds_every_shard(
        zones in vec(0..3_u64, 3..7),
        keyspaces in vec((1..10_u32, Just(3_u32)), 1..4),
        new_node in proptest::option::of(0..3_u64),
    ) {
        let mut map = cluster(&zones, &keyspaces);
        for at in 0..keyspaces.len() {
            alter(&mut map, &format!("k{at}"), LeaderMode::Together);
        }
        if let Some(zone) = new_node {
            add_node(&mut map, zones.len() as u64 + 1, zone);
        }
        settle(&mut map);
        for row in map.keyspaces.values() {
            let shards = map.shards_of(row.id);
            let holds_all = |node: &NodeId| shards.iter().all(|shard| map.replica_on(shard.shard, *node).is_some());
            prop_assert_eq!(leaders(&map, &row.name).len() == 1, map.nodes.keys().any(holds_all));
        }
    }
}
