//! Access control: authenticates callers, authorizes requests, enforces quotas and writes the audit log.
//!
//! ```text
//!   cluster map ─▶ Rules ─▶ Policy ─┐
//!   connection, header ─▶ Caller ───┴─▶ Authorizer ─▶ the frontend's gate
//! ```
//!
//! **Invariant.** Every request is judged by the newest map that this node has. Whatever no grant allows is denied.

mod audit;
mod authentication;
mod authorizer;
pub mod change;
pub mod detail;
mod error;
mod forwarded;
mod grant;
mod password;
mod policy;
mod quota;
mod rego;
#[cfg(any(test, feature = "rego"))]
mod renamed_calls;
mod restore;
pub mod rows;
pub mod token;

pub use authentication::{Caller, Credential};
pub use authorizer::Authorizer;
pub use error::Denial;
pub use forwarded::ForwardedCredential;
pub use grant::{Need, reveals_value};
pub use policy::Policy;
pub use quota::{Resource, ResourceLimits, Share};

use crate::{cluster_key::ClusterKey, config::Config};
use arc_swap::ArcSwap;
use audit::AuditLog;
use kvorum_api::{KeyspaceId, NodeId};
use kvorum_consensus::{Clock, Node, metadata::ClusterMap};
use parking_lot::Mutex;
use password::Passwords;
use quota::Shares;
use rego::Rego;
use rows::Rules;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// The pause between two counts of the keyspaces that have a quota.
const USAGE_INTERVAL: Duration = Duration::from_secs(1);

/// The pause before a failed confirmation of the map is tried again.
const CONFIRM_RETRY: Duration = Duration::from_millis(200);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node with TLS waits at its start to learn whether access control was switched on while it was down.
const START_CONFIRM_MAX: Duration = Duration::from_secs(10);

