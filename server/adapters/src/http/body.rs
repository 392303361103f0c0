//! Bodies of requests and responses, within limits of size, time and memory.
//!
//! **Invariant.** Apart from one small body per connection, a budget counts every body for as long as it is in memory.

use super::{json, problem::Problem};
use bytes::Bytes;
use futures::{StreamExt as _, stream::BoxStream};
use hyper::{
    HeaderMap, StatusCode,
    body::{Body as _, Incoming},
    header::{CONTENT_TYPE, HeaderValue},
};
use kvorum_api::Refused;
use kvorum_server_core::memory::Charge;
use serde_json::Value;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};

pub const JSON: &str = "application/json";
pub const BINARY: &str = "application/octet-stream";

/// Bodies up to this size are not counted, so that large ones cannot crowd them out.
const SMALL_BYTES_MAX: usize = 16 << 10;

/// A request body may pause for this long, and fall this far behind the minimum rate.
const PAUSE_MAX: Duration = Duration::from_secs(10);
const BYTES_PER_MS_MIN: usize = 64;

pub type Response = hyper::Response<Content>;

pub enum Content {
    Full(Bytes),
    Events(BoxStream<'static, Bytes>),
}

/// A response with status 200.
pub fn response(media_type: &'static str, bytes: impl Into<Bytes>, mut headers: HeaderMap) -> Response {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    let mut response = Response::new(Content::Full(bytes.into()));
    *response.headers_mut() = headers;
    response
}

pub fn json_response(document: &Value, headers: HeaderMap) -> Response {
    response(JSON, json::encode(document) + "\n", headers)
}

pub fn empty_response(status: StatusCode, headers: HeaderMap) -> Response {
    let mut response = Response::new(Content::Full(Bytes::new()));
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}

/// Bytes that all connections share.
#[derive(Clone)]
pub struct Budget {
    free: Arc<Semaphore>,
    max: u64,
}

/// Bytes, and their part of a budget.
struct CountedBytes {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Budget {
    pub fn new(max: u64) -> Self {
        Budget { free: Arc::new(Semaphore::new((max as usize).min(Semaphore::MAX_PERMITS))), max }
    }

    fn take(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Refused> {
        let taken = self.free.clone().try_acquire_many_owned(u32::try_from(bytes).unwrap_or(u32::MAX));
        taken.map_err(|_| Refused::Overloaded { limit: "request_bytes_in_flight_max", max: self.max })
    }

    /// Counts `bytes` until the result is dropped. More than the whole budget pass only while it is unused.
    pub fn hold(&self, bytes: Bytes) -> Result<Bytes, Refused> {
        if bytes.len() <= SMALL_BYTES_MAX {
            return Ok(bytes);
        }
        Ok(Bytes::from_owner(CountedBytes { _permit: self.take(bytes.len().min(self.max as usize))?, bytes }))
    }

    /// Reads a body of at most `max` bytes. It is counted as it arrives, so an announced length reserves nothing.
    pub async fn read(
        &self,
        body: Incoming,
        max: usize,
        mut charge: Charge,
    ) -> Result<(Bytes, Option<OwnedSemaphorePermit>), Problem> {
        let too_large = || {
            let detail = format!("the body is over this route's limit of {max} bytes: send less in one request");
            Problem::over_limit(StatusCode::PAYLOAD_TOO_LARGE, "body_bytes_max", max, detail)
        };
        if body.size_hint().lower() > max as u64 {
            return Err(too_large());
        }
        let mut chunks = axum::body::Body::new(body).into_data_stream();
        let started = Instant::now();
        let mut bytes = Vec::new();
        let mut held = None::<OwnedSemaphorePermit>;
        loop {
            let due = started + Duration::from_millis((bytes.len() / BYTES_PER_MS_MIN) as u64);
            let chunk = timeout_at(due.min(Instant::now()) + PAUSE_MAX, chunks.next()).await.map_err(|_| {
                let detail = "the body paused for 10 s, or arrived at less than 64 kB/s: send it again";
                Problem::new(StatusCode::REQUEST_TIMEOUT, "BODY_TIMEOUT", detail).with("retry", "later")
            })?;
            let Some(chunk) = chunk else { return Ok((bytes.into_boxed_slice().into(), held)) };
            let chunk =
                chunk.map_err(|_| Problem::malformed("body", "ends early or has a bad chunk: send it whole"))?;
            let size = bytes.len() + chunk.len();
            if size > max {
                return Err(too_large());
            }
            if size > SMALL_BYTES_MAX {
                charge.try_resize(size)?;
            }
            match &mut held {
                Some(held) => held.merge(self.take(chunk.len())?),
                None if size > SMALL_BYTES_MAX => held = Some(self.take(size)?),
                None => {}
            }
            bytes.extend_from_slice(&chunk);
        }
    }
}
