//! A small collection: its JSON, edited in place. Opening finds where the elements are and decodes none.
//!
//! A name has one spelling, so a lookup compares JSON text.

use crate::{Element, Error, Kind, Result, page::Key};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use std::{collections::BTreeMap, ops::Range};

const MALFORMED: Error = Error::Corrupt("its JSON is malformed");
const BASE64_START: &[u8] = b"{\"base64\":";
const INFINITY: &[u8] = b"\"inf\"";
const NEGATIVE_INFINITY: &[u8] = b"\"-inf\"";
/// Redis keeps a set of integers in ascending order up to this size.
const INTEGER_SET_MAX: usize = 512;
/// A lookup scans the text and copies its result. For more than this, all elements are decoded once, and shared.
const SEPARATE_LOOKUPS_MAX: usize = 64;

#[derive(Clone, Debug)]
pub struct Small {
    kind: Kind,
    /// The JSON without its outer brackets, and with a comma after every element.
    text: Vec<u8>,
    /// Where each element starts in `text`, and then its length.
    starts: Vec<usize>,
}

impl Small {
    pub fn new(kind: Kind) -> Small {
        Small { kind, text: Vec::new(), starts: vec![0] }
    }

    pub fn open(kind: Kind, json: &[u8]) -> Result<Small> {
        let [first, inner @ .., last] = json else { return Err(MALFORMED) };
        if [*first, *last] != brackets(kind) {
            return Err(MALFORMED);
        }
        let text = [inner, b","].concat();
        let mut starts = vec![0];
        let mut depth = 0_usize;
        let mut at = 0;
        while at < text.len() {
            match text[at] {
                b'"' => at += string_length(&text[at..])? - 1,
                b'[' | b'{' => depth += 1,
                b']' | b'}' => depth = depth.checked_sub(1).ok_or(MALFORMED)?,
                b',' if depth == 0 => starts.push(at + 1),
                _ => {}
            }
            at += 1;
        }
        if depth != 0 {
            return Err(MALFORMED);
        }
        Ok(Small { kind, text, starts })
    }

    /// `None` if the elements need more than `bytes_max` of JSON. Those of a sorted set must be in order.
    pub fn build(kind: Kind, mut elements: Vec<Element>, bytes_max: usize) -> Option<Small> {
        if kind == Kind::Set && elements.iter().all(|element| integer(&element.name).is_some()) {
            elements.sort_by_cached_key(|element| integer(&element.name));
        }
        let mut small = Small::new(kind);
        small.splice(0..0, &elements, bytes_max).then_some(small)
    }

    pub fn json(&self) -> Bytes {
        let [first, last] = brackets(self.kind);
        let inner = self.text.strip_suffix(b",").unwrap_or_default();
        [&[first], inner, &[last]].concat().into()
    }

    pub fn count(&self) -> usize {
        self.starts.len() - 1
    }

    /// The size of the JSON.
    pub fn bytes(&self) -> usize {
        self.text.len() + 1
    }

    pub fn get(&self, index: usize) -> Result<Element> {
        let text = self.text_of(index);
        let text = if self.kind == Kind::SortedSet { text.strip_prefix(b"[").ok_or(MALFORMED)? } else { text };
        let (name, rest) = take_bytes(text)?;
        let mut element = Element::named(name);
        match (self.kind, rest) {
            (Kind::Hash, [b':', value @ ..]) => match take_bytes(value)? {
                (value, []) => element.value = value,
                _ => return Err(MALFORMED),
            },
            (Kind::SortedSet, [b',', score @ .., b']']) => element.score = parse_score(score).ok_or(MALFORMED)?,
            (Kind::Set | Kind::List, []) => {}
            _ => return Err(MALFORMED),
        }
        Ok(element)
    }

    pub fn range(&self, ranks: Range<u64>) -> Result<Vec<Element>> {
        (ranks.start..ranks.end.min(self.count() as u64)).map(|rank| self.get(rank as usize)).collect()
    }

