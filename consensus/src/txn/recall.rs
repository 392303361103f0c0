//! Request deduplication across a conversion: looks a request id up in the shards of a keyspace's predecessors.
//!
//! A conversion copies rows, but no stored outcomes. So a request that may have been sent before the swap first asks
//! the old shard that would have its outcome: for a write that of its first key, for a note that of its key, and for a
//! transaction its primary. No other shard is asked, because a client's watermark there says nothing about the request.
//! A shard whose list of clients lacks the request's is not asked either. The same lookup finds the results that a
//! pinned shard has kept for its primary.
//!
//! **Invariant.** Only a replica with the predecessor's closed fence answers. It has applied every write that its shard
//! will ever take, so a request that it does not know can run on the new shards.

use super::{
    Action, Request, TxnError,
    coordinator::{Coordinator, Outcome},
    parts::Parts,
    plan::Shards,
    residency,
    router::Router,
    wire::{Answer, Call, ShardError},
};
use crate::{
    metadata::{ClusterMap, KeyspaceRow},
    replicas::CpReplica,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{Effect, KeyspaceId, LogPosition, Mode, ShardId, Version, WriteError};
use kvorum_storage::{
    Entry, Outcome as Stored, RequestId,
    codec::{decode_outcomes, encode_outcomes},
    command::Previous,
    fence::Fence,
    planted,
    txn::{Cause, Failure, FinalOutcome, Note, TxnOutcome},
};
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::Instant;

/// Whether a predecessor of the keyspace may have the outcome of a request.
///
/// An id without a watermark may come from an idempotency key, which gets a new `first_sent` with each attempt.
#[must_use]
pub fn needs_recall(row: &KeyspaceRow, id: Option<&RequestId>) -> bool {
    let Some(id) = id else { return false };
    was_sent_before_a_swap(row, id) || id.lowest_unanswered <= 1 && !row.options.convert.predecessors.is_empty()
}

fn was_sent_before_a_swap(row: &KeyspaceRow, id: &RequestId) -> bool {
    row.options.convert.predecessors.iter().any(|it| id.first_sent.ms() <= it.floor.ms())
}

/// Answers [`Call::Recall`] from the rows of the local replica, which need not lead or be awake.
pub(super) async fn serve(replica: &CpReplica, id: RequestId, fence: Fence) -> Result<Answer, ShardError> {
    let shard = replica.shard().clone();
    if shard.fence() < fence {
        return Err(ShardError::Unavailable("its replica has not applied the fence of the conversion".to_owned()));
    }
    match replica.context.env.blocking.run(move || shard.recall(&id)).await {
        Ok(stored) => Ok(Answer::Recalled(encode_outcomes(stored.as_slice()))),
        Err(error) => Err(ShardError::Unavailable(error.to_string())),
    }
}

/// The lookups of one request. Each returns `None` if the request must run on the new shards.
pub(super) struct Recall<'a> {
    pub(super) coordinator: &'a Coordinator,
    pub(super) map: &'a ClusterMap,
    pub(super) deadline: Instant,
}

