//! Gets of any protocol, of one key or of many: admitted once, read from the replicas here, and otherwise forwarded.
//!
//! Each key is read on its own, so the results are not a snapshot. Many keys share one call to each shard, and get no
//! receipts. The gets of a frame (`batch`) take the same steps, except that they are never forwarded.

use super::{
    Cost, Deadline, Frontend, GetRequest, Intent, MultiGetRequest, OpenRequest, ResolvedRequest,
    convert::{response, routing, to_proto, validate},
    dispatch::RoutedGet,
    forward::can_forward_read,
    telemetry::{counts_lookups, within},
};
use crate::{
    access::Caller,
    error::Error,
    memory::Charge,
    observability::metrics::{Op, code_of},
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{
    ReadError, ReadLevel, Receipt, Refused, SessionToken,
    frame::{Entry, Outcome},
    proto,
};
use kvorum_consensus::replicator::MultiGetResult;
use std::slice;
use tokio::time::Instant;
use tracing::Instrument as _;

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
    /// Reads a key here, or on another node unless the request names an epoch.
    ///
    /// # Errors
    /// It was refused, or no replica could answer at its level.
    pub async fn get(&self, caller: &Caller, request: GetRequest) -> Result<proto::GetReply, Error> {
        let started = Instant::now();
        let reply = self.serve_get(caller, request).await;
        self.metrics.record_result(Op::Get, started, &reply);
        reply
    }

    /// Reads keys here or on other nodes.
    ///
    /// # Errors
    /// The error of the first key that was refused or could not be read.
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

    /// Waits for the memory that `count` gets are expected to need, and takes that time from their deadline.
    #[inline]
    pub(crate) async fn reserve_values(
        &self,
        caller: &Caller,
        resolved: &ResolvedRequest,
        count: usize,
        deadline: &mut Deadline,
    ) -> Result<Option<Charge>, Refused> {
        let bytes = count * resolved.keyspace.stats.value_size.bytes();
        if bytes == 0 {
            return Ok(None);
        }
        let started = Instant::now();
        let reserved = self.account(caller).reserve(bytes, deadline.shard_timeout).await;
        deadline.shard_timeout = deadline.shard_timeout.saturating_sub(started.elapsed());
        reserved
    }

    /// Ends a memory reservation once `count` gets have read `bytes`. The protocol adapter charges the reply that it
    /// builds from the values.
    #[inline]
    pub(crate) fn settle_values(
        &self,
        caller: &Caller,
        resolved: &ResolvedRequest,
        reserved: Option<Charge>,
        count: usize,
        bytes: usize,
    ) -> Result<(), Refused> {
        resolved.keyspace.stats.value_size.record(count, bytes);
        self.account(caller).settle(reserved, count, bytes).map(drop)
    }

    async fn serve_get(&self, caller: &Caller, request: GetRequest) -> Result<proto::GetReply, Error> {
        let GetRequest { header, key, level } = request;
        let authorizer = caller.authorizer()?;
        let intent = Intent::Read { keyspace: &header.keyspace, keys: slice::from_ref(&key) };
        let OpenRequest { mut pass, mut resolved, mut deadline, mut observation } =
            self.open(&authorizer, Op::Get, &header, intent, Cost::request(key.len())).await?;
        let reserved = match self.reserve_values(caller, &resolved, 1, &mut deadline).await {
            Ok(reserved) => reserved,
            Err(refused) => return observation.end(Err(refused.into())),
        };
        let reply = loop {
            resolved.set_read_level(level);
            let local = match self.prepare_get(&resolved, &key, level, header.epoch) {
                Ok(RoutedGet { route, replicator, key, level }) => {
                    let shard = *observation.shard.insert(route.row.shard);
                    let keyspace = &header.keyspace;
                    let span = tracing::debug_span!("get", %keyspace, %shard, %level, trace = %resolved.trace);
                    let context = resolved.context(route, header.epoch, deadline.shard_timeout);
                    let reading =
                        span.in_scope(|| within(&resolved.trace, replicator.get(key.clone(), level, context)));
                    let found = deadline.limit_read(shard, reading).instrument(span).await.flatten();
                    found.map(|found| response::found(found, &key, &resolved.keyspace.row))
                }
                Err(error) => Err(error),
            };
            let reply = match local {
                Ok(outcome) => Ok(outcome),
                Err(error) if header.epoch == 0 && can_forward_read(&error) => {
                    pass.release_permit();
                    // `prepare_get` validated the level before it routed the key.
                    let level = level.unwrap_or(resolved.keyspace.row.read_level);
                    observation.shard = Some(resolved.keyspace.shard_of_key(&key));
                    Box::pin(self.forwarder.get(&resolved, key.clone(), level, deadline)).await
                }
                Err(error) => Err(routing::read_error(error, &resolved.table)),
            };
            let error = match reply {
                Ok(reply) => break Ok(reply),
                Err(error) => error,
            };
            if let Err(error) = self.resolve_after_pause(&header, &mut resolved, &mut deadline, error).await {
                break Err(error);
            }
        };
        let reply = reply.and_then(|outcome| {
            let Outcome::Found { delivered, entry, context } = outcome else {
                unreachable!("a read has a read outcome")
            };
            self.settle_values(caller, &resolved, reserved, 1, entry.as_ref().map_or(0, entry_bytes))?;
            if counts_lookups(caller, &resolved.keyspace) {
                let hits = usize::from(entry.is_some());
                resolved.keyspace.stats.add_lookups(hits, 1 - hits);
            }
            let entry = entry.map(|entry| to_proto::entry(key, entry));
            Ok(proto::GetReply { receipt: Some(to_proto::receipt(&delivered)), entry, context, scope: None })
        });
        let mut reply = observation.end(reply)?;
        resolved.locality.label(reply.receipt.as_mut());
        Ok(reply)
    }

    async fn serve_gets(&self, caller: &Caller, request: MultiGetRequest<'_>) -> Result<MultiGetReply, Error> {
        let MultiGetRequest { mut header, keys, level } = request;
        let session = header.session.take();
        let authorizer = caller.authorizer()?;
        let intent = Intent::Read { keyspace: &header.keyspace, keys };
        let cost = Cost::Requests { count: keys.len() as u64, bytes: keys.iter().map(Bytes::len).sum() };
        let OpenRequest { mut pass, mut resolved, mut deadline, observation } =
            self.open(&authorizer, Op::Get, &header, intent, cost).await?;
        let reply = loop {
            resolved.session = session.clone().filter(|token| token.keyspace == resolved.keyspace.row.id);
            resolved.set_read_level(level);
            let read = async {
                let level = validate::read_level(level, &resolved.keyspace.row)?;
                let reserved = self.reserve_values(caller, &resolved, keys.len(), &mut deadline).await?;
                let reply = MultiGetReply { entries: vec![None; keys.len()], seen: Vec::new() };
                let mut get =
                    MultiGet { frontend: self, resolved: &resolved, keys, level, deadline, reply, remote: Vec::new() };
                get.read_local().await?;
                pass.release_permit();
                if !get.remote.is_empty() {
                    Box::pin(get.forward()).await?;
                }
                let bytes = get.reply.entries.iter().flatten().map(entry_bytes).sum();
                self.settle_values(caller, &resolved, reserved, keys.len(), bytes)?;
                Ok::<_, Error>(get.reply)
            };
            let error = match read.await {
                Ok(reply) => break Ok(reply),
                Err(error) => error,
            };
            if let Err(error) = self.resolve_after_pause(&header, &mut resolved, &mut deadline, error).await {
                break Err(error);
            }
        };
        observation.end(reply)
    }
}

