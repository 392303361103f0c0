//! `kvctl import`: loads a file's rows as JSON values, restores the output of `export`, or copies a Redis.
//!
//! ```text
//!   file ─▶ reader ─▶ rows ─▶ key + value ─▶ lane of the key ─▶ rows of one shard ─▶ put, put, put … in one request
//!   └── one blocking task, which saves ──┘   └ N lanes, each one load at a time ┘
//!       the checkpoints
//! ```
//!
//! A large file for an empty CP keyspace is sorted first, and then passes no lane: see `sorted`.
//!
//! **Invariant.** The rows of one key stay in file order: a key always takes the same lane, and a lane waits for each
//! outcome before it sends more. So the last row of a key wins, whatever is retried. Memory is bounded by lanes × batch
//! size, not by the file.

mod assembly;
mod checkpoint;
mod clock;
mod collection;
mod crdt;
mod duplicates;
mod evictions;
mod external_sort;
mod from_redis;
mod reader;
mod report;
mod rows;
mod shard_grouping;
mod sorted;
mod template;
mod workers;

use super::{
    export::sidecar::Sidecar,
    keyspace::{is_leaderless, merge_rule},
};
use crate::{
    TIMEOUT_LONG,
    args::{Globals, Import, OutputFormat},
    client,
    exit::{INTERRUPTED, LOCAL, Usage, print_stderr},
    output::Output,
    overwrite,
};
use anyhow::Context as _;
use checkpoint::{Checkpointer, ImportPosition, Scope};
use clock::Clock;
use evictions::{EvictionCounter, Evictions};
use indicatif::HumanCount;
use kvorum_api::{Feature, MergeRule, ReadLevel, limits::VALUE_BYTES_CEILING, proto::KeyspaceDescription};
use kvorum_client::{Client, Pacer};
use report::{Input, Report};
use rows::{Chunk, Rows};
use shard_grouping::ShardGrouping;
use std::{path::Path, process::ExitCode, sync::Arc};
use tokio::{
    signal::ctrl_c,
    sync::{Semaphore, mpsc},
};
use workers::{ImportContext, Lanes, WriteMode};

/// Rows per request, unless `--batch` gives them.
const BATCH_ROWS_DEFAULT: u16 = 256;

/// Parsed chunks waiting for lanes.
const CHUNKS_WAITING_MAX: usize = 2;

/// With `--if-absent` each collection is a request. Below the client's per-node in-flight limit.
const COLLECTION_REQUESTS_MAX: usize = 128;

pub async fn run(globals: &Globals, output: &Output, import: Import) -> anyhow::Result<ExitCode> {
    if let Some(path) = &import.errors {
        overwrite::check("--errors", path, &import.file, b"{\"line\":")?;
    }
    if let Some(url) = from_redis::url_of(&import.file) {
        return Box::pin(from_redis::run(globals, output, &import, url)).await;
    }
    if import.allow_stale {
        return Err(Usage("--allow-stale is for a copy from Redis: leave it out".to_owned()).into());
    }
    let mut rows = Rows::open(&import)?;
    // A checkpoint lies beside its file, where a glob would match it.
    let is_one_file = rows.reader.files() == std::slice::from_ref(&import.file);
    let file_bytes = rows.reader.bytes_total().filter(|_| is_one_file);
    if import.resume && file_bytes.is_none() {
        return Err(Usage(
            "--resume needs a file, which can be read from its beginning, not a pipe, folder or glob".to_owned(),
        )
        .into());
    }
    let input = Input::File { bytes_total: rows.reader.bytes_total(), bytes_read: rows.reader.bytes_read() };
    let report = Report::start(output, input, import.errors.as_deref())?;
    let mut target = Target::find(globals).await?;
    rows.set_keyspace(rule_of(target.described.as_ref()), target.value_bytes_max());
    let (checkpointer, from) = open_checkpointer(globals, &import, file_bytes, target.described.as_ref())?;
    if let Some(evictions) = target.evictions.count_before() {
        *evictions = checkpointer.evictions_at_start(*evictions, import.resume);
    }
    let context = target.context(globals, &import, report, checkpointer)?;
    let is_large = rows.reader.bytes_total().is_some_and(|bytes| bytes >= sorted::INPUT_BYTES_MIN);
    let was_sorted = context.checkpointer.sorted_end().is_some();
    let may_sort = is_large && from.rows == 0 && !import.if_absent && import.batch.is_none();
    if was_sorted && !may_sort {
        let problem = "--resume: the interrupted import had neither --batch nor --if-absent: leave them out";
        return Err(Usage(problem.to_owned()).into());
    }
    let sorts = was_sorted || may_sort && Box::pin(target.takes_sorted_rows(&context)).await;
    let (chunks, parsed) = mpsc::channel::<Chunk>(CHUNKS_WAITING_MAX);
    let name = name_of(&import.file);
    let shared = context.clone();
    let reader = tokio::task::spawn_blocking(move || reader::read(rows, from, sorts, &shared, &chunks, &name));
    load(&target, &context, &import, output, parsed, async { reader.await? }).await
}

