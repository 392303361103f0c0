//! `kvctl correlate`: how the columns of a file or a keyspace move together.

use super::{aggregate::table, read, usage};
use crate::{
    args::{Correlate, Form, Globals, Kernel, Measure},
    exit::complain,
    output::{Output, Stdout},
};
use kvorum_analytics::{
    answer::Answer,
    correlate::{Computer, Matrix, Measure as Of, Series},
    store::Store,
    value::{Kind, Value},
};
use std::{path::Path, process::ExitCode};

/// The series to correlate.
pub struct Input {
    pub names: Vec<String>,
    pub series: Series,
    /// What each row is called; may be empty.
    pub labels: Vec<Value>,
}

fn read_file(path: &Path, output: &Output, correlate: &Correlate) -> anyhow::Result<Input> {
    let store = read(path, &correlate.source, output)?;
    let columns = columns(&store, &correlate.columns)?;
    let named: Vec<(usize, &str)> = columns.iter().map(|(index, name)| (*index, name.as_str())).collect();
    let series = Series::of_chunks(&store.chunks(), &named).map_err(usage)?;
    Ok(Input { names: columns.into_iter().map(|(_, name)| name).collect(), series, labels: labels(&store) })
}

pub async fn run(globals: &Globals, output: &Output, correlate: &Correlate) -> anyhow::Result<ExitCode> {
    let computer = computer(correlate)?;
    let Input { names: named, series, labels } = match (&correlate.source.from, &correlate.source.schema) {
        (Some(path), _) => read_file(path, output, correlate)?,
        (None, Some(_)) => return Err(usage("`kvctl correlate` takes --schema only with --from: use --columns")),
        (None, None) => super::keyspace::series(globals, output, &correlate.columns).await?,
    };
    let measure = if correlate.of == Measure::Returns { Of::Returns } else { Of::Levels };
    let series = series.measured(measure);
    let window = correlate.window.unwrap_or(series.rows());
    let step = correlate.step.map_or(series.rows(), |step| step as usize);
    let starts = series.windows(window, step).map_err(usage)?;
    // A return belongs to the row it leads to.
    let shift = usize::from(measure == Of::Returns);
    let (mut rows, mut has_warned) = (Vec::new(), false);
    for first in starts {
        let (matrix, fallback) = computer.matrix(&series, first, window);
        if let Some(reason) = fallback.filter(|_| !std::mem::replace(&mut has_warned, true)) {
            complain(&format!("warning: fell back to the CPU from cuda: {reason}"));
        }
        let label = labels.get(first + window - 1 + shift).cloned().unwrap_or(Value::I64((first + window) as i64));
        rows.extend(rows_of(&matrix, &named, correlate.step.map(|_| label)));
    }
    let mut names: Vec<String> = correlate.step.map(|_| "until".to_owned()).into_iter().collect();
    names.push("series".to_owned());
    names.extend(named);
    let answer = Answer::of_rows(names, rows);
    match globals.output {
        Form::Json => output.json(&answer.json())?,
        Form::Table | Form::Raw => {
            let mut stdout = Stdout::new();
            stdout.line(&table(&rounded(&answer)))?;
            stdout.flush()?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn computer(correlate: &Correlate) -> anyhow::Result<Computer> {
    let threads = correlate.threads.map(usize::from);
    let threads = threads.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    match correlate.executor {
        // A matrix of files is small: what a GPU gains is less than waking it up.
        Kernel::Auto | Kernel::Cpu => Ok(Computer::Cpu(threads)),
        Kernel::Scalar => Ok(Computer::Scalar),
        Kernel::Cuda => Computer::device(threads).map_err(|reason| usage(format!("--executor cuda: {reason}"))),
    }
}

/// The columns to correlate: those named, or all of numbers.
fn columns(store: &Store, wanted: &[String]) -> anyhow::Result<Vec<(usize, String)>> {
    let fields = store.schema().fields();
    if wanted.is_empty() {
        let numbers = fields.iter().enumerate().filter(|(_, field)| matches!(field.kind, Kind::I64 | Kind::F64));
        return Ok(numbers.map(|(index, field)| (index, field.name.clone())).collect());
    }
    wanted
        .iter()
        .map(|name| {
            let index = store.schema().find(name.trim());
            let index = index.ok_or_else(|| usage(format!("--columns: there is no column `{name}`")))?;
            Ok((index, fields[index].name.clone()))
        })
        .collect()
}

/// The first column of timestamps says when a row is.
fn labels(store: &Store) -> Vec<Value> {
    let Some(column) = store.schema().fields().iter().position(|field| field.kind == Kind::Timestamp) else {
        return Vec::new();
    };
    let chunks = store.chunks();
    chunks.iter().flat_map(|chunk| (0..chunk.rows()).map(|row| chunk.columns()[column].get(row))).collect()
}

fn rows_of(matrix: &Matrix, named: &[String], label: Option<Value>) -> Vec<Vec<Value>> {
    let row = |(one, name): (usize, &String)| {
        let cells = (0..named.len()).map(|other| matrix.get(one, other).map_or(Value::Missing, Value::F64));
        label.iter().cloned().chain([Value::Text(name.as_str().into())]).chain(cells).collect()
    };
    named.iter().enumerate().map(row).collect()
}

/// Four digits are what people compare; JSON keeps all.
fn rounded(answer: &Answer) -> Answer {
    let round = |value: &Value| match value {
        Value::F64(number) => Value::Text(format!("{number:.4}").into()),
        other => other.clone(),
    };
    let rows = answer.rows().iter().map(|row| row.iter().map(round).collect()).collect();
    Answer::of_rows(answer.names().to_vec(), rows)
}
