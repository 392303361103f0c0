//! The watch service of a node: many subscriptions on one stream, each following one local replica.
//!
//! ```text
//!   requests ─▶ stream task ─▶ one task per subscription ─▶ bounded channel ─▶ client
//!                                      ▲ woken only by matching changes
//!   change ring of a shard ─▶ dispatcher (one per watched shard)
//! ```
//!
//! **Invariant.** Memory is bounded whatever a client does: a subscription sends only within its window, and is ended
//! when it could not send for [`STALL_MAX`]. The client then resumes from its position.

mod dispatcher;
mod subscription;

pub use subscription::open_watch;

use crate::{
    access::{Caller, Need},
    frontend::Frontend,
    grpc::error,
};
use dispatcher::Dispatchers;
use kvorum_api::{
    Refused,
    frame::Failure,
    proto::{self, follow_request::Kind},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use subscription::Control;
use tokio::{
    sync::{Semaphore, mpsc},
    task::{AbortHandle, JoinSet},
};
use tokio_stream::{Stream, StreamExt as _};
use tonic::Status;

/// How long a subscription waits for a client that does not read.
const STALL_MAX: Duration = Duration::from_secs(30);
/// Updates that wait for the connection.
const QUEUED_UPDATES_MAX: usize = 64;

type Updates = mpsc::Sender<Result<proto::ShardUpdate, Status>>;

/// What all watch streams of a node share.
pub struct Watches {
    frontend: Arc<Frontend>,
    dispatchers: Dispatchers,
    /// One permit for each subscription.
    subscriptions: Arc<Semaphore>,
    /// One permit for each initial snapshot, which pins an engine view as a scan does.
    snapshots: Semaphore,
}

impl Watches {
    /// No watches yet.
    #[must_use]
    pub fn new(frontend: Arc<Frontend>) -> Arc<Self> {
        Arc::new(Watches {
            dispatchers: Dispatchers::default(),
            subscriptions: Arc::new(Semaphore::new(frontend.limits.watches_max as usize)),
            snapshots: Semaphore::new(frontend.limits.scans_max as usize),
            frontend,
        })
    }

    /// Serves one stream until the client leaves or the node stops.
    pub fn serve(
        self: &Arc<Self>,
        caller: Arc<Caller>,
        requests: impl Stream<Item = Result<proto::FollowRequest, Status>> + Send + Unpin + 'static,
    ) -> mpsc::Receiver<Result<proto::ShardUpdate, Status>> {
        let (updates, receiver) = mpsc::channel(QUEUED_UPDATES_MAX);
        let watches = self.clone();
        let stream = WatchStream { watches, caller, updates, tasks: JoinSet::new(), open: BTreeMap::new() };
        self.frontend.tasks.spawn(stream.run(requests));
        receiver
    }

    /// Updates the watch metrics.
    pub fn record_metrics(&self) {
        let open = self.frontend.limits.watches_max - self.subscriptions.available_permits() as u64;
        metrics::gauge!("kv_server_watch_subscriptions").set(open as f64);
    }
}

struct WatchStream {
    watches: Arc<Watches>,
    caller: Arc<Caller>,
    updates: Updates,
    /// Each returns its id, or `None` if the connection is stalled.
    tasks: JoinSet<Option<u64>>,
    open: BTreeMap<u64, (Arc<Control>, AbortHandle)>,
}

impl WatchStream {
    async fn run(mut self, mut requests: impl Stream<Item = Result<proto::FollowRequest, Status>> + Unpin) {
        let mut draining = self.watches.frontend.draining.subscribe();
        let reason = loop {
            tokio::select! {
                request = requests.next() => match request {
                    Some(Ok(request)) => match self.handle(request).await {
                        Ok(()) => {}
                        Err(refused) => break refused,
                    },
                    Some(Err(_)) | None => return,
                },
                Some(ended) = self.tasks.join_next() => match ended {
                    Ok(Some(id)) => drop(self.open.remove(&id)),
                    Err(error) if error.is_cancelled() => {}
                    // Ending the stream makes the client resume every subscription.
                    Ok(None) | Err(_) => return,
                },
                () = async { drop(draining.wait_for(|is_draining| *is_draining).await) } => break Refused::Draining,
                () = self.updates.closed() => return,
            }
        };
        let _ = self.updates.try_send(Err(error::refused(&reason)));
    }

    async fn handle(&mut self, proto::FollowRequest { id, kind }: proto::FollowRequest) -> Result<(), Refused> {
        match (kind, self.open.get(&id)) {
            (Some(Kind::Subscribe(_)), Some(_)) => {
                return Err(Refused::Malformed { field: "id", problem: format!("{id} is in use on this stream") });
            }
            (Some(Kind::Subscribe(request)), None) => return self.subscribe(id, request).await,
            (Some(Kind::Cancel(_)), _) => self.open.remove(&id).iter().for_each(|(_, task)| task.abort()),
            (Some(Kind::CreditBytes(bytes)), Some((control, _))) => control.add_credit(bytes),
            (Some(Kind::Mark(mark)), Some((control, _))) => control.set_mark(mark),
            // The subscription has ended, and the client does not know yet.
            (Some(Kind::CreditBytes(_) | Kind::Mark(_)), None) => {}
            (None, _) => return Err(Refused::Malformed { field: "kind", problem: "is missing".to_owned() }),
        }
        Ok(())
    }

    async fn subscribe(&mut self, id: u64, request: proto::ShardSubscribe) -> Result<(), Refused> {
        let overloaded = Refused::Overloaded { limit: "watches_max", max: self.watches.frontend.limits.watches_max };
        let admit = || -> Result<_, Failure> {
            let share = self.caller.session()?.subscribe(Need::read(&request.keyspace, &request.key))?;
            let permit = self.watches.subscriptions.clone().try_acquire_owned();
            Ok((share.map(Box::new), permit.map_err(|_| error::refusal(&overloaded))?))
        };
        let permit = match admit() {
            Ok(permit) => permit,
            Err(failure) => {
                let update = subscription::failed(id, failure);
                return self.updates.send_timeout(Ok(update), STALL_MAX).await.map_err(|_| overloaded);
            }
        };
        let control = Arc::new(Control::new(request.window_bytes));
        let task = subscription::run(
            self.watches.clone(),
            (id, Box::new(request)),
            control.clone(),
            self.updates.clone(),
            permit,
        );
        self.open.insert(id, (control, self.tasks.spawn(task)));
        Ok(())
    }
}
