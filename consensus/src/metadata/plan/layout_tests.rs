//! Tests of layout options: their validation, and how placement, operators and the balancer obey them.

use super::split_tests::{
    FIRST, KEYSPACE, alter, assert_refused, begin, cluster_with, create, end, operate, run, split, with_layout,
    with_mode,
};
use crate::metadata::{
    ClusterMap, KeyspaceSpec, LayoutSpec, MetadataCommand, NodeState, OperatorResult, OperatorSpec, RecoveredShard,
    Recovery, RecoveryRow, Region, SPLIT_BYTES_DEFAULT, ShardRow, SplitCommand, SplitMode, SplitNotice,
    scheduler::{
        ClusterStats, balance,
        dry_run::dry_run,
        tests::{ENABLED, LONG, add_node, cluster, lost, run_to_completion},
    },
};
use bytes::Bytes;
use kvorum_api::{LogPosition, Mode, NodeId, ReplicaId, Sharding};
use proptest::{collection::vec, prelude::*};
use std::collections::BTreeSet;

/// Nodes 1 to 4 are in zone `z0`, and nodes 5 to 7 in `z1`.
const ZONES: [u64; 7] = [0, 0, 0, 0, 1, 1, 1];

/// From texts such as `eu/=z0,z1`.
fn regions(texts: &[&str]) -> LayoutSpec {
    let mut regions = Vec::new();
    for text in texts {
        let (prefix, zones) = text.split_once('=').unwrap();
        let zones = zones.split_terminator(',').map(str::to_owned).collect();
        regions.push(Region { prefix: Bytes::copy_from_slice(prefix.as_bytes()), zones });
    }
    LayoutSpec { regions: Some(regions), ..LayoutSpec::default() }
}

fn kept_together(delimiter: &'static str) -> LayoutSpec {
    LayoutSpec { keep_together: Some(delimiter.into()), ..LayoutSpec::default() }
}

fn led_from(zone: &str) -> LayoutSpec {
    LayoutSpec { leader_zone: Some(zone.to_owned()), ..LayoutSpec::default() }
}

fn hashed(shards: u32, layout: LayoutSpec) -> KeyspaceSpec {
    KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(shards), ..with_layout(layout) }
}

fn ap(layout: LayoutSpec) -> KeyspaceSpec {
    KeyspaceSpec { mode: Some(Mode::Ap), ..with_layout(layout) }
}

fn shard_of<'a>(map: &'a ClusterMap, key: &'static str) -> &'a ShardRow {
    map.shard_of(KEYSPACE, &Bytes::from(key)).unwrap()
}

fn zones_of<'a>(map: &'a ClusterMap, key: &'static str) -> Vec<&'a str> {
    shard_of(map, key).replicas.iter().map(|replica| map.zone_of(replica.node)).collect()
}

fn starts(map: &ClusterMap) -> Vec<Bytes> {
    map.shards_of(KEYSPACE).iter().map(|row| row.range.start.clone()).collect()
}

fn leaders(map: &ClusterMap) -> BTreeSet<NodeId> {
    map.shards_of(KEYSPACE).iter().map(|row| row.preferred_leader).collect()
}

fn drain(node: NodeId) -> MetadataCommand {
    MetadataCommand::SetNodeState { node, state: NodeState::Draining }
}

#[test]
fn empty_prefix_pins_a_whole_keyspace() {
    let pinned = with_layout(regions(&["=z1"]));
    let map = cluster_with(&ZONES, pinned.clone());
    assert_eq!((map.shards.len(), zones_of(&map, "any")), (1, vec!["z1"; 3]));

    let mut map = cluster_with(&ZONES, hashed(4, LayoutSpec::default()));
    run(&mut map, &alter(pinned));
    run_to_completion(&mut map, &ClusterStats::default(), ENABLED);
    assert_eq!(map.nodes_of(KEYSPACE), BTreeSet::from([5, 6, 7].map(NodeId)));
}

fn settle(map: &mut ClusterMap) {
    if let SplitNotice::Given(serial) = map.keyspaces[&KEYSPACE].options.layout.notice {
        run(map, &MetadataCommand::Split(SplitCommand::Confirm { keyspace: KEYSPACE, serial }));
    }
    run_to_completion(map, &ClusterStats::default(), ENABLED);
}

