//! Validates the zone options of a new or altered keyspace, and places new shards by its counts.
//!
//! **Invariant.** Each zone has enough active nodes when its count is set. Only a conversion changes the counts.

use super::{
    keyspace_spec::invalid,
    layout::{active_zones, check_zone},
};
use crate::metadata::{
    ClusterMap, KeyspaceRow, KeyspaceSpec, ZoneOptions,
    scheduler::placement::{Candidate, ShardPlacement, place},
};
use kvorum_api::{AdminError, Mode, ReadLevel};

/// The options after `spec` is applied to `before`.
pub(super) fn merged(before: &ZoneOptions, spec: &KeyspaceSpec, mode: Mode) -> Result<ZoneOptions, AdminError> {
    let mut zones = ZoneOptions {
        replicas: spec.options.zone_replicas.as_ref().unwrap_or(&before.replicas).clone(),
        reads_locally: spec.options.reads_locally.unwrap_or(before.reads_locally && spec.read_level.is_none()),
        is_resident: spec.options.is_resident.unwrap_or(before.is_resident),
    };
    zones.replicas.sort();
    if mode == Mode::Cp && !zones.replicas.is_empty() {
        let problem = "only an ap keyspace counts its replicas by zone: give one number, or use --mode ap";
        return Err(invalid("replicas", problem));
    }
    if mode == Mode::Cp && zones.reads_locally {
        return Err(invalid("read_level", format!("local_quorum is a level of ap keyspaces: use {}", mode.levels())));
    }
    if let Some(level) = spec.read_level.filter(|level| zones.reads_locally && *level != ReadLevel::Quorum) {
        return Err(invalid("read_level", format!("both local_quorum and {level} are asked for: leave one out")));
    }
    Ok(zones)
}

/// The default read level, if `spec` sets one.
pub(super) fn read_level(spec: &KeyspaceSpec) -> Option<ReadLevel> {
    if spec.options.reads_locally == Some(true) { Some(ReadLevel::Quorum) } else { spec.read_level }
}

/// Checks that the zones can hold their counts, and returns the sum.
pub(super) fn replicas(map: &ClusterMap, zones: &ZoneOptions, spec: &KeyspaceSpec) -> Result<u32, AdminError> {
    if let Some(pair) = zones.replicas.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        return Err(invalid("replicas", format!("zone {:?} is named twice: leave one out", pair[0].0)));
    }
    let mut sum = 0;
    for (zone, count) in &zones.replicas {
        check_zone(map, "replicas", zone)?;
        if *count == 0 {
            return Err(invalid("replicas", format!("0 replicas in zone {zone:?} hold nothing: leave that zone out")));
        }
        let nodes = active_zones(map).filter(|other| *other == zone.as_str()).count();
        if nodes < *count as usize {
            let problem = format!(
                "{count} replicas need as many nodes, and zone {zone:?} has {nodes}: add nodes there, or ask for \
                 {zone}={nodes}"
            );
            return Err(invalid("replicas", problem));
        }
        sum += *count;
    }
    if let Some(total) = spec.replicas.filter(|total| *total != sum) {
        let problem = format!("{} makes {sum} replicas, not {total}: leave the total out", zones.replicas_text());
        return Err(invalid("replicas", problem));
    }
    Ok(sum)
}

/// As [`merged`], but refuses other counts: while replicas move between zones, a local quorum could miss a write.
pub(super) fn altered(row: &KeyspaceRow, spec: &KeyspaceSpec) -> Result<ZoneOptions, AdminError> {
    let zones = merged(&row.options.zones, spec, row.mode)?;
    let keeps_total = zones.replicas.is_empty() || spec.replicas.is_none_or(|total| total == row.replicas);
    if keeps_total && zones.replicas == row.options.zones.replicas {
        return Ok(zones);
    }
    let problem = format!("replicas by zone cannot be altered: use `kvctl keyspace convert {} --replicas`", row.name);
    Err(invalid("replicas", problem))
}

