//! `aggregate`, `query` and `correlate` over a keyspace, whose rows are its JSON values.

use super::{Job, correlate::Input, file::Request, not_blank, print::print, usage, warn, warn_of_estimates};
use crate::{
    args::{Correlate, Distribution, Globals, Kernel, OutputFormat, Reading},
    commands::{
        keyspace::{find, is_leaderless},
        snapshot,
    },
    exit::print_stderr,
    output::{
        Output, collection, escaped, receipt_json, receipt_level, scope_json,
        table::{table, text_or_dash},
    },
    session::KeyspaceAccess,
};
use kvorum_analytics::{
    LogicalType,
    correlate::{SERIES_MAX, Series},
    logical::parse_decimal,
    reader::for_each_field,
    result::ResultSet,
    timestamp,
    value::Value,
};
use kvorum_api::Mode;
use kvorum_client::{
    ClientError, ReadAt, ReadLevel, ReadScope, SnapshotId,
    query::{self, Aggregated, ShardReport, Skipped, Warning},
};
use serde_json::{Map, Value as Json, json};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// Numbers that `correlate` holds in memory: 1 GiB.
const CELLS_MAX: usize = 1 << 27;

/// Rows in which `correlate` looks for a field of times.
const TIME_SAMPLE_ROWS: u64 = 16;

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
    let Aggregated { columns, column_types, rows, estimates, shards, skipped, warnings, scope, .. } =
        access.finish(outcome)?;
    let elapsed = started.elapsed();
    print(globals, output, flags.form, &result_set(columns, &column_types, rows))?;
    warn_of_estimates(&estimates, "query.memory_max");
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

/// Printed even with `--quiet`: the answer is not what the user may take it for.
pub fn print_warnings(warnings: &[Warning]) {
    for Warning { message, .. } in warnings {
        if message.contains(char::is_control) {
            warn(&escaped(message.as_bytes()));
        } else {
            warn(message);
        }
    }
}

