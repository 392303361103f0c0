//! Response types, and their conversion from protobuf.

use crate::{
    client::Inner, error::ClientError, failure::Failure, retry::request_id::RequestId, routing::shard_map::parse_level,
};
use bytes::Bytes;
use kvorum_api::{
    Actor, Effect, KeyspaceId, LogPosition, Mode, NodeId, ReadLevel, Receipt, Refused, SessionToken, ShardId, Stamp,
    StartCount, Version, VersionVector, WriteAck,
    collection::{Descriptor, Kind},
    frame, proto,
};
use std::time::Duration;

/// What is stored under a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The value. Empty for a set or for several siblings: see `values`. JSON for a [collection](Entry::collection).
    pub value: Bytes,
    /// All values of a keyspace that merges by siblings or set. Opaque for a collection, and else empty.
    pub values: Vec<Bytes>,
    /// The entry's version.
    pub version: Version,
    /// The earliest time the entry may expire, in Unix milliseconds of the shard's logged time.
    pub expires_ms: Option<u64>,
}

impl Entry {
    /// What it is, if it is a collection of the Redis protocol. A scan of keys only does not tell. Only a client
    /// [with collections](crate::Client::with_collections) gets the summary of a large one.
    #[must_use]
    pub fn collection(&self) -> Option<Collection> {
        let Descriptor { kind, count, paging } = self.descriptor()?;
        Some(Collection { kind, count, is_summary: paging.is_some() })
    }

    /// Its value, for a caller that passes it on without [`Entry::collection`], as a copy to another key does.
    ///
    /// # Errors
    /// It is a collection, which a put of these bytes would turn into a string.
    pub fn whole_value(&self) -> Result<&Bytes, Refused> {
        let Some(Collection { kind, count, is_summary }) = self.collection() else { return Ok(&self.value) };
        let key = self.key.escape_ascii();
        let problem = if is_summary {
            format!(
                "key \"{key}\" holds a {kind} of {count} elements, too large to read as a value: use Redis commands"
            )
        } else {
            format!(
                "key \"{key}\" holds a {kind}, which as bare bytes would look like a string: read the entry, which has \
                 its kind (Rust: Keyspace::get; Python: entry()), or accept its JSON (Rust: with_collections(); \
                 Python: collections=True)"
            )
        };
        Err(Refused::WrongType { problem })
    }

    /// As [`Entry::whole_value`], but a client that asked for collections gets the JSON of a small one.
    pub(crate) fn bare_value(&self, client: &Inner) -> Result<&Bytes, Refused> {
        match self.collection() {
            Some(collection) if !collection.is_summary && client.pool.accepts_collections() => Ok(&self.value),
            _ => self.whole_value(),
        }
    }

    /// For `kvctl` only.
    #[doc(hidden)]
    #[must_use]
    pub fn descriptor(&self) -> Option<Descriptor> {
        Descriptor::of(&self.value, &self.values)
    }
}

/// A hash, set, sorted set, list or stream. The value of its entry is JSON: an object of strings for a hash, an array
/// of `[member, score]` for a sorted set, and an array of strings for a set or list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Collection {
    /// Its type.
    pub kind: Kind,
    /// The number of its elements.
    pub count: u64,
    /// It is large, so the value has none of the elements.
    pub is_summary: bool,
}

impl Collection {
    /// Whether it is a stream. Its value is then always a summary.
    #[must_use]
    pub fn is_stream(&self) -> bool {
        self.kind == Kind::Stream
    }
}

/// The response to a get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetReply {
    /// `None`: the key is absent, as of the receipt.
    pub entry: Option<Entry>,
    /// What the response guarantees.
    pub receipt: Receipt,
    /// For merge rule `siblings`, the causal context to pass to the write that replaces these values. Otherwise empty.
    pub context: Bytes,
}

impl GetReply {
    /// All values of the key: its siblings, a set's elements, or the single value.
    #[must_use]
    pub fn values(&self) -> &[Bytes] {
        match &self.entry {
            None => &[],
            Some(entry) if entry.values.is_empty() || entry.collection().is_some() => {
                std::slice::from_ref(&entry.value)
            }
            Some(entry) => &entry.values,
        }
    }

    /// A counter's value: 0 if absent, `None` if the value is not a number. Concurrent increments on different replicas
    /// can together exceed 64 bits.
    #[must_use]
    pub fn number(&self) -> Option<i128> {
        let Some(entry) = &self.entry else { return Some(0) };
        std::str::from_utf8(&entry.value).ok()?.parse().ok()
    }
}

/// The response to a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// What the acknowledgement guarantees.
    pub receipt: Receipt,
    /// The request id. `None` if the write was sent without one.
    pub request_id: Option<RequestId>,
    /// The id had already been applied, and this is the original outcome.
    pub repeated: bool,
    /// One result per operation, in order.
    pub results: Vec<OperationResult>,
}

