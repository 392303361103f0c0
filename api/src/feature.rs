//! Feature gates: what a cluster may use only once every node supports it.
//!
//! Finalizing an upgrade raises the cluster's *feature version*. Until then a node of an older build may still run, or
//! come back after a rollback, so nothing may be sent or stored that it cannot read.
//!
//! The table lists only what is newer than [`FEATURE_VERSION_MIN`]. Everything older is always available.
//!
//! **Invariant.** The version of a released feature never changes.

use crate::{AdminError, Refused};
use thiserror::Error;

/// The lowest feature version at which a cluster serves requests. A cluster with older data raises itself to this
/// version once all its nodes support it. Only the versions above it need `kvctl cluster upgrade finalize`.
pub const FEATURE_VERSION_MIN: u32 = 6;

/// Declares [`Feature`] from one table of variant, first feature version, and name in messages.
macro_rules! features {
    ($($(#[$doc:meta])* $variant:ident = $version:literal, $name:literal;)*) => {
        /// Something that needs a feature version.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $(#[doc = concat!("From version ", $version, ": ", $name, ".")] $(#[$doc])* $variant,)*
        }

        impl Feature {
            /// The first feature version that has it.
            #[inline]
            #[must_use]
            pub const fn version(self) -> u32 {
                match self {
                    $(Feature::$variant => $version,)*
                }
            }

            fn name(self) -> &'static str {
                match self {
                    $(Feature::$variant => $name,)*
                }
            }
        }
    };
}

features! {
    ApDefaultTtl = 7, "a default time to live in an AP keyspace";
    BacklogPolicies = 7, "a change of a consumer's --on-full";
    BacklogSizes = 7, "the size of a consumer's backlog in its status";
    BackupGrant = 7, "the backup grant";
    BatchedRenewals = 7, "one renewal for all transactions of a coordinator";
    ClientLists = 7, "lists of the clients that a converted keyspace's old shards know";
    ContinuousBackups = 7, "keyspaces that remember that their backup is continuous";
    CounterConversions = 7, "the conversion of integers into counters";
    CrdtExpiry = 7, "the expiry of counters, sets and siblings";
    DefaultReplicas = 7, "replica counts that rise with the cluster";
    DepartedReplicas = 7, "replaced AP replicas that hand over their writes";
    EncryptedFiles = 7, "the encryption of whole files";
    FlightSessions = 7, "the tokens of a password sign-in to Arrow Flight";
    IngestedRuns = 7, "the ingestion of sorted runs";
    Inspections = 7, "reads that do not count as a use of their rows";
    FullProfiles = 7, "the keys of bad values in the errors of queries, and a LIMIT over all shards";
    LockQueues = 7, "locks that keep their queue and their tokens in the lease table";
    LockReleases = 7, "leases that remember the locks which they have released";
    PartialAcks = 7, "the acknowledgement of a part of a batch";
    PartitionKeys = 7, "--keep-together with hash sharding";
    RedisDatabases = 7, "Redis database numbers in the cluster map";
    RelaxedConditions = 7, "a keyspace's --conditions";
    SafeEviction = 7, "a policy `safe` that evicts no row without a time to live";
    SchemaWithoutMirror = 7, "a schema of a keyspace that is not columnar";
    SinkTables = 7, "runs that name their PostgreSQL table";
    Touches = 7, "touches, which change only the expiry of a key";
    TypedKeys = 7, "--merge typed";
}

impl Feature {
    /// Whether a cluster, shard or node at `feature_version` has it.
    #[inline]
    #[must_use]
    pub const fn is_in(self, feature_version: u32) -> bool {
        feature_version >= self.version()
    }

    /// Refuses it in a cluster that does not have it.
    ///
    /// # Errors
    /// `cluster_version` is too low.
    #[inline]
    pub fn require(self, cluster_version: u32) -> Result<(), NotFinalized> {
        if self.is_in(cluster_version) { Ok(()) } else { Err(NotFinalized { feature: self, cluster_version }) }
    }
}

/// A feature was asked for before the upgrade that brings it was finalized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "support for {} needs feature version {}, and the cluster is at {cluster_version}: upgrade every node, then run \
     `kvctl cluster upgrade finalize`", .feature.name(), .feature.version()
)]
pub struct NotFinalized {
    /// What was asked for.
    pub feature: Feature,
    /// The cluster's feature version.
    pub cluster_version: u32,
}

impl NotFinalized {
    /// The refusal of an administrative request, for its `field`.
    #[must_use]
    pub fn invalid(self, field: &'static str) -> AdminError {
        AdminError::Invalid { field, problem: self.to_string() }
    }

    /// The refusal of a read or write, for its `field`.
    #[must_use]
    pub fn malformed(self, field: &'static str) -> Refused {
        Refused::Malformed { field, problem: self.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_feature_versions_and_fix() {
        assert_eq!(Feature::DefaultReplicas.require(7), Ok(()));
        assert_eq!(
            Feature::DefaultReplicas.require(6).unwrap_err().to_string(),
            "support for replica counts that rise with the cluster needs feature version 7, and the cluster is at 6: \
             upgrade every node, then run `kvctl cluster upgrade finalize`"
        );
    }
}
