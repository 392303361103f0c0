//! Client-side caching: tells a connection when keys that it has read, or that have its prefixes, change.
//!
//! A key is noted before it is read, reads are linearizable, and notices are handled only between commands.
//!
//! **Invariant.** After the reply to a tracked read, any change that it does not show leads to an invalidation of its
//! key or of everything, or to the end of the connection.

pub mod commands;
pub mod feed;
pub mod redirect;

use super::{
    client::Client,
    table::{Command, Handler},
    transaction::needs_cp,
};
use crate::{
    pubsub::INVALIDATION_CHANNEL,
    reply::{ELEMENT_BYTES, Reply, Result},
    store::{Change, Store},
    view::{Key, can_exist},
};
use bytes::Bytes;
use feed::{Feed, Notice};
use futures::future::BoxFuture;
use kvorum_api::Mode;
use kvorum_server_core::{
    access::{Caller, Denial, Need},
    frontend::{Cost, Intent, Pass},
};
use redirect::Inbox;
use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    sync::Arc,
};
use tokio::sync::broadcast::{self, error::TryRecvError};

/// The limit on the memory of one connection's tracked keys. Beyond it, the connection invalidates all its keys.
const TRACKED_BYTES_MAX: usize = 16 << 20;
/// Waiting invalidations are merged into messages of about so many keys, because an inbox holds few messages.
const MESSAGE_KEYS: usize = 256;

/// Which keys are tracked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// The keys that were read.
    #[default]
    Read,
    /// The keys read right after `CLIENT CACHING YES`.
    OptIn,
    /// The keys read, except right after `CLIENT CACHING NO`.
    OptOut,
    /// The keys with one of the prefixes.
    Broadcast,
}

#[derive(Clone, Debug, Default)]
pub struct Options {
    pub scope: Scope,
    pub prefixes: Vec<Bytes>,
    /// The id of the connection that gets the invalidations.
    pub redirect: Option<u64>,
    /// Whether the connection's own writes are left out.
    pub skips_own: bool,
}

/// The rights that tracking relies on.
struct Rights {
    caller: Arc<Caller>,
    user: u128,
    revoked: BoxFuture<'static, Denial>,
    /// One for each database, counted against the user's share of watches.
    _passes: Vec<Pass>,
}

pub struct Tracking {
    pub options: Options,
    /// Commands until `CLIENT CACHING` ends, itself included.
    pub caching_commands: u8,
    keys: BTreeSet<Key>,
    bytes: usize,
    feeds: BTreeMap<usize, Arc<Feed>>,
    notices: broadcast::Receiver<Notice>,
    rights: Option<Rights>,
}

pub enum Event {
    Notice(Notice),
    /// Notices were missed.
    Lagged,
    /// Keys from another connection; `None` if some were lost.
    Redirected(Option<Reply>),
    Revoked(Denial),
}

