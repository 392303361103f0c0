//! The flags and the output for a keyspace's placement: when shards split, and where replicas and leaders go.

use crate::{
    args::parse,
    output::{bytes_json, escaped, non_empty},
};
use bytes::Bytes;
use clap::{
    Args,
    builder::{NonEmptyStringValueParser, OsStringValueParser, TypedValueParser as _},
};
use kvorum_api::partition::HASH_TAG;
use kvorum_client::admin::{LeaderMode, Placement, PlacementOptions, Region, SplitMode};
use serde_json::{Value, json};
use std::{ffi::OsString, os::unix::ffi::OsStrExt as _};

/// The value that removes a setting.
pub const OFF: &str = "off";

#[derive(Debug, Default, Args)]
pub struct PlacementFlags {
    /// When shards split (cp): `auto` by size and load, `manual` by `shard split`, `off` not until the first
    /// `shard split` [default: auto; off with `hash`, or if the balancer is off]
    #[arg(long, value_name = "auto|manual|off", value_parser = split_mode)]
    split: Option<SplitMode>,
    /// The size at which `--split auto` splits a shard [default: 512MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse::size)]
    split_size: Option<u64>,
    /// Keep keys in one shard if they are equal up to the first DELIMITER, such as /. With `hash` they keep their
    /// order, `{}` stands for Redis's hash tags, and only `keyspace convert` changes it [default: off]
    #[arg(long, value_name = "DELIMITER|off", value_parser = OsStringValueParser::new().try_map(parse::delimiter))]
    keep_together: Option<Bytes>,
    /// Keep the keys with this prefix in these zones, as in eu/=zone-a,zone-b (`range`); may be given more than once,
    /// and replaces all earlier regions. An empty prefix pins the whole keyspace [default: off]
    #[arg(long, value_name = "PREFIX=ZONES|off", value_parser = OsStringValueParser::new().try_map(region))]
    region: Vec<RegionFlag>,
    /// Prefer leaders in this zone (cp) [default: off]
    #[arg(long, value_name = "ZONE|off", value_parser = NonEmptyStringValueParser::new())]
    leader_zone: Option<String>,
    /// Where leaders go (cp): `together` uses one node if it holds every shard, or else a few. That saves CPU, but one
    /// failure can interrupt every shard. `auto` spreads them only while the load needs it [default: auto; spread
    /// if the balancer is off]
    #[arg(long, value_name = "together|spread|auto", value_parser = leader_mode)]
    leaders: Option<LeaderMode>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum RegionFlag {
    Off,
    Pinned(Region),
}

impl PlacementFlags {
    pub fn to_options(&self) -> Result<PlacementOptions, String> {
        let mut options = PlacementOptions::default();
        options.split = self.split;
        options.split_bytes = self.split_size;
        options.leaders = self.leaders;
        options.keep_together.clone_from(&self.keep_together);
        if let Some(zone) = &self.leader_zone {
            options = options.leader_zone(if zone == OFF { "" } else { zone.as_str() });
        }
        let mut regions = Vec::new();
        for flag in &self.region {
            match flag {
                RegionFlag::Pinned(region) => regions.push(region.clone()),
                RegionFlag::Off if self.region.len() == 1 => {}
                RegionFlag::Off => return Err("--region off removes all regions: give it alone".to_owned()),
            }
        }
        if !self.region.is_empty() {
            options = options.regions(regions);
        }
        Ok(options)
    }

    pub fn is_split_given(&self) -> bool {
        self.split.is_some()
    }

    /// Leaves out a flag that is `off`, as it is in every new keyspace, so that only the settings in use are checked.
    /// `--split off` is kept, because the server's default may be `auto`.
    pub fn to_create_options(&self) -> Result<PlacementOptions, String> {
        let mut options = self.to_options()?;
        options.keep_together.take_if(|delimiter| delimiter.is_empty());
        options.regions.take_if(|regions| regions.is_empty());
        options.leader_zone.take_if(|zone| zone.is_empty());
        Ok(options)
    }
}

fn split_mode(text: &str) -> Result<SplitMode, &'static str> {
    SplitMode::parse(text).ok_or("use auto, manual or off")
}

fn leader_mode(text: &str) -> Result<LeaderMode, &'static str> {
    LeaderMode::parse(text).ok_or("use together, spread or auto")
}

/// A prefix may contain `=`, so the last one ends it.
fn region(text: OsString) -> Result<RegionFlag, &'static str> {
    const FORM: &str = "write a prefix, = and its zones with commas between them, such as eu/=zone-a,zone-b";
    if text == OFF {
        return Ok(RegionFlag::Off);
    }
    let bytes = text.as_bytes();
    let equals = bytes.iter().rposition(|byte| *byte == b'=').ok_or(FORM)?;
    let Ok(zones) = str::from_utf8(&bytes[equals + 1..]) else { return Err(FORM) };
    let zones: Vec<&str> = zones.split(',').map(str::trim).collect();
    if zones.contains(&"") {
        return Err(FORM);
    }
    Ok(RegionFlag::Pinned(Region::new(&bytes[..equals], zones)))
}

