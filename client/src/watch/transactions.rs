//! The stream of a watch that delivers whole transactions: initial rows from one snapshot, then the shards' merge.
//!
//! **Invariant.** The cursor never passes an event that was not returned, and never lies within a transaction.

use super::{
    Cursor, Event, Resolved, Start, Transaction, Watch, WatchError, WatchEvents,
    cursor::{InitialRows, OrderedCursor, Scope},
    initial::RowReader,
    lineage,
    merger::{self, Merged, Merger},
    stream::resolve,
};
use crate::{ClientError, client::Client, routing::refresh::MapRefresher};
use futures::{
    Stream, StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use kvorum_api::{
    Mode, Refused,
    ordered_watch::{MergePosition, OrderedPosition},
};
use std::{
    fmt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

/// The default interval of resolved times. Each may cost a log entry in every shard, so it grows with them.
const RESOLVED_EVERY_MIN: Duration = Duration::from_secs(1);
const RESOLVED_EVERY_PER_SHARD: Duration = Duration::from_millis(10);

/// How long the snapshot of the initial rows is kept unless it is renewed, as it is while they are read.
const SNAPSHOT_KEEP: Duration = Duration::from_secs(60);

/// How often a watch from the beginning moves on to a changelog's new start.
const TRIMS_MAX: u32 = 4;

/// A watch of whole transactions that starts when it is awaited. Once that returns, no later write is missed.
#[derive(Debug)]
#[must_use = "a watch starts when it is awaited"]
pub struct TransactionWatch {
    pub(super) watch: Watch,
    pub(super) resolved_every: Option<Duration>,
}

impl TransactionWatch {
    /// Sets the interval of [`Event::Resolved`], from 10 ms to an hour. Zero means none, and lets idle shards
    /// hibernate. The default is a second, or 10 ms for each shard if that is longer.
    pub fn resolved_every(self, interval: Duration) -> Self {
        TransactionWatch { resolved_every: Some(interval), ..self }
    }
}

impl IntoFuture for TransactionWatch {
    type Output = Result<TransactionStream, WatchError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            match Box::pin(TransactionStream::open(&self)).await {
                // The cached map may be that of a dropped keyspace, or older than a recovery.
                Err(WatchError::Cursor(_)) => {
                    self.watch.reading.inner.pool.cache.evict(&self.watch.reading.keyspace);
                    Box::pin(TransactionStream::open(&self)).await
                }
                opened => opened,
            }
        })
    }
}

/// An event, or none if only the cursor has moved, and the cursor after it.
type Step = (Option<Event>, Cursor);

/// The events of a watch of whole transactions. It ends only after an error; dropping it cancels the watch.
pub struct TransactionStream {
    steps: BoxStream<'static, Result<Step, WatchError>>,
    /// A task, because the map must stay fresh while the stream is not polled. `None` after an error.
    map_refresh: Option<MapRefresher>,
    cursor: Cursor,
    is_history_trimmed: bool,
}

/// Produces the steps.
struct Source {
    /// `None` once the initial rows are delivered.
    rows: Option<RowReader>,
    merger: Merger,
    resolved_every_ms: u64,
    /// The interval, counted from 1970, of the last resolved time.
    period: Option<u64>,
}

impl TransactionStream {
    async fn open(request: &TransactionWatch) -> Result<Self, WatchError> {
        let watch = &request.watch;
        let (scope, mode, _) = resolve(watch).await?;
        if mode != Mode::Cp {
            let name = &watch.reading.keyspace;
            let problem = format!("{name} is ap, which has no transactions and no order: use a plain watch");
            return Err(ClientError::from(Refused::Malformed { field: "transactions", problem }).into());
        }
        let default = RESOLVED_EVERY_MIN.max(RESOLVED_EVERY_PER_SHARD * scope.shards.len() as u32);
        let every = request.resolved_every.unwrap_or(default);
        let resolved_every_ms = every.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX);
        let (mut scope, OrderedCursor { mut position, rows }) = start_of(watch, scope).await?;
        let mut trims = 0;
        let merger = loop {
            match Merger::open(watch, &scope, position, resolved_every_ms).await {
                Err(WatchError::Truncated { oldest, .. }) if watch.start == Start::Begin && trims < TRIMS_MAX => {
                    position = oldest.ordered()?.position.clone();
                    scope = oldest.scope;
                    trims += 1;
                }
                opened => break opened?,
            }
        };
        let rows = match rows {
            Some(rows) => Some(RowReader::open(watch, rows).await?),
            None => None,
        };
        let period = (merger.resolved_ms() + 1).checked_div(resolved_every_ms);
        let source = Source { rows, merger, resolved_every_ms, period };
        let cursor = source.cursor();
        let next = |mut source: Source| async move {
            let step = Box::pin(source.next()).await?;
            Ok::<_, WatchError>(Some((step, source)))
        };
        Ok(TransactionStream {
            steps: stream::try_unfold(source, next).boxed(),
            map_refresh: Some(MapRefresher::start(watch.reading.inner.clone(), watch.reading.keyspace.clone())),
            cursor,
            is_history_trimmed: trims > 0,
        })
    }

    /// Resumes after everything that was returned so far. It advances also while no change matches.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.cursor.clone()
    }

    /// Whether a watch from [`Start::Begin`] starts later than the keyspace's first change.
    #[must_use]
    pub fn is_history_trimmed(&self) -> bool {
        self.is_history_trimmed
    }
}

