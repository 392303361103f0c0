//! `kvctl watch`: prints the changes to a key or prefix as they happen.

use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat, parse},
    client,
    exit::{self, Usage, print_stderr},
    output::{Output, Stdout, bytes_json, collection, escaped},
};
use anyhow::Context as _;
use clap::{ArgGroup, Args};
use futures::{FutureExt as _, TryStreamExt as _};
use kvorum_api::{snapshot::time_text, units};
use kvorum_client::{
    ClientError, Entry,
    watch::{Change, Event, Image, Resolved, Start, Transaction, WatchError, WatchEvents},
};
use serde_json::{Value, json};
use std::{ffi::OsString, fs::File, io::Read as _, process::ExitCode, time::Duration};
use tokio::signal::unix::{SignalKind, signal};

const CURSOR_FILE_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("keys").required(true).args(["key", "prefix"])))]
pub struct Watch {
    /// The key to watch
    key: Option<OsString>,
    /// Watch every key that starts with this; '' matches all
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Where to start: now, begin (the oldest change that is kept), the cursor of an earlier watch, or @FILE with one
    #[arg(long, value_name = "now|begin|CURSOR", default_value = "now")]
    from: String,
    /// Start with the current rows, then follow their changes without a gap
    #[arg(long)]
    initial: bool,
    /// Also print what each change replaced
    #[arg(long)]
    prev: bool,
    /// Go on when a replayed change lacks its value or previous value, and mark it as not kept
    #[arg(long)]
    allow_missing_values: bool,
    /// Print the changes of all shards in version order, with a `commit` line after each transaction
    #[arg(long)]
    transactions: bool,
    /// How often to print the time up to which nothing is missing; 0s for never [default: 1s]
    #[arg(long, value_name = "TIME", requires = "transactions", value_parser = units::duration)]
    resolved_every: Option<Duration>,
    /// Stop after so many changes, or initial rows and transactions; 0 prints only the cursor
    #[arg(long, value_name = "N")]
    count: Option<u64>,
}

pub async fn run(globals: &Globals, output: &Output, args: Watch) -> anyhow::Result<ExitCode> {
    if args.prev && output.format == OutputFormat::Raw {
        return Err(Usage("-o raw prints only keys and values: use --prev with -o table or -o json".to_owned()).into());
    }
    if args.transactions && output.format == OutputFormat::Raw {
        let text = "-o raw cannot mark where a transaction ends: use --transactions with -o table or -o json";
        return Err(Usage(text.to_owned()).into());
    }
    let start = start_of(&args.from)?;
    let note = |text: &str| {
        if !output.quiet {
            print_stderr(text);
        }
    };
    if args.initial && matches!(start, Start::Cursor(_)) {
        note("note: with a cursor, --initial prints only the initial rows that its watch had not printed yet");
    }
    let keyspace = client(globals, TIMEOUT_DEFAULT)?.keyspace(&globals.keyspace);
    let mut watch = match args.prefix {
        Some(prefix) => keyspace.watch_prefix(parse::key(prefix)),
        None => keyspace.watch(parse::key(args.key.unwrap_or_default())),
    }
    .from(start);
    if args.initial {
        watch = watch.initial();
    }
    if args.prev {
        watch = watch.previous();
    }
    if args.allow_missing_values {
        watch = watch.allow_missing_values();
    }
    let mut stream: Box<dyn WatchEvents> = match (args.transactions, args.resolved_every) {
        (false, _) => Box::new(watch.await.map_err(explain)?),
        (true, None) => Box::new(watch.transactions().await.map_err(explain)?),
        (true, Some(every)) => Box::new(watch.transactions().resolved_every(every).await.map_err(explain)?),
    };
    if stream.is_history_trimmed() {
        print_stderr("warning: older changes are no longer kept; starting with the oldest that is");
    }
    if args.count == Some(0) {
        let cursor = stream.cursor().to_string();
        output.line(&if output.format == OutputFormat::Json {
            json!({ "cursor": cursor }).to_string()
        } else {
            cursor
        })?;
        return Ok(ExitCode::SUCCESS);
    }
    note(&format!("watching {}", globals.keyspace));
    let mut printer = Printer { stdout: Stdout::new(), output, prev: args.prev };
    let followed = printer.follow(&mut stream, args.count.unwrap_or(u64::MAX)).await;
    printer.stdout.flush()?;
    // After another error the cursor is unusable, or past events that were not printed.
    if followed.as_ref().err().is_none_or(|error| error.is::<ClientError>()) {
        note(&format!("resume with --from {}", stream.cursor()));
    }
    followed
}

