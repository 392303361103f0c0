//! Streaming scans: rows in placement order, in pages of bounded size.
//!
//! ```text
//!   shard rows ──next(bytes)──▶ producer task ──one queued message──▶ ScanStream ──▶ wire
//! ```
//!
//! The producer is paced by its channel, so a slow reader costs one queued message and one engine view, both
//! released at the deadline. Its pages are charged to the caller's connection, and it gives up its place among the
//! node's scans while it is not read. The first page is small, to return the first row quickly.
//!
//! A hash-sharded keyspace is ordered by hash, so key bounds do not narrow the scan. They are refused unless the
//! request allows a full scan, which reads every shard and filters the rows.
//!
//! A scan of a shard that was split reads the shards that serve its range, wherever they are.
//!
//! A scan waits out the pause of a conversion. It cannot go on after a swap, which may change the order of the keys.
//!
//! A linearizable scan of several shards takes a snapshot, or it could show half a transaction. One with a small limit
//! first reads its first shard into memory, and needs none if that has enough rows.
//!
//! At a moment every replica gives the same rows, so a shard that breaks off goes on at another, after the last key.
//!
//! **Invariant.** A stream that ends without an error is complete. If the producer stops early (deadline, shutdown),
//! the stream ends with an error.

use super::snapshot::{KeepAlive, Moment, check_level};
use crate::{
    access::{Caller, Need},
    error::{Error, Reason},
    frontend::{
        Cost, Deadline, Frontend, Intent, OpenRequest, Pass, ResolvedRequest, ScanRequest,
        convert::{response, routing, to_proto, validate},
        forward::{can_forward_past_read, can_forward_read},
        pause::PauseEnd,
        scan_plan::{self, ScanSpec, ShardScan},
    },
    memory::{Account, Charge},
    observability::metrics::{self, Op},
};
use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use kvorum_api::{
    Mode, ReadAt, ReadError, ReadLevel, Refused, limits, lock_keys, proto,
    snapshot::{FIRST_SHARD_BYTES_MAX, FIRST_SHARD_ROWS_MAX, PER_SHARD_ADVICE},
};
use kvorum_client::forward::ForwardedRows;
use kvorum_consensus::replicator::Rows;
use std::{collections::VecDeque, slice, sync::Arc, time::Duration};
use tokio::{
    sync::mpsc::{self, error::TrySendError},
    time::{Instant, sleep, timeout, timeout_at},
};

const FIRST_PAGE_BYTES: usize = 16 << 10;

/// Also bounds pages of many tiny rows.
const PAGE_ROWS_MAX: usize = 4_096;

/// Maximum time without a message while all rows are filtered out.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// After so long without a message, the node that serves a forwarded scan counts as failed.
const FORWARDED_SILENCE_MAX: Duration = Duration::from_secs(10);

/// How long a scan that is not read keeps its place, and how often it then asks for a new one.
const SLOT_STALL_MAX: Duration = Duration::from_secs(5);
const SLOT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// What a row takes in memory besides its key and values.
const ROW_BYTES: usize = size_of::<proto::Entry>();

/// How often in a row a shard at a moment is opened again without having returned a row.
const RESUMES_MAX: u32 = 3;

/// What the producer sends: a page, an error, or `None` for the end. A channel that closes before either of the last
/// two was cut off.
type ScanMessage = Option<Result<proto::ScanReply, Error>>;

/// The messages of one scan.
pub type ScanStream = BoxStream<'static, Result<proto::ScanReply, Error>>;

/// Where the rows of one shard come from.
enum Source {
    Local(Box<dyn Rows>),
    /// The first message from another node, and the remaining ones.
    Forwarded(Box<(Option<proto::ScanReply>, ForwardedRows)>),
}

struct ScanProducer {
    frontend: Arc<Frontend>,
    resolved: ResolvedRequest,
    request: ScanRequest,
    /// The shard that is being read, and those after it.
    parts: VecDeque<ShardScan>,
    spec: ScanSpec,
    level: ReadLevel,
    /// Timeout for opening one shard.
    timeout: Duration,
    deadline: Instant,
    /// `None` = no limit.
    rows_left: Option<u64>,
    page_bytes: usize,
    /// `None` for a scan of the present.
    moment: Option<Moment>,
    /// Set once it is open.
    resources: Option<Resources>,
}

