//! `DoGet`: streams shards, each from its mirror on this node, or else in pages of a filtered scan on any replica.
//!
//! **Invariant.** The stream ends with OK only after the last row, and has each key at most once. In a linearizable
//! read, a warning comes before any row that is not of the snapshot.

use super::{
    command::{GetRequest, Ticket, malformed},
    encode::{Batches, Layout},
    holds::TicketHolds,
    plan::{Purpose, ReadPlan, plan},
    proto::FlightData,
};
use crate::services::{
    query::{
        Pool, Queries, QueryFailure,
        coordinator::Shards as _,
        dispatch::{PreparedQuery, RoutedShards},
        isolation::Scope,
        send,
        shard::{Job, MirrorRows, Payload, Task},
    },
    snapshot::Moment,
};
use bytes::Bytes;
use kvorum_analytics::keyspace::{Batch, Profile, View};
use kvorum_api::{ReadLevel, ShardId, proto};
use std::sync::Arc;
use tokio::sync::mpsc::Sender;

/// What a replica reads from storage at once, so that a page discards none of it.
const PAGE_ROWS: u64 = 2_048;

pub async fn get(
    queries: Arc<Queries>,
    holds: Arc<TicketHolds>,
    request: GetRequest,
    sender: Sender<FlightData>,
) -> Result<(), QueryFailure> {
    let (ticket, ids, planned) = match request {
        GetRequest::Shard(ticket) => {
            let ids = vec![ShardId(ticket.shard)];
            (ticket, ids, None)
        }
        GetRequest::Whole(read) => {
            let ReadPlan { ticket, routes, scope, .. } = Box::pin(plan(&queries, read, Purpose::Rows)).await?;
            (ticket, routes.iter().map(|route| route.row.shard).collect(), Some(scope))
        }
    };
    let frontend = &queries.frontend;
    let request = proto::ShardQueryRequest { types: ticket.filter_types.clone(), ..ticket.read.query()? };
    let mut prepared = PreparedQuery::new(queries.clone(), request).await?;
    let scope = match (planned, ticket.read.moment()?) {
        (Some(scope), _) => scope,
        (None, Some(at)) => Scope::Snapshot(prepared.read_at(&at).await?.id),
        (None, None) => default_scope(&queries, &prepared, &ticket),
    };
    let _renewal = scope.snapshot().map(|id| holds.keep(frontend, id, prepared.resolved.keyspace_id()));
    let gone =
        |id| malformed("ticket", format!("is for shard {id}, which the keyspace does not have: plan the read again"));
    let shards = ids.into_iter().map(|id| prepared.shard(id).map(|shard| (id, shard)).ok_or_else(|| gone(id)));
    let shards = shards.collect::<Result<Vec<_>, _>>()?;
    let mut stream = Stream {
        prepared: &prepared,
        pool: queries.runner.pool(),
        task: Task { at: scope.snapshot().cloned(), ..prepared.task.clone() },
        layout: Layout::of(&queries.runner, &ticket).await?,
        is_raw: ticket.read.raw,
        sender,
    };
    send(&stream.sender, stream.layout.schema_message()).await;
    if matches!(scope, Scope::Fallback(_)) {
        send(&stream.sender, stream.layout.scope_message(scope)).await;
    }
    for (id, shard) in shards {
        let mut after = Bytes::new();
        match stream.send_shard(id, &shard, &mut after).await {
            Err(QueryFailure::Snapshot(error)) if ticket.read.at.is_none() => {
                send(&stream.sender, stream.layout.scope_message(Scope::fallback(error))).await;
                stream.task.at = None;
                stream.send_shard(id, &shard, &mut after).await?;
            }
            outcome => outcome?,
        }
    }
    Ok(())
}

/// The scope of a ticket whose read names no moment.
fn default_scope(queries: &Queries, prepared: &PreparedQuery, ticket: &Ticket) -> Scope {
    match &ticket.snapshot {
        Some(id) => match Moment::of_id(&queries.frontend, id, &prepared.resolved.keyspace) {
            Ok(moment) => Scope::Snapshot(moment.id),
            Err(error) => Scope::fallback(error),
        },
        None if prepared.task.level == ReadLevel::Linearizable => {
            Scope::fallback("the ticket has no snapshot, because GetFlightInfo could not take one")
        }
        None => Scope::PerShard,
    }
}

/// The replies of one call.
struct Stream<'a> {
    prepared: &'a PreparedQuery,
    pool: &'a Pool,
    task: Task,
    layout: Arc<Layout>,
    is_raw: bool,
    sender: Sender<FlightData>,
}

impl Stream<'_> {
    /// Sends the rows of a shard that follow `after`, which it advances, so that a failed read can be continued.
    async fn send_shard(&self, id: ShardId, shard: &RoutedShards<'_>, after: &mut Bytes) -> Result<(), QueryFailure> {
        if !self.is_raw
            && after.is_empty()
            && let Some(rows) = self.prepared.mirror_rows(id, &self.task, self.layout.plan.clone()).await
        {
            return self.send_mirror(rows).await;
        }
        let keys_only = !self.is_raw && self.layout.plan.reads_only_keys();
        loop {
            let job = Job::Filter { limit: PAGE_ROWS, after: after.clone(), keys_only };
            let Payload::Page(entries, resume_after) = shard.run(0, Task { job, ..self.task.clone() }).await?.payload
            else {
                return Err(QueryFailure::ShardUnavailable { shard: id, why: "its reply has no rows".to_owned() });
            };
            if !entries.is_empty() {
                self.send_entries(entries).await?;
            }
            match resume_after {
                Some(key) => *after = key,
                None => return Ok(()),
            }
        }
    }

    async fn send_entries(&self, entries: Vec<proto::Entry>) -> Result<(), QueryFailure> {
        let layout = self.layout.clone();
        if self.is_raw {
            send(&self.sender, self.pool.run(move || layout.raw_message(&entries)).await).await;
        } else {
            self.send_batches(self.pool.run(move || decoded(layout, &entries)).await?).await;
        }
        Ok(())
    }

    async fn send_mirror(&self, rows: MirrorRows) -> Result<(), QueryFailure> {
        // The overlay goes first: it pins an engine view, and the client may be slow.
        if let Some(mut overlay) = rows.overlay {
            loop {
                let layout = self.layout.clone();
                let page;
                (page, overlay) = self.pool.run(move || (overlay.next_view(&layout.plan), overlay)).await;
                match page? {
                    Some(segment) => self.send_segment(segment).await?,
                    None => break,
                }
            }
        }
        for segment in rows.view.split(0) {
            self.send_segment(segment).await?;
        }
        Ok(())
    }

    async fn send_segment(&self, segment: View) -> Result<(), QueryFailure> {
        let layout = self.layout.clone();
        let task = self.task.clone();
        self.send_batches(self.pool.run(move || filtered(layout, segment, &task)).await?).await;
        Ok(())
    }

    async fn send_batches(&self, mut batches: Batches) {
        while !batches.is_done() {
            let message;
            (message, batches) = self.pool.run(move || (batches.next_message(), batches)).await;
            send(&self.sender, message).await;
        }
    }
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