/// Places `shards` shards, each zone by itself.
pub(super) fn place_shards(nodes: &[Candidate], zones: &ZoneOptions, shards: usize) -> Vec<ShardPlacement> {
    let mut placed = vec![ShardPlacement { nodes: Vec::new() }; shards];
    for (zone, count) in &zones.replicas {
        let inside: Vec<Candidate> = nodes.iter().filter(|node| node.zone == *zone).cloned().collect();
        for (whole, part) in placed.iter_mut().zip(place(&inside, shards, *count as usize)) {
            whole.nodes.extend(part.nodes);
        }
    }
    placed
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::metadata::{
        MetadataCommand, NodeState, OperatorSpec, OptionsSpec, Region,
        plan::split_tests::{FIRST, KEYSPACE, alter, assert_refused, cluster_with, create, operate, run},
        scheduler::{
            ClusterStats, balance,
            tests::{ENABLED, LONG, add_node, cluster, loads, lost, run_to_completion},
        },
    };
    use kvorum_api::{NodeId, Sharding};

    /// Nodes 1 to 4 are in zone `z0`, 5 and 6 in `z1`, and 7 in `z2`.
    const ZONES: [u64; 7] = [0, 0, 0, 0, 1, 1, 2];

    pub(in crate::metadata) fn by_zone(counts: &[(&str, u32)]) -> KeyspaceSpec {
        let zone_replicas = Some(counts.iter().map(|(zone, count)| ((*zone).to_owned(), *count)).collect());
        let options = OptionsSpec { zone_replicas, ..OptionsSpec::default() };
        KeyspaceSpec { mode: Some(Mode::Ap), options, ..KeyspaceSpec::default() }
    }

    fn three_and_one() -> ClusterMap {
        let spec = by_zone(&[("z1", 1), ("z0", 3)]);
        cluster_with(&ZONES, KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(8), ..spec })
    }

    #[track_caller]
    fn settle(map: &mut ClusterMap, stats: &ClusterStats) {
        run_to_completion(map, stats, ENABLED);
        for row in map.shards.values() {
            let mut zones: Vec<&str> = row.replicas.iter().map(|replica| map.zone_of(replica.node)).collect();
            zones.sort_unstable();
            assert_eq!(zones, ["z0", "z0", "z0", "z1"]);
        }
    }

    #[test]
    fn counts_hold_after_a_drain_a_loss_and_a_changed_zone() {
        let mut map = three_and_one();
        assert_eq!(Vec::from_iter(loads(&map).into_values()), [6, 6, 6, 6, 4, 4, 0]);
        settle(&mut map, &ClusterStats::default());
        let drain = |node| MetadataCommand::SetNodeState { node: NodeId(node), state: NodeState::Draining };
        run(&mut map, &drain(1));
        settle(&mut map, &ClusterStats::default());
        assert_eq!(loads(&map)[&NodeId(1)], 0);
        assert_refused(&map, &drain(2), "3 replicas in zone \"z0\"");

        let dead = lost(&[2], LONG);
        settle(&mut map, &dead);
        assert!(balance(&map, &dead, ENABLED).blocked.iter().any(|why| why.contains("of its zone")));
        add_node(&mut map, 8, 0);
        settle(&mut map, &dead);
        assert_eq!(loads(&map)[&NodeId(2)], 0);

        add_node(&mut map, 5, 2);
        settle(&mut map, &ClusterStats::default());
    }

    #[test]
    fn replica_moves_only_within_its_zone() {
        let mut map = three_and_one();
        let from = map.replicas_of(FIRST)[0].node;
        let free: Vec<NodeId> = (1..=7).map(NodeId).filter(|node| map.replica_on(FIRST, *node).is_none()).collect();
        for to in &free[1..] {
            assert_refused(&map, &operate(FIRST, OperatorSpec::Move { from, to: *to }), "z0=3,z1=1");
        }
        run(&mut map, &operate(FIRST, OperatorSpec::Move { from, to: free[0] }));
    }

    #[test]
    fn invalid_counts_are_refused() {
        let map = cluster(&ZONES, &[]);
        let valid = by_zone(&[("z0", 3), ("z1", 1)]);
        let mut pinned = valid.clone();
        pinned.options.layout.regions = Some(vec![Region { prefix: "eu/".into(), zones: vec!["z0".to_owned()] }]);
        for (spec, words) in [
            (by_zone(&[("z0", 3), ("z1", 3)]), "ask for z1=2"),
            (by_zone(&[("z0", 3), ("z9", 1)]), "no active node is in zone \"z9\""),
            (by_zone(&[("z0", 1), ("z1", 1), ("z0", 2)]), "named twice"),
            (by_zone(&[("z0", 0)]), "hold nothing"),
            (KeyspaceSpec { mode: None, ..valid.clone() }, "only an ap keyspace"),
            (KeyspaceSpec { replicas: Some(3), ..valid.clone() }, "makes 4 replicas, not 3"),
            (pinned, "exclude each other"),
        ] {
            assert_refused(&map, &create(spec), words);
        }

        let mut map = three_and_one();
        run(&mut map, &alter(valid));
        for spec in [by_zone(&[("z0", 3)]), KeyspaceSpec { replicas: Some(3), ..KeyspaceSpec::default() }] {
            assert_refused(&map, &alter(spec), "keyspace convert k --replicas");
        }
    }

    #[test]
    fn local_quorum_is_the_default_level_until_another_is_set() {
        let options = OptionsSpec { reads_locally: Some(true), ..OptionsSpec::default() };
        let local = KeyspaceSpec { options, ..KeyspaceSpec::default() };
        assert_refused(&cluster(&ZONES, &[]), &create(local.clone()), "a level of ap keyspaces");
        let mut map = three_and_one();
        for (spec, is_local) in [
            (local, true),
            (KeyspaceSpec { value_bytes_max: Some(9), ..KeyspaceSpec::default() }, true),
            (KeyspaceSpec { read_level: Some(ReadLevel::Quorum), ..KeyspaceSpec::default() }, false),
        ] {
            run(&mut map, &alter(spec));
            let row = &map.keyspaces[&KEYSPACE];
            assert_eq!((row.read_level, row.options.zones.reads_locally), (ReadLevel::Quorum, is_local));
        }
    }
}
