//! Reads the next part of a collection.

use super::stored::{Location, StoredRow, damaged};
use crate::{error::Error, frontend::convert::to_proto, services::txn::TxnCall};
use bytes::Bytes;
use kvorum_api::{ReadAt, Stamp, Version, proto};
use kvorum_collections::{Element, Error as CollectionError};

const PART_ELEMENTS_MAX: u64 = 2_000;

/// A larger element is sent alone.
const PART_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Debug)]
pub struct ReadRequest {
    pub keyspace: String,
    pub key: Bytes,
    /// `None` is the present.
    pub at: Option<ReadAt>,
    /// The rank of the first element.
    pub offset: u64,
    /// The version that earlier parts were of.
    pub version: Option<Version>,
    /// The highest stamp that the caller has seen.
    pub stamp: Stamp,
}

/// Reads elements from an offset on. The reply has no collection if the key has none of the request's version.
///
/// # Errors
/// It was refused, the moment is not kept, or the shard did not answer.
pub async fn read(call: &TxnCall<'_>, request: ReadRequest) -> Result<proto::ReadCollectionReply, Error> {
    let ReadRequest { keyspace, key, at, offset, version, stamp } = request;
    let mut location = Location { call, keyspace: &keyspace, key: &key, at, stamp };
    let (row, scope) = location.open().await?;
    let mut reply = proto::ReadCollectionReply { collection: None, elements: Vec::new(), scope };
    let Some(mut row) = row.filter(|row| version.is_none_or(|version| version == row.version)) else {
        return Ok(reply);
    };
    // A merge can change a typed key without changing its version, so parts of it could skip or repeat elements.
    let is_one_part = location.is_ap();
    let elements = if is_one_part {
        Some(row.collection.elements(&mut row.pages, offset..u64::MAX).map_err(damaged)?)
    } else {
        elements_from(&mut location, &mut row, offset).await?
    };
    let Some(elements) = elements else { return Ok(reply) };
    let mut bytes = 0;
    for Element { name, value, score } in elements {
        bytes += name.len() + value.len();
        if bytes > PART_BYTES_MAX && !is_one_part && !reply.elements.is_empty() {
            break;
        }
        reply.elements.push(proto::CollectionElement { name, value, score });
    }
    reply.collection = Some(proto::StoredCollection {
        r#type: row.collection.kind().name().to_owned(),
        total: row.collection.element_count(),
        version: Some(to_proto::version(row.version)),
        expires_ms: row.expires_ms,
    });
    Ok(reply)
}

/// The current version of a collection, and its JSON if it has one within `bytes_max`. `None` if the key holds no
/// collection, or changed meanwhile.
///
/// # Errors
/// As [`read`].
pub async fn read_json(
    call: &TxnCall<'_>,
    keyspace: &str,
    key: &Bytes,
    bytes_max: usize,
) -> Result<Option<(Version, Option<Bytes>)>, Error> {
    let mut location = Location { call, keyspace, key, at: None, stamp: Stamp::default() };
    let Some(mut row) = location.open().await?.0 else { return Ok(None) };
    loop {
        match row.collection.json(&mut row.pages, bytes_max) {
            Ok(json) => return Ok(Some((row.version, json))),
            Err(CollectionError::Missing) => {}
            Err(error) => return Err(damaged(error)),
        }
        if !location.fetch(&mut row).await? {
            return Ok(None);
        }
    }
}

/// `None` if the row has changed.
async fn elements_from(
    location: &mut Location<'_>,
    row: &mut StoredRow,
    offset: u64,
) -> Result<Option<Vec<Element>>, Error> {
    let mean_bytes = row.collection.bytes() / row.collection.element_count().max(1);
    let mut count = (PART_BYTES_MAX as u64 / mean_bytes.max(1)).clamp(1, PART_ELEMENTS_MAX);
    loop {
        match row.collection.elements(&mut row.pages, offset..offset.saturating_add(count)) {
            Ok(elements) => return Ok(Some(elements)),
            // These elements are larger than the mean.
            Err(CollectionError::Missing) if count > 1 && row.pages.bytes > 2 * PART_BYTES_MAX => {
                row.pages.wanted.clear();
                count /= 2;
            }
            Err(CollectionError::Missing) => {
                if !location.fetch(row).await? {
                    return Ok(None);
                }
            }
            Err(error) => return Err(damaged(error)),
        }
    }
}
