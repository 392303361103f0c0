//! Arguments of `kvctl recover`: unsafe recovery after the permanent loss of a majority.

use super::parse;
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum Recover {
    /// Show what can be recovered without these nodes, from which replica, and what may be lost; changes nothing
    Plan(LostNodes),
    /// Recover from the surviving replicas; writes that only the lost nodes acknowledged are permanently lost
    Execute(Execute),
    /// Show past recoveries: when, from which replica, and what may have been lost
    Report,
}

#[derive(Debug, Args)]
pub struct LostNodes {
    /// The permanently lost nodes; never start them again
    #[arg(long, value_name = "NODES", required = true, value_delimiter = ',', value_parser = parse::node)]
    pub lost: Vec<u64>,
}

#[derive(Debug, Args)]
pub struct Execute {
    #[command(flatten)]
    pub nodes: LostNodes,
    /// Confirm that data may be lost; required
    #[arg(long)]
    pub i_accept_data_loss: bool,
    /// Re-create shards with no surviving replica as empty; otherwise they are left unchanged
    #[arg(long)]
    pub begin_empty: bool,
}
