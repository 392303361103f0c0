//! `DoGet`: streams shards, each from its mirror on this node, or else in pages of a filtered scan on any replica.
//! A plan reads them the same way to find the types of lists and structs.
//!
//! **Invariant.** The stream ends with OK only after the last row, and has each key at most once. No batch is sent
//! in which a value is changed or dropped unasked. A linearizable read is of one moment, unless it has `per_shard`.

use super::{
    command::{GetRequest, Ticket, malformed},
    encode::{Batches, Examined, Layout, is_json},
    holds::{TICKET_KEEP, TicketHolds},
    plan::{Purpose, ReadPlan, plan},
    proto::FlightData,
};
use bytes::Bytes;
use kvorum_analytics::{
    keyspace::{Batch, Profile, Sample, View},
    result::DocumentType,
};
use kvorum_api::{
    ShardId, SnapshotId,
    proto::{self, QueryDistribution},
};
use kvorum_server_core::frontend::scan_plan;
use kvorum_server_core::services::{
    query::{
        Pool, Queries, QueryFailure,
        coordinator::Notices,
        dispatch::{PreparedQuery, RoutedShards},
        isolation::Scope,
        pages::{self, Page, read_page},
        send,
        shard::{Job, MirrorRows, Task, entry_kind},
    },
    snapshot::Moment,
};
use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};
use tokio::sync::mpsc::Sender;

/// What a replica reads from storage at once, so that a page discards none of it.
const PAGE_ROWS: u64 = 2_048;

/// Bytes of the rows of a lookup that are kept back, to spare it a snapshot.
const LOOKUP_BYTES_MAX: usize = 32 << 20;

/// How long a ticket waits for this node to learn of its shard.
const NEW_SHARD_WAIT: Duration = Duration::from_secs(1);

pub async fn get(
    queries: Arc<Queries>,
    holds: Arc<TicketHolds>,
    request: GetRequest,
    sender: Sender<FlightData>,
) -> Result<(), QueryFailure> {
    let (ticket, mut ids, planned) = match request {
        GetRequest::Shard(ticket) => {
            let id = ShardId(ticket.shard);
            // The node that planned the read may have learned of a split first.
            queries.frontend.routes_when(NEW_SHARD_WAIT, |map| !scan_plan::is_unknown_yet(map, id)).await;
            (*ticket, vec![id], None)
        }
        GetRequest::Whole(read) => {
            let ReadPlan { ticket, routes, scope, .. } = Box::pin(plan(&queries, *read, Purpose::Rows)).await?;
            (ticket, routes.iter().map(|route| route.row.shard).collect(), Some(scope))
        }
    };
    let frontend = &queries.frontend;
    let mut prepared = prepare(&queries, &ticket).await?;
    let layout = Layout::of(&queries.runner, &ticket).await?;
    let mut looked_up = Vec::new();
    let mut _keep_alive = None;
    let scope = match (planned, ticket.read.moment()?) {
        (_, None) if ticket.lookup => {
            let shards = prepared.shards(QueryDistribution::Dynamic)?;
            match Box::pin(pages::read_present(&shards, &prepared.task, LOOKUP_BYTES_MAX)).await? {
                Some(pages) => {
                    looked_up = pages;
                    ids.clear();
                    Scope::Whole
                }
                None => {
                    ids = shards.routes().map(|route| route.row.shard).collect();
                    let (id, guard) = Box::pin(prepared.open_own_snapshot(TICKET_KEEP)).await?;
                    _keep_alive = Some(guard);
                    Scope::Snapshot(id)
                }
            }
        }
        (Some(scope), _) => scope,
        (None, Some(at)) => Scope::Snapshot(prepared.read_at(&at).await?.id),
        (None, None) => default_scope(&queries, &prepared, &ticket)?,
    };
    let _renewal = scope.snapshot().map(|id| holds.keep(frontend, id, prepared.resolved.keyspace_id()));
    let gone =
        |id| malformed("ticket", format!("is for shard {id}, which the keyspace does not have: plan the read again"));
    let mut shards = Vec::new();
    for id in ids {
        let successors = prepared.successors(id);
        if successors.is_empty() {
            return Err(gone(id).into());
        }
        shards.extend(successors);
    }
    let mut stream = Stream {
        prepared: &prepared,
        pool: queries.runner.pool(),
        task: Task { at: scope.snapshot().cloned(), ..prepared.task.clone() },
        layout,
        is_raw: ticket.read.raw,
        examined: Examined::default(),
        target: Target::Client(&sender),
    };
    send(&sender, stream.layout.schema_message()).await;
    for page in looked_up {
        stream.send_page(page).await?;
    }
    for (id, shard) in shards {
        let sent = stream.send_shard(id, &shard).await;
        sent.map_err(|failure| if ticket.read.at.is_none() { failure.with_snapshot_advice() } else { failure })?;
    }
    stream.finish(&sender).await
}

