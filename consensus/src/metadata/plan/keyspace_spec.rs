//! Validates keyspace specs.
//!
//! **Invariant.** Every error names the field, the limit and the nearest valid alternative.

use crate::metadata::{
    KeyspaceSpec, LayoutOptions,
    model::{ClusterMap, KeyspaceRow},
};
use bytes::Bytes;
use kvorum_api::{
    AdminError, Limits, MergeRule, Mode, PlacementRange, ReadLevel, Sharding, WriteAck,
    capabilities::{Support, offer_of_level},
    limits::{INTERVAL_MS_MAX, KEY_BYTES_MAX, REPLICAS_DEFAULT, VALUE_BYTES_CEILING},
    placement::SHARDS_MAX,
};

pub use kvorum_api::limits::{CLUSTER_SHARDS_MAX, KEYSPACE_NAME_BYTES_MAX as NAME_BYTES_MAX, SPLIT_BYTES_MAX};

/// How many keyspace names an error lists.
const NAMES_SHOWN: usize = 10;

/// How a keyspace is split into shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ShardLayout {
    pub(crate) sharding: Sharding,
    pub(crate) ranges: Vec<PlacementRange>,
}

pub(crate) fn invalid(field: &'static str, problem: impl Into<String>) -> AdminError {
    AdminError::Invalid { field, problem: problem.into() }
}

/// The alphabet is restricted because names appear in file names, addresses and metrics.
///
/// # Errors
/// It is not a valid name.
pub fn check_name(name: &str) -> Result<(), AdminError> {
    let is_allowed = |letter: char| matches!(letter, 'a'..='z' | '0'..='9' | '-');
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(());
    }
    let suggestion: String =
        name.to_lowercase().chars().map(|letter| if is_allowed(letter) { letter } else { '-' }).collect();
    let suggestion: String = suggestion.trim_matches('-').chars().take(NAME_BYTES_MAX).collect();
    let suggestion = if suggestion.is_empty() { "orders" } else { &suggestion };
    Err(invalid(
        "name",
        format!(
            "{name:?} is not a valid name: use 1 to {NAME_BYTES_MAX} of a-z, 0-9 and -, for instance {suggestion:?}"
        ),
    ))
}

/// Interval durability requires at least a quorum acknowledgement, and excludes counters, sets and typed keys, which
/// must not lose writes.
pub(crate) fn check_interval(row: &KeyspaceRow) -> Result<(), AdminError> {
    if row.interval_ms == 0 {
        return Ok(());
    }
    if matches!(row.merge, MergeRule::Counter | MergeRule::Set | MergeRule::Typed) {
        let problem = format!(
            "a keyspace that merges by {} must not lose writes: leave the interval out, or merge by lww or siblings",
            row.merge
        );
        return Err(invalid("durability", problem));
    }
    if row.write_ack < WriteAck::Quorum {
        let problem = format!(
            "with an interval, {} would acknowledge a write that is only in the memory of one node or zone: use \
             quorum or all",
            row.write_ack
        );
        return Err(invalid("write_ack", problem));
    }
    Ok(())
}

/// Checks that apply to both creating and altering a keyspace.
pub(crate) fn check_values(spec: &KeyspaceSpec, mode: Mode) -> Result<(), AdminError> {
    check_level(spec.read_level, mode)?;
    match mode {
        Mode::Cp if spec.write_ack.is_some() => {
            let problem = "a cp keyspace acknowledges by a majority, always: leave it out, or create one of mode ap";
            return Err(invalid("write_ack", problem));
        }
        Mode::Cp if spec.merge.is_some_and(|rule| rule != MergeRule::Lww) => {
            let problem =
                "a cp keyspace agrees on every write, so there is nothing to merge: leave it out, or ask for ap";
            return Err(invalid("merge", problem));
        }
        Mode::Cp if spec.interval_ms.is_some_and(|interval| interval > 0) => {
            let problem = "a cp keyspace acknowledges what is durable, always: leave it out, or ask for ap";
            return Err(invalid("durability", problem));
        }
        Mode::Ap if spec.interval_ms.is_some_and(|interval| interval > INTERVAL_MS_MAX) => {
            let problem = format!("the interval is at most {INTERVAL_MS_MAX} ms: that much may be lost at once");
            return Err(invalid("durability", problem));
        }
        Mode::Ap if spec.has_leases == Some(true) => {
            let problem = "an ap keyspace has no leader to hold a lease: leave it out, and read at level one";
            return Err(invalid("leases", problem));
        }
        Mode::Cp | Mode::Ap => {}
    }
    match spec.value_bytes_max {
        Some(bytes) if bytes == 0 || bytes > VALUE_BYTES_CEILING as u64 => {
            let suggestion = bytes.clamp(1, VALUE_BYTES_CEILING as u64);
            let problem = format!("{bytes} bytes: the limit is 1 to {VALUE_BYTES_CEILING}, ask for {suggestion}");
            Err(invalid("value_bytes_max", problem))
        }
        Some(_) | None => Ok(()),
    }
}