/// What a running scan holds.
struct Resources {
    pass: Pass,
    account: Arc<Account>,
    /// For the page in the channel, and the one that waits for it.
    pages: Charge,
    last_page_bytes: usize,
}

/// The moment that a scan is opened at.
#[derive(Clone, Copy)]
enum Start<'a> {
    At(&'a ReadAt),
    /// The present. It may end with the first shard, if the scan has a small limit.
    Present,
    /// The present, in a snapshot if the scan needs one.
    PresentInAllShards,
}

/// A scan that runs.
struct Opened {
    pages: ScanStream,
    moment: Option<Moment>,
    /// Whether it reads only the first of its shards.
    is_cut: bool,
}

/// Admits a scan, opens its first shard, and spawns the producer task.
///
/// # Errors
/// The request is refused, the first shard cannot be read at the requested level, or no snapshot can be taken.
pub async fn open(frontend: &Arc<Frontend>, caller: &Caller, request: ScanRequest) -> Result<ScanStream, Error> {
    Ok(open_at(frontend, caller, request, None).await?.0)
}

/// As [`open`], at a moment if there is one. Returns the moment that is read, and keeps it alive while the stream runs.
///
/// # Errors
/// As [`open`], or the moment is not kept.
pub async fn open_at(
    frontend: &Arc<Frontend>,
    caller: &Caller,
    request: ScanRequest,
    at: Option<&ReadAt>,
) -> Result<(ScanStream, Option<Moment>), Error> {
    let started = Instant::now();
    let opening = async {
        let mut opened = start(frontend, caller, &request, at.map_or(Start::Present, Start::At)).await?;
        if opened.is_cut {
            if let Some(pages) = read_to_limit(opened.pages, request.limit).await {
                return Ok((stream::iter(pages).map(Ok).boxed(), None));
            }
            opened = Box::pin(start(frontend, caller, &request, Start::PresentInAllShards)).await?;
        }
        if at.is_none() && opened.moment.is_some() {
            opened.pages = opened.pages.map_err(advise_if_lost).boxed();
        }
        Ok((opened.pages, opened.moment))
    };
    let opened = opening.await;
    frontend.metrics.record_result(Op::Scan, started, &opened);
    opened
}

/// The messages of a scan, if they reach `limit` and fit into memory.
async fn read_to_limit(mut pages: ScanStream, limit: u64) -> Option<Vec<proto::ScanReply>> {
    let mut read = Vec::new();
    let mut rows = 0;
    let mut bytes = 0;
    while rows < limit {
        if bytes > FIRST_SHARD_BYTES_MAX {
            return None;
        }
        let page = pages.next().await?.ok()?;
        rows += page.entries.len() as u64;
        bytes += page.entries.iter().map(entry_bytes).sum::<usize>();
        read.push(page);
    }
    Some(read)
}

/// Adds to the error of a snapshot that the caller did not ask for how to scan without one.
#[must_use]
pub fn advise_per_shard(error: Error) -> Error {
    let message = format!("{}. {PER_SHARD_ADVICE}", error.message());
    error.with_message(message)
}

/// As [`advise_per_shard`], only if the error is the loss of the snapshot.
#[must_use]
pub fn advise_if_lost(error: Error) -> Error {
    let is_lost = error.is(&Reason::SnapshotNotFound) || error.is(&Reason::HistoryUnavailable);
    if is_lost { advise_per_shard(error) } else { error }
}

