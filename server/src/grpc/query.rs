//! The `kv.v1.Query` service.

use super::{Replies, Reply};
use crate::{
    rpc,
    services::query::{self, Queries},
};
use futures::{StreamExt as _, stream};
use kvorum_api::proto;
use std::{sync::Arc, time::Duration};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

/// Clients distinguish a slow query from a dead node by empty messages at this interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// Serves `kv.v1.Query`.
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

#[tonic::async_trait]
impl proto::query_server::Query for QueryService {
    type AggregateStream = Replies<proto::AggregateReply>;
    type FilterStream = Replies<proto::FilterReply>;
    type RunShardStream = Replies<proto::ShardQueryReply>;

    async fn aggregate(&self, request: Request<proto::AggregateRequest>) -> Reply<Self::AggregateStream> {
        let caller = rpc::caller(&self.0.frontend.access, request.extensions());
        let timeout = rpc::timeout(request.metadata())?;
        with_keepalives(self.0.aggregate(&caller, request.into_inner(), timeout)?)
    }

    async fn filter(&self, request: Request<proto::FilterRequest>) -> Reply<Self::FilterStream> {
        let caller = rpc::caller(&self.0.frontend.access, request.extensions());
        let timeout = rpc::timeout(request.metadata())?;
        with_keepalives(self.0.filter(&caller, request.into_inner(), timeout)?)
    }

    async fn run_shard(&self, request: Request<proto::ShardQueryRequest>) -> Reply<Self::RunShardStream> {
        let timeout = rpc::timeout(request.metadata())?;
        with_keepalives(self.0.run_shard(request.into_inner(), timeout))
    }

    async fn mirrors(&self, request: Request<proto::MirrorsRequest>) -> Reply<proto::MirrorsReply> {
        let caller = rpc::caller(&self.0.frontend.access, request.extensions());
        Ok(Response::new(self.0.mirror_statuses(&caller, &request.get_ref().keyspace)?))
    }
}
