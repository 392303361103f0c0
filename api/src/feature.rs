//! Feature gates: what a cluster may use only once every node supports it.
//!
//! Finalizing an upgrade raises the cluster's *feature version*. Until then a node of an older build may still run, or
//! come back after a rollback, so nothing may be sent or stored that it cannot read.
//!
//! **Invariant.** The version of a released feature never changes.

use crate::{AdminError, Refused};
use thiserror::Error;

/// The gRPC header, set to `1`, with which a client accepts `auto` as the default for the leaders of a new keyspace.
/// Released clients leave `spread` out of their requests, so without the header an absent setting means `spread`.
pub const AUTO_LEADERS_HEADER: &str = "kv-auto-leaders";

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
    /// An older build would take one for a CP keyspace.
    ApKeyspaces = 2, "ap keyspaces";

    ChangelogPages = 3, "changelog rows with several changes";

    /// An older build would skip their rows and enforce nothing.
    AccessControl = 4, "users, roles and quotas";
    Backups = 4, "backups";
    /// Until then a node must be able to go back to a build that cannot decrypt.
    Encryption = 4, "encryption at rest";
    /// The AP changelog, the columnar mirror, its schema and the row cache.
    KeyspaceOptions = 4, "this keyspace option";
    PeerTls = 4, "TLS between all nodes";
    /// Every node answers term checks.
    SharedReadRounds = 4, "read rounds that shards share";
    Transactions = 4, "transactions and leases";

    AbsoluteExpiry = 5, "expiry at a Unix time";
    AnnouncedDeletes = 5, "appends that announce deletes to a full follower";
    Bounds = 5, "bounded keyspaces and a default time to live";
    Collections = 5, "hashes, sets, sorted sets and lists";
    Consumers = 5, "consumers";
    CrdtTombstoneGc = 5, "garbage collection of deleted CRDT values";
    GossipedConditions = 5, "a node's condition and digests in gossip";
    Indexes = 5, "indexes";
    LargeTransactions = 5, "large transactions";
    Layout = 5, "layout options and pinned leaders";
    /// Checkpoints of leases come with them.
    LockClaims = 5, "claims on locks";
    LoadReports = 5, "the exchange of load between nodes";
    LogicalTypes = 5, "date, time, interval, decimal and json";
    MonitorGrant = 5, "the monitor grant";
    PubSub = 5, "Pub/Sub";
    QueryRules = 5, "the current SQL and query parameters";
    ServerCalls = 5, "calls between servers";
    ShortTokens = 5, "short session tokens and cursors";
    Snapshots = 5, "snapshots and history";
    Splits = 5, "splits";
    TornTransactions = 5, "lists of the transactions that a recovery may tear";
    Undrop = 5, "undrop and protection";
    /// An older replica would keep a marker after a write of its key.
    WatchMarkers = 5, "watches of absent keys";

    /// An older build takes every shard that a recovery lists for a Raft group, and drops lost AP replicas unasked.
    ApRecovery = 6, "recovery of ap shards that begin empty";
    /// So that a new keyspace does not depend on which build receives the request.
    AutoLeaders = 6, "`auto` as the default for the leaders of new keyspaces";
    Conversions = 6, "conversions and read-only keyspaces";
    CursorShards = 6, "backup cursors that name their shard";
    DeclinedTransfers = 6, "append replies that decline leader transfers";
    EvictionByUse = 6, "eviction by use and a choice of eviction policy";
    ForwardedCommands = 6, "Redis commands that run at their leader";
    HealthReports = 6, "a node's sync time and reach in handshakes";
    HighestStamp = 6, "AP version rounds that name no keys";
    ImpliedExpiry = 6, "rows that record that a bound gave their expiry";
    LeasePromises = 6, "followers' stated promises for leader leases";
    MetadataBatches = 6, "several changes of the cluster map in one";
    MovingShares = 6, "shares of hash shards and of history that follow use";
    OverflowReports = 6, "AP read replies that report a hint overflow";
    Salvage = 6, "the repair of damaged table files";
    Relays = 6, "connections between nodes through a third";
    SharedScripts = 6, "scripts that all nodes know";
    Splices = 6, "writes that log only the changed bytes";
    Streams = 6, "streams";
    TableSwitches = 6, "sinks that notice a replaced table";
    ValuelessReads = 6, "reads of rows without their values";
    WakePayloads = 6, "wake requests with a payload";
    WideDecimals = 6, "decimal arithmetic of 38 digits";
    WriteOrder = 6, "a choice of write order";
    ZoneReplicas = 6, "replicas and reads by zone";

    BatchedRenewals = 7, "one renewal for all transactions of a coordinator";
    ClientLists = 7, "lists of the clients that a converted keyspace's old shards know";
    DefaultReplicas = 7, "replica counts that rise with the cluster";
    DepartedReplicas = 7, "replaced AP replicas that hand over their writes";
    LockReleases = 7, "leases that remember the locks which they have released";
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
        assert_eq!(Feature::Splits.require(5), Ok(()));
        assert_eq!(
            Feature::Splits.require(4).unwrap_err().to_string(),
            "support for splits needs feature version 5, and the cluster is at 4: upgrade every node, then run `kvctl \
             cluster upgrade finalize`"
        );
    }
}
