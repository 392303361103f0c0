//! Reads the keys of a server into rows, a page of the scan at a time.
//!
//! **Invariant.** Each key of a page becomes one row or one bad row. One that has vanished is a row that has expired.

use super::{
    connection::{Connection, Server, command},
    keys::{self, Key, SizedKey, Skip},
    stream,
};
use crate::{
    commands::{
        export::spool::Spool,
        import::{
            rows::{Bad, Chunk, Row, RowCollection},
            workers::ImportContext,
        },
    },
    output::escaped,
};
use bytes::Bytes;
use kvorum_api::{collection::Kind, limits::KEY_BYTES_MAX};
use kvorum_client::collections::Element;
use redis::{Cmd, Pipeline, Value};
use std::{mem, sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::timeout};

/// Keys in a page of the scan, and elements in a part of a large collection.
pub const PAGE_ITEMS: u64 = 1_000;

/// The estimated size of one pipeline's replies. A collection above it is read in parts.
const PIPELINE_BYTES_MAX: u64 = 1 << 20;

/// A collection up to this estimated size is read with one command if it changes while it is read in parts.
const AT_ONCE_BYTES_MAX: u64 = 64 << 20;

/// The memory that an element takes here besides its bytes.
const ELEMENT_OVERHEAD_BYTES: u64 = 80;

/// The guessed size of an element, if the server does not answer `MEMORY USAGE`.
const ELEMENT_GUESS_BYTES: u64 = 1 << 10;

/// How often a key that changes is read.
const ATTEMPTS: u32 = 3;

/// Redis may close an idle connection while the lanes are busy.
const PING_INTERVAL: Duration = Duration::from_millis(500);

pub struct Copier {
    context: Arc<ImportContext>,
    chunks: mpsc::Sender<Chunk>,
    value_bytes_max: u64,
    /// Whether a large collection that keeps changing is copied as a scan finds it.
    allows_stale: bool,
    chunk: Chunk,
    /// Keys that the scans have returned.
    scanned: u64,
    /// Rows and bad rows in the chunks that were sent.
    sent: u64,
    /// The keys to read again.
    changed: Vec<Key>,
}

/// The elements of a large collection so far, and where to go on.
struct PartialRead {
    elements: Spool,
    /// `None` reads by rank.
    cursor: Option<Vec<u8>>,
}

impl Copier {
    pub fn new(
        context: Arc<ImportContext>,
        chunks: mpsc::Sender<Chunk>,
        value_bytes_max: u64,
        allows_stale: bool,
    ) -> Self {
        Copier {
            context,
            chunks,
            value_bytes_max,
            allows_stale,
            chunk: Chunk::default(),
            scanned: 0,
            sent: 0,
            changed: Vec::new(),
        }
    }

    pub async fn copy(&mut self, server: &Server) -> anyhow::Result<()> {
        let connection = &mut Connection::open(server).await?;
        let mut cursor = b"0".to_vec();
        loop {
            let reply = connection.call(redis::cmd("SCAN").arg(&cursor[..]).arg("COUNT").arg(PAGE_ITEMS)).await?;
            let (next, names) = keys::scan_page(reply).map_err(|_| connection.unexpected("SCAN"))?;
            let mut page = Vec::new();
            for name in keys::strings(names).map_err(|_| connection.unexpected("SCAN"))? {
                self.scanned += 1;
                page.push(Key { number: self.scanned, name });
            }
            self.copy_page(connection, page).await?;
            if next == b"0" {
                return self.send(connection).await;
            }
            cursor = next;
        }
    }

    async fn copy_page(&mut self, connection: &mut Connection, mut page: Vec<Key>) -> anyhow::Result<()> {
        for attempt in 0..ATTEMPTS {
            let mut group = Vec::new();
            let mut group_bytes = 0;
            for sized in self.look_up(connection, page).await? {
                if sized.kind == Some(Kind::Stream) {
                    let row = Box::pin(self.read_stream(connection, &sized)).await?;
                    self.record(connection, &sized.key, row).await?;
                    continue;
                }
                let at_once_bytes_max = if attempt == 0 { PIPELINE_BYTES_MAX } else { AT_ONCE_BYTES_MAX };
                if let Some(kind) = sized.kind.filter(|_| sized.bytes > at_once_bytes_max) {
                    let takes_changes = attempt > 0 && self.allows_stale;
                    let row = Box::pin(self.read_in_parts(connection, &sized, kind, takes_changes)).await?;
                    self.record(connection, &sized.key, row).await?;
                    continue;
                }
                if group_bytes + sized.bytes > PIPELINE_BYTES_MAX {
                    self.read_whole(connection, mem::take(&mut group)).await?;
                    group_bytes = 0;
                }
                group_bytes += sized.bytes;
                group.push(sized);
            }
            self.read_whole(connection, group).await?;
            page = mem::take(&mut self.changed);
        }
        for key in page {
            let weaker = if self.allows_stale { "" } else { ", or pass --allow-stale for a hash, set or sorted set" };
            let problem = format!("it changed each of the {ATTEMPTS} times that it was read: stop its writers{weaker}");
            self.skip(&key, Skip::Rejected(problem));
        }
        Ok(())
    }

