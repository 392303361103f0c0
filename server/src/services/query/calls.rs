//! The calls of the query service: admission, deadlines and cancellation around the coordinator.
//!
//! **Invariant.** A stream of replies ends without an error only after its last message.

use super::{
    Queries, QueryFailure,
    coordinator::FilterCursor,
    dispatch::PreparedQuery,
    isolation::{self, Scope},
    metrics,
    shard::Task,
    wire,
};
use crate::{
    access::{Caller, Need},
    error::{Error, Reason},
    frontend::{Cost, Deadline, Intent, Pass, RequestHeader, convert::to_proto},
    services::snapshot::Moment,
};
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use kvorum_api::{
    ReadAt, ReadLevel, Refused,
    proto::{self, QueryDistribution, shard_query_request::Job},
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::mpsc::{self, Sender},
    time::{Instant, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;

/// The only aggregate of a filtered scan, which computes none.
pub const NO_AGGREGATES: &str = "count()";

/// The replies of a query. Dropping them cancels it.
pub type Replies<T> = BoxStream<'static, Result<T, Error>>;

/// A query as one SQL statement.
#[derive(Clone, Debug, Default)]
pub struct SqlRequest {
    pub header: RequestHeader,
    pub level: Option<ReadLevel>,
    /// `None` = the present.
    pub at: Option<ReadAt>,
    pub statement: String,
    /// Declares the types of columns; empty for the keyspace's own schema.
    pub schema: String,
    /// What `*` stands for.
    pub star_columns: Vec<String>,
}

/// A query that this node coordinates.
pub struct QueryCall<'a> {
    pub caller: &'a Caller,
    /// Its label in metrics.
    pub name: &'static str,
    pub need: Need<'a>,
    pub timeout: Option<Duration>,
}

/// A query that this node coordinates, once it is admitted.
struct Coordination {
    name: &'static str,
    _pass: Pass,
}

fn keyspace_of(header: &Option<proto::RequestHeader>) -> &str {
    header.as_ref().map_or("", |header| &header.keyspace)
}

/// The grant that covers every key within a scan's bounds.
pub fn need_of(scan: &proto::ScanRequest) -> Need<'_> {
    Need::read_range(keyspace_of(&scan.header), &scan.start, &scan.end)
}

/// A closed channel means that the client is gone, which cancels the query at its next await.
pub async fn send<T>(sender: &Sender<T>, message: T) {
    let _ = sender.send(message).await;
}

/// Each call fails at once if the gate refuses it. Any later error ends its replies.
impl Queries {
    pub fn sql(
        self: &Arc<Self>,
        caller: &Caller,
        request: SqlRequest,
    ) -> Result<Replies<proto::AggregateAtReply>, Error> {
        let SqlRequest { header, level, at, statement, schema, star_columns } = request;
        let request = proto::AggregateRequest {
            header: Some(to_proto::read_header(&header)),
            level: level.map(to_proto::read_level),
            statement,
            schema,
            star_columns,
            ..Default::default()
        };
        self.aggregate(caller, request, at, header.timeout)
    }

    pub fn aggregate(
        self: &Arc<Self>,
        caller: &Caller,
        request: proto::AggregateRequest,
        at: Option<ReadAt>,
        timeout: Option<Duration>,
    ) -> Result<Replies<proto::AggregateAtReply>, Error> {
        let keyspace = keyspace_of(&request.header).to_owned();
        let call = QueryCall { caller, name: "aggregate", need: Need::read(&keyspace, &[]), timeout };
        self.start(call, |queries, sender| aggregate(queries, request, at, sender))
    }

    pub fn filter(
        self: &Arc<Self>,
        caller: &Caller,
        request: proto::FilterRequest,
        at: Option<ReadAt>,
        timeout: Option<Duration>,
    ) -> Result<Replies<proto::FilterAtReply>, Error> {
        let scan = request.scan.clone().unwrap_or_default();
        let call = QueryCall { caller, name: "filter", need: need_of(&scan), timeout };
        self.start(call, |queries, sender| filter(queries, request, at, sender))
    }

    /// One shard's part of a query that another node has admitted.
    pub fn run_shard(
        self: &Arc<Self>,
        request: proto::ShardQueryAtRequest,
        timeout: Option<Duration>,
    ) -> Replies<proto::ShardQueryAtReply> {
        self.spawn(None, timeout, |queries, sender| run_shard(queries, request, sender))
    }