fn check_level(level: Option<ReadLevel>, mode: Mode) -> Result<(), AdminError> {
    let Some(level) = level else { return Ok(()) };
    let (freshest, stalest) = match mode {
        Mode::Cp => (ReadLevel::Linearizable, ReadLevel::Local),
        Mode::Ap => (ReadLevel::All, ReadLevel::One),
    };
    match level {
        ReadLevel::Bounded(bound) if bound.as_millis() == 0 => {
            Err(invalid("read_level", format!("bounded(0ms) is as fresh as {freshest}: ask for {freshest}")))
        }
        ReadLevel::Bounded(bound) if bound.as_millis() > u128::from(u32::MAX) => {
            Err(invalid("read_level", format!("a bound is at most {} ms: ask for {stalest}", u32::MAX)))
        }
        level if offer_of_level(level, mode) == Support::Refused => {
            let other = if mode == Mode::Cp { Mode::Ap } else { Mode::Cp };
            let problem = format!("{level} is a level of {other} keyspaces: use {}", mode.levels());
            Err(invalid("read_level", problem))
        }
        _ => Ok(()),
    }
}

/// Computes the shard ranges of a new keyspace. One that is sharded by range is also cut around its regions.
pub(crate) fn shard_layout(spec: &KeyspaceSpec, layout: &LayoutOptions) -> Result<ShardLayout, AdminError> {
    let sharding = spec.sharding.unwrap_or(Sharding::Range).keeping_together(&layout.keep_together);
    let ranges = match sharding {
        Sharding::Hash | Sharding::Partitioned(_) => {
            if !spec.split_at.is_empty() {
                return Err(invalid(
                    "split_at",
                    "hashes are cut evenly: give the number of shards alone, or shard by range",
                ));
            }
            match spec.shards {
                Some(shards @ 1..=SHARDS_MAX) => PlacementRange::of_hashes(shards),
                Some(shards) => {
                    let suggestion = shards.clamp(1, SHARDS_MAX);
                    let problem =
                        format!("hash:{shards}: the limit is 1 to {SHARDS_MAX} shards, ask for hash:{suggestion}");
                    return Err(invalid("shards", problem));
                }
                None => {
                    let problem =
                        format!("hash needs a number of shards, 1 to {SHARDS_MAX}: ask for instance for hash:8");
                    return Err(invalid("shards", problem));
                }
            }
        }
        Sharding::Range => {
            check_split_points(&spec.split_at)?;
            let mut boundaries = layout.region_boundaries();
            boundaries.extend(spec.split_at.iter().cloned());
            let boundaries = Vec::from_iter(boundaries);
            check_split_points(&boundaries)?;
            let shard_count = boundaries.len() as u64 + 1;
            if let Some(shards) = spec.shards.filter(|shards| u64::from(*shards) != shard_count) {
                let points = boundaries.len();
                let suggestion = if points == 0 && (2..=SHARDS_MAX).contains(&shards) {
                    format!("give {} split points, or shard by hash:{shards}", shards - 1)
                } else {
                    format!("leave the number out, or say {shard_count}")
                };
                let problem = format!("{points} split points make {shard_count} shards, not {shards}: {suggestion}");
                return Err(invalid("shards", problem));
            }
            PlacementRange::cut(&boundaries)
        }
    };
    Ok(ShardLayout { sharding, ranges })
}

fn check_split_points(points: &[Bytes]) -> Result<(), AdminError> {
    if points.len() >= SHARDS_MAX as usize {
        let problem =
            format!("{} points: the limit is {}, which makes {SHARDS_MAX} shards", points.len(), SHARDS_MAX - 1);
        return Err(invalid("split_at", problem));
    }
    let bytes: usize = points.iter().map(Bytes::len).sum();
    if bytes > SPLIT_BYTES_MAX {
        let problem =
            format!("{bytes} bytes of points: the limit is {SPLIT_BYTES_MAX}, shorten them to what tells them apart");
        return Err(invalid("split_at", problem));
    }
    for (at, point) in points.iter().enumerate() {
        let number = at + 1;
        let shown = point.escape_ascii();
        if point.is_empty() {
            return Err(invalid("split_at", format!("point {number} is empty: a point is the first key of a shard")));
        }
        if point.len() > KEY_BYTES_MAX {
            let problem = format!("point {number} has {} bytes, the limit of a key is {KEY_BYTES_MAX}", point.len());
            return Err(invalid("split_at", problem));
        }
        match at.checked_sub(1).map(|before| points[before].cmp(point)) {
            None | Some(std::cmp::Ordering::Less) => {}
            Some(std::cmp::Ordering::Equal) => {
                return Err(invalid("split_at", format!("point {number}, \"{shown}\", is there twice: leave one out")));
            }
            Some(std::cmp::Ordering::Greater) => {
                let before = points[at - 1].escape_ascii();
                let problem =
                    format!("point {number}, \"{shown}\", is below the one before it, \"{before}\": sort them");
                return Err(invalid("split_at", problem));
            }
        }
    }
    Ok(())
}

