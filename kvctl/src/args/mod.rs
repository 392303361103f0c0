//! The command line, modelled on etcdctl and kubectl.
//!
//! **Invariant.** A flag that a command would not use is rejected, not ignored ([`refuse_unused`]).

mod analytics;
mod backup;
mod cluster;
mod cluster_file;
mod consumer;
mod data;
mod files;
#[cfg(test)]
pub(crate) mod fuzz;
mod help;
mod moment;
mod operator;
pub(crate) mod parse;
pub(crate) mod partial;
mod reading;
mod recover;
mod repair;
mod restore;
pub(crate) mod security;

use crate::commands::{
    lock::{Elect, LockArgs},
    snapshot::SnapshotCommand,
};
pub use analytics::{
    Aggregate, Correlate, Distribution, Execution, Kernel, Measure, Query, ResultFormat, STATEMENT_BYTES_MAX,
    SeriesOrder,
};
pub use backup::{Backup, BackupLocation, CreateBackup, PruneBackups};
use clap::{
    ArgMatches, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum,
    error::{ContextKind, ContextValue, ErrorKind},
    parser::ValueSource,
};
pub use cluster::{Cluster, ClusterEvents, ClusterStatus, RollingRestart, UpdatePods, Upgrade};
pub use cluster_file::{Apply, ClusterFileCommand, Diff, PlanFlags};
pub use consumer::{Consumer, CreateConsumer, RunConsumer, consumer_name};
pub use data::{
    Batch, CompareAndSet, Delete, Element, Get, GetCommand, If, Increment, Put, Scan, SetCommand, Touch, Update,
};
pub use files::{Export, Import};
use kvorum_analytics::query::{Statement, Table};
use kvorum_client::{ReadLevel, RequestId, Security};
pub use moment::Moment;
pub use operator::{
    Alter, ConvertKeyspace, Create, Drain, DropKeyspace, Keyspace, KeyspaceFlags, MoveReplica, Node, Operator,
    OperatorList, PurgeKeyspace, Shard, ShardName, SplitShard, Transfer, UndropKeyspace, Workers,
};
pub use reading::Reading;
pub use recover::{Execute, Recover};
pub use repair::{Repair, RepairStart, RepairStatus};
pub use restore::RestoreBackup;
use security::{Auth, CREDENTIAL_FLAGS, Context, Token};
use std::{ffi::OsStr, path::PathBuf, time::Duration};

/// Command-line client for a Kvorum cluster.
#[derive(Debug, Parser)]
#[command(name = "kvctl", version = crate::VERSION.as_str(), long_about = None, after_help = EXIT_CODES)]
pub struct Cli {
    /// Use the endpoints and credentials of this context; write it before the command [default: the current one]
    // Not global, because `put` and `del` have a `--context` of their own.
    #[arg(long = "context", value_name = "NAME", env = "KVCTL_CONTEXT")]
    pub context_name: Option<String>,
    #[command(flatten)]
    pub globals: Globals,
    #[command(subcommand)]
    pub command: Command,
}

const UNUSED_BY_FILES: &[&str] = &["level", "request_id", "keyspace", "endpoints", "timeout", "session", "transport"];

const EXIT_CODES: &str = "Exit codes: 0 ok, 1 local error or rejected rows, 2 usage, 3 not found, 4 condition failed, \
5 conflict, 6 unavailable and not applied, 7 outcome unknown, 8 denied, 9 throttled, 130 interrupted.";

