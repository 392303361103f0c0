//! Tells a sink that all shards have delivered the initial scan of a run.

use super::{outlet::Outlet, table::refill_when_lost, table_switch, worker::Assignment};
use kvorum_api::{
    backoff::Backoff,
    consumer::{ConsumerState, ShardStatus},
};
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Once the sink has confirmed it, this watches its table for the rest of the run.
pub async fn announce(mut assignment: Assignment, outlet: Arc<Outlet>) {
    let node = assignment.frontend.node.clone();
    let mut polls = Backoff::new(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
    loop {
        sleep(polls.next_delay()).await;
        let shards = node.consumers().status(assignment.id, STATUS_TIMEOUT).await;
        // After a reset, the shards may report on the next run.
        let has_run_ended = node.map().has_ended_run(assignment.id, assignment.source.run);
        if has_run_ended || !shards.is_ok_and(|shards| is_complete(&shards)) {
            continue;
        }
        // In another table than the run's, the sweep would mark every row deleted.
        if Box::pin(table_switch::check(&assignment.frontend, &outlet, assignment.id)).await
            == Ok(assignment.source.run)
        {
            break;
        }
    }
    let mut backoff = outlet.backoff();
    while let Err(error) = outlet.turn().await.finish_scan(&assignment.source).await {
        assignment.report(false, format!("the scan is delivered, but ending it in the sink failed: {error}"));
        sleep(backoff.next_delay()).await;
    }
    assignment.clear_problem();
    Box::pin(refill_when_lost(assignment, outlet)).await;
}

fn is_complete(shards: &[ShardStatus]) -> bool {
    !shards.is_empty() && shards.iter().all(|shard| !shard.is_scanning && shard.state != ConsumerState::Lost)
}
