//! `DoGet`: streams one shard, from its mirror on this node, or else in pages of a filtered scan on any replica.
//!
//! **Invariant.** The stream ends with OK only after the shard's last row, and has each key at most once.

use super::{
    command::{Ticket, malformed},
    encode::{Batches, Layout},
    proto::FlightData,
};
use crate::services::query::{
    Pool, Queries, QueryFailure,
    coordinator::Shards as _,
    dispatch::PreparedQuery,
    send,
    shard::{Job, Payload, Task},
};
use bytes::Bytes;
use kvorum_analytics::keyspace::{Batch, Profile, View};
use kvorum_api::{ShardId, proto};
use std::sync::Arc;
use tokio::sync::mpsc::Sender;

/// What a replica reads from storage at once, so that a page discards none of it.
const PAGE_ROWS: u64 = 2_048;

pub async fn get(queries: Arc<Queries>, ticket: Ticket, sender: Sender<FlightData>) -> Result<(), QueryFailure> {
    let request = proto::ShardQueryRequest { types: ticket.filter_types.clone(), ..ticket.read.query()? };
    let prepared = PreparedQuery::new(queries.clone(), request).await?;
    let id = ShardId(ticket.shard);
    let gone =
        || malformed("ticket", format!("is for shard {id}, which the keyspace does not have: plan the read again"));
    let shard = prepared.shard(id).ok_or_else(gone)?;
    let runner = &queries.runner;
    let layout = Layout::of(runner, &ticket).await?;
    let pool = runner.pool();
    send(&sender, layout.schema_message()).await;

    if !ticket.read.raw
        && let Some(view) = prepared.mirror_view(id, layout.plan.clone()).await
    {
        for segment in view.split(0) {
            let layout = layout.clone();
            let task = prepared.task.clone();
            let batches = pool.run(move || filtered(layout, segment, &task)).await?;
            send_all(pool, batches, &sender).await;
        }
        return Ok(());
    }

    let mut next = Some(Bytes::new());
    let keys_only = !ticket.read.raw && layout.plan.reads_only_keys();
    while let Some(after) = next {
        let task = Task { job: Job::Filter { limit: PAGE_ROWS, after, keys_only }, ..prepared.task.clone() };
        let Payload::Page(entries, resume_after) = shard.run(0, task).await?.payload else {
            return Err(QueryFailure::ShardUnavailable { shard: id, why: "its reply has no rows".to_owned() });
        };
        next = resume_after;
        if entries.is_empty() {
            continue;
        }
        let layout = layout.clone();
        if ticket.read.raw {
            let message = pool.run(move || layout.raw_message(&entries)).await;
            send(&sender, message).await;
        } else {
            let batches = pool.run(move || decoded(layout, &entries)).await?;
            send_all(pool, batches, &sender).await;
        }
    }
    Ok(())
}

/// The rows of a mirror's segment that pass the filter.
fn filtered(layout: Arc<Layout>, segment: View, task: &Task) -> Result<Batches, QueryFailure> {
    let kinds = task.plan.kinds(&Profile::default(), &task.kinds);
    let operands = segment.columns(0..kinds.len()).chunks(&kinds);
    let rows = task.plan.bind(&kinds)?.program.matching(&operands[0])?;
    Batches::new(layout, segment, rows)
}

fn decoded(layout: Arc<Layout>, entries: &[proto::Entry]) -> Result<Batches, QueryFailure> {
    let mut batch = Batch::new(&layout.plan);
    for entry in entries {
        batch.push(&entry.key, &entry.value);
    }
    Batches::new(layout, batch.take(), (0..entries.len()).collect())
}

async fn send_all(pool: &Pool, mut batches: Batches, sender: &Sender<FlightData>) {
    while !batches.is_done() {
        let message;
        (message, batches) = pool.run(move || (batches.next_message(), batches)).await;
        send(sender, message).await;
    }
}
