//! Combines consecutive pipelined commands of one kind into a run, which shares one request.
//!
//! A run holds either `GET`s, or writes that need no read first. In a CP keyspace it is atomic, so no client can see
//! its commands out of order. A run that is refused is halved until the command at fault is alone. A run of `GET`s
//! whose values turn out to be large pauses between its parts, so that their replies are sent first. A command of
//! another kind may turn a short run into a batch of `group_commit`.
//!
//! **Invariant.** A run starts only after the one before it has been answered.

use super::large_reads::heads_with_gets;
use crate::{
    parse,
    reply::{Code, Error, NOT_AN_INTEGER, Output, Reply, Result, WRONG_TYPE},
    statistics::Lookups,
    store::{Commit, GETS_MAX, Outcome, Store, WriteResult, level_of_deletes, only_shard},
    view::can_exist,
};
use bytes::Bytes;
use kvorum_api::{
    Mode, ReadLevel,
    frame::{Condition, Entry, Operation},
    limits::TXN_OPERATIONS_MAX,
};
use kvorum_server_core::frontend::{operation_bytes, router::Keyspace};
use std::{collections::BTreeSet, ops::Range};

/// Unsent replies at which a run of gets pauses.
const PAUSE_BYTES: usize = 256 << 10;
const WRITE_BYTES_MAX: usize = 1 << 20;
/// A snapshot across shards is logged. It costs about as much as this many reads, one after the other.
pub const SEQUENTIAL_GETS_MAX: usize = 8;

/// How the reply to a write follows from its results.
#[derive(Debug)]
pub enum Answer {
    Fixed(Reply),
    Sum,
    RemovedCount,
}

/// A command as unconditional operations on distinct keys.
#[derive(Debug)]
pub struct Write {
    pub operations: Vec<Operation>,
    pub answer: Answer,
}

/// At most one of `gets` and `writes` has elements.
#[derive(Debug, Default)]
pub struct Run {
    pub gets: Vec<Bytes>,
    /// Whether its first gets were answered, and the others are left.
    pub is_paused: bool,
    writes: Vec<Write>,
    operations: usize,
    bytes: usize,
}

impl Write {
    /// A `DEL` of these keys.
    pub fn delete(keys: &[Bytes]) -> Self {
        let delete =
            |key: &Bytes| Operation::Delete { key: key.clone(), condition: Condition::None, return_previous: true };
        let keys: BTreeSet<&Bytes> = keys.iter().filter(|key| can_exist(key)).collect();
        Write { operations: keys.into_iter().map(delete).collect(), answer: Answer::RemovedCount }
    }

    fn bytes(&self) -> usize {
        self.operations.iter().map(operation_bytes).sum()
    }

    fn reply(&self, results: &[WriteResult]) -> Reply {
        match &self.answer {
            Answer::Fixed(reply) => reply.clone(),
            Answer::Sum => Reply::Integer(results[0].number),
            Answer::RemovedCount => results.iter().filter(|result| result.has_removed).count().into(),
        }
    }
}

impl Run {
    pub fn is_empty(&self) -> bool {
        self.gets.is_empty() && self.writes.is_empty()
    }

    pub fn takes_get(&self, store: &Store, db: usize) -> bool {
        // A tracking connection's run cannot pause between its parts, so it takes no more gets once their values would
        // fill a batch.
        let is_too_large = store.is_tracking && store.fills_batch(db, self.gets.len());
        self.writes.is_empty() && self.gets.len() < GETS_MAX && !is_too_large
    }

    pub fn takes(&self, write: &Write) -> bool {
        self.gets.is_empty()
            && self.operations + write.operations.len() <= TXN_OPERATIONS_MAX
            && self.bytes + write.bytes() <= WRITE_BYTES_MAX
    }

    pub fn add(&mut self, write: Write) {
        self.operations += write.operations.len();
        self.bytes += write.bytes();
        self.writes.push(write);
    }

