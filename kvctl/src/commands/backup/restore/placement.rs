//! Gives a restored keyspace its regions, and those of its other placement settings that the cluster can honour.
//!
//! **Invariant.** Only `--without-regions` leaves a region out.

use super::{choice::Choice, temporary};
use crate::{
    args::{RestoreBackup, parse::LOCAL_QUORUM},
    commands::backup::{Cluster, manifest::KeyspaceBackup, options::parsed, shortfall},
    exit::{Usage, print_stderr},
    output::escaped,
};
use kvorum_api::{
    limits::{REPLICAS_DEFAULT, SPLIT_BYTES_MAX},
    placement::zone_counts,
    proto::{self, KeyspaceDescription, Placement},
};
use kvorum_client::{ClientError, FailureKind};
use prost::Message as _;

/// The replicas of a keyspace that `had` this many in `backup`. `None` leaves the count to the cluster, which raises it
/// as it grows.
pub fn replicas(args: &RestoreBackup, backup: &KeyspaceBackup, had: u32, active_nodes: u32) -> Option<u32> {
    if args.replicas.is_some() {
        return args.replicas;
    }
    // A backup from before feature version 7 cannot tell the default from a choice.
    let was_default = backup.has_default_replicas.unwrap_or(had == 1);
    if was_default || had >= REPLICAS_DEFAULT && active_nodes < REPLICAS_DEFAULT {
        return None;
    }
    // Counts by zone may have had an even sum.
    Some(had.min(active_nodes).saturating_sub(1) | 1)
}

/// The count that the cluster gives a keyspace that leaves it open.
pub fn default_replicas(active_nodes: u32) -> u32 {
    if active_nodes < REPLICAS_DEFAULT { 1 } else { REPLICAS_DEFAULT }
}

/// The options to create the keyspace with, including those for zones that the cluster can honour. Without its counts a
/// zone may have no replica, so the levels of `spec` go from `local_quorum` to `quorum`.
pub async fn options(
    cluster: &Cluster,
    backup: &KeyspaceBackup,
    name: &str,
    args: &RestoreBackup,
    spec: &mut proto::KeyspaceSpec,
) -> anyhow::Result<proto::KeyspaceOptions> {
    let mut options = proto::BackupSettings::decode(backup.settings.0.clone())?.options.unwrap_or_default();
    let mut named = parsed(backup)?;
    // Redis clients must not find the keyspace before it has its rows and its name.
    named.redis_db = None;
    if let Some(feature) = named.required_feature() {
        Box::pin(cluster.client.admin().require(feature)).await?;
    }
    options.merge(proto::KeyspaceOptions::from(named).encode_to_vec().as_slice())?;
    let Some(text) = &backup.zone_replicas else { return Ok(options) };
    if args.replicas.is_none() {
        let nodes = cluster.client.admin().nodes().await?;
        let nodes_in = |zone: &str| nodes.iter().filter(|node| node.state == "active" && node.zone == zone).count();
        if zone_counts(text).is_ok_and(|counts| counts.iter().all(|(zone, count)| nodes_in(zone) >= *count as usize)) {
            options.zone_replicas = Some(text.clone());
            return Ok(options);
        }
        let counts = escaped(text.as_bytes());
        let problem = format!("keyspace {name} cannot have its --replicas {counts}, since these zones lack nodes");
        shortfall::allow(args, &[problem])?;
    }
    for (flag, level) in [("--read-level", &mut spec.read_level), ("--write-ack", &mut spec.write_ack)] {
        if *level == LOCAL_QUORUM {
            *level = "quorum".to_owned();
            print_stderr(&format!("warning: keyspace {name} is restored with {flag} quorum instead of {LOCAL_QUORUM}"));
        }
    }
    Ok(options)
}

/// Fails if the cluster would refuse a region of a chosen keyspace, before the restore has changed anything.
pub async fn check_regions(
    cluster: &Cluster,
    choice: &Choice<'_>,
    args: &RestoreBackup,
    active_nodes: u32,
) -> anyhow::Result<()> {
    for (backup, name) in &choice.keyspaces {
        let regions = Placement::decode(backup.placement.0.clone())?.regions;
        if regions.is_empty() {
            continue;
        }
        let spec = proto::BackupSettings::decode(backup.settings.0.clone())?.spec.unwrap_or_default();
        let needed = replicas(args, backup, spec.replicas, active_nodes).unwrap_or(default_replicas(active_nodes));
        let mut nodes = cluster.client.admin().nodes().await?;
        nodes.retain(|node| node.state == "active");
        for region in &regions {
            if let Some(problem) = region_problem(region, &nodes, needed) {
                let name = escaped(name.as_bytes());
                let rule = format!("{}={}", escaped(&region.prefix), escaped(region.zones.join(",").as_bytes()));
                anyhow::bail!(Usage(format!(
                    "keyspace {name} has --region {rule}, but {problem}, or pass --without-regions to allow its rows \
                     on any node"
                )));
            }
        }
    }
    Ok(())
}

