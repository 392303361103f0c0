//! Arguments of `kvctl apply`, `diff` and `dump`.

use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub enum ClusterFileCommand {
    /// Create and alter keyspaces, consumers, roles, users and quotas to match a cluster file
    Apply(Apply),
    /// Show what `apply` would change
    Diff(Diff),
    /// Write the keyspaces, consumers, roles, users and quotas as a cluster file
    Dump {
        /// Without a majority, write one node's copy, which may lack recent changes
        #[arg(long)]
        allow_stale: bool,
    },
}

#[derive(Debug, Args)]
pub struct PlanFlags {
    /// The cluster file, YAML or JSON, in the form that `kvctl dump` writes; - is stdin
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    /// Also remove what the file's sections omit: keyspaces, consumers, roles, grants, users, their roles and quotas
    #[arg(long)]
    pub prune: bool,
}

#[derive(Debug, Args)]
pub struct Apply {
    #[command(flatten)]
    pub plan: PlanFlags,
    /// Do not ask before dropping a keyspace or a consumer, or removing a user
    #[arg(long, requires = "prune")]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct Diff {
    #[command(flatten)]
    pub plan: PlanFlags,
    /// Exit with 4 if there are changes
    #[arg(long)]
    pub exit_code: bool,
}
