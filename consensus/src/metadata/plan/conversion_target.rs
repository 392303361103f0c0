//! Derives the settings of a conversion's target from its source, and refuses what cannot be converted.
//!
//! **Invariant.** A setting that the request does not name is inherited, unless the new mode lacks it.

use super::{
    NewKeyspace, PlanBuilder, defaults,
    departed::still_departed,
    keyspace_spec::invalid,
    operator::{check_idle, settled_shard},
};
use crate::metadata::{
    ClusterMap, ConvertState, KeyspaceOptions, KeyspaceRow, KeyspaceSpec, LayoutOptions, SplitNotice, Task, check_bound,
};
use kvorum_api::{AdminError, Feature, MergeRule, Mode, NodeId, ReadLevel, Sharding, WriteAck, WriteOrder, bound};
use std::collections::BTreeSet;

impl PlanBuilder<'_> {
    pub(super) fn new_target(
        &self,
        source: &KeyspaceRow,
        request: &KeyspaceSpec,
        now_ms: u64,
    ) -> Result<NewKeyspace, AdminError> {
        let mode = request.mode.unwrap_or(source.mode);
        let spec = inherited_spec(self.map, source, request, mode);
        let mut options = inherited_options(source, mode);
        if spec.merge.is_some_and(|rule| rule != MergeRule::Lww) {
            options.write_order = WriteOrder::default();
        }
        self.new_keyspace(&format!("converting-{}", source.id), &spec, &options, now_ms)
    }
}

/// `request`, completed from the source.
fn inherited_spec(map: &ClusterMap, source: &KeyspaceRow, request: &KeyspaceSpec, mode: Mode) -> KeyspaceSpec {
    let zones = &source.options.zones;
    let mut spec = KeyspaceSpec { mode: Some(mode), ..request.clone() };
    if spec.sharding.is_none() && spec.split_at.is_empty() {
        let ranges = map.ranges_of(source.id);
        spec.sharding = Some(source.sharding);
        match source.sharding {
            Sharding::Hash | Sharding::Partitioned(_) => spec.shards = spec.shards.or(Some(ranges.len() as u32)),
            Sharding::Range => spec.split_at = ranges.into_iter().filter_map(|range| range.end).collect(),
        }
    }
    if spec.replicas.is_none() && spec.options.zone_replicas.is_none() && !source.options.has_default_replicas {
        // CP gets the default instead of a sum over zones, which may be even.
        if zones.replicas.is_empty() {
            spec.replicas = Some(source.replicas);
        } else if mode == Mode::Ap {
            spec.options.zone_replicas = Some(zones.replicas.clone());
        }
    }
    spec.value_bytes_max = spec.value_bytes_max.or(Some(source.limits.value_bytes_max as u64));
    // This keeps the changelog in AP too, so that a keyspace that could be watched still can.
    if source.mode == Mode::Cp || source.options.ap_changelog {
        spec.images = spec.images.or(Some(source.images));
    }
    if mode != source.mode {
        if spec.options.reads_locally != Some(true) {
            spec.read_level = spec.read_level.or(level_of_both_modes(map, source));
        }
        return spec;
    }
    let mut spec = defaults::with_following_read_level(source, &spec);
    if spec.read_level.is_none() && spec.options.reads_locally != Some(true) {
        spec.read_level = Some(source.read_level);
        spec.options.reads_locally = spec.options.reads_locally.or(Some(zones.reads_locally));
    }
    spec.has_leases = spec.has_leases.or(Some(source.has_leases));
    spec.merge = spec.merge.or(Some(source.merge));
    spec.interval_ms = spec.interval_ms.or(Some(source.interval_ms));
    if mode == Mode::Ap {
        spec.write_ack = spec.write_ack.or(Some(source.write_ack));
    }
    spec
}

/// The source's read level, if both modes have it and it was chosen. A default of AP must not weaken reads in CP.
fn level_of_both_modes(map: &ClusterMap, source: &KeyspaceRow) -> Option<ReadLevel> {
    // `session` is the default with `--write-ack one`, and before feature version 7 with any write level.
    let may_be_default =
        source.mode == Mode::Ap && (source.write_ack == WriteAck::One || !map.has(Feature::DefaultReplicas));
    match source.read_level {
        ReadLevel::Session if may_be_default => None,
        level @ (ReadLevel::Session | ReadLevel::Bounded(_)) => Some(level),
        _ => None,
    }
}

/// The options that the target has during the copy. The swap adds the bound, the protection and read-only.
fn inherited_options(source: &KeyspaceRow, mode: Mode) -> KeyspaceOptions {
    let old = &source.options;
    let mut options = KeyspaceOptions {
        is_restoring: true,
        convert: ConvertState {
            converts: Some(source.id),
            origin: Some(source.origin()),
            was_cp: old.convert.was_cp || source.mode == Mode::Cp,
            ..ConvertState::default()
        },
        ..old.inherited(mode)
    };
    // The first writes after the swap may reach a shard before its new settings do, and must expire too.
    options.bound.default_ttl_ms = old.bound.default_ttl_ms;
    options.bound.changed_ms = u64::from(old.bound.is_set());
    if mode == Mode::Ap {
        options.layout.keep_together = old.layout.keep_together.clone();
        options.layout.regions = old.layout.regions.clone();
        return options;
    }
    options.layout = LayoutOptions { notice: SplitNotice::None, is_spread_by_load: false, ..old.layout.clone() };
    options.indexes = old.indexes.clone();
    options.history.bytes_max = old.history.bytes_max;
    options.history.changed_ms = u64::from(old.history.bytes_max > 0);
    options
}