/// A region as `--region` takes it, with its zones in order.
pub fn region_bytes(region: &Region) -> Vec<u8> {
    let mut zones = region.zones.clone();
    zones.sort();
    zones.dedup();
    [&region.prefix[..], b"=", zones.join(",").as_bytes()].concat()
}

/// The settings that are in use, each after a comma.
pub fn text(placement: &Placement) -> String {
    let mut text = String::new();
    if placement.split != SplitMode::Off {
        text += &format!(", split {}", placement.split);
    }
    if placement.split == SplitMode::Auto {
        text += &format!(" at {}", parse::bytes(placement.split_bytes));
    }
    if placement.keep_together == HASH_TAG {
        text += ", keeps hash tags together";
    } else if !placement.keep_together.is_empty() {
        text += &format!(", keeps together up to {}", escaped(&placement.keep_together));
    }
    for region in &placement.regions {
        text += &format!(", region {}", escaped(&region_bytes(region)));
    }
    if !placement.leader_zone.is_empty() {
        text += &format!(", leaders in {}", escaped(placement.leader_zone.as_bytes()));
    }
    if placement.leaders != LeaderMode::Spread {
        text += &format!(", leaders {}", placement.leaders);
    }
    if placement.leaders == LeaderMode::Auto {
        text += if placement.is_spread_by_load { " (now spread by load)" } else { " (now together)" };
    }
    text
}

/// The line about pinned leaders, if there are any.
pub fn pins_text(placement: &Placement) -> Option<String> {
    if placement.pinned_shards.is_empty() {
        return None;
    }
    let shards: Vec<String> = placement.pinned_shards.iter().map(ToString::to_string).collect();
    Some(format!("pinned leaders: shard {} (until `kvctl shard unpin-leader`)", shards.join(", ")))
}

/// One line for each replica that is out of place.
pub fn differences(placement: &Placement) -> Vec<String> {
    let mut lines = Vec::new();
    for replica in &placement.misplaced {
        lines.push(format!(
            "! shard {}: the replica on node {} is in zone {:?}, outside its region ({})",
            replica.shard,
            replica.node,
            replica.zone,
            replica.allowed_zones.join(", ")
        ));
    }
    lines
}

pub fn json(placement: &Placement) -> Value {
    let mut regions = Vec::new();
    for region in &placement.regions {
        regions.push(json!({ "prefix": bytes_json(&region.prefix), "zones": region.zones }));
    }
    let mut misplaced = Vec::new();
    for replica in &placement.misplaced {
        misplaced.push(json!({
            "shard": replica.shard.0,
            "node": replica.node.0,
            "zone": replica.zone,
            "allowed_zones": replica.allowed_zones,
        }));
    }
    let delimiter = &placement.keep_together;
    json!({
        "split": placement.split.as_str(),
        "split_bytes": placement.split_bytes,
        "keep_together": if delimiter.is_empty() { Value::Null } else { bytes_json(delimiter) },
        "regions": regions,
        "leader_zone": non_empty(&placement.leader_zone),
        "leaders": placement.leaders.as_str(),
        "spread_by_load": placement.is_spread_by_load,
        "pinned_shards": Vec::from_iter(placement.pinned_shards.iter().map(|shard| shard.0)),
        "splits": placement.splits,
        "misplaced": misplaced,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command, Keyspace};
    use clap::Parser as _;

    fn flags(line: &str) -> Result<PlacementFlags, clap::Error> {
        let line = format!("kvctl keyspace alter orders {line}");
        match Cli::try_parse_from(line.split(' '))?.command {
            Command::Keyspace(Keyspace::Alter(alter)) => Ok(alter.flags.placement),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn flags_become_options() {
        let line = "--split auto --split-size 1MiB --keep-together / --region k=v/=a,b --region us/=c --leader-zone a";
        let regions = [Region::new("k=v/", ["a", "b"]), Region::new("us/", ["c"])];
        let expected = PlacementOptions::default().split(SplitMode::Auto).split_bytes(1 << 20).keep_together("/");
        assert_eq!(flags(line).unwrap().to_options(), Ok(expected.regions(regions).leader_zone("a")));
    }

    #[test]
    fn off_is_sent_for_a_new_keyspace_only_for_splits() {
        let off = flags("--split off --keep-together off --region off --leader-zone off --leaders spread").unwrap();
        let removal = PlacementOptions::default().split(SplitMode::Off).keep_together("").regions([]).leader_zone("");
        assert_eq!(off.to_options(), Ok(removal.leaders(LeaderMode::Spread)));
        let modes = PlacementOptions::default().split(SplitMode::Off).leaders(LeaderMode::Spread);
        assert_eq!(off.to_create_options(), Ok(modes));
        assert!(flags("--region off --region eu/=a").unwrap().to_options().unwrap_err().contains("alone"));
    }

    #[test]
    fn malformed_values_are_refused() {
        for region in ["eu/", "=", "eu/=", "eu/=a,,b", ""] {
            let problem = flags(&format!("--region={region}")).unwrap_err().to_string();
            assert!(problem.contains("eu/=zone-a,zone-b"), "{region}: {problem}");
        }
        for line in ["--split yes", "--split-size 0", "--keep-together=", "--leader-zone=", "--leaders off"] {
            assert!(flags(line).is_err(), "{line}");
        }
    }
}
