//! The subscriptions of one connection: the commands that change them, and the delivery of their messages.
//!
//! **Invariant.** A subscription's messages come after its confirmation, and before the confirmation of its end.

use super::client::Client;
use crate::{
    databases::check_assigned,
    glob,
    publication::Kind,
    pubsub::{
        Broker, INVALIDATION_CHANNEL, check_name,
        inbound::Interest,
        mailbox::{End, Mailbox},
        registry::{Subscriber, visible_prefix},
    },
    reply::{Code, Error, Output, Reply, Result},
    store::Store,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_server_core::{
    access::{Authorizer, Caller, Denial, Need},
    frontend::{Cost, Intent},
};
use parking_lot::RwLock;
use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    sync::Arc,
};

/// The most subscriptions of one kind on one connection.
const CHANNELS_MAX: usize = 100_000;
const PATTERNS_MAX: usize = 1_000;
/// Messages stay in the mailbox, where subscribers share them, while a connection has this much to send.
pub const OUTPUT_BYTES_MAX: usize = 64 << 10;
const NOTIFICATION_PREFIXES: [&[u8]; 2] = [b"__keyspace@", b"__keyevent@"];
const KINDS: [Kind; 3] = [Kind::Channel, Kind::Pattern, Kind::Shard];

/// A connection's place in the registry, which ends when it is dropped.
struct Registration {
    broker: Arc<Broker>,
    subscriber: Arc<Subscriber>,
    /// The subscribed names by kind, each with the database that was selected at the time.
    names: [BTreeMap<Bytes, usize>; 3],
    revoked: BoxFuture<'static, Denial>,
    _interest: Interest,
}

impl Drop for Registration {
    fn drop(&mut self) {
        for kind in KINDS {
            for name in self.names[kind as usize].keys() {
                self.broker.registry.remove(self.subscriber.id, kind, name);
            }
        }
    }
}

#[derive(Default)]
pub struct Subscriptions {
    /// Whether it subscribes to the channel of client-side caching, which needs no grant and no other node.
    pub has_invalidations: bool,
    /// `None` without any other subscription.
    registration: Option<Box<Registration>>,
}

impl Subscriptions {
    pub fn is_empty(&self) -> bool {
        !self.has_invalidations && self.registration.is_none()
    }

    pub fn count(&self, kind: Kind) -> usize {
        let registered = self.registration.as_ref().map_or(0, |it| it.names[kind as usize].len());
        registered + usize::from(kind == Kind::Channel && self.has_invalidations)
    }

    /// The database of each subscription.
    pub fn databases(&self) -> impl Iterator<Item = usize> {
        self.registration.iter().flat_map(|it| &it.names).flat_map(BTreeMap::values).copied()
    }

    /// Completes when [`deliver`] has something to do. Without `has_room`, that is only to close. Cancel-safe.
    pub async fn wait(&mut self, has_room: bool) {
        let Some(registration) = self.registration.as_deref_mut() else { return pending().await };
        let mailbox = &registration.subscriber.mailbox;
        tokio::select! {
            biased;
            denial = &mut registration.revoked => mailbox.close(End::Revoked(denial.into())),
            () = mailbox.wait(has_room) => {}
        }
    }

    /// The size of the messages in the mailbox.
    pub fn waiting_bytes(&self) -> usize {
        self.registration.as_ref().map_or(0, |it| it.subscriber.mailbox.bytes())
    }

    /// Moves about `bytes_max` of messages to `output`. If the mailbox is closed, it returns why, also at a later call.
    pub fn move_messages(&self, bytes_max: usize, output: &mut Output) -> Option<End> {
        let (deliveries, end) = self.registration.as_ref()?.subscriber.mailbox.take(bytes_max);
        for delivery in deliveries {
            output.encode(&delivery.into_reply());
        }
        end
    }

    /// Ties the subscriptions to the connection's new credential, or ends them if that does not allow them all.
    pub fn change_caller(&mut self, store: &Store) {
        let Some(registration) = self.registration.as_deref_mut() else { return };
        let caller = store.new_caller();
        let mut subscriptions = Vec::new();
        for kind in KINDS {
            subscriptions.extend(registration.names[kind as usize].iter().map(|(name, db)| (kind, *db, name)));
        }
        if let Err(error) = admit(store, &caller, &subscriptions) {
            registration.subscriber.mailbox.close(End::Revoked(error));
        }
        *registration.subscriber.caller.write() = caller.clone();
        registration.revoked = Box::pin(caller.revoked());
    }

