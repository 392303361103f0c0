//! Commands for whoever does not believe that replicas are alike.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum Repair {
    /// Have every replica of an ap keyspace compare everything with every other one; they do so by themselves whenever
    /// they may differ
    Start(RepairStart),
    /// Which replicas of ap keyspaces may differ, and how far they are in becoming alike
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
    /// Of this keyspace alone
    #[arg(value_name = "KEYSPACE")]
    pub name: Option<String>,
    /// Also the replicas that are alike
    #[arg(long)]
    pub all: bool,
}
