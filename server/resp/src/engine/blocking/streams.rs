//! Fixes the position of an `XREAD` that may wait: `$` becomes the stream's last id.
//!
//! **Invariant.** Every attempt of a blocked reader reads after the same ids, so it misses no entry between two.

use crate::{
    commands::{Awaited, Blocking, streams::reads::position},
    engine::{
        group_commit::Retries,
        transaction::{fetch_each, needs_cp},
    },
    reply::{Error, Result},
    store::Store,
    view::{Entries, Key, View, can_exist},
};
use bytes::Bytes;
use kvorum_api::{Mode, ReadLevel};
use kvorum_server_core::services::txn::check_count;
use std::collections::BTreeSet;

/// Replaces each `$` in `args`, which are a copy of the arguments of `blocking`. Other commands stay as they are.
pub async fn resolve_ids(store: &mut Store, db: usize, blocking: Blocking<'_>, args: &mut [Bytes]) -> Result<()> {
    let Awaited::EntryAfter(ids) = blocking.awaited else { return Ok(()) };
    if !ids.iter().any(|id| id == "$") {
        return Ok(());
    }
    let keys: BTreeSet<Key> = blocking.keys.iter().filter(|key| can_exist(key)).map(|key| (db, key.clone())).collect();
    check_count(keys.len())?;
    let mut retries = Retries::new(store);
    let stored = loop {
        let result = Box::pin(fetch_latest(store, db, keys.clone())).await;
        if !retries.wait_after(store, result.as_ref().err()).await {
            break result?;
        }
    };
    let mut view = View::new(db, &store.numbering, store.now_ms(), &stored);
    let first_id = args.len() - ids.len();
    for (key, id) in blocking.keys.iter().zip(&mut args[first_id..]) {
        let after = position(&mut view, key, id)?;
        if *id == "$" {
            *id = after.to_string().into();
        }
    }
    Ok(())
}

async fn fetch_latest(store: &mut Store, db: usize, keys: BTreeSet<Key>) -> Result<Entries> {
    let keyspace = store.keyspace(db).await?;
    if keyspace.row.mode == Mode::Ap {
        return Err(needs_cp("XREAD", &keyspace.row.name));
    }
    fetch_each(store, keys, Some(ReadLevel::Linearizable)).await.map_err(Error::without_effect)
}
