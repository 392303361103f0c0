//! The commands that read a key of each type, and the meaning of their replies.

use super::connection::error_text;
use bytes::Bytes;
use kvorum_api::collection::Kind;
use kvorum_client::collections::Element;
use redis::{Cmd, Value};

/// A key that the scan returned.
#[derive(Clone)]
pub struct Key {
    /// Its number in the scan, from 1.
    pub number: u64,
    pub name: Bytes,
}

/// A key whose type and size have been looked up. Both may have changed since.
pub struct SizedKey {
    pub key: Key,
    /// `None` for a string.
    pub kind: Option<Kind>,
    /// A collection's elements, or a string's bytes.
    pub length: u64,
    /// An estimate of the memory that it takes here.
    pub bytes: u64,
}

/// Why a key was not read.
pub enum Skip {
    /// It has expired or was deleted.
    Vanished,
    /// It has changed, and must be looked at again.
    Changed,
    Rejected(String),
}

impl Skip {
    /// The meaning of a reply that is not the expected one.
    pub fn of(reply: &Value) -> Skip {
        match reply {
            Value::ServerError(error) if error.code() == "WRONGTYPE" => Skip::Changed,
            Value::ServerError(error) => Skip::Rejected(format!("Redis answers {}", error_text(error))),
            _ => Skip::Rejected("the server's reply is not one of Redis".to_owned()),
        }
    }
}

impl Key {
    pub fn command(&self, name: &str) -> Cmd {
        let mut command = redis::cmd(name);
        command.arg(&self.name[..]);
        command
    }
}

/// Reads the reply to `TYPE`; `None` is a string.
pub fn kind_of(reply: Value) -> Result<Option<Kind>, Skip> {
    let Value::SimpleString(name) = &reply else { return Err(Skip::of(&reply)) };
    match (name.as_str(), Kind::from_name(name)) {
        ("none", _) => Err(Skip::Vanished),
        ("string", _) => Ok(None),
        (_, Some(kind)) => Ok(Some(kind)),
        (_, None) => Err(Skip::Rejected(format!(
            "its type is {name:.40}, and Kvorum has only strings, hashes, sets, sorted sets, lists and streams"
        ))),
    }
}

pub fn length_command(key: &Key, kind: Option<Kind>) -> Cmd {
    key.command(match kind {
        None => "STRLEN",
        Some(Kind::Hash) => "HLEN",
        Some(Kind::Set) => "SCARD",
        Some(Kind::SortedSet) => "ZCARD",
        Some(Kind::List) => "LLEN",
        Some(Kind::Stream) => "XLEN",
    })
}

/// Reads all of a key.
pub fn value_command(key: &Key, kind: Option<Kind>) -> Cmd {
    match kind {
        None => key.command("GET"),
        Some(Kind::Hash) => key.command("HGETALL"),
        Some(Kind::Set) => key.command("SMEMBERS"),
        Some(kind) => range_command(key, kind, 0, -1),
    }
}

/// Reads a list or a sorted set from one rank to another.
pub fn range_command(key: &Key, kind: Kind, first: i64, last: i64) -> Cmd {
    let mut command = key.command(if kind == Kind::List { "LRANGE" } else { "ZRANGE" });
    command.arg(first).arg(last);
    if kind == Kind::SortedSet {
        command.arg("WITHSCORES");
    }
    command
}

/// Reads about `count` elements of a collection that is no list.
pub fn scan_command(key: &Key, kind: Kind, cursor: &[u8], count: u64) -> Cmd {
    let mut command = key.command(match kind {
        Kind::Hash => "HSCAN",
        Kind::SortedSet => "ZSCAN",
        Kind::Set | Kind::List => "SSCAN",
        Kind::Stream => unreachable!("a stream has its own reader"),
    });
    command.arg(cursor).arg("COUNT").arg(count);
    command
}

/// The next cursor and the items in the reply to a scan.
pub fn scan_page(reply: Value) -> Result<(Vec<u8>, Value), Skip> {
    let Value::Array(pair) = reply else { return Err(Skip::of(&reply)) };
    match <[Value; 2]>::try_from(pair) {
        Ok([Value::BulkString(cursor), items]) => Ok((cursor, items)),
        _ => Err(Skip::of(&Value::Nil)),
    }
}

pub fn strings(reply: Value) -> Result<Vec<Bytes>, Skip> {
    let Value::Array(items) = reply else { return Err(Skip::of(&reply)) };
    let mut strings = Vec::with_capacity(items.len());
    for item in items {
        let Value::BulkString(bytes) = item else { return Err(Skip::of(&item)) };
        strings.push(bytes.into());
    }
    Ok(strings)
}

pub fn elements(kind: Kind, reply: Value) -> Result<Vec<Element>, Skip> {
    let mut strings = strings(reply)?.into_iter();
    let mut elements = Vec::new();
    while let Some(name) = strings.next() {
        let mut element = Element { name, ..Element::default() };
        match kind {
            Kind::Set | Kind::List => {}
            Kind::Stream => unreachable!("a stream has its own reader"),
            Kind::Hash => element.value = strings.next().ok_or_else(|| Skip::of(&Value::Nil))?,
            Kind::SortedSet => {
                let score = strings.next().and_then(|text| std::str::from_utf8(&text).ok()?.parse().ok());
                element.score = score.ok_or_else(|| Skip::of(&Value::Nil))?;
            }
        }
        elements.push(element);
    }
    Ok(elements)
}

/// Reads the reply to a `PTTL` that was answered at `now_ms`.
pub fn expires_ms(reply: &Value, now_ms: u64) -> Result<Option<u64>, Skip> {
    match *reply {
        Value::Int(-1) => Ok(None),
        Value::Int(..0) => Err(Skip::Vanished),
        // Redis takes times that are millions of years ahead.
        Value::Int(ttl_ms) => Ok(Some(now_ms.saturating_add(ttl_ms as u64).min(kvorum_api::limits::EXPIRES_MS_MAX))),
        _ => Err(Skip::of(reply)),
    }
}

/// Asks for the expiry of these fields of a hash.
pub fn field_expiry_command(key: &Key, fields: &[Element]) -> Cmd {
    let mut command = key.command("HPTTL");
    command.arg("FIELDS").arg(fields.len());
    for field in fields {
        command.arg(&field.name[..]);
    }
    command
}

/// Rejects a hash with a field that expires by itself. Without that expiry the field would stay for ever.
pub fn check_field_expiry(reply: &Value) -> Result<(), Skip> {
    match reply {
        Value::Array(times) if times.iter().any(|time| matches!(time, Value::Int(0..))) => Err(Skip::Rejected(
            "fields of the hash have their own expiry, which Kvorum lacks: remove it with HPERSIST".to_owned(),
        )),
        Value::Array(_) | Value::Nil => Ok(()),
        // A server without the command has no such fields.
        Value::ServerError(error) if error.details().is_some_and(|text| text.starts_with("unknown command")) => Ok(()),
        _ => Err(Skip::of(reply)),
    }
}
