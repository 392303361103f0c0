//! Admin client: manages keyspaces and lists nodes. Shard placement is in `operators`.
//!
//! ```text
//!   lookups   served by any node from its copy of the map              tried on each node until one responds
//!   changes   decided by the metadata group, through any node          retried only if they had no effect
//! ```
//!
//! **Invariant.** A change that may have been applied is never retried automatically: the error reports
//! [`kvorum_api::Effect::Unknown`]. Every change is applied at most once per name, so the caller can check and retry.

mod backup;
mod bounds;
mod consumers;
mod conversions;
mod drops;
pub mod events;
pub mod gossip;
pub mod hot;
mod indexes;
mod keyspace_options;
mod keyspace_settings;
pub mod monitor;
pub mod operators;
mod placement;
pub mod recovery;
pub mod repair;
pub mod scrub;
mod splits;
pub(crate) mod status;
pub mod upgrade;

use crate::{
    client::{Client, Inner},
    error::ClientError,
    failure::{Failure, POISONED},
    kv::write::with_timeout,
    options::finite,
    retry::{RetryPolicy, RetryStep, next_step, state::RetryState},
    transport::{channel::Channel, connection::REPLY_BYTES_MAX},
};
use kvorum_api::proto::{
    self, admin_client::AdminClient, diagnostics_client::DiagnosticsClient, keyspaces_client::KeyspacesClient,
};
use status::{NodeReport, cluster_status};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};
use tonic::Status;

pub use backup::{BackupPages, Backups};
pub use bounds::{BoundDescription, BoundOptions, BoundSettings, ShardBound};
pub use conversions::{ConversionPlan, ConversionStatus, ConvertOptions};
pub use drops::{DropOptions, DropOutcome, DroppedKeyspace, Drops, UndropOptions};
pub use indexes::IndexInfo;
pub use keyspace_options::{KeyspaceRowCache, RowCacheStats};
pub(crate) use keyspace_settings::Change;
pub use keyspace_settings::KeyspaceSettings;
pub use kvorum_api::proto::KeyspaceDescription;
pub use kvorum_api::proto::{Capability, KeyspaceSpec, NodeDescription, ShardDescription, ShardReplica};
pub use kvorum_api::{Conditions, EvictionPolicy, KeyspaceOptions, LeaderMode, RowCachePolicy, SplitMode, WriteOrder};
pub use placement::{MisplacedReplica, Placement, PlacementOptions, Region};
pub use splits::{Split, SplitOptions};

/// Handle for administrative requests, from [`Client::admin`]. Cheap to clone.
///
/// ```no_run
/// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
/// use kvorum_client::admin::KeyspaceSpec;
///
/// let admin = client.admin();
/// let spec = KeyspaceSpec { shard_by: "hash".to_owned(), shards: 8, replicas: 3, ..KeyspaceSpec::default() };
/// let orders = admin.create_keyspace_from("orders", spec.into()).await?;
/// println!("{} shards, map revision {}", orders.shards.len(), orders.map_revision);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Admin {
    inner: Arc<Inner>,
    timeout: Duration,
    /// How many times as long as the last one an attempt of a lookup may take.
    attempt_growth: u32,
    poll: Option<Poll>,
}

/// How a consumer's call is sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Poll {
    /// The index of the node that is asked first, modulo their number.
    pub(crate) turn: usize,
    /// The node may hold the request until then.
    pub(crate) until: Instant,
}

impl Poll {
    pub(crate) fn time_left(self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }
}

/// The generated client of the admin service.
pub(crate) type Stub = AdminClient<Channel>;

/// Sends one request with the generated admin client.
pub(crate) trait Request<T>: Fn(AdminClient<Channel>, Duration) -> Self::Reply {
    type Reply: Future<Output = Result<tonic::Response<T>, Status>>;
}

impl<T, F: Fn(AdminClient<Channel>, Duration) -> R, R: Future<Output = Result<tonic::Response<T>, Status>>> Request<T>
    for F
{
    type Reply = R;
}