    /// The state of this node's mirrors of a keyspace.
    pub fn mirror_statuses(&self, caller: &Caller, keyspace: &str) -> Result<proto::MirrorsReply, Error> {
        let authorizer = caller.authorizer()?;
        let read = Need::read(keyspace, &[]);
        let is_monitor = read.met_by(authorizer.grants()).is_none() && authorizer.allows(Need::MONITOR);
        if !is_monitor {
            authorizer.require(read)?;
        }
        let mut mirrors = Vec::new();
        for route in self.frontend.router.table().keyspace(keyspace)?.shards() {
            let Some(mirror) = self.mirrors.get(route.row.shard) else { continue };
            let mut status = wire::mirror_status(route.row.shard, &mirror.status());
            // It may quote a row that could not be read.
            if is_monitor {
                status.detail.clear();
            }
            mirrors.push(status);
        }
        Ok(proto::MirrorsReply { node: self.frontend.id.0, mirrors })
    }

    /// Passes the gate as a query. Without an intent it only takes capacity, and authorizes nothing.
    pub fn admit(&self, caller: &Caller, name: &'static str, intent: Option<Intent<'_>>) -> Result<Pass, Error> {
        let pass = self.frontend.admit(&caller.authorizer()?, intent, Cost::Query);
        if pass.as_ref().is_err_and(|error| {
            matches!(error.reason(), Reason::Overloaded | Reason::Draining) && !error.is_over_share()
        }) {
            metrics::query_refused(name);
        }
        pass
    }

    /// Admits a query, and runs `work` until it ends, its deadline passes, its replies are dropped or the node drains.
    pub fn start<T, F>(
        self: &Arc<Self>,
        call: QueryCall<'_>,
        work: impl FnOnce(Arc<Queries>, Sender<T>) -> F,
    ) -> Result<Replies<T>, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<(), QueryFailure>> + Send + 'static,
    {
        let pass = self.admit(call.caller, call.name, Some(Intent::Stream(call.need)))?;
        Ok(self.spawn(Some(Coordination { name: call.name, _pass: pass }), call.timeout, work))
    }

    fn spawn<T, F>(
        self: &Arc<Self>,
        coordination: Option<Coordination>,
        timeout: Option<Duration>,
        work: impl FnOnce(Arc<Queries>, Sender<T>) -> F,
    ) -> Replies<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<(), QueryFailure>> + Send + 'static,
    {
        let started = Instant::now();
        let deadline = Deadline::of_stream(timeout, &self.frontend.limits);
        let (sender, receiver) = mpsc::channel(2);
        let drain = self.frontend.wait_for_drain();
        let work = work(self.clone(), sender.clone());
        let task = self.frontend.tasks.spawn(async move {
            let result = tokio::select! {
                biased;
                () = sender.closed() => None,
                () = sleep_until(deadline.expires_at) => Some(Err(QueryFailure::Deadline(deadline.shard_timeout))),
                result = work => Some(result),
                () = drain => Some(Err(Refused::Draining.into())),
            };
            if let Some(coordination) = coordination {
                metrics::query_ended(coordination.name, started.elapsed(), result.as_ref());
            }
            result
        });
        let end = stream::once(task).filter_map(async |ended| match ended {
            Ok(Some(Ok(()))) => None,
            Ok(Some(Err(failure))) => Some(Err(failure.into())),
            Ok(None) | Err(_) => Some(Err(Error::internal("the query was aborted; see the node's log"))),
        });
        ReceiverStream::new(receiver).map(Ok).chain(end).boxed()
    }
}

