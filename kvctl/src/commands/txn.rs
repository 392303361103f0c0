//! `kvctl txn`: a transaction read from JSON Lines, the list of pending transactions, and commands that send one.

use super::{
    kv::{print_current, raw_value},
    operations::{self, Action, Line},
};
use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, Moment, OutputFormat},
    client,
    exit::{self, CONDITION_FAILED, UNAVAILABLE, Usage, print_stderr},
    output::{
        Output, bytes_json, collection, entry_json, escaped, non_empty, non_zero, scope_json, status_word,
        table::{or_dash, table},
    },
    session::KeyspaceAccess,
};
use clap::Args;
use kvorum_api::limits;
use kvorum_client::{
    Client, ClientError, Entry, Refused,
    txn::{Committed, KeyspaceRef, NotCommitted, PendingTransaction, Transaction, TxnError, TxnResult},
};
use serde_json::{Value, json};
use std::{path::PathBuf, process::ExitCode};

#[derive(Debug, Args)]
pub struct Txn {
    /// JSON Lines as for `batch`, with "keyspace" and the ops update, get and check; `-` reads stdin. The word `list`
    /// shows the transactions that hold locks now
    #[arg(value_name = "FILE|list")]
    file: PathBuf,
    #[command(flatten)]
    pub moment: Moment,
}

impl Txn {
    pub fn is_list(&self) -> bool {
        self.file.as_os_str() == "list"
    }
}

pub async fn run(globals: &Globals, output: &Output, txn: Txn, is_keyspace_given: bool) -> anyhow::Result<ExitCode> {
    if txn.is_list() {
        return list(globals, output, is_keyspace_given).await;
    }
    let (lines, bytes) = operations::read(&txn.file)?;
    if globals.session.is_some() && !lines.iter().any(|line| line.keyspace_or(globals) == globals.keyspace) {
        let name = &globals.keyspace;
        return Err(Usage(format!("--session follows {name}, which no line uses: name its keyspace with -k")).into());
    }
    let write = lines.iter().find(|line| matches!(line.action, Action::Write(_) | Action::Update(_)));
    if let Some(line) = write.filter(|_| txn.moment.at().is_some()) {
        let problem = "a transaction with --at or --snapshot can only get and check";
        return Err(Usage(format!("line {} writes, and {problem}", line.number)).into());
    }
    let access = KeyspaceAccess::open(globals)?;
    let cost_bytes = bytes + limits::large_txn_overhead_bytes(lines.len());
    let timeout = globals.timeout.unwrap_or(TIMEOUT_DEFAULT + limits::transfer_time(cost_bytes));
    let mut transaction = access.client.transaction().timeout(timeout);
    if let Some(at) = txn.moment.at() {
        transaction = transaction.at(at);
    }
    for line in &lines {
        let name = line.keyspace_or(globals);
        let keyspace = if name == globals.keyspace { KeyspaceRef::from(&*access) } else { name.into() };
        transaction = match line.action.clone() {
            Action::Write(operation) => transaction.operation(keyspace, operation),
            Action::Update(update) => transaction.update(keyspace, update),
            Action::Get => transaction.get(keyspace, &line.key),
            Action::Check(condition) => transaction.check(keyspace, &line.key, condition),
        };
    }
    let outcome = match send(globals, &access, transaction).await {
        Ok(outcome) => outcome,
        Err(error) => return Err(with_line(error, &access.client, globals, &lines).await),
    };
    match outcome {
        Ok(committed) => print_results(output, &lines, &committed),
        Err(failed) => {
            let mut failure = failure_json(&failed);
            failure["operation"] = json!(failed.operation + 1);
            let mut place = String::new();
            if let Some(line) = lines.get(failed.operation) {
                let keyspace = line.keyspace_or(globals);
                place = format!("line {} (key \"{}\" in {keyspace}), ", line.number, escaped(&line.key));
                failure["line"] = json!(line.number);
                failure["keyspace"] = json!(keyspace);
                failure["key"] = bytes_json(&line.key);
            }
            print_stderr(&format!("error: {place}{failed}; no operation of the transaction was applied"));
            print_failure(output, &failed, json!({ "failure": failure }))
        }
    }
}

/// Names the line of an unknown keyspace, which -k would not correct.
async fn with_line(error: anyhow::Error, client: &Client, globals: &Globals, lines: &[Line]) -> anyhow::Error {
    let failure = error.downcast_ref::<ClientError>().and_then(ClientError::failure);
    if failure.is_none_or(|failure| failure.reason != "UNKNOWN_KEYSPACE") {
        return error;
    }
    let Ok(keyspaces) = client.admin().keyspaces(&[]).await else { return error };
    let known: Vec<&str> = keyspaces.iter().map(|keyspace| keyspace.name.as_str()).collect();
    let unknown: Vec<&Line> = lines.iter().filter(|line| !known.contains(&line.keyspace_or(globals))).collect();
    let Some(line) = unknown.iter().find(|line| line.keyspace.is_some()) else { return error };
    let name = line.keyspace_or(globals);
    let problem = if unknown.iter().all(|other| other.keyspace_or(globals) == name) {
        error.to_string()
    } else {
        // The node may have named another one.
        Refused::UnknownKeyspace { name: name.to_owned(), known: known.join(", ") }.to_string()
    };
    Usage(format!("line {}: {problem}", line.number)).into()
}

