//! The client, peer, admin, HTTP and Redis listeners.
//!
//! **Invariant.** All ports are bound before the data directory records a start, so a port conflict does not
//! advance the start count.

use super::startup::discovery::DiscoveryService;
use futures::{StreamExt as _, future::OptionFuture};
use kvorum_api::proto::{self, peer_server::PeerServer};
use kvorum_server_adapters::{
    flight::FlightService,
    grpc, http, probes,
    rpc::{LocalGrpc, MemoryLayer, decode_error_layer},
};
use kvorum_server_core::{
    acceptor::{Acceptor, HTTP2_PREFACE_BYTES},
    config::Config,
    os::open_files::OpenFiles,
    peer::join::JoinHandler,
    services::ServerContext,
    tls::{self, NodeTls},
};
use kvorum_server_resp as resp;
use std::{io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    net::{TcpListener, UdpSocket},
    sync::{Semaphore, watch},
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tonic::transport::Server;
use tonic_health::server::HealthReporter;
use tower::Layer as _;

/// Why a port cannot be opened or served. `field` is the key that configures the address.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("cannot listen on {address}: the port is in use, free it or choose another {field}")]
    PortInUse { address: SocketAddr, field: &'static str },
    #[error("cannot listen on {address} ({field}): {error}")]
    Bind { address: SocketAddr, field: &'static str, error: io::Error },
    #[error("cannot gossip on {0} (UDP): the port is in use, free it or choose another node.listen_peer")]
    GossipPortInUse(SocketAddr),
    #[error("cannot gossip on {address} (UDP, node.listen_peer): {error}")]
    GossipBind { address: SocketAddr, error: io::Error },
    #[error("reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
    #[error("{port} listener: {error}")]
    Serve { port: &'static str, error: Box<dyn std::error::Error + Send + Sync> },
}

/// Keepalive ping interval of an idle connection, and the timeout for its acknowledgement.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// HTTP/2 stream window, large enough to send a large request without waiting for a window update.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// HTTP/2 connection window.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Maximum HTTP/2 streams on one connection to the peer port, which serves only probes and join requests by gRPC.
const PEER_STREAMS_MAX: u32 = 16;

/// The largest HTTP/2 frame from a client. Each frame costs a system call at both ends, but is charged to the memory
/// account only once it is whole. So this is the size up to which that account refuses no request.
const CLIENT_FRAME_BYTES_MAX: u32 = 64 << 10;

/// Listeners that stop together.
#[derive(Default)]
pub struct ListenerGroup {
    pub stop: watch::Sender<bool>,
    pub tasks: JoinSet<Result<(), ListenError>>,
}

impl ListenerGroup {
    /// Tells them to stop, and returns whether they have ended by `deadline`.
    pub async fn stop_by(&mut self, deadline: Instant) -> bool {
        self.stop.send_replace(true);
        timeout_at(deadline, async { while self.tasks.join_next().await.is_some() {} }).await.is_ok()
    }
}

/// The bound TCP ports of this node.
pub struct Listeners {
    pub client: TcpListener,
    pub peer: TcpListener,
    /// HTTP for metrics and health checks.
    pub admin: TcpListener,
    pub http: Option<TcpListener>,
    pub redis: Option<TcpListener>,
}

impl Listeners {
    /// Binds the configured ports.
    ///
    /// # Errors
    /// A message that names the address.
    pub async fn bind(config: &Config) -> Result<Self, ListenError> {
        let node = &config.node;
        Ok(Listeners {
            client: bind("node.listen_client", node.listen_client).await?,
            peer: bind("node.listen_peer", node.listen_peer).await?,
            admin: bind("node.listen_admin", node.listen_admin).await?,
            http: bind_optional("node.listen_http", node.listen_http).await?,
            redis: bind_optional("node.listen_redis", node.listen_redis).await?,
        })
    }
}

async fn bind(field: &'static str, address: SocketAddr) -> Result<TcpListener, ListenError> {
    TcpListener::bind(address).await.map_err(|error| match error.kind() {
        std::io::ErrorKind::AddrInUse => ListenError::PortInUse { address, field },
        _ => ListenError::Bind { address, field, error },
    })
}

async fn bind_optional(field: &'static str, address: Option<SocketAddr>) -> Result<Option<TcpListener>, ListenError> {
    OptionFuture::from(address.map(|address| bind(field, address))).await.transpose()
}

pub async fn bind_gossip(address: SocketAddr) -> Result<UdpSocket, ListenError> {
    UdpSocket::bind(address).await.map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => ListenError::GossipPortInUse(address),
        _ => ListenError::GossipBind { address, error },
    })
}

fn server(streams_max: u32) -> Server {
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(streams_max)
        // After a stall, every call may have been cancelled before it is read. That must not end the connection.
        .http2_max_pending_accept_reset_streams(Some(streams_max as usize))
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
}

async fn wait_for_stop(mut stop: watch::Receiver<bool>) {
    // A dropped sender also means shutdown.
    let _ = stop.wait_for(|stop| *stop).await;
}

/// What every listener is served with.
#[derive(Clone)]
pub struct ListenerContext {
    pub context: Arc<ServerContext>,
    pub tls: NodeTls,
    pub stop: watch::Receiver<bool>,
    /// The connections that the client, HTTP and Redis ports share.
    pub client_slots: Arc<Semaphore>,
}

/// The acceptor of the client, HTTP or Redis port.
fn client_acceptor(
    listener: TcpListener,
    port: &'static str,
    watched_bytes: usize,
    shared: Arc<Semaphore>,
) -> Acceptor {
    let files = OpenFiles::of_process();
    Acceptor::new(listener, port, files.clients, watched_bytes).sharing(shared, files.clients_shared)
}

/// Serves the client port until `stop` is set, then finishes the requests in flight.
///
/// # Errors
/// The listener failed.
pub async fn serve_clients(
    listener: TcpListener,
    with: ListenerContext,
    health: HealthReporter,
) -> Result<(), ListenError> {
    let ListenerContext { context, tls, stop, client_slots } = with;
    let health = tonic_health::pb::health_server::HealthServer::new(
        tonic_health::server::HealthService::from_health_reporter(health),
    );
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(kvorum_api::proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let acceptor = client_acceptor(listener, "client", HTTP2_PREFACE_BYTES, client_slots);
    let memory = context.frontend.memory.clone();
    let incoming =
        acceptor.handshakes(move |socket| tls::accept_client(tls.clone(), memory.clone(), socket)).map(io::Result::Ok);
    server(context.config.limits.streams_per_connection_max)
        .max_frame_size(CLIENT_FRAME_BYTES_MAX)
        .layer(MemoryLayer)
        .layer(decode_error_layer())
        .layer(grpc::access_layer(&context))
        .add_routes(grpc::routes(&context))
        .add_service(FlightService::new(context))
        .add_service(health)
        .add_service(reflection().build_v1()?)
        .add_service(reflection().build_v1alpha()?)
        .serve_with_incoming_shutdown(incoming, wait_for_stop(stop))
        .await
        .map_err(|error| ListenError::Serve { port: "client", error: error.into() })
}

/// Serves the HTTP port until `stop` is set.
pub async fn serve_http(listener: TcpListener, with: ListenerContext) {
    let ListenerContext { context, tls, stop, client_slots } = with;
    const TLS_REQUIRED: &str = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
                                this node requires TLS: use https:// and its CA certificate\n";
    let acceptor = client_acceptor(listener, "http", 0, client_slots).refusing_with(http::connection_refusal());
    let memory = context.frontend.memory.clone();
    let handshake = move |socket| tls::accept_adapter(tls.client.clone(), memory.clone(), socket, TLS_REQUIRED);
    let incoming = acceptor.handshakes_until(wait_for_stop(stop.clone()), handshake);
    let services = grpc::access_layer(&context).layer(grpc::routes(&context).prepare());
    http::serve(incoming, context.clone(), LocalGrpc::new(services), &context.config, stop).await;
}

/// Serves the Redis port until `stop` is set.
pub async fn serve_redis(listener: TcpListener, with: ListenerContext) {
    let ListenerContext { context, tls, stop, client_slots } = with;
    const TLS_REQUIRED: &str = "-ERR this node requires TLS: connect with its CA certificate\r\n";
    // Connection pools open connections that stay silent until they are needed.
    let acceptor =
        client_acceptor(listener, "redis", 0, client_slots).refusing_with("-ERR max number of clients reached\r\n");
    let memory = context.frontend.memory.clone();
    let handshake = move |socket| tls::accept_adapter(tls.client.clone(), memory.clone(), socket, TLS_REQUIRED);
    let incoming = acceptor.handshakes_until(wait_for_stop(stop.clone()), handshake);
    resp::serve(incoming, context, stop).await;
}

/// Serves the peer port until `stop` is set.
///
/// # Errors
/// The listener failed.
pub async fn serve_peers(
    listener: TcpListener,
    with: ListenerContext,
    discovery: DiscoveryService,
    join_handler: Arc<JoinHandler>,
) -> Result<(), ListenError> {
    let ListenerContext { context, tls, stop, .. } = with;
    let handle = move |envelope| {
        let node = context.frontend.node.clone();
        async move { node.handle(envelope).await }
    };
    let acceptor = Acceptor::new(listener, "peer", OpenFiles::of_process().peers, HTTP2_PREFACE_BYTES);
    let peer_tls = tls.peer.clone();
    let incoming = acceptor.handshakes(move |socket| tls.peer.clone().accept(socket));
    server(PEER_STREAMS_MAX)
        .layer(decode_error_layer())
        .add_service(PeerServer::from_arc(join_handler))
        .add_service(proto::discovery_server::DiscoveryServer::new(discovery))
        .serve_with_incoming_shutdown(
            kvorum_server_core::peer::acceptor::demultiplex(incoming, peer_tls, handle, stop.clone()),
            wait_for_stop(stop),
        )
        .await
        .map_err(|error| ListenError::Serve { port: "peer", error: error.into() })
}

/// Serves the admin port until `stop` is set.
///
/// # Errors
/// The listener failed.
pub async fn serve_admin(listener: TcpListener, with: ListenerContext) -> Result<(), ListenError> {
    let ListenerContext { context, stop, .. } = with;
    axum::serve(Acceptor::new(listener, "admin", OpenFiles::of_process().admins, usize::MAX), probes::routes(context))
        .with_graceful_shutdown(wait_for_stop(stop))
        .await
        .map_err(|error| ListenError::Serve { port: "admin", error: error.into() })
}
