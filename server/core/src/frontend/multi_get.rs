//! Gets of many keys that share one admission, and one call to each shard. Each key is read on its own: the results
//! are not a snapshot.

use super::{
    Cost, Deadline, Frontend, Intent, MultiGetRequest, OpenRequest, ResolvedRequest,
    convert::{from_proto, response, validate},
    forward::can_forward_read,
};
use crate::{
    access::Caller,
    error::Error,
    observability::metrics::{Op, code_of},
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{
    ReadError, ReadLevel, Receipt, SessionToken,
    frame::{Entry, Outcome},
    proto,
};
use kvorum_client::forward::Reply;
use kvorum_consensus::replicator::MultiGetResult;
use tokio::time::{Instant, timeout_at};

/// The entry of each key, and what the reads add to the caller's session.
pub struct MultiGetReply {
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
    reply: MultiGetReply,
    /// The indexes of the keys that another node must serve.
    remote: Vec<usize>,
}

impl Frontend {
    /// Reads keys here or on other nodes.
    ///
    /// # Errors
    /// That of the first key that was refused or could not be read.
    pub async fn get_many(&self, caller: &Caller, request: MultiGetRequest<'_>) -> Result<MultiGetReply, Error> {
        let started = Instant::now();
        let count = request.keys.len();
        let reply = self.serve_gets(caller, request).await;
        let elapsed = started.elapsed();
        for _ in 0..count {
            self.metrics.record(Op::Get, elapsed, code_of(&reply));
        }
        reply
    }

    async fn serve_gets(&self, caller: &Caller, request: MultiGetRequest<'_>) -> Result<MultiGetReply, Error> {
        let MultiGetRequest { mut header, keys, level } = request;
        let session = header.session.take();
        let authorizer = caller.authorizer()?;
        let intent = Intent::Read { keyspace: &header.keyspace, keys };
        let cost = Cost::Requests { count: keys.len() as u64, bytes: keys.iter().map(Bytes::len).sum() };
        let OpenRequest { mut pass, mut resolved, deadline, observation } =
            self.open(&authorizer, Op::Get, &header, intent, cost).await?;
        resolved.session = session.filter(|token| token.keyspace == resolved.keyspace.row.id);
        let read = async {
            let level = validate::read_level(level, &resolved.keyspace.row)?;
            let reply = MultiGetReply { entries: vec![None; keys.len()], seen: Vec::new() };
            let mut get =
                MultiGet { frontend: self, resolved: &resolved, keys, level, deadline, reply, remote: Vec::new() };
            get.read_local().await?;
            pass.release_permit();
            if !get.remote.is_empty() {
                Box::pin(get.forward()).await?;
            }
            Ok(get.reply)
        };
        observation.end(read.await)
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
                    self.extend_session(&receipt);
                    for ((index, _), entry) in gets.iter().zip(entries) {
                        self.store(*index, entry);
                    }
                }
                MultiGetResult::PerKey(results) => {
                    for ((index, _), result) in gets.iter().zip(results) {
                        match result {
                            Ok(read) => {
                                self.extend_session(&read.receipt);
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

    async fn forward(&mut self) -> Result<(), Error> {
        let mut reads = Vec::new();
        for index in &self.remote {
            let key = self.keys[*index].clone();
            reads.push(self.frontend.forwarder.get(self.resolved, key, self.level, self.deadline));
        }
        let replies = join_all(reads).await;
        for (index, reply) in std::mem::take(&mut self.remote).into_iter().zip(replies) {
            self.reply.entries[index] = match reply? {
                Reply::Framed(Outcome::Found { delivered, entry, .. }) => {
                    self.extend_session(&delivered.receipt);
                    entry
                }
                Reply::Framed(_) => unreachable!("a read has a read outcome"),
                Reply::Unary(proto::GetReply { receipt, entry, .. }) => {
                    if self.has_sessions()
                        && let Some(receipt) = receipt
                        && let Ok(token) = SessionToken::decode(&receipt.session_token)
                    {
                        self.reply.seen.push(token);
                    }
                    entry.map(from_proto::entry)
                }
            };
        }
        Ok(())
    }

    fn has_sessions(&self) -> bool {
        self.resolved.keyspace.row.read_level == ReadLevel::Session
    }

    fn extend_session(&mut self, receipt: &Receipt) {
        if self.has_sessions() {
            self.reply.seen.push(SessionToken::of(self.resolved.keyspace_id(), receipt));
        }
    }

    fn store(&mut self, index: usize, entry: Option<kvorum_storage::Entry>) {
        self.reply.entries[index] = entry.filter(|entry| !entry.is_deleted()).map(response::entry);
    }

    /// Leaves a key to another node, if that can help.
    fn defer(&mut self, index: usize, error: ReadError) -> Result<(), ReadError> {
        if !can_forward_read(&error) {
            return Err(error);
        }
        self.remote.push(index);
        Ok(())
    }
}
