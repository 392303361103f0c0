//! `DoPut`: a bulk load, as ordinary writes through the frontend.
//!
//! **Invariant.** Of two rows with one key the later wins. An error has `Effect::None` only if no row was stored.

use super::{
    command::{self, Load, malformed},
    decode::{Column, DecodeError, Upload},
    proto::FlightData,
};
use crate::{
    access::{Caller, Need, Resource},
    frontend::{kv::Write, router::Keyspace},
    grpc::{admin::node_status::AdminContext, decode_error_layer::rewrite_status, error},
    observability::metrics::Op,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{Mode, Permission, Refused, ShardId, frame::Failure, proto};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, Streaming};

/// Rows are decoded and written in windows of this many rows or bytes.
const WINDOW_ROWS: usize = 8_192;
const WINDOW_BYTES: usize = 4 << 20;

/// An atomic batch of one CP shard ends after this many bytes.
const BATCH_BYTES: usize = 512 << 10;

/// Writes that are in flight at once.
const WRITES_MAX: usize = 64;

/// The pause before a write that was throttled, or found no leader, is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// One running load.
pub struct Loader {
    context: Arc<AdminContext>,
    caller: Arc<Caller>,
    /// The first rows of the upload that are stored.
    rows: u64,
    /// Whether any write was, or may have been, applied.
    has_effect: bool,
}

/// The decoded rows of a window, as the writes that store them.
struct Window {
    rows: usize,
    writes: Vec<Vec<proto::Put>>,
}

fn undecodable(error: DecodeError) -> Failure {
    error::refusal(&malformed("the upload", error.to_string()))
}

impl Loader {
    pub fn new(context: Arc<AdminContext>, caller: Arc<Caller>) -> Loader {
        Loader { context, caller, rows: 0, has_effect: false }
    }

    /// Stores an upload, and returns its number of rows.
    pub async fn run(mut self, mut messages: Streaming<FlightData>) -> Result<u64, Status> {
        let Err(mut failure) = self.load(&mut messages).await else { return Ok(self.rows) };
        if self.has_effect {
            let stored = format!("the first {} rows are stored, and later ones may be", self.rows);
            failure.message = format!("{}; {stored}", failure.message);
            failure.metadata.extend(
                [("effect", "unknown".to_owned()), ("rows", self.rows.to_string())]
                    .map(|(name, value)| (name.to_owned(), value)),
            );
        } else {
            failure.message.push_str("; no row was stored");
        }
        Err(error::to_status(failure))
    }

    async fn load(&mut self, messages: &mut Streaming<FlightData>) -> Result<(), Failure> {
        let context = self.context.clone();
        let refused = |refused: Refused| error::refusal(&refused);
        let frontend = &context.frontend;
        let pool = context.queries.runner.pool();
        let _share = self.caller.session()?.admit(&[(Resource::Queries, 1)])?;
        let mut first = self.next(messages).await?.unwrap_or_default();
        let load: Load = command::parse(&first.descriptor.take().unwrap_or_default()).map_err(refused)?;
        self.authorize(&load.keyspace)?;
        let table = frontend.table_for(&load.keyspace, 0, frontend.limits.request_timeout_default).await;
        let keyspace = table.and_then(|table| table.keyspace(&load.keyspace).cloned()).map_err(refused)?;
        // Some clients send the descriptor in a message of its own.
        if first.header.is_empty() {
            first = self.next(messages).await?.unwrap_or_default();
        }
        let upload = Upload::new(&first.header, &load, keyspace.row.limits.value_bytes_max);
        let upload = Arc::new(upload.map_err(undecodable)?);
        while let Some(message) = self.next(messages).await? {
            if message.header.is_empty() {
                continue;
            }
            let (columns, rows) = upload.batch(&message.header, &message.body).map_err(undecodable)?;
            let columns = Arc::new(columns);
            let mut done = 0;
            while done < rows {
                let upload = upload.clone();
                let columns = columns.clone();
                let keyspace = keyspace.clone();
                let window = pool.run(move || window(&upload, &columns, done..rows, &keyspace)).await;
                let window = window.map_err(undecodable)?;
                self.store(&load, &window.writes).await?;
                done += window.rows;
                self.rows += window.rows as u64;
                metrics::counter!("kv_flight_rows_total", "op" => "put").increment(window.rows as u64);
            }
        }
        Ok(())
    }

