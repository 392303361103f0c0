//! Commands and output for keys with several values: siblings and sets.
//!
//! Siblings are printed with the causal context needed to replace them.

use crate::{
    args::{Element, Globals, OutputFormat, SetCommand, parse},
    exit::{CONFLICT, NOT_FOUND, print_stderr},
    output::{Output, bytes_json, collection, escaped, field, non_empty, receipt_json, single_json},
    session::KeyspaceAccess,
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use kvorum_client::{Ap, Element as Change, GetReply, Sets, Write};
use serde_json::{Value, json};
use std::process::ExitCode;

/// `kvctl set`.
pub async fn run(globals: &Globals, output: &Output, command: SetCommand) -> anyhow::Result<ExitCode> {
    match command {
        SetCommand::Add(element) => change(globals, output, element, Sets::add).await,
        SetCommand::Remove(element) => change(globals, output, element, Sets::remove).await,
        SetCommand::List(get) => super::kv::get(globals, output, get, None).await,
    }
}

async fn change(
    globals: &Globals,
    output: &Output,
    element: Element,
    change: fn(&Sets, Bytes, Bytes) -> Write<Change, Ap>,
) -> anyhow::Result<ExitCode> {
    let access = KeyspaceAccess::open(globals)?;
    let mut write = change(&access.sets(), parse::key(element.key).into(), parse::value(&element.element)?);
    if let Some(ack) = element.ack {
        write = write.ack(ack);
    }
    let written = access.finish(write.await)?;
    output.receipt(&written.receipt);
    match output.format {
        OutputFormat::Table => output.line("OK")?,
        OutputFormat::Raw => {}
        OutputFormat::Json => output.json(&single_json(true, &written))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether a reply is from a keyspace that keeps several values per key.
pub fn is_multi_value(reply: &GetReply) -> bool {
    !reply.context.is_empty() || reply.entry.as_ref().is_some_and(collection::has_several_values)
}

/// Prints all values of a key, one per line.
pub fn print(output: &Output, key: &[u8], reply: &GetReply, wants_single: bool) -> anyhow::Result<ExitCode> {
    let values = reply.values();
    let context = BASE64_STANDARD.encode(&reply.context);
    let is_conflict = wants_single && values.len() > 1;
    match output.format {
        OutputFormat::Json => output.json(&document(key, reply, &context))?,
        OutputFormat::Table | OutputFormat::Raw if is_conflict => {
            print_stderr(&format!("error: {} values lie side by side under {}:", values.len(), escaped(key)));
            for value in values {
                print_stderr(&escaped(value));
            }
        }
        OutputFormat::Table if values.len() == 1 => output.value(&values[0])?,
        OutputFormat::Table => {
            for value in values {
                output.line(&field(value))?;
            }
        }
        OutputFormat::Raw => {
            for value in values {
                output.raw(&[value, &b"\n"[..]].concat())?;
            }
        }
    }
    if values.is_empty() && output.format != OutputFormat::Json {
        print_stderr(&format!("not found: {}", escaped(key)));
    }
    if !context.is_empty() && output.format == OutputFormat::Table && (!output.quiet || is_conflict) {
        let what = match values.len() {
            0 => "to write the first value",
            1 => "to replace it",
            _ => "to replace them by one that takes all of them into account",
        };
        print_stderr(&format!("{what}: kvctl put {} VALUE --context {context}", escaped(key)));
    }
    Ok(match values.len() {
        0 => ExitCode::from(NOT_FOUND),
        _ if is_conflict => ExitCode::from(CONFLICT),
        _ => ExitCode::SUCCESS,
    })
}

fn document(key: &[u8], reply: &GetReply, context: &str) -> Value {
    json!({
        "key": bytes_json(key),
        "found": reply.entry.is_some(),
        "values": reply.values().iter().map(|value| bytes_json(value)).collect::<Vec<_>>(),
        "context": non_empty(context),
        "version": reply.entry.as_ref().map(|entry| entry.version.to_string()),
        "receipt": receipt_json(&reply.receipt),
    })
}
