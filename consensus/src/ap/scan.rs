//! Scans: what one replica has, or what enough of them have together.
//!
//! ```text
//!   one, session            the own rows, from one unmoving view
//!   quorum, all, bounded    a stretch of the own rows ─▶ have the others the same? ─▶ what differs is read key by key
//! ```
//!
//! Replicas that have the same say so in some bytes a stretch, whatever lies in it. Under a key that differs, enough of
//! them hold the newest entry before it is shown, as for any read at that level.
//!
//! **Invariant.** Every row that a scan at `quorum` or `all` shows is held by so many replicas; none that as many had
//! when it began is missing, or older. A stretch that cannot be agreed on fails the scan, which is never cut short.
//!
//! **Deliberately absent.** One moment for all rows of such a scan: each stretch is as new as when it was asked for.

use super::{
    message::Seen,
    read::{Enough, not_offered},
    replica::LeaderlessReplica,
    sets::Sets,
    stretch::{AskStretch, Stretched},
};
use crate::{
    hello::majority,
    message::MessageKind,
    replicator::{RequestContext, Rows},
    rows::ShardRows,
    transport::Lane,
};
use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{self, FuturesUnordered},
};
use kvorum_api::{MergeRule, PlacementRange, ReadError, ReadLevel, Receipt, ReplicaId, VersionVector};
use kvorum_storage::{
    Entry, EntryDigest,
    merging::ScanPage,
    shard::{Row, ScanRange},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

/// Rows that are agreed on at once.
const STRETCH_ROWS: usize = 512;

/// Keys that differ and are read at once.
const READS_MAX: usize = 32;

/// What a scan of several replicas goes by.
#[derive(Clone, Copy, Debug)]
struct Terms {
    level: ReadLevel,
    /// How many of that many replicas must agree.
    needed: fn(usize) -> usize,
    /// For each stretch.
    patience: Duration,
    reverse: bool,
    keys_only: bool,
}

/// Rows on which enough replicas agree.
struct Agreed {
    /// All of them that are in here.
    range: PlacementRange,
    rows: Vec<Row>,
    /// What covers them.
    shows: VersionVector,
}

/// Why a stretch was not agreed on.
enum Disagreed {
    /// It may be, once the map of that epoch is here.
    Changing(u64, ReadError),
    Failed(ReadError),
}

impl LeaderlessReplica {
    pub(super) async fn scan_here(
        &self,
        range: ScanRange,
        level: ReadLevel,
        context: RequestContext,
    ) -> Result<Box<dyn Rows>, ReadError> {
        self.may_read(level, &context)?;
        let needed: fn(usize) -> usize = match level {
            ReadLevel::One => return self.scan_alone(range, level).await,
            ReadLevel::Session => {
                let (seen, covers) = (self.seen_by(context.session.as_ref())?, self.shard.vector());
                if covers.covers(&seen) {
                    return self.scan_alone(range, level).await;
                }
                let why = format!("this replica covers {covers}, the session has seen {seen}: ask another one");
                return Err(ReadError::SessionNotCovered { shard: self.shard_id(), why });
            }
            ReadLevel::Quorum => majority,
            ReadLevel::All | ReadLevel::Bounded(_) => |replicas| replicas,
            ReadLevel::Linearizable | ReadLevel::Local => return Err(not_offered(level)),
        };
        // What is confirmed by everybody within the bound is no older than that.
        let patience = if let ReadLevel::Bounded(bound) = level { bound.min(context.timeout) } else { context.timeout };
        let ScanRange { start, end, reverse, keys_only } = range;
        let terms = Terms { level, needed, patience, reverse, keys_only };
        let rest = self.shard.spec().range.intersection(&PlacementRange { start, end });
        let me = self.me.upgrade().ok_or_else(|| self.refused(level, "the node is stopping".to_owned()))?;
        Ok(Box::new(RowsTogether::begin(me, terms, rest).await?))
    }

    async fn scan_alone(&self, range: ScanRange, level: ReadLevel) -> Result<Box<dyn Rows>, ReadError> {
        let (rows, now_ms) = (self.shard.clone(), self.shared.hlc.physical_ms());
        let scan = self.shared.env.blocking.run(move || rows.scan(range, now_ms)).await;
        let mut scan = scan.map_err(|error| self.unreadable(error))?;
        let receipt = self.read_receipt(level, None, VersionVector::clone(scan.vector()));
        let portions = Box::new(move |bytes_max, rows_max| scan.next(bytes_max, rows_max));
        Ok(Box::new(ShardRows::new(portions, self.shard_id(), self.shared.env.blocking.clone(), receipt)))
    }

    /// The next rows of a range, as enough replicas have them.
    async fn agree(&self, terms: &Terms, rest: &PlacementRange) -> Result<Agreed, ReadError> {
        let deadline = Instant::now() + terms.patience;
        loop {
            match self.agree_once(terms, rest, deadline).await {
                Ok(agreed) => return Ok(agreed),
                Err(Disagreed::Failed(error)) => return Err(error),
                Err(Disagreed::Changing(epoch, error)) => {
                    if !self.hear_of(epoch, deadline.saturating_duration_since(Instant::now())).await {
                        return Err(error);
                    }
                }
            }
        }
    }

    async fn agree_once(&self, terms: &Terms, rest: &PlacementRange, deadline: Instant) -> Result<Agreed, Disagreed> {
        let (shard, asked, reverse) = (self.shard.clone(), rest.clone(), terms.reverse);
        let own = self.shared.env.blocking.run(move || shard.scan_page(&asked, reverse, STRETCH_ROWS)).await;
        let own = own.map_err(|error| Disagreed::Failed(self.unreadable(error)))?;
        let mut shows = VersionVector::clone(&self.shard.seen());
        let compared = self.compare_stretch(terms, &own, deadline).await?;
        let read = stream::iter(compared.differing.into_iter().map(|key| async move {
            let enough = Enough::Replicas(terms.needed);
            let found = self.read_together(key.clone(), terms.level, enough, &VersionVector::new(), deadline).await?;
            Ok::<_, ReadError>((key, found))
        }));
        let mut read = read.buffered(READS_MAX);
        let mut entries: BTreeMap<Bytes, Option<Entry>> =
            own.rows.into_iter().map(|(key, entry)| (key, Some(entry))).collect();
        while let Some(found) = read.next().await {
            let (key, found) = found.map_err(Disagreed::Failed)?;
            shows.join(&found.receipt.seen);
            entries.insert(key, found.entry);
        }
        let (range, now_ms) = (compared.range, self.shared.hlc.physical_ms());
        let within = entries.into_iter().filter(|(key, _)| range.contains(key));
        let living = within.filter_map(|(key, entry)| Some(Row { key, entry: entry? }));
        let rows = living.filter(|row| !row.entry.is_deleted() && !row.entry.is_expired_at(now_ms)).collect();
        Ok(Agreed { range, rows, shows })
    }

    /// Asks the others whether they have the same, until enough have said.
    async fn compare_stretch(&self, terms: &Terms, own: &ScanPage, deadline: Instant) -> Result<Compared, Disagreed> {
        let sets = Sets::of(&self.config(), self.id);
        let seen = Seen { range: own.range.clone(), rows: own.rows.len() as u32, digest: own.digest };
        let asked = AskStretch { epoch: sets.epoch, reverse: terms.reverse, seen }.encode();
        let patience = deadline.saturating_duration_since(Instant::now());
        let mut answers: FuturesUnordered<BoxFuture<'_, _>> = FuturesUnordered::new();
        for (replica, node) in self.others() {
            let answer = self.send(MessageKind::Stretch, Lane::Data, (replica, node), asked.clone(), patience);
            answers.push(answer.map(move |answer| (replica, answer)).boxed());
        }
        let mut has_turned = self.has_turned();
        let (mut alike, mut heard) = (BTreeSet::from([self.id]), BTreeSet::from([self.id]));
        let mut compared = Compared { range: own.range.clone(), differing: BTreeSet::new() };
        let (mut newest, mut silent) = (sets.epoch, Vec::new());
        loop {
            let are_enough = |these: &BTreeSet<ReplicaId>| sets.are_enough(these, terms.needed, has_turned);
            if are_enough(&alike) {
                return Ok(Compared { range: own.range.clone(), differing: BTreeSet::new() });
            }
            if are_enough(&heard) {
                return Ok(compared);
            }
            let Ok(Some((replica, answer))) = timeout_at(deadline, answers.next()).await else {
                let silent = if silent.is_empty() { "no answer in time".to_owned() } else { silent.join("; ") };
                let why = format!("{} of {} replicas answered: {silent}", heard.len(), sets.len());
                let error = self.refused(terms.level, why);
                let is_changing = newest > sets.epoch;
                return Err(if is_changing { Disagreed::Changing(newest, error) } else { Disagreed::Failed(error) });
            };
            let answer = answer.map_err(|error| error.to_string());
            let told = answer.and_then(|answer| Stretched::decode(answer).map_err(|error| error.to_string()));
            match told {
                Ok(Stretched { word, .. }) if word.epoch != sets.epoch => {
                    newest = newest.max(word.epoch);
                    silent.push(format!("replica {replica} knows the replicas of epoch {}", word.epoch));
                }
                Ok(Stretched { word, differs }) => {
                    has_turned |= word.has_turned;
                    heard.insert(replica);
                    match differs {
                        None => drop(alike.insert(replica)),
                        Some((range, versions)) => compared.add(own, range, versions),
                    }
                }
                Err(why) => silent.push(why),
            }
        }
    }
}

/// How the rows of others differ from the own.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Compared {
    /// As far as everybody who differs has said everything.
    range: PlacementRange,
    /// Keys under which somebody has something else, or nothing.
    differing: BTreeSet<Bytes>,
}