    /// Refuses a caller that may write no key at all; each write is judged again by its keys.
    fn authorize(&self, keyspace: &str) -> Result<(), Failure> {
        let session = self.caller.session()?;
        if !session.writes_in(keyspace) {
            session.check(Need { action: Permission::Write, keyspace, prefix: &[] })?;
        }
        Ok(())
    }

    async fn next(&self, messages: &mut Streaming<FlightData>) -> Result<Option<FlightData>, Failure> {
        let frontend = &self.context.frontend;
        let idle_max = frontend.limits.scan_timeout_max;
        let mut draining = frontend.draining.subscribe();
        let problem = tokio::select! {
            _ = draining.wait_for(|is_draining| *is_draining) => return Err(error::refusal(&Refused::Draining)),
            received = timeout(idle_max, messages.message()) => match received {
                Ok(Ok(message)) => return Ok(message),
                Ok(Err(status)) => format!("broke off: {}", rewrite_status(status).message()),
                Err(_) => format!("sent nothing for limits.scan_timeout_max ({idle_max:?})"),
            },
        };
        Err(error::refusal(&malformed("the upload", problem)))
    }

    async fn store(&mut self, load: &Load, writes: &[Vec<proto::Put>]) -> Result<(), Failure> {
        for round in writes.chunks(WRITES_MAX) {
            let results = join_all(round.iter().map(|puts| self.write(load, puts))).await;
            self.has_effect |= results.iter().any(|result| !result.as_ref().is_err_and(has_no_effect));
            results.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }

    async fn write(&self, load: &Load, puts: &[proto::Put]) -> Result<(), Failure> {
        let frontend = &self.context.frontend;
        let deadline = Instant::now() + frontend.limits.request_timeout_default;
        let operation = |put: &proto::Put| proto::Operation {
            kind: Some(proto::operation::Kind::Put(proto::Put { ttl_ms: load.ttl_ms, ..put.clone() })),
        };
        loop {
            let keyspace = load.keyspace.clone();
            let write_ack = load.ack.clone();
            let write = Write {
                op: if puts.len() == 1 { Op::Put } else { Op::Batch },
                bytes: puts.iter().map(|put| put.key.len() + put.value.len()).sum(),
                header: Some(proto::RequestHeader { keyspace, write_ack, ..Default::default() }),
                request_id: None,
                operations: puts.iter().map(operation).collect(),
            };
            match Box::pin(frontend.write(&self.caller, write, None)).await {
                Err(failure) if is_retryable(&failure) && Instant::now() < deadline && !frontend.is_draining() => {
                    sleep(RETRY_DELAY).await;
                }
                result => return result.map(drop),
            }
        }
    }
}

fn has_no_effect(failure: &Failure) -> bool {
    failure.metadata.get("effect").is_some_and(|effect| effect == "none")
}

fn is_retryable(failure: &Failure) -> bool {
    has_no_effect(failure) && failure.metadata.get("retry").is_some_and(|retry| retry != "never")
}

/// Decodes the first of `rows`. No key occurs twice in the result, so its writes may run in any order.
fn window(
    upload: &Upload,
    columns: &[Column],
    rows: std::ops::Range<usize>,
    keyspace: &Keyspace,
) -> Result<Window, DecodeError> {
    let mut shards = BTreeMap::<ShardId, BTreeMap<Bytes, Bytes>>::new();
    let mut count = 0;
    let mut bytes = 0;
    for row in rows.take(WINDOW_ROWS) {
        let (key, value) = upload.row(columns, row)?;
        count = count + 1;
        bytes = bytes + key.len() + value.len();
        let shard = keyspace.shard_of(&keyspace.row.sharding.placement_key(&key)).row.shard;
        shards.entry(shard).or_default().insert(key, value);
        if bytes >= WINDOW_BYTES {
            break;
        }
    }
    let limits = &keyspace.row.limits;
    // An AP keyspace has no batches.
    let puts_max = if keyspace.row.mode == Mode::Cp { limits.batch_operations_max } else { 1 };
    let mut writes = Vec::new();
    for rows in shards.into_values() {
        let mut puts = Vec::new();
        let mut bytes = 0;
        for (key, value) in rows {
            let size = key.len() + value.len();
            if !puts.is_empty() && (puts.len() >= puts_max || bytes + size > BATCH_BYTES.min(limits.batch_bytes_max)) {
                writes.push(std::mem::take(&mut puts));
                bytes = 0;
            }
            bytes += size;
            puts.push(proto::Put { key, value, ..Default::default() });
        }
        writes.push(puts);
    }
    Ok(Window { rows: count, writes })
}