    pub fn find(&self, name: &[u8]) -> Option<usize> {
        if name.len() > self.text.len() {
            return None;
        }
        let mut wanted = Vec::with_capacity(name.len() + 3);
        if self.kind == Kind::SortedSet {
            wanted.push(b'[');
        }
        put_bytes(&mut wanted, name);
        // Names often share their start, so one byte near the end is compared first.
        let probe = wanted.len() - 2;
        let is_at = |at: usize| self.text.get(at + probe) == wanted.get(probe) && self.text[at..].starts_with(&wanted);
        self.starts.iter().position(|start| is_at(*start))
    }

    /// For each name, its element and the index of that.
    pub fn find_many(&self, names: &[impl AsRef<[u8]>]) -> Result<Vec<Option<(usize, Element)>>> {
        let mut found = Vec::with_capacity(names.len());
        if names.len() <= SEPARATE_LOOKUPS_MAX {
            for name in names {
                found.push(match self.find(name.as_ref()) {
                    Some(index) => Some((index, self.get(index)?)),
                    None => None,
                });
            }
            return Ok(found);
        }
        let elements = self.range(0..u64::MAX)?;
        let mut indexes: BTreeMap<&[u8], usize> = BTreeMap::new();
        for (index, element) in elements.iter().enumerate() {
            indexes.insert(&element.name, index);
        }
        for name in names {
            found.push(indexes.get(name.as_ref()).map(|index| (*index, elements[*index].clone())));
        }
        Ok(found)
    }

    /// The elements at those of the ranks that it has.
    pub fn pick(&self, ranks: &[u64]) -> Result<Vec<Element>> {
        let indexes = ranks.iter().map(|rank| *rank as usize).filter(|index| *index < self.count());
        if ranks.len() <= SEPARATE_LOOKUPS_MAX {
            return indexes.map(|index| self.get(index)).collect();
        }
        let elements = self.range(0..u64::MAX)?;
        Ok(indexes.map(|index| elements[index].clone()).collect())
    }

    /// The number of a sorted set's elements below `key`.
    pub fn seek(&self, key: Key) -> Result<usize> {
        let mut candidates = 0..self.count();
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            let element = self.get(middle)?;
            if Key::by_score(element.score, &element.name) < key {
                candidates.start = middle + 1;
            } else {
                candidates.end = middle;
            }
        }
        Ok(candidates.start)
    }

    /// Adds an element, or replaces the one at `found`, which has its name. Returns false if it does not fit; the
    /// one that it replaces may then be gone.
    pub fn put(&mut self, element: &Element, found: Option<usize>, bytes_max: usize) -> Result<bool> {
        let place = match (self.kind, found) {
            (Kind::SortedSet, _) => {
                if let Some(index) = found {
                    self.remove(index..index + 1);
                }
                let index = self.seek(Key::by_score(element.score, &element.name))?;
                index..index
            }
            (_, Some(index)) => index..index + 1,
            (_, None) => {
                let index = self.place_among_integers(&element.name).unwrap_or(self.count());
                index..index
            }
        };
        Ok(self.splice(place, std::slice::from_ref(element), bytes_max))
    }

    /// Replaces a range of elements. Returns false, and changes nothing, if the result does not fit.
    pub fn splice(&mut self, place: Range<usize>, elements: &[Element], bytes_max: usize) -> bool {
        let start = self.starts[place.start];
        let end = self.starts[place.end];
        let room = bytes_max.saturating_sub(self.bytes() - (end - start));
        let mut text = Vec::new();
        let mut starts = Vec::new();
        for element in elements {
            let is_bad_field = self.kind == Kind::Hash && str::from_utf8(&element.name).is_err();
            if is_bad_field || element.name.len() + element.value.len() > room {
                return false;
            }
            starts.push(start + text.len());
            put_element(&mut text, self.kind, element);
            if text.len() > room {
                return false;
            }
        }
        for later in &mut self.starts[place.end..] {
            *later = *later - (end - start) + text.len();
        }
        self.starts.splice(place, starts);
        self.text.splice(start..end, text);
        true
    }

    pub fn remove(&mut self, place: Range<usize>) {
        self.splice(place, &[], usize::MAX);
    }

    fn text_of(&self, index: usize) -> &[u8] {
        &self.text[self.starts[index]..self.starts[index + 1] - 1]
    }

    /// Where `name` goes if it and all members of a set are integers.
    fn place_among_integers(&self, name: &[u8]) -> Option<usize> {
        if self.kind != Kind::Set || self.count() >= INTEGER_SET_MAX {
            return None;
        }
        let number = integer(name)?;
        let mut smaller = 0;
        for index in 0..self.count() {
            let [b'"', digits @ .., b'"'] = self.text_of(index) else { return None };
            if integer(digits)? < number {
                smaller += 1;
            }
        }
        Some(smaller)
    }
}

