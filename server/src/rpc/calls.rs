//! A call on its way to its shard: checked, converted, shown the way. Unary calls and calls within a frame come
//! together here.
//!
//! **Invariant.** A call that is refused here has touched nothing, and its refusal says where to go if that is
//! elsewhere.

use super::{
    convert::{answer, asked::FullRequestId, command},
    door::{CallOptions, Frontend, ResolvedRequest},
};
use crate::router::{NotLocal, ShardRoute};
use bytes::Bytes;
use kvorum_api::{
    Effect, NodeId, ReadError, ReadLevel, ShardId, WriteAck, WriteError,
    error::LeaderHint,
    frame::{Operation, Outcome},
};
use kvorum_consensus::{Replicator, RequestContext};
use kvorum_storage::WriteCommand;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// Why a shard that the map places on this node is not served yet.
pub const REPLICA_NOT_READY: &str = "its replica on this node is being made";

/// Where a read goes.
pub struct RoutedGet<'a> {
    /// Its shard.
    pub route: &'a Arc<ShardRoute>,
    /// The replica here.
    pub replicator: &'a Arc<dyn Replicator>,
    /// Its placement key.
    pub key: Bytes,
    /// Its level.
    pub level: ReadLevel,
}

/// A read that knows its shard.
pub struct Get {
    /// Its shard.
    pub route: Arc<ShardRoute>,
    /// The replica here.
    pub replicator: Arc<dyn Replicator>,
    /// Its placement key.
    pub key: Bytes,
    /// Its level.
    pub level: ReadLevel,
    /// The asker's epoch of the shard, 0 = it knows none.
    pub epoch: u64,
}

/// A write that knows its shard.
pub struct Write {
    /// Its shard.
    pub route: Arc<ShardRoute>,
    /// The replica here.
    pub replicator: Arc<dyn Replicator>,
    /// What it does, in placement keys.
    pub command: WriteCommand,
    /// The asker's epoch of the shard, 0 = it knows none.
    pub epoch: u64,
    /// On how many replicas it must be before it is answered (AP).
    pub ack: WriteAck,
}

/// A write as it is asked for.
pub struct WriteRequest {
    /// What makes it safe to repeat.
    pub id: Option<FullRequestId>,
    /// What it does.
    pub mutations: Mutations,
    /// The asker's epoch, and what it wants acknowledged.
    pub options: CallOptions,
}

/// When a call is given up.
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    /// What the shard is given.
    pub shard_timeout: Duration,
    /// When the door answers in its place.
    pub expires_at: Instant,
}

/// Why a shard cannot be asked here.
enum RouteError {
    Elsewhere(Option<LeaderHint>),
    NotCreatedYet,
    StaleEpoch { why: String },
}

/// The one change of a single write, or those of a batch.
pub enum Mutations {
    /// One.
    Single(Operation),
    /// Several, atomically.
    Batch(Vec<Operation>),
}

