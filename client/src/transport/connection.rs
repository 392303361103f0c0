//! The connection to one node: its channels, circuit breaker, in-flight limiter and request stream.
//!
//! Handshakes, unary calls and the stream share one channel. Scans use a second, opened on first use, so that slow
//! readers do not block other requests. Watches use a third, with frequent pings: only those tell a paused node from a
//! quiet key.
//!
//! **Invariant.** After a failure, no write is sent until a handshake succeeds. A failure during the handshake
//! therefore has no effect.

use super::{
    breaker::{Breaker, BreakerFailure},
    channel::{Channel, ChannelFactory},
    lazy_channel::{LazyChannel, is_foreign},
    limiter::InflightLimiter,
    progress::Progress,
    single_flight::{Flight, SingleFlight},
    stream::{Stream, StreamContext},
    tasks::Tasks,
};
use crate::{
    failure::Failure,
    options::{Options, Transport},
    routing::{selector::NodeStats, shard_map::Address},
    watch::connection::WatchConnection,
};
use kvorum_api::proto::{
    self, kv_client::KvClient, kv_stream_client::KvStreamClient, snapshots_client::SnapshotsClient,
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, timeout};
use tonic::transport::Endpoint;

/// Maximum reply size: a full batch of previous values, plus framing.
pub(crate) const REPLY_BYTES_MAX: usize = 64 << 20;

/// Flow-control window of one scan: the bytes that may be buffered unread.
const SCAN_WINDOW_BYTES: u32 = 1 << 20;

/// Flow-control window of all scans of a node. Large enough that no scan waits for another's reader.
const SCANS_WINDOW_BYTES: u32 = 1 << 30;

/// Maximum HTTP/2 frame size. The server makes one system call per frame, and the default is 16 KiB.
const HTTP2_FRAME_BYTES: u32 = 256 << 10;

/// How long the channel for watches may be silent before it is pinged.
const WATCH_PING_INTERVAL: Duration = Duration::from_millis(400);

/// The bounds of how long such a ping may take. Within them it gets half of [`Options::attempt_timeout`].
const WATCH_PING_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const WATCH_PING_TIMEOUT_MAX: Duration = Duration::from_secs(5);

type HandshakeResult = Result<Arc<proto::HandshakeReply>, Failure>;

/// A handshake in flight.
pub(crate) type Handshake = Flight<HandshakeResult>;

/// The connection to one node, identified by its address.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) address: Address,
    channel: LazyChannel,
    /// Of the transfers on `channel`.
    pub(crate) progress: Progress,
    endpoint: Endpoint,
    channels: ChannelFactory,
    scans: LazyChannel,
    backups: Mutex<BTreeMap<usize, LazyChannel>>,
    pub(crate) limiter: Arc<InflightLimiter>,
    /// Requests that the node forwards may be waiting for a dead one, and must not crowd out those that it serves.
    pub(crate) forward_limiter: Arc<InflightLimiter>,
    /// By the keyspace that they request.
    pub(crate) handshakes: SingleFlight<Option<String>, HandshakeResult>,
    /// Delayed handshakes, by keyspace.
    pub(crate) leader_polls: SingleFlight<String, HandshakeResult>,
    handshake_done: AtomicBool,
    breaker: Mutex<Breaker>,
    opening_stream: SingleFlight<(), Result<Option<Arc<Stream>>, Failure>>,
    stream: Mutex<Option<Arc<Stream>>>,
    is_unary: bool,
    opening_watches: SingleFlight<(), Result<Arc<WatchConnection>, Failure>>,
    watches: Mutex<Option<Arc<WatchConnection>>>,
}

impl Connection {
    pub(crate) fn new(address: Address, endpoint: Endpoint, channels: ChannelFactory, options: &Options) -> Self {
        let endpoint = endpoint.max_frame_size(HTTP2_FRAME_BYTES);
        Connection {
            channel: LazyChannel::default(),
            progress: Progress::default(),
            address,
            endpoint,
            channels,
            scans: LazyChannel::default(),
            backups: Mutex::default(),
            limiter: InflightLimiter::new(options.in_flight_operations_max, options.in_flight_bytes_max),
            forward_limiter: InflightLimiter::new(options.in_flight_operations_max, options.in_flight_bytes_max),
            handshakes: SingleFlight::new(),
            leader_polls: SingleFlight::new(),
            handshake_done: AtomicBool::new(false),
            breaker: Mutex::new(Breaker::new(options.avoid, options.connect_timeout, options.slow)),
            opening_stream: SingleFlight::new(),
            stream: Mutex::default(),
            opening_watches: SingleFlight::new(),
            watches: Mutex::default(),
            is_unary: options.transport == Transport::Unary,
        }
    }

