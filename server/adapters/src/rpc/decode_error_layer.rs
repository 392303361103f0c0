//! Middleware for requests that tonic refuses before a handler runs: invalid protobuf, or messages over the size limit.
//!
//! Tonic reports these with misleading codes (`INTERNAL`, `OUT_OF_RANGE`) and without an effect. This layer converts
//! them to the standard error format.
//!
//! **Invariant.** Only a status without details is rewritten, so handler errors pass through unchanged.

use kvorum_server_core::{error::wire, observability::metrics};
use tonic::{Code, Status, body::Body, codegen::http};
use tower::util::MapResponseLayer;

type Response = http::Response<Body>;

/// Rewrites the decode errors of the service that it wraps.
pub fn decode_error_layer() -> MapResponseLayer<fn(Response) -> Response> {
    MapResponseLayer::new(rewrite_response)
}

/// An error response without a body has its status in the headers.
fn rewrite_response(response: Response) -> Response {
    let Some(found) = Status::from_header_map(response.headers()) else { return response };
    if is_decode_error(&found) { rewrite_status(found).into_http() } else { response }
}

/// Converts a tonic decode error to the standard format; returns any other status unchanged.
pub fn rewrite_status(status: Status) -> Status {
    if !is_decode_error(&status) {
        return status;
    }
    metrics::undecodable();
    wire::undecodable(&status)
}

fn is_decode_error(status: &Status) -> bool {
    matches!(status.code(), Code::Internal | Code::OutOfRange) && status.details().is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Refused;
    use tonic_types::StatusExt as _;

    fn through(status: Status) -> Status {
        Status::from_header_map(rewrite_response(status.into_http()).headers()).unwrap()
    }

    #[test]
    fn invalid_protobuf_is_invalid_argument_with_no_effect() {
        let status = through(Status::internal("failed to decode Protobuf message"));
        assert_eq!(status.code(), Code::InvalidArgument);
        let info = status.get_details_error_info().unwrap();
        assert_eq!((info.reason.as_str(), info.metadata["effect"].as_str()), ("MALFORMED", "none"));
    }

    #[test]
    fn oversized_message_names_the_limit() {
        let info = through(Status::out_of_range("too large")).get_details_error_info().unwrap();
        assert_eq!(info.metadata["limit"], "request_bytes_max");
    }

    #[test]
    fn handler_status_is_unchanged() {
        let original = Status::from(kvorum_server_core::error::Error::from(Refused::Draining));
        assert_eq!(through(original.clone()).message(), original.message());
        assert_eq!(through(Status::unimplemented("x")).code(), Code::Unimplemented);
    }
}
