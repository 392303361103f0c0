//! The Redis protocol, RESP2 and RESP3, as an adapter over the frontend. `docs/guide/redis.md` states its promises.
//!
//! A module imports only from the layers below its own, which `tools/tidy` checks:
//!
//! ```text
//!   connection   reads a socket, and sends the replies
//!   engine       looks a command up, and runs it: in a pipeline or a transaction, here or at its shard's leader
//!   commands     what each command on data does, as a pure function over a view
//!     pages        fetches the pages of large collections that a view lacks
//!     pubsub       carries messages between nodes, and to the mailboxes of subscribers
//!   store        one connection's reads and writes, through the services
//!     contention   the keys that have lately lost a conflict
//!   view         the rows that commands see, and the writes that they buffer
//!   parse        the syntax of requests; beside it `cursors`, `databases`, `key_counts`, `publication`, `statistics`
//!   reply        replies and errors; beside it `glob`
//! ```
//!
//! An indented module is in the layer of the one above it. `Server`, in this file, is in no layer: it owns the state
//! that connections share, and `store` and the layers above reach that state through its fields.

// Proving that a connection's future is `Send` descends through every layer.
#![recursion_limit = "256"]

mod commands;
mod connection;
mod contention;
mod cursors;
mod databases;
mod engine;
mod glob;
mod key_counts;
mod pages;
mod parse;
mod publication;
mod pubsub;
mod reply;
mod statistics;
mod store;
mod view;

use bytes::Bytes;
use cursors::Cursors;
use databases::Databases;
use engine::{blocking, client_list, forward, group_commit, scripts, tracking};
use futures::{Stream, StreamExt as _};
use key_counts::KeyCounts;
use kvorum_api::{EvictionPolicy, Mode, NodeId, limits::TXN_OPERATIONS_MAX};
use kvorum_server_core::{
    access::Caller,
    config::{self, Config},
    connection::Connection,
    frontend::{
        Frontend,
        router::{RoutingTable, ShardRoute},
    },
    services::{ServerContext, pages::PageCache, readiness::Readiness, redis_databases, session::RequestIds},
    tls::ClientConnection,
};
use parking_lot::Mutex;
use rand::{
    RngExt as _, SeedableRng as _,
    rand_core::UnwrapErr,
    rngs::{SmallRng, SysRng},
};
use reply::Code;
use statistics::{Lookups, Statistics};
use std::{
    collections::BTreeSet,
    pin::pin,
    sync::{Arc, atomic::AtomicUsize},
};
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
    time::Instant,
};

/// What the connections of the port share.
struct Server {
    frontend: Arc<Frontend>,
    readiness: Arc<Readiness>,
    databases: Arc<Databases>,
    started: Instant,
    connections: AtomicUsize,
    clients: client_list::ClientList,
    cursors: Cursors,
    feeds: tracking::feed::Feeds,
    inboxes: tracking::redirect::Inboxes,
    broker: Arc<pubsub::Broker>,
    scripts: scripts::Scripts,
    queues: group_commit::Queues,
    forwarding: forward::Forwarding,
    contention: contention::Contention,
    blocking: blocking::BlockedClients,
    pages: PageCache,
    /// Limits the transactions that hold many pages at once. Each takes one permit.
    large_reads: Arc<Semaphore>,
    request_ids: Arc<RequestIds>,
    rng: Mutex<SmallRng>,
    commands: metrics::Counter,
    statistics: Statistics,
    key_counts: KeyCounts,
}

impl Server {
    /// The caller of a connection before `AUTH`.
    fn caller(&self, link: &ClientConnection) -> Caller {
        Caller::anonymous(self.frontend.access.clone(), "Redis").on(link, || None)
    }

    /// Fails `PING` while the node is not ready for the keyspace of `db`, because balancers and pools take the reply
    /// for the node's health. redis-py treats `LOADING` as a broken connection.
    fn check_ready(&self, db: usize) -> reply::Result<()> {
        let mode = self.frontend.router.table().keyspace(&self.databases[db]).map_or(Mode::Cp, |it| it.row.mode);
        if self.readiness.was_ready(mode) {
            return Ok(());
        }
        // The error gives no reason, because the reasons name keyspaces that the caller may have no right to see.
        Err(reply::Error::coded(Code::Loading, "this node is not ready: /readyz on its admin port says why"))
    }

    /// The bound of a database in bytes; 0 if it has none.
    fn max_bytes(&self, db: usize) -> u64 {
        self.frontend.router.table().keyspace(&self.databases[db]).map_or(0, |it| it.row.options.bound.bytes_max)
    }