impl Tracking {
    pub fn new(store: &Store, options: Options) -> Self {
        let keys = BTreeSet::new();
        let feeds = BTreeMap::new();
        let notices = store.server.feeds.announcer.notices.subscribe();
        Tracking { options, caching_commands: 0, keys, bytes: 0, feeds, notices, rights: None }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn databases(&self) -> impl Iterator<Item = usize> {
        self.feeds.keys().copied()
    }

    /// Starts to follow a database, unless it does already.
    pub async fn follow(&mut self, store: &Store, db: usize) -> Result<()> {
        if self.feeds.contains_key(&db) {
            return Ok(());
        }
        let server = store.server.clone();
        let keyspace = store.keyspace(db).await?;
        if keyspace.row.mode == Mode::Ap {
            return Err(needs_cp("CLIENT TRACKING", &keyspace.row.name));
        }
        let rights = self.rights_in(store, self.feeds.keys().chain([&db]))?;
        self.feeds.insert(db, server.feeds.follow(&server.frontend, db, &keyspace.row.name).await?);
        self.rights = Some(rights);
        Ok(())
    }

    /// Ties tracking to the connection's current credential and options.
    pub fn authorize(&mut self, store: &Store) -> Result<()> {
        self.rights = Some(self.rights_in(store, self.feeds.keys())?);
        Ok(())
    }

    fn rights_in<'a>(&self, store: &Store, databases: impl Iterator<Item = &'a usize>) -> Result<Rights> {
        let caller = store.new_caller();
        let mut passes = Vec::new();
        let authorizer = caller.authorizer()?;
        for name in databases.map(|db| &store.server.databases[*db]) {
            let granted = authorizer.grants().iter().map(|grant| Need::read(name, &grant.prefix));
            let mut needs: Vec<Need<'_>> = match self.options.scope {
                Scope::Broadcast => self.options.prefixes.iter().map(|prefix| Need::read(name, prefix)).collect(),
                _ => granted.filter(|need| authorizer.allows(*need)).collect(),
            };
            if needs.is_empty() {
                needs.push(Need::read(name, b""));
            }
            let intents = needs.into_iter().map(Intent::Subscription);
            passes.push(store.server.frontend.admit(&authorizer, intents, Cost::Watch { shards: 1 })?);
        }
        let user = authorizer.id_space();
        drop(authorizer);
        Ok(Rights { revoked: Box::pin(caller.clone().revoked()), caller, user, _passes: passes })
    }

    /// Notes the keys of a command, if it only reads.
    pub fn note_read(&mut self, db: usize, command: &Command) {
        if matches!(command.spec.handler, Handler::Read(_)) {
            for key in command.spec.keys_in(&command.args) {
                self.note_key(db, key);
            }
        }
    }

    pub fn note_key(&mut self, db: usize, key: &Bytes) {
        let is_tracked = match self.options.scope {
            Scope::Read => true,
            Scope::OptIn => self.caching_commands > 0,
            Scope::OptOut => self.caching_commands == 0,
            Scope::Broadcast => false,
        };
        if is_tracked && can_exist(key) && self.keys.insert((db, Bytes::copy_from_slice(key))) {
            self.bytes += ELEMENT_BYTES + key.len();
        }
    }

    /// A transaction counts as one command.
    pub fn end_command(&mut self) {
        self.caching_commands = self.caching_commands.saturating_sub(1);
    }

    /// Whether a change of this key must be announced. Reading it again tracks it again.
    fn take(&mut self, db: usize, key: &Bytes) -> bool {
        if self.options.scope == Scope::Broadcast {
            return self.options.prefixes.iter().any(|prefix| key.starts_with(prefix));
        }
        let was_tracked = self.keys.remove(&(db, key.clone()));
        if was_tracked {
            self.bytes -= ELEMENT_BYTES + key.len();
        }
        was_tracked
    }
}

/// Cancel-safe. Without `has_room` for a message, it waits only for a revocation.
pub async fn next_event(tracking: &mut Option<Tracking>, inbox: &mut Option<Inbox>, has_room: bool) -> Event {
    let own = async {
        let Some(Tracking { notices, rights: Some(rights), .. }) = tracking else { return pending().await };
        tokio::select! {
            biased;
            denial = &mut rights.revoked => Event::Revoked(denial),
            notice = notices.recv(), if has_room => notice.map_or(Event::Lagged, Event::Notice),
        }
    };
    let Some(inbox) = inbox else { return own.await };
    tokio::select! {
        event = own => event,
        keys = inbox.keys.recv(), if has_room => Event::Redirected(keys),
    }
}

