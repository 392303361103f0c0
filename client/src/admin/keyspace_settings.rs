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

/// All settings of a keyspace. What is not set gets its default (create) or keeps its value (alter).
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
    protect: Option<bool>,
}

impl From<KeyspaceSpec> for KeyspaceSettings {
    fn from(spec: KeyspaceSpec) -> Self {
        KeyspaceSettings { spec, ..KeyspaceSettings::default() }
    }
}

impl From<KeyspaceOptions> for KeyspaceSettings {
    fn from(options: KeyspaceOptions) -> Self {
        KeyspaceSettings::default().options(options)
    }
}

impl From<PlacementOptions> for KeyspaceSettings {
    fn from(placement: PlacementOptions) -> Self {
        KeyspaceSettings::default().placement(placement)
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
        KeyspaceSettings { protect: Some(is_protected), ..self }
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
            protect: self.protect,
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
    /// [`FailureKind::Conflict`] if the name is taken, [`FailureKind::Request`] if a setting is invalid,
    /// [`FailureKind::Unavailable`] if the metadata group is unavailable. The effect shows whether the keyspace may
    /// have been created.
    pub async fn create_keyspace_from(
        &self,
        name: &str,
        mut settings: KeyspaceSettings,
    ) -> Result<KeyspaceDescription, ClientError> {
        // A new keyspace is not protected, and a Rego policy would judge the field as a change of protection.
        settings.protect.take_if(|is_protected| !*is_protected);
        Box::pin(self.change_keyspace(Change::Create, name, settings)).await
    }

    /// Changes all the settings that are set, or none. Replicas and leaders follow in the background.
    ///
    /// # Errors
    /// As [`Admin::create_keyspace_from`]; also [`FailureKind::Request`] if the keyspace does not exist.
    pub async fn alter_keyspace(
        &self,
        name: &str,
        settings: KeyspaceSettings,
    ) -> Result<KeyspaceDescription, ClientError> {
        Box::pin(self.change_keyspace(Change::Alter, name, settings)).await
    }

    async fn change_keyspace(
        &self,
        change: Change,
        name: &str,
        settings: KeyspaceSettings,
    ) -> Result<KeyspaceDescription, ClientError> {
        if let Some(feature) = settings.options.required_feature() {
            Box::pin(self.require(feature)).await?;
        }
        let request = settings.into_request(name);
        Box::pin(self.require_features_of(request.spec.as_ref())).await?;
        self.send_keyspace_change(change, request).await
    }

    /// Refuses a spec with a field that a node of release 0.1.1 would ignore, until the upgrade is finalized.
    #[doc(hidden)]
    pub async fn require_features_of(&self, spec: Option<&KeyspaceSpec>) -> Result<(), ClientError> {
        if spec.is_some_and(|spec| spec.keep_together.is_some()) {
            self.require(Feature::PartitionKeys).await?;
        }
        Ok(())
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
    #[doc(hidden)]
    pub async fn require(&self, feature: Feature) -> Result<(), ClientError> {
        let feature_version = self.list_nodes().await?.feature_version;
        feature.require(feature_version).map_err(|refusal| {
            let failure = Failure::not_sent("INVALID", refusal.to_string(), None);
            Failure { kind: FailureKind::Request, retry: Retry::Never, ..failure }.into()
        })
    }
}
