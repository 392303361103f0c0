//! Descriptors and tickets: the JSON with which a client names what it reads or loads.
//!
//! **Invariant.** A ticket is only a request. It grants nothing, and is checked like any other input.

use super::proto::FlightDescriptor;
use bytes::Bytes;
use kvorum_analytics::result::DocumentType;
use kvorum_api::{
    ReadAt, Refused, prefix_end,
    proto::{self, read_level::Kind, shard_query_request::Job},
    snapshot::time_text,
    units,
    zone::LOCAL_QUORUM_LEVEL,
};
use kvorum_server_core::{
    frontend::{AcceptedSummaries, Locality},
    services::query::{NO_AGGREGATES, isolation::Scope},
};
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::json;
use std::collections::BTreeMap;

/// Characters of a client's text in an error message.
const SHOWN_CHARS_MAX: usize = 300;

/// A string, or an array of byte values.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(untagged, expecting = "expected a string or an array of byte values")]
enum Octets {
    Text(String),
    Bytes(Vec<u8>),
}

fn bytes(octets: Option<&Octets>) -> Bytes {
    match octets {
        None => Bytes::new(),
        Some(Octets::Text(text)) => text.clone().into(),
        Some(Octets::Bytes(bytes)) => bytes.clone().into(),
    }
}

/// The values of a filter's placeholders.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(untagged, expecting = "expected an array of values for ? and $1, or an object with a member for each $name")]
enum Parameters {
    Positional(Vec<serde_json::Value>),
    Named(BTreeMap<String, serde_json::Value>),
}

/// The descriptor of a read; `docs/guide/queries.md` explains the fields.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Read {
    pub keyspace: String,
    pub columns: Option<Vec<String>>,
    pub filter: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    parameters: Option<Parameters>,
    pub schema: String,
    pub raw: bool,
    /// Whether arrays and objects are lists and structs instead of JSON text. A ticket has their types instead.
    #[serde(skip_serializing)]
    pub nested: bool,
    /// Whether a raw read has the columns `collection` and `count`, without which it refuses collections.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub collections: bool,
    /// As `collections`, and also for streams.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub streams: bool,
    /// In a ticket, a snapshot id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// Whether a linearizable read may read each shard at its own moment.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    per_shard: bool,
    prefix: Option<Octets>,
    start: Option<Octets>,
    end: Option<Octets>,
    level: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    zone: Option<String>,
    session: Option<Octets>,
}

/// One shard's part of a read, with the types that all shards share.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Ticket {
    pub shard: u64,
    pub read: Read,
    /// One for each column that the filter names.
    pub filter_types: Vec<String>,
    /// The name and type of each column of the output; empty for a raw read.
    pub columns: Vec<(String, String)>,
    /// The columns that are lists or structs, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nested: BTreeMap<String, DocumentType>,
    /// The snapshot that the plan took by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    pub bindings: TicketBindings,
    /// Whether it stands for all shards, which are read through an index.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lookup: bool,
}

/// What the plan fixed for all shards.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct TicketBindings {
    now_micros: i64,
    /// The id, field and type of each, as in [`proto::QueryBindings`].
    indexes: Vec<(u64, String, String)>,
    /// As in [`proto::QueryBindings`].
    #[serde(default)]
    is_version_6: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    quorum_zone: Option<String>,
}

