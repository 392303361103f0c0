//! One connection's reads and writes, as calls to the frontend.
//!
//! **Invariant.** A write is sent again only under its request id. Once an attempt may have been applied, every error
//! of that write is `UNKNOWN`.

use super::{
    Server,
    reply::{Error, NOT_AN_INTEGER, OVERFLOW, REPLY_BYTES_MAX, REPLY_TOO_LARGE, Result},
    view::Key,
};
use crate::{
    access::Caller,
    frontend::{convert::from_proto, kv::Write, multi_get::entry_from_proto, router::Keyspace, txn::TxnCall},
    observability::metrics::Op,
    tls::ClientConnection,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{
    MergeRule, Mode, ReadLevel, SessionToken, ShardId, Version, WriteAck,
    frame::{Entry, Failure},
    limits::transfer_time,
    proto::{self, operation::Kind, operation_result::Status, txn_operation},
};
use prost::Message as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};
use tonic::Code;

/// Keys that are read at once, which bounds the values in memory.
pub const GETS_MAX: usize = 64;
/// Writes to an AP keyspace that one connection has in flight.
const AP_WRITES_MAX: usize = 128;
const OWN_VERSIONS_MAX: usize = 1_024;
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// What one operation did.
#[derive(Clone, Copy, Debug, Default)]
pub struct Applied {
    /// The sum, for an increment.
    pub number: i64,
    /// For a delete that asks for the previous entry: whether there was one.
    pub has_removed: bool,
}

/// Writes to CP keyspaces that are applied together or not at all.
#[derive(Debug, Default)]
pub struct Commit {
    /// With their database numbers.
    pub writes: Vec<(usize, Kind)>,
    pub checks: Vec<(Key, proto::Condition)>,
    pub reservation: Option<proto::Reservation>,
}

pub struct Store {
    pub server: Arc<Server>,
    pub link: ClientConnection,
    pub caller: Caller,
    /// Whether reads are linearizable whatever their keyspace's default.
    pub is_tracking: bool,
    /// The versions of its latest writes, while `CLIENT TRACKING` has `NOLOOP`.
    pub own_versions: Option<BTreeSet<Version>>,
    /// By database, for keyspaces whose default read level is `session`.
    sessions: BTreeMap<usize, Arc<SessionToken>>,
    /// The shards whose last write another node served.
    remote_shards: BTreeSet<ShardId>,
}

pub fn key_of(operation: &Kind) -> &Bytes {
    match operation {
        Kind::Put(proto::Put { key, .. })
        | Kind::Delete(proto::Delete { key, .. })
        | Kind::Increment(proto::Increment { key, .. })
        | Kind::Add(proto::Add { key, .. })
        | Kind::Remove(proto::Remove { key, .. }) => key,
    }
}

pub fn shard_of(keyspace: &Keyspace, key: &Bytes) -> ShardId {
    match keyspace.shards() {
        [only] => only.row.shard,
        _ => keyspace.shard_of(&keyspace.row.sharding.placement_key(key)).row.shard,
    }
}

/// The level of a read that finds what to delete: as strong as the deletes. `None` for the keyspace's own level.
pub fn level_of_deletes(keyspace: &Keyspace) -> Option<ReadLevel> {
    let row = &keyspace.row;
    match (row.mode, row.write_ack, row.read_level) {
        (Mode::Cp, _, _) => Some(ReadLevel::Linearizable),
        (Mode::Ap, WriteAck::One, _) | (Mode::Ap, _, ReadLevel::All | ReadLevel::Bounded(_)) => None,
        // No level reads one zone, and the read must not make the deletes depend on the other zones.
        (Mode::Ap, WriteAck::LocalQuorum, _) => None,
        (Mode::Ap, WriteAck::Quorum, _) => Some(ReadLevel::Quorum),
        (Mode::Ap, WriteAck::All, _) => Some(ReadLevel::All),
    }
}

