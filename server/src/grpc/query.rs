//! The `kv.v1.Query` service: admission, deadlines, keepalives and cancellation around [`crate::services::query`].
//!
//! **Invariant.** A reply stream ends with OK only after its last message.

use super::{access_layer::caller, admin::node_status::AdminContext, deadline, error, scan::need_of};
use crate::access::{Denial, Need, Resource};
use crate::services::query::{QueryFailure, coordinator::{self, FilterCursor}, dispatch::Prepared, metrics, shard::Task, wire};
use futures::{StreamExt as _, stream::BoxStream};
use kvorum_api::{
    Refused,
    frame::Failure,
    proto::{self, QueryDistribution, shard_query_request::Job},
};
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::{
    sync::{
        OwnedSemaphorePermit,
        mpsc::{self, Sender},
    },
    time::{Instant, sleep, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Extensions, Request, Response, Status, metadata::MetadataMap};

/// Clients distinguish a slow query from a dead node by these.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// The only aggregate of a filtered scan, which computes none.
pub(crate) const NO_AGGREGATES: &str = "count()";

pub(crate) type Replies<T> = BoxStream<'static, Result<T, Status>>;

/// Serves `kv.v1.Query`.
pub struct QueryService {
    facts: Arc<AdminContext>,
}

impl QueryService {
    /// The service of this node.
    #[must_use]
    pub fn new(facts: Arc<AdminContext>) -> Self {
        QueryService { facts }
    }

    pub(crate) fn authorize(&self, extensions: &Extensions, need: Need<'_>) -> Result<(), Denial> {
        caller(&self.facts.frontend.access, extensions).session()?.open_stream(need, (Resource::Queries, 1))
    }

    pub(crate) fn admit(&self, op: &'static str) -> Result<OwnedSemaphorePermit, Status> {
        let queries = &self.facts.queries;
        queries.running.clone().try_acquire_owned().map_err(|_| {
            let max = queries.runner.config().concurrent_max as u64;
            let refused = Refused::Overloaded { limit: "query.concurrent_max", max };
            metrics::query_ended(op, Duration::ZERO, Some(&Err(refused.clone().into())));
            error::refused(&refused)
        })
    }

    /// [`QueryService::run`], with empty messages as keepalives.
    fn respond<T, F>(
        &self,
        op: Option<&'static str>,
        metadata: &MetadataMap,
        work: impl FnOnce(Arc<AdminContext>, Sender<T>) -> F,
    ) -> Result<Response<Replies<T>>, Status>
    where
        T: Default + Send + 'static,
        F: Future<Output = Result<(), QueryFailure>> + Send + 'static,
    {
        self.run(op, metadata, || Some(T::default()), work)
    }

    /// Runs `work` in a task until it ends, its deadline passes, the client goes away or the node drains. `op` names
    /// a query that this node coordinates.
    pub(crate) fn run<T, F>(
        &self,
        op: Option<&'static str>,
        metadata: &MetadataMap,
        keepalive: fn() -> Option<T>,
        work: impl FnOnce(Arc<AdminContext>, Sender<T>) -> F,
    ) -> Result<Response<Replies<T>>, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<(), QueryFailure>> + Send + 'static,
    {
        let frontend = &self.facts.frontend;
        let started = Instant::now();
        let timeout = deadline::scan(metadata, &frontend.limits).map_err(|refused| error::refused(&refused))?;
        let permit = op.map(|op| self.admit(op)).transpose()?;
        let (sender, receiver) = mpsc::channel(2);
        let mut draining = frontend.draining.subscribe();
        let work = work(self.facts.clone(), sender.clone());
        let task = frontend.tasks.spawn(async move {
            let _permit = permit;
            let mut work = pin!(work);
            let result = loop {
                tokio::select! {
                    biased;
                    () = sender.closed() => break None,
                    () = sleep_until(started + timeout) => break Some(Err(QueryFailure::Deadline(timeout))),
                    result = &mut work => break Some(result),
                    _ = draining.wait_for(|is_draining| *is_draining) => break Some(Err(Refused::Draining.into())),
                    () = sleep(KEEPALIVE_INTERVAL) => drop(keepalive().map(|message| sender.try_send(message))),
                }
            };
            op.into_iter().for_each(|op| metrics::query_ended(op, started.elapsed(), result.as_ref()));
            result
        });
        let end = futures::stream::once(task).filter_map(async |ended| match ended {
            Ok(Some(Ok(()))) => None,
            Ok(Some(Err(failure))) => Some(Err(to_status(failure))),
            Ok(None) | Err(_) => Some(Err(Status::internal("the query was aborted; see the node's log"))),
        });
        Ok(Response::new(ReceiverStream::new(receiver).map(Ok).chain(end).boxed()))
    }
}

fn to_status(failure: QueryFailure) -> Status {
    let (code, reason, retry, details) = match &failure {
        QueryFailure::Read(error) => return error::read_error(error),
        QueryFailure::Invalid(_) => (Code::InvalidArgument, wire::QUERY_INVALID, "never", Vec::new()),
        QueryFailure::Limit { limit, max, .. } => {
            let details = [("limit", limit.clone())].into_iter().chain(max.map(|max| ("limit_max", max.to_string())));
            (Code::ResourceExhausted, "QUERY_LIMIT", "never", details.collect())
        }
        QueryFailure::ShardUnavailable { shard, .. } => {
            (Code::Unavailable, "SHARD_UNAVAILABLE", "later", vec![("shard", shard.to_string())])
        }
        QueryFailure::Deadline(_) => (Code::DeadlineExceeded, "DEADLINE_EXCEEDED", "later", Vec::new()),
    };
    let details = details.into_iter().chain([("effect", "none".to_owned()), ("retry", retry.to_owned())]);
    let metadata = details.map(|(name, value)| (name.to_owned(), value)).collect();
    error::to_status(Failure { code: code as u8, reason: reason.to_owned(), message: failure.to_string(), metadata })
}

/// A closed channel means that the client is gone, which cancels the query at its next await.
pub(crate) async fn send<T>(sender: &Sender<T>, message: T) {
    let _ = sender.send(message).await;
}

async fn aggregate(
    facts: Arc<AdminContext>,
    request: proto::AggregateRequest,
    sender: Sender<proto::AggregateReply>,
) -> Result<(), QueryFailure> {
    let proto::AggregateRequest { header, level, aggregates, filter, group_by, schema, executor, distribution, .. } =
        request;
    let proto::AggregateRequest { having, order_by, limit, statement, star_columns, .. } = request;
    let distribution =
        QueryDistribution::try_from(distribution).map_err(|_| wire::unknown("distribution", distribution))?;
    let scan = Some(proto::ScanRequest { header, level, ..Default::default() });
    let rows = Some(proto::FilterRequest { scan, filter, schema, select: Vec::new() });
    let mut request = proto::ShardQueryRequest { rows, aggregates, group_by, executor, ..Default::default() };
    request = proto::ShardQueryRequest { having, order_by, limit, statement, star_columns, ..request };
    let queries = &facts.queries;
    let (result, keyspace) = loop {
        let prepared = Prepared::new(facts.clone(), request.clone()).await?;
        let keyspace = prepared.entered.keyspace_id();
        let plan = &prepared.task.plan;
        let task = Task { kinds: queries.types.guess(keyspace, plan), ..prepared.task.clone() };
        match coordinator::aggregate(&queries.runner, &prepared.shards(distribution)?, task).await {
            Ok(result) => {
                queries.types.remember(keyspace, plan, &result.kinds);
                break (result, keyspace);
            }
            Err(failure) if failure.is_out_of_memory() && plan.is_approximable() => request.approximate = true,
            Err(failure) => return Err(failure),
        }
    };
    for reply in wire::aggregate_replies(&result, keyspace) {
        send(&sender, reply).await;
    }
    queries.runner.pool().run_if(result.answer.rows().len() > 10_000, move || drop(result)).await;
    Ok(())
}

async fn filter(
    facts: Arc<AdminContext>,
    request: proto::FilterRequest,
    sender: Sender<proto::FilterReply>,
) -> Result<(), QueryFailure> {
    if request.scan.as_ref().is_some_and(|scan| scan.shard != 0) {
        let problem = "must be 0: a filtered scan reads every shard within its bounds".to_owned();
        return Err(Refused::Malformed { field: "scan.shard", problem }.into());
    }
    let is_bounded = request
        .scan
        .as_ref()
        .is_some_and(|scan| [&scan.start, &scan.end, &scan.after].iter().any(|bound| !bound.is_empty()));
    let job = Job::Filter.into();
    let aggregates = NO_AGGREGATES.to_owned();
    let request = proto::ShardQueryRequest { job, rows: Some(request), aggregates, ..Default::default() };
    let prepared = Prepared::new(facts.clone(), request).await?;
    let shards = prepared.shards(QueryDistribution::Dynamic)?;
    let cursor = FilterCursor::open(&facts.queries.runner, &shards, prepared.task.clone()).await;
    let mut cursor = cursor.map_err(|failure| match failure {
        QueryFailure::Invalid(problem) if is_bounded => QueryFailure::Invalid(format!(
            "{problem} (columns and their types come from the rows within the key bounds, unless the keyspace \
             declares them with --columnar --schema)"
        )),
        failure => failure,
    })?;
    while let Some((entries, receipt)) = cursor.next().await? {
        let receipts = vec![wire::receipt(receipt, prepared.entered.keyspace_id())];
        send(&sender, proto::FilterReply { entries, receipts, summary: None }).await;
    }
    send(&sender, proto::FilterReply { summary: Some(wire::summary(&cursor.skipped())), ..Default::default() }).await;
    Ok(())
}

async fn run_shard(
    facts: Arc<AdminContext>,
    request: proto::ShardQueryRequest,
    sender: Sender<proto::ShardQueryReply>,
) -> Result<(), QueryFailure> {
    if request.rows.as_ref().and_then(|rows| rows.scan.as_ref()).is_none_or(|scan| scan.shard == 0) {
        return Err(Refused::Malformed { field: "rows.scan.shard", problem: "is missing".to_owned() }.into());
    }
    let prepared = Prepared::new(facts.clone(), request).await?;
    let mut output = prepared.run_named_shard().await?;
    let keyspace = prepared.entered.keyspace_id();
    let is_large = output.payload.is_large();
    let encode = move || (wire::shard_replies(&mut output, keyspace), output);
    let (replies, _reserved) = facts.queries.runner.pool().run_if(is_large, encode).await;
    for reply in replies {
        send(&sender, reply).await;
    }
    Ok(())
}

#[tonic::async_trait]
impl proto::query_server::Query for QueryService {
    type AggregateStream = Replies<proto::AggregateReply>;
    type FilterStream = Replies<proto::FilterReply>;
    type RunShardStream = Replies<proto::ShardQueryReply>;

    async fn aggregate(
        &self,
        request: Request<proto::AggregateRequest>,
    ) -> Result<Response<Self::AggregateStream>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        self.authorize(&extensions, Need::read(request.header.as_ref().map_or("", |header| &header.keyspace), &[]))?;
        self.respond(Some("aggregate"), &metadata, |facts, sender| aggregate(facts, request, sender))
    }

    async fn filter(&self, request: Request<proto::FilterRequest>) -> Result<Response<Self::FilterStream>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        self.authorize(&extensions, request.scan.as_ref().map_or(Need::read("", &[]), need_of))?;
        self.respond(Some("filter"), &metadata, |facts, sender| filter(facts, request, sender))
    }

    async fn run_shard(
        &self,
        request: Request<proto::ShardQueryRequest>,
    ) -> Result<Response<Self::RunShardStream>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.respond(None, &metadata, |facts, sender| run_shard(facts, request, sender))
    }

    async fn mirrors(&self, request: Request<proto::MirrorsRequest>) -> Result<Response<proto::MirrorsReply>, Status> {
        let caller = caller(&self.facts.frontend.access, request.extensions());
        let session = caller.session()?;
        let read = Need::read(&request.get_ref().keyspace, &[]);
        let is_monitor = read.met_by(session.grants()).is_none() && session.allows(Need::MONITOR);
        if !is_monitor {
            session.check(read)?;
        }
        let table = self.facts.frontend.router.table();
        let keyspace = table.keyspace(&request.get_ref().keyspace).map_err(|refused| error::refused(&refused))?;
        let mirrors = keyspace.shards().iter().filter_map(|route| {
            let mut status =
                wire::mirror_status(route.row.shard, &self.facts.queries.mirrors.get(route.row.shard)?.status());
            // It may quote a row that could not be read.
            if is_monitor {
                status.detail.clear();
            }
            Some(status)
        });
        Ok(Response::new(proto::MirrorsReply { node: self.facts.frontend.id.0, mirrors: mirrors.collect() }))
    }
}
