//! The temporary keyspaces of a restore: creates and drops them, and finds the nodes of their shards.

use crate::{
    args::OutputFormat,
    commands::{
        backup::{Cluster, RETRY_PAUSE},
        keyspace::ready,
    },
    exit::Conflict,
    output::Output,
};
use kvorum_api::proto::{self, KeyspaceDescription};
use kvorum_client::ClientError;
use tokio::time::{Instant, sleep};

/// How the nodes' names for these keyspaces begin.
pub const PREFIX: &str = "restoring-";

/// Creates the keyspace that will be named `name`, in place of any earlier one. Its shards may not be ready yet.
pub async fn create(
    cluster: &Cluster,
    name: &str,
    settings: proto::BackupSettings,
    placement: proto::Placement,
) -> Result<KeyspaceDescription, ClientError> {
    let request = proto::BeginRestoreRequest { name: name.to_owned(), settings: Some(settings) };
    let created = Box::pin(cluster.backups.begin_restore_with(request, placement)).await?;
    let describe = |shard: &proto::Shard| proto::ShardDescription {
        id: shard.id,
        incarnation: shard.incarnation,
        ..Default::default()
    };
    Ok(KeyspaceDescription {
        name: created.name,
        id: created.id,
        spec: created.settings.and_then(|settings| settings.spec),
        shards: created.shards.iter().map(describe).collect(),
        ..Default::default()
    })
}

/// See `SavedKeyspace::incarnations`.
pub fn incarnations(keyspace: &KeyspaceDescription) -> u64 {
    keyspace.shards.iter().map(|shard| u64::from(shard.incarnation)).sum()
}

/// Waits until the shards are ready, and returns them with the addresses of their replicas.
pub async fn routes(cluster: &Cluster, keyspace: &KeyspaceDescription) -> anyhow::Result<Vec<proto::Shard>> {
    let admin = cluster.client.admin();
    let deadline = Instant::now() + cluster.timeout;
    let found = loop {
        match admin.keyspaces(&[&keyspace.name]).await?.pop() {
            Some(found) if found.id == keyspace.id => break found,
            // The node's map lags.
            Some(found) if found.id < keyspace.id && Instant::now() < deadline => sleep(RETRY_PAUSE).await,
            _ => return Err(Conflict(format!("another restore has replaced {}", keyspace.name)).into()),
        }
    };
    let now = ready::wait(&admin, found, cluster.timeout, &Output::new(OutputFormat::Table, true)).await?;
    let nodes = admin.nodes().await?;
    let mut routes = Vec::new();
    for shard in now.shards {
        let mut replicas = Vec::new();
        for replica in &shard.replicas {
            if let Some(node) = nodes.iter().find(|node| node.id == replica.node) {
                replicas.push(proto::Replica { id: replica.id, node: node.id, address: node.client.clone() });
            }
        }
        let leader = shard.leader.or(Some(shard.leader_wish));
        routes.push(proto::Shard { id: shard.id, leader, replicas, start: shard.start, ..Default::default() });
    }
    Ok(routes)
}

/// Drops those of these keyspaces that still have a temporary name, in order.
pub async fn drop_all(cluster: &Cluster, ids: &[u32]) -> anyhow::Result<()> {
    let admin = cluster.client.admin();
    let keyspaces = admin.keyspaces(&[]).await?;
    // From the newest map, unlike the list. It has only the keyspaces that have their names.
    let named = cluster.backups.catalog().await?.keyspaces;
    for id in ids.iter().filter(|id| !named.iter().any(|keyspace| keyspace.id == **id)) {
        if let Some(keyspace) = keyspaces.iter().find(|it| it.id == *id && it.name.starts_with(PREFIX)) {
            admin.drop_keyspace(&keyspace.name).await?;
        }
    }
    Ok(())
}