/// The keyspace that is written.
struct Target {
    client: Client,
    described: Option<KeyspaceDescription>,
    evictions: EvictionCounter,
}

impl Target {
    async fn find(globals: &Globals) -> anyhow::Result<Target> {
        let client = client(globals, TIMEOUT_LONG)?;
        let name = &globals.keyspace;
        let (described, evictions) = tokio::join!(describe(&client, name), EvictionCounter::start(&client, name));
        Ok(Target { client, described, evictions })
    }

    fn value_bytes_max(&self) -> u64 {
        let spec = self.described.as_ref().and_then(|described| described.spec.as_ref());
        spec.map_or(VALUE_BYTES_CEILING as u64, |spec| spec.value_bytes_max)
    }

    /// Whether the keyspace is CP and empty. One that is in use gets small batches, which do not hold up its clients.
    async fn takes_sorted_rows(&self, context: &ImportContext) -> bool {
        if self.described.as_ref().is_none_or(is_leaderless) || !self.evictions.is_unbounded() {
            return false;
        }
        let scan = context.keyspace.scan().full_scan().keys_only().limit(1).level(ReadLevel::Local);
        let first_row = async { scan.await?.next().await };
        matches!(first_row.await, Ok(None)) && self.client.admin().require(Feature::IngestedRuns).await.is_ok()
    }

    fn context(
        &self,
        globals: &Globals,
        import: &Import,
        report: Report,
        checkpointer: Arc<Checkpointer>,
    ) -> Result<Arc<ImportContext>, Usage> {
        Ok(Arc::new(ImportContext {
            keyspace: self.client.keyspace(&globals.keyspace),
            grouping: ShardGrouping::of(self.described.as_ref()),
            report,
            checkpointer,
            clock: Clock::new(self.client.clone()),
            batch_rows: usize::from(import.batch.unwrap_or(BATCH_ROWS_DEFAULT)),
            mode: write_mode(&self.client, globals, import, self.described.as_ref())?,
            is_if_absent: import.if_absent,
            collection_permits: Semaphore::new(COLLECTION_REQUESTS_MAX),
            pacer: Pacer::default(),
        }))
    }
}

