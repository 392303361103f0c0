//! Delegation of a wake: the last leader of a hibernated group asks its followers to elect one of themselves.
//!
//! They leave the wake to it while its node is alive. But it sends no request for a vote before its own is synced, so
//! with a stalled disk they would never hear of the wake.

use super::policy::WakeMode;
use crate::{cp::Group, net::peers::Incoming, replicas::cp_replica::CpReplica};
use bytes::Bytes;
use futures::future::join_all;
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;

const FOLLOW: &[u8] = &[1, 0];
const CAMPAIGN: &[u8] = &[1, 1];

/// The mode that a wake request asks for, if it is a delegation.
pub(super) fn delegated_mode(message: &Incoming) -> Option<WakeMode> {
    match &message.payload[..] {
        FOLLOW => Some(WakeMode::Follow),
        CAMPAIGN => Some(WakeMode::Campaign),
        _ => None,
    }
}

/// Watches the vote of a last leader that has just woken, and delegates if its sync is overdue or its disk is slow.
pub(crate) async fn delegate_if_stalled(replica: Arc<CpReplica>, group: Arc<Group>) {
    let context = &replica.context;
    let assignment = replica.assignment();
    loop {
        sleep(context.timing.heartbeat).await;
        if !group.is_syncing_vote() || group.is_stopped() {
            return;
        }
        let pending = Duration::from_micros(context.env.journal.status().sync_pending_us);
        if pending > context.timing.election_max || context.health.has_slow_disk() {
            break;
        }
    }
    let mut requests = Vec::new();
    for row in &assignment.config.replicas {
        if row.is_member() && row.replica != replica.id() && context.liveness.is_alive(row.node) {
            let payload = if requests.is_empty() { CAMPAIGN } else { FOLLOW };
            requests.push(replica.request_wake(row.replica, row.node, Bytes::from_static(payload)));
        }
    }
    join_all(requests).await;
}
