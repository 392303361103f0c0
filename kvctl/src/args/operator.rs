//! Arguments of the admin commands: `keyspace`, `node`, `shard`, `operator` and `workers`.

use super::parse;
use bytes::Bytes;
use clap::{
    Args, Subcommand,
    builder::{OsStringValueParser, TypedValueParser as _},
};
use kvorum_client::WriteAck;
use std::{ffi::OsString, time::Duration};

#[derive(Debug, Subcommand)]
pub enum Keyspace {
    /// Create a keyspace and wait until its shards are ready
    Create(Create),
    /// Change a keyspace's settings; omitted ones stay unchanged
    #[command(visible_alias = "update")]
    Alter(Alter),
    /// Change a keyspace's mode, shards or replicas by zone, while it serves
    Convert(ConvertKeyspace),
    /// Show a keyspace's settings and shards
    Describe(Name),
    /// List all keyspaces
    List {
        /// List the dropped keyspaces that can still be undropped instead
        #[arg(long)]
        dropped: bool,
    },
    /// Drop a keyspace and everything in it; `undrop` undoes that for a day by default
    Drop(DropKeyspace),
    /// Bring a dropped keyspace back
    Undrop(UndropKeyspace),
    /// Free the space of a dropped keyspace, so that it cannot be undropped; never touches a live one
    Purge(PurgeKeyspace),
    /// Show which features each mode supports
    Capabilities,
}

#[derive(Debug, Args)]
pub struct Name {
    #[arg(value_name = "KEYSPACE")]
    pub name: String,
}

/// Settings shared by `keyspace create` and `keyspace alter`.
#[derive(Debug, Default, Args)]
pub struct KeyspaceFlags {
    /// Default read level: linearizable, session, local, bounded:200ms; in ap session, one, local_quorum, quorum, all,
    /// bounded:200ms. In ap it follows --write-ack unless it is given
    #[arg(long, value_name = "LEVEL", value_parser = parse::default_level)]
    pub read_level: Option<parse::DefaultLevel>,
    /// Default number of replicas that must acknowledge a write (ap): one, local_quorum, quorum, all
    #[arg(long, value_name = "ACK", value_parser = parse::ack)]
    pub write_ack: Option<WriteAck>,
    /// Maximum value size: 64KiB, 1MiB
    #[arg(long, value_name = "SIZE", value_parser = parse::size)]
    pub value_bytes_max: Option<u64>,
    /// What the changelog keeps for `watch`: keys, new (also without a value), new_and_old; in ap also off [default:
    /// keys in cp, off in ap]
    #[arg(long, value_name = "IMAGES", num_args = 0..=1, default_missing_value = "new")]
    pub changes: Option<String>,
    /// Let the leader serve linearizable reads from its lease (cp)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub leases: Option<bool>,
    /// Refuse to drop the keyspace, until `alter --protect=false`
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub protect: Option<bool>,
    #[command(flatten)]
    pub options: crate::commands::keyspace::options::OptionFlags,
    #[command(flatten)]
    pub history: crate::commands::keyspace::history::HistoryFlags,
    #[command(flatten)]
    pub bound: crate::commands::keyspace::bound::BoundFlags,
    #[command(flatten)]
    pub placement: crate::commands::keyspace::placement::PlacementFlags,
}

#[derive(Debug, Args)]
pub struct Create {
    #[command(flatten)]
    pub keyspace: Name,
    /// `cp`: Raft, linearizable; `ap`: leaderless, eventually consistent
    #[arg(long, value_name = "cp|ap", default_value = "cp")]
    pub mode: String,
    /// How concurrent writes merge (ap): `lww` keeps the last, `typed` merges Redis's strings, counters, hashes, sets
    /// and sorted sets, `siblings` keeps all, `counter` counts every increment, `set` keeps every element
    /// [default: lww]
    #[arg(long, value_name = "RULE")]
    pub merge: Option<String>,
    /// `synced`: writes are durable before they are acknowledged; `interval:10ms` (ap, immutable): they are
    /// acknowledged from memory and synced within this interval [default: synced]
    #[arg(long, value_name = "HOW", value_parser = parse::durability)]
    pub durability: Option<u32>,
    /// `range`, or `hash:N` for N shards
    #[arg(long, value_name = "range|hash:N")]
    pub shard_by: Option<String>,
    /// Number of shards; with `range`, one more than the number of split points
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub shards: Option<u32>,
    /// A key at which a shard begins; may be given more than once, in ascending order (`range`)
    #[arg(long, value_name = "KEY")]
    pub split_at: Vec<OsString>,
    /// Replicas of each shard, odd; in ap also a count for each zone: eu=3,us=3 [default: 3; in a smaller cluster 1,
    /// until it has 3 nodes]
    #[arg(long, value_name = "N|ZONE=N,…", value_parser = parse::replicas)]
    pub replicas: Option<parse::Replicas>,
    #[command(flatten)]
    pub flags: KeyspaceFlags,
}

