//! `kvctl correlate`: how the columns of a file or a keyspace move together.

use super::{print::table, read, refuse_per_shard, usage, warn};
use crate::{
    args::{Correlate, Globals, Kernel, Measure, OutputFormat, SeriesOrder},
    exit::print_stderr,
    output::{Output, Stdout},
};
use kvorum_analytics::{
    correlate::{Backend, Matrix, Measure as Of, Series},
    load::Dataset,
    result::ResultSet,
    schema::Schema,
    store::Store,
    value::{Value, ValueType},
};
use std::{path::Path, process::ExitCode};

/// The series to correlate.
pub struct Input {
    pub names: Vec<String>,
    pub series: Series,
    /// What each row is called; may be empty.
    pub labels: Vec<Value>,
    /// The name and values of the first column of dates or timestamps.
    pub time: Option<(String, Vec<Value>)>,
}

fn read_file(path: &Path, correlate: &Correlate) -> anyhow::Result<Input> {
    refuse_per_shard(correlate.per_shard)?;
    let mut dataset = read(path, &correlate.reading, None)?;
    let columns = columns(&mut dataset, correlate)?;
    let named: Vec<(usize, &str)> = columns.iter().map(|(index, name)| (*index, name.as_str())).collect();
    let is_left_out = |name: &str| !correlate.columns.is_empty() && !named.iter().any(|it| it.1 == name);
    let is_first = |name: &str| dataset.names().first().is_some_and(|first| first == name);
    for warning in dataset.warnings(|name| !is_left_out(name) || is_first(name)) {
        warn(&warning);
    }
    let series = Series::of_chunks(&dataset.store().chunks(), &named).map_err(usage)?;
    let time = labels(dataset.store());
    let labels = time.as_ref().map(|(_, times)| times.clone()).unwrap_or_default();
    Ok(Input { names: columns.into_iter().map(|(_, name)| name).collect(), series, labels, time })
}

/// Puts the rows into the order of their times, or checks that they have it.
fn follow_time(mut input: Input, correlate: &Correlate) -> anyhow::Result<Input> {
    let Some((name, values)) = input.time.take() else {
        if correlate.order == Some(SeriesOrder::Time) {
            return Err(usage("--order time: no column has dates or timestamps"));
        }
        return Ok(input);
    };
    let times = || values.iter().filter(|time| !time.is_missing());
    // Levels over all rows are the same in any order.
    let is_order_free = correlate.of != Measure::Returns && correlate.window.is_none();
    let mut order: Vec<usize> = (0..values.len()).collect();
    match correlate.order {
        Some(SeriesOrder::Rows) => return Ok(input),
        Some(SeriesOrder::Time) if times().count() < values.len() => {
            return Err(usage(format!("--order time: some rows have no `{name}`")));
        }
        Some(SeriesOrder::Time) => order.sort_by_key(|row| &values[*row]),
        None if is_order_free || times().is_sorted() => return Ok(input),
        None if times().rev().is_sorted() => order.reverse(),
        None => {
            return Err(usage(format!(
                "`{name}` neither ascends nor descends, and changes and windows depend on the order of the rows: pass \
                 --order time to sort by it, or --order rows to keep theirs"
            )));
        }
    }
    let ordered = |index| order.iter().map(|row| input.series.column(index)[*row]).collect();
    input.series = Series::new((0..input.series.len()).map(ordered).collect()).map_err(usage)?;
    input.labels = order.iter().map(|row| input.labels[*row].clone()).collect();
    Ok(input)
}

