//! `XREAD` and `XREADGROUP`. Pure.
//!
//! **Invariant.** Each tries once, and replies with a null exactly if it could wait. The caller does the waiting.

use super::{
    entries_reply, entry_reply,
    groups::{Activity, Recipient},
    ids,
    lag::StreamExtent,
    no_key_or_group,
};
use crate::{
    commands::{Awaited, Blocking, integer, keyword, pops::timeout_of_ms},
    parse,
    reply::{Error, Reply, Result, SYNTAX},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::{End, Pages, Stream, StreamId};
use std::time::Duration;

/// The new entries of each stream that a consumer gets without `COUNT`. The others stay undelivered, as if they were
/// left to another consumer, so a group that is far behind gets its backlog in parts. Any other read is whole, or
/// fails.
const COUNT_DEFAULT: u64 = 10_000;
/// The size of such a part, if the entries are of the stream's average size.
const PART_BYTES: u64 = 4 << 20;

/// Tells `XREAD` from `XREADGROUP`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    Single,
    Group,
}

/// The arguments of either command.
pub struct StreamRead<'a> {
    pub keys: &'a [Bytes],
    /// Whether it has `BLOCK`.
    pub may_block: bool,
    /// One for each key.
    ids: &'a [Bytes],
    timeout: Option<Duration>,
    count: Option<u64>,
    /// The group and the consumer.
    names: Option<(&'a Bytes, &'a Bytes)>,
    needs_ack: bool,
}

impl<'a> StreamRead<'a> {
    pub fn parse(args: &'a [Bytes], reader: Reader) -> Result<Self> {
        let mut read = StreamRead {
            keys: &[],
            may_block: false,
            ids: &[],
            timeout: None,
            count: None,
            names: None,
            needs_ack: true,
        };
        let mut rest = &args[1..];
        let streams = loop {
            let (option, values) = rest.split_first().ok_or(SYNTAX)?;
            let option = keyword(option);
            rest = match (option.as_str(), values) {
                ("streams", [_, ..]) => break values,
                ("block", [ms, rest @ ..]) => {
                    let ms = parse::integer(ms).ok_or(Error::fixed("timeout is not an integer or out of range"))?;
                    read.timeout = timeout_of_ms(ms as f64)?;
                    read.may_block = true;
                    rest
                }
                ("count", [count, rest @ ..]) => {
                    let count = integer(count)?;
                    read.count = if count > 0 { Some(count as u64) } else { None };
                    rest
                }
                ("group", [_, _, ..]) | ("noack", _) if reader == Reader::Single => {
                    let option = option.to_uppercase();
                    return Err(Error::new(format!(
                        "The {option} option is only supported by XREADGROUP. You called XREAD instead."
                    )));
                }
                ("group", [group, consumer, rest @ ..]) => {
                    read.names = Some((group, consumer));
                    rest
                }
                ("noack", rest) => {
                    read.needs_ack = false;
                    rest
                }
                _ => return Err(SYNTAX),
            };
        };
        if !streams.len().is_multiple_of(2) {
            let name = keyword(&args[0]);
            let newest = if reader == Reader::Group { '>' } else { '$' };
            return Err(Error::new(format!(
                "Unbalanced '{name}' list of streams: for each stream key an ID or '{newest}' must be specified."
            )));
        }
        let (keys, ids) = streams.split_at(streams.len() / 2);
        Ok(StreamRead { keys, ids, ..read })
    }

    fn new_entries_max(&self, stream: &Stream) -> u64 {
        self.count.unwrap_or_else(|| {
            let entry_bytes = (stream.bytes() - stream.group_bytes()) / stream.len().max(1);
            (PART_BYTES / entry_bytes.max(1)).clamp(1, COUNT_DEFAULT)
        })
    }
}

pub fn wait(args: &[Bytes], reader: Reader) -> Result<Blocking<'_>> {
    let read = StreamRead::parse(args, reader)?;
    let awaited = match read.names {
        Some((group, _)) => Awaited::Undelivered(group),
        None => Awaited::EntryAfter(read.ids),
    };
    Ok(Blocking { keys: read.keys, timeout: read.timeout, awaited })
}

/// The id after which `XREAD` reads a key. It needs no page.
pub fn position(view: &mut View<'_>, key: &Bytes, id: &[u8]) -> Result<StreamId> {
    view.read(key, |stream: &Stream, _| position_in(stream, id))
}

fn position_in(stream: &Stream, id: &[u8]) -> Result<StreamId> {
    match id {
        b"$" => Ok(stream.header().last_id),
        b"+" => Ok(stream.header().last_id.previous().unwrap_or_default()),
        b">" => Err(Error::fixed(
            "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
        )),
        _ => ids::exact(id),
    }
}

/// Adds a stream's entries to a reply. They are charged, since a command may name one stream many times.
fn add_stream(view: &mut View<'_>, streams: &mut Vec<Reply>, key: &Bytes, entries: Reply) -> Result<()> {
    view.charge(entries.bytes())?;
    streams.extend([Reply::Bulk(key.clone()), entries]);
    Ok(())
}

fn streams_reply(streams: Vec<Reply>) -> Reply {
    if streams.is_empty() { Reply::NullArray } else { Reply::Keyed(streams) }
}

