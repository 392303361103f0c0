//! The single-key commands: `get`, `put`, `del`, `cas`, `incr` and `touch`.

use super::crdt;
use crate::{
    args::{CompareAndSet, Delete, Get, Globals, If, Increment, OutputFormat, Put, Touch, parse},
    exit::{CONDITION_FAILED, CONFLICT, NOT_FOUND, Usage, print_stderr},
    output::{Output, bytes_json, collection, entry_json, escaped, receipt_json, scope_json, single_json},
    session::KeyspaceAccess,
};
use anyhow::{Context as _, ensure};
use bytes::Bytes;
use kvorum_client::{ClientError, Condition, Entry, Keyspace, OperationStatus, ReadAt, Write, Written};
use serde_json::json;
use std::{future::IntoFuture, os::unix::ffi::OsStringExt as _, process::ExitCode, time::Duration};

pub async fn get(globals: &Globals, output: &Output, get: Get, at: Option<ReadAt>) -> anyhow::Result<ExitCode> {
    let key = parse::key(get.key);
    let access = KeyspaceAccess::open(globals)?;
    let mut request = access.get(&key);
    if let Some(level) = globals.request_level() {
        request = request.level(level);
    }
    let (entry, receipt, scope) = if let Some(at) = at {
        let reply = access.finish(request.at(at).await)?;
        (reply.entry, reply.receipt, Some(reply.scope))
    } else {
        let reply = access.finish(request.await)?;
        if crdt::is_multi_value(&reply) {
            output.receipt(&reply.receipt);
            return crdt::print(output, &key, &reply, get.single);
        }
        (reply.entry, reply.receipt, None)
    };
    output.receipt(&receipt);
    if let Some(scope) = &scope {
        output.scope(scope);
    }
    match (&entry, output.format) {
        (_, OutputFormat::Json) => {
            let mut document = entry.as_ref().map_or_else(|| json!({ "key": bytes_json(&key) }), entry_json);
            document["found"] = json!(entry.is_some());
            document["receipt"] = receipt_json(&receipt);
            if let Some(scope) = &scope {
                document["scope"] = scope_json(scope);
            }
            output.json(&document)?;
        }
        (Some(entry), _) => return print_value(output, entry),
        (None, OutputFormat::Table | OutputFormat::Raw) => print_stderr(&format!("not found: {}", escaped(&key))),
    }
    Ok(if entry.is_some() { ExitCode::SUCCESS } else { ExitCode::from(NOT_FOUND) })
}

/// stdout has the value alone, so a summary fails.
fn print_value(output: &Output, entry: &Entry) -> anyhow::Result<ExitCode> {
    let Some(value) = collection::whole_value(entry) else { return Ok(ExitCode::from(CONFLICT)) };
    if let Some(found) = entry.collection()
        && output.format == OutputFormat::Table
        && !output.quiet
    {
        print_stderr(&collection::description(found));
    }
    output.value(value)?;
    Ok(ExitCode::SUCCESS)
}

/// Prints the value that made a condition fail, so that a script can try again with it.
pub fn print_current(output: &Output, entry: &Entry) -> anyhow::Result<()> {
    if output.format == OutputFormat::Table && entry.collection().is_some() {
        return output.line(&collection::value_text(entry));
    }
    collection::whole_value(entry).map_or(Ok(()), |value| output.value(value))
}

/// The value that `-o raw` prints for an applied request; `None` for an absent key. A value that the reply lacks is an
/// error, because it would look like an absent key.
pub fn raw_value(entry: Option<&Entry>, is_forgotten: bool) -> anyhow::Result<Option<&[u8]>> {
    ensure!(!is_forgotten, "the request was applied before, and a value was too large to remember for a repeat");
    let Some(entry) = entry else { return Ok(None) };
    let missing = "the request was applied, but -o raw cannot print a large collection: -o json prints its summary";
    collection::whole_value(entry).map(Some).context(missing)
}

