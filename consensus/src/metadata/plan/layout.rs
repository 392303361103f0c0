//! Validates the layout options of a new or altered keyspace, and places new shards according to them.
//!
//! **Invariant.** No boundary separates keys that are kept together. A region has enough nodes when it is set.

use super::{keyspace_spec::invalid, split::check_room};
use crate::metadata::{
    ClusterMap, KeyspaceRow, LayoutOptions, LayoutSpec, LeaderMode, NodeState, Region, SplitMode, SplitNotice,
    scheduler::{
        placement::{Candidate, ShardPlacement, place_led_from},
        together::gather_new,
    },
};
use bytes::Bytes;
use kvorum_api::{
    AdminError, Feature, Mode, NodeId, PlacementRange, Sharding,
    limits::{DELIMITER_BYTES_MAX, KEY_BYTES_MAX},
    partition::HASH_TAG,
};
use std::collections::{BTreeMap, BTreeSet};

/// The smallest size at which shards may split automatically.
const SPLIT_BYTES_MIN: u64 = 64 << 10;

/// Regions of one keyspace, at most.
const REGIONS_MAX: usize = 64;

/// The options after `spec` is applied to `before`, checked as far as that is possible without the keyspace.
pub(super) fn merged(before: &LayoutOptions, spec: &LayoutSpec) -> Result<LayoutOptions, AdminError> {
    let mut layout = LayoutOptions {
        split: spec.split.unwrap_or(before.split),
        split_bytes: spec.split_bytes.unwrap_or(before.split_bytes),
        notice: before.notice,
        keep_together: spec.keep_together.as_ref().unwrap_or(&before.keep_together).clone(),
        regions: spec.regions.as_ref().unwrap_or(&before.regions).clone(),
        leader_zone: spec.leader_zone.as_ref().unwrap_or(&before.leader_zone).clone(),
        leaders: spec.leaders.unwrap_or(before.leaders),
        is_spread_by_load: before.is_spread_by_load && spec.leaders.is_none_or(|mode| mode == LeaderMode::Auto),
    };
    if layout.split != SplitMode::Auto {
        if spec.split_bytes.is_some_and(|bytes| bytes > 0) {
            return Err(invalid("split_bytes", "only automatic splits have a size: add --split auto"));
        }
        layout.split_bytes = 0;
    }
    if (1..SPLIT_BYTES_MIN).contains(&layout.split_bytes) {
        let problem = format!("{} bytes is too little: give at least 64KiB, or 0 for the default", layout.split_bytes);
        return Err(invalid("split_bytes", problem));
    }
    if layout.keep_together.len() > DELIMITER_BYTES_MAX {
        let problem = format!("a delimiter has at most {DELIMITER_BYTES_MAX} bytes: give one such as / or :");
        return Err(invalid("keep_together", problem));
    }
    layout.regions.sort_by(|left, right| left.prefix.cmp(&right.prefix));
    check_region_list(&layout.regions)?;
    for boundary in layout.region_boundaries() {
        check_kept_together("region", &layout, &boundary)?;
    }
    Ok(layout)
}

fn check_region_list(sorted: &[Region]) -> Result<(), AdminError> {
    if sorted.len() > REGIONS_MAX {
        let problem = format!("{} regions, the limit is {REGIONS_MAX}: use shorter prefixes", sorted.len());
        return Err(invalid("region", problem));
    }
    for region in sorted {
        if region.prefix.len() > KEY_BYTES_MAX || region.zones.is_empty() {
            let problem = format!(
                "a region needs a prefix of at most {KEY_BYTES_MAX} bytes and a zone: write for instance \
                 eu/=zone-a,zone-b"
            );
            return Err(invalid("region", problem));
        }
        if region.zones.iter().collect::<BTreeSet<_>>().len() < region.zones.len() {
            return Err(invalid("region", format!("{region} names a zone twice: leave one out")));
        }
    }
    for pair in sorted.windows(2) {
        if pair[1].prefix.starts_with(&pair[0].prefix) {
            let problem = format!("{} and {} overlap: no prefix may begin with another", pair[0], pair[1]);
            return Err(invalid("region", problem));
        }
    }
    Ok(())
}

