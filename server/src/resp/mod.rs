//! The Redis protocol, RESP2 and RESP3, as an adapter over the frontend. `docs/guide/redis.md` states its promises.
//!
//! ```text
//!   connection ─▶ parse ─▶ client ─┬─ pipeline     runs of GETs, or of blind writes ────┬─▶ store ─▶ frontend
//!                                  ├─ transaction  pure commands over a view; MULTI ────┘
//!                                  └─ tracking     invalidations from a watch
//! ```

mod client;
mod commands;
mod connection;
mod glob;
mod parse;
mod pipeline;
mod reply;
mod store;
mod tracking;
mod transaction;
mod view;

use crate::{
    access::Caller,
    connection::Connection,
    frontend::Frontend,
    grpc::admin::node_status::AdminContext,
    observability::metrics::{Op, RequestMetrics},
    readiness::Readiness,
    tls::ClientConnection,
};
use futures::{Stream, StreamExt as _};
use kvorum_api::{Mode, frame::Failure, proto};
use parking_lot::Mutex;
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use std::{
    pin::pin,
    sync::{Arc, atomic::AtomicUsize},
};
use tokio::{sync::watch, task::JoinSet, time::Instant};
use tonic::Code;

/// What the connections of the port share.
struct Server {
    frontend: Arc<Frontend>,
    readiness: Arc<Readiness>,
    /// Keyspace names, by database number.
    databases: Vec<String>,
    started: Instant,
    connections: AtomicUsize,
    /// What the connections hold beyond their free allowances.
    shared_bytes: AtomicUsize,
    cursors: Mutex<commands::Cursors>,
    feeds: tracking::feed::Feeds,
    inboxes: tracking::redirect::Inboxes,
    /// Request ids that no write uses now. A shard keeps a row for each client id, so connections share them; each
    /// serves one write at a time, so that a slow one never falls below its watermark.
    idle_ids: Mutex<Vec<proto::RequestId>>,
    rng: Mutex<SmallRng>,
    requests: RequestMetrics,
    commands: metrics::Counter,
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
        // The reasons name keyspaces that the caller may have no right to see.
        Err(reply::Error::fixed("LOADING", "this node is not ready: /readyz on its admin port says why"))
    }

    fn random(&self) -> u64 {
        self.rng.lock().random()
    }

    fn take_request_id(&self) -> proto::RequestId {
        let idle = self.idle_ids.lock().pop();
        let last = idle.unwrap_or_else(|| {
            let client = self.rng.lock().random::<u128>().to_be_bytes().to_vec().into();
            proto::RequestId { client, ..Default::default() }
        });
        let sequence = last.sequence + 1;
        let first_sent = self.frontend.node.stamp().0;
        proto::RequestId { sequence, lowest_unanswered: sequence, first_sent, ..last }
    }

    fn return_request_id(&self, id: proto::RequestId) {
        self.idle_ids.lock().push(id);
    }

    /// Records `count` requests that ended together.
    fn record<T>(&self, op: Op, count: usize, started: Instant, result: &Result<T, Failure>) {
        let code = result.as_ref().map_or_else(|failure| Code::from_i32(failure.code.into()), |_| Code::Ok);
        let elapsed = started.elapsed();
        (0..count).for_each(|_| self.requests.record(op, elapsed, code));
    }
}

/// Serves connections until `stop` is set, and then lets each finish the command that it runs.
pub async fn serve(
    incoming: impl Stream<Item = Connection<ClientConnection>> + Send + 'static,
    context: Arc<AdminContext>,
    databases: Vec<String>,
    stop: watch::Receiver<bool>,
) {
    let server = Arc::new(Server {
        frontend: context.frontend.clone(),
        readiness: context.readiness.clone(),
        databases,
        started: context.started,
        connections: AtomicUsize::new(0),
        shared_bytes: AtomicUsize::new(0),
        cursors: Mutex::default(),
        feeds: Default::default(),
        inboxes: Default::default(),
        idle_ids: Mutex::default(),
        rng: Mutex::new(SmallRng::from_os_rng()),
        requests: RequestMetrics::new(),
        commands: metrics::counter!("kv_server_redis_commands_total"),
    });
    let mut connections = JoinSet::new();
    let mut stopping = stop.clone();
    {
        let mut incoming = pin!(incoming.take_until(async move { drop(stopping.wait_for(|stop| *stop).await) }));
        loop {
            tokio::select! {
                socket = incoming.next() => match socket {
                    Some(socket) => drop(connections.spawn(connection::serve(socket, server.clone(), stop.clone()))),
                    None => break,
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }
    while connections.join_next().await.is_some() {}
}