/// Sends a put with a lease, and prints what `put` prints.
pub async fn put(
    globals: &Globals,
    output: &Output,
    access: &KeyspaceAccess,
    transaction: Transaction,
    wants_previous: bool,
) -> anyhow::Result<ExitCode> {
    let committed = match send(globals, access, transaction).await? {
        Ok(committed) => committed,
        Err(failed) => return print_single_failure(output, &failed),
    };
    let result = &committed.results[0];
    print_receipt(output, &committed);
    match output.format {
        OutputFormat::Json => output.json(&committed_json(&committed, write_json(result)))?,
        OutputFormat::Raw => {
            output.raw(raw_value(result.entry.as_ref(), result.value_forgotten)?.unwrap_or_default())?
        }
        OutputFormat::Table => {
            output.line(if committed.repeated { "OK (applied before, under this id)" } else { "OK" })?;
            if wants_previous {
                let previous = result.entry.as_ref().map(|entry| value_text(entry, result.value_forgotten));
                output.line(&format!("previous: {}", previous.as_deref().unwrap_or("none")))?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Sends an update, and prints the new value.
pub async fn update(
    globals: &Globals,
    output: &Output,
    access: &KeyspaceAccess,
    transaction: Transaction,
) -> anyhow::Result<ExitCode> {
    let committed = match send(globals, access, transaction).await? {
        Ok(committed) => committed,
        Err(failed) => return print_single_failure(output, &failed),
    };
    let result = &committed.results[0];
    print_receipt(output, &committed);
    match (output.format, &result.entry) {
        (OutputFormat::Json, _) => output.json(&committed_json(&committed, update_json(result)))?,
        (_, Some(entry)) if result.value_forgotten => print_stderr(&value_text(entry, true)),
        (_, Some(entry)) => print_current(output, entry)?,
        (_, None) => print_stderr("the key is absent"),
    }
    Ok(ExitCode::SUCCESS)
}

fn print_single_failure(output: &Output, failed: &NotCommitted) -> anyhow::Result<ExitCode> {
    if output.format != OutputFormat::Json {
        print_stderr(&format!("error: {}", failed.problem()));
    }
    let mut document = json!({ "status": status_word(failed.status) });
    if let Some(entry) = &failed.current {
        document["previous"] = entry_json(entry);
    }
    print_failure(output, failed, document)
}

async fn send(
    globals: &Globals,
    access: &KeyspaceAccess,
    mut transaction: Transaction,
) -> anyhow::Result<Result<Committed, Box<NotCommitted>>> {
    if let Some(id) = globals.request_id {
        transaction = transaction.request_id(id);
    }
    let outcome = match transaction.await {
        Ok(committed) => Ok(committed),
        Err(TxnError::NotCommitted(failed)) => Err(failed),
        Err(error) => return Err(exit::of_txn(error)),
    };
    access.save_session()?;
    Ok(outcome)
}

fn print_receipt(output: &Output, committed: &Committed) {
    if output.format == OutputFormat::Table && !output.quiet {
        let repeated = if committed.repeated { " · applied before, under this id" } else { "" };
        print_stderr(&match committed.version {
            Some(version) => format!("cp · transaction {} · version {version}{repeated}", committed.id),
            None => format!("cp · nothing written{repeated}"),
        });
    }
    if let Some(scope) = &committed.scope {
        output.scope(scope);
    }
}

fn print_results(output: &Output, lines: &[Line], committed: &Committed) -> anyhow::Result<ExitCode> {
    let results = || lines.iter().zip(&committed.results);
    print_receipt(output, committed);
    match output.format {
        OutputFormat::Json => {
            let results: Vec<Value> = results().map(|(line, result)| result_json(line, result)).collect();
            output.json(&committed_json(committed, json!({ "results": results })))?;
        }
        OutputFormat::Table => {
            let row = |(index, (line, result))| format!("{}\t{}", index + 1, result_text(line, result));
            output.line(&results().enumerate().map(row).collect::<Vec<_>>().join("\n"))?;
        }
        OutputFormat::Raw => {
            let mut rows = Vec::new();
            for (line, result) in results().filter(|(line, _)| matches!(line.action, Action::Get)) {
                rows.push(match raw_value(result.entry.as_ref(), result.value_forgotten)? {
                    Some(value) => [&line.key[..], b"\t", value, b"\n"].concat(),
                    None => [&line.key[..], b"\n"].concat(),
                });
            }
            output.raw(&rows.concat())?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// As for a single write, the current value is printed as data.
fn print_failure(output: &Output, failed: &NotCommitted, mut document: Value) -> anyhow::Result<ExitCode> {
    match (output.format, &failed.current) {
        (OutputFormat::Json, _) => {
            document["applied"] = json!(false);
            document["repeated"] = json!(failed.repeated);
            document["request_id"] = json!(failed.request_id.map(|id| id.to_string()));
            output.json(&document)?;
        }
        (_, Some(entry)) if failed.value_forgotten => print_stderr(&format!("current: {}", value_text(entry, true))),
        (_, Some(entry)) => print_current(output, entry)?,
        (_, None) => {}
    }
    Ok(ExitCode::from(CONDITION_FAILED))
}

fn value_text(entry: &Entry, is_forgotten: bool) -> String {
    if is_forgotten {
        "(too large to remember for a repeated request)".to_owned()
    } else {
        collection::value_text(entry)
    }
}

fn result_text(line: &Line, result: &TxnResult) -> String {
    let value = result.entry.as_ref().map(|entry| value_text(entry, result.value_forgotten));
    match line.action {
        Action::Get => value.map_or_else(|| "absent".to_owned(), |value| format!("found\t{value}")),
        Action::Check(_) => "passed".to_owned(),
        Action::Update(_) => value.map_or_else(|| "applied".to_owned(), |value| format!("applied\t{value}")),
        Action::Write(_) => {
            let number = result.number.map(|number| format!("\t{number}")).unwrap_or_default();
            format!("applied{number}{}", value.map(|value| format!("\tprevious: {value}")).unwrap_or_default())
        }
    }
}

fn kept_json(entry: &Entry, is_forgotten: bool) -> Value {
    let mut document = entry_json(entry);
    if is_forgotten {
        document["value"] = Value::Null;
        document["value_forgotten"] = json!(true);
    }
    document
}

fn write_json(result: &TxnResult) -> Value {
    let mut document = json!({ "status": "applied" });
    if let Some(number) = result.number {
        document["number"] = json!(number);
    }
    if let Some(entry) = &result.entry {
        document["previous"] = kept_json(entry, result.value_forgotten);
    }
    document
}

fn update_json(result: &TxnResult) -> Value {
    let entry = result.entry.as_ref().map(|entry| kept_json(entry, result.value_forgotten));
    json!({ "status": "applied", "entry": entry, "number": result.number })
}

fn result_json(line: &Line, result: &TxnResult) -> Value {
    match (&line.action, &result.entry) {
        (Action::Write(_), _) => write_json(result),
        (Action::Update(_), _) => update_json(result),
        (Action::Check(_), _) => json!({ "status": "passed" }),
        (Action::Get, None) => json!({ "status": "absent", "key": bytes_json(&line.key) }),
        (Action::Get, Some(entry)) => {
            let mut document = kept_json(entry, result.value_forgotten);
            document["status"] = json!("found");
            document
        }
    }
}

fn committed_json(committed: &Committed, mut document: Value) -> Value {
    document["applied"] = json!(true);
    document["repeated"] = json!(committed.repeated);
    document["transaction"] = json!(non_empty(&committed.id));
    document["version"] = json!(committed.version.map(|version| version.to_string()));
    document["request_id"] = json!(committed.request_id.map(|id| id.to_string()));
    if let Some(scope) = &committed.scope {
        document["scope"] = scope_json(scope);
    }
    document
}

fn failure_json(failed: &NotCommitted) -> Value {
    let current = failed.current.as_ref().map(|entry| kept_json(entry, failed.value_forgotten));
    json!({ "status": status_word(failed.status), "current": current })
}

async fn list(globals: &Globals, output: &Output, is_keyspace_given: bool) -> anyhow::Result<ExitCode> {
    let keyspace = if is_keyspace_given { Some(globals.keyspace.as_str()) } else { None };
    let reply = client(globals, TIMEOUT_DEFAULT)?.transactions(keyspace).await?;
    let primary = |pending: &PendingTransaction| non_zero(pending.primary_shard);
    if output.format == OutputFormat::Json {
        let document = |it: &PendingTransaction| {
            json!({
                "id": it.id, "keyspace": it.keyspace, "shard": it.shard, "state": it.state,
                "coordinator": it.coordinator, "primary_shard": primary(it), "locks": it.locks, "age_ms": it.age_ms,
            })
        };
        let transactions: Vec<Value> = reply.transactions.iter().map(document).collect();
        output.json(&json!({ "transactions": transactions, "unreachable": reply.unreachable }))?;
    } else {
        let row = |it: &PendingTransaction| {
            let [id, keyspace, state] = [&it.id, &it.keyspace, &it.state].map(|text| escaped(text.as_bytes()));
            let [shard, coordinator, locks] = [it.shard, it.coordinator, it.locks.into()].map(|it| it.to_string());
            [id, keyspace, shard, state, coordinator, or_dash(primary(it)), locks, format!("{} ms", it.age_ms)]
        };
        let header = ["TRANSACTION", "KEYSPACE", "SHARD", "STATE", "COORDINATOR", "PRIMARY SHARD", "LOCKS", "AGE"];
        output.line(&table(header, reply.transactions.iter().map(row)))?;
    }
    for why in &reply.unreachable {
        print_stderr(&format!("warning: the list is incomplete: {why}"));
    }
    Ok(if reply.unreachable.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(UNAVAILABLE) })
}
