//! The flags and the output for a keyspace's options, such as the columnar mirror and the row cache.

use crate::{args::parse::Replicas, output::escaped};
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
    /// Refuse writes, until `alter --read-only=false`
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    read_only: Option<bool>,
    /// Refuse leases and locks that would store a pinned key outside its region
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    strict_regions: Option<bool>,
}

impl OptionFlags {
    pub fn to_options(&self) -> KeyspaceOptions {
        let mut options = KeyspaceOptions::default();
        options.columnar = self.columnar;
        options.schema = self.schema.clone();
        options.row_cache = self.row_cache;
        options.write_order = self.write_order;
        options.read_only = self.read_only;
        options.strict_regions = self.strict_regions;
        options
    }

    /// Leaves out a flag that is `false`, as it is in every new keyspace. With `read_only` in the request, the node
    /// would wait for the shards.
    pub fn to_create_options(&self, replicas: Option<&Replicas>) -> KeyspaceOptions {
        let mut options = self.to_options();
        options.read_only.take_if(|is_on| !*is_on);
        options.strict_regions.take_if(|is_on| !*is_on);
        options.zone_replicas = replicas.and_then(|replicas| replicas.by_zone.clone());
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
    if let Some(counts) = &options.zone_replicas {
        text += &format!(", replicas by zone {}", escaped(counts.as_bytes()));
    }
    if options.strict_regions == Some(true) {
        text += ", strict regions";
    }
    if options.read_only == Some(true) {
        text += ", read-only";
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
    if let Some(counts) = &options.zone_replicas {
        keyspace["options"]["zone_replicas"] = json!(counts);
    }
    for (name, flag) in [("read_only", options.read_only), ("strict_regions", options.strict_regions)] {
        if flag == Some(true) {
            keyspace["options"][name] = json!(true);
        }
    }
    keyspace
}

fn declared_schema(options: &KeyspaceOptions) -> Option<&str> {
    options.schema.as_deref().filter(|schema| !schema.is_empty())
}
