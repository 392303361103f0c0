//! `kvctl cluster`: status, events, rolling restart and upgrade.

pub(crate) mod events;
mod gossip;
mod health;
mod kubernetes;
pub(crate) mod rolling_restart;
pub(crate) mod status;
mod update_plan;
mod update_pods;
pub(crate) mod upgrade;

use crate::{
    args::{Cluster, Globals},
    output::Output,
};
use std::process::ExitCode;

pub async fn run(
    globals: &Globals,
    output: &Output,
    command: Cluster,
    is_keyspace_given: bool,
) -> anyhow::Result<ExitCode> {
    match command {
        Cluster::Status(flags) => status::status(globals, output, flags).await,
        Cluster::Events(flags) => events::run(globals, output, flags, is_keyspace_given).await,
        Cluster::Upgrade(command) => upgrade::run(globals, output, command).await,
        Cluster::RollingRestart(flags) => rolling_restart::run(globals, output, flags).await,
        Cluster::UpdatePods(flags) => update_pods::run(globals, output, flags).await,
    }
}
