//! One connection's reads and writes: finds the keyspaces of databases, and chooses the call that serves a command.

use super::{
    Server,
    databases::{Databases, Numbering, check_assigned},
    reply::{Code, Error, NOT_AN_INTEGER, OVERFLOW, REPLY_BYTES_MAX, REPLY_TOO_LARGE, Result},
    view::Key,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{
    Effect, MergeRule, Mode, ReadLevel, ShardId, Version, WriteAck,
    frame::{Condition, Entry, Operation},
    limits::{BATCH_OPERATIONS_MAX, TXN_OPERATIONS_MAX},
    proto::{self, operation_result::Status},
};
use kvorum_consensus::txn::{Note, yield_if_large};
use kvorum_server_core::{
    access::Caller,
    error::Reason,
    frontend::{
        WriteReply,
        convert::{from_proto, to_proto},
        router::Keyspace,
        zone::is_zonal,
    },
    services::{
        outcome::OutcomeWait,
        session::Session,
        txn::{CollectionWrite, Step, TxnCall, TxnOperation, TxnRequest},
    },
    tls::ClientConnection,
};
use kvorum_storage::planted;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// Keys that are read at once, which bounds the values in memory.
pub const GETS_MAX: usize = 64;
/// Writes to an AP keyspace that one connection has in flight.
const AP_WRITES_MAX: usize = 128;
const OWN_VERSIONS_MAX: usize = 1_024;

/// A change of a key, as it is announced to tracking and blocked clients.
#[derive(Clone, Debug)]
pub struct Change {
    pub key: Bytes,
    /// The version of the write; `None` for an expiry, and for a write whose outcome is unknown.
    pub version: Option<Version>,
}

/// What one operation did.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteResult {
    /// The sum, for an increment.
    pub number: i64,
    /// For a delete that asks for the previous entry: whether there was one.
    pub has_removed: bool,
    /// The version of its transaction, if it was part of one.
    pub commit: Option<Version>,
}

/// Writes to CP keyspaces that are applied together or not at all.
#[derive(Debug, Default)]
pub struct Commit {
    /// The writes, each with its database.
    pub writes: Vec<(usize, Operation)>,
    pub collections: Vec<(usize, CollectionWrite)>,
    /// Conditions on keys, which are checked before any of the writes is applied.
    pub checks: Vec<(Key, Condition)>,
    /// [`Step::CheckRange`]s, with their databases.
    pub range_checks: Vec<(usize, Step)>,
    /// Absent keys that must not have been written since [`Store::watch_absent`].
    pub watches: Vec<(Key, Version)>,
    /// Absent keys whose delete stands for a put and a delete, which their watchers must notice.
    pub discarded: Vec<Key>,
    /// The replies to forwarded batches.
    pub notes: Vec<(usize, Arc<Note>)>,
    pub reservation: Option<Bytes>,
    /// Whether the commit serves blocking pops. If it meets the pause of a conversion, it then fails as a conflict
    /// instead of running afterwards, because the clients of the pops may have left meanwhile.
    pub has_pops: bool,
}

impl Commit {
    /// The index of the first write among the operations of [`Commit::to_request`].
    fn first_write(&self) -> usize {
        self.watches.len() + self.range_checks.len() + self.checks.len()
    }

    /// The same for the first note.
    fn first_note(&self) -> usize {
        self.first_write() + self.writes.len() + self.collections.len() + self.discarded.len()
    }

    fn to_request(&self, databases: &Databases) -> TxnRequest {
        let mut operations = Vec::with_capacity(self.first_note() + self.notes.len());
        let mut add = |db: &usize, step: Step| operations.push(operation_in(databases, *db, step));
        // The watches and checks come first, because a step sees the writes of those before it.
        for ((db, key), marker) in &self.watches {
            add(db, Step::CheckWatch { key: key.clone(), marker: *marker });
        }
        for (db, check) in &self.range_checks {
            add(db, check.clone());
        }
        for ((db, key), condition) in &self.checks {
            add(db, Step::Check { key: key.clone(), condition: condition.clone() });
        }
        for (db, operation) in &self.writes {
            add(db, Step::Write { operation: operation.clone(), lease: None });
        }
        for (db, write) in &self.collections {
            add(db, Step::PutCollection(Box::new(write.clone())));
        }
        for (db, key) in &self.discarded {
            add(db, Step::BreakWatches(key.clone()));
        }
        for (db, note) in &self.notes {
            add(db, Step::Note(note.clone()));
        }
        TxnRequest {
            operations,
            reservation: self.reservation.clone(),
            omits_deleted_values: true,
            conflicts_with_pause: self.has_pops,
            ..TxnRequest::default()
        }
    }
}