/// Stores the chunks, prints the summary and chooses the exit code. `reader` is the outcome of the task that sends the
/// chunks, which ends once their receiver is dropped.
async fn load(
    target: &Target,
    context: &Arc<ImportContext>,
    import: &Import,
    output: &Output,
    parsed: mpsc::Receiver<Chunk>,
    reader: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<ExitCode> {
    let checkpointer = &context.checkpointer;
    let mut lanes = Lanes::start(context, import.concurrency);
    let fed = feed(parsed, &mut lanes, context).await;
    let mut is_interrupted = matches!(fed, Ok(true));
    let sent = if is_interrupted {
        stop(lanes).await?
    } else {
        // The last rows may be large collections, which take a while.
        tokio::select! {
            sent = lanes.finish() => sent,
            signal = ctrl_c() => {
                signal.context("cannot listen for Ctrl-C")?;
                is_interrupted = true;
                Ok(())
            }
        }
    };
    let sent = fed.and(sent);
    let read = reader.await;
    let mut summary = context.report.finish();
    // Neither Ctrl-C nor a failed cluster waits for another request.
    let evictions =
        if !is_interrupted && sent.is_ok() { target.evictions.finish().await } else { Evictions::default() };
    summary.evicted = evictions.count;
    summary.print(output)?;
    if is_interrupted || sent.is_err() || read.is_err() {
        checkpointer.save();
        let completed = HumanCount(checkpointer.rows_done());
        if checkpointer.can_resume() && completed.0 > 0 {
            print_stderr(&format!("{completed} rows are done: repeat the command with --resume to continue"));
        } else if is_interrupted {
            print_stderr("interrupted: repeating the import is safe");
        }
    }
    sent?;
    read?;
    if is_interrupted {
        return Ok(ExitCode::from(INTERRUPTED));
    }
    checkpointer.remove()?;
    context.report.check_errors_file()?;
    // A scan of Redis may return a key twice.
    if from_redis::url_of(&import.file).is_none() && !import.allow_duplicates {
        summary.check_duplicates()?;
    }
    if let Some(problem) = evictions.problem.filter(|_| !import.lenient) {
        anyhow::bail!("{problem}, or accept that with --lenient");
    }
    let is_clean = checkpointer.completed().rejected == 0 || import.lenient;
    Ok(if is_clean { ExitCode::SUCCESS } else { ExitCode::from(LOCAL) })
}

/// The keyspace's description. If the lookup fails, the import continues and reports the error itself.
async fn describe(client: &Client, name: &str) -> Option<KeyspaceDescription> {
    let found = client.admin().keyspaces(&[name]).await;
    found.ok()?.into_iter().find(|keyspace| keyspace.name == name)
}

fn rule_of(described: Option<&KeyspaceDescription>) -> MergeRule {
    let name = described.and_then(merge_rule);
    MergeRule::ALL.into_iter().find(|rule| Some(rule.as_str()) == name).unwrap_or(MergeRule::Lww)
}

/// CP keyspaces take atomic batches. AP keyspaces take single writes, with a choice of acknowledgement level.
fn write_mode(
    client: &Client,
    globals: &Globals,
    import: &Import,
    described: Option<&KeyspaceDescription>,
) -> Result<WriteMode, Usage> {
    if import.if_absent && described.is_some_and(is_leaderless) {
        let name = &globals.keyspace;
        return Err(Usage(format!("--if-absent: {name} is an ap keyspace, which has no conditions: leave it out")));
    }
    let rule = rule_of(described);
    if rule == MergeRule::Typed {
        return Ok(WriteMode::typed(import.ack));
    }
    if rule != MergeRule::Lww && import.key.is_some() {
        return Err(Usage(format!(
            "--key: {} merges by {rule}, and takes only the lines of an export: import rows into a keyspace of mode \
             cp, or of mode ap that merges by lww or typed",
            globals.keyspace
        )));
    }
    if let Some(described) = described
        && rule != MergeRule::Lww
    {
        return Ok(WriteMode::crdt(client.keyspace(&globals.keyspace), described, import.ack));
    }
    match described.map(is_leaderless) {
        Some(false) if import.ack.is_some() => Err(Usage(format!(
            "--ack: {} is a cp keyspace, which acknowledges by a majority, always: leave it out",
            globals.keyspace
        ))),
        Some(false) => Ok(WriteMode::Batched),
        None if import.ack.is_none() => Ok(WriteMode::Batched),
        Some(true) | None => Ok(WriteMode::individual(import.ack)),
    }
}

/// The import's checkpointer and starting position.
fn open_checkpointer(
    globals: &Globals,
    import: &Import,
    file_bytes: Option<u64>,
    described: Option<&KeyspaceDescription>,
) -> anyhow::Result<(Arc<Checkpointer>, ImportPosition)> {
    let (Some(file_bytes), Some(described)) = (file_bytes, described) else {
        if import.resume {
            let name = &globals.keyspace;
            return Err(Usage(format!("--resume: could not look up keyspace {name}")).into());
        }
        return Ok((Arc::new(Checkpointer::begin(None, ImportPosition::default())), ImportPosition::default()));
    };
    let sidecar = Sidecar::beside(&import.file, &format!("{}.import", globals.keyspace));
    let scope = Scope { keyspace: globals.keyspace.clone(), keyspace_id: described.id, file_bytes };
    let mut from = ImportPosition::default();
    let mut sorted = None;
    if import.resume {
        (from, sorted) = Checkpointer::load(&sidecar, &scope)?;
        match sorted.as_ref().map_or(from.rows, |sorted| sorted.rows) {
            0 => print_stderr("no checkpoint to resume from: starting with the first row"),
            rows => print_stderr(&format!("resuming after {} rows", HumanCount(rows))),
        }
    }
    let checkpointer = Checkpointer::begin(Some((sidecar, scope)), from);
    checkpointer.inherit_unfinished();
    checkpointer.resume_sorted(sorted);
    if !import.resume {
        // An earlier import's position does not apply to this one.
        checkpointer.remove()?;
        checkpointer.save();
    }
    Ok((Arc::new(checkpointer), from))
}

/// Stores the sorted rows, and feeds the others to the lanes until the input ends or a lane fails. Returns `true` on
/// Ctrl-C.
async fn feed(
    mut parsed: mpsc::Receiver<Chunk>,
    lanes: &mut Lanes,
    context: &Arc<ImportContext>,
) -> anyhow::Result<bool> {
    let interrupted = ctrl_c();
    tokio::pin!(interrupted);
    loop {
        let taken = async {
            let Some(mut chunk) = parsed.recv().await else { return Ok(false) };
            if let Some(sorted) = chunk.sorted.take() {
                lanes.store_sorted(context, sorted).await?;
            }
            context.report.read(&chunk);
            anyhow::Ok(lanes.push(chunk.rows).await)
        };
        tokio::select! {
            // Check the signal first, however fast rows arrive.
            biased;
            signal = &mut interrupted => {
                signal.context("cannot listen for Ctrl-C")?;
                return Ok(true);
            }
            has_more = taken => {
                if !has_more? {
                    // Dropping the receiver unblocks a reader that is waiting to send its next chunk.
                    return Ok(false);
                }
            }
        }
    }
}

/// Waits for the requests in flight, unless Ctrl-C is pressed again.
async fn stop(lanes: Lanes) -> anyhow::Result<anyhow::Result<()>> {
    print_stderr("interrupted: waiting for requests in flight; press Ctrl-C again to stop now");
    tokio::select! {
        biased;
        signal = ctrl_c() => {
            signal.context("cannot listen for Ctrl-C")?;
            Ok(Ok(()))
        }
        outcome = lanes.stop() => Ok(outcome),
    }
}

/// The file's display name.
pub fn name_of(path: &Path) -> String {
    if path.as_os_str() == "-" { "stdin".to_owned() } else { path.display().to_string() }
}

/// Whether the summary is data (JSON) or a line for people.
fn is_json(output: &Output) -> bool {
    output.format == OutputFormat::Json
}
