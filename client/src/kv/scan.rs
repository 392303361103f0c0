//! Scans: stream entries in placement order, one shard at a time, holding one message in memory.
//!
//! ```text
//!   shard 1 ── its leader (or a replica, by level) ──▶ messages ──▶ end ─┐
//!   shard 2 ◀────────────────────────────────────────────────────────────┘  … to the last shard within the bounds
//! ```
//!
//! **Invariant.** Each shard is read at one log position, and is retried only until its first message. A later retry
//! would mix positions, so the error goes to the caller, who can resume from [`ScanStream::position`]. A scan at a
//! snapshot resumes by itself, on any replica. A scan fails if its keyspace is converted or re-created.
//!
//! A linearizable scan of several shards takes a snapshot, or it could show half a transaction. One with a small limit
//! first reads its first shard into memory, and needs none if that has enough rows.
//!
//! Shards are not read in parallel, because placement order is what makes a scan resumable. The only read-ahead is the
//! connection's flow-control window.

use super::{
    get::{Origin, ReadContext},
    into_bytes::IntoBytes,
    reply::{Entry, entry_from, level_to_proto, meta_from},
    scan_position::ScanPosition,
};
use crate::{
    client::{Client, Inner},
    error::ClientError,
    failure::{Failure, METADATA_UNAVAILABLE},
    options::finite,
    retry::{Attempt, Call, RetryPolicy, run, state::RetryState},
    routing::{
        selector::Route,
        shard_map::{Address, KeyspaceMap, Target},
        zones::{LocalDefaults, mark_local},
    },
    snapshot::{
        ReadScope,
        scope::{READ_KEEP, ReadMoment},
    },
};
use bytes::Bytes;
use futures::Stream;
use kvorum_api::{
    Effect, KeyspaceId, Mode, PlacementRange, ReadAt, ReadLevel, Receipt, Refused, Sharding, limits, prefix_end, proto,
    snapshot::{FIRST_SHARD_BYTES_MAX, FIRST_SHARD_ROWS_MAX, PER_SHARD_ADVICE},
};
use std::{collections::VecDeque, future::IntoFuture, pin::Pin, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};
use tonic::{Request, Streaming, metadata::MetadataValue};

/// Metadata that requests a scan without leased keys.
pub const SKIP_LEASED: &str = "kvorum-skip-leased";

/// A scan that has not been sent: set its options, then `.await` it for the stream.
#[must_use = "a scan is sent when it is awaited"]
#[derive(Debug)]
pub struct Scan {
    pub(crate) context: ReadContext,
    pub(crate) request: proto::ScanRequest,
    pub(crate) at: Option<ReadAt>,
}

impl Scan {
    /// Only keys that begin with `prefix`.
    pub fn prefix(mut self, prefix: impl IntoBytes) -> Self {
        let prefix = prefix.into_bytes();
        self.request.end = prefix_end(&prefix).map(Bytes::from).unwrap_or_default();
        self.request.start = prefix;
        self
    }

    /// Only keys at or above `start`. Empty: from the first key.
    pub fn start(mut self, start: impl IntoBytes) -> Self {
        self.request.start = start.into_bytes();
        self
    }

    /// Only keys below `end`. Empty: to the last key.
    pub fn end(mut self, end: impl IntoBytes) -> Self {
        self.request.end = end.into_bytes();
        self
    }

    /// Resumes after `key`, where an earlier scan with the same bounds and direction stopped
    /// ([`ScanStream::position`]). The key need not still exist.
    ///
    /// After a conversion between range and hash sharding, the scan fails with `MALFORMED` and must start again. If
    /// the key is not from one of this client's last 2,000 scans, also pass [`Scan::after_keyspace`].
    pub fn after(mut self, key: impl IntoBytes) -> Self {
        self.request.after = key.into_bytes();
        self
    }

    /// Names the [keyspace](ScanStream::keyspace_id) of the scan that stopped at [`Scan::after`], and so the order of
    /// its keys. Without it, a key from another client is refused for 15 minutes after a conversion between range and
    /// hash sharding, and is later taken to be in the new order.
    pub fn after_keyspace(mut self, keyspace: KeyspaceId) -> Self {
        self.request.after_keyspace = keyspace.0;
        self
    }

