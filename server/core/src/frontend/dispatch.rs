//! Request dispatch: validates a call, routes it to its shard and runs it. Shared by unary and streamed calls.
//!
//! **Invariant.** A call refused here has had no effect, and the error names another node to try if there is one.

use super::{
    Deadline, Frontend, ResolvedRequest,
    convert::{response, validate},
    pause, recall,
    router::{NotLocal, ShardRoute},
    zone,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{
    Effect, NodeId, ReadError, ReadLevel, Refused, ShardId, WriteAck, WriteError,
    error::LeaderHint,
    frame::{Operation, Outcome},
};
use kvorum_consensus::{Node, Replicator, RequestContext, txn::needs_recall};
use kvorum_storage::{RequestId, WriteCommand};
use std::sync::Arc;
use tokio::time::timeout_at;

/// Why a shard that the map places on this node is not served yet.
pub const REPLICA_NOT_READY: &str = "its replica on this node is still being created";

/// A routed read that borrows from the routing table.
pub struct RoutedGet<'a> {
    pub route: &'a Arc<ShardRoute>,
    pub replicator: &'a Arc<dyn Replicator>,
    /// The placement key.
    pub key: Bytes,
    pub level: ReadLevel,
}

/// A routed write, ready to run.
pub struct Write {
    pub route: Arc<ShardRoute>,
    pub replicator: Arc<dyn Replicator>,
    /// The command, with placement keys.
    pub command: WriteCommand,
    /// The client's epoch of the shard; 0 if unknown.
    pub epoch: u64,
    /// How many replicas must acknowledge it (AP).
    pub ack: WriteAck,
    /// Whether the write is a batch across shards, which runs as a transaction. `route` then leads to the shard of the
    /// first key.
    pub spans_shards: bool,
}

/// A write before validation and routing.
pub struct WriteCall {
    /// The request id, which makes retries idempotent.
    pub id: Option<RequestId>,
    pub mutations: Mutations,
    /// The user that is recorded as the author in change records.
    pub author: Option<Arc<str>>,
    /// The client's epoch of the shard; 0 if unknown.
    pub epoch: u64,
    pub ack: Option<WriteAck>,
}

/// Why a call cannot run on this node.
pub(super) enum RouteError {
    Elsewhere(Option<LeaderHint>),
    NotCreatedYet,
    StaleEpoch { why: String },
    OtherZone,
    Refused(Refused),
}

/// The operations of a write.
pub enum Mutations {
    Single(Operation),
    /// Applied atomically.
    Batch(Vec<Operation>),
}

impl Mutations {
    #[must_use]
    pub fn as_slice(&self) -> &[Operation] {
        match self {
            Mutations::Single(operation) => std::slice::from_ref(operation),
            Mutations::Batch(operations) => operations,
        }
    }
}

