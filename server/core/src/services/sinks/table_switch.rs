//! Keeps each run of a consumer to one table, while the nodes' configurations name different ones.
//!
//! The map holds the identity of the run's table. A node with another table starts a new run for it, but only once
//! after its start. Otherwise the nodes with the old and with the new table would reset each other during a rolling
//! restart.
//!
//! **Invariant.** A node writes a run only to the table that the map names for it.

use super::{outlet::Outlet, rolling_upgrade, table::change};
use crate::frontend::Frontend;
use kvorum_api::{Feature, consumer::ConsumerId};
use kvorum_consensus::{changes::consumer::SinkProblem, metadata::ConsumerChange};
use std::{collections::BTreeMap, sync::Arc};
use tokio::{sync::Mutex, time::sleep};

/// For each consumer, the last run that this process has found to have its table.
#[derive(Default)]
pub struct OwnRuns(Mutex<BTreeMap<ConsumerId, u64>>);

fn retrying(message: String) -> SinkProblem {
    SinkProblem { is_stopped: false, message }
}

/// Returns the consumer's current run, if this node may write it to the sink.
pub async fn check(frontend: &Frontend, outlet: &Outlet, id: ConsumerId) -> Result<u64, SinkProblem> {
    let find = || {
        let row = frontend.node.map().consumers.get(&id).cloned();
        row.ok_or_else(|| retrying("the consumer was dropped".to_owned()))
    };
    let Some(table) = outlet.table() else { return Ok(find()?.run) };
    if !frontend.node.map().has(Feature::SinkTables) {
        rolling_upgrade::check(frontend, outlet, id).await.map_err(retrying)?;
        return Ok(find()?.run);
    }
    let mut own_runs = outlet.own_runs.0.lock().await;
    let mut row = find()?;
    if own_runs.get(&id) == Some(&row.run) {
        return Ok(row.run);
    }
    let identity = outlet.turn().await.call(table.identity()).await.map_err(|error| retrying(error.to_string()))?;
    let is_other = row.table.as_ref().is_some_and(|table| *table != identity);
    if row.table.is_none() || is_other && !own_runs.contains_key(&id) {
        let named = change(frontend, ConsumerChange::SetTable { id, run: row.run, table: identity.clone() }).await;
        named.map_err(|error| retrying(format!("the sink's table cannot be noted in the cluster map: {error}")))?;
        if is_other {
            tracing::info!(sink = outlet.name, "a sink has another table: its consumer was reset to fill it");
        }
        row = find()?;
    }
    if row.table != Some(identity) {
        let message = format!(
            "[sinks.{}] of node {} names another table than the run goes to: configure all nodes alike and restart \
             them. If they are alike, run `kvctl consumer reset {} --from initial`",
            outlet.name, frontend.id, row.name
        );
        return Err(SinkProblem { is_stopped: true, message });
    }
    own_runs.insert(id, row.run);
    Ok(row.run)
}

/// Repeats [`check`] until it has a result, so that a restart switches the table even if the node leads no shard.
pub async fn check_in_background(frontend: Arc<Frontend>, outlet: Arc<Outlet>, id: ConsumerId) {
    let mut backoff = outlet.backoff();
    let mut logged = String::new();
    while frontend.node.map().consumers.contains_key(&id) {
        let Err(SinkProblem { is_stopped: false, message }) = Box::pin(check(&frontend, &outlet, id)).await else {
            return;
        };
        if message != logged {
            tracing::warn!(sink = outlet.name, problem = message, "a sink's table cannot be checked");
            logged = message;
        }
        sleep(backoff.next_delay()).await;
    }
}
