//! Arguments of the key-value commands.

use super::{Moment, parse};
use bytes::Bytes;
use clap::{Args, Subcommand};
use kvorum_client::{Version, WriteAck, txn::LeaseId};
use std::{ffi::OsString, path::PathBuf, time::Duration};

#[derive(Debug, Args)]
pub struct Get {
    pub key: OsString,
    /// Exit with 5 if the key has several siblings (merge rule siblings)
    #[arg(long)]
    pub single: bool,
}

#[derive(Debug, Args)]
pub struct GetCommand {
    #[command(flatten)]
    pub get: Get,
    #[command(flatten)]
    pub moment: Moment,
}

/// Commands for an ap keyspace with merge rule `set`.
#[derive(Debug, Subcommand)]
pub enum SetCommand {
    /// Add an element to a set
    Add(Element),
    /// Remove an element from a set; succeeds if it is absent
    Remove(Element),
    /// List a set's elements, one per line
    List(Get),
}

#[derive(Debug, Args)]
pub struct Element {
    pub key: OsString,
    /// The element; `-` reads stdin, `@FILE` a file, `@@text` stands for `@text`
    #[arg(allow_negative_numbers = true)]
    pub element: OsString,
    /// Replicas that must acknowledge the write: one, local_quorum, quorum, all [default: the keyspace's]
    #[arg(long, value_name = "ACK", value_parser = parse::ack)]
    pub ack: Option<WriteAck>,
}

/// A write's condition; at most one may be given.
#[derive(Debug, Default, Args)]
#[group(multiple = false)]
pub struct If {
    /// Only if the key does not exist
    #[arg(long)]
    pub if_absent: bool,
    /// Only if the key exists
    #[arg(long)]
    pub if_present: bool,
    /// Only if the entry has this version
    #[arg(long, value_name = "VERSION", value_parser = parse::version)]
    pub if_version: Option<Version>,
    /// Only if the entry has this value
    #[arg(long, value_name = "VALUE")]
    pub if_value: Option<OsString>,
}

#[derive(Debug, Args)]
pub struct Put {
    pub key: OsString,
    /// The value; `-` reads stdin, `@FILE` a file, `@@text` stands for `@text`
    #[arg(allow_negative_numbers = true)]
    pub value: OsString,
    /// Time to live, a minimum: 500ms, 30s, 5m, 12h, 7d
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub ttl: Option<Duration>,
    /// Delete the key when this lease ends, unless it is written again (cp)
    #[arg(long, value_name = "ID", conflicts_with_all = ["context", "ack"])]
    pub lease: Option<LeaseId>,
    #[command(flatten)]
    pub condition: If,
    /// Print the previous value
    #[arg(long)]
    pub prev: bool,
    /// The causal context printed by `get`; replaces the values it read (merge rule siblings)
    #[arg(long, value_name = "CONTEXT", value_parser = parse::context)]
    pub context: Option<Bytes>,
    /// Replicas that must acknowledge the write (ap): one, local_quorum, quorum, all [default: the keyspace's]
    #[arg(long, value_name = "ACK", value_parser = parse::ack)]
    pub ack: Option<WriteAck>,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("bounds").args(["prefix", "start", "end"]).multiple(true))]
pub struct Delete {
    #[arg(required_unless_present_any = ["bounds", "full_scan", "dry_run"])]
    #[arg(conflicts_with_all = ["bounds", "full_scan", "dry_run"])]
    pub key: Option<OsString>,
    #[command(flatten)]
    pub range: DeleteRange,
    /// The causal context printed by `get`; removes the values it read (merge rule siblings)
    #[arg(long, value_name = "CONTEXT", value_parser = parse::context)]
    pub context: Option<Bytes>,
    /// Replicas that must acknowledge the write (ap): one, local_quorum, quorum, all [default: the keyspace's]
    #[arg(long, value_name = "ACK", value_parser = parse::ack)]
    pub ack: Option<WriteAck>,
    #[command(flatten)]
    pub condition: If,
    /// Print the previous value
    #[arg(long)]
    pub prev: bool,
}

