//! Applies transaction commands: two-phase commit as one shard sees it.
//!
//! **Invariant.** Every change to the lock table is also a row of the batch, so the table can be rebuilt from the
//! engine. An abort record is dropped only once the request horizon refuses its transaction anyway.

use super::{
    ApplyContext, Author, bounds,
    evaluate::RowChange,
    pages,
    steps::{Evaluation, engine_key, evaluate_steps, is_in_range},
};
use crate::{
    codec::txn::{encode_prepared, encode_row},
    command::{ChangeImages, Outcome, Previous, Proposal},
    cp_shard::Row,
    engine::ColumnFamily,
    entry::Entry,
    error::StorageError,
    fence::FenceLevel,
    keys::{self, MetaKind},
    pages::PageChange,
    planted,
    txn::{
        Cause, Commit, Failure, FinalOutcome, Footprint, Hold, Part, Table, TxnCommand, TxnId, TxnOutcome, Verdict,
        table::{CommitRecord, Intent, PreparedPart},
        watch::is_marker,
        without_large_values,
    },
};
use kvorum_api::{ShardId, Stamp, Version};
use std::{collections::BTreeSet, sync::Arc};

/// Applies one command to the batch of `context`.
pub(super) fn apply(
    context: &mut ApplyContext<'_>,
    proposal: &Proposal,
    command: &TxnCommand,
    images: ChangeImages,
) -> Result<Outcome, StorageError> {
    let mut apply = TxnApply { context, proposal, images };
    match command {
        TxnCommand::Prepare { id, primary, part } => apply.prepare(*id, *primary, part),
        TxnCommand::Commit(commit) => apply.commit_once(commit),
        TxnCommand::Resolve { id, commit } => apply.resolve(*id, Hold::Locks, *commit).map(Outcome::from),
        TxnCommand::Release { id } => apply.resolve(*id, Hold::Reservation, None).map(Outcome::from),
        TxnCommand::Abort { id } => Ok(Outcome::from(apply.abort(*id))),
        TxnCommand::Forget { ids } => Ok(Outcome::from(apply.forget(ids))),
        TxnCommand::Reserve { id, footprint } => Ok(Outcome::from(apply.reserve(*id, footprint))),
        TxnCommand::SetDropEpoch { epoch } => Ok(Outcome::from(apply.set_drop_epoch(*epoch))),
    }
}

pub(super) fn drop_old_aborts(context: &mut ApplyContext<'_>) {
    loop {
        let oldest = context.txns.read().aborts.first().copied();
        let Some(id) = oldest.filter(|id| is_too_old(context, *id)) else { return };
        context.txns.write().aborts.remove(&id);
        delete_decision(context, id);
    }
}

fn is_too_old(context: &ApplyContext<'_>, id: TxnId) -> bool {
    id.0.stamp.ms() < context.state.request_horizon_ms
}

fn delete_decision(context: &mut ApplyContext<'_>, id: TxnId) {
    context.overlay.delete(ColumnFamily::Meta, keys::txn_key(MetaKind::Decision, context.spec.shard, id));
}

struct TxnApply<'a, 'b> {
    context: &'a mut ApplyContext<'b>,
    proposal: &'a Proposal,
    images: ChangeImages,
}

/// The room that a part needs within the shard's bound.
#[derive(Default)]
struct Room {
    bytes: u64,
    /// The rows to evict for it.
    evicted: Vec<Row>,
}

