//! Forwarding: a request that this node cannot serve goes to a node that can, through the embedded client.
//!
//! Only requests that name no epoch are forwarded. A caller that names one routes by itself and is redirected.
//!
//! **Invariant.** A request is forwarded only after a local attempt without effect. The reported effect covers every
//! attempt of the second hop.

use super::{
    ResolvedRequest,
    admission::{Admission, Permit},
    dispatch::{self, Deadline},
    router::RoutingTable,
};
use crate::{config::Limits, grpc::error, observability::metrics::Op};
use bytes::Bytes;
use kvorum_api::{Effect, NodeId, ReadError, ReadLevel, Retry, ShardId, WriteAck, WriteError, frame::Failure, proto};
use kvorum_client::{
    Client, ClientError, Connector, Options, Routing, Security,
    forward::{ForwardedRows, Header, Reply},
};
use kvorum_consensus::span::{Kind, Span};
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::Instant;

/// Reaches shards on other nodes, with the client library's routing and retries.
#[derive(Debug)]
pub struct Forwarder {
    node: NodeId,
    options: Options,
    security: Security,
    client: OnceLock<Client>,
    /// Separate from the node's own: nodes whose permits all wait for each other could not serve the second hop.
    admission: Arc<Admission>,
}

/// Whether another node may serve a write that failed here.
#[must_use]
pub fn can_forward_write(error: &WriteError) -> bool {
    match error {
        WriteError::Refused(_) => false,
        WriteError::NoQuorum { why, .. } => why == dispatch::REPLICA_NOT_READY,
        error => error.effect() == Effect::None && error.retry() == Retry::Elsewhere,
    }
}

/// Whether another node may serve a read that failed here.
#[must_use]
pub fn can_forward_read(error: &ReadError) -> bool {
    match error {
        ReadError::Refused(_) => false,
        ReadError::NoQuorum { why, .. } => why == dispatch::REPLICA_NOT_READY,
        error => error.retry() == Retry::Elsewhere,
    }
}

impl Forwarder {
    /// For this node. Opens no connection.
    #[must_use]
    pub fn new(node: NodeId, limits: &Limits) -> Self {
        let admission = Admission::new(limits.request_bytes_in_flight_max, limits.requests_in_flight_max, 0);
        let options = Options {
            in_flight_operations_max: limits.requests_in_flight_max as usize,
            in_flight_bytes_max: limits.request_bytes_in_flight_max as usize,
            ..Options::default()
        };
        Forwarder { node, options, security: Security::default(), client: OnceLock::new(), admission }
    }

    /// Sets how other nodes are reached. They trust its requests, which this node has authorized.
    #[must_use]
    pub fn with_connector(self, connector: Connector) -> Self {
        Forwarder { security: Security::default().connector(connector), ..self }
    }

    /// The embedded client. Its endpoints are the nodes in `table` at the first call; it learns of later ones from
    /// them.
    ///
    /// # Errors
    /// The routing table has no node, or an address that is not `host:port`.
    pub fn client(&self, table: &RoutingTable) -> Result<&Client, ClientError> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let mut nodes: Vec<_> = table.map.nodes.values().filter(|row| !row.client.is_empty()).collect();
        nodes.sort_by_key(|row| row.node != self.node);
        let endpoints = nodes.iter().map(|row| row.client.clone());
        let client = Client::new_secure(endpoints, self.options.clone(), self.security.clone())?;
        Ok(self.client.get_or_init(|| client.with_routing(Routing::Direct)))
    }

    /// Forwarded gets and writes that wait for their answer.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        self.admission.in_flight().requests
    }

    /// Forwards a write of `bytes` bytes.
    ///
    /// # Errors
    /// No node acknowledged it in time, or one refused it.
    pub async fn write(
        &self,
        entered: &ResolvedRequest,
        (op, bytes): (Op, usize),
        (id, ack, principal): (Option<proto::RequestId>, Option<WriteAck>, Option<Arc<str>>),
        operations: Vec<proto::Operation>,
        wait_timeout: Deadline,
    ) -> Result<Reply<proto::WriteReply>, Failure> {
        let (client, _permit) = self.admit(entered, op, bytes)?;
        let (header, _span) = header(entered, None);
        let header = Header { principal, ..header };
        let reply = client.forward_write(&header, (id, ack), operations, time_left(wait_timeout)).await;
        reply.map_err(|failure| error::forwarded(&failure))
    }

    /// Forwards a get from `shard`.
    ///
    /// # Errors
    /// No node answered in time, or one refused it.
    pub async fn get(
        &self,
        entered: &ResolvedRequest,
        (shard, key): (ShardId, Bytes),
        level: ReadLevel,
        wait_timeout: Deadline,
    ) -> Result<Reply<proto::GetReply>, Failure> {
        let (client, _permit) = self.admit(entered, Op::Get, key.len())?;
        let (header, _span) = header(entered, Some(shard));
        let reply = client.forward_get(&header, key, level, time_left(wait_timeout)).await;
        reply.map_err(|failure| error::forwarded(&failure))
    }

    /// Forwards the scan of the shard that `request` names, which starts at `placement`.
    ///
    /// # Errors
    /// No node opened it in time, or one refused it.
    pub async fn scan(
        &self,
        entered: &ResolvedRequest,
        (placement, level): (Bytes, ReadLevel),
        (request, skips_leased): (proto::ScanRequest, bool),
        within: Duration,
    ) -> Result<(Option<proto::ScanReply>, ForwardedRows), Failure> {
        let (client, _permit) = self.admit(entered, Op::Scan, 0)?;
        let (header, _span) = header(entered, Some(ShardId(request.shard)));
        let opened = client.forward_scan(&header, (placement, level), (request, skips_leased), within).await;
        opened.map_err(|failure| error::forwarded(&failure))
    }

    fn admit(&self, entered: &ResolvedRequest, op: Op, bytes: usize) -> Result<(&Client, Permit), Failure> {
        let permit = self.admission.request(bytes as u64).map_err(|refused| error::refusal(&refused))?;
        let client = self.client(&entered.table).map_err(|error| error::not_forwarded(&error))?;
        metrics::counter!("kv_server_forwarded_total", "op" => op.as_str()).increment(1);
        Ok((client, permit))
    }
}

/// The header and the span of the second hop. `read_from` is the shard whose part of the session token a read needs.
fn header(entered: &ResolvedRequest, read_from: Option<ShardId>) -> (Header, Span) {
    let mut trace = Bytes::from(entered.trace.clone());
    let span = Span::enter("forward", Kind::Client, &mut trace);
    let token = entered.session.as_ref().zip(read_from).map(|(token, shard)| token.of_shard(shard).encode());
    let header = Header {
        keyspace: entered.keyspace.row.name.as_str().into(),
        keyspace_id: entered.keyspace_id(),
        stamp: entered.stamp,
        traceparent: String::from_utf8_lossy(&trace).into_owned(),
        session_token: token.unwrap_or_default(),
        principal: None,
    };
    (header, span)
}

fn time_left(wait_timeout: Deadline) -> Duration {
    wait_timeout.shard_timeout.min(wait_timeout.expires_at.saturating_duration_since(Instant::now()))
}
