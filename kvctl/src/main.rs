//! # kvctl: the command-line client
//!
//! ```text
//!   args ─▶ check (no flag is ignored) ─▶ command ─▶ library ─▶ stdout: data │ stderr: the rest │ exit code
//! ```
//!
//! **Invariant.** A write exits with 6 only if it certainly did not happen, and with 7 if it may have. The user manual
//! is `docs/reference/kvctl.md`.

mod args;
mod commands;
mod completion;
mod contexts;
mod credentials;
mod exit;
mod expiry;
mod output;
mod overwrite;
mod session;
mod shard_status;
mod trace;

use args::{Cli, Command, Globals, TransportArg};
use clap::{ArgMatches, CommandFactory as _};
use kvorum_client::{Client, ClientError, Options, Routing, Transport};
use output::Output;
use rustix::fs::{Access, access};
use std::{env, path::Path, process::ExitCode, sync::LazyLock, time::Duration};

/// Imports and restores allocate each row on one thread and free it on another, which is slow with glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const COMMIT: Option<&str> = option_env!("KVORUM_COMMIT");

/// With the commit, if that is known.
static VERSION: LazyLock<String> = LazyLock::new(|| match COMMIT {
    Some(commit) => format!("{} ({commit})", env!("CARGO_PKG_VERSION")),
    None => env!("CARGO_PKG_VERSION").to_owned(),
});

/// Default total timeout of one request.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// Default timeout of one request of a bulk command, and for a new keyspace to become ready. Allows for a busy cluster.
const TIMEOUT_LONG: Duration = Duration::from_secs(30);

fn main() -> ExitCode {
    if commands::lock::supervisor::is_requested() {
        return exit::code_of(commands::lock::supervisor::main(), false);
    }
    keep_temporary_files_on_disk();
    let words = commands::shell::launcher::arguments();
    if let [command, line] = &words[..]
        && command == completion::KEYSPACES
    {
        return exit::code_of(block_on(Box::pin(completion::print_keyspaces(&line.to_string_lossy()))), false);
    }
    let (mut cli, matches) = args::parse_words(&words).unwrap_or_else(|error| error.exit());
    // The statement decides which flags apply.
    if let Command::Query(query) = &mut cli.command
        && let Err(error) = query.read_stdin()
    {
        return exit::code_of(Err(error), false);
    }
    if let Err(problem) = args::refuse_unused(&cli, &matches) {
        Cli::command().error(clap::error::ErrorKind::ArgumentConflict, problem).exit();
    }
    let is_verbose = cli.globals.verbose;
    let outcome = block_on(trace::in_span(&matches, args::connects(&cli.command), Box::pin(run(cli, &matches))));
    exit::code_of(outcome, is_verbose)
}

/// A temporary file can be as large as the input, and many systems keep `/tmp` in memory.
fn keep_temporary_files_on_disk() {
    let directory = Path::new("/var/tmp");
    if env::var_os("TMPDIR").is_none() && access(directory, Access::WRITE_OK).is_ok() {
        tempfile::env::override_temp_dir(directory).expect("nothing else chooses the directory");
    }
}

fn block_on(command: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?.block_on(command)
}

