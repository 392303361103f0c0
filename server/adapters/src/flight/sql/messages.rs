//! The messages of Flight SQL that this server uses, without the fields that it neither reads nor sets.

use bytes::Bytes;
use prost::Message;

const TYPE_URL_PREFIX: &str = "type.googleapis.com/arrow.flight.protocol.sql.";

/// A `google.protobuf.Any` with a message of Flight SQL.
#[derive(Clone, Message)]
pub struct Envelope {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

impl Envelope {
    /// `None` for anything else, such as the JSON of plain Flight.
    pub fn parse(bytes: &Bytes) -> Option<Envelope> {
        Envelope::decode(bytes.clone()).ok().filter(|envelope| envelope.type_url.starts_with(TYPE_URL_PREFIX))
    }

    pub fn pack(name: &str, message: &impl Message) -> Bytes {
        let envelope = Envelope { type_url: format!("{TYPE_URL_PREFIX}{name}"), value: message.encode_to_vec().into() };
        envelope.encode_to_vec().into()
    }

    /// The name of the message's type.
    pub fn name(&self) -> &str {
        self.type_url.strip_prefix(TYPE_URL_PREFIX).unwrap_or_default()
    }
}

/// `CommandStatementQuery` and `ActionCreatePreparedStatementRequest`.
#[derive(Clone, Message)]
pub struct StatementText {
    #[prost(string, tag = "1")]
    pub sql: String,
}

/// What the handle of a prepared statement holds. Clients take it for opaque bytes, and may bring it to any node.
#[derive(Clone, Message)]
pub struct Handle {
    #[prost(string, tag = "1")]
    pub sql: String,
    /// The JSON of each value.
    #[prost(string, repeated, tag = "2")]
    pub parameters: Vec<String>,
}

/// `CommandPreparedStatementQuery`, `DoPutPreparedStatementResult` and `ActionCreatePreparedStatementResult`.
#[derive(Clone, Message)]
pub struct PreparedStatement {
    #[prost(message, optional, tag = "1")]
    pub handle: Option<Handle>,
    /// Only in the last of these.
    #[prost(bool, optional, tag = "4")]
    pub is_update: Option<bool>,
}

/// `CommandGetTables`, and with the first two fields `CommandGetDbSchemas`.
#[derive(Clone, Message)]
pub struct TableFilter {
    #[prost(string, tag = "1")]
    pub catalog: String,
    #[prost(string, tag = "2")]
    pub schema_pattern: String,
    #[prost(string, optional, tag = "3")]
    pub name_pattern: Option<String>,
    /// Empty = all.
    #[prost(string, repeated, tag = "4")]
    pub table_types: Vec<String>,
    #[prost(bool, tag = "5")]
    pub includes_columns: bool,
}

/// `CommandGetSqlInfo`.
#[derive(Clone, Message)]
pub struct InfoFilter {
    /// Empty = all.
    #[prost(uint32, repeated, tag = "1")]
    pub codes: Vec<u32>,
}
