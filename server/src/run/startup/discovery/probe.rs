//! Both ends of `kv.v1.Discovery`, by which a node without an id asks another about its cluster, and a
//! member claims the address of a lost one.
//!
//! **Invariant.** Probes are sent and answered only over mutual TLS, like everything on the peer port.

use super::{
    claim::{self, Claim},
    decision::Probe,
};
use crate::run::startup::Fatal;
use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, future::ready};
use kvorum_api::proto::{
    ProbeReply, ProbeRequest,
    discovery_client::DiscoveryClient,
    discovery_server::{Discovery, DiscoveryServer},
};
use kvorum_consensus::Node;
use kvorum_server_core::{
    acceptor::{Acceptor, HTTP2_PREFACE_BYTES},
    config::Config,
    datadir::identity::Identity,
    os::open_files::OpenFiles,
    tls::{PeerTls, Protocol},
};
use std::{io, os::fd::AsFd as _, sync::Arc, time::Duration};
use tokio::{
    net::{TcpListener, TcpStream, lookup_host},
    sync::watch,
    time::timeout,
};
use tonic::{
    Code, Request, Response, Status,
    transport::{Endpoint, Server},
};

/// Includes the name lookup, of which one lost datagram costs five seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// Answers probes.
pub struct DiscoveryService {
    reply: ProbeReply,
    node: Option<Arc<Node>>,
    /// Receives the claims that come with probes.
    claims: watch::Sender<Option<Claim>>,
}

impl DiscoveryService {
    /// The service of a node that has an id.
    #[must_use]
    pub fn of_member(
        config: &Config,
        identity: &Identity,
        node: Arc<Node>,
        claims: watch::Sender<Option<Claim>>,
    ) -> Self {
        let cluster = Bytes::copy_from_slice(&identity.cluster.0);
        DiscoveryService {
            reply: ProbeReply { cluster, ..own_reply(config, identity.directory) },
            node: Some(node),
            claims,
        }
    }
}

#[tonic::async_trait]
impl Discovery for DiscoveryService {
    async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<ProbeReply>, Status> {
        if let Some(claim) = request.metadata().get(claim::HEADER).and_then(|text| Claim::decode(text.to_str().ok()?)) {
            self.claims.send_replace(Some(claim));
        }
        let is_bootstrapped = self.node.as_ref().is_some_and(|node| node.map().is_bootstrapped());
        Ok(Response::new(ProbeReply { is_bootstrapped, ..self.reply.clone() }))
    }
}

/// What this node answers while it has no id.
pub(super) fn own_reply(config: &Config, directory: u128) -> ProbeReply {
    ProbeReply {
        directory: Bytes::copy_from_slice(&directory.to_be_bytes()),
        peers: config.peers.clone(),
        client: config.node.advertise_client.clone().unwrap_or_default(),
        client_port: config.node.listen_client.port().into(),
        zone: config.node.zone.clone(),
        ..ProbeReply::default()
    }
}

/// Answers probes on the peer port until it is dropped, which leaves the port open. Returns only on failure.
pub(super) async fn serve(
    listener: &TcpListener,
    tls: PeerTls,
    reply: ProbeReply,
    claims: watch::Sender<Option<Claim>>,
) -> Fatal {
    let duplicate = listener.as_fd().try_clone_to_owned().and_then(|socket| TcpListener::from_std(socket.into()));
    let acceptor = match duplicate {
        Ok(listener) => Acceptor::new(listener, "peer", OpenFiles::of_process().peers, HTTP2_PREFACE_BYTES),
        Err(error) => return Fatal::of(format!("cannot serve the peer port: {error}")),
    };
    let connections = acceptor.handshakes(move |socket| tls.clone().accept(socket));
    let incoming = connections.filter(|it| ready(it.info.protocol == Protocol::Grpc)).map(io::Result::Ok);
    let service = DiscoveryServer::new(DiscoveryService { reply, node: None, claims });
    let outcome = Server::builder().serve_with_incoming(service, incoming).await;
    Fatal::of(format!("the peer listener has stopped: {outcome:?}"))
}

/// Asks one listed node, over a new connection.
pub(super) async fn send(peer: &str, tls: &PeerTls) -> Probe {
    let reply = timeout(PROBE_TIMEOUT, Box::pin(request(peer, tls))).await;
    let reply = reply.unwrap_or_else(|_| Err(anyhow!("no response")));
    Probe { peer: peer.to_owned(), reply: reply.map_err(|error| error.to_string()) }
}

async fn request(peer: &str, tls: &PeerTls) -> anyhow::Result<ProbeReply> {
    let addresses: Vec<_> = lookup_host(peer).await.context("the name does not resolve")?.collect();
    let socket = TcpStream::connect(addresses.as_slice()).await.context("cannot connect")?;
    let endpoint = Endpoint::from_shared(format!("http://{peer}"))?;
    let channel = tls.connect_to_any(socket).await?.into_channel(endpoint).await?;
    let reply = DiscoveryClient::new(channel).probe(ProbeRequest {}).await.map_err(|status| match status.code() {
        Code::Unimplemented => anyhow!("this is not a peer port: list the address of node.listen_peer"),
        _ => anyhow!("{}", status.message()),
    })?;
    ensure!(reply.get_ref().directory.len() == 16, "its response has no directory number");
    Ok(reply.into_inner())
}

/// Sends a claim over `socket`, a new connection to `peer`. The caller sets the time limit.
///
/// # Errors
/// The other end has another key, or is no node.
pub async fn send_claim(peer: &str, socket: TcpStream, tls: &PeerTls, claim: &Claim) -> anyhow::Result<()> {
    let endpoint = Endpoint::from_shared(format!("http://{peer}"))?;
    let channel = tls.connect_to_claim(socket, claim.dial_kind()).await?.into_channel(endpoint).await?;
    let mut request = Request::new(ProbeRequest {});
    request.metadata_mut().insert(claim::HEADER, claim.encode().parse()?);
    DiscoveryClient::new(channel).probe(request).await?;
    Ok(())
}