async fn run(mut cli: Cli, matches: &ArgMatches) -> anyhow::Result<ExitCode> {
    if args::connects(&cli.command) {
        credentials::resolve(&mut cli, matches)?;
        // `doctor` lists them among its findings.
        if !matches!(cli.command, Command::Doctor(_)) {
            expiry::warn(&cli.globals.credentials, cli.globals.quiet);
        }
    } else if matches!(cli.command, Command::Backup(_)) {
        credentials::defer(&mut cli, matches)?;
    }
    let Cli { globals, command, .. } = cli;
    let is_keyspace_given = args::is_given(matches, "keyspace");
    let output = Output::new(globals.output, globals.quiet);
    match command {
        Command::Shell => commands::shell::run(&globals, matches),
        Command::Get(command) => commands::kv::get(&globals, &output, command.get, command.moment.at()).await,
        Command::Put(put) => commands::kv::put(&globals, &output, put).await,
        Command::Del(delete) => commands::kv::delete(&globals, &output, delete).await,
        Command::Cas(cas) => commands::kv::compare_and_set(&globals, &output, cas).await,
        Command::Incr(increment) if increment.is_update() => {
            commands::update::increment(&globals, &output, increment).await
        }
        Command::Update(update) => commands::update::run(&globals, &output, update).await,
        Command::Incr(increment) => commands::kv::increment(&globals, &output, increment).await,
        Command::Touch(touch) => commands::kv::touch(&globals, &output, touch).await,
        Command::Set(set) => commands::crdt::run(&globals, &output, set).await,
        Command::Scan(scan) => commands::scan::run(&globals, &output, scan).await,
        Command::History(history) => commands::history::run(&globals, &output, history).await,
        Command::Snapshot(command) => {
            Box::pin(commands::snapshot::run(&globals, &output, command, is_keyspace_given)).await
        }
        Command::Watch(watch) => commands::watch::run(&globals, &output, watch).await,
        Command::Consumer(command) => {
            Box::pin(commands::consumer::run(&globals, &output, command, is_keyspace_given)).await
        }
        Command::Batch(batch) => commands::batch::run(&globals, &output, batch).await,
        Command::Txn(txn) => commands::txn::run(&globals, &output, txn, is_keyspace_given).await,
        Command::Lease(lease) => commands::lease::run(&globals, &output, lease).await,
        Command::Lock(lock) => commands::lock::lock(&globals, &output, lock).await,
        Command::Elect(elect) => commands::lock::elect(&globals, &output, elect).await,
        Command::Import(import) => commands::import::run(&globals, &output, import).await,
        Command::Export(export) => Box::pin(commands::export::run(&globals, &output, export)).await,
        Command::Backup(backup) => Box::pin(commands::backup::run(&globals, &output, backup, is_keyspace_given)).await,
        Command::Aggregate(aggregate) => commands::analytics::aggregate(&globals, &output, &aggregate).await,
        Command::Query(query) => commands::analytics::query(globals, &output, &query, is_keyspace_given).await,
        Command::Correlate(correlate) => commands::analytics::correlate(&globals, &output, &correlate).await,
        Command::Keyspace(keyspace) => Box::pin(commands::keyspace::run(&globals, &output, keyspace)).await,
        Command::Index(command) => Box::pin(commands::index::run(&globals, &output, command)).await,
        Command::ClusterFile(command) => Box::pin(commands::cluster_file::run(&globals, &output, command)).await,
        Command::Node(node) => commands::node::run(&globals, &output, node).await,
        Command::Shard(shard) => commands::shard::run(&globals, &output, shard, is_keyspace_given).await,
        Command::Operator(operator) => commands::operator::run(&globals, &output, operator).await,
        Command::Recover(command) => commands::recover::run(&globals, &output, command).await,
        Command::Repair(command) => commands::repair::run(&globals, &output, command).await,
        Command::Scrub(args) => commands::scrub::run(&globals, &output, &args).await,
        Command::Cache(commands::cache::Cache::Stats) => {
            commands::cache::stats(&globals, &output, is_keyspace_given).await
        }
        Command::Top(top) => commands::top::run(&globals, &output, top).await,
        Command::Doctor(doctor) => commands::doctor::run(&globals, &output, doctor).await,
        Command::Workers(workers) => commands::node::workers(&globals, &output, workers).await,
        Command::Status(status) => commands::cluster::status::status(&globals, &output, status).await,
        Command::Cluster(command) => {
            Box::pin(commands::cluster::run(&globals, &output, command, is_keyspace_given)).await
        }
        Command::Auth(auth) => {
            let keyspace = if is_keyspace_given { Some(globals.keyspace.as_str()) } else { None };
            commands::auth::run(&globals, &output, auth, keyspace).await
        }
        Command::Quota(quota) => commands::auth::quota(&globals, &output, quota).await,
        Command::Audit(audit) => commands::audit::run(&output, audit),
        Command::Cert(cert) => commands::cert::run(&output, cert),
        Command::Context(context) => commands::context::run(&globals, &output, context, matches),
        Command::Completions { shell } => completion::print_script(&output, shell),
        Command::Manual { directory } => output::write_manual(&directory),
        Command::Version => output.version(),
    }
}

/// Creates a client for the command line's endpoints, without connecting.
fn client(globals: &Globals, timeout_default: Duration) -> Result<Client, ClientError> {
    client_of(globals, globals.endpoints.clone(), timeout_default)
}

/// As [`client`], for other endpoints.
fn client_of(globals: &Globals, endpoints: Vec<String>, timeout_default: Duration) -> Result<Client, ClientError> {
    let timeout = globals.timeout.unwrap_or(timeout_default);
    let traceparent = trace::traceparent();
    let transport = match globals.transport {
        Some(TransportArg::Unary) => Transport::Unary,
        Some(TransportArg::Stream) => Transport::Stream,
        None => Transport::default(),
    };
    let options = Options { timeout, traceparent, transport, ..Options::default() };
    let routing = if globals.via.is_some() { Routing::Endpoints } else { Routing::Auto };
    let client = Client::new_secure(endpoints, options, globals.security.clone())?.with_routing(routing).with_streams();
    match globals.zone.as_deref() {
        None | Some("") => Ok(client),
        Some(zone) => Ok(client.with_zone(zone)),
    }
}
