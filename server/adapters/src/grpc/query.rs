//! The `kv.v1.Sql` service, and the status of columnar mirrors.

use super::{Replies, Reply, call::NodeCall};
use futures::{StreamExt as _, stream};
use kvorum_api::proto;
use kvorum_server_core::{
    error::Error,
    frontend::{AcceptedSummaries, convert::malformed},
    services::{
        query::{self, QueryOptions},
        snapshot::read_at,
    },
};
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Response, Status};

/// Clients distinguish a slow query from a dead node by empty messages at this interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

pub async fn select(node: &NodeCall, request: proto::SelectRequest) -> Reply<Replies<proto::SelectReply>> {
    let proto::SelectRequest { query, at, parameters } = request;
    let locality = node.call.locality()?;
    let options = QueryOptions { timeout: node.call.timeout()?, at: read_at(at.as_ref())?, parameters, locality };
    with_keepalives(node.context.queries.aggregate(&node.call.caller, query.unwrap_or_default(), options)?)
}

pub async fn filter(node: &NodeCall, request: proto::FilterRowsRequest) -> Reply<Replies<proto::FilterRowsReply>> {
    let proto::FilterRowsRequest { filter, at, parameters } = request;
    let filter = filter.unwrap_or_default();
    refuse_nested_at(&filter)?;
    let locality = node.call.locality()?;
    let options = QueryOptions { timeout: node.call.timeout()?, at: read_at(at.as_ref())?, parameters, locality };
    let replies = node.context.queries.filter(&node.call.caller, filter, options)?;
    let summaries = node.call.summaries();
    with_keepalives(replies.map(move |reply| check_rows(reply?, summaries)).boxed())
}

fn check_rows(reply: proto::FilterRowsReply, summaries: AcceptedSummaries) -> Result<proto::FilterRowsReply, Error> {
    if let Some(filter) = &reply.filter {
        summaries.check_entries(&filter.entries)?;
    }
    Ok(reply)
}

fn refuse_nested_at(filter: &proto::FilterRequest) -> Result<(), Error> {
    if filter.scan.as_ref().is_some_and(|scan| scan.at.is_some()) {
        return Err(malformed("at", "is set in the scan: name the moment in the outermost message instead").into());
    }
    Ok(())
}

pub async fn run_shard(node: &NodeCall, request: proto::ShardTaskRequest) -> Reply<Replies<proto::ShardTaskReply>> {
    if let Some(filter) = request.query.as_ref().and_then(|query| query.rows.as_ref()) {
        refuse_nested_at(filter)?;
    }
    with_keepalives(node.context.queries.run_shard(request, node.call.timeout()?))
}

pub async fn mirrors(node: &NodeCall, request: proto::MirrorsRequest) -> Result<proto::MirrorsReply, Error> {
    node.context.queries.mirror_statuses(&node.call.caller, &request.keyspace).await
}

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
