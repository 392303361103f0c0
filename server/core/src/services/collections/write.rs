//! Writes parts of collections in one transaction.
//!
//! **Invariant.** A valid request always reaches its shards under its request id, also when a key is known to have
//! changed. The change may be that of an earlier copy of the request, whose outcome is then returned.

use super::stored::{Location, damaged};
use crate::{
    error::Error,
    frontend::{RequestId, convert::malformed},
    services::txn::{CollectionWrite, Step, TxnCall, TxnOperation, TxnRequest},
};
use bytes::Bytes;
use kvorum_api::{
    Expiry, Refused, Stamp,
    collection::Kind,
    frame::{Condition, Operation},
    limits::TXN_BYTES_MAX,
    proto,
};
use kvorum_collections::{Collection, Element, Error as CollectionError, NoPages, StreamRecord};
use rand::{
    RngExt as _, SeedableRng as _,
    rand_core::UnwrapErr,
    rngs::{SmallRng, SysRng},
};
use std::collections::BTreeSet;

/// Of one request.
const ELEMENTS_MAX: usize = 65_536;

/// Parts of one request that are added to a collection. They read their rows and pages one after the other.
const ADDED_PARTS_MAX: usize = 16;

/// The pages that one request reads. It rewrites most of them, so more would not fit its transaction.
const PAGE_BYTES_MAX: usize = 2 * TXN_BYTES_MAX;

#[derive(Clone, Debug)]
pub struct WriteRequest {
    pub keyspace: String,
    pub parts: Vec<Part>,
    pub id: Option<RequestId>,
    /// The highest stamp that the caller has seen.
    pub stamp: Stamp,
}

#[derive(Clone, Debug)]
pub struct Part {
    pub key: Bytes,
    pub kind: Kind,
    pub elements: Vec<Element>,
    /// With a version, the elements are added to the collection. Otherwise they replace what the key holds.
    pub condition: Condition,
    /// As in a put. A part that is added keeps the collection's expiry instead.
    pub ttl_ms: Option<u64>,
    /// The number of elements that the collection must have afterwards.
    pub total: Option<u64>,
}

/// Refuses too many elements in one request.
///
/// # Errors
/// There are too many.
pub fn check_element_count(count: usize) -> Result<(), Refused> {
    if count > ELEMENTS_MAX {
        return Err(over_limit(count, "part_elements_max", ELEMENTS_MAX));
    }
    Ok(())
}

fn over_limit(actual: usize, limit: &'static str, max: usize) -> Refused {
    Refused::OverLimit { field: "parts", actual: actual as u64, limit, max: max as u64, fix: "send less at once" }
}

/// Writes all parts or none. A failed condition is part of the reply, not an error.
///
/// # Errors
/// It was refused, or its shards did not answer.
pub async fn write(call: &TxnCall<'_>, request: WriteRequest) -> Result<proto::WriteCollectionsReply, Error> {
    let WriteRequest { keyspace, parts, id, stamp } = request;
    check(&parts)?;
    let mut builder = StepBuilder {
        call,
        keyspace: &keyspace,
        stamp,
        rng: SmallRng::from_rng(&mut UnwrapErr(SysRng)),
        page_bytes: 0,
    };
    let mut operations = Vec::with_capacity(parts.len());
    for part in parts {
        let step = builder.step(part).await?;
        operations.push(TxnOperation { keyspace: keyspace.clone(), step });
    }
    let mut reply = call.transact(TxnRequest { operations, id, stamp, ..TxnRequest::default() }).await?;
    Ok(proto::WriteCollectionsReply {
        version: if reply.committed { reply.version } else { None },
        failed_part: reply.failure.map_or(0, |failure| failure.operation),
        repeated_request: reply.repeated_request,
        stamp: reply.stamp,
        session_token: reply.session_tokens.remove(&keyspace).unwrap_or_default(),
    })
}