    /// Reads each shard at its own moment, so that a transaction may show in part. By default, a linearizable scan of
    /// several shards takes a snapshot, and fails if that is refused, as on a full disk, or lost.
    pub fn per_shard(mut self) -> Self {
        self.request.per_shard = true;
        self
    }

    /// At most this many entries; 0 = all.
    pub fn limit(mut self, entries: u64) -> Self {
        self.request.limit = entries;
        self
    }

    /// Scans in reverse placement order.
    pub fn reverse(mut self) -> Self {
        self.request.reverse = true;
        self
    }

    /// Returns entries without their values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Allows key bounds on a hash-sharded keyspace, which requires reading every shard. Bounds within one partition of
    /// `--keep-together` do not need it: they read one shard, in key order.
    pub fn full_scan(mut self) -> Self {
        self.request.full_scan = true;
        self
    }

    /// Sets the read level. Below `linearizable`, each shard is read at its own moment.
    pub fn level(mut self, level: ReadLevel) -> Self {
        self.context.set_level(level);
        self
    }

    /// Reads all shards as they were at a snapshot or a time. If a replica fails, the scan continues on another. To
    /// resume it later, pass the snapshot of [`ScanStream::scope`].
    ///
    /// The moment stays readable while the stream lives, except that a named snapshot ends when its owner lets it.
    pub fn at(mut self, at: impl Into<ReadAt>) -> Self {
        self.at = Some(at.into());
        self
    }

