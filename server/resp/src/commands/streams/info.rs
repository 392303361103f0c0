//! `XINFO`, which describes a stream, its consumer groups and their consumers. Pure.

use super::{
    PENDING_ROWS_MAX, entries_reply, entry_reply, idle_ms, ids, lag::StreamExtent, no_group, subcommand_syntax,
};
use crate::{
    commands::{integer, keys::NO_SUCH_KEY, keyword},
    reply::{REPLY_TOO_LARGE, Reply, Result},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::{End, Group, GroupInfo, Pages, PendingEntry, Stream};

/// The length of each list in the reply to `FULL`.
const COUNT_DEFAULT: u64 = 10;

fn read_existing(view: &mut View<'_>, key: &Bytes, read: impl FnOnce(&Stream, &mut dyn Pages) -> Result) -> Result {
    view.read(key, |stream: &Stream, pages| if stream.exists() { read(stream, pages) } else { Err(NO_SUCH_KEY) })
}

fn progress(extent: &StreamExtent, group: &Group) -> [(&'static str, Reply); 3] {
    [
        ("last-delivered-id", Reply::text(group.last_delivered_id)),
        ("entries-read", group.entries_read.map_or(Reply::Null, Reply::from)),
        ("lag", extent.lag(group).map_or(Reply::Null, Reply::Integer)),
    ]
}

pub fn of_groups(view: &mut View<'_>, args: &[Bytes]) -> Result {
    read_existing(view, &args[2], |stream, pages| {
        let extent = StreamExtent::of(stream, pages)?;
        let mut rows = Vec::new();
        for GroupInfo { group, consumers, pending } in stream.groups(pages)? {
            let fields = [
                ("name", Reply::Bulk(group.name.clone())),
                ("consumers", Reply::from(consumers)),
                ("pending", Reply::from(pending)),
            ];
            rows.push(Reply::map(fields.into_iter().chain(progress(&extent, &group))));
        }
        Ok(Reply::Array(rows))
    })
}

pub fn of_consumers(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let now_ms = view.now_ms;
    read_existing(view, &args[2], |stream, pages| {
        if stream.group(pages, &args[3])?.is_none() {
            return Err(no_group(&args[2], &args[3]));
        }
        let mut rows = Vec::new();
        for (consumer, pending) in stream.consumers(pages, &args[3])? {
            rows.push(Reply::map([
                ("name", Reply::Bulk(consumer.name)),
                ("pending", Reply::from(pending)),
                ("idle", Reply::Integer(idle_ms(now_ms, consumer.seen_ms))),
                ("inactive", Reply::Integer(consumer.active_ms.map_or(-1, |active_ms| idle_ms(now_ms, active_ms)))),
            ]));
        }
        Ok(Reply::Array(rows))
    })
}

/// The count of `FULL`; `None` without that option.
fn full_count(args: &[Bytes]) -> Result<Option<u64>> {
    match &args[3..] {
        [] => Ok(None),
        [full] if keyword(full) == "full" => Ok(Some(COUNT_DEFAULT)),
        [full, option, count] if keyword(full) == "full" && keyword(option) == "count" => match integer(count)? {
            0 => Ok(Some(u64::MAX)),
            count => Ok(Some(u64::try_from(count).unwrap_or(COUNT_DEFAULT))),
        },
        _ => Err(subcommand_syntax(args)),
    }
}

pub fn of_stream(view: &mut View<'_>, args: &[Bytes]) -> Result {
    read_existing(view, &args[2], |stream, pages| {
        let count = full_count(args)?;
        let header = stream.header();
        let extent = StreamExtent::of(stream, pages)?;
        let mut fields = vec![
            ("length", Reply::from(stream.len())),
            // There is no radix tree, but clients expect these fields.
            ("radix-tree-keys", Reply::Integer(0)),
            ("radix-tree-nodes", Reply::Integer(0)),
            ("last-generated-id", Reply::text(header.last_id)),
            ("max-deleted-entry-id", Reply::text(header.max_deleted_id)),
            ("entries-added", Reply::from(header.entries_added)),
            ("recorded-first-entry-id", Reply::text(extent.first_id.unwrap_or_default())),
        ];
        if let Some(count) = count {
            fields.push(("entries", entries_reply(stream.range(pages, ids::ALL, End::Front, count)?)));
            let mut groups = Vec::new();
            let infos = stream.groups(pages)?;
            if infos.iter().map(|info| info.pending.min(count)).sum::<u64>() > PENDING_ROWS_MAX as u64 {
                return Err(REPLY_TOO_LARGE);
            }
            for info in infos {
                groups.push(full_group(stream, pages, &extent, &info, count)?);
            }
            fields.push(("groups", Reply::Array(groups)));
        } else {
            fields.push(("groups", Reply::from(stream.group_count(pages)?)));
            for (name, end) in [("first-entry", End::Front), ("last-entry", End::Back)] {
                fields.push((name, stream.range(pages, ids::ALL, end, 1)?.pop().map_or(Reply::Null, entry_reply)));
            }
        }
        Ok(Reply::map(fields))
    })
}

fn full_group(stream: &Stream, pages: &mut dyn Pages, extent: &StreamExtent, info: &GroupInfo, count: u64) -> Result {
    let group = &info.group.name;
    let mut consumers = Vec::new();
    for (consumer, pending_count) in stream.consumers(pages, group)? {
        let pending = pending_rows(stream, pages, group, Some(&consumer.name[..]), count)?;
        consumers.push(Reply::map([
            ("name", Reply::Bulk(consumer.name)),
            ("seen-time", Reply::Integer(consumer.seen_ms)),
            ("active-time", Reply::Integer(consumer.active_ms.unwrap_or(-1))),
            ("pel-count", Reply::from(pending_count)),
            ("pending", pending),
        ]));
    }
    let mut fields = vec![("name", Reply::Bulk(group.clone()))];
    fields.extend(progress(extent, &info.group));
    fields.extend([
        ("pel-count", Reply::from(info.pending)),
        ("pending", pending_rows(stream, pages, group, None, count)?),
        ("consumers", Reply::Array(consumers)),
    ]);
    Ok(Reply::map(fields))
}

/// The first pending entries of one consumer, or those of the group, each with its consumer.
fn pending_rows(stream: &Stream, pages: &mut dyn Pages, group: &[u8], owner: Option<&[u8]>, count: u64) -> Result {
    let pending = stream.pending(pages, group, owner, ids::ALL, End::Front, count)?;
    let mut rows = Vec::new();
    for PendingEntry { id, consumer, delivered_ms, deliveries } in pending {
        let mut row = vec![Reply::text(id), Reply::Integer(delivered_ms), Reply::from(deliveries)];
        if owner.is_none() {
            row.insert(1, Reply::Bulk(consumer));
        }
        rows.push(Reply::Array(row));
    }
    Ok(Reply::Array(rows))
}

pub fn help(_: &mut View<'_>, _: &[Bytes]) -> Result {
    let lines = [
        "XINFO describes a stream.",
        "STREAM key [FULL [COUNT count]]: its length and ids; with FULL, its first entries and all groups.",
        "GROUPS key: the position, lag and pending entries of each consumer group.",
        "CONSUMERS key group: the pending entries and idle time of each consumer.",
    ];
    Ok(Reply::Array(lines.into_iter().map(Reply::Status).collect()))
}