    /// Finds the type and size of each key, and skips those that cannot be copied.
    async fn look_up(&mut self, connection: &mut Connection, page: Vec<Key>) -> anyhow::Result<Vec<SizedKey>> {
        let mut types = Pipeline::new();
        for key in &page {
            types.add_command(key.command("TYPE"));
        }
        let mut typed = Vec::new();
        let mut sizes = Pipeline::new();
        for (key, reply) in page.into_iter().zip(connection.pipeline(&types).await?) {
            match check_name(&key).and_then(|()| keys::kind_of(reply)) {
                Ok(kind) => {
                    sizes.add_command(keys::length_command(&key, kind));
                    if kind.is_some() {
                        sizes.cmd("MEMORY").arg("USAGE").arg(&key.name[..]);
                    }
                    typed.push((key, kind));
                }
                Err(skip) => self.skip(&key, skip),
            }
        }
        let mut replies = connection.pipeline(&sizes).await?.into_iter();
        let mut found = Vec::new();
        for (key, kind) in typed {
            let reply = replies.next().unwrap_or_default();
            let memory = if kind.is_some() { replies.next() } else { None };
            let Value::Int(length @ 0..) = reply else {
                self.skip(&key, Skip::of(&reply));
                continue;
            };
            let length = length as u64;
            let bytes = match memory {
                None => length,
                Some(Value::Int(bytes @ 0..)) => {
                    length.saturating_mul(ELEMENT_OVERHEAD_BYTES).saturating_add(bytes as u64)
                }
                Some(_) => length.saturating_mul(ELEMENT_GUESS_BYTES),
            };
            if kind.is_none()
                && let Err(skip) = self.check_size("its value", length)
            {
                self.skip(&key, skip);
                continue;
            }
            found.push(SizedKey { key, kind, length, bytes });
        }
        Ok(found)
    }

    fn check_size(&self, what: &str, bytes: u64) -> Result<(), Skip> {
        let max = self.value_bytes_max;
        if bytes > max {
            let fix = "raise it with `kvctl keyspace alter --value-bytes-max`";
            return Err(Skip::Rejected(format!("{what} has {bytes} bytes, and value_bytes_max is {max}: {fix}")));
        }
        Ok(())
    }

    fn elements_of(&self, kind: Kind, reply: Value) -> Result<Vec<Element>, Skip> {
        let elements = keys::elements(kind, reply)?;
        let longest = elements.iter().map(|element| element.name.len().max(element.value.len())).max();
        self.check_size("an element", longest.unwrap_or(0) as u64)?;
        Ok(elements)
    }

    /// Reads each key and its expiry under a watch of its own: one for all would not work in a cluster. The reads are
    /// not within the transaction, because Redis 7.0 refuses to queue any command once its memory is full.
    async fn read_whole(&mut self, connection: &mut Connection, group: Vec<SizedKey>) -> anyhow::Result<()> {
        let mut reads = Pipeline::new();
        for SizedKey { key, kind, .. } in &group {
            reads.add_command(key.command("WATCH")).add_command(keys::value_command(key, *kind));
            reads.add_command(key.command("PTTL")).cmd("MULTI").cmd("EXEC");
        }
        let mut replies = connection.pipeline(&reads).await?.into_iter();
        let now_ms = self.context.clock.now_ms().await?;
        let mut collections = Vec::new();
        let mut field_checks = Pipeline::new();
        for SizedKey { key, kind, .. } in group {
            let (value, expires_ms) = match value_and_expiry(replies.by_ref().take(5).collect(), now_ms) {
                Ok(read) => read,
                Err(skip) => {
                    self.skip(&key, skip);
                    continue;
                }
            };
            match (kind, value) {
                (None, Value::BulkString(value)) => {
                    self.chunk.push(Row { expires_ms, ..Row::new(key.number, key.name, value.into()) });
                }
                (None, reply) => self.skip(&key, Skip::of(&reply)),
                (Some(kind), reply) => match self.elements_of(kind, reply) {
                    Ok(elements) if elements.is_empty() => self.skip(&key, Skip::Vanished),
                    Ok(elements) => {
                        if kind == Kind::Hash {
                            field_checks.add_command(keys::field_expiry_command(&key, &elements));
                        }
                        collections.push((key, kind, elements, expires_ms));
                    }
                    Err(skip) => self.skip(&key, skip),
                },
            }
        }
        let mut replies = connection.pipeline(&field_checks).await?.into_iter();
        for (key, kind, elements, expires_ms) in collections {
            if kind == Kind::Hash
                && let Err(skip) = keys::check_field_expiry(&replies.next().unwrap_or_default())
            {
                self.skip(&key, skip);
                continue;
            }
            let mut spool = Spool::new(kind);
            spool.extend(elements)?;
            let collection = RowCollection { total: Some(spool.count()), elements: spool };
            self.chunk.push(collection_row(&key, collection, expires_ms));
        }
        self.send_if_full(connection).await
    }