    /// Sets the time allowed for each shard's first message, over all attempts, and between later messages. The scan as
    /// a whole has no time limit.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.context.timeout = finite(timeout);
        self
    }

    /// Starts the scan, leaving out the keys that are attached to a lease: in a copy they would stay for ever. See
    /// [`ScanStream::leased_key`].
    pub async fn without_leased(self) -> Result<ScanStream, ClientError> {
        self.run(true).await
    }

    async fn run(mut self, skips_leased: bool) -> Result<ScanStream, ClientError> {
        self.check()?;
        self.context.check()?;
        if self.at.is_some() {
            self.context = self.context.for_moment();
        }
        match self.begin(skips_leased).await {
            // The map was of a dropped keyspace with this name. Nothing was read yet, so refresh it and start again.
            Err(error) if error.failure().is_some_and(Failure::is_foreign_shard) => {
                self.context.inner.pool.cache.evict(&self.context.keyspace);
                self.begin(skips_leased).await
            }
            started => started,
        }
    }

    fn check(&self) -> Result<(), Refused> {
        let request = &self.request;
        for (field, key) in [("start", &request.start), ("end", &request.end), ("after", &request.after)] {
            check_bound(field, key)?;
        }
        Ok(())
    }

    /// Waits for the first message.
    async fn begin(&self, skips_leased: bool) -> Result<ScanStream, ClientError> {
        let sharding = known_sharding(&self.context.inner, &self.context).await?;
        let keys = self.bounds();
        if keys != PlacementRange::all() && !self.request.full_scan && sharding.ordered_range(&keys).is_none() {
            let problem = match sharding.delimiter() {
                Some(delimiter) => format!(
                    "these bounds are not within one partition of --keep-together {}: narrow them, or set full_scan \
                     to read every shard for them",
                    delimiter.escape_ascii()
                ),
                None => "a keyspace sharded by hash has no ranges of keys: set full_scan to read every shard for \
                         them, or scan without bounds"
                    .to_owned(),
            };
            return Err(Refused::Malformed { field: "start", problem }.into());
        }
        let mut stream = self.stream(sharding, skips_leased);
        if self.at.is_some() || self.request.per_shard {
            if self.at == Some(ReadAt::NewSnapshot) {
                stream.moment = ReadMoment::new(Some(self.new_snapshot().await?));
            }
            stream.open_next().await?;
            return Ok(stream);
        }
        let is_small = (1..=FIRST_SHARD_ROWS_MAX).contains(&self.request.limit);
        if is_small || !self.is_linearizable() || !stream.spans_shards() {
            stream.open_next().await?;
            // The cached level and shards may have been outdated, so the first shard's reply decides.
            let is_linearizable = self.is_linearizable()
                || stream.receipts.iter().any(|receipt| receipt.level == Some(ReadLevel::Linearizable));
            if !is_linearizable || stream.cursor == Cursor::End || is_small && stream.read_shard_to_limit().await {
                return Ok(stream);
            }
            stream = self.stream(sharding, skips_leased);
        }
        let snapshot = self.new_snapshot().await.map_err(|error| match error.failure() {
            Some(failure) => advise_per_shard(failure.clone()).into(),
            None => error,
        })?;
        stream.moment = ReadMoment::new(Some(snapshot));
        stream.has_own_snapshot = true;
        stream.open_next().await?;
        Ok(stream)
    }

    /// A stream that has opened no shard yet.
    fn stream(&self, sharding: Sharding, skips_leased: bool) -> ScanStream {
        let placed = sharding.ordered_range(&self.bounds());
        ScanStream {
            cursor: Cursor::begin(self, sharding, placed.clone()),
            placed: placed.unwrap_or_else(PlacementRange::all),
            remaining: if self.request.limit > 0 { Some(self.request.limit) } else { None },
            request: self.request.clone(),
            context: self.context.clone(),
            sharding,
            keyspace: None,
            open: None,
            ready: VecDeque::new(),
            receipts: Vec::new(),
            position: ScanPosition::new(&self.context, self.request.after.clone()),
            skips_leased,
            leased_key: None,
            moment: ReadMoment::new(self.at.clone()),
            has_own_snapshot: false,
        }
    }

    fn is_linearizable(&self) -> bool {
        let is_linearizable = |map: &KeyspaceMap| {
            map.mode == Mode::Cp && self.context.level.or(map.read_level) == Some(ReadLevel::Linearizable)
        };
        self.context.inner.pool.cache.read(&self.context.keyspace, is_linearizable) == Some(true)
    }

    /// A new snapshot is taken by a request of its own, which may take longer than one attempt to open a shard.
    async fn new_snapshot(&self) -> Result<ReadAt, ClientError> {
        let client = Client { inner: self.context.inner.clone() };
        let create = client.create_snapshot([&*self.context.keyspace]).transient().keep(READ_KEEP);
        Ok(create.timeout(self.context.timeout).await?.id.into())
    }

    fn bounds(&self) -> PlacementRange {
        let end = Some(self.request.end.clone()).filter(|end| !end.is_empty());
        PlacementRange { start: self.request.start.clone(), end }
    }
}

fn advise_per_shard(failure: Failure) -> Failure {
    Failure { message: format!("{}. {PER_SHARD_ADVICE}", failure.message), effect: Effect::None, ..failure }
}

fn check_bound(field: &'static str, key: &[u8]) -> Result<(), Refused> {
    // The first bound after the longest key is one byte longer.
    if key.len() <= limits::KEY_BYTES_MAX + 1 {
        return Ok(());
    }
    Err(Refused::OverLimit {
        field,
        actual: key.len() as u64,
        limit: "key_bytes_max",
        max: limits::KEY_BYTES_MAX as u64,
        fix: "use a shorter bound",
    })
}

impl IntoFuture for Scan {
    type Output = Result<ScanStream, ClientError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run(false))
    }
}

