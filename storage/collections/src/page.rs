//! The nodes of the B+ tree, their order and their bytes. Decoding accepts only what encoding can produce.
//!
//! ```text
//!   page    │ version │ layout │ level │ elements if the level is 0, otherwise children … │
//!   element │ length │ name │ in a hash or stream: length │ value │ in a sorted set: score (8) │
//!   child   │ id (8) │ count │ bytes │ bytes below │ except in a list: order (8) │ length │ name │
//! ```

use crate::{Element, Error, Kind, PageId, Result};
use bytes::{Buf as _, BufMut as _, Bytes};
use std::sync::{Arc, OnceLock};
use xxhash_rust::xxh3::xxh3_64;

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 3;
/// Bounds recursion. A tree needs 2^level insertions to reach a level.
const LEVEL_MAX: u8 = 64;
/// Numbers and their sums stay below 2^56, so that arithmetic on them cannot overflow.
const NUMBER_BITS: u32 = 56;
const TRUNCATED: Error = Error::Corrupt("a page ends too early");

/// What a tree's elements hold, and how they are ordered. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Layout {
    Hash = 1,
    Set = 2,
    /// A sorted set by score.
    Scores = 3,
    List = 4,
    /// A sorted set by name.
    Members = 5,
    /// Both trees of a stream.
    Stream = 6,
}

impl Layout {
    /// The layout of the tree that gives this kind its ranks.
    pub fn of(kind: Kind) -> Layout {
        match kind {
            Kind::Hash => Layout::Hash,
            Kind::Set => Layout::Set,
            Kind::SortedSet => Layout::Scores,
            Kind::List => Layout::List,
            Kind::Stream => Layout::Stream,
        }
    }

    pub fn key(self, element: &Element) -> Key<'_> {
        match self {
            Layout::Hash | Layout::Set | Layout::Members => Key::by_name(&element.name),
            Layout::Scores => Key::by_score(element.score, &element.name),
            Layout::List => Key::default(),
            Layout::Stream => Key::by_bytes(&element.name),
        }
    }

    /// The shortest separator that is above `left` and at most `right`.
    pub fn separator(self, left: &Element, right: &Element) -> Separator {
        let left = self.key(left);
        let right = self.key(right);
        if left.order != right.order {
            return Separator { order: right.order, name: Bytes::new() };
        }
        let shared = left.name.iter().zip(right.name).take_while(|(a, b)| a == b).count();
        let length = right.name.len().min(shared + 1);
        Separator { order: right.order, name: Bytes::copy_from_slice(&right.name[..length]) }
    }

    pub fn element_bytes(self, element: &Element) -> usize {
        let name = string_bytes(&element.name);
        match self {
            Layout::Hash | Layout::Stream => name + string_bytes(&element.value),
            Layout::Scores | Layout::Members => name + size_of::<f64>(),
            Layout::Set | Layout::List => name,
        }
    }

    pub fn child_bytes(self, child: &Child) -> usize {
        let numbers = number_bytes(child.count) + number_bytes(child.bytes) + number_bytes(child.bytes_below);
        let separator = if self == Layout::List { 0 } else { size_of::<u64>() + string_bytes(&child.low.name) };
        size_of::<PageId>() + numbers + separator
    }
}

/// A position in a tree that is not a list's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key<'a> {
    pub order: u64,
    pub name: &'a [u8],
}

