//! Receipts: per-response metadata that states the guarantee actually met.

use crate::{
    ids::{NodeId, ShardId},
    level::{Mode, ReadLevel, WriteAck},
    version::{LogPosition, Stamp, Version},
    version_vector::VersionVector,
};
use std::time::Duration;

/// What one reply guaranteed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Mode of the keyspace.
    pub mode: Mode,
    /// Reads: the level delivered. Of writes, only a batch across shards has one.
    pub level: Option<ReadLevel>,
    /// AP writes: the acknowledgement delivered. `None` for reads, and for CP, where it is a majority.
    pub ack: Option<WriteAck>,
    /// The shard that served the request.
    pub shard: ShardId,
    /// Its epoch.
    pub epoch: u64,
    /// Its incarnation: grows when a lost majority is recovered by a new group.
    pub incarnation: u32,
    /// The responding node.
    pub node: NodeId,
    /// Version of the entry read or written, if there is one.
    pub version: Option<Version>,
    /// The responding replica's applied position (CP).
    pub position: LogPosition,
    /// The writes that the response covers (AP); empty in CP.
    pub seen: VersionVector,
    /// Reads: an upper bound on staleness. `None` = unknown, never "fresh".
    pub staleness: Option<Duration>,
    /// Writes: on how many replicas it is known to be durable (CP: at least a majority). 0 for reads.
    pub durable_replicas: u32,
    /// AP writes: enough replicas have it in memory and will sync it within this time; `None` = it is durable.
    pub at_risk: Option<Duration>,
    /// The server's hybrid logical clock, to pass on with the next request.
    pub stamp: Stamp,
}

impl Receipt {
    /// Whether it is of a batch that ran as a transaction. Its shard and position are then those of the first key.
    #[must_use]
    pub fn is_across_shards(&self) -> bool {
        self.durable_replicas > 0 && self.level == Some(ReadLevel::Linearizable)
    }

    /// Whether two receipts of one frame are equal apart from the version. The node and stamp are per frame and not
    /// compared.
    #[must_use]
    pub fn eq_ignoring_version(&self, other: &Receipt) -> bool {
        // Destructured, so that a new field cannot be overlooked here.
        let Receipt {
            mode,
            level,
            ack,
            shard,
            epoch,
            incarnation,
            node: _,
            version: _,
            position,
            seen,
            staleness,
            durable_replicas,
            at_risk,
            stamp: _,
        } = self;
        (*mode, *level, *ack, *shard, *epoch) == (other.mode, other.level, other.ack, other.shard, other.epoch)
            && (*incarnation, *position, *staleness) == (other.incarnation, other.position, other.staleness)
            && (*durable_replicas, *at_risk) == (other.durable_replicas, other.at_risk)
            && *seen == other.seen
    }
}
