//! The keyspace handle, typed by consistency mode.
//!
//! Conditions, increments and atomic batches need consensus, so they exist only on [`Keyspace<Cp>`]. The choice of
//! acknowledgement level exists only on [`Keyspace<Ap>`].

use super::{
    get::{Get, ReadContext},
    into_bytes::IntoBytes,
    operation::{Condition, Delete, Increment, Put, Touch},
    scan::Scan,
    session::{Session, SessionState},
    write::{Batch, Identity, Write, WriteContext},
};
use crate::{Entry, client::Inner, options::finite, routing::refresh::refresh_briefly};
use bytes::Bytes;
use kvorum_api::{ReadLevel, Refused, proto};
use std::{marker::PhantomData, sync::Arc, time::Duration};

/// Marks a CP keyspace: replicated by Raft, linearizable.
#[derive(Clone, Copy, Debug)]
pub enum Cp {}

/// Marks an AP keyspace: leaderless, eventually consistent, available while one replica is.
#[derive(Clone, Copy, Debug)]
pub enum Ap {}

/// A handle to one keyspace. Cheap to clone. Nothing is sent until an operation is awaited.
#[derive(Debug)]
pub struct Keyspace<M> {
    inner: Arc<Inner>,
    name: Arc<str>,
    timeout: Duration,
    level: Option<ReadLevel>,
    is_local_quorum: bool,
    session: Option<Arc<SessionState>>,
    implicit_session: Arc<SessionState>,
    mode: PhantomData<M>,
}

impl<M> Clone for Keyspace<M> {
    fn clone(&self) -> Self {
        let inner = self.inner.clone();
        let name = self.name.clone();
        Keyspace {
            inner,
            name,
            session: self.session.clone(),
            implicit_session: self.implicit_session.clone(),
            ..*self
        }
    }
}

impl<M> Keyspace<M> {
    pub(crate) fn new(inner: Arc<Inner>, name: &str) -> Self {
        let timeout = inner.options.timeout;
        Keyspace {
            inner,
            name: name.into(),
            timeout,
            level: None,
            is_local_quorum: false,
            session: None,
            implicit_session: Arc::default(),
            mode: PhantomData,
        }
    }

    /// The keyspace's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// For the Python package only: the value of an entry, for a call that returns bare bytes.
    #[doc(hidden)]
    pub fn bare_value<'a>(&self, entry: &'a Entry) -> Result<&'a Bytes, Refused> {
        entry.bare_value(&self.inner)
    }

    /// Sets the total timeout of each call made through this handle.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = finite(timeout);
        self
    }

    /// Sets this handle's default read level, in place of the keyspace's. If the keyspace's default is
    /// [`ReadLevel::Session`], the handle and its clones form an implicit session. Requesting that level explicitly is
    /// rejected outside a [`Session`].
    #[must_use]
    pub fn with_level(mut self, level: ReadLevel) -> Self {
        self.level = Some(level);
        self.is_local_quorum = false;
        self
    }

    /// Sets this handle's default read level to `local_quorum`: a majority of an AP keyspace's replicas in the
    /// [client's zone](crate::Client::with_zone). Such a read sees every write that was acknowledged there at
    /// [`crate::WriteAck::LocalQuorum`]. The handle sends neither to another zone.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// let carts = client.with_zone("eu").keyspace("carts").leaderless().with_local_quorum();
    /// carts.put("alice", "3 apples").ack(kvorum_client::WriteAck::LocalQuorum).await?;
    /// assert!(carts.get("alice").await?.entry.is_some());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_local_quorum(mut self) -> Self {
        self.level = Some(ReadLevel::Quorum);
        self.is_local_quorum = true;
        self
    }

    /// Starts a session: its reads reflect its earlier reads and writes, whichever replica serves them.
    #[must_use]
    pub fn session(&self) -> Session<M> {
        Session::begin(self, SessionState::default())
    }

    pub(crate) fn in_session(mut self, state: Arc<SessionState>) -> Self {
        self.session = Some(state);
        self
    }

    /// The keyspace's maximum value size in bytes, once known from a handshake.
    #[must_use]
    pub fn value_bytes_max(&self) -> Option<u64> {
        self.inner.pool.cache.value_bytes_max(&self.name)
    }

    /// For the Python package only: the nodes that this client may send requests to, those that have failed last.
    #[doc(hidden)]
    pub async fn node_addresses(&self) -> Vec<String> {
        refresh_briefly(&self.inner, &self.name).await;
        self.inner.pool.routable_addresses_best_first().iter().map(ToString::to_string).collect()
    }

    /// Reads one key.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// use kvorum_client::ReadLevel;
    /// use std::time::Duration;
    ///
    /// let orders = client.keyspace("orders");
    /// let reply = orders.get("1001").level(ReadLevel::Bounded(Duration::from_millis(200))).await?;
    /// println!("{:?}, no older than {:?}", reply.entry, reply.receipt.staleness);
    /// # Ok(())
    /// # }
    /// ```
    pub fn get(&self, key: impl IntoBytes) -> Get {
        Get::new(self.read_context(), key.into_bytes())
    }

    /// Reads many keys, in placement order. At `linearizable`, all of them are of one moment.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// let mut scan = client.keyspace("orders").scan().prefix("2024-").limit(100).await?;
    /// while let Some(entry) = scan.next().await? {
    ///     println!("{:?}", entry.key);
    /// }
    /// if let Some(last) = scan.position().cloned() {
    ///     let rest = client.keyspace("orders").scan().prefix("2024-").after(last).await?;
    ///     drop(rest);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self) -> Scan {
        Scan { context: self.read_context(), request: proto::ScanRequest::default(), at: None }
    }

    /// Stores a value.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// use std::time::Duration;
    ///
    /// let sessions = client.keyspace("sessions");
    /// let written = sessions.put("7f3a", "alice").ttl(Duration::from_secs(3_600)).if_absent().await?;
    /// println!("version {:?}", written.version());
    /// # Ok(())
    /// # }
    /// ```
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Write<Put, M> {
        self.write(Put::new(key, value))
    }

    /// Removes a key. Succeeds if the key is absent.
    pub fn delete(&self, key: impl IntoBytes) -> Write<Delete, M> {
        self.write(Delete::new(key))
    }

    /// Gives a key a new time to live, without sending its value. It never undoes another client's put or delete.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// let hour = std::time::Duration::from_secs(3_600);
    /// if !client.keyspace("sessions").touch("7f3a", hour).await?.found {
    ///     println!("the session has ended");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn touch(&self, key: impl IntoBytes, ttl: Duration) -> Write<Touch, M> {
        self.write(Touch::new(key, ttl))
    }

    /// Removes the expiry of a key. In a keyspace with a default time to live, the key gets that.
    pub fn persist(&self, key: impl IntoBytes) -> Write<Touch, M> {
        self.write(Touch::persist(key))
    }

    pub(crate) fn read_context(&self) -> ReadContext {
        ReadContext {
            inner: self.inner.clone(),
            keyspace: self.name.clone(),
            timeout: self.timeout,
            level: self.level,
            is_local_quorum: self.is_local_quorum,
            session: self.session.clone(),
            implicit_session: self.implicit_session.clone(),
        }
    }

    pub(crate) fn write_context(&self) -> WriteContext {
        WriteContext {
            inner: self.inner.clone(),
            keyspace: self.name.clone(),
            timeout: self.timeout,
            identity: Identity::Fresh,
            ack: None,
            reads_locally: self.is_local_quorum,
            waits_for_disk_space: true,
            session: self.session.clone(),
            implicit_session: self.implicit_session.clone(),
        }
    }

    pub(crate) fn write<O>(&self, operation: O) -> Write<O, M> {
        Write { context: self.write_context(), operation, mode: PhantomData }
    }
}

