//! `MULTI`, `EXEC`, `DISCARD` and `WATCH`.

use crate::{
    resp::{
        client::{Client, Queue},
        reply::{Code, Error, OK, Reply, Result},
        transaction::{Transaction, needs_cp},
    },
    services::txn::check_count,
};
use bytes::Bytes;
use kvorum_api::{Mode, ReadLevel};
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
    client.store.caller.authorizer()?;
    if let Some(tracking) = &mut client.tracking {
        for command in &queue.commands {
            tracking.note_read(client.db, command);
        }
    }
    let transaction =
        Transaction { store: &mut client.store, db: client.db, commands: &queue.commands, watches: Some(&watches) };
    let Some(evaluation) = transaction.run().await? else { return Ok(Reply::NullArray) };
    client.db = evaluation.db;
    Ok(Reply::Array(evaluation.replies))
}

pub async fn watch(client: &mut Client, args: &[Bytes]) -> Result {
    let db = client.db;
    let keyspace = client.store.keyspace(client.db).await?;
    if keyspace.row.mode == Mode::Ap {
        return Err(needs_cp("WATCH", &keyspace.row.name));
    }
    let is_new = |key: &&Bytes| !client.watches.contains_key(&(db, (*key).clone()));
    let keys = Vec::from_iter(args[1..].iter().filter(is_new).cloned().collect::<BTreeSet<_>>());
    check_count(client.watches.len() + keys.len())?;
    let entries = client.store.read_each(db, &keys, Some(ReadLevel::Linearizable)).await?;
    for (key, entry) in keys.iter().zip(entries) {
        // A copy, which does not keep the input buffer alive.
        client.watches.insert((db, Bytes::copy_from_slice(key)), entry.map(|entry| entry.version));
    }
    Ok(OK)
}
