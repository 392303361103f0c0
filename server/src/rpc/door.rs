//! The door: what every request passes before it crosses the hall.
//!
//! ```text
//!   draining? ─▶ header ─▶ stamp (T1) ─▶ keyspace ─▶ session token ─▶ key ─▶ shard ─▶ epoch (C3) ─▶ permit ─▶ work
//! ```
//!
//! **Invariant.** A request that is refused here has touched nothing: `Effect::None`.

use super::convert::asked;
use crate::{
    admission::{Admission, Permit},
    config::Limits,
    frontend::forward::Forwarder,
    router::{Keyspace, Router, RoutingTable, ShardRoute},
};
use bytes::Bytes;
use kvorum_api::{
    ClusterId, KeyspaceId, NodeId, Refused, SessionToken, Stamp, WriteAck, error::LeaderHint, limits, proto,
};
use kvorum_consensus::{
    Node, RequestContext,
    metadata::{NO_NODE, ShardRow},
};
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};
use tokio_util::task::TaskTracker;

/// What every handler shares.
pub struct Frontend {
    /// The node behind the doors.
    pub node: Arc<Node>,
    /// The hall.
    pub router: Router,
    /// What is being worked on.
    pub admission: Arc<Admission>,
    /// Reaches shards on other nodes.
    pub forwarder: Forwarder,
    /// The cluster.
    pub cluster: ClusterId,
    /// This node.
    pub id: NodeId,
    /// Numbers.
    pub limits: Limits,
    /// A clock further off is not trusted.
    pub clock_offset_max: Duration,
    /// Tasks that feed scans and serve streams; waited for at an orderly stop.
    pub tasks: TaskTracker,
    /// Whether new requests are refused.
    pub draining: watch::Sender<bool>,
}

/// What a header says, whatever it came in.
#[derive(Clone, Debug, Default)]
pub struct RequestHeader {
    /// The keyspace, by name.
    pub keyspace: String,
    /// The highest stamp in the request.
    pub stamp: Stamp,
    /// W3C trace context, empty = none.
    pub trace: String,
    /// What the session has seen, empty = nothing.
    pub session_token: Bytes,
}

/// What the header of a unary request says about its one call.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallOptions {
    /// The asker's epoch of the shard, 0 = it knows none.
    pub epoch: u64,
    /// On how many replicas a write must be.
    pub ack: Option<WriteAck>,
}

/// A header that was let in.
#[derive(Clone)]
pub struct ResolvedRequest {
    /// The hall as it is for this request.
    pub table: Arc<RoutingTable>,
    /// Its keyspace.
    pub keyspace: Arc<Keyspace>,
    /// Its stamp.
    pub stamp: Stamp,
    /// Its trace context.
    pub trace: String,
    /// What its session has seen of this keyspace.
    pub session: Option<Arc<SessionToken>>,
}

impl RequestHeader {
    /// The header of a unary request.
    ///
    /// # Errors
    /// It is missing, or names an acknowledgement that is none.
    pub fn from_proto(header: Option<proto::RequestHeader>) -> Result<(Self, CallOptions), Refused> {
        let header = header.ok_or_else(|| Refused::Malformed {
            field: "header",
            problem: "is missing: it names the keyspace".into(),
        })?;
        let options = CallOptions { epoch: header.epoch, ack: asked::write_ack(&header.write_ack)? };
        let request = RequestHeader {
            keyspace: header.keyspace,
            stamp: Stamp(header.stamp),
            trace: header.traceparent,
            session_token: header.session_token,
        };
        Ok((request, options))
    }
}

impl CallOptions {
    /// The epoch of a read.
    ///
    /// # Errors
    /// It asks for an acknowledgement, which reads have none of.
    pub fn read_epoch(self) -> Result<u64, Refused> {
        match self.ack {
            None => Ok(self.epoch),
            Some(ack) => Err(Refused::Malformed {
                field: "header.write_ack",
                problem: format!("is {ack}, and this is a read: leave it out, and name a level"),
            }),
        }
    }
}

impl Frontend {
    /// The hall, for a request of that many bytes about that keyspace. A node hears of changes a moment after they were
    /// made: before it denies a keyspace, it asks the metadata whether there is one by now, for at most `timeout`.
    ///
    /// # Errors
    /// The keyspace is not known, and the node is draining or at a limit: nothing may wait here.
    pub async fn table_for(
        &self,
        keyspace: &str,
        bytes: usize,
        timeout: Duration,
    ) -> Result<Arc<RoutingTable>, Refused> {
        let table = self.router.table();
        if table.keyspace(keyspace).is_ok() {
            return Ok(table);
        }
        if self.is_draining() {
            return Err(Refused::Draining);
        }
        let _permit = self.admit(bytes)?;
        // In a box: hardly any request comes here, and every one would carry the room for it.
        if let Err(why) = Box::pin(self.node.catch_up_with_map(timeout)).await {
            tracing::debug!(keyspace, why, "denied by a map that may not be the newest");
        }
        self.router.update(&self.node.map());
        Ok(self.router.table())
    }

