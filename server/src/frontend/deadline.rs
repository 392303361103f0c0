//! Request timeouts, derived from `grpc-timeout` and the configuration.
//!
//! ```text
//!   grpc-timeout ─┬─ at most request_timeout_max ──▶ total ──▶ minus response margin ──▶ shard timeout
//!        absent ──┘  request_timeout_default
//! ```
//!
//! **Invariant.** The shard times out before the client does. Tonic cancels a request at the client's deadline, and a
//! cancelled request cannot report whether the write was applied.

use crate::config::Limits;
use kvorum_api::{Refused, limits::transfer_time};
use std::time::Duration;
use tonic::metadata::MetadataMap;

/// Time reserved for the response: a tenth of the timeout, up to a maximum.
const RESPONSE_MARGIN_DIVISOR: u32 = 10;
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(50);

/// The timeouts of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestTimeout {
    /// The timeout passed to the shard.
    pub shard: Duration,
    /// How long the frontend waits for the shard.
    pub frontend: Duration,
}

impl RequestTimeout {
    fn new(total: Duration) -> Self {
        let margin = (total / RESPONSE_MARGIN_DIVISOR).min(RESPONSE_MARGIN_MAX);
        RequestTimeout { shard: total - margin, frontend: total - margin / 2 }
    }
}

/// Returns the timeouts of a unary request of `bytes` bytes.
///
/// # Errors
/// `grpc-timeout` is malformed.
pub fn unary(metadata: &MetadataMap, limits: &Limits, bytes: usize) -> Result<RequestTimeout, Refused> {
    Ok(requested(grpc_timeout(metadata)?, limits, bytes))
}

/// Returns the timeouts of a request of `bytes` bytes whose caller waits for `timeout`.
#[must_use]
pub fn requested(timeout: Option<Duration>, limits: &Limits, bytes: usize) -> RequestTimeout {
    let timeout = timeout.unwrap_or(limits.request_timeout_default + transfer_time(bytes));
    RequestTimeout::new(timeout.min(limits.request_timeout_max))
}

/// Returns the timeouts of a streamed call; a `deadline_ms` of 0 selects the default.
#[must_use]
pub fn call(deadline_ms: u32, limits: &Limits) -> RequestTimeout {
    let requested = match deadline_ms {
        0 => limits.request_timeout_default,
        ms => Duration::from_millis(ms.into()),
    };
    RequestTimeout::new(requested.min(limits.request_timeout_max))
}

/// Returns how long a scan may hold its snapshot.
///
/// # Errors
/// `grpc-timeout` is malformed.
pub fn scan(metadata: &MetadataMap, limits: &Limits) -> Result<Duration, Refused> {
    let requested = grpc_timeout(metadata)?.unwrap_or(limits.scan_timeout_max);
    Ok(requested.min(limits.scan_timeout_max))
}

/// Parses the header as gRPC defines it: at most eight digits and a unit.
pub(super) fn grpc_timeout(metadata: &MetadataMap) -> Result<Option<Duration>, Refused> {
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
    read().map(Some).ok_or_else(|| Refused::Malformed {
        field: "grpc-timeout",
        problem: "is malformed: write at most eight digits and one of H M S m u n, e.g. 500m".into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn limits() -> Limits {
        Config::parse(None, []).unwrap().limits
    }

    fn header(text: &str) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        metadata.insert("grpc-timeout", text.parse().unwrap());
        metadata
    }

    #[test]
    fn client_timeout_is_capped_at_maximum() {
        let timeout = unary(&header("100m"), &limits(), 0).unwrap();
        assert_eq!(timeout, RequestTimeout { shard: Duration::from_millis(90), frontend: Duration::from_millis(95) });
        let longest = unary(&header("9H"), &limits(), 0).unwrap();
        assert_eq!(longest.shard, limits().request_timeout_max - RESPONSE_MARGIN_MAX);
        let default = unary(&MetadataMap::new(), &limits(), 0).unwrap();
        assert_eq!(default.shard, limits().request_timeout_default - RESPONSE_MARGIN_MAX);
        assert_eq!(scan(&MetadataMap::new(), &limits()).unwrap(), limits().scan_timeout_max);
        assert_eq!(call(100, &limits()), timeout);
        assert_eq!(call(0, &limits()), default);
        assert_eq!(call(u32::MAX, &limits()), longest);
    }

    #[test]
    fn malformed_timeout_is_rejected() {
        for text in ["", "S", "5", "5x", "123456789S", "-1S"] {
            let refused = unary(&header(text), &limits(), 0);
            assert!(matches!(refused, Err(Refused::Malformed { field: "grpc-timeout", .. })), "{text:?}");
        }
    }
}