fn check(parts: &[Part]) -> Result<(), Refused> {
    if parts.is_empty() {
        return Err(malformed("parts", "is empty: send at least one"));
    }
    let added = parts.iter().filter(|part| matches!(part.condition, Condition::Version(_))).count();
    if added > ADDED_PARTS_MAX {
        return Err(over_limit(added, "added_parts_max", ADDED_PARTS_MAX));
    }
    let mut keys = BTreeSet::new();
    for part in parts {
        if !keys.insert(&part.key) {
            return Err(malformed("parts", "has two for one key: send them one after the other"));
        }
        if part.elements.is_empty() {
            return Err(malformed("elements", "is empty: a collection has at least one, so delete the key instead"));
        }
        for element in &part.elements {
            if element.score.is_nan() {
                return Err(malformed("score", "is not a number: use a finite or infinite one"));
            }
            if element.score != 0.0 && part.kind != Kind::SortedSet {
                return Err(malformed("score", format!("is set in a {}: only a zset has scores", part.kind)));
            }
            if !element.value.is_empty() && !matches!(part.kind, Kind::Hash | Kind::Stream) {
                return Err(malformed("value", format!("is set in a {}: put the element in `name`", part.kind)));
            }
        }
    }
    Ok(())
}

/// What the keyspace's limit on values applies to.
fn longest_string(kind: Kind, element: &Element) -> usize {
    if kind != Kind::Stream {
        return element.name.len().max(element.value.len());
    }
    match StreamRecord::decode(element) {
        Ok(StreamRecord::Entry(entry)) => entry.fields.iter().map(Bytes::len).max().unwrap_or(0),
        _ => 0,
    }
}

fn not_extended(error: CollectionError) -> Error {
    match error {
        CollectionError::Refused(rule) => malformed("elements", format!("is not valid: {rule}")).into(),
        _ => damaged(error),
    }
}

/// Makes the steps of one request.
struct StepBuilder<'a> {
    call: &'a TxnCall<'a>,
    keyspace: &'a str,
    stamp: Stamp,
    rng: SmallRng,
    /// Fetched for the earlier parts.
    page_bytes: usize,
}

impl StepBuilder<'_> {
    async fn step(&mut self, mut part: Part) -> Result<Step, Error> {
        let sizes = part.elements.iter().map(|element| longest_string(part.kind, element));
        let element_bytes = sizes.max().unwrap_or(0);
        let mut collection = Collection::new(part.kind);
        if matches!(part.condition, Condition::Version(_)) {
            let Some((extended, expires_ms)) = Box::pin(self.extend_stored(&part)).await? else {
                // A version never returns, so this deletes nothing: it fails, or gets an earlier copy's outcome.
                let operation = Operation::Delete { key: part.key, condition: part.condition, return_previous: false };
                return Ok(Step::Write { operation, lease: None });
            };
            collection = extended;
            part.ttl_ms = expires_ms.map(|unix_ms| Expiry::At(unix_ms).ttl_ms());
        } else {
            collection.extend(&mut NoPages, part.elements).map_err(not_extended)?;
        }
        if let Some(total) = part.total.filter(|total| *total != collection.element_count()) {
            let count = collection.element_count();
            let problem =
                format!("is {total}, but the {} would have {count} elements: some are missing or repeated", part.kind);
            return Err(malformed("total", problem).into());
        }
        let stored = collection.finish(self.rng.random()).ok_or_else(|| Error::internal("a part has no elements"))?;
        let write = CollectionWrite::new(part.key, stored, part.ttl_ms, part.condition);
        Ok(Step::PutCollection(Box::new(CollectionWrite { element_bytes, ..write })))
    }

    /// The stored collection with the part's elements, and its expiry; `None` if the key has another version.
    async fn extend_stored(&mut self, part: &Part) -> Result<Option<(Collection, Option<u64>)>, Error> {
        let mut location =
            Location { call: self.call, keyspace: self.keyspace, key: &part.key, at: None, stamp: self.stamp };
        let (row, _) = location.open().await?;
        let Some(mut row) = row.filter(|row| Condition::Version(row.version) == part.condition) else {
            return Ok(None);
        };
        if row.collection.kind() != part.kind {
            let problem = format!("the part is of a {}, and the key holds a {}", part.kind, row.collection.kind());
            return Err(Refused::WrongType { problem }.into());
        }
        loop {
            match row.collection.extend(&mut row.pages, part.elements.clone()) {
                Ok(_) => break,
                Err(CollectionError::Missing) => {}
                Err(error) => return Err(not_extended(error)),
            }
            let page_bytes = self.page_bytes + row.pages.bytes;
            if page_bytes > PAGE_BYTES_MAX {
                return Err(over_limit(page_bytes, "part_page_bytes_max", PAGE_BYTES_MAX).into());
            }
            if !location.fetch(&mut row).await? {
                return Ok(None);
            }
        }
        self.page_bytes += row.pages.bytes;
        Ok(Some((row.collection, row.expires_ms)))
    }
}