impl<'a> Key<'a> {
    /// The hash is a scan's cursor. It has 48 bits, because some clients keep a cursor in a double.
    pub fn by_name(name: &'a [u8]) -> Key<'a> {
        Key { order: xxh3_64(name) >> 16, name }
    }

    /// Orders names as byte strings.
    pub fn by_bytes(name: &'a [u8]) -> Key<'a> {
        let mut first = [0; size_of::<u64>()];
        let length = name.len().min(first.len());
        first[..length].copy_from_slice(&name[..length]);
        Key { order: u64::from_be_bytes(first), name }
    }

    pub fn by_score(score: f64, name: &'a [u8]) -> Key<'a> {
        // The sum turns -0 into 0.
        let bits = (score + 0.0).to_bits();
        let order = if score < 0.0 { !bits } else { bits | (1 << 63) };
        Key { order, name }
    }
}

/// The lowest key that belongs to a child. That of a node's first child is the default.
#[derive(Clone, Debug, Default)]
pub struct Separator {
    pub order: u64,
    pub name: Bytes,
}

impl Separator {
    pub fn key(&self) -> Key<'_> {
        Key { order: self.order, name: &self.name }
    }
}

/// A branch's entry for one page. It has an id, a node, or both.
#[derive(Clone, Debug, Default)]
pub struct Child {
    pub low: Separator,
    /// Elements in the subtree.
    pub count: u64,
    /// The size of the page.
    pub bytes: u64,
    /// The size of the subtree's other pages.
    pub bytes_below: u64,
    /// `None` if the node differs from every stored page.
    pub id: Option<PageId>,
    pub node: OnceLock<Arc<Node>>,
}

/// Operations load their pages first, so only pages that contradict each other lead to one that is not loaded.
pub const NOT_LOADED: Error = Error::Corrupt("its pages contradict each other");

impl Child {
    pub fn new(layout: Layout, low: Separator, node: Node) -> Child {
        let mut child = Child { low, node: OnceLock::from(Arc::new(node)), ..Child::default() };
        child.measure(layout);
        child
    }

    pub fn loaded(&self) -> Result<&Node> {
        self.node.get().map(Arc::as_ref).ok_or(NOT_LOADED)
    }

    /// Updates the count and sizes after an edit of the node.
    pub fn measure(&mut self, layout: Layout) {
        if let Some(node) = self.node.get() {
            self.count = node.count();
            self.bytes = node.bytes(layout);
            self.bytes_below = node.bytes_below();
        }
    }
}

/// A leaf, which has level 0 and elements, or a branch, which has children.
#[derive(Clone, Debug, Default)]
pub struct Node {
    pub level: u8,
    pub elements: Vec<Element>,
    pub children: Vec<Child>,
}

impl Node {
    pub fn leaf(elements: Vec<Element>) -> Node {
        Node { level: 0, elements, children: Vec::new() }
    }

    pub fn branch(level: u8, children: Vec<Child>) -> Node {
        Node { level, elements: Vec::new(), children }
    }

    pub fn count(&self) -> u64 {
        self.elements.len() as u64 + count_of(&self.children)
    }

    pub fn bytes(&self, layout: Layout) -> u64 {
        let elements: usize = self.elements.iter().map(|element| layout.element_bytes(element)).sum();
        let children: usize = self.children.iter().map(|child| layout.child_bytes(child)).sum();
        (HEADER_BYTES + elements + children) as u64
    }

    pub fn bytes_below(&self) -> u64 {
        self.children.iter().map(|child| child.bytes + child.bytes_below).sum()
    }

    /// The index of the child to which `key` belongs.
    pub fn route(&self, key: Key) -> usize {
        self.children[1..].partition_point(|child| child.low.key() <= key)
    }

    /// The index of the child that holds `rank`; the last child if none does.
    pub fn locate(&self, rank: u64) -> usize {
        let mut end = 0;
        for (index, child) in self.children.iter().enumerate() {
            end += child.count;
            if rank < end {
                return index;
            }
        }
        self.children.len() - 1
    }

    /// `id_of` gives each child's id.
    pub fn encode(&self, layout: Layout, id_of: &mut dyn FnMut(&Child) -> PageId) -> Vec<u8> {
        let mut page = Vec::with_capacity(self.bytes(layout) as usize);
        page.put_slice(&[VERSION, layout as u8, self.level]);
        for element in &self.elements {
            put_string(&mut page, &element.name);
            match layout {
                Layout::Hash | Layout::Stream => put_string(&mut page, &element.value),
                Layout::Scores | Layout::Members => page.put_f64(element.score),
                Layout::Set | Layout::List => {}
            }
        }
        for child in &self.children {
            page.put_u64(id_of(child));
            put_number(&mut page, child.count);
            put_number(&mut page, child.bytes);
            put_number(&mut page, child.bytes_below);
            if layout != Layout::List {
                page.put_u64(child.low.order);
                put_string(&mut page, &child.low.name);
            }
        }
        page
    }

    pub fn decode(layout: Layout, mut page: Bytes) -> Result<Node> {
        let Some(&[version, stored_layout, level]) = page.first_chunk::<HEADER_BYTES>() else { return Err(TRUNCATED) };
        if version != VERSION {
            return Err(Error::Corrupt("a page has an unknown version"));
        }
        page.advance(HEADER_BYTES);
        if stored_layout != layout as u8 || level > LEVEL_MAX || page.is_empty() {
            return Err(Error::Corrupt("a page has a wrong header or no content"));
        }
        let mut node = Node { level, ..Node::default() };
        let mut total = 0;
        while !page.is_empty() {
            if level == 0 {
                node.elements.push(take_element(layout, &mut page)?);
                continue;
            }
            let child = take_child(layout, &mut page)?;
            total += child.count + child.bytes + child.bytes_below;
            if child.count == 0 || total >> NUMBER_BITS != 0 {
                return Err(Error::Corrupt("a page has an impossible count"));
            }
            node.children.push(child);
        }
        let elements = node.elements.iter().map(|element| layout.key(element));
        let children = node.children.iter().map(|child| child.low.key());
        if layout != Layout::List && !elements.chain(children).is_sorted_by(|a, b| a < b) {
            return Err(Error::Corrupt("a page is out of order"));
        }
        Ok(node)
    }
}

/// The number of elements under these children.
pub fn count_of(children: &[Child]) -> u64 {
    children.iter().map(|child| child.count).sum()
}

fn take_element(layout: Layout, page: &mut Bytes) -> Result<Element> {
    let mut element = Element::named(take_string(page)?);
    match layout {
        Layout::Hash | Layout::Stream => element.value = take_string(page)?,
        Layout::Scores | Layout::Members => element.score = page.try_get_f64().map_err(|_| TRUNCATED)?,
        Layout::Set | Layout::List => {}
    }
    if element.score.is_nan() {
        return Err(Error::Corrupt("a score is not a number"));
    }
    Ok(element)
}

fn take_child(layout: Layout, page: &mut Bytes) -> Result<Child> {
    let id = page.try_get_u64().map_err(|_| TRUNCATED)?;
    let count = take_number(page)?;
    let bytes = take_number(page)?;
    let bytes_below = take_number(page)?;
    let mut low = Separator::default();
    if layout != Layout::List {
        low.order = page.try_get_u64().map_err(|_| TRUNCATED)?;
        low.name = take_string(page)?;
    }
    Ok(Child { low, count, bytes, bytes_below, id: Some(id), node: OnceLock::new() })
}

fn number_bytes(number: u64) -> usize {
    (number | 1).ilog2() as usize / 7 + 1
}

/// LEB128.
fn put_number(page: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        page.push(number as u8 | 0x80);
        number >>= 7;
    }
    page.push(number as u8);
}

fn take_number(page: &mut Bytes) -> Result<u64> {
    let mut number = 0;
    for shift in (0..NUMBER_BITS).step_by(7) {
        let byte = page.try_get_u8().map_err(|_| TRUNCATED)?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte == 0 && shift > 0 {
            break;
        }
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(Error::Corrupt("a page has a malformed number"))
}

fn string_bytes(string: &[u8]) -> usize {
    number_bytes(string.len() as u64) + string.len()
}

pub fn put_string(page: &mut Vec<u8>, string: &[u8]) {
    put_number(page, string.len() as u64);
    page.put_slice(string);
}

pub fn take_string(page: &mut Bytes) -> Result<Bytes> {
    let length = take_number(page)?;
    if length > page.len() as u64 {
        return Err(TRUNCATED);
    }
    Ok(page.split_to(length as usize))
}
