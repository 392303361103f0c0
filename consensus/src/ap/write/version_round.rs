//! The first round of an LWW write, as in ABD (Attiya, Bar-Noy and Dolev): learns the highest version among the
//! replicas that the write's level counts.
//!
//! A write that was acknowledged or read at `quorum` is on a majority, so this round meets it, and the new write gets a
//! higher stamp whatever the clocks show. The stamp is final before any replica has the value, so a write takes effect
//! once. The round syncs nothing, and if it fails the write has no effect.
//!
//! A peer answers with the highest stamp of its whole shard, which it keeps in memory. Before feature version 6 a peer
//! may not know that request, so the round compares the digests of the keys and reads those that differ.
//!
//! **Invariant.** A write relies only on a round that was sent after the write had arrived.

use super::{coordinator::append_error, quorum_call};
use crate::{
    ap::{
        codec::{
            StampRequest, StampResponse,
            digest_read::{DigestReadRequest, DigestReadResponse, digest_of},
        },
        replica_core::ReplicaCore,
    },
    net::message::MessageKind,
};
use bytes::Bytes;
use kvorum_api::{WriteAck, WriteError};
use std::{collections::BTreeSet, ops::RangeInclusive};

/// One round, which queued writes of one level share.
pub(super) struct VersionRound {
    pub(super) ack: WriteAck,
    /// The queue's tickets of the writes that it serves.
    pub(super) tickets: RangeInclusive<u64>,
    /// `None` = the whole shard.
    pub(super) keys: Option<BTreeSet<Bytes>>,
}

impl VersionRound {
    /// Raises the coordinator's next stamp above what a quorum has.
    pub(super) async fn run(&self, core: &ReplicaCore) -> Result<(), WriteError> {
        let Some(keys) = &self.keys else { return self.read_highest_stamp(core).await };
        // The planner refuses a key of another shard.
        let mut keys: BTreeSet<Bytes> =
            keys.iter().filter(|key| core.shard.spec().range.contains(key)).cloned().collect();
        if keys.len() > 1 {
            keys = self.differing(core, keys.into_iter().collect()).await?;
        }
        quorum_call::read_keys(core, self.ack, keys, |_, _| {}).await
    }

    async fn read_highest_stamp(&self, core: &ReplicaCore) -> Result<(), WriteError> {
        let request = |epoch| StampRequest { epoch }.encode();
        let decode = |bytes| StampResponse::decode(bytes).map(|response| (response.header, response.highest));
        for highest in quorum_call::call(core, self.ack, MessageKind::HighestStamp, request, decode).await? {
            core.observe(highest);
        }
        Ok(())
    }

    /// The keys under which some replica of a quorum has another entry than the coordinator.
    async fn differing(&self, core: &ReplicaCore, keys: Vec<Bytes>) -> Result<BTreeSet<Bytes>, WriteError> {
        let entries = core.look_up_all(keys.clone()).await.map_err(|error| append_error(core, error))?;
        let digests: Vec<_> = keys.iter().cloned().zip(entries.into_iter().map(|it| digest_of(it.as_ref()))).collect();
        let request = |epoch| DigestReadRequest { epoch, digests: digests.clone() }.encode();
        let decode = |bytes| DigestReadResponse::decode(bytes, keys.len()).map(|it| (it.header, it.indexes));
        let indexes = quorum_call::call(core, self.ack, MessageKind::DigestRead, request, decode).await?;
        Ok(indexes.into_iter().flatten().map(|index| keys[index].clone()).collect())
    }
}