fn operation_in(databases: &Databases, db: usize, step: Step) -> TxnOperation {
    TxnOperation { keyspace: databases[db].clone(), step }
}

pub enum Outcome {
    /// One result for each write.
    Committed(Vec<WriteResult>),
    /// A condition failed, or the reservation was lost.
    Conflict,
    /// One of the commit's `watches` failed.
    WatchBroken,
    /// The request id of the note with this index is used, or has expired.
    NoteRefused(usize),
}

/// A key that a commit writes, as tracking connections must learn of it.
struct Target {
    db: usize,
    key: Bytes,
    /// Whether the result of a transaction shows if the key was left as it was.
    is_counted_delete: bool,
}

pub struct Store {
    pub server: Arc<Server>,
    pub link: ClientConnection,
    pub caller: Caller,
    pub session: Session,
    /// What the numbers in its commands select. It changes only between two turns of the connection.
    pub numbering: Arc<Numbering>,
    /// Whether reads are linearizable whatever their keyspace's default.
    pub is_tracking: bool,
    /// Whether `CLIENT NO-TOUCH` is on.
    pub is_no_touch: bool,
    /// The versions of the connection's latest writes, while `CLIENT TRACKING` has `NOLOOP`.
    pub own_versions: Option<BTreeSet<Version>>,
}

pub fn shard_of(keyspace: &Keyspace, key: &Bytes) -> ShardId {
    match keyspace.shards() {
        [only] => only.row.shard,
        _ => keyspace.shard_of_key(key),
    }
}

/// The level of a read that finds what to delete: as strong as the deletes. `None` for the keyspace's own level.
pub fn level_of_deletes(keyspace: &Keyspace) -> Option<ReadLevel> {
    let row = &keyspace.row;
    match (row.mode, row.write_ack, row.read_level) {
        (Mode::Cp, _, _) => Some(ReadLevel::Linearizable),
        (Mode::Ap, WriteAck::One, _) | (Mode::Ap, _, ReadLevel::All | ReadLevel::Bounded(_)) => None,
        // In a zonal keyspace, the session sends `quorum` as `local_quorum`.
        (Mode::Ap, WriteAck::LocalQuorum, _) if is_zonal(row) => Some(ReadLevel::Quorum),
        // This node's zone may have no replica, and the read must not make the deletes depend on all zones.
        (Mode::Ap, WriteAck::LocalQuorum, _) => None,
        (Mode::Ap, WriteAck::Quorum, _) => Some(ReadLevel::Quorum),
        (Mode::Ap, WriteAck::All, _) => Some(ReadLevel::All),
    }
}

/// The shard that holds all of `keys`, if there is one.
pub fn only_shard<'a>(keyspace: &Keyspace, mut keys: impl Iterator<Item = &'a Bytes>) -> Option<ShardId> {
    let first = shard_of(keyspace, keys.next()?);
    if keys.all(|key| shard_of(keyspace, key) == first) { Some(first) } else { None }
}

/// The outcome of a write in which an operation failed.
fn outcome_of_failure(status: Status) -> Result<Outcome> {
    match status {
        Status::NotANumber => Err(NOT_AN_INTEGER),
        Status::Overflow => Err(OVERFLOW),
        _ => Ok(Outcome::Conflict),
    }
}

/// Yields, so that other connections can send their invalidations before the reply to a write. A hit in a client's
/// cache sends no command, so the client would otherwise read its stale copy after the write.
async fn let_others_deliver(targets: &[Target]) {
    if !targets.is_empty() {
        tokio::task::yield_now().await;
    }
}