async fn aggregate(
    queries: Arc<Queries>,
    request: proto::AggregateRequest,
    at: Option<ReadAt>,
    sender: Sender<proto::AggregateAtReply>,
) -> Result<(), QueryFailure> {
    let distribution = QueryDistribution::try_from(request.distribution);
    let distribution = distribution.map_err(|_| wire::unknown("distribution", request.distribution))?;
    let scan = Some(proto::ScanRequest { header: request.header, level: request.level, ..Default::default() });
    let mut request = proto::ShardQueryRequest {
        rows: Some(proto::FilterRequest { scan, filter: request.filter, schema: request.schema, select: Vec::new() }),
        aggregates: request.aggregates,
        group_by: request.group_by,
        executor: request.executor,
        having: request.having,
        order_by: request.order_by,
        limit: request.limit,
        statement: request.statement,
        star_columns: request.star_columns,
        ..Default::default()
    };
    let mut prepared = PreparedQuery::new(queries.clone(), request.clone()).await?;
    let _keep_alive = match &at {
        Some(at) => Some(prepared.read_at(at).await?.keep_alive(&queries.frontend)),
        None => None,
    };
    let snapshot = prepared.task.at.clone();
    let (result, scope) = loop {
        let plan = &prepared.task.plan;
        let kinds = queries.types.guess(prepared.resolved.keyspace_id(), plan);
        let task = Task { kinds, at: snapshot.clone(), ..prepared.task.clone() };
        let shards = prepared.shards(distribution)?;
        match Box::pin(isolation::aggregate(&queries.runner, &shards, task, prepared.expects_race())).await {
            Ok(answer) => break answer,
            Err(failure) if failure.is_out_of_memory() && plan.is_approximable() => request.approximate = true,
            Err(failure) => return Err(failure),
        }
        prepared = PreparedQuery::new(queries.clone(), request.clone()).await?;
    };
    let keyspace = prepared.resolved.keyspace_id();
    queries.types.remember(keyspace, &prepared.task.plan, &result.kinds);
    if at.is_none() && scope != Scope::PerShard {
        queries.races.remember(keyspace, result.race);
    }
    metrics::aggregate_answered(&scope);
    for reply in wire::aggregate_replies(&result, keyspace) {
        let scope = reply.summary.as_ref().map(|_| scope.clone().into());
        send(&sender, proto::AggregateAtReply { aggregate: Some(reply), scope }).await;
    }
    queries.runner.pool().run_if(result.answer.rows().len() > 10_000, move || drop(result)).await;
    Ok(())
}

async fn filter(
    queries: Arc<Queries>,
    request: proto::FilterRequest,
    at: Option<ReadAt>,
    sender: Sender<proto::FilterAtReply>,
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
    let mut prepared = PreparedQuery::new(queries.clone(), request).await?;
    let _keep_alive = match &at {
        Some(at) => Some(prepared.read_at(at).await?.keep_alive(&queries.frontend)),
        None => None,
    };
    let mut scope = Some(prepared.task.at.clone().map_or(Scope::PerShard, Scope::Snapshot).into());
    let shards = prepared.shards(QueryDistribution::Dynamic)?;
    let cursor = FilterCursor::open(&queries.runner, &shards, prepared.task.clone()).await;
    let mut cursor = cursor.map_err(|failure| match failure {
        QueryFailure::Invalid(problem) if is_bounded => QueryFailure::Invalid(format!(
            "{problem} (columns and their types come from the rows within the key bounds, unless the keyspace \
             declares them with --columnar --schema)"
        )),
        failure => failure,
    })?;
    while let Some((entries, receipt)) = cursor.next().await? {
        let receipts = vec![wire::receipt(receipt, prepared.resolved.keyspace_id())];
        let filter = Some(proto::FilterReply { entries, receipts, summary: None });
        send(&sender, proto::FilterAtReply { filter, scope: scope.take() }).await;
    }
    let filter = Some(proto::FilterReply { summary: Some(wire::summary(&cursor.skipped())), ..Default::default() });
    send(&sender, proto::FilterAtReply { filter, scope }).await;
    Ok(())
}

async fn run_shard(
    queries: Arc<Queries>,
    request: proto::ShardQueryAtRequest,
    sender: Sender<proto::ShardQueryAtReply>,
) -> Result<(), QueryFailure> {
    let mut prepared = PreparedQuery::new(queries.clone(), request.query.unwrap_or_default()).await?;
    if !request.snapshot.is_empty() {
        let moment = Moment::of_id(&queries.frontend, &request.snapshot, &prepared.resolved.keyspace);
        prepared.task.at = Some(moment.map_err(QueryFailure::Snapshot)?.id);
    }
    let mut output = prepared.run_named_shard().await?;
    let keyspace = prepared.resolved.keyspace_id();
    let is_large = output.payload.is_large();
    let encode = move || (wire::shard_replies(&mut output, keyspace), output);
    let (replies, _reserved) = queries.runner.pool().run_if(is_large, encode).await;
    for reply in replies {
        send(&sender, reply).await;
    }
    Ok(())
}