pub async fn put(globals: &Globals, output: &Output, put: Put) -> anyhow::Result<ExitCode> {
    let access = KeyspaceAccess::open(globals)?;
    let value = parse::value(&put.value)?;
    let timeout = globals.timeout.unwrap_or(crate::TIMEOUT_DEFAULT + kvorum_api::limits::transfer_time(value.len()));
    if let Some(context) = put.context {
        check_ap_flags("--context", globals, put.prev, &put.condition)?;
        let mut write = access.siblings().put(parse::key(put.key), value, context).timeout(timeout);
        if let Some(ack) = put.ack {
            write = write.ack(ack);
        }
        if let Some(ttl) = put.ttl {
            write = write.ttl(ttl);
        }
        return print_write(output, false, &access, write.await);
    }
    if let Some(ack) = put.ack {
        check_ap_flags("--ack", globals, put.prev, &put.condition)?;
        let mut write = access.leaderless().put(parse::key(put.key), value).timeout(timeout).ack(ack);
        if let Some(ttl) = put.ttl {
            write = write.ttl(ttl);
        }
        return print_write(output, false, &access, write.await);
    }
    let mut write = access.put(parse::key(put.key), value).timeout(timeout);
    if let Some(ttl) = put.ttl {
        write = write.ttl(ttl);
    }
    if let Some(condition) = condition(put.condition) {
        write = write.condition(condition);
    }
    if put.prev {
        write = write.return_previous();
    }
    if let Some(lease) = put.lease {
        return super::txn::put(globals, output, &access, write.lease(lease), put.prev).await;
    }
    print_write(output, put.prev, &access, send_with_request_id(globals, write).await)
}

pub async fn delete(globals: &Globals, output: &Output, delete: Delete) -> anyhow::Result<ExitCode> {
    let Some(key) = delete.key.clone().map(parse::key) else {
        return crate::commands::delete_range::run(globals, output, delete).await;
    };
    let access = KeyspaceAccess::open(globals)?;
    if let Some(context) = delete.context {
        check_ap_flags("--context", globals, delete.prev, &delete.condition)?;
        let mut write = access.siblings().delete(key, context);
        if let Some(ack) = delete.ack {
            write = write.ack(ack);
        }
        return print_write(output, false, &access, write.await);
    }
    if let Some(ack) = delete.ack {
        check_ap_flags("--ack", globals, delete.prev, &delete.condition)?;
        return print_write(output, false, &access, access.leaderless().delete(key).ack(ack).await);
    }
    let mut write = access.delete(key);
    if let Some(condition) = condition(delete.condition) {
        write = write.condition(condition);
    }
    if delete.prev {
        write = write.return_previous();
    }
    print_write(output, delete.prev, &access, send_with_request_id(globals, write).await)
}

pub async fn compare_and_set(globals: &Globals, output: &Output, cas: CompareAndSet) -> anyhow::Result<ExitCode> {
    if cas.old == "-" && cas.new == "-" {
        return Err(Usage("only one of OLD and NEW can come from stdin".to_owned()).into());
    }
    let access = KeyspaceAccess::open(globals)?;
    let mut write = access.compare_and_set(parse::key(cas.key), parse::value(&cas.old)?, parse::value(&cas.new)?);
    if let Some(ttl) = cas.ttl {
        write = write.ttl(ttl);
    }
    print_write(output, false, &access, send_with_request_id(globals, write).await)
}

pub async fn increment(globals: &Globals, output: &Output, increment: Increment) -> anyhow::Result<ExitCode> {
    let access = KeyspaceAccess::open(globals)?;
    let key = parse::key(increment.key);
    let by = increment.by;
    let counted = match increment.ack {
        Some(ack) => {
            check_ap_flags("--ack", globals, increment.prev, &If::default())?;
            access.counters().increment(key, by).ack(ack).await
        }
        None if increment.prev => send_with_request_id(globals, access.increment(key, by).return_previous()).await,
        None => send_with_request_id(globals, access.increment(key, by)).await,
    };
    let incremented = match counted {
        Ok(incremented) => incremented,
        Err(error) => return print_write(output, false, &access, Err(error)),
    };
    access.save_session()?;
    let written = &incremented.written;
    output.receipt(&written.receipt);
    match output.format {
        OutputFormat::Table => {
            output.line(&incremented.number.to_string())?;
            if increment.prev {
                print_stderr(&previous_text(written));
            }
        }
        OutputFormat::Raw => output.raw(format!("{}\n", incremented.number).as_bytes())?,
        OutputFormat::Json => output.json(&single_json(true, written))?,
    }
    Ok(ExitCode::SUCCESS)
}