impl Recall<'_> {
    /// The stored outcome of a transaction, or the failure of its first note whose id an old shard would refuse.
    pub(super) async fn transaction(&self, request: &Request, parts: &Parts) -> Result<Option<Outcome>, TxnError> {
        if let Some(mut finished) = self.commit(request).await? {
            Box::pin(self.pinned_results(parts, &mut finished)).await?;
            let positions = self.positions(parts.shards()).await?;
            return Ok(Some(Outcome { finished, positions, stored_batch: None }));
        }
        let mut numbers = Vec::new();
        let mut lookups = Vec::new();
        for (at, (keyspace, action)) in (0u32..).zip(&request.actions) {
            if let Action::Note(note) = action {
                numbers.push(at);
                lookups.push(self.note(*keyspace, note));
            }
        }
        let notes = join_all(lookups).await;
        for (at, found) in numbers.into_iter().zip(notes) {
            let Some(found) = found? else { continue };
            let verdict = Err(Failure { at, cause: Cause::Condition, found });
            let finished = FinalOutcome { id: self.coordinator.new_id(), version: None, repeated: false, verdict };
            let positions = self.positions(parts.shards()).await?;
            return Ok(Some(Outcome { finished, positions, stored_batch: None }));
        }
        Ok(None)
    }

    async fn commit(&self, request: &Request) -> Result<Option<FinalOutcome>, TxnError> {
        let Some((id, keyspace)) = request.id.zip(keyspace_of_primary(self.map, request)) else { return Ok(None) };
        let homes = self.homes(keyspace, |shards| {
            let actions = request.actions.iter().filter(|(other, _)| *other == keyspace);
            shards.last_used_by(actions.map(|(_, action)| action))
        });
        self.ask(keyspace, homes, id).await?.map(finished_of).transpose()
    }

    /// What the step of a note would find in the old shard, if that has the id or has let it expire.
    pub(super) async fn note(&self, keyspace: KeyspaceId, note: &Note) -> Result<Option<Previous>, TxnError> {
        let Some(stored) = self.by_key(keyspace, &note.key, note.request).await? else { return Ok(None) };
        if let Stored::Txn(outcome) = stored
            && let TxnOutcome::Noted(body) = *outcome
        {
            return Ok(Some(Previous::Found(Entry::plain(Version::default(), Some(body), None))));
        }
        Ok(Some(Previous::NotRequested))
    }

    /// The stored outcome of a write, with the position of `home`. That shard now has `key`, the user's first key.
    pub(super) async fn write(
        &self,
        keyspace: KeyspaceId,
        key: &Bytes,
        id: RequestId,
        home: ShardId,
    ) -> Result<Option<Outcome>, TxnError> {
        let (finished, stored_batch) = match self.by_key(keyspace, key, id).await? {
            None => return Ok(None),
            Some(stored @ Stored::Written { .. }) => {
                let id = self.coordinator.new_id();
                (FinalOutcome { id, version: None, repeated: true, verdict: Ok(Vec::new()) }, Some(stored))
            }
            Some(stored) => (finished_of(stored)?, None),
        };
        let positions =
            if self.map.mode_of(home) == Mode::Cp { self.positions(vec![home]).await? } else { BTreeMap::new() };
        Ok(Some(Outcome { finished, positions, stored_batch }))
    }

    /// Completes a stored outcome with the results that stayed in their regions.
    pub(super) async fn pinned_results(&self, parts: &Parts, finished: &mut FinalOutcome) -> Result<(), TxnError> {
        for (home, fence) in self.homes_of_results(parts, finished) {
            let call = Call::Recall(residency::request_id_of(finished.id), fence);
            for (shard, answer) in self.router().call_successors(home, &call, self.deadline).await {
                let stored = stored_of(answer).map_err(|error| incomplete_reply(shard, error))?;
                if let Some(Stored::Txn(outcome)) = stored
                    && let TxnOutcome::Prepared { verdict, .. } = *outcome
                {
                    residency::restore(&mut finished.verdict, verdict);
                }
            }
        }
        Ok(())
    }

    /// The present and earlier CP shards of the keys whose values an outcome lacks.
    fn homes_of_results(&self, parts: &Parts, finished: &FinalOutcome) -> BTreeMap<ShardId, Fence> {
        let incomplete = residency::incomplete_operations(&finished.verdict);
        let mut homes = BTreeMap::new();
        for shard in parts.shards() {
            let Some((keyspace, _)) = self.map.extent_of(shard) else { continue };
            let Some(row) = self.map.keyspaces.get(&keyspace) else { continue };
            for (_, placed) in residency::keys_of(&parts[&shard]).filter(|(at, _)| incomplete.contains(at)) {
                let key = row.sharding.key(placed);
                homes.extend(self.homes(keyspace, |shards| Some(shards.place(&key).0)));
                if row.mode == Mode::Cp {
                    homes.insert(shard, Fence::default());
                }
            }
        }
        homes
    }

    async fn by_key(&self, keyspace: KeyspaceId, key: &Bytes, id: RequestId) -> Result<Option<Stored>, TxnError> {
        let homes = self.homes(keyspace, |shards| Some(shards.place(key).0));
        self.ask(keyspace, homes, id).await
    }

    /// The shard that `home` selects in each predecessor, with that predecessor's fence.
    fn homes(&self, keyspace: KeyspaceId, home: impl Fn(&Shards<'_>) -> Option<ShardId>) -> Vec<(ShardId, Fence)> {
        let mut homes = Vec::new();
        let Some(row) = self.map.keyspaces.get(&keyspace) else { return homes };
        for predecessor in &row.options.convert.predecessors {
            if !planted!("recall-skipped")
                && let Some(shards) = Shards::even_if_dropped(self.map, predecessor.keyspace)
                && let Some(shard) = home(&shards)
            {
                homes.push((shard, predecessor.fence));
            }
        }
        homes
    }

    /// An outcome in any of the shards goes before an expiry of the id in another.
    async fn ask(
        &self,
        keyspace: KeyspaceId,
        homes: Vec<(ShardId, Fence)>,
        id: RequestId,
    ) -> Result<Option<Stored>, TxnError> {
        let Some(row) = self.map.keyspaces.get(&keyspace).filter(|row| needs_recall(row, Some(&id))) else {
            return Ok(None);
        };
        // An old shard may refuse an id from before the swap as too old, although it has forgotten the client.
        let is_new = !was_sent_before_a_swap(row, &id);
        let mut expired = None;
        for (shard, fence) in homes {
            if is_new && !self.router().client_lists.may_know(shard, fence, id.client) {
                continue;
            }
            let answer = self.router().call(shard, &Call::Recall(id, fence), self.deadline).await.result;
            match stored_of(answer).map_err(|error| not_recalled(shard, error))? {
                Some(stored @ Stored::RequestIdExpired { .. }) => expired = Some(stored),
                Some(stored) => return Ok(Some(stored)),
                None => {}
            }
        }
        Ok(expired)
    }

    /// The present positions of new shards. A session needs them, since a follower may still lack copied rows.
    async fn positions(&self, shards: Vec<ShardId>) -> Result<BTreeMap<ShardId, LogPosition>, TxnError> {
        let call = Call::Read(Arc::default());
        let deliveries = join_all(shards.iter().map(|shard| self.router().call(*shard, &call, self.deadline))).await;
        let mut positions = BTreeMap::new();
        for (shard, delivery) in shards.iter().zip(deliveries) {
            let answer = delivery.result.map_err(|error| incomplete_reply(*shard, error))?;
            if let Answer::Outcome(_, position) = answer {
                positions.insert(*shard, position);
            }
        }
        Ok(positions)
    }

    fn router(&self) -> &Router {
        &self.coordinator.router
    }
}