#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Globals {
    /// The keyspace
    #[arg(short, long, global = true, value_name = "NAME", env = "KVCTL_KEYSPACE", default_value = "default")]
    pub keyspace: String,
    /// Seed nodes as host:port, separated by commas; the rest are discovered through them
    #[arg(
        short,
        long,
        global = true,
        value_name = "LIST",
        env = "KVCTL_ENDPOINTS",
        value_delimiter = ',',
        default_value = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"
    )]
    pub endpoints: Vec<String>,
    /// Send reads and writes only to this node or load balancer, which forwards them if it must
    #[arg(long, global = true, value_name = "HOST:PORT")]
    pub via: Option<String>,
    /// How fresh a read must be: linearizable, session, bounded(500ms), local, one, local_quorum, quorum, all
    /// [default: the keyspace's]
    #[arg(long, global = true, value_name = "LEVEL", value_parser = parse::level)]
    pub level: Option<ReadLevel>,
    /// Whether `level` was given as `local_quorum`. Set by [`parse_words`].
    #[arg(skip)]
    pub is_local_quorum: bool,
    /// Prefer the nodes of this zone, and count its replicas for local_quorum [default: that of the first endpoint
    /// to answer]
    #[arg(long, global = true, value_name = "ZONE", env = "KVCTL_ZONE")]
    pub zone: Option<String>,
    /// Total timeout of one request over all attempts: 300ms, 5s, 2m [default: 5s; import, export, apply, keyspace
    /// create and convert, shard split, snapshot create, consumer create and reset: 30s; aggregate: as long as the
    /// nodes work]
    #[arg(long, global = true, value_name = "TIME", value_parser = parse::duration)]
    pub timeout: Option<Duration>,
    /// Output format
    #[arg(short, long, global = true, value_enum, value_name = "FORM", default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
    /// Retry a write with an unknown outcome, using its original id; it is applied at most once
    #[arg(long, global = true, value_name = "ID")]
    pub request_id: Option<RequestId>,
    /// Load and save a session in this file, so that reads on any node reflect its earlier reads and writes
    #[arg(long, global = true, value_name = "FILE")]
    pub session: Option<PathBuf>,
    /// How requests are sent [default: stream]
    #[arg(long, global = true, value_enum, value_name = "WAY")]
    pub transport: Option<TransportArg>,
    /// Print no receipts or progress on stderr; warnings and errors are still printed
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// After an error, also list the attempts: what each node answered
    #[arg(long, global = true)]
    pub verbose: bool,
    #[command(flatten)]
    pub credentials: security::Credentials,
    /// Set by [`crate::credentials::resolve`].
    #[arg(skip)]
    pub security: Security,
    /// Set by [`crate::credentials::resolve`] or [`crate::credentials::defer`].
    #[arg(skip)]
    pub source: Option<crate::credentials::Source>,
}

