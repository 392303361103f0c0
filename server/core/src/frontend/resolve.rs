//! Resolving a header: its stamp is checked against the clock, and its keyspace and session token against the map.
//!
//! **Invariant.** The local map may lag, so a caller is told that a keyspace does not exist only from a table that
//! [`Frontend::table_with`] has confirmed with the metadata leader after the request arrived.

use super::{
    Frontend, Locality, RequestHeader,
    convert::malformed,
    router::{Keyspace, NAME_CHARS_SHOWN_MAX, RoutingTable, ShardRoute},
    zone,
};
use crate::error::{Error, Reason};
use futures::future::select;
use kvorum_api::{KeyspaceId, Mode, ReadError, ReadLevel, Refused, Retry, SessionToken, Stamp, WriteAck, limits};
use kvorum_consensus::{RequestContext, metadata::ClusterMap};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// A validated header with its keyspace resolved.
#[derive(Clone)]
pub struct ResolvedRequest {
    /// The routing table used throughout this request.
    pub table: Arc<RoutingTable>,
    pub keyspace: Arc<Keyspace>,
    pub stamp: Stamp,
    /// W3C trace context; empty if none.
    pub trace: String,
    /// The session's token for this keyspace.
    pub session: Option<Arc<SessionToken>>,
    pub locality: Locality,
    /// As [`RequestHeader::is_inspection`].
    pub is_inspection: bool,
}

impl Frontend {
    /// Looks up a keyspace for a caller that holds no request's permit. The local map may lag, so if the keyspace is
    /// unknown this first refreshes the map, under a permit of its own.
    ///
    /// # Errors
    /// The keyspace is unknown; or a refresh is needed, but it fails or the node is draining or overloaded.
    pub async fn keyspace(&self, name: &str) -> Result<Arc<Keyspace>, Error> {
        if let Ok(keyspace) = self.router.table().keyspace(name) {
            return Ok(keyspace.clone());
        }
        self.check_running()?;
        let _permit = self.admission.request(name.len() as u64)?;
        let table = self.table_with(name, self.limits.request_timeout_default).await?;
        Ok(table.keyspace(name)?.clone())
    }

    /// A routing table that lacks `keyspace` only if that does not exist. For an admitted request.
    ///
    /// # Errors
    /// The local map lacks it, and could not be confirmed within `timeout`. Another node may know it.
    pub async fn table_with(&self, keyspace: &str, timeout: Duration) -> Result<Arc<RoutingTable>, Error> {
        let table = self.router.table();
        if table.has_keyspace(keyspace) {
            return Ok(table);
        }
        // Boxed so that this rare path does not enlarge every request's future.
        let confirmed = Box::pin(self.node.catch_up_with_map(timeout)).await;
        let table = self.refresh_routes();
        if let Err(why) = confirmed
            && !table.has_keyspace(keyspace)
        {
            let name: String = keyspace.chars().take(NAME_CHARS_SHOWN_MAX).collect();
            tracing::debug!(keyspace = %name, %why, "cannot refresh the cluster map for a keyspace lookup");
            let message = format!(
                "keyspace {name:?} is not in the cluster map of node {}, which the metadata group did not confirm as \
                 current: check the name, try again or on another node, or run `kvctl doctor`",
                self.id
            );
            return Err(self.blame_poison(Error::new(Reason::MetadataUnavailable, message, Retry::Elsewhere)));
        }
        Ok(table)
    }

    /// Rebuilds the routing table from this node's current routing map, and returns it.
    pub fn refresh_routes(&self) -> Arc<RoutingTable> {
        self.router.update(&self.node.metadata().routing_map());
        self.router.table()
    }

    /// The routing table, once the routing map meets a condition or `timeout` has passed.
    pub async fn routes_when(
        &self,
        timeout: Duration,
        is_met: impl Fn(&ClusterMap) -> bool + Send + Sync,
    ) -> Arc<RoutingTable> {
        let mut maps = self.node.metadata().watch_routing();
        drop(tokio::time::timeout(timeout, maps.wait_for(|map| is_met(map))).await);
        self.refresh_routes()
    }

