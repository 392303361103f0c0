//! Leaderless keyspaces where the last writer does not simply win: counters, sets, siblings.
//!
//! ```text
//!   client.keyspace("likes").counters()    increment · reset · get ─▶ GetReply::number
//!                           .sets()        add · remove · clear · get ─▶ GetReply::values
//!                           .siblings()    get ─▶ values, context ─▶ put · delete with that context
//! ```
//!
//! **Invariant.** None of these writes is repeated after an unknown outcome: a second increment would count, too.
//! Adding and removing an element may be repeated by whoever asked for it; it then is as if it had been asked for
//! again.

use crate::{
    into_bytes::IntoBytes,
    keyspace::{Ap, Cp, Keyspace},
    operation::{Delete, Increment, Put},
    read::Get,
    write::Write,
};
use kvorum_api::proto;

/// The counters of a keyspace that merges by `counter`.
#[derive(Clone, Debug)]
pub struct Counters(Keyspace<Ap>);

/// The sets of a keyspace that merges by `set`.
#[derive(Clone, Debug)]
pub struct Sets(Keyspace<Ap>);

/// The values of a keyspace that merges by `siblings`.
#[derive(Clone, Debug)]
pub struct Siblings(Keyspace<Ap>);

/// An element that is added or removed.
#[derive(Clone, Debug)]
pub struct Element(pub(crate) proto::Operation);

impl Keyspace<Cp> {
    /// The same keyspace, if it is of mode `ap` and merges by `counter`: a number a key, and every increment counts,
    /// whichever replica took it.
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

    /// The same keyspace, if it is of mode `ap` and merges by `set`: an element that is added stays until somebody who
    /// has seen it removes it.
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

    /// The same keyspace, if it is of mode `ap` and merges by `siblings`: values that did not know of each other are
    /// kept side by side, until somebody who has read them writes one.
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

    /// Adds to a counter; one that is not there counts from 0.
    pub fn increment(&self, key: impl IntoBytes, delta: i64) -> Write<Increment, Ap> {
        self.0.write(Increment::new(key, delta))
    }

    /// Begins anew: what the replica that takes it has seen counts no more. Increments that it has not seen do.
    pub fn reset(&self, key: impl IntoBytes) -> Write<Delete, Ap> {
        self.0.delete(key)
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

    /// Removes an element, if the replica that takes it has seen it. Removing what is not there succeeds.
    pub fn remove(&self, key: impl IntoBytes, element: impl IntoBytes) -> Write<Element, Ap> {
        let remove = proto::Remove { key: key.into_bytes(), element: element.into_bytes() };
        self.0.write(Element(proto::Operation { kind: Some(proto::operation::Kind::Remove(remove)) }))
    }

    /// Removes every element that the replica that takes it has seen.
    pub fn clear(&self, key: impl IntoBytes) -> Write<Delete, Ap> {
        self.0.delete(key)
    }
}

impl Siblings {
    /// Reads what lies under a key: [`crate::GetReply::values`], and the context for the write that is to replace it.
    pub fn get(&self, key: impl IntoBytes) -> Get {
        self.0.get(key)
    }

    /// Replaces what was read by a value; what came since stays beside it. `context` is that of the answer, also if
    /// nothing was found.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes, context: impl IntoBytes) -> Write<Put, Ap> {
        self.0.write(Put::new(key, value).with_context(context))
    }

    /// Removes what was read; what came since stays.
    pub fn delete(&self, key: impl IntoBytes, context: impl IntoBytes) -> Write<Delete, Ap> {
        self.0.write(Delete::new(key).with_context(context))
    }
}
