//! The services `kv.v1.Query`, `kv.v1.SnapshotQueries` and `kv.v1.Sql`.

use super::{Replies, Reply};
use crate::rpc;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_api::proto;
use kvorum_server_core::{
    error::Error,
    frontend::convert::collection,
    services::{
        query::{self, Form, Queries, QueryOptions},
        snapshot::read_at,
    },
};
use std::{sync::Arc, time::Duration};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

/// Clients distinguish a slow query from a dead node by empty messages at this interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// Serves all three.
#[derive(Clone)]
pub struct QueryService(pub Arc<Queries>);

fn with_keepalives<T: Default + Send + 'static>(replies: query::Replies<T>) -> Reply<Replies<T>> {
    let replies = stream::unfold(replies, |mut replies| async move {
        let reply = match timeout(KEEPALIVE_INTERVAL, replies.next()).await {
            Ok(reply) => reply?.map_err(Status::from),
            Err(_) => Ok(T::default()),
        };
        Some((reply, replies))
    });
    Ok(Response::new(replies.boxed()))
}

/// `Query.Aggregate` has no field for a scope, so a warning goes into the note of the first shard.
fn without_scope(reply: proto::SelectReply) -> proto::AggregateReply {
    let mut aggregate = reply.result.unwrap_or_default();
    if let Some(scope) = reply.scope.filter(|scope| !scope.warning.is_empty())
        && let Some(summary) = &mut aggregate.summary
    {
        query::wire::note_warning(summary, &scope.warning);
    }
    aggregate
}

fn refuse_collections(reply: Result<proto::FilterRowsReply, Error>) -> Result<proto::FilterRowsReply, Error> {
    let reply = reply?;
    if let Some(filter) = &reply.filter {
        collection::refuse(&filter.entries)?;
    }
    Ok(reply)
}

/// Each takes the newest request, of which the others are parts.
impl QueryService {
    fn start_select(
        &self,
        request: Request<proto::SelectRequest>,
        form: Form,
    ) -> Result<query::Replies<proto::SelectReply>, Status> {
        let caller = rpc::caller(&self.0.frontend.access, request.extensions());
        let timeout = rpc::timeout(request.metadata())?;
        let proto::SelectRequest { query, at, parameters } = request.into_inner();
        let options = QueryOptions { at: read_at(at.as_ref())?, parameters, form, timeout };
        Ok(self.0.aggregate(&caller, query.unwrap_or_default(), options)?)
    }

    fn start_filter(
        &self,
        request: Request<proto::FilterRowsRequest>,
        form: Form,
    ) -> Result<query::Replies<proto::FilterRowsReply>, Status> {
        let caller = rpc::caller(&self.0.frontend.access, request.extensions());
        let timeout = rpc::timeout(request.metadata())?;
        let accepts_collections = rpc::accepts_collections(request.metadata());
        let proto::FilterRowsRequest { filter, at, parameters } = request.into_inner();
        let options = QueryOptions { at: read_at(at.as_ref())?, parameters, form, timeout };
        let replies = self.0.filter(&caller, filter.unwrap_or_default(), options)?;
        Ok(if accepts_collections { replies } else { replies.map(refuse_collections).boxed() })
    }

    fn start_shard(
        &self,
        request: Request<proto::ShardTaskRequest>,
    ) -> Result<query::Replies<proto::ShardTaskReply>, Status> {
        let timeout = rpc::timeout(request.metadata())?;
        Ok(self.0.run_shard(request.into_inner(), timeout))
    }
}

#[tonic::async_trait]
impl proto::query_server::Query for QueryService {
    type AggregateStream = Replies<proto::AggregateReply>;
    type FilterStream = Replies<proto::FilterReply>;
    type RunShardStream = Replies<proto::ShardQueryReply>;

    async fn aggregate(&self, request: Request<proto::AggregateRequest>) -> Reply<Self::AggregateStream> {
        let request = request.map(|query| proto::SelectRequest { query: Some(query), ..Default::default() });
        with_keepalives(self.start_select(request, Form::Physical)?.map_ok(without_scope).boxed())
    }

    async fn filter(&self, request: Request<proto::FilterRequest>) -> Reply<Self::FilterStream> {
        let request = request.map(|filter| proto::FilterRowsRequest { filter: Some(filter), ..Default::default() });
        let replies = self.start_filter(request, Form::Physical)?;
        with_keepalives(replies.map_ok(|reply| reply.filter.unwrap_or_default()).boxed())
    }

    async fn run_shard(&self, request: Request<proto::ShardQueryRequest>) -> Reply<Self::RunShardStream> {
        let request = request.map(|query| proto::ShardTaskRequest { query: Some(query), ..Default::default() });
        let replies = self.start_shard(request)?;
        with_keepalives(replies.map_ok(|reply| reply.shard.and_then(|shard| shard.query).unwrap_or_default()).boxed())
    }

    async fn mirrors(&self, request: Request<proto::MirrorsRequest>) -> Reply<proto::MirrorsReply> {
        let caller = rpc::caller(&self.0.frontend.access, request.extensions());
        Ok(Response::new(self.0.mirror_statuses(&caller, &request.get_ref().keyspace)?))
    }
}

#[tonic::async_trait]
impl proto::snapshot_queries_server::SnapshotQueries for QueryService {
    type AggregateAtStream = Replies<proto::AggregateAtReply>;
    type FilterAtStream = Replies<proto::FilterAtReply>;
    type RunShardAtStream = Replies<proto::ShardQueryAtReply>;

    async fn aggregate_at(&self, request: Request<proto::AggregateAtRequest>) -> Reply<Self::AggregateAtStream> {
        let request = request.map(|it| proto::SelectRequest { query: it.aggregate, at: it.at, parameters: Vec::new() });
        let replies = self.start_select(request, Form::Physical)?;
        with_keepalives(replies.map_ok(|it| proto::AggregateAtReply { aggregate: it.result, scope: it.scope }).boxed())
    }

    async fn filter_at(&self, request: Request<proto::FilterAtRequest>) -> Reply<Self::FilterAtStream> {
        let request =
            request.map(|it| proto::FilterRowsRequest { filter: it.filter, at: it.at, parameters: Vec::new() });
        let replies = self.start_filter(request, Form::Physical)?;
        with_keepalives(replies.map_ok(|it| proto::FilterAtReply { filter: it.filter, scope: it.scope }).boxed())
    }

    async fn run_shard_at(&self, request: Request<proto::ShardQueryAtRequest>) -> Reply<Self::RunShardAtStream> {
        let request =
            request.map(|it| proto::ShardTaskRequest { query: it.query, snapshot: it.snapshot, bindings: None });
        with_keepalives(self.start_shard(request)?.map_ok(|reply| reply.shard.unwrap_or_default()).boxed())
    }
}

#[tonic::async_trait]
impl proto::sql_server::Sql for QueryService {
    type SelectStream = Replies<proto::SelectReply>;
    type FilterRowsStream = Replies<proto::FilterRowsReply>;
    type RunShardTaskStream = Replies<proto::ShardTaskReply>;

    async fn select(&self, request: Request<proto::SelectRequest>) -> Reply<Self::SelectStream> {
        with_keepalives(self.start_select(request, Form::Logical)?)
    }

    async fn filter_rows(&self, request: Request<proto::FilterRowsRequest>) -> Reply<Self::FilterRowsStream> {
        with_keepalives(self.start_filter(request, Form::Logical)?)
    }

    async fn run_shard_task(&self, request: Request<proto::ShardTaskRequest>) -> Reply<Self::RunShardTaskStream> {
        with_keepalives(self.start_shard(request)?)
    }
}
