//! The watch service of a node: many subscriptions on one stream, each following one local replica.
//!
//! ```text
//!   requests ─▶ stream task ─▶ one task per subscription ─▶ bounded channel ─▶ client
//!                                      ▲ woken by matching changes      ▲ one update for idle subscriptions
//!   change ring of a shard ─▶ dispatcher (one per watched shard) ───────┘
//! ```
//!
//! **Invariant.** Memory is bounded whatever a client does: a subscription sends only within its window, and is ended
//! when it could not send for `STALL_MAX`. The client then resumes from its position.

mod client;
mod dispatcher;
mod fanout;
mod lineage;
mod ordered;
mod retention;
mod subscription;

pub use client::{Watch, WatchFailure, WatchRequest, admit, open, open_admitted, open_as_node};
pub use fanout::{Outgoing, SharedUpdate};
pub use retention::retain_in_children;
pub use subscription::open_watch;

use crate::{
    access::{Caller, Need},
    error::Error,
    frontend::{Cost, Frontend, Intent, Pass},
};
use dispatcher::Dispatchers;
use kvorum_api::{
    Refused,
    proto::{self, follow_request::Kind},
};
use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use subscription::{Control, Subscriber};
use tokio::{
    sync::{Semaphore, mpsc},
    task::{AbortHandle, JoinSet},
};
use tokio_stream::{Stream, StreamExt as _};

/// How long a subscription waits for a client that does not read.
const STALL_MAX: Duration = Duration::from_secs(30);
/// What a watch that runs inside the node receives from one shard while its caller does not read.
pub const READ_AHEAD_BYTES: usize = 2 << 20;
/// Updates that wait for the connection.
const QUEUED_UPDATES_MAX: usize = 64;

type Updates = mpsc::Sender<Result<Outgoing, Error>>;

/// What all watch streams of a node share.
pub struct Watches {
    frontend: Arc<Frontend>,
    dispatchers: Dispatchers,
    /// One permit for each initial snapshot, which pins an engine view as a scan does.
    snapshots: Arc<Semaphore>,
    next_stream: AtomicU64,
}

impl Watches {
    /// No watches yet.
    #[must_use]
    pub fn new(frontend: Arc<Frontend>) -> Arc<Self> {
        Arc::new(Watches {
            dispatchers: Dispatchers::default(),
            snapshots: Arc::new(Semaphore::new(frontend.limits.scans_max as usize)),
            next_stream: AtomicU64::new(0),
            frontend,
        })
    }

    /// Serves one stream until the client leaves or the node stops.
    pub fn serve(
        self: &Arc<Self>,
        caller: Arc<Caller>,
        requests: impl Stream<Item = proto::FollowRequest> + Send + Unpin + 'static,
    ) -> mpsc::Receiver<Result<Outgoing, Error>> {
        let (updates, receiver) = mpsc::channel(QUEUED_UPDATES_MAX);
        let watches = self.clone();
        let number = self.next_stream.fetch_add(1, Ordering::Relaxed);
        let stream = WatchStream { number, watches, caller, updates, tasks: JoinSet::new(), open: BTreeMap::new() };
        self.frontend.tasks.spawn(stream.run(requests));
        receiver
    }
}

struct WatchStream {
    /// Unique on this node.
    number: u64,
    watches: Arc<Watches>,
    caller: Arc<Caller>,
    updates: Updates,
    /// Each returns its id, or `None` if the connection is stalled.
    tasks: JoinSet<Option<u64>>,
    open: BTreeMap<u64, (Arc<Control>, AbortHandle)>,
}

impl WatchStream {
    async fn run(mut self, mut requests: impl Stream<Item = proto::FollowRequest> + Unpin) {
        let mut draining = pin!(self.watches.frontend.wait_for_drain());
        let reason = loop {
            tokio::select! {
                request = requests.next() => match request {
                    Some(request) => match self.handle(request).await {
                        Ok(()) => {}
                        Err(refused) => break refused,
                    },
                    None => return,
                },
                Some(ended) = self.tasks.join_next() => match ended {
                    Ok(Some(id)) => drop(self.open.remove(&id)),
                    Err(error) if error.is_cancelled() => {}
                    // Ending the stream makes the client resume every subscription.
                    Ok(None) | Err(_) => return,
                },
                () = &mut draining => break Refused::Draining,
                () = self.updates.closed() => return,
            }
        };
        let _ = self.updates.try_send(Err(reason.into()));
    }

    async fn handle(&mut self, proto::FollowRequest { id, kind }: proto::FollowRequest) -> Result<(), Refused> {
        match (kind, self.open.get(&id)) {
            (Some(Kind::Subscribe(_)), Some(_)) => {
                return Err(Refused::Malformed { field: "id", problem: format!("{id} is in use on this stream") });
            }
            (Some(Kind::Subscribe(request)), None) => return self.subscribe(id, request).await,
            (Some(Kind::Cancel(_)), _) => {
                if let Some((_, task)) = self.open.remove(&id) {
                    task.abort();
                }
            }
            (Some(Kind::CreditBytes(bytes)), Some((control, _))) => control.add_credit(bytes),
            (Some(Kind::Mark(mark)), Some((control, _))) => control.set_mark(mark),
            // The subscription has ended, and the client does not know yet.
            (Some(Kind::CreditBytes(_) | Kind::Mark(_)), None) => {}
            (None, _) => return Err(Refused::Malformed { field: "kind", problem: "is missing".to_owned() }),
        }
        Ok(())
    }

    fn admit(&self, request: &proto::ShardSubscribe) -> Result<Pass, Error> {
        let intent = Intent::Subscription(Need::read(&request.keyspace, &request.key));
        self.watches.frontend.admit(&self.caller.authorizer()?, [intent], Cost::Subscription)
    }

    async fn subscribe(&mut self, id: u64, request: proto::ShardSubscribe) -> Result<(), Refused> {
        let pass = match self.admit(&request) {
            Ok(pass) => pass,
            Err(error) => {
                let sent = self.updates.send_timeout(Ok(subscription::failed(id, error).into()), STALL_MAX).await;
                let max = self.watches.frontend.limits.watches_max;
                return sent.map_err(|_| Refused::Overloaded { limit: "watches_max", max });
            }
        };
        let account = self.watches.frontend.account(&self.caller).clone();
        let control = Arc::new(Control::new(request.window_bytes, account));
        let subscriber =
            Subscriber { id, stream: self.number, control: control.clone(), updates: self.updates.clone() };
        let task = subscription::run(self.watches.clone(), subscriber, Box::new(request), Box::new(pass));
        self.open.insert(id, (control, self.tasks.spawn(task)));
        Ok(())
    }
}