/// Checks that a conversion of `source` into `target` can begin now.
pub(super) fn check(
    map: &ClusterMap,
    source: &KeyspaceRow,
    target: &NewKeyspace,
    lost: &BTreeSet<NodeId>,
) -> Result<(), AdminError> {
    check_source(map, source)?;
    check_contents(map, source, target)?;
    let row = &target.row;
    if (row.mode, row.merge, row.sharding) == (source.mode, source.merge, source.sharding)
        && (row.replicas, &row.options.zones.replicas) == (source.replicas, &source.options.zones.replicas)
        && target.ranges == map.ranges_of(source.id)
    {
        if has_other_settings(source, row) {
            let problem = format!(
                "keyspace {0:?} keeps its mode, shards and replicas, so these settings need no copy: use `kvctl \
                 keyspace alter {0}`",
                source.name
            );
            return Err(invalid("request", problem));
        }
        let problem = format!(
            "keyspace {:?} already has this mode, these shards and these replicas, so there is nothing to convert: \
             give another --mode, --shard-by, --split-at or --replicas",
            source.name
        );
        return Err(invalid("request", problem));
    }
    if let Some(node) = lost.iter().find(|node| map.nodes.contains_key(*node)) {
        let problem = format!(
            "node {node} does not answer, and a conversion needs every node: start it, or run `kvctl node forget \
             {node}`"
        );
        return Err(invalid("node", problem));
    }
    for shard in map.shards.values().filter(|shard| shard.keyspace == source.id) {
        if map.operator_of(shard.shard).is_some_and(|operator| !matches!(operator.task, Task::Lead(_))) {
            check_idle(map, shard.shard)?;
        }
        settled_shard(map, shard.shard)?;
        if let Some((_, node)) = shard.departed.first() {
            return Err(still_departed("node", shard.shard, *node));
        }
    }
    Ok(())
}

/// Whether the two differ in a setting that both a conversion and `keyspace alter` can change.
fn has_other_settings(source: &KeyspaceRow, target: &KeyspaceRow) -> bool {
    source.options.layout.keep_together != target.options.layout.keep_together
        || source.write_ack != target.write_ack
        || source.read_level != target.read_level
        || source.options.zones.reads_locally != target.options.zones.reads_locally
}

/// Refuses what no conversion carries over.
fn check_source(map: &ClusterMap, source: &KeyspaceRow) -> Result<(), AdminError> {
    let name = &source.name;
    if source.is_frozen() {
        return Err(invalid("name", format!("keyspace {name:?} is being dropped: try again if that is cancelled")));
    }
    if source.options.is_restoring {
        return Err(invalid("name", format!("keyspace {name:?} is being restored: wait until that has finished")));
    }
    if source.options.history.keep_ms > 0 {
        let problem = format!(
            "keyspace {name:?} keeps history, which is not copied: first run `kvctl keyspace alter {name} --history \
             off`"
        );
        return Err(invalid("history", problem));
    }
    for row in map.consumers.values() {
        let usage = if row.keyspace == source.id {
            "would lose its position in"
        } else if row.dead_letter.as_ref() == Some(name) {
            "keeps its dead letters in"
        } else {
            continue;
        };
        let consumer = &row.name;
        let problem =
            format!("consumer {consumer:?} {usage} keyspace {name:?}: first run `kvctl consumer drop {consumer}`");
        return Err(invalid("consumer", problem));
    }
    Ok(())
}

/// Refuses what this target cannot hold.
fn check_contents(map: &ClusterMap, source: &KeyspaceRow, target: &NewKeyspace) -> Result<(), AdminError> {
    let name = &source.name;
    let rule = source.merge;
    let options = &source.options;
    if target.row.mode == Mode::Cp {
        if matches!(rule, MergeRule::Siblings | MergeRule::Set) {
            let problem = format!("keyspace {name:?} merges by {rule}, and a cp key has one value: keep --mode ap");
            return Err(invalid("merge", problem));
        }
        return match bound::size_problem(options.bound.bytes_max, target.ranges.len()) {
            Some(problem) => Err(invalid("max_bytes", format!("{problem}, or convert to fewer shards"))),
            None => Ok(()),
        };
    }
    match (rule, target.row.merge) {
        (from, to) if from == to => {}
        (MergeRule::Lww, MergeRule::Counter) if source.mode == Mode::Cp => {
            Feature::CounterConversions.require(map.feature_version.0).map_err(|refusal| refusal.invalid("merge"))?;
        }
        (MergeRule::Lww | MergeRule::Counter, MergeRule::Typed) => {}
        _ => {
            let problem = format!(
                "a conversion keeps the merge rule, {rule}, unless it is from cp to counter, or from cp, lww or \
                 counter to typed: leave it out"
            );
            return Err(invalid("merge", problem));
        }
    }
    if target.row.interval_ms != source.interval_ms {
        return Err(invalid("durability", "a conversion keeps the durability: leave it out"));
    }
    if let Some(index) = options.indexes.first() {
        let problem = format!(
            "keyspace {name:?} has an index on {:?}, which an ap keyspace cannot have: first remove it with `kvctl \
             index drop`",
            index.field
        );
        return Err(invalid("index", problem));
    }
    if options.bound.bytes_max > 0 {
        let problem = format!(
            "keyspace {name:?} has a bound, which an ap keyspace cannot have: first run `kvctl keyspace alter {name} \
             --max-bytes off`"
        );
        return Err(invalid("max_bytes", problem));
    }
    check_bound(map, &target.row, options.bound)
}