/// Delivers the waiting invalidations, so that they precede the next reply. Must not be called between noting a key and
/// reading it, because an invalidation would end the key's tracking too early.
pub fn deliver_waiting(client: &mut Client) {
    let mut keys = Vec::new();
    for _ in 0..client.tracking.as_ref().map_or(0, |tracking| tracking.notices.len()) {
        let Some(tracking) = &mut client.tracking else { break };
        match tracking.notices.try_recv() {
            Ok(Notice::Changes(db, changes)) => keys.extend(take_changed(client, db, &changes)),
            Ok(gap) => deliver(client, Event::Notice(gap)),
            Err(TryRecvError::Lagged(_)) => deliver(client, Event::Lagged),
            Err(TryRecvError::Empty | TryRecvError::Closed) => break,
        }
        if keys.len() >= MESSAGE_KEYS {
            invalidate_keys(client, std::mem::take(&mut keys));
        }
    }
    invalidate_keys(client, keys);
    while let Some(inbox) = &mut client.inbox
        && let Ok(keys) = inbox.keys.try_recv()
    {
        push(client, keys);
    }
}

pub fn deliver(client: &mut Client, event: Event) {
    match (event, &mut client.tracking) {
        (Event::Redirected(Some(keys)), _) => push(client, keys),
        (Event::Redirected(None), _) => {
            push(client, Reply::Null);
            client.is_closing = true;
        }
        (Event::Notice(Notice::Changes(db, changes)), _) => {
            let keys = take_changed(client, db, &changes);
            invalidate_keys(client, keys);
        }
        (Event::Notice(Notice::Gap(db)), Some(tracking)) if !tracking.feeds.contains_key(&db) => {}
        _ => invalidate_all(client),
    }
}

/// The changed keys that the connection must invalidate.
fn take_changed(client: &mut Client, db: usize, changes: &[Change]) -> Vec<Bytes> {
    let mut keys = Vec::new();
    let Some(tracking) = client.tracking.as_mut().filter(|tracking| tracking.feeds.contains_key(&db)) else {
        return keys;
    };
    let own = client.store.own_versions.as_ref();
    for Change { key, version } in changes {
        let is_own = matches!((own, version), (Some(own), Some(version)) if own.contains(version));
        if !is_own && tracking.take(db, key) {
            keys.push(key.clone());
        }
    }
    if !keys.is_empty() {
        // Each key is authorized before it is sent. A key is noted even if its read was denied, and a policy may deny
        // single keys of a prefix.
        let authorizer = tracking.rights.as_ref().and_then(|rights| rights.caller.authorizer().ok());
        let name = &client.store.server.databases[db];
        keys.retain(|key| authorizer.as_ref().is_some_and(|it| it.allows(Need::read(name, key))));
    }
    keys
}

fn invalidate_keys(client: &mut Client, keys: Vec<Bytes>) {
    if !keys.is_empty() {
        invalidate(client, Reply::Array(keys.into_iter().map(Reply::Bulk).collect()));
    }
}

/// Keeps the tracked keys within their limit.
pub fn trim(client: &mut Client) {
    if client.tracking.as_ref().is_some_and(|tracking| tracking.bytes > TRACKED_BYTES_MAX) {
        invalidate_all(client);
    }
}

pub fn invalidate_all(client: &mut Client) {
    if let Some(tracking) = &mut client.tracking {
        tracking.keys.clear();
        tracking.bytes = 0;
    }
    invalidate(client, Reply::Null);
}

fn invalidate(client: &mut Client, keys: Reply) {
    let Some(Tracking { options: Options { redirect: Some(id), .. }, rights: Some(Rights { user, .. }), .. }) =
        client.tracking
    else {
        return push(client, keys);
    };
    if !client.store.server.inboxes.send(id, user, keys) && client.output.is_resp3 {
        client.output.encode(&Reply::Push(vec![Reply::text("tracking-redir-broken"), Reply::Integer(id as i64)]));
    }
}

fn push(client: &mut Client, keys: Reply) {
    if client.output.is_resp3 {
        client.output.encode(&Reply::Push(vec![Reply::text("invalidate"), keys]));
    } else if client.subscriptions.has_invalidations {
        client.output.encode(&Reply::Push(vec![Reply::text("message"), Reply::text(INVALIDATION_CHANNEL), keys]));
    }
}