#[test]
fn partition_keys_need_their_feature_version_and_cannot_be_altered() {
    // With this many shards, a boundary begins with the delimiter.
    let spec = hashed(256, kept_together("/"));
    let mut map = cluster(&[0], &[]);
    map.feature_version.0 = 6;
    assert_refused(&map, &create(spec.clone()), "needs feature version 7");
    map.feature_version.0 = 7;
    run(&mut map, &create(spec));
    assert_eq!(map.keyspaces[&KEYSPACE].sharding, Sharding::Hash.keeping_together(b"/"));
    run(&mut map, &alter(hashed(256, LayoutSpec { split: Some(SplitMode::Auto), ..kept_together("/") })));
    for delimiter in ["", ":"] {
        assert_refused(&map, &alter(with_layout(kept_together(delimiter))), "kvctl keyspace convert");
    }
}

#[test]
fn bad_options_are_refused_with_the_reason() {
    let map = cluster(&ZONES, &[]);
    let sized = |split, bytes| LayoutSpec { split: Some(split), split_bytes: Some(bytes), ..LayoutSpec::default() };
    let nested = LayoutSpec { keep_together: Some("/".into()), ..regions(&["eu/de/=z0"]) };
    for (spec, words) in [
        (with_layout(sized(SplitMode::Manual, 1 << 20)), "add --split auto"),
        (with_layout(sized(SplitMode::Auto, 100)), "at least 64KiB"),
        (ap(sized(SplitMode::Auto, 0)), "ap shards do not split"),
        (ap(led_from("z0")), "has no leaders"),
        (with_layout(led_from("z9")), "take one of z0, z1"),
        (with_layout(kept_together("{}")), "need --shard-by hash:N"),
        (hashed(2, regions(&["eu/=z0"])), "sharded by range"),
        (with_layout(kept_together("a delimiter that is too long")), "at most 16 bytes"),
        (KeyspaceSpec { split_at: vec!["a/b".into()], ..with_layout(kept_together("/")) }, "the prefix \"a/\""),
        (with_layout(nested), "the prefix \"eu/\""),
        (with_layout(regions(&["eu/de/=z0", "a=z0", "eu/=z1"])), "eu/=z1 and eu/de/=z0 overlap"),
        (with_layout(regions(&["=z0", "us/=z1"])), "overlap"),
        (with_layout(regions(&["eu/="])), "and a zone"),
        (with_layout(regions(&["eu/=z0,z0"])), "twice"),
        (with_layout(regions(&["eu/=z0,z9"])), "no active node is in zone \"z9\""),
        (KeyspaceSpec { replicas: Some(5), ..with_layout(regions(&["eu/=z0"])) }, "eu/=z0 have 4"),
    ] {
        assert_refused(&map, &create(spec), words);
    }
}

#[test]
fn split_size_lasts_as_long_as_automatic_splits() {
    let sized = LayoutSpec { split: Some(SplitMode::Auto), split_bytes: Some(1 << 20), ..LayoutSpec::default() };
    let mut map = cluster_with(&[0], with_layout(sized));
    let limit = |map: &ClusterMap| map.keyspaces[&KEYSPACE].options.layout.split_bytes_limit();
    run(&mut map, &alter(KeyspaceSpec { has_leases: Some(true), ..KeyspaceSpec::default() }));
    assert_eq!(limit(&map), 1 << 20);
    run(&mut map, &alter(with_mode(SplitMode::Manual)));
    assert_eq!(limit(&map), SPLIT_BYTES_DEFAULT);
}

#[test]
fn keys_of_one_first_segment_stay_in_one_shard() {
    let mut map = cluster_with(&[0], with_layout(LayoutSpec { split: Some(SplitMode::Manual), ..kept_together("::") }));
    assert_refused(&map, &begin(FIRST, b"acme::7::x"), "may be at \"acme::\"");
    let [_, high] = split(&mut map, FIRST, b"acme::");
    let [_, high] = split(&mut map, high, b"b:c");
    run(&mut map, &alter(with_layout(kept_together("/"))));
    run(&mut map, &begin(high, b"c-d"));
    // The split is only planned, but it may be sealed already.
    assert_refused(&map, &alter(with_layout(kept_together("-"))), "the prefix \"c-\"");
    end(&mut map, high, OperatorResult::Cancelled);
    run(&mut map, &alter(with_layout(kept_together("-"))));
}