impl Compared {
    /// Another replica has these rows in that range.
    fn add(&mut self, own: &ScanPage, range: PlacementRange, versions: Vec<(Bytes, EntryDigest)>) {
        self.range = self.range.intersection(&range);
        let mut theirs: BTreeMap<Bytes, EntryDigest> = versions.into_iter().collect();
        for (key, entry) in own.rows.iter().filter(|(key, _)| range.contains(key)) {
            if theirs.remove(key) != Some(entry.digest()) {
                self.differing.insert(key.clone());
            }
        }
        self.differing.extend(theirs.into_keys());
        self.differing.retain(|key| self.range.contains(key));
    }
}

/// Rows on which enough replicas agree, a stretch at a time.
struct RowsTogether {
    replica: Arc<LeaderlessReplica>,
    terms: Terms,
    receipt: Receipt,
    /// What was not looked at yet; `None` = nothing is left.
    rest: Option<PlacementRange>,
    ahead: VecDeque<Row>,
}

impl RowsTogether {
    /// Agrees on the first stretch: who cannot have the level is told so before any row.
    async fn begin(replica: Arc<LeaderlessReplica>, terms: Terms, rest: PlacementRange) -> Result<Self, ReadError> {
        let agreed = replica.agree(&terms, &rest).await?;
        let staleness = if let ReadLevel::Bounded(bound) = terms.level { Some(bound) } else { None };
        let receipt = Receipt { staleness, ..replica.read_receipt(terms.level, None, agreed.shows.clone()) };
        let mut rows = RowsTogether { replica, terms, receipt, rest: Some(rest), ahead: VecDeque::new() };
        rows.take(agreed);
        Ok(rows)
    }

