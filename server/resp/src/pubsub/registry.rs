//! The subscriptions of this node's connections, and the delivery of a message to them.
//!
//! **Invariant.** A subscription gets a message only if the publisher may write the channel in the subscription's
//! keyspace, and the subscriber may read it there and in the publisher's.

use super::{
    mailbox::{Delivery, End, Mailbox, SharedMessage},
    wire::{Listing, Query, Row, Selection},
};
use crate::{
    databases::Databases,
    glob,
    publication::{Kind, Message},
    reply::{ELEMENT_BYTES, Error, Result},
};
use bytes::Bytes;
use kvorum_server_core::access::{Caller, Need};
use parking_lot::RwLock;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

/// What a subscription costs in memory besides its name, here and in its connection.
const SUBSCRIPTION_BYTES: usize = 512;
/// The most distinct patterns on a node. The limit is needed because every message is matched against each pattern.
const PATTERNS_MAX: usize = 10_000;
/// The sum of [`backtracking_bytes`] over the different patterns.
const BACKTRACKING_BYTES_MAX: usize = 16 << 10;
/// The budget of a node with ample memory.
const BUDGET_BYTES_MAX: usize = 256 << 20;
const LISTING_BYTES_MAX: usize = 16 << 20;
/// Steps of pattern matching for one listing.
const LISTING_STEPS_MAX: usize = 64 << 20;

/// A connection that has subscriptions.
pub struct Subscriber {
    pub id: u64,
    /// Replaced by `AUTH`.
    pub caller: RwLock<Arc<Caller>>,
    pub mailbox: Mailbox,
}

struct Subscription {
    subscriber: Arc<Subscriber>,
    db: usize,
}

/// By name, then by connection id.
type Table = BTreeMap<Bytes, BTreeMap<u64, Subscription>>;

#[derive(Default)]
struct State {
    /// By kind.
    tables: [Table; 3],
    /// By connection id, with the number of their subscriptions.
    subscribers: BTreeMap<u64, (Arc<Subscriber>, usize)>,
    bytes: usize,
    backtracking_bytes: usize,
}

pub struct Registry {
    databases: Arc<Databases>,
    state: RwLock<State>,
    /// The memory limit of the subscriptions. The messages in all mailboxes have a separate limit of the same size.
    budget_bytes: usize,
    backlog_bytes: Arc<AtomicUsize>,
    subscriptions: metrics::Gauge,
    deliveries: metrics::Counter,
}

/// The part of a pattern that may be compared again for each byte of a channel: what follows its first star.
fn backtracking_bytes(pattern: &[u8]) -> usize {
    pattern.iter().position(|byte| *byte == b'*').map_or(0, |star| pattern.len() - star - 1)
}

/// In Redis a star does not match the empty channel.
fn matches(pattern: &[u8], channel: &[u8]) -> bool {
    if channel.is_empty() { pattern.is_empty() } else { glob::matches(pattern, channel) }
}

/// The prefix that a caller must be able to read in order to see a subscription.
pub fn visible_prefix(kind: Kind, name: &Bytes) -> Bytes {
    if kind == Kind::Pattern { glob::literal_prefix(name).into() } else { name.clone() }
}

impl Registry {
    pub fn new(databases: Arc<Databases>, memory_bytes_max: Option<usize>) -> Self {
        Registry {
            databases,
            state: RwLock::default(),
            budget_bytes: memory_bytes_max.map_or(BUDGET_BYTES_MAX, |bytes| BUDGET_BYTES_MAX.min(bytes / 8)),
            backlog_bytes: Arc::default(),
            subscriptions: metrics::gauge!("kv_server_redis_subscriptions"),
            deliveries: metrics::counter!("kv_server_redis_deliveries_total"),
        }
    }

    /// The connections that have subscriptions.
    pub fn subscriber_count(&self) -> usize {
        self.state.read().subscribers.len()
    }

    /// The different names that have subscriptions.
    pub fn name_count(&self, kind: Kind) -> usize {
        self.state.read().tables[kind as usize].len()
    }

    /// Adds all of `names`, which must be new to the subscriber, or none.
    pub fn add(&self, subscriber: &Arc<Subscriber>, db: usize, kind: Kind, names: &BTreeSet<Bytes>) -> Result<()> {
        let state = &mut *self.state.write();
        let table = &mut state.tables[kind as usize];
        let bytes: usize = names.iter().map(|name| SUBSCRIPTION_BYTES + name.len()).sum();
        if state.bytes + bytes > self.budget_bytes {
            let mib = self.budget_bytes >> 20;
            let message = format!("the subscriptions of a node take at most {mib} MiB: use fewer, or another node");
            return Err(Error::new(message));
        }
        if kind == Kind::Pattern {
            let new: Vec<&Bytes> = names.iter().filter(|name| !table.contains_key(*name)).collect();
            let backtracking: usize = new.iter().map(|pattern| backtracking_bytes(pattern)).sum();
            if table.len() + new.len() > PATTERNS_MAX {
                return Err(Error::fixed("a node has at most 10,000 different patterns: use fewer, or another node"));
            }
            if state.backtracking_bytes + backtracking > BACKTRACKING_BYTES_MAX {
                return Err(Error::fixed(
                    "the patterns of a node have at most 16 KiB in all after their first *: put the * at the end",
                ));
            }
            state.backtracking_bytes += backtracking;
        }
        for name in names {
            let subscription = Subscription { subscriber: subscriber.clone(), db };
            table.entry(name.clone()).or_default().insert(subscriber.id, subscription);
        }
        state.bytes += bytes;
        let (_, count) = state.subscribers.entry(subscriber.id).or_insert_with(|| (subscriber.clone(), 0));
        *count += names.len();
        self.subscriptions.increment(names.len() as f64);
        Ok(())
    }

