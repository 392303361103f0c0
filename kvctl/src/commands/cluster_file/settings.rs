//! A keyspace's settings in the cluster file. Their names and syntax are those of the flags of `keyspace create`, whose
//! parser reads them. A setting can change if `keyspace alter` has the flag too.
//!
//! A new row of [`OPTIONS`] needs nothing here. Another new flag needs one line in [`Settings::values`], and its rules,
//! if it has any, in `plan/rules.rs`.

use crate::{
    args::{Alter, Create},
    commands::keyspace::{bound, history, level_text, options::value as option_value, placement, spec},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use clap::{Arg, ArgAction, Args, Command, FromArgMatches as _};
use kvorum_api::{
    MergeRule, Mode,
    keyspace_options::{KeyspaceOption, OPTIONS},
};
use kvorum_client::{
    admin::{BoundOptions, KeyspaceOptions, KeyspaceSpec, PlacementOptions, SplitMode},
    snapshot::HistoryOptions,
};
use serde_json::{Value, json};
use std::{error::Error as _, ffi::OsString, os::unix::ffi::OsStringExt as _, sync::LazyLock};

/// The size at which `split: auto` splits a shard, unless the keyspace has its own.
const SPLIT_SIZE_DEFAULT: u64 = 512 << 20;

/// The options that a dump has beside a related setting, each with that setting. The others follow `leases`.
const PLACES: [(&str, &str); 2] = [("write-order", "write-ack"), ("read-only", "default-ttl")];

static CREATE: LazyLock<Command> = LazyLock::new(command::<Create>);
static ALTER: LazyLock<Command> = LazyLock::new(command::<Alter>);

fn command<Flags: Args>() -> Command {
    let mut command = Flags::augment_args(Command::new("keyspace").no_binary_name(true).disable_help_flag(true));
    command.build();
    command
}

/// The names of all settings.
pub fn names() -> Vec<&'static str> {
    CREATE.get_arguments().filter_map(Arg::get_long).collect()
}

/// Whether the setting is one of the history's, which have a request of their own.
pub fn is_of_history(name: &str) -> bool {
    matches!(name, "history" | "history-bytes-max")
}

/// Whether the setting is one of the bound's, which have a request of their own too.
pub fn is_of_bound(name: &str) -> bool {
    matches!(name, "max-bytes" | "eviction" | "default-ttl")
}

pub fn has_own_request(name: &str) -> bool {
    is_of_history(name) || is_of_bound(name)
}

pub fn is_alterable(name: &str) -> bool {
    ALTER.get_arguments().any(|flag| flag.get_long() == Some(name))
}

/// What kind of value a setting takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Boolean,
    Count,
    Text,
    List,
}

pub fn kind(name: &str) -> Kind {
    let Some(flag) = CREATE.get_arguments().find(|flag| flag.get_long() == Some(name)) else { return Kind::Text };
    if matches!(flag.get_action(), ArgAction::Append) {
        return Kind::List;
    }
    match flag.get_value_names().and_then(<[_]>::first).map(|name| name.as_str()) {
        Some("BOOL") => Kind::Boolean,
        Some("N") => Kind::Count,
        _ => Kind::Text,
    }
}

/// One setting as the file gives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    pub name: &'static str,
    pub line: usize,
    /// One value, unless it is a [`Kind::List`].
    pub values: Vec<Vec<u8>>,
}

/// Parses settings as the flags of `keyspace create`.
pub fn parse(given: &[Setting]) -> Result<Create, String> {
    let mut arguments = vec![OsString::from("name")];
    for setting in given {
        if setting.name == "region" && setting.values.is_empty() {
            arguments.push(format!("--region={}", placement::OFF).into());
        }
        for value in &setting.values {
            arguments.push(OsString::from_vec([format!("--{}=", setting.name).as_bytes(), value].concat()));
        }
    }
    let matches = CREATE.clone().try_get_matches_from(arguments);
    matches.and_then(|matches| Create::from_arg_matches(&matches)).map_err(|error| match (given, error.source()) {
        ([setting], _) if kind(setting.name) == Kind::Count => "write a whole number above 0, such as 3".to_owned(),
        (_, Some(source)) => source.to_string(),
        (_, None) => "see `kvctl keyspace create --help`".to_owned(),
    })
}