/// A cursor of many shards can be too long for an argument, so it may come from a file.
fn start_of(from: &str) -> anyhow::Result<Start> {
    let mut text = String::new();
    match from.strip_prefix('@') {
        Some(path) => File::open(path)
            .and_then(|file| file.take(CURSOR_FILE_BYTES_MAX).read_to_string(&mut text))
            .map(drop)
            .with_context(|| format!("--from: cannot read {}", escaped(path.as_bytes())))?,
        None => text.push_str(from),
    }
    let start = text.trim_start_matches('\u{feff}').trim().parse();
    Ok(start.map_err(|error| Usage(format!("--from takes now, begin or a cursor; {error}")))?)
}

/// Gives each kind of error its exit code, and names the flags that get past it.
fn explain(error: WatchError) -> anyhow::Error {
    match error {
        WatchError::Client(error) => error.into(),
        WatchError::Truncated { ref oldest, .. } => {
            exit::NotFound(format!("{error}\nhint: use --initial without --from, or --from {oldest}")).into()
        }
        WatchError::ValueNotKept { .. } => {
            exit::NotFound(format!("{error}\nhint: use --initial without --from, or --allow-missing-values")).into()
        }
        error => Usage(error.to_string()).into(),
    }
}

struct Printer<'a> {
    stdout: Stdout,
    output: &'a Output,
    prev: bool,
}

