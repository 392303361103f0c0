//! Replies and errors, and their encoding in RESP2 and RESP3.
//!
//! **Invariant.** `UNKNOWN` is the only error after which a write may have been applied.

use bytes::{BufMut as _, Bytes, BytesMut};
use kvorum_api::{Effect, Refused, Retry};
use kvorum_server_core::{
    access::Denial,
    error::{self, Reason},
    memory::MemoryLimit,
};
use std::{borrow::Cow, sync::Arc};

/// The largest reply.
pub const REPLY_BYTES_MAX: usize = 64 << 20;
/// What an argument or a key costs in memory besides its contents.
pub const ELEMENT_BYTES: usize = 64;
/// What an element of a reply counts besides its contents.
const FRAMING_BYTES: usize = 16;

pub const OK: Reply = Reply::Status("OK");
pub const SYNTAX: Error = Error::fixed("syntax error");
pub const NOT_AN_INTEGER: Error = Error::fixed("value is not an integer or out of range");
pub const OVERFLOW: Error = Error::fixed("increment or decrement would overflow");
pub const REPLY_TOO_LARGE: Error =
    Error::fixed("the reply would exceed 64 MiB: request fewer keys or elements at a time");
pub const WRONG_TYPE: Error = Error::coded(Code::WrongType, "Operation against a key holding the wrong kind of value");
const OUT_OF_MEMORY: Error = Error::coded(
    Code::Oom,
    "command not allowed when used memory > 'maxmemory'. Use `kvctl keyspace alter` to raise --max-bytes or to choose \
     --eviction allkeys-lru, which also evicts locks and keys without a time to live",
);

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
    /// The first and second of each pair in turn. Only RESP3 nests them.
    Pairs(Vec<Reply>),
    /// Keys and values in turn: a map in RESP3, and nested pairs in RESP2.
    Keyed(Vec<Reply>),
    Push(Vec<Reply>),
    /// A floating-point number as decimal text.
    Double(String),
    /// A status that a script returned. This variant and those below come only from scripts.
    ScriptStatus(String),
    Boolean(bool),
    BigNumber(String),
    /// Verbatim text, with the name of its format.
    Formatted([u8; 3], Bytes),
}

/// The first word of an error reply, on which clients act.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    Err,
    Unknown,
    TryAgain,
    Loading,
    NoAuth,
    WrongPass,
    NoPerm,
    ExecAbort,
    NoProto,
    NoScript,
    NotBusy,
    WrongType,
    Oom,
    NoGroup,
    BusyGroup,
    /// A script made the error, and its message starts with its own code. It says nothing about the node.
    Script,
}

impl Code {
    fn as_str(self) -> &'static str {
        match self {
            Code::Err => "ERR",
            Code::Unknown => "UNKNOWN",
            Code::TryAgain => "TRYAGAIN",
            Code::Loading => "LOADING",
            Code::NoAuth => "NOAUTH",
            Code::WrongPass => "WRONGPASS",
            Code::NoPerm => "NOPERM",
            Code::ExecAbort => "EXECABORT",
            Code::NoProto => "NOPROTO",
            Code::NoScript => "NOSCRIPT",
            Code::NotBusy => "NOTBUSY",
            Code::WrongType => "WRONGTYPE",
            Code::Oom => "OOM",
            Code::NoGroup => "NOGROUP",
            Code::BusyGroup => "BUSYGROUP",
            Code::Script => "",
        }
    }
}

/// An error reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    pub code: Code,
    pub message: Cow<'static, str>,
}

impl Error {
    pub const fn coded(code: Code, message: &'static str) -> Self {
        Error { code, message: Cow::Borrowed(message) }
    }

    pub const fn fixed(message: &'static str) -> Self {
        Error::coded(Code::Err, message)
    }

    pub fn new(message: String) -> Self {
        Error { code: Code::Err, message: message.into() }
    }

    pub fn arity(command: &str) -> Self {
        Error::new(format!("wrong number of arguments for '{command}' command"))
    }

