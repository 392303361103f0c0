//! Bootstrap configuration: the cluster's initial members and keyspaces.
//!
//! **Invariant.** Ids and names are unique, and this node is among the listed members. Later changes are recorded in
//! the cluster map, not here.

use super::{ConfigError, Node};
use bytes::Bytes;
use kvorum_api::{
    ClusterId, KeyspaceId, KeyspaceOptions, MergeRule, Mode, NodeId, ReadLevel, Sharding, WriteAck,
    capabilities::{LEVELS, offer_of_level},
    keyspace_options::OPTIONS,
    limits,
    placement::SHARDS_MAX,
    units::{self, UnitError},
};
use kvorum_consensus::metadata::{KeyspaceSpec, LayoutSpec, LeaderMode, OptionsSpec, SplitMode};
use kvorum_storage::command::ChangeImages;
use std::{collections::BTreeSet, time::Duration};
use toml::{Table, Value};

pub use kvorum_api::limits::KEYSPACE_NAME_BYTES_MAX;

/// The keyspace created when none is configured.
const DEFAULT_KEYSPACE: &str = "default";

/// The id of an initial member without `node.id`.
pub const FIRST_NODE: NodeId = NodeId(1);

/// An initial member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    /// Advertised client address.
    pub client: String,
    /// Advertised peer address.
    pub peer: String,
    pub zone: String,
}

/// A keyspace created at bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyspace {
    /// The id it gets at bootstrap: its 1-based position in the list.
    pub id: KeyspaceId,
    pub name: String,
    pub limits: limits::Limits,
    /// The spec as configured.
    pub spec: KeyspaceSpec,
}

/// Parses the cluster id and the initial members (empty if none are listed).
pub(super) fn initial_members(table: &Table, node: &Node) -> Result<(Option<ClusterId>, Vec<Member>), ConfigError> {
    let cluster = table.get("cluster").and_then(Value::as_table);
    let id = match cluster.and_then(|cluster| cluster.get("id")).and_then(Value::as_str) {
        None => None,
        Some(text) => Some(ClusterId::parse(text).ok_or_else(|| {
            ConfigError::invalid("cluster.id", format!("{text:?} is not a cluster id: write 32 hexadecimal digits"))
        })?),
    };
    let nodes = cluster.and_then(|cluster| cluster.get("nodes")).and_then(Value::as_array);
    let Some(nodes) = nodes.filter(|nodes| !nodes.is_empty()) else { return Ok((id, Vec::new())) };
    if id.is_none() {
        let problem = "is missing: all initial members need the same 32 hexadecimal digits";
        return Err(ConfigError::invalid("cluster.id", problem));
    }
    let mut members = nodes.iter().map(member).collect::<Result<Vec<_>, _>>()?;
    members.sort_by_key(|member| member.id);
    for pair in members.windows(2) {
        if pair[0].id == pair[1].id {
            return Err(ConfigError::invalid("cluster.nodes.id", format!("{} is given twice", pair[0].id)));
        }
    }
    let mut addresses = BTreeSet::new();
    for address in members.iter().flat_map(|member| [&member.client, &member.peer]) {
        if !addresses.insert(address) {
            return Err(ConfigError::invalid("cluster.nodes", format!("uses the address {address} twice")));
        }
    }
    if let Some(local) = members.iter().find(|member| Some(member.id) == node.id)
        && !local.zone.is_empty()
        && local.zone != node.zone
    {
        let problem = format!("is {:?}, but {:?} in [[cluster.nodes]]: make them equal", node.zone, local.zone);
        return Err(ConfigError::invalid("node.zone", problem));
    }
    let local_id = node.id.unwrap_or(FIRST_NODE);
    if !members.iter().any(|member| member.id == local_id) {
        let problem = format!("is {local_id}, which is not among [[cluster.nodes]]");
        return Err(ConfigError::invalid("node.id", problem));
    }
    Ok((id, members))
}

fn member(entry: &Value) -> Result<Member, ConfigError> {
    let text = |name: &'static str| {
        let path = format!("cluster.nodes.{name}");
        let text = entry.get(name).and_then(Value::as_str);
        let text = text.ok_or_else(|| ConfigError::invalid(&path, "is missing: every entry needs it"))?;
        match super::is_host_and_port(text) {
            true => Ok(text.to_owned()),
            false => Err(ConfigError::invalid(path, format!("{text:?} is not host:port"))),
        }
    };
    let id = entry.get("id").and_then(Value::as_integer).and_then(|id| u64::try_from(id).ok());
    let id = id.ok_or_else(|| ConfigError::invalid("cluster.nodes.id", "is missing: every entry needs it"))?;
    let zone = entry.get("zone").and_then(Value::as_str).unwrap_or_default().to_owned();
    if zone.len() > super::ZONE_BYTES_MAX {
        let problem = format!("has {} bytes: write at most {}", zone.len(), super::ZONE_BYTES_MAX);
        return Err(ConfigError::invalid("cluster.nodes.zone", problem));
    }
    Ok(Member { id: NodeId(id), client: text("client")?, peer: text("peer")?, zone })
}