    /// Lets the header of a request of that many bytes in, which may wait for news of its keyspace: that is taken from
    /// its `remaining`.
    ///
    /// # Errors
    /// Why not.
    pub async fn resolve_or_refresh(
        &self,
        request: RequestHeader,
        bytes: usize,
        remaining: &mut Duration,
    ) -> Result<ResolvedRequest, Refused> {
        if self.router.table().keyspace(&request.keyspace).is_err() {
            let started = Instant::now();
            self.table_for(&request.keyspace, bytes, *remaining).await?;
            *remaining = remaining.saturating_sub(started.elapsed());
        }
        self.resolve(request)
    }

    /// Lets a header in.
    ///
    /// # Errors
    /// Why not.
    pub fn resolve(&self, request: RequestHeader) -> Result<ResolvedRequest, Refused> {
        if request.trace.len() > limits::TRACEPARENT_BYTES_MAX {
            return Err(Refused::OverLimit {
                field: "header.traceparent",
                actual: request.trace.len() as u64,
                limit: "traceparent_bytes_max",
                max: limits::TRACEPARENT_BYTES_MAX as u64,
                fix: "a W3C trace context has 55 bytes",
            });
        }
        self.observe(request.stamp)?;
        let table = self.router.table();
        let keyspace = table.keyspace(&request.keyspace)?.clone();
        let session = session(&request.session_token, &table, &keyspace)?;
        Ok(ResolvedRequest { table, keyspace, stamp: request.stamp, trace: request.trace, session })
    }

    /// Adopts a stamp a client brought (rule T1); 0 = it has none yet.
    ///
    /// # Errors
    /// It is too far ahead, or the node is draining.
    pub fn observe(&self, stamp: Stamp) -> Result<(), Refused> {
        if self.is_draining() {
            return Err(Refused::Draining);
        }
        if stamp == Stamp::default() {
            return Ok(());
        }
        self.node
            .observe(stamp)
            .map_err(|ahead_ms| Refused::StampAhead { ahead_ms, max_ms: self.clock_offset_max.as_millis() as u64 })
    }

    /// Admits a request of that many bytes.
    ///
    /// # Errors
    /// The node is at a limit.
    pub fn admit(&self, bytes: usize) -> Result<Permit, Refused> {
        self.admission.request(bytes as u64)
    }

    /// Whether the node is stopping.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        *self.draining.borrow()
    }

    /// Refuses new requests from now on; streams end when what is in flight is answered.
    pub fn drain(&self) {
        self.draining.send_replace(true);
    }

    /// Where to go with a request for a shard that has no replica here: to the node that should lead it, or to one that
    /// lives.
    #[must_use]
    pub fn redirect_hint(&self, table: &RoutingTable, row: &ShardRow) -> Option<LeaderHint> {
        let holders = row.replicas.iter().filter(|replica| replica.is_member()).map(|replica| replica.node);
        let mut candidates: Vec<NodeId> = std::iter::once(row.preferred_leader).chain(holders).collect();
        candidates.retain(|node| ![self.id, NO_NODE].contains(node));
        let liveness = self.node.liveness();
        let best = candidates.iter().find(|node| liveness.is_alive(**node)).or(candidates.first())?;
        let address = table.map.nodes.get(best)?.client.clone();
        Some(LeaderHint { node: *best, address })
    }
}

impl ResolvedRequest {
    /// What a shard is told about a request.
    #[must_use]
    pub fn context(&self, route: &ShardRoute, epoch: u64, timeout: Duration) -> RequestContext {
        RequestContext {
            timeout,
            stamp: self.stamp,
            trace: self.trace.clone(),
            session: self.session.as_ref().map(|token| token.of_shard(route.row.shard)),
            epoch: (epoch > 0).then_some(epoch),
            ack: WriteAck::default(),
        }
    }

    /// Number of its keyspace.
    #[must_use]
    pub fn keyspace_id(&self) -> KeyspaceId {
        self.keyspace.row.id
    }
}

/// A token is of this keyspace or of no use.
fn session(token: &Bytes, table: &RoutingTable, keyspace: &Keyspace) -> Result<Option<Arc<SessionToken>>, Refused> {
    if token.is_empty() {
        return Ok(None);
    }
    let malformed = |problem: String| Refused::Malformed { field: "session_token", problem };
    let token = SessionToken::decode(token).map_err(|error| malformed(error.0))?;
    let requested = &keyspace.row;
    if token.keyspace == requested.id {
        return Ok(Some(Arc::new(token)));
    }
    let fix = "begin a new session, or hand over a token that a reply of this keyspace carried";
    Err(malformed(match table.map.keyspaces.get(&token.keyspace) {
        Some(other) => format!(
            "is of keyspace {} (number {}), this request is for {} (number {}): {fix}",
            other.name, other.id, requested.name, requested.id
        ),
        None => format!(
            "is of a keyspace that was dropped (number {}), this request is for {} (number {}): {fix}",
            token.keyspace, requested.name, requested.id
        ),
    }))
}