#[test]
fn regions_get_their_own_shards_in_their_own_zones() {
    for mode in [Mode::Cp, Mode::Ap] {
        let layout = regions(&["us/=z1", "eu/=z0"]);
        let spec = KeyspaceSpec { mode: Some(mode), split_at: vec!["eu/m".into()], ..with_layout(layout) };
        let mut map = cluster_with(&ZONES, spec);
        assert_eq!(starts(&map), ["", "eu/", "eu/m", "eu0", "us/", "us0"]);
        for _ in 0..2 {
            assert_eq!([zones_of(&map, "eu/a"), zones_of(&map, "eu/z")], [["z0"; 3]; 2]);
            assert_eq!(zones_of(&map, "us/a"), ["z1"; 3]);
            settle(&mut map);
        }
        assert!(!map.keyspaces[&KEYSPACE].options.layout.allows_splits());
        let row = shard_of(&map, "eu/a");
        let away = OperatorSpec::Move { from: row.replicas[0].node, to: NodeId(5) };
        assert_refused(&map, &operate(row.shard, away), "in the region eu/=z0");
        assert_refused(&map, &alter(KeyspaceSpec { replicas: Some(5), ..KeyspaceSpec::default() }), "have 4");
    }
}

#[test]
fn repair_and_drain_stay_inside_the_region() {
    let mut map = cluster_with(&ZONES, with_layout(regions(&["eu/=z0", "us/=z1"])));
    assert_refused(&map, &drain(NodeId(5)), "region us/=z1, where without node 5 only 2 nodes are up");

    let mut repaired = map.clone();
    let stats = lost(&[5], LONG);
    run_to_completion(&mut repaired, &stats, ENABLED);
    assert_eq!(zones_of(&repaired, "us/a"), ["z1"; 3]);
    assert!(balance(&repaired, &stats, ENABLED).blocked[0].contains("no other node of its region"));
    add_node(&mut repaired, 8, 1);
    run_to_completion(&mut repaired, &stats, ENABLED);
    assert!(repaired.replica_on(shard_of(&repaired, "us/a").shard, NodeId(8)).is_some());

    let eu = shard_of(&map, "eu/a").clone();
    let leaving = eu.preferred_leader;
    let moves = dry_run(&map, &drain(leaving), &ClusterStats::default()).unwrap().moves;
    let planned = moves.iter().find(|planned| planned.shard == eu.shard).unwrap();
    assert!(matches!(planned.spec, OperatorSpec::Move { to: NodeId(1..=4), .. }), "{planned:?}");
    run(&mut map, &drain(leaving));
    settle(&mut map);
    assert_eq!((map.replica_on(eu.shard, leaving), zones_of(&map, "eu/a")), (None, vec!["z0"; 3]));
}

#[test]
fn new_region_splits_a_cp_keyspace_and_moves_its_replicas() {
    let mut map = cluster_with(&ZONES, KeyspaceSpec::default());
    let off = LayoutSpec { split: Some(SplitMode::Off), ..regions(&["us/=z1"]) };
    assert_refused(&map, &alter(with_layout(off)), "use --split manual");
    run(&mut map, &alter(with_layout(regions(&["us/=z1"]))));
    let misplaced = map.misplaced_replicas(KEYSPACE);
    assert_eq!((misplaced[0].shard, misplaced[0].zone.as_str()), (FIRST, "z0"));
    assert!(balance(&map, &ClusterStats::default(), ENABLED).commands.iter().all(|command| !is_split(command)));
    settle(&mut map);
    assert_eq!(starts(&map), ["", "us/", "us0"]);
    assert_eq!(zones_of(&map, "us/a"), ["z1"; 3]);
    assert!(map.misplaced_replicas(KEYSPACE).is_empty());
}

fn is_split(command: &MetadataCommand) -> bool {
    matches!(command, MetadataCommand::Split(_))
}

#[test]
fn ap_keyspace_takes_a_region_only_where_its_boundaries_exist() {
    let mut map = cluster_with(&ZONES, ap(regions(&["eu/=z0"])));
    assert_refused(&map, &alter(with_layout(regions(&["us/=z1"]))), "ap shards do not split");
    run(&mut map, &alter(with_layout(regions(&["eu/=z1"]))));
    assert_eq!(map.misplaced_replicas(KEYSPACE).len(), 3);
    settle(&mut map);
    assert_eq!(zones_of(&map, "eu/a"), ["z1"; 3]);
}

#[test]
fn leaders_go_to_their_zone_and_spread_inside_it() {
    let mut map = cluster_with(&[0, 0, 1, 2, 3, 4], hashed(8, led_from("z0")));
    for _ in 0..2 {
        assert_eq!(leaders(&map), [NodeId(1), NodeId(2)].into());
        settle(&mut map);
    }
    let outside = map.shards[&FIRST].replicas.iter().find(|replica| replica.node > NodeId(2)).unwrap().node;
    assert_refused(&map, &operate(FIRST, OperatorSpec::Lead(outside)), "leader zone \"z0\"");
    run(&mut map, &alter(with_layout(led_from("z4"))));
    settle(&mut map);
    assert_eq!(leaders(&map), [NodeId(6)].into());
    run(&mut map, &alter(with_layout(led_from(""))));
    settle(&mut map);
    assert!(leaders(&map).len() > 2);
}

