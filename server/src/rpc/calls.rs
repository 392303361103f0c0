//! A call on its way to its shard: checked, converted, shown the way. Unary calls and calls within a frame come
//! together here.
//!
//! **Invariant.** A call that is refused here has touched nothing, and its refusal says where to go if that is
//! elsewhere.

use super::{
    convert::{answer, asked::AskedId, command},
    door::{Door, Entered, Terms},
};
use crate::router::{ShardRoute, Unserved};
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
pub struct Way<'a> {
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
pub struct AskedWrite {
    /// What makes it safe to repeat.
    pub id: Option<AskedId>,
    /// What it does.
    pub changes: Changes,
    /// The asker's epoch, and what it wants acknowledged.
    pub terms: Terms,
}

/// When a call is given up.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// What the shard is given.
    pub shard: Duration,
    /// When the door answers in its place.
    pub until: Instant,
}

/// Why a shard cannot be asked here.
enum Barred {
    Elsewhere(Option<LeaderHint>),
    NotYet,
    Stale { why: String },
}

/// The one change of a single write, or those of a batch.
pub enum Changes {
    /// One.
    Single(Operation),
    /// Several, atomically.
    Batch(Vec<Operation>),
}

impl Door {
    /// Shows a read the way to its shard.
    ///
    /// # Errors
    /// Why it cannot be answered here.
    pub fn prepare_get<'a>(
        &self,
        entered: &'a Entered,
        key: &Bytes,
        level: Option<ReadLevel>,
        epoch: u64,
    ) -> Result<Way<'a>, ReadError> {
        let row = &entered.keyspace.row;
        let key = command::placement(key, &row.limits, row.sharding)?;
        let level = command::read_level(level, row)?;
        let route = entered.keyspace.shard_of(&key);
        match self.open(entered, route, epoch) {
            Ok(replicator) => Ok(Way { route, replicator, key, level }),
            Err(barred) => Err(barred.for_read(route.row.shard, route.row.epoch)),
        }
    }

    /// Shows a write the way to its shard.
    ///
    /// # Errors
    /// Why it cannot be decided here.
    pub fn prepare_write(&self, entered: &Entered, asked: AskedWrite) -> Result<Write, WriteError> {
        let row = &entered.keyspace.row;
        let AskedWrite { id, changes, terms: Terms { epoch, ack } } = asked;
        let ack = command::write_ack(ack, row)?;
        let command = match changes {
            Changes::Single(operation) => command::single(id, operation, row)?,
            Changes::Batch(operations) => command::batch(id, operations, row)?,
        };
        command::offered_write(&command, row)?;
        let route = entered.keyspace.shard_of_all(command.operations.iter().map(kvorum_storage::Operation::key))?;
        let (shard, at) = (route.row.shard, route.row.epoch);
        match self.open(entered, route, epoch) {
            Ok(replicator) => Ok(Write { replicator: replicator.clone(), route: route.clone(), command, epoch, ack }),
            Err(barred) => Err(barred.for_write(shard, at)),
        }
    }

    /// The replica of a shard here, for an asker of that epoch (rule C3): an older one is told the newer map, a newer
    /// one is believed, and the replica decides by its own range.
    fn open<'a>(
        &self,
        entered: &Entered,
        route: &'a ShardRoute,
        epoch: u64,
    ) -> Result<&'a Arc<dyn Replicator>, Barred> {
        if epoch > 0 && epoch < route.row.epoch {
            return Err(Barred::Stale { why: format!("the request is for epoch {epoch}") });
        }
        match route.replicator() {
            Ok(replicator) => Ok(replicator),
            Err(Unserved::NotYet) => Err(Barred::NotYet),
            Err(Unserved::Elsewhere) => Err(Barred::Elsewhere(self.hint(&entered.hall, &route.row))),
        }
    }

    /// The replica of a shard that a scan opens, or where else to go.
    ///
    /// # Errors
    /// There is none here, or its leader is elsewhere and the level needs it.
    pub fn open_for_scan(
        &self,
        entered: &Entered,
        route: &ShardRoute,
        level: ReadLevel,
        epoch: u64,
    ) -> Result<Arc<dyn Replicator>, ReadError> {
        let shard = route.row.shard;
        let opened = self.open(entered, route, epoch);
        let replicator = opened.map_err(|barred| barred.for_read(shard, route.row.epoch))?;
        // Later shards of a long scan would be refused when their turn comes: better now.
        if level == ReadLevel::Linearizable
            && let Some(leader) = replicator.status().leader.filter(|leader| *leader != self.id)
        {
            return Err(ReadError::NotLeader { shard, leader: self.address_of(entered, leader) });
        }
        Ok(replicator.clone())
    }

    fn address_of(&self, entered: &Entered, node: NodeId) -> Option<LeaderHint> {
        let address = entered.hall.map.nodes.get(&node)?.client.clone();
        Some(LeaderHint { node, address })
    }
}

impl Barred {
    fn for_read(self, shard: ShardId, epoch: u64) -> ReadError {
        match self {
            Barred::Elsewhere(leader) => ReadError::NotLeader { shard, leader },
            Barred::NotYet => ReadError::NoQuorum { shard, why: REPLICA_NOT_READY.to_owned() },
            Barred::Stale { why } => ReadError::StaleEpoch { shard, epoch, why },
        }
    }

    fn for_write(self, shard: ShardId, epoch: u64) -> WriteError {
        match self {
            Barred::Elsewhere(leader) => WriteError::NotLeader { shard, leader },
            Barred::NotYet => WriteError::NoQuorum { shard, why: REPLICA_NOT_READY.to_owned() },
            Barred::Stale { why } => WriteError::StaleEpoch { shard, epoch, why },
        }
    }
}

impl Way<'_> {
    /// What outlives the look at the map; `epoch`: the asker's.
    pub fn taken(self, epoch: u64) -> Get {
        let Way { route, replicator, key, level } = self;
        Get { route: route.clone(), replicator: replicator.clone(), key, level, epoch }
    }
}

impl Get {
    /// Asks the shard.
    ///
    /// # Errors
    /// The shard's, or it did not answer at all.
    pub async fn run(self, entered: &Entered, patience: Patience) -> Result<Outcome, ReadError> {
        let shard = self.route.row.shard;
        let context = entered.context(&self.route, self.epoch, patience.shard);
        let reading = self.replicator.get(self.key.clone(), self.level, context);
        // The shard keeps its own deadline; this is for one that does not answer at all.
        let found = timeout_at(patience.until, reading)
            .await
            .unwrap_or(Err(ReadError::DeadlineExceeded { shard, deadline: patience.shard }))?;
        Ok(answer::found(found, &self.key, &entered.keyspace.row))
    }
}

impl Write {
    /// Asks the shard for a decision.
    ///
    /// # Errors
    /// The shard's, or it did not answer at all.
    pub async fn run(self, entered: &Entered, patience: Patience) -> Result<Outcome, WriteError> {
        let shard = self.route.row.shard;
        let context = RequestContext { ack: self.ack, ..entered.context(&self.route, self.epoch, patience.shard) };
        let writing = self.replicator.write(self.command, context);
        // The shard keeps its own deadline and knows the true effect; this is for one that does not answer at all.
        let written = timeout_at(patience.until, writing).await.unwrap_or_else(|_| Err(no_answer(shard, patience)))?;
        answer::written(written, entered.keyspace_id())
    }
}

/// What is known of a write whose shard says nothing.
#[must_use]
pub fn no_answer(shard: ShardId, patience: Patience) -> WriteError {
    WriteError::DeadlineExceeded { shard, deadline: patience.shard, effect: Effect::Unknown }
}
