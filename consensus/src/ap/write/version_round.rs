//! The first round of an LWW write, as in ABD (Attiya, Bar-Noy and Dolev): learns the highest version among the
//! replicas that the write's level counts.
//!
//! A write that was acknowledged or read at `quorum` is on a majority, so this round meets it, and the new write gets a
//! higher stamp whatever the clocks show. The stamp is final before any replica has the value, so a write takes effect
//! once. The round syncs nothing, and if it fails the write has no effect.
//!
//! A peer answers with the highest stamp of its whole shard, which it keeps in memory.
//!
//! **Invariant.** A write relies only on a round that was sent after the write had arrived.

use super::quorum_call;
use crate::{
    ap::{
        codec::{StampRequest, StampResponse},
        replica_core::ReplicaCore,
    },
    net::message::MessageKind,
};
use kvorum_api::{WriteAck, WriteError};

/// One round, which queued writes of one level share.
pub(super) struct VersionRound {
    pub(super) ack: WriteAck,
    /// The queue's ticket of the latest write that the round serves. It also serves all earlier writes of its level,
    /// whose own round may be lost.
    pub(super) last_ticket: u64,
}

impl VersionRound {
    /// Raises the coordinator's next stamp above what a quorum has.
    pub(super) async fn run(&self, core: &ReplicaCore) -> Result<(), WriteError> {
        let request = |epoch| StampRequest { epoch }.encode();
        let decode = |bytes| StampResponse::decode(bytes).map(|response| (response.header, response.highest));
        for highest in quorum_call::call(core, self.ack, MessageKind::HighestStamp, request, decode).await? {
            core.observe(highest);
        }
        Ok(())
    }
}
