//! Handles for CRDT keyspaces: counters, sets and siblings.
//!
//! ```text
//!   client.keyspace("likes").counters()    increment · reset · get ─▶ GetReply::number
//!                           .sets()        add · remove · clear · get ─▶ GetReply::values
//!                           .siblings()    get ─▶ values, context ─▶ put · delete with that context
//! ```
//!
//! **Invariant.** These writes are never retried after an unknown outcome, because a second increment would count too.
//! The caller may repeat an add or a remove; it then acts as a new operation.

use super::{
    get::Get,
    into_bytes::IntoBytes,
    keyspace::{Ap, Cp, Keyspace},
    operation::{Delete, Increment, Put, Touch},
    write::Write,
};
use kvorum_api::{Expiry, frame::edit::Edit, proto};

/// Handle to a keyspace with merge rule `counter`.
#[derive(Clone, Debug)]
pub struct Counters(Keyspace<Ap>);

/// Handle to a keyspace with merge rule `set`.
#[derive(Clone, Debug)]
pub struct Sets(Keyspace<Ap>);

/// Handle to a keyspace with merge rule `siblings`.
#[derive(Clone, Debug)]
pub struct Siblings(Keyspace<Ap>);

/// An operation that adds or removes a set element.
#[derive(Clone, Debug)]
pub struct Element(pub(crate) proto::Operation);

impl Keyspace<Cp> {
    /// Returns the handle for an `ap` keyspace with merge rule `counter`: one number per key, and every increment
    /// counts, whichever replica accepted it.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// let likes = client.keyspace("likes").counters();
    /// let now = likes.increment("article/7", 1).await?.number;
    /// println!("{now} here, {:?} everywhere", likes.get("article/7").await?.number());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn counters(&self) -> Counters {
        Counters(self.leaderless())
    }

    /// Returns the handle for an `ap` keyspace with merge rule `set` (an observed-remove set): an element stays until a
    /// replica that has seen the add removes it.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// let tags = client.keyspace("tags").sets();
    /// tags.add("article/7", "rust").await?;
    /// tags.remove("article/7", "draft").await?;
    /// println!("{:?}", tags.get("article/7").await?.values());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn sets(&self) -> Sets {
        Sets(self.leaderless())
    }

    /// Returns the handle for an `ap` keyspace with merge rule `siblings`: concurrent values are all kept until a write
    /// with their causal context replaces them.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// let carts = client.keyspace("carts").siblings();
    /// let read = carts.get("alice").await?;
    /// let mut cart = read.values().iter().flat_map(|cart| cart.split(|byte| *byte == b' ')).collect::<Vec<_>>();
    /// cart.push(b"milk");
    /// carts.put("alice", cart.join(&b' '), read.context).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn siblings(&self) -> Siblings {
        Siblings(self.leaderless())
    }
}

impl Counters {
    /// Reads a counter: [`crate::GetReply::number`].
    pub fn get(&self, key: impl IntoBytes) -> Get {
        self.0.get(key)
    }

    /// Adds to a counter. An absent counter starts at 0.
    pub fn increment(&self, key: impl IntoBytes, delta: i64) -> Write<Increment, Ap> {
        self.0.write(Increment::new(key, delta))
    }

    /// Resets a counter: cancels the increments that the coordinating replica has seen. Others still count.
    pub fn reset(&self, key: impl IntoBytes) -> Write<Delete, Ap> {
        self.0.delete(key)
    }
}

impl Keyspace<Ap> {
    /// For `kvctl` only: changes a key of a keyspace that merges by `typed`.
    #[doc(hidden)]
    pub fn edit(&self, key: impl IntoBytes, edit: &Edit, expires_ms: Option<u64>) -> Write<Element, Ap> {
        let ttl_ms = expires_ms.map(|unix_ms| Expiry::At(unix_ms).ttl_ms());
        let edit = proto::Edit { key: key.into_bytes(), changes: edit.encode(), ttl_ms };
        self.write(Element(proto::Operation { kind: Some(proto::operation::Kind::Edit(edit)) }))
    }

    /// For `kvctl` only: makes a key expire at this Unix time.
    #[doc(hidden)]
    pub fn expire_at_ms(&self, key: impl IntoBytes, unix_ms: u64) -> Write<Touch, Ap> {
        let ttl_ms = Some(Expiry::At(unix_ms).ttl_ms());
        self.write(Touch(proto::Touch { key: key.into_bytes(), ttl_ms, if_version: None }))
    }
}

impl Sets {
    /// Reads a set: [`crate::GetReply::values`].
    pub fn get(&self, key: impl IntoBytes) -> Get {
        self.0.get(key)
    }

    /// Adds an element.
    pub fn add(&self, key: impl IntoBytes, element: impl IntoBytes) -> Write<Element, Ap> {
        let add = proto::Add { key: key.into_bytes(), element: element.into_bytes() };
        self.0.write(Element(proto::Operation { kind: Some(proto::operation::Kind::Add(add)) }))
    }

    /// Removes an element, if the coordinating replica has seen it. Succeeds if the element is absent.
    pub fn remove(&self, key: impl IntoBytes, element: impl IntoBytes) -> Write<Element, Ap> {
        let remove = proto::Remove { key: key.into_bytes(), element: element.into_bytes() };
        self.0.write(Element(proto::Operation { kind: Some(proto::operation::Kind::Remove(remove)) }))
    }

    /// Removes every element that the coordinating replica has seen.
    pub fn clear(&self, key: impl IntoBytes) -> Write<Delete, Ap> {
        self.0.delete(key)
    }
}

impl Siblings {
    /// Reads a key's siblings ([`crate::GetReply::values`]) and the causal context for the write that replaces them.
    pub fn get(&self, key: impl IntoBytes) -> Get {
        self.0.get(key)
    }

    /// Replaces the values that were read; later writes stay as siblings. Pass the read's `context`, even if it found
    /// nothing.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes, context: impl IntoBytes) -> Write<Put, Ap> {
        self.0.write(Put::new(key, value).with_context(context))
    }

    /// Removes the values that were read; later writes stay.
    pub fn delete(&self, key: impl IntoBytes, context: impl IntoBytes) -> Write<Delete, Ap> {
        self.0.write(Delete::new(key).with_context(context))
    }
}
