//! Scans that are filtered and projected on the nodes.

use super::{
    answer::{ShardReport, Skipped, Warning, note_receipt},
    call::{QueryCall, QueryRequest, QuerySender, Replies, SILENCE_MIN, StreamResult, header},
    parameter::Parameter,
};
use crate::{
    error::ClientError,
    failure::Failure,
    kv::{
        get::ReadContext,
        reply::{Entry, entry_from, meta_from},
        scan::Scan,
        scan_position::ScanPosition,
    },
    retry::Attempt,
    snapshot::{ReadScope, scope::ReadMoment},
};
use bytes::Bytes;
use futures::Stream;
use kvorum_api::{ReadAt, Receipt, proto};
use std::{collections::VecDeque, pin::Pin};
use tokio::time::Instant;

/// A filtered scan that has not been sent. From [`Scan::filter`] or [`Scan::select`]; set bounds, limit and level
/// before those. The limit counts matching rows.
#[must_use = "a scan is sent when it is awaited"]
#[derive(Debug)]
pub struct FilteredScan {
    reading: ReadContext,
    request: proto::FilterRequest,
    parameters: Vec<proto::QueryParameter>,
    at: Option<ReadAt>,
}

impl Scan {
    /// Only rows for which this SQL expression over their JSON fields is true; empty = all rows.
    pub fn filter(self, expression: impl Into<String>) -> FilteredScan {
        let request =
            proto::FilterRequest { scan: Some(self.request), filter: expression.into(), ..Default::default() };
        FilteredScan { reading: self.context, request, parameters: Vec::new(), at: self.at }
    }

    /// As [`FilteredScan::select`], of all rows.
    pub fn select<C: Into<String>>(self, columns: impl IntoIterator<Item = C>) -> FilteredScan {
        self.filter("").select(columns)
    }
}

impl FilteredScan {
    /// Replaces each value by a JSON object of these columns.
    pub fn select<C: Into<String>>(mut self, columns: impl IntoIterator<Item = C>) -> Self {
        self.request.select = columns.into_iter().map(Into::into).collect();
        self
    }

    /// As [`super::Aggregate::param`].
    pub fn param(mut self, value: impl Into<Parameter>) -> Self {
        self.parameters.push(value.into().named(String::new()));
        self
    }

    /// As [`super::Aggregate::named_param`].
    pub fn named_param(mut self, name: impl Into<String>, value: impl Into<Parameter>) -> Self {
        self.parameters.push(value.into().named(name.into()));
        self
    }

    /// As [`Scan::at`].
    pub fn at(mut self, at: impl Into<ReadAt>) -> Self {
        self.at = Some(at.into());
        self
    }

    /// As [`super::Aggregate::schema`].
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.request.schema = schema.into();
        self
    }
}

impl IntoFuture for FilteredScan {
    type Output = Result<FilteredStream, ClientError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let FilteredScan { reading, request, parameters, at } = self;
            reading.check()?;
            let after = request.scan.as_ref().map(|scan| scan.after.clone()).unwrap_or_default();
            let position = ScanPosition::new(&reading, after);
            let mut stream = FilteredStream {
                reading,
                request,
                parameters,
                moment: ReadMoment::new(at),
                replies: None,
                ready: VecDeque::new(),
                receipts: Vec::new(),
                skipped: Skipped::default(),
                warnings: Vec::new(),
                shards: Vec::new(),
                position,
                is_at_limit: false,
            };
            stream.open().await.map_err(Failure::without_effect)?;
            while stream.moment.is_unresolved() {
                stream.receive().await.map_err(Failure::without_effect)?;
            }
            Ok(stream)
        })
    }
}

/// Matching entries in the order of a scan. Nothing follows an error or the end.
#[derive(Debug)]
pub struct FilteredStream {
    reading: ReadContext,
    /// Asks for the entries that have not been returned.
    request: proto::FilterRequest,
    parameters: Vec<proto::QueryParameter>,
    moment: ReadMoment,
    replies: Option<Replies<proto::FilterRowsReply>>,
    ready: VecDeque<proto::Entry>,
    receipts: Vec<Receipt>,
    skipped: Skipped,
    warnings: Vec<Warning>,
    shards: Vec<ShardReport>,
    position: ScanPosition,
    is_at_limit: bool,
}

impl FilteredStream {
    /// The next entry; `None` at the end.
    ///
    /// # Errors
    /// The query is invalid, a value does not convert, or the stream broke off. Entries returned before are valid.
    pub async fn next(&mut self) -> Result<Option<Entry>, ClientError> {
        while self.ready.is_empty() && self.replies.is_some() {
            if let Err(failure) = self.receive().await {
                Box::pin(self.resume(failure)).await.map_err(Failure::without_effect)?;
            }
        }
        let Some(entry) = self.ready.pop_front().map(entry_from) else {
            self.position.remember();
            self.moment.end();
            return Ok(None);
        };
        self.position.advance(entry.key.clone());
        self.moment.record_progress();
        let scan = self.request.scan.get_or_insert_default();
        scan.after = entry.key.clone();
        if scan.limit > 1 {
            scan.limit -= 1;
        } else if scan.limit == 1 {
            self.is_at_limit = true;
        }
        Ok(Some(entry))
    }

