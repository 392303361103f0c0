//! `kvctl export`: writes keys and values as JSON Lines, in placement order. A key with a lease fails it, unless
//! `--skip-leased` is given, because no client would hold the lease in a copy.
//!
//! A file is written in parts. Each is synced to `FILE.partial` and then checkpointed in `FILE.resume`. At the end, the
//! first replaces the file, and the second is removed.
//!
//! **Invariant.** `import` restores the entries unchanged. An interrupted export to a file resumes after the last
//! checkpointed row. The result equals an uninterrupted export if its snapshot lasted until then.

mod collection;
pub mod elements;
pub mod line;
pub mod sidecar;
mod sink;
mod source;
pub mod spool;

use super::{keyspace::target, snapshot};
use crate::{
    TIMEOUT_LONG,
    args::{Export, Globals, OutputFormat, parse},
    client,
    exit::{INTERRUPTED, Usage, print_stderr},
    output::{Output, scope_json, scope_text},
    overwrite,
};
use anyhow::Context as _;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use collection::ExportRow;
use indicatif::{HumanCount, ProgressBar, ProgressDrawTarget};
use kvorum_api::{
    proto::KeyspaceDescription,
    snapshot::{SNAPSHOT_KEEP_DEFAULT, time_text},
};
use kvorum_client::{Client, ClientError, ReadAt, ReadScope};
use line::{ExportedEntry, Values};
use serde_json::json;
use sidecar::Sidecar;
use sink::{ExportCheckpoint, PartWriter, Scope, Sink, StreamWriter};
use source::{Source, Start};
use std::{ffi::OsString, fs, path::Path, process::ExitCode, time::Duration};
use tokio::time::{Instant, timeout};

/// The format of the checkpoint.
const FORMAT: u32 = 3;

/// How long an export that stops waits for the renewal of its snapshot.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Rows between progress bar updates.
const PROGRESS_EVERY: u64 = 1_024;

/// Extensions of formats and compressions that an export does not have.
const OTHER_EXTENSIONS: [&str; 14] =
    ["csv", "tsv", "parquet", "chunks", "arrow", "avro", "xlsx", "xml", "sql", "zip", "zst", "zstd", "xz", "bz2"];

pub async fn run(globals: &Globals, output: &Output, export: Export) -> anyhow::Result<ExitCode> {
    let is_stdout = export.file.as_os_str() == "-";
    if is_stdout && (export.resume || export.overwrite) {
        return Err(Usage("--resume and --overwrite need a file: kvctl export FILE --resume".to_owned()).into());
    }
    if is_stdout && output.format == OutputFormat::Json {
        return Err(Usage("stdout carries the lines already: -o json is for an export to a file".to_owned()).into());
    }
    if !is_stdout {
        check_name(&export.file)?;
    }
    let client = client(globals, TIMEOUT_LONG)?;
    let keyspace = match target(&client.admin(), &globals.keyspace).await {
        Ok(keyspace) => keyspace,
        // The scan reports an unknown keyspace itself.
        Err(error) if is_stdout && error.is::<Usage>() => KeyspaceDescription::default(),
        Err(error) => return Err(error),
    };
    let checkpoint = if is_stdout { None } else { Some(load_checkpoint(&keyspace, &export)?) };
    let start = match &checkpoint {
        None => Start { requested: export.moment.at(), ..Start::default() },
        Some(checkpoint) => start_of(checkpoint).with_context(|| {
            format!("the checkpoint of {} cannot be read: use --overwrite to start over", export.file.display())
        })?,
    };
    let is_continued = start.snapshot.is_some();
    let started = Instant::now();
    // The file is not touched until the cluster has responded.
    let mut source = Source::new(&client, globals, &export, &keyspace);
    match source.start(start).await {
        Err(error) if is_continued && has_lost_snapshot(&error) => return Err(cannot_continue(&export, error)),
        outcome => outcome?,
    }
    let mut sink = match checkpoint {
        None => Sink::Stdout(StreamWriter::new()?),
        Some(mut checkpoint) => {
            checkpoint.snapshot = source.scope().snapshot.as_ref().map(ToString::to_string);
            Sink::File(Box::new(PartWriter::open(&export.file, sidecar_of(&export), checkpoint)?))
        }
    };
    let rows = match copy(&mut source, &mut sink, output, is_stdout).await {
        Ok(CopyOutcome::Complete(rows)) => rows,
        Ok(CopyOutcome::Interrupted) => {
            let saved = sink.interrupt()?.unwrap_or(0);
            print_stderr(&format!("interrupted: {saved} rows are saved. Repeat the command with --resume to continue"));
            keep_for_resume(&client, source.scope()).await;
            return Ok(ExitCode::from(INTERRUPTED));
        }
        Err(error) => {
            let saved = sink.interrupt()?;
            if has_lost_snapshot(&error) {
                return Err(cannot_continue(&export, error));
            }
            let Some(saved) = saved else { return Err(error) };
            print_stderr(&format!("{saved} rows for {} are saved: use --resume to continue", export.file.display()));
            keep_for_resume(&client, source.scope()).await;
            return Err(error);
        }
    };
    sink.finish()?;
    let seconds = started.elapsed().as_secs_f64();
    if output.format == OutputFormat::Json {
        output.json(&json!({ "rows": rows, "seconds": seconds, "scope": scope_json(source.scope()) }))?;
    } else if !output.quiet {
        print_stderr(&scope_text(source.scope()));
        let noun = if rows == 1 { "row" } else { "rows" };
        print_stderr(&format!("{} {noun} in {seconds:.1} s", HumanCount(rows)));
    }
    Ok(ExitCode::SUCCESS)
}