async fn start(
    frontend: &Arc<Frontend>,
    caller: &Caller,
    request: &ScanRequest,
    start: Start<'_>,
) -> Result<Opened, Error> {
    let ScanRequest { header, range, .. } = request;
    let intent = Intent::Stream(Need::read_range(&header.keyspace, &range.start, &range.end));
    let OpenRequest { pass, mut resolved, deadline, mut observation } =
        frontend.open(&caller.authorizer()?, Op::Scan, header, intent, Cost::Scan).await?;
    let time_limit = deadline.shard_timeout;
    let mut hold = Deadline::of_stream(Some(time_limit.min(frontend.limits.request_timeout_default)), &frontend.limits);
    let (mut producer, source, keep_alive, is_cut) = loop {
        let opening = async {
            let at_moment =
                |at| Box::pin(ScanProducer::at(frontend.clone(), resolved.clone(), request.clone(), at, time_limit));
            let mut producer = match start {
                Start::At(at) => at_moment(at).await?,
                _ => ScanProducer::new(frontend.clone(), resolved.clone(), request.clone(), time_limit)?,
            };
            let mut is_cut = false;
            if producer.level == ReadLevel::Linearizable && producer.parts.len() > 1 && !request.per_shard {
                is_cut = matches!(start, Start::Present) && (1..=FIRST_SHARD_ROWS_MAX).contains(&request.limit);
                if is_cut {
                    producer.parts.truncate(1);
                } else {
                    producer = at_moment(&ReadAt::NewSnapshot).await.map_err(advise_per_shard)?;
                }
            }
            // A caller that routes by itself reads shard by shard, and renews its snapshot itself.
            let is_renewed = producer.request.header.epoch > 0 && matches!(start, Start::At(ReadAt::Snapshot(_)));
            let keep_alive = producer.moment.as_ref().filter(|_| !is_renewed).map(|moment| moment.keep_alive(frontend));
            let first = producer.parts.front().expect("every range lies in at least one shard");
            observation.shard = Some(first.route.row.shard);
            let source = producer.open_part(first).await?;
            Ok::<_, Error>((producer, source, keep_alive, is_cut))
        };
        let error = match opening.await {
            Ok(opened) => break opened,
            Err(error) => error,
        };
        if let Err(error) = frontend.resolve_after_pause(header, &mut resolved, &mut hold, error).await {
            return observation.end(Err(error));
        }
    };
    let moment = producer.moment.clone();
    let shard = producer.parts[0].route.row.shard;
    let (sender, receiver) = mpsc::channel(1);
    let account = frontend.account(caller).clone();
    producer.resources = Some(Resources { pass, pages: account.charge(0), account, last_page_bytes: 0 });
    frontend.tasks.spawn(producer.run(source, sender, keep_alive));
    let pages = receive(receiver, ReadError::DeadlineExceeded { shard, deadline: time_limit });
    observation.end(Ok(Opened { pages, moment, is_cut }))
}

impl ScanProducer {
    /// Validates a request, and splits it by shard.
    fn new(
        frontend: Arc<Frontend>,
        mut resolved: ResolvedRequest,
        mut request: ScanRequest,
        time_limit: Duration,
    ) -> Result<Self, Error> {
        resolved.set_read_level(request.level);
        let row = &resolved.keyspace.row;
        let level = validate::read_level(request.level, row)?;
        let spec = ScanSpec::from_request(&request, row)?;
        scan_plan::check_order(&request, &resolved.table.map, row, frontend.node.stamp().ms())?;
        let parts = scan_plan::plan_across_splits(&resolved.table, &resolved.keyspace, &spec, request.shard)?;
        if request.shard.is_some_and(|shard| resolved.table.map.was_split(shard)) {
            // No one node need lead all of its parts, so a redirect cannot help.
            request.header.epoch = 0;
        }
        if resolved.keyspace.row.is_paused() {
            return Err(ReadError::Paused { shard: parts[0].route.row.shard }.into());
        }
        if request.header.epoch > 0 {
            // The caller is redirected before it gets any row.
            for part in &parts {
                let opened = frontend.open_for_scan(&resolved, &part.route, level, request.header.epoch);
                opened.map_err(|error| routing::read_error(error, &resolved.table))?;
            }
        }
        // In an AP keyspace an entry's number is no lease.
        request.skips_leased &= row.mode == Mode::Cp;
        Ok(ScanProducer {
            parts: parts.into(),
            spec,
            level,
            timeout: time_limit.min(frontend.limits.request_timeout_max),
            deadline: Instant::now() + time_limit,
            rows_left: if request.limit == 0 { None } else { Some(request.limit) },
            page_bytes: FIRST_PAGE_BYTES,
            moment: None,
            resources: None,
            frontend,
            resolved,
            request,
        })
    }

