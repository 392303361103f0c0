//! Combines consecutive pipelined commands of one kind into a run, which shares one request.
//!
//! A run holds either `GET`s, or writes that need no read first. In a CP keyspace it is atomic, so no client can see
//! its commands out of order. A run that is refused is halved until the command at fault is alone.
//!
//! **Invariant.** A run starts only after the one before it has been answered.

use super::{
    parse,
    reply::{Error, NOT_AN_INTEGER, Output, Reply, Result},
    store::{Applied, Commit, GETS_MAX, Store, key_of, level_of_deletes, only_shard},
};
use crate::frontend::router::Keyspace;
use bytes::Bytes;
use kvorum_api::{Mode, limits::TXN_OPERATIONS_MAX, proto::operation::Kind};
use std::{collections::BTreeSet, ops::Range};

const WRITE_BYTES_MAX: usize = 1 << 20;
/// A snapshot across shards is logged. It costs about as much as this many reads, one after the other.
const SEQUENTIAL_GETS_MAX: usize = 8;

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
    pub operations: Vec<Kind>,
    pub answer: Answer,
}

/// At most one of `gets` and `writes` has elements.
#[derive(Debug, Default)]
pub struct Run {
    pub gets: Vec<Bytes>,
    writes: Vec<Write>,
    operations: usize,
    bytes: usize,
}

impl Write {
    fn bytes(&self) -> usize {
        self.operations.iter().map(Kind::encoded_len).sum()
    }

    fn reply(&self, results: &[Applied]) -> Reply {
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

    pub fn takes_get(&self) -> bool {
        self.writes.is_empty() && self.gets.len() < GETS_MAX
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

    /// Runs its commands in database `db`, adds their replies to `output`, and is empty again.
    pub async fn finish(&mut self, store: &mut Store, db: usize, output: &mut Output) {
        let mut part = 0..self.gets.len() + self.writes.len();
        let mut later: Vec<Range<usize>> = Vec::new();
        loop {
            let replies = match self.writes.is_empty() {
                true => get(store, db, &self.gets[part.clone()]).await,
                false => Box::pin(write(store, db, &self.writes[part.clone()])).await,
            };
            match replies {
                Ok(replies) => replies.iter().for_each(|reply| output.reply(reply)),
                Err(error) if error.is_refusal() && part.len() > 1 => {
                    let middle = part.start + part.len() / 2;
                    later.extend([middle..part.end, part.start..middle]);
                }
                Err(error) => part.for_each(|_| output.reply(&Reply::Error(error.clone()))),
            }
            let Some(next) = later.pop() else { break };
            part = next;
        }
        self.gets.clear();
        self.writes = Vec::new();
        self.operations = 0;
        self.bytes = 0;
    }
}

async fn get(store: &mut Store, db: usize, keys: &[Bytes]) -> Result<Vec<Reply>> {
    let keyspace = store.keyspace(db).await?;
    let is_strict = store.is_strict(&keyspace);
    let entries = if keys.len() == 1 || !is_strict {
        store.read_each(db, keys, is_strict).await?
    } else if keys.len() > SEQUENTIAL_GETS_MAX || only_shard(&keyspace, keys.iter()).is_some() {
        let keys = keys.iter().map(|key| (db, key.clone())).collect();
        Box::pin(store.read_together(keys)).await?
    } else {
        let mut entries = Vec::with_capacity(keys.len());
        for key in keys.chunks(1) {
            entries.extend(store.read_each(db, key, true).await?);
        }
        entries
    };
    Ok(entries.into_iter().map(|entry| entry.map(|entry| entry.value).into()).collect())
}

/// Returns one reply for each command.
pub async fn write(store: &mut Store, db: usize, writes: &[Write]) -> Result<Vec<Reply>> {
    let keyspace = store.keyspace(db).await?;
    let operations: Vec<Kind> = writes.iter().flat_map(|write| &write.operations).cloned().collect();
    if keyspace.row.mode == Mode::Ap {
        return write_ap(store, (db, &keyspace), writes, operations).await;
    }
    check_numbers(store, db, &operations).await?;
    let commit = Commit { writes: operations.into_iter().map(|kind| (db, kind)).collect(), ..Commit::default() };
    let results = store.commit(commit).await?.expect("a run has no condition and no reservation");
    let mut rest = &results[..];
    let reply = |write: &Write| write.reply(rest.split_off(..write.operations.len()).unwrap_or_default());
    Ok(writes.iter().map(reply).collect())
}

/// Kvorum's increment also takes `007` and `-0`, which Redis refuses, so the values are read first. A conditional write
/// would be exact, but would conflict on a hot counter.
async fn check_numbers(store: &mut Store, db: usize, operations: &[Kind]) -> Result<()> {
    let counters: BTreeSet<&Bytes> =
        operations.iter().filter(|it| matches!(it, Kind::Increment(_))).map(key_of).collect();
    if counters.is_empty() {
        return Ok(());
    }
    let keys: Vec<Bytes> = counters.iter().copied().cloned().collect();
    let stored = store.read_each(db, &keys, true).await?;
    let written = operations.iter().filter_map(|operation| match operation {
        Kind::Put(put) if counters.contains(&put.key) => Some(&put.value),
        _ => None,
    });
    let mut values = stored.iter().flatten().map(|entry| &entry.value).chain(written);
    if values.all(|value| parse::integer(value).is_some()) { Ok(()) } else { Err(NOT_AN_INTEGER) }
}

async fn write_ap(
    store: &mut Store,
    (db, keyspace): (usize, &Keyspace),
    writes: &[Write],
    mut operations: Vec<Kind>,
) -> Result<Vec<Reply>> {
    if operations.iter().map(key_of).collect::<BTreeSet<_>>().len() < operations.len() {
        // Never a reply, because the keys of one command are distinct: it halves the run.
        return Err(Error::fixed("ERR", "writes to one key of an AP keyspace run one after the other"));
    }
    // An AP write cannot return what it replaced, so a delete is counted by a read before it.
    let mut counted = Vec::new();
    let mut keys = Vec::new();
    for (index, operation) in operations.iter_mut().enumerate() {
        if let Kind::Delete(delete) = operation
            && std::mem::take(&mut delete.return_previous)
        {
            counted.push(index);
            keys.push(delete.key.clone());
        }
    }
    let level = level_of_deletes(keyspace);
    let found = match store.read_each_at(db, &keys, level).await {
        // A full replica refuses read repair but takes deletes, and the count must not stop them.
        Err(error) if error.is_try_again() && level.is_some() => store.read_each_at(db, &keys, None).await?,
        found => found?,
    };
    let mut results = store.write_each(db, keyspace, &operations).await;
    for (index, entry) in counted.into_iter().zip(found) {
        results[index].iter_mut().for_each(|applied| applied.has_removed = entry.is_some());
    }
    let mut rest = &results[..];
    let reply = |write: &Write| {
        let results = rest.split_off(..write.operations.len()).unwrap_or_default();
        let has_effect = results.iter().any(|result| result.as_ref().err().is_none_or(Error::is_unknown));
        match results.iter().cloned().collect::<Result<Vec<_>>>() {
            Ok(results) => write.reply(&results),
            Err(error) => Reply::Error(if has_effect { error.into_unknown() } else { error }),
        }
    };
    Ok(writes.iter().map(reply).collect())
}