/// Refuses a boundary that would separate keys which are kept together.
pub(super) fn check_kept_together(
    field: &'static str,
    layout: &LayoutOptions,
    boundary: &Bytes,
) -> Result<(), AdminError> {
    let prefix = layout.boundary_at_or_before(boundary);
    if prefix == *boundary {
        return Ok(());
    }
    let prefix = prefix.escape_ascii();
    let problem = format!(
        "a boundary at \"{}\" is inside the prefix \"{prefix}\", whose keys are kept together: a boundary may be at \
         \"{prefix}\", or at another first segment",
        boundary.escape_ascii()
    );
    Err(invalid(field, problem))
}

/// Checks that a keyspace with this sharding may be given the delimiter of `layout`.
pub(super) fn check_delimiter(map: &ClusterMap, sharding: Sharding, layout: &LayoutOptions) -> Result<(), AdminError> {
    match sharding {
        Sharding::Partitioned(_) => {
            Feature::PartitionKeys.require(map.feature_version.0).map_err(|refusal| refusal.invalid("keep_together"))
        }
        Sharding::Range if layout.keep_together == HASH_TAG => {
            let problem = "{} stands for hash tags, which need --shard-by hash:N: with ranges, give --keep-together \
                           '}' or off";
            Err(invalid("keep_together", problem))
        }
        Sharding::Range | Sharding::Hash => Ok(()),
    }
}

/// Checks the layout of a new keyspace with these shards.
pub(super) fn check_new(map: &ClusterMap, row: &KeyspaceRow, ranges: &[PlacementRange]) -> Result<(), AdminError> {
    let layout = &row.options.layout;
    check_kind(row)?;
    // A boundary between hashes separates no partition.
    if !row.sharding.is_hashed() {
        for range in ranges {
            check_kept_together("split_at", layout, &range.start)?;
        }
    }
    for region in &layout.regions {
        check_region_nodes(map, region, row.replicas)?;
    }
    check_leader_zone(map, &layout.leader_zone)
}

/// Applies `spec` to `row`, which is `before` with its other settings altered.
pub(super) fn alter(
    map: &ClusterMap,
    before: &KeyspaceRow,
    row: &mut KeyspaceRow,
    spec: &LayoutSpec,
) -> Result<(), AdminError> {
    let old = &before.options.layout;
    row.options.layout = merged(old, spec)?;
    check_kind(row)?;
    let layout = &row.options.layout;
    if layout.keep_together != old.keep_together {
        check_delimiter(map, row.sharding, layout)?;
    }
    let mut missing = layout.region_boundaries();
    // Pending children count too: their split may be sealed already.
    for shard in map.shards.values().filter(|shard| shard.keyspace == row.id) {
        if !row.sharding.is_hashed() {
            check_kept_together("keep_together", layout, &shard.range.start)?;
        }
        missing.remove(&shard.range.start);
    }
    for region in &layout.regions {
        if row.replicas > before.replicas || !old.regions.contains(region) {
            check_region_nodes(map, region, row.replicas)?;
        }
    }
    if layout.leader_zone != old.leader_zone {
        check_leader_zone(map, &layout.leader_zone)?;
    }
    if let Some(boundary) = missing.first() {
        let needs = format!("the regions need a boundary at \"{}\"", boundary.escape_ascii());
        if row.mode == Mode::Ap {
            let problem = format!("{needs}, and ap shards do not split: first run `kvctl keyspace convert --split-at`");
            return Err(invalid("region", problem));
        }
        if spec.split == Some(SplitMode::Off) {
            return Err(invalid("split", format!("{needs}, which takes a split: use --split manual")));
        }
        if spec.regions.is_some() {
            check_room(map, row, missing.len())?;
        }
    }
    let layout = &mut row.options.layout;
    if layout.split != SplitMode::Off || !missing.is_empty() {
        layout.allow_splits(map.counters.serial);
    } else if !map.has_splits(before.id) {
        layout.notice = SplitNotice::None;
    }
    Ok(())
}

