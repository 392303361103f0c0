//! The flags and the output for a keyspace's bound, eviction policy and default time to live.

use super::history::time_or_off;
use crate::{args::parse, output::non_zero, output::table::table};
use clap::Args;
use kvorum_api::{EvictionPolicy, Mode, bound, text};
use kvorum_client::admin::{BoundDescription, BoundOptions};
use serde_json::{Value, json};
use std::time::Duration;

#[derive(Debug, Default, Args)]
pub struct BoundFlags {
    /// Make it a cache of this size, which evicts rows when it is full (cp): 64MiB, off [default: off]
    #[arg(long, value_name = "SIZE|off", value_parser = max_bytes)]
    max_bytes: Option<u64>,
    /// What --max-bytes evicts: safe (the least used rows with a time to live, but no lock), or as in Redis
    /// allkeys-lru, volatile-lru, volatile-ttl or noeviction [default: safe]
    #[arg(long, value_name = "POLICY", value_parser = eviction)]
    eviction: Option<EvictionPolicy>,
    /// The time to live of strings that are written without one (cp, or ap with lww): 1h, off [default: off]
    #[arg(long, value_name = "TIME|off", value_parser = default_ttl)]
    default_ttl: Option<Duration>,
}

impl BoundFlags {
    pub fn to_options(&self) -> BoundOptions {
        let mut options = BoundOptions::default();
        options.max_bytes = self.max_bytes;
        options.default_ttl = self.default_ttl;
        options.eviction = self.eviction;
        options
    }
}

fn max_bytes(text: &str) -> Result<u64, String> {
    if text == "off" { Ok(0) } else { parse::size(text).map_err(|error| format!("{error}, or off")) }
}

fn eviction(name: &str) -> Result<EvictionPolicy, &'static str> {
    name.parse().map_err(|_unknown| "use safe, allkeys-lru, volatile-lru, volatile-ttl or noeviction")
}

/// Whether it sets another eviction policy than the default.
pub fn has_policy(options: BoundOptions) -> bool {
    options.eviction.unwrap_or_default() != EvictionPolicy::Safe
}

fn default_ttl(text: &str) -> Result<Duration, String> {
    if text == "off" {
        return Ok(Duration::ZERO);
    }
    let ttl = parse::duration(text).map_err(|error| format!("{error}, or off"))?;
    match bound::ttl_problem(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)) {
        Some(problem) => Err(problem),
        None => Ok(ttl),
    }
}

/// The first flag that is given and not `off`.
pub fn flag_in_use(options: BoundOptions) -> Option<&'static str> {
    if options.max_bytes.unwrap_or(0) > 0 {
        Some("--max-bytes")
    } else if has_policy(options) {
        Some("--eviction")
    } else if options.default_ttl.unwrap_or_default().is_zero() {
        None
    } else {
        Some("--default-ttl")
    }
}

/// Refuses what the cluster would refuse only after the keyspace was created or altered otherwise.
pub fn check(options: BoundOptions, mode: &str, shards: usize) -> Result<(), String> {
    if let Some(flag) = flag_in_use(options).filter(|flag| *flag != "--default-ttl")
        && mode == Mode::Ap.as_str()
    {
        return Err(format!("{flag}: {}", bound::NEEDS_CP));
    }
    if has_policy(options) && options.max_bytes == Some(0) {
        return Err(format!("--eviction: {}", bound::EVICTION_NEEDS_BOUND));
    }
    match bound::size_problem(options.max_bytes.unwrap_or(0), shards) {
        Some(problem) => Err(format!("--max-bytes: {problem}")),
        None => Ok(()),
    }
}

/// The default time to live as `--default-ttl` takes it.
pub fn ttl_text(options: BoundOptions) -> String {
    time_or_off(options.default_ttl.unwrap_or_default())
}

/// The settings after a comma.
pub fn settings_text(options: BoundOptions) -> String {
    let ttl = options.default_ttl.unwrap_or_default();
    match options.max_bytes.unwrap_or(0) {
        0 => format!(", no bound, default TTL {}", time_or_off(ttl)),
        bytes => {
            let eviction = options.eviction.unwrap_or_default();
            format!(", at most {}, default TTL {}, eviction {eviction}", parse::bytes(bytes), time_or_off(ttl))
        }
    }
}

pub fn settings_json(options: BoundOptions) -> Value {
    let ttl_ms = options.default_ttl.unwrap_or_default().as_millis() as u64;
    let max_bytes = options.max_bytes.unwrap_or(0);
    let mut document = json!({ "max_bytes": non_zero(max_bytes), "default_ttl_ms": non_zero(ttl_ms) });
    if max_bytes > 0 {
        document["eviction"] = json!(options.eviction.unwrap_or_default().as_str());
    }
    document
}

/// Null if the keyspace has neither setting.
pub fn description_json(description: &BoundDescription) -> Value {
    if !description.settings.is_set() {
        return Value::Null;
    }
    let mut document = settings_json(description.settings.to_options());
    if description.settings.max_bytes > 0 {
        let mut shards = Vec::new();
        for shard in &description.shards {
            shards.push(json!({
                "id": shard.shard.0,
                "max_bytes": shard.max_bytes,
                "used_bytes": shard.used_bytes,
                "evictions": shard.evictions,
                "counting": shard.is_counting,
            }));
        }
        document["used_bytes"] = json!(description.used_bytes);
        document["evictions"] = json!(description.evictions);
        document["hits"] = json!(description.hits);
        document["misses"] = json!(description.misses);
        document["shards"] = json!(shards);
        document["unreachable_shards"] = description.unreachable_shards.iter().map(|shard| shard.0).collect();
    }
    document
}

/// What a keyspace with a bound holds, and each shard if it has several.
pub fn usage_text(description: &BoundDescription) -> String {
    let used = parse::bytes(description.used_bytes);
    let limit = parse::bytes(description.settings.max_bytes);
    let mut lines = format!("bound: {used} of {limit} used, {} evicted", description.evictions);
    let reads = description.hits + description.misses;
    if reads > 0 {
        lines += &format!(", hit ratio {:.1} %", 100.0 * description.hits as f64 / reads as f64);
    }
    if description.shards.iter().any(|shard| shard.is_counting) {
        lines += "; still counting the existing rows";
    }
    if !description.unreachable_shards.is_empty() {
        lines += &format!("; {} did not answer", text::named("shard", &description.unreachable_shards));
    }
    if description.shards.len() > 1 {
        let rows = description.shards.iter().map(|shard| {
            let used = parse::bytes(shard.used_bytes);
            [shard.shard.to_string(), used, parse::bytes(shard.max_bytes), shard.evictions.to_string()]
        });
        lines += &format!("\n{}", table(["SHARD", "USED", "SHARE", "EVICTED"], rows));
    }
    lines
}