impl TxnApply<'_, '_> {
    fn prepare(&mut self, id: TxnId, primary: ShardId, part: &Part) -> Result<Outcome, StorageError> {
        if self.context.txns.read().get(id).is_some() {
            return Ok(Outcome::from(TxnOutcome::Aborted));
        }
        if let Some(fenced) = self.fence_refusal(part) {
            // `Locked` takes precedence over the fence, because the lock may belong to an earlier attempt of the same
            // request, which can still commit.
            return Ok(self.refusal(part, || Footprint::of_steps(&part.steps, Hold::Locks)).unwrap_or(fenced));
        }
        if self.context.state.is_frozen() {
            return Ok(Outcome::from(TxnOutcome::Frozen));
        }
        let mut footprint = Footprint::of_steps(&part.steps, Hold::Locks);
        if let Some(refused) = self.refusal(part, || footprint.clone()) {
            return Ok(refused);
        }
        let Evaluation { mut verdict, intents, expires_ms } = self.evaluate(part)?;
        let room = self.find_room(part, &intents, &mut verdict)?;
        bounds::evict(self.context, self.proposal, room.evicted, self.images);
        if planted!("read-locks-skipped") {
            footprint.keys.retain(|(_, is_write)| *is_write);
            footprint.spans.clear();
        }
        if verdict.is_ok() {
            let primary = Some(primary);
            let principal = part.principal.clone();
            let time_ms = self.context.state.logged_time_ms;
            let reserved_bytes = room.bytes;
            self.hold(id, PreparedPart { primary, principal, time_ms, expires_ms, footprint, intents, reserved_bytes });
        }
        self.keep_verdict(part, &verdict)?;
        Ok(Outcome::from(TxnOutcome::Prepared { stamp: self.prepare_stamp(), verdict }))
    }

    /// Stores the verdict of a prepared part under the request id of its note, if the verdict has values. The primary
    /// shard is then in another region, and must not store those values.
    fn keep_verdict(&mut self, part: &Part, verdict: &Verdict) -> Result<(), StorageError> {
        let Some((_, note)) = part.notes().next() else { return Ok(()) };
        let has_values = match verdict {
            Ok(results) => results.iter().any(|it| it.number.is_some() || matches!(it.found, Previous::Found(_))),
            Err(failure) => matches!(failure.found, Previous::Found(_)),
        };
        let ApplyContext { dedup, overlay, state, .. } = &mut *self.context;
        if has_values && dedup.admit(overlay, state, &note.request)?.is_none() {
            let kept = TxnOutcome::Prepared { stamp: Stamp::default(), verdict: without_large_values(verdict) };
            dedup.record_outcome(overlay, state, &note.request, &note.key, &Outcome::from(kept));
        }
        Ok(())
    }

    /// The stamp above which a transaction that is prepared now must commit.
    fn prepare_stamp(&self) -> Stamp {
        self.proposal.stamp.max(self.context.state.last_version.stamp)
    }

    fn reserve(&mut self, id: TxnId, footprint: &Footprint) -> TxnOutcome {
        let time_ms = self.context.state.logged_time_ms;
        let records = self.context.txns.read();
        if records.get(id).is_some() {
            return TxnOutcome::Done;
        }
        if records.blocks(footprint, None, time_ms) {
            return TxnOutcome::Locked;
        }
        drop(records);
        let reservation = PreparedPart {
            primary: None,
            principal: None,
            time_ms,
            expires_ms: None,
            footprint: footprint.clone(),
            intents: Vec::new(),
            reserved_bytes: 0,
        };
        self.hold(id, reservation);
        TxnOutcome::Done
    }

    fn hold(&mut self, id: TxnId, prepared: PreparedPart) {
        if !planted!("intent-not-durable") {
            let row = keys::txn_key(MetaKind::Prepared, self.context.spec.shard, id);
            self.context.overlay.put_new(ColumnFamily::Meta, row, encode_prepared(&prepared));
        }
        self.context.txns.insert(id, prepared, self.prepare_stamp());
    }