#[test]
fn region_overrides_the_leader_zone() {
    let layout = LayoutSpec { leader_zone: Some("z0".to_owned()), ..regions(&["us/=z1"]) };
    let mut map = cluster_with(&ZONES, with_layout(layout));
    settle(&mut map);
    assert_eq!(zones_of(&map, "us/a"), ["z1"; 3]);
    assert_eq!(map.zone_of(shard_of(&map, "a").preferred_leader), "z0");
}

#[test]
fn halves_of_a_split_spread_while_their_parent_stays() {
    let mut map = cluster_with(&[0; 5], with_mode(SplitMode::Manual));
    run(&mut map, &begin(FIRST, b"m"));
    assert_eq!(balance(&map, &ClusterStats::default(), ENABLED).commands, []);
    end(&mut map, FIRST, OperatorResult::Done);
    assert_eq!(balance(&map, &lost(&[1], LONG), ENABLED).commands, []);
    let parent = map.shards[&FIRST].clone();
    let shards = parent.children.unwrap().to_vec();
    run(&mut map, &MetadataCommand::ShardsReady { shards });
    settle(&mut map);
    assert_eq!((map.nodes_of(KEYSPACE).len(), leaders(&map).len()), (5, 2));
    assert_eq!(map.shards[&FIRST], parent);

    run(&mut map, &drain(parent.preferred_leader));
    settle(&mut map);
    assert_eq!((map.replica_on(FIRST, parent.preferred_leader), map.replicas_of(FIRST).len()), (None, 3));
}

#[test]
fn halves_get_different_leaders_even_if_the_counts_are_even() {
    let spec = KeyspaceSpec { split_at: vec!["m".into(), "t".into()], ..with_mode(SplitMode::Manual) };
    let mut map = cluster_with(&[0; 3], spec);
    let [low, high] = split(&mut map, FIRST, b"c");
    let placed_by_load = ClusterStats { busy: [low, high].into(), ..ClusterStats::default() };
    assert_eq!(balance(&map, &placed_by_load, ENABLED).commands, []);
    settle(&mut map);
    assert_ne!(map.shards[&low].preferred_leader, map.shards[&high].preferred_leader);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn balancer_terminates_with_every_option_obeyed(
        more_zones in vec(0..4_u64, 0..5),
        keys in vec(b'a'..=b'z', 0..8),
        sizes in vec(0..1_u64 << 30, 32),
        leader_zone in "z[0-2]",
    ) {
        let zones = [&[0, 0, 1, 2][..], &more_zones].concat();
        let mut map = cluster_with(&zones, with_mode(SplitMode::Manual));
        for key in BTreeSet::from_iter(keys) {
            let shard = map.shard_of(KEYSPACE, &Bytes::from(vec![key])).unwrap().shard;
            split(&mut map, shard, &[key]);
        }
        let layout = LayoutSpec { leader_zone: Some(leader_zone), ..regions(&["eu/=z0,z1"]) };
        run(&mut map, &alter(with_layout(layout)));
        settle(&mut map);
        let bytes = map.serving_shards().map(|row| row.shard).zip(sizes).collect();
        run_to_completion(&mut map, &ClusterStats { bytes, ..ClusterStats::default() }, ENABLED);
        prop_assert!(map.misplaced_replicas(KEYSPACE).is_empty());
        for row in map.serving_shards() {
            prop_assert!(map.leader_zone_of(row.shard).is_none_or(|zone| zone == map.zone_of(row.preferred_leader)));
        }
    }
}

#[test]
fn recovery_begins_no_empty_shard_outside_its_region() {
    let mut map = cluster_with(&[0, 0, 0, 1], KeyspaceSpec { replicas: Some(1), ..with_layout(regions(&["=z1"])) });
    let empty = RecoveredShard {
        shard: FIRST,
        source: None,
        successor: ReplicaId(0),
        last: LogPosition::default(),
        committed: 0,
        written_ms: 0,
        voters: 1,
        lost: 1,
    };
    let row = RecoveryRow { lost: [NodeId(4)].into(), shards: vec![empty], ..RecoveryRow::default() };
    let recover = MetadataCommand::Recover(Box::new(Recovery { row, ..Recovery::default() }));
    assert_refused(&map, &recover, "no node is up in the region =z1");
    run(&mut map, &alter(with_layout(regions(&["=z0"]))));
    run(&mut map, &recover);
    assert_eq!(map.zone_of(map.replicas_of(FIRST)[0].node), "z0");
}