async fn prepare(queries: &Arc<Queries>, ticket: &Ticket) -> Result<PreparedQuery, QueryFailure> {
    let request = proto::ShardQueryRequest { types: ticket.filter_types.clone(), ..ticket.read.query()? };
    PreparedQuery::with_bindings(queries.clone(), request, ticket.query_bindings()).await
}

/// The types of the columns that can be lists or structs. Takes a pass over all shards, if any column has documents.
pub async fn document_types(
    queries: &Arc<Queries>,
    mut ticket: Ticket,
    at: Option<SnapshotId>,
    sample: Option<Arc<Sample>>,
) -> Result<BTreeMap<String, DocumentType>, QueryFailure> {
    let mut types = BTreeMap::new();
    ticket.columns.retain(|(_, word)| is_json(word));
    if ticket.columns.is_empty() {
        return Ok(types);
    }
    if let Some(sample) = sample {
        let names: Vec<String> = ticket.columns.iter().map(|(name, _)| name.clone()).collect();
        let sampled = move || names.into_iter().map(|name| (name.clone(), sample.document_type(&name))).collect();
        types = queries.runner.pool().run(sampled).await;
    }
    let prepared = prepare(queries, &ticket).await?;
    let layout = Layout::of(&queries.runner, &ticket).await?;
    let mut shards = Vec::new();
    for route in prepared.shards(QueryDistribution::Affinity)?.routes() {
        shards.extend(prepared.successors(route.row.shard));
    }
    let mut stream = Stream {
        prepared: &prepared,
        pool: queries.runner.pool(),
        task: Task { at, ..prepared.task.clone() },
        layout,
        is_raw: false,
        examined: Examined::default(),
        target: Target::Types(&mut types),
    };
    for (id, shard) in shards {
        stream.send_shard(id, &shard).await?;
    }
    types.retain(|_, kind| kind.is_nested());
    Ok(types)
}

/// The scope of a ticket whose read names no moment.
fn default_scope(queries: &Queries, prepared: &PreparedQuery, ticket: &Ticket) -> Result<Scope, QueryFailure> {
    match &ticket.snapshot {
        Some(id) => {
            let moment = Moment::of_id(&queries.frontend, id, &prepared.resolved.keyspace);
            Ok(Scope::Snapshot(moment.map_err(|error| QueryFailure::Snapshot(error).with_snapshot_advice())?.id))
        }
        None if prepared.needs_own_moment() => {
            Err(malformed("ticket", "has no snapshot: plan the read again, with `per_shard` if it needs none").into())
        }
        None => Ok(Scope::PerShard),
    }
}

/// Where rows go.
enum Target<'a> {
    Client(&'a Sender<FlightData>),
    /// They only widen the types of their documents.
    Types(&'a mut BTreeMap<String, DocumentType>),
}

/// One pass over the rows of a read.
struct Stream<'a> {
    prepared: &'a PreparedQuery,
    pool: &'a Pool,
    task: Task,
    layout: Arc<Layout>,
    is_raw: bool,
    examined: Examined,
    target: Target<'a>,
}