    fn resolve(&mut self, id: TxnId, hold: Hold, commit: Option<Version>) -> Result<TxnOutcome, StorageError> {
        let mut records = self.context.txns.write();
        let Some(prepared) = records.get(id).filter(|prepared| prepared.footprint.hold == hold) else {
            return Ok(if records.aborts.contains(&id) { TxnOutcome::Aborted } else { TxnOutcome::Done });
        };
        let principal = prepared.principal.clone();
        let waited_ms = self.context.state.logged_time_ms - prepared.time_ms;
        let mut intents = records.release(id);
        drop(records);
        self.context.overlay.delete(ColumnFamily::Meta, keys::txn_key(MetaKind::Prepared, self.context.spec.shard, id));
        if let Some(version) = commit {
            for intent in intents.iter_mut().filter(|intent| intent.has_ttl) {
                intent.expires_ms = intent.expires_ms.map(|expires_ms| expires_ms.saturating_add(waited_ms));
            }
            let author = Author { request: None, principal: principal.as_deref(), transaction: Some(id) };
            self.write(&intents, version, author)?;
        }
        Ok(TxnOutcome::Done)
    }

    /// Commits with deduplication. Only a final outcome is stored, so that another attempt can use the request id.
    fn commit_once(&mut self, commit: &Commit) -> Result<Outcome, StorageError> {
        let ApplyContext { dedup, overlay, state, .. } = &mut *self.context;
        if let Some(request) = &commit.request
            && let Some(known) = dedup.admit(overlay, state, request)?
        {
            return Ok(known);
        }
        let is_aborted = self.context.txns.read().aborts.contains(&commit.id) || is_too_old(self.context, commit.id);
        if is_aborted && !planted!("commit-after-abort") {
            return Ok(Outcome::from(TxnOutcome::Aborted));
        }
        if let Some(fenced) = self.fence_refusal(&commit.part) {
            return Ok(fenced);
        }
        // A frozen shard still commits a transaction without participants. It has no commit record, so a drop cannot
        // leave it applied in only some shards.
        if self.context.state.is_frozen() && !commit.participants.is_empty() {
            return Ok(Outcome::from(TxnOutcome::Frozen));
        }
        if let Some(refused) = self.refusal(&commit.part, || Footprint::of_steps(&commit.part.steps, Hold::Nothing)) {
            return Ok(refused);
        }
        let finished = Outcome::from(TxnOutcome::Finished(self.commit(commit)?));
        if let Some(request) = &commit.request {
            let key = commit.part.steps.iter().find_map(|(_, step)| step.data_key()).map(|key| &key[..]);
            let ApplyContext { dedup, overlay, state, .. } = &mut *self.context;
            dedup.record_outcome(overlay, state, request, key.unwrap_or_default(), &finished);
        }
        Ok(finished)
    }

    fn commit(&mut self, commit: &Commit) -> Result<FinalOutcome, StorageError> {
        let Commit { id, request, part, participants, after, others } = commit;
        if let Some(failure) = self.check_notes(part)? {
            return Ok(FinalOutcome { id: *id, version: None, repeated: false, verdict: Err(failure) });
        }
        let Evaluation { verdict, intents, .. } = self.evaluate(part)?;
        let mut verdict = match (verdict, others) {
            (Ok(own), Ok(others)) => Ok([own, others.clone()].concat()),
            (Err(own), Err(other)) if own.at < other.at => Err(own),
            (_, Err(other)) => Err(other.clone()),
            (Err(own), Ok(_)) => Err(own),
        };
        let room = if request.is_some() { self.find_room(part, &intents, &mut verdict)? } else { Room::default() };
        if verdict.is_err() || request.is_none() {
            return Ok(FinalOutcome { id: *id, version: None, repeated: false, verdict });
        }
        let stamp = self.proposal.stamp.max(self.context.state.last_version.stamp.max(*after).next());
        let version = Version { stamp, actor: self.proposal.actor };
        let request = request.map(|request| (request.client, request.sequence));
        let author = Author { request, principal: part.principal.as_deref(), transaction: Some(*id) };
        self.write(&intents, version, author)?;
        bounds::evict(self.context, self.proposal, room.evicted, self.images);
        for (_, note) in part.notes() {
            let ApplyContext { dedup, overlay, state, .. } = &mut *self.context;
            dedup.record_outcome(
                overlay,
                state,
                &note.request,
                &note.key,
                &TxnOutcome::Noted(note.body.clone()).into(),
            );
        }
        if !participants.is_empty() {
            let record = CommitRecord { version, participants: participants.clone() };
            if !planted!("decision-not-durable") {
                self.put_decision(*id, Some(record.clone()));
            }
            self.context.txns.write().commits.insert(*id, record);
        }
        Ok(FinalOutcome { id: *id, version: Some(version), repeated: false, verdict })
    }

