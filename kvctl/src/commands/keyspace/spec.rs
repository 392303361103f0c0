//! Converts flags to a keyspace spec. Pure.
//!
//! Unsupported combinations are rejected before anything is sent, with the nearest valid alternative. The server checks
//! what depends on the cluster.

use super::{bound, history};
use crate::args::{
    ConvertKeyspace, Create, KeyspaceFlags,
    parse::{DefaultLevel, LOCAL_QUORUM, Replicas},
};
use kvorum_api::{MergeRule, Mode, capabilities::offer_of_level, placement::SHARDS_MAX, proto::KeyspaceSpec};
use kvorum_client::{ReadLevel, WriteAck};
use std::{ffi::OsString, os::unix::ffi::OsStringExt};

pub fn of_create(create: Create) -> Result<KeyspaceSpec, String> {
    check_mode(&create)?;
    let KeyspaceSpec { shard_by, shards, split_at, .. } =
        of_sharding(create.shard_by.as_deref(), create.shards, create.split_at)?;
    let shard_count = (shards as usize).max(split_at.len() + 1);
    bound::check(create.flags.bound.to_options(), &create.mode, shard_count)?;
    let mut spec = common(create.flags)?;
    spec.replicas = create.replicas.map_or(0, |replicas| replicas.total);
    spec.mode = create.mode;
    spec.merge = create.merge.unwrap_or_default();
    spec.interval_ms = create.durability;
    Ok(KeyspaceSpec { shard_by, shards, split_at, ..spec })
}

/// A spec with only the fields of `--shard-by`, `--shards` and `--split-at`.
pub fn of_sharding(
    shard_by: Option<&str>,
    shards: Option<u32>,
    split_at: Vec<OsString>,
) -> Result<KeyspaceSpec, String> {
    let (shard_by, counted) = sharding(shard_by)?;
    let split_at: Vec<Vec<u8>> = split_at.into_iter().map(OsStringExt::into_vec).collect();
    if let (Some(counted), Some(shards)) = (counted, shards)
        && counted != shards
    {
        return Err(format!(
            "--shard-by hash:{counted} means {counted} shards, but --shards is {shards}: give only one of them"
        ));
    }
    let shards = counted.or(shards);
    if shard_by == "hash" {
        if !split_at.is_empty() {
            return Err("--split-at is for --shard-by range: hash:N cuts N equal parts by itself".to_owned());
        }
        if shards.is_none_or(|shards| shards > SHARDS_MAX) {
            return Err(format!("--shard-by hash needs its number of shards, 1 to {SHARDS_MAX}: --shard-by hash:8"));
        }
    } else {
        check_splits(&split_at, shards)?;
    }
    let split_at = split_at.into_iter().map(Into::into).collect();
    Ok(KeyspaceSpec { shard_by: shard_by.to_owned(), shards: shards.unwrap_or(0), split_at, ..KeyspaceSpec::default() })
}

/// What is not given stays unset, and so as it is.
pub fn of_convert(convert: &ConvertKeyspace) -> Result<KeyspaceSpec, String> {
    let mut spec = levels(convert.read_level, convert.write_ack)?;
    if convert.shard_by.is_some() || !convert.split_at.is_empty() {
        let KeyspaceSpec { shard_by, shards, split_at, .. } =
            of_sharding(convert.shard_by.as_deref(), None, convert.split_at.clone())?;
        spec = KeyspaceSpec { shard_by, shards, split_at, ..spec };
    }
    spec.keep_together.clone_from(&convert.keep_together);
    spec.merge = convert.merge.clone().unwrap_or_default();
    spec.mode = convert.mode.clone().unwrap_or_default();
    spec.replicas = convert.replicas.as_ref().map_or(0, |replicas| replicas.total);
    Ok(spec)
}

pub fn of_alter(flags: KeyspaceFlags, replicas: Option<&Replicas>) -> Result<KeyspaceSpec, String> {
    if replicas.is_some_and(|replicas| replicas.by_zone.is_some()) {
        return Err("--replicas by zone takes a conversion: use `kvctl keyspace convert`".to_owned());
    }
    let has_options = flags.options.to_options() != Default::default()
        || flags.history.to_options() != Default::default()
        || flags.bound.to_options() != Default::default()
        || flags.placement.to_options()? != Default::default()
        || flags.protect.is_some();
    let flags = KeyspaceSpec { replicas: replicas.map_or(0, |replicas| replicas.total), ..common(flags)? };
    if flags == KeyspaceSpec::default() && !has_options {
        let flag_names = "--replicas, --read-level, --write-ack, --value-bytes-max, --changes, --leases, --protect, --columnar, \
             --row-cache, --history, --max-bytes, --default-ttl, --split, --split-size, --keep-together, --region, \
             --eviction, --write-order, --read-only, --redis-db, --conditions, --leader-zone or --leaders";
        return Err(format!("nothing to alter: pass {flag_names}. For the mode and shards, use `keyspace convert`"));
    }
    Ok(flags)
}