    /// Redis's name for what a database does when it is full.
    fn eviction_policy(&self, db: usize) -> &'static str {
        let table = self.frontend.router.table();
        let keyspace = table.keyspace(&self.databases[db]).ok().filter(|keyspace| keyspace.is_bounded());
        let policy = match keyspace.map(|keyspace| keyspace.row.options.bound.eviction) {
            None => EvictionPolicy::NoEviction,
            // Redis has no policy named `safe`, and `volatile-lru` differs only in that it evicts locks.
            Some(EvictionPolicy::Safe) => EvictionPolicy::VolatileLru,
            Some(policy) => policy,
        };
        policy.as_str()
    }

    fn add_lookups(&self, db: usize, lookups: Lookups) {
        if lookups.hits + lookups.misses > 0
            && let Ok(keyspace) = self.frontend.router.table().keyspace(&self.databases[db])
        {
            self.statistics.add_lookups(keyspace, lookups);
        }
    }

    /// Whether commands that began with `table` should run again, because they were planned for the mode and the shards
    /// from before a conversion.
    fn must_repeat(&self, db: usize, table: &RoutingTable, error: &reply::Error) -> bool {
        matches!(error.code, Code::Err | Code::TryAgain)
            && table.keyspace(&self.databases[db]).is_ok_and(|keyspace| self.frontend.successor_of(keyspace).is_some())
    }

    /// The route to a key's shard; `None` unless its database is CP and not paused. After the pause of a conversion,
    /// another node may lead the key's shard.
    fn route_of(&self, db: usize, key: &Bytes) -> Option<Arc<ShardRoute>> {
        let table = self.frontend.router.table();
        let keyspace =
            table.keyspace(&self.databases[db]).ok().filter(|it| it.row.mode == Mode::Cp && !it.row.is_paused())?;
        Some(keyspace.shard_of(&keyspace.row.sharding.placement_key(key)).clone())
    }

    fn leader_of(&self, route: &ShardRoute) -> Option<NodeId> {
        self.frontend.node.transactions().leader_of(&route.row)
    }

    /// Whether the replicas here probably have the current rows: they lead, and no transaction has left an intent.
    fn can_read_locally(&self, keys: &BTreeSet<view::Key>) -> bool {
        (1..=TXN_OPERATIONS_MAX).contains(&keys.len())
            && keys.iter().all(|(db, key)| self.route_of(*db, key).is_some_and(|it| self.leads_without_locks(&it)))
    }

    fn leads_without_locks(&self, route: &ShardRoute) -> bool {
        self.leader_of(route) == Some(self.frontend.id) && route.replicator().is_ok_and(|it| !it.has_locks())
    }

    fn random(&self) -> u64 {
        self.rng.lock().random()
    }
}

/// Keeps the numbering current, and logs where the cluster contradicts this node's list.
async fn follow_databases(server: &Server, config: &Config, source: &redis_databases::Databases) {
    let update = || {
        if server.databases.update(|| source.current()) {
            server.clients.wake_all();
        }
    };
    let following = async {
        let mut maps = server.frontend.node.watch_map();
        let mut logged = Vec::new();
        maps.mark_changed();
        while maps.changed().await.is_ok() {
            update();
            let map = maps.borrow().clone();
            let mut differences = config::redis_differences(config, &map);
            differences.retain(|number, _| map.redis_databases.contains_key(number));
            let differences: Vec<String> = differences.into_values().collect();
            for why in differences.iter().filter(|why| !logged.contains(*why)) {
                tracing::warn!(%why, "redis.databases differs from the cluster map and is ignored");
            }
            logged = differences;
        }
    };
    tokio::join!(source.seed(update), following);
}

/// Serves connections until `incoming` ends. Once `stop` is set, each finishes the commands that have arrived.
pub async fn serve(
    incoming: impl Stream<Item = Connection<ClientConnection>> + Send + 'static,
    context: Arc<ServerContext>,
    stop: watch::Receiver<bool>,
) {
    let source = Box::pin(redis_databases::Databases::open(context.clone())).await;
    let databases = Arc::new(Databases::new());
    databases.update(|| source.current());
    let broker = pubsub::Broker::serve(&context, databases.clone());
    let mut background = JoinSet::new();
    background.spawn(broker.clone().watch_isolation());
    let feeds = tracking::feed::Feeds::default();
    let blocking = blocking::BlockedClients::new(feeds.announcer.wait_queues.clone());
    let server = Arc::new(Server {
        frontend: context.frontend.clone(),
        readiness: context.readiness.clone(),
        forwarding: forward::Forwarding::new(&context),
        databases,
        started: context.started,
        connections: AtomicUsize::new(0),
        clients: client_list::ClientList::default(),
        cursors: Cursors::serve(&context.frontend),
        feeds,
        inboxes: Default::default(),
        broker,
        scripts: scripts::Scripts::serve(&context.config, &context.frontend, &mut background),
        queues: group_commit::Queues::default(),
        contention: contention::Contention::default(),
        blocking,
        pages: PageCache::default(),
        large_reads: Arc::new(Semaphore::new(pages::LARGE_READS_MAX)),
        request_ids: Arc::default(),
        rng: Mutex::new(SmallRng::from_rng(&mut UnwrapErr(SysRng))),
        commands: metrics::counter!("kv_server_redis_commands_total"),
        statistics: Statistics::default(),
        key_counts: KeyCounts::default(),
    });
    forward::serve(&server);
    background.spawn(blocking::close_idle_feeds(server.clone()));
    let follower = server.clone();
    background.spawn(async move { follow_databases(&follower, &context.config, &source).await });
    let mut connections = JoinSet::new();
    let mut incoming = pin!(incoming);
    loop {
        tokio::select! {
            socket = incoming.next() => match socket {
                Some(socket) => drop(connections.spawn(connection::serve(socket, server.clone(), stop.clone()))),
                None => break,
            },
            Some(_) = connections.join_next() => {}
        }
    }
    while connections.join_next().await.is_some() {}
}
