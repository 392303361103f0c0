//! Arguments of `kvctl cluster`.

use super::parse;
use clap::{Args, Subcommand};
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub enum Cluster {
    /// Show each node's health, replicas, leaders and progress
    Status(ClusterStatus),
    /// List recent events: failures, leader changes, moves, keyspace changes, backups and upgrades
    Events(ClusterEvents),
    /// Show or raise the cluster's feature version
    #[command(subcommand)]
    Upgrade(Upgrade),
    /// Restart nodes one at a time with your command, waiting for health in between
    RollingRestart(RollingRestart),
    /// Replace the outdated pods of a Kubernetes StatefulSet one at a time; the Helm chart runs this in a Job
    UpdatePods(UpdatePods),
}

#[derive(Debug, Default, Args)]
pub struct ClusterStatus {
    /// Also list every replica
    #[arg(long)]
    pub shards: bool,
}

#[derive(Debug, Args)]
pub struct ClusterEvents {
    /// Only events of this category
    #[arg(long, value_parser = ["node", "leader", "move", "split", "keyspace", "backup", "restore", "upgrade", "recovery"])]
    pub category: Option<String>,
    /// Only events about this node
    #[arg(long, value_name = "ID", value_parser = parse::node)]
    pub node: Option<u64>,
    /// How many of the newest events to list
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
}

#[derive(Clone, Copy, Debug, Subcommand)]
pub enum Upgrade {
    /// Show each node's build and feature version, the cluster's version, and what blocks an upgrade
    Status,
    /// Raise the cluster's feature version to the highest that all nodes support (irreversible)
    Finalize,
}

#[derive(Debug, Args)]
pub struct UpdatePods {
    /// The StatefulSet, in the namespace of the pod that runs this command
    #[arg(value_name = "STATEFULSET")]
    pub stateful_set: String,
    /// How long a new pod must stay ready before the next is replaced
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = parse::duration)]
    pub min_ready: Duration,
    /// How long to wait for each step
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse::duration)]
    pub wait_max: Duration,
    /// Go by the readiness of the pods alone, without asking the nodes for their health
    #[arg(long)]
    pub pods_only: bool,
}

#[derive(Debug, Args)]
pub struct RollingRestart {
    /// Shell command that restarts a node; {node} and {address} are substituted: 'ssh {node} systemctl restart kvd'
    #[arg(long, value_name = "COMMAND")]
    pub command: String,
    /// The nodes to restart, in this order [default: all, the metadata leader last]
    #[arg(long, value_name = "NODES", value_delimiter = ',', value_parser = parse::node)]
    pub nodes: Vec<u64>,
    /// Skip the nodes before this one
    #[arg(long, value_name = "NODE", conflicts_with = "nodes", value_parser = parse::node)]
    pub from: Option<u64>,
    /// How long to wait for the cluster to be healthy before each restart, and for the node after it
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse::duration)]
    pub patience: Duration,
    /// Print the commands in order without running them
    #[arg(long)]
    pub dry_run: bool,
}