fn entry_bytes(entry: &Entry) -> usize {
    entry.value.len() + entry.values.iter().map(Bytes::len).sum::<usize>()
}

impl MultiGet<'_> {
    async fn read_local(&mut self) -> Result<(), ReadError> {
        let resolved = self.resolved;
        let level = self.level;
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
            let context = resolved.context(first.route, 0, self.deadline.shard_timeout);
            let reading = first.replicator.get_many(keys, level, context);
            reads.push(self.deadline.limit_read(first.route.row.shard, reading));
        }
        let results = join_all(reads).await;
        for (gets, result) in shards.into_iter().zip(results) {
            match result? {
                MultiGetResult::SharedReceipt { entries, receipt } => {
                    self.extend_session(&receipt);
                    for ((index, _), entry) in gets.iter().zip(entries) {
                        self.reply.entries[*index] = response::live_entry(entry);
                    }
                }
                MultiGetResult::PerKey(results) => {
                    for ((index, _), result) in gets.iter().zip(results) {
                        match result {
                            Ok(read) => {
                                self.extend_session(&read.receipt);
                                self.reply.entries[*index] = response::live_entry(read.entry);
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
            let Outcome::Found { delivered, entry, .. } = reply? else { unreachable!("a read has a read outcome") };
            self.extend_session(&delivered.receipt);
            self.reply.entries[index] = entry;
        }
        Ok(())
    }

    fn extend_session(&mut self, receipt: &Receipt) {
        if self.resolved.keyspace.row.read_level == ReadLevel::Session {
            self.reply.seen.push(SessionToken::of(self.resolved.keyspace_id(), receipt));
        }
    }

    /// Marks a key to be forwarded, or returns `error` if no other node could serve the key either.
    fn defer(&mut self, index: usize, error: ReadError) -> Result<(), ReadError> {
        if !can_forward_read(&error) {
            return Err(error);
        }
        self.remote.push(index);
        Ok(())
    }
}