impl Store {
    pub fn new(server: Arc<Server>, link: ClientConnection, numbering: Arc<Numbering>) -> Self {
        let caller = server.caller(&link);
        let session = Session::new(server.frontend.clone(), server.request_ids.clone());
        Store { server, link, caller, session, numbering, is_tracking: false, is_no_touch: false, own_versions: None }
    }

    /// A caller with the present credential, which can hold grants of its own and is not replaced by `AUTH`.
    pub fn new_caller(&self) -> Arc<Caller> {
        let mut caller = self.server.caller(&self.link);
        caller.credential = self.caller.credential.clone();
        Arc::new(caller)
    }

    /// Unix milliseconds.
    pub fn now_ms(&self) -> i64 {
        self.server.frontend.access.now_ms() as i64
    }

    /// Refuses work that `needs_time`, if this node does not know the time.
    pub fn check_time(&self, needs_time: impl FnOnce() -> bool) -> Result<()> {
        match self.server.frontend.node.time_doubt() {
            Some(why) if needs_time() => {
                Err(Error { code: Code::TryAgain, message: format!("clock_suspect: {why}").into() })
            }
            Some(_) | None => Ok(()),
        }
    }

    pub fn timeout(&self) -> Duration {
        self.server.frontend.limits.request_timeout_default
    }

    /// The keyspace of a database.
    pub async fn keyspace(&self, db: usize) -> Result<Arc<Keyspace>> {
        check_assigned(db)?;
        let name = &self.server.databases[db];
        self.caller.authorizer()?.require_visible(name)?;
        let keyspace = self.server.frontend.keyspace(name).await?;
        match keyspace.row.merge {
            MergeRule::Lww | MergeRule::Counter | MergeRule::Typed => Ok(keyspace),
            rule => Err(Error::new(format!(
                "keyspace {name} merges by {rule}, so a key has several values: give its --redis-db to another one"
            ))),
        }
    }

    /// Whether the values of a database are so large that no more than `count` should be read at once.
    pub fn fills_batch(&self, db: usize, count: usize) -> bool {
        let table = self.server.frontend.router.table();
        table.keyspace(&self.server.databases[db]).is_ok_and(|keyspace| keyspace.stats.value_size.fills_batch(count))
    }

    /// Whether plain reads of a keyspace are linearizable.
    pub fn is_strict(&self, keyspace: &Keyspace) -> bool {
        keyspace.row.mode == Mode::Cp && (self.is_tracking || keyspace.row.read_level == ReadLevel::Linearizable)
    }

    /// Reads each key on its own, at `level` or else at the keyspace's default level.
    pub async fn read_each(
        &mut self,
        db: usize,
        keys: &[Bytes],
        level: Option<ReadLevel>,
    ) -> Result<Vec<Option<Entry>>> {
        if keys.len() > TXN_OPERATIONS_MAX && level == Some(ReadLevel::Linearizable) {
            // Erasing the type keeps the future of every `GET` within the compiler's limit on nesting.
            let read: BoxFuture<'_, _> = Box::pin(self.read_by_shard(db, keys));
            return read.await;
        }
        self.read_with_gets(db, keys, level).await
    }

    /// Stops a read whose `bytes` so far are too many for a reply, or leave no memory to encode one.
    fn check_read_size(&self, bytes: usize) -> Result<()> {
        if bytes > REPLY_BYTES_MAX {
            return Err(REPLY_TOO_LARGE);
        }
        if let Some(limit) = self.server.frontend.memory.limit() {
            limit.claim(bytes)?;
        }
        Ok(())
    }