    pub(crate) fn channel(&self) -> Channel {
        self.channel.get(|| self.channels.open_observed(&self.address, self.endpoint.clone(), self.progress.clone()))
    }

    pub(crate) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel()).max_decoding_message_size(REPLY_BYTES_MAX)
    }

    pub(crate) fn scans(&self) -> KvClient<Channel> {
        KvClient::new(self.bulk_channel()).max_decoding_message_size(REPLY_BYTES_MAX)
    }

    pub(crate) fn snapshots(&self) -> SnapshotsClient<Channel> {
        SnapshotsClient::new(self.channel()).max_decoding_message_size(REPLY_BYTES_MAX)
    }

    /// The connection for streams whose readers may be slow.
    pub(crate) fn bulk_channel(&self) -> Channel {
        self.scans.get(|| self.channels.open(&self.address, self.bulk_endpoint()))
    }

    /// One of the connections for a backup, which may have more streams than one connection allows.
    pub(crate) fn backup_channel(&self, number: usize) -> Channel {
        self.backups.lock().entry(number).or_default().get(|| self.channels.open(&self.address, self.bulk_endpoint()))
    }

    /// The watch stream, opened on demand.
    pub(crate) async fn watch_connection(
        self: &Arc<Self>,
        options: &Options,
        tasks: &Tasks,
    ) -> Result<Arc<WatchConnection>, Failure> {
        // An earlier caller may have given up before its subscribe timed out, as a lock waiter does.
        self.end_stuck_watches(options);
        if let Some(open) = self.open_watches() {
            return Ok(open);
        }
        let opening = self.opening_watches.join((), || {
            self.clone().connect_watches(self.open_watch_channel(options), tasks.clone(), options.attempt_timeout)
        });
        opening.await
    }

    /// Ends the watch stream if it belongs to another runtime that seems to be idle. Its watches subscribe again.
    pub(crate) fn end_stuck_watches(&self, options: &Options) {
        if let Some(open) = self.open_watches() {
            // Less than the timeout of a subscribe, which also covers the opening of the stream.
            open.end_if_stuck(options.attempt_timeout / 2);
        }
    }

    fn open_watches(&self) -> Option<Arc<WatchConnection>> {
        self.watches.lock().clone().filter(|connection| connection.is_open())
    }

    async fn connect_watches(
        self: Arc<Self>,
        channel: Channel,
        tasks: Tasks,
        time_limit: Duration,
    ) -> Result<Arc<WatchConnection>, Failure> {
        // Another flight may have ended since the caller looked.
        if let Some(open) = self.open_watches() {
            return Ok(open);
        }
        let Ok(opened) = timeout(time_limit, WatchConnection::open(channel, self.address.clone())).await else {
            return Err(Failure::call_timed_out(&self.address, time_limit));
        };
        let (connection, deliver) = opened?;
        tasks.spawn(deliver);
        *self.watches.lock() = Some(connection.clone());
        Ok(connection)
    }

    /// A new connection for the watch stream, which breaks soon after the node stops responding.
    fn open_watch_channel(&self, options: &Options) -> Channel {
        let ping_timeout = (options.attempt_timeout / 2).clamp(WATCH_PING_TIMEOUT_MIN, WATCH_PING_TIMEOUT_MAX);
        let endpoint = self.bulk_endpoint().http2_keep_alive_interval(WATCH_PING_INTERVAL);
        self.channels.open(&self.address, endpoint.keep_alive_timeout(ping_timeout))
    }

    fn bulk_endpoint(&self) -> Endpoint {
        let endpoint = self.endpoint.clone().initial_stream_window_size(SCAN_WINDOW_BYTES);
        endpoint.initial_connection_window_size(SCANS_WINDOW_BYTES)
    }

    pub(crate) fn has_handshake(&self) -> bool {
        self.handshake_done.load(Ordering::Acquire)
    }

    pub(crate) fn record_handshake(&self) {
        self.handshake_done.store(true, Ordering::Release);
        self.breaker.lock().record_handshake(Instant::now());
    }

    /// Requires a new handshake before the next use.
    pub(crate) fn reset_handshake(&self) {
        self.handshake_done.store(false, Ordering::Release);
    }

    pub(crate) fn record_success(&self, sent_at: Option<Instant>) {
        let now = Instant::now();
        let mut breaker = self.breaker.lock();
        match sent_at {
            Some(sent_at) => breaker.record_success(now - sent_at, now),
            None => breaker.record_untimed_success(now),
        }
    }

    /// Another node responded first, while this one had been waiting for `latency`.
    pub(crate) fn record_overtaken(&self, latency: Duration) {
        self.breaker.lock().record_latency(latency, Instant::now());
    }

    /// Requires a new handshake, and makes other nodes preferred for a while.
    pub(crate) fn record_failure(&self, failure: BreakerFailure, sent_at: Instant) {
        self.reset_handshake();
        self.breaker.lock().record_failure(failure, sent_at, Instant::now());
        // The fault may be that of another runtime, which owns the channel or the stream and is no longer driven.
        self.scans.forget_if_foreign();
        let was_channel_foreign = self.channel.forget_if_foreign();
        self.stream.lock().take_if(|stream| was_channel_foreign || is_foreign(stream.runtime));
    }

    #[cfg(feature = "internal")]
    pub(crate) fn set_hint(&self, hint: crate::routing::selector::Health) {
        self.breaker.lock().set_hint(hint);
    }

    pub(crate) fn was_reached(&self) -> bool {
        self.breaker.lock().was_reached()
    }

    /// When a call last succeeded, or a transfer made progress.
    pub(crate) fn last_heard(&self) -> Option<Instant> {
        let last_response = self.breaker.lock().last_response();
        last_response.max(self.progress.last())
    }

    pub(crate) fn is_unreachable(&self) -> bool {
        self.breaker.lock().is_unreachable(Instant::now())
    }

    pub(crate) fn stats(&self, now: Instant) -> NodeStats {
        let breaker = self.breaker.lock();
        NodeStats { health: breaker.health(now), latency: breaker.latency(now) }
    }

    /// Another node named this one as leader. Returns whether the caller should probe it.
    pub(crate) fn try_start_leader_probe(&self) -> bool {
        let mut breaker = self.breaker.lock();
        let now = Instant::now();
        breaker.record_leader_hint(now);
        breaker.try_start_probe(now)
    }

    /// Whether the caller should probe the node.
    pub(crate) fn try_start_probe(&self) -> bool {
        self.breaker.lock().try_start_probe(Instant::now())
    }

    /// Records a probe's result in the breaker. Callers still do their own handshake.
    pub(crate) fn record_probe(&self, outcome: Result<(), BreakerFailure>) {
        let mut breaker = self.breaker.lock();
        let now = Instant::now();
        match outcome {
            Ok(()) => breaker.record_handshake(now),
            Err(failure) => breaker.record_failure(failure, now, now),
        }
    }

    /// The node's stream, opened on demand; `None` if unary calls are used.
    ///
    /// # Errors
    /// The stream could not be opened within `time_limit`; nothing was sent.
    pub(crate) async fn stream(
        self: &Arc<Self>,
        context: &Arc<StreamContext>,
        tasks: &Tasks,
        time_limit: Duration,
    ) -> Result<Option<Arc<Stream>>, Failure> {
        if let Some(ready) = self.ready_stream() {
            return Ok(ready);
        }
        self.opening_stream.join((), || self.clone().open_stream(context.clone(), tasks.clone(), time_limit)).await
    }

    async fn open_stream(
        self: Arc<Self>,
        context: Arc<StreamContext>,
        tasks: Tasks,
        time_limit: Duration,
    ) -> Result<Option<Arc<Stream>>, Failure> {
        // Another flight may have ended since the caller looked.
        if let Some(ready) = self.ready_stream() {
            return Ok(ready);
        }
        let client = KvStreamClient::new(self.channel()).max_decoding_message_size(REPLY_BYTES_MAX);
        let Ok(opened) = timeout(time_limit, Stream::open(client, self.address.clone(), context)).await else {
            return Err(Failure::no_answer(&self.address, time_limit).before_request());
        };
        match opened {
            Ok((stream, pump)) => {
                let stream = Arc::new(stream);
                *self.stream.lock() = Some(stream.clone());
                tasks.spawn(pump.run());
                Ok(Some(stream))
            }
            Err(status) => Err(Failure::from_status(&status, &self.address).before_request()),
        }
    }

    /// `None` if the stream must be opened; `Some(None)` if unary calls are used.
    pub(crate) fn ready_stream(&self) -> Option<Option<Arc<Stream>>> {
        if self.is_unary {
            return Some(None);
        }
        self.stream.lock().clone().filter(|stream| !stream.is_closed()).map(Some)
    }
}

impl Drop for Connection {
    /// The watches subscribe again, through the connection that replaced this one.
    fn drop(&mut self) {
        if let Some(watches) = self.watches.get_mut() {
            watches.close();
        }
    }
}