/// A spec with only the fields of `--read-level` and `--write-ack`.
fn levels(read_level: Option<DefaultLevel>, write_ack: Option<WriteAck>) -> Result<KeyspaceSpec, String> {
    let (read_level, staleness_ms_max) = match read_level {
        None => ("", 0),
        Some(DefaultLevel::LocalQuorum) => (LOCAL_QUORUM, 0),
        Some(DefaultLevel::Level(ReadLevel::Bounded(bound))) => {
            let bound_ms = u32::try_from(bound.as_millis()).map_err(|_too_long| {
                "--read-level bounded: at most 49 days; --read-level local (ap: one) has no bound at all".to_owned()
            })?;
            ("bounded", bound_ms)
        }
        Some(DefaultLevel::Level(level)) => (level.as_str(), 0),
    };
    Ok(KeyspaceSpec {
        read_level: read_level.to_owned(),
        staleness_ms_max,
        write_ack: write_ack.map(|ack| ack.to_string()).unwrap_or_default(),
        ..KeyspaceSpec::default()
    })
}

fn common(flags: KeyspaceFlags) -> Result<KeyspaceSpec, String> {
    let levels = levels(flags.read_level, flags.write_ack)?;
    let changes = flags.changes.unwrap_or_default();
    if !["", "keys", "new", "new_and_old", "off"].contains(&changes.as_str()) {
        return Err(format!("--changes {changes:?} is invalid: use keys, new or new_and_old; in ap also off"));
    }
    Ok(KeyspaceSpec { value_bytes_max: flags.value_bytes_max.unwrap_or(0), changes, leases: flags.leases, ..levels })
}

/// Rejects settings that the mode does not support.
fn check_mode(create: &Create) -> Result<(), String> {
    let Some(mode) = Mode::parse(&create.mode) else {
        return Err(format!(
            "--mode {:?} is invalid: use cp (linearizable) or ap (eventually consistent)",
            create.mode
        ));
    };
    if let Some(ack) = create.flags.write_ack
        && mode == Mode::Cp
    {
        return Err(format!(
            "--write-ack {ack}: a cp keyspace acknowledges what a majority has made durable, always: leave it out, or \
             use --mode ap"
        ));
    }
    if create.durability.is_some_and(|interval_ms| interval_ms > 0) && mode == Mode::Cp {
        return Err("--durability interval: a cp keyspace acknowledges what is durable, always: leave it out, or use \
                    --mode ap"
            .to_owned());
    }
    let options = create.flags.history.to_options();
    if mode == Mode::Ap && !history::is_default(options) {
        let flag = if options.keep.unwrap_or_default().is_zero() { "--history-bytes-max" } else { "--history" };
        return Err(format!("{flag}: {}", history::NEEDS_CP));
    }
    if let Some(name) = &create.merge {
        match MergeRule::parse(name) {
            None => return Err(format!("--merge {name:?} is invalid: use lww, typed, siblings, counter or set")),
            Some(rule) if mode == Mode::Cp => {
                let problem =
                    "a cp keyspace agrees on every write, and has nothing to merge: leave it out, or use --mode ap";
                return Err(format!("--merge {rule}: {problem}"));
            }
            Some(_) => {}
        }
    }
    if mode == Mode::Cp && create.replicas.as_ref().is_some_and(|replicas| replicas.by_zone.is_some()) {
        return Err("--replicas by zone is for --mode ap: give a cp keyspace one odd number".to_owned());
    }
    match create.flags.read_level {
        Some(DefaultLevel::LocalQuorum) if mode == Mode::Cp => {
            Err(format!("--read-level {LOCAL_QUORUM}: a cp keyspace reads {}; or use --mode ap", mode.levels()))
        }
        Some(DefaultLevel::Level(level)) if !offer_of_level(level, mode).is_served() => {
            let nearest = match (mode, level) {
                (Mode::Cp, ReadLevel::One) => ReadLevel::Local,
                (Mode::Cp, _) => ReadLevel::Linearizable,
                (Mode::Ap, ReadLevel::Local) => ReadLevel::One,
                (Mode::Ap, _) => ReadLevel::Quorum,
            };
            let offered = mode.levels();
            Err(format!("--read-level {level}: a {mode} keyspace reads {offered}; the nearest is {nearest}"))
        }
        _ => Ok(()),
    }
}