#[derive(Debug, Args)]
pub struct Alter {
    #[command(flatten)]
    pub keyspace: Name,
    /// Replicas of each shard, an odd number; they are added or removed in the background
    #[arg(long, value_name = "N", value_parser = parse::replicas)]
    pub replicas: Option<parse::Replicas>,
    #[command(flatten)]
    pub flags: KeyspaceFlags,
}

/// The flags that describe a new conversion.
const CONVERT_FLAGS: [&str; 12] = [
    "mode",
    "shard_by",
    "split_at",
    "keep_together",
    "replicas",
    "read_level",
    "write_ack",
    "merge",
    "rate",
    "pause_max",
    "dry_run",
    "no_wait",
];

#[derive(Debug, Args)]
pub struct ConvertKeyspace {
    #[command(flatten)]
    pub keyspace: Name,
    /// The new mode
    #[arg(long, value_name = "cp|ap", value_parser = ["cp", "ap"])]
    pub mode: Option<String>,
    /// `hash:N` for N shards, or `range`, which without --split-at merges all shards [default: the same shards]
    #[arg(long, value_name = "range|hash:N")]
    pub shard_by: Option<String>,
    /// A key at which a shard begins; may be given more than once, in ascending order (`range`)
    #[arg(long, value_name = "KEY")]
    pub split_at: Vec<OsString>,
    /// Keep keys in one shard if they are equal up to the first DELIMITER, as in `keyspace create` [default: as it is]
    #[arg(long, value_name = "DELIMITER|off", value_parser = OsStringValueParser::new().try_map(parse::delimiter))]
    pub keep_together: Option<Bytes>,
    /// Replicas of each shard, odd; in ap also a count for each zone: eu=3,us=3
    #[arg(long, value_name = "N|ZONE=N,…", value_parser = parse::replicas)]
    pub replicas: Option<parse::Replicas>,
    /// Default read level afterwards [default: as it is, if the new mode has it]
    #[arg(long, value_name = "LEVEL", value_parser = parse::default_level)]
    pub read_level: Option<parse::DefaultLevel>,
    /// Default number of replicas that must acknowledge a write afterwards (ap) [default: as it is, or quorum]
    #[arg(long, value_name = "ACK", value_parser = parse::ack)]
    pub write_ack: Option<WriteAck>,
    /// The merge rule afterwards (ap): `typed` also takes increments, hashes, sets and sorted sets; `counter` makes a
    /// counter of each integer of a cp keyspace [default: as it is, or lww]
    #[arg(long, value_name = "lww|typed|counter", hide_possible_values = true)]
    #[arg(value_parser = ["lww", "typed", "counter"])]
    pub merge: Option<String>,
    /// Copy at most this much a second: 32MiB [default: unlimited]
    #[arg(long, value_name = "SIZE", value_parser = parse::size)]
    pub rate: Option<u64>,
    /// End a longer pause of the requests, and try again [default: 1500ms]
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub pause_max: Option<Duration>,
    /// Show what would change, what would be refused afterwards, and the disk space, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Return once it has begun
    #[arg(long, conflicts_with = "dry_run")]
    pub no_wait: bool,
    /// Show the running or the last conversion
    #[arg(long, conflicts_with_all = CONVERT_FLAGS, conflicts_with = "cancel")]
    pub status: bool,
    /// Cancel the running conversion, which leaves the keyspace as it was
    #[arg(long, conflicts_with_all = CONVERT_FLAGS)]
    pub cancel: bool,
}

#[derive(Debug, Args)]
pub struct DropKeyspace {
    #[command(flatten)]
    pub keyspace: Name,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Free the space at once; the drop cannot be undone
    #[arg(long)]
    pub now: bool,
    /// Drop it although a shard is silent or has an unfinished transaction, which may be left half applied
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct UndropKeyspace {
    #[command(flatten)]
    pub keyspace: Name,
    /// Give it this name; required if its own was reused
    #[arg(long = "as", value_name = "NEW", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub new_name: Option<String>,
    /// Which of several dropped keyspaces of that name [default: the newest]
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u32).range(1..))]
    pub id: Option<u32>,
    /// Undo a forced drop, although transactions may be half applied
    #[arg(long)]
    pub i_accept_data_loss: bool,
}

#[derive(Debug, Args)]
pub struct PurgeKeyspace {
    #[command(flatten)]
    pub keyspace: Name,
    /// Which of several dropped keyspaces of that name [default: all]
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u32).range(1..))]
    pub id: Option<u32>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Subcommand)]
pub enum Node {
    /// List the cluster's nodes
    List,
    /// Show the status of one node, or of all
    Status {
        #[arg(value_name = "NODE", value_parser = parse::node)]
        id: Option<u64>,
    },
    /// Print the configuration, files and command that join a new node to the cluster
    Add {
        /// The new node's host, or its peer address; rejected if a member uses that
        #[arg(value_name = "HOST[:PORT]")]
        address: Option<String>,
    },
    /// Move all of a node's replicas to other nodes; it stays a member
    Drain(Drain),
    /// Let a drained node hold replicas again
    Recommission {
        #[arg(value_name = "NODE", value_parser = parse::node)]
        id: u64,
        /// Show the effect without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Permanently remove a dead node and re-replicate its shards
    Forget(Drain),
}

#[derive(Debug, Args)]
pub struct Drain {
    #[arg(value_name = "NODE", value_parser = parse::node)]
    pub id: u64,
    #[command(flatten)]
    pub waiting: WaitFlag,
    /// Show what would be moved without changing anything
    #[arg(long, conflicts_with = "wait")]
    pub dry_run: bool,
}

/// Whether to wait for the change to complete.
#[derive(Clone, Copy, Debug, Args)]
pub struct WaitFlag {
    /// Wait until it is done, at most TIME if one is given
    #[arg(
        long,
        value_name = "TIME",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "3650d",
        value_parser = parse::duration
    )]
    pub wait: Option<Duration>,
}