impl Frontend {
    /// Shows a read the way to its shard.
    ///
    /// # Errors
    /// Why it cannot be answered here.
    pub fn prepare_get<'a>(
        &self,
        resolved: &'a ResolvedRequest,
        key: &Bytes,
        level: Option<ReadLevel>,
        epoch: u64,
    ) -> Result<RoutedGet<'a>, ReadError> {
        let row = &resolved.keyspace.row;
        let key = command::placement(key, &row.limits, row.sharding)?;
        let level = command::read_level(level, row)?;
        let route = resolved.keyspace.shard_of(&key);
        match self.local_replica(resolved, route, epoch) {
            Ok(replicator) => Ok(RoutedGet { route, replicator, key, level }),
            Err(error) => Err(error.for_read(route.row.shard, route.row.epoch)),
        }
    }

    /// Shows a write the way to its shard.
    ///
    /// # Errors
    /// Why it cannot be decided here.
    pub fn prepare_write(&self, resolved: &ResolvedRequest, request: WriteRequest) -> Result<Write, WriteError> {
        let row = &resolved.keyspace.row;
        let WriteRequest { id, mutations, options: CallOptions { epoch, ack } } = request;
        let ack = command::write_ack(ack, row)?;
        let command = match mutations {
            Mutations::Single(operation) => command::single(id, operation, row)?,
            Mutations::Batch(operations) => command::batch(id, operations, row)?,
        };
        command::check_write_supported(&command, row)?;
        let route = resolved.keyspace.shard_of_all(command.operations.iter().map(kvorum_storage::Operation::key))?;
        let (shard, shard_epoch) = (route.row.shard, route.row.epoch);
        match self.local_replica(resolved, route, epoch) {
            Ok(replicator) => Ok(Write { replicator: replicator.clone(), route: route.clone(), command, epoch, ack }),
            Err(error) => Err(error.for_write(shard, shard_epoch)),
        }
    }

    /// The replica of a shard here, for an asker of that epoch (rule C3): an older one is told the newer map, a newer
    /// one is believed, and the replica decides by its own range.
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
            Err(NotLocal::NotCreatedYet) => Err(RouteError::NotCreatedYet),
            Err(NotLocal::Elsewhere) => Err(RouteError::Elsewhere(self.redirect_hint(&resolved.table, &route.row))),
        }
    }

    /// The replica of a shard that a scan opens, or where else to go.
    ///
    /// # Errors
    /// There is none here, or its leader is elsewhere and the level needs it.
    pub fn open_for_scan(
        &self,
        resolved: &ResolvedRequest,
        route: &ShardRoute,
        level: ReadLevel,
        epoch: u64,
    ) -> Result<Arc<dyn Replicator>, ReadError> {
        let shard = route.row.shard;
        let replica = self.local_replica(resolved, route, epoch);
        let replicator = replica.map_err(|error| error.for_read(shard, route.row.epoch))?;
        // Later shards of a long scan would be refused when their turn comes: better now.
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
        }
    }

    fn for_write(self, shard: ShardId, epoch: u64) -> WriteError {
        match self {
            RouteError::Elsewhere(leader) => WriteError::NotLeader { shard, leader },
            RouteError::NotCreatedYet => WriteError::NoQuorum { shard, why: REPLICA_NOT_READY.to_owned() },
            RouteError::StaleEpoch { why } => WriteError::StaleEpoch { shard, epoch, why },
        }
    }
}

impl RoutedGet<'_> {
    /// What outlives the look at the map; `epoch`: the asker's.
    pub fn into_owned(self, epoch: u64) -> Get {
        let RoutedGet { route, replicator, key, level } = self;
        Get { route: route.clone(), replicator: replicator.clone(), key, level, epoch }
    }
}

impl Get {
    /// Asks the shard.
    ///
    /// # Errors
    /// The shard's, or it did not answer at all.
    pub async fn run(self, resolved: &ResolvedRequest, deadline: Deadline) -> Result<Outcome, ReadError> {
        let shard = self.route.row.shard;
        let context = resolved.context(&self.route, self.epoch, deadline.shard_timeout);
        let reading = self.replicator.get(self.key.clone(), self.level, context);
        // The shard keeps its own deadline; this is for one that does not answer at all.
        let found = timeout_at(deadline.expires_at, reading)
            .await
            .unwrap_or(Err(ReadError::DeadlineExceeded { shard, deadline: deadline.shard_timeout }))?;
        Ok(answer::found(found, &self.key, &resolved.keyspace.row))
    }
}

impl Write {
    /// Asks the shard for a decision.
    ///
    /// # Errors
    /// The shard's, or it did not answer at all.
    pub async fn run(self, resolved: &ResolvedRequest, deadline: Deadline) -> Result<Outcome, WriteError> {
        let shard = self.route.row.shard;
        let context =
            RequestContext { ack: self.ack, ..resolved.context(&self.route, self.epoch, deadline.shard_timeout) };
        let writing = self.replicator.write(self.command, context);
        // The shard keeps its own deadline and knows the true effect; this is for one that does not answer at all.
        let written = timeout_at(deadline.expires_at, writing)
            .await
            .unwrap_or_else(|_| Err(write_timeout_error(shard, deadline)))?;
        answer::written(written, resolved.keyspace_id())
    }
}

/// What is known of a write whose shard says nothing.
#[must_use]
pub fn write_timeout_error(shard: ShardId, deadline: Deadline) -> WriteError {
    WriteError::DeadlineExceeded { shard, deadline: deadline.shard_timeout, effect: Effect::Unknown }
}
