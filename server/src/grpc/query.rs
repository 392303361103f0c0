//! The services `kv.v1.Query` and `kv.v1.SnapshotQueries`.

use super::{Replies, Reply};
use crate::{
    rpc,
    services::{
        query::{self, Queries},
        snapshot::read_at,
    },
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_api::proto;
use std::{sync::Arc, time::Duration};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

/// Clients distinguish a slow query from a dead node by empty messages at this interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// Serves both.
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
fn without_scope(reply: proto::AggregateAtReply) -> proto::AggregateReply {
    let mut aggregate = reply.aggregate.unwrap_or_default();
    if let Some(scope) = reply.scope.filter(|scope| !scope.warning.is_empty())
        && let Some(report) = aggregate.summary.as_mut().and_then(|summary| summary.shards.first_mut())
    {
        let separator = if report.source_reason.is_empty() { "" } else { "; " };
        report.source_reason = format!("{}{separator}warning: {}", report.source_reason, scope.warning);
    }
    aggregate
}

#[tonic::async_trait]
impl proto::query_server::Query for QueryService {
    type AggregateStream = Replies<proto::AggregateReply>;
    type FilterStream = Replies<proto::FilterReply>;
    type RunShardStream = Replies<proto::ShardQueryReply>;

    async fn aggregate(&self, request: Request<proto::AggregateRequest>) -> Reply<Self::AggregateStream> {
        let caller = rpc::caller(&self.0.frontend.access, request.extensions());
        let timeout = rpc::timeout(request.metadata())?;
        with_keepalives(self.0.aggregate(&caller, request.into_inner(), None, timeout)?.map_ok(without_scope).boxed())
    }

    async fn filter(&self, request: Request<proto::FilterRequest>) -> Reply<Self::FilterStream> {
        let caller = rpc::caller(&self.0.frontend.access, request.extensions());
        let timeout = rpc::timeout(request.metadata())?;
        let replies = self.0.filter(&caller, request.into_inner(), None, timeout)?;
        with_keepalives(replies.map_ok(|reply| reply.filter.unwrap_or_default()).boxed())
    }

    async fn run_shard(&self, request: Request<proto::ShardQueryRequest>) -> Reply<Self::RunShardStream> {
        let timeout = rpc::timeout(request.metadata())?;
        let request = proto::ShardQueryAtRequest { query: Some(request.into_inner()), snapshot: String::new() };
        with_keepalives(self.0.run_shard(request, timeout).map_ok(|reply| reply.query.unwrap_or_default()).boxed())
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
        let caller = rpc::caller(&self.0.frontend.access, request.extensions());
        let timeout = rpc::timeout(request.metadata())?;
        let proto::AggregateAtRequest { aggregate, at } = request.into_inner();
        with_keepalives(self.0.aggregate(&caller, aggregate.unwrap_or_default(), read_at(at.as_ref())?, timeout)?)
    }

    async fn filter_at(&self, request: Request<proto::FilterAtRequest>) -> Reply<Self::FilterAtStream> {
        let caller = rpc::caller(&self.0.frontend.access, request.extensions());
        let timeout = rpc::timeout(request.metadata())?;
        let proto::FilterAtRequest { filter, at } = request.into_inner();
        with_keepalives(self.0.filter(&caller, filter.unwrap_or_default(), read_at(at.as_ref())?, timeout)?)
    }

    async fn run_shard_at(&self, request: Request<proto::ShardQueryAtRequest>) -> Reply<Self::RunShardAtStream> {
        let timeout = rpc::timeout(request.metadata())?;
        with_keepalives(self.0.run_shard(request.into_inner(), timeout))
    }
}