impl Keyspace<Cp> {
    /// Returns the handle for an `ap` keyspace: any replica can serve a request, writes choose how many replicas must
    /// acknowledge, and there are no conditions. A write with an unknown outcome is not retried: it fails with
    /// [`crate::ClientError::Failed`] and [`crate::Effect::Unknown`], and may become visible at any time.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// use kvorum_client::{ReadLevel, WriteAck};
    ///
    /// let carts = client.keyspace("carts").leaderless();
    /// let written = carts.put("alice", "3 apples").ack(WriteAck::One).await?;
    /// println!("on {} replicas by now", written.receipt.durable_replicas);
    /// println!("{:?}", carts.get("alice").level(ReadLevel::Quorum).await?.entry);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn leaderless(&self) -> Keyspace<Ap> {
        let Keyspace { inner, name, timeout, level, is_local_quorum, session, implicit_session, mode: PhantomData } =
            self.clone();
        Keyspace { inner, name, timeout, level, is_local_quorum, session, implicit_session, mode: PhantomData }
    }

    /// Stores `new` only if the key holds exactly `expected`. Otherwise [`crate::ClientError::NotApplied`] carries the
    /// current entry.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// use kvorum_client::ClientError;
    ///
    /// match client.keyspace("orders").compare_and_set("1001", "paid", "shipped").await {
    ///     Ok(_) => println!("shipped"),
    ///     Err(ClientError::NotApplied(answer)) => println!("another writer was first: {answer}"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn compare_and_set(&self, key: impl IntoBytes, expected: impl IntoBytes, new: impl IntoBytes) -> Write<Put> {
        self.put(key, new).condition(Condition::Value(expected.into_bytes()))
    }

    /// Adds to a decimal 64-bit signed integer; an absent key counts from 0.
    pub fn increment(&self, key: impl IntoBytes, delta: i64) -> Write<Increment> {
        self.write(Increment::new(key, delta))
    }

    /// Starts an atomic batch. Its keys must all be in one shard, unless the keyspace may split. For independent writes
    /// to any keys, use [`Keyspace::write_many`].
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// use kvorum_client::{Condition, Put};
    ///
    /// let accounts = client.keyspace("accounts");
    /// let first = Put::new("log/1", "-5").condition(Condition::Absent);
    /// let both = accounts.batch().increment("alice", -5).operation(first);
    /// assert_eq!(both.await?.results.len(), 2);
    /// # Ok(())
    /// # }
    /// ```
    pub fn batch(&self) -> Write<Batch> {
        self.write(Batch::default())
    }
}