/// Validates the replica count, or picks the default, for a cluster of `nodes` nodes.
pub(crate) fn replicas(spec: &KeyspaceSpec, nodes: usize) -> Result<u32, AdminError> {
    let Some(replicas) = spec.replicas else {
        return Ok(if nodes < REPLICAS_DEFAULT as usize { 1 } else { REPLICAS_DEFAULT });
    };
    if replicas >= 1 && replicas % 2 == 1 && replicas as usize <= nodes {
        return Ok(replicas);
    }
    let most = if nodes.is_multiple_of(2) { nodes.saturating_sub(1) } else { nodes };
    let suggestion = if most <= 1 {
        "ask for 1".to_owned()
    } else {
        let odd: Vec<String> = (1..=most.min(7)).step_by(2).map(|odd| odd.to_string()).collect();
        let (last, rest) = odd.split_last().expect("1 is odd");
        format!("ask for {} or {last}", rest.join(", "))
    };
    let cluster =
        if nodes == 1 { "the cluster has 1 node".to_owned() } else { format!("the cluster has {nodes} nodes") };
    let problem = match replicas {
        0 => format!("0 replicas hold nothing: {suggestion}"),
        even if even % 2 == 0 => {
            format!("{even} replicas survive no more than {} do, {cluster}: {suggestion}", even - 1)
        }
        odd => format!("{odd} replicas need as many nodes, {cluster}: {suggestion}"),
    };
    Err(invalid("replicas", problem))
}

pub(crate) fn limits(spec: &KeyspaceSpec, before: Limits) -> Limits {
    match spec.value_bytes_max {
        Some(bytes) => Limits { value_bytes_max: bytes as usize, ..before },
        None => before,
    }
}

/// Refuses an empty spec and changes to immutable settings. Repeating a current value is allowed.
pub(crate) fn check_unalterable(spec: &KeyspaceSpec, row: &KeyspaceRow, shards: usize) -> Result<(), AdminError> {
    let refuse = |field: &'static str, current: String| {
        let fix = match field {
            "merge" | "durability" => "create another keyspace, export this one and import it there".to_owned(),
            _ => format!("use `kvctl keyspace convert {}`", row.name),
        };
        Err(invalid(field, format!("keyspace {:?} has {current}, which cannot be altered: {fix}", row.name)))
    };
    if spec.mode.is_some_and(|mode| mode != row.mode) {
        return refuse("mode", format!("mode {}", row.mode));
    }
    if spec.merge.is_some_and(|rule| rule != row.merge) {
        return refuse("merge", format!("merge rule {}", row.merge));
    }
    if spec.interval_ms.is_some_and(|interval| interval != row.interval_ms) {
        let now = if row.interval_ms == 0 { "synced".to_owned() } else { format!("interval:{}ms", row.interval_ms) };
        return refuse("durability", format!("durability {now}"));
    }
    if spec.sharding.is_some_and(|sharding| sharding.is_hashed() != row.sharding.is_hashed()) {
        return refuse("shard_by", format!("sharding {}", row.sharding));
    }
    if let Some(delimiter) = &spec.options.layout.keep_together
        && row.sharding.is_hashed()
        && *delimiter != row.options.layout.keep_together
    {
        return refuse(
            "keep_together",
            format!("hash sharding with --keep-together {}", row.options.layout.delimiter_text()),
        );
    }
    if spec.shards.is_some_and(|wanted| wanted as usize != shards) {
        return refuse("shards", format!("{shards} shards"));
    }
    if !spec.split_at.is_empty() {
        return refuse("split_at", format!("{shards} shards"));
    }
    if *spec == KeyspaceSpec::default() {
        let settings = match row.mode {
            Mode::Cp => "replicas, read_level, value_bytes_max, changes, leases, columnar or row_cache",
            Mode::Ap => "replicas, read_level, write_ack, write_order, value_bytes_max, changes, columnar or row_cache",
        };
        return Err(invalid("wish", format!("nothing is asked for: give {settings}")));
    }
    Ok(())
}

/// Describes an unknown keyspace name and lists the existing ones.
pub(crate) fn unknown_keyspace(map: &ClusterMap, name: &str) -> String {
    let named = map.keyspaces.values().filter(|row| !row.is_dropped() && !row.is_conversion_target());
    let mut names: Vec<&str> = named.map(|row| row.name.as_str()).collect();
    names.sort_unstable();
    let shown = names.iter().take(NAMES_SHOWN).copied().collect::<Vec<_>>().join(", ");
    let known = match names.len() {
        0 => "this cluster has no keyspace yet".to_owned(),
        count if count > NAMES_SHOWN => format!("this cluster has {shown} and {} more", count - NAMES_SHOWN),
        _ => format!("this cluster has {shown}"),
    };
    format!("keyspace {name:?}: {known}")
}
