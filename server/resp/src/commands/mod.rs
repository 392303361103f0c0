//! What the commands on data do, as pure functions over a view. `engine::table` gives them their names.

pub mod bits;
mod doubles;
pub mod element_scan;
mod elements;
pub mod expiry;
pub mod hashes;
pub mod keys;
pub mod lists;
pub mod numbers;
pub mod pops;
pub mod random;
pub mod ranges;
pub mod scan_options;
pub mod set_algebra;
pub mod sets;
pub mod sort;
pub mod sorted_sets;
pub mod streams;
pub mod strings;

use super::{
    parse,
    reply::{NOT_AN_INTEGER, Result, shown},
};
use bytes::Bytes;
use std::time::Duration;

/// Tells a command from its variant that ends in `_RO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    ReadWrite,
    ReadOnly,
}

/// What a blocking command waits for.
#[derive(Clone, Copy, Debug)]
pub struct Blocking<'a> {
    /// The keys that it pops or reads from.
    pub keys: &'a [Bytes],
    /// `None` is for ever.
    pub timeout: Option<Duration>,
    pub awaited: Awaited<'a>,
}

/// What one of its keys must hold to end a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited<'a> {
    Element,
    /// A stream entry above an id. There is one id for each key, and they are the command's last arguments.
    EntryAfter(&'a [Bytes]),
    /// A stream entry that this consumer group has not read.
    Undelivered(&'a Bytes),
}

/// A command's name or an option, in lower case.
pub fn keyword(argument: &Bytes) -> String {
    shown(argument).to_ascii_lowercase()
}

pub fn integer(argument: &Bytes) -> Result<i64> {
    parse::integer(argument).ok_or(NOT_AN_INTEGER)
}