    /// The table in which to resolve a new request. Waits for the clock check if the stamp cannot be judged, and for a
    /// newer map if the keyspace is unknown.
    ///
    /// # Errors
    /// As [`Frontend::table_with`].
    pub async fn table_for(&self, header: &RequestHeader, wait_max: Duration) -> Result<Arc<RoutingTable>, Error> {
        let mut time_left = wait_max;
        if self.node.time_doubt().is_some() && self.node.observe(header.stamp).is_err() {
            let started = Instant::now();
            select(Box::pin(self.node.wait_for_clock_check(wait_max)), Box::pin(self.wait_for_drain())).await;
            time_left = wait_max.saturating_sub(started.elapsed());
        }
        self.table_with(&header.keyspace, time_left).await
    }

    /// Resolves a header in the current table, for a request whose keyspace was already looked up.
    ///
    /// # Errors
    /// As [`Frontend::resolve_in`].
    pub fn resolve(&self, header: &RequestHeader) -> Result<ResolvedRequest, ReadError> {
        self.resolve_in(self.router.table(), header)
    }

    /// Validates a header and resolves its keyspace and session token.
    ///
    /// # Errors
    /// The header is invalid, the keyspace is unknown, or the node is draining.
    pub fn resolve_in(&self, table: Arc<RoutingTable>, header: &RequestHeader) -> Result<ResolvedRequest, ReadError> {
        if header.trace.len() > limits::TRACEPARENT_BYTES_MAX {
            return Err(ReadError::Refused(Refused::OverLimit {
                field: "header.traceparent",
                actual: header.trace.len() as u64,
                limit: "traceparent_bytes_max",
                max: limits::TRACEPARENT_BYTES_MAX as u64,
                fix: "a W3C trace context has 55 bytes",
            }));
        }
        self.check_running()?;
        let stamp = match self.advance_clock(header.stamp) {
            Ok(()) => header.stamp,
            Err(_) if self.may_ignore_stamp(&table, header) => Stamp::default(),
            Err(error) => return Err(error),
        };
        let keyspace = table.keyspace(&header.keyspace)?.clone();
        let session = match &header.session {
            Some(token) if token.keyspace != keyspace.row.id => {
                Some(converted_session(token, header.epoch, &table, &keyspace)?)
            }
            session => session.clone(),
        };
        Ok(ResolvedRequest {
            table,
            keyspace,
            stamp,
            trace: header.trace.clone(),
            session,
            locality: header.locality.clone(),
            is_inspection: header.is_inspection,
        })
    }

    /// Whether a stamp that is too far ahead may be ignored instead of refused. A lone replica only estimates the time,
    /// so a correct stamp can look too far ahead, yet the node must still serve AP keyspaces. A session's stamp is
    /// never ignored, because a session is promised that its writes follow what it has seen.
    fn may_ignore_stamp(&self, table: &RoutingTable, header: &RequestHeader) -> bool {
        let Ok(keyspace) = table.keyspace(&header.keyspace) else { return false };
        if keyspace.row.mode != Mode::Ap || !self.node.is_time_estimated() {
            return false;
        }
        match &header.session {
            Some(token) => self.node.observe(token.stamp).is_ok(),
            None => true,
        }
    }

    /// Advances the hybrid logical clock to a client's stamp; 0 means the client has none yet.
    ///
    /// # Errors
    /// It is too far ahead. A node that does not know the time cannot judge that, so it sends the client elsewhere.
    pub fn advance_clock(&self, stamp: Stamp) -> Result<(), ReadError> {
        if stamp == Stamp::default() {
            return Ok(());
        }
        let Err(ahead_ms) = self.node.observe(stamp) else { return Ok(()) };
        match self.node.time_doubt() {
            Some(why) => Err(ReadError::ClockSuspect { why }),
            None => Err(Refused::StampAhead { ahead_ms, max_ms: self.clock_offset_max.as_millis() as u64 }.into()),
        }
    }

    /// Refuses work that needs this node's stamp to be the present time, such as making a request id.
    ///
    /// # Errors
    /// `CLOCK_SUSPECT`, if this node does not know the time.
    pub fn check_time(&self) -> Result<(), Error> {
        match self.node.time_doubt() {
            Some(why) => Err(ReadError::ClockSuspect { why }.into()),
            None => Ok(()),
        }
    }
}