/// The keyspace's sharding. Fetches the shard map if it is not cached.
pub(crate) async fn known_sharding(inner: &Inner, context: &ReadContext) -> Result<Sharding, ClientError> {
    let deadline = Instant::now() + context.timeout;
    let mut state = RetryState::new(&inner.options, Instant::now(), context.timeout);
    let cached = || inner.pool.cache.read(&context.keyspace, |map| map.sharding);
    if let Some((_, sharding)) = inner.pool.cache.id_and_sharding(&context.keyspace) {
        return Ok(sharding);
    }
    loop {
        let mut failures = Vec::new();
        let mut has_reply = false;
        state.begin_round(inner.pool.addresses_unresponsive_last().into(), true);
        while let Some(address) = state.round.pop_front() {
            if let Some(sharding) = cached() {
                return Ok(sharding);
            }
            let started_at = Instant::now();
            let remaining = deadline.saturating_duration_since(started_at);
            let Err(failure) = inner.pool.connect(&address, Some(&context.keyspace), remaining).await else {
                has_reply = true;
                continue;
            };
            state.record_failure(&inner.pool, &address, started_at, &failure, RetryPolicy::Always);
            if failure.is_access_refusal() {
                return Err(failure.into());
            }
            failures.push(failure);
            if Instant::now() >= deadline {
                break;
            }
        }
        if let Some(sharding) = cached() {
            return Ok(sharding);
        }
        let is_unconfirmed = |failure: &Failure| failure.is(METADATA_UNAVAILABLE);
        if has_reply && failures.iter().all(is_unconfirmed) {
            // The request itself reports the unknown keyspace.
            return Ok(Sharding::Range);
        }
        if !failures.iter().any(is_unconfirmed) || !state.back_off(inner, deadline).await {
            return Err(Failure::of_handshakes(failures, context.timeout).into());
        }
    }
}

/// The next shard to scan.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Cursor {
    /// The shard that contains this placement key.
    Forward(Bytes),
    /// The shard that ends at this placement key; `None` is the last shard.
    Backward(Option<Bytes>),
    End,
}

impl Cursor {
    /// `placed` is the [ordered range](Sharding::ordered_range) of the scan's bounds.
    fn begin(scan: &Scan, sharding: Sharding, placed: Option<PlacementRange>) -> Self {
        // A partition is in one shard, wherever `after` is.
        let is_in_partition = sharding.is_hashed() && placed.is_some();
        let after = Some(&scan.request.after).filter(|key| !key.is_empty() && !is_in_partition);
        let after = after.map(|key| sharding.placement_key(key));
        let PlacementRange { start, end } = placed.unwrap_or_else(PlacementRange::all);
        if scan.request.reverse {
            // A missing bound sorts above every key.
            Cursor::Backward(match (after, end) {
                (Some(after), Some(end)) => Some(after.min(end)),
                (after, end) => after.or(end),
            })
        } else {
            Cursor::Forward(after.map_or(start.clone(), |after| after.max(start)))
        }
    }
}

/// The entries of a running scan. Yields nothing after an error or the end.
#[derive(Debug)]
pub struct ScanStream {
    context: ReadContext,
    request: proto::ScanRequest,
    sharding: Sharding,
    /// The placement keys that the bounds leave.
    placed: PlacementRange,
    /// The keyspace id from the first response.
    keyspace: Option<KeyspaceId>,
    cursor: Cursor,
    /// Entries left under the limit; `None` is unlimited.
    remaining: Option<u64>,
    open: Option<OpenShard>,
    ready: VecDeque<proto::Entry>,
    receipts: Vec<Receipt>,
    position: ScanPosition,
    skips_leased: bool,
    leased_key: Option<Bytes>,
    moment: ReadMoment,
    /// Whether it has taken a snapshot that the caller did not ask for.
    has_own_snapshot: bool,
}

/// The shard that is being read.
#[derive(Debug)]
struct OpenShard {
    node: std::sync::Arc<str>,
    /// The same node, unless it may have forwarded the scan.
    served_at: Option<std::sync::Arc<str>>,
    messages: Streaming<proto::ScanReply>,
    shard: u64,
    target: Target,
}

