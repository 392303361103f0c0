//! Sessions: read-your-writes and monotonic reads on any replica.
//!
//! The tokens of all responses are merged, and each read sends the part for its shard.
//!
//! **Invariant.** The token covers every response the session received, from any shard and node, and stays valid in
//! another client or process. If the shard map is missing or of another keyspace, the whole token is sent: the server
//! extracts its part or rejects it, and never ignores it.

use super::keyspace::Keyspace;
use crate::{error::ClientError, routing::cache::ShardRoute};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, ReadLevel, Receipt, Refused, SessionToken};
use parking_lot::Mutex;
use std::{fmt, ops::Deref, sync::Arc};

/// What one session has seen.
#[derive(Debug, Default)]
pub(crate) struct SessionState {
    token: Mutex<Option<SessionToken>>,
}

impl SessionState {
    /// Merges a response's receipt. A higher keyspace id (the name was reused) replaces the token; a lower one comes
    /// from a lagging node and is ignored.
    pub(crate) fn observe(&self, keyspace: KeyspaceId, receipt: &Receipt) {
        self.merge(SessionToken::of(keyspace, receipt));
    }

    /// As [`SessionState::observe`], for a token.
    pub(crate) fn merge(&self, update: SessionToken) {
        let keyspace = update.keyspace;
        let mut token = self.token.lock();
        match token.as_mut() {
            Some(token) if token.keyspace == keyspace => drop(token.merge(&update)),
            Some(token) if token.keyspace > keyspace => {}
            Some(_) | None => *token = Some(update),
        }
    }

    /// The token to send with a read of `route`'s shard.
    pub(crate) fn token_for(&self, route: Option<&ShardRoute>) -> Bytes {
        let token = self.token.lock();
        let Some(token) = token.as_ref() else {
            return route.map_or_else(Bytes::new, |route| SessionToken::new(route.keyspace).encode());
        };
        let Some(route) = route.filter(|route| route.keyspace == token.keyspace) else { return token.encode() };
        token.for_read_of(route.shard).encode()
    }

    /// As [`SessionState::token_for`], for an implicit session, which starts afresh if its keyspace was re-created.
    pub(crate) fn implicit_token_for(&self, route: Option<&ShardRoute>) -> Bytes {
        match route {
            Some(route) if self.keyspace().is_some_and(|seen| seen < route.keyspace) => {
                SessionToken::new(route.keyspace).encode()
            }
            route => self.token_for(route),
        }
    }

    /// The token to send with a write to `route`'s shard. It is empty unless a wrong clock has put versions ahead.
    pub(crate) fn token_for_write(&self, route: Option<&ShardRoute>) -> Bytes {
        let token = self.token.lock();
        let token = token.as_ref().filter(|token| route.is_none_or(|route| route.keyspace == token.keyspace));
        token.and_then(SessionToken::for_write).map(|token| token.encode()).unwrap_or_default()
    }

    pub(crate) fn reset(&self) {
        *self.token.lock() = None;
    }

    /// The token's keyspace, if there is a token.
    pub(crate) fn keyspace(&self) -> Option<KeyspaceId> {
        self.token.lock().as_ref().map(|token| token.keyspace)
    }
}

/// A keyspace handle with session guarantees: reads never return anything older than what the session has read or
/// written. Offers all operations of [`Keyspace`]. Reads default to [`ReadLevel::Session`].
///
/// ```no_run
/// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
/// let session = client.keyspace("orders").session();
/// session.put("1001", "paid").await?;
/// assert!(session.get("1001").await?.entry.is_some(), "a session reads its own writes");
/// let token = session.token(); // resumes the session elsewhere
///
/// let elsewhere = kvorum_client::Session::from_token(&client.keyspace("orders"), &token)?;
/// assert!(elsewhere.get("1001").await?.entry.is_some());
/// # Ok(())
/// # }
/// ```
pub struct Session<M> {
    keyspace: Keyspace<M>,
    state: Arc<SessionState>,
}

impl<M> Session<M> {
    pub(crate) fn begin(keyspace: &Keyspace<M>, state: SessionState) -> Self {
        let state = Arc::new(state);
        let keyspace = keyspace.clone().with_level(ReadLevel::Session).in_session(state.clone());
        Session { keyspace, state }
    }