fn warn_of_mismatch(column: &str, kind: &str, values: u64) {
    let column = escaped(column.as_bytes());
    print_stderr(&format!("warning: values of `{column}` that are not {kind} and count as null: {values}"));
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

/// One field of all rows.
#[derive(Default)]
struct Field {
    /// NaN where the row has no number; may be shorter than the rows.
    numbers: Vec<f64>,
    number_count: u64,
    other_count: u64,
}

fn collect_fields(fields: &mut BTreeMap<String, Field>, row: usize, prefix: &str, object: Map<String, Json>) {
    for (name, value) in object {
        let name = format!("{prefix}{name}");
        if let Json::Object(nested) = value {
            collect_fields(fields, row, &format!("{name}."), nested);
            continue;
        }
        let field = fields.entry(name).or_default();
        let written = || value.as_str()?.trim().parse().ok().filter(|number: &f64| number.is_finite());
        if let Some(number) = value.as_f64().or_else(written) {
            field.numbers.resize(row, f64::NAN);
            field.numbers.push(number);
            field.number_count += 1;
        } else if !value.is_null() {
            field.other_count += 1;
        }
    }
}

/// The snapshot of a linearizable read of a CP keyspace that names no moment; `None` for other reads.
async fn default_snapshot(globals: &Globals, access: &KeyspaceAccess) -> Result<Option<SnapshotId>, ClientError> {
    // The read itself reports an unknown keyspace.
    let Ok(keyspace) = find(&access.client.admin(), &globals.keyspace).await else { return Ok(None) };
    let is_linearizable = match globals.level {
        Some(level) => level == ReadLevel::Linearizable,
        None => keyspace.spec.as_ref().is_some_and(|spec| spec.read_level == ReadLevel::Linearizable.as_str()),
    };
    if is_leaderless(&keyspace) || !is_linearizable {
        return Ok(None);
    }
    snapshot::take_default(&access.client, globals, &keyspace).await.map(Some)
}

/// The numeric columns of a keyspace in key order.
pub async fn series(globals: &Globals, output: &Output, correlate: &Correlate) -> anyhow::Result<Input> {
    let access = KeyspaceAccess::open(globals)?;
    let wanted: Vec<&str> = correlate.columns.iter().map(|name| name.trim()).collect();
    let read = |at| Box::pin(read_series(globals, output, &access, &wanted, at));
    if let Some(at) = correlate.moment.at() {
        return read(Some(at)).await;
    }
    let cause = match Box::pin(default_snapshot(globals, &access)).await {
        Ok(None) => return read(None).await,
        Ok(Some(id)) => match read(Some(id.into())).await {
            Err(error) if error.downcast_ref::<ClientError>().is_some_and(snapshot::has_ended) => error.to_string(),
            outcome => return outcome,
        },
        Err(error) => error.to_string(),
    };
    let input = read(None).await?;
    super::warn(&snapshot::per_shard_warning("the rows", &cause));
    Ok(input)
}

/// The first field of a value that holds a date or a timestamp, among those named `wanted` if that is given.
fn first_time(value: &[u8], wanted: Option<&str>) -> Option<(String, i64)> {
    let mut found = None;
    // A value that is no object has no fields.
    let _ = for_each_field(std::str::from_utf8(value).ok()?.trim(), |name, json| {
        if found.is_none() && wanted.is_none_or(|wanted| wanted == name) {
            found = timestamp::parse(json.trim_matches('"')).map(|micros| (name.to_owned(), micros));
        }
    });
    found
}

/// A return depends on the previous row, which may be in another shard, so the rows are fetched; only the wanted
/// columns travel.
async fn read_series(
    globals: &Globals,
    output: &Output,
    access: &KeyspaceAccess,
    wanted: &[&str],
    at: Option<ReadAt>,
) -> anyhow::Result<Input> {
    let scan = || {
        let mut scan = access.scan();
        if let Some(level) = globals.request_level() {
            scan = scan.level(level);
        }
        if let Some(at) = at.clone() {
            scan = scan.at(at);
        }
        scan
    };
    let mut time_field: Option<String> = None;
    let mut sample = scan().limit(TIME_SAMPLE_ROWS).await?;
    while let Some(entry) = sample.next().await? {
        time_field = time_field.or_else(|| Some(first_time(&entry.value, None)?.0));
    }
    let mut selected = wanted.to_vec();
    if !wanted.is_empty() {
        selected.extend(time_field.as_deref());
    }
    let mut stream = scan().select(selected).await?;
    let mut times = Vec::new();
    let mut keys = Vec::new();
    let mut fields = BTreeMap::new();
    let mut not_json = 0_u64;
    while let Some(entry) = stream.next().await? {
        match serde_json::from_slice(collection::whole_value(&entry).unwrap_or(b"{}")) {
            Ok(Json::Object(object)) => collect_fields(&mut fields, keys.len(), "", object),
            Ok(_) => {}
            Err(_) => not_json += 1,
        }
        times.push(time_field.as_deref().and_then(|name| Some(first_time(&entry.value, Some(name))?.1)));
        keys.push(bytes::Bytes::copy_from_slice(&entry.key));
        if fields.len() > SERIES_MAX || keys.len() * fields.len().max(8) > CELLS_MAX {
            let limits = format!("{SERIES_MAX} fields or {CELLS_MAX} values");
            return Err(usage(format!("more than {limits}: name fewer --columns, or use aggregate 'corr(a, b)'")));
        }
    }
    access.save_session()?;
    for receipt in stream.receipts() {
        output.receipt(receipt);
    }
    output.scope(stream.scope());
    not_json += stream.skipped().not_json;
    if let Some(warning) = query::not_json_warning(not_json) {
        warn(&warning.message);
    }
    // Of the others, only the one about large collections has an example but no column.
    for warning in stream.warnings().iter().filter(|it| it.column.is_empty() && !it.example.is_empty()) {
        print_warnings(std::slice::from_ref(warning));
    }
    let is_numeric = |field: &Field| field.number_count > 0 && field.number_count >= field.other_count;
    let names: Vec<String> = if wanted.is_empty() {
        fields.iter().filter(|(_, field)| is_numeric(field)).map(|(name, _)| name.clone()).collect()
    } else {
        wanted.iter().map(|name| (*name).to_owned()).collect()
    };
    let mut order: Vec<usize> = (0..keys.len()).collect();
    order.sort_by_key(|row| &keys[*row]);
    let column = |name: &String| {
        let field = fields.get(name).filter(|field| is_numeric(field));
        let field = field.ok_or_else(|| usage(format!("--columns: `{name}` is not a column of numbers")))?;
        if field.other_count > 0 {
            warn_of_mismatch(name, "numbers", field.other_count);
        }
        Ok(order.iter().map(|row| field.numbers.get(*row).copied().unwrap_or(f64::NAN)).collect())
    };
    let series = Series::new(names.iter().map(column).collect::<anyhow::Result<_>>()?).map_err(usage)?;
    let labels = order.iter().map(|row| Value::Text(String::from_utf8_lossy(&keys[*row]).into())).collect();
    let times = order.iter().map(|row| times[*row].map_or(Value::Missing, Value::Timestamp));
    let time = time_field.map(|name| (escaped(name.as_bytes()), times.collect()));
    Ok(Input { names, series, labels, time })
}
