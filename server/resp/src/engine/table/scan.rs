//! The commands that walk a keyspace: `SCAN`, `KEYS`, `DBSIZE`, `RANDOMKEY` and `FLUSHDB`.
//!
//! **Invariant.** A complete iteration returns every key that existed throughout it.

use crate::{
    commands::{
        keys::type_name,
        keyword,
        scan_options::{Options, check_pattern, parse_cursor},
    },
    cursors::cursor_of,
    databases::{UNASSIGNED, check_assigned},
    engine::{
        client::Client,
        pipeline::{self, Answer, Write},
    },
    glob,
    reply::{Code, ELEMENT_BYTES, Error, OK, REPLY_BYTES_MAX, Reply, Result, SYNTAX},
    store::{Store, level_of_deletes, shard_of},
};
use bytes::Bytes;
use futures::StreamExt as _;
use kvorum_api::{
    Mode, Permission, ReadLevel,
    frame::{Condition, Operation},
    limits::TXN_OPERATIONS_MAX,
    proto,
};
use kvorum_server_core::{
    access::Need,
    error::Reason,
    frontend::{KeyRange, ScanRequest, router::Keyspace},
    services::{self, scan::ScanStream},
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::task::coop::consume_budget;

const RANDOM_KEY_CANDIDATES: u64 = 1_000;

/// How long the flush of an AP keyspace waits for the newest cluster map.
const AP_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The keys of one scan.
struct Keys {
    pages: ScanStream,
    page: std::vec::IntoIter<proto::Entry>,
    keyspace: Arc<Keyspace>,
    wanted_type: Option<&'static str>,
    /// The number of rows read, and the key of the last one. Both include rows that the type filter left out.
    rows: u64,
    last: Bytes,
}

impl Keys {
    /// Scans the rows of `request` that could match `pattern`.
    async fn open(store: &Store, db: usize, pattern: &[u8], request: ScanRequest) -> Result<Self> {
        Keys::open_typed(store, db, pattern, request, None).await
    }

    /// As `open`, for the keys of one type. The scan then fetches values, because a keys-only scan does not show types.
    async fn open_typed(
        store: &Store,
        db: usize,
        pattern: &[u8],
        request: ScanRequest,
        wanted_type: Option<&'static str>,
    ) -> Result<Self> {
        check_pattern(pattern)?;
        let frontend = &store.server.frontend;
        let range = KeyRange::of_prefix(glob::literal_prefix(pattern).into());
        let mut request = ScanRequest { range, keys_only: wanted_type.is_none(), full_scan: true, ..request };
        let level = request.level;
        loop {
            let keyspace = store.keyspace(db).await?;
            request.level = level.or(store.session.former_level(&keyspace).map(|former| former.level));
            request.header = store.session.header(&keyspace);
            let pages = services::scan::open(frontend, &store.caller, request.clone()).await;
            // If a conversion replaced the keyspace meanwhile, the scan is opened again, because its request carried a
            // session token of the old keyspace.
            if frontend.successor_of(&keyspace).is_none() {
                let pages = pages?;
                return Ok(Keys {
                    pages,
                    page: Vec::new().into_iter(),
                    keyspace,
                    wanted_type,
                    rows: 0,
                    last: Bytes::new(),
                });
            }
        }
    }

    async fn next(&mut self, store: &mut Store) -> Result<Option<Bytes>> {
        loop {
            consume_budget().await;
            let Some(entry) = self.page.next() else {
                let Some(page) = self.pages.next().await else { return Ok(None) };
                let page = page?;
                store.session.observe(&self.keyspace, page.receipt.as_ref());
                self.page = page.entries.into_iter();
                continue;
            };
            self.rows += 1;
            let kind = entry.descriptor().map(|descriptor| descriptor.kind);
            let is_wanted = self.wanted_type.is_none_or(|wanted| wanted == type_name(kind));
            self.last = entry.key;
            if is_wanted {
                return Ok(Some(self.last.clone()));
            }
        }
    }

    async fn matching(&mut self, store: &mut Store, pattern: &[u8]) -> Result<Vec<Reply>> {
        let mut keys = Vec::new();
        let mut bytes = 0;
        while let Some(key) = self.next(store).await? {
            if glob::matches(pattern, &key) {
                bytes += ELEMENT_BYTES + key.len();
                keys.push(Reply::Bulk(Bytes::copy_from_slice(&key)));
            }
            if bytes > REPLY_BYTES_MAX {
                return Err(Error::fixed("the reply would exceed 64 MiB: use SCAN"));
            }
        }
        Ok(keys)
    }
}

pub async fn scan(client: &mut Client, args: &[Bytes]) -> Result {
    let cursor = parse_cursor(&args[1])?;
    let Options { pattern, count, wanted_type, .. } = Options::parse(&args[0], &args[2..])?;
    let store = &mut client.store;
    let mut after = key_of_cursor(store, client.db, pattern, cursor).await?;
    let mut keys = loop {
        let request = ScanRequest { after: after.clone(), limit: count, per_shard: true, ..ScanRequest::default() };
        let keys = Keys::open_typed(store, client.db, pattern, request, wanted_type).await?;
        if after.is_empty() || cursor_of(&after, keys.keyspace.converted_id()) == cursor {
            break keys;
        }
        // The cursor is from before a conversion, which may have changed the order of keys, so the scan starts again.
        after.clear();
    };
    let found = keys.matching(store, pattern).await?;
    let next =
        if keys.rows == count { store.server.cursors.insert(&keys.last, keys.keyspace.converted_id()) } else { 0 };
    Ok(Reply::Array(vec![Reply::text(next), Reply::Array(found)]))
}

/// The key after which a scan continues; empty for the start. If no node remembers the cursor and its key is gone, the
/// scan starts again, which is allowed because `SCAN` may repeat keys.
async fn key_of_cursor(store: &mut Store, db: usize, pattern: &[u8], cursor: u64) -> Result<Bytes> {
    if cursor == 0 {
        return Ok(Bytes::new());
    }
    if let Some(key) = store.server.cursors.find(&store.server.frontend, cursor).await {
        return Ok(key);
    }
    let mut keys = Keys::open(store, db, pattern, ScanRequest { per_shard: true, ..ScanRequest::default() }).await?;
    while let Some(key) = keys.next(store).await? {
        if cursor_of(&key, keys.keyspace.converted_id()) == cursor {
            return Ok(key);
        }
    }
    Ok(Bytes::new())
}

pub async fn keys(client: &mut Client, args: &[Bytes]) -> Result {
    let mut keys = Keys::open(&client.store, client.db, &args[1], ScanRequest::default()).await?;
    keys.matching(&mut client.store, &args[1]).await.map(Reply::Array)
}

pub async fn dbsize(client: &mut Client, _: &[Bytes]) -> Result {
    let mut keys = Keys::open(&client.store, client.db, b"*", ScanRequest::default()).await?;
    let mut count = 0;
    while keys.next(&mut client.store).await?.is_some() {
        count += 1;
    }
    Ok(Reply::Integer(count))
}

pub async fn randomkey(client: &mut Client, _: &[Bytes]) -> Result {
    let request = ScanRequest { limit: RANDOM_KEY_CANDIDATES, per_shard: true, ..ScanRequest::default() };
    let mut keys = Keys::open(&client.store, client.db, b"*", request).await?;
    let candidates = keys.matching(&mut client.store, b"*").await?;
    let index = client.store.server.random() as usize % candidates.len().max(1);
    Ok(candidates.into_iter().nth(index).unwrap_or(Reply::Null))
}

/// Which databases a flush empties.
#[derive(Clone, Copy)]
pub enum Flush {
    Selected,
    All,
}

/// `FLUSHDB` and `FLUSHALL`. Both delete key by key, and finish before they reply.
pub async fn flush(client: &mut Client, args: &[Bytes], scope: Flush) -> Result {
    if args.len() > 2 || args.get(1).is_some_and(|mode| !matches!(keyword(mode).as_str(), "sync" | "async")) {
        return Err(SYNTAX);
    }
    let store = &mut client.store;
    let databases = match scope {
        Flush::Selected => BTreeSet::from([client.db]),
        Flush::All => existing_databases(store).await?,
    };
    for db in &databases {
        check_assigned(*db)?;
        for action in [Permission::Read, Permission::Write] {
            store.caller.authorizer()?.require(Need::keyspace(action, &store.server.databases[*db]))?;
        }
        confirm_number(store, *db).await?;
    }
    let mut has_deleted = false;
    for db in databases {
        match delete_all(store, db, &mut has_deleted).await {
            Err(error) if has_deleted => return Err(error.after_a_write()),
            deleted => deleted?,
        }
    }
    Ok(OK)
}

/// Refuses a database whose number has moved to another keyspace while this node's map was behind. An AP keyspace needs
/// no majority, so without one the known numbers hold for it.
async fn confirm_number(store: &mut Store, db: usize) -> Result<()> {
    let is_cp = store.keyspace(db).await?.row.mode == Mode::Cp;
    let node = &store.server.frontend.node;
    let time_limit = if is_cp { store.timeout() } else { AP_CONFIRMATION_TIMEOUT };
    let is_confirmed = Box::pin(node.catch_up_with_map(time_limit)).await.is_ok();
    let map = node.map();
    let name = store.server.databases[db].as_str();
    let has_moved = |number: usize| {
        map.redis_databases.get(&(number as u32)).is_some_and(|present| present.as_deref() != Some(name))
    };
    if (is_cp && !is_confirmed) || store.numbering.all().any(|(number, other)| other == db && has_moved(number)) {
        return Err(Error::coded(Code::TryAgain, "cannot confirm which keyspace this database is"));
    }
    Ok(())
}

/// Leaves out the numbers without a keyspace, and those whose keyspace was dropped or is not created yet.
async fn existing_databases(store: &Store) -> Result<BTreeSet<usize>> {
    let server = &store.server;
    let mut databases = BTreeSet::new();
    for (_, db) in store.numbering.all().filter(|(_, db)| *db != UNASSIGNED) {
        check_assigned(db)?;
        store.caller.authorizer()?.require_visible(&server.databases[db])?;
        if !server.frontend.keyspace(&server.databases[db]).await.is_err_and(|it| it.is(&Reason::UnknownKeyspace)) {
            databases.insert(db);
        }
    }
    Ok(databases)
}

async fn delete_all(store: &mut Store, db: usize, has_deleted: &mut bool) -> Result<()> {
    let keyspace = store.keyspace(db).await?;
    let level = level_of_deletes(&keyspace);
    let weaker = match level {
        Some(ReadLevel::All) => ReadLevel::Quorum,
        Some(ReadLevel::Quorum) => ReadLevel::One,
        _ => return delete_found(store, db, level, has_deleted).await,
    };
    match delete_found(store, db, level, has_deleted).await {
        Err(error) if error.code == Code::TryAgain => {}
        outcome => return outcome,
    }
    // A replica with a full disk refuses the read repair of a value, but not of a tombstone. So the keys that a weaker
    // scan finds are deleted first. The scan at `level` can then succeed, and only that scan proves that the keyspace
    // is empty.
    delete_found(store, db, Some(weaker), has_deleted).await?;
    delete_found(store, db, level, has_deleted).await
}

/// Deletes the keys that a scan at `level` finds.
async fn delete_found(store: &mut Store, db: usize, level: Option<ReadLevel>, has_deleted: &mut bool) -> Result<()> {
    let keyspace = store.keyspace(db).await?;
    // A snapshot would be refused on a full disk, which a flush must be able to empty.
    let mut keys =
        Keys::open(store, db, b"*", ScanRequest { level, per_shard: true, ..ScanRequest::default() }).await?;
    let mut next = keys.next(store).await?;
    while let Some(shard) = next.as_ref().map(|key| shard_of(&keyspace, key)) {
        // Within one shard, a batch needs no transaction.
        let mut operations = Vec::new();
        while operations.len() < TXN_OPERATIONS_MAX
            && let Some(key) = next.take_if(|key| shard_of(&keyspace, key) == shard)
        {
            operations.push(Operation::Delete { key, condition: Condition::None, return_previous: false });
            next = keys.next(store).await?;
        }
        let write = Write { operations, answer: Answer::Fixed(OK) };
        if let Some(Reply::Error(error)) = pipeline::write(store, db, &[write]).await?.pop() {
            return Err(error);
        }
        *has_deleted = true;
    }
    Ok(())
}
