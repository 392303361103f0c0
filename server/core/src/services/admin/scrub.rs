//! Admin API to start and follow the scrub of this node's table files.

use super::AdminCall;
use crate::error::Error;
use kvorum_api::proto;

/// The progress of the newest pass, which the request may begin.
///
/// # Errors
/// The caller is not authorized.
pub async fn scrub(call: &AdminCall, request: proto::ScrubRequest) -> Result<proto::ScrubReply, Error> {
    call.authorize(&request, "").await?;
    let frontend = call.frontend();
    let pass = frontend.node.scrub(request.start);
    let state = match &pass {
        None => "none",
        Some(pass) if !pass.is_done => "running",
        Some(pass) if pass.problems.is_empty() => "done",
        Some(_) => "failed",
    };
    let pass = pass.unwrap_or_default();
    Ok(proto::ScrubReply {
        node: frontend.id.0,
        state: state.to_owned(),
        verified_bytes: pass.verified_bytes,
        total_bytes: pass.total_bytes,
        problems: pass.problems,
    })
}