    /// Reads a large collection, and learns from `WATCH` whether the parts are of one state. If they are not,
    /// `takes_changes` settles for what a scan promises, which a list does not have.
    async fn read_in_parts(
        &mut self,
        connection: &mut Connection,
        sized: &SizedKey,
        kind: Kind,
        takes_changes: bool,
    ) -> anyhow::Result<Result<Row, Skip>> {
        let key = &sized.key;
        let mut begin = Pipeline::new();
        begin.add_command(key.command("WATCH")).add_command(keys::length_command(key, Some(kind)));
        let length = match &connection.pipeline(&begin).await?[..] {
            [Value::Okay, Value::Int(length @ 0..)] => Ok(*length as u64),
            [Value::Okay, reply] | [reply, ..] => Err(Skip::of(reply)),
            [] => return Err(connection.unexpected("WATCH")),
        };
        // By rank a sorted set arrives in the order of its scores, which is faster to store.
        let is_by_rank = kind == Kind::List || (kind == Kind::SortedSet && !takes_changes);
        let mut read = PartialRead { elements: Spool::new(kind), cursor: None };
        if !is_by_rank {
            read.cursor = Some(b"0".to_vec());
        }
        let outcome = match length {
            Ok(length) => self.read_parts(connection, sized, length, &mut read).await?.map(|()| length),
            Err(skip) => Err(skip),
        };
        // This also ends the watch, which would otherwise abort the transactions of other keys.
        let mut end = Pipeline::new();
        end.add_command(key.command("PTTL")).cmd("MULTI").cmd("EXEC");
        let replies = connection.pipeline(&end).await?;
        let now_ms = self.context.clock.now_ms().await?;
        let [ttl, _, executed] = &replies[..] else { return Err(connection.unexpected("EXEC")) };
        let (length, expires_ms) = match (outcome, keys::expires_ms(ttl, now_ms)) {
            (Ok(length), Ok(expires_ms)) => (length, expires_ms),
            (Err(skip), _) | (_, Err(skip)) => return Ok(Err(skip)),
        };
        let is_unchanged = matches!(executed, Value::Array(_));
        if read.elements.count() == 0 || (!is_unchanged && (is_by_rank || !takes_changes)) {
            return Ok(Err(Skip::Changed));
        }
        let mut collection = RowCollection { elements: read.elements, total: Some(length) };
        if !is_unchanged {
            collection.total = None;
            self.context.report.warn(&format!(
                "the {kind} {} changed while it was read: the copy has every element that was there throughout, and \
                 may have or lack the others",
                escaped(&key.name)
            ));
        }
        Ok(Ok(collection_row(key, collection, expires_ms)))
    }

    async fn read_parts(
        &self,
        connection: &mut Connection,
        sized: &SizedKey,
        length: u64,
        read: &mut PartialRead,
    ) -> anyhow::Result<Result<(), Skip>> {
        let key = &sized.key;
        let kind = read.elements.kind;
        let count = part_count(sized);
        loop {
            let rank = read.elements.count();
            let part_command = match &read.cursor {
                Some(cursor) => keys::scan_command(key, kind, cursor, count),
                None => keys::range_command(key, kind, rank as i64, (rank + count - 1) as i64),
            };
            let mut reply = one_reply(connection, part_command).await?;
            if let Some(cursor) = &mut read.cursor {
                (*cursor, reply) = match keys::scan_page(reply) {
                    Ok(page) => page,
                    Err(skip) => return Ok(Err(skip)),
                };
            }
            let elements = match self.elements_of(kind, reply) {
                Ok(elements) => elements,
                Err(skip) => return Ok(Err(skip)),
            };
            if kind == Kind::Hash && !elements.is_empty() {
                let times = one_reply(connection, keys::field_expiry_command(key, &elements)).await?;
                if let Err(skip) = keys::check_field_expiry(&times) {
                    return Ok(Err(skip));
                }
            }
            let is_last = match &read.cursor {
                Some(cursor) => cursor == b"0",
                None => elements.is_empty() || rank + elements.len() as u64 >= length,
            };
            read.elements.extend(elements)?;
            if is_last {
                return Ok(Ok(()));
            }
        }
    }

