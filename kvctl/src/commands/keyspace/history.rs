//! The flags and the output for a keyspace's history.

use super::is_leaderless;
use crate::{args::parse, commands::analytics::warn};
use clap::Args;
use futures::future::join_all;
use kvorum_api::{
    limits::{HISTORY_BYTES_MIN, HISTORY_KEEP_DAYS_MAX},
    proto::KeyspaceDescription,
    snapshot::{HISTORY_BYTES_DEFAULT, time_text},
    text, units,
};
use kvorum_client::{
    Admin, ClientError, FailureKind,
    snapshot::{HistoryDescription, HistoryOptions, HistorySettings},
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, time::Duration};

const DAY_MS: u64 = 24 * 3_600_000;

const LOOKUPS_AT_ONCE: usize = 16;

pub const NEEDS_CP: &str = "only a keyspace of mode cp keeps a history: leave it out";

#[derive(Debug, Default, Args)]
pub struct HistoryFlags {
    /// Keep old versions this long, for `--at TIME` and `kvctl history` (cp): 24h, 7d, off [default: off]
    #[arg(long, value_name = "TIME|off", value_parser = keep)]
    history: Option<Duration>,
    /// The size of the history at most; beyond it the oldest versions go [default: 1GiB]
    #[arg(long, value_name = "SIZE", value_parser = bytes_max)]
    history_bytes_max: Option<u64>,
}

impl HistoryFlags {
    pub fn to_options(&self) -> HistoryOptions {
        let mut options = HistoryOptions::default();
        options.keep = self.history;
        options.bytes_max = self.history_bytes_max;
        options
    }
}

fn keep(text: &str) -> Result<Duration, String> {
    if text == "off" {
        return Ok(Duration::ZERO);
    }
    let keep = units::duration(text).map_err(|error| format!("{error}, or off"))?;
    if keep > Duration::from_millis(HISTORY_KEEP_DAYS_MAX * DAY_MS) {
        return Err(format!("the limit is {HISTORY_KEEP_DAYS_MAX} days: keep older data in backups"));
    }
    Ok(keep)
}

fn bytes_max(text: &str) -> Result<u64, String> {
    match parse::size(text).map_err(|error| error.to_string())? {
        ..HISTORY_BYTES_MIN => Err(format!("the minimum is {}", parse::bytes(HISTORY_BYTES_MIN))),
        bytes => Ok(bytes),
    }
}

/// The request that gives a keyspace these settings.
pub fn options_of(settings: HistorySettings) -> HistoryOptions {
    HistoryOptions::default().keep(settings.keep).bytes_max(settings.bytes_max)
}

/// Whether a new keyspace has these settings already.
pub fn is_default(options: HistoryOptions) -> bool {
    options.keep.unwrap_or_default().is_zero() && bytes_limit(options) == HISTORY_BYTES_DEFAULT
}

/// The limit in bytes, with the default filled in.
pub fn bytes_limit(options: HistoryOptions) -> u64 {
    options.bytes_max.filter(|bytes| *bytes > 0).unwrap_or(HISTORY_BYTES_DEFAULT)
}

/// The time as `--history` takes it, without rounding.
pub fn keep_text(options: HistoryOptions) -> String {
    time_or_off(options.keep.unwrap_or_default())
}

/// A time as flags take it, without rounding; zero is `off`.
pub(super) fn time_or_off(time: Duration) -> String {
    let ms = time.as_millis() as u64;
    if ms == 0 {
        return "off".to_owned();
    }
    if ms > DAY_MS && ms.is_multiple_of(DAY_MS) {
        return format!("{}d", ms / DAY_MS);
    }
    for (unit, unit_ms) in [("h", 3_600_000), ("m", 60_000), ("s", 1_000)] {
        if ms.is_multiple_of(unit_ms) {
            return format!("{}{unit}", ms / unit_ms);
        }
    }
    format!("{ms}ms")
}

