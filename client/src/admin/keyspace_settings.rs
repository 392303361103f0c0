//! Creates and alters keyspaces with all their settings, through [`Admin`].

use crate::{
    admin::{
        Admin, BoundOptions, KeyspaceDescription, KeyspaceOptions, KeyspaceSpec, PlacementOptions, keyspaces_stub,
    },
    error::ClientError,
    failure::{Failure, FailureKind},
    kv::write::with_timeout,
    retry::RetryPolicy,
    snapshot::HistoryOptions,
};
use kvorum_api::{Feature, Retry, proto};

/// All settings of a new keyspace. What is not set gets its default.
///
/// ```no_run
/// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
/// use kvorum_client::admin::{BoundOptions, KeyspaceSettings, KeyspaceSpec};
///
/// let bound = BoundOptions::default().max_bytes(64 << 20);
/// let settings = KeyspaceSettings::from(KeyspaceSpec::default()).bound(bound).protect(true);
/// client.admin().create_keyspace_from("cache", settings).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KeyspaceSettings {
    spec: KeyspaceSpec,
    options: KeyspaceOptions,
    placement: PlacementOptions,
    history: Option<HistoryOptions>,
    bound: Option<BoundOptions>,
    is_protected: bool,
}

impl From<KeyspaceSpec> for KeyspaceSettings {
    fn from(spec: KeyspaceSpec) -> Self {
        KeyspaceSettings { spec, ..KeyspaceSettings::default() }
    }
}

impl KeyspaceSettings {
    /// Sets the columnar mirror, the row cache and the write order.
    #[must_use]
    pub fn options(self, options: KeyspaceOptions) -> Self {
        KeyspaceSettings { options, ..self }
    }

    /// Sets when shards split, and where replicas and leaders go.
    #[must_use]
    pub fn placement(self, placement: PlacementOptions) -> Self {
        KeyspaceSettings { placement, ..self }
    }

    /// Sets how much history it keeps.
    #[must_use]
    pub fn history(self, history: HistoryOptions) -> Self {
        KeyspaceSettings { history: Some(history), ..self }
    }

    /// Sets its bound, eviction policy and default time to live.
    #[must_use]
    pub fn bound(self, bound: BoundOptions) -> Self {
        KeyspaceSettings { bound: Some(bound), ..self }
    }

    /// Sets whether it refuses drops.
    #[must_use]
    pub fn protect(self, is_protected: bool) -> Self {
        KeyspaceSettings { is_protected, ..self }
    }

    fn into_request(self, name: &str) -> proto::ChangeKeyspaceRequest {
        let has_options = self.options != KeyspaceOptions::default();
        let has_placement = self.placement != PlacementOptions::default();
        proto::ChangeKeyspaceRequest {
            name: name.to_owned(),
            spec: Some(self.spec),
            options: if has_options { Some(self.options.into()) } else { None },
            placement: if has_placement { Some(self.placement.into()) } else { None },
            history: self.history.map(HistoryOptions::into_proto),
            bound: self.bound.map(BoundOptions::into_proto),
            protect: if self.is_protected { Some(true) } else { None },
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Change {
    Create,
    Alter,
}

impl Admin {
    /// Creates a keyspace with all its settings, or not at all.
    ///
    /// # Errors
    /// As [`Admin::create_keyspace`].
    pub async fn create_keyspace_from(
        &self,
        name: &str,
        settings: KeyspaceSettings,
    ) -> Result<KeyspaceDescription, ClientError> {
        self.change_keyspace(Change::Create, name, settings).await
    }

    pub(super) async fn change_keyspace(
        &self,
        change: Change,
        name: &str,
        settings: KeyspaceSettings,
    ) -> Result<KeyspaceDescription, ClientError> {
        if let Some(feature) = settings.options.required_feature() {
            Box::pin(self.require(feature)).await?;
        }
        self.send_keyspace_change(change, settings.into_request(name)).await
    }

    /// Sends one request, of which the cluster applies all settings or none.
    pub(crate) async fn send_keyspace_change(
        &self,
        change: Change,
        request: proto::ChangeKeyspaceRequest,
    ) -> Result<KeyspaceDescription, ClientError> {
        let send = async |channel, budget| {
            let request = with_timeout(request.clone(), budget);
            match change {
                Change::Create => keyspaces_stub(channel).create(request).await,
                Change::Alter => keyspaces_stub(channel).alter(request).await,
            }
        };
        Ok(Box::pin(self.call(RetryPolicy::Never, send)).await?)
    }

    /// Fails unless the cluster has `feature`. During a rolling upgrade, a node that does not know a field would ignore
    /// it instead of refusing it.
    async fn require(&self, feature: Feature) -> Result<(), ClientError> {
        let feature_version = self.list_nodes().await?.feature_version;
        feature.require(feature_version).map_err(|refusal| {
            let failure = Failure::not_sent("INVALID", refusal.to_string(), None);
            Failure { kind: FailureKind::Request, retry: Retry::Never, ..failure }.into()
        })
    }
}
