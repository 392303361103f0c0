//! What nodes say to each other when a majority was lost, as bytes.
//!
//! ```text
//!   ask       │ 1 │ 0: look │ lost   1: promise │ recovery (8, 8) │ lost   2: found │ recovery │ rescue
//!   account   │ 1 │ promise │ nodes │ revision (8) │ silence: count (4), node (8), ms (8) … │ holdings: count (4) …
//!   holding   shard (8) │ replica (8) │ flags: 1 has logged │ term, index (8 each) │ committed (8) │ written ms (8)
//!             │ voters: sets (4), per set: count (4), replica (8), node (8) …
//!   promise   │ 1 │ recovery (8, 8) │ lost │ flags: 1 metadata │ rescue?
//! ```
//!
//! Nodes are a count (4) and an id (8) each.
//!
//! **Invariant.** Decoding takes any bytes without a panic. Numbers are append-only.

use super::{Account, Holding, Promise};
use crate::metadata::{
    RecoveryId, Rescue,
    codec_recovery::{nodes, put_nodes, put_recovery_id, put_rescue, recovery_id, rescue},
};
use bytes::Bytes;
use kvorum_api::{NodeId, ReplicaId, ShardId};
use kvorum_storage::{
    StorageError,
    codec::{Reader, Writer},
};
use std::{collections::BTreeSet, time::Duration};

const FORMAT: u8 = 1;

const HAS_METADATA: u8 = 1;
const HAS_LOGGED: u8 = 1;

/// Bytes of the smallest holding.
const HOLDING_BYTES_MIN: usize = 53;

/// Asked of a node that is not lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Ask {
    /// What do you have, and have you heard any of these?
    Look(BTreeSet<NodeId>),
    /// Have nothing to do with these any more, and say what you have then.
    Promise(RecoveryId, BTreeSet<NodeId>),
    /// Found a new group on your replica of the metadata.
    Found(RecoveryId, Rescue),
}

impl Ask {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 64);
        match self {
            Ask::Look(lost) => {
                writer.u8(0);
                put_nodes(&mut writer, lost);
            }
            Ask::Promise(id, lost) => {
                writer.u8(1);
                put_recovery_id(&mut writer, *id);
                put_nodes(&mut writer, lost);
            }
            Ask::Found(id, rescue) => {
                writer.u8(2);
                put_recovery_id(&mut writer, *id);
                put_rescue(&mut writer, rescue);
            }
        }
        writer.finish()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("question about a lost majority", bytes, FORMAT)?;
        let ask = match reader.u8()? {
            0 => Ask::Look(nodes(&mut reader)?),
            1 => Ask::Promise(recovery_id(&mut reader)?, nodes(&mut reader)?),
            2 => Ask::Found(recovery_id(&mut reader)?, rescue(&mut reader)?),
            other => return Err(reader.format_error(format!("question {other}"))),
        };
        reader.end()?;
        Ok(ask)
    }
}

impl Promise {
    /// Its bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 64);
        put_promise(&mut writer, self);
        writer.finish()
    }

    /// The reverse.
    ///
    /// # Errors
    /// A format this build does not know, or bytes that are none.
    pub fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("promise", bytes, FORMAT)?;
        let promise = promise(&mut reader)?;
        reader.end()?;
        Ok(promise)
    }
}

fn put_promise(writer: &mut Writer, promise: &Promise) {
    put_recovery_id(writer, promise.id);
    put_nodes(writer, &promise.lost);
    writer.u8(if promise.metadata.is_some() { HAS_METADATA } else { 0 });
    promise.metadata.iter().for_each(|rescue| put_rescue(writer, rescue));
}

fn promise(reader: &mut Reader) -> Result<Promise, StorageError> {
    let (id, lost) = (recovery_id(reader)?, nodes(reader)?);
    let has_metadata = reader.flags(HAS_METADATA)? & HAS_METADATA != 0;
    Ok(Promise { id, lost, metadata: if has_metadata { Some(rescue(reader)?) } else { None } })
}

impl Account {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 128 + self.holdings.len() * 128);
        put_promise(&mut writer, &self.promise);
        put_nodes(&mut writer, &self.nodes);
        writer.u64(self.revision);
        writer.count(self.silence.len());
        for (node, silence) in &self.silence {
            writer.u64(node.0);
            writer.u64(u64::try_from(silence.as_millis()).unwrap_or(u64::MAX));
        }
        writer.count(self.holdings.len());
        self.holdings.iter().for_each(|holding| put_holding(&mut writer, holding));
        writer.finish()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("account of a node", bytes, FORMAT)?;
        let (promise, nodes, revision) = (promise(&mut reader)?, nodes(&mut reader)?, reader.u64()?);
        let silence = (0..reader.count(16)?).map(|_| {
            let node = NodeId(reader.u64()?);
            Ok((node, Duration::from_millis(reader.u64()?)))
        });
        let silence = silence.collect::<Result<_, StorageError>>()?;
        let holdings = (0..reader.count(HOLDING_BYTES_MIN)?).map(|_| holding(&mut reader));
        let holdings = holdings.collect::<Result<_, _>>()?;
        reader.end()?;
        Ok(Account { promise, nodes, revision, silence, holdings })
    }
}

fn put_holding(writer: &mut Writer, holding: &Holding) {
    writer.u64(holding.shard.0);
    writer.u64(holding.replica.0);
    writer.u8(if holding.last.is_some() { HAS_LOGGED } else { 0 });
    writer.position(holding.last.unwrap_or_default());
    writer.u64(holding.committed);
    writer.u64(holding.written_ms);
    writer.count(holding.voters.len());
    for set in &holding.voters {
        writer.count(set.len());
        for (replica, node) in set {
            writer.u64(replica.0);
            writer.u64(node.0);
        }
    }
}

fn holding(reader: &mut Reader) -> Result<Holding, StorageError> {
    let (shard, replica) = (ShardId(reader.u64()?), ReplicaId(reader.u64()?));
    let has_logged = reader.flags(HAS_LOGGED)? & HAS_LOGGED != 0;
    let last = Some(reader.position()?).filter(|_| has_logged);
    let (committed, written_ms) = (reader.u64()?, reader.u64()?);
    let seat = |reader: &mut Reader| Ok((ReplicaId(reader.u64()?), NodeId(reader.u64()?)));
    let set = |reader: &mut Reader| (0..reader.count(16)?).map(|_| seat(reader)).collect::<Result<Vec<_>, _>>();
    let voters = (0..reader.count(4)?).map(|_| set(reader)).collect::<Result<_, StorageError>>()?;
    Ok(Holding { shard, replica, last, committed, written_ms, voters })
}

#[cfg(test)]
#[path = "wire_tests.rs"]
mod tests;
