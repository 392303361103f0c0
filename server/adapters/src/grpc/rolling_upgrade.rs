//! The calls that a node of 0.1.1 sends to its peers and that `api/proto` lacks. They are served only to nodes, so that
//! a cluster works during a rolling upgrade from that release. The file goes with the release after 0.2.0.

use super::{
    Replies, Reply,
    call::{Call, FromCall},
    dispatch::{Handler, Method, decode, erase, erase_stream},
    kv,
    methods::{streaming, unary},
};
use crate::rpc::Judge;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use kvorum_api::proto;
use kvorum_server_core::{
    error::Error,
    frontend::convert::to_proto,
    services::{admin::monitor, txn::lock},
};

const fn for_nodes(path: &'static str, handler: Handler) -> Method {
    Method { path, judge: Judge::Node, handler }
}

/// Each path of 0.1.1, with the current method under whose name the call is recorded.
#[rustfmt::skip]
pub static METHODS: &[(&str, Method)] = &[
    ("SnapshotReads/GetAt", for_nodes("Kv/Get", unary!(GetAtRequest, get_at))),
    ("SnapshotReads/ScanAt", for_nodes("Kv/Scan", streaming!(ScanAtRequest, scan_at))),
    ("History/KeyHistory", for_nodes("Snapshots/KeyHistory", unary!(proto::KeyHistoryRequest, kv::key_history))),
    ("Locks/ClaimLock", for_nodes("Leases/Lock", unary!(ClaimLockRequest, claim_lock))),
    ("Monitor/Sample", for_nodes("Diagnostics/Sample", unary!(proto::SampleRequest, monitor::sample))),
];

#[derive(Clone, PartialEq, prost::Message)]
struct GetAtRequest {
    #[prost(message, optional, tag = "1")]
    get: Option<proto::GetRequest>,
    #[prost(message, optional, tag = "2")]
    at: Option<proto::PointInTime>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct GetAtReply {
    #[prost(message, optional, tag = "1")]
    get: Option<proto::GetReply>,
    #[prost(message, optional, tag = "2")]
    scope: Option<proto::Scope>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ScanAtRequest {
    #[prost(message, optional, tag = "1")]
    scan: Option<proto::ScanRequest>,
    #[prost(message, optional, tag = "2")]
    at: Option<proto::PointInTime>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ScanAtReply {
    #[prost(message, optional, tag = "1")]
    scan: Option<proto::ScanReply>,
    #[prost(message, optional, tag = "2")]
    scope: Option<proto::Scope>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ClaimLockRequest {
    #[prost(string, tag = "1")]
    keyspace: String,
    #[prost(bytes = "bytes", tag = "2")]
    name: Bytes,
    #[prost(fixed64, tag = "3")]
    lease: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ClaimLockReply {
    #[prost(message, optional, tag = "1")]
    version: Option<proto::Version>,
}

async fn claim_lock(call: &Call, request: ClaimLockRequest) -> Result<ClaimLockReply, Error> {
    let version = lock::claim(&call.txn()?, request.keyspace, request.name, request.lease).await?;
    Ok(ClaimLockReply { version: version.map(to_proto::version) })
}

async fn get_at(call: &Call, request: GetAtRequest) -> Result<GetAtReply, Error> {
    let get = proto::GetRequest { at: request.at, ..request.get.unwrap_or_default() };
    let mut reply = kv::get(call, get).await?;
    Ok(GetAtReply { scope: reply.scope.take(), get: Some(reply) })
}

async fn scan_at(call: &Call, request: ScanAtRequest) -> Reply<Replies<ScanAtReply>> {
    let scan = proto::ScanRequest { at: request.at, ..request.scan.unwrap_or_default() };
    let wrap = |mut page: proto::ScanReply| ScanAtReply { scope: page.scope.take(), scan: Some(page) };
    Ok(kv::scan(call, scan).await?.map(|pages| pages.map_ok(wrap).boxed()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_server_core::descriptors;
    use prost::Message as _;

    #[test]
    fn retired_paths_stand_for_current_methods() {
        for (path, method) in METHODS {
            assert!(descriptors::method(path).is_none(), "{path}");
            let current = descriptors::method(method.path).expect(method.path);
            assert_eq!(current.is_server_streaming(), matches!(method.handler, Handler::Stream(_)), "{path}");
        }
    }

    #[test]
    fn wrappers_have_golden_bytes() {
        let request = b"\x0a\x03\x12\x01k\x12\x03\x0a\x01s";
        let at = Some(proto::PointInTime { kind: Some(proto::point_in_time::Kind::Snapshot("s".to_owned())) });
        let get = Some(proto::GetRequest { key: "k".into(), ..Default::default() });
        assert_eq!(GetAtRequest { get, at: at.clone() }.encode_to_vec(), request);
        let scan = Some(proto::ScanRequest { start: "k".into(), ..Default::default() });
        assert_eq!(ScanAtRequest { scan, at }.encode_to_vec(), request);

        let reply = b"\x0a\x00\x12\x03\x12\x01s";
        let scope = Some(proto::Scope { snapshot: "s".to_owned(), ..Default::default() });
        assert_eq!(GetAtReply { get: Some(proto::GetReply::default()), scope: scope.clone() }.encode_to_vec(), reply);
        assert_eq!(ScanAtReply { scan: Some(proto::ScanReply::default()), scope }.encode_to_vec(), reply);
    }
}