    /// Reads many keys of a CP keyspace in few round trips. A transaction that only reads in one shard is not logged,
    /// and bounds its values by their size, not their number.
    async fn read_by_shard(&mut self, db: usize, keys: &[Bytes]) -> Result<Vec<Option<Entry>>> {
        let keyspace = self.keyspace(db).await?;
        let mut shards: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
        for (index, key) in keys.iter().enumerate() {
            shards.entry(shard_of(&keyspace, key)).or_default().push(index);
        }
        let mut entries = vec![None; keys.len()];
        let mut bytes = 0;
        let groups: Vec<&[usize]> = shards.values().flat_map(|indexes| indexes.chunks(TXN_OPERATIONS_MAX)).collect();
        for indexes in groups {
            let names: Vec<Bytes> = indexes.iter().map(|index| keys[*index].clone()).collect();
            let found = match self.read_together(names.iter().map(|name| (db, name.clone())).collect(), None).await {
                // The values are too large for one transaction.
                Err(error) if error.code == Code::Err => {
                    self.read_with_gets(db, &names, Some(ReadLevel::Linearizable)).await?
                }
                found => found?,
            };
            bytes += found.iter().flatten().map(|entry| entry.value.len()).sum::<usize>();
            self.check_read_size(bytes)?;
            for (index, entry) in indexes.iter().zip(found) {
                entries[*index] = entry;
            }
        }
        Ok(entries)
    }