/// Parses `--shard-by` into the sharding and an optional shard count.
fn sharding(text: Option<&str>) -> Result<(&'static str, Option<u32>), String> {
    match text {
        None | Some("range") => Ok(("range", None)),
        Some("hash") => Ok(("hash", None)),
        Some(text) => match text.strip_prefix("hash:").map(str::parse::<u32>) {
            Some(Ok(shards)) if (1..=SHARDS_MAX).contains(&shards) => Ok(("hash", Some(shards))),
            Some(_) => Err(format!("--shard-by {text}: hash:N takes 1 to {SHARDS_MAX} shards, as in hash:8")),
            None => Err(format!("--shard-by {text:?} is invalid: use range, or hash:8 for 8 shards")),
        },
    }
}

fn check_splits(split_at: &[Vec<u8>], shards: Option<u32>) -> Result<(), String> {
    if split_at.iter().any(Vec::is_empty) {
        return Err("--split-at: a split point is a key, and no key is empty".to_owned());
    }
    if !split_at.is_sorted_by(|left, right| left < right) {
        return Err(
            "--split-at: the split points must ascend, each once: give them in the order of the keys".to_owned()
        );
    }
    match shards {
        Some(shards) if shards as usize != split_at.len() + 1 => Err(format!(
            "--shards {shards} by range needs {} split points, {} are given: pass --split-at for each, or --shard-by \
             hash:{shards}",
            shards - 1,
            split_at.len()
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command, Keyspace};
    use clap::Parser as _;

    fn created(line: &str) -> Result<KeyspaceSpec, String> {
        let line = format!("kvctl keyspace create orders {line}");
        match Cli::try_parse_from(line.split_whitespace()).unwrap().command {
            Command::Keyspace(Keyspace::Create(create)) => of_create(create),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn flags_become_a_spec() {
        let spec = created("--shard-by hash:8 --replicas 3 --read-level bounded:200ms --changes new --leases").unwrap();
        assert_eq!((spec.mode.as_str(), spec.shard_by.as_str(), spec.shards, spec.replicas), ("cp", "hash", 8, 3));
        assert_eq!((spec.read_level.as_str(), spec.staleness_ms_max), ("bounded", 200));
        assert_eq!((spec.changes.as_str(), spec.leases), ("new", Some(true)));
        let spec = created("--split-at g --split-at p --value-bytes-max 2MiB").unwrap();
        assert_eq!((spec.shard_by.as_str(), spec.split_at.len(), spec.shards), ("range", 2, 0));
        assert_eq!((spec.value_bytes_max, spec.leases), (2 << 20, None));
        assert_eq!(created("--shard-by hash --shards 4").unwrap().shards, 4);
        assert_eq!(created("--mode ap --merge set").unwrap().merge, "set");
        let spec = created("--mode ap --write-ack one --read-level quorum").unwrap();
        assert_eq!((spec.mode.as_str(), spec.write_ack.as_str(), spec.read_level.as_str()), ("ap", "one", "quorum"));
    }

    #[test]
    fn invalid_flags_are_rejected_with_nearest_alternative() {
        let refusals = [
            ("--mode eventual", "ap (eventually consistent)"),
            ("--replicas eu=3,us=3", "--mode ap"),
            ("--read-level local_quorum", "--mode ap"),
            ("--write-ack one", "--mode ap"),
            ("--merge counter", "--mode ap"),
            ("--mode ap --merge crdt", "lww, typed, siblings, counter or set"),
            ("--mode ap --read-level local", "the nearest is one"),
            ("--mode ap --read-level linearizable", "the nearest is quorum"),
            ("--read-level one", "the nearest is local"),
            ("--read-level quorum", "the nearest is linearizable"),
            ("--shard-by hash", "--shard-by hash:8"),
            ("--shard-by hash:0", "1 to 4096"),
            ("--shard-by hash:5000", "1 to 4096"),
            ("--shard-by name", "hash:8"),
            ("--shard-by hash:8 --shards 4", "give only one of them"),
            ("--shard-by hash:8 --split-at g", "--shard-by range"),
            ("--split-at p --split-at g", "must ascend"),
            ("--split-at g --split-at g", "must ascend"),
            ("--shards 3", "2 split points"),
            ("--mode ap --history 1h", "mode cp"),
            ("--mode ap --max-bytes 1MiB", "mode cp"),
            ("--shard-by hash:8 --max-bytes 100KiB", "at least 512KiB"),
            ("--changes old", "new_and_old"),
        ];
        for (line, nearest) in refusals {
            let problem = created(line).unwrap_err();
            assert!(problem.contains(nearest), "{line}: {problem}");
        }
    }

    #[test]
    fn alter_requires_at_least_one_change() {
        assert!(of_alter(KeyspaceFlags::default(), None).unwrap_err().contains("nothing to alter"));
        let spec = of_alter(KeyspaceFlags { leases: Some(false), ..KeyspaceFlags::default() }, None).unwrap();
        assert_eq!(spec.leases, Some(false));
    }
}
