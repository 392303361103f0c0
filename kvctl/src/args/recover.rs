//! Commands for the day when more than half of the nodes is gone for good.

use crate::text;
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum Recover {
    /// What could be brought back without these nodes, from which survivor, and what may be missing; changes nothing
    Plan(LostNodes),
    /// Bring back what survived; writes that only the lost nodes had acknowledged are gone for ever
    Execute(Execute),
    /// What was brought back, when, from which replica, and what may be missing since
    Report,
}

#[derive(Debug, Args)]
pub struct LostNodes {
    /// The nodes that are gone for good: never start them again
    #[arg(long, value_name = "NODES", required = true, value_delimiter = ',', value_parser = text::node)]
    pub lost: Vec<u64>,
}

#[derive(Debug, Args)]
pub struct Execute {
    #[command(flatten)]
    pub nodes: LostNodes,
    /// Without it nothing is done
    #[arg(long)]
    pub i_accept_data_loss: bool,
    /// Shards of which no replica is left begin empty; without it they stay as they are
    #[arg(long)]
    pub begin_empty: bool,
}