/// Where a watch starts, and in which shards. `scope` has those of the cached map.
async fn start_of(watch: &Watch, scope: Scope) -> Result<(Arc<Scope>, OrderedCursor), WatchError> {
    match &watch.start {
        Start::Cursor(cursor) => {
            scope.continues(&cursor.scope)?;
            Ok((cursor.scope.clone(), cursor.ordered()?.clone()))
        }
        Start::Begin => {
            let scope = Box::pin(lineage::oldest_scope(watch, scope)).await?;
            let first = OrderedPosition { next_seq: 1, ..OrderedPosition::default() };
            let position = MergePosition::of(&vec![first; scope.shards.len()]);
            Ok((Arc::new(scope), OrderedCursor { position, rows: None }))
        }
        Start::Now => {
            let (scope, position) = merger::present(watch, &Arc::new(scope)).await?;
            if !watch.initial {
                return Ok((scope, OrderedCursor { position, rows: None }));
            }
            let client = Client { inner: watch.reading.inner.clone() };
            let create = client.create_snapshot([&*watch.reading.keyspace]).transient().keep(SNAPSHOT_KEEP);
            let snapshot = create.timeout(watch.reading.timeout).await?.id;
            let position = position.after_snapshot(snapshot.stamp);
            Ok((scope, OrderedCursor { position, rows: Some(InitialRows { snapshot, after: Default::default() }) }))
        }
    }
}

impl Source {
    fn cursor(&self) -> Cursor {
        let rows = self.rows.as_ref().map(|rows| rows.position().clone());
        Cursor::of_ordered(self.merger.scope.clone(), OrderedCursor { position: self.merger.position().clone(), rows })
    }

    async fn next(&mut self) -> Result<Step, WatchError> {
        if self.rows.is_some() {
            let event = self.next_of_rows().await?;
            return Ok((Some(event), self.cursor()));
        }
        let before = self.cursor();
        let merged = self.merger.next().await?;
        let cursor = self.cursor();
        let event = match merged {
            Merged::Commit(commit) => {
                let images = self.merger.images;
                commit.changes.iter().try_for_each(|event| images.check(event))?;
                let changes = commit.changes.into_iter().map(|event| images.change(event, before.clone()));
                Some(Event::Transaction(Transaction {
                    version: commit.version,
                    id: commit.transaction.map(|id| id.to_string()).unwrap_or_default(),
                    changes: changes.collect::<Result<_, _>>()?,
                    cursor: cursor.clone(),
                }))
            }
            Merged::Stalled(shard, failure) => Some(Event::Stalled(shard, failure)),
            Merged::Progress => self.resolved(&cursor),
        };
        Ok((event, cursor))
    }

    async fn next_of_rows(&mut self) -> Result<Event, WatchError> {
        let Some(rows) = &mut self.rows else { return Ok(Event::SnapshotDone) };
        match rows.next().await {
            Ok(Some(entry)) => Ok(Event::Change(self.merger.images.initial(entry, self.cursor()))),
            Ok(None) => {
                self.rows = None;
                Ok(Event::SnapshotDone)
            }
            Err(error) => Ok(rows.stall(error, &self.merger.scope)?),
        }
    }

    /// The resolved time, once in each interval.
    fn resolved(&mut self, cursor: &Cursor) -> Option<Event> {
        let time_ms = self.merger.resolved_ms();
        let period = (time_ms + 1).checked_div(self.resolved_every_ms);
        if period <= self.period {
            return None;
        }
        self.period = period;
        Some(Event::Resolved(Resolved { time_ms, cursor: cursor.clone() }))
    }
}

impl Stream for TransactionStream {
    type Item = Result<Event, WatchError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(map_refresh) = &mut self.map_refresh {
            map_refresh.ensure_running();
        }
        loop {
            match ready!(self.steps.poll_next_unpin(context)) {
                Some(Ok((event, cursor))) => {
                    self.cursor = cursor;
                    if let Some(event) = event {
                        return Poll::Ready(Some(Ok(event)));
                    }
                }
                Some(Err(error)) => {
                    self.map_refresh = None;
                    return Poll::Ready(Some(Err(error)));
                }
                None => return Poll::Ready(None),
            }
        }
    }
}

impl WatchEvents for TransactionStream {
    fn cursor(&self) -> Cursor {
        TransactionStream::cursor(self)
    }

    fn has_buffered_change(&self) -> bool {
        false
    }

    fn is_history_trimmed(&self) -> bool {
        self.is_history_trimmed
    }
}

impl fmt::Debug for TransactionStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionStream").field("cursor", &self.cursor).finish_non_exhaustive()
    }
}
