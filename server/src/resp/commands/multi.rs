//! `MULTI`, `EXEC`, `DISCARD` and `WATCH`.

use super::Handler;
use crate::{
    frontend::convert::txn::check_count,
    resp::{
        client::{Client, Queue},
        reply::{Error, OK, Reply, Result},
        transaction::{Transaction, needs_cp},
    },
};
use bytes::Bytes;
use kvorum_api::Mode;
use std::collections::BTreeSet;

pub fn multi(client: &mut Client, _: &[Bytes]) -> Result {
    client.queue = Some(Queue::default());
    Ok(OK)
}

pub async fn discard(client: &mut Client, _: &[Bytes]) -> Result {
    client.queue.take().ok_or(Error::fixed("ERR", "DISCARD without MULTI"))?;
    client.watched.clear();
    Ok(OK)
}

pub async fn exec(client: &mut Client, _: &[Bytes]) -> Result {
    let queue = client.queue.take().ok_or(Error::fixed("ERR", "EXEC without MULTI"))?;
    let watched = std::mem::take(&mut client.watched);
    if queue.has_failed {
        return Err(Error::fixed("EXECABORT", "Transaction discarded because of previous errors."));
    }
    client.store.caller.session()?;
    if let Some(tracking) = &mut client.tracking {
        let reads = queue.commands.iter().filter(|(spec, _)| matches!(spec.handler, Handler::Read(_)));
        tracking.note_read(client.db, reads.flat_map(|(spec, args)| spec.keys_in(args)));
    }
    let transaction = Transaction { db: client.db, commands: &queue.commands, watched: Some(&watched) };
    let Some(evaluation) = transaction.run(&mut client.store).await? else { return Ok(Reply::NullArray) };
    client.db = evaluation.db;
    Ok(Reply::Array(evaluation.replies))
}

pub async fn watch(client: &mut Client, args: &[Bytes]) -> Result {
    let db = client.db;
    let keyspace = client.store.keyspace(client.db).await?;
    if keyspace.row.mode == Mode::Ap {
        return Err(needs_cp("WATCH", &keyspace.row.name));
    }
    let is_new = |key: &&Bytes| !client.watched.contains_key(&(db, (*key).clone()));
    let keys = Vec::from_iter(args[1..].iter().filter(is_new).cloned().collect::<BTreeSet<_>>());
    check_count(client.watched.len() + keys.len())?;
    let entries = client.store.read_each(db, &keys, true).await?;
    for (key, entry) in keys.iter().zip(entries) {
        // A copy, which does not keep the input buffer alive.
        client.watched.insert((db, Bytes::copy_from_slice(key)), entry.map(|entry| entry.version));
    }
    Ok(OK)
}
