//! `DoPut`: a bulk load, as ordinary writes through the frontend.
//!
//! **Invariant.** Of two rows with one key the later wins. An error has `Effect::None` only if no row was stored.

use super::{
    command::{self, Load, malformed},
    decode::{Column, DecodeError, Upload},
    proto::FlightData,
};
use crate::rpc::rewrite_status;
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{
    Effect, Mode, Refused, ShardId, Stamp,
    frame::{Condition, Operation},
};
use kvorum_server_core::{
    access::Caller,
    error::Error,
    frontend::{
        Frontend, Intent, Pass, RequestHeader, Throttling, WriteRequest, convert::from_proto, router::Keyspace,
    },
    services::{query::Queries, session::is_ordered_by_stamp},
};
use std::{collections::BTreeMap, ops::Range, sync::Arc};
use tokio::time::timeout;
use tonic::Streaming;

/// Rows are decoded and written in windows of this many rows or bytes.
const WINDOW_ROWS: usize = 8_192;
const WINDOW_BYTES: usize = 4 << 20;

/// An atomic batch of one CP shard ends after this many bytes.
const BATCH_BYTES: usize = 512 << 10;

/// Writes that are in flight at once.
const WRITES_MAX: usize = 64;

/// One running load.
pub struct Loader {
    queries: Arc<Queries>,
    caller: Arc<Caller>,
    /// The first rows of the upload that are stored.
    rows: u64,
    /// Whether any write was, or may have been, applied.
    has_effect: bool,
    /// The highest stamp of its receipts. In clock order it makes a later row of a key win.
    stamp: Stamp,
}

/// The decoded rows of a window, as the writes that store them.
struct Window {
    rows: usize,
    writes: Vec<Vec<Operation>>,
}

fn undecodable(error: DecodeError) -> Refused {
    malformed("the upload", error.to_string())
}

fn nothing_stored(error: impl Into<Error>) -> Error {
    let error: Error = error.into();
    let message = format!("{error}; no row was stored");
    error.with_message(message)
}

pub async fn next_message(
    frontend: &Frontend,
    messages: &mut Streaming<FlightData>,
) -> Result<Option<FlightData>, Refused> {
    let idle_max = frontend.limits.scan_timeout_max;
    let problem = tokio::select! {
        () = frontend.wait_for_drain() => return Err(Refused::Draining),
        received = timeout(idle_max, messages.message()) => match received {
            Ok(Ok(message)) => return Ok(message),
            Ok(Err(status)) if status.code() == tonic::Code::ResourceExhausted => {
                return Err(frontend.memory.refuse());
            }
            Ok(Err(status)) => format!("broke off: {}", rewrite_status(status).message()),
            Err(_) => format!("sent nothing for limits.scan_timeout_max ({idle_max:?})"),
        },
    };
    Err(malformed("the upload", problem))
}

impl Loader {
    pub fn new(queries: Arc<Queries>, caller: Arc<Caller>) -> Loader {
        Loader { queries, caller, rows: 0, has_effect: false, stamp: Stamp::default() }
    }

    /// Waits for the message with the descriptor. That counts against the limits, although it names no keyspace yet.
    pub async fn open(&self, messages: &mut Streaming<FlightData>) -> Result<(FlightData, Pass), Error> {
        let waiting = self.queries.admit(&self.caller, "flight_put", None).map_err(nothing_stored)?;
        let first = next_message(&self.queries.frontend, messages).await.map_err(nothing_stored)?;
        Ok((first.unwrap_or_default(), waiting))
    }

    /// Stores an upload, and returns its number of rows.
    pub async fn run(mut self, first: FlightData, mut messages: Streaming<FlightData>) -> Result<u64, Error> {
        let Err(error) = self.load(first, &mut messages).await else { return Ok(self.rows) };
        if !self.has_effect {
            return Err(nothing_stored(error));
        }
        let message = format!("{error}; the first {} rows are stored, and later ones may be", self.rows);
        Err(error.with_message(message).with_unknown_effect().with_detail("rows", self.rows))
    }

