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

use super::{AttemptError, ReadCoordinator, ReadRequirement, replicated_dots::trimmed_dots, unsupported_level};
use crate::{
    ap::{
        codec::{
            RangeDigest,
            scan_digest::{ScanDigestRequest, ScanDigestResponse},
        },
        membership::joint_quorum::JointQuorum,
    },
    net::{handshake::majority, message::MessageKind},
    replicator::{RequestContext, Rows, scan::ShardRows},
};
use bytes::Bytes;
use futures::{StreamExt, future::BoxFuture, stream};
use kvorum_api::{MergeRule, PlacementRange, ReadError, ReadLevel, Receipt, ReplicaId, VersionVector};
use kvorum_storage::{
    Entry, EntryDigest,
    ap_shard::ScanPage,
    cp_shard::{Row, ScanRange},
    planted,
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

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

pub(crate) async fn scan_range(
    reads: &ReadCoordinator,
    range: ScanRange,
    level: ReadLevel,
    context: RequestContext,
) -> Result<Box<dyn Rows>, ReadError> {
    reads.check_may_read_range(level, &context).await?;
    let needed: fn(usize) -> usize = match level {
        ReadLevel::One => return scan_local(reads, range, level).await,
        ReadLevel::Session => {
            let seen = reads.session_writes(context.session.as_ref())?;
            let covers = reads.core.shard.vector();
            if covers.covers(&seen) {
                return scan_local(reads, range, level).await;
            }
            let why = format!("this replica covers {covers}, the session has seen {seen}: ask another one");
            return Err(ReadError::SessionNotCovered { shard: reads.core.shard_id(), why });
        }
        ReadLevel::Quorum => majority,
        ReadLevel::All | ReadLevel::Bounded(_) => |replicas| replicas,
        ReadLevel::Linearizable | ReadLevel::Local => return Err(unsupported_level(level)),
    };
    // A page that all replicas confirm within the bound is no staler than the bound.
    let page_timeout = if let ReadLevel::Bounded(bound) = level { bound.min(context.timeout) } else { context.timeout };
    let ScanRange { start, end, reverse, keys_only } = range;
    let options = ScanOptions { level, needed, page_timeout, reverse, keys_only };
    let rest = reads.core.shard.spec().range.intersection(&PlacementRange { start, end });
    Ok(Box::new(QuorumRows::begin(reads.clone(), options, rest).await?))
}

async fn scan_local(reads: &ReadCoordinator, range: ScanRange, level: ReadLevel) -> Result<Box<dyn Rows>, ReadError> {
    let now_ms = reads.core.node.hlc.physical_ms();
    // The trimmed dots are read both before and after the snapshot, because an overflow may end or begin while the
    // snapshot is taken.
    let mut shows = trimmed_dots(&reads.core);
    let scan = reads.core.blocking(move |shard| shard.scan(range, now_ms)).await;
    let mut scan = scan.map_err(|error| reads.read_error(error))?;
    shows.join(&trimmed_dots(&reads.core));
    shows.join(scan.vector());
    let receipt = reads.receipt(level, None, shows);
    let pages = Box::new(move |bytes_max, rows_max| scan.next(bytes_max, rows_max));
    Ok(Box::new(ShardRows::new(pages, reads.core.shard_id(), reads.core.node.env.blocking.clone(), receipt)))
}

/// Reads the next page of `rest` and confirms it with enough replicas.
async fn confirm_page(
    reads: &ReadCoordinator,
    options: &ScanOptions,
    rest: &PlacementRange,
) -> Result<ConfirmedPage, ReadError> {
    let deadline = Instant::now() + options.page_timeout;
    loop {
        match try_confirm_page(reads, options, rest, deadline).await {
            Ok(page) => return Ok(page),
            Err(failed) => failed.wait_for_retry(&reads.core, deadline).await?,
        }
    }
}

async fn try_confirm_page(
    reads: &ReadCoordinator,
    options: &ScanOptions,
    rest: &PlacementRange,
    deadline: Instant,
) -> Result<ConfirmedPage, AttemptError> {
    let quorum = reads.quorum();
    let request = rest.clone();
    let reverse = options.reverse;
    let page_rows = reads.core.node.size_limits.scan_page_rows;
    let own = reads.core.blocking(move |shard| shard.scan_page(&request, reverse, page_rows)).await;
    let own = own.map_err(|error| reads.read_error(error))?;
    let mut shows = trimmed_dots(&reads.core);
    shows.join(&reads.core.shard.seen());
    let header = reads.core.local_header();
    if header.epoch != quorum.epoch {
        let error = reads.level_error(options.level, format!("this replica {}", header.why_not_counted()));
        return Err(AttemptError { error, newer_epoch: Some(header.epoch).filter(|epoch| *epoch > quorum.epoch) });
    }
    let diff = compare_page(reads, options, &quorum, &own, deadline).await?;
    let read = stream::iter(diff.differing.into_iter().map(|key| async move {
        let requirement = ReadRequirement::Replicas(options.needed);
        let found =
            reads.read_from_replicas(key.clone(), options.level, requirement, &VersionVector::new(), deadline).await?;
        Ok::<_, ReadError>((key, found))
    }));
    let mut read = read.buffered(CONCURRENT_READS_MAX);
    let mut entries: BTreeMap<Bytes, Option<Entry>> =
        own.rows.into_iter().map(|(key, entry)| (key, Some(entry))).collect();
    while let Some(found) = read.next().await {
        let (key, found) = found?;
        shows.join(&found.receipt.seen);
        entries.insert(key, found.entry);
    }
    let range = diff.range;
    let now_ms = reads.core.node.hlc.physical_ms();
    let within = entries.into_iter().filter(|(key, _)| range.contains(key));
    let present = within.filter_map(|(key, entry)| Some(Row { key, entry: entry? }));
    let rows = present.filter(|row| !row.entry.is_deleted() && !row.entry.is_expired_at(now_ms)).collect();
    Ok(ConfirmedPage { range, rows, shows })
}

/// Sends the page's digest to the peers and waits until enough have responded.
async fn compare_page(
    reads: &ReadCoordinator,
    options: &ScanOptions,
    quorum: &JointQuorum,
    own: &ScanPage,
    deadline: Instant,
) -> Result<PageDiff, AttemptError> {
    let seen = RangeDigest { range: own.range.clone(), rows: own.rows.len() as u32, digest: own.digest };
    let request = ScanDigestRequest { epoch: quorum.epoch, reverse: options.reverse, range_digest: seen }.encode();
    let mut responses = reads.broadcast(MessageKind::ScanDigest, request, deadline, ScanDigestResponse::decode);
    let mut is_joint = reads.core.is_joint_in(quorum.epoch);
    let mut matching = BTreeSet::from([reads.core.id]);
    let mut responders = BTreeSet::from([reads.core.id]);
    let mut diff = PageDiff { range: own.range.clone(), differing: BTreeSet::new() };
    let mut newest = quorum.epoch;
    let mut failures = Vec::new();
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
            let error = reads.level_error(options.level, why);
            return Err(AttemptError { error, newer_epoch: Some(newest).filter(|newest| *newest > quorum.epoch) });
        };
        match response {
            Ok(ScanDigestResponse { header, .. }) if header.epoch != quorum.epoch => {
                newest = newest.max(header.epoch);
                failures.push(format!("replica {replica} {}", header.why_not_counted()));
            }
            Ok(ScanDigestResponse { header, differs }) => {
                is_joint |= header.is_joint;
                responders.insert(replica);
                match differs {
                    None => drop(matching.insert(replica)),
                    Some((range, versions)) => diff.add(own, range, versions),
                }
            }
            Err(error) => failures.push(error.to_string()),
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
    reads: ReadCoordinator,
    options: ScanOptions,
    receipt: Receipt,
    /// The range not yet scanned; `None` at the end.
    rest: Option<PlacementRange>,
    buffered: VecDeque<Row>,
}

impl QuorumRows {
    /// Confirms the first page, so that a level that cannot be met fails before any row is returned.
    async fn begin(reads: ReadCoordinator, options: ScanOptions, rest: PlacementRange) -> Result<Self, ReadError> {
        let page = confirm_page(&reads, &options, &rest).await?;
        let staleness = if let ReadLevel::Bounded(bound) = options.level { Some(bound) } else { None };
        let receipt = Receipt { staleness, ..reads.receipt(options.level, None, page.shows.clone()) };
        let mut rows = QuorumRows { reads, options, receipt, rest: Some(rest), buffered: VecDeque::new() };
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
                row.entry.value = Some(Bytes::new());
                row.entry.rule = MergeRule::Lww;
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
                let page = confirm_page(&self.reads, &self.options, &rest).await?;
                self.reads.core.check_open()?;
                if !planted!("scan-token-of-first-page") {
                    self.receipt.seen.join(&page.shows);
                }
                self.push_page(page);
            }
            let mut rows = Vec::new();
            let mut bytes = 0;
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
