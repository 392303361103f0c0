//! The metrics of consumers, for the shards that this node leads.
//!
//! **Invariant.** The series are rendered at scrape time, so they go with their consumer and with the leadership.

use crate::{frontend::keyspace_stats::Family, observability::help::with_help, services::context::ServerContext};
use kvorum_api::consumer::{ConsumerId, ConsumerState, ShardStatus};
use std::collections::BTreeMap;

/// Their part of the metrics page.
pub async fn render(context: &ServerContext) -> String {
    let node = &context.frontend.node;
    let mut by_consumer: BTreeMap<ConsumerId, Vec<ShardStatus>> = BTreeMap::new();
    for (id, shard) in Box::pin(node.consumers().local_status()).await {
        by_consumer.entry(id).or_default().push(shard);
    }
    let mut changes = Family::new("kv_consumer_lag_changes", "gauge");
    let mut seconds = Family::new("kv_consumer_lag_seconds", "gauge");
    let mut backlogs = Family::new("kv_consumer_backlog_ratio", "gauge");
    let mut states = Family::new("kv_consumer_shards", "gauge");
    let map = node.map();
    for (id, shards) in by_consumer {
        let Some(row) = map.consumers.get(&id) else { continue };
        let labels = format!("consumer=\"{}\"", row.name);
        let mut lag_changes = 0;
        let mut lag_ms = 0;
        let mut percent = 0;
        let mut counts: BTreeMap<ConsumerState, u64> = BTreeMap::new();
        for shard in shards {
            lag_changes += shard.lag_changes;
            lag_ms = shard.lag_ms.max(lag_ms);
            percent = shard.backlog_percent.max(percent);
            *counts.entry(shard.state).or_default() += 1;
        }
        changes.add("", &labels, lag_changes);
        seconds.add("", &labels, lag_ms as f64 / 1_000.0);
        backlogs.add("", &labels, f64::from(percent) / 100.0);
        for (state, count) in counts {
            states.add("", format_args!("{labels},state=\"{state}\""), count);
        }
    }
    let mut dead_letters = Family::new("kv_consumer_dead_letters", "gauge");
    for (name, count) in context.sinks.dead_letter_counts() {
        dead_letters.add("", format_args!("consumer=\"{name}\""), count);
    }
    with_help(&[changes, seconds, backlogs, states, dead_letters].map(|family| family.text).join("\n"))
}