    fn take(&mut self, agreed: Agreed) {
        let Some(rest) = self.rest.take() else { return };
        let PlacementRange { start, end } = agreed.range;
        self.rest = match self.terms.reverse {
            false if end == rest.end => None,
            false => end.map(|end| PlacementRange { start: end, ..rest }),
            true if start == rest.start => None,
            true => Some(PlacementRange { end: Some(start), ..rest }),
        };
        let mut rows = agreed.rows;
        if self.terms.reverse {
            rows.reverse();
        }
        if self.terms.keys_only {
            for row in &mut rows {
                (row.entry.value, row.entry.rule) = (Some(Bytes::new()), MergeRule::Lww);
            }
        }
        self.ahead.extend(rows);
    }
}

impl Rows for RowsTogether {
    fn receipt(&self) -> &Receipt {
        &self.receipt
    }

    fn next(&mut self, bytes_max: usize, rows_max: usize) -> BoxFuture<'_, Result<Vec<Row>, ReadError>> {
        Box::pin(async move {
            while self.ahead.is_empty()
                && let Some(rest) = self.rest.clone()
            {
                let agreed = self.replica.agree(&self.terms, &rest).await?;
                self.take(agreed);
            }
            let (mut rows, mut bytes) = (Vec::new(), 0);
            while let Some(row) = self.ahead.front() {
                bytes += row.bytes();
                if !rows.is_empty() && (rows.len() >= rows_max || bytes > bytes_max) {
                    break;
                }
                rows.extend(self.ahead.pop_front());
            }
            Ok(rows)
        })
    }
}