    /// Runs its commands in database `db`, adds their replies to `output`, and is empty again unless it pauses.
    pub async fn finish(&mut self, store: &mut Store, db: usize, output: &mut Output) {
        let mut part = 0..self.gets.len() + self.writes.len();
        let mut later: Vec<Range<usize>> = Vec::new();
        self.is_paused = false;
        loop {
            while self.writes.is_empty() && part.len() > 1 && store.fills_batch(db, part.len() / 2) {
                let middle = part.start + part.len() / 2;
                later.push(middle..part.end);
                part.end = middle;
            }
            let table = store.server.frontend.router.table();
            let replies = if self.writes.is_empty() {
                get(store, db, &self.gets[part.clone()]).await
            } else {
                Box::pin(write(store, db, &self.writes[part.clone()])).await
            };
            match replies {
                Ok(replies) => {
                    for reply in &replies {
                        output.reply(reply);
                    }
                }
                Err(error) if store.server.must_repeat(db, &table, &error) => continue,
                Err(error) if error.is_refusal() && part.len() > 1 => {
                    // The first get is retried alone, because its result shows how large the values are.
                    let is_first_get = self.writes.is_empty() && part.start == 0;
                    let middle = if is_first_get { 1 } else { part.start + part.len() / 2 };
                    later.extend([middle..part.end, part.start..middle]);
                }
                Err(error) => {
                    let reply = Reply::Error(error);
                    for _ in part {
                        output.reply(&reply);
                    }
                }
            }
            let Some(next) = later.pop() else { break };
            part = next;
            // A tracking connection never pauses. An invalidation that is sent during a pause would end the tracking of
            // a key before the key is read.
            if self.writes.is_empty() && part.start > 0 && output.buffer.len() > PAUSE_BYTES && !store.is_tracking {
                self.gets.drain(..part.start);
                self.is_paused = true;
                return;
            }
        }
        self.gets.clear();
        self.writes = Vec::new();
        self.operations = 0;
        self.bytes = 0;
    }
}

async fn get(store: &mut Store, db: usize, keys: &[Bytes]) -> Result<Vec<Reply>> {
    let keyspace = store.keyspace(db).await?;
    let entries = if !store.is_strict(&keyspace) {
        store.read_each(db, keys, None).await?
    } else if keys.len() == 1 {
        store.read_each(db, keys, Some(ReadLevel::Linearizable)).await?
    } else if keys.len() > SEQUENTIAL_GETS_MAX || only_shard(&keyspace, keys.iter()).is_some() {
        let keys = keys.iter().map(|key| (db, key.clone())).collect();
        Box::pin(store.read_together(keys, None)).await?
    } else {
        let mut entries = Vec::with_capacity(keys.len());
        for key in keys.chunks(1) {
            entries.extend(store.read_each(db, key, Some(ReadLevel::Linearizable)).await?);
        }
        entries
    };
    let hits = entries.iter().flatten().count();
    store.server.statistics.add_lookups(&keyspace, Lookups { hits, misses: entries.len() - hits });
    let reply = |entry: Option<Entry>| match entry {
        Some(entry) if entry.descriptor().is_some() => Reply::Error(WRONG_TYPE),
        Some(entry) => Reply::Bulk(entry.value),
        None => Reply::Null,
    };
    Ok(entries.into_iter().map(reply).collect())
}

/// Returns one reply for each command.
pub async fn write(store: &mut Store, db: usize, writes: &[Write]) -> Result<Vec<Reply>> {
    let keyspace = store.keyspace(db).await?;
    let operations: Vec<Operation> = writes.iter().flat_map(|write| &write.operations).cloned().collect();
    if operations.is_empty() {
        return Ok(writes.iter().map(|write| write.reply(&[])).collect());
    }
    if keyspace.row.mode == Mode::Ap {
        return write_ap(store, db, &keyspace, writes, operations).await;
    }
    check_numbers(store, db, &operations).await?;
    let commit = Commit { writes: operations.into_iter().map(|write| (db, write)).collect(), ..Commit::default() };
    let Outcome::Committed(results) = store.commit(commit, None).await? else {
        unreachable!("a run has no condition and no reservation")
    };
    let mut rest = &results[..];
    let reply = |write: &Write| write.reply(rest.split_off(..write.operations.len()).unwrap_or_default());
    Ok(writes.iter().map(reply).collect())
}

