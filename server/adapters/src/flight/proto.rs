//! The messages of the Arrow Flight protocol that this server uses, without the fields that it neither reads nor sets.

use bytes::Bytes;
use prost::Message;

/// Names a data set, by `cmd` or by `path`.
#[derive(Clone, Message)]
pub struct FlightDescriptor {
    /// [`FlightDescriptor::PATH`] or [`FlightDescriptor::CMD`].
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pub cmd: Bytes,
    #[prost(string, repeated, tag = "3")]
    pub path: Vec<String>,
}

impl FlightDescriptor {
    pub const PATH: i32 = 1;
    pub const CMD: i32 = 2;
}

/// The wire form of `Ticket`, `Criteria`, `SchemaResult` and `PutResult`: one field of bytes.
#[derive(Clone, Message)]
pub struct Opaque {
    #[prost(bytes = "bytes", tag = "1")]
    pub bytes: Bytes,
}

#[derive(Clone, Message)]
pub struct FlightInfo {
    /// An IPC message with its length prefix.
    #[prost(bytes = "bytes", tag = "1")]
    pub schema: Bytes,
    #[prost(message, optional, tag = "2")]
    pub descriptor: Option<FlightDescriptor>,
    #[prost(message, repeated, tag = "3")]
    pub endpoints: Vec<FlightEndpoint>,
    /// -1 = unknown.
    #[prost(int64, tag = "4")]
    pub total_records: i64,
    /// -1 = unknown.
    #[prost(int64, tag = "5")]
    pub total_bytes: i64,
    #[prost(bytes = "bytes", tag = "7")]
    pub app_metadata: Bytes,
}

/// One part of a data set, and where it can be fetched.
#[derive(Clone, Message)]
pub struct FlightEndpoint {
    #[prost(message, optional, tag = "1")]
    pub ticket: Option<Opaque>,
    #[prost(message, repeated, tag = "2")]
    pub locations: Vec<Location>,
}

#[derive(Clone, Message)]
pub struct Location {
    #[prost(string, tag = "1")]
    pub uri: String,
}

/// One IPC message.
#[derive(Clone, Message)]
pub struct FlightData {
    /// In the first message of an upload.
    #[prost(message, optional, tag = "1")]
    pub descriptor: Option<FlightDescriptor>,
    /// The flatbuffer, without a length prefix.
    #[prost(bytes = "bytes", tag = "2")]
    pub header: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub app_metadata: Bytes,
    #[prost(bytes = "bytes", tag = "1000")]
    pub body: Bytes,
}