fn check_name(path: &Path) -> Result<(), Usage> {
    let shown = path.display();
    if overwrite::is_stream(path) {
        return Err(Usage(format!("{shown} is not a regular file: name one, or redirect `kvctl export -`")));
    }
    let name = path.to_string_lossy().to_lowercase();
    match name.trim_end_matches(".gz").rsplit_once('.') {
        Some((_, extension)) if OTHER_EXTENSIONS.contains(&extension) => Err(Usage(format!(
            "{shown}: an export is JSON Lines, not {extension}: name it .jsonl or .jsonl.gz, or use kvctl query --as for \
             another format"
        ))),
        _ => Ok(()),
    }
}

fn start_of(checkpoint: &ExportCheckpoint) -> anyhow::Result<Start> {
    let mut start = Start::default();
    if let Some(last_key) = &checkpoint.last_key {
        start.after = Some(BASE64_STANDARD.decode(last_key)?.into());
    }
    if let Some(id) = &checkpoint.snapshot {
        start.snapshot = Some(id.parse()?);
    }
    if let Some(at) = &checkpoint.at {
        start.requested = Some(at.parse()?);
    }
    Ok(start)
}

/// Leaves time to repeat the command. If this fails, `--resume` reports the lost snapshot.
async fn keep_for_resume(client: &Client, scope: &ReadScope) {
    if let Some(id) = scope.snapshot.as_ref().filter(|id| id.hold.is_none()) {
        let _ = timeout(RENEWAL_TIMEOUT, Box::pin(client.renew_snapshot(id, SNAPSHOT_KEEP_DEFAULT))).await;
    }
}

fn has_lost_snapshot(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ClientError>().is_some_and(snapshot::has_ended)
}

fn cannot_continue(export: &Export, error: anyhow::Error) -> anyhow::Error {
    let weaker = "--per-shard needs no snapshot, and may show part of a transaction";
    if export.file.as_os_str() == "-" {
        return error.context(format!("the export cannot be completed at its moment. {weaker}"));
    }
    let name = export.file.display();
    error.context(format!("{name} cannot be completed at its moment, and --overwrite starts over. {weaker}"))
}

/// A moment as `--at` takes it.
fn moment_text(at: ReadAt) -> String {
    match at {
        ReadAt::Snapshot(id) => id.to_string(),
        ReadAt::UnixMs(unix_ms) => time_text(unix_ms),
        ReadAt::Ago(age) => format!("-{}ms", age.as_millis()),
        _ => "now".to_owned(),
    }
}

enum CopyOutcome {
    Complete(u64),
    Interrupted,
}