    async fn read_with_gets(
        &mut self,
        db: usize,
        keys: &[Bytes],
        level: Option<ReadLevel>,
    ) -> Result<Vec<Option<Entry>>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        while entries.len() < keys.len() {
            let rest = &keys[entries.len()..];
            let mut count = rest.len().min(GETS_MAX);
            while count > 1 && self.fills_batch(db, count / 2) {
                count /= 2;
            }
            let keys = &rest[..count];
            let found = self.session.get_many(&self.caller, &self.server.databases[db], keys, level).await?;
            bytes += found.iter().flatten().map(|entry| entry.value.len()).sum::<usize>();
            self.check_read_size(bytes)?;
            entries.extend(found);
        }
        if planted!("adapter-hides-due-rows") {
            for slot in &mut entries {
                slot.take_if(|entry| entry.expires_ms.is_some_and(|expires_ms| expires_ms <= self.now_ms() as u64));
            }
        }
        Ok(entries)
    }

    /// Reads keys of CP keyspaces at one point in time.
    pub async fn read_together(&mut self, keys: Vec<Key>, reservation: Option<&Bytes>) -> Result<Vec<Option<Entry>>> {
        let operations = keys.into_iter().map(|(db, key)| self.operation(db, Step::Get(key))).collect();
        let reply = self.read_in_transaction(operations, reservation).await?;
        Ok(reply.results.into_iter().map(|result| result.entry.map(from_proto::entry)).collect())
    }

    /// Runs reads as one transaction, ahead of the writers that wait for `reservation`. That ends the reservation,
    /// unless all of them are scans.
    pub async fn read_in_transaction(
        &mut self,
        operations: Vec<TxnOperation>,
        reservation: Option<&Bytes>,
    ) -> Result<proto::TransactReply> {
        if let Some(token) = reservation {
            let request = TxnRequest {
                operations: operations.clone(),
                reservation: Some(token.clone()),
                ..TxnRequest::default()
            };
            match Box::pin(self.session.transact(&self.caller, request)).await {
                // A transaction that holds a reservation waits only briefly for other keys. After a conflict, the
                // reservation is released and the reads run without it.
                Err(error) if error.is(&Reason::TxnConflict) => {
                    drop(Box::pin(TxnCall::new(&self.server.frontend, &self.caller).release(token.clone())).await);
                }
                reply => return Ok(reply?),
            }
        }
        Ok(self.session.transact(&self.caller, TxnRequest { operations, ..TxnRequest::default() }).await?)
    }

    /// Applies the writes as a batch if they fit into one, and else as a transaction. Without `wait`, a commit that is
    /// in doubt at its timeout ends in `UNKNOWN`.
    pub async fn commit(&mut self, commit: Commit, wait: Option<OutcomeWait<'_>>) -> Result<Outcome> {
        let is_plain = commit.checks.is_empty() && commit.watches.is_empty() && commit.discarded.is_empty();
        if is_plain
            && commit.collections.is_empty()
            && commit.notes.is_empty()
            && commit.range_checks.is_empty()
            && commit.writes.len() <= BATCH_OPERATIONS_MAX
            && commit.reservation.is_none()
            && let Some(db) = commit.writes.first().map(|(db, _)| *db)
            && commit.writes.iter().all(|(other, _)| *other == db)
        {
            let keyspace = self.keyspace(db).await?;
            let shard = only_shard(&keyspace, commit.writes.iter().map(|(_, write)| write.key()));
            let may_be_held = commit.has_pops && keyspace.row.is_converting();
            if !may_be_held && let Some(shard) = shard {
                return self.commit_batch(&keyspace, shard, commit.writes, wait).await;
            }
        }
        Box::pin(self.commit_transaction(commit, wait)).await
    }

    async fn commit_batch(
        &mut self,
        keyspace: &Keyspace,
        shard: ShardId,
        writes: Vec<(usize, Operation)>,
        wait: Option<OutcomeWait<'_>>,
    ) -> Result<Outcome> {
        let targets = self.targets(&writes);
        let mut operations = Vec::with_capacity(writes.len());
        for (_, mut operation) in writes {
            // The previous value is not requested. The version in the result already shows whether the key existed, and
            // a batch may return only a few previous values.
            if let Operation::Delete { return_previous, .. } = &mut operation {
                *return_previous = false;
            }
            operations.push(operation);
        }
        let reply = self.session.write_batch(&self.caller, keyspace, shard, operations, wait).await;
        let reply = reply.inspect_err(|error| self.announce_if_unknown(&targets, error))?;
        let mut changes = Vec::new();
        for (target, result) in targets.iter().zip(&reply.results) {
            if result.version.is_some() {
                changes.push((target, result.version));
            }
        }
        self.announce(&changes);
        let_others_deliver(&targets).await;
        self.outcome_of(reply)
    }

    async fn commit_transaction(&mut self, commit: Commit, wait: Option<OutcomeWait<'_>>) -> Result<Outcome> {
        yield_if_large(commit.writes.len() + commit.collections.len() + commit.checks.len()).await;
        let mut targets = self.targets(&commit.writes);
        for (db, write) in &commit.collections {
            if self.server.feeds.follows(*db) {
                targets.push(Target { db: *db, key: write.operation.key().clone(), is_counted_delete: false });
            }
        }
        let request = || commit.to_request(&self.server.databases);
        let reply = match wait {
            Some(wait) => self.session.commit(&self.caller, request, wait).await,
            None => self.session.transact(&self.caller, request()).await,
        };
        let reply = match reply {
            Err(error) if error.is(&Reason::TxnConflict) && error.effect() == Effect::None => {
                return Ok(Outcome::Conflict);
            }
            reply => reply.inspect_err(|error| self.announce_if_unknown(&targets, error))?,
        };
        if let Some(failure) = reply.failure {
            if (failure.operation as usize) < commit.watches.len() {
                return Ok(Outcome::WatchBroken);
            }
            if let Some(index) = (failure.operation as usize).checked_sub(commit.first_note()) {
                return Ok(Outcome::NoteRefused(index));
            }
            return outcome_of_failure(failure.status());
        }
        let version = reply.version.as_ref().map(from_proto::version);
        self.note_own(version);
        self.cache_pages(&commit.collections);
        let mut results = Vec::with_capacity(reply.results.len());
        for result in reply.results.iter().skip(commit.first_write()) {
            results.push(WriteResult {
                number: result.number.unwrap_or(0),
                has_removed: result.entry.is_some(),
                commit: version,
            });
        }
        let mut changes = Vec::new();
        for (target, result) in targets.iter().zip(&results) {
            if result.has_removed || !target.is_counted_delete {
                changes.push((target, version));
            }
        }
        self.announce(&changes);
        let_others_deliver(&targets).await;
        Ok(Outcome::Committed(results))
    }

    fn cache_pages(&self, written: &[(usize, CollectionWrite)]) {
        for (db, write) in written {
            if !write.edits.added.is_empty()
                && let Ok(keyspace) = self.server.frontend.router.table().keyspace(&self.server.databases[*db])
            {
                self.server.pages.add_written(keyspace.row.id, write);
            }
        }
    }

    /// Has the shards note any write to these keys from now on. Returns the version of each key's marker, or nothing if
    /// one of the keys exists.
    pub async fn watch_absent(&mut self, db: usize, keys: &[Bytes]) -> Result<Vec<Version>> {
        let operations = keys.iter().map(|key| self.operation(db, Step::Watch(key.clone()))).collect();
        let reply = self.session.transact(&self.caller, TxnRequest { operations, ..TxnRequest::default() }).await;
        match reply.map_err(Error::from) {
            Ok(reply) => {
                let markers = reply.results.into_iter().filter_map(|result| result.entry);
                Ok(markers.map(|marker| from_proto::entry(marker).version).collect())
            }
            // The call is safe to repeat, because a marker changes no key even if it was written.
            Err(error) if error.code == Code::Unknown => Err(Error { code: Code::TryAgain, ..error }),
            Err(error) => Err(error),
        }
    }

    /// Applies each write to an AP keyspace on its own, in no order.
    pub async fn write_each(&mut self, keyspace: &Keyspace, writes: &[Operation]) -> Vec<Result<WriteResult>> {
        let mut results = Vec::with_capacity(writes.len());
        for writes in writes.chunks(AP_WRITES_MAX) {
            let replies = self.session.write_each(&self.caller, keyspace, writes).await;
            for reply in replies {
                results.push(self.result_of_ap_write(reply));
            }
        }
        results
    }

    fn result_of_ap_write(
        &mut self,
        reply: std::result::Result<WriteReply, kvorum_server_core::error::Error>,
    ) -> Result<WriteResult> {
        match self.outcome_of(reply?)? {
            Outcome::Committed(mut results) => Ok(results.pop().unwrap_or_default()),
            // Only a touch fails so. Its key was written since the command read it, as if the touch had come first.
            _ => Ok(WriteResult::default()),
        }
    }

    fn outcome_of(&mut self, reply: WriteReply) -> Result<Outcome> {
        if !reply.applied {
            let mut statuses = reply.results.iter().map(|result| to_proto::status(result.status));
            let failed = statuses.find(|status| *status != Status::Skipped);
            return outcome_of_failure(failed.unwrap_or(Status::ConditionFailed));
        }
        let mut results = Vec::with_capacity(reply.results.len());
        for result in reply.results {
            self.note_own(result.version);
            results.push(WriteResult {
                number: result.number.unwrap_or(0),
                has_removed: result.version.is_some(),
                commit: None,
            });
        }
        Ok(Outcome::Committed(results))
    }

    pub fn operation(&self, db: usize, step: Step) -> TxnOperation {
        operation_in(&self.server.databases, db, step)
    }

    /// The written keys that must be announced; empty unless this node follows one of their databases.
    fn targets(&self, writes: &[(usize, Operation)]) -> Vec<Target> {
        let mut targets = Vec::new();
        let mut databases = writes.chunk_by(|left, right| left.0 == right.0);
        if databases.any(|writes| self.server.feeds.follows(writes[0].0)) {
            for (db, operation) in writes {
                let is_counted_delete = matches!(operation, Operation::Delete { return_previous: true, .. });
                targets.push(Target { db: *db, key: operation.key().clone(), is_counted_delete });
            }
        }
        targets
    }

    fn announce(&self, changes: &[(&Target, Option<Version>)]) {
        for group in changes.chunk_by(|left, right| left.0.db == right.0.db) {
            let changes = group.iter().map(|(target, version)| Change { key: target.key.clone(), version: *version });
            self.server.feeds.announcer.announce(group[0].0.db, changes);
        }
    }

    fn announce_if_unknown(&self, targets: &[Target], error: &kvorum_server_core::error::Error) {
        if error.effect() == Effect::Unknown {
            self.announce(&targets.iter().map(|target| (target, None)).collect::<Vec<_>>());
        }
    }

    fn note_own(&mut self, version: Option<Version>) {
        let (Some(versions), Some(version)) = (&mut self.own_versions, version) else { return };
        versions.insert(version);
        if versions.len() > OWN_VERSIONS_MAX {
            versions.pop_first();
        }
    }
}