    /// After this, the subscription puts nothing more into its mailbox.
    pub fn remove(&self, id: u64, kind: Kind, name: &Bytes) {
        let state = &mut *self.state.write();
        let table = &mut state.tables[kind as usize];
        let Some(subscriptions) = table.get_mut(name) else { return };
        if subscriptions.remove(&id).is_none() {
            return;
        }
        if subscriptions.is_empty() {
            table.remove(name);
            if kind == Kind::Pattern {
                state.backtracking_bytes -= backtracking_bytes(name);
            }
        }
        state.bytes -= SUBSCRIPTION_BYTES + name.len();
        if let Some((_, count)) = state.subscribers.get_mut(&id) {
            *count -= 1;
            if *count == 0 {
                state.subscribers.remove(&id);
            }
        }
        self.subscriptions.decrement(1.0);
    }

    pub fn close_all(&self, end: &End) {
        for (subscriber, _) in self.state.read().subscribers.values() {
            subscriber.mailbox.close(end.clone());
        }
    }

    /// Returns the number of subscriptions that got the message.
    pub fn deliver(&self, message: &Message) -> u64 {
        let state = self.state.read();
        let mut receivers = Vec::new();
        if let Some(subscriptions) = state.tables[message.kind as usize].get(&message.channel) {
            receivers.extend(subscriptions.values().map(|subscription| (subscription, None)));
        }
        if message.kind == Kind::Channel {
            for (pattern, subscriptions) in &state.tables[Kind::Pattern as usize] {
                if matches(pattern, &message.channel) {
                    receivers.extend(subscriptions.values().map(|subscription| (subscription, Some(pattern))));
                }
            }
        }
        receivers.retain(|(subscription, _)| self.may_receive(subscription, message));
        if receivers.is_empty() {
            return 0;
        }
        let shared = SharedMessage::new(message, receivers.len(), &self.backlog_bytes);
        let mut count = 0;
        for (subscription, pattern) in receivers {
            let delivery = Delivery { message: shared.clone(), pattern: pattern.cloned() };
            count += u64::from(subscription.subscriber.mailbox.push(delivery));
        }
        drop(shared);
        self.trim_backlog(&state);
        self.deliveries.increment(count);
        count
    }

    fn may_receive(&self, subscription: &Subscription, message: &Message) -> bool {
        let keyspace = &self.databases[subscription.db];
        if !message.audience.contains(keyspace) {
            return false;
        }
        let caller = subscription.subscriber.caller.read();
        let authorizer = match caller.authorizer() {
            Ok(authorizer) => authorizer,
            // The mailbox is closed here, because the denial may end before the connection notices it, and the message
            // would then be lost silently.
            Err(denial) => {
                subscription.subscriber.mailbox.close(End::Revoked(denial.into()));
                return false;
            }
        };
        let may_read_in = |keyspace: &str| authorizer.allows(Need::read(keyspace, &message.channel));
        may_read_in(keyspace) && (*keyspace == message.keyspace || may_read_in(&message.keyspace))
    }

    fn trim_backlog(&self, state: &State) {
        while self.backlog_bytes.load(Ordering::Relaxed) > self.budget_bytes {
            let mailboxes = state.subscribers.values().map(|(subscriber, _)| &subscriber.mailbox);
            match mailboxes.max_by_key(|mailbox| mailbox.bytes()) {
                Some(fullest) if fullest.bytes() > 0 => fullest.close(End::Slow),
                _ => return,
            }
        }
    }

    /// Only names within the query's scopes count towards its limits.
    pub fn list(&self, query: &Query) -> Listing {
        let state = self.state.read();
        let table = &state.tables[query.kind as usize];
        let candidates: Vec<_> = match &query.selection {
            Selection::All => table.iter().collect(),
            Selection::Named(names) => names.iter().filter_map(|name| table.get_key_value(name)).collect(),
            Selection::Matching(pattern) => {
                let prefix = Bytes::from(glob::literal_prefix(pattern));
                table.range(prefix.clone()..).take_while(|(name, _)| name.starts_with(&prefix)).collect()
            }
        };
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut steps = 0;
        for (name, subscriptions) in candidates {
            let counts = self.count_visible(query, name, subscriptions);
            if counts.is_empty() {
                continue;
            }
            if let Selection::Matching(pattern) = &query.selection {
                steps += pattern.len() + name.len() * (1 + backtracking_bytes(pattern));
                if steps > LISTING_STEPS_MAX {
                    return Listing::TooLarge;
                }
                if !matches(pattern, name) {
                    continue;
                }
            }
            for (keyspace, subscribers) in counts {
                bytes += ELEMENT_BYTES + keyspace.len() + name.len();
                rows.push(Row { keyspace: keyspace.to_owned(), name: name.clone(), subscribers });
            }
            if bytes > LISTING_BYTES_MAX {
                return Listing::TooLarge;
            }
        }
        Listing::Rows(rows)
    }

    /// The subscriptions to one name that are within the query's scopes, by keyspace.
    fn count_visible(
        &self,
        query: &Query,
        name: &Bytes,
        subscriptions: &BTreeMap<u64, Subscription>,
    ) -> BTreeMap<&str, u64> {
        let mut counts = BTreeMap::new();
        for subscription in subscriptions.values() {
            *counts.entry(self.databases[subscription.db].as_str()).or_default() += 1;
        }
        let needed = visible_prefix(query.kind, name);
        counts.retain(|keyspace: &&str, _| {
            let mut scopes = query.scopes.iter();
            scopes
                .any(|(scope, prefix)| (scope.is_empty() || scope.as_str() == *keyspace) && needed.starts_with(prefix))
        });
        counts
    }
}
