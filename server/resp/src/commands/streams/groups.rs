//! `XGROUP`, which manages consumer groups and their consumers, and the record of a consumer's activity. Pure.

use super::{ids, no_group, subcommand_syntax};
use crate::{
    commands::{integer, keyword},
    reply::{Code, Error, OK, Reply, Result},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::{Consumer, Group, Pages, PendingEntry, Stream, StreamId};

const NEEDS_KEY: Error = Error::fixed(
    "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to \
     create an empty stream automatically.",
);

/// A consumer that reads or claims entries.
#[derive(Clone, Copy)]
pub struct Recipient<'a> {
    pub group: &'a Bytes,
    pub consumer: &'a Bytes,
    pub now_ms: i64,
}

/// What a command has given to a consumer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    /// No entries. An existing consumer is not updated, because otherwise every poll would be a replicated write.
    Idle,
    /// Entries that the consumer owned already, or need not acknowledge.
    Seen,
    /// New pending entries.
    Active,
}

impl Recipient<'_> {
    /// Creates the consumer, or updates its times. Returns whether it is new.
    pub fn record(self, stream: &mut Stream, pages: &mut dyn Pages, activity: Activity) -> Result<bool> {
        let active_ms = match (activity, stream.consumer(pages, self.group, self.consumer)?) {
            (Activity::Idle, Some(_)) => return Ok(false),
            (Activity::Active, _) => Some(self.now_ms),
            (_, old) => old.and_then(|old| old.active_ms),
        };
        let consumer = Consumer { name: self.consumer.clone(), seen_ms: self.now_ms, active_ms };
        Ok(stream.put_consumer(pages, self.group, &consumer)?)
    }

    /// Makes the consumer the owner of pending entries.
    pub fn assign(self, stream: &mut Stream, pages: &mut dyn Pages, entries: &[PendingEntry]) -> Result<()> {
        self.record(stream, pages, if entries.is_empty() { Activity::Idle } else { Activity::Active })?;
        Ok(stream.put_pending(pages, self.group, entries)?)
    }

    /// The pending record of an entry that is delivered to the consumer now.
    pub fn delivery(self, id: StreamId, deliveries: u64) -> PendingEntry {
        PendingEntry { id, consumer: self.consumer.clone(), delivered_ms: self.now_ms, deliveries }
    }
}

/// The options of `CREATE` and `SETID`.
#[derive(Default)]
struct GroupOptions {
    makes_stream: bool,
    entries_read: Option<u64>,
}

impl GroupOptions {
    fn parse(args: &[Bytes]) -> Result<GroupOptions> {
        let mut options = GroupOptions::default();
        let mut arguments = args[5..].iter();
        while let Some(option) = arguments.next() {
            match keyword(option).as_str() {
                "mkstream" => options.makes_stream = true,
                "entriesread" => {
                    let count = integer(arguments.next().ok_or_else(|| subcommand_syntax(args))?)?;
                    if count < -1 {
                        return Err(Error::fixed("value for ENTRIESREAD must be positive or -1"));
                    }
                    options.entries_read = u64::try_from(count).ok();
                }
                _ => return Err(subcommand_syntax(args)),
            }
        }
        Ok(options)
    }
}

pub fn create(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let GroupOptions { makes_stream, entries_read } = GroupOptions::parse(args)?;
    view.edit(&args[2], |stream: &mut Stream, pages| {
        if !makes_stream && !stream.exists() {
            return Err(NEEDS_KEY);
        }
        let last_delivered_id = if args[4] == "$" { stream.header().last_id } else { ids::exact(&args[4])? };
        if stream.group(pages, &args[3])?.is_some() {
            return Err(Error::coded(Code::BusyGroup, "Consumer Group name already exists"));
        }
        stream.put_group(pages, &Group { name: args[3].clone(), last_delivered_id, entries_read })?;
        Ok(OK)
    })
}

pub fn setid(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let GroupOptions { makes_stream, entries_read } = GroupOptions::parse(args)?;
    if makes_stream {
        return Err(subcommand_syntax(args));
    }
    view.edit(&args[2], |stream: &mut Stream, pages| {
        check_group(stream, pages, args)?;
        let last_delivered_id = if args[4] == "$" { stream.header().last_id } else { ids::bound(&args[4], 0)? };
        stream.put_group(pages, &Group { name: args[3].clone(), last_delivered_id, entries_read })?;
        Ok(OK)
    })
}

pub fn destroy(view: &mut View<'_>, args: &[Bytes]) -> Result {
    view.edit(&args[2], |stream: &mut Stream, pages| {
        if !stream.exists() {
            return Err(NEEDS_KEY);
        }
        Ok(Reply::from(stream.remove_group(pages, &args[3])?))
    })
}

pub fn createconsumer(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let recipient = Recipient { group: &args[3], consumer: &args[4], now_ms: view.now_ms };
    view.edit(&args[2], |stream: &mut Stream, pages| {
        check_group(stream, pages, args)?;
        recipient.record(stream, pages, Activity::Idle).map(Reply::from)
    })
}

pub fn delconsumer(view: &mut View<'_>, args: &[Bytes]) -> Result {
    view.edit(&args[2], |stream: &mut Stream, pages| {
        check_group(stream, pages, args)?;
        Ok(Reply::from(stream.remove_consumer(pages, &args[3], &args[4])?))
    })
}

pub fn help(_: &mut View<'_>, _: &[Bytes]) -> Result {
    let lines = [
        "XGROUP manages the consumer groups of a stream.",
        "CREATE key group id|$ [MKSTREAM] [ENTRIESREAD count]: adds a group that reads after the id.",
        "SETID key group id|$ [ENTRIESREAD count]: moves a group to the id.",
        "DESTROY key group: removes a group with its consumers and pending entries.",
        "CREATECONSUMER key group consumer: adds a consumer, as its first read does.",
        "DELCONSUMER key group consumer: removes a consumer with its pending entries.",
    ];
    Ok(Reply::Array(lines.into_iter().map(Reply::Status).collect()))
}

fn check_group(stream: &Stream, pages: &mut dyn Pages, args: &[Bytes]) -> Result<()> {
    match stream.group(pages, &args[3])? {
        Some(_) => Ok(()),
        None if stream.exists() => Err(no_group(&args[2], &args[3])),
        None => Err(NEEDS_KEY),
    }
}
