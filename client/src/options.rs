//! Client options: timeouts, limits, transport and routing.

use std::time::Duration;

/// A longer time counts as this: no limit in practice, but one that can be added to an instant.
const TIME_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// A time from the caller, such as [`Duration::MAX`], in a form from which deadlines can be computed.
pub(crate) fn finite(time: Duration) -> Duration {
    time.min(TIME_MAX)
}

/// How requests are sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transport {
    /// One stream per node: requests that queue while a frame is in flight are batched into the next.
    #[default]
    Stream,
    /// One gRPC call per request.
    Unary,
}

/// Which nodes a client connects to; see [`crate::Client::with_routing`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Routing {
    /// Each request goes to a node that can serve it. If none of those can be reached at its advertised address,
    /// another node forwards it.
    #[default]
    Auto,
    /// Each request goes to a node that can serve it, and is never forwarded.
    Direct,
    /// Requests go to the given endpoints only, in turn, and those forward them: for clients behind a load balancer.
    Endpoints,
}

/// How a [`crate::Client`] behaves. Start from [`Options::default`].
///
/// [`Duration::MAX`] and [`usize::MAX`] mean no limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Total time of one call over all its attempts, unless the call overrides it. For a scan: the time to its first
    /// message, and the longest silence after it.
    pub timeout: Duration,
    /// Timeout of one attempt, also sent as the request's deadline. After it the request goes to another node (a write
    /// keeps its id). Each MiB of request size adds two seconds. It starts anew, without that addition, while large
    /// replies, or large requests on the stream, are moving. Scans, queries and the upload of a unary request (such as
    /// a commit, a collection write or a forwarded write) get no more time. An attempt that may be repeated ends
    /// earlier if its leader is silent and another replica has been elected. A write that cannot be repeated, such as
    /// one to an AP keyspace, gets all the time of its call instead. So does every call for 10 s, after 64 attempts
    /// have timed out at nodes that still answer. The attempts of a transaction get longer if they keep running out.
    pub attempt_timeout: Duration,
    /// Timeout for connecting and the handshake.
    pub connect_timeout: Duration,
    /// First pause between two rounds of attempts; doubles up to [`Options::backoff_max`], with jitter.
    pub backoff_min: Duration,
    /// Longest pause between two rounds of attempts.
    pub backoff_max: Duration,
    /// Circuit-breaker cooldown: how long a node that timed out is skipped before it is probed, even if others name it
    /// as leader. It is still used if there is no alternative. Doubles while probes fail, at most three times.
    pub avoid: Duration,
    /// A node whose mean latency exceeds this is tried last, where there is a choice.
    pub slow: Duration,
    /// W3C trace context sent with every request; `None` sends none. See also [`crate::with_traceparent`].
    pub traceparent: Option<String>,
    /// How requests are sent.
    pub transport: Transport,
    /// Maximum operations queued or in flight per node. Further ones fail immediately as throttled; a bulk call
    /// waits instead.
    pub in_flight_operations_max: usize,
    /// Maximum bytes of keys and values queued or in flight per node.
    pub in_flight_bytes_max: usize,
}

impl Options {
    /// Sets the transport.
    #[must_use]
    pub fn transport(mut self, transport: Transport) -> Self {
        self.transport = transport;
        self
    }

    pub(crate) fn with_finite_times(self) -> Self {
        Options {
            timeout: finite(self.timeout),
            attempt_timeout: finite(self.attempt_timeout),
            connect_timeout: finite(self.connect_timeout),
            backoff_min: finite(self.backoff_min),
            backoff_max: finite(self.backoff_max),
            avoid: finite(self.avoid),
            ..self
        }
    }
}

impl Default for Options {
    fn default() -> Self {
        Options {
            timeout: Duration::from_secs(5),
            attempt_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(2),
            backoff_min: Duration::from_millis(20),
            backoff_max: Duration::from_millis(500),
            avoid: Duration::from_secs(2),
            slow: Duration::from_secs(1),
            traceparent: None,
            transport: Transport::default(),
            in_flight_operations_max: 1_024,
            in_flight_bytes_max: 64 << 20,
        }
    }
}