/// Selects a prefix or range of keys to delete.
#[derive(Debug, Args)]
#[group(conflicts_with_all = ["context", "prev", "if_absent", "if_present", "if_version", "if_value"])]
pub struct DeleteRange {
    /// Delete every key that begins with this, one by one
    #[arg(long, conflicts_with_all = ["start", "end"])]
    pub prefix: Option<OsString>,
    /// Delete every key at or above this
    #[arg(long)]
    pub start: Option<OsString>,
    /// Delete every key below this
    #[arg(long)]
    pub end: Option<OsString>,
    /// Allow bounds on a hash-sharded keyspace, by reading every shard
    #[arg(long)]
    pub full_scan: bool,
    /// List the keys in the prefix or range, and delete nothing
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct CompareAndSet {
    pub key: OsString,
    /// The expected value; as in `put`, `-` reads stdin and `@FILE` a file
    #[arg(allow_negative_numbers = true)]
    pub old: OsString,
    /// The value to store
    #[arg(allow_negative_numbers = true)]
    pub new: OsString,
    /// Time to live of NEW, a minimum
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub ttl: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct Increment {
    pub key: OsString,
    /// How much to add; may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub by: i64,
    /// Exit with 4, and add nothing, if the sum would be lower (cp)
    #[arg(long, value_name = "N", allow_negative_numbers = true, conflicts_with_all = ["prev", "ack"])]
    pub min: Option<i64>,
    /// Exit with 4, and add nothing, if the sum would be higher (cp)
    #[arg(long, value_name = "N", allow_negative_numbers = true, conflicts_with_all = ["prev", "ack"])]
    pub max: Option<i64>,
    /// The time to live if this creates the key (cp): 500ms, 30s, 5m, 12h, 7d
    #[arg(long, value_name = "TIME", value_parser = parse::duration, conflicts_with_all = ["prev", "ack"])]
    pub ttl: Option<Duration>,
    /// Also print the previous value
    #[arg(long)]
    pub prev: bool,
    /// Replicas that must acknowledge the write (ap): one, local_quorum, quorum, all [default: the keyspace's]
    #[arg(long, value_name = "ACK", value_parser = parse::ack)]
    pub ack: Option<WriteAck>,
}

impl Increment {
    /// Whether it is sent as an update in place.
    pub fn is_update(&self) -> bool {
        self.min.is_some() || self.max.is_some() || self.ttl.is_some()
    }
}

#[derive(Debug, Args)]
pub struct Update {
    pub key: OsString,
    /// A JSON object with some of if, set, remove and add; `@FILE` reads a file, and `-` stdin. For example:
    /// {"if": {"stock": {">=": 1}}, "add": {"stock": -1}, "set": {"last.buyer": "ann"}}
    pub changes: OsString,
    /// The time to live if this creates the key: 500ms, 30s, 5m, 12h, 7d
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub ttl: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct Touch {
    pub key: OsString,
    /// The new time to live, from now: 500ms, 30s, 5m, 12h, 7d
    #[arg(long, value_name = "TIME", value_parser = parse::duration, required_unless_present = "persist")]
    pub ttl: Option<Duration>,
    /// Remove the expiry, or set the keyspace's default time to live
    #[arg(long, conflicts_with = "ttl")]
    pub persist: bool,
    /// Replicas that must acknowledge the write (ap): one, local_quorum, quorum, all [default: the keyspace's]
    #[arg(long, value_name = "ACK", value_parser = parse::ack)]
    pub ack: Option<WriteAck>,
}

#[derive(Debug, Args)]
pub struct Scan {
    /// Only keys that begin with this
    #[arg(long, conflicts_with_all = ["start", "end"])]
    pub prefix: Option<OsString>,
    /// Only keys at or above this
    #[arg(long)]
    pub start: Option<OsString>,
    /// Only keys below this
    #[arg(long)]
    pub end: Option<OsString>,
    /// At most this many entries
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
    /// From the last key to the first
    #[arg(long)]
    pub reverse: bool,
    /// Print only keys; values are not transferred
    #[arg(long, conflicts_with = "values_only")]
    pub keys_only: bool,
    /// Print only values
    #[arg(long)]
    pub values_only: bool,
    /// Allow bounds on a hash-sharded keyspace, by reading every shard; not needed within one partition
    #[arg(long)]
    pub full_scan: bool,
    /// Take no snapshot, and read each shard at its own moment, so that a transaction may show in part
    #[arg(long, conflicts_with_all = ["at", "snapshot"])]
    pub per_shard: bool,
    /// Only rows whose JSON fields pass this SQL expression, evaluated on the nodes: "origin = 'JFK' and user.age > 30"
    #[arg(long = "where", value_name = "EXPRESSION", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub filter: Option<String>,
    /// The value of the next `?`, or NAME=VALUE for `$NAME`. It is JSON if it reads as that, and otherwise text
    #[arg(long = "param", value_name = "VALUE", allow_hyphen_values = true, requires = "filter")]
    pub parameters: Vec<String>,
    /// Print on stderr how each shard found the rows of --where
    #[arg(long, requires = "filter")]
    pub explain: bool,
    /// Print a JSON object of these fields, separated by commas, instead of each value
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',', conflicts_with = "keys_only")]
    pub select: Vec<String>,
    #[command(flatten)]
    pub moment: Moment,
}

#[derive(Debug, Args)]
pub struct Batch {
    /// JSON Lines, one operation per line; `-` reads stdin
    pub file: PathBuf,
}
