//! The `kv.v1.Collections` service.

use super::call::Call;
use kvorum_api::{Refused, Stamp, collection::Kind, frame::Condition, proto};
use kvorum_collections::Element;
use kvorum_server_core::{
    error::Error,
    frontend::convert::{from_proto, malformed},
    observability::metrics::Op,
    services::{
        collections::{self, Part, ReadRequest, WriteRequest},
        snapshot,
    },
};

pub async fn read(call: &Call, request: proto::ReadCollectionRequest) -> Result<proto::ReadCollectionReply, Error> {
    let request = call.parsed(Op::Txn, read_request(request))?;
    Box::pin(collections::read(&call.txn()?, request)).await
}

pub async fn write(
    call: &Call,
    request: proto::WriteCollectionsRequest,
) -> Result<proto::WriteCollectionsReply, Error> {
    let request = call.parsed(Op::Txn, write_request(request))?;
    Box::pin(collections::write(&call.txn()?, request)).await
}

fn read_request(request: proto::ReadCollectionRequest) -> Result<ReadRequest, Error> {
    if request.offset > 0 && request.version.is_none() {
        return Err(malformed("version", "is missing: pass that of the first reply to continue at an offset").into());
    }
    Ok(ReadRequest {
        keyspace: request.keyspace,
        key: request.key,
        at: snapshot::read_at(request.at.as_ref())?,
        offset: request.offset,
        version: request.version.as_ref().map(from_proto::version),
        stamp: Stamp(request.stamp),
    })
}

fn write_request(request: proto::WriteCollectionsRequest) -> Result<WriteRequest, Error> {
    collections::check_element_count(request.parts.iter().map(|part| part.elements.len()).sum())?;
    Ok(WriteRequest {
        keyspace: request.keyspace,
        parts: request.parts.into_iter().map(part).collect::<Result<_, _>>()?,
        id: request.request_id.as_ref().map(from_proto::request_id).transpose()?,
        stamp: Stamp(request.stamp),
    })
}

fn part(part: proto::CollectionPart) -> Result<Part, Refused> {
    let Some(kind) = Kind::from_name(&part.r#type) else {
        return Err(malformed("type", "is not the name of a collection: use hash, set, zset, list or stream"));
    };
    let condition = match &part.after {
        Some(_) if part.if_absent || part.ttl_ms.is_some() => {
            return Err(malformed("after", "is set with if_absent or ttl_ms: set those in the first part only"));
        }
        Some(version) => Condition::Version(from_proto::version(version)),
        None if part.if_absent => Condition::Absent,
        None => Condition::None,
    };
    let mut elements = Vec::with_capacity(part.elements.len());
    for proto::CollectionElement { name, value, score } in part.elements {
        elements.push(Element { name, value, score });
    }
    Ok(Part { key: part.key, kind, elements, condition, ttl_ms: part.ttl_ms, total: part.total })
}