/// Parses the initial keyspaces; returns one named `default` if none are listed.
pub(super) fn keyspaces(table: &Table) -> Result<Vec<Keyspace>, ConfigError> {
    let entries = table.get("keyspaces").and_then(Value::as_array).filter(|entries| !entries.is_empty());
    let Some(entries) = entries else {
        return Ok(vec![Keyspace {
            id: KeyspaceId(1),
            name: DEFAULT_KEYSPACE.to_owned(),
            limits: limits::Limits::default(),
            spec: KeyspaceSpec::default(),
        }]);
    };
    let keyspaces =
        entries.iter().enumerate().map(|(index, entry)| keyspace(index, entry)).collect::<Result<Vec<_>, _>>()?;
    let mut names = BTreeSet::new();
    if let Some(duplicate) = keyspaces.iter().find(|keyspace| !names.insert(keyspace.name.clone())) {
        return Err(ConfigError::invalid("keyspaces.name", format!("{:?} is given twice", duplicate.name)));
    }
    Ok(keyspaces)
}

fn keyspace(index: usize, entry: &Value) -> Result<Keyspace, ConfigError> {
    let text = |name: &str| entry.get(name).and_then(Value::as_str);
    let name =
        text("name").ok_or_else(|| ConfigError::invalid("keyspaces.name", "is missing: every entry needs it"))?;
    let invalid = |field: &str, problem: String| ConfigError::invalid(format!("keyspaces.{field}"), problem);
    if !is_keyspace_name(name) {
        let problem = format!("{name:?} is not a valid name: write 1 to {KEYSPACE_NAME_BYTES_MAX} of a-z 0-9 -");
        return Err(invalid("name", problem));
    }
    let mode = text("mode").and_then(Mode::parse).expect("has a default and was validated");
    let value_bytes_max = units::size(text("value_bytes_max").expect("has a default")).expect("checked: size");
    if value_bytes_max == 0 || value_bytes_max > limits::VALUE_BYTES_CEILING as u64 {
        let problem = format!("of {name:?} is {value_bytes_max} bytes: write a size from 1B to 16MiB");
        return Err(invalid("value_bytes_max", problem));
    }
    let replicas = entry.get("replicas").and_then(Value::as_integer).map(|count| count as u32);
    if let Some(even) = replicas.filter(|count| count % 2 == 0) {
        let problem =
            format!("of {name:?} is {even}: write an odd number, an even one tolerates no additional failure");
        return Err(invalid("replicas", problem));
    }
    let (sharding, shards) = shard_by(text("shard_by").expect("has a default"))
        .map_err(|problem| invalid("shard_by", format!("of {name:?} {problem}")))?;
    let split_at = split_at(entry);
    if sharding == Sharding::Hash && !split_at.is_empty() {
        let problem = format!("of {name:?} cannot be combined with hash sharding: remove it or change shard_by");
        return Err(invalid("split_at", problem));
    }
    if split_at.iter().any(Bytes::is_empty) || !split_at.is_sorted_by(|left, right| left < right) {
        let problem = format!("of {name:?} must be keys in ascending order, each once");
        return Err(invalid("split_at", problem));
    }
    let read_level = text("read_level").map(|text| read_level(text, mode)).transpose();
    let read_level = read_level.map_err(|problem| invalid("read_level", format!("of {name:?} {problem}")))?;
    let write_ack = text("write_ack").and_then(WriteAck::parse);
    let interval_ms = text("durability").map(interval_ms).transpose();
    let interval_ms = interval_ms.map_err(|problem| invalid("durability", format!("of {name:?} {problem}")))?;
    let images = text("changes").map(|word| match word {
        "new" => ChangeImages::New,
        "new_and_old" => ChangeImages::NewAndOld,
        _ => ChangeImages::Keys,
    });
    Ok(Keyspace {
        id: KeyspaceId(index as u32 + 1),
        name: name.to_owned(),
        limits: limits::Limits { value_bytes_max: value_bytes_max as usize, ..limits::Limits::default() },
        spec: KeyspaceSpec {
            mode: Some(mode),
            sharding: Some(sharding),
            shards,
            split_at,
            replicas,
            read_level,
            value_bytes_max: Some(value_bytes_max),
            images,
            has_leases: entry.get("leases").and_then(Value::as_bool),
            write_ack,
            merge: text("merge").and_then(MergeRule::parse),
            interval_ms,
            options: options(entry),
        },
    })
}

