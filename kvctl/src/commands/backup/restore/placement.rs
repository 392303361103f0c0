//! Gives a restored keyspace those of its placement settings that the cluster can honour.

use super::temporary;
use crate::{commands::backup::Cluster, exit::print_stderr};
use kvorum_api::{
    limits::SPLIT_BYTES_MAX,
    proto::{self, KeyspaceDescription, PlacementOptions},
};
use kvorum_client::{ClientError, FailureKind};

/// Creates the temporary keyspace for `name`. The settings hold from its first moment, so that no row is loaded outside
/// its region.
pub async fn create(
    cluster: &Cluster,
    name: &str,
    settings: proto::BackupSettings,
    wanted: &PlacementOptions,
) -> anyhow::Result<KeyspaceDescription> {
    let mut first_refusal = None;
    for placement in fallbacks(wanted) {
        match temporary::create(cluster, name, settings.clone(), placement.clone()).await {
            Ok(keyspace) => {
                if let Some(refusal) = first_refusal {
                    let flags = left_out(wanted, &placement);
                    let fix = "`kvctl keyspace alter` sets it";
                    print_stderr(&format!(
                        "warning: keyspace {name} is restored without its {flags}; {fix} ({refusal})"
                    ));
                }
                return Ok(keyspace);
            }
            Err(error) if placement != PlacementOptions::default() && is_refusal(&error) => {
                first_refusal.get_or_insert(error);
            }
            Err(error) => return Err(error.into()),
        }
    }
    unreachable!("the last fallback has no settings")
}

/// Joins neighbouring shards until a keyspace can be created with them. Splits have no limit on the size of all keys.
pub fn fit_split_keys(spec: &mut proto::KeyspaceSpec) {
    while spec.split_at.iter().map(|key| key.len()).sum::<usize>() > SPLIT_BYTES_MAX {
        spec.split_at = spec.split_at.iter().skip(1).step_by(2).cloned().collect();
        spec.shards = spec.split_at.len() as u32 + 1;
    }
}

fn is_refusal(error: &ClientError) -> bool {
    error.failure().is_some_and(|failure| failure.kind == FailureKind::Request || failure.reason == "UNIMPLEMENTED")
}

/// The settings to try, in order: all, then without those that name zones, and last none.
fn fallbacks(wanted: &PlacementOptions) -> Vec<PlacementOptions> {
    let without_leader_zone = PlacementOptions { leader_zone: None, ..wanted.clone() };
    let without_regions = PlacementOptions { regions: Vec::new(), ..wanted.clone() };
    let without_zones = PlacementOptions { leader_zone: None, ..without_regions.clone() };
    let mut distinct = Vec::new();
    for placement in [wanted.clone(), without_leader_zone, without_regions, without_zones, PlacementOptions::default()]
    {
        if !distinct.contains(&placement) {
            distinct.push(placement);
        }
    }
    distinct
}

fn left_out(wanted: &PlacementOptions, given: &PlacementOptions) -> String {
    let flags = [
        ("--split", wanted.split != given.split),
        ("--keep-together", wanted.keep_together != given.keep_together),
        ("--region", wanted.regions != given.regions),
        ("--leader-zone", wanted.leader_zone != given.leader_zone),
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
    fn regions_are_given_up_only_after_the_leader_zone() {
        let wanted = PlacementOptions {
            split: Some("auto".to_owned()),
            regions: vec![proto::Region { prefix: "eu/".into(), zones: vec!["a".to_owned()] }],
            leader_zone: Some("a".to_owned()),
            ..PlacementOptions::default()
        };
        let lost: Vec<String> = fallbacks(&wanted).iter().map(|given| left_out(&wanted, given)).collect();
        let both = "--region, --leader-zone";
        assert_eq!(lost, ["", "--leader-zone", "--region", both, "--split, --region, --leader-zone"]);
        assert_eq!(fallbacks(&PlacementOptions::default()).len(), 1);
    }
}