    /// Resumes a session from its token, which may come from another process.
    ///
    /// # Errors
    /// The bytes are not a token. A token of another or a dropped keyspace is rejected later, by reads and writes.
    /// One from before a conversion of this keyspace stays valid.
    pub fn from_token(keyspace: &Keyspace<M>, token: &[u8]) -> Result<Self, ClientError> {
        let token = SessionToken::decode(token)
            .map_err(|error| Refused::Malformed { field: "session_token", problem: error.to_string() })?;
        // Later writes must get higher versions than anything the session has seen, whichever clock stamped that.
        keyspace.read_context().inner.pool.observe(token.stamp);
        Ok(Self::begin(keyspace, SessionState { token: Mutex::new(Some(token)) }))
    }

    /// The token that covers what the session has seen so far. Empty for a new session.
    #[must_use]
    pub fn token(&self) -> Bytes {
        self.state.token.lock().as_ref().map(SessionToken::encode).unwrap_or_default()
    }
}

impl<M> Clone for Session<M> {
    fn clone(&self) -> Self {
        Session { keyspace: self.keyspace.clone(), state: self.state.clone() }
    }
}

impl<M> fmt::Debug for Session<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("keyspace", &self.keyspace.name()).finish_non_exhaustive()
    }
}

impl<M> Deref for Session<M> {
    type Target = Keyspace<M>;

    fn deref(&self) -> &Keyspace<M> {
        &self.keyspace
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{LogPosition, Mode, NodeId, ShardId, Stamp, VersionVector};

    fn receipt(shard: u64, index: u64) -> Receipt {
        Receipt {
            mode: Mode::Cp,
            level: None,
            shard: ShardId(shard),
            epoch: 1,
            incarnation: 0,
            node: NodeId(1),
            version: None,
            position: LogPosition { term: 1, index },
            staleness: None,
            durable_replicas: 0,
            at_risk: None,
            stamp: Stamp(index),
            ack: None,
            seen: VersionVector::new(),
        }
    }

    fn route_to(shard: u64) -> ShardRoute {
        ShardRoute { keyspace: KeyspaceId(7), shard: ShardId(shard), epoch: 1, leader: None, replicas: [].into() }
    }

    #[test]
    fn token_covers_only_the_target_shard() {
        let state = SessionState::default();
        for (shard, index) in [(1, 5), (2, 9), (1, 4)] {
            state.observe(KeyspaceId(7), &receipt(shard, index));
        }
        let token = SessionToken::decode(&state.token_for(Some(&route_to(1)))).unwrap();
        assert_eq!((token.keyspace, token.shard_ids().count(), token.stamp), (KeyspaceId(7), 1, Stamp(9)));
        assert_eq!(token.shards[&ShardId(1)].position.index, 5);
        let unseen = SessionToken::decode(&state.token_for(Some(&route_to(3)))).unwrap();
        assert_eq!(unseen.shard_ids().count(), 0);
        assert_eq!(unseen.highest_shard_for(ShardId(3)), Some(ShardId(2)));
    }

    #[test]
    fn recreated_keyspace_resets_session() {
        let state = SessionState::default();
        state.observe(KeyspaceId(7), &receipt(1, 5));
        state.observe(KeyspaceId(8), &receipt(4, 1));
        let token = state.token.lock().clone().unwrap();
        assert_eq!((token.keyspace, token.shards.len()), (KeyspaceId(8), 1));
        state.observe(KeyspaceId(7), &receipt(1, 9));
        assert_eq!(
            state.token.lock().clone(),
            Some(token),
            "a lagging node's response for the dropped keyspace is ignored"
        );
    }

    #[test]
    fn whole_token_is_sent_without_matching_map() {
        let state = SessionState::default();
        assert!(state.token_for(None).is_empty(), "nothing seen");
        state.observe(KeyspaceId(8), &receipt(4, 2));
        state.observe(KeyspaceId(8), &receipt(5, 2));
        for route in [None, Some(&route_to(1))] {
            let token = SessionToken::decode(&state.token_for(route)).unwrap();
            assert_eq!((token.keyspace, token.shards.len()), (KeyspaceId(8), 2));
        }
    }
}
