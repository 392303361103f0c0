//! The messages of the Arrow Flight protocol that this server uses, without the fields that it neither reads nor sets.

use bytes::{Buf, BufMut, Bytes};
use prost::{
    DecodeError, Message,
    encoding::{self, DecodeContext, WireType},
};

/// A valid path has one name, so two are enough to refuse a longer one.
const PATH_NAMES_MAX: usize = 2;

/// Names a data set, by `cmd` or by `path`.
#[derive(Clone, Debug, Default)]
pub struct FlightDescriptor {
    /// [`FlightDescriptor::PATH`] or [`FlightDescriptor::CMD`].
    pub kind: i32,
    pub cmd: Bytes,
    pub path: Vec<String>,
}

impl FlightDescriptor {
    pub const PATH: i32 = 1;
    pub const CMD: i32 = 2;
}

/// A derived decoder would keep every name of a path, in twelve times the memory of the message.
impl Message for FlightDescriptor {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        encoding::int32::encode(1, &self.kind, buf);
        if !self.cmd.is_empty() {
            encoding::bytes::encode(2, &self.cmd, buf);
        }
        encoding::string::encode_repeated(3, &self.path, buf);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            1 => encoding::int32::merge(wire_type, &mut self.kind, buf, ctx),
            2 => encoding::bytes::merge(wire_type, &mut self.cmd, buf, ctx),
            3 if self.path.len() < PATH_NAMES_MAX => {
                encoding::string::merge_repeated(wire_type, &mut self.path, buf, ctx)
            }
            _ => encoding::skip_field(wire_type, tag, buf, ctx),
        }
    }

    fn encoded_len(&self) -> usize {
        let cmd_bytes = if self.cmd.is_empty() { 0 } else { encoding::bytes::encoded_len(2, &self.cmd) };
        encoding::int32::encoded_len(1, &self.kind) + cmd_bytes + encoding::string::encoded_len_repeated(3, &self.path)
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

/// The wire form of `Ticket`, `Criteria`, `SchemaResult`, `Result` and `PutResult`: one field of bytes.
#[derive(Clone, Message)]
pub struct Opaque {
    #[prost(bytes = "bytes", tag = "1")]
    pub bytes: Bytes,
}

#[derive(Clone, Message)]
pub struct Action {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub body: Bytes,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_path_is_truncated_while_it_is_decoded() {
        let path = vec!["a".to_owned(); 100];
        let sent = FlightDescriptor { kind: FlightDescriptor::PATH, cmd: Bytes::from_static(b"{}"), path };
        let encoded = sent.encode_to_vec();
        assert_eq!(encoded.len(), sent.encoded_len());
        let decoded = FlightDescriptor::decode(encoded.as_slice()).unwrap();
        assert_eq!(decoded.kind, sent.kind);
        assert_eq!(decoded.cmd, sent.cmd);
        assert_eq!(decoded.path, ["a", "a"]);
    }
}
