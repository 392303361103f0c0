//! The interface of a receiver that holds one row for each key, and so can be compared with its keyspace.

use crate::{SinkError, Source};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{Version, consumer::Image};
use std::sync::Arc;

/// The result of a linearizable read of a key.
pub enum CurrentRow {
    Absent,
    /// A collection has all its elements, unless they cannot be one JSON value.
    Present(Image),
    /// A collection changed while it was read, so another event of the key follows.
    Changing,
}

/// Reads the keyspaces of consumers.
pub trait RowReader: Send + Sync {
    fn read<'a>(&'a self, source: &'a Source, key: &'a Bytes) -> BoxFuture<'a, Result<CurrentRow, SinkError>>;
}

/// One state of a key.
#[derive(Clone, Debug)]
pub struct TableRow {
    pub key: Bytes,
    pub version: Version,
    /// `None` is a deletion in a write, and matches any value in a comparison.
    pub value: Option<Bytes>,
}

/// What the table holds for a [`TableRow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    Equal,
    /// No row, or one that is marked deleted.
    Missing,
    OtherVersion,
    /// The same version with another value.
    OtherValue,
}

/// Consecutive rows of a table.
pub struct TablePage {
    /// Those that a sink has written and not marked deleted, without their values.
    pub rows: Vec<TableRow>,
    /// The key after which the next page starts; `None` at the end.
    pub last: Option<Bytes>,
}

pub trait Table: Send + Sync {
    /// Lets the sink read what events do not carry. Called once, before any delivery.
    fn attach(&self, reader: Arc<dyn RowReader>);

    /// Tells this table from others, whatever address and login reach it. Nodes store it, so its form must not change.
    fn identity(&self) -> BoxFuture<'_, Result<String, SinkError>>;

    /// Called before each shard's scan. A table that first meets a run in another call has lost rows.
    fn start_run<'a>(&'a self, source: &'a Source) -> BoxFuture<'a, Result<(), SinkError>>;

    /// Whether the table was replaced or truncated during the run. Call it only after [`crate::Sink::finish_scan`].
    fn has_lost_rows<'a>(&'a self, source: &'a Source) -> BoxFuture<'a, Result<bool, SinkError>>;

    /// Whether [`crate::Sink::finish_scan`] has ended for the run.
    fn is_swept<'a>(&'a self, source: &'a Source) -> BoxFuture<'a, Result<bool, SinkError>>;

    /// One result for each row.
    fn compare<'a>(&'a self, rows: &'a [TableRow]) -> BoxFuture<'a, Result<Vec<Comparison>, SinkError>>;

    /// In the table's own order of keys. An empty key starts at the first.
    fn page_after<'a>(&'a self, key: &'a [u8]) -> BoxFuture<'a, Result<TablePage, SinkError>>;
}
