//! What a leaderless replica answers to the others.
//!
//! **Invariant.** What it says that it has is durable and merged here. A message it cannot read is refused, and nothing
//! of it is kept.

use super::{
    log::Merged,
    message::{Answer, Ask, Stored, Word, decode_seen, decode_vector, decode_versions, encode_places, encode_vector},
    replica::LeaderlessReplica,
};
use crate::{
    message::{Incoming, MessageKind},
    metadata::Standing,
};
use bytes::Bytes;
use kvorum_api::{ReplicaId, Stamp};
use kvorum_storage::{Entry, StorageError, merging::ApRecord};
use std::{sync::Arc, time::Duration};

/// The epoch of who may lack what it has confirmed (rule W1).
const COUNTS_NOWHERE: u64 = 0;

/// How long who asks waits for the map that it speaks of to come here.
const MAP_PATIENCE: Duration = Duration::from_secs(1);

impl LeaderlessReplica {
    /// Answers one message of another replica of this shard.
    ///
    /// # Errors
    /// Why it is refused, for people.
    pub(crate) async fn handle(&self, message: Incoming) -> Result<Bytes, String> {
        if let Some(why) = self.ended() {
            return Err(why.to_owned());
        }
        let (from, payload) = (message.from_replica, message.payload);
        match message.kind {
            MessageKind::Store => self.answer_store(from, payload).await,
            MessageKind::Ask => self.answer_ask(payload).await,
            MessageKind::Compare => {
                decode_vector(payload).map_err(|error| error.to_string())?;
                Ok(encode_vector(&self.shard.vector()))
            }
            MessageKind::Digest => {
                if self.standing() == Standing::Joining {
                    self.arrival.listen_to(from)?;
                }
                self.answer_digest(payload).await
            }
            MessageKind::Versions => self.answer_versions(payload).await,
            MessageKind::Stretch => self.answer_stretch(payload).await,
            MessageKind::Alike => self.answer_alike(payload).await,
            MessageKind::Anew => self.answer_anew(from, payload).await,
            MessageKind::Turn => self.answer_turn(from, payload).await,
            MessageKind::Promise => self.answer_promise(payload).await,
            MessageKind::Hello
            | MessageKind::Append
            | MessageKind::Vote
            | MessageKind::PreVote
            | MessageKind::TransferLeader
            | MessageKind::SnapshotBegin
            | MessageKind::SnapshotChunk
            | MessageKind::SnapshotFinish
            | MessageKind::MetadataFollow
            | MessageKind::MetadataCommand
            | MessageKind::Close
            | MessageKind::Open
            | MessageKind::Mark
            | MessageKind::Likeness
            | MessageKind::Recover
            | MessageKind::Heartbeats => Err(format!("{:?} is not for a replica of an ap shard", message.kind)),
        }
    }

    /// What an answer from here counts for, given after what it speaks of was done. Whoever is behind the asker's map
    /// waits for it a moment.
    pub(super) async fn word(&self, epoch: u64) -> Word {
        if epoch > 0 {
            self.hear_of(epoch, MAP_PATIENCE).await;
        }
        let epoch = if self.is_whole() { self.config().settings.epoch } else { COUNTS_NOWHERE };
        Word { epoch, has_turned: self.has_turned() }
    }