impl ScanStream {
    /// The next entry; `None` at the end.
    ///
    /// # Errors
    /// The stream broke. Entries already returned are valid; the rest are missing.
    pub async fn next(&mut self) -> Result<Option<Entry>, ClientError> {
        loop {
            if self.remaining == Some(0) {
                self.stop();
            }
            if let Some(entry) = self.ready.pop_front() {
                self.remaining = self.remaining.map(|remaining| remaining - 1);
                self.position.advance(entry.key.clone());
                self.moment.record_progress();
                return Ok(Some(entry_from(entry)));
            }
            let Some(open) = &mut self.open else {
                if self.cursor == Cursor::End {
                    self.moment.end();
                    return Ok(None);
                }
                self.open_next().await?;
                continue;
            };
            let idle_timeout = self.context.timeout;
            let failure = match timeout(idle_timeout, open.messages.message()).await {
                Ok(Ok(Some(message))) => {
                    self.accept_message(message)?;
                    continue;
                }
                Ok(Ok(None)) => {
                    self.open = None;
                    continue;
                }
                Ok(Err(status)) => Failure::from_status(&status, &open.node),
                Err(_elapsed) => Failure::no_answer(&open.node, idle_timeout),
            };
            if !self.moment.may_resume(&failure) {
                return Err(self.fail(failure));
            }
            self.context.inner.pool.record_failure(&open.node, &failure, Instant::now());
            let shard = open.shard;
            let target = open.target.clone();
            let broken = Some(open.node.clone());
            Box::pin(self.open_shard(shard, target, broken)).await?;
        }
    }

    /// Whether the entries are of one moment, and of which snapshot.
    #[must_use]
    pub fn scope(&self) -> &ReadScope {
        self.moment.scope()
    }

    /// The receipts so far, one per shard opened.
    #[must_use]
    pub fn receipts(&self) -> &[Receipt] {
        &self.receipts
    }

    /// The last key returned. Pass it to [`Scan::after`] to resume.
    #[must_use]
    pub fn position(&self) -> Option<&Bytes> {
        self.position.remember();
        self.position.key()
    }

    /// The id of the keyspace that is read. Store it with a [`ScanStream::position`] that another client resumes.
    #[must_use]
    pub fn keyspace_id(&self) -> Option<KeyspaceId> {
        self.keyspace
    }

    /// One of the keys that [`Scan::without_leased`] has left out so far. Those of locks do not count.
    #[must_use]
    pub fn leased_key(&self) -> Option<&Bytes> {
        self.leased_key.as_ref()
    }

    /// The entries as a [`Stream`].
    pub fn into_stream(self) -> impl Stream<Item = Result<Entry, ClientError>> + Send {
        futures::stream::try_unfold(self, |mut scan| async move { Ok(scan.next().await?.map(|entry| (entry, scan))) })
    }

    fn spans_shards(&mut self) -> bool {
        let first = self.cursor.clone();
        self.shard_at_cursor();
        std::mem::replace(&mut self.cursor, first) != Cursor::End
    }

    /// Buffers the open shard's entries. Returns whether they reach the limit, and fit into memory.
    async fn read_shard_to_limit(&mut self) -> bool {
        while self.remaining.is_some_and(|limit| (self.ready.len() as u64) < limit) {
            let bytes: usize = self.ready.iter().map(|entry| entry.key.len() + entry.value.len()).sum();
            let Some(open) = self.open.as_mut().filter(|_| bytes <= FIRST_SHARD_BYTES_MAX) else { return false };
            let Ok(Ok(Some(message))) = timeout(self.context.timeout, open.messages.message()).await else {
                return false;
            };
            if self.accept_message(message).is_err() {
                return false;
            }
        }
        true
    }

    /// Opens the shard at the cursor and advances the cursor.
    async fn open_next(&mut self) -> Result<(), ClientError> {
        let (shard, placement) = self.shard_at_cursor();
        self.open_shard(shard, Target::Placement(placement), None).await
    }

