//! Creates and alters keyspaces with all their settings, through [`Admin`].
//!
//! **Invariant.** A node of an earlier release ignores the fields that it does not know. So a request goes to the
//! oldest method that has all its fields, and the newest fields go only to a cluster at feature version 6.

use super::keyspace_options::needs_upgrade;
use crate::{
    admin::{Admin, BoundOptions, KeyspaceDescription, KeyspaceOptions, KeyspaceSpec, LeaderMode, PlacementOptions},
    error::ClientError,
    failure::{Failure, FailureKind},
    kv::write::with_timeout,
    retry::RetryPolicy,
    snapshot::HistoryOptions,
    transport::connection::REPLY_BYTES_MAX,
};
use kvorum_api::{
    Effect, Feature, Retry,
    feature::AUTO_LEADERS_HEADER,
    live::{self, admin_client::AdminClient, keyspaces_client::KeyspacesClient, splits_client::SplitsClient},
};
use tonic::{Request, metadata::AsciiMetadataValue};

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

    /// Whether it has a setting that takes a call of its own before feature version 6.
    fn has_further_settings(&self) -> bool {
        self.is_protected || self.history.is_some() || self.bound.is_some()
    }

    fn into_request(self, name: &str) -> live::ChangeKeyspaceRequest {
        let has_placement = self.placement != PlacementOptions::default();
        live::ChangeKeyspaceRequest {
            name: name.to_owned(),
            spec: Some(self.spec),
            options: Some(self.options.into_proto()),
            placement: if has_placement { Some(self.placement.into()) } else { None },
            history: self.history.map(HistoryOptions::into_proto),
            bound: self.bound.map(BoundOptions::into_proto),
            protect: if self.is_protected { Some(true) } else { None },
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Change {
    Create,
    Alter,
}

/// What a new keyspace gets if its request has no leader mode.
#[derive(Clone, Copy)]
pub(super) enum UnsetLeaders {
    ClusterDefault,
    Spread,
}

impl UnsetLeaders {
    pub(super) fn mark<T>(self, mut request: Request<T>) -> Request<T> {
        if matches!(self, UnsetLeaders::ClusterDefault) {
            request.metadata_mut().insert(AUTO_LEADERS_HEADER, AsciiMetadataValue::from_static("1"));
        }
        request
    }
}

pub(super) fn needs_version_6(setting: &str) -> ClientError {
    let message =
        format!("{setting} needs feature version 6: upgrade every node, then run `kvctl cluster upgrade finalize`");
    let failure = Failure::not_sent("UNIMPLEMENTED", message, None);
    Failure { kind: FailureKind::Request, retry: Retry::Never, ..failure }.into()
}

impl Admin {
    /// Creates a keyspace with all its settings, or not at all.
    ///
    /// # Errors
    /// As [`Admin::create_keyspace`]. Before feature version 6, protection, the history and the bound take a call
    /// each. If one of those fails, the keyspace exists without that setting, and the error says so.
    pub async fn create_keyspace_from(
        &self,
        name: &str,
        settings: KeyspaceSettings,
    ) -> Result<KeyspaceDescription, ClientError> {
        if !settings.has_further_settings() || Feature::MetadataBatches.is_in(self.feature_version().await?) {
            return self.change_keyspace(Change::Create, name, settings).await;
        }
        let KeyspaceSettings { spec, options, placement, history, bound, is_protected } = settings;
        let bound = bound.map(BoundOptions::before_version_6).transpose()?;
        let created = self.create_keyspace_placed(name, spec, options, placement).await?;
        let further = async {
            if is_protected {
                self.protect_keyspace(name, true).await?;
            }
            if let Some(history) = history {
                self.configure_history(name, history).await?;
            }
            if let Some(bound) = bound {
                self.configure_bound(name, bound).await?;
            }
            Ok(created)
        };
        further.await.map_err(|error: ClientError| {
            let Some(failure) = error.failure() else { return error };
            let message = format!(
                "{name} was created, but may lack its protection, history or bound: set them with `kvctl keyspace \
                 alter {name}`: {}",
                failure.message
            );
            Failure { message, effect: Effect::Unknown, ..failure.clone() }.into()
        })
    }

    /// The caller has checked the feature version for any further settings.
    pub(super) async fn change_keyspace(
        &self,
        change: Change,
        name: &str,
        mut settings: KeyspaceSettings,
    ) -> Result<KeyspaceDescription, ClientError> {
        let mut unset = UnsetLeaders::ClusterDefault;
        // A cluster before feature version 5 refuses the field, even for the only mode that it has.
        if matches!(change, Change::Create) && settings.placement.leaders == Some(LeaderMode::Spread) {
            settings.placement.leaders = None;
            unset = UnsetLeaders::Spread;
        }
        if settings == KeyspaceSettings::from(settings.spec.clone()) {
            return match change {
                Change::Create => self.create_from_spec(name, settings.spec, unset).await,
                Change::Alter => self.alter_keyspace(name, settings.spec).await,
            };
        }
        if let Some((option, feature)) = settings.options.newest_option()
            && !feature.is_in(self.feature_version().await?)
        {
            return Err(needs_version_6(option));
        }
        let is_placed = settings.placement != PlacementOptions::default() && !settings.has_further_settings();
        let request = settings.into_request(name);
        let send = async |channel, budget| {
            if is_placed {
                let request = with_timeout(live::convert::<live::PlaceKeyspaceRequest>(&request), budget);
                return match change {
                    Change::Create => SplitsClient::new(channel).create_placed(unset.mark(request)).await,
                    Change::Alter => SplitsClient::new(channel).alter_placed(request).await,
                };
            }
            let request = with_timeout(request.clone(), budget);
            match change {
                Change::Create => KeyspacesClient::new(channel).create(unset.mark(request)).await,
                Change::Alter => KeyspacesClient::new(channel).alter(request).await,
            }
        };
        Ok(live::convert(&self.call(RetryPolicy::Never, send).await.map_err(needs_upgrade)?))
    }

    /// The cluster's feature version, or 0 from a node of an earlier release.
    #[doc(hidden)]
    pub async fn feature_version(&self) -> Result<u32, ClientError> {
        let send = async |channel, budget| {
            let mut admin = AdminClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX);
            admin.list_nodes(with_timeout(live::ListNodesRequest {}, budget)).await
        };
        Ok(self.call(RetryPolicy::Always, send).await.map_err(Failure::without_effect)?.feature_version)
    }
}
