//! Reads a stream with its consumer groups, in parts.
//!
//! **Invariant.** The last id and the groups' positions are of one moment, and the rest is read afterwards. So the
//! copy lacks only what was added, removed or acknowledged after that moment. An entry that was first delivered
//! after it is new in the copy, and not also pending.

use super::{
    connection::Connection,
    copier::{PAGE_ITEMS, one_reply},
    keys::{self, Key, Skip},
};
use crate::commands::export::{elements::from_record, spool::Spool};
use bytes::Bytes;
use kvorum_collections::{Consumer, Group, Kind, PendingEntry, StreamEntry, StreamHeader, StreamId, StreamRecord};
use redis::{Cmd, Value};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

enum Failure {
    Skip(Skip),
    Fatal(anyhow::Error),
}

impl From<Skip> for Failure {
    fn from(skip: Skip) -> Failure {
        Failure::Skip(skip)
    }
}

struct StreamReader<'a> {
    connection: &'a mut Connection,
    key: &'a Key,
    /// The entries in one part.
    count: u64,
    started: Instant,
    started_ms: u64,
    records: Spool,
}

/// Returns the stream's records and its expiry. `count` is the number of entries in a part.
pub async fn read(
    connection: &mut Connection,
    key: &Key,
    count: u64,
    now_ms: u64,
) -> anyhow::Result<Result<(Spool, Option<u64>), Skip>> {
    let records = Spool::new(Kind::Stream);
    let mut reader = StreamReader { connection, key, count, started: Instant::now(), started_ms: now_ms, records };
    match reader.read_all().await {
        Ok(expires_ms) => Ok(Ok((reader.records, expires_ms))),
        Err(Failure::Skip(skip)) => Ok(Err(skip)),
        Err(Failure::Fatal(error)) => Err(error),
    }
}