    /// Opens a shard, or continues one whose stream from the node `broken` has failed. It starts after the last entry,
    /// so no entry is repeated even if the map has gone back to before a split.
    async fn open_shard(&mut self, shard: u64, target: Target, broken: Option<Address>) -> Result<(), ClientError> {
        let limit = self.remaining.unwrap_or(0);
        let mut request = proto::ScanRequest { shard, limit, at: self.moment.request(), ..self.request.clone() };
        if let Some(position) = self.position.key() {
            request.after = position.clone();
        }
        // At a snapshot the node needs no origin, and `position` knows the order of one that the node has forgotten.
        let needs_origin = request.after_keyspace == 0 && !self.moment.is_snapshot();
        if let Some(keyspace) = self.position.keyspace().filter(|_| needs_origin) {
            request.after_keyspace = keyspace.0;
        }
        let call = ShardScan {
            origin: Origin::Own(&self.context),
            target,
            level: self.context.level,
            request,
            skips_leased: self.skips_leased,
            avoided: broken,
        };
        let response = match run(&self.context.inner, &call, self.context.timeout).await {
            Ok(response) => response,
            Err(error) => {
                self.stop();
                return Err(self.with_advice(Failure { effect: Effect::None, ..error.failure }));
            }
        };
        let served_at = response.served_at();
        let OpenScan { first, messages } = response.reply;
        if self.moment.is_unresolved() {
            let scope = first.as_ref().and_then(|message| message.scope.clone());
            self.moment.resolve(&self.context.inner, ReadScope::of_moment(scope, &response.node)?);
        }
        self.open = Some(OpenShard { node: response.node, served_at, messages, shard, target: call.target });
        match first {
            Some(message) => self.accept_message(message),
            None => {
                self.open = None;
                Ok(())
            }
        }
    }

    /// The shard to be read next, and a placement in it. Moves the cursor.
    fn shard_at_cursor(&mut self) -> (u64, Bytes) {
        let found = self.context.inner.pool.cache.read(&self.context.keyspace, |map| {
            let entry = match &self.cursor {
                Cursor::Forward(placement) => map.shard_of(placement),
                Cursor::Backward(end) => map.shard_below(end.as_deref()),
                Cursor::End => None,
            }?;
            Some((entry.id.0, entry.range.clone()))
        });
        // Without a map, or at a gap in it, one server is asked for all that is left.
        let Some((shard, range)) = found.flatten() else {
            self.cursor = Cursor::End;
            return (0, Bytes::new());
        };
        self.cursor = self.cursor_after(&range);
        (shard, range.start)
    }

    /// The cursor position after the shard with this range.
    fn cursor_after(&self, range: &PlacementRange) -> Cursor {
        match &range.end {
            _ if self.request.reverse && range.start <= self.placed.start => Cursor::End,
            _ if self.request.reverse => Cursor::Backward(Some(range.start.clone())),
            Some(end) if self.placed.end.as_ref().is_none_or(|last| end < last) => Cursor::Forward(end.clone()),
            Some(_) | None => Cursor::End,
        }
    }

    fn accept_message(&mut self, message: proto::ScanReply) -> Result<(), ClientError> {
        let Some(open) = &self.open else { return Ok(()) };
        if message.receipt.is_some() {
            match meta_from(message.receipt, &open.node) {
                Ok(mut meta) => {
                    if let Err(failure) = self.position.check(meta.keyspace, Some(self.sharding)) {
                        self.stop();
                        return Err(failure.into());
                    }
                    if *self.keyspace.get_or_insert(meta.keyspace.unwrap_or_default())
                        != meta.keyspace.unwrap_or_default()
                    {
                        let text = "the keyspace was converted, or dropped and re-created during the scan".to_owned();
                        return Err(self.fail(Failure::not_sent("UNKNOWN_KEYSPACE", text, None)));
                    }
                    if self.moment.scope().snapshot.is_some() {
                        self.context.observe(&meta);
                    } else {
                        self.context.on_response(&open.target, &mut meta, open.served_at.as_deref());
                    }
                    // A resumed scan opens a shard again.
                    self.receipts.retain(|receipt| receipt.shard != meta.receipt.shard);
                    self.receipts.push(meta.receipt);
                }
                Err(failure) => return Err(self.fail(failure)),
            }
        }
        if !message.leased_key.is_empty() {
            self.leased_key = Some(message.leased_key);
        }
        self.ready.extend(message.entries);
        Ok(())
    }

    fn stop(&mut self) {
        self.position.remember();
        self.open = None;
        self.cursor = Cursor::End;
        self.ready.clear();
        self.moment.end();
    }

    fn fail(&mut self, failure: Failure) -> ClientError {
        self.stop();
        if let Some(node) = &failure.node {
            self.context.inner.pool.record_failure(node, &failure, Instant::now());
        }
        let mut message = format!("the scan was interrupted: {}", failure.message);
        if !failure.is_snapshot_not_found() && !failure.is_history_unavailable() {
            message.push_str(": restart it, or resume after its last key");
        }
        self.with_advice(Failure { effect: Effect::None, message, ..failure })
    }

