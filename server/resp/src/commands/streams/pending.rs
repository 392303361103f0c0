//! The commands that acknowledge, list and claim the pending entries of a consumer group. Pure.

use super::{PENDING_ROWS_MAX, entry_reply, groups::Recipient, idle_ms, ids, no_key_or_group};
use crate::{
    commands::{elements::chunks, integer, keyword},
    parse,
    reply::{Error, REPLY_TOO_LARGE, Reply, Result, SYNTAX, shown},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::{End, Group, Pages, PendingEntry, Stream, StreamEntry, StreamId};
use std::collections::BTreeMap;

const AUTOCLAIM_COUNT_DEFAULT: usize = 100;
/// As in Valkey.
const AUTOCLAIM_COUNT_MAX: i64 = i64::MAX / 16;
/// `XAUTOCLAIM` examines this many pending entries for each that it may claim.
const EXAMINED_PER_CLAIM: usize = 10;

/// The group that follows the key.
fn group_of(stream: &Stream, pages: &mut dyn Pages, args: &[Bytes]) -> Result<Group> {
    stream.group(pages, &args[2])?.ok_or_else(|| no_key_or_group(&args[1], &args[2], ""))
}

pub fn xack(view: &mut View<'_>, args: &[Bytes]) -> Result {
    view.edit(&args[1], |stream: &mut Stream, pages| {
        if stream.group(pages, &args[2])?.is_none() {
            return Ok(Reply::Integer(0));
        }
        Ok(Reply::from(stream.acknowledge(pages, &args[2], &ids::list(&args[3..])?)?))
    })
}

pub fn xpending(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let mut rest = &args[3..];
    match rest.len() {
        0 => return view.read(&args[1], |stream: &Stream, pages| summary(stream, pages, args)),
        3..=6 => {}
        _ => return Err(SYNTAX),
    }
    let mut idle_ms_min = 0;
    if rest[0].eq_ignore_ascii_case(b"idle") {
        idle_ms_min = integer(&rest[1])?;
        rest = &rest[2..];
    }
    let [low, high, count, owner @ ..] = rest else { return Err(SYNTAX) };
    let count = integer(count)?.max(0) as usize;
    let mut range = ids::range(low, high)?;
    let owner = owner.first().map(|name| &name[..]);
    let now_ms = view.now_ms;
    view.read(&args[1], |stream: &Stream, pages| {
        group_of(stream, pages, args)?;
        let mut rows = Vec::new();
        // With `IDLE`, the search may pass any number of entries.
        for chunk in chunks(if idle_ms_min > 0 { u64::MAX } else { count as u64 }) {
            let found = stream.pending(pages, &args[2], owner, range.clone(), End::Front, chunk.end - chunk.start)?;
            let next = found.last().and_then(|last| last.id.next());
            for PendingEntry { id, consumer, delivered_ms, deliveries } in found {
                let idle = idle_ms(now_ms, delivered_ms);
                if idle >= idle_ms_min && rows.len() < count {
                    let row = vec![Reply::text(id), Reply::Bulk(consumer), Reply::Integer(idle), deliveries.into()];
                    rows.push(Reply::Array(row));
                }
            }
            if rows.len() > PENDING_ROWS_MAX {
                return Err(REPLY_TOO_LARGE);
            }
            match next {
                Some(next) if rows.len() < count => range = next..=*range.end(),
                _ => break,
            }
        }
        Ok(Reply::Array(rows))
    })
}

/// The number of pending entries, their lowest and highest id, and the number of each consumer.
fn summary(stream: &Stream, pages: &mut dyn Pages, args: &[Bytes]) -> Result {
    let group = group_of(stream, pages, args)?.name;
    let mut parts = vec![Reply::from(stream.pending_count(pages, &group)?)];
    for end in [End::Front, End::Back] {
        let outermost = stream.pending(pages, &group, None, ids::ALL, end, 1)?.pop();
        parts.push(outermost.map_or(Reply::Null, |pending| Reply::text(pending.id)));
    }
    let mut owners = Vec::new();
    for (consumer, count) in stream.consumers(pages, &group)? {
        if count > 0 {
            owners.push(Reply::Array(vec![Reply::Bulk(consumer.name), Reply::text(count)]));
        }
    }
    parts.push(if owners.is_empty() { Reply::NullArray } else { Reply::Array(owners) });
    Ok(Reply::Array(parts))
}

/// The terms on which `XCLAIM` or `XAUTOCLAIM` transfers pending entries.
struct Claim<'a> {
    recipient: Recipient<'a>,
    idle_ms_min: i64,
    delivered_ms: i64,
    /// `RETRYCOUNT`.
    deliveries: Option<u64>,
    /// `LASTID`.
    last_delivered_id: StreamId,
    /// `FORCE`: it also takes entries that are not pending.
    is_forced: bool,
    /// `JUSTID`, which counts no delivery.
    is_ids_only: bool,
}