impl TicketBindings {
    pub fn of(bindings: &proto::QueryBindings) -> TicketBindings {
        let indexes = bindings.indexes.iter().map(|it| (it.index, it.field.clone(), it.r#type.clone())).collect();
        TicketBindings {
            now_micros: bindings.now_micros,
            indexes,
            is_version_6: bindings.is_version_6,
            quorum_zone: bindings.quorum_zone.clone(),
        }
    }
}

impl Ticket {
    /// What the shard plans the filter with.
    pub fn query_bindings(&self) -> proto::QueryBindings {
        let TicketBindings { now_micros, indexes, is_version_6, quorum_zone } = self.bindings.clone();
        let indexes = indexes.into_iter().map(|(index, field, r#type)| proto::IndexedField { index, field, r#type });
        proto::QueryBindings {
            parameters: self.read.parameters(),
            now_micros,
            indexes: indexes.collect(),
            is_version_6,
            quorum_zone,
        }
    }
}

/// What `DoGet` streams.
#[derive(Debug)]
pub enum GetRequest {
    /// One shard of a planned read.
    Shard(Box<Ticket>),
    /// All shards of a read that is not planned yet.
    Whole(Box<Read>),
}

/// The descriptor of a bulk load.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Load {
    pub keyspace: String,
    pub key: Option<String>,
    pub raw: bool,
    pub ttl_ms: Option<u64>,
    pub ack: String,
    pub zone: Option<String>,
}

pub fn malformed(field: &'static str, problem: impl Into<String>) -> Refused {
    Refused::Malformed { field, problem: problem.into() }
}

/// A client's text for an error message: short, and without control characters.
pub fn shown(text: &str) -> String {
    text.chars().take(SHOWN_CHARS_MAX).map(|letter| if letter.is_control() { '?' } else { letter }).collect()
}

/// Reads a path of one keyspace name, or a command in JSON.
pub fn parse<T: DeserializeOwned>(descriptor: &FlightDescriptor) -> Result<T, Refused> {
    let parsed = match (descriptor.kind, &descriptor.path[..]) {
        (FlightDescriptor::PATH, [keyspace]) => serde_json::from_value(json!({ "keyspace": keyspace })),
        (FlightDescriptor::CMD, []) if descriptor.cmd.trim_ascii_start().starts_with(b"{") => {
            serde_json::from_slice(&descriptor.cmd)
        }
        _ => {
            let fix = r#"names no keyspace: send a path of one name, or a command such as {"keyspace": "demo"}"#;
            return Err(malformed("descriptor", fix));
        }
    };
    parsed.map_err(|error| invalid_command("descriptor", &error))
}

fn invalid_command(field: &'static str, error: &serde_json::Error) -> Refused {
    malformed(field, format!("is not a valid command: {}", shown(&error.to_string())))
}

impl GetRequest {
    pub fn parse(bytes: &[u8]) -> Result<GetRequest, Refused> {
        let fix = "is not one of this version of the server: take the tickets from GetFlightInfo";
        let members: BTreeMap<String, IgnoredAny> =
            serde_json::from_slice(bytes).map_err(|_| malformed("ticket", fix))?;
        if members.contains_key("shard") {
            return serde_json::from_slice(bytes).map(GetRequest::Shard).map_err(|_| malformed("ticket", fix));
        }
        serde_json::from_slice(bytes).map(GetRequest::Whole).map_err(|error| invalid_command("ticket", &error))
    }

    pub fn read(&self) -> &Read {
        match self {
            GetRequest::Shard(ticket) => &ticket.read,
            GetRequest::Whole(read) => read,
        }
    }
}

/// A scope as JSON, with the members that it has over HTTP.
pub fn scope_json(scope: Scope) -> serde_json::Value {
    match scope {
        Scope::Whole => json!({ "across_shards": true }),
        Scope::Snapshot(id) => {
            let time_ms = id.stamp.ms();
            json!({ "across_shards": true, "snapshot": id.to_string(), "time": time_text(time_ms), "time_ms": time_ms })
        }
        Scope::PerShard => json!({ "across_shards": false }),
    }
}

impl Read {
    pub fn summaries(&self) -> AcceptedSummaries {
        AcceptedSummaries::from_flags(self.collections, self.streams)
    }

    /// The moment that the caller asked for.
    pub fn moment(&self) -> Result<Option<ReadAt>, Refused> {
        let at = self.at.as_deref().map(str::parse::<ReadAt>).transpose();
        at.map_err(|error| malformed("at", format!("is {error}")))
    }

    pub fn parameters(&self) -> Vec<proto::QueryParameter> {
        let parameter = |name: &str, value: &serde_json::Value| proto::QueryParameter {
            name: name.into(),
            json: value.to_string(),
        };
        match &self.parameters {
            None => Vec::new(),
            Some(Parameters::Positional(values)) => values.iter().map(|value| parameter("", value)).collect(),
            Some(Parameters::Named(values)) => values.iter().map(|(name, value)| parameter(name, value)).collect(),
        }
    }

    /// The rows that it covers, before the filter.
    pub fn scan(&self) -> Result<proto::ScanRequest, Refused> {
        let (start, end) = match &self.prefix {
            None => (bytes(self.start.as_ref()), bytes(self.end.as_ref())),
            Some(_) if self.start.is_some() || self.end.is_some() => {
                return Err(malformed("prefix", "excludes start and end: give a prefix or a range"));
            }
            Some(prefix) => {
                let start = bytes(Some(prefix));
                let end = prefix_end(&start).map(Bytes::from).unwrap_or_default();
                (start, end)
            }
        };
        let keyspace = self.keyspace.clone();
        let session_token = bytes(self.session.as_ref());
        let header = Some(proto::RequestHeader { keyspace, session_token, ..Default::default() });
        let level = self.level.as_deref().map(level).transpose()?;
        Ok(proto::ScanRequest {
            header,
            start,
            end,
            level,
            full_scan: true,
            per_shard: self.per_shard,
            ..Default::default()
        })
    }

    pub fn locality(&self) -> Locality {
        let is_local_quorum = self.level.as_deref() == Some(LOCAL_QUORUM_LEVEL);
        Locality { zone: self.zone.as_deref().map(Into::into), is_local_quorum }
    }

    /// The filtered scan of whole values.
    pub fn query(&self) -> Result<proto::ShardQueryRequest, Refused> {
        let scan = Some(self.scan()?);
        let filter = self.filter.clone();
        let schema = self.schema.clone();
        let rows = Some(proto::FilterRequest { scan, filter, schema, select: Vec::new() });
        let job = Job::Filter.into();
        let aggregates = NO_AGGREGATES.to_owned();
        Ok(proto::ShardQueryRequest { job, rows, aggregates, ..Default::default() })
    }
}

pub fn level(text: &str) -> Result<proto::ReadLevel, Refused> {
    let fix = "is unknown: write linearizable, session, bounded:<time>, local, one, local_quorum, quorum or all";
    let unknown = || malformed("level", fix);
    if let Some(bound) = text.strip_prefix("bounded:") {
        let staleness = units::duration(bound).map_err(|_| unknown())?;
        let staleness_ms_max = staleness.as_millis().try_into().map_err(|_| unknown())?;
        return Ok(proto::ReadLevel { kind: Kind::Bounded.into(), staleness_ms_max });
    }
    let text = if text == LOCAL_QUORUM_LEVEL { "quorum" } else { text };
    match Kind::from_str_name(&text.to_ascii_uppercase()) {
        None | Some(Kind::Bounded) => Err(unknown()),
        Some(kind) => Ok(proto::ReadLevel { kind: kind.into(), staleness_ms_max: 0 }),
    }
}