/// The shard that holds all of `keys`, if there is one.
pub fn only_shard<'a>(keyspace: &Keyspace, mut keys: impl Iterator<Item = &'a Bytes>) -> Option<ShardId> {
    let first = shard_of(keyspace, keys.next()?);
    keys.all(|key| shard_of(keyspace, key) == first).then_some(first)
}

/// An error for a number that cannot be incremented; `None` for a condition that failed.
fn not_applied<T>(status: Status) -> Result<Option<T>> {
    match status {
        Status::NotANumber => Err(NOT_AN_INTEGER),
        Status::Overflow => Err(OVERFLOW),
        _ => Ok(None),
    }
}

impl Store {
    pub fn new(server: Arc<Server>, link: ClientConnection) -> Self {
        let caller = server.caller(&link);
        let sessions = BTreeMap::new();
        let remote_shards = BTreeSet::new();
        Store { server, link, caller, is_tracking: false, own_versions: None, sessions, remote_shards }
    }

    /// A caller with the same credential. A stream needs its own, which holds its share of the node's limits.
    pub fn stream_caller(&self) -> Arc<Caller> {
        let mut caller = self.server.caller(&self.link);
        caller.credential = self.caller.credential.clone();
        Arc::new(caller)
    }

    /// Unix milliseconds.
    pub fn now_ms(&self) -> i64 {
        self.server.frontend.access.now_ms() as i64
    }

    /// The time by which entries that a shard returned count as expired. A node that does not know the time leaves
    /// that to the shard.
    pub fn expired_until_ms(&self) -> i64 {
        if self.server.frontend.node.time_doubt().is_none() { self.now_ms() } else { 0 }
    }

    /// Refuses work that `needs_time`, if this node does not know the time.
    pub fn check_time(&self, needs_time: impl FnOnce() -> bool) -> Result<()> {
        match self.server.frontend.node.time_doubt() {
            Some(why) if needs_time() => {
                Err(Error { code: "TRYAGAIN", message: format!("clock_suspect: {why}").into() })
            }
            Some(_) | None => Ok(()),
        }
    }

    pub fn timeout(&self) -> Duration {
        self.server.frontend.limits.request_timeout_default
    }

    /// The keyspace of a database.
    pub async fn keyspace(&self, db: usize) -> Result<Arc<Keyspace>> {
        let name = &self.server.databases[db];
        self.caller.session()?.check_sees(name)?;
        let keyspace = self.server.frontend.table_for(name, 0, self.timeout()).await?.keyspace(name)?.clone();
        match keyspace.row.merge {
            MergeRule::Lww | MergeRule::Counter => Ok(keyspace),
            rule => Err(Error::new(format!(
                "keyspace {name} merges by {rule}, so a key has several values: list another one in redis.databases"
            ))),
        }
    }

    /// Whether plain reads of a keyspace are linearizable.
    pub fn is_strict(&self, keyspace: &Keyspace) -> bool {
        keyspace.row.mode == Mode::Cp && (self.is_tracking || keyspace.row.read_level == ReadLevel::Linearizable)
    }

    /// A request header with the connection's session.
    pub fn header(&self, db: usize, keyspace: &Keyspace) -> Option<proto::RequestHeader> {
        let token = self.sessions.get(&db).filter(|token| token.keyspace == keyspace.row.id);
        Some(proto::RequestHeader {
            keyspace: keyspace.row.name.clone(),
            session_token: token.map(|token| token.encode()).unwrap_or_default(),
            ..Default::default()
        })
    }

    /// Reads each key on its own; linearizably if `is_strict`, else at the keyspace's default level.
    pub async fn read_each(&mut self, db: usize, keys: &[Bytes], is_strict: bool) -> Result<Vec<Option<Entry>>> {
        self.read_each_at(db, keys, is_strict.then_some(ReadLevel::Linearizable)).await
    }