/// The settings of a keyspace, or of a request, which leaves some unset.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings {
    pub spec: KeyspaceSpec,
    pub options: KeyspaceOptions,
    pub protect: Option<bool>,
    pub history: HistoryOptions,
    pub bound: BoundOptions,
    pub placement: PlacementOptions,
}

impl Settings {
    /// The request that creates a keyspace. An error names the settings as flags.
    pub fn of_create(given: &[Setting]) -> Result<Self, String> {
        let create = parse(given)?;
        let options = create.flags.options.to_create_options(create.replicas.as_ref());
        let protect = create.flags.protect;
        let history = create.flags.history.to_options();
        let bound = create.flags.bound.to_options();
        let placement = create.flags.placement.to_create_options()?;
        Ok(Settings { spec: spec::of_create(create)?, options, protect, history, bound, placement })
    }

    /// The request that alters a keyspace.
    pub fn of_alter(given: &[Setting]) -> Result<Self, String> {
        let Create { flags, replicas, .. } = parse(given)?;
        let options = flags.options.to_options();
        let protect = flags.protect;
        let history = flags.history.to_options();
        let bound = flags.bound.to_options();
        let placement = flags.placement.to_options()?;
        Ok(Settings { spec: spec::of_alter(flags, replicas.as_ref())?, options, protect, history, bound, placement })
    }

    /// Every setting in one spelling, so that equal settings have equal values.
    pub fn values(&self) -> Vec<(&'static str, Value)> {
        let Settings { spec, options, protect, history, bound, placement } = self;
        let delimiter = placement.keep_together.as_deref().filter(|delimiter| !delimiter.is_empty());
        let mut regions: Vec<Vec<u8>> = placement.regions.iter().flatten().map(placement::region_bytes).collect();
        regions.sort();
        let max_bytes = bound.max_bytes.filter(|bytes| *bytes > 0).map(size_text);
        let or = |text: &str, default: &str| json!(if text.is_empty() { default } else { text });
        let is_hash = spec.shard_by == "hash";
        let durability = match spec.interval_ms {
            None | Some(0) => "synced".to_owned(),
            Some(interval_ms) => format!("interval:{interval_ms}ms"),
        };
        let replicas = match &options.zone_replicas {
            Some(counts) => json!(counts),
            None if options.default_replicas == Some(true) => json!("default"),
            None => json!(spec.replicas),
        };
        let others = [
            ("mode", json!(spec.mode)),
            ("merge", or(&spec.merge, "lww")),
            ("durability", json!(durability)),
            ("shard-by", if is_hash { json!(format!("hash:{}", spec.shards)) } else { json!("range") }),
            ("shards", json!(self.shards())),
            ("split-at", spec.split_at.iter().map(|key| key_value(key)).collect()),
            ("split", json!(placement.split.unwrap_or_default().as_str())),
            ("split-size", json!(size_text(placement.split_bytes.unwrap_or(SPLIT_SIZE_DEFAULT)))),
            ("keep-together", key_value(delimiter.unwrap_or(placement::OFF.as_bytes()))),
            ("region", regions.iter().map(|region| key_value(region)).collect()),
            ("leader-zone", or(placement.leader_zone.as_deref().unwrap_or_default(), placement::OFF)),
            ("leaders", json!(placement.leaders.unwrap_or_default().as_str())),
            ("replicas", replicas),
            ("read-level", json!(level_text(spec))),
            ("write-ack", or(&spec.write_ack, "quorum")),
            ("value-bytes-max", json!(size_text(spec.value_bytes_max))),
            ("changes", or(&spec.changes, if spec.mode == "ap" { "off" } else { "keys" })),
            ("leases", json!(spec.leases.unwrap_or(false))),
            ("history", json!(history::keep_text(*history))),
            ("history-bytes-max", json!(size_text(history::bytes_limit(*history)))),
            ("max-bytes", json!(max_bytes.as_deref().unwrap_or("off"))),
            ("eviction", json!(bound.eviction.unwrap_or_default().as_str())),
            ("default-ttl", json!(bound::ttl_text(*bound))),
            ("protect", json!(protect.unwrap_or(false))),
        ];
        let mut values = Vec::new();
        for (name, value) in others {
            values.push((name, value));
            for option in OPTIONS.iter().filter(|option| place_of(option) == name) {
                values.push((option.flag, option_value(option, options)));
            }
        }
        values
    }