pub async fn touch(globals: &Globals, output: &Output, touch: Touch) -> anyhow::Result<ExitCode> {
    let access = KeyspaceAccess::open(globals)?;
    let key = parse::key(touch.key);
    let touched = match touch.ack {
        Some(ack) => {
            check_ap_flags("--ack", globals, false, &If::default())?;
            touch_in(&access.leaderless(), &key, touch.ttl).ack(ack).await
        }
        None => send_with_request_id(globals, touch_in(&access, &key, touch.ttl)).await,
    };
    let touched = access.finish(touched)?;
    if touched.found {
        return print_write(output, false, &access, Ok(touched.written));
    }
    match output.format {
        OutputFormat::Json => output.json(&single_json(false, &touched.written))?,
        OutputFormat::Table | OutputFormat::Raw => print_stderr(&format!("not found: {}", escaped(&key))),
    }
    Ok(ExitCode::from(NOT_FOUND))
}

fn touch_in<M>(keyspace: &Keyspace<M>, key: &[u8], ttl: Option<Duration>) -> Write<kvorum_client::Touch, M> {
    match ttl {
        Some(ttl) => keyspace.touch(key, ttl),
        None => keyspace.persist(key),
    }
}

async fn send_with_request_id<O, T>(globals: &Globals, write: Write<O>) -> Result<T, ClientError>
where
    Write<O>: IntoFuture<Output = Result<T, ClientError>>,
{
    match globals.request_id {
        Some(id) => write.request_id(id).await,
        None => write.await,
    }
}

/// An acknowledgement level or a context implies an AP keyspace, so CP-only flags are rejected.
fn check_ap_flags(given: &str, globals: &Globals, wants_previous: bool, condition: &If) -> Result<(), Usage> {
    let flag = match condition {
        _ if globals.request_id.is_some() => "--request-id",
        _ if wants_previous => "--prev",
        If { if_absent: false, if_present: false, if_version: None, if_value: None } => return Ok(()),
        _ => "a condition",
    };
    Err(Usage(format!(
        "{given} is for keyspaces of mode ap, and {flag} for those of mode cp: leave one of them out (`kvctl keyspace \
         capabilities` shows what each has)"
    )))
}

fn condition(condition: If) -> Option<Condition> {
    if condition.if_absent {
        return Some(Condition::Absent);
    }
    if condition.if_present {
        return Some(Condition::Present);
    }
    let value = condition.if_value.map(|value| Condition::Value(Bytes::from(value.into_vec())));
    condition.if_version.map(Condition::Version).or(value)
}

/// Prints the result of a write. If a condition failed, the current value is printed as data.
fn print_write(
    output: &Output,
    wants_previous: bool,
    access: &KeyspaceAccess,
    outcome: Result<Written, ClientError>,
) -> anyhow::Result<ExitCode> {
    let (applied, written) = match outcome {
        Ok(written) => {
            access.save_session()?;
            (true, written)
        }
        Err(ClientError::NotApplied(refused)) => {
            access.save_session()?;
            if output.format != OutputFormat::Json {
                print_stderr(&format!("error: {refused}"));
            }
            (false, refused.answer)
        }
        Err(error) => return access.finish(Err(error)),
    };
    output.receipt(&written.receipt);
    match output.format {
        OutputFormat::Json => output.json(&single_json(applied, &written))?,
        OutputFormat::Table if applied => {
            output.line(if written.repeated { "OK (applied before, under this id)" } else { "OK" })?;
            if wants_previous {
                output.line(&previous_text(&written))?;
            }
        }
        OutputFormat::Raw if applied => {
            let is_forgotten = written.results.iter().any(|result| result.previous_forgotten);
            if wants_previous && let Some(value) = raw_value(written.previous(), is_forgotten)? {
                output.raw(value)?;
            }
        }
        OutputFormat::Table | OutputFormat::Raw => {
            if let Some(current) = written.previous() {
                print_current(output, current)?;
            }
        }
    }
    Ok(if applied { ExitCode::SUCCESS } else { ExitCode::from(CONDITION_FAILED) })
}

fn previous_text(written: &Written) -> String {
    match written.results.first() {
        Some(result) if result.previous_forgotten => {
            "previous: too large to remember for a repeated request".to_owned()
        }
        Some(result) if result.status == OperationStatus::Applied => match &result.previous {
            Some(entry) => format!("previous: {}", collection::value_text(entry)),
            None => "previous: none".to_owned(),
        },
        Some(_) | None => "previous: none".to_owned(),
    }
}
