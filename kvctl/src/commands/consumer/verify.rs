//! `kvctl consumer verify`: compares a consumer's table with its keyspace, page by page.

use crate::{
    args::OutputFormat,
    exit,
    output::{Output, bytes_json, escaped},
};
use bytes::Bytes;
use kvorum_client::Admin;
use serde_json::{Value, json};
use std::{collections::BTreeMap, process::ExitCode};

/// Further differences are only counted.
const EXAMPLES_MAX: usize = 20;

pub async fn run(admin: &Admin, output: &Output, name: &str) -> anyhow::Result<ExitCode> {
    let mut keys = 0;
    let mut changed = 0;
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    let mut examples = Vec::new();
    let mut cursor = Bytes::new();
    let problem = loop {
        let page = admin.verify_consumer(name, cursor).await?;
        keys += page.keys;
        changed += page.changed;
        for difference in page.differences {
            *counts.entry(difference.kind.clone()).or_default() += 1;
            if examples.len() < EXAMPLES_MAX {
                examples.push(difference);
            }
        }
        if page.cursor.is_empty() {
            break page.problem;
        }
        cursor = page.cursor;
    };
    let (code, message) = if !problem.is_empty() {
        (exit::UNAVAILABLE, format!("the comparison is incomplete: {}", escaped(problem.as_bytes())))
    } else if counts.is_empty() {
        (0, format!("the table of {name} equals its keyspace"))
    } else {
        (exit::CONDITION_FAILED, advice(name, &counts))
    };
    if output.format == OutputFormat::Json {
        let examples: Vec<Value> =
            examples.iter().map(|it| json!({ "key": bytes_json(&it.key), "kind": it.kind })).collect();
        output.json(&json!({
            "name": name, "equal": code == 0, "keys": keys, "changed": changed, "differences": counts,
            "examples": examples, "message": message,
        }))?;
    } else {
        for example in &examples {
            output.line(&format!("{:<9}{}", example.kind, escaped(&example.key)))?;
        }
        output.line(&format!("keys: {keys}, of which {changed} changed meanwhile and were skipped"))?;
        output.line(&message)?;
    }
    Ok(ExitCode::from(code))
}

fn advice(name: &str, counts: &BTreeMap<String, u64>) -> String {
    let counts: Vec<String> = counts.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    format!(
        "the table of {name} differs from its keyspace: {}. If the consumer has dead letters, remove their cause and \
         run `kvctl consumer replay {name}`. Otherwise `kvctl consumer reset {name} --from initial` writes all rows",
        counts.join(", ")
    )
}
