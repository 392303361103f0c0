//! `aggregate` and `correlate` without `--from`: the rows are the JSON values of a keyspace.

use super::{correlate::Input, usage};
use crate::{
    args::{Aggregate, Distribution, Form, Globals, Kernel},
    exit::complain,
    output::{Output, escaped, receipt_json},
    session::Access,
    table::{table, text_or_dash},
};
use kvorum_analytics::{
    answer::Answer,
    correlate::{SERIES_MAX, Series},
    value::Value,
};
use kvorum_api::Mode;
use kvorum_client::query::{self, Aggregated, ShardReport, Skipped};
use serde_json::{Map, Value as Json, json};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// Numbers that `correlate` holds in memory: 1 GiB.
const CELLS_MAX: usize = 1 << 27;

pub async fn aggregate(globals: &Globals, output: &Output, flags: &Aggregate) -> anyhow::Result<()> {
    let (access, started) = (Access::open(globals)?, Instant::now());
    let text = |flag: &str, text: &Option<String>| match text.as_deref() {
        Some(text) if text.trim().is_empty() => Err(usage(format!("{flag} is empty: leave it out"))),
        text => Ok(text.unwrap_or_default().to_owned()),
    };
    let mut request = access
        .aggregate(&flags.aggregates)
        .filter(text("--where", &flags.filter)?)
        .group_by(text("--group-by", &flags.group_by)?)
        .schema(text("--schema", &flags.source.schema)?)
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
    if let Some(level) = globals.level {
        request = request.level(level);
    }
    if let Some(timeout) = globals.timeout {
        request = request.timeout(timeout);
    }
    let Aggregated { columns, rows, shards, skipped, .. } = access.keeping(request.await)?;
    let elapsed = started.elapsed();
    let rows = rows.into_iter().map(|row| row.into_iter().map(value).collect()).collect();
    super::aggregate::print(globals, output, flags, &Answer::of_rows(columns, rows))?;
    warn_of_skipped(&skipped);
    if flags.executor == Kernel::Cuda {
        warn_of_fallbacks(&shards);
    }
    if flags.explain {
        complain(&format!("{}\ntotal {:.3} ms", explanation(&shards), elapsed.as_secs_f64() * 1e3));
    }
    if !output.quiet {
        complain(&receipt(output.form, &shards, &skipped));
    }
    Ok(())
}

fn value(cell: query::Value) -> Value {
    match cell {
        query::Value::Integer(number) => i64::try_from(number).map_or(Value::Wide(number), Value::I64),
        query::Value::Float(number) => Value::F64(number),
        query::Value::Bool(flag) => Value::Bool(flag),
        query::Value::Timestamp(micros) => Value::Timestamp(micros),
        query::Value::Text(text) => Value::Text(text.into()),
        query::Value::List(cells) => Value::List(cells.into_iter().map(value).collect()),
        _ => Value::Missing,
    }
}

/// Printed even with `--quiet`: the answer is not what the user may take it for.
pub fn warn_of_skipped(skipped: &Skipped) {
    if skipped.not_json > 0 {
        complain(&format!("warning: values that are not JSON, whose fields count as null: {}", skipped.not_json));
    }
    for mismatch in &skipped.mismatches {
        warn_of_mismatch(&mismatch.column, &mismatch.column_type, mismatch.values);
    }
}

fn warn_of_mismatch(column: &str, kind: &str, values: u64) {
    let column = escaped(column.as_bytes());
    complain(&format!("warning: values of `{column}` that are not {kind} and count as null: {values}"));
}

fn warn_of_fallbacks(shards: &[ShardReport]) {
    let reasons = shards.iter().flat_map(|shard| shard.fallbacks.iter().map(|why| (shard.receipt.node, why)));
    for (node, why) in reasons.collect::<BTreeSet<_>>() {
        complain(&format!("warning: node {node} fell back to the CPU from {why}"));
    }
}

fn explanation(shards: &[ShardReport]) -> String {
    let row = |shard: &ShardReport| {
        let mut notes: Vec<String> = shard.fallbacks.iter().map(|why| format!("fell back from {why}")).collect();
        notes.extend((!shard.source_reason.is_empty()).then(|| escaped(shard.source_reason.as_bytes())));
        notes
            .extend((shard.rounds > 1).then(|| format!("ran again in round {} with other column types", shard.rounds)));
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
fn receipt(form: Form, shards: &[ShardReport], skipped: &Skipped) -> String {
    let rows: u64 = shards.iter().map(|shard| shard.rows).sum();
    if form == Form::Json {
        let receipts: Vec<Json> = shards.iter().map(|shard| receipt_json(&shard.receipt)).collect();
        let mismatched: Map<_, _> = skipped.mismatches.iter().map(|it| (it.column.clone(), json!(it.values))).collect();
        return json!({ "rows": rows, "not_json": skipped.not_json, "mismatched": mismatched, "receipts": receipts })
            .to_string();
    }
    let position = |ShardReport { receipt, .. }: &ShardReport| match receipt.mode {
        Mode::Cp => format!("shard {} at {}", receipt.shard, receipt.position),
        Mode::Ap => format!("shard {} on node {}", receipt.shard, receipt.node),
    };
    let first = shards.first().map(|shard| &shard.receipt);
    let level = first.and_then(|receipt| Some(format!("{} · {}", receipt.mode, receipt.level?))).unwrap_or_default();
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
        if let Some(number) = value.as_f64() {
            field.numbers.resize(row, f64::NAN);
            field.numbers.push(number);
            field.number_count += 1;
        } else if !value.is_null() {
            field.other_count += 1;
        }
    }
}

/// The numeric columns of a keyspace in key order. A return depends on the previous row, which may be in another
/// shard, so the rows are fetched; only the wanted columns travel.
pub async fn series(globals: &Globals, output: &Output, wanted: &[String]) -> anyhow::Result<Input> {
    let access = Access::open(globals)?;
    let wanted: Vec<&str> = wanted.iter().map(|name| name.trim()).collect();
    let scan = globals.level.into_iter().fold(access.scan(), |scan, level| scan.level(level));
    let mut stream = scan.select(wanted.iter().copied()).await?;
    let (mut keys, mut fields, mut skipped) = (Vec::new(), BTreeMap::new(), Skipped::default());
    while let Some(entry) = stream.next().await? {
        match serde_json::from_slice(&entry.value) {
            Ok(Json::Object(object)) => collect_fields(&mut fields, keys.len(), "", object),
            Ok(_) => {}
            Err(_) => skipped.not_json += 1,
        }
        keys.push(bytes::Bytes::copy_from_slice(&entry.key));
        if fields.len() > SERIES_MAX || keys.len() * fields.len().max(8) > CELLS_MAX {
            let limits = format!("{SERIES_MAX} fields or {CELLS_MAX} values");
            return Err(usage(format!("more than {limits}: name fewer --columns, or use aggregate 'corr(a, b)'")));
        }
    }
    access.keep()?;
    stream.receipts().iter().for_each(|receipt| output.receipt(receipt));
    skipped.not_json += stream.skipped().not_json;
    warn_of_skipped(&skipped);
    let is_numeric = |field: &Field| field.number_count > 0 && field.number_count >= field.other_count;
    let names: Vec<String> = match wanted.is_empty() {
        true => fields.iter().filter(|(_, field)| is_numeric(field)).map(|(name, _)| name.clone()).collect(),
        false => wanted.iter().map(|name| (*name).to_owned()).collect(),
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
    Ok(Input { names, series, labels })
}
