//! Replies and arguments, and their conversion to and from Lua by Redis's rules.
//!
//! **Invariant.** A conversion from Lua runs no metamethod, and is bounded however often tables refer to each other.

use crate::{
    limits::{Abort, Limits},
    numbers,
};
use bytes::Bytes;
use mlua::{Lua, LuaString, Result, Table, Value as LuaValue};

/// The arguments of one command, as for a client.
pub const ARGUMENT_BYTES_MAX: usize = 32 << 20;
pub const REPLY_BYTES_MAX: usize = 64 << 20;
/// Replies are encoded and dropped by recursion, on threads with small stacks.
pub const REPLY_DEPTH_MAX: usize = 128;
/// What an argument or an element of a reply costs besides its contents.
const ELEMENT_BYTES: usize = 64;

/// The reply to a command or a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Null,
    Boolean(bool),
    Integer(i64),
    /// In decimal.
    Double(String),
    BigNumber(String),
    Bulk(Bytes),
    Verbatim {
        format: [u8; 3],
        text: Bytes,
    },
    Status(String),
    /// With its code.
    Error(String),
    Array(Vec<Value>),
    Set(Vec<Value>),
    /// Keys and values in turn.
    Map(Vec<Value>),
    /// The first and second of each pair in turn.
    Pairs(Vec<Value>),
    /// Keys and values in turn: a map in RESP3, and nested pairs in RESP2.
    Keyed(Vec<Value>),
}

/// The arguments of `redis.call`; `None` if one is neither a string nor a number.
pub fn arguments<'a>(values: impl Iterator<Item = &'a LuaValue>, limits: &Limits) -> Result<Option<Vec<Bytes>>> {
    let mut args = Vec::new();
    let mut bytes = 0;
    for value in values {
        let argument = match value {
            LuaValue::String(text) => Bytes::copy_from_slice(&text.as_bytes()),
            LuaValue::Integer(number) => number.to_string().into(),
            LuaValue::Number(number) => numbers::argument(*number).into(),
            _ => return Ok(None),
        };
        bytes += ELEMENT_BYTES + argument.len();
        if bytes > ARGUMENT_BYTES_MAX {
            return Err(limits.abort(Abort::ArgumentBytes));
        }
        args.push(argument);
    }
    Ok(Some(args))
}

/// A command's reply as the script sees it, before or after `redis.setresp(3)`.
pub fn to_lua(lua: &Lua, value: Value, is_resp3: bool) -> Result<LuaValue> {
    let string = |bytes: &[u8]| lua.create_string(bytes).map(LuaValue::String);
    let tagged = |tag: &str, value: LuaValue| lua.create_table_from([(tag, value)]).map(LuaValue::Table);
    match (value, is_resp3) {
        (Value::Null, false) => Ok(LuaValue::Boolean(false)),
        (Value::Null, true) => Ok(LuaValue::Nil),
        (Value::Boolean(is_true), false) => Ok(LuaValue::Integer(is_true.into())),
        (Value::Boolean(is_true), true) => Ok(LuaValue::Boolean(is_true)),
        (Value::Integer(number), _) => Ok(LuaValue::Number(number as f64)),
        (Value::Double(text) | Value::BigNumber(text), false) => string(text.as_bytes()),
        (Value::Double(text), true) => tagged("double", LuaValue::Number(text.parse().unwrap_or(f64::NAN))),
        (Value::BigNumber(text), true) => tagged("big_number", string(text.as_bytes())?),
        (Value::Bulk(bytes), _) | (Value::Verbatim { text: bytes, .. }, false) => string(&bytes),
        (Value::Verbatim { format, text }, true) => {
            let fields = lua.create_table_from([("format", string(&format)?), ("string", string(&text)?)])?;
            tagged("verbatim_string", LuaValue::Table(fields))
        }
        (Value::Status(text), _) => tagged("ok", string(text.as_bytes())?),
        (Value::Error(text), _) => tagged("err", string(text.as_bytes())?),
        (Value::Pairs(items), true) | (Value::Keyed(items), false) => {
            let pairs = items.chunks(2).map(|pair| Value::Array(pair.to_vec()));
            to_lua(lua, Value::Array(pairs.collect()), is_resp3)
        }
        (Value::Array(items), _) | (Value::Set(items) | Value::Map(items) | Value::Pairs(items), false) => {
            let table = lua.create_table_with_capacity(items.len(), 0)?;
            for (index, item) in items.into_iter().enumerate() {
                table.raw_seti(index + 1, to_lua(lua, item, is_resp3)?)?;
            }
            Ok(LuaValue::Table(table))
        }
        (Value::Set(members), true) => {
            let table = lua.create_table()?;
            for member in members {
                table.raw_set(to_lua(lua, member, true)?, true)?;
            }
            tagged("set", LuaValue::Table(table))
        }
        (Value::Map(items) | Value::Keyed(items), true) => {
            let table = lua.create_table()?;
            let mut items = items.into_iter();
            while let (Some(key), Some(value)) = (items.next(), items.next()) {
                table.raw_set(to_lua(lua, key, true)?, to_lua(lua, value, true)?)?;
            }
            tagged("map", LuaValue::Table(table))
        }
    }
}

