//! Forwarding: a request that this node cannot serve goes to a node that can, through the embedded client.
//!
//! Only requests that name no epoch are forwarded. A caller that names one routes by itself and is redirected.
//!
//! **Invariant.** A request is forwarded only after a local attempt without effect. The reported effect covers every
//! attempt of the second hop.

use super::{
    Deadline, ResolvedRequest, ScanRequest,
    admission::{Admission, Permit},
    convert::to_proto,
    dispatch,
    router::{RoutingTable, ShardRoute},
    zone,
};
use crate::{access::Resource, config::Config, error::Error, observability::metrics::Op};
use bytes::Bytes;
use kvorum_api::{
    Effect, Feature, NodeId, ReadError, ReadLevel, Retry, ShardId, SnapshotId, WriteAck, WriteError,
    frame::{Operation, Outcome},
    proto,
};
use kvorum_client::{
    Client, ClientError, Connector, Options, Routing, Security,
    forward::{ForwardedRows, ForwardedScan, Header},
};
use kvorum_consensus::shared::span::{Kind, Span};
use kvorum_storage::RequestId;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// A write that another node must serve.
pub struct ForwardedWrite {
    pub op: Op,
    pub bytes: usize,
    /// The request id, whose client part is already bound to the caller.
    pub id: Option<RequestId>,
    pub ack: Option<WriteAck>,
    /// The user that is recorded as the author in change records.
    pub author: Option<Arc<str>>,
    pub operations: Vec<Operation>,
}

/// Reaches shards on other nodes, with the client library's routing and retries.
#[derive(Debug)]
pub struct Forwarder {
    node: NodeId,
    options: Options,
    security: Security,
    client: OnceLock<Client>,
    /// The revision of the map that the client's endpoints come from.
    revision: AtomicU64,
    /// Held while the client is created or its endpoints are replaced.
    updating: Mutex<()>,
    /// Limits the forwarded requests, separately from the node's own admission. With shared permits, two nodes could
    /// use all of theirs to wait for each other, and neither could admit the second hop.
    admission: Arc<Admission>,
}

/// Whether another node may serve a write that failed here.
#[must_use]
pub fn can_forward_write(error: &WriteError) -> bool {
    match error {
        // A write that timed out is not forwarded: an attempt with no time left would only make its effect unknown.
        WriteError::Refused(_) | WriteError::Paused { .. } | WriteError::DeadlineExceeded { .. } => false,
        WriteError::Stopped { why, .. } if why == zone::OTHER_ZONE => false,
        WriteError::NoQuorum { why, .. } => why == dispatch::REPLICA_NOT_READY,
        error => error.effect() == Effect::None && error.retry() == Retry::Elsewhere,
    }
}

/// Whether another node may serve a read that failed here.
#[must_use]
pub fn can_forward_read(error: &ReadError) -> bool {
    match error {
        ReadError::Refused(_) | ReadError::Paused { .. } => false,
        ReadError::Stopped { why, .. } if why == zone::OTHER_ZONE => false,
        ReadError::NoQuorum { why, .. } => why == dispatch::REPLICA_NOT_READY,
        error => error.retry() == Retry::Elsewhere,
    }
}

/// Whether another replica may serve a read in the past that failed here. Every replica gives the same answer, and
/// this one may be the only one that is cut off.
#[must_use]
pub fn can_forward_past_read(error: &Error) -> bool {
    error.retry() != Retry::Never
}

impl Forwarder {
    /// Creates the forwarder of `node`. No connection is opened yet.
    #[must_use]
    pub fn new(node: NodeId, config: &Config) -> Self {
        let limits = &config.limits;
        let admission = Admission::new(Resource::limits(config));
        let options = Options {
            in_flight_operations_max: limits.requests_in_flight_max as usize,
            in_flight_bytes_max: limits.request_bytes_in_flight_max as usize,
            ..Options::default()
        };
        Forwarder {
            node,
            options,
            security: Security::default(),
            client: OnceLock::new(),
            revision: AtomicU64::new(0),
            updating: Mutex::new(()),
            admission,
        }
    }

    /// Sets how other nodes are reached. Those nodes trust forwarded requests, because this node has authorized them.
    #[must_use]
    pub fn with_connector(self, connector: Connector) -> Self {
        Forwarder { security: Security::default().connector(connector), ..self }
    }

