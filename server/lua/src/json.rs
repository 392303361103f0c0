//! `cjson.encode` and `cjson.decode`, with the default settings of Redis's library.
//!
//! Lua's strings are bytes, and need not be UTF-8, so no JSON library for Rust can read or write them.

use crate::{
    library::{DEPTH_MAX, Error, Invocation, Output, Result},
    limits::Limits,
    numbers,
};
use mlua::{Lua, Table, Value};

/// An array may have holes if it is at most this long, or at least half full.
const SPARSE_LENGTH_MAX: usize = 10;

pub fn encode(call: &Invocation<'_>) -> Result<Vec<Value>> {
    require_one_argument(call)?;
    let mut encoder = Encoder { output: Output::new(call.limits) };
    encoder.value(&call.arguments[0], 0)?;
    encoder.output.into_results(call.lua)
}

pub fn decode(call: &Invocation<'_>) -> Result<Vec<Value>> {
    require_one_argument(call)?;
    let text = call.string(1)?;
    let text = text.as_bytes();
    let mut decoder = Decoder { lua: call.lua, limits: call.limits, text: &text, at: 0, token_start: 0 };
    let first = decoder.token()?;
    let value = decoder.value(first, 0)?;
    match decoder.token()? {
        Token::End => Ok(vec![value]),
        other => Err(decoder.expected("the end", &other)),
    }
}

fn require_one_argument(call: &Invocation<'_>) -> Result<()> {
    if call.arguments.len() == 1 { Ok(()) } else { Err(call.bad_argument(1, "expected 1 argument")) }
}

struct Encoder<'a> {
    output: Output<'a>,
}

fn cannot_serialise(value: &Value, why: &str) -> Error {
    let kind = match value {
        Value::LightUserData(_) => "userdata",
        other => other.type_name(),
    };
    Error::Invalid(format!("Cannot serialise {kind}: {why}"))
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match value {
            Value::Nil | Value::LightUserData(_) => self.output.write(b"null"),
            Value::Boolean(true) => self.output.write(b"true"),
            Value::Boolean(false) => self.output.write(b"false"),
            Value::Integer(number) => self.output.write(numbers::text(*number as f64).as_bytes()),
            Value::Number(number) if number.is_finite() => self.output.write(numbers::text(*number).as_bytes()),
            Value::Number(_) => Err(cannot_serialise(value, "must not be NaN or Inf")),
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Table(_) if depth == DEPTH_MAX => {
                Err(Error::Invalid(format!("Cannot serialise, excessive nesting ({})", depth + 1)))
            }
            Value::Table(table) => match array_length(table)? {
                0 => self.object(table, depth + 1),
                length => self.array(table, length, depth + 1),
            },
            _ => Err(cannot_serialise(value, "type not supported")),
        }
    }

    fn array(&mut self, table: &Table, length: usize, depth: usize) -> Result<()> {
        for index in 1..=length {
            self.output.write(if index == 1 { b"[" } else { b"," })?;
            self.value(&table.raw_get(index)?, depth)?;
        }
        self.output.write(b"]")
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.output.write(b"{")?;
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            if index > 0 {
                self.output.write(b",")?;
            }
            match &key {
                Value::String(name) => self.string(&name.as_bytes())?,
                Value::Integer(_) | Value::Number(_) => {
                    self.output.write(b"\"")?;
                    self.value(&key, depth)?;
                    self.output.write(b"\"")?;
                }
                _ => return Err(cannot_serialise(&key, "table key must be a number or string")),
            }
            self.output.write(b":")?;
            self.value(&value, depth)?;
        }
        self.output.write(b"}")
    }

    fn string(&mut self, mut text: &[u8]) -> Result<()> {
        self.output.write(b"\"")?;
        while let Some(at) = text.iter().position(|byte| matches!(byte, 0..32 | b'"' | b'\\' | b'/' | 127)) {
            self.output.write(&text[..at])?;
            match ESCAPES.iter().find(|(_, byte)| *byte == text[at]) {
                Some((letter, _)) => self.output.write(&[b'\\', *letter])?,
                None => self.output.write(format!("\\u{:04x}", text[at]).as_bytes())?,
            }
            text = &text[at + 1..];
        }
        self.output.write(text)?;
        self.output.write(b"\"")
    }
}

/// The letter after a backslash, and the byte that it stands for.
const ESCAPES: [(u8, u8); 8] =
    [(b'"', b'"'), (b'\\', b'\\'), (b'/', b'/'), (b'b', 8), (b't', 9), (b'n', 10), (b'f', 12), (b'r', 13)];

/// The largest key, if all keys are positive integers; otherwise 0.
fn array_length(table: &Table) -> Result<usize> {
    let mut length = 0;
    let mut count = 0;
    for pair in table.pairs::<Value, Value>() {
        let (Value::Integer(index @ 1..), _) = pair? else { return Ok(0) };
        length = length.max(index as usize);
        count += 1;
    }
    if length > SPARSE_LENGTH_MAX && length > 2 * count {
        return Err(Error::Invalid("Cannot serialise table: excessively sparse array".to_owned()));
    }
    Ok(length)
}

enum Token {
    /// One of `{}[]:,`.
    Mark(u8),
    Scalar(Value),
    End,
    Invalid(&'static str),
}

impl Token {
    /// As the error messages of `cjson` have it.
    fn name(&self) -> &'static str {
        match self {
            Token::Mark(b'{') => "T_OBJ_BEGIN",
            Token::Mark(b'}') => "T_OBJ_END",
            Token::Mark(b'[') => "T_ARR_BEGIN",
            Token::Mark(b']') => "T_ARR_END",
            Token::Mark(b':') => "T_COLON",
            Token::Mark(_) => "T_COMMA",
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(why) => why,
        }
    }
}