impl Written {
    /// The version written by the first operation.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.results.first().and_then(|result| result.version)
    }

    /// The entry that the first operation replaced, if it was requested and existed, and is not
    /// [left out](OperationResult::previous_forgotten).
    #[must_use]
    pub fn previous(&self) -> Option<&Entry> {
        self.results.first().and_then(|result| result.previous.as_ref())
    }
}

/// The response to a touch.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Touched {
    /// Whether the key exists. If not, nothing was written.
    pub found: bool,
    /// The full response.
    pub written: Written,
}

/// The response to an increment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incremented {
    /// The new value.
    pub number: i64,
    /// The rest of the response.
    pub written: Written,
}

/// What one operation of a write did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationResult {
    /// Whether it happened, and if not, why.
    pub status: OperationStatus,
    /// The previous entry. Returned on request, and when a condition failed.
    pub previous: Option<Entry>,
    /// Increments: the new value.
    pub number: Option<i64>,
    /// The version of what was written.
    pub version: Option<Version>,
    /// The key existed, but `previous` is left out: the request was a duplicate and the value was too large to keep,
    /// or the value is a summary that the client did not [ask for](crate::Client::with_collections).
    pub previous_forgotten: bool,
}

/// Whether an operation happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationStatus {
    /// The operation was applied.
    Applied,
    /// Its condition did not hold.
    ConditionFailed,
    /// An increment of something that is not a decimal 64-bit signed integer.
    NotANumber,
    /// An increment beyond 64 bits.
    Overflow,
    /// Not applied, because another operation of the batch failed.
    Skipped,
}

impl OperationStatus {
    /// Why the operation was not applied.
    pub(crate) fn problem(self) -> &'static str {
        match self {
            OperationStatus::ConditionFailed => "condition failed",
            OperationStatus::NotANumber => "the value is not a decimal 64-bit signed integer",
            OperationStatus::Overflow => "the sum does not fit a 64-bit signed integer",
            OperationStatus::Applied | OperationStatus::Skipped => "not applied",
        }
    }
}

pub(crate) fn entry_from(entry: proto::Entry) -> Entry {
    let proto::Entry { key, value, values, version, expires_ms } = entry;
    Entry { key, value, values, version: version_from(version), expires_ms }
}

pub(crate) fn version_to_proto(version: Version) -> proto::Version {
    proto::Version { stamp: version.stamp.0, node: version.actor.node.0, start: version.actor.start.0 }
}

pub(crate) fn version_from(version: Option<proto::Version>) -> Version {
    let version = version.unwrap_or_default();
    Version {
        stamp: Stamp(version.stamp),
        actor: Actor { node: NodeId(version.node), start: StartCount(version.start) },
    }
}

/// A response's receipt and, if it carries one, its keyspace id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResponseMeta {
    pub(crate) receipt: Receipt,
    pub(crate) keyspace: Option<KeyspaceId>,
}

impl From<frame::WireReceipt> for ResponseMeta {
    fn from(meta: frame::WireReceipt) -> Self {
        ResponseMeta { receipt: meta.receipt, keyspace: Some(meta.keyspace) }
    }
}

/// The response is of the wrong kind for the request, so a write's effect is unknown.
pub(crate) fn unexpected_response(node: &str) -> Failure {
    let text = "the reply is of the wrong kind: client and server do not match".to_owned();
    Failure { effect: Effect::Unknown, ..Failure::not_sent("REPLY_UNREADABLE", text, Some(node)) }
}

/// As [`receipt_from`], with the keyspace its token names.
pub(crate) fn meta_from(receipt: Option<proto::Receipt>, node: &str) -> Result<ResponseMeta, Failure> {
    let token = receipt.as_ref().and_then(|receipt| SessionToken::decode(&receipt.session_token).ok());
    Ok(ResponseMeta { receipt: receipt_from(receipt, node)?, keyspace: token.map(|token| token.keyspace) })
}

/// Decodes a receipt. A reply without one guarantees nothing, so it is an error.
pub(crate) fn receipt_from(receipt: Option<proto::Receipt>, node: &str) -> Result<Receipt, Failure> {
    let unreadable = |what: &str| Failure {
        effect: Effect::Unknown,
        ..Failure::not_sent("REPLY_UNREADABLE", format!("the reply {what}: client and server do not match"), Some(node))
    };
    let receipt = receipt.ok_or_else(|| unreadable("has no receipt"))?;
    let mode = Mode::parse(&receipt.mode).ok_or_else(|| unreadable("names a mode this client does not know"))?;
    let position = receipt.position.unwrap_or_default();
    let ack = WriteAck::parse(&receipt.ack);
    // The version vector of an AP response is only in its token.
    let token = SessionToken::decode(&receipt.session_token).unwrap_or_default();
    let seen = token.vectors.into_iter().find(|(shard, _)| shard.0 == receipt.shard);
    Ok(Receipt {
        mode,
        level: parse_level(&receipt.level),
        shard: ShardId(receipt.shard),
        epoch: receipt.epoch,
        incarnation: receipt.incarnation,
        node: NodeId(receipt.node),
        version: receipt.version.map(|version| version_from(Some(version))),
        position: LogPosition { term: position.term, index: position.index },
        staleness: receipt.staleness_ms.map(Duration::from_millis),
        durable_replicas: receipt.durable_replicas,
        at_risk: receipt.at_risk_ms.map(Duration::from_millis),
        stamp: Stamp(receipt.stamp),
        ack,
        seen: seen.map_or_else(VersionVector::new, |(_, seen)| seen.writes),
    })
}