fn claim_integer(args: &[Bytes], what: &str, argument: &[u8]) -> Result<i64> {
    parse::integer(argument)
        .ok_or_else(|| Error::new(format!("Invalid {what} argument for {}", keyword(&args[0]).to_uppercase())))
}

impl<'a> Claim<'a> {
    fn new(args: &'a [Bytes], now_ms: i64) -> Result<Self> {
        Ok(Claim {
            recipient: Recipient { group: &args[2], consumer: &args[3], now_ms },
            idle_ms_min: claim_integer(args, "min-idle-time", &args[4])?,
            delivered_ms: now_ms,
            deliveries: None,
            last_delivered_id: StreamId::MIN,
            is_forced: false,
            is_ids_only: false,
        })
    }

    /// Parses the options of `XCLAIM`, which begin at `start`.
    fn parse_options(&mut self, args: &[Bytes], start: usize) -> Result<()> {
        let now_ms = self.recipient.now_ms;
        let mut options = args[start..].iter();
        while let Some(option) = options.next() {
            let unknown = || Error::new(format!("Unrecognized XCLAIM option '{}'", shown(option)));
            let mut value = || options.next().ok_or_else(unknown);
            match keyword(option).as_str() {
                "force" => self.is_forced = true,
                "justid" => self.is_ids_only = true,
                "idle" => self.delivered_ms = now_ms.saturating_sub(claim_integer(args, "IDLE option", value()?)?),
                "time" => self.delivered_ms = claim_integer(args, "TIME option", value()?)?,
                "retrycount" => {
                    self.deliveries = u64::try_from(claim_integer(args, "RETRYCOUNT option", value()?)?).ok();
                }
                "lastid" => self.last_delivered_id = ids::exact(value()?)?,
                _ => return Err(unknown()),
            }
        }
        if !(0..=now_ms).contains(&self.delivered_ms) {
            self.delivered_ms = now_ms;
        }
        Ok(())
    }

    fn may_take(&self, old: &PendingEntry) -> bool {
        idle_ms(self.recipient.now_ms, old.delivered_ms) >= self.idle_ms_min
    }

    fn transfer(&self, id: StreamId, deliveries_before: u64) -> PendingEntry {
        let deliveries = self.deliveries.unwrap_or(deliveries_before.saturating_add(u64::from(!self.is_ids_only)));
        PendingEntry { delivered_ms: self.delivered_ms, ..self.recipient.delivery(id, deliveries) }
    }

    fn reply(&self, entry: StreamEntry) -> Reply {
        if self.is_ids_only { Reply::text(entry.id) } else { entry_reply(entry) }
    }
}

