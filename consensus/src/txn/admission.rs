//! Admission control at a coordinator: what its callers are told when they are refused.

use super::TxnError;
use kvorum_admission::{Admission, LIMIT, Priority, Refusal, Slot};
use kvorum_api::{Effect, Refused, ShardId};
use std::sync::Arc;
use tokio::time::Instant;

/// Waits until a transaction on `shards` may run.
pub(super) async fn admit(
    admission: &Arc<Admission>,
    priority: Priority,
    shards: &[ShardId],
    deadline: Instant,
) -> Result<Slot, TxnError> {
    let time_limit = deadline.saturating_duration_since(Instant::now());
    let ids: Vec<u64> = shards.iter().map(|shard| shard.0).collect();
    admission.admit(priority, ids, time_limit).await.map_err(refusal_error)
}

/// A node on which nothing finishes may be cut off, so its callers must try another and not wait for it.
fn refusal_error(Refusal { max, has_progress, .. }: Refusal) -> TxnError {
    if has_progress {
        return Refused::Overloaded { limit: LIMIT, max: max as u64 }.into();
    }
    let why = format!("the node is at its limit {LIMIT} of {max}, and none has finished lately: try another node");
    TxnError::Unavailable { why, effect: Effect::None }
}
