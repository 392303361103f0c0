//! `aggregate --from` and `query` over a file: computed in this process.

use super::{Job, parameters, print::print, read, refuse_per_shard, usage, warn};
use crate::{
    args::{Globals, Kernel, Reading},
    exit::print_stderr,
    output::Output,
    overwrite,
};
use anyhow::Context as _;
use kvorum_analytics::{
    chunk::write_chunks,
    executor::{ExecuteError, Executor, Explain, KernelChoice, open_device},
    kernel::Cpu,
    load::Dataset,
    query::{Bindings, Clauses, QueryError, Statement, described_select},
    store::Store,
};
use std::{
    fs::{self, File},
    io::{BufWriter, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    time::Duration,
};
use tokio::time::Instant;

/// Names and operators in one expression.
const TERMS_MAX: usize = 2_048;

/// Enough for the recursion over an expression of that many terms.
pub const STACK_BYTES: usize = 64 << 20;

/// Bytes for groups, exact quantiles and distinct counts, unless `--memory-max` is given.
const MEMORY_DEFAULT: u64 = 1 << 30;

/// How a chunk file begins.
const CHUNKS_SIGNATURE: &[u8] = b"KVCHUNKS";

pub enum Request<'a> {
    Clauses(Clauses<'a>),
    /// SQL text, and whether it selects `*`.
    Sql(&'a str, bool),
}

pub(super) fn run(globals: &Globals, output: &Output, path: &Path, job: Job<'_>) -> anyhow::Result<()> {
    let Job { request, reading, flags, arguments } = job;
    if flags.distribution.is_some() {
        return Err(usage("--distribution chooses among replicas, and a file has none: leave it out"));
    }
    refuse_per_shard(flags.per_shard)?;
    if let Some(kept) = &flags.keep {
        overwrite::check("--keep", kept, path, CHUNKS_SIGNATURE)?;
    }
    let described = if let Request::Sql(text, _) = request { described_select(text) } else { None };
    let request = match (request, &described) {
        (Request::Sql(_, has_wildcard), Some(select)) => Request::Sql(select, has_wildcard),
        (request, _) => request,
    };
    let start = Instant::now();
    let (statement, mut dataset) =
        load(path, reading, request, &parameters::bindings(&arguments)?, flags.keep.is_some())?;
    let loaded = start.elapsed();
    let mut checked = dataset.check(&statement);
    if checked.is_ok() && flags.keep.is_some() {
        checked = dataset.check_columns();
    }
    let columns = statement.columns().map_err(usage)?;
    let is_used = |name: &str| flags.keep.is_some() || columns.iter().any(|column| column.eq_ignore_ascii_case(name));
    for warning in dataset.warnings(is_used) {
        warn(&warning);
    }
    checked.map_err(usage)?;
    if let Some(path) = &flags.keep {
        keep(&dataset.typed_store(), path).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let cpu = flags.threads.map_or_else(Cpu::default, |threads| Cpu::new(usize::from(threads)));
    let executor = Executor::on_demand(cpu, open_device);
    let memory_max = flags.memory_max.unwrap_or(MEMORY_DEFAULT);
    let outcome =
        dataset.run(&statement, (&executor, choice(flags.executor)), memory_max as usize, &|| start.elapsed());
    let mut outcome = outcome.map_err(|error| match error {
        ExecuteError::Query(QueryError::Limit { limit: "memory_max", .. }) => {
            usage(format!("{error}: {}; or raise --memory-max", statement.memory_advice()))
        }
        _ => usage(error),
    })?;
    if described.is_some() {
        outcome.answer = outcome.answer.description();
    }
    print(globals, output, flags, &outcome.answer)?;
    if flags.executor == Kernel::Cuda {
        for why in &outcome.explain.fallbacks {
            warn(&format!("fell back to the CPU from {why}"));
        }
    }
    if flags.explain {
        print_stderr(&explanation(&outcome.explain, dataset.chunk_count(), loaded));
    }
    Ok(())
}

/// Parses the request, and reads the columns that it needs.
fn load(
    path: &Path,
    reading: &Reading,
    request: Request<'_>,
    bindings: &Bindings,
    needs_all: bool,
) -> anyhow::Result<(Statement, Dataset)> {
    let statement = match request {
        Request::Clauses(clauses) => Statement::of_clauses(clauses, TERMS_MAX, bindings),
        Request::Sql(text, false) => Statement::parse(text, &[], bindings),
        Request::Sql(text, true) => {
            let dataset = read(path, reading, None)?;
            return Ok((Statement::parse(text, dataset.names(), bindings).map_err(usage)?, dataset));
        }
    };
    let statement = statement.map_err(usage)?;
    let columns = statement.columns().map_err(usage)?;
    let wanted = if needs_all { None } else { Some(&columns[..]) };
    Ok((statement, read(path, reading, wanted)?))
}

fn choice(kernel: Kernel) -> KernelChoice {
    match kernel {
        Kernel::Auto => KernelChoice::Auto,
        Kernel::Cuda => KernelChoice::Cuda,
        Kernel::Cpu => KernelChoice::Cpu,
        Kernel::Scalar => KernelChoice::Scalar,
    }
}

/// An earlier file is replaced only by a whole new one.
fn keep(store: &Store, path: &Path) -> anyhow::Result<()> {
    let write = |file: &File| {
        let mut out = BufWriter::new(file);
        write_chunks(&mut out, store.schema(), &store.chunks())?;
        anyhow::Ok(out.flush()?)
    };
    if overwrite::is_stream(path) {
        return write(&File::options().append(true).open(path)?);
    }
    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
    let permissions = fs::metadata(&path).map_or(fs::Permissions::from_mode(0o666), |file| file.permissions());
    let file = tempfile::Builder::new().permissions(permissions).tempfile_in(path.parent().unwrap_or(&path))?;
    write(file.as_file())?;
    file.as_file().sync_all()?;
    Ok(file.persist(path).map(drop)?)
}

fn explanation(explain: &Explain, chunks: usize, loaded: Duration) -> String {
    let cost = explain.cost;
    let mut lines = vec![
        format!("executor  {} ({})", explain.executor, explain.reason),
        format!("rows      {} in {} of {chunks} chunks, {} skipped", cost.rows, cost.chunks_read, cost.chunks_skipped),
        format!("bytes     {}", cost.bytes),
    ];
    lines.extend(explain.fallbacks.iter().map(|fallback| format!("fell back from {fallback}")));
    let stages = std::iter::once(("load", loaded)).chain(explain.stages.iter().copied());
    let stages: Vec<String> =
        stages.map(|(name, took)| format!("{name} {:.3} ms", took.as_secs_f64() * 1_000.0)).collect();
    lines.push(format!("time      {}", stages.join(" · ")));
    lines.join("\n")
}