    pub fn damaged(why: &str) -> Self {
        Error::new(format!("the stored collection is damaged ({why}): delete the key, or restore it from a backup"))
    }

    /// The message after its code.
    pub fn line(&self) -> String {
        match self.code {
            Code::Script => self.message.to_string(),
            code => format!("{} {}", code.as_str(), self.message),
        }
    }

    /// The same error, for a command in several parts of which one may have been applied.
    pub fn after_a_write(self) -> Self {
        Error { code: Code::Unknown, ..self }
    }

    /// The same error for a read, which is safe to repeat even if it has timed out.
    pub fn without_effect(self) -> Self {
        if self.code == Code::Unknown { Error { code: Code::TryAgain, ..self } } else { self }
    }

    /// Whether the request itself is at fault, so that a part of it alone may succeed.
    pub fn is_refusal(&self) -> bool {
        matches!(self.code, Code::Err | Code::NoPerm | Code::WrongType | Code::Oom)
    }
}

impl From<error::Error> for Error {
    fn from(error: error::Error) -> Self {
        if error.lacks_credentials() {
            return Error::coded(Code::NoAuth, "Authentication required.");
        }
        let code = match (error.effect(), error.reason(), error.retry()) {
            (Effect::Unknown, _, _) => Code::Unknown,
            (Effect::None, Reason::WrongType, _) => return WRONG_TYPE,
            (Effect::None, Reason::OutOfMemory, _) => return OUT_OF_MEMORY,
            (Effect::None, Reason::Unauthenticated, _) => Code::NoAuth,
            (Effect::None, Reason::Denied, _) => Code::NoPerm,
            (Effect::None, _, Retry::Never) => Code::Err,
            (Effect::None, _, _) => Code::TryAgain,
        };
        Error { code, message: error.message().to_owned().into() }
    }
}

impl From<Denial> for Error {
    fn from(denial: Denial) -> Self {
        error::Error::from(denial).into()
    }
}

impl From<Refused> for Error {
    fn from(refused: Refused) -> Self {
        error::Error::from(refused).into()
    }
}