/// The internal form of a write's response.
#[derive(Clone, Debug)]
pub(crate) struct WriteResponse {
    pub(crate) meta: ResponseMeta,
    pub(crate) applied: bool,
    pub(crate) repeated: bool,
    pub(crate) results: Vec<OperationResult>,
}

pub(crate) fn written_from(reply: proto::WriteReply, node: &str) -> Result<WriteResponse, Failure> {
    let meta = meta_from(reply.receipt, node)?;
    let results = reply.results.into_iter().map(result_from).collect();
    Ok(WriteResponse { meta, applied: reply.applied, repeated: reply.repeated_request, results })
}

pub(crate) fn status_from(status: proto::operation_result::Status) -> OperationStatus {
    use proto::operation_result::Status;
    match status {
        Status::Applied => OperationStatus::Applied,
        Status::ConditionFailed => OperationStatus::ConditionFailed,
        Status::NotANumber => OperationStatus::NotANumber,
        Status::Overflow => OperationStatus::Overflow,
        Status::Skipped => OperationStatus::Skipped,
    }
}

fn result_from(result: proto::OperationResult) -> OperationResult {
    OperationResult {
        status: status_from(result.status()),
        // A forgotten entry arrives with an empty value, which the caller must not take for the previous one.
        previous: result.previous.filter(|_| !result.previous_forgotten).map(entry_from),
        number: result.number,
        version: result.version.map(|version| version_from(Some(version))),
        previous_forgotten: result.previous_forgotten,
    }
}

/// Fails if the response to an increment has no number.
pub(crate) fn incremented_from(written: Written) -> Result<Incremented, ClientError> {
    let Some(number) = written.results.first().and_then(|result| result.number) else {
        let text = "the increment was acknowledged without its number: client and server do not match".to_owned();
        return Err(Failure { effect: Effect::Unknown, ..Failure::not_sent("REPLY_UNREADABLE", text, None) }.into());
    };
    Ok(Incremented { number, written })
}

pub(crate) fn level_to_proto(level: Option<ReadLevel>) -> proto::ReadLevel {
    use proto::read_level::Kind;
    let (kind, staleness_ms_max) = match level {
        None => (Kind::Default, 0),
        Some(ReadLevel::Linearizable) => (Kind::Linearizable, 0),
        Some(ReadLevel::Session) => (Kind::Session, 0),
        Some(ReadLevel::Bounded(bound)) => (Kind::Bounded, u32::try_from(bound.as_millis()).unwrap_or(u32::MAX)),
        Some(ReadLevel::Local) => (Kind::Local, 0),
        Some(ReadLevel::One) => (Kind::One, 0),
        Some(ReadLevel::Quorum) => (Kind::Quorum, 0),
        Some(ReadLevel::All) => (Kind::All, 0),
    };
    proto::ReadLevel { kind: kind.into(), staleness_ms_max }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_level_round_trips_through_text() {
        let levels = [
            ReadLevel::Linearizable,
            ReadLevel::Session,
            ReadLevel::Bounded(Duration::from_millis(250)),
            ReadLevel::Local,
            ReadLevel::One,
            ReadLevel::Quorum,
            ReadLevel::All,
        ];
        for level in levels {
            assert_eq!(parse_level(&level.to_string()), Some(level));
        }
        assert_eq!(parse_level(""), None);
        assert_eq!(parse_level("bounded(xms)"), None);
    }

    #[test]
    fn reply_without_receipt_is_an_error() {
        let failure = receipt_from(None, "n1").unwrap_err();
        assert_eq!(failure.effect, Effect::Unknown);
    }

    #[test]
    fn absent_staleness_is_unknown_not_zero() {
        let receipt = proto::Receipt { mode: "cp".to_owned(), ..Default::default() };
        assert_eq!(receipt_from(Some(receipt.clone()), "n1").unwrap().staleness, None);
        let measured = proto::Receipt { staleness_ms: Some(0), ..receipt };
        assert_eq!(receipt_from(Some(measured), "n1").unwrap().staleness, Some(Duration::ZERO));
    }
}