/// One request to any service of a node. Not `AsyncFn`, under which the futures of [`Admin`] would not be `Send`.
pub(crate) trait ChannelRequest<T>: Fn(Channel, Duration) -> Self::Reply {
    type Reply: Future<Output = Result<tonic::Response<T>, Status>>;
}

impl<T, F: Fn(Channel, Duration) -> R, R: Future<Output = Result<tonic::Response<T>, Status>>> ChannelRequest<T> for F {
    type Reply = R;
}

impl Admin {
    pub(crate) fn new(inner: Arc<Inner>) -> Self {
        let timeout = inner.options.timeout;
        Admin { inner, timeout, attempt_growth: 1, poll: None }
    }

    /// For a request that takes longer the more shards it visits, and would never finish in attempts of equal length.
    pub(crate) fn with_growing_attempts(self) -> Self {
        Admin { attempt_growth: 2, ..self }
    }

    /// For a long poll, whose wait counts against no timeout.
    pub(crate) fn polling(&self, poll: Poll) -> Self {
        Admin { timeout: self.timeout + poll.time_left(), poll: Some(poll), ..self.clone() }
    }

    pub(crate) fn inner(&self) -> &Arc<Inner> {
        &self.inner
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Sets the total timeout of each call made through this handle.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = finite(timeout);
        self
    }

    /// Drops a keyspace and all its data; [`Admin::undrop_keyspace`] undoes that for a while. Returns its id, which is
    /// never given to another keyspace.
    ///
    /// # Errors
    /// As [`Admin::alter_keyspace`]; also [`crate::FailureKind::Request`] if it is protected, or if the drop could tear
    /// a transaction.
    pub async fn drop_keyspace(&self, name: &str) -> Result<u32, ClientError> {
        Ok(self.drop_keyspace_with(name, DropOptions::default()).await?.id)
    }

    /// Describes the named keyspaces (all if `names` is empty), from the responding node's map.
    ///
    /// # Errors
    /// No node responded, or a name is unknown.
    pub async fn keyspaces(&self, names: &[&str]) -> Result<Vec<KeyspaceDescription>, ClientError> {
        let request = proto::ListKeyspacesRequest { names: names.iter().map(|name| (*name).to_owned()).collect() };
        let send = async |channel, budget| keyspaces_stub(channel).list(with_timeout(request.clone(), budget)).await;
        Ok(self.call(RetryPolicy::Always, send).await.map_err(Failure::without_effect)?.keyspaces)
    }

    /// Lists the cluster's nodes, with their liveness as seen by the responding node.
    ///
    /// # Errors
    /// No node responded.
    pub async fn nodes(&self) -> Result<Vec<NodeDescription>, ClientError> {
        Ok(self.list_nodes().await?.nodes)
    }

    async fn list_nodes(&self) -> Result<proto::ListNodesReply, ClientError> {
        let request = proto::ListNodesRequest {};
        self.lookup(async |mut admin: Stub, budget| admin.list_nodes(with_timeout(request, budget)).await).await
    }

    /// Lists which features each mode supports, one row per feature.
    ///
    /// # Errors
    /// No node responded.
    pub async fn capabilities(&self) -> Result<Vec<Capability>, ClientError> {
        let request = proto::CapabilitiesRequest {};
        let reply: proto::CapabilitiesReply = self
            .lookup(async |mut admin: Stub, budget| admin.capabilities(with_timeout(request, budget)).await)
            .await?;
        Ok(reply.rows)
    }

    /// Requests the status of all nodes concurrently. Unreachable nodes are listed with their error.
    pub async fn node_status(&self) -> Vec<NodeReport> {
        cluster_status(&self.inner, self.timeout).await
    }

    pub(crate) async fn lookup<T>(&self, send: impl Request<T>) -> Result<T, ClientError> {
        self.lookup_with(RetryPolicy::Always, send).await
    }

    /// A slow lookup: a single attempt gets the whole timeout.
    pub(crate) async fn lookup_once<T>(&self, send: impl Request<T>) -> Result<T, ClientError> {
        self.lookup_with(RetryPolicy::Never, send).await
    }

