//! Listening: three ports, bound before anything is started, served until told to stop.
//!
//! **Invariant.** A port that is taken is noticed before the data directory counts a start.

use crate::{
    acceptor::{self, Acceptor, HTTP2_PREFACE_BYTES},
    admin::{self, HttpState},
    config::{Config, Limits},
    grpc::{keyspaces::KeyspacesService, query::QueryService, watch::WatchService},
    open_files::OpenFiles,
    rpc::{
        REQUEST_BYTES_MAX, admin::AdminService, kv::KvService, lane::FRAME_BYTES_MAX, peer::PeerService, porch,
        status_out::AdminContext, stream::StreamService, undecodable::DecodeErrorLayer,
    },
    transport::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES},
};
use futures::{StreamExt as _, stream};
use kvorum_api::proto::{self, admin_server::AdminServer, kv_server::KvServer, peer_server::PeerServer};
use std::{io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{net::TcpListener, sync::watch};
use tonic::transport::{Server, server::TcpIncoming};
use tonic_health::server::HealthReporter;

/// How often a silent connection is asked whether it is still there, and how long it may think.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Streams on one connection of a peer: a lane is one.
const PEER_STREAMS_MAX: u32 = 16;

/// Three ports of this node.
pub struct Listeners {
    /// Front door.
    pub client: TcpListener,
    /// Back door.
    pub peer: TcpListener,
    /// For machines that look after it.
    pub admin: TcpListener,
}

impl Listeners {
    /// Binds all three.
    ///
    /// # Errors
    /// One sentence that names the port.
    pub async fn bind(config: &Config) -> Result<Self, String> {
        let node = &config.node;
        Ok(Listeners {
            client: bind("node.listen_client", node.listen_client).await?,
            peer: bind("node.listen_peer", node.listen_peer).await?,
            admin: bind("node.listen_admin", node.listen_admin).await?,
        })
    }
}

async fn bind(field: &str, address: SocketAddr) -> Result<TcpListener, String> {
    TcpListener::bind(address).await.map_err(|error| match error.kind() {
        std::io::ErrorKind::AddrInUse => {
            format!("cannot listen on {address}: the port is in use, stop who has it or choose another {field}")
        }
        _ => format!("cannot listen on {address} ({field}): {error}"),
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
    // A sender that is gone means the process is going too.
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Serves the front door until told to stop, then finishes what is in flight.
///
/// # Errors
/// The port cannot be served any more.
pub async fn serve_clients(
    listener: TcpListener,
    context: Arc<AdminContext>,
    health: HealthReporter,
    limits: Limits,
    stop: watch::Receiver<bool>,
) -> Result<(), String> {
    let kv = KvServer::new(KvService::new(context.frontend.clone())).max_decoding_message_size(REQUEST_BYTES_MAX);
    let health = tonic_health::pb::health_server::HealthServer::new(
        tonic_health::server::HealthService::from_health_reporter(health),
    );
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let watch = WatchService { frontend: context.frontend.clone(), watches: context.watches.clone() };
    let describe = |error: tonic_reflection::server::Error| format!("reflection: {error}");
    let acceptor = Acceptor::new(listener, "client", OpenFiles::of_process().clients, HTTP2_PREFACE_BYTES);
    let incoming =
        stream::unfold(acceptor, |mut acceptor| async { Some((io::Result::Ok(acceptor.next().await.0), acceptor)) });
    server(limits.streams_per_connection_max)
        .layer(DecodeErrorLayer)
        .add_service(kv)
        .add_service(StreamService::new(context.frontend.clone()))
        .add_service(proto::keyspaces_server::KeyspacesServer::new(KeyspacesService::new(context.clone())))
        .add_service(proto::query_server::QueryServer::new(QueryService::new(context.clone())))
        .add_service(AdminServer::new(AdminService::new(context)))
        .add_service(proto::watch_server::WatchServer::new(watch.clone()))
        .add_service(proto::shard_watch_server::ShardWatchServer::new(watch))
        .add_service(health)
        .add_service(reflection().build_v1().map_err(describe)?)
        .add_service(reflection().build_v1alpha().map_err(describe)?)
        .serve_with_incoming_shutdown(incoming, wait_for_stop(stop))
        .await
        .map_err(|error| format!("client door: {error}"))
}

/// Serves the back door until told to stop.
///
/// # Errors
/// The port cannot be served any more.
pub async fn serve_peers(
    listener: TcpListener,
    context: Arc<AdminContext>,
    stop: watch::Receiver<bool>,
) -> Result<(), String> {
    let peer =
        PeerServer::new(PeerService::new(context.frontend.node.clone(), context.join_handler.clone(), stop.clone()))
            .max_decoding_message_size(FRAME_BYTES_MAX)
            .max_encoding_message_size(FRAME_BYTES_MAX);
    let handle = move |envelope| {
        let node = context.frontend.node.clone();
        async move { node.handle(envelope).await }
    };
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true)).with_keepalive(Some(KEEPALIVE_INTERVAL));
    let incoming = incoming.filter_map(acceptor::or_back_off).map(Ok).boxed();
    server(PEER_STREAMS_MAX)
        .layer(DecodeErrorLayer)
        .add_service(peer)
        .serve_with_incoming_shutdown(porch::demultiplex(incoming, handle, stop.clone()), wait_for_stop(stop))
        .await
        .map_err(|error| format!("peer door: {error}"))
}

/// Serves the admin door until told to stop.
///
/// # Errors
/// The port cannot be served any more.
pub async fn serve_admin(listener: TcpListener, admin: HttpState, stop: watch::Receiver<bool>) -> Result<(), String> {
    axum::serve(Acceptor::new(listener, "admin", OpenFiles::of_process().admins, usize::MAX), admin::routes(admin))
        .with_graceful_shutdown(wait_for_stop(stop))
        .await
        .map_err(|error| format!("admin door: {error}"))
}