    async fn load(&mut self, mut first: FlightData, messages: &mut Streaming<FlightData>) -> Result<(), Error> {
        let queries = self.queries.clone();
        let load: Load = command::parse(&first.descriptor.take().unwrap_or_default())?;
        // Each write is authorized again by its keys.
        let _pass = queries.admit(&self.caller, "flight_put", Some(Intent::WriteSome(&load.keyspace)))?;
        let mut keyspace = queries.frontend.keyspace(&load.keyspace).await?;
        let ack = from_proto::write_ack(&load.ack)?;
        // Some clients send the descriptor in a message of its own.
        if first.header.is_empty() {
            first = next_message(&queries.frontend, messages).await?.unwrap_or_default();
        }
        let upload = Upload::new(&first.header, &load, keyspace.row.limits.value_bytes_max).map_err(undecodable)?;
        let upload = Arc::new(upload);
        let mut header = RequestHeader::of(load.keyspace.as_str());
        header.locality.zone = load.zone.as_deref().map(Arc::from);
        while let Some(message) = next_message(&queries.frontend, messages).await? {
            if message.header.is_empty() {
                continue;
            }
            let (columns, rows) = upload.batch(&message.header, &message.body).map_err(undecodable)?;
            let columns = Arc::new(columns);
            let mut done = 0;
            while done < rows {
                if let Some(successor) = queries.frontend.successor_of(&keyspace) {
                    keyspace = successor;
                }
                let upload = upload.clone();
                let columns = columns.clone();
                let layout = keyspace.clone();
                let ttl_ms = load.ttl_ms;
                let decode = move || window(&upload, &columns, done..rows, &layout, ttl_ms);
                let window = queries.runner.pool().run(decode).await.map_err(undecodable)?;
                let mut requests = Vec::new();
                header.stamp = if is_ordered_by_stamp(&keyspace, ack) { self.stamp } else { Stamp::default() };
                for operations in window.writes {
                    requests.push(WriteRequest { ack, ..WriteRequest::new(header.clone(), operations) });
                }
                self.store(&keyspace, requests).await?;
                done += window.rows;
                self.rows += window.rows as u64;
                metrics::counter!("kv_flight_rows_total", "op" => "put").increment(window.rows as u64);
            }
        }
        Ok(())
    }

    /// Stops after the first round of writes in which one fails. A write in doubt is reported before any other, so
    /// `DRAINING` proves that none is still on its way, and the client can go on at another node.
    async fn store(&mut self, keyspace: &Keyspace, mut requests: Vec<WriteRequest>) -> Result<(), Error> {
        let frontend = &self.queries.frontend;
        while !requests.is_empty() {
            let mut round = Vec::new();
            let sent: Vec<WriteRequest> = requests.drain(..requests.len().min(WRITES_MAX)).collect();
            for request in &sent {
                round.push(Box::pin(frontend.write_with_retries(&self.caller, request.clone(), Throttling::Wait)));
            }
            let mut errors = Vec::new();
            for (result, request) in join_all(round).await.into_iter().zip(sent) {
                match result {
                    Ok(reply) => {
                        self.has_effect = true;
                        self.stamp = self.stamp.max(reply.delivered.receipt.stamp);
                    }
                    // After a conversion the batch may span shards, or meet an AP keyspace.
                    Err(error)
                        if error.effect() == Effect::None
                            && request.operations.len() > 1
                            && frontend.successor_of(keyspace).is_some() =>
                    {
                        for operation in request.operations {
                            let single = WriteRequest::new(request.header.clone(), vec![operation]);
                            requests.push(WriteRequest { ack: request.ack, ..single });
                        }
                    }
                    Err(error) => errors.push(error),
                }
            }
            if let Some(error) = errors.iter().find(|error| error.effect() != Effect::None) {
                self.has_effect = true;
                return Err(error.clone());
            }
            if let Some(error) = errors.into_iter().next() {
                return Err(error);
            }
        }
        Ok(())
    }
}

/// Decodes the first of `rows`. No key occurs twice in the result, so its writes may run in any order.
fn window(
    upload: &Upload,
    columns: &[Column],
    rows: Range<usize>,
    keyspace: &Keyspace,
    ttl_ms: Option<u64>,
) -> Result<Window, DecodeError> {
    let mut shards = BTreeMap::<ShardId, BTreeMap<Bytes, Bytes>>::new();
    let mut count = 0;
    let mut bytes = 0;
    for row in rows.take(WINDOW_ROWS) {
        let (key, value) = upload.row(columns, row)?;
        count += 1;
        bytes += key.len() + value.len();
        let shard = keyspace.shard_of(&keyspace.row.sharding.placement_key(&key)).row.shard;
        shards.entry(shard).or_default().insert(key, value);
        if bytes >= WINDOW_BYTES {
            break;
        }
    }
    let limits = &keyspace.row.limits;
    // An AP keyspace has no batches.
    let puts_max = if keyspace.row.mode == Mode::Cp { limits.batch_operations_max } else { 1 };
    let bytes_max = BATCH_BYTES.min(limits.batch_bytes_max);
    let mut writes = Vec::new();
    for rows in shards.into_values() {
        let mut puts = Vec::new();
        let mut bytes = 0;
        for (key, value) in rows {
            let size = key.len() + value.len();
            if !puts.is_empty() && (puts.len() >= puts_max || bytes + size > bytes_max) {
                writes.push(std::mem::take(&mut puts));
                bytes = 0;
            }
            bytes += size;
            puts.push(Operation::Put { key, value, ttl_ms, condition: Condition::None, return_previous: false });
        }
        writes.push(puts);
    }
    Ok(Window { rows: count, writes })
}
