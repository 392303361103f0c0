//! The flags and the output for a keyspace's options: columnar mirror and row cache.

use crate::output::escaped;
use clap::Args;
use kvorum_client::admin::{Admin, KeyspaceOptions, RowCachePolicy};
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
}

impl OptionFlags {
    pub fn to_options(&self) -> KeyspaceOptions {
        let mut options = KeyspaceOptions::default();
        options.columnar = self.columnar;
        options.schema = self.schema.clone();
        options.row_cache = self.row_cache;
        options
    }
}

fn row_cache_policy(name: &str) -> Result<RowCachePolicy, &'static str> {
    RowCachePolicy::parse(name).ok_or("use write-through, write-around or off")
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
    text
}

/// Adds the options to the JSON document of a keyspace.
pub fn add_to(mut keyspace: Value, options: &KeyspaceOptions) -> Value {
    keyspace["options"] = json!({
        "columnar": options.columnar.unwrap_or(false),
        "schema": declared_schema(options),
        "row_cache": options.row_cache.unwrap_or_default().as_str(),
    });
    keyspace
}

fn declared_schema(options: &KeyspaceOptions) -> Option<&str> {
    options.schema.as_deref().filter(|schema| !schema.is_empty())
}