impl Stream<'_> {
    async fn send_shard(&mut self, id: ShardId, shard: &RoutedShards<'_>) -> Result<(), QueryFailure> {
        if !self.is_raw
            && let Some(rows) = self.prepared.mirror_rows(id, &self.task, self.layout.plan.clone()).await
        {
            return self.send_mirror(rows).await;
        }
        let keys_only = !self.is_raw && self.layout.plan.reads_only_keys();
        let mut after = Bytes::new();
        loop {
            let job = Job::Filter { limit: PAGE_ROWS, after, keys_only };
            let mut page = read_page(shard, 0, Task { job, ..self.task.clone() }).await?;
            let resume_after = page.resume_after.take();
            self.send_page(page).await?;
            match resume_after {
                Some(key) => after = key,
                None => return Ok(()),
            }
        }
    }

    async fn send_page(&mut self, page: Page) -> Result<(), QueryFailure> {
        self.examined.filter.add(&page.profile);
        let entries = page.entries;
        if entries.is_empty() {
            return Ok(());
        }
        let layout = self.layout.clone();
        if self.is_raw
            && let Target::Client(sender) = self.target
        {
            self.notices().await?;
            let message = self.pool.run(move || layout.raw_message(&entries)).await?;
            send(sender, message).await;
        } else {
            for batches in self.pool.run(move || decoded(&layout, &entries)).await {
                self.send_batches(batches).await?;
            }
        }
        Ok(())
    }

    async fn send_mirror(&mut self, rows: MirrorRows) -> Result<(), QueryFailure> {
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

    async fn send_segment(&mut self, segment: View) -> Result<(), QueryFailure> {
        let layout = self.layout.clone();
        let task = self.task.clone();
        if let Some((batches, profile)) = self.pool.run(move || filtered(layout, segment, &task)).await? {
            self.examined.filter.add(&profile);
            self.send_batches(batches).await?;
        }
        Ok(())
    }

    async fn send_batches(&mut self, mut batches: Batches) -> Result<(), QueryFailure> {
        self.examined.output.add(&batches.profile);
        self.notices().await?;
        match &mut self.target {
            Target::Client(sender) => {
                while !batches.is_done() {
                    let message;
                    (message, batches) = self.pool.run(move || (batches.next_message(), batches)).await;
                    send(sender, message?).await;
                }
            }
            Target::Types(types) => {
                let known = mem::take(*types);
                **types = self.pool.run(move || batches.widen(known)).await;
            }
        }
        Ok(())
    }

    /// Fails if a value of the rows so far was changed or dropped unasked.
    async fn notices(&self) -> Result<Notices, QueryFailure> {
        let layout = self.layout.clone();
        let task = self.task.clone();
        let examined = self.examined.clone();
        self.pool.run_if(task.plan.is_long(), move || layout.notices(&task, &examined)).await
    }

    async fn finish(self, sender: &Sender<FlightData>) -> Result<(), QueryFailure> {
        if let Some(message) = self.layout.notices_message(self.notices().await?) {
            send(sender, message).await;
        }
        Ok(())
    }
}

/// The rows of a mirror's segment that pass the filter, and the type counts of the filter's columns; `None` if the
/// filter selects no row of it.
fn filtered(layout: Arc<Layout>, segment: View, task: &Task) -> Result<Option<(Batches, Profile)>, QueryFailure> {
    let segment = segment.select(&layout.plan);
    let kinds = task.plan.types(&Profile::default(), &task.kinds);
    let operands = segment.columns(0..kinds.len());
    let Some(chunk) = operands.typed_chunks(&kinds).pop() else { return Ok(None) };
    let rows = task.plan.bind_types(&kinds)?.program.matching(&chunk)?;
    Ok(Some((Batches::new(layout, segment, rows), operands.profile())))
}

/// `entries` have passed the filter, so the plan selects them all.
fn decoded(layout: &Arc<Layout>, entries: &[proto::Entry]) -> Vec<Batches> {
    let mut decoded = Vec::new();
    let mut batch = Batch::new(&layout.plan);
    for entries in entries.chunks(PAGE_ROWS as usize) {
        for entry in entries {
            batch.push_as(&entry.key, &entry.value, entry_kind(entry));
        }
        decoded.push(Batches::new(layout.clone(), batch.take(), (0..entries.len()).collect()));
    }
    decoded
}