fn options(entry: &Value) -> OptionsSpec {
    let mut named = KeyspaceOptions::default();
    for option in OPTIONS {
        let text = match entry.get(option.name) {
            Some(Value::String(text)) => text.clone(),
            Some(Value::Boolean(is_on)) => is_on.to_string(),
            Some(Value::Integer(number)) => number.to_string(),
            _ => continue,
        };
        option.set(&mut named, &text).expect("checked: the field has the option's kind");
    }
    let leaders = entry.get("leaders").and_then(Value::as_str).and_then(LeaderMode::parse);
    let split = entry.get("split").and_then(Value::as_str).and_then(SplitMode::parse);
    let layout = LayoutSpec { split, leaders, ..LayoutSpec::default() };
    let mut options = OptionsSpec { layout, ..OptionsSpec::default() };
    options.set_named(named);
    options
}

pub(super) fn is_keyspace_name(name: &str) -> bool {
    let is_letter = |letter: u8| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == b'-';
    (1..=KEYSPACE_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_letter)
}

/// What is wrong with a keyspace's setting, worded to follow its name.
#[derive(Debug, thiserror::Error)]
enum InvalidValue {
    #[error("is {0:?}: write \"range\" or \"hash:8\"")]
    Sharding(String),
    #[error("is {0:?}: write hash:N with N from 1 to {SHARDS_MAX}")]
    ShardCount(String),
    #[error("is {0:?}: write \"synced\" or \"interval:10ms\", up to {max} ms", max = limits::INTERVAL_MS_MAX)]
    Durability(String),
    #[error(transparent)]
    Bound(#[from] UnitError),
    #[error("is bounded:0ms, which is {0}: write that")]
    ZeroBound(ReadLevel),
    #[error("is \"{level}\", which {mode} keyspaces do not have: use {offered}")]
    LevelOfOtherMode { level: ReadLevel, mode: Mode, offered: &'static str },
    #[error("is {text:?}: use {offered}")]
    Level { text: String, offered: &'static str },
}

/// Parses `range` or `hash:N` into the sharding scheme and shard count.
fn shard_by(text: &str) -> Result<(Sharding, Option<u32>), InvalidValue> {
    match text.split_once(':') {
        None if text == Sharding::Range.as_str() => Ok((Sharding::Range, None)),
        Some((word, count)) if word == Sharding::Hash.as_str() => match count.parse::<u32>() {
            Ok(count) if (1..=SHARDS_MAX).contains(&count) => Ok((Sharding::Hash, Some(count))),
            _ => Err(InvalidValue::ShardCount(text.to_owned())),
        },
        _ => Err(InvalidValue::Sharding(text.to_owned())),
    }
}

/// Parses `synced` (0) or `interval:10ms` into the time an acknowledged write may stay unsynced.
fn interval_ms(text: &str) -> Result<u32, InvalidValue> {
    let problem = || InvalidValue::Durability(text.to_owned());
    if text == "synced" {
        return Ok(0);
    }
    let interval = text.strip_prefix("interval:").and_then(|interval| units::duration(interval).ok());
    let interval = interval.ok_or_else(problem)?;
    let interval_ms = u32::try_from(interval.as_millis()).map_err(|_| problem())?;
    if (1..=limits::INTERVAL_MS_MAX).contains(&interval_ms) { Ok(interval_ms) } else { Err(problem()) }
}

fn split_at(entry: &Value) -> Vec<Bytes> {
    let keys = entry.get("split_at").and_then(Value::as_array).into_iter().flatten();
    keys.filter_map(Value::as_str).map(|key| Bytes::copy_from_slice(key.as_bytes())).collect()
}

fn read_level(text: &str, mode: Mode) -> Result<ReadLevel, InvalidValue> {
    let offered = match mode {
        Mode::Cp => "linearizable, session, local or bounded:200ms",
        Mode::Ap => "session, one, quorum, all or bounded:200ms",
    };
    let level = match text.split_once(':') {
        Some(("bounded", bound)) => Some(ReadLevel::Bounded(units::duration(bound)?)),
        _ => LEVELS.iter().copied().find(|level| level.as_str() == text && text != "bounded"),
    };
    match level {
        Some(ReadLevel::Bounded(Duration::ZERO)) => {
            let freshest = if mode == Mode::Cp { ReadLevel::Linearizable } else { ReadLevel::All };
            Err(InvalidValue::ZeroBound(freshest))
        }
        Some(level) if offer_of_level(level, mode).is_served() => Ok(level),
        Some(level) => Err(InvalidValue::LevelOfOtherMode { level, mode, offered }),
        None => Err(InvalidValue::Level { text: text.to_owned(), offered }),
    }
}