pub fn xclaim(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let now_ms = view.now_ms;
    view.edit(&args[1], |stream: &mut Stream, pages| {
        let group = group_of(stream, pages, args)?;
        let mut claim = Claim::new(args, now_ms)?;
        let wanted: Vec<StreamId> = args[5..].iter().map_while(|id| ids::exact(id).ok()).collect();
        claim.parse_options(args, 5 + wanted.len())?;
        let pending = stream.pending_many(pages, &group.name, &wanted)?;
        let entries = stream.get_many(pages, &wanted)?;
        let mut claimed: BTreeMap<StreamId, PendingEntry> = BTreeMap::new();
        let mut deleted = Vec::new();
        let mut replies = Vec::new();
        for (stored, entry) in pending.into_iter().zip(entries) {
            let Some(entry) = entry else {
                deleted.extend(stored.map(|old| old.id));
                continue;
            };
            // An id that is named twice is checked against the result of its first claim, not against the stored
            // record.
            let new = match claimed.get(&entry.id).or(stored.as_ref()) {
                Some(old) if claim.may_take(old) => claim.transfer(entry.id, old.deliveries),
                None if claim.is_forced => claim.transfer(entry.id, 1),
                _ => continue,
            };
            claimed.insert(entry.id, new);
            replies.push(claim.reply(entry));
        }
        claim.recipient.assign(stream, pages, &Vec::from_iter(claimed.into_values()))?;
        stream.acknowledge(pages, &group.name, &deleted)?;
        if claim.last_delivered_id > group.last_delivered_id {
            stream.put_group(pages, &Group { last_delivered_id: claim.last_delivered_id, ..group })?;
        }
        Ok(Reply::Array(replies))
    })
}

pub fn xautoclaim(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let mut claim = Claim::new(args, view.now_ms)?;
    let start = ids::start(&args[5])?;
    let mut count = AUTOCLAIM_COUNT_DEFAULT;
    let mut options = args[6..].iter();
    while let Some(option) = options.next() {
        match keyword(option).as_str() {
            "justid" => claim.is_ids_only = true,
            "count" => match parse::integer(options.next().ok_or(SYNTAX)?) {
                Some(number @ 1..=AUTOCLAIM_COUNT_MAX) => count = number as usize,
                _ => return Err(Error::fixed("COUNT must be > 0")),
            },
            _ => return Err(SYNTAX),
        }
    }
    view.edit(&args[1], |stream: &mut Stream, pages| {
        group_of(stream, pages, args)?;
        claim_from(stream, pages, &claim, start, count)
    })
}

/// Claims idle entries and drops the records of deleted ones, `count` in all. The reply starts with the next cursor.
fn claim_from(stream: &mut Stream, pages: &mut dyn Pages, claim: &Claim<'_>, start: StreamId, count: usize) -> Result {
    let group = claim.recipient.group;
    let examined_max = count.saturating_mul(EXAMINED_PER_CLAIM).min(PENDING_ROWS_MAX);
    let pending = stream.pending(pages, group, None, start..=StreamId::MAX, End::Front, examined_max as u64 + 1)?;
    // Only the entries up to the last possible claim are read.
    let last_claim = (0..pending.len()).filter(|index| claim.may_take(&pending[*index])).nth(count - 1);
    let end = last_claim.map_or(examined_max, |index| examined_max.min(index + 1));
    let wanted: Vec<StreamId> = pending.iter().take(end).map(|old| old.id).collect();
    let mut examined = 0_usize;
    let mut claimed = Vec::new();
    let mut deleted = Vec::new();
    let mut replies = Vec::new();
    for (old, entry) in pending.iter().zip(stream.get_many(pages, &wanted)?) {
        match entry {
            None => deleted.push(old.id),
            Some(entry) if claim.may_take(old) => {
                claimed.push(claim.transfer(old.id, old.deliveries));
                replies.push(claim.reply(entry));
            }
            Some(_) => {}
        }
        examined += 1;
        if claimed.len() + deleted.len() == count {
            break;
        }
    }
    claim.recipient.assign(stream, pages, &claimed)?;
    stream.acknowledge(pages, group, &deleted)?;
    let cursor = pending.get(examined).map_or(StreamId::MIN, |next| next.id);
    let deleted = Reply::Array(deleted.into_iter().map(Reply::text).collect());
    Ok(Reply::Array(vec![Reply::text(cursor), Reply::Array(replies), deleted]))
}
