//! The series of `correlate` over a keyspace: the numeric fields of its rows, in key order.
//!
//! **Invariant.** A value that is no number fails the command, unless a schema declares its column.

use super::{correlate::Input, not_blank, usage, warn};
use crate::{
    args::{Correlate, Globals},
    commands::keyspace::options,
    output::{Output, escaped},
    session::KeyspaceAccess,
};
use bytes::Bytes;
use kvorum_analytics::{
    correlate::{SERIES_MAX, Series},
    keyspace::parse_schema,
    reader::for_each_field,
    timestamp,
    value::Value,
};
use kvorum_api::collection::Kind;
use kvorum_client::{Entry, Scan};
use std::collections::BTreeMap;

/// Numbers that are held in memory: 1 GiB.
const CELLS_MAX: usize = 1 << 27;

/// Rows in which a field of times is looked for.
const TIME_SAMPLE_ROWS: u64 = 16;

/// One field of all rows.
#[derive(Default)]
struct Field {
    /// NaN where the row has no number; may be shorter than the rows.
    numbers: Vec<f64>,
    number_count: u64,
    other_count: u64,
    /// The first row that has another value than a number or null.
    first_other: Option<usize>,
}

impl Field {
    fn set(&mut self, row: usize, json: &str) {
        self.numbers.truncate(row);
        if let Some(number) = json.trim_matches('"').trim().parse().ok().filter(|number: &f64| number.is_finite()) {
            self.numbers.resize(row, f64::NAN);
            self.numbers.push(number);
            self.number_count += 1;
        } else if json != "null" && !json.starts_with('{') {
            self.other_count += 1;
            self.first_other.get_or_insert(row);
        }
    }
}

/// The rows that were read.
#[derive(Default)]
struct Rows {
    keys: Vec<Bytes>,
    times: Vec<Option<i64>>,
    fields: BTreeMap<String, Field>,
}

impl Rows {
    fn push(&mut self, entry: &Entry, time_field: Option<&str>) -> anyhow::Result<()> {
        let unreadable = |what: &str| usage(format!("the value of the key `{}` {what}", escaped(&entry.key)));
        let summary = entry.collection().filter(|collection| collection.is_summary);
        if summary.as_ref().is_some_and(|summary| summary.kind == Kind::Hash) {
            return Err(unreadable("is too large a hash for queries: move it to another keyspace"));
        }
        let text = String::from_utf8_lossy(if summary.is_some() { &[] } else { entry.value.trim_ascii() });
        let row = self.keys.len();
        let set = |name: &str, json: &str| match self.fields.get_mut(name) {
            Some(field) => field.set(row, json),
            None => self.fields.entry(name.to_owned()).or_default().set(row, json),
        };
        if text.starts_with('{') && for_each_field(&text, set).is_err() {
            return Err(unreadable(
                "is not valid JSON: correct it, or ask for null with --columns and a --schema of those",
            ));
        }
        self.times.push(time_field.and_then(|name| Some(first_time(&entry.value, Some(name))?.1)));
        self.keys.push(Bytes::copy_from_slice(&entry.key));
        if self.fields.len() > SERIES_MAX || self.keys.len() * self.fields.len().max(8) > CELLS_MAX {
            let limits = format!("{SERIES_MAX} fields or {CELLS_MAX} values");
            return Err(usage(format!("more than {limits}: name fewer --columns, or use aggregate 'corr(a, b)'")));
        }
        Ok(())
    }

    /// Checks that these fields are numbers, or that `schema` asks for null in place of their other values.
    fn check(&self, names: &[String], schema: &str) -> anyhow::Result<()> {
        let schema = parse_schema(schema).map_err(|error| usage(format!("--schema: {error}")))?;
        for name in names {
            let shown = escaped(name.as_bytes());
            let field = self.fields.get(name).filter(|field| field.number_count > 0);
            let field = field.ok_or_else(|| usage(format!("--columns: `{shown}` is not a column of numbers")))?;
            let Some(row) = field.first_other else { continue };
            let problem = format!(
                "`{shown}`: values that are not numbers: {}, such as that in the key `{}`",
                field.other_count,
                escaped(&self.keys[row])
            );
            if schema.as_ref().is_none_or(|schema| schema.find(name).is_none()) {
                return Err(usage(format!("{problem}: correct the data, or ask for null with --schema '{shown}:f64'")));
            }
            warn(&format!("{problem}; they are null, as the schema asks"));
        }
        Ok(())
    }

    fn into_input(self, names: Vec<String>, time_field: Option<String>) -> anyhow::Result<Input> {
        let mut order: Vec<usize> = (0..self.keys.len()).collect();
        order.sort_by_key(|row| &self.keys[*row]);
        let column = |name: &String| {
            order.iter().map(|row| self.fields[name].numbers.get(*row).copied().unwrap_or(f64::NAN)).collect()
        };
        let series = Series::new(names.iter().map(column).collect()).map_err(usage)?;
        let labels = order.iter().map(|row| Value::Text(String::from_utf8_lossy(&self.keys[*row]).into())).collect();
        let times = order.iter().map(|row| self.times[*row].map_or(Value::Missing, Value::Timestamp));
        let time = time_field.map(|name| (escaped(name.as_bytes()), times.collect()));
        Ok(Input { names, series, labels, time })
    }
}

fn scan(globals: &Globals, access: &KeyspaceAccess, correlate: &Correlate) -> Scan {
    let mut scan = access.scan();
    if let Some(level) = globals.request_level() {
        scan = scan.level(level);
    }
    if let Some(at) = correlate.moment.at() {
        scan = scan.at(at);
    }
    if correlate.per_shard { scan.per_shard() } else { scan }
}

/// A return depends on the previous row, which may be in another shard, so the rows are fetched; only the wanted
/// columns travel.
pub async fn read(globals: &Globals, output: &Output, correlate: &Correlate) -> anyhow::Result<Input> {
    let access = KeyspaceAccess::open(globals)?;
    let mut schema = not_blank("--schema", correlate.reading.schema.as_deref())?.to_owned();
    let mut time_field: Option<String> = None;
    let mut sample = scan(globals, &access, correlate).limit(TIME_SAMPLE_ROWS).await?;
    while let Some(entry) = sample.next().await? {
        time_field = time_field.or_else(|| Some(first_time(&entry.value, None)?.0));
    }
    let mut names: Vec<String> = correlate.columns.iter().map(|name| name.trim().to_owned()).collect();
    let selected = names.iter().chain(time_field.iter().filter(|_| !names.is_empty()));
    let mut stream = scan(globals, &access, correlate).select(selected).schema(&schema).await?;
    let mut rows = Rows::default();
    while let Some(entry) = stream.next().await? {
        rows.push(&entry, time_field.as_deref())?;
    }
    access.save_session()?;
    for receipt in stream.receipts() {
        output.receipt(receipt);
    }
    output.scope(stream.scope());
    if names.is_empty() {
        names = rows.fields.iter().filter(|(_, field)| field.number_count > 0).map(|(name, _)| name.clone()).collect();
    }
    if schema.is_empty() && names.iter().filter_map(|name| rows.fields.get(name)).any(|field| field.other_count > 0) {
        schema = options::of(&access.client.admin(), &globals.keyspace).await?.schema.unwrap_or_default();
    }
    rows.check(&names, &schema)?;
    rows.into_input(names, time_field)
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
