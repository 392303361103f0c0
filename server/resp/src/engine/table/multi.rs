//! `MULTI`, `EXEC`, `DISCARD` and `WATCH`.

use super::{Command, Shortcut};
use crate::{
    engine::{
        client::{Client, Queue},
        group_commit,
        pipeline::{self, Write},
        transaction::{Watch, needs_cp},
    },
    reply::{Code, ELEMENT_BYTES, Error, OK, Reply, Result},
    store::Store,
    view::can_exist,
};
use bytes::Bytes;
use kvorum_api::{Mode, ReadLevel, limits::TXN_OPERATIONS_MAX};
use kvorum_server_core::services::txn::check_count;
use std::collections::BTreeSet;

pub fn multi(client: &mut Client, _: &[Bytes]) -> Result {
    client.queue = Some(Queue::default());
    Ok(OK)
}

pub async fn discard(client: &mut Client, _: &[Bytes]) -> Result {
    client.queue.take().ok_or(Error::fixed("DISCARD without MULTI"))?;
    client.watches.clear();
    Ok(OK)
}

pub async fn exec(client: &mut Client, _: &[Bytes]) -> Result {
    let queue = client.queue.take().ok_or(Error::fixed("EXEC without MULTI"))?;
    let watches = std::mem::take(&mut client.watches);
    if queue.has_failed {
        return Err(Error::coded(Code::ExecAbort, "Transaction discarded because of previous errors."));
    }
    if let Some(tracking) = &mut client.tracking {
        for command in &queue.commands {
            tracking.note_read(client.db, command);
        }
    }
    if watches.is_empty()
        && is_large_delete(&queue.commands)
        && client.store.keyspace(client.db).await?.row.mode == Mode::Cp
    {
        let writes: Vec<Write> = queue.commands.iter().map(|command| Write::delete(&command.args[1..])).collect();
        return Ok(Reply::Array(pipeline::write(&mut client.store, client.db, &writes).await?));
    }
    group_commit::exec(client, queue.commands, watches).await
}

/// Whether the commands only delete, as when a cache is cleared by a pattern. The shards then count the keys, so the
/// node fetches no value, and a concurrent write to one of the many keys is no conflict.
fn is_large_delete(commands: &[Command]) -> bool {
    let keys: usize = commands.iter().map(|command| command.args.len() - 1).sum();
    // This count includes repeated keys. If it exceeds the limit, the ordinary path decides, which counts each key
    // once.
    keys > TXN_OPERATIONS_MAX
        && check_count(keys).is_ok()
        && commands.iter().all(|command| command.spec.shortcut == Shortcut::Delete)
}

pub async fn watch(client: &mut Client, args: &[Bytes]) -> Result {
    let db = client.db;
    let is_new = |key: &&Bytes| can_exist(key) && !client.watches.contains_key(&(db, (*key).clone()));
    // The keys are copied, so that the watches do not keep the connection's input buffer alive.
    let keys: BTreeSet<Bytes> = args[1..].iter().filter(is_new).map(|key| Bytes::copy_from_slice(key)).collect();
    let keys = Vec::from_iter(keys);
    check_count(client.watches.len() + keys.len())?;
    let (watches, reply) = match start_watches(&mut client.store, db, &keys).await {
        Ok(watches) => (watches, Ok(OK)),
        // The keys count as changed. A pipeline continues after the error, and its `EXEC` must not commit without the
        // watch.
        Err(error) if error.code == Code::TryAgain => (vec![Watch::Broken; keys.len()], Err(error)),
        Err(error) => return Err(error),
    };
    if client.watches.is_empty() {
        client.watched_bytes = 0;
    }
    client.watched_bytes += keys.iter().map(|key| ELEMENT_BYTES + key.len()).sum::<usize>();
    client.watches.extend(keys.into_iter().map(|key| (db, key)).zip(watches));
    reply
}

/// Returns one watch for each key.
async fn start_watches(store: &mut Store, db: usize, keys: &[Bytes]) -> Result<Vec<Watch>> {
    let keyspace = store.keyspace(db).await?;
    if keyspace.row.mode == Mode::Ap {
        return Err(needs_cp("WATCH", &keyspace.row.name));
    }
    let entries = store.read_each(db, keys, Some(ReadLevel::Linearizable)).await?;
    let mut absent = Vec::new();
    for (key, entry) in keys.iter().zip(&entries) {
        if entry.is_none() {
            absent.push(key.clone());
        }
    }
    let markers = if absent.is_empty() { Vec::new() } else { store.watch_absent(db, &absent).await? };
    let mut markers = markers.into_iter();
    let mut watches = Vec::with_capacity(keys.len());
    for entry in entries {
        watches.push(match entry {
            Some(entry) => Watch::Present(entry.version),
            None => markers.next().map_or(Watch::Broken, Watch::Absent),
        });
    }
    Ok(watches)
}