impl ResolvedRequest {
    /// Decides whether a read is at `local_quorum`, from the level that it names. Later steps see only `quorum`.
    #[inline]
    pub fn set_read_level(&mut self, level: Option<ReadLevel>) {
        self.locality.is_local_quorum = zone::is_local_read(self, level);
    }

    /// Builds the context passed to a shard.
    #[must_use]
    pub fn context(&self, route: &ShardRoute, epoch: u64, timeout: Duration) -> RequestContext {
        RequestContext {
            timeout,
            stamp: self.stamp,
            trace: self.trace.clone(),
            session: self.session.as_ref().map(|token| self.session_part(token, route)),
            epoch: if epoch == 0 { None } else { Some(epoch) },
            ack: WriteAck::default(),
            is_local_quorum: self.locality.is_local_quorum,
            is_inspection: self.is_inspection,
            keys: None,
        }
    }

    /// What a replica of the shard must have applied for a session read. The session may have written to a child of the
    /// shard that this node does not know yet. Unless the token rules that out, the replica must catch up with its
    /// leader, and so learns of a seal.
    fn session_part(&self, token: &SessionToken, route: &ShardRoute) -> SessionToken {
        let shard = route.row.shard;
        let mut part = token.of_shard(shard);
        if self.keyspace.row.options.layout.allows_splits() && token.stamp > Stamp::default() {
            let knows_all = token.highest_shard_for(shard).is_some_and(|id| id < self.table.map.counters.next_shard);
            if !knows_all || route.row.children.is_some() {
                part.raise_floor(Stamp(u64::MAX));
            }
        }
        part
    }

    #[must_use]
    pub fn keyspace_id(&self) -> KeyspaceId {
        self.keyspace.row.id
    }
}

/// Replaces a token from before a conversion of this keyspace, and refuses that of any other keyspace. The conversion
/// has copied every write that the old token names to all new replicas, so the new token needs no entries. In CP its
/// floor still makes a replica catch up with its leader, since a follower may not have applied the copies.
///
/// A client retries only one refusal of its token, but can meet several nodes on the other side of a swap. So if the
/// client's map or this node's map is merely behind, the error is `StaleEpoch` or `Paused`, not a refusal of the token.
#[cold]
fn converted_session(
    token: &SessionToken,
    epoch: u64,
    table: &RoutingTable,
    keyspace: &Keyspace,
) -> Result<Arc<SessionToken>, ReadError> {
    let requested = &keyspace.row;
    let fix = "begin a new session, or pass a token from a response of this keyspace";
    let is_predecessor = match table.map.keyspaces.get(&token.keyspace) {
        Some(row) => row.origin() == requested.origin() && row.id < requested.id,
        // The token's keyspace was purged, so it counts as a predecessor if its id lies between the ids of the origin
        // and of the requested keyspace.
        None => (requested.origin()..requested.id).contains(&token.keyspace),
    };
    let first = &keyspace.shards()[0].row;
    if requested.options.convert.conversion.as_ref().is_some_and(|conversion| conversion.target == token.keyspace) {
        return Err(ReadError::Paused { shard: first.shard });
    }
    if is_predecessor && epoch > 0 && keyspace.shards().iter().all(|route| epoch < route.row.epoch) {
        let why = "its keyspace was converted: a handshake lists the new shards".to_owned();
        return Err(ReadError::StaleEpoch { shard: first.shard, epoch: first.epoch, why });
    }
    if is_predecessor {
        let mut successor = SessionToken { stamp: token.stamp, ..SessionToken::new(requested.id) };
        if requested.mode == Mode::Cp {
            successor.raise_floor(Stamp(u64::MAX));
        }
        return Ok(Arc::new(successor));
    }
    let problem = match table.map.keyspaces.get(&token.keyspace).filter(|row| !row.is_dropped()) {
        // With access control, not every caller may see every name.
        Some(_) if !table.map.access.is_empty() => format!("is of another keyspace than {}: {fix}", requested.name),
        Some(other) => format!(
            "is of keyspace {} (number {}), this request is for {} (number {}): {fix}",
            other.name, other.id, requested.name, requested.id
        ),
        None => format!(
            "is of a keyspace that was dropped (number {}), this request is for {} (number {}): {fix}",
            token.keyspace, requested.name, requested.id
        ),
    };
    Err(malformed("session_token", problem).into())
}
