//! Replies and errors, and their encoding in RESP2 and RESP3.
//!
//! **Invariant.** `UNKNOWN` is the only error after which a write may have been applied.

use crate::access::Denial;
use bytes::{BufMut as _, Bytes, BytesMut};
use kvorum_api::{Refused, frame::Failure};
use std::borrow::Cow;

/// The largest reply.
pub const REPLY_BYTES_MAX: usize = 64 << 20;
/// What an element of a reply costs besides its contents.
pub const ELEMENT_BYTES: usize = 64;

pub const OK: Reply = Reply::Status("OK");
pub const SYNTAX: Error = Error::fixed("ERR", "syntax error");
pub const NOT_AN_INTEGER: Error = Error::fixed("ERR", "value is not an integer or out of range");
pub const OVERFLOW: Error = Error::fixed("ERR", "increment or decrement would overflow");
pub const REPLY_TOO_LARGE: Error = Error::fixed("ERR", "the reply would exceed 64 MiB: request fewer keys at a time");

pub type Result<T = Reply> = std::result::Result<T, Error>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Status(&'static str),
    Error(Error),
    Integer(i64),
    Bulk(Bytes),
    /// Text for people to read.
    Verbatim(String),
    Null,
    NullArray,
    Array(Vec<Reply>),
    Set(Vec<Reply>),
    /// Keys and values in turn.
    Map(Vec<Reply>),
    Push(Vec<Reply>),
}

/// An error reply. Clients act on its first word, the code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    pub code: &'static str,
    pub message: Cow<'static, str>,
}

impl Error {
    pub const fn fixed(code: &'static str, message: &'static str) -> Self {
        Error { code, message: Cow::Borrowed(message) }
    }

    pub fn new(message: String) -> Self {
        Error { code: "ERR", message: message.into() }
    }

    pub fn arity(command: &str) -> Self {
        Error::new(format!("wrong number of arguments for '{command}' command"))
    }

    /// The same error, for a command of which a part may have been applied.
    pub fn into_unknown(self) -> Self {
        Error { code: "UNKNOWN", ..self }
    }

    pub fn is_unknown(&self) -> bool {
        self.code == "UNKNOWN"
    }

    pub fn is_try_again(&self) -> bool {
        self.code == "TRYAGAIN"
    }

    /// Whether the request itself is at fault, so that a part of it alone may succeed.
    pub fn is_refusal(&self) -> bool {
        matches!(self.code, "ERR" | "NOPERM")
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        let detail = |name| failure.metadata.get(name).map(String::as_str);
        let code = match (failure.reason.as_str(), detail("effect"), detail("retry")) {
            ("UNAUTHENTICATED", Some("none"), _) if failure.message.contains("requires credentials") => {
                return Error::fixed("NOAUTH", "Authentication required.");
            }
            ("UNAUTHENTICATED", Some("none"), _) => "NOAUTH",
            ("DENIED", Some("none"), _) => "NOPERM",
            (_, Some("none"), Some("never")) => "ERR",
            (_, Some("none"), _) => "TRYAGAIN",
            _ => "UNKNOWN",
        };
        Error { code, message: failure.message.into() }
    }
}

impl From<Denial> for Error {
    fn from(denial: Denial) -> Self {
        Failure::from(denial).into()
    }
}

impl From<Refused> for Error {
    fn from(refused: Refused) -> Self {
        crate::grpc::error::refusal(&refused).into()
    }
}

/// The start of a client's argument, for an error message.
pub fn shown(argument: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&argument[..argument.len().min(128)])
}

impl From<Result> for Reply {
    fn from(result: Result) -> Self {
        result.unwrap_or_else(Reply::Error)
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(value: Option<Bytes>) -> Self {
        value.map_or(Reply::Null, Reply::Bulk)
    }
}

impl From<bool> for Reply {
    fn from(is_true: bool) -> Self {
        Reply::Integer(is_true.into())
    }
}

impl From<usize> for Reply {
    fn from(count: usize) -> Self {
        Reply::Integer(count as i64)
    }
}

impl Reply {
    pub fn text(text: impl ToString) -> Self {
        Reply::Bulk(text.to_string().into())
    }

    pub fn map(fields: impl IntoIterator<Item = (&'static str, Reply)>) -> Self {
        Reply::Map(fields.into_iter().flat_map(|(name, value)| [Reply::text(name), value]).collect())
    }

    /// About its size, in memory and encoded.
    pub fn bytes(&self) -> usize {
        ELEMENT_BYTES
            + match self {
                Reply::Bulk(bytes) => bytes.len(),
                Reply::Array(items) | Reply::Map(items) => items.iter().map(Reply::bytes).sum(),
                _ => 0,
            }
    }
}

/// The replies that a connection has not sent yet.
#[derive(Debug, Default)]
pub struct Output {
    pub buffer: BytesMut,
    pub is_resp3: bool,
    /// `CLIENT REPLY OFF`.
    pub is_muted: bool,
    /// How many of the next replies `CLIENT REPLY SKIP` drops.
    pub skipped: u8,
}

impl Output {
    /// Adds the reply to a command.
    pub fn reply(&mut self, reply: &Reply) {
        if self.skipped > 0 {
            self.skipped -= 1;
        } else if !self.is_muted {
            self.encode(reply);
        }
    }

    pub fn encode(&mut self, reply: &Reply) {
        match (reply, self.is_resp3) {
            (Reply::Status(status), _) => self.line(b'+', status.as_bytes()),
            (Reply::Error(Error { code, message }), _) => {
                // A message may quote the client, whose line ends must not end the reply.
                self.line(b'-', format!("{code} {}", message.replace(char::is_control, " ")).as_bytes());
            }
            (Reply::Integer(number), _) => self.number(b':', *number),
            (Reply::Bulk(bytes), _) => self.bulk(b'$', bytes),
            (Reply::Verbatim(text), false) => self.bulk(b'$', text.as_bytes()),
            (Reply::Verbatim(text), true) => self.bulk(b'=', format!("txt:{text}").as_bytes()),
            (Reply::Null | Reply::NullArray, true) => self.line(b'_', b""),
            (Reply::Null, false) => self.line(b'$', b"-1"),
            (Reply::NullArray, false) => self.line(b'*', b"-1"),
            (Reply::Map(items), true) => self.aggregate(b'%', items.len() / 2, items),
            (Reply::Set(items), true) => self.aggregate(b'~', items.len(), items),
            (Reply::Push(items), true) => self.aggregate(b'>', items.len(), items),
            (Reply::Array(items) | Reply::Set(items) | Reply::Map(items) | Reply::Push(items), _) => {
                self.aggregate(b'*', items.len(), items);
            }
        }
    }

    fn aggregate(&mut self, marker: u8, count: usize, items: &[Reply]) {
        self.number(marker, count as i64);
        items.iter().for_each(|item| self.encode(item));
    }

    fn bulk(&mut self, marker: u8, bytes: &[u8]) {
        self.number(marker, bytes.len() as i64);
        self.buffer.extend_from_slice(bytes);
        self.buffer.extend_from_slice(b"\r\n");
    }

    fn number(&mut self, marker: u8, number: i64) {
        self.line(marker, itoa::Buffer::new().format(number).as_bytes());
    }

    fn line(&mut self, marker: u8, text: &[u8]) {
        self.buffer.put_u8(marker);
        self.buffer.extend_from_slice(text);
        self.buffer.extend_from_slice(b"\r\n");
    }
}