    /// The failure of the first note whose request id is used or has expired.
    fn check_notes(&mut self, part: &Part) -> Result<Option<Failure>, StorageError> {
        let ApplyContext { dedup, overlay, state, .. } = &mut *self.context;
        let mut clients = BTreeSet::new();
        for (at, note) in part.notes() {
            let mut found = Previous::NotRequested;
            // A second note of one client always fails, because it could repeat the first note's request id, or raise
            // the ack watermark above that id.
            if clients.insert(note.request.client) {
                let Some(known) = dedup.admit(overlay, state, &note.request)? else { continue };
                if let Outcome::Txn(known) = known
                    && let TxnOutcome::Noted(body) = *known
                {
                    found = Previous::Found(Entry::plain(Version::default(), Some(body), None));
                }
            }
            return Ok(Some(Failure { at, cause: Cause::Condition, found }));
        }
        Ok(None)
    }

    fn abort(&mut self, id: TxnId) -> TxnOutcome {
        if let Some(record) = self.context.txns.read().commits.get(&id) {
            return TxnOutcome::Decided(Some(record.version));
        }
        // A transaction older than the request horizon needs no abort record, because its commit is refused anyway.
        if !is_too_old(self.context, id) {
            let is_new = self.context.txns.write().aborts.insert(id);
            if is_new {
                self.put_decision(id, None);
            }
        }
        TxnOutcome::Decided(None)
    }

    fn forget(&mut self, ids: &[TxnId]) -> TxnOutcome {
        for id in ids {
            if self.context.txns.write().commits.remove(id).is_some() {
                delete_decision(self.context, *id);
            }
        }
        TxnOutcome::Done
    }

    /// Raises the shard's drop epoch. The epoch only grows, so a delayed command of an earlier drop changes nothing.
    fn set_drop_epoch(&mut self, epoch: u64) -> TxnOutcome {
        self.context.state.drop_epoch = self.context.state.drop_epoch.max(epoch);
        TxnOutcome::Done
    }

    fn put_decision(&mut self, id: TxnId, commit: Option<CommitRecord>) {
        let row = keys::txn_key(MetaKind::Decision, self.context.spec.shard, id);
        self.context.overlay.put_new(ColumnFamily::Meta, row, encode_row(&commit));
    }

    /// The outcome of a part that the shard's fence keeps out.
    fn fence_refusal(&self, part: &Part) -> Option<Outcome> {
        let fence = self.context.state.fence();
        match fence.level() {
            FenceLevel::Open => None,
            FenceLevel::ReadOnly if !part.steps.iter().any(|(_, step)| step.is_user_write()) => None,
            FenceLevel::ReadOnly | FenceLevel::Closed => Some(Outcome::Fenced(fence)),
        }
    }

    /// The outcome of a part that cannot be evaluated now.
    fn refusal(&self, part: &Part, footprint: impl FnOnce() -> Footprint) -> Option<Outcome> {
        let ApplyContext { state, txns, .. } = &*self.context;
        if let Some(settings) = &state.settings
            && !is_in_range(&part.steps, &settings.range)
        {
            return Some(Outcome::OutOfRange { epoch: settings.epoch });
        }
        let is_locked = txns.has_locks() && txns.read().blocks(&footprint(), part.reservation, state.logged_time_ms);
        is_locked.then(|| Outcome::from(TxnOutcome::Locked))
    }