impl From<kvorum_collections::Error> for Error {
    fn from(error: kvorum_collections::Error) -> Self {
        match error {
            // No client gets this error, because the command runs again once the page is fetched.
            kvorum_collections::Error::Missing => Error::fixed("a page of the collection has not been fetched"),
            kvorum_collections::Error::Corrupt(why) => Error::damaged(why),
            kvorum_collections::Error::NotANumber => Error::fixed("resulting score is not a number (NaN)"),
            kvorum_collections::Error::Refused(rule) => Error::fixed(rule),
            kvorum_collections::Error::TooLarge { bytes, bytes_max } => Error::new(format!(
                "the collection has {bytes} bytes, and a command writes at most {bytes_max} (txn_bytes_max): copy its \
                 elements in parts"
            )),
        }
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

impl From<u64> for Reply {
    fn from(count: u64) -> Self {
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

    /// About its encoded size.
    pub fn bytes(&self) -> usize {
        FRAMING_BYTES
            + match self {
                Reply::Bulk(bytes) | Reply::Formatted(_, bytes) => bytes.len(),
                Reply::ScriptStatus(text) | Reply::Double(text) | Reply::BigNumber(text) => text.len(),
                Reply::Error(error) => error.message.len(),
                Reply::Array(items)
                | Reply::Set(items)
                | Reply::Map(items)
                | Reply::Pairs(items)
                | Reply::Keyed(items) => items.iter().map(Reply::bytes).sum(),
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
    /// Where in `buffer` the first error starts that is about the node or the cluster, not about its command.
    pub first_outage: Option<usize>,
    pub limit: Option<Arc<MemoryLimit>>,
    /// Where in `buffer` a reply is missing for lack of memory. The connection must end there without an error, because
    /// the command may have written.
    pub first_gap: Option<usize>,
}

impl Output {
    /// Adds the reply to a command.
    pub fn reply(&mut self, reply: &Reply) {
        if self.skipped > 0 {
            self.skipped -= 1;
        } else if !self.is_muted && self.first_gap.is_none() {
            self.encode_within_limit(reply);
        }
    }

    fn encode_within_limit(&mut self, reply: &Reply) {
        let Some(limit) = self.limit.take() else { return self.encode(reply) };
        let bytes = reply.bytes();
        match limit.claim(bytes) {
            Ok(_claim) => {
                self.buffer.reserve(bytes);
                self.encode(reply);
            }
            Err(_) => self.first_gap = Some(self.buffer.len()),
        }
        self.limit = Some(limit);
    }

    pub fn encode(&mut self, reply: &Reply) {
        match (reply, self.is_resp3) {
            (Reply::Status(status), _) => self.line(b'+', status.as_bytes()),
            (Reply::ScriptStatus(status), _) => self.text_line(b'+', status),
            (Reply::Error(error), _) => {
                if matches!(error.code, Code::TryAgain | Code::Unknown | Code::Loading) {
                    self.first_outage.get_or_insert(self.buffer.len());
                }
                self.text_line(b'-', &error.line());
            }
            (Reply::Boolean(is_true), false) => self.number(b':', i64::from(*is_true)),
            (Reply::Boolean(is_true), true) => self.line(b'#', if *is_true { b"t" } else { b"f" }),
            (Reply::Double(text) | Reply::BigNumber(text), false) => self.bulk(b'$', text.as_bytes()),
            (Reply::Double(text), true) => self.line(b',', text.as_bytes()),
            (Reply::BigNumber(text), true) => self.text_line(b'(', text),
            (Reply::Formatted(_, text), false) => self.bulk(b'$', text),
            (Reply::Formatted(format, text), true) => self.bulk(b'=', &[&format[..], b":", &text[..]].concat()),
            (Reply::Integer(number), _) => self.number(b':', *number),
            (Reply::Bulk(bytes), _) => self.bulk(b'$', bytes),
            (Reply::Verbatim(text), false) => self.bulk(b'$', text.as_bytes()),
            (Reply::Verbatim(text), true) => self.bulk(b'=', format!("txt:{text}").as_bytes()),
            (Reply::Null | Reply::NullArray, true) => self.line(b'_', b""),
            (Reply::Null, false) => self.line(b'$', b"-1"),
            (Reply::NullArray, false) => self.line(b'*', b"-1"),
            (Reply::Map(items) | Reply::Keyed(items), true) => self.aggregate(b'%', items.len() / 2, items),
            (Reply::Set(items), true) => self.aggregate(b'~', items.len(), items),
            (Reply::Push(items), true) => self.aggregate(b'>', items.len(), items),
            (Reply::Pairs(items), true) | (Reply::Keyed(items), false) => {
                self.number(b'*', items.chunks(2).len() as i64);
                for pair in items.chunks(2) {
                    self.aggregate(b'*', pair.len(), pair);
                }
            }
            (
                Reply::Array(items) | Reply::Set(items) | Reply::Map(items) | Reply::Pairs(items) | Reply::Push(items),
                _,
            ) => {
                self.aggregate(b'*', items.len(), items);
            }
        }
    }

    fn aggregate(&mut self, marker: u8, count: usize, items: &[Reply]) {
        self.number(marker, count as i64);
        for item in items {
            self.encode(item);
        }
    }

    fn bulk(&mut self, marker: u8, bytes: &[u8]) {
        self.number(marker, bytes.len() as i64);
        self.buffer.extend_from_slice(bytes);
        self.buffer.extend_from_slice(b"\r\n");
    }

    fn number(&mut self, marker: u8, number: i64) {
        self.line(marker, itoa::Buffer::new().format(number).as_bytes());
    }

    /// Writes a line with control characters replaced by spaces. The text may come from a client, and a line end in it
    /// would end the reply early.
    fn text_line(&mut self, marker: u8, text: &str) {
        self.line(marker, text.replace(char::is_control, " ").as_bytes());
    }

    fn line(&mut self, marker: u8, text: &[u8]) {
        self.buffer.put_u8(marker);
        self.buffer.extend_from_slice(text);
        self.buffer.extend_from_slice(b"\r\n");
    }
}