/// The settings of these CP keyspaces, without those that the caller may not see or that are gone.
pub async fn settings_of(admin: &Admin, names: &[&str]) -> Result<BTreeMap<String, HistorySettings>, ClientError> {
    let mut found = BTreeMap::new();
    for names in names.chunks(LOOKUPS_AT_ONCE) {
        let mut lookups = Vec::with_capacity(names.len());
        for name in names {
            lookups.push(admin.history_settings(name));
        }
        let replies = join_all(lookups).await;
        for (name, reply) in names.iter().zip(replies) {
            match reply {
                Ok(settings) => drop(found.insert((*name).to_owned(), settings)),
                Err(error) if is_hidden_or_gone(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(found)
}

fn is_hidden_or_gone(error: &ClientError) -> bool {
    error.failure().is_some_and(|failure| matches!(failure.kind, FailureKind::Denied | FailureKind::Request))
}

/// A keyspace's history, as `keyspace describe` shows it.
pub struct HistoryReport {
    pub options: HistoryOptions,
    /// Absent if the history is off, or the shards could not be asked.
    description: Option<HistoryDescription>,
}

impl HistoryReport {
    /// `None` for an AP keyspace, and if the caller may not see it.
    pub async fn of(admin: &Admin, keyspace: &KeyspaceDescription) -> Result<Option<Self>, ClientError> {
        if is_leaderless(keyspace) {
            return Ok(None);
        }
        let name = keyspace.name.as_str();
        let Some(settings) = settings_of(admin, &[name]).await?.remove(name) else { return Ok(None) };
        let mut description = None;
        // Asking would wake the shards of a keyspace that has nothing to report.
        if !settings.keep.is_zero() {
            match admin.describe_history(name).await {
                Ok(found) => description = Some(found),
                Err(error) => warn(&format!("the size of the history is unknown: {error}")),
            }
        }
        Ok(Some(HistoryReport { options: options_of(settings), description }))
    }

    /// What the history holds, on one line.
    pub fn state_text(&self) -> Option<String> {
        let description = self.description.as_ref()?;
        let limit = parse::bytes(bytes_limit(self.options));
        let mut line = format!("history: {} of {limit}", parse::bytes(description.bytes));
        if let Some(oldest_ms) = description.oldest_ms {
            line += &format!(", back to {}", time_text(oldest_ms));
        }
        if description.cut_by_bytes {
            line += &format!("; shorter than {}: raise --history-bytes-max", keep_text(self.options));
        }
        if !description.unreachable_shards.is_empty() {
            line += &format!("; {} did not answer", text::named("shard", &description.unreachable_shards));
        }
        Some(line)
    }

    pub fn json(&self) -> Value {
        let mut document = settings_json(self.options);
        if let Some(description) = &self.description {
            document["bytes"] = json!(description.bytes);
            document["oldest_ms"] = json!(description.oldest_ms);
            document["cut_by_bytes"] = json!(description.cut_by_bytes);
            document["unreachable_shards"] = description.unreachable_shards.iter().map(|shard| shard.0).collect();
        }
        document
    }
}

pub fn settings_json(options: HistoryOptions) -> Value {
    json!({ "keep_ms": options.keep.unwrap_or_default().as_millis() as u64, "bytes_max": bytes_limit(options) })
}

/// The settings after a comma.
pub fn settings_text(options: HistoryOptions) -> String {
    match bytes_limit(options) {
        HISTORY_BYTES_DEFAULT => format!(", history {}", keep_text(options)),
        bytes => format!(", history {} up to {}", keep_text(options), parse::bytes(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_written_as_the_flag_takes_it() {
        for text in ["off", "1500ms", "90s", "10m", "1h", "24h", "36h", "7d", "366d"] {
            assert_eq!(keep_text(HistoryOptions::default().keep(keep(text).unwrap())), text);
        }
        assert!(keep("367d").unwrap_err().contains("366 days"));
        assert!(keep("on").unwrap_err().ends_with("or off"));
        assert!(bytes_max("1KiB").unwrap_err().contains("minimum"));
    }
}
