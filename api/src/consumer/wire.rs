//! Conversions between the consumer types and their protocol messages.

use super::{
    Batch, CollectionSummary, ConsumerId, ConsumerSpec, ConsumerState, ConsumerStatus, Event, FetchOptions, Image,
    ShardStatus, SinkKind, Start, UnknownName,
};
use crate::{Actor, NodeId, Refused, ShardId, Stamp, StartCount, Version, collection, proto};
use std::{str::FromStr, sync::Arc, time::Duration};

fn parse<T: FromStr<Err = UnknownName>>(field: &'static str, name: &str) -> Result<T, Refused> {
    name.parse().map_err(|error: UnknownName| Refused::Malformed { field, problem: error.to_string() })
}

fn non_empty(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

fn version_to_proto(version: Version) -> Option<proto::Version> {
    Some(proto::Version { stamp: version.stamp.0, node: version.actor.node.0, start: version.actor.start.0 })
}

fn version_from_proto(version: Option<proto::Version>) -> Version {
    let version = version.unwrap_or_default();
    let actor = Actor { node: NodeId(version.node), start: StartCount(version.start) };
    Version { stamp: Stamp(version.stamp), actor }
}

impl From<ConsumerSpec> for proto::ConsumerSpec {
    fn from(spec: ConsumerSpec) -> Self {
        proto::ConsumerSpec {
            name: spec.name,
            keyspace: spec.keyspace,
            prefix: spec.prefix,
            start_paused: spec.start_paused,
            from: spec.start.to_string(),
            sink: spec.sink.unwrap_or_default(),
            dead_letter: spec.dead_letter.unwrap_or_default(),
            on_full: spec.on_full.map(|policy| policy.to_string()).unwrap_or_default(),
        }
    }
}

impl TryFrom<proto::ConsumerSpec> for ConsumerSpec {
    type Error = Refused;

    fn try_from(spec: proto::ConsumerSpec) -> Result<Self, Refused> {
        Ok(ConsumerSpec {
            start: if spec.from.is_empty() { Start::Now } else { parse("from", &spec.from)? },
            on_full: if spec.on_full.is_empty() { None } else { Some(parse("on_full", &spec.on_full)?) },
            name: spec.name,
            keyspace: spec.keyspace,
            prefix: spec.prefix,
            start_paused: spec.start_paused,
            sink: non_empty(spec.sink),
            dead_letter: non_empty(spec.dead_letter),
        })
    }
}

impl From<ShardStatus> for proto::ConsumerShard {
    fn from(status: ShardStatus) -> Self {
        proto::ConsumerShard {
            shard: status.shard.0,
            leader: status.leader.map(|node| node.0),
            state: status.state.to_string(),
            message: status.message,
            scanning: status.is_scanning,
            next_seq: status.next_seq,
            lag_changes: status.lag_changes,
            lag_ms: status.lag_ms,
            backlog_percent: status.backlog_percent.into(),
            dead_letters: status.dead_letters,
        }
    }
}

impl From<proto::ConsumerShard> for ShardStatus {
    fn from(status: proto::ConsumerShard) -> Self {
        ShardStatus {
            shard: ShardId(status.shard),
            leader: status.leader.map(NodeId),
            state: ConsumerState::parse(&status.state).unwrap_or(ConsumerState::Unavailable),
            message: status.message,
            is_scanning: status.scanning,
            next_seq: status.next_seq,
            lag_changes: status.lag_changes,
            lag_ms: status.lag_ms,
            backlog_percent: status.backlog_percent.min(100) as u8,
            dead_letters: status.dead_letters,
        }
    }
}

impl From<ConsumerStatus> for proto::ConsumerStatus {
    fn from(status: ConsumerStatus) -> Self {
        proto::ConsumerStatus {
            id: status.id.0,
            run: status.run,
            sink_kind: status.sink_kind.map(|kind| kind.to_string()).unwrap_or_default(),
            recovered: status.is_recovered,
            paused: status.is_paused,
            state: status.state().to_string(),
            message: status.message().to_owned(),
            lag_changes: status.lag_changes(),
            lag_ms: status.lag_ms(),
            dead_letters: status.dead_letters,
            dead_letters_unknown: status.are_dead_letters_unknown,
            spec: Some(status.spec.into()),
            shards: status.shards.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<proto::ConsumerStatus> for ConsumerStatus {
    type Error = Refused;

    fn try_from(status: proto::ConsumerStatus) -> Result<Self, Refused> {
        Ok(ConsumerStatus {
            id: ConsumerId(status.id),
            spec: status.spec.unwrap_or_default().try_into()?,
            sink_kind: SinkKind::parse(&status.sink_kind),
            run: status.run,
            is_recovered: status.recovered,
            is_paused: status.paused,
            is_keyspace_dropped: status.state == ConsumerState::KeyspaceDropped.as_str(),
            shards: status.shards.into_iter().map(Into::into).collect(),
            dead_letters: status.dead_letters,
            are_dead_letters_unknown: status.dead_letters_unknown,
        })
    }
}

impl From<Image> for proto::ConsumerImage {
    fn from(image: Image) -> Self {
        let collection = image.collection.map(|collection| proto::ConsumerCollection {
            kind: collection.kind.to_string(),
            count: collection.count,
            summary: collection.is_summary,
        });
        let version = version_to_proto(image.version);
        proto::ConsumerImage { value: image.value, version, expires_ms: image.expires_ms, collection }
    }
}

impl From<proto::ConsumerImage> for Image {
    fn from(image: proto::ConsumerImage) -> Self {
        let collection = image.collection.and_then(|collection| {
            // A node of 0.1.1 gives a stream the kind `list`, so that only its summary names it.
            let is_stream = collection.summary && image.value.starts_with(br#"{"$collection":"stream""#);
            let kind =
                if is_stream { collection::Kind::Stream } else { collection::Kind::from_name(&collection.kind)? };
            Some(CollectionSummary { kind, count: collection.count, is_summary: collection.summary })
        });
        let version = version_from_proto(image.version);
        Image { value: image.value, version, expires_ms: image.expires_ms, collection }
    }
}

impl From<Event> for proto::ConsumerEvent {
    fn from(event: Event) -> Self {
        proto::ConsumerEvent {
            id: event.id(),
            seq: event.seq,
            key: event.key,
            kind: event.kind.to_string(),
            version: version_to_proto(event.version),
            time_ms: event.time_ms,
            new: event.new.map(Into::into),
            old: event.old.map(Into::into),
            principal: event.principal,
            transaction: event.transaction,
        }
    }
}

impl From<Batch> for proto::ConsumerBatch {
    fn from(batch: Batch) -> Self {
        proto::ConsumerBatch {
            token: batch.token.to_string(),
            keyspace: batch.events.first().map(|event| event.keyspace.to_string()).unwrap_or_default(),
            run: batch.token.run,
            shard: batch.token.shard.0,
            events: batch.events.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<proto::ConsumerBatch> for Batch {
    type Error = Refused;

    fn try_from(batch: proto::ConsumerBatch) -> Result<Self, Refused> {
        let keyspace: Arc<str> = batch.keyspace.into();
        let mut events = Vec::with_capacity(batch.events.len());
        for event in batch.events {
            events.push(Event {
                run: batch.run,
                shard: ShardId(batch.shard),
                seq: event.seq,
                keyspace: keyspace.clone(),
                key: event.key,
                kind: parse("kind", &event.kind)?,
                version: version_from_proto(event.version),
                time_ms: event.time_ms,
                new: event.new.map(Into::into),
                old: event.old.map(Into::into),
                principal: event.principal,
                transaction: event.transaction,
                follows: String::new(),
            });
        }
        Ok(Batch { token: batch.token.parse()?, events })
    }
}

impl FetchOptions {
    /// The request that fetches from the consumer `name` with these options.
    #[must_use]
    pub fn to_request(&self, name: &str) -> proto::FetchBatchRequest {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        proto::FetchBatchRequest {
            name: name.to_owned(),
            events_max: Some(self.events_max as u64),
            wait_ms: millis(self.wait),
            lease_ms: Some(millis(self.lease)),
        }
    }
}

impl TryFrom<&proto::FetchBatchRequest> for FetchOptions {
    type Error = Refused;

    fn try_from(request: &proto::FetchBatchRequest) -> Result<Self, Refused> {
        let default = FetchOptions::default();
        let options = FetchOptions {
            events_max: request.events_max.map_or(default.events_max, |count| count as usize),
            wait: Duration::from_millis(request.wait_ms),
            lease: request.lease_ms.map_or(default.lease, Duration::from_millis),
        };
        options.validate()?;
        Ok(options)
    }
}
