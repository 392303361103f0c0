//! The deprecated methods whose messages differ from those of their replacements, which serve them.

use super::{
    Replies, Reply,
    call::{Call, NodeCall},
    kv, query, txn,
};
use futures::{StreamExt as _, TryStreamExt as _};
use kvorum_api::live as proto;
use kvorum_server_core::{
    error::Error,
    frontend::convert::malformed,
    observability::metrics::Op,
    services::{
        admin::{AdminCall, keyspaces},
        query::{Form, wire::note_warning},
    },
};
use tonic::Response;

fn map_replies<A: 'static, B: 'static>(reply: Response<Replies<A>>, convert: fn(A) -> B) -> Reply<Replies<B>> {
    Ok(reply.map(|replies| replies.map_ok(convert).boxed()))
}

/// Moves the moment of a wrapper into the read that it wraps.
fn set_moment(inner: &mut Option<proto::ReadAt>, outer: Option<proto::ReadAt>) -> Result<(), Error> {
    if inner.is_some() {
        return Err(malformed("at", "is set in the wrapped request: send that one alone, to Kv or Txn").into());
    }
    if outer.is_none() {
        return Err(malformed("at", "is missing: name a snapshot, a time, an age or new_snapshot").into());
    }
    *inner = outer;
    Ok(())
}

pub async fn get_at(call: &Call, request: proto::GetAtRequest) -> Result<proto::GetAtReply, Error> {
    let mut get = request.get.unwrap_or_default();
    call.parsed(Op::Get, set_moment(&mut get.at, request.at))?;
    let mut reply = kv::get(call, get).await?;
    Ok(proto::GetAtReply { scope: reply.scope.take(), get: Some(reply) })
}

pub async fn scan_at(call: &Call, request: proto::ScanAtRequest) -> Reply<Replies<proto::ScanAtReply>> {
    let mut scan = request.scan.unwrap_or_default();
    call.parsed(Op::Scan, set_moment(&mut scan.at, request.at))?;
    map_replies(kv::scan(call, scan).await?, |mut it| proto::ScanAtReply { scope: it.scope.take(), scan: Some(it) })
}

pub async fn transact_at(call: &Call, request: proto::TransactAtRequest) -> Result<proto::TransactAtReply, Error> {
    let mut transact = request.transact.unwrap_or_default();
    call.parsed(Op::Txn, set_moment(&mut transact.at, request.at))?;
    let mut reply = txn::transact(call, transact).await?;
    Ok(proto::TransactAtReply { scope: reply.scope.take(), transact: Some(reply) })
}

pub async fn aggregate(node: &NodeCall, request: proto::AggregateRequest) -> Reply<Replies<proto::AggregateReply>> {
    let request = proto::SelectRequest { query: Some(request), ..Default::default() };
    map_replies(query::select_in(Form::Physical, node, request)?, without_scope)
}

/// `Query.Aggregate` has no field for a scope, so a warning goes into the note of the first shard.
fn without_scope(reply: proto::SelectReply) -> proto::AggregateReply {
    let mut aggregate = reply.result.unwrap_or_default();
    if let Some(scope) = reply.scope.filter(|scope| !scope.warning.is_empty())
        && let Some(summary) = &mut aggregate.summary
    {
        note_warning(summary, &scope.warning);
    }
    aggregate
}

pub async fn aggregate_at(
    node: &NodeCall,
    request: proto::AggregateAtRequest,
) -> Reply<Replies<proto::AggregateAtReply>> {
    let request = proto::SelectRequest { query: request.aggregate, at: request.at, parameters: Vec::new() };
    let reply = query::select_in(Form::Physical, node, request)?;
    map_replies(reply, |it| proto::AggregateAtReply { aggregate: it.result, scope: it.scope })
}

pub async fn filter(node: &NodeCall, request: proto::FilterRequest) -> Reply<Replies<proto::FilterReply>> {
    let request = proto::FilterRowsRequest { filter: Some(request), ..Default::default() };
    map_replies(query::filter_in(Form::Physical, node, request)?, |it| it.filter.unwrap_or_default())
}

pub async fn filter_at(node: &NodeCall, request: proto::FilterAtRequest) -> Reply<Replies<proto::FilterAtReply>> {
    let request = proto::FilterRowsRequest { filter: request.filter, at: request.at, parameters: Vec::new() };
    let reply = query::filter_in(Form::Physical, node, request)?;
    map_replies(reply, |it| proto::FilterAtReply { filter: it.filter, scope: it.scope })
}

pub async fn run_shard(node: &NodeCall, request: proto::ShardQueryRequest) -> Reply<Replies<proto::ShardQueryReply>> {
    let request = proto::ShardTaskRequest { query: Some(request), ..Default::default() };
    map_replies(query::run_shard(node, request).await?, |it| it.shard.and_then(|it| it.query).unwrap_or_default())
}

pub async fn run_shard_at(
    node: &NodeCall,
    request: proto::ShardQueryAtRequest,
) -> Reply<Replies<proto::ShardQueryAtReply>> {
    let request = proto::ShardTaskRequest { query: request.query, snapshot: request.snapshot, bindings: None };
    map_replies(query::run_shard(node, request).await?, |it| it.shard.unwrap_or_default())
}

/// For a request whose fields are the first ones of `ChangeKeyspaceRequest`.
pub async fn create_keyspace(
    call: &AdminCall,
    request: impl prost::Message,
) -> Result<proto::KeyspaceDescription, Error> {
    keyspaces::create(call, proto::convert(&request)).await
}

/// As [`create_keyspace`].
pub async fn alter_keyspace(
    call: &AdminCall,
    request: impl prost::Message,
) -> Result<proto::KeyspaceDescription, Error> {
    keyspaces::alter(call, proto::convert(&request)).await
}