    async fn answer_store(&self, from: ReplicaId, payload: Bytes) -> Result<Bytes, String> {
        let merge = ApRecord::decode(payload.clone()).map_err(|error| error.to_string())?;
        if !merge.is_within(&self.shard.spec().range) {
            return Err("a key of the writes is not this shard's".to_owned());
        }
        // Rule F3: what is coordinated below the floor to be is not taken. Copies of what somebody has are.
        let promised = self.shard.marks().gc_fence;
        if merge.first.is_some() && merge.writes.iter().any(|write| write.entry.version.stamp <= promised) {
            return Err(format!("a write is not above {promised}, below which nothing new is taken"));
        }
        if merge.first.is_some_and(|first| self.shard.vector().is_retired(first.actor)) {
            return Err("it comes from a life that has ended, and was held up for very long".to_owned());
        }
        if self.has_rested() {
            return Err("the node is stopping".to_owned());
        }
        // Below a floor an entry of a key that is not there is not taken any more: who may lack something has none.
        if !merge.covered.is_empty() || merge.marks.gc_watermark > Stamp(0) {
            self.check_hand_over(from, merge.boot)?;
        }
        // Of a shard that was never written to it hands over nothing, and has told everything all the same.
        let (epoch, life) = (merge.epoch, merge.boot);
        let is_hand_over = merge.first.is_none() && merge.writes.is_empty();
        let beaten = self.keep(merge, payload).await.map_err(|error| error.to_string())?;
        self.arrival.hears(from, is_hand_over);
        if is_hand_over {
            self.was_compared(from, life);
        }
        Ok(Stored { word: self.word(epoch).await, beaten }.encode())
    }

    /// Keeps what another replica coordinated, or copied: told once it is durable and merged. It is owed to nobody, the
    /// others hear of it from whoever coordinated it. On a full disk only what frees room is taken (rule S5).
    ///
    /// # Errors
    /// `DiskFull`, or the log's.
    pub(super) async fn keep(&self, merge: ApRecord, bytes: Bytes) -> Merged {
        let has_values = merge.writes.iter().any(|write| !write.entry.is_deleted());
        if has_values && let Some(why) = self.shared.health.causes().disk_full {
            return Err(StorageError::DiskFull(why));
        }
        if let Some(highest) = merge.writes.iter().map(|write| write.entry.version.stamp).max() {
            self.observe(highest);
        }
        let appended = self.log.append(merge, bytes).await?;
        self.settle_with_all(appended.index);
        appended.merged().await
    }

    async fn answer_ask(&self, payload: Bytes) -> Result<Bytes, String> {
        let Ask { epoch, has, key } = Ask::decode(payload).map_err(|error| error.to_string())?;
        if !self.is_ready() {
            return Err(format!("replica {} is still being made", self.id));
        }
        let covers = self.shard.vector();
        let entry = self.look_up(key).await.map_err(|error| error.to_string())?;
        let imprint = entry.as_ref().map(Entry::digest);
        let shows = Arc::new(self.shown(&self.shard.seen(), entry.as_ref()));
        let newer = entry.filter(|entry| has.is_none_or(|has| !has.covers(&entry.digest())));
        let (is_same, word) = (imprint == has, self.word(epoch).await);
        let answer = Answer { word, is_same, newer, covers, shows };
        Ok(answer.encode())
    }

    async fn answer_digest(&self, payload: Bytes) -> Result<Bytes, String> {
        let portions = decode_seen(payload).map_err(|error| error.to_string())?;
        let shard = self.shard.clone();
        let differing = self.shared.env.blocking.run(move || {
            let mut differing = Vec::new();
            for (place, seen) in portions.iter().enumerate() {
                // One row more is enough to differ.
                if shard.digest(&seen.range, seen.rows.saturating_add(1))? != (seen.rows, seen.digest) {
                    differing.push(place);
                }
            }
            Ok::<_, StorageError>(differing)
        });
        differing.await.map(|places| encode_places(&places)).map_err(|error| error.to_string())
    }

    async fn answer_versions(&self, payload: Bytes) -> Result<Bytes, String> {
        let offered = decode_versions(payload).map_err(|error| error.to_string())?;
        let shard = self.shard.clone();
        let wanted = self.shared.env.blocking.run(move || {
            let mut wanted = Vec::new();
            for (place, (key, imprint)) in offered.iter().enumerate() {
                if shard.lacks(key, imprint)? {
                    wanted.push(place);
                }
            }
            Ok::<_, StorageError>(wanted)
        });
        wanted.await.map(|places| encode_places(&places)).map_err(|error| error.to_string())
    }
}