pub async fn run(globals: &Globals, output: &Output, correlate: &Correlate) -> anyhow::Result<ExitCode> {
    let computer = computer(correlate)?;
    let input = match &correlate.from {
        Some(path) => read_file(path, correlate)?,
        None => {
            super::keyspace::refuse_file_flags(&correlate.reading, &[])?;
            Box::pin(super::series::read(globals, output, correlate)).await?
        }
    };
    let Input { names: named, series, labels, .. } = follow_time(input, correlate)?;
    let measure = if correlate.of == Measure::Returns { Of::Returns } else { Of::Levels };
    let series = series.measured(measure);
    let window = correlate.window.unwrap_or(series.rows());
    let step = correlate.step.map_or(series.rows(), |step| step as usize);
    let starts = series.windows(window, step).map_err(usage)?;
    // A return belongs to the row it leads to.
    let shift = usize::from(measure == Of::Returns);
    let mut rows = Vec::new();
    let mut has_warned = false;
    for first in starts {
        let (matrix, fallback) = computer.matrix(&series, first, window);
        if let Some(reason) = fallback
            && !has_warned
        {
            has_warned = true;
            print_stderr(&format!("warning: fell back to the CPU from cuda: {reason}"));
        }
        let label = labels.get(first + window - 1 + shift).cloned().unwrap_or(Value::I64((first + window) as i64));
        rows.extend(rows_of(&matrix, &named, correlate.step.map(|_| label)));
    }
    let mut names: Vec<String> = correlate.step.map(|_| "until".to_owned()).into_iter().collect();
    names.push("series".to_owned());
    names.extend(named);
    let answer = ResultSet::of_rows(names, rows);
    match globals.output {
        OutputFormat::Json => output.json(&answer.json())?,
        OutputFormat::Table | OutputFormat::Raw => {
            let mut stdout = Stdout::new();
            stdout.line(&table(&rounded(&answer)))?;
            stdout.flush()?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn computer(correlate: &Correlate) -> anyhow::Result<Backend> {
    let threads = correlate.threads.map(usize::from);
    let threads = threads.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    match correlate.executor {
        // A matrix of files is small: what a GPU gains is less than waking it up.
        Kernel::Auto | Kernel::Cpu => Ok(Backend::Cpu(threads)),
        Kernel::Scalar => Ok(Backend::Scalar),
        Kernel::Cuda => Backend::device(threads).map_err(|reason| usage(format!("--executor cuda: {reason}"))),
    }
}

/// The columns to correlate: those named; else those declared as numbers, if they are several; else all of numbers.
fn columns(dataset: &mut Dataset, correlate: &Correlate) -> anyhow::Result<Vec<(usize, String)>> {
    let schema = dataset.store().schema().clone();
    let is_number = |kind| matches!(kind, ValueType::I64 | ValueType::F64);
    let named = correlate
        .columns
        .iter()
        .map(|name| schema.find(name.trim()).ok_or_else(|| usage(format!("--columns: there is no column `{name}`"))));
    let named: Vec<usize> = named.collect::<anyhow::Result<_>>()?;
    let declared = correlate.reading.options()?.schema;
    let declared = declared.iter().flat_map(Schema::fields).filter(|field| is_number(field.kind));
    let declared: Vec<usize> = declared.filter_map(|field| schema.find(&field.name)).collect();
    let is_chosen = !named.is_empty();
    let candidates = [named, declared].into_iter().find(|it| it.len() > usize::from(!is_chosen));
    let mut columns = Vec::new();
    for index in candidates.unwrap_or_else(|| (0..schema.len()).collect()) {
        dataset.read_as_numbers(index).map_err(usage)?;
        let field = &dataset.store().schema().fields()[index];
        let cause = if field.kind == ValueType::Text { dataset.cause_of_text(&field.name) } else { None };
        match cause {
            Some(cause) if is_chosen => return Err(usage(format!("--columns: {cause}"))),
            // The first column usually names the rows.
            Some(cause) if index > 0 && dataset.starts_with_number(&field.name) => {
                return Err(usage(format!("{cause}. To leave it out, name the others with --columns")));
            }
            Some(cause) if index > 0 => warn(&format!("left out: {cause}")),
            _ if is_chosen || is_number(field.kind) => columns.push((index, field.name.clone())),
            _ => {}
        }
    }
    Ok(columns)
}

/// The name and values of the first column of timestamps, which gives each row's time.
fn labels(store: &Store) -> Option<(String, Vec<Value>)> {
    let column = store.schema().fields().iter().position(|field| field.kind == ValueType::Timestamp)?;
    let chunks = store.chunks();
    let values = chunks.iter().flat_map(|chunk| (0..chunk.rows()).map(|row| chunk.columns()[column].get(row)));
    Some((crate::output::escaped(store.schema().fields()[column].name.as_bytes()), values.collect()))
}

fn rows_of(matrix: &Matrix, named: &[String], label: Option<Value>) -> Vec<Vec<Value>> {
    let row = |(one, name): (usize, &String)| {
        let cells = (0..named.len()).map(|other| matrix.get(one, other).map_or(Value::Missing, Value::F64));
        label.iter().cloned().chain([Value::Text(name.as_str().into())]).chain(cells).collect()
    };
    named.iter().enumerate().map(row).collect()
}

/// Four digits are what people compare; JSON keeps all.
fn rounded(answer: &ResultSet) -> ResultSet {
    let round = |value: &Value| match value {
        Value::F64(number) => Value::Text(format!("{number:.4}").into()),
        other => other.clone(),
    };
    let rows = answer.rows().iter().map(|row| row.iter().map(round).collect()).collect();
    ResultSet::of_rows(answer.names().to_vec(), rows)
}