    /// The embedded client. Its endpoints are the nodes in the newest `table` so far, since all addresses may change in
    /// one restart. It asks for all summaries, so that the node that the caller reached decides which the caller gets.
    ///
    /// # Errors
    /// The routing table has no node, or an address that is not `host:port`.
    pub fn client(&self, table: &RoutingTable) -> Result<&Client, ClientError> {
        let is_newer = || table.map.revision > self.revision.load(Ordering::Acquire);
        if let Some(client) = self.client.get()
            && !is_newer()
        {
            return Ok(client);
        }
        let mut nodes: Vec<_> = table.map.nodes.values().filter(|row| !row.client.is_empty()).collect();
        nodes.sort_by_key(|row| row.node != self.node);
        let endpoints: Vec<&str> = nodes.iter().map(|row| row.client.as_str()).collect();
        let _one_at_a_time = self.updating.lock();
        let client = if let Some(client) = self.client.get() {
            client
        } else {
            let client = Client::new_secure(endpoints.clone(), self.options.clone(), self.security.clone())?;
            let client = client.with_preferred_zone(zone::zone_of(&table.map, self.node));
            self.client.get_or_init(|| client.with_routing(Routing::Direct).with_streams())
        };
        if is_newer() {
            client.set_endpoints(&endpoints);
            self.revision.store(table.map.revision, Ordering::Release);
        }
        Ok(client)
    }

    /// Forwarded gets and writes that wait for their answer.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        self.admission.used(Resource::Requests)
    }

    /// Forwards a write.
    ///
    /// # Errors
    /// No node acknowledged it in time, or one refused it.
    pub async fn write(
        &self,
        resolved: &ResolvedRequest,
        write: ForwardedWrite,
        deadline: Deadline,
    ) -> Result<Outcome, Error> {
        let (client, _permit) = self.admit(resolved, write.op, write.bytes)?;
        // A touch begins with a read.
        let touch = write.operations.iter().find(|operation| matches!(operation, Operation::Touch { .. }));
        let (header, _span) = header(resolved, touch.map(|touch| resolved.keyspace.shard_of_key(touch.key())));
        let is_local_quorum = zone::is_local_write(resolved, write.ack);
        let header = Header { principal: write.author, is_local_quorum, ..header };
        let id = write.id.map(to_proto::request_id);
        let operations = write.operations.into_iter().map(to_proto::operation).collect();
        let reply = client.forward_write(&header, id, write.ack, operations, deadline.time_left()).await;
        reply.map_err(|failure| Error::forwarded(&failure))
    }

    /// Forwards a get.
    ///
    /// # Errors
    /// No node answered in time, or one refused it.
    pub async fn get(
        &self,
        resolved: &ResolvedRequest,
        key: Bytes,
        level: ReadLevel,
        deadline: Deadline,
    ) -> Result<Outcome, Error> {
        let (client, _permit) = self.admit(resolved, Op::Get, key.len())?;
        let (header, _span) = header(resolved, Some(resolved.keyspace.shard_of_key(&key)));
        let reply = client.forward_get(&header, key, level, deadline.time_left()).await;
        reply.map_err(|failure| Error::forwarded(&failure))
    }

    /// Forwards one shard's part of a scan, at `snapshot` if there is one. Returns its first message and the
    /// remaining ones.
    ///
    /// # Errors
    /// No node opened it in time, or one refused it.
    pub async fn scan(
        &self,
        resolved: &ResolvedRequest,
        route: &ShardRoute,
        request: &ScanRequest,
        snapshot: Option<&SnapshotId>,
        within: Duration,
    ) -> Result<(Option<proto::ScanReply>, ForwardedRows), Error> {
        let (client, _permit) = self.admit(resolved, Op::Scan, 0)?;
        let (header, _span) = header(resolved, if snapshot.is_some() { None } else { Some(route.row.shard) });
        let level = request.level.unwrap_or(resolved.keyspace.row.read_level);
        let scan = ForwardedScan {
            placement: route.row.range.start.clone(),
            level: if snapshot.is_some() { ReadLevel::Linearizable } else { level },
            snapshot,
            request: proto::ScanRequest {
                shard: route.row.shard.0,
                after_keyspace: resolved.keyspace.row.id.0,
                ..to_proto::scan(request)
            },
            skips_leased: request.skips_leased,
        };
        let opened = client.forward_scan(&header, scan, within).await;
        opened.map_err(|failure| Error::forwarded(&failure))
    }

    /// Forwards a get at a snapshot.
    ///
    /// # Errors
    /// As [`Forwarder::get`].
    pub async fn get_at(
        &self,
        resolved: &ResolvedRequest,
        key: Bytes,
        snapshot: &SnapshotId,
        deadline: Deadline,
    ) -> Result<proto::GetReply, Error> {
        let (client, _permit) = self.admit(resolved, Op::Get, key.len())?;
        let (header, _span) = header(resolved, None);
        let reply = client.forward_get_at(&header, key, snapshot, deadline.time_left()).await;
        reply.map_err(|failure| Error::forwarded(&failure))
    }

    /// Forwards a request for a key's versions.
    ///
    /// # Errors
    /// As [`Forwarder::get`].
    pub async fn key_history(
        &self,
        resolved: &ResolvedRequest,
        request: proto::KeyHistoryRequest,
        deadline: Deadline,
    ) -> Result<proto::KeyHistoryReply, Error> {
        let (client, _permit) = self.admit(resolved, Op::Get, request.key.len())?;
        let (header, _span) = header(resolved, None);
        let reply = client.forward_key_history(&header, request, deadline.time_left()).await;
        reply.map_err(|failure| Error::forwarded(&failure))
    }

    fn admit(&self, resolved: &ResolvedRequest, op: Op, bytes: usize) -> Result<(&Client, Permit), Error> {
        let permit = self.admission.request(bytes as u64)?;
        let client = self.client(&resolved.table).map_err(|error| Error::not_forwarded(&error))?;
        metrics::counter!("kv_server_forwarded_total", "op" => op.as_str()).increment(1);
        Ok((client, permit))
    }
}

