//! Range scans on an AP shard, local or confirmed by a quorum.
//!
//! Levels `one` and `session` scan one local snapshot. `quorum`, `all` and `bounded` read a page of local rows and send
//! its digest to the peers. Keys that differ are read individually, with read repair.
//!
//! A quorum scan is not a point-in-time snapshot: each page is as fresh as the moment it was requested.
//!
//! **Invariant.** Every row that a `quorum` or `all` scan returns is held by that many replicas. No row that as many
//! held when it began is missing or older. A page that cannot be confirmed fails the scan; it is never truncated
//! silently.

use super::{ReadRequirement, unsupported_level};
use crate::{
    ap::{
        codec::{
            RangeDigest,
            scan_digest::{ScanDigestRequest, ScanDigestResponse},
        },
        membership::joint_quorum::JointQuorum,
        replica::ApReplica,
    },
    net::{handshake::majority, message::MessageKind, transport::Lane},
    replicator::{RequestContext, Rows, scan::ShardRows},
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
    ap_shard::ScanPage,
    cp_shard::{Row, ScanRange},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

/// Rows confirmed per round trip.
const PAGE_ROWS: usize = 512;

/// Limit on concurrent reads of keys that differ.
const CONCURRENT_READS_MAX: usize = 32;

/// Parameters of a quorum scan.
#[derive(Clone, Copy, Debug)]
struct ScanOptions {
    level: ReadLevel,
    /// Maps the replica count to the number that must agree.
    needed: fn(usize) -> usize,
    /// Timeout for each page.
    page_timeout: Duration,
    reverse: bool,
    keys_only: bool,
}

/// Rows that enough replicas have confirmed.
struct ConfirmedPage {
    /// The range that `rows` covers completely.
    range: PlacementRange,
    rows: Vec<Row>,
    /// A version vector that covers the rows.
    shows: VersionVector,
}

/// Why a page was not confirmed.
enum PageError {
    /// A retry may succeed once the map of this epoch has arrived.
    EpochChanged(u64, ReadError),
    Failed(ReadError),
}

impl ApReplica {
    pub(crate) async fn scan_range(
        &self,
        range: ScanRange,
        level: ReadLevel,
        context: RequestContext,
    ) -> Result<Box<dyn Rows>, ReadError> {
        self.check_may_read(level, &context)?;
        let needed: fn(usize) -> usize = match level {
            ReadLevel::One => return self.scan_local(range, level).await,
            ReadLevel::Session => {
                let (seen, covers) = (self.session_writes(context.session.as_ref())?, self.shard.vector());
                if covers.covers(&seen) {
                    return self.scan_local(range, level).await;
                }
                let why = format!("this replica covers {covers}, the session has seen {seen}: ask another one");
                return Err(ReadError::SessionNotCovered { shard: self.shard_id(), why });
            }
            ReadLevel::Quorum => majority,
            ReadLevel::All | ReadLevel::Bounded(_) => |replicas| replicas,
            ReadLevel::Linearizable | ReadLevel::Local => return Err(unsupported_level(level)),
        };
        // A page that all replicas confirm within the bound is no staler than the bound.
        let page_timeout =
            if let ReadLevel::Bounded(bound) = level { bound.min(context.timeout) } else { context.timeout };
        let ScanRange { start, end, reverse, keys_only } = range;
        let options = ScanOptions { level, needed, page_timeout, reverse, keys_only };
        let rest = self.shard.spec().range.intersection(&PlacementRange { start, end });
        let me = self.me.upgrade().ok_or_else(|| self.level_error(level, "the node is stopping".to_owned()))?;
        Ok(Box::new(QuorumRows::begin(me, options, rest).await?))
    }

    async fn scan_local(&self, range: ScanRange, level: ReadLevel) -> Result<Box<dyn Rows>, ReadError> {
        let (rows, now_ms) = (self.shard.clone(), self.shared.hlc.physical_ms());
        let scan = self.shared.env.blocking.run(move || rows.scan(range, now_ms)).await;
        let mut scan = scan.map_err(|error| self.read_error(error))?;
        let receipt = self.read_receipt(level, None, VersionVector::clone(scan.vector()));
        let pages = Box::new(move |bytes_max, rows_max| scan.next(bytes_max, rows_max));
        Ok(Box::new(ShardRows::new(pages, self.shard_id(), self.shared.env.blocking.clone(), receipt)))
    }

    /// Reads the next page of `rest` and confirms it with enough replicas.
    async fn confirm_page(&self, options: &ScanOptions, rest: &PlacementRange) -> Result<ConfirmedPage, ReadError> {
        let deadline = Instant::now() + options.page_timeout;
        loop {
            match self.try_confirm_page(options, rest, deadline).await {
                Ok(page) => return Ok(page),
                Err(PageError::Failed(error)) => return Err(error),
                Err(PageError::EpochChanged(epoch, error)) => {
                    if !self.wait_for_epoch(epoch, deadline.saturating_duration_since(Instant::now())).await {
                        return Err(error);
                    }
                }
            }
        }
    }

    async fn try_confirm_page(
        &self,
        options: &ScanOptions,
        rest: &PlacementRange,
        deadline: Instant,
    ) -> Result<ConfirmedPage, PageError> {
        let (shard, request, reverse) = (self.shard.clone(), rest.clone(), options.reverse);
        let own = self.shared.env.blocking.run(move || shard.scan_page(&request, reverse, PAGE_ROWS)).await;
        let own = own.map_err(|error| PageError::Failed(self.read_error(error)))?;
        let mut shows = VersionVector::clone(&self.shard.seen());
        let diff = self.compare_page(options, &own, deadline).await?;
        let read = stream::iter(diff.differing.into_iter().map(|key| async move {
            let requirement = ReadRequirement::Replicas(options.needed);
            let found = self
                .read_from_replicas(key.clone(), options.level, requirement, &VersionVector::new(), deadline)
                .await?;
            Ok::<_, ReadError>((key, found))
        }));
        let mut read = read.buffered(CONCURRENT_READS_MAX);
        let mut entries: BTreeMap<Bytes, Option<Entry>> =
            own.rows.into_iter().map(|(key, entry)| (key, Some(entry))).collect();
        while let Some(found) = read.next().await {
            let (key, found) = found.map_err(PageError::Failed)?;
            shows.join(&found.receipt.seen);
            entries.insert(key, found.entry);
        }
        let (range, now_ms) = (diff.range, self.shared.hlc.physical_ms());
        let within = entries.into_iter().filter(|(key, _)| range.contains(key));
        let present = within.filter_map(|(key, entry)| Some(Row { key, entry: entry? }));
        let rows = present.filter(|row| !row.entry.is_deleted() && !row.entry.is_expired_at(now_ms)).collect();
        Ok(ConfirmedPage { range, rows, shows })
    }

    /// Sends the page's digest to the peers and waits until enough have responded.
    async fn compare_page(
        &self,
        options: &ScanOptions,
        own: &ScanPage,
        deadline: Instant,
    ) -> Result<PageDiff, PageError> {
        let quorum = JointQuorum::of(&self.config(), self.id);
        let seen = RangeDigest { range: own.range.clone(), rows: own.rows.len() as u32, digest: own.digest };
        let request = ScanDigestRequest { epoch: quorum.epoch, reverse: options.reverse, range_digest: seen }.encode();
        let page_timeout = deadline.saturating_duration_since(Instant::now());
        let mut responses: FuturesUnordered<BoxFuture<'_, _>> = FuturesUnordered::new();
        for (replica, node) in self.others() {
            let response =
                self.send(MessageKind::ScanDigest, Lane::Data, (replica, node), request.clone(), page_timeout);
            responses.push(response.map(move |response| (replica, response)).boxed());
        }
        let mut is_joint = self.is_joint();
        let (mut matching, mut responders) = (BTreeSet::from([self.id]), BTreeSet::from([self.id]));
        let mut diff = PageDiff { range: own.range.clone(), differing: BTreeSet::new() };
        let (mut newest, mut failures) = (quorum.epoch, Vec::new());
        loop {
            let are_enough = |these: &BTreeSet<ReplicaId>| quorum.is_quorum(these, options.needed, is_joint);
            if are_enough(&matching) {
                return Ok(PageDiff { range: own.range.clone(), differing: BTreeSet::new() });
            }
            if are_enough(&responders) {
                return Ok(diff);
            }
            let Ok(Some((replica, response))) = timeout_at(deadline, responses.next()).await else {
                let failures = if failures.is_empty() { "no answer in time".to_owned() } else { failures.join("; ") };
                let why = format!("{} of {} replicas answered: {failures}", responders.len(), quorum.len());
                let error = self.level_error(options.level, why);
                let is_changing = newest > quorum.epoch;
                return Err(if is_changing {
                    PageError::EpochChanged(newest, error)
                } else {
                    PageError::Failed(error)
                });
            };
            let response = response.map_err(|error| error.to_string());
            let decoded =
                response.and_then(|response| ScanDigestResponse::decode(response).map_err(|error| error.to_string()));
            match decoded {
                Ok(ScanDigestResponse { header, .. }) if header.epoch != quorum.epoch => {
                    newest = newest.max(header.epoch);
                    failures.push(format!("replica {replica} is in epoch {}", header.epoch));
                }
                Ok(ScanDigestResponse { header, differs }) => {
                    is_joint |= header.is_joint;
                    responders.insert(replica);
                    match differs {
                        None => drop(matching.insert(replica)),
                        Some((range, versions)) => diff.add(own, range, versions),
                    }
                }
                Err(why) => failures.push(why),
            }
        }
    }
}

/// How the peers' rows differ from the local page.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PageDiff {
    /// The range for which every differing peer has listed all its rows.
    range: PlacementRange,
    /// Keys for which some peer has a different entry or none.
    differing: BTreeSet<Bytes>,
}