    async fn at(
        frontend: Arc<Frontend>,
        resolved: ResolvedRequest,
        request: ScanRequest,
        at: &ReadAt,
        time_limit: Duration,
    ) -> Result<Self, Error> {
        check_level(request.level)?;
        // Routed as a read that any replica serves.
        let level = if resolved.keyspace.row.mode == Mode::Cp { Some(ReadLevel::Local) } else { None };
        // Without `after_keyspace`, a snapshot's id names the keyspace, and with it the order of the keys.
        let after_keyspace = request.after_keyspace.filter(|id| id.0 != 0 || !matches!(at, ReadAt::Snapshot(_)));
        let request = ScanRequest { level, after_keyspace, ..request };
        let mut producer = ScanProducer::new(frontend, resolved, request, time_limit)?;
        producer.request.level = None;
        let keyspaces = slice::from_ref(&producer.resolved.keyspace);
        producer.moment = Some(Moment::resolve(&producer.frontend, at, keyspaces, producer.attempt_timeout()).await?);
        Ok(producer)
    }

    /// The time for a step after which something else can be tried, or the caller be told.
    fn attempt_timeout(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now()).min(self.frontend.limits.request_timeout_default)
    }

    async fn open_part(&self, part: &ShardScan) -> Result<Source, Error> {
        if let Some(moment) = &self.moment {
            return match Box::pin(self.open_local_at(part, moment)).await {
                Err(error) if self.can_resume(&error) => self.forward(part).await,
                rows => rows.map(Source::Local),
            };
        }
        match self.open_local(part).await {
            Ok(rows) => Ok(Source::Local(rows)),
            Err(error) if self.request.header.epoch == 0 && can_forward_read(&error) => self.forward(part).await,
            Err(error) => Err(routing::read_error(error, &self.resolved.table)),
        }
    }

    async fn open_later_part(&self, part: &ShardScan) -> Result<Source, Error> {
        let expires_at = Instant::now() + self.attempt_timeout();
        loop {
            let error = match self.open_part(part).await {
                Ok(source) => return Ok(source),
                Err(error) => error,
            };
            let end = self.frontend.hold(&self.resolved.keyspace, &error, expires_at).await;
            match end {
                None => return Err(error),
                Some(PauseEnd::Reopened) => {}
                Some(end) => return Err(end.error(part.route.row.shard, false).into()),
            }
        }
    }

    fn can_resume(&self, error: &Error) -> bool {
        self.moment.is_some() && self.request.header.epoch == 0 && can_forward_past_read(error)
    }

    async fn forward(&self, part: &ShardScan) -> Result<Source, Error> {
        let request =
            ScanRequest { limit: self.rows_left.unwrap_or(0), level: Some(self.level), ..self.request.clone() };
        let within = self.attempt_timeout();
        let snapshot = self.moment.as_ref().map(|moment| &moment.id);
        let opening = self.frontend.forwarder.scan(&self.resolved, &part.route, &request, snapshot, within);
        Ok(Source::Forwarded(Box::new(Box::pin(opening).await?)))
    }

    async fn open_local_at(&self, part: &ShardScan, moment: &Moment) -> Result<Box<dyn Rows>, Error> {
        let epoch = self.request.header.epoch;
        let table = &self.resolved.table;
        let replica = self.frontend.open_for_scan(&self.resolved, &part.route, self.level, epoch);
        replica.map_err(|error| routing::read_error(error, table))?;
        // This replica may be cut off, so leave time for another.
        let timeout = if epoch == 0 { self.attempt_timeout() / 2 } else { self.timeout };
        let mut context = self.resolved.context(&part.route, part.route.row.epoch, timeout);
        context.keys = self.spec.filtered_keys();
        let rows = self.frontend.node.snapshots().scan(&moment.id, part.route.row.shard, part.range.clone(), context);
        rows.await.map_err(|error| routing::snapshot_error(error, table))
    }

    async fn open_local(&self, part: &ShardScan) -> Result<Box<dyn Rows>, ReadError> {
        let replicator =
            self.frontend.open_for_scan(&self.resolved, &part.route, self.level, self.request.header.epoch)?;
        // A scan cannot change replicas after its first page, and a bad block can fail it even once its rows are
        // restored. A linearizable scan moves with the leadership.
        if self.level != ReadLevel::Linearizable
            && let Some(why) = self.frontend.node.avoidable_damage(&part.route.row.replicas)
        {
            return Err(ReadError::Storage { shard: part.route.row.shard, why });
        }
        let mut context = self.resolved.context(&part.route, part.route.row.epoch, self.timeout);
        context.keys = self.spec.filtered_keys();
        let opening = replicator.scan(part.range.clone(), self.level, context);
        match timeout_at(self.deadline, opening).await {
            Ok(rows) => rows,
            Err(_) => Err(ReadError::DeadlineExceeded { shard: part.route.row.shard, deadline: self.timeout }),
        }
    }

    async fn run(mut self, first: Source, sender: mpsc::Sender<ScanMessage>, _keep_alive: Option<KeepAlive>) {
        let last = match self.send_all_shards(first, &sender).await {
            Ok(true) => None,
            // The client is gone or the deadline has passed.
            Ok(false) => return,
            Err(error) => Some(Err(error)),
        };
        self.send(&sender, last).await;
    }

    /// Sends the rows of all shards. Returns false if the client is gone or too slow.
    async fn send_all_shards(&mut self, mut source: Source, sender: &mpsc::Sender<ScanMessage>) -> Result<bool, Error> {
        let mut resumes = 0;
        loop {
            let resumed_after = self.request.after.clone();
            let sent = match source {
                Source::Local(rows) => self
                    .send_local_rows(rows, sender)
                    .await
                    .map_err(|error| routing::read_error(error, &self.resolved.table)),
                Source::Forwarded(opened) => self.relay(opened.0, opened.1, sender).await,
            };
            if self.request.after != resumed_after {
                resumes = 0;
            }
            source = match sent {
                Ok(false) => return Ok(false),
                _ if self.rows_left == Some(0) => return Ok(true),
                Ok(true) => {
                    self.parts.pop_front();
                    let Some(part) = self.parts.front() else { return Ok(true) };
                    self.open_later_part(part).await?
                }
                Err(error) if resumes < RESUMES_MAX && self.can_resume(&error) => {
                    resumes += 1;
                    self.forward(&self.parts[0]).await?
                }
                Err(error) => return Err(error),
            };
        }
    }

    /// Notes where a scan at a moment would resume.
    fn advance(&mut self, page: &proto::ScanReply) {
        if self.moment.is_some()
            && let Some(last) = page.entries.last()
        {
            self.request.after = last.key.clone();
        }
    }

    /// As [`ScanProducer::send_local_rows`], for a shard on another node.
    async fn relay(
        &mut self,
        mut next: Option<proto::ScanReply>,
        mut rest: ForwardedRows,
        sender: &mpsc::Sender<ScanMessage>,
    ) -> Result<bool, Error> {
        while let Some(message) = next {
            self.rows_left = self.rows_left.map(|left| left.saturating_sub(message.entries.len() as u64));
            self.advance(&message);
            if !self.send(sender, Some(Ok(message))).await {
                return Ok(false);
            }
            drop(self.reserve_page(sender).await?);
            next = rest.next(FORWARDED_SILENCE_MAX).await.map_err(|failure| Error::forwarded(&failure))?;
        }
        Ok(true)
    }

    /// Sends all rows of one shard. Returns false if the client is gone or too slow.
    async fn send_local_rows(
        &mut self,
        mut rows: Box<dyn Rows>,
        sender: &mpsc::Sender<ScanMessage>,
    ) -> Result<bool, ReadError> {
        let row = &self.resolved.keyspace.row;
        let sharding = row.sharding;
        let keyspace = row.id;
        let mut reported = None;
        let mut last_sent = Instant::now();
        loop {
            // With a filter, read full pages regardless of the limit: most rows may be dropped.
            let rows_max = match self.rows_left {
                Some(0) => 0,
                Some(left) if self.spec.is_unfiltered() => left.min(PAGE_ROWS_MAX as u64) as usize,
                Some(_) | None => PAGE_ROWS_MAX,
            };
            let reserved = if rows_max == 0 { None } else { self.reserve_page(sender).await? };
            let page = match rows_max {
                0 => Vec::new(),
                _ => rows.next(self.page_bytes, rows_max).await?,
            };
            self.page_bytes = limits::SCAN_MESSAGE_BYTES_MAX;
            let is_end = page.is_empty();
            let skips_leased = self.request.skips_leased;
            let spec = self.spec.clone();
            let converting = self.frontend.process_page(page.len(), move || {
                let mut entries = Vec::with_capacity(page.len());
                let mut leased_key = Bytes::new();
                for row in page {
                    let is_skipped = skips_leased && row.entry.number != 0;
                    let entry = to_proto::row(row, sharding);
                    match (spec.matches(&entry.key), is_skipped) {
                        (true, false) => entries.push(entry),
                        (true, true) if !lock_keys::is_of_lock(&entry.key) => leased_key = entry.key,
                        _ => {}
                    }
                }
                (entries, leased_key)
            });
            let (mut entries, leased_key) = converting.await;
            drop(reserved);
            if let Some(left) = &mut self.rows_left {
                entries.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
                *left -= entries.len() as u64;
            }
            metrics::scanned(entries.len());
            // The session token must cover every page, so the receipt is sent again whenever it has grown.
            let mut receipt = None;
            if reported.as_ref() != Some(&rows.receipt().seen) {
                reported = Some(rows.receipt().seen.clone());
                receipt = Some(to_proto::receipt(&response::wire_receipt(rows.receipt(), keyspace)));
                self.resolved.locality.label(receipt.as_mut());
            }
            // Send an empty message now and then, or the client would consider the node dead.
            let is_empty = entries.is_empty() && receipt.is_none() && leased_key.is_empty();
            let skip_message = is_empty && last_sent.elapsed() < SILENCE_MAX;
            let message = proto::ScanReply { receipt, entries, scope: None, leased_key };
            self.advance(&message);
            if !skip_message {
                if !self.send(sender, Some(Ok(message))).await {
                    return Ok(false);
                }
                last_sent = Instant::now();
            }
            if is_end {
                return Ok(true);
            }
        }
    }

    /// Waits for the memory of a page like the last one. A scan of a few rows needs none.
    async fn reserve_page(&mut self, sender: &mpsc::Sender<ScanMessage>) -> Result<Option<Charge>, Refused> {
        let Some(resources) = self.resources.as_mut().filter(|it| it.last_page_bytes > FIRST_PAGE_BYTES) else {
            return Ok(None);
        };
        let wait_max = self.deadline.saturating_duration_since(Instant::now());
        let mut reserving = Box::pin(resources.account.reserve_page(resources.last_page_bytes, wait_max));
        tokio::select! {
            biased;
            reserved = &mut reserving => return reserved.map(Some),
            // Scans that waited with a charge for a page that is gone would wait for each other.
            _ = sender.reserve() => resources.pages.resize(0),
        }
        loop {
            if let Ok(reserved) = timeout(SILENCE_MAX, &mut reserving).await {
                return reserved.map(Some);
            }
            if let Err(TrySendError::Closed(_)) = sender.try_send(Some(Ok(proto::ScanReply::default()))) {
                return Ok(None);
            }
        }
    }

    /// Returns false if the client is gone or too slow.
    async fn send(&mut self, sender: &mpsc::Sender<ScanMessage>, message: ScanMessage) -> bool {
        if let Some(resources) = &mut self.resources
            && let Some(Ok(page)) = &message
        {
            let bytes = page.entries.iter().map(entry_bytes).sum();
            resources.pages.resize(resources.last_page_bytes + bytes);
            resources.last_page_bytes = bytes;
        }
        let deadline = self.deadline;
        let sending = async {
            if timeout(SLOT_STALL_MAX, sender.reserve()).await.is_err()
                && let Some(resources) = &mut self.resources
            {
                resources.pass.release_permit();
                while sender.reserve().await.is_ok() && self.frontend.readmit_scan(&mut resources.pass).is_err() {
                    // Without a message the client would consider the node dead.
                    let _ = sender.try_send(Some(Ok(proto::ScanReply::default())));
                    sleep(SLOT_RETRY_INTERVAL).await;
                }
            }
            sender.send(message).await
        };
        matches!(timeout_at(deadline, sending).await, Ok(Ok(())))
    }
}