/// The fields by which a table names its type. They are kept, because creating a string costs more than a lookup.
pub struct Tags {
    err: LuaString,
    ok: LuaString,
    double: LuaString,
    big_number: LuaString,
    verbatim_string: LuaString,
    map: LuaString,
    set: LuaString,
}

impl Tags {
    pub fn new(lua: &Lua) -> Result<Self> {
        Ok(Tags {
            err: lua.create_string("err")?,
            ok: lua.create_string("ok")?,
            double: lua.create_string("double")?,
            big_number: lua.create_string("big_number")?,
            verbatim_string: lua.create_string("verbatim_string")?,
            map: lua.create_string("map")?,
            set: lua.create_string("set")?,
        })
    }
}

/// Converts what a script returns.
pub struct ReplyReader<'a> {
    limits: &'a Limits,
    tags: &'a Tags,
    is_resp3: bool,
    bytes: usize,
}

impl<'a> ReplyReader<'a> {
    pub fn new(limits: &'a Limits, tags: &'a Tags, is_resp3: bool) -> Self {
        ReplyReader { limits, tags, is_resp3, bytes: 0 }
    }

    pub fn read(&mut self, value: LuaValue, depth: usize) -> Result<Value> {
        self.charge(ELEMENT_BYTES)?;
        Ok(match value {
            LuaValue::Boolean(is_true) if self.is_resp3 => Value::Boolean(is_true),
            LuaValue::Boolean(true) => Value::Integer(1),
            LuaValue::Integer(number) => Value::Integer(number),
            LuaValue::Number(number) => Value::Integer(number as i64),
            LuaValue::String(text) => Value::Bulk(self.bytes(&text)?),
            LuaValue::Table(_) if depth == REPLY_DEPTH_MAX => return Err(self.limits.abort(Abort::ReplyDepth)),
            LuaValue::Table(table) => self.table(&table, depth + 1)?,
            _ => Value::Null,
        })
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<Value> {
        self.limits.check()?;
        if let Some(value) = self.tagged(table, depth)? {
            return Ok(value);
        }
        let mut items = Vec::new();
        loop {
            match table.raw_get(items.len() + 1)? {
                LuaValue::Nil => return Ok(Value::Array(items)),
                item => items.push(self.read(item, depth)?),
            }
        }
    }

    /// The value of a table that names its type in a field.
    fn tagged(&mut self, table: &Table, depth: usize) -> Result<Option<Value>> {
        if let LuaValue::String(text) = table.raw_get(&self.tags.err)? {
            return Ok(Some(Value::Error(self.text(&text)?)));
        }
        if let LuaValue::String(text) = table.raw_get(&self.tags.ok)? {
            return Ok(Some(Value::Status(self.text(&text)?)));
        }
        match table.raw_get(&self.tags.double)? {
            LuaValue::Integer(number) => return Ok(Some(Value::Double(number.to_string()))),
            LuaValue::Number(number) => return Ok(Some(Value::Double(numbers::double(number)))),
            _ => {}
        }
        if let LuaValue::String(text) = table.raw_get(&self.tags.big_number)? {
            return Ok(Some(Value::BigNumber(self.text(&text)?)));
        }
        if let LuaValue::Table(fields) = table.raw_get(&self.tags.verbatim_string)?
            && let LuaValue::String(name) = fields.raw_get("format")?
            && let LuaValue::String(text) = fields.raw_get("string")?
        {
            let mut format = *b"   ";
            for (slot, byte) in format.iter_mut().zip(name.as_bytes().iter()) {
                *slot = *byte;
            }
            return Ok(Some(Value::Verbatim { format, text: self.bytes(&text)? }));
        }
        let mut items = Vec::new();
        if let LuaValue::Table(map) = table.raw_get(&self.tags.map)? {
            map.for_each(|key: LuaValue, value: LuaValue| {
                items.push(self.read(key, depth)?);
                items.push(self.read(value, depth)?);
                Ok(())
            })?;
            return Ok(Some(Value::Map(items)));
        }
        if let LuaValue::Table(set) = table.raw_get(&self.tags.set)? {
            set.for_each(|member: LuaValue, _: LuaValue| {
                items.push(self.read(member, depth)?);
                Ok(())
            })?;
            return Ok(Some(Value::Set(items)));
        }
        Ok(None)
    }

    fn bytes(&mut self, text: &LuaString) -> Result<Bytes> {
        let bytes = text.as_bytes();
        self.charge(bytes.len())?;
        Ok(Bytes::copy_from_slice(&bytes))
    }

    fn text(&mut self, text: &LuaString) -> Result<String> {
        let text = text.to_string_lossy();
        self.charge(text.len())?;
        Ok(text)
    }

    fn charge(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > REPLY_BYTES_MAX { Err(self.limits.abort(Abort::ReplyBytes)) } else { Ok(()) }
    }
}