/// Copies rows until the scan ends or Ctrl-C.
async fn copy(
    source: &mut Source<'_>,
    sink: &mut Sink,
    output: &Output,
    is_stdout: bool,
) -> anyhow::Result<CopyOutcome> {
    let target = if output.quiet || is_stdout { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
    let bar = ProgressBar::with_draw_target(None, target);
    let interrupted = async {
        // With stdout there is nothing to save, so the default signal handling applies.
        if is_stdout { std::future::pending().await } else { tokio::signal::ctrl_c().await }
    };
    tokio::pin!(interrupted);
    let mut rows = 0_u64;
    loop {
        let next = tokio::select! {
            // Check the signal first, however fast rows arrive.
            biased;
            signal = &mut interrupted => {
                signal.context("cannot listen for Ctrl-C")?;
                return Ok(CopyOutcome::Interrupted);
            }
            next = source.next() => next?,
        };
        match next {
            None => break,
            Some(ExportRow::Collection(collection)) => sink.push_collection(&collection)?,
            Some(ExportRow::Plain(entry)) => {
                let values =
                    if entry.values.is_empty() { Values::One(entry.value) } else { Values::Several(entry.values) };
                sink.push(&ExportedEntry { key: entry.key, values, expires_ms: entry.expires_ms })?;
            }
        }
        rows += 1;
        if rows.is_multiple_of(PROGRESS_EVERY) {
            bar.set_message(format!("{} rows", HumanCount(rows)));
            bar.tick();
        }
    }
    bar.finish_and_clear();
    Ok(CopyOutcome::Complete(rows))
}

fn sidecar_of(export: &Export) -> Sidecar {
    Sidecar::beside(&export.file, "resume")
}

/// The checkpoint to start from; an empty one for a new export. Changes nothing.
fn load_checkpoint(keyspace: &KeyspaceDescription, export: &Export) -> anyhow::Result<ExportCheckpoint> {
    let bound = |key: &Option<OsString>| BASE64_STANDARD.encode(key.clone().map(parse::key).unwrap_or_default());
    let prefix = export.prefix.as_ref().map(|_| format!("{}*", bound(&export.prefix)));
    let scope = Scope {
        keyspace: keyspace.name.clone(),
        keyspace_id: keyspace.id,
        start: prefix.unwrap_or_else(|| bound(&export.from)),
        end: bound(&export.to),
    };
    let at = export.moment.at().map(moment_text);
    let sidecar = sidecar_of(export);
    let shown = export.file.display();
    let sidecar_path = sidecar.path().display();
    let existing: Option<ExportCheckpoint> = if export.overwrite { None } else { sidecar.read()? };
    let checkpoint = match existing {
        Some(_) if !export.resume => {
            let problem = format!(
                "an export into {shown} was interrupted: use --resume to continue or --overwrite to start over"
            );
            return Err(Usage(problem).into());
        }
        Some(checkpoint) if checkpoint.format > FORMAT => {
            return Err(Usage(format!(
                "{sidecar_path} was written by a later version of kvctl: use --overwrite to start over"
            ))
            .into());
        }
        Some(checkpoint) if checkpoint.scope != scope => {
            let problem = if checkpoint.scope.keyspace_id == scope.keyspace_id {
                "other bounds".to_owned()
            } else {
                format!(
                    "keyspace {} with id {}, not {}",
                    checkpoint.scope.keyspace, checkpoint.scope.keyspace_id, scope.keyspace_id
                )
            };
            return Err(Usage(format!("{shown} was begun with {problem}: use --overwrite to start over")).into());
        }
        // Without a moment, `--resume` continues at the saved one.
        Some(checkpoint) if (at.is_some() || export.per_shard) && at != checkpoint.at => {
            let begun = checkpoint.at.map_or("without --at or --snapshot".to_owned(), |at| format!("with --at {at}"));
            let fix = "leave the moment and --per-shard out to continue, or use --overwrite to start over";
            return Err(Usage(format!("{shown} was begun {begun}: {fix}")).into());
        }
        Some(checkpoint) => checkpoint,
        None if export.resume && export.file.exists() => {
            return Err(Usage(format!(
                "{shown} is complete or is not an export: there is no {sidecar_path} to resume from"
            ))
            .into());
        }
        None if !export.overwrite && fs::metadata(&export.file).is_ok_and(|file| file.len() > 0) => {
            return Err(Usage(format!("{shown} already exists and is not empty: --overwrite replaces it")).into());
        }
        None => ExportCheckpoint { format: FORMAT, scope, rows: 0, bytes: 0, last_key: None, snapshot: None, at },
    };
    if checkpoint.rows > 0 {
        print_stderr(&format!("resuming after {} rows", HumanCount(checkpoint.rows)));
    }
    Ok(checkpoint)
}