fn entry_bytes(entry: &proto::Entry) -> usize {
    ROW_BYTES + entry.key.len() + entry.value.len() + entry.values.iter().map(|value| value.len()).sum::<usize>()
}

/// The messages of a producer, and the error `cut_off` if it stops early.
fn receive(receiver: mpsc::Receiver<ScanMessage>, cut_off: ReadError) -> ScanStream {
    let pages = stream::try_unfold((receiver, cut_off), |(mut receiver, cut_off)| async move {
        match receiver.recv().await {
            Some(Some(page)) => Ok(Some((page?, (receiver, cut_off)))),
            Some(None) => Ok(None),
            None => Err(cut_off.into()),
        }
    });
    pages.fuse().boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::{
        KeyRange, RequestHeader,
        testing::Fixture,
        testing::maps::{add, map},
    };
    use bytes::Bytes;
    use futures::future::BoxFuture;
    use kvorum_api::{PlacementRange, Receipt, ShardId, Sharding, Version, VersionVector};
    use kvorum_storage::{Entry, cp_shard::Row};

    /// Returns one non-matching row per page, after a delay.
    struct SlowRows {
        receipt: Receipt,
        pages_left: u32,
    }

    impl Rows for SlowRows {
        fn receipt(&self) -> &Receipt {
            &self.receipt
        }

        fn next(&mut self, _: usize, _: usize) -> BoxFuture<'_, Result<Vec<Row>, ReadError>> {
            Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(600)).await;
                let Some(left) = self.pages_left.checked_sub(1) else { return Ok(Vec::new()) };
                self.pages_left = left;
                let entry = Entry::plain(Version::default(), Some(Bytes::new()), None);
                Ok(vec![Row { key: Sharding::Hash.placement_key(&Bytes::from_static(b"a")), entry }])
            })
        }
    }

    fn receipt() -> Receipt {
        Receipt {
            mode: kvorum_api::Mode::Cp,
            level: Some(ReadLevel::Local),
            shard: ShardId(1),
            epoch: 1,
            incarnation: 0,
            node: kvorum_api::NodeId(1),
            version: None,
            position: kvorum_api::LogPosition::default(),
            staleness: None,
            durable_replicas: 0,
            at_risk: None,
            stamp: kvorum_api::Stamp::default(),
            ack: None,
            seen: VersionVector::new(),
        }
    }

    /// Without messages the client would consider the node dead.
    #[tokio::test(start_paused = true)]
    async fn filtered_scan_sends_keepalive_messages() {
        let mut map = map();
        let hashed = PlacementRange::of_hashes(1).into_iter().map(|range| (range, vec![1]));
        add(&mut map, "hashed", Sharding::Hash, hashed.collect());
        let fixture = Fixture::new(map, "");
        let resolved = fixture.frontend.resolve(&RequestHeader::of("hashed")).unwrap();
        let range = KeyRange { start: "x".into(), end: Bytes::new() };
        let request = ScanRequest { range, limit: 1, full_scan: true, ..ScanRequest::default() };
        let time_limit = Duration::from_secs(60);
        let mut producer = ScanProducer::new(fixture.frontend.clone(), resolved, request, time_limit).unwrap();
        let (sender, mut receiver) = mpsc::channel(1);
        let scanning = fixture.frontend.tasks.spawn(async move {
            let rows = Box::new(SlowRows { receipt: receipt(), pages_left: 10 });
            producer.send_local_rows(rows, &sender).await.unwrap()
        });
        let mut last_received = Instant::now();
        let mut messages = 0;
        while let Some(item) = receiver.recv().await {
            assert!(last_received.elapsed() <= 2 * SILENCE_MAX, "nothing for {:?}", last_received.elapsed());
            last_received = Instant::now();
            messages += 1;
            assert!(item.unwrap().unwrap().entries.is_empty());
        }
        assert!(messages >= 4 && scanning.await.unwrap(), "{messages} messages in 6.6 s");
    }

    #[tokio::test]
    async fn lost_producer_ends_the_stream_with_an_error() {
        let (sender, receiver) = mpsc::channel(1);
        let stream = receive(receiver, ReadError::DeadlineExceeded { shard: ShardId(1), deadline: Duration::ZERO });
        sender.send(Some(Ok(Default::default()))).await.unwrap();
        drop(sender);
        let seen: Vec<_> = stream.collect().await;
        assert_eq!(seen.len(), 2);
        assert_eq!(seen[1].as_ref().unwrap_err().reason(), &crate::error::Reason::DeadlineExceeded);
    }
}