#[derive(Debug, Subcommand)]
pub enum Operator {
    /// List operators, who requested them and what they wait for
    List(OperatorList),
    /// Show one operator in full
    Show {
        #[arg(value_name = "OPERATOR", value_parser = parse::operator)]
        id: u64,
    },
    /// Cancel an operator, if it can still be rolled back
    Cancel {
        #[arg(value_name = "OPERATOR", value_parser = parse::operator)]
        id: u64,
        /// Check whether it can be cancelled without changing anything
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Debug, Args)]
pub struct OperatorList {
    /// Include operators that have ended
    #[arg(long)]
    pub all: bool,
    /// Only operators of this shard
    #[arg(long, value_name = "SHARD", value_parser = parse::shard)]
    pub shard: Option<u64>,
    /// Only operators in this state
    #[arg(long, value_name = "STATE", value_parser = ["running", "cancelling", "done", "cancelled", "failed"])]
    pub state: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum Shard {
    /// List the shards of all keyspaces, or of the one given with -k
    List {
        /// Include the shards that serve no key: those that were split, and the children of a running split
        #[arg(long)]
        all: bool,
    },
    /// Show a shard's range and the state of each replica
    Describe {
        #[arg(value_name = "SHARD", value_parser = parse::shard)]
        id: u64,
    },
    /// Show the busiest shards and keys, of all keyspaces or of the one given with -k
    Hot {
        /// Show at most this many shards, and as many keys in a table
        #[arg(long, value_name = "COUNT", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
        limit: u32,
    },
    /// Move a replica of a shard from one node to another
    Move(MoveReplica),
    /// Transfer a shard's leadership to another replica, and pin it there
    TransferLeader(Transfer),
    /// Let the balancer move a leader that `transfer-leader` has pinned
    UnpinLeader {
        #[arg(value_name = "SHARD", value_parser = shard_name)]
        shard: ShardName,
    },
    /// Split a cp shard into two on the same nodes, and wait for them
    Split(SplitShard),
}

/// A shard id, optionally qualified by its keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardName {
    pub keyspace: Option<String>,
    pub id: u64,
}

fn shard_name(text: &str) -> Result<ShardName, String> {
    let (keyspace, id) = match text.rsplit_once('/') {
        Some((keyspace, id)) => (Some(keyspace.to_owned()), id),
        None => (None, text),
    };
    let id =
        id.parse().map_err(|_| "a shard is SHARD or KEYSPACE/SHARD, as `kvctl shard list` shows it: 5, orders/5")?;
    Ok(ShardName { keyspace, id })
}

#[derive(Debug, Args)]
pub struct MoveReplica {
    #[arg(value_name = "KEYSPACE/SHARD", value_parser = shard_name)]
    pub shard: ShardName,
    /// The source node
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub from: u64,
    /// The target node
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub to: u64,
    #[command(flatten)]
    pub waiting: WaitFlag,
    /// Show what would be moved without changing anything
    #[arg(long, conflicts_with = "wait")]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct Transfer {
    #[arg(value_name = "SHARD", value_parser = shard_name)]
    pub shard: ShardName,
    /// The node that should lead [default: the best candidate]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub to: Option<u64>,
    /// Wait until it leads, at most TIME
    #[arg(
        long,
        value_name = "TIME",
        num_args = 0..=1,
        require_equals = true,
        default_value = "30s",
        default_missing_value = "30s",
        value_parser = parse::duration
    )]
    pub wait: Duration,
    /// Do not wait
    #[arg(long)]
    pub no_wait: bool,
    /// Check whether the transfer is possible without changing anything
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct SplitShard {
    #[arg(value_name = "SHARD", value_parser = shard_name)]
    pub shard: ShardName,
    /// The first key of the second child; with hash sharding, the key whose hash begins it [default: the middle]
    #[arg(long, value_name = "KEY")]
    pub at: Option<OsString>,
    /// Wait until both children are ready, at most TIME
    #[arg(
        long,
        value_name = "TIME",
        num_args = 0..=1,
        require_equals = true,
        default_value = "2m",
        default_missing_value = "2m",
        value_parser = parse::duration
    )]
    pub wait: Duration,
    /// Do not wait
    #[arg(long, conflicts_with = "wait")]
    pub no_wait: bool,
    /// Show where it would be split without changing anything
    #[arg(long, conflicts_with_all = ["wait", "no_wait"])]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct Workers {
    /// Only workers of this node
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub node: Option<u64>,
}
