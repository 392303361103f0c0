//! Request builders and error decoding for the integration tests.

use kvorum_api::proto::{self, kv_client::KvClient};
use kvorum_client::{
    ClientError,
    admin::{Admin, KeyspaceSettings, LeaderMode, PlacementOptions},
};
use std::collections::BTreeMap;
use tonic::{Status, transport::Channel};
use tonic_types::StatusExt as _;

/// The header of a request to the keyspace `default`.
pub fn header() -> Option<proto::RequestHeader> {
    header_of("default")
}

pub fn header_of(keyspace: &str) -> Option<proto::RequestHeader> {
    Some(proto::RequestHeader { keyspace: keyspace.to_owned(), ..proto::RequestHeader::default() })
}

pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> proto::PutRequest {
    let put = proto::Put {
        key: key.as_ref().to_vec().into(),
        value: value.as_ref().to_vec().into(),
        ..proto::Put::default()
    };
    proto::PutRequest { header: header(), request_id: None, put: Some(put) }
}

pub fn delete(key: impl AsRef<[u8]>) -> proto::DeleteRequest {
    let delete = proto::Delete { key: key.as_ref().to_vec().into(), ..proto::Delete::default() };
    proto::DeleteRequest { header: header(), request_id: None, delete: Some(delete) }
}

pub fn increment(key: impl AsRef<[u8]>, delta: i64) -> proto::IncrementRequest {
    let increment = proto::Increment { key: key.as_ref().to_vec().into(), delta, ..proto::Increment::default() };
    proto::IncrementRequest { header: header(), request_id: None, increment: Some(increment) }
}

/// A get at the keyspace's default level.
pub fn get(key: impl AsRef<[u8]>) -> proto::GetRequest {
    get_at(key, proto::read_level::Kind::Default)
}

pub fn get_at(key: impl AsRef<[u8]>, kind: proto::read_level::Kind) -> proto::GetRequest {
    let level = proto::ReadLevel { kind: kind.into(), staleness_ms_max: 0 };
    proto::GetRequest { header: header(), key: key.as_ref().to_vec().into(), level: Some(level), at: None }
}

/// A scan of the whole keyspace.
pub fn scan() -> proto::ScanRequest {
    proto::ScanRequest { header: header(), ..proto::ScanRequest::default() }
}

/// Reads a key's value at the default level.
pub async fn value(kv: &mut KvClient<Channel>, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Status> {
    let reply = kv.get(get(key)).await?.into_inner();
    Ok(reply.entry.map(|entry| entry.value.to_vec()))
}

pub fn put_in(keyspace: &str, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> proto::PutRequest {
    proto::PutRequest { header: header_of(keyspace), ..put(key, value) }
}

/// A linearizable get from a keyspace.
pub fn get_from(keyspace: &str, key: impl AsRef<[u8]>) -> proto::GetRequest {
    proto::GetRequest { header: header_of(keyspace), ..get_at(key, proto::read_level::Kind::Linearizable) }
}

/// The spec of a hash-sharded keyspace.
pub fn hash(shards: u32) -> Option<proto::KeyspaceSpec> {
    Some(proto::KeyspaceSpec { shard_by: "hash".to_owned(), shards, ..proto::KeyspaceSpec::default() })
}

/// Creates a keyspace whose shards have different leaders, so that requests across shards also cross nodes.
pub async fn create_spread(admin: &Admin, name: &str, spec: proto::KeyspaceSpec) -> Result<(), ClientError> {
    let settings = KeyspaceSettings::from(spec).placement(PlacementOptions::default().leaders(LeaderMode::Spread));
    Box::pin(admin.create_keyspace_from(name, settings)).await.map(drop)
}

/// The request that creates or alters a keyspace.
pub fn keyspace_change(name: &str, spec: Option<proto::KeyspaceSpec>) -> proto::ChangeKeyspaceRequest {
    proto::ChangeKeyspaceRequest { name: name.to_owned(), spec, ..Default::default() }
}

/// The request that creates a keyspace as [`create_spread`] does. An AP keyspace has no leaders to spread.
pub fn spread_keyspace(name: &str, spec: Option<proto::KeyspaceSpec>) -> proto::ChangeKeyspaceRequest {
    let is_ap = spec.as_ref().is_some_and(|spec| spec.mode == "ap");
    let placement = if is_ap { None } else { Some(PlacementOptions::default().leaders(LeaderMode::Spread).into()) };
    proto::ChangeKeyspaceRequest { placement, ..keyspace_change(name, spec) }
}

/// A gRPC error with its `ErrorInfo` decoded.
#[derive(Debug)]
pub struct ErrorDetails {
    pub code: tonic::Code,
    pub reason: String,
    pub metadata: BTreeMap<String, String>,
    pub message: String,
}

impl ErrorDetails {
    pub fn of(status: &Status) -> ErrorDetails {
        let info = status.get_details_error_info();
        let info = info.unwrap_or_else(|| panic!("an error without details: {status:?}"));
        assert_eq!(info.domain, "kvorum");
        ErrorDetails {
            code: status.code(),
            reason: info.reason,
            metadata: info.metadata.into_iter().collect(),
            message: status.message().to_owned(),
        }
    }

    pub fn effect(&self) -> &str {
        &self.metadata["effect"]
    }
}

/// Decodes the error of a call that must fail.
pub fn refusal<T: std::fmt::Debug>(result: Result<T, Status>) -> ErrorDetails {
    ErrorDetails::of(&result.expect_err("must be refused"))
}
