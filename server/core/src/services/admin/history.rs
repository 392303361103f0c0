//! The history of a keyspace: its settings, and how much of it is kept.

use super::AdminCall;
use crate::{error::Error, frontend::Cost, services::describe};
use kvorum_api::{Mode, proto};
use kvorum_consensus::metadata::MetadataCommand;

/// Returns once the shards that answer have the settings, so that a write after it is recorded.
pub async fn configure(
    call: &AdminCall,
    request: proto::ConfigureHistoryRequest,
) -> Result<proto::HistorySettings, Error> {
    call.authorize(&request, &request.keyspace).await?;
    let frontend = call.frontend();
    let deadline = call.deadline();
    frontend.keyspace(&request.keyspace).await?;
    let proto::ConfigureHistoryRequest { keyspace: name, keep_ms, bytes_max } = request;
    let (_, table) = call.change(MetadataCommand::ConfigureHistory { name: name.clone(), keep_ms, bytes_max }).await?;
    let row = &table.keyspace(&name)?.row;
    Box::pin(frontend.node.snapshots().wait_for_history_settings(row.id, deadline.time_left())).await;
    Ok(describe::history(row))
}

/// For a caller that may list the keyspace: it shows no key or value.
pub async fn describe(
    call: &AdminCall,
    request: proto::DescribeHistoryRequest,
) -> Result<proto::HistoryDescription, Error> {
    let frontend = call.frontend();
    let authorizer = call.caller.authorizer()?;
    let name = &request.keyspace;
    if !authorizer.lists(name) {
        authorizer.require_visible(name)?;
    }
    let _pass = frontend.admit(&authorizer, [], Cost::request(name.len()))?;
    let deadline = call.deadline();
    let keyspace = frontend.table_with(name, deadline.time_left()).await?.keyspace(name)?.clone();
    let settings = Some(describe::history(&keyspace.row));
    if request.settings_only || keyspace.row.mode == Mode::Ap {
        return Ok(proto::HistoryDescription { settings, ..Default::default() });
    }
    let status = frontend.node.snapshots().history_status(keyspace.row.id, deadline.time_left()).await?;
    Ok(proto::HistoryDescription {
        settings,
        bytes: status.bytes,
        oldest_ms: status.oldest_ms,
        cut_by_bytes: status.is_cut_by_bytes,
        unreachable_shards: status.unreachable.iter().map(|shard| shard.0).collect(),
    })
}
