//! What the adapters that speak gRPC share: the middleware of the client port, and the metadata of a call.

mod access_layer;
mod decode_error_layer;
mod memory_layer;

pub use access_layer::{AccessLayer, Judge};
pub use decode_error_layer::{decode_error_layer, rewrite_status};
pub use kvorum_server_core::limits::REQUEST_BYTES_MAX;
pub use memory_layer::MemoryLayer;

use kvorum_api::{Refused, zone};
use kvorum_client::forward::{COLLECTIONS, STREAMS};
use kvorum_consensus::shared::span::TraceContext;
use kvorum_server_core::{
    access::{Access, Caller},
    error::Error,
    frontend::{AcceptedSummaries, Locality},
};
use std::{convert::Infallible, sync::Arc, time::Duration};
use tonic::{Extensions, body::Body, codegen::http, metadata::MetadataMap};
use tower::util::BoxCloneSyncService;

/// What the path of every Arrow Flight method starts with.
pub const FLIGHT_PATH: &str = "/arrow.flight.protocol.FlightService/";

/// The `kv.v1` services behind the access layer, for calls within the process. A request names its
/// `ClientConnection` in its extensions, and its credentials in `authorization`.
pub type LocalGrpc = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, Infallible>;

/// The caller that the access layer found; anonymous for a request that did not pass it.
#[must_use]
pub fn caller(access: &Arc<Access>, extensions: &Extensions) -> Arc<Caller> {
    extensions.get::<Arc<Caller>>().cloned().unwrap_or_else(|| Arc::new(Caller::anonymous(access.clone(), "")))
}

/// The trace context in a gRPC call's metadata, where OpenTelemetry's instrumentation puts it; empty if none is valid.
#[must_use]
pub fn traceparent(metadata: &MetadataMap) -> String {
    let context = metadata.get("traceparent").and_then(|value| TraceContext::parse(value.as_bytes()));
    context.map(|context| context.to_string()).unwrap_or_default()
}

/// The summaries that a gRPC call's metadata asks for.
#[must_use]
pub fn summaries(metadata: &http::HeaderMap) -> AcceptedSummaries {
    let is_set = |name: &str| metadata.get(name).is_some_and(|value| value.as_bytes() == b"1");
    AcceptedSummaries::from_flags(is_set(COLLECTIONS), is_set(STREAMS))
}

/// What a gRPC call's metadata says about zones.
pub fn locality(metadata: &MetadataMap) -> Result<Locality, Error> {
    let is_local_quorum = metadata.get(zone::LOCAL_QUORUM).is_some_and(|value| value.as_bytes() == b"1");
    let Some(value) = metadata.get_bin(zone::ZONE) else { return Ok(Locality { zone: None, is_local_quorum }) };
    match value.to_bytes().ok().and_then(|bytes| String::from_utf8(bytes.to_vec()).ok()) {
        Some(name) => Ok(Locality { zone: Some(name.into()), is_local_quorum }),
        None => {
            let problem = "is malformed: send the name of a zone in UTF-8, as binary metadata".to_owned();
            Err(Refused::Malformed { field: zone::ZONE, problem }.into())
        }
    }
}

/// Parses `grpc-timeout` as gRPC defines it: at most eight digits and a unit.
pub fn timeout(metadata: &MetadataMap) -> Result<Option<Duration>, Error> {
    let Some(header) = metadata.get("grpc-timeout") else { return Ok(None) };
    let read = || {
        let text = header.to_str().ok()?;
        let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
        if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
            return None;
        }
        let number: u64 = digits.parse().ok()?;
        Some(match unit {
            "H" => Duration::from_secs(number * 3_600),
            "M" => Duration::from_secs(number * 60),
            "S" => Duration::from_secs(number),
            "m" => Duration::from_millis(number),
            "u" => Duration::from_micros(number),
            "n" => Duration::from_nanos(number),
            _ => return None,
        })
    };
    let problem = "is malformed: write at most eight digits and one of H M S m u n, e.g. 500m";
    match read() {
        Some(timeout) => Ok(Some(timeout)),
        None => Err(Refused::Malformed { field: "grpc-timeout", problem: problem.to_owned() }.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeout_of(text: &str) -> Result<Option<Duration>, Error> {
        let mut metadata = MetadataMap::new();
        metadata.insert("grpc-timeout", text.parse().unwrap());
        timeout(&metadata)
    }

    #[test]
    fn timeout_is_parsed_and_a_malformed_one_is_refused() {
        assert_eq!(timeout_of("100m").unwrap(), Some(Duration::from_millis(100)));
        assert_eq!(timeout(&MetadataMap::new()).unwrap(), None);
        for text in ["", "S", "5", "5x", "123456789S", "-1S"] {
            assert_eq!(timeout_of(text).unwrap_err().detail("field"), Some("grpc-timeout"), "{text:?}");
        }
    }
}