    fn evaluate(&mut self, part: &Part) -> Result<Evaluation, StorageError> {
        let ApplyContext { overlay, spec, state, txns, .. } = &mut *self.context;
        let leases = txns.read().leases.len();
        evaluate_steps(overlay, *spec, state, leases, &part.steps)
    }

    /// Finds room for the intents of a part that has passed so far, or makes its verdict a failure.
    fn find_room(&mut self, part: &Part, intents: &[Intent], verdict: &mut Verdict) -> Result<Room, StorageError> {
        if self.context.state.usage.is_none() || verdict.is_err() {
            return Ok(Room::default());
        }
        let mut growth = 0i64;
        let mut stream_growth = 0i64;
        for intent in intents.iter().filter(|intent| intent.key.0 == Table::Data) {
            let stored = self.context.stored(&intent.key.1)?;
            let after = intent.entry(Version::default());
            let is_alive = |entry: &Entry| !entry.is_expired_at(self.context.state.logged_time_ms);
            // A delete leaves an expired row to `Maintain`.
            if after.is_some() || stored.as_ref().is_some_and(is_alive) {
                let added = bounds::growth(&intent.key.1, stored.as_ref(), after.as_ref());
                growth = growth.saturating_add(added);
                if bounds::consumes_stream(stored.as_ref(), after.as_ref()) {
                    stream_growth = stream_growth.saturating_add(added);
                }
            }
        }
        let own = || Footprint::of_steps(&part.steps, Hold::Nothing);
        if let Some(evicted) = bounds::find_room(self.context, growth, own)? {
            return Ok(Room { bytes: u64::try_from(growth).unwrap_or(0), evicted });
        }
        if (1..=stream_growth).contains(&growth) && bounds::fits_stream_margin(self.context, growth.cast_unsigned()) {
            return Ok(Room { bytes: growth.cast_unsigned(), ..Room::default() });
        }
        let at = part.steps.iter().find(|(_, step)| step.is_write()).map_or(0, |(at, _)| *at);
        *verdict = Err(Failure { at, cause: Cause::OutOfMemory, found: Previous::NotRequested });
        Ok(Room::default())
    }

    fn write(&mut self, intents: &[Intent], version: Version, author: Author<'_>) -> Result<(), StorageError> {
        let context = &mut *self.context;
        context.state.last_version = context.state.last_version.max(version);
        let mut rows = Vec::with_capacity(intents.len());
        for intent in intents {
            let (column, row) = engine_key(context.spec, &intent.key);
            let after = intent.entry(version);
            let key = intent.key.1.clone();
            if intent.key.0 == Table::Leases {
                match &after {
                    Some(entry) => context.overlay.put(column, row, entry.encode()),
                    None => context.overlay.delete(column, row),
                }
                context.has_markers |= is_marker(&key);
                context.txns.write().set_lease_row(key, after);
                continue;
            }
            let stored = context.overlay.get(column, &row)?.map(Entry::decode).transpose()?;
            let mut time_ms = context.state.logged_time_ms;
            if after.is_none() && context.orders_expiry() {
                // An entry that expired after the commit must still be deleted, or the moments between would show it.
                time_ms = time_ms.min(version.stamp.ms());
            }
            let was_expired = stored.as_ref().is_some_and(|entry| entry.is_expired_at(time_ms));
            // A put followed by a delete changes nothing if the key was absent.
            if after.is_some() || stored.is_some() && !was_expired {
                let mut pages = None;
                if let (Some(edits), Some(generation)) = (&intent.edits, after.as_ref().and_then(Entry::generation)) {
                    let change = PageChange { generation, edits: edits.clone() };
                    pages::edit(context, &key, &change, version.stamp)?;
                    pages = Some(Arc::new(change));
                }
                rows.push(RowChange { key, stored, was_expired, after, version, pages });
            } else if context.has_markers {
                context.remove_marker_of(&key);
            }
        }
        if !(planted!("resolve-without-undo") && author.request.is_none()) {
            context.record_undo(&rows);
        }
        context.change_rows(rows, author, self.images);
        Ok(())
    }
}
