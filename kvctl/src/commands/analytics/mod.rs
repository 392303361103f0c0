//! `aggregate`, `query` and `correlate`, over a file or a keyspace.
//!
//! **Invariant.** What is wrong with the request or its data ends with 2 and one line that names the place; a file that
//! cannot be opened or written is a local error and exits with 1. Warnings are printed with `--quiet` too.

pub(crate) mod correlate;
mod file;
mod keyspace;
pub mod parameters;
mod print;
mod series;

pub use correlate::run as correlate;
pub use keyspace::{explanation, print_warnings};

use crate::{
    args::{Aggregate, Execution, Globals, OutputFormat, Query, Reading, ResultFormat},
    exit::{Usage, print_stderr},
    output::Output,
};
use file::Request;
use kvorum_analytics::{
    load::Dataset,
    query::{Clauses, Statement, Table},
    reader::{LoadError, ReadError},
};
use parameters::Argument;
use std::{path::Path, process::ExitCode};

/// A query with the flags of its command.
struct Job<'a> {
    request: Request<'a>,
    reading: &'a Reading,
    flags: &'a Execution,
    arguments: Vec<Argument>,
}

pub async fn aggregate(globals: &Globals, output: &Output, flags: &Aggregate) -> anyhow::Result<ExitCode> {
    let mut clauses = Clauses::default();
    clauses.aggregates = &flags.aggregates;
    clauses.limit = flags.limit;
    for (clause, flag, text) in [
        (&mut clauses.filter, "--where", &flags.filter),
        (&mut clauses.group_by, "--group-by", &flags.group_by),
        (&mut clauses.having, "--having", &flags.having),
        (&mut clauses.order_by, "--order-by", &flags.order_by),
    ] {
        *clause = not_blank(flag, text.as_deref())?;
    }
    let texts = [clauses.aggregates, clauses.filter, clauses.group_by, clauses.having, clauses.order_by];
    let arguments = parameters::parse(&flags.execution.parameters, &texts);
    let request = Request::Clauses(clauses);
    let job = Job { request, reading: &flags.reading, flags: &flags.execution, arguments };
    run(globals, output, flags.from.as_deref(), job).await
}

pub async fn query(
    mut globals: Globals,
    output: &Output,
    flags: &Query,
    has_keyspace: bool,
) -> anyhow::Result<ExitCode> {
    let outline = Statement::outline(&flags.statement).map_err(usage)?;
    let path = match &outline.table {
        Some(Table::File(path)) => Some(Path::new(path)),
        Some(Table::Keyspace(name)) if has_keyspace && *name != globals.keyspace => {
            return Err(usage(format!("FROM names {name} and -k names {}: leave one out", globals.keyspace)));
        }
        Some(Table::Keyspace(name)) => {
            globals.keyspace.clone_from(name);
            None
        }
        _ => None,
    };
    let arguments = parameters::parse(&flags.execution.parameters, &[&flags.statement]);
    let request = Request::Sql(&flags.statement, outline.has_wildcard);
    let job = Job { request, reading: &flags.reading, flags: &flags.execution, arguments };
    run(&globals, output, path, job).await
}

async fn run(globals: &Globals, output: &Output, path: Option<&Path>, job: Job<'_>) -> anyhow::Result<ExitCode> {
    if job.flags.form.is_some() && globals.output == OutputFormat::Json {
        return Err(usage("--as and -o json ask for two forms at once: leave one out"));
    }
    if job.flags.keep_formulas && job.flags.form != Some(ResultFormat::Csv) {
        return Err(usage("--keep-formulas is for --as csv: add that, or leave it out"));
    }
    match path {
        Some(path) => std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().stack_size(file::STACK_BYTES);
            let running = thread.spawn_scoped(scope, || file::run(globals, output, path, job))?;
            running.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?,
        None => keyspace::run(globals, output, job).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Wrong in itself: exit code 2.
fn usage(error: impl ToString) -> anyhow::Error {
    Usage(error.to_string()).into()
}

fn refuse_per_shard(is_given: bool) -> anyhow::Result<()> {
    if is_given { Err(usage("--per-shard is for a keyspace, and a file has no shards: leave it out")) } else { Ok(()) }
}

fn not_blank<'a>(flag: &str, text: Option<&'a str>) -> anyhow::Result<&'a str> {
    match text {
        Some(text) if text.trim().is_empty() => Err(usage(format!("{flag} is empty: leave it out"))),
        text => Ok(text.unwrap_or_default()),
    }
}

pub fn warn(message: &str) {
    print_stderr(&format!("warning: {message}"));
}

fn read(path: &Path, reading: &Reading, wanted: Option<&[String]>) -> anyhow::Result<Dataset> {
    Dataset::read(path, &reading.options()?, wanted).map_err(|error| read_error(error, path, true))
}

/// The error with the name of its file. What is wrong with the content ends with 2 if `is_usage`, else with 1.
pub fn read_error(error: ReadError, path: &Path, is_usage: bool) -> anyhow::Error {
    let message = match &error {
        ReadError::Option(_) => return usage(error),
        ReadError::Load(LoadError::File { .. }) => return error.into(),
        ReadError::Load(LoadError::Gzip { .. } | LoadError::Chunks { .. } | LoadError::Empty(_))
        | ReadError::Unreadable { .. } => error.to_string(),
        _ => format!("{}: {error}", super::import::name_of(path)),
    };
    if is_usage { usage(message) } else { anyhow::anyhow!(message) }
}
