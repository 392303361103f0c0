//! The metadata commands that the tests run.

use bytes::Bytes;
use kvorum_api::{AdminError, Sharding};
use kvorum_consensus::{
    Node,
    metadata::{KeyspaceSpec, MetadataCommand, MetadataReply},
};
use std::time::Duration;

pub fn hash(shards: u32) -> KeyspaceSpec {
    KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(shards), ..KeyspaceSpec::default() }
}

pub fn create(name: &str, shards: u32) -> MetadataCommand {
    MetadataCommand::CreateKeyspace { name: name.to_owned(), spec: hash(shards) }
}

/// A keyspace with long split points, which makes the map large with few shards.
pub fn bulky(name: &str, points: u32) -> MetadataCommand {
    let split_at = (0..points).map(|point| Bytes::from(format!("{point:04096}"))).collect();
    let spec = KeyspaceSpec { split_at, replicas: Some(1), ..KeyspaceSpec::default() };
    MetadataCommand::CreateKeyspace { name: name.to_owned(), spec }
}

/// A keyspace with one shard and one replica.
pub fn small(name: &str) -> MetadataCommand {
    let spec = KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::default() };
    MetadataCommand::CreateKeyspace { name: name.to_owned(), spec }
}

pub fn drop_keyspace(name: &str) -> MetadataCommand {
    MetadataCommand::DropKeyspace { name: name.to_owned() }
}

pub fn join(directory: u128) -> MetadataCommand {
    let address = |port| format!("joined-{directory}:{port}");
    MetadataCommand::Join { directory, client: address(7101), peer: address(7201), zone: String::new() }
}

pub async fn run_command(node: &Node, command: MetadataCommand) -> Result<MetadataReply, AdminError> {
    node.change_metadata(command, Duration::from_secs(10)).await
}
