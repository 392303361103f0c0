//! Gets of many keys that share one admission, and one call to each shard. Each key is read on its own: the results
//! are not a snapshot.

use super::{
    Frontend, RequestHeader, ResolvedRequest,
    convert::{from_proto, response, validate},
    dispatch::Deadline,
    forward::can_forward_read,
};
use crate::{
    access::{Caller, Need},
    grpc::error,
    observability::metrics::Op,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{
    ReadError, ReadLevel, Receipt, SessionToken,
    frame::{Entry, Failure, Outcome},
    proto,
};
use kvorum_client::forward::Reply;
use kvorum_consensus::replicator::MultiGetResult;
use std::sync::Arc;
use tokio::time::timeout_at;

/// The entry of each key, and what the reads add to the caller's session.
pub struct Found {
    pub entries: Vec<Option<Entry>>,
    /// Empty unless the keyspace's default level is `session`.
    pub seen: Vec<SessionToken>,
}

/// The keys of one request while they are read.
struct MultiGet<'a> {
    frontend: &'a Frontend,
    resolved: &'a ResolvedRequest,
    keys: &'a [Bytes],
    level: ReadLevel,
    deadline: Deadline,
    found: Found,
    /// The indexes of the keys that another node must serve.
    remote: Vec<usize>,
}

impl Frontend {
    /// Reads keys here or on other nodes. A `session` of another keyspace counts as a new one.
    ///
    /// # Errors
    /// That of the first key that was refused or could not be read.
    pub async fn get_many(
        &self,
        caller: &Caller,
        (keyspace, keys): (&str, &[Bytes]),
        level: Option<ReadLevel>,
        token: Option<Arc<SessionToken>>,
    ) -> Result<Found, Failure> {
        let session = caller.session()?;
        let mut shares = Vec::new();
        for key in keys {
            session.authorize(Need::read(keyspace, key))?;
            shares.extend(session.admit_request(key.len())?);
        }
        let refused = |error| error::refusal(&error);
        let bytes = keys.iter().map(Bytes::len).sum();
        let header = RequestHeader { keyspace: keyspace.to_owned(), ..RequestHeader::default() };
        let mut deadline = self.deadline(None, bytes);
        let mut resolved =
            self.resolve_or_refresh(header, bytes, &mut deadline.shard_timeout).await.map_err(refused)?;
        resolved.session = token.filter(|token| token.keyspace == resolved.keyspace.row.id);
        let level = validate::read_level(level, &resolved.keyspace.row).map_err(refused)?;
        let mut observed = self.telemetry.observe(caller, Op::Get, &mut resolved);
        observed.count = keys.len() as u64;
        let found = Found { entries: vec![None; keys.len()], seen: Vec::new() };
        let mut get =
            MultiGet { frontend: self, resolved: &resolved, keys, level, deadline, found, remote: Vec::new() };
        let read = async {
            let permit = self.admit(bytes).map_err(refused)?;
            get.read_local().await.map_err(|error| error::read_failure(&error, None))?;
            drop(permit);
            if get.remote.is_empty() { Ok(()) } else { Box::pin(get.forward()).await }
        };
        let read = read.await;
        observed.end(read)?;
        Ok(get.found)
    }
}

impl MultiGet<'_> {
    async fn read_local(&mut self) -> Result<(), ReadError> {
        let resolved = self.resolved;
        let level = self.level;
        let Deadline { shard_timeout, expires_at } = self.deadline;
        let mut routed = Vec::with_capacity(self.keys.len());
        for (index, key) in self.keys.iter().enumerate() {
            match self.frontend.prepare_get(resolved, key, Some(level), 0) {
                Ok(get) => routed.push((index, get)),
                Err(error) => self.defer(index, error)?,
            }
        }
        routed.sort_by_key(|(_, get)| get.route.row.shard);
        let shards: Vec<_> = routed.chunk_by(|left, right| left.1.route.row.shard == right.1.route.row.shard).collect();
        let mut reads = Vec::with_capacity(shards.len());
        for gets in &shards {
            let first = &gets[0].1;
            let keys = gets.iter().map(|(_, get)| get.key.clone()).collect();
            let context = resolved.context(first.route, 0, shard_timeout);
            // The shard enforces its own timeout; this one covers a shard that hangs.
            reads.push(timeout_at(expires_at, first.replicator.get_many(keys, level, context)));
        }
        let results = join_all(reads).await;
        for (gets, result) in shards.into_iter().zip(results) {
            let shard = gets[0].1.route.row.shard;
            match result.map_err(|_| ReadError::DeadlineExceeded { shard, deadline: shard_timeout })? {
                MultiGetResult::SharedReceipt { entries, receipt } => {
                    self.observe(&receipt);
                    gets.iter().zip(entries).for_each(|((index, _), entry)| self.store(*index, entry));
                }
                MultiGetResult::PerKey(results) => {
                    for ((index, _), result) in gets.iter().zip(results) {
                        match result {
                            Ok(read) => {
                                self.observe(&read.receipt);
                                self.store(*index, read.entry);
                            }
                            Err(error) => self.defer(*index, error)?,
                        }
                    }
                }
            }
        }
        Ok(())
    }

    async fn forward(&mut self) -> Result<(), Failure> {
        let keyspace = &self.resolved.keyspace;
        let mut reads = Vec::new();
        for index in &self.remote {
            let key = self.keys[*index].clone();
            let shard = keyspace.shard_of_key(&key);
            reads.push(self.frontend.forwarder.get(self.resolved, (shard, key), self.level, self.deadline));
        }
        let replies = join_all(reads).await;
        for (index, reply) in std::mem::take(&mut self.remote).into_iter().zip(replies) {
            self.found.entries[index] = match reply? {
                Reply::Framed(Outcome::Found { delivered, entry, .. }) => {
                    self.observe(&delivered.receipt);
                    entry
                }
                Reply::Framed(_) => unreachable!("a read has a read outcome"),
                Reply::Unary(proto::GetReply { receipt, entry, .. }) => {
                    let receipt = receipt.filter(|_| self.has_sessions());
                    self.found.seen.extend(receipt.and_then(|it| SessionToken::decode(&it.session_token).ok()));
                    entry.map(entry_from_proto)
                }
            };
        }
        Ok(())
    }

    fn has_sessions(&self) -> bool {
        self.resolved.keyspace.row.read_level == ReadLevel::Session
    }

    fn observe(&mut self, receipt: &Receipt) {
        if self.has_sessions() {
            self.found.seen.push(SessionToken::of(self.resolved.keyspace_id(), receipt));
        }
    }

    fn store(&mut self, index: usize, entry: Option<kvorum_storage::Entry>) {
        self.found.entries[index] = entry.filter(|entry| !entry.is_deleted()).map(response::entry);
    }

    /// Leaves a key to another node, if that can help.
    fn defer(&mut self, index: usize, error: ReadError) -> Result<(), ReadError> {
        can_forward_read(&error).then(|| self.remote.push(index)).ok_or(error)
    }
}

#[must_use]
pub fn entry_from_proto(proto::Entry { value, values, version, expires_ms, .. }: proto::Entry) -> Entry {
    Entry { value, values, version: from_proto::version(&version.unwrap_or_default()), expires_ms }
}
