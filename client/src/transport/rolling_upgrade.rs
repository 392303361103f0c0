//! What makes a node of 0.1.1 answer as a current node does.
//!
//! The libraries are upgraded before the nodes, and an upgraded node forwards requests to the others through this
//! client. The file goes with the release after 0.2.0.

use crate::{ClientError, Cp, Failure, FailureKind, Keyspace, kv::reply::version_to_proto};
use kvorum_api::{Retry, proto, snapshot::PER_SHARD_ADVICE};
use tonic::{
    Response, Status,
    metadata::{MetadataMap, MetadataValue},
};

/// Without this, such a node gives a new keyspace `spread` leaders instead of the default.
pub(super) fn accept_auto_leaders(metadata: &mut MetadataMap) {
    metadata.insert("kv-auto-leaders", MetadataValue::from_static("1"));
}

/// Such a node does not know `keeps_place`, and reports a busy lock as an error.
pub(crate) fn busy_lock(status: Status) -> Result<Response<proto::LockReply>, Status> {
    if Failure::from_status(&status, "").is("LOCK_BUSY") { Ok(Response::new(Default::default())) } else { Err(status) }
}

/// Nor does it send the version of the holder's key.
pub(crate) async fn add_version_of_lock(
    keyspace: &Keyspace<Cp>,
    reply: &mut proto::LockReply,
) -> Result<(), ClientError> {
    if reply.token != 0 && reply.version.is_none() {
        reply.version = keyspace.get(reply.key.clone()).await?.entry.map(|entry| version_to_proto(entry.version));
    }
    Ok(())
}

/// Where a current node fails a query, such a node estimates an exact aggregate or goes on without its snapshot.
pub(crate) fn refuse_weaker_result(summary: &proto::QuerySummary, scope: Option<&proto::Scope>) -> Result<(), Failure> {
    if let Some(aggregate) = summary.estimates.first() {
        let message = format!("`{aggregate}` needs more memory than query.memory_max: use its approx_ version");
        return Err(Failure {
            kind: FailureKind::Request,
            retry: Retry::Never,
            ..Failure::not_sent("QUERY_LIMIT", message, None)
        });
    }
    match scope.filter(|scope| !scope.warning.is_empty()) {
        Some(scope) => {
            Err(Failure::not_sent("SHARD_UNAVAILABLE", format!("{}. {PER_SHARD_ADVICE}", scope.warning), None))
        }
        None => Ok(()),
    }
}