/// Why access control cannot start.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error(transparent)]
    Audit(#[from] audit::AuditError),
    #[error(transparent)]
    Policy(#[from] rego::PolicyError),
}

/// Returns the cluster keys that are accepted now.
pub type KeysFn = Box<dyn Fn() -> Vec<ClusterKey> + Send + Sync>;

/// The access control of one node.
pub struct Access {
    maps: watch::Receiver<Arc<ClusterMap>>,
    current: ArcSwap<Current>,
    /// Serializes updates of `current`.
    updating: Mutex<()>,
    clock: Clock,
    cluster_keys: KeysFn,
    pub passwords: Passwords,
    shares: Arc<Shares>,
    /// The bytes of the keyspaces that have a quota.
    keyspace_bytes: ArcSwap<BTreeMap<KeyspaceId, u64>>,
    rego: Option<Rego>,
    audit: AuditLog,
    /// The connections and principals whose sign-in was recorded.
    signed_in: Mutex<BTreeSet<(u64, u128)>>,
    /// Whether the audit log is written while access control is off.
    always_audits: bool,
    audits_data: bool,
    /// Whether anonymous callers are refused while access control is off.
    requires_credentials: bool,
    stale_max: Option<Duration>,
    /// Until when an unconfirmed map is not trusted even though access control is off in it.
    start_confirm_until: Option<Instant>,
}

/// The policy of a map.
struct Current {
    map: Arc<ClusterMap>,
    policy: Arc<Policy>,
    /// When the map was last known to be the newest.
    confirmed_at: Option<Instant>,
    /// By name, so that a write need not search the map for its keyspace.
    quotas: BTreeMap<String, KeyspaceQuota>,
}

struct KeyspaceQuota {
    id: KeyspaceId,
    bytes_max: u64,
}

impl Current {
    fn new(map: Arc<ClusterMap>, policy: Arc<Policy>, confirmed_at: Option<Instant>) -> Arc<Self> {
        let mut quotas = BTreeMap::new();
        for row in map.keyspaces.values().filter(|row| !row.is_dropped()) {
            if let Some(&bytes_max) = policy.rules.quotas.get(&row.name) {
                quotas.insert(row.name.clone(), KeyspaceQuota { id: row.id, bytes_max });
            }
        }
        Arc::new(Current { map, policy, confirmed_at, quotas })
    }
}

impl Access {
    /// Follows the map of `node`, whose id is `id`.
    ///
    /// # Errors
    /// The audit log or the Rego policy cannot be used.
    pub fn new(
        config: &Config,
        node: &Node,
        id: NodeId,
        clock: Clock,
        cluster_keys: KeysFn,
    ) -> Result<Arc<Self>, AccessError> {
        let map = node.map();
        let has_tls = config.tls.client.is_some();
        let policy = Arc::new(Policy::new(Rules::decode(&map.access), None));
        let ports = [Some(config.node.listen_client), config.node.listen_http, config.node.listen_redis];
        let is_exposed = has_tls && ports.iter().flatten().any(|address| !address.ip().is_loopback());
        Ok(Arc::new(Access {
            maps: node.watch_map(),
            current: ArcSwap::new(Current::new(map, policy, None)),
            updating: Mutex::default(),
            cluster_keys,
            passwords: Passwords::default(),
            shares: Shares::new(config),
            keyspace_bytes: ArcSwap::default(),
            rego: config.auth.policy_file.as_deref().map(Rego::load).transpose()?,
            audit: AuditLog::start(config, id, clock.clone())?,
            signed_in: Mutex::default(),
            always_audits: config.audit.file.is_some() || config.audit.data_access,
            audits_data: config.audit.data_access,
            requires_credentials: is_exposed && !config.auth.allow_anonymous,
            stale_max: config.auth.stale_max,
            start_confirm_until: has_tls.then(|| Instant::now() + START_CONFIRM_MAX),
            clock,
        }))
    }

    /// The newest map and its policy.
    #[must_use]
    pub fn policy(&self) -> (Arc<ClusterMap>, Arc<Policy>) {
        let current = self.current();
        (current.map.clone(), current.policy.clone())
    }

    /// Unix milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// The bytes of a keyspace with a quota at the last count.
    #[must_use]
    pub fn keyspace_bytes(&self, keyspace: KeyspaceId) -> u64 {
        self.keyspace_bytes.load().get(&keyspace).copied().unwrap_or_default()
    }

    /// Whether callers are refused because the users and roles may be out of date.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.is_too_old(&self.current())
    }

    fn is_too_old(&self, current: &Current) -> bool {
        let Some(stale_max) = self.stale_max else { return false };
        match (current.policy.rules.enabled, current.confirmed_at) {
            (true, confirmed_at) => confirmed_at.is_none_or(|confirmed_at| confirmed_at.elapsed() > stale_max),
            (false, None) => self.start_confirm_until.is_some_and(|until| Instant::now() < until),
            (false, Some(_)) => false,
        }
    }

    /// Derived on demand, so that the policy never lags behind the map.
    fn current(&self) -> Arc<Current> {
        let current = self.current.load_full();
        if Arc::ptr_eq(&current.map, &self.maps.borrow()) { current } else { self.update(None) }
    }

    fn update(&self, confirmed_at: Option<Instant>) -> Arc<Current> {
        let _one_at_a_time = self.updating.lock();
        let old = self.current.load_full();
        let map = self.maps.borrow().clone();
        let policy = match map.access == old.map.access {
            true => old.policy.clone(),
            false => Arc::new(Policy::new(Rules::decode(&map.access), Some(&old.policy))),
        };
        // Confirmations stop while access control is off; the change that switches it on counts as one.
        let switched_on_at = (policy.rules.enabled && !old.policy.rules.enabled).then(Instant::now);
        let confirmed_at = confirmed_at.max(switched_on_at).max(old.confirmed_at);
        let new = Current::new(map, policy, confirmed_at);
        self.current.store(new.clone());
        new
    }

    /// Confirms the map with the metadata leader ten times per `auth.stale_max`, while that matters.
    pub async fn confirm_map(self: Arc<Self>, node: Arc<Node>) {
        let (Some(stale_max), mut maps) = (self.stale_max, self.maps.clone()) else { return };
        loop {
            let current = self.current();
            let started = Instant::now();
            if !current.policy.rules.enabled && !self.is_too_old(&current) {
                let Ok(()) = maps.changed().await else { return };
            } else if node.catch_up_with_map(CONFIRM_TIMEOUT).await.is_ok() {
                if self.update(Some(started)).policy.rules.enabled {
                    sleep(stale_max / 10).await;
                }
            } else {
                sleep(CONFIRM_RETRY).await;
            }
        }
    }

    /// Keeps the bytes of the keyspaces that have a quota up to date.
    pub async fn count_keyspace_bytes(self: Arc<Self>, node: Arc<Node>) {
        let mut maps = self.maps.clone();
        loop {
            let keyspaces: BTreeSet<_> = self.current().quotas.values().map(|quota| quota.id).collect();
            if keyspaces.is_empty() {
                self.keyspace_bytes.store(Arc::default());
                let Ok(()) = maps.changed().await else { return };
                continue;
            }
            match node.metadata().count_usage(&keyspaces).await {
                Ok(bytes) => self.keyspace_bytes.store(Arc::new(bytes)),
                Err(error) => tracing::warn!(%error, "cannot count the bytes of keyspaces with a quota"),
            }
            sleep(USAGE_INTERVAL).await;
        }
    }
}
