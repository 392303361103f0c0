//! The history of a keyspace: its settings, and how much of it is kept.

use super::AdminCall;
use crate::{error::Error, frontend::Cost, services::describe};
use kvorum_api::{Mode, proto};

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