    async fn open(&mut self) -> Result<(), Failure> {
        if self.moment.request().is_some() {
            self.reading = self.reading.clone().for_moment();
        }
        let scan = self.request.scan.get_or_insert_default();
        if let Some(keyspace) = self.position.keyspace().filter(|_| scan.after_keyspace == 0) {
            scan.after_keyspace = keyspace.0;
        }
        let request = proto::FilterRowsRequest {
            filter: Some(self.request.clone()),
            at: self.moment.request(),
            parameters: self.parameters.clone(),
        };
        self.replies = Some(QueryCall::to_coordinator(self.reading.clone(), request, None).open().await?);
        Ok(())
    }

    /// Continues a scan at a snapshot whose stream broke, or returns the failure.
    async fn resume(&mut self, failure: Failure) -> Result<(), Failure> {
        let broken = self.replies.take();
        if !self.moment.may_resume(&failure) {
            self.position.remember();
            self.moment.end();
            return Err(failure);
        }
        if let Some(broken) = broken {
            self.reading.inner.pool.record_failure(&broken.node, &failure, Instant::now());
        }
        if self.is_at_limit { Ok(()) } else { self.open().await }
    }

    async fn receive(&mut self) -> Result<(), Failure> {
        let Some(replies) = &mut self.replies else { return Ok(()) };
        let message = replies.next(self.reading.timeout.max(SILENCE_MIN)).await?;
        let scope = message.as_ref().and_then(|message| message.scope.clone());
        if self.moment.is_unresolved() && !message.as_ref().is_some_and(is_keepalive) {
            self.moment.resolve(&self.reading.inner, ReadScope::of_moment(scope, &replies.node)?);
        } else if let Some(scope) = scope.filter(|_| self.moment.request().is_none()) {
            // The node may have taken a snapshot, at which a broken stream can go on.
            self.moment.resolve(&self.reading.inner, ReadScope::read(scope));
        }
        let Some(message) = message else {
            self.replies = None;
            return Ok(());
        };
        self.warnings.extend(message.warnings.into_iter().map(Warning::read));
        let message = message.filter.unwrap_or_default();
        for receipt in message.receipts {
            self.position.check(meta_from(Some(receipt.clone()), &replies.node)?.keyspace, None)?;
            self.receipts.push(note_receipt(Some(receipt), &self.reading, &replies.node)?);
        }
        if let Some(mut summary) = message.summary {
            for report in std::mem::take(&mut summary.shards) {
                self.shards.push(ShardReport::read(report, &self.reading, &replies.node)?);
            }
            self.skipped = Skipped::read(summary);
        }
        self.ready.extend(message.entries);
        Ok(())
    }

    /// One receipt for each page so far. A shard is read in one or more pages.
    #[must_use]
    pub fn receipts(&self) -> &[Receipt] {
        &self.receipts
    }

    /// Whether the entries are of one moment, and of which snapshot.
    #[must_use]
    pub fn scope(&self) -> &ReadScope {
        self.moment.scope()
    }

    /// After the end: the values that the filter has read as null, as a schema asked. If the scan continued
    /// on another node, only those since then.
    #[must_use]
    pub fn skipped(&self) -> &Skipped {
        &self.skipped
    }

    /// After the end: the values that a schema has made the filter change, including those of
    /// [`FilteredStream::skipped`].
    #[must_use]
    pub fn warnings(&self) -> &[Warning] {
        &self.warnings
    }

    /// After the end: how each shard found its rows.
    #[must_use]
    pub fn shards(&self) -> &[ShardReport] {
        &self.shards
    }

    /// The last key that was returned: a scan [`Scan::after`] it continues from here.
    #[must_use]
    pub fn position(&self) -> Option<&Bytes> {
        self.position.remember();
        self.position.key()
    }

    /// The entries as a [`Stream`].
    pub fn into_stream(self) -> impl Stream<Item = Result<Entry, ClientError>> + Send {
        futures::stream::try_unfold(self, |mut scan| async move { Ok(scan.next().await?.map(|entry| (entry, scan))) })
    }
}

fn is_keepalive(message: &proto::FilterRowsReply) -> bool {
    message.scope.is_none() && message.filter.as_ref().is_none_or(|filter| *filter == proto::FilterReply::default())
}

impl QueryRequest for proto::FilterRowsRequest {
    type Reply = proto::FilterRowsReply;

    fn prepare(&mut self, reading: &ReadContext, sending: &Attempt) {
        let scan = self.filter.get_or_insert_default().scan.get_or_insert_default();
        (scan.header, scan.level) = header(reading, sending);
    }

    async fn open(self, sender: &QuerySender<'_>) -> StreamResult<Self::Reply> {
        sender.sql().filter_rows(sender.request(self)).await
    }
}
