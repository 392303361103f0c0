//! The frontend: the one path of every request, whatever its protocol.
//!
//! ```text
//!   typed request ─▶ gate ──────────────▶ resolve ─────────────▶ dispatch ─┬─▶ local replica
//!   request.rs       authorize, admit     stamp, keyspace,       validate, └─▶ forward ─▶ another node
//!                                         session token          route
//! ```
//!
//! Gets and writes are served here: by the request (`get`, `write`) or by the frame (`batch`). The services above
//! pass the same gate, and use the same routing and forwarding.
//!
//! **Invariant.** A request that is refused before dispatch has had no effect: `Effect::None`.

pub mod admission;
pub mod batch;
pub mod convert;
mod deadline;
pub mod dispatch;
pub mod forward;
mod gate;
mod get;
pub mod keyspace_stats;
pub mod pause;
pub(crate) mod recall;
mod request;
mod resolve;
mod retry;
pub mod router;
pub mod scan_plan;
mod summaries;
pub mod telemetry;
#[cfg(any(test, feature = "suite"))]
pub mod testing;
mod write;
pub mod zone;

pub use deadline::Deadline;
pub use gate::{Cost, Intent, OpenRequest, Pass};
pub use get::MultiGetReply;
pub use kvorum_storage::RequestId;
pub use request::{GetRequest, KeyRange, MultiGetRequest, RequestHeader, ScanRequest, WriteRequest, operation_bytes};
pub use resolve::ResolvedRequest;
pub use retry::Throttling;
pub use summaries::AcceptedSummaries;
pub use write::WriteReply;
pub use zone::Locality;

use crate::{
    access::{Access, Caller, Resource},
    config::{Config, Limits},
    gossip::{GossipState, Rank},
    memory::{Account, ClientMemory},
    observability::metrics::RequestMetrics,
};
use admission::Admission;
use forward::Forwarder;
use kvorum_api::{ClusterId, NodeId, error::LeaderHint};
use kvorum_consensus::{
    Node,
    metadata::{NO_NODE, ShardRow},
};
use kvorum_storage::Blocking;
use router::{Router, RoutingTable};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use telemetry::Telemetry;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

/// The smallest page that is processed on a background thread. A smaller page costs less to convert than to hand to
/// another thread.
const BULK_ROWS_MIN: usize = 256;

/// State shared by all request handlers.
pub struct Frontend {
    pub node: Arc<Node>,
    /// Authorizes a request before anything is looked up for it.
    pub access: Arc<Access>,
    pub router: Router,
    pub admission: Arc<Admission>,
    pub memory: Arc<ClientMemory>,
    internal_account: Arc<Account>,
    /// The threads for bulk work, which request threads preempt.
    background: Blocking,
    /// Reaches shards on other nodes.
    pub forwarder: Forwarder,
    /// The state that other nodes report about themselves by gossip.
    pub gossip: GossipState,
    /// Observes requests by keyspace.
    pub telemetry: Telemetry,
    /// Counts requests by operation.
    pub metrics: RequestMetrics,
    pub cluster: ClusterId,
    /// This node.
    pub id: NodeId,
    pub limits: Limits,
    /// Maximum tolerated clock skew.
    clock_offset_max: Duration,
    /// Scan and stream tasks, awaited at graceful shutdown.
    pub tasks: TaskTracker,
    /// A copy of the value of `drain_signal`, so that the check in every request takes no lock.
    is_draining: AtomicBool,
    drain_signal: watch::Sender<bool>,
    /// Set once the map has had the minimum feature version, so that a request need not look at the map for that.
    has_minimum_version: AtomicBool,
}

/// What a frontend is built from, besides the configuration.
pub struct FrontendParts {
    pub node: Arc<Node>,
    pub background: Blocking,
    pub access: Arc<Access>,
    pub router: Router,
    pub forwarder: Forwarder,
    pub cluster: ClusterId,
    pub id: NodeId,
}

impl Frontend {
    pub fn new(config: &Config, parts: FrontendParts) -> Arc<Self> {
        let FrontendParts { node, background, access, router, forwarder, cluster, id } = parts;
        let memory = ClientMemory::new(config.limits.client_buffers);
        Arc::new(Frontend {
            node,
            access,
            router,
            admission: Admission::new(Resource::limits(config)),
            forwarder,
            internal_account: memory.open_internal_account(),
            memory,
            background,
            gossip: GossipState::default(),
            telemetry: Telemetry::new(config),
            metrics: RequestMetrics::new(),
            cluster,
            id,
            limits: config.limits,
            clock_offset_max: config.raft.clock_offset_max,
            tasks: TaskTracker::new(),
            is_draining: AtomicBool::new(false),
            drain_signal: watch::Sender::new(false),
            has_minimum_version: AtomicBool::new(false),
        })
    }

    /// The account that is charged for a caller's reads.
    #[inline]
    pub fn account<'a>(&'a self, caller: &'a Caller) -> &'a Arc<Account> {
        caller.account.as_ref().unwrap_or(&self.internal_account)
    }

    /// Converts or encodes a page of `rows` rows, off the request threads unless they are few.
    pub async fn process_page<T: Send + 'static>(&self, rows: usize, work: impl FnOnce() -> T + Send + 'static) -> T {
        if rows < BULK_ROWS_MIN { work() } else { self.background.run(work).await }
    }

    /// Whether the node is stopping.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst)
    }

    /// Refuses new requests from now on. Streams end once their calls in flight have completed.
    pub fn drain(&self) {
        self.is_draining.store(true, Ordering::SeqCst);
        self.drain_signal.send_replace(true);
    }

    /// Completes once the node is stopping.
    pub fn wait_for_drain(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut signal = self.drain_signal.subscribe();
        async move { drop(signal.wait_for(|is_draining| *is_draining).await) }
    }

    /// Ranks a node as a target for requests. Gossip decides the rank, but a node counts as dead unless this node's own
    /// handshakes, which also work without UDP, show it to be alive.
    #[must_use]
    pub fn rank(&self, node: NodeId) -> Rank {
        if self.node.liveness().is_alive(node) { self.gossip.view().rank(node) } else { Rank::Dead }
    }

    /// Picks a node for a shard that has no local replica: the best-ranked member, and of equals the preferred leader.
    #[must_use]
    pub fn redirect_hint(&self, table: &RoutingTable, row: &ShardRow) -> Option<LeaderHint> {
        let holders = row.replicas.iter().filter(|replica| replica.is_member()).map(|replica| replica.node);
        let mut candidates: Vec<NodeId> = std::iter::once(row.preferred_leader).chain(holders).collect();
        candidates.retain(|node| ![self.id, NO_NODE].contains(node));
        let best = candidates.iter().min_by_key(|node| match self.rank(**node) {
            // The preferred leader is not ranked lower for being busy, because an idle follower would only redirect the
            // client to it.
            Rank::Busy if **node == row.preferred_leader => Rank::Good,
            rank => rank,
        })?;
        let address = table.map.nodes.get(best)?.client.clone();
        Some(LeaderHint { node: *best, address })
    }
}
