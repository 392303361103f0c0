//! The admin API for shard splits, and for the settings that place a keyspace's shards and leaders.

use super::{AdminCall, operator};
use crate::{
    error::Error,
    frontend::{Deadline, Frontend},
    services::{describe, snapshot::moment::refresh_map},
};
use bytes::Bytes;
use kvorum_api::{AdminError, Effect, NodeId, ShardId, Sharding, limits::KEY_BYTES_MAX, proto};
use kvorum_consensus::metadata::{
    ClusterMap, KeyspaceRow, LayoutSpec, LeaderCommand, LeaderMode, MetadataCommand, Origin, Region, SplitMode,
    SplitRequest, Task, check_split, plan::plan,
};
use std::collections::BTreeSet;

/// Returns once the split is planned. Its operator carries it out.
pub async fn split(call: &AdminCall, request: proto::SplitRequest) -> Result<proto::SplitReply, Error> {
    call.authorize(&request, "").await?;
    let frontend = call.frontend();
    frontend.check_serving()?;
    let deadline = call.deadline();
    refresh_map(frontend, deadline.time_left()).await;
    let shard = ShardId(request.shard);
    let point = Box::pin(find_point(frontend, shard, request.at, deadline)).await?;
    let keyspace = operator::keyspace_of(&frontend.router.table(), shard);
    let mut reply = proto::SplitReply { keyspace, point: point.clone(), ..Default::default() };
    if request.dry_run {
        return Ok(reply);
    }
    let cause = operator::USER_CAUSE.to_owned();
    let split = SplitRequest { shard, at: Some(point), origin: Origin::User, cause };
    let planned = Box::pin(frontend.node.metadata().split_shard(split, deadline.time_left())).await?;
    let table = call.table_with(planned.revision, deadline).await?;
    let Some(row) = planned.operator.and_then(|id| table.map.operators.get(&id)) else {
        let why = "the split was planned, but its operator is no longer listed: see `kvctl shard list`".to_owned();
        return Err(AdminError::Unavailable { why, effect: Effect::Unknown }.into());
    };
    reply.operator = Some(operator::operator(frontend, &table, row));
    if let Task::Split { children } = row.task {
        let rows = children.iter().filter_map(|child| table.map.shards.get(child));
        reply.children = rows.map(describe::shard_row).collect();
    }
    Ok(reply)
}

/// The placement key at which the shard can be split: that of `key`, or else its middle.
async fn find_point(
    frontend: &Frontend,
    shard: ShardId,
    key: Option<Bytes>,
    deadline: Deadline,
) -> Result<Bytes, AdminError> {
    let map = frontend.node.map();
    let lost: BTreeSet<NodeId> =
        map.nodes.keys().copied().filter(|node| frontend.node.liveness().is_lost(*node)).collect();
    let keyspace = map.shards.get(&shard).and_then(|row| map.keyspaces.get(&row.keyspace));
    let sharding = keyspace.map_or(Sharding::Range, |row| row.sharding);
    if let Some(key) = key {
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            let problem = format!(
                "a key has 1 to {KEY_BYTES_MAX} bytes, and this has {}: leave it out for the middle",
                key.len()
            );
            return Err(AdminError::Invalid { field: "at", problem });
        }
        return check_split(&map, shard, Some(&sharding.placement_key(&key)), &lost);
    }
    match check_split(&map, shard, None, &lost) {
        // Only the key is missing, and only a replica knows the middle of a range.
        Err(AdminError::Invalid { field: "at", .. }) if sharding == Sharding::Range => {
            let middle = frontend.node.load().split_point(shard, deadline.time_left()).await?;
            check_split(&map, shard, Some(&middle), &lost)
        }
        checked => checked,
    }
}

pub async fn unpin_leader(call: &AdminCall, request: proto::UnpinRequest) -> Result<proto::UnpinReply, Error> {
    call.authorize(&request, "").await?;
    let frontend = call.frontend();
    refresh_map(frontend, call.deadline().time_left()).await;
    let command = MetadataCommand::Leaders(LeaderCommand::Unpin(ShardId(request.shard)));
    // The leader's reply does not say whether the command changed anything, so it is planned here too.
    let was_pinned = !plan(&frontend.node.map(), &command, 0, &BTreeSet::new())?.edits.is_empty();
    call.change(command).await?;
    Ok(proto::UnpinReply { was_pinned })
}

