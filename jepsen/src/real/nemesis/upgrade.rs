//! A rolling upgrade to the `kvd` beside this program, a rollback, the upgrade again, and `finalize`.
//!
//! The `kvctl` beside this program must work with every mix of builds, and it finalizes the upgrade.

use super::{Cluster, Nemesis, Observation, Outcome, count, details};
use crate::real::{
    admin_client,
    administrator::Administrator,
    cluster::{NODE_TIMEOUT, find_kvd},
    node::Readiness,
};
use anyhow::{Result, bail};
use futures::future::BoxFuture;
use kvorum_api::proto::UpgradeStatusRequest;
use std::{fs, path::Path, time::Duration};
use tokio::time::sleep;

/// How long clients work with each mix of versions.
const MIXED_FOR: Duration = Duration::from_secs(2);

/// What `kvctl` is asked with each mix of versions.
const COMMANDS: [&str; 4] = ["cluster upgrade status", "node list", "keyspace list", "shard list"];

/// The whole sequence happens when the fault starts, once in a run.
pub struct Upgrade;

impl Nemesis for Upgrade {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let nodes = cluster.members();
            let new = find_kvd(None)?;
            if nodes.iter().any(|number| cluster.node(*number).program.is_some()) {
                return Ok(Outcome::Skipped("the cluster is upgraded already".to_owned()));
            }
            if fs::read(cluster.kvd())? == fs::read(&new)? {
                return Ok(Outcome::Skipped("the nodes already run this kvd: name an older one with --kvd".to_owned()));
            }
            let administrator = Administrator::of(cluster)?.with_own_kvctl();
            if let Some(why) = administrator.missing_kvctl() {
                return Ok(Outcome::Skipped(why));
            }
            let before = feature_version(cluster).await?;
            run_commands(&administrator).await?;
            for program in [Some(new.as_path()), None, Some(new.as_path())] {
                for number in &nodes {
                    restart(cluster, *number, program).await?;
                    run_commands(&administrator).await?;
                }
            }
            administrator.kvctl("cluster upgrade finalize").await?;
            // Clients work at the new version too, and meanwhile every node learns it.
            sleep(MIXED_FOR).await;
            let after = feature_version(cluster).await?;
            let versions = [("feature_version_before", count(before.into())), ("feature_version", count(after.into()))];
            Ok(Outcome::Installed(details(&nodes, versions)))
        })
    }

    fn stop<'a>(&'a mut self, _cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async { Ok(details(&[], []).into()) })
    }
}

async fn feature_version(cluster: &Cluster) -> Result<u32> {
    let status = admin_client::call(cluster, NODE_TIMEOUT, async |mut admin| {
        admin.upgrade_status(UpgradeStatusRequest {}).await
    });
    Ok(status.await?.behaviour)
}

async fn run_commands(administrator: &Administrator) -> Result<()> {
    for command in COMMANDS {
        administrator.kvctl(command).await?;
    }
    Ok(())
}

/// Stops a node in order and starts it on `program`; `None` = the one that the cluster was founded with.
async fn restart(cluster: &mut Cluster, number: u64, program: Option<&Path>) -> Result<()> {
    let node = cluster.node(number);
    if !node.stop_gracefully(NODE_TIMEOUT).await? {
        node.record_violation("it did not stop when it was asked to".to_owned());
    }
    node.program = program.map(Path::to_owned);
    cluster.launch(number)?;
    if let Readiness::NotReady(why) | Readiness::Exited(why) = cluster.node(number).readiness(NODE_TIMEOUT).await {
        bail!("n{number} does not come back on the {} program: {why}", if program.is_some() { "new" } else { "old" });
    }
    sleep(MIXED_FOR).await;
    Ok(())
}
