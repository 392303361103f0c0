//! Scans that are filtered and projected on the nodes.

use super::{
    answer::{Skipped, note_receipt},
    call::{QueryCall, QueryRequest, Replies, SILENCE_MIN, header},
};
use crate::{
    error::ClientError,
    failure::Failure,
    kv::{
        get::ReadContext,
        reply::{Entry, entry_from},
        scan::Scan,
    },
    retry::Attempt,
    transport::channel::Channel,
};
use bytes::Bytes;
use futures::Stream;
use kvorum_api::{
    Receipt,
    proto::{self, query_client::QueryClient},
};
use std::{collections::VecDeque, pin::Pin};
use tonic::{Request, Response, Status, Streaming};

/// A filtered scan that has not been sent. From [`Scan::filter`] or [`Scan::select`]; set bounds, limit and level
/// before those. The limit counts matching rows.
#[must_use = "a scan is sent when it is awaited"]
#[derive(Debug)]
pub struct FilteredScan {
    reading: ReadContext,
    request: proto::FilterRequest,
}

impl Scan {
    /// Only rows for which this SQL expression over their JSON fields is true; empty = all rows.
    pub fn filter(self, expression: impl Into<String>) -> FilteredScan {
        let request =
            proto::FilterRequest { scan: Some(self.request), filter: expression.into(), ..Default::default() };
        FilteredScan { reading: self.context, request }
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
            let FilteredScan { reading, request } = self;
            reading.check()?;
            let call = QueryCall::to_coordinator(reading.clone(), request, None);
            let replies = Some(call.open().await.map_err(Failure::without_effect)?);
            let (ready, receipts, skipped) = Default::default();
            Ok(FilteredStream { reading, replies, ready, receipts, skipped, position: None })
        })
    }
}

/// Matching entries in the order of a scan. Nothing follows an error or the end.
#[derive(Debug)]
pub struct FilteredStream {
    reading: ReadContext,
    replies: Option<Replies<proto::FilterReply>>,
    ready: VecDeque<proto::Entry>,
    receipts: Vec<Receipt>,
    skipped: Skipped,
    position: Option<Bytes>,
}

impl FilteredStream {
    /// The next entry; `None` at the end.
    ///
    /// # Errors
    /// The query is invalid, or the stream broke off. Entries returned before are valid.
    pub async fn next(&mut self) -> Result<Option<Entry>, ClientError> {
        while self.ready.is_empty() && self.replies.is_some() {
            if let Err(failure) = self.receive().await {
                self.replies = None;
                return Err(failure.without_effect().into());
            }
        }
        let entry = self.ready.pop_front().map(entry_from);
        self.position = entry.as_ref().map(|entry| entry.key.clone()).or(self.position.take());
        Ok(entry)
    }

    async fn receive(&mut self) -> Result<(), Failure> {
        let Some(replies) = &mut self.replies else { return Ok(()) };
        let Some(message) = replies.next(self.reading.timeout.max(SILENCE_MIN)).await? else {
            self.replies = None;
            return Ok(());
        };
        for receipt in message.receipts {
            self.receipts.push(note_receipt(Some(receipt), &self.reading, &replies.node)?);
        }
        if let Some(summary) = message.summary {
            self.skipped = Skipped::read(summary);
        }
        self.ready.extend(message.entries);
        Ok(())
    }

    /// One receipt for each page so far. A shard is read in one or more pages, each at its own position.
    #[must_use]
    pub fn receipts(&self) -> &[Receipt] {
        &self.receipts
    }

    /// After the end: the values that the filter treated as null because it could not read them.
    #[must_use]
    pub fn skipped(&self) -> &Skipped {
        &self.skipped
    }

    /// The last key that was returned: a scan [`Scan::after`] it continues from here.
    #[must_use]
    pub fn position(&self) -> Option<&Bytes> {
        self.position.as_ref()
    }

    /// The entries as a [`Stream`].
    pub fn into_stream(self) -> impl Stream<Item = Result<Entry, ClientError>> + Send {
        futures::stream::try_unfold(self, |mut scan| async move { Ok(scan.next().await?.map(|entry| (entry, scan))) })
    }
}

impl QueryRequest for proto::FilterRequest {
    type Reply = proto::FilterReply;

    fn prepare(&mut self, reading: &ReadContext, sending: &Attempt) {
        let scan = self.scan.get_or_insert_default();
        (scan.header, scan.level) = header(reading, sending);
    }

    async fn open(
        mut client: QueryClient<Channel>,
        request: Request<Self>,
    ) -> Result<Response<Streaming<Self::Reply>>, Status> {
        client.filter(request).await
    }
}