/// Parses placement options. Whether they suit the keyspace and the cluster is checked by the metadata service.
///
/// # Errors
/// An unknown split or leader mode, regions that are both given and cleared, or another delimiter than `of_spec`, which
/// is that of the request's spec.
pub fn layout_spec(options: proto::Placement, of_spec: Option<Bytes>) -> Result<LayoutSpec, AdminError> {
    if of_spec.is_some() && options.keep_together.is_some() && of_spec != options.keep_together {
        let problem = "differs between the spec and the placement: keep one".to_owned();
        return Err(AdminError::Invalid { field: "keep_together", problem });
    }
    if options.clear_regions && !options.regions.is_empty() {
        let problem = "is given together with regions, which replace the others anyway: keep one".to_owned();
        return Err(AdminError::Invalid { field: "clear_regions", problem });
    }
    let has_regions = options.clear_regions || !options.regions.is_empty();
    let regions = options.regions.into_iter().map(|region| Region { prefix: region.prefix, zones: region.zones });
    Ok(LayoutSpec {
        split: options.split.as_deref().map(split_mode).transpose()?,
        split_bytes: options.split_bytes,
        keep_together: options.keep_together.or(of_spec),
        regions: if has_regions { Some(regions.collect()) } else { None },
        leader_zone: options.leader_zone,
        leaders: options.leaders.as_deref().map(leader_mode).transpose()?,
    })
}

fn split_mode(name: &str) -> Result<SplitMode, AdminError> {
    SplitMode::parse(name).ok_or_else(|| {
        let shown: String = name.chars().take(64).collect();
        AdminError::Invalid { field: "split", problem: format!("{shown:?} is unknown: use auto, manual or off") }
    })
}

fn leader_mode(name: &str) -> Result<LeaderMode, AdminError> {
    LeaderMode::parse(name).ok_or_else(|| {
        let shown: String = name.chars().take(64).collect();
        AdminError::Invalid { field: "leaders", problem: format!("{shown:?} is unknown: use together, spread or auto") }
    })
}

pub async fn list(call: &AdminCall, request: proto::PlacementsRequest) -> Result<proto::PlacementsReply, Error> {
    let frontend = call.frontend();
    let authorizer = call.caller.authorizer()?;
    let name = &request.keyspace;
    if !name.is_empty() {
        if !authorizer.lists(name) {
            authorizer.require_visible(name)?;
        }
        frontend.keyspace(name).await?;
    }
    let table = frontend.router.table();
    let mut keyspaces = Vec::new();
    for keyspace in table.keyspaces() {
        let row = &keyspace.row;
        if (name.is_empty() || *name == row.name) && authorizer.lists(&row.name) {
            let mut placement = placement(&table.map, row);
            if row.sharding == Sharding::Range {
                hide_keys(&mut placement, &authorizer.readable_prefixes_in(&row.name));
            }
            keyspaces.push(placement);
        }
    }
    Ok(proto::PlacementsReply { keyspaces })
}

fn placement(map: &ClusterMap, row: &KeyspaceRow) -> proto::PlacementDescription {
    let layout = &row.options.layout;
    let mut placement = proto::PlacementDescription {
        keyspace: row.name.clone(),
        split: layout.split.to_string(),
        split_bytes: layout.split_bytes_limit(),
        keep_together: layout.keep_together.clone(),
        leader_zone: layout.leader_zone.clone(),
        leaders: layout.leaders.to_string(),
        spread_by_load: layout.is_spread_by_load,
        ..Default::default()
    };
    for region in &layout.regions {
        placement.regions.push(proto::PrefixRegion { prefix: region.prefix.clone(), zones: region.zones.clone() });
    }
    for replica in map.misplaced_replicas(row.id) {
        placement.misplaced.push(proto::ReplicaOutsideRegion {
            shard: replica.shard.0,
            node: replica.node.0,
            zone: replica.zone,
            allowed_zones: replica.region.zones,
        });
    }
    let inactive = map.shards.values().filter(|shard| shard.keyspace == row.id && !shard.is_serving());
    placement.inactive_shards = inactive.map(describe::shard_row).collect();
    let pinned = map.serving_shards().filter(|shard| shard.keyspace == row.id && shard.is_leader_pinned);
    placement.pinned_shards = pinned.map(|shard| shard.shard.0).collect();
    placement.splits = map.splits.values().filter(|split| split.keyspace == row.id).count() as u64;
    placement
}

/// The bounds of range shards are keys, and so are the prefixes of regions.
fn hide_keys(placement: &mut proto::PlacementDescription, granted: &[&[u8]]) {
    for region in &mut placement.regions {
        describe::hide_key(&mut region.prefix, granted);
    }
    for shard in &mut placement.inactive_shards {
        describe::hide_key(&mut shard.start, granted);
        if let Some(end) = &mut shard.end {
            describe::hide_key(end, granted);
        }
    }
}
