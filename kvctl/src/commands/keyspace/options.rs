//! The flags and the output for a keyspace's options: columnar mirror, row cache and write order.

use crate::output::escaped;
use clap::Args;
use kvorum_client::admin::{Admin, KeyspaceOptions, RowCachePolicy, WriteOrder};
use serde_json::{Value, json};

#[derive(Debug, Default, Args)]
pub struct OptionFlags {
    /// Keep a columnar mirror on each replica, which speeds up `aggregate` and `scan --where`
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    columnar: Option<bool>,
    /// Declare the mirror's columns (docs/guide/queries.md); an empty text infers them again [default: inferred]
    #[arg(long, value_name = "COLUMNS")]
    schema: Option<String>,
    /// Policy of the nodes' row cache: write-through, write-around or off [default: write-through]
    #[arg(long, value_name = "POLICY", value_parser = row_cache_policy)]
    row_cache: Option<RowCachePolicy>,
    /// What orders the writes (ap with lww): quorum, or clock, which saves a round trip but lets a write lose to an
    /// earlier one through a node whose clock is ahead [default: quorum]
    #[arg(long, value_name = "ORDER", value_parser = write_order)]
    write_order: Option<WriteOrder>,
}

impl OptionFlags {
    pub fn to_options(&self) -> KeyspaceOptions {
        let mut options = KeyspaceOptions::default();
        options.columnar = self.columnar;
        options.schema = self.schema.clone();
        options.row_cache = self.row_cache;
        options.write_order = self.write_order;
        options
    }
}

fn row_cache_policy(name: &str) -> Result<RowCachePolicy, &'static str> {
    RowCachePolicy::parse(name).ok_or("use write-through, write-around or off")
}

fn write_order(name: &str) -> Result<WriteOrder, &'static str> {
    WriteOrder::parse(name).ok_or("use quorum or clock")
}

/// The options of one keyspace.
pub async fn of(admin: &Admin, keyspace: &str) -> anyhow::Result<KeyspaceOptions> {
    Ok(admin.keyspace_options().await?.remove(keyspace).unwrap_or_default())
}

/// Those that differ from the default, each after a comma.
pub fn text(options: &KeyspaceOptions) -> String {
    let mut text = String::new();
    if options.columnar == Some(true) {
        text += ", columnar";
    }
    if let Some(schema) = declared_schema(options) {
        text += &format!(" ({})", escaped(schema.as_bytes()));
    }
    if let Some(policy) = options.row_cache.filter(|policy| *policy != RowCachePolicy::default()) {
        text += &format!(", row cache {policy}");
    }
    if options.write_order == Some(WriteOrder::Clock) {
        text += ", write order clock";
    }
    text
}

/// Adds the options to the JSON document of a keyspace.
pub fn add_to(mut keyspace: Value, options: &KeyspaceOptions) -> Value {
    keyspace["options"] = json!({
        "columnar": options.columnar.unwrap_or(false),
        "schema": declared_schema(options),
        "row_cache": options.row_cache.unwrap_or_default().as_str(),
    });
    if let Some(order) = options.write_order {
        keyspace["options"]["write_order"] = json!(order.as_str());
    }
    keyspace
}

fn declared_schema(options: &KeyspaceOptions) -> Option<&str> {
    options.schema.as_deref().filter(|schema| !schema.is_empty())
}