impl Printer<'_> {
    async fn follow(&mut self, stream: &mut Box<dyn WatchEvents>, mut left: u64) -> anyhow::Result<ExitCode> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        while left > 0 {
            let mut next = async || {
                tokio::select! {
                    biased;
                    _ = interrupt.recv() => None,
                    _ = terminate.recv() => None,
                    event = stream.try_next() => Some(event),
                }
            };
            // Output is flushed only when nothing is waiting, so that a burst is written in large pieces.
            let ready = next().now_or_never();
            let event = match ready {
                Some(event) => event,
                None => {
                    self.stdout.flush()?;
                    next().await
                }
            };
            if let Some(Err(WatchError::ValueNotKept { .. })) = event {
                self.stdout.flush()?;
                print_stderr(&format!("the watch stops at --from {}", stream.cursor()));
            }
            match event.transpose().map_err(explain)? {
                None => return Ok(ExitCode::from(exit::INTERRUPTED)),
                Some(None) => break,
                Some(Some(Event::Change(change))) => {
                    self.print(&change, true)?;
                    left -= 1;
                }
                Some(Some(Event::Transaction(transaction))) => {
                    self.print_transaction(&transaction)?;
                    left -= 1;
                }
                Some(Some(Event::Resolved(resolved))) => self.print_resolved(&resolved)?,
                Some(Some(Event::SnapshotDone)) if !self.output.quiet => {
                    self.stdout.flush()?;
                    print_stderr("all initial rows are printed; following changes");
                }
                Some(Some(Event::Stalled(shard, failure))) => {
                    print_stderr(&format!("warning: shard {shard} cannot be followed, still trying: {failure}"));
                }
                Some(Some(_)) => {}
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    fn print_transaction(&mut self, transaction: &Transaction) -> anyhow::Result<()> {
        let Transaction { version, id, changes, cursor, .. } = transaction;
        for change in changes {
            self.print(change, false)?;
        }
        let line = if self.output.format == OutputFormat::Json {
            let mut document = json!({
                "kind": "commit",
                "version": version.to_string(),
                "changes": changes.len(),
                "cursor": cursor.to_string(),
            });
            if !id.is_empty() {
                document["transaction"] = json!(id);
            }
            format!("{document}\n")
        } else if id.is_empty() {
            format!("commit\t{version}\n")
        } else {
            format!("commit\t{version}\ttransaction {id}\n")
        };
        self.stdout.write(line.as_bytes())
    }

    fn print_resolved(&mut self, resolved: &Resolved) -> anyhow::Result<()> {
        let time = time_text(resolved.time_ms);
        let line = if self.output.format == OutputFormat::Json {
            let cursor = resolved.cursor.to_string();
            format!("{}\n", json!({ "kind": "resolved", "time": time, "time_ms": resolved.time_ms, "cursor": cursor }))
        } else {
            format!("resolved\t{time}\n")
        };
        self.stdout.write(line.as_bytes())
    }

    /// Unless the change `is_alone`, the `commit` line that follows has the cursor.
    fn print(&mut self, change: &Change, is_alone: bool) -> anyhow::Result<()> {
        let mut line = match self.output.format {
            OutputFormat::Json => change_json(change, is_alone).to_string().into_bytes(),
            OutputFormat::Raw => match change.entry.entry() {
                Some(entry) if collection::whole_value(entry).is_some() => {
                    [&change.key[..], b"\t", &values(entry).join(&b'\t')].concat()
                }
                _ => change.key.to_vec(),
            },
            OutputFormat::Table => {
                let previous = if self.prev { format!("\t{}", image_text(&change.previous)) } else { String::new() };
                let mut line =
                    format!("{}\t{}\t{}{previous}", change.kind, escaped(&change.key), image_text(&change.entry));
                if is_alone && !change.transaction.is_empty() {
                    line.push_str(&format!("\ttransaction {}", escaped(change.transaction.as_bytes())));
                }
                line.trim_end_matches('\t').as_bytes().to_vec()
            }
        };
        // In one write, so that the buffer is never flushed in the middle of a line.
        line.push(b'\n');
        self.stdout.write(&line)
    }
}

/// The value, or the siblings or elements.
fn values(entry: &Entry) -> Vec<&[u8]> {
    if collection::has_several_values(entry) {
        entry.values.iter().map(|value| &value[..]).collect()
    } else {
        vec![&entry.value[..]]
    }
}

fn image_text(image: &Image) -> String {
    match image {
        Image::Present(entry) if entry.collection().is_some() => collection::value_text(entry),
        Image::Present(entry) => values(entry).into_iter().map(escaped).collect::<Vec<_>>().join(" | "),
        Image::NotKept => "(not kept)".to_owned(),
        _ => String::new(),
    }
}

fn change_json(change: &Change, with_cursor: bool) -> Value {
    let entry = change.entry.entry();
    let mut document = json!({
        "kind": change.kind.to_string(),
        "key": bytes_json(&change.key),
        "value": null,
        "previous": null,
        "version": change.version.to_string(),
        "expires_ms": entry.and_then(|entry| entry.expires_ms),
        "initial": change.is_initial,
    });
    if let Some(touch) = change.touch {
        document["touch"] = touch.to_string().into();
    }
    if let Some(entry) = entry {
        collection::add_value(&mut document, ["collection", "value"], entry);
    }
    if let Some(previous) = change.previous.entry() {
        collection::add_value(&mut document, ["previous_collection", "previous"], previous);
    }
    if with_cursor {
        document["cursor"] = json!(change.cursor.to_string());
    }
    if !change.principal.is_empty() {
        document["principal"] = json!(change.principal);
    }
    if !change.transaction.is_empty() {
        document["transaction"] = json!(change.transaction);
    }
    for (image, values, not_kept) in
        [(&change.entry, "values", "value_not_kept"), (&change.previous, "previous_values", "previous_not_kept")]
    {
        match image {
            Image::NotKept => document[not_kept] = json!(true),
            Image::Present(entry) if collection::has_several_values(entry) => {
                document[values] = entry.values.iter().map(|value| bytes_json(value)).collect();
            }
            _ => {}
        }
    }
    document
}