/// Why the active `nodes` cannot hold a region, and the fix.
fn region_problem(region: &proto::PrefixRegion, nodes: &[proto::NodeDescription], replicas: u32) -> Option<String> {
    if let Some(zone) = region.zones.iter().find(|zone| nodes.iter().all(|node| node.zone != **zone)) {
        return Some(format!("no active node is in zone {zone:?}: add one"));
    }
    let count = nodes.iter().filter(|node| region.zones.contains(&node.zone)).count();
    if count >= replicas as usize {
        return None;
    }
    Some(format!("{replicas} replicas need as many nodes, and its zones have {count}: add nodes, lower --replicas"))
}

/// Creates the temporary keyspace for `name`. The settings hold from its first moment, so that no row is loaded outside
/// its region.
pub async fn create(
    cluster: &Cluster,
    name: &str,
    args: &RestoreBackup,
    settings: proto::BackupSettings,
    wanted: &Placement,
) -> anyhow::Result<KeyspaceDescription> {
    let mut placements = fallbacks(wanted).into_iter();
    let mut placement = placements.next().expect("the first is the wanted one");
    loop {
        let error = match temporary::create(cluster, name, settings.clone(), placement.clone()).await {
            Ok(keyspace) => return Ok(keyspace),
            Err(error) => error,
        };
        match placements.next() {
            Some(next) if is_refusal(&error) || is_default_denied(&placement, &error) => {
                let problem = format!("keyspace {name} cannot have its {}: {error}", left_out(&placement, &next));
                shortfall::allow(args, &[problem])?;
                placement = next;
            }
            _ => return Err(error.into()),
        }
    }
}

/// Joins neighbouring shards until a keyspace can be created with them. Splits have no limit on the size of all keys.
pub fn fit_split_keys(spec: &mut proto::KeyspaceSpec) {
    while spec.split_at.iter().map(|key| key.len()).sum::<usize>() > SPLIT_BYTES_MAX {
        spec.split_at = spec.split_at.iter().skip(1).step_by(2).cloned().collect();
        spec.shards = spec.split_at.len() as u32 + 1;
    }
}

pub fn is_refusal(error: &ClientError) -> bool {
    error.failure().is_some_and(|failure| failure.kind == FailureKind::Request)
}

/// The default modes take `Restores/BeginPlaced`, but a Rego policy may allow only `Backup/BeginRestore`.
fn is_default_denied(placement: &Placement, error: &ClientError) -> bool {
    placement.has_only_default_modes() && error.failure().is_some_and(|failure| failure.reason == "DENIED")
}

fn regions_only(wanted: &Placement) -> Placement {
    Placement { regions: wanted.regions.clone(), ..Placement::default() }
}

/// The settings to try, in order: all, then without the leader zone, and last only the regions.
fn fallbacks(wanted: &Placement) -> Vec<Placement> {
    let without_leader_zone = Placement { leader_zone: None, ..wanted.clone() };
    let mut distinct = Vec::new();
    for placement in [wanted.clone(), without_leader_zone, regions_only(wanted)] {
        if !distinct.contains(&placement) {
            distinct.push(placement);
        }
    }
    distinct
}

fn left_out(wanted: &Placement, given: &Placement) -> String {
    let flags = [
        ("--split", wanted.split != given.split),
        ("--keep-together", wanted.keep_together != given.keep_together),
        ("--leader-zone", wanted.leader_zone != given.leader_zone),
        ("--leaders", wanted.leaders != given.leaders),
    ];
    let flags: Vec<&str> = flags.into_iter().filter(|(_, differs)| *differs).map(|(flag, _)| flag).collect();
    flags.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_joined_only_if_their_keys_are_too_long_together() {
        let shards_after = |keys: u8| {
            let split_at = (0..keys).map(|key| vec![key; SPLIT_BYTES_MAX / 128].into()).collect();
            let mut spec = proto::KeyspaceSpec { split_at, shards: u32::from(keys) + 1, ..Default::default() };
            fit_split_keys(&mut spec);
            (spec.shards, spec.split_at.len())
        };
        assert_eq!(shards_after(128), (129, 128));
        assert_eq!(shards_after(129), (65, 64));
    }

    #[test]
    fn regions_are_never_given_up() {
        let wanted = Placement {
            split: Some("auto".to_owned()),
            regions: vec![proto::PrefixRegion { prefix: "eu/".into(), zones: vec!["a".to_owned()] }],
            leader_zone: Some("a".to_owned()),
            ..Placement::default()
        };
        let lost: Vec<String> = fallbacks(&wanted).iter().map(|given| left_out(&wanted, given)).collect();
        assert_eq!(lost, ["", "--leader-zone", "--split, --leader-zone"]);
        assert!(fallbacks(&wanted).iter().all(|given| given.regions == wanted.regions));
        assert_eq!(fallbacks(&Placement::default()).len(), 1);
    }
}
