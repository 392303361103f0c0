//! Sets where a benchmark's keyspace has its leaders (`--leaders`), and waits until they are there.

use super::READY_MAX;
use crate::drivers::Target;
use anyhow::{Context as _, Result, ensure};
use kvorum_client::{
    Admin, Client, Options,
    admin::{KeyspaceSettings, KeyspaceSpec, LeaderMode, Placement, PlacementOptions},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub fn parse_leaders(word: &str) -> Result<LeaderMode> {
    LeaderMode::parse(word).with_context(|| format!("leaders cannot be {word:?}: use together, spread or auto"))
}

/// The name of the keyspace that is like the target's, but has these leaders. Creates it if there is none.
pub async fn keyspace_with_leaders(target: &Target, shards: u32, leaders: LeaderMode) -> Result<String> {
    if placement_of(target).await?.leaders == leaders {
        return Ok(target.keyspace.clone());
    }
    let name = format!("{}-{leaders}", target.keyspace);
    let admin = admin(target).await?;
    if !admin.placements().await?.contains_key(&name) {
        let spec = KeyspaceSpec { shard_by: "hash".to_owned(), shards, ..KeyspaceSpec::default() };
        let placement = PlacementOptions::default().leaders(leaders);
        admin.create_keyspace_from(&name, KeyspaceSettings::from(spec).placement(placement)).await?;
        // Nodes may have no replica in common, so any number of them may lead.
        wait_for_leaders(&admin, &name, |_| true).await?;
        let created = Target { keyspace: name.clone(), ..target.clone() };
        let until = Instant::now() + READY_MAX;
        while let Err(error) = created.is_ready().await {
            ensure!(Instant::now() < until, "{name} was not ready within {READY_MAX:?}: {error:#}");
            sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(name)
}

/// Alters the target's keyspace, which must have a replica of each shard on every node.
pub async fn set_leaders(target: &Target, leaders: LeaderMode) -> Result<()> {
    let admin = admin(target).await?;
    let name = &target.keyspace;
    if placement_of(target).await?.leaders == leaders {
        return Ok(());
    }
    let placement = PlacementOptions::default().leaders(leaders);
    admin.alter_keyspace(name, placement.into()).await?;
    let is_placed = |nodes: &[u64]| {
        let most = nodes.iter().map(|node| nodes.iter().filter(|other| *other == node).count()).max().unwrap_or(0);
        if leaders == LeaderMode::Spread {
            most <= nodes.len().div_ceil(target.endpoints.len())
        } else {
            most == nodes.len()
        }
    };
    wait_for_leaders(&admin, name, is_placed).await
}

/// The placement of the target's keyspace.
pub async fn placement_of(target: &Target) -> Result<Placement> {
    Ok(admin(target).await?.placement(&target.keyspace).await?)
}

async fn admin(target: &Target) -> Result<Admin> {
    Ok(Client::connect_secure(target.endpoints.clone(), Options::default(), target.security.clone()).await?.admin())
}

/// Waits until no operator is open, and `is_placed` accepts the preferred leaders of the keyspace's ready shards.
async fn wait_for_leaders(admin: &Admin, keyspace: &str, is_placed: impl Fn(&[u64]) -> bool) -> Result<()> {
    let until = Instant::now() + READY_MAX;
    loop {
        // A node may not know a new keyspace yet.
        let described = admin.keyspaces(&[keyspace]).await.unwrap_or_default();
        let shards: Vec<_> = described.iter().flat_map(|keyspace| &keyspace.shards).collect();
        let nodes: Vec<u64> = shards.iter().map(|shard| shard.leader_wish).collect();
        let is_ready = !shards.is_empty() && shards.iter().all(|shard| shard.state == "ready");
        if is_ready && is_placed(&nodes) && admin.operators(Default::default()).await?.is_empty() {
            return Ok(());
        }
        ensure!(Instant::now() < until, "the leaders of {keyspace} did not settle within {READY_MAX:?}: {nodes:?}");
        sleep(Duration::from_millis(100)).await;
    }
}