    /// Whether a dump of this keyspace has the setting. It has those that are off too, so that applying the dump undoes
    /// a later change. It leaves out those that do not apply to the keyspace.
    pub fn is_dumped(&self, name: &str) -> bool {
        match name {
            "merge" | "durability" | "write-ack" => self.spec.mode == "ap",
            "leases" | "history" | "history-bytes-max" | "max-bytes" | "eviction" | "split" | "leader-zone"
            | "leaders" => self.spec.mode == "cp",
            "split-at" => self.spec.shard_by == "range",
            "keep-together" => self.spec.shard_by == "range" || self.placement.keep_together.is_some(),
            "split-size" => self.placement.split == Some(SplitMode::Auto),
            "replicas" => self.options.default_replicas != Some(true),
            "redis-db" => self.options.redis_db.is_some(),
            "conditions" => self.options.conditions.is_some(),
            "shards" => false,
            _ => mode_problem(name, &self.spec.mode, &self.spec.merge).is_none(),
        }
    }

    /// Whether a keyspace that was created with the shards of `initial` can have got these by splits.
    pub fn has_grown_from(&self, initial: &Settings) -> bool {
        let has_key = |key| self.spec.split_at.binary_search(key).is_ok();
        self.spec.shard_by == initial.spec.shard_by
            && self.shards() >= initial.shards()
            && initial.spec.split_at.iter().all(has_key)
    }

    pub fn shards(&self) -> usize {
        (self.spec.shards as usize).max(self.spec.split_at.len() + 1)
    }
}

/// The setting that the option follows in a dump.
fn place_of(option: &KeyspaceOption) -> &'static str {
    PLACES.iter().find(|(flag, _)| *flag == option.flag).map_or("leases", |(_, place)| *place)
}

/// Why a keyspace with this mode and merge rule does not have the setting, if that is one of [`OPTIONS`].
pub fn mode_problem(setting: &str, mode: &str, merge: &str) -> Option<&'static str> {
    let mode = Mode::parse(mode).unwrap_or(Mode::Cp);
    KeyspaceOption::with_flag(setting)?.mode_problem(mode, MergeRule::parse(merge).unwrap_or_default())
}

/// A key or a prefix: text, or else `{b64: …}`.
pub fn key_value(key: &[u8]) -> Value {
    match str::from_utf8(key) {
        Ok(text) => json!(text),
        Err(_) => json!({ "b64": BASE64_STANDARD.encode(key) }),
    }
}

/// A size without rounding, in the largest unit that divides it.
pub fn size_text(bytes: u64) -> String {
    for name in ["TiB", "TB", "GiB", "GB", "MiB", "MB", "KiB", "kB"] {
        if let Ok(unit) = kvorum_api::units::size(&format!("1{name}"))
            && bytes.is_multiple_of(unit)
        {
            return format!("{}{name}", bytes / unit);
        }
    }
    format!("{bytes}B")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_flag_of_create_and_alter_has_a_value() {
        let with_value: BTreeSet<&str> = Settings::default().values().into_iter().map(|(name, _)| name).collect();
        assert_eq!(with_value, names().into_iter().collect(), "add the new flag to Settings::values");
        assert!(ALTER.get_arguments().filter_map(Arg::get_long).all(|name| with_value.contains(name)));
    }

    #[test]
    fn sizes_are_written_exactly() {
        assert_eq!([10 << 30, 10_000_000_000, 1_536, 1 << 20].map(size_text), ["10GiB", "10GB", "1536B", "1MiB"]);
    }
}
