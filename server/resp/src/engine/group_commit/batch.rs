//! A batch: the commands of one connection that enter a queue together, and how their run ends.

use crate::{
    engine::{
        blocking::{PendingPop, Presence},
        client::Client,
        forward::Origin,
        table::Command,
        transaction::{Watches, Written},
    },
    reply::{Code, Error, Reply},
    view::Key,
};
use bytes::Bytes;
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::Instant;

/// Ends a transaction without effect once one of its batches [is withdrawn](Batch::is_withdrawn). No client gets it.
pub const WITHDRAWN: Error = Error::coded(Code::TryAgain, "a command of the transaction was withdrawn");

#[derive(Default)]
pub struct Batch {
    pub db: usize,
    pub commands: Vec<Command>,
    /// Whether it shares its transaction with no other batch.
    pub is_exclusive: bool,
    /// Whether it is a `MULTI` that shares a transaction.
    pub is_multi: bool,
    /// Set for an exclusive `MULTI`.
    pub watches: Option<Watches>,
    pub pops: Vec<PendingPop>,
    /// The connection that has sent it, unless that is on another node or the batch is a round of blocked clients.
    pub sender: Option<Arc<Presence>>,
    /// Set if another node has forwarded it.
    pub origin: Option<Origin>,
    /// How long its scripts have waited for admission behind a backlog. That counts against their timeout.
    pub admission_wait: OnceLock<Duration>,
}

/// How a batch ended. Only `Replies` and `Encoded` can follow a write.
pub enum Outcome {
    Replies {
        replies: Vec<Reply>,
        /// The database that is selected afterwards.
        db: usize,
        /// What its scripts have read, if the connection tracks keys.
        tracked: BTreeSet<Key>,
    },
    /// For a forwarded batch: the body of its note, and what its whole transaction wrote.
    Encoded(Bytes, Arc<Written>),
    WatchBroken,
    /// The transaction was refused, which may be the fault of any of its commands. Each must run alone.
    Refused,
    Withdrawn,
}

/// About how much work a command is: 1, or 4 for a script, and 1 more for each KiB of arguments.
pub fn weight(command: &Command) -> usize {
    let bytes: usize = command.args.iter().map(Bytes::len).sum();
    let base = if command.spec.is_eval() { 4 } else { 1 };
    base + (bytes >> 10)
}

impl Batch {
    pub fn new(client: &Client, commands: Vec<Command>) -> Batch {
        Batch { db: client.db, commands, sender: Some(client.presence.clone()), ..Batch::default() }
    }

    /// [Watches](Presence::watch) each of its clients on this node, and returns whether one is still there. The sender
    /// of a forwarded batch finds the outcome by itself.
    pub fn watch_clients(&self) -> bool {
        let clients = self.sender.iter().chain(self.pops.iter().flat_map(|pop| &pop.presence));
        clients.filter(|client| client.watch()).count() > 0
    }

    pub fn weight(&self) -> usize {
        self.commands.iter().map(weight).sum()
    }

    /// The keys that its commands name.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.commands.iter().flat_map(|command| command.spec.keys_in(&command.args))
    }

    /// When the first of its pops times out.
    pub fn deadline(&self) -> Option<Instant> {
        self.pops.iter().filter_map(|pop| pop.deadline).min()
    }

    /// Whether the batch must not be proposed on this node. Once true, this stays true.
    pub fn is_withdrawn(&self) -> bool {
        self.pops.iter().any(PendingPop::is_over) || self.origin.as_ref().is_some_and(Origin::is_declined)
    }
}