    /// Reads each key on its own, at `level` or else at the keyspace's default level.
    pub async fn read_each_at(
        &mut self,
        db: usize,
        keys: &[Bytes],
        level: Option<ReadLevel>,
    ) -> Result<Vec<Option<Entry>>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for keys in keys.chunks(GETS_MAX) {
            let started = Instant::now();
            let server = &self.server;
            let token = self.sessions.get(&db).cloned();
            let found = server.frontend.get_many(&self.caller, (&server.databases[db], keys), level, token).await;
            server.record(Op::Get, keys.len(), started, &found);
            if found.as_ref().is_err_and(|failure| failure.reason == "SESSION_NOT_MET") {
                // What the session saw may be on a node that never returns.
                self.sessions.remove(&db);
            }
            let found = found?;
            found.seen.into_iter().for_each(|token| self.extend_session(db, token));
            bytes += found.entries.iter().flatten().map(|entry| entry.value.len()).sum::<usize>();
            if bytes > REPLY_BYTES_MAX {
                return Err(REPLY_TOO_LARGE);
            }
            entries.extend(found.entries);
        }
        Ok(self.without_expired(entries))
    }

    /// Reads keys of CP keyspaces at one point in time.
    pub async fn read_together(&mut self, keys: Vec<Key>) -> Result<Vec<Option<Entry>>> {
        let get = |(db, key)| self.txn_operation(db, txn_operation::Kind::Get(proto::TxnGet { key }));
        let operations = keys.into_iter().map(get).collect();
        let results = self.transact(operations, None).await?.results;
        Ok(self.without_expired(results.into_iter().map(|result| result.entry.map(entry_from_proto)).collect()))
    }

    /// A CP shard drops an entry up to a second late, and Redis clients count on the millisecond.
    fn without_expired(&self, mut entries: Vec<Option<Entry>>) -> Vec<Option<Entry>> {
        for entry in &mut entries {
            entry.take_if(|entry| {
                entry.expires_ms.is_some_and(|expires_ms| expires_ms as i64 <= self.expired_until_ms())
            });
        }
        entries
    }

    /// Returns the result of each write; `None` if a condition failed or the reservation was lost.
    pub async fn commit(&mut self, commit: Commit) -> Result<Option<Vec<Applied>>> {
        let Commit { writes, checks, reservation } = commit;
        let db = writes[0].0;
        if checks.is_empty() && reservation.is_none() && writes.iter().all(|(other, _)| *other == db) {
            let keyspace = self.keyspace(db).await?;
            let shard = only_shard(&keyspace, writes.iter().map(|(_, write)| key_of(write)));
            if let Some(shard) = shard {
                return self.write_batch((db, &keyspace, shard), writes).await;
            }
        }
        let mut operations = Vec::with_capacity(writes.len() + checks.len());
        for (db, write) in writes {
            let kind = match write {
                Kind::Put(put) => txn_operation::Kind::Put(put),
                Kind::Delete(delete) => txn_operation::Kind::Delete(delete),
                Kind::Increment(increment) => txn_operation::Kind::Increment(increment),
                Kind::Add(_) | Kind::Remove(_) => unreachable!("no command changes a set"),
            };
            operations.push(self.txn_operation(db, kind));
        }
        for ((db, key), condition) in checks {
            let check = proto::TxnCheck { key, condition: Some(condition) };
            operations.push(self.txn_operation(db, txn_operation::Kind::Check(check)));
        }
        let reply = match Box::pin(self.transact(operations, reservation)).await {
            Err(failure) if failure.reason == "TXN_CONFLICT" => return Ok(None),
            reply => reply?,
        };
        if let Some(failure) = reply.failure {
            return not_applied(failure.status());
        }
        self.note_own(reply.version);
        let applied =
            |it: &proto::TxnResult| Applied { number: it.number.unwrap_or_default(), has_removed: it.entry.is_some() };
        Ok(Some(reply.results.iter().map(applied).collect()))
    }

    /// Applies writes to one CP shard as one request.
    async fn write_batch(
        &mut self,
        (db, keyspace, shard): (usize, &Keyspace, ShardId),
        writes: Vec<(usize, Kind)>,
    ) -> Result<Option<Vec<Applied>>> {
        let operation = |(_, mut kind): (usize, Kind)| {
            // The version in the result tells as much, and a batch returns only a few previous values.
            if let Kind::Delete(delete) = &mut kind {
                delete.return_previous = false;
            }
            proto::Operation { kind: Some(kind) }
        };
        let operations = writes.into_iter().map(operation).collect();
        // The request id is dated by this node.
        self.server.frontend.check_time()?;
        // Without an id, the forwarder adds its own and can batch the write with those of other connections.
        let id = (!self.remote_shards.remove(&shard)).then(|| self.server.take_request_id());
        let reply = self.write_with_retries(&keyspace.row.name, id.as_ref(), operations).await;
        id.into_iter().for_each(|id| self.server.return_request_id(id));
        let reply = reply?;
        if reply.receipt.as_ref().is_some_and(|receipt| receipt.node != self.server.frontend.id.0) {
            self.remote_shards.insert(shard);
        }
        self.applied(db, keyspace, reply)
    }

    async fn write_with_retries(
        &self,
        keyspace: &str,
        id: Option<&proto::RequestId>,
        operations: Vec<proto::Operation>,
    ) -> Result<proto::WriteReply> {
        let bytes = operations.iter().map(proto::Operation::encoded_len).sum();
        let deadline = Instant::now() + self.timeout() + transfer_time(bytes);
        let mut is_in_doubt = false;
        loop {
            let timeout = Some(deadline.saturating_duration_since(Instant::now()));
            let failure = match self.write(keyspace, id.cloned(), operations.clone(), timeout).await {
                Ok(reply) => return Ok(reply),
                Err(failure) => failure,
            };
            let code = Code::from_i32(failure.code.into());
            let is_transient = matches!(code, Code::Unavailable | Code::Aborted | Code::FailedPrecondition)
                && failure.metadata.get("retry").is_some_and(|retry| retry != "never");
            let error = Error::from(failure);
            is_in_doubt |= error.is_unknown();
            let has_time = Instant::now() + 2 * RETRY_PAUSE < deadline && !self.server.frontend.is_draining();
            if id.is_none() || !is_transient || !has_time {
                return Err(if is_in_doubt { error.into_unknown() } else { error });
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Applies each write to an AP keyspace on its own, in no order, and never twice.
    pub async fn write_each(&mut self, db: usize, keyspace: &Keyspace, writes: &[Kind]) -> Vec<Result<Applied>> {
        let mut results = Vec::with_capacity(writes.len());
        for writes in writes.chunks(AP_WRITES_MAX) {
            let mut calls = Vec::with_capacity(writes.len());
            for write in writes {
                let operations = vec![proto::Operation { kind: Some(write.clone()) }];
                calls.push(self.write(&keyspace.row.name, None, operations, None));
            }
            let replies = join_all(calls).await;
            for reply in replies {
                let applied = reply.map_err(Error::from).and_then(|reply| self.applied(db, keyspace, reply));
                results.push(applied.map(|applied| applied.and_then(|mut all| all.pop()).unwrap_or_default()));
            }
        }
        results
    }

    async fn write(
        &self,
        keyspace: &str,
        request_id: Option<proto::RequestId>,
        operations: Vec<proto::Operation>,
        timeout: Option<Duration>,
    ) -> std::result::Result<proto::WriteReply, Failure> {
        let op = match &operations[..] {
            [proto::Operation { kind: Some(Kind::Put(_)) }] => Op::Put,
            [proto::Operation { kind: Some(Kind::Delete(_)) }] => Op::Delete,
            [proto::Operation { kind: Some(Kind::Increment(_)) }] => Op::Increment,
            _ => Op::Batch,
        };
        let started = Instant::now();
        let bytes = operations.iter().map(proto::Operation::encoded_len).sum();
        let header = Some(proto::RequestHeader { keyspace: keyspace.to_owned(), ..Default::default() });
        let write = Write { op, bytes, header, request_id, operations };
        let reply = self.server.frontend.write(&self.caller, write, timeout).await;
        self.server.record(op, 1, started, &reply);
        reply
    }

    fn applied(&mut self, db: usize, keyspace: &Keyspace, reply: proto::WriteReply) -> Result<Option<Vec<Applied>>> {
        let receipt = reply.receipt.filter(|_| keyspace.row.read_level == ReadLevel::Session);
        if let Some(token) = receipt.and_then(|receipt| SessionToken::decode(&receipt.session_token).ok()) {
            self.extend_session(db, token);
        }
        if !reply.applied {
            let failed = reply.results.iter().map(|it| it.status()).find(|status| *status != Status::Skipped);
            return not_applied(failed.unwrap_or(Status::ConditionFailed));
        }
        let applied = |result: proto::OperationResult| {
            self.note_own(result.version);
            Applied { number: result.number.unwrap_or_default(), has_removed: result.version.is_some() }
        };
        Ok(Some(reply.results.into_iter().map(applied).collect()))
    }

    fn txn_operation(&self, db: usize, kind: txn_operation::Kind) -> proto::TxnOperation {
        proto::TxnOperation { keyspace: self.server.databases[db].clone(), kind: Some(kind), lease: 0 }
    }

    /// The coordinator gives the transaction a request id, and retries it across leader changes.
    async fn transact(
        &mut self,
        operations: Vec<proto::TxnOperation>,
        reservation: Option<proto::Reservation>,
    ) -> std::result::Result<proto::TransactReply, Failure> {
        let started = Instant::now();
        let server = self.server.clone();
        let request = proto::TransactRequest { operations, reservation, ..Default::default() };
        let session = self.caller.session()?;
        let bytes = request.encoded_len();
        let timeout = self.timeout() + transfer_time(bytes);
        let reply = async { TxnCall::admit(&server.frontend, &session, bytes, timeout)?.transact(request).await }.await;
        drop(session);
        server.record(Op::Txn, 1, started, &reply);
        let reply = reply?;
        let table = server.frontend.router.table();
        for (db, name) in server.databases.iter().enumerate() {
            let has_sessions =
                |_: &&Bytes| table.keyspace(name).is_ok_and(|it| it.row.read_level == ReadLevel::Session);
            if let Some(Ok(token)) =
                reply.session_tokens.get(name).filter(has_sessions).map(|it| SessionToken::decode(it))
            {
                self.extend_session(db, token);
            }
        }
        Ok(reply)
    }

    /// Queues for exclusive use of keys; `None` if that is not allowed or takes too long.
    pub async fn reserve(&self, keys: &BTreeSet<Key>, timeout: Duration) -> Option<proto::Reservation> {
        let reserved = |(db, key): &Key| proto::ReservedKeys {
            keyspace: self.server.databases[*db].clone(),
            kind: Some(proto::reserved_keys::Kind::Key(key.clone())),
        };
        let request = proto::ReserveRequest { keys: keys.iter().map(reserved).collect() };
        let started = Instant::now();
        let session = self.caller.session().ok()?;
        let call = TxnCall::admit(&self.server.frontend, &session, request.encoded_len(), timeout).ok()?;
        let reservation = call.reserve(request).await;
        self.server.record(Op::Reserve, 1, started, &reservation);
        reservation.ok()
    }

    /// If this fails, the reservation expires.
    pub async fn release(&self, reservation: Option<proto::Reservation>) -> Option<()> {
        let reservation = reservation?;
        let session = self.caller.session().ok()?;
        let call = TxnCall::admit(&self.server.frontend, &session, 0, self.timeout()).ok()?;
        call.keep(reservation, false).await.ok()
    }

    fn extend_session(&mut self, db: usize, token: SessionToken) {
        // A token of another keyspace is of one that was dropped.
        if !self.sessions.get_mut(&db).is_some_and(|session| Arc::make_mut(session).merge(&token)) {
            self.sessions.insert(db, Arc::new(token));
        }
    }

    fn note_own(&mut self, version: Option<proto::Version>) {
        let Some((versions, version)) = self.own_versions.as_mut().zip(version) else { return };
        versions.insert(from_proto::version(&version));
        if versions.len() > OWN_VERSIONS_MAX {
            versions.pop_first();
        }
    }
}
