//! Arguments of `kvctl repair`: manual anti-entropy for AP keyspaces.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum Repair {
    /// Start a full repair of an ap keyspace; replicas also repair automatically whenever they may differ
    Start(RepairStart),
    /// Show which replicas of ap keyspaces may be out of sync, and their repair progress
    Status(RepairStatus),
}

#[derive(Debug, Args)]
pub struct RepairStart {
    #[arg(value_name = "KEYSPACE")]
    pub name: String,
    /// Only this shard; may be repeated
    #[arg(long = "shard", value_name = "SHARD")]
    pub shards: Vec<u64>,
}

#[derive(Debug, Args)]
pub struct RepairStatus {
    /// Only this keyspace
    #[arg(value_name = "KEYSPACE")]
    pub name: Option<String>,
    /// Include replicas that are in sync
    #[arg(long)]
    pub all: bool,
}
