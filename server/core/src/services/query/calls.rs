//! The calls of the query service: admission, deadlines and cancellation around the coordinator.
//!
//! **Invariant.** A stream of replies ends without an error only after its last message.

use super::{
    Queries, QueryFailure,
    access_path::is_lookup,
    coordinator::{self, AggregateResult},
    dispatch::PreparedQuery,
    filter,
    isolation::{self, Scope},
    metrics,
    shard::Task,
    wire,
};
use crate::{
    access::{Caller, Need},
    error::{Error, Reason},
    frontend::{Cost, Deadline, Intent, Locality, Pass, RequestHeader, convert::to_proto},
    services::snapshot::Moment,
};
use futures::{
    StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use kvorum_analytics::{
    keyspace::star_needs_names,
    query::{DESCRIBED_SELECT, Statement, described_select},
    result::DocumentType,
};
use kvorum_api::{
    Feature, KeyspaceId, ReadAt, ReadLevel, Refused,
    proto::{self, QueryDistribution},
};
use kvorum_consensus::snapshot::Race;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::mpsc::{self, Sender},
    time::{Instant, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;

/// The only aggregate of a filtered scan, which computes none.
pub const NO_AGGREGATES: &str = "count()";

/// How long a query whose replies are not read keeps a slot that another one needs.
const SLOT_STALL_MAX: Duration = Duration::from_secs(10);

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
    /// What `*` stands for; empty for the columns that `DESCRIBE` lists.
    pub star_columns: Vec<String>,
    pub parameters: Vec<proto::QueryParameter>,
    /// Whether a linearizable query may read each shard at its own moment.
    pub per_shard: bool,
}

impl SqlRequest {
    fn into_aggregate(self) -> (proto::AggregateRequest, QueryOptions) {
        let SqlRequest { header, level, at, statement, schema, star_columns, parameters, per_shard } = self;
        let request = proto::AggregateRequest {
            header: Some(to_proto::read_header(&header)),
            level: level.map(to_proto::read_level),
            statement,
            schema,
            star_columns,
            per_shard,
            ..Default::default()
        };
        let RequestHeader { timeout, locality, .. } = header;
        (request, QueryOptions { at, parameters, timeout, locality })
    }
}

/// What a call gives besides the request of `query.proto`.
#[derive(Clone, Debug)]
pub struct QueryOptions {
    /// `None` = the present.
    pub at: Option<ReadAt>,
    pub parameters: Vec<proto::QueryParameter>,
    pub timeout: Option<Duration>,
    pub locality: Locality,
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
    pub fn sql(self: &Arc<Self>, caller: &Caller, request: SqlRequest) -> Result<Replies<proto::SelectReply>, Error> {
        let (request, options) = request.into_aggregate();
        self.aggregate(caller, request, options)
    }

    pub fn aggregate(
        self: &Arc<Self>,
        caller: &Caller,
        request: proto::AggregateRequest,
        options: QueryOptions,
    ) -> Result<Replies<proto::SelectReply>, Error> {
        let keyspace = keyspace_of(&request.header).to_owned();
        let call = QueryCall { caller, name: "aggregate", need: Need::read(&keyspace, &[]), timeout: options.timeout };
        self.start(call, |queries, sender| send_aggregate(queries, request, options, sender))
    }

    pub fn filter(
        self: &Arc<Self>,
        caller: &Caller,
        request: proto::FilterRequest,
        options: QueryOptions,
    ) -> Result<Replies<proto::FilterRowsReply>, Error> {
        let scan = request.scan.clone().unwrap_or_default();
        let call = QueryCall { caller, name: "filter", need: need_of(&scan), timeout: options.timeout };
        self.start(call, |queries, sender| filter::run(queries, request, options, sender))
    }

    /// One shard's part of a query that another node has admitted.
    pub fn run_shard(
        self: &Arc<Self>,
        request: proto::ShardTaskRequest,
        timeout: Option<Duration>,
    ) -> Replies<proto::ShardTaskReply> {
        self.spawn(None, timeout, |queries, sender| run_shard(queries, request, sender))
    }

    /// The state of this node's mirrors of a keyspace.
    pub async fn mirror_statuses(&self, caller: &Caller, keyspace: &str) -> Result<proto::MirrorsReply, Error> {
        let authorizer = caller.authorizer()?;
        let read = Need::read(keyspace, &[]);
        let is_monitor = read.met_by(authorizer.grants()).is_none() && authorizer.allows(Need::MONITOR);
        if !is_monitor {
            authorizer.require(read)?;
        }
        let keyspace = self.frontend.keyspace(keyspace).await?;
        let mut mirrors = Vec::new();
        for route in keyspace.shards() {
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
            self.slot_wanted.notify_waiters();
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
        Ok(self.start_admitted(pass, call.name, call.timeout, work))
    }

    /// As [`Queries::start`], with a pass from [`Queries::admit`] that has authorized all that `work` reads.
    pub fn start_admitted<T, F>(
        self: &Arc<Self>,
        pass: Pass,
        name: &'static str,
        timeout: Option<Duration>,
        work: impl FnOnce(Arc<Queries>, Sender<T>) -> F,
    ) -> Replies<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<(), QueryFailure>> + Send + 'static,
    {
        self.spawn(Some(Coordination { name, _pass: pass }), timeout, work)
    }

    /// Completes once an unread query must give up its slot. It cannot pause as a scan does, because only the slots
    /// bound the rows that queries hold.
    async fn wait_for_preemption<T>(&self, sender: &Sender<T>) -> Refused {
        loop {
            self.slot_wanted.notified().await;
            if tokio::time::timeout(SLOT_STALL_MAX, sender.reserve()).await.is_err() {
                let max = self.runner.config.concurrent_max as u64;
                return Refused::Overloaded { limit: "query.concurrent_max", max };
            }
        }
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
        let queries = self.clone();
        let task = self.frontend.tasks.spawn(async move {
            let result = tokio::select! {
                biased;
                () = sender.closed() => None,
                () = sleep_until(deadline.expires_at) => Some(Err(QueryFailure::Deadline(deadline.shard_timeout))),
                result = work => Some(result),
                () = drain => Some(Err(Refused::Draining.into())),
                refused = queries.wait_for_preemption(&sender), if coordination.is_some() => Some(Err(refused.into())),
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

/// How the caller gets arrays and objects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Documents {
    Text,
    Nested,
}

/// A finished aggregate, with what its replies need.
struct Answer {
    result: AggregateResult,
    scope: Scope,
    keyspace: KeyspaceId,
    locality: Locality,
}

/// The result of a statement, for an adapter that encodes its documents as lists and structs. It authorizes nothing:
/// run it within [`Queries::start`].
pub async fn select(queries: Arc<Queries>, request: SqlRequest) -> Result<(AggregateResult, Scope), QueryFailure> {
    let (request, options) = request.into_aggregate();
    let answer = aggregate_across_pauses(queries, request, options, Documents::Nested).await?;
    Ok((answer.result, answer.scope))
}

async fn send_aggregate(
    queries: Arc<Queries>,
    request: proto::AggregateRequest,
    options: QueryOptions,
    sender: Sender<proto::SelectReply>,
) -> Result<(), QueryFailure> {
    let documents = if request.document_examples { Documents::Nested } else { Documents::Text };
    let answer = aggregate_across_pauses(queries.clone(), request, options, documents).await?;
    let Answer { result, scope, keyspace, locality } = answer;
    let kinds = result.answer.document_types().iter().filter(|_| documents == Documents::Nested);
    let mut examples = kinds.map(DocumentType::example).collect();
    for mut reply in wire::aggregate_replies(&result, keyspace) {
        reply.document_examples = std::mem::take(&mut examples);
        if let Some(summary) = reply.result.as_mut().and_then(|part| part.summary.as_mut()) {
            label_receipts(&mut summary.shards, &locality);
            reply.scope = Some(scope.clone().into());
        }
        send(&sender, reply).await;
    }
    queries.runner.pool().run_if(result.answer.rows().len() > 10_000, move || drop(result)).await;
    Ok(())
}

/// An aggregate sends nothing before its end, so it can start again if a conversion interrupts it.
async fn aggregate_across_pauses(
    queries: Arc<Queries>,
    request: proto::AggregateRequest,
    options: QueryOptions,
    documents: Documents,
) -> Result<Answer, QueryFailure> {
    let frontend = &queries.frontend;
    loop {
        let table = frontend.router.table();
        let attempt: BoxFuture<'_, _> =
            Box::pin(aggregate(queries.clone(), request.clone(), options.clone(), documents));
        let failure = match attempt.await {
            Ok(answer) => return Ok(answer),
            Err(failure) => failure,
        };
        let Ok(keyspace) = table.keyspace(keyspace_of(&request.header)) else { return Err(failure) };
        let error = Error::from(failure.clone());
        let expires_at = Instant::now() + frontend.limits.request_timeout_default;
        if frontend.hold(keyspace, &error, expires_at).await.is_none() {
            return Err(failure);
        }
    }
}

async fn aggregate(
    queries: Arc<Queries>,
    request: proto::AggregateRequest,
    options: QueryOptions,
    documents: Documents,
) -> Result<Answer, QueryFailure> {
    let distribution = QueryDistribution::try_from(request.distribution);
    let distribution = distribution.map_err(|_| wire::unknown("distribution", request.distribution))?;
    let proto::AggregateRequest { header, level, per_shard, .. } = request;
    let scan = Some(proto::ScanRequest { header, level, per_shard, ..Default::default() });
    let described = described_select(&request.statement);
    let is_describe = described.is_some();
    let mut request = proto::ShardQueryRequest {
        rows: Some(proto::FilterRequest { scan, filter: request.filter, schema: request.schema, select: Vec::new() }),
        aggregates: request.aggregates,
        group_by: request.group_by,
        executor: request.executor,
        having: request.having,
        order_by: request.order_by,
        limit: request.limit,
        statement: described.unwrap_or(request.statement),
        star_columns: request.star_columns,
        ..Default::default()
    };
    let QueryOptions { at, parameters, locality, .. } = options;
    if request.star_columns.is_empty() && needs_star_names(&queries, &request.statement).await {
        request.star_columns = Box::pin(star_names(&queries, &request, at.as_ref(), locality.clone())).await?;
    }
    let mut prepared = PreparedQuery::with_parameters(queries.clone(), request, parameters, locality).await?;
    let locality = prepared.resolved.locality.clone();
    let _keep_alive = match &at {
        Some(at) => Some(prepared.read_at(at).await?.keep_alive(&queries.frontend)),
        None => None,
    };
    let keyspace = prepared.resolved.keyspace_id();
    let (mut result, scope) = match prepared.constant.take() {
        Some(answer) => {
            let scope = prepared.task.at.clone().map_or(Scope::Whole, Scope::Snapshot);
            (AggregateResult::constant(&queries.runner, answer), scope)
        }
        None => {
            let advice = prepared.task.plan.memory_advice();
            let computed = compute(&queries, prepared, distribution, documents).await;
            computed.map_err(|failure| failure.with_memory_advice(advice))?
        }
    };
    if is_describe {
        result.answer = result.answer.description();
    }
    metrics::aggregate_answered(&scope);
    Ok(Answer { result, scope, keyspace, locality })
}

pub(super) fn label_receipts(reports: &mut [proto::ShardReport], locality: &Locality) {
    for report in reports {
        locality.label(report.receipt.as_mut());
    }
}

/// Runs an aggregate on its shards, and again if one is split.
async fn compute(
    queries: &Arc<Queries>,
    mut prepared: PreparedQuery,
    distribution: QueryDistribution,
    documents: Documents,
) -> Result<(AggregateResult, Scope), QueryFailure> {
    let keyspace = prepared.resolved.keyspace_id();
    let (result, scope) = loop {
        if documents == Documents::Nested {
            prepared.plan_mut().nest_documents();
        }
        prepared.use_sample().await?;
        let task = Task { kinds: queries.types.guess(keyspace, &prepared.task.plan), ..prepared.task.clone() };
        let shards = prepared.shards(distribution)?;
        let outcome = if prepared.needs_own_moment() || task.at.is_some() {
            Box::pin(isolation::aggregate(&queries.runner, &shards, task, prepared.expects_race())).await
        } else {
            Box::pin(coordinator::aggregate(&queries.runner, &shards, task))
                .await
                .map(|result| (result, Scope::PerShard))
        };
        match outcome {
            Ok(answer) => break answer,
            Err(QueryFailure::Split { shard, children }) => drop(prepared.table_after(shard, children).await?),
            Err(failure) => return Err(failure),
        }
        prepared = prepared.with_current_routes().await?;
    };
    let plan = &prepared.task.plan;
    prepared.confirm_columns(result.unconfirmed_columns.clone()).await?;
    queries.types.remember(keyspace, plan, &result.kinds);
    // A query of few rows may miss the writes that the next one meets.
    let has_limit = plan.row_limit().is_some() || plan.key_limit().is_some();
    let is_telling = result.race == Race::Seen || !(has_limit || is_lookup(plan) || plan.key_ranges().is_some());
    if prepared.needs_own_moment() && is_telling {
        queries.races.remember(keyspace, result.race);
    }
    Ok((result, scope))
}

async fn needs_star_names(queries: &Queries, statement: &str) -> bool {
    let text = statement.to_ascii_lowercase();
    // Spares most statements a second parse.
    if !text.contains('*') || !["by", "exclude", "distinct"].iter().any(|word| text.contains(word)) {
        return false;
    }
    let statement = statement.to_owned();
    let job = move || {
        let has_star = || Statement::outline(&statement).is_ok_and(|outline| outline.has_wildcard);
        (text.contains("exclude") || star_needs_names(&statement)) && has_star()
    };
    queries.runner.pool().run(job).await
}

/// The columns that `DESCRIBE` lists.
async fn star_names(
    queries: &Arc<Queries>,
    request: &proto::ShardQueryRequest,
    at: Option<&ReadAt>,
    locality: Locality,
) -> Result<Vec<String>, QueryFailure> {
    let empty = proto::ShardQueryRequest { statement: DESCRIBED_SELECT.to_owned(), ..request.clone() };
    let mut prepared = PreparedQuery::with_parameters(queries.clone(), empty, Vec::new(), locality).await?;
    let _keep_alive = match at {
        Some(at) => Some(prepared.read_at(at).await?.keep_alive(&queries.frontend)),
        None => None,
    };
    let (result, _) = compute(queries, prepared, QueryDistribution::Dynamic, Documents::Text).await?;
    Ok(result.answer.names().to_vec())
}

async fn run_shard(
    queries: Arc<Queries>,
    request: proto::ShardTaskRequest,
    sender: Sender<proto::ShardTaskReply>,
) -> Result<(), QueryFailure> {
    let query = request.query.unwrap_or_default();
    let mut prepared =
        PreparedQuery::with_bindings(queries.clone(), query, request.bindings.unwrap_or_default()).await?;
    if !request.snapshot.is_empty() {
        let moment = Moment::of_id(&queries.frontend, &request.snapshot, &prepared.resolved.keyspace);
        prepared.task.at = Some(moment.map_err(QueryFailure::Snapshot)?.id);
    }
    prepared.task.remaining_rows = request.row_limit;
    let mut output = prepared.run_named_shard().await?;
    if !prepared.resolved.table.map.has(Feature::FullProfiles) {
        output.profile.downgrade();
    }
    let keyspace = prepared.resolved.keyspace_id();
    let is_large = output.payload.is_large();
    let encode = move || (wire::shard_replies(&mut output, keyspace), output);
    let (replies, _reserved) = queries.runner.pool().run_if(is_large, encode).await;
    for reply in replies {
        send(&sender, reply).await;
    }
    Ok(())
}