/// Refuses options that the keyspace's mode or sharding cannot honour.
fn check_kind(row: &KeyspaceRow) -> Result<(), AdminError> {
    let layout = &row.options.layout;
    if row.mode == Mode::Ap && layout.split != SplitMode::Off {
        return Err(invalid("split", "ap shards do not split: choose their number at creation, or use --mode cp"));
    }
    if row.mode == Mode::Ap && !layout.leader_zone.is_empty() {
        return Err(invalid("leader_zone", "an ap keyspace has no leaders: leave it out, or use --mode cp"));
    }
    if row.mode == Mode::Ap && layout.leaders != LeaderMode::Spread {
        return Err(invalid("leaders", "an ap keyspace has no leaders: leave it out, or use --mode cp"));
    }
    if row.sharding.is_hashed() && layout.regions.iter().any(|region| !region.prefix.is_empty()) {
        let problem = "hashing scatters the keys of a prefix over all shards: use a keyspace that is sharded by range";
        return Err(invalid("region", problem));
    }
    if !layout.regions.is_empty() && !row.options.zones.replicas.is_empty() {
        return Err(invalid("region", "regions and replicas by zone exclude each other: leave one of them out"));
    }
    Ok(())
}

pub(super) fn active_zones(map: &ClusterMap) -> impl Iterator<Item = &str> {
    map.nodes.values().filter(|row| row.state == NodeState::Active).map(|row| row.zone.as_str())
}

pub(super) fn check_zone(map: &ClusterMap, field: &'static str, zone: &str) -> Result<(), AdminError> {
    let zones: BTreeSet<&str> = active_zones(map).filter(|zone| !zone.is_empty()).collect();
    if zones.contains(zone) {
        return Ok(());
    }
    let fix = if zones.is_empty() {
        "set node.zone in each node's configuration before its first start".to_owned()
    } else {
        format!("add a node there, or take one of {}", Vec::from_iter(zones).join(", "))
    };
    Err(invalid(field, format!("no active node is in zone {zone:?}: {fix}")))
}

fn check_leader_zone(map: &ClusterMap, zone: &str) -> Result<(), AdminError> {
    if zone.is_empty() { Ok(()) } else { check_zone(map, "leader_zone", zone) }
}

fn check_region_nodes(map: &ClusterMap, region: &Region, replicas: u32) -> Result<(), AdminError> {
    for zone in &region.zones {
        check_zone(map, "region", zone)?;
    }
    let nodes = active_zones(map).filter(|zone| region.has_zone(zone)).count();
    if nodes >= replicas as usize {
        return Ok(());
    }
    let problem = format!(
        "{replicas} replicas need as many nodes, and the zones of {region} have {nodes}: add nodes or zones, or ask \
         for fewer replicas"
    );
    Err(invalid("region", problem))
}

/// Places the shards of a new keyspace, in the order of `ranges`.
pub(super) fn place_shards(
    map: &ClusterMap,
    mut nodes: Vec<Candidate>,
    row: &KeyspaceRow,
    ranges: &[PlacementRange],
) -> Vec<ShardPlacement> {
    let layout = &row.options.layout;
    let mut placed = BTreeMap::new();
    // Regions go first, so that the other shards can even out the load.
    for region in layout.regions.iter().map(Some).chain([None]) {
        let shards: Vec<usize> = (0..ranges.len()).filter(|at| layout.region_of(&ranges[*at]) == region).collect();
        let mut eligible = nodes.clone();
        eligible.retain(|node| region.is_none_or(|region| region.has_zone(&node.zone)));
        let placements = place_led_from(&eligible, shards.len(), row.replicas as usize, &layout.leader_zone);
        for (at, placement) in shards.into_iter().zip(placements) {
            for node in nodes.iter_mut().filter(|node| placement.nodes.contains(&node.node)) {
                node.replicas += 1;
                node.leads += usize::from(node.node == placement.preferred_leader());
            }
            placed.insert(at, placement);
        }
    }
    let mut placed: Vec<ShardPlacement> = placed.into_values().collect();
    if ranges.iter().all(|range| layout.gathers_leader_of(range)) {
        let is_up = |node: NodeId| nodes.iter().any(|candidate| candidate.node == node && !candidate.is_lost);
        let is_in_zone = |node: NodeId| !layout.leader_zone.is_empty() && map.zone_of(node) == layout.leader_zone;
        gather_new(map, &mut placed, |leader, node| is_up(node) && (is_in_zone(node) || !is_in_zone(leader)));
    }
    placed
}
