//! `kvctl scan`: streams entries, holding one message in memory.

use super::analytics;
use crate::{
    args::{Globals, OutputFormat, Scan, parse},
    exit::{CONFLICT, print_stderr},
    output::{Output, Stdout, bytes_json, collection, entry_json, field, receipt_json, scope_json},
    session::KeyspaceAccess,
};
use bytes::Bytes;
use kvorum_client::{ClientError, Entry, ReadScope, Receipt, ScanStream, query::FilteredStream};
use serde_json::{Value, json};
use std::process::ExitCode;

pub async fn run(globals: &Globals, output: &Output, scan: Scan) -> anyhow::Result<ExitCode> {
    let access = KeyspaceAccess::open(globals)?;
    let mut request = access.scan();
    if let Some(level) = globals.request_level() {
        request = request.level(level);
    }
    if let Some(at) = scan.moment.at() {
        request = request.at(at);
    }
    if let Some(prefix) = scan.prefix {
        request = request.prefix(parse::key(prefix));
    }
    if let Some(start) = scan.start {
        request = request.start(parse::key(start));
    }
    if let Some(end) = scan.end {
        request = request.end(parse::key(end));
    }
    if let Some(limit) = scan.limit {
        request = request.limit(limit);
    }
    if scan.reverse {
        request = request.reverse();
    }
    if scan.full_scan {
        request = request.full_scan();
    }
    if scan.per_shard {
        request = request.per_shard();
    }
    let parts = if scan.keys_only {
        Parts::Keys
    } else if scan.values_only {
        Parts::Values
    } else {
        Parts::Both
    };
    if parts == Parts::Keys {
        request = request.keys_only();
    }
    let stream = match (scan.filter, scan.select) {
        (None, select) if select.is_empty() => Source::Plain(Box::new(request.await?)),
        (filter, select) => {
            let filter = filter.unwrap_or_default();
            let arguments = analytics::parameters::parse(&scan.parameters, &[&filter]);
            let mut request = request.filter(filter).select(select.iter().map(|name| name.trim()));
            for argument in &arguments {
                request = request.named_param(&argument.name, argument.for_node());
            }
            Source::Filtered(Box::new(request.await?))
        }
    };
    print_all(&access, output, parts, stream, scan.explain).await
}

enum Source {
    Plain(Box<ScanStream>),
    Filtered(Box<FilteredStream>),
}

impl Source {
    async fn next(&mut self) -> Result<Option<Entry>, ClientError> {
        match self {
            Source::Plain(stream) => stream.next().await,
            Source::Filtered(stream) => stream.next().await,
        }
    }

    fn receipts(&self) -> &[Receipt] {
        match self {
            Source::Plain(stream) => stream.receipts(),
            Source::Filtered(stream) => stream.receipts(),
        }
    }

    fn scope(&self) -> &ReadScope {
        match self {
            Source::Plain(stream) => stream.scope(),
            Source::Filtered(stream) => stream.scope(),
        }
    }
}

async fn print_all(
    access: &KeyspaceAccess,
    output: &Output,
    parts: Parts,
    mut stream: Source,
    explains: bool,
) -> anyhow::Result<ExitCode> {
    let mut stdout = Stdout::new();
    let mut entries = 0_u64;
    let mut is_incomplete = false;
    loop {
        let next = match stream.next().await {
            Ok(next) => next,
            Err(error) => {
                // Entries received so far are valid: print them before the error.
                stdout.flush()?;
                return Err(error.into());
            }
        };
        let Some(entry) = next else { break };
        entries += 1;
        if output.format == OutputFormat::Raw && collection::whole_value(&entry).is_none() {
            is_incomplete = true;
            continue;
        }
        print(&mut stdout, output.format, parts, &entry)?;
        // Show the first row immediately.
        if entries == 1 {
            stdout.flush()?;
        }
    }
    if output.format == OutputFormat::Json {
        let receipts: Vec<Value> = stream.receipts().iter().map(receipt_json).collect();
        stdout.json(&json!({ "entries": entries, "receipts": receipts, "scope": scope_json(stream.scope()) }))?;
    }
    stdout.flush()?;
    access.save_session()?;
    if let Source::Filtered(stream) = &stream {
        analytics::print_warnings(stream.warnings());
        if explains {
            print_stderr(&analytics::explanation(stream.shards()));
        }
    }
    for receipt in stream.receipts() {
        output.receipt(receipt);
    }
    output.scope(stream.scope());
    if output.format == OutputFormat::Table && !output.quiet {
        print_stderr(&format!("{entries} {}", if entries == 1 { "entry" } else { "entries" }));
    }
    Ok(if is_incomplete { ExitCode::from(CONFLICT) } else { ExitCode::SUCCESS })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Parts {
    Keys,
    Values,
    Both,
}

fn print(stdout: &mut Stdout, format: OutputFormat, parts: Parts, entry: &Entry) -> anyhow::Result<()> {
    // Each sibling or set element gets its own line, with the key repeated.
    if collection::has_several_values(entry) && format != OutputFormat::Json && parts != Parts::Keys {
        let alone = |value: &Bytes| Entry { value: value.clone(), values: Vec::new(), ..entry.clone() };
        for value in &entry.values {
            print(stdout, format, parts, &alone(value))?;
        }
        return Ok(());
    }
    match (format, parts) {
        (OutputFormat::Table, Parts::Keys) => stdout.line(&field(&entry.key)),
        (OutputFormat::Table, Parts::Values) => stdout.line(&collection::value_text(entry)),
        (OutputFormat::Table, Parts::Both) => {
            stdout.line(&format!("{}\t{}", field(&entry.key), collection::value_text(entry)))
        }
        (OutputFormat::Raw, Parts::Keys) => line_of(stdout, &[&entry.key]),
        (OutputFormat::Raw, Parts::Values) => line_of(stdout, &[&entry.value]),
        (OutputFormat::Raw, Parts::Both) => line_of(stdout, &[&entry.key, b"\t", &entry.value]),
        (OutputFormat::Json, Parts::Keys) => {
            stdout.json(&json!({ "key": bytes_json(&entry.key), "version": entry.version.to_string() }))
        }
        (OutputFormat::Json, Parts::Values) => {
            let mut document = json!({ "value": null, "version": entry.version.to_string() });
            collection::add_value(&mut document, ["collection", "value"], entry);
            stdout.json(&document)
        }
        (OutputFormat::Json, Parts::Both) => stdout.json(&entry_json(entry)),
    }
}

fn line_of(stdout: &mut Stdout, parts: &[&[u8]]) -> anyhow::Result<()> {
    for part in parts {
        stdout.write(part)?;
    }
    stdout.write(b"\n")
}