/// Kvorum's increment also takes `007` and `-0`, which Redis refuses, so the values are read first. A conditional write
/// would be exact, but would conflict on a hot counter.
async fn check_numbers(store: &mut Store, db: usize, operations: &[Operation]) -> Result<()> {
    let mut counters = BTreeSet::new();
    for operation in operations {
        if let Operation::Increment { key, .. } = operation {
            counters.insert(key.clone());
        }
    }
    if counters.is_empty() {
        return Ok(());
    }
    let keys: Vec<Bytes> = counters.iter().cloned().collect();
    let stored = store.read_each(db, &keys, Some(ReadLevel::Linearizable)).await?;
    if stored.iter().flatten().any(|entry| entry.descriptor().is_some()) {
        return Err(WRONG_TYPE);
    }
    let written = operations.iter().filter_map(|operation| match operation {
        Operation::Put { key, value, .. } if counters.contains(key) => Some(value),
        _ => None,
    });
    let mut values = stored.iter().flatten().map(|entry| &entry.value).chain(written);
    if values.all(|value| parse::integer(value).is_some()) { Ok(()) } else { Err(NOT_AN_INTEGER) }
}

async fn write_ap(
    store: &mut Store,
    db: usize,
    keyspace: &Keyspace,
    writes: &[Write],
    mut operations: Vec<Operation>,
) -> Result<Vec<Reply>> {
    if operations.iter().map(Operation::key).collect::<BTreeSet<_>>().len() < operations.len() {
        // This error makes the caller halve the run. It never reaches a client, because the keys of a single command
        // are distinct.
        return Err(Error::fixed("writes to one key of an AP keyspace run one after the other"));
    }
    // An AP write cannot return what it replaced, so a delete is counted by a read before it.
    let mut counted = Vec::new();
    let mut keys = Vec::new();
    for (index, operation) in operations.iter_mut().enumerate() {
        if let Operation::Delete { key, return_previous, .. } = operation
            && std::mem::take(return_previous)
        {
            counted.push(index);
            keys.push(key.clone());
        }
    }
    let level = level_of_deletes(keyspace);
    let found = match heads_with_gets(store, db, &keys, level).await {
        // A replica with a full disk refuses read repair but accepts deletes. The read is repeated at `session`, so
        // that counting the keys does not prevent their deletion.
        Err(error) if error.code == Code::TryAgain && level.is_some() => {
            heads_with_gets(store, db, &keys, Some(ReadLevel::Session)).await?
        }
        found => found?,
    };
    let mut results = store.write_each(keyspace, &operations).await;
    for (index, entry) in counted.into_iter().zip(found) {
        if let Ok(result) = &mut results[index] {
            result.has_removed = entry.is_some();
        }
    }
    let mut rest = &results[..];
    let reply = |write: &Write| match all_or_error(rest.split_off(..write.operations.len()).unwrap_or_default()) {
        Ok(results) => write.reply(&results),
        Err(error) => Reply::Error(error),
    };
    Ok(writes.iter().map(reply).collect())
}

/// The results of a command whose operations succeed or fail one by one.
pub fn all_or_error(results: &[Result<WriteResult>]) -> Result<Vec<WriteResult>> {
    let is_without_effect = |result: &Result<WriteResult>| matches!(result, Err(error) if error.code != Code::Unknown);
    match results.iter().cloned().collect::<Result<Vec<_>>>() {
        Err(error) if !results.iter().all(is_without_effect) => Err(error.after_a_write()),
        all => all,
    }
}
