//! What a node does for a sink with a table: it reads current rows, and fills a table again that has lost its own.

use super::{current_row::refresh, node_caller, outlet::Outlet, worker::Assignment};
use crate::{
    error::Error,
    frontend::Frontend,
    services::{collections, txn::TxnCall},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{
    AdminError,
    consumer::{ConsumerId, Event, Image, Start},
};
use kvorum_consensus::metadata::{ConsumerChange, MetadataCommand};
use kvorum_sinks::{CurrentRow, RowReader, SinkError, Source};
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::sleep;

/// The largest collection that becomes the value of a row.
const COLLECTION_BYTES_MAX: usize = 8 << 20;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Resets the consumer when its table was replaced or truncated. It runs from the end of the scan to that of the run.
///
/// Each reset follows a check of its own, which fails once a later run has written. So a node whose map is outdated
/// does not keep resetting.
pub async fn refill_when_lost(mut assignment: Assignment, outlet: Arc<Outlet>) {
    let node = assignment.frontend.node.clone();
    loop {
        sleep(CHECK_INTERVAL).await;
        let is_lost = outlet.turn().await.has_lost_rows(&assignment.source).await;
        if node.map().has_ended_run(assignment.id, assignment.source.run) {
            return;
        }
        match is_lost {
            Ok(false) => assignment.clear_problem(),
            Ok(true) => {
                let message = "the table was replaced or truncated: the consumer is reset to fill it";
                assignment.report(false, message.to_owned());
                if let Err(error) = reset(&assignment.frontend, assignment.id).await {
                    tracing::warn!(%error, consumer = assignment.source.consumer, "a consumer cannot be reset");
                }
            }
            Err(error) => assignment.report(false, error.to_string()),
        }
    }
}

/// Starts a run that writes every key again.
pub async fn reset(frontend: &Frontend, id: ConsumerId) -> Result<(), AdminError> {
    change(frontend, ConsumerChange::Reset { id, start: Start::Initial }).await
}

pub async fn change(frontend: &Frontend, change: ConsumerChange) -> Result<(), AdminError> {
    Box::pin(frontend.node.change_metadata(MetadataCommand::Consumer(change), CHANGE_TIMEOUT)).await.map(drop)
}

/// Reads as the node itself.
pub struct KeyspaceReader(pub Weak<Frontend>);

impl RowReader for KeyspaceReader {
    fn read<'a>(&'a self, source: &'a Source, key: &'a Bytes) -> BoxFuture<'a, Result<CurrentRow, SinkError>> {
        Box::pin(async move {
            if !key.starts_with(&source.prefix) {
                return Ok(CurrentRow::Absent);
            }
            let frontend = self.0.upgrade().ok_or_else(|| SinkError::failed("the node is stopping"))?;
            let row = current_row(&frontend, &source.keyspace, key).await;
            // Another keyspace may have taken the name.
            let map = frontend.node.map();
            let own = map.consumer(&source.consumer).and_then(|consumer| map.keyspaces.get(&consumer.keyspace));
            if own.is_none_or(|keyspace| keyspace.is_dropped() || keyspace.name != source.keyspace) {
                return Err(SinkError::failed("the consumer or its keyspace was dropped"));
            }
            // The error's message may quote the key.
            row.map_err(|error| SinkError::Failed(format!("a current row cannot be read ({:?})", error.reason())))
        })
    }
}

async fn current_row(frontend: &Frontend, keyspace: &str, key: &Bytes) -> Result<CurrentRow, Error> {
    let mut event = Event::default();
    event.key = key.clone();
    refresh(frontend, keyspace, std::slice::from_mut(&mut event)).await?;
    let Some(image) = event.new else { return Ok(CurrentRow::Absent) };
    if image.collection.is_none_or(|collection| !collection.is_summary) {
        return Ok(CurrentRow::Present(image));
    }
    let caller = node_caller(frontend, "Sinks/CurrentRow");
    let call = TxnCall::new(frontend, &caller);
    let Some((version, whole)) = Box::pin(collections::read_json(&call, keyspace, key, COLLECTION_BYTES_MAX)).await?
    else {
        return Ok(CurrentRow::Changing);
    };
    Ok(CurrentRow::Present(whole.map_or(image, |json| Image::new(json, version))))
}