impl Globals {
    /// The level to set on a read. `local_quorum` is set on its handle instead, by [`crate::session::with_level`].
    pub fn request_level(&self) -> Option<ReadLevel> {
        if self.is_local_quorum { None } else { self.level }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// For people: text on stdout, receipts on stderr
    Table,
    /// For programs: everything, with the receipt
    Json,
    /// Bytes of keys and values, nothing else
    Raw,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TransportArg {
    /// One gRPC call per request
    Unary,
    /// Requests batched into frames on one stream
    Stream,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run commands and SQL at a prompt with history and completion, or from stdin
    Shell,
    /// Read one key
    Get(GetCommand),
    /// Store a value
    Put(Put),
    /// Remove a key, a prefix or a range; succeeds if nothing matches
    Del(Delete),
    /// Store NEW only if the key holds OLD
    Cas(CompareAndSet),
    /// Add to a number; an absent key counts from 0
    Incr(Increment),
    /// Change fields of a JSON value, if conditions on its fields hold (cp)
    Update(Update),
    /// Change when a key expires, and keep its value
    Touch(Touch),
    /// Add, remove and list set elements (ap keyspaces with merge rule set)
    #[command(subcommand)]
    Set(SetCommand),
    /// List keys and values; in key order unless the keyspace is sharded by hash
    Scan(Scan),
    /// List the versions of a key that its keyspace's history keeps
    History(crate::commands::history::History),
    /// Create, list, renew and release snapshots: one moment of cp keyspaces, for reads with --at
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Print the changes to a key or prefix as they happen
    Watch(crate::commands::watch::Watch),
    /// Deliver the changes of a keyspace reliably, to programs or to a sink
    #[command(subcommand)]
    Consumer(Consumer),
    /// Apply an atomic batch of operations from JSON Lines
    Batch(Batch),
    /// Apply a transaction across shards and keyspaces from JSON Lines, or list the pending ones
    Txn(crate::commands::txn::Txn),
    /// Grant, keep alive, revoke and list leases; the keys of a lease are deleted when it ends
    #[command(subcommand)]
    Lease(crate::commands::lease::LeaseCommand),
    /// Run a command while holding a lock
    Lock(LockArgs),
    /// Campaign in a leader election, or show its leader
    Elect(Elect),
    /// Load CSV, TSV, JSON or Parquet with each row as one JSON value, what `export` wrote, or a running Redis
    Import(Import),
    /// Write keys and values as JSON Lines that `import` can load
    Export(Export),
    /// Create, list, verify, prune and restore backups
    #[command(subcommand)]
    Backup(Backup),
    /// Counts, sums, averages and quantiles, by groups, over a keyspace of JSON values or a file
    Aggregate(Aggregate),
    /// Run one SQL SELECT or DESCRIBE over a keyspace of JSON values or a file
    Query(Query),
    /// Compute a correlation matrix of the columns of a keyspace or a file
    Correlate(Correlate),
    /// Create, describe, alter, convert, drop keyspaces
    #[command(subcommand)]
    Keyspace(Keyspace),
    /// Create, list and drop indexes on JSON fields, which queries use for `=` and `IN`
    #[command(subcommand)]
    Index(crate::commands::index::IndexCommand),
    #[command(flatten)]
    ClusterFile(ClusterFileCommand),
    /// List, add, drain and remove nodes
    #[command(subcommand)]
    Node(Node),
    /// List, split and move shards, and transfer leaders
    #[command(subcommand)]
    Shard(Shard),
    /// List and cancel operators: splits, replica moves and leader transfers
    #[command(subcommand)]
    Operator(Operator),
    /// Recover from the permanent loss of a majority of nodes (may lose data)
    #[command(subcommand)]
    Recover(Recover),
    /// Check and repair the replicas of ap keyspaces
    #[command(subcommand)]
    Repair(Repair),
    /// Verify the checksums of the table files on every node
    Scrub(crate::commands::scrub::Scrub),
    /// The row cache of the nodes
    #[command(subcommand)]
    Cache(crate::commands::cache::Cache),
    /// Show background workers, their run counts and last errors
    Workers(Workers),
    /// Cluster status, events, upgrades and rolling restarts
    #[command(subcommand)]
    Cluster(Cluster),
    /// Short for `cluster status`
    Status(ClusterStatus),
    /// Watch nodes, keyspaces, request rates, latency and moves
    Top(crate::commands::top::Top),
    /// List what is wrong or risky in the cluster, and how to fix it
    Doctor(crate::commands::doctor::Doctor),
    /// Access control: users, roles, grants and tokens
    #[command(subcommand)]
    Auth(Auth),
    /// Limit the size of keyspaces and the request rate of users
    #[command(subcommand)]
    Quota(security::Quota),
    /// Verify an audit log
    #[command(subcommand)]
    Audit(security::Audit),
    /// Make the certificates and configuration of a secure cluster
    #[command(subcommand)]
    Cert(security::Cert),
    /// Save and select the endpoints and credentials of clusters
    #[command(subcommand)]
    Context(Context),
    /// Print a completion script for a shell
    Completions { shell: clap_complete::Shell },
    /// Write the manual pages of all commands into a directory
    Manual { directory: PathBuf },
    /// Print the version
    Version,
}

/// All commands, each with the global flags.
pub fn definition() -> clap::Command {
    let mut root = Cli::command();
    root.build();
    root
}

/// Parses the words after the program's name.
pub fn parse_words(words: &[impl AsRef<OsStr>]) -> Result<(Cli, ArgMatches), clap::Error> {
    let mut line = vec![OsStr::new("kvctl")];
    for word in words {
        line.push(word.as_ref());
    }
    let parsed = help::grouped(Cli::command()).try_get_matches_from(&line);
    let matches = parsed.map_err(|error| suggest_put(error, &line[1..]))?;
    let mut cli = Cli::from_arg_matches(&matches)?;
    cli.globals.is_local_quorum = matches.get_raw("level").into_iter().flatten().any(|it| it == parse::LOCAL_QUORUM);
    Ok((cli, matches))
}

/// Users of Redis expect `set KEY VALUE` to store a value.
fn suggest_put(mut error: clap::Error, words: &[&OsStr]) -> clap::Error {
    let words: Vec<String> = words.iter().map(|word| word.to_string_lossy().to_lowercase()).collect();
    if error.kind() == ErrorKind::InvalidSubcommand && partial::PartialLine::read(&definition(), &words).path == ["set"]
    {
        let tip = "to store a value, use `kvctl put KEY VALUE`; `set` has add, remove and list, for set elements";
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// The global flags that a command does not use.
fn unused(command: &Command) -> &'static [&'static str] {
    match command {
        Command::Shell | Command::Get(_) | Command::Set(SetCommand::List(_)) => &["request_id"],
        // AP writes are not deduplicated.
        Command::Set(SetCommand::Add(_) | SetCommand::Remove(_)) => &["level", "request_id"],
        // A scan has its own stream, whatever the transport.
        Command::Scan(_) => &["request_id", "transport"],
        Command::Del(delete) if delete.key.is_none() => &["level", "request_id"],
        Command::Put(Put { lease: Some(_), .. }) | Command::Update(_) => &["level", "transport"],
        Command::Incr(increment) if increment.is_update() => &["level", "transport"],
        Command::Put(_)
        | Command::Del(_)
        | Command::Cas(_)
        | Command::Incr(_)
        | Command::Touch(_)
        | Command::Batch(_) => &["level"],
        Command::Txn(txn) if !txn.is_list() => &["level", "transport"],
        Command::Lock(LockArgs { holding, .. }) | Command::Elect(Elect { holding, .. })
            if !holding.command.is_empty() =>
        {
            &["level", "request_id", "session", "transport", "output"]
        }
        Command::Watch(_) | Command::Txn(_) | Command::Lease(_) | Command::Lock(_) | Command::Elect(_) => {
            &["level", "request_id", "session", "transport"]
        }
        Command::Consumer(Consumer::Create(_) | Consumer::List) => &["level", "request_id", "session", "transport"],
        Command::Consumer(Consumer::Run(_)) => &["level", "request_id", "keyspace", "session", "transport", "output"],
        Command::Import(_) => &["level", "request_id", "session"],
        Command::Export(_) => &["request_id", "session", "transport"],
        Command::Backup(Backup::List(_) | Backup::Verify(_)) => {
            &["level", "request_id", "keyspace", "endpoints", "session", "transport"]
        }
        Command::Shard(Shard::List { .. } | Shard::Hot { .. })
        | Command::History(_)
        | Command::Snapshot(SnapshotCommand::Create { .. } | SnapshotCommand::List(_))
        | Command::Backup(Backup::Create(_) | Backup::Restore(_))
        | Command::Cache(_)
        | Command::Cluster(Cluster::Events(_))
        | Command::Auth(Auth::CanI(_) | Auth::Grant(_) | Auth::Revoke(_) | Auth::Token(Token::Create(_))) => {
            &["level", "request_id", "session", "transport"]
        }
        Command::Context(Context::Set { .. }) => {
            &["level", "request_id", "keyspace", "timeout", "session", "transport", "context_name"]
        }
        Command::Context(_) | Command::Cert(_) | Command::Audit(_) => UNUSED_BY_FILES,
        Command::Auth(_)
        | Command::Backup(Backup::Prune(_))
        | Command::Snapshot(_)
        | Command::Quota(_)
        | Command::Cluster(_)
        | Command::Status(_)
        | Command::Top(_)
        | Command::Doctor(_)
        | Command::Keyspace(_)
        | Command::Index(_)
        | Command::Consumer(_)
        | Command::ClusterFile(_)
        | Command::Node(_)
        | Command::Operator(_)
        | Command::Recover(_)
        | Command::Repair(_)
        | Command::Scrub(_)
        | Command::Shard(Shard::Describe { .. } | Shard::Move(_) | Shard::Split(_))
        | Command::Shard(Shard::TransferLeader(_) | Shard::UnpinLeader { .. })
        | Command::Workers(_) => &["level", "request_id", "keyspace", "session", "transport"],
        Command::Aggregate(Aggregate { from: Some(_), .. }) | Command::Correlate(Correlate { from: Some(_), .. }) => {
            UNUSED_BY_FILES
        }
        Command::Query(query)
            if Statement::outline(&query.statement).is_ok_and(|it| matches!(it.table, Some(Table::File(_)))) =>
        {
            UNUSED_BY_FILES
        }
        Command::Aggregate(_) | Command::Query(_) | Command::Correlate(_) => &["request_id", "transport"],
        Command::Completions { .. } | Command::Manual { .. } => {
            &["level", "request_id", "keyspace", "endpoints", "timeout", "output", "quiet", "session", "transport"]
        }
        Command::Version => {
            &["level", "request_id", "keyspace", "endpoints", "timeout", "quiet", "session", "transport"]
        }
    }
}

/// Whether the command needs a cluster.
pub fn connects(command: &Command) -> bool {
    !unused(command).contains(&"endpoints")
        && !matches!(command, Command::Context(_) | Command::Backup(Backup::Prune(_)))
}

/// Whether any one node can serve the command.
fn can_be_forwarded(command: &Command) -> bool {
    use Command::{Batch, Cas, Del, Get, Incr, Put, Scan, Set, Shell, Touch};
    matches!(command, Shell | Get(_) | Put(_) | Del(_) | Cas(_) | Incr(_) | Touch(_) | Set(_) | Scan(_) | Batch(_))
}

/// Whether a global flag appears anywhere on the command line. Defaults and the environment do not count.
pub fn is_given(matches: &ArgMatches, flag: &str) -> bool {
    // clap records a global flag where it was written: before the command, after it, or after its subcommand.
    std::iter::successors(Some(matches), |place| place.subcommand().map(|(_, inner)| inner))
        .any(|place| place.ids().any(|id| id == flag) && place.value_source(flag) == Some(ValueSource::CommandLine))
}

/// Rejects flags that the command would ignore.
pub fn refuse_unused(cli: &Cli, matches: &ArgMatches) -> Result<(), String> {
    let name = match matches.subcommand() {
        Some((group @ ("backup" | "consumer"), inner)) => {
            format!("{group} {}", inner.subcommand_name().unwrap_or_default())
        }
        _ => matches.subcommand_name().unwrap_or_default().to_owned(),
    };
    let unused = unused(&cli.command);
    let credentials = if unused.contains(&"endpoints") { CREDENTIAL_FLAGS } else { &[] };
    // One context serves all the backup commands of a runbook.
    let is_allowed = |flag: &str| flag == "context_name" && matches!(cli.command, Command::Backup(_));
    if let Some(flag) = unused.iter().chain(credentials).find(|flag| is_given(matches, flag) && !is_allowed(flag)) {
        let flag = flag.trim_end_matches("_name").replace('_', "-");
        return Err(format!("`kvctl {name}` has no use for --{flag}: leave it out"));
    }
    if cli.globals.via.is_some() && !can_be_forwarded(&cli.command) {
        return Err(format!("`kvctl {name}` has no use for --via: leave it out, or use --endpoints"));
    }
    if cli.globals.via.is_some() && is_given(matches, "endpoints") {
        return Err("--via replaces --endpoints: keep one".to_owned());
    }
    if is_given(matches, "zone") && !connects(&cli.command) {
        return Err(format!("`kvctl {name}` has no use for --zone: leave it out"));
    }
    if cli.globals.verbose && !connects(&cli.command) {
        return Err(format!("`kvctl {name}` has no use for --verbose: leave it out"));
    }
    if cli.globals.level == Some(ReadLevel::Session) && cli.globals.session.is_none() {
        return Err("--level session needs --session FILE to track earlier reads and writes".to_owned());
    }
    let is_raw = cli.globals.output == OutputFormat::Raw;
    let has_no_bytes = |command: &Command| {
        matches!(
            command,
            Command::Batch(_)
                | Command::History(_)
                | Command::Snapshot(_)
                | Command::Lease(_)
                | Command::Import(_)
                | Command::Export(_)
                | Command::Backup(_)
                | Command::Aggregate(_)
                | Command::Query(_)
                | Command::Correlate(_)
                | Command::Cluster(_)
                | Command::Status(_)
                | Command::Top(_)
                | Command::Doctor(_)
                | Command::Keyspace(_)
                | Command::Index(_)
                | Command::Consumer(_)
                | Command::ClusterFile(_)
                | Command::Node(_)
                | Command::Shard(_)
                | Command::Operator(_)
                | Command::Recover(_)
                | Command::Repair(_)
                | Command::Scrub(_)
                | Command::Cache(_)
                | Command::Workers(_)
                | Command::Auth(_)
                | Command::Quota(_)
                | Command::Audit(_)
                | Command::Cert(_)
                | Command::Context(_)
                | Command::Version
        ) || matches!(command, Command::Txn(txn) if txn.is_list())
    };
    if is_raw && has_no_bytes(&cli.command) {
        return Err(format!("`kvctl {name}` has no keys or values to print raw: use -o table or -o json"));
    }
    moment::check(cli)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Result<(), String>, clap::Error> {
        let words: Vec<&str> = line.split(' ').skip(1).collect();
        let (cli, matches) = parse_words(&words)?;
        Ok(refuse_unused(&cli, &matches))
    }

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn local_quorum_is_found_before_and_after_the_command() {
        for (line, is_local) in [
            ("--level local_quorum get a", true),
            ("set list a --level local_quorum", true),
            ("get a --level quorum", false),
        ] {
            let (cli, _) = parse_words(&line.split(' ').collect::<Vec<_>>()).unwrap();
            assert_eq!((cli.globals.level, cli.globals.is_local_quorum), (Some(ReadLevel::Quorum), is_local), "{line}");
        }
    }

    #[test]
    fn unused_flags_are_rejected() {
        let ignored = [
            "kvctl put a b --level local",
            "kvctl --level local put a b",
            "kvctl get a --request-id 00112233445566778899aabbccddeeff.1.5",
            "kvctl cluster status --level local",
            "kvctl cluster status -o raw",
            "kvctl -k orders cluster status",
            "kvctl cluster status -k orders",
            "kvctl import f --key {a} -o raw",
            "kvctl completions bash -k x",
            "kvctl version --endpoints a:1",
            "kvctl export -o raw",
            "kvctl backup list d --token t",
            "kvctl txn f --level local",
            "kvctl txn list -o raw",
            "kvctl txn list --session f",
            "kvctl lease list --session f",
            "kvctl lock a -o json -- true",
            "kvctl auth user list -k x",
            "kvctl auth token list -o raw",
            "kvctl quota set user a 5 --level local",
            "kvctl cert init d --hosts a --token t",
            "kvctl --context c audit verify f",
            "kvctl context use c --cacert f",
            "kvctl export --session f",
            "kvctl scan --transport unary",
            "kvctl status --via a:1",
            "kvctl -e b:1 get a --via a:1",
            "kvctl keyspace list -k x",
            "kvctl apply -f c.yaml -k x",
            "kvctl dump -o raw",
            "kvctl consumer describe a -k x",
            "kvctl consumer list -o raw",
            "kvctl consumer run a -o json",
            "kvctl shard describe 5 -k x",
            "kvctl workers --level local",
            "kvctl operator list -k x",
            "kvctl recover report --level local",
            "kvctl repair status -k carts",
            "kvctl repair start carts -o raw",
            "kvctl operator list -o raw",
            "kvctl get a --level session",
            "kvctl set add tags a --request-id 00112233445566778899aabbccddeeff.1.5",
            "kvctl set remove tags a --level one",
            "kvctl export --level session",
            "kvctl aggregate --from f count() -k demo",
            "kvctl aggregate --from f count() -o raw",
            "kvctl correlate --from f --endpoints a:1",
        ];
        for line in ignored {
            assert!(parse(line).unwrap().is_err(), "{line}");
        }
    }

    #[test]
    fn valid_command_lines_parse() {
        let lines = [
            "kvctl -k demo get greeting",
            "kvctl get greeting -k demo -o json --level bounded(500ms)",
            "kvctl put a -5 --ttl 30s --if-absent",
            "kvctl cas a old new",
            "kvctl incr a -5",
            "kvctl incr a",
            "kvctl incr a --ack one",
            "kvctl -k tags set add article/7 rust --ack all",
            "kvctl -k tags set remove article/7 rust",
            "kvctl -k tags set list article/7 --level quorum",
            "kvctl -k carts get alice --single",
            "kvctl -k carts put alice milk --context AQAAAAc=",
            "kvctl -k carts del alice --context AQAAAAc=",
            "kvctl keyspace create likes --mode ap --merge counter",
            "kvctl -o raw scan --keys-only --prefix 2013",
            "kvctl cluster status -o json",
            "kvctl status",
            "kvctl --context prod put a b --context AQAAAAc= --token-file f",
            "kvctl context set prod -e a:1 --cacert ca.pem --user me",
            "kvctl auth grant shop read,write -k orders --prefix eu/",
            "kvctl import - --key {a}/{b} --null NA --batch 10",
            "kvctl import f.jsonl --resume",
            "kvctl export",
            "kvctl export --from a --to b f.jsonl.gz --resume",
            "kvctl -e a:1,b:2 get k --session f --transport unary",
            "kvctl keyspace create orders --mode cp --shard-by hash:8 --replicas 3 --leases --changes new",
            "kvctl keyspace create orders --split-at g --split-at p --read-level bounded:200ms",
            "kvctl keyspace alter orders --leases=false --value-bytes-max 2MiB",
            "kvctl keyspace drop orders --yes",
            "kvctl index create users email:text --no-wait",
            "kvctl index list -o json",
            "kvctl node status",
            "kvctl node status 2",
            "kvctl shard list -k orders",
            "kvctl shard list --keyspace orders",
            "kvctl shard list --all",
            "kvctl shard split orders/5 --at m --wait=5m",
            "kvctl shard split 5 --dry-run",
            "kvctl shard transfer-leader 5 --to 2",
            "kvctl shard transfer-leader orders/5 --no-wait",
            "kvctl shard unpin-leader orders/5",
            "kvctl shard move orders/5 --from 2 --to 4 --wait",
            "kvctl shard move 5 --from 2 --to 4 --wait=5m",
            "kvctl shard move 5 --from 2 --to 4 --dry-run",
            "kvctl operator list --all --state failed",
            "kvctl operator list --shard 5 -o json",
            "kvctl operator cancel 17 --dry-run",
            "kvctl node add 10.0.0.4:7201",
            "kvctl node drain 2 --wait",
            "kvctl node recommission 2",
            "kvctl node forget 2 --dry-run",
            "kvctl recover plan --lost 2,3",
            "kvctl recover execute --lost 2 --lost 3 --i-accept-data-loss --begin-empty",
            "kvctl recover report -o json",
            "kvctl repair start carts",
            "kvctl repair start carts --shard 5 --shard 6",
            "kvctl repair status",
            "kvctl repair status carts --all -o json",
            "kvctl workers --node 1",
            "kvctl cluster status --shards",
            "kvctl cluster upgrade status",
            "kvctl cluster upgrade finalize -o json",
            "kvctl cluster rolling-restart --command true --from 2 --patience 10m --dry-run",
            "kvctl cluster rolling-restart --command true --nodes 3,1",
            "kvctl get a --level session --session f",
            "kvctl aggregate --from f.csv.gz count(),avg(x) --where x<5 --group-by y --executor cpu --explain -o json",
            "kvctl correlate --from f.csv --window 252 --step 21 --of levels",
        ];
        for line in lines {
            assert_eq!(parse(line).unwrap(), Ok(()), "{line}");
        }
    }

    #[test]
    fn valid_transaction_command_lines_parse() {
        let lines = [
            "kvctl put a b --lease 00000000000000ff --if-absent",
            "kvctl txn - -o raw --request-id 00112233445566778899aabbccddeeff.1.5",
            "kvctl txn -o json list -k orders",
            "kvctl lease grant --ttl 30s",
            "kvctl lock a --ttl 5s --wait 0s -- ls -l",
            "kvctl elect a host-1 -- ls -l",
            "kvctl elect a --observe -o json",
        ];
        for line in lines {
            assert_eq!(parse(line).unwrap(), Ok(()), "{line}");
        }
    }

    #[test]
    fn moment_is_refused_where_it_cannot_apply() {
        let id = "snap-017d80ca730102030405060708ac0202094ecd";
        let lines = [
            ("get a --at -5m".to_owned(), true),
            ("scan --at=-1.5h --level linearizable".to_owned(), true),
            (format!("txn - --at {id}"), true),
            ("export f --at 2026-03-01T15:05:09.5+01:00".to_owned(), true),
            ("aggregate count() --snapshot --session f".to_owned(), true),
            ("snapshot create -k a -k b,c --keep 1h --at -5m".to_owned(), true),
            ("-k a snapshot list".to_owned(), true),
            ("get a --at -5m --level local".to_owned(), false),
            ("get a --at -5m --session f".to_owned(), false),
            ("get a --snapshot --transport unary".to_owned(), false),
            ("txn list --snapshot".to_owned(), false),
            (format!("export --snapshot {id}"), false),
            ("aggregate count() --from f --at -5m".to_owned(), false),
            ("correlate --from f --snapshot".to_owned(), false),
            (format!("snapshot release {id} -k a"), false),
            ("history a -o raw".to_owned(), false),
        ];
        for (line, is_valid) in lines {
            assert_eq!(parse(&format!("kvctl {line}")).unwrap().is_ok(), is_valid, "{line}");
        }
    }

    #[test]
    fn invalid_command_lines_exit_with_usage_error() {
        let lines = [
            "kvctl put a b --if-absent --if-present",
            "kvctl keyspace alter orders --replicas 0",
            "kvctl scan --prefix a --start b",
            "kvctl scan --keys-only --values-only",
            "kvctl scan --limit 0",
            "kvctl export --prefix a --from b",
            "kvctl export f --resume --overwrite",
            "kvctl keyspace create",
            "kvctl keyspace convert a --cancel --mode ap",
            "kvctl keyspace convert a --cancel --status",
            "kvctl apply -f c.yaml --yes",
            "kvctl keyspace create a --replicas 0",
            "kvctl keyspace create a --read-level fresh",
            "kvctl keyspace create a --value-bytes-max 5XB",
            "kvctl cluster rolling-restart",
            "kvctl cluster rolling-restart --command true --nodes 3 --from 2",
            "kvctl shard describe x",
            "kvctl shard move orders --from 1 --to 2",
            "kvctl shard move 5 --to 2",
            "kvctl operator list --state odd",
            "kvctl node drain 2 --wait --dry-run",
            "kvctl recover plan",
            "kvctl recover execute --lost x --i-accept-data-loss",
            "kvctl import f --key {a} --batch 2000",
            "kvctl get a --level fresh",
            "kvctl get a --at 5m",
            "kvctl scan --at -5m --snapshot",
            "kvctl snapshot release snap-01",
            "kvctl put a b --ttl 30",
            "kvctl put a b --context %",
            "kvctl set a b",
            "kvctl put a b --lease 7",
            "kvctl put a b --lease 00000000000000ff --ack one",
            "kvctl lock a ls",
            "kvctl consumer create ../a",
            "kvctl consumer create a --from later",
            "kvctl consumer create a --dead-letter b",
            "kvctl consumer reset a",
            "kvctl consumer run a --attempts 2",
            "kvctl consumer run a --lease 2h -- true",
            "kvctl elect a b --observe",
            "kvctl --nonsense get a",
        ];
        for line in lines {
            assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
        }
    }
}
