//! `aggregate` and `query` over a keyspace, whose rows are its JSON values.

use super::{Job, file::Request, not_blank, print::print, usage, warn};
use crate::{
    args::{Distribution, Globals, Kernel, OutputFormat, Reading},
    exit::print_stderr,
    output::{
        Output, escaped, receipt_json, receipt_level, scope_json,
        table::{table, text_or_dash},
    },
    session::KeyspaceAccess,
};
use kvorum_analytics::{LogicalType, logical::parse_decimal, result::ResultSet, value::Value};
use kvorum_api::Mode;
use kvorum_client::{
    ReadScope,
    query::{self, Aggregated, ShardReport, Skipped, Warning},
};
use serde_json::{Map, Value as Json, json};
use std::collections::BTreeSet;
use tokio::time::Instant;

pub fn refuse_file_flags(reading: &Reading, others: &[(&'static str, bool)]) -> anyhow::Result<()> {
    let other = others.iter().find(|(_, is_given)| *is_given).map(|(flag, _)| *flag);
    match reading.file_flag().or(other) {
        Some(flag) => Err(usage(format!("{flag} is for files (--from, or FROM 'FILE'), not for a keyspace"))),
        None => Ok(()),
    }
}

fn request_of(globals: &Globals, access: &KeyspaceAccess, job: &Job<'_>) -> anyhow::Result<query::Aggregate> {
    let Job { request, reading, flags, arguments } = job;
    let request = match request {
        Request::Sql(text, _) => access.query(*text),
        Request::Clauses(it) => {
            let request = access.aggregate(it.aggregates).filter(it.filter).group_by(it.group_by);
            let request = request.having(it.having).order_by(it.order_by);
            match it.limit {
                Some(limit) => request.limit(limit),
                None => request,
            }
        }
    };
    let mut request = request
        .schema(not_blank("--schema", reading.schema.as_deref())?)
        .executor(match flags.executor {
            Kernel::Auto => query::Executor::Auto,
            Kernel::Cuda => query::Executor::Cuda,
            Kernel::Cpu => query::Executor::Cpu,
            Kernel::Scalar => query::Executor::Scalar,
        })
        .distribution(match flags.distribution {
            None | Some(Distribution::Dynamic) => query::Distribution::Dynamic,
            Some(Distribution::RoundRobin) => query::Distribution::RoundRobin,
            Some(Distribution::LoadBalanced) => query::Distribution::LoadBalanced,
            Some(Distribution::Affinity) => query::Distribution::Affinity,
        });
    if let Some(level) = globals.request_level() {
        request = request.level(level);
    }
    if let Some(timeout) = globals.timeout {
        request = request.timeout(timeout);
    }
    if let Some(at) = flags.moment.at() {
        request = request.at(at);
    }
    if flags.per_shard {
        request = request.per_shard();
    }
    for argument in arguments {
        request = request.named_param(&argument.name, argument.for_node());
    }
    Ok(request)
}

pub(super) async fn run(globals: &Globals, output: &Output, job: Job<'_>) -> anyhow::Result<()> {
    let flags = job.flags;
    let threads = ("--threads", flags.threads.is_some());
    let keep = ("--keep", flags.keep.is_some());
    refuse_file_flags(job.reading, &[threads, keep, ("--memory-max", flags.memory_max.is_some())])?;
    let access = KeyspaceAccess::open(globals)?;
    let started = Instant::now();
    let outcome = request_of(globals, &access, &job)?.await;
    let Aggregated { columns, column_types, rows, shards, skipped, warnings, scope, .. } = access.finish(outcome)?;
    let elapsed = started.elapsed();
    print(globals, output, flags, &result_set(columns, &column_types, rows))?;
    print_warnings(&warnings);
    if flags.executor == Kernel::Cuda {
        warn_of_fallbacks(&shards);
    }
    if flags.explain {
        print_stderr(&format!("{}\ntotal {:.3} ms", explanation(&shards), elapsed.as_secs_f64() * 1e3));
    }
    // A statement that reads no shard has no receipt to show in a table.
    if shards.is_empty() && output.format == OutputFormat::Table {
        return Ok(());
    }
    // A JSON receipt is the last line on stderr. In a table the scope follows the receipt, as it does for a scan.
    let is_table = output.format == OutputFormat::Table;
    if !is_table {
        output.scope(&scope);
    }
    if !output.quiet {
        print_stderr(&receipt(output.format, &shards, &skipped, &warnings, &scope));
    }
    if is_table {
        output.scope(&scope);
    }
    Ok(())
}

/// `words` are the types of the columns, as the cluster names them.
fn result_set(columns: Vec<String>, words: &[String], rows: Vec<Vec<query::Value>>) -> ResultSet {
    let mut types: Vec<Option<LogicalType>> = words.iter().map(|word| LogicalType::from_word(word)).collect();
    types.resize(columns.len(), None);
    let row =
        |row: Vec<query::Value>| row.into_iter().zip(&types).map(|(cell, logical)| value(cell, *logical)).collect();
    let rows = rows.into_iter().map(row).collect();
    ResultSet::of_rows(columns, rows).with_types(types)
}

fn integer(number: i128) -> Value {
    i64::try_from(number).map_or(Value::Wide(number), Value::I64)
}

fn value(cell: query::Value, logical: Option<LogicalType>) -> Value {
    match cell {
        query::Value::Integer(number) => integer(number),
        query::Value::Decimal(digits) => match logical {
            Some(LogicalType::Decimal { scale, .. }) => parse_decimal(&digits, scale).map_or(Value::Missing, integer),
            _ => Value::Text(digits.into()),
        },
        query::Value::Float(number) => Value::F64(number),
        query::Value::Bool(flag) => Value::Bool(flag),
        query::Value::Timestamp(micros) => Value::Timestamp(micros),
        query::Value::Text(text) => Value::Text(text.into()),
        query::Value::List(cells) => Value::List(cells.into_iter().map(|cell| value(cell, None)).collect()),
        _ => Value::Missing,
    }
}

/// Printed even with `--quiet`: a schema may drop more than the user expects.
pub fn print_warnings(warnings: &[Warning]) {
    for Warning { message, .. } in warnings {
        if message.contains(char::is_control) {
            warn(&escaped(message.as_bytes()));
        } else {
            warn(message);
        }
    }
}

fn warn_of_fallbacks(shards: &[ShardReport]) {
    let reasons = shards.iter().flat_map(|shard| shard.fallbacks.iter().map(|why| (shard.receipt.node, why)));
    for (node, why) in reasons.collect::<BTreeSet<_>>() {
        print_stderr(&format!("warning: node {node} fell back to the CPU from {why}"));
    }
}

/// How each shard found its rows.
pub fn explanation(shards: &[ShardReport]) -> String {
    let row = |shard: &ShardReport| {
        let mut notes: Vec<String> = shard.fallbacks.iter().map(|why| format!("fell back from {why}")).collect();
        if !shard.source_reason.is_empty() {
            notes.push(escaped(shard.source_reason.as_bytes()));
        }
        if shard.rounds > 1 {
            notes.push(format!("ran again in round {} with other column types", shard.rounds));
        }
        [
            shard.receipt.shard.to_string(),
            shard.receipt.node.to_string(),
            shard.source.clone(),
            text_or_dash(&shard.executor),
            shard.rows.to_string(),
            format!("{:.3} ms", shard.elapsed.as_secs_f64() * 1e3),
            notes.join("; "),
        ]
    };
    table(["SHARD", "NODE", "SOURCE", "EXECUTOR", "ROWS", "TIME", ""], shards.iter().map(row))
}

/// One line for stderr, so that stdout is the same as for a file.
fn receipt(
    form: OutputFormat,
    shards: &[ShardReport],
    skipped: &Skipped,
    warnings: &[Warning],
    scope: &ReadScope,
) -> String {
    let rows: u64 = shards.iter().map(|shard| shard.rows).sum();
    if form == OutputFormat::Json {
        let receipts: Vec<Json> = shards.iter().map(|shard| receipt_json(&shard.receipt)).collect();
        let mismatched: Map<_, _> = skipped.mismatches.iter().map(|it| (it.column.clone(), json!(it.values))).collect();
        let document = json!({
            "rows": rows,
            "not_json": skipped.not_json,
            "mismatched": mismatched,
            "warnings": warnings.iter().map(|warning| warning.message.as_str()).collect::<Vec<_>>(),
            "receipts": receipts,
            "scope": scope_json(scope),
        });
        return document.to_string();
    }
    let position = |ShardReport { receipt, .. }: &ShardReport| match receipt.mode {
        Mode::Cp => format!("shard {} at {}", receipt.shard, receipt.position),
        Mode::Ap => format!("shard {} on node {}", receipt.shard, receipt.node),
    };
    let first = shards.first().map(|shard| &shard.receipt);
    let level =
        first.and_then(|receipt| Some(format!("{} · {}", receipt.mode, receipt_level(receipt)?))).unwrap_or_default();
    format!("{level} · {rows} rows · {}", shards.iter().map(position).collect::<Vec<_>>().join(", "))
}