    fn with_advice(&self, failure: Failure) -> ClientError {
        let is_lost = failure.is_snapshot_not_found() || failure.is_history_unavailable();
        if self.has_own_snapshot && is_lost { advise_per_shard(failure).into() } else { failure.into() }
    }
}

/// One shard of a scan.
#[derive(Debug)]
pub(crate) struct ShardScan<'a> {
    pub(crate) origin: Origin<'a>,
    pub(crate) target: Target,
    pub(crate) level: Option<ReadLevel>,
    pub(crate) request: proto::ScanRequest,
    pub(crate) skips_leased: bool,
    pub(crate) avoided: Option<Address>,
}

/// A scan that a node has started.
pub(crate) struct OpenScan {
    pub(crate) first: Option<proto::ScanReply>,
    pub(crate) messages: Streaming<proto::ScanReply>,
}

impl Call for ShardScan<'_> {
    type Reply = OpenScan;

    fn keyspace(&self) -> &Arc<str> {
        self.origin.keyspace()
    }

    fn target(&self) -> &Target {
        &self.target
    }

    fn route(&self, default: Option<ReadLevel>) -> Route {
        if self.request.at.is_some() { Route::Any } else { Route::of(self.level.or(default)) }
    }

    fn stays_in_zone(&self, defaults: LocalDefaults) -> bool {
        match self.origin {
            Origin::Own(context) => context.stays_in_zone(defaults),
            #[cfg(feature = "internal")]
            Origin::Forwarded(header) => header.is_local_quorum,
        }
    }

    fn uses_bulk_channel(&self) -> bool {
        true
    }

    fn retry_policy(&self) -> RetryPolicy {
        RetryPolicy::Always
    }

    fn bytes(&self) -> usize {
        self.request.start.len() + self.request.end.len()
    }

    fn avoided_node(&self) -> Option<&Address> {
        self.avoided.as_ref()
    }

    async fn send(&self, _inner: &Inner, attempt: &Attempt) -> Result<Self::Reply, Failure> {
        let level = match self.origin {
            Origin::Own(context) => context.level_sent(attempt.elapsed),
            #[cfg(feature = "internal")]
            Origin::Forwarded(_) => self.level,
        };
        let token = match self.origin {
            Origin::Own(context) if self.request.at.is_none() => context.session_token(attempt),
            _ => Bytes::new(),
        };
        let mut header = self.origin.header(attempt, token);
        // The epoch of one shard would keep the server from reading the others.
        if let (Origin::Own(_), 0, Some(header)) = (&self.origin, self.request.shard, &mut header) {
            header.epoch = 0;
        }
        let request = proto::ScanRequest { header, level: Some(level_to_proto(level)), ..self.request.clone() };
        let mut request = mark_local(Request::new(request), self.origin.is_local_quorum());
        if self.skips_leased {
            request.metadata_mut().insert(SKIP_LEASED, MetadataValue::from_static("1"));
        }
        let node = &attempt.node;
        let to_failure = |status| Failure::from_status(&status, &node.address);
        // The timeout covers only the first message, but `grpc-timeout` would end the whole stream, so the client
        // enforces it. Dropping the stream cancels it on the server.
        let mut messages = node.scans().scan(request).await.map_err(to_failure)?.into_inner();
        let first = messages.message().await.map_err(to_failure)?;
        Ok(OpenScan { first, messages })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn prefix_range_contains_exactly_the_prefixed_keys(
            prefix in prop::collection::vec(250_u8.., 1..4),
            rest in prop::collection::vec(any::<u8>(), 0..3),
            other in prop::collection::vec(250_u8.., 0..4),
        ) {
            let end = prefix_end(&prefix).unwrap_or_default();
            let inside = |key: &[u8]| key >= &prefix[..] && (end.is_empty() || key < &end[..]);
            prop_assert!(inside(&[prefix.clone(), rest].concat()));
            prop_assert_eq!(inside(&other), other.starts_with(&prefix));
        }
    }
}