impl StreamReader<'_> {
    /// Returns the expiry.
    async fn read_all(&mut self) -> Result<Option<u64>, Failure> {
        let last_pending_ids = self.last_pending_ids().await?;
        let mut command = redis::cmd("XINFO");
        command.arg("STREAM").arg(&self.key.name[..]).arg("FULL").arg("COUNT").arg(1);
        let reply = self.call(command).await?;
        let info = items(&reply)?;
        let last_id = id(field(info, "last-generated-id"))?;
        // Redis 6 has neither of these.
        let max_deleted_id = id(field(info, "max-deleted-entry-id")).unwrap_or_default();
        let entries_added = number(field(info, "entries-added")).or_else(|_| number(field(info, "length")))?;
        self.push(StreamRecord::Header(StreamHeader { last_id, max_deleted_id, entries_added }))?;
        self.read_entries(last_id).await?;
        for group in items(field(info, "groups"))? {
            self.read_group(items(group)?, &last_pending_ids).await?;
        }
        let ttl = self.call(self.key.command("PTTL")).await?;
        Ok(keys::expires_ms(&ttl, self.now_ms())?)
    }

    /// By group. After `XGROUP SETID` or a forced claim, it may be above the group's position.
    async fn last_pending_ids(&mut self) -> Result<BTreeMap<Bytes, StreamId>, Failure> {
        let mut command = redis::cmd("XINFO");
        command.arg("GROUPS").arg(&self.key.name[..]);
        let groups = self.call(command).await?;
        let mut ids = BTreeMap::new();
        for info in items(&groups)? {
            let group = string(field(items(info)?, "name"))?;
            let mut command = self.key.command("XPENDING");
            command.arg(&group[..]);
            let summary = self.call(command).await?;
            if let [Value::Int(1..), _, last, ..] = items(&summary)? {
                ids.insert(group, id(last)?);
            }
        }
        Ok(ids)
    }

    async fn read_entries(&mut self, last_id: StreamId) -> Result<(), Failure> {
        let mut next = Some(StreamId::MIN);
        while let Some(start) = next.take().filter(|start| *start <= last_id) {
            let mut command = self.key.command("XRANGE");
            command.arg(start.to_string()).arg(last_id.to_string()).arg("COUNT").arg(self.count);
            let reply = self.call(command).await?;
            for item in items(&reply)? {
                let [entry_id, fields] = items(item)? else { return Err(Skip::of(item).into()) };
                let entry = StreamEntry { id: id(entry_id)?, fields: keys::strings(fields.clone())? };
                next = entry.id.next().filter(|next| *next > start);
                self.push(StreamRecord::Entry(entry))?;
            }
        }
        Ok(())
    }

    async fn read_group(
        &mut self,
        info: &[Value],
        last_pending_ids: &BTreeMap<Bytes, StreamId>,
    ) -> Result<(), Failure> {
        let group = string(field(info, "name"))?;
        let last_delivered_id = id(field(info, "last-delivered-id"))?;
        let entries_read = number(field(info, "entries-read")).ok();
        self.push(StreamRecord::Group(Group { name: group.clone(), last_delivered_id, entries_read }))?;
        let mut consumers = BTreeSet::new();
        for item in items(field(info, "consumers"))? {
            let info = items(item)?;
            let consumer = Consumer {
                name: string(field(info, "name"))?,
                seen_ms: number(field(info, "seen-time"))?.cast_signed(),
                active_ms: number(field(info, "active-time")).ok().map(u64::cast_signed),
            };
            consumers.insert(consumer.name.clone());
            self.push(StreamRecord::Consumer { group: group.clone(), consumer })?;
        }
        let last_id = last_delivered_id.max(last_pending_ids.get(&group).copied().unwrap_or_default());
        let mut next = Some(StreamId::MIN);
        while let Some(start) = next.take().filter(|start| *start <= last_id) {
            let mut command = self.key.command("XPENDING");
            command.arg(&group[..]).arg(start.to_string()).arg(last_id.to_string()).arg(PAGE_ITEMS);
            let reply = self.call(command).await?;
            let now_ms = self.now_ms();
            for item in items(&reply)? {
                let entry = pending_entry(item, now_ms)?;
                // A consumer may have joined and claimed it since.
                if consumers.insert(entry.consumer.clone()) {
                    let seen_ms = entry.delivered_ms;
                    let consumer = Consumer { name: entry.consumer.clone(), seen_ms, active_ms: Some(seen_ms) };
                    self.push(StreamRecord::Consumer { group: group.clone(), consumer })?;
                }
                next = entry.id.next().filter(|next| *next > start);
                self.push(StreamRecord::Pending { group: group.clone(), entry })?;
            }
        }
        Ok(())
    }

    async fn call(&mut self, command: Cmd) -> Result<Value, Failure> {
        match one_reply(self.connection, command).await.map_err(Failure::Fatal)? {
            Value::ServerError(error) if error.code() == "NOGROUP" || error.details() == Some("no such key") => {
                Err(Skip::Changed.into())
            }
            reply => Ok(reply),
        }
    }

    fn push(&mut self, record: StreamRecord) -> Result<(), Failure> {
        self.records.extend([from_record(&record)]).map_err(Failure::Fatal)
    }

    fn now_ms(&self) -> u64 {
        self.started_ms + self.started.elapsed().as_millis() as u64
    }
}

fn pending_entry(item: &Value, now_ms: u64) -> Result<PendingEntry, Skip> {
    let [entry_id, consumer, idle_ms, deliveries] = items(item)? else { return Err(Skip::of(item)) };
    Ok(PendingEntry {
        id: id(entry_id)?,
        consumer: string(consumer)?,
        delivered_ms: now_ms.saturating_sub(number(idle_ms)?).cast_signed(),
        deliveries: number(deliveries)?,
    })
}

/// Looks a name up among names and values in turn; nil if it is absent.
fn field<'a>(info: &'a [Value], name: &str) -> &'a Value {
    for pair in info.chunks(2) {
        if let [Value::BulkString(found), value] = pair
            && found == name.as_bytes()
        {
            return value;
        }
    }
    &Value::Nil
}

fn items(reply: &Value) -> Result<&[Value], Skip> {
    if let Value::Array(items) = reply { Ok(items) } else { Err(Skip::of(reply)) }
}

fn string(reply: &Value) -> Result<Bytes, Skip> {
    if let Value::BulkString(bytes) = reply { Ok(Bytes::copy_from_slice(bytes)) } else { Err(Skip::of(reply)) }
}

fn number(reply: &Value) -> Result<u64, Skip> {
    if let Value::Int(number @ 0..) = *reply { Ok(number.cast_unsigned()) } else { Err(Skip::of(reply)) }
}

fn id(reply: &Value) -> Result<StreamId, Skip> {
    String::from_utf8_lossy(&string(reply)?).parse().map_err(|_| Skip::of(reply))
}
