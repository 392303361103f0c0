//! The methods of `kv.v1.Backup` that stream, or that read the call's metadata.

use super::{Replies, Reply, call::NodeCall};
use futures::{StreamExt as _, TryStreamExt as _};
use kvorum_api::proto;
use kvorum_server_core::{
    error::Error,
    services::{admin::AdminCall, auth, backup},
};
use tonic::Response;

/// Metadata by which a restore of the access rules asks for the tokens too.
const RESTORE_TOKENS: &str = "kvorum-restore-tokens";

pub async fn read(call: &AdminCall, request: proto::BackupReadRequest) -> Reply<Replies<proto::BackupPage>> {
    Ok(Response::new(backup::read(call, request).await?.err_into().boxed()))
}

pub async fn restore_access(
    node: &NodeCall,
    request: proto::RestoreAccessRequest,
) -> Result<proto::RestoreAccessReply, Error> {
    auth::restore(&node.admin()?, request, node.call.metadata.contains_key(RESTORE_TOKENS)).await
}