fn brackets(kind: Kind) -> [u8; 2] {
    if kind == Kind::Hash { *b"{}" } else { *b"[]" }
}

/// The number, if `name` is the usual spelling of one.
fn integer(name: &[u8]) -> Option<i64> {
    match name {
        [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] => str::from_utf8(name).ok()?.parse().ok(),
        _ => None,
    }
}

fn put_element(text: &mut Vec<u8>, kind: Kind, element: &Element) {
    match kind {
        Kind::Hash => {
            put_bytes(text, &element.name);
            text.push(b':');
            put_bytes(text, &element.value);
        }
        Kind::SortedSet => {
            text.push(b'[');
            put_bytes(text, &element.name);
            text.push(b',');
            put_score(text, element.score);
            text.push(b']');
        }
        Kind::Set | Kind::List => put_bytes(text, &element.name),
        Kind::Stream => unreachable!("a stream is always paged"),
    }
    text.push(b',');
}

fn put_json(text: &mut Vec<u8>, value: impl serde::Serialize) {
    serde_json::to_writer(text, &value).expect("a string or number can be written to memory");
}

fn put_bytes(text: &mut Vec<u8>, bytes: &[u8]) {
    if let Ok(string) = str::from_utf8(bytes) {
        put_json(text, string);
    } else {
        text.extend_from_slice(BASE64_START);
        put_json(text, STANDARD.encode(bytes));
        text.push(b'}');
    }
}

/// Decodes the bytes that `text` starts with, and returns what follows too.
fn take_bytes(text: &[u8]) -> Result<(Bytes, &[u8])> {
    if let Some(text) = text.strip_prefix(BASE64_START) {
        let (string, rest) = text.split_at(string_length(text)?);
        let bytes = STANDARD.decode(&string[1..string.len() - 1]).map_err(|_| MALFORMED)?;
        return Ok((bytes.into(), rest.strip_prefix(b"}").ok_or(MALFORMED)?));
    }
    let (string, rest) = text.split_at(string_length(text)?);
    if string.contains(&b'\\') {
        let unescaped: String = serde_json::from_slice(string).map_err(|_| MALFORMED)?;
        return Ok((unescaped.into(), rest));
    }
    Ok((Bytes::copy_from_slice(&string[1..string.len() - 1]), rest))
}

/// The length of the JSON string that `text` starts with, including its quotes.
fn string_length(text: &[u8]) -> Result<usize> {
    if text.first() != Some(&b'"') {
        return Err(MALFORMED);
    }
    let mut at = 1;
    while let Some(byte) = text.get(at) {
        match byte {
            b'"' => return Ok(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    Err(MALFORMED)
}

fn put_score(text: &mut Vec<u8>, score: f64) {
    if score.is_infinite() {
        text.extend_from_slice(if score > 0.0 { INFINITY } else { NEGATIVE_INFINITY });
    } else if score.fract() == 0.0 && score.abs() < 1e15 {
        put_json(text, score as i64);
    } else {
        put_json(text, score);
    }
}

/// Uses the standard library, because `serde_json` may parse to a neighbouring double.
fn parse_score(text: &[u8]) -> Option<f64> {
    match text {
        INFINITY => Some(f64::INFINITY),
        NEGATIVE_INFINITY => Some(f64::NEG_INFINITY),
        _ => str::from_utf8(text).ok()?.parse().ok().filter(|score: &f64| score.is_finite()),
    }
}