impl PageDiff {
    /// Adds a peer's complete list of rows in `range`.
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

/// The row stream of a quorum scan, confirmed one page at a time.
struct QuorumRows {
    replica: Arc<ApReplica>,
    options: ScanOptions,
    receipt: Receipt,
    /// The range not yet scanned; `None` at the end.
    rest: Option<PlacementRange>,
    buffered: VecDeque<Row>,
}

impl QuorumRows {
    /// Confirms the first page, so that a level that cannot be met fails before any row is returned.
    async fn begin(replica: Arc<ApReplica>, options: ScanOptions, rest: PlacementRange) -> Result<Self, ReadError> {
        let page = replica.confirm_page(&options, &rest).await?;
        let staleness = if let ReadLevel::Bounded(bound) = options.level { Some(bound) } else { None };
        let receipt = Receipt { staleness, ..replica.read_receipt(options.level, None, page.shows.clone()) };
        let mut rows = QuorumRows { replica, options, receipt, rest: Some(rest), buffered: VecDeque::new() };
        rows.push_page(page);
        Ok(rows)
    }

    fn push_page(&mut self, page: ConfirmedPage) {
        let Some(rest) = self.rest.take() else { return };
        let PlacementRange { start, end } = page.range;
        self.rest = match self.options.reverse {
            false if end == rest.end => None,
            false => end.map(|end| PlacementRange { start: end, ..rest }),
            true if start == rest.start => None,
            true => Some(PlacementRange { end: Some(start), ..rest }),
        };
        let mut rows = page.rows;
        if self.options.reverse {
            rows.reverse();
        }
        if self.options.keys_only {
            for row in &mut rows {
                (row.entry.value, row.entry.rule) = (Some(Bytes::new()), MergeRule::Lww);
            }
        }
        self.buffered.extend(rows);
    }
}

impl Rows for QuorumRows {
    fn receipt(&self) -> &Receipt {
        &self.receipt
    }

    fn next(&mut self, bytes_max: usize, rows_max: usize) -> BoxFuture<'_, Result<Vec<Row>, ReadError>> {
        Box::pin(async move {
            while self.buffered.is_empty()
                && let Some(rest) = self.rest.clone()
            {
                let page = self.replica.confirm_page(&self.options, &rest).await?;
                self.push_page(page);
            }
            let (mut rows, mut bytes) = (Vec::new(), 0);
            while let Some(row) = self.buffered.front() {
                bytes += row.bytes();
                if !rows.is_empty() && (rows.len() >= rows_max || bytes > bytes_max) {
                    break;
                }
                rows.extend(self.buffered.pop_front());
            }
            Ok(rows)
        })
    }
}