/// Says why a shard that the caller's keyspace no longer has is needed.
fn not_recalled(shard: ShardId, error: ShardError) -> TxnError {
    match error.into_txn_error(shard) {
        TxnError::Unavailable { why, .. } => {
            let why = format!("it may have run this request before its keyspace was converted, and {why}");
            WriteError::NoQuorum { shard, why }.into()
        }
        other => other,
    }
}

fn incomplete_reply(shard: ShardId, error: ShardError) -> TxnError {
    let why = format!("the request has an outcome from an earlier attempt, but {}", error.into_txn_error(shard));
    TxnError::Unavailable { why, effect: Effect::Unknown }
}

fn keyspace_of_primary(map: &ClusterMap, request: &Request) -> Option<KeyspaceId> {
    let rows = request.actions.iter().filter_map(|(keyspace, _)| map.keyspaces.get(keyspace));
    rows.max_by(|left, right| left.lock_rank().cmp(&right.lock_rank())).map(|row| row.id)
}

pub(super) fn stored_of(answer: Result<Answer, ShardError>) -> Result<Option<Stored>, ShardError> {
    let outcomes = match answer {
        Ok(Answer::Recalled(encoded)) => decode_outcomes(encoded).ok(),
        Ok(_) => None,
        // It is purged only once every id that it knew has expired.
        Err(ShardError::Dropped) => return Ok(None),
        Err(error) => return Err(error),
    };
    match outcomes {
        Some(mut outcomes) => Ok(outcomes.pop()),
        None => Err(ShardError::Unavailable("its stored outcome is unreadable".to_owned())),
    }
}

fn finished_of(stored: Stored) -> Result<FinalOutcome, TxnError> {
    let is_expired = matches!(stored, Stored::RequestIdExpired { .. });
    if let Stored::Txn(outcome) = stored
        && let TxnOutcome::Finished(finished) = *outcome
    {
        return Ok(finished);
    }
    let why = if is_expired {
        "the shard that had its key before the keyspace was converted no longer remembers it"
    } else {
        "it was used for another kind of request"
    };
    Err(WriteError::RequestIdExpired { why: why.to_owned() }.into())
}
