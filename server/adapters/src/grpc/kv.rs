//! The `kv.v1.Kv` service: handshake, get, put, delete, increment, touch, batch and scan; and the versions of a key.

use super::{
    Replies, Reply,
    call::{Call, NodeCall},
    dispatch::{AnyMessage, EncodedMessage, decode},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::BoxFuture};
use kvorum_api::{
    ReadAt,
    proto::{self, operation::Kind},
};
use kvorum_client::forward::SKIP_LEASED;
use kvorum_server_core::{
    error::Error,
    frontend::{
        GetRequest, ScanRequest, WriteRequest,
        convert::{from_proto, to_proto},
    },
    observability::metrics::Op,
    services::{
        handshake, scan,
        snapshot::{
            point_read::{self, VersionsRequest},
            read_at,
        },
    },
};
use prost::Message as _;
use tokio::time::Instant;
use tonic::Response;

pub async fn handshake(call: &Call, request: proto::HandshakeRequest) -> Result<proto::HandshakeReply, Error> {
    let started = Instant::now();
    let reply = handshake::handshake(&call.frontend, &call.caller, &request, call.timeout()?).await;
    call.frontend.metrics.record_result(Op::Handshake, started, &reply);
    reply
}

pub async fn get(call: &Call, request: proto::GetRequest) -> Result<proto::GetReply, Error> {
    let (request, at) = call.parsed(Op::Get, get_request(call, request))?;
    let reply = match at {
        None => call.frontend.get(&call.caller, request).await?,
        Some(at) => {
            call.caller.include_call("Kv/Get.at");
            Box::pin(point_read::get(&call.frontend, &call.caller, request, &at)).await?
        }
    };
    call.summaries().check_entries(&reply.entry)?;
    Ok(reply)
}

fn get_request(call: &Call, request: proto::GetRequest) -> Result<(GetRequest, Option<ReadAt>), Error> {
    let proto::GetRequest { header, key, level, at } = request;
    let mut header = from_proto::read_header(header)?;
    call.complete(&mut header)?;
    Ok((GetRequest { header, key, level: from_proto::read_level(level)? }, read_at(at.as_ref())?))
}

pub async fn put(call: &Call, request: proto::PutRequest) -> Result<proto::WriteReply, Error> {
    let kind = Kind::Put(request.put.unwrap_or_default());
    write(call, Op::Put, batch_of(request.header, request.request_id, kind)).await
}

pub async fn delete(call: &Call, request: proto::DeleteRequest) -> Result<proto::WriteReply, Error> {
    let kind = Kind::Delete(request.delete.unwrap_or_default());
    write(call, Op::Delete, batch_of(request.header, request.request_id, kind)).await
}

pub async fn increment(call: &Call, request: proto::IncrementRequest) -> Result<proto::WriteReply, Error> {
    let kind = Kind::Increment(request.increment.unwrap_or_default());
    write(call, Op::Increment, batch_of(request.header, request.request_id, kind)).await
}

pub async fn touch(call: &Call, request: proto::TouchRequest) -> Result<proto::WriteReply, Error> {
    let kind = Kind::Touch(request.touch.unwrap_or_default());
    write(call, Op::Touch, batch_of(request.header, request.request_id, kind)).await
}

pub async fn batch(call: &Call, request: proto::BatchRequest) -> Result<proto::WriteReply, Error> {
    write(call, Op::Batch, request).await
}

fn batch_of(
    header: Option<proto::RequestHeader>,
    request_id: Option<proto::RequestId>,
    kind: Kind,
) -> proto::BatchRequest {
    proto::BatchRequest { header, request_id, operations: vec![proto::Operation { kind: Some(kind) }] }
}

async fn write(call: &Call, op: Op, request: proto::BatchRequest) -> Result<proto::WriteReply, Error> {
    let request = call.parsed(op, write_request(call, op, request))?;
    let mut reply = to_proto::write_reply(call.frontend.write(&call.caller, request).await?);
    call.summaries().screen_write(&mut reply);
    Ok(reply)
}

fn write_request(call: &Call, op: Op, request: proto::BatchRequest) -> Result<WriteRequest, Error> {
    let (mut header, ack) = from_proto::write_header(request.header)?;
    call.complete(&mut header)?;
    let id = request.request_id.as_ref().map(from_proto::request_id).transpose()?;
    let operations = request.operations.into_iter().map(from_proto::operation).collect::<Result<_, _>>()?;
    Ok(WriteRequest { header, operations, id, ack, op })
}

/// [`scan()`], with its pages encoded as bulk work.
pub fn encoded_scan(node: NodeCall, message: Bytes) -> BoxFuture<'static, Reply<Replies<AnyMessage>>> {
    Box::pin(async move {
        let response = scan(&node.call, decode(message)?).await?;
        let frontend = node.call.frontend;
        let encode = move |page: proto::ScanReply| {
            let frontend = frontend.clone();
            async move {
                let bytes = frontend.process_page(page.entries.len(), move || page.encode_to_vec()).await;
                Ok(Box::new(EncodedMessage(bytes)) as AnyMessage)
            }
        };
        Ok(response.map(|pages| pages.and_then(encode).boxed()))
    })
}

pub async fn scan(call: &Call, request: proto::ScanRequest) -> Reply<Replies<proto::ScanReply>> {
    let (request, at) = call.parsed(Op::Scan, scan_request(call, request))?;
    if at.is_some() {
        call.caller.include_call("Kv/Scan.at");
    }
    let (pages, moment) = scan::open_at(&call.frontend, &call.caller, request, at.as_ref()).await?;
    let mut scope = moment.map(|moment| moment.scope());
    let summaries = call.summaries();
    let replies = pages.map(move |page| -> Result<proto::ScanReply, Error> {
        let page = page?;
        summaries.check_entries(&page.entries)?;
        Ok(proto::ScanReply { scope: scope.take(), ..page })
    });
    Ok(Response::new(replies.err_into().boxed()))
}

fn scan_request(call: &Call, mut request: proto::ScanRequest) -> Result<(ScanRequest, Option<ReadAt>), Error> {
    let at = request.at.take();
    let skips_leased = call.metadata.contains_key(SKIP_LEASED);
    let mut request = ScanRequest { skips_leased, ..from_proto::scan(request)? };
    call.complete(&mut request.header)?;
    Ok((request, read_at(at.as_ref())?))
}

pub async fn key_history(call: &Call, request: proto::KeyHistoryRequest) -> Result<proto::KeyHistoryReply, Error> {
    let request = call.parsed(Op::Get, versions_request(call, request))?;
    let reply = point_read::versions(&call.frontend, &call.caller, request).await?;
    // A version cannot be marked as having no value. Without its summary it would read as an empty string.
    call.summaries().check_entries(reply.versions.iter().filter_map(|version| version.entry.as_ref()))?;
    Ok(reply)
}

fn versions_request(call: &Call, request: proto::KeyHistoryRequest) -> Result<VersionsRequest, Error> {
    let mut header = from_proto::read_header(request.header)?;
    call.complete(&mut header)?;
    Ok(VersionsRequest { header, key: request.key, limit: request.limit, before: request.before })
}
