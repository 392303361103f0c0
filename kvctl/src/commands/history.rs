//! `kvctl history`: lists the versions of one key.

use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat, parse},
    client,
    exit::{NOT_FOUND, print_stderr},
    output::{
        Output, bytes_json, collection, escaped,
        table::{or_dash, table},
    },
};
use clap::Args;
use kvorum_api::snapshot::time_text;
use kvorum_client::snapshot::KeyVersion;
use serde_json::{Value, json};
use std::{ffi::OsString, process::ExitCode};

/// Versions of one request.
const PAGE_VERSIONS: usize = 100;

#[derive(Debug, Args)]
pub struct History {
    key: OsString,
    /// At most this many versions
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

pub async fn run(globals: &Globals, output: &Output, history: History) -> anyhow::Result<ExitCode> {
    let keyspace = client(globals, TIMEOUT_DEFAULT)?.keyspace(&globals.keyspace);
    let key = parse::key(history.key);
    let limit = history.limit as usize;
    let mut versions = Vec::new();
    let mut before = 0;
    let (has_more, oldest_ms) = loop {
        let wanted = (limit - versions.len()).min(PAGE_VERSIONS);
        let page = keyspace.history(&key).limit(wanted as u32).before(before).await?;
        versions.extend(page.versions);
        match page.next {
            Some(next) if versions.len() < limit => before = next,
            next => break (next.is_some(), page.oldest_ms),
        }
    };
    let is_found = has_more || versions.iter().any(|version| version.entry.is_some());
    if output.format == OutputFormat::Json {
        let versions: Vec<Value> = versions.iter().map(version_json).collect();
        let key = bytes_json(&key);
        output.json(&json!({ "key": key, "versions": versions, "more": has_more, "oldest_ms": oldest_ms }))?;
    } else {
        if is_found {
            output.line(&table(["FROM", "UNTIL", "VERSION", "EXPIRES", "VALUE"], versions.iter().map(row)))?;
        } else {
            print_stderr(&format!("not found: {}", escaped(&key)));
        }
        if !output.quiet {
            print_stderr(&match oldest_ms {
                _ if has_more => "there are older versions: raise --limit".to_owned(),
                Some(oldest_ms) => format!("the history goes back to {}", time_text(oldest_ms)),
                None => format!("{0} keeps no history: see `kvctl keyspace alter {0} --history 24h`", keyspace.name()),
            });
        }
    }
    Ok(if is_found { ExitCode::SUCCESS } else { ExitCode::from(NOT_FOUND) })
}

fn row(version: &KeyVersion) -> [String; 5] {
    let entry = version.entry.as_ref();
    [
        or_dash(version.from_ms.map(time_text)),
        version.until_ms.map_or_else(|| "now".to_owned(), time_text),
        entry.map_or_else(|| "absent".to_owned(), |entry| entry.version.to_string()),
        or_dash(entry.and_then(|entry| entry.expires_ms).map(time_text)),
        entry.map(collection::value_text).unwrap_or_default(),
    ]
}

fn version_json(version: &KeyVersion) -> Value {
    let entry = version.entry.as_ref();
    let mut document = json!({
        "found": entry.is_some(),
        "value": null,
        "version": entry.map(|entry| entry.version.to_string()),
        "expires_ms": entry.and_then(|entry| entry.expires_ms),
        "from_ms": version.from_ms,
        "until_ms": version.until_ms,
    });
    if let Some(entry) = entry {
        collection::add_value(&mut document, ["collection", "value"], entry);
    }
    document
}