/// The header and the span of the second hop. `read_from` is the shard whose part of the session token a read needs; a
/// plain write has none.
fn header(resolved: &ResolvedRequest, read_from: Option<ShardId>) -> (Header, Span) {
    let mut trace = Bytes::from(resolved.trace.clone());
    let span = Span::enter("forward", Kind::Client, &mut trace);
    let token = resolved.session.as_ref().and_then(|token| match read_from {
        Some(shard) if token.highest_shard_for(shard).is_some() => Some(token.for_read_of(shard)),
        Some(shard) => Some(token.of_shard(shard)),
        None => token.for_write(),
    });
    let header = Header {
        keyspace: resolved.keyspace.row.name.as_str().into(),
        keyspace_id: resolved.keyspace_id(),
        stamp: resolved.stamp,
        traceparent: String::from_utf8_lossy(&trace).into_owned(),
        session_token: token.map(|token| token.encode()).unwrap_or_default(),
        principal: None,
        is_local_quorum: resolved.locality.is_local_quorum,
        is_inspection: resolved.is_inspection && resolved.table.map.has(Feature::Inspections),
    };
    (header, span)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::testing::maps::{map, table};
    use std::net::TcpListener;

    /// A map whose nodes all have the address of `listener`.
    fn table_at(listener: &TcpListener, revision: u64) -> Arc<RoutingTable> {
        let mut map = map();
        map.revision = revision;
        for row in map.nodes.values_mut() {
            row.client = listener.local_addr().unwrap().to_string();
        }
        table(map)
    }

    #[tokio::test]
    async fn client_follows_nodes_that_all_changed_their_addresses() {
        let old = TcpListener::bind("127.0.0.1:0").unwrap();
        let new = TcpListener::bind("127.0.0.1:0").unwrap();
        let forwarder = Forwarder::new(NodeId(1), &Config::parse(None, []).unwrap());
        forwarder.client(&table_at(&old, 1)).unwrap();
        forwarder.client(&table_at(&new, 2)).unwrap();
        let client = forwarder.client(&table_at(&old, 1)).unwrap();
        let reports = client.admin().with_timeout(Duration::from_millis(50)).node_status().await;
        assert_eq!(reports[0].address, new.local_addr().unwrap().to_string());
    }
}