struct Decoder<'a> {
    lua: &'a Lua,
    limits: &'a Limits,
    text: &'a [u8],
    at: usize,
    /// Where the last token starts, or where it is invalid.
    token_start: usize,
}

impl Decoder<'_> {
    fn expected(&self, what: &str, found: &Token) -> Error {
        Error::Invalid(format!("Expected {what} but found {} at character {}", found.name(), self.token_start + 1))
    }

    fn value(&mut self, first: Token, depth: usize) -> Result<Value> {
        self.limits.check()?;
        match first {
            Token::Scalar(value) => Ok(value),
            Token::Mark(b'{' | b'[') if depth == DEPTH_MAX => Err(Error::Invalid(format!(
                "Found too many nested data structures ({}) at character {}",
                depth + 1,
                self.at
            ))),
            Token::Mark(b'{') => self.object(depth + 1).map(Value::Table),
            Token::Mark(b'[') => self.array(depth + 1).map(Value::Table),
            other => Err(self.expected("value", &other)),
        }
    }

    fn array(&mut self, depth: usize) -> Result<Table> {
        let table = self.lua.create_table()?;
        let mut token = self.token()?;
        if matches!(token, Token::Mark(b']')) {
            return Ok(table);
        }
        loop {
            table.raw_push(self.value(token, depth)?)?;
            match self.token()? {
                Token::Mark(b']') => return Ok(table),
                Token::Mark(b',') => token = self.token()?,
                other => return Err(self.expected("comma or array end", &other)),
            }
        }
    }

    fn object(&mut self, depth: usize) -> Result<Table> {
        let table = self.lua.create_table()?;
        let mut token = self.token()?;
        if matches!(token, Token::Mark(b'}')) {
            return Ok(table);
        }
        loop {
            let Token::Scalar(Value::String(name)) = token else {
                return Err(self.expected("object key string", &token));
            };
            let first = match self.token()? {
                Token::Mark(b':') => self.token()?,
                other => return Err(self.expected("colon", &other)),
            };
            table.raw_set(name, self.value(first, depth)?)?;
            match self.token()? {
                Token::Mark(b'}') => return Ok(table),
                Token::Mark(b',') => token = self.token()?,
                other => return Err(self.expected("comma or object end", &other)),
            }
        }
    }

    fn token(&mut self) -> Result<Token> {
        while matches!(self.text.get(self.at), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
        self.token_start = self.at;
        match self.text.get(self.at) {
            None => Ok(Token::End),
            Some(mark @ (b'{' | b'}' | b'[' | b']' | b':' | b',')) => {
                self.at += 1;
                Ok(Token::Mark(*mark))
            }
            Some(b'"') => self.string(),
            Some(_) => Ok(self.word()),
        }
    }

    /// A literal or a number. Like `cjson`, it takes `inf`, `nan`, a plus sign and leading zeros.
    fn word(&mut self) -> Token {
        let rest = &self.text[self.at..];
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
        let word = &rest[..rest.iter().take_while(is_part).count()];
        self.at += word.len();
        match word {
            b"true" => Token::Scalar(Value::Boolean(true)),
            b"false" => Token::Scalar(Value::Boolean(false)),
            b"null" => Token::Scalar(Value::NULL),
            _ => match str::from_utf8(word).unwrap_or_default().parse() {
                Ok(number) => Token::Scalar(Value::Number(number)),
                Err(_) if matches!(word, [b'-' | b'+' | b'0'..=b'9', ..]) => Token::Invalid("invalid number"),
                Err(_) => Token::Invalid("invalid token"),
            },
        }
    }

    fn string(&mut self) -> Result<Token> {
        let mut bytes = Vec::new();
        self.at += 1;
        let problem = loop {
            match &self.text[self.at..] {
                [] | [0, ..] => break "unexpected end of string",
                [b'"', ..] => {
                    self.at += 1;
                    return Ok(Token::Scalar(Value::String(self.lua.create_string(bytes)?)));
                }
                rest @ [b'\\', b'u', ..] => {
                    let Some(letter) = unicode_escape(rest) else { break "invalid unicode escape code" };
                    bytes.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
                    self.at += UNICODE_ESCAPE_BYTES * letter.len_utf16();
                }
                [b'\\', rest @ ..] => {
                    let Some((_, byte)) = ESCAPES.iter().find(|(letter, _)| Some(letter) == rest.first()) else {
                        break "invalid escape code";
                    };
                    bytes.push(*byte);
                    self.at += 2;
                }
                [byte, ..] => {
                    bytes.push(*byte);
                    self.at += 1;
                }
            }
        };
        self.token_start = self.at;
        Ok(Token::Invalid(problem))
    }
}

const UNICODE_ESCAPE_BYTES: usize = 6;

/// The character of the `\uXXXX`, or of the surrogate pair, that `text` starts with.
fn unicode_escape(text: &[u8]) -> Option<char> {
    let units = text.as_chunks::<UNICODE_ESCAPE_BYTES>().0.iter().map_while(|escape| {
        let digits = escape.strip_prefix(b"\\u").filter(|digits| digits.iter().all(u8::is_ascii_hexdigit))?;
        u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    });
    char::decode_utf16(units).next()?.ok()
}