    fn contains(&self, kind: Kind, name: &Bytes) -> bool {
        self.registration.as_ref().is_some_and(|it| it.names[kind as usize].contains_key(name))
    }

    /// The number that a confirmation states. Shard channels are counted apart.
    fn confirmed_count(&self, kind: Kind) -> usize {
        if kind == Kind::Shard { self.count(kind) } else { self.count(Kind::Channel) + self.count(Kind::Pattern) }
    }

    fn release_if_unused(&mut self) {
        self.registration.take_if(|registration| registration.names.iter().all(BTreeMap::is_empty));
    }
}

/// Authorizes subscriptions, each with its database, and makes `caller` rely on the grants that allow them.
fn admit(store: &Store, caller: &Caller, subscriptions: &[(Kind, usize, &Bytes)]) -> Result<()> {
    let authorizer = caller.authorizer()?;
    let mut prefixes = Vec::new();
    for &(kind, db, name) in subscriptions {
        let keyspace = store.server.databases[db].as_str();
        if kind == Kind::Pattern {
            prefixes.extend(pattern_prefixes(&authorizer, keyspace, name).into_iter().map(|it| (keyspace, it)));
        } else {
            prefixes.push((keyspace, name.clone()));
        }
    }
    let intents = prefixes.iter().map(|(keyspace, prefix)| Intent::Subscription(Need::read(keyspace, prefix)));
    store.server.frontend.admit(&authorizer, intents, Cost::RateOnly)?;
    Ok(())
}

/// The prefixes that a pattern needs to read: its own, or else those that the caller may read below it.
fn pattern_prefixes(authorizer: &Authorizer<'_>, keyspace: &str, pattern: &[u8]) -> Vec<Bytes> {
    let literal = glob::literal_prefix(pattern);
    let mut prefixes = Vec::new();
    if !authorizer.allows(Need::read(keyspace, &literal)) {
        for grant in authorizer.grants() {
            if grant.prefix.starts_with(&literal) && authorizer.allows(Need::read(keyspace, &grant.prefix)) {
                prefixes.push(Bytes::copy_from_slice(&grant.prefix));
            }
        }
    }
    if prefixes.is_empty() {
        prefixes.push(literal.into());
    }
    prefixes
}

fn is_invalidations(kind: Kind, name: &Bytes) -> bool {
    kind == Kind::Channel && name == INVALIDATION_CHANNEL
}

/// Refuses a subscription to keyspace notifications, which would be confirmed and then get no message.
fn check_not_notifications(kind: Kind, name: &Bytes) -> Result<()> {
    let literal = visible_prefix(kind, name);
    let is_cut_by_wildcard = literal.len() < name.len() && literal.starts_with(b"__key");
    let is_of = |prefix: &&[u8]| literal.starts_with(prefix) || (is_cut_by_wildcard && prefix.starts_with(&literal));
    if kind != Kind::Shard && NOTIFICATION_PREFIXES.iter().any(is_of) {
        return Err(Error::fixed("Kvorum does not send keyspace notifications: use a watch, or CLIENT TRACKING"));
    }
    Ok(())
}

fn confirmation(command: &str, name: Option<&Bytes>, count: usize) -> Reply {
    Reply::Push(vec![Reply::text(command), name.cloned().into(), count.into()])
}

/// Sends all confirmations but the last, which is the command's reply.
fn confirm(client: &mut Client, mut confirmations: Vec<Reply>) -> Reply {
    let last = confirmations.pop().unwrap_or(Reply::Null);
    for confirmation in &confirmations {
        client.output.encode(confirmation);
    }
    last
}

/// Also `PSUBSCRIBE` and `SSUBSCRIBE`. It subscribes to all names or to none.
pub async fn subscribe(client: &mut Client, args: &[Bytes], kind: Kind) -> Result {
    let command = String::from_utf8_lossy(&args[0]).to_ascii_lowercase();
    let mut new = BTreeSet::new();
    for name in &args[1..] {
        check_name(name)?;
        check_not_notifications(kind, name)?;
        if is_invalidations(kind, name) {
            client.open_inbox()?;
        } else if !client.subscriptions.contains(kind, name) {
            // The name is copied, so that the subscription does not keep the connection's input buffer alive.
            new.insert(Bytes::copy_from_slice(name));
        }
    }
    let mut count = client.subscriptions.confirmed_count(kind);
    if !new.is_empty() {
        register(client, kind, &new).await?;
    }
    let mut confirmations = Vec::new();
    for name in &args[1..] {
        let is_new = if is_invalidations(kind, name) {
            !std::mem::replace(&mut client.subscriptions.has_invalidations, true)
        } else {
            new.remove(name)
        };
        count += usize::from(is_new);
        confirmations.push(confirmation(&command, Some(name), count));
    }
    Ok(confirm(client, confirmations))
}