impl Frontend {
    /// Validates a read and routes it to its shard.
    ///
    /// # Errors
    /// The read is invalid or cannot be served on this node.
    pub fn prepare_get<'a>(
        &self,
        resolved: &'a ResolvedRequest,
        key: &Bytes,
        level: Option<ReadLevel>,
        epoch: u64,
    ) -> Result<RoutedGet<'a>, ReadError> {
        let row = &resolved.keyspace.row;
        if pause::must_wait(&resolved.keyspace, epoch) {
            return Err(ReadError::Paused { shard: resolved.keyspace.shard_of_key(key) });
        }
        let key = validate::placement(key, &row.limits, row.sharding)?;
        let is_local = zone::is_local_read(resolved, level);
        let level = validate::read_level(level, row)?;
        let route = resolved.keyspace.shard_of(&key);
        if is_local {
            zone::check(resolved, route, self.id).map_err(|error| error.for_read(route.row.shard, route.row.epoch))?;
        }
        match self.local_replica(resolved, route, epoch) {
            Ok(replicator) => Ok(RoutedGet { route, replicator, key, level }),
            Err(error) => Err(error.for_read(route.row.shard, route.row.epoch)),
        }
    }

    /// Validates a write and routes it to its shard.
    ///
    /// # Errors
    /// The write is invalid or cannot be served on this node.
    pub fn prepare_write(&self, resolved: &ResolvedRequest, request: WriteCall) -> Result<Write, WriteError> {
        let row = &resolved.keyspace.row;
        let WriteCall { id, mutations, author, epoch, ack } = request;
        if pause::must_wait(&resolved.keyspace, epoch)
            && let Some(first) = mutations.as_slice().first()
        {
            return Err(WriteError::Paused { shard: resolved.keyspace.shard_of_key(first.key()) });
        }
        let ack = validate::write_ack(ack, row)?;
        for operation in mutations.as_slice() {
            validate::check_finalized(operation, &resolved.table.map)?;
            if let Operation::Put { value, .. } = operation {
                resolved.keyspace.stats.value_size.raise(value.len().min(row.limits.value_bytes_max));
            }
        }
        let mut command = match mutations {
            Mutations::Single(operation) => validate::single(id, operation, row)?,
            Mutations::Batch(operations) => validate::batch(id, operations, row)?,
        };
        if command.operations.len() > row.limits.batch_operations_max {
            validate::check_large_batch(&resolved.table.map, row, command.operations.len())?;
        }
        command.principal = author;
        validate::check_write_supported(&command, row)?;
        let keys = command.operations.iter().map(kvorum_storage::Operation::key);
        let (route, spans_shards) = match resolved.keyspace.shard_of_all(keys) {
            Ok(route) => (route, false),
            // Shards of this keyspace may split at any time, so the caller cannot keep a batch within one shard. The
            // batch runs as a transaction instead of being refused.
            Err(_) if row.options.layout.allows_splits() => {
                (resolved.keyspace.shard_of(command.operations[0].key()), true)
            }
            Err(refused) => return Err(refused.into()),
        };
        if zone::is_local_write(resolved, Some(ack)) {
            zone::check(resolved, route, self.id).map_err(|error| error.for_write(route.row.shard, route.row.epoch))?;
        }
        let replicator = match self.local_replica(resolved, route, epoch) {
            Ok(replicator) => replicator.clone(),
            Err(error) => return Err(error.for_write(route.row.shard, route.row.epoch)),
        };
        Ok(Write { replicator, route: route.clone(), command, epoch, ack, spans_shards })
    }

    /// Returns the local replica of a shard. A client with an older epoch is refused so that it refreshes its map. A
    /// newer epoch is accepted, and the replica checks the key against its own range.
    fn local_replica<'a>(
        &self,
        resolved: &ResolvedRequest,
        route: &'a ShardRoute,
        epoch: u64,
    ) -> Result<&'a Arc<dyn Replicator>, RouteError> {
        if epoch > 0 && epoch < route.row.epoch {
            return Err(RouteError::StaleEpoch { why: format!("the request is for epoch {epoch}") });
        }
        match route.replicator() {
            Ok(replicator) => Ok(replicator),
            // The shard comes from a split, and this node may be the last to apply the parent's seal. Other nodes may
            // already serve the shard, so the request is sent there.
            Err(NotLocal::NotCreatedYet) if route.row.parent.is_some() => Err(RouteError::Elsewhere(None)),
            Err(NotLocal::NotCreatedYet) => Err(RouteError::NotCreatedYet),
            Err(NotLocal::Elsewhere) => Err(RouteError::Elsewhere(self.redirect_hint(&resolved.table, &route.row))),
        }
    }

    /// Returns the local replica for a scan of one shard.
    ///
    /// # Errors
    /// There is no local replica, or the read level needs the leader and it is on another node.
    pub fn open_for_scan(
        &self,
        resolved: &ResolvedRequest,
        route: &ShardRoute,
        level: ReadLevel,
        epoch: u64,
    ) -> Result<Arc<dyn Replicator>, ReadError> {
        let shard = route.row.shard;
        if pause::must_wait(&resolved.keyspace, epoch) {
            return Err(ReadError::Paused { shard });
        }
        if resolved.locality.is_local_quorum {
            zone::check(resolved, route, self.id).map_err(|error| error.for_read(shard, route.row.epoch))?;
        }
        let replica = self.local_replica(resolved, route, epoch);
        let replicator = replica.map_err(|error| error.for_read(shard, route.row.epoch))?;
        // Fail now rather than when a long scan reaches this shard.
        if level == ReadLevel::Linearizable
            && let Some(leader) = replicator.status().leader.filter(|leader| *leader != self.id)
        {
            return Err(ReadError::NotLeader { shard, leader: self.address_of(resolved, leader) });
        }
        Ok(replicator.clone())
    }

    fn address_of(&self, resolved: &ResolvedRequest, node: NodeId) -> Option<LeaderHint> {
        let address = resolved.table.map.nodes.get(&node)?.client.clone();
        Some(LeaderHint { node, address })
    }
}

impl RouteError {
    fn for_read(self, shard: ShardId, epoch: u64) -> ReadError {
        match self {
            RouteError::Elsewhere(leader) => ReadError::NotLeader { shard, leader },
            RouteError::NotCreatedYet => ReadError::NoQuorum { shard, why: REPLICA_NOT_READY.to_owned() },
            RouteError::StaleEpoch { why } => ReadError::StaleEpoch { shard, epoch, why },
            RouteError::OtherZone => ReadError::Stopped { shard, why: zone::OTHER_ZONE.to_owned() },
            RouteError::Refused(refused) => refused.into(),
        }
    }

    fn for_write(self, shard: ShardId, epoch: u64) -> WriteError {
        match self {
            RouteError::Elsewhere(leader) => WriteError::NotLeader { shard, leader },
            RouteError::NotCreatedYet => WriteError::NoQuorum { shard, why: REPLICA_NOT_READY.to_owned() },
            RouteError::StaleEpoch { why } => WriteError::StaleEpoch { shard, epoch, why },
            RouteError::OtherZone => {
                WriteError::Stopped { shard, why: zone::OTHER_ZONE.to_owned(), effect: Effect::None }
            }
            RouteError::Refused(refused) => refused.into(),
        }
    }
}

impl Write {
    /// Runs the write on the shard.
    ///
    /// # Errors
    /// The shard's error, or a timeout.
    pub async fn run(self, node: &Node, resolved: &ResolvedRequest, deadline: Deadline) -> Result<Outcome, WriteError> {
        let shard = self.route.row.shard;
        let context =
            RequestContext { ack: self.ack, ..resolved.context(&self.route, self.epoch, deadline.shard_timeout) };
        let Write { replicator, command, spans_shards, .. } = self;
        let replicator = &*replicator;
        let row = &resolved.keyspace.row;
        let writing: BoxFuture<'_, _> = if spans_shards {
            Box::pin(node.transactions().write_batch(row.id, command, context))
        } else if needs_recall(row, command.request.as_ref()) {
            Box::pin(async move { recall::write_many(node, row, replicator, vec![command], context).await.remove(0) })
        } else {
            replicator.write(command, context)
        };
        // The shard enforces its own timeout and knows the write's effect. The timeout here covers a shard that hangs.
        let written =
            timeout_at(deadline.expires_at, writing).await.unwrap_or_else(|_| Err(deadline.write_error(shard)))?;
        response::written(written, resolved.keyspace_id())
    }
}