    async fn lookup_with<T>(&self, repeat: RetryPolicy, send: impl Request<T>) -> Result<T, ClientError> {
        let send = |channel, budget| send(stub(channel), budget);
        self.call(repeat, send).await.map_err(|failure| failure.without_effect().into())
    }

    pub(crate) async fn change<T>(&self, send: impl Request<T>) -> Result<T, ClientError> {
        Ok(self.call(RetryPolicy::Never, |channel, budget| send(stub(channel), budget)).await?)
    }

    /// Tries the nodes in turn, as directed by [`next_step`].
    pub(crate) async fn call<T>(&self, repeat: RetryPolicy, send: impl ChannelRequest<T>) -> Result<T, Failure> {
        let nodes = &self.inner.pool;
        let deadline = Instant::now() + self.timeout;
        let mut state = RetryState::new(&self.inner.options, Instant::now(), self.timeout);
        loop {
            let address = match state.round.pop_front() {
                Some(address) => address,
                None if state.rounds == 0 || state.back_off(&self.inner, deadline).await => {
                    let round = match self.poll {
                        Some(poll) => nodes.routable_addresses_in_turn(poll.turn),
                        None => nodes.addresses_unresponsive_last(),
                    };
                    state.begin_round(round.into(), false);
                    continue;
                }
                None => return Err(state.into_failure(self.timeout, true).failure),
            };
            let sent_at = Instant::now();
            let failure = match self.attempt(&address, deadline, repeat, &send, &mut state).await {
                Ok(reply) => return Ok(reply),
                Err(failure) => failure,
            };
            if failure.is(POISONED) {
                nodes.note_poisoned(&address);
            }
            state.record_failure(nodes, &address, sent_at, &failure, repeat);
            match next_step(&failure, repeat) {
                RetryStep::GiveUp => return Err(state.into_failure(self.timeout, false).failure),
                RetryStep::Next => {}
                RetryStep::Leader(leader) if state.may_follow_hint() => state.try_next(leader.into()),
                RetryStep::Leader(_) => {}
                RetryStep::Pause(pause) => state.pause(pause, &address, &failure),
            }
            if Instant::now() >= deadline {
                return Err(state.into_failure(self.timeout, true).failure);
            }
        }
    }

    async fn attempt<T>(
        &self,
        address: &str,
        deadline: Instant,
        repeat: RetryPolicy,
        send: &impl ChannelRequest<T>,
        state: &mut RetryState,
    ) -> Result<T, Failure> {
        let left = || deadline.saturating_duration_since(Instant::now());
        let node = self.inner.pool.connect(address, None, left()).await?;
        // A change waits for the metadata leader and for the updated map, so it gets all the remaining time.
        let mut budget = left();
        if repeat == RetryPolicy::Always || self.poll.is_some() {
            let scale = self.attempt_growth.saturating_pow(state.sent);
            let wait = self.poll.map_or(Duration::ZERO, Poll::time_left);
            budget = budget.min(self.inner.options.attempt_timeout.saturating_mul(scale).saturating_add(wait));
        }
        state.record_send(Instant::now());
        match timeout(budget, send(node.channel(), budget)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(Failure::from_status(&status, address)),
            Err(_elapsed) => Err(Failure::no_answer(address, budget)),
        }
    }
}

impl Client {
    /// Returns a handle for administrative requests.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin::new(self.inner.clone())
    }
}

/// A client of the `Admin` service. The status of a node with many replicas exceeds tonic's default limit of 4 MiB.
pub(crate) fn stub(channel: Channel) -> Stub {
    AdminClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}

/// A client of the `Keyspaces` service. The list of a large cluster's shards exceeds tonic's default limit too.
pub(crate) fn keyspaces_stub(channel: Channel) -> KeyspacesClient<Channel> {
    KeyspacesClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}

fn diagnostics_stub(channel: Channel) -> DiagnosticsClient<Channel> {
    DiagnosticsClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}