async fn register(client: &mut Client, kind: Kind, names: &BTreeSet<Bytes>) -> Result<()> {
    let broker = client.store.server.broker.clone();
    let db = client.db;
    check_assigned(db)?;
    let count_max = if kind == Kind::Pattern { PATTERNS_MAX } else { CHANNELS_MAX };
    if client.subscriptions.count(kind) + names.len() > count_max {
        return Err(Error::fixed(
            "a connection subscribes to at most 100,000 channels and 1,000 patterns: unsubscribe, or open another",
        ));
    }
    let caller = match &client.subscriptions.registration {
        Some(registration) => registration.subscriber.caller.read().clone(),
        None => client.store.new_caller(),
    };
    let subscriptions: Vec<_> = names.iter().map(|name| (kind, db, name)).collect();
    admit(&client.store, &caller, &subscriptions)?;
    if broker.is_cut_off() {
        return Err(Error::coded(Code::Loading, "this node is cut off from its cluster: subscribe through another"));
    }
    let mut registration = match client.subscriptions.registration.take() {
        Some(registration) => registration,
        None => {
            let interest = broker.inbound.declare_interest(&broker).await;
            let id = client.store.link.id;
            let subscriber = Subscriber { id, caller: RwLock::new(caller.clone()), mailbox: Mailbox::default() };
            Box::new(Registration {
                broker: broker.clone(),
                subscriber: Arc::new(subscriber),
                names: Default::default(),
                revoked: Box::pin(caller.revoked()),
                _interest: interest,
            })
        }
    };
    let result = broker.registry.add(&registration.subscriber, db, kind, names);
    if result.is_ok() {
        registration.names[kind as usize].extend(names.iter().map(|name| (name.clone(), db)));
    }
    client.subscriptions.registration = Some(registration);
    client.subscriptions.release_if_unused();
    result
}

/// Also `PUNSUBSCRIBE` and `SUNSUBSCRIBE`. Without names, it ends all subscriptions of its kind.
pub fn unsubscribe(client: &mut Client, args: &[Bytes], kind: Kind) -> Result {
    let command = String::from_utf8_lossy(&args[0]).to_ascii_lowercase();
    let subscriptions = &mut client.subscriptions;
    let mut names = args[1..].to_vec();
    if names.is_empty() {
        if kind == Kind::Channel && subscriptions.has_invalidations {
            names.push(Bytes::from_static(INVALIDATION_CHANNEL.as_bytes()));
        }
        if let Some(registration) = &subscriptions.registration {
            names.extend(registration.names[kind as usize].keys().cloned());
        }
    }
    let mut confirmations = Vec::new();
    for name in &names {
        if is_invalidations(kind, name) {
            subscriptions.has_invalidations = false;
        } else if let Some(registration) = &mut subscriptions.registration {
            registration.names[kind as usize].remove(name);
            registration.broker.registry.remove(registration.subscriber.id, kind, name);
        }
        confirmations.push(confirmation(&command, Some(name), subscriptions.confirmed_count(kind)));
    }
    if names.is_empty() {
        confirmations.push(confirmation(&command, None, subscriptions.confirmed_count(kind)));
    }
    // The waiting messages are delivered before the confirmations, because their publishers have already counted this
    // connection as a receiver.
    deliver(client, usize::MAX);
    client.subscriptions.release_if_unused();
    Ok(confirm(client, confirmations))
}

/// Moves about `bytes_max` of messages to the connection's output, and closes it if its mailbox is closed.
pub fn deliver(client: &mut Client, bytes_max: usize) {
    if client.is_closing {
        return;
    }
    let end = client.subscriptions.move_messages(bytes_max, &mut client.output);
    // Only a revocation sends an error. Clients hand an error to the application, but after a plain close they
    // reconnect and subscribe again.
    let reason = match end {
        None => return,
        Some(End::Missed) => "missed",
        Some(End::Slow) => "slow",
        Some(End::Revoked(error)) => {
            client.output.encode(&Reply::Error(error));
            "revoked"
        }
    };
    metrics::counter!("kv_server_redis_closed_total", "reason" => reason).increment(1);
    client.is_closing = true;
}
