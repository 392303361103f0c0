//! Arguments of `import` and `export`.

use super::{Moment, Reading, parse};
use clap::Args;
use kvorum_client::WriteAck;
use std::{ffi::OsString, path::PathBuf};

#[derive(Debug, Args)]
pub struct Export {
    /// The output file of JSON Lines, gzipped if the name ends in `.gz`; `-` is stdout
    #[arg(default_value = "-")]
    pub file: PathBuf,
    /// Only keys that begin with this
    #[arg(long, conflicts_with_all = ["from", "to"])]
    pub prefix: Option<OsString>,
    /// Only keys at or above this
    #[arg(long, value_name = "KEY")]
    pub from: Option<OsString>,
    /// Only keys below this
    #[arg(long, value_name = "KEY")]
    pub to: Option<OsString>,
    /// Allow bounds on a hash-sharded keyspace, by reading every shard
    #[arg(long)]
    pub full_scan: bool,
    /// Take no snapshot: read each shard at its own moment, which may show part of a transaction (cp)
    #[arg(long, conflicts_with_all = ["at", "snapshot"])]
    pub per_shard: bool,
    /// Leave out the keys that have a lease, which an export cannot hold. Those of locks are always left out
    #[arg(long)]
    pub skip_leased: bool,
    /// Resume an interrupted export into this file
    #[arg(long)]
    pub resume: bool,
    /// Start over, even if the file is not empty or holds an interrupted export
    #[arg(long, conflicts_with = "resume")]
    pub overwrite: bool,
    #[command(flatten)]
    pub moment: Moment,
}

#[derive(Debug, Args)]
pub struct Import {
    /// CSV, TSV, JSON Lines, a JSON array or Parquet, also compressed with gzip or zstd; `-` reads stdin. Or a
    /// running Redis or Valkey: `redis://[USER:PASSWORD@]HOST[:PORT][/DB]`, `rediss://` for TLS; the password can be in
    /// KVCTL_REDIS_PASSWORD
    pub file: PathBuf,
    /// Key template: text with {column} placeholders; {{ and }} are literal braces. Not needed for `export` output
    #[arg(long, value_name = "TEMPLATE")]
    pub key: Option<String>,
    /// Resume an interrupted import of this file into this keyspace
    #[arg(long)]
    pub resume: bool,
    /// Store only the keys that do not exist, and leave the others as they are (cp)
    #[arg(long, conflicts_with = "ack")]
    pub if_absent: bool,
    /// Let rows have the same key: the last one wins, or with --if-absent the first
    #[arg(long)]
    pub allow_duplicates: bool,
    /// From Redis, also copy a replica that has lost its primary, and a server that is written meanwhile
    #[arg(long)]
    pub allow_stale: bool,
    /// Rows per request, in the order of the file [default: 256; a large file for an empty cp keyspace is sorted, and
    /// sent in larger requests]
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub batch: Option<u16>,
    /// Replicas that must acknowledge each row (ap): one, local_quorum, quorum, all [default: the keyspace's]
    #[arg(long, value_name = "ACK", value_parser = parse::ack)]
    pub ack: Option<WriteAck>,
    /// Concurrent requests
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub concurrency: u16,
    /// Exit with 0 even if rows were rejected or evicted
    #[arg(long)]
    pub lenient: bool,
    /// Write rejected rows to this file as JSON Lines; overwrites only a file of that form
    #[arg(long, value_name = "FILE")]
    pub errors: Option<PathBuf>,
    #[command(flatten)]
    pub reading: Reading,
}