    async fn read_stream(&self, connection: &mut Connection, sized: &SizedKey) -> anyhow::Result<Result<Row, Skip>> {
        let now_ms = self.context.clock.now_ms().await?;
        let read = stream::read(connection, &sized.key, part_count(sized), now_ms).await?;
        Ok(read.map(|(elements, expires_ms)| {
            collection_row(&sized.key, RowCollection { total: Some(elements.count()), elements }, expires_ms)
        }))
    }

    async fn record(&mut self, connection: &mut Connection, key: &Key, row: Result<Row, Skip>) -> anyhow::Result<()> {
        match row {
            Ok(row) => self.chunk.push(row),
            Err(skip) => self.skip(key, skip),
        }
        self.send_if_full(connection).await
    }

    fn skip(&mut self, key: &Key, skip: Skip) {
        match skip {
            Skip::Vanished => {
                self.chunk.push(Row { expires_ms: Some(0), ..Row::new(key.number, key.name.clone(), Bytes::new()) });
            }
            Skip::Changed => self.changed.push(key.clone()),
            Skip::Rejected(problem) => self.chunk.bad.push(Bad { line: key.number, problem, text: escaped(&key.name) }),
        }
    }

    async fn send_if_full(&mut self, connection: &mut Connection) -> anyhow::Result<()> {
        if self.chunk.is_full() { self.send(connection).await } else { Ok(()) }
    }

    /// Hands the chunk to the lanes, once they have room.
    async fn send(&mut self, connection: &mut Connection) -> anyhow::Result<()> {
        let mut chunk = mem::take(&mut self.chunk);
        self.sent += chunk.len() as u64;
        self.context.report.add_keys(&chunk);
        self.context.checkpointer.read(&mut chunk, self.sent, 0);
        loop {
            match timeout(PING_INTERVAL, self.chunks.reserve()).await {
                Ok(Ok(permit)) => {
                    permit.send(chunk);
                    return Ok(());
                }
                // The import has stopped, and reports why.
                Ok(Err(_)) => return Ok(()),
                Err(_) => drop(one_reply(connection, command(&["PING"])).await?),
            }
        }
    }
}

/// How many elements to read at once.
fn part_count(sized: &SizedKey) -> u64 {
    let mean_bytes = sized.bytes / sized.length.max(1);
    (PIPELINE_BYTES_MAX / mean_bytes.max(1)).clamp(1, PAGE_ITEMS)
}

fn check_name(key: &Key) -> Result<(), Skip> {
    let bytes = key.name.len();
    if bytes == 0 || bytes > KEY_BYTES_MAX {
        let problem = format!("its name has {bytes} bytes, and a key has 1 to {KEY_BYTES_MAX}: rename it");
        return Err(Skip::Rejected(problem));
    }
    Ok(())
}

/// The reply to one command, which may be its error.
pub async fn one_reply(connection: &mut Connection, command: Cmd) -> anyhow::Result<Value> {
    let mut pipeline = Pipeline::new();
    pipeline.add_command(command);
    Ok(connection.pipeline(&pipeline).await?.pop().unwrap_or_default())
}

/// Reads the replies to `WATCH`, a key's value, `PTTL`, `MULTI` and `EXEC`.
fn value_and_expiry(replies: Vec<Value>, now_ms: u64) -> Result<(Value, Option<u64>), Skip> {
    if let Some(error) = replies.iter().find(|reply| matches!(reply, Value::ServerError(_))) {
        return Err(Skip::of(error));
    }
    let Ok([_, value, ttl, _, Value::Array(_)]) = <[Value; 5]>::try_from(replies) else { return Err(Skip::Changed) };
    Ok((value, keys::expires_ms(&ttl, now_ms)?))
}

fn collection_row(key: &Key, collection: RowCollection, expires_ms: Option<u64>) -> Row {
    let row = Row::new(key.number, key.name.clone(), Bytes::new());
    Row { collection: Some(Arc::new(collection)), expires_ms, ..row }
}