/// Runs the part of a command that uses one key; `None` if that lacks a page. The command will be repeated then, but
/// goes on to its other keys, so that the number of repetitions does not grow with the number of streams.
fn try_key<T>(view: &mut View<'_>, key: &Bytes, run: impl FnOnce(&mut View<'_>) -> Result<T>) -> Result<Option<T>> {
    let key = (view.db, key.clone());
    if view.missing_pages.contains_key(&key) {
        return Ok(None);
    }
    let result = run(view);
    if view.missing_pages.contains_key(&key) { Ok(None) } else { result.map(Some) }
}

pub fn xread(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let read = StreamRead::parse(args, Reader::Single)?;
    let mut streams = Vec::new();
    for (key, id) in read.keys.iter().zip(read.ids) {
        let entries = try_key(view, key, |view| {
            view.read(key, |stream: &Stream, pages| {
                let after = position_in(stream, id)?;
                Ok(stream.range(pages, ids::after(after), End::Front, read.count.unwrap_or(u64::MAX))?)
            })
        })?;
        if let Some(entries) = entries
            && !entries.is_empty()
        {
            add_stream(view, &mut streams, key, entries_reply(entries))?;
        }
    }
    Ok(streams_reply(streams))
}

pub fn xreadgroup(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let read = StreamRead::parse(args, Reader::Group)?;
    let (group, consumer) = read.names.ok_or(Error::fixed("Missing GROUP option for XREADGROUP"))?;
    let recipient = Recipient { group, consumer, now_ms: view.now_ms };
    // All keys are looked up first, so that they are fetched together. A row that is not fetched appears to have no
    // group, so each pass would otherwise stop at it and fetch only one more key.
    for key in read.keys {
        drop(view.len::<Stream>(key));
    }
    let mut starts = Vec::new();
    for (key, id) in read.keys.iter().zip(read.ids) {
        let has_group = try_key(view, key, |view| {
            view.read(key, |stream: &Stream, pages| Ok(stream.group(pages, group)?.is_some()))
        })?;
        if has_group == Some(false) {
            return Err(no_key_or_group(key, group, " in XREADGROUP with GROUP option"));
        }
        starts.push(history_start(id)?);
    }
    let mut streams = Vec::new();
    for (key, start) in read.keys.iter().zip(starts) {
        let entries = try_key(view, key, |view| {
            view.edit(key, |stream: &mut Stream, pages| match start {
                Some(after) => deliver_again(stream, pages, recipient, after, &read),
                None => deliver_new(stream, pages, recipient, &read),
            })
        })?;
        if let Some(entries) = entries
            && (start.is_some() || !entries.is_empty())
        {
            add_stream(view, &mut streams, key, Reply::Array(entries))?;
        }
    }
    Ok(streams_reply(streams))
}

/// The id after which a consumer reads its pending entries; `None` if it asks for new ones.
fn history_start(id: &[u8]) -> Result<Option<StreamId>> {
    match id {
        b">" => Ok(None),
        b"$" | b"+" => {
            let sign = char::from(id[0]);
            Err(Error::new(format!(
                "The {sign} ID is meaningless in the context of XREADGROUP: you want to read the history of this \
                 consumer by specifying a proper ID, or use the > ID to get new messages. The {sign} ID would just \
                 return an empty result set."
            )))
        }
        _ => ids::exact(id).map(Some),
    }
}

fn deliver_new(
    stream: &mut Stream,
    pages: &mut dyn Pages,
    recipient: Recipient<'_>,
    read: &StreamRead<'_>,
) -> Result<Vec<Reply>> {
    let mut group = stream.group(pages, recipient.group)?.expect("the group was checked");
    let entries = stream.range(pages, ids::after(group.last_delivered_id), End::Front, read.new_entries_max(stream))?;
    if entries.is_empty() {
        recipient.record(stream, pages, Activity::Idle)?;
        return Ok(Vec::new());
    }
    let extent = StreamExtent::of(stream, pages)?;
    for entry in &entries {
        extent.advance(&mut group, entry.id);
    }
    if read.needs_ack {
        let pending: Vec<_> = entries.iter().map(|entry| recipient.delivery(entry.id, 1)).collect();
        recipient.assign(stream, pages, &pending)?;
    } else {
        recipient.record(stream, pages, Activity::Seen)?;
    }
    stream.put_group(pages, &group)?;
    Ok(entries.into_iter().map(entry_reply).collect())
}

/// The consumer's pending entries. One that was deleted has no fields, and stays pending.
fn deliver_again(
    stream: &mut Stream,
    pages: &mut dyn Pages,
    recipient: Recipient<'_>,
    after: StreamId,
    read: &StreamRead<'_>,
) -> Result<Vec<Reply>> {
    let owner = Some(&recipient.consumer[..]);
    let count = read.count.unwrap_or(u64::MAX);
    let pending = stream.pending(pages, recipient.group, owner, ids::after(after), End::Front, count)?;
    let wanted: Vec<StreamId> = pending.iter().map(|old| old.id).collect();
    let mut replies = Vec::new();
    let mut delivered = Vec::new();
    for (old, entry) in pending.iter().zip(stream.get_many(pages, &wanted)?) {
        match entry {
            Some(entry) => {
                delivered.push(recipient.delivery(old.id, old.deliveries.saturating_add(1)));
                replies.push(entry_reply(entry));
            }
            None => replies.push(Reply::Array(vec![Reply::text(old.id), Reply::NullArray])),
        }
    }
    recipient.record(stream, pages, if delivered.is_empty() { Activity::Idle } else { Activity::Seen })?;
    stream.put_pending(pages, recipient.group, &delivered)?;
    Ok(replies)
}
