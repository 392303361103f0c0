//! The table of gRPC methods: for each its name, who judges its caller, its request and its handler.

use super::{
    call::FromCall,
    collections, deprecated,
    dispatch::{Handler, Method, decode, erase, erase_stream},
    kv, query, shard_watch, stream, transaction_watch, txn, watch,
};
use crate::rpc::Judge;
use kvorum_api::{Permission, live};
use kvorum_server_core::services::{
    admin::{
        bounds, cluster,
        consumers::{manage, verify, worker},
        conversions, diagnostics, drops, gossip, history, hot, indexes, keyspaces, monitor, recovery, repair, scrub,
        shard_probe, snapshots, splits, upgrade,
    },
    auth, backup,
};

const HANDLER: Judge = Judge::Handler;
const STREAM: Judge = Judge::Stream;
const SUBSCRIPTIONS: Judge = Judge::Subscriptions;
const MONITOR: Judge = Judge::Cluster(Permission::Monitor);
const ADMIN: Judge = Judge::Cluster(Permission::Admin);

/// Decodes the live type of a request, so that a handler which would ignore a new field does not compile.
macro_rules! unary {
    ($request:ident, $function:path) => {
        Handler::Unary(|call, message| {
            Box::pin(async move {
                let request: live::$request = decode(message)?;
                let call = FromCall::from_call(call)?;
                let result = $function(&call, request).await;
                Ok(erase(result.map_err(|error| FromCall::explain(&call, error.into()))?))
            })
        })
    };
}

/// As `unary`.
macro_rules! stream {
    ($request:ident, $function:path) => {
        Handler::Stream(|call, message| {
            Box::pin(async move {
                let request: live::$request = decode(message)?;
                let call = FromCall::from_call(call)?;
                Ok(erase_stream($function(&call, request).await?))
            })
        })
    };
}

const fn method(path: &'static str, judge: Judge, handler: Handler) -> Method {
    Method { path, released_path: None, judge, handler }
}

/// The most frequent come first.
#[rustfmt::skip]
pub static METHODS: &[Method] = &[
    method("Kv/Get", HANDLER, unary!(GetRequest, kv::get)),
    method("Kv/Put", HANDLER, unary!(PutRequest, kv::put)),
    method("Kv/Delete", HANDLER, unary!(DeleteRequest, kv::delete)),
    method("Kv/Increment", HANDLER, unary!(IncrementRequest, kv::increment)),
    method("Kv/Batch", HANDLER, unary!(BatchRequest, kv::batch)),
    method("Kv/Scan", STREAM, Handler::Stream(kv::encoded_scan)),
    method("Kv/Handshake", HANDLER, unary!(HandshakeRequest, kv::handshake)),

    method("KvStream/Exchange", HANDLER, Handler::Duplex(stream::exchange)),

    method("Txn/Transact", HANDLER, unary!(TransactRequest, txn::transact)),
    method("Txn/Reserve", HANDLER, unary!(ReserveRequest, txn::reserve)),
    method("Txn/Renew", HANDLER, unary!(Reservation, txn::renew)),
    method("Txn/Release", HANDLER, unary!(Reservation, txn::release)),
    method("Txn/ListTransactions", HANDLER, unary!(ListTransactionsRequest, txn::list)),

    method("Leases/GrantLease", HANDLER, unary!(GrantLeaseRequest, txn::grant_lease)),
    method("Leases/KeepLeaseAlive", HANDLER, unary!(LeaseRequest, txn::keep_lease_alive)),
    method("Leases/RevokeLease", HANDLER, unary!(LeaseRequest, txn::revoke_lease)),
    method("Leases/ListLeases", HANDLER, unary!(ListLeasesRequest, txn::list_leases)),
    method("Leases/ClaimLock", HANDLER, unary!(ClaimLockRequest, txn::claim_lock)).released_as("Locks/ClaimLock"),
    method("Leases/Lock", HANDLER, unary!(LockRequest, txn::acquire_lock)),
    method("Leases/Unlock", HANDLER, unary!(UnlockRequest, txn::release_lock)),
    method("Leases/Campaign", HANDLER, unary!(LockRequest, txn::acquire_lock)),
    method("Leases/Proclaim", HANDLER, unary!(ProclaimRequest, txn::proclaim)),
    method("Leases/GetLeader", HANDLER, unary!(GetLeaderRequest, txn::leader)),
    method("Leases/Resign", HANDLER, unary!(UnlockRequest, txn::release_lock)),

    method("Collections/ReadCollection", HANDLER, unary!(ReadCollectionRequest, collections::read)),
    method("Collections/WriteCollections", HANDLER, unary!(WriteCollectionsRequest, collections::write)),

    method("Watch/Watch", STREAM, stream!(WatchRequest, watch::watch)),
    method("Watch/WatchTransactions", STREAM, stream!(WatchTransactionsRequest, transaction_watch::watch))
        .released_as("TransactionWatch/WatchTransactions"),

    method("ShardWatch/Follow", SUBSCRIPTIONS, Handler::Duplex(shard_watch::follow)),

    method("Sql/Select", STREAM, stream!(SelectRequest, query::select)),
    method("Sql/FilterRows", STREAM, stream!(FilterRowsRequest, query::filter)),
    method("Sql/RunShardTask", ADMIN, stream!(ShardTaskRequest, query::run_shard)),

    method("Snapshots/CreateSnapshot", HANDLER, unary!(CreateSnapshotRequest, snapshots::create)),
    method("Snapshots/RenewSnapshot", HANDLER, unary!(RenewSnapshotRequest, snapshots::renew)),
    method("Snapshots/ReleaseSnapshot", HANDLER, unary!(ReleaseSnapshotRequest, snapshots::release)),
    method("Snapshots/ListSnapshots", HANDLER, unary!(ListSnapshotsRequest, snapshots::list)),
    method("Snapshots/KeyHistory", HANDLER, unary!(KeyHistoryRequest, kv::key_history))
        .released_as("History/KeyHistory"),

    method("Consumers/Fetch", HANDLER, unary!(FetchBatchRequest, worker::fetch)),
    method("Consumers/Ack", HANDLER, unary!(AckBatchRequest, worker::ack)),
    method("Consumers/Nack", HANDLER, unary!(AckBatchRequest, worker::nack)),
    method("Consumers/Extend", HANDLER, unary!(ExtendBatchRequest, worker::extend)),
    method("Consumers/Create", HANDLER, unary!(ConsumerSpec, manage::create)),
    method("Consumers/Reset", HANDLER, unary!(ResetConsumerRequest, manage::reset)),
    method("Consumers/Alter", HANDLER, unary!(AlterConsumerRequest, manage::alter)),
    method("Consumers/Replay", HANDLER, unary!(ReplayConsumerRequest, manage::replay)),
    method("Consumers/Pause", HANDLER, unary!(ConsumerName, manage::pause)),
    method("Consumers/Resume", HANDLER, unary!(ConsumerName, manage::resume)),
    method("Consumers/Delete", HANDLER, unary!(ConsumerName, manage::delete)),
    method("Consumers/Describe", HANDLER, unary!(ConsumerName, manage::describe)),
    method("Consumers/List", HANDLER, unary!(ListConsumersRequest, manage::list)),
    method("Consumers/Verify", ADMIN, unary!(VerifyConsumerRequest, verify::verify)),

    method("Auth/WhoAmI", HANDLER, unary!(WhoAmIRequest, auth::who_am_i)),
    method("Auth/CanI", HANDLER, unary!(CanIRequest, auth::can_i)),
    method("Auth/CreateToken", HANDLER, unary!(CreateTokenRequest, auth::create_token)),
    method("Auth/Change", HANDLER, unary!(ChangeAuthRequest, auth::change)),
    method("Auth/Describe", ADMIN, unary!(DescribeAuthRequest, auth::describe)),

    method("Keyspaces/Mirrors", HANDLER, unary!(MirrorsRequest, query::mirrors)).released_as("Query/Mirrors"),
    method("Keyspaces/DescribeHistory", HANDLER, unary!(DescribeHistoryRequest, history::describe))
        .released_as("History/DescribeHistory"),
    method("Keyspaces/CreateIndex", HANDLER, unary!(CreateIndexRequest, indexes::create))
        .released_as("Indexes/CreateIndex"),
    method("Keyspaces/DropIndex", HANDLER, unary!(DropIndexRequest, indexes::drop)).released_as("Indexes/DropIndex"),
    method("Keyspaces/ListIndexes", HANDLER, unary!(ListIndexesRequest, indexes::list))
        .released_as("Indexes/ListIndexes"),
    method("Keyspaces/DescribeBound", HANDLER, unary!(DescribeBoundRequest, bounds::describe))
        .released_as("Bounds/DescribeBound"),
    method("Keyspaces/ListPlacements", HANDLER, unary!(ListPlacementsRequest, splits::list))
        .released_as("Splits/ListPlacements"),
    method("Keyspaces/Create", HANDLER, unary!(ChangeKeyspaceRequest, keyspaces::create)),
    method("Keyspaces/Alter", HANDLER, unary!(ChangeKeyspaceRequest, keyspaces::alter)),
    method("Keyspaces/ListOptions", HANDLER, unary!(ListOptionsRequest, keyspaces::list_options)),
    method("Keyspaces/RowCacheStats", MONITOR, unary!(RowCacheStatsRequest, keyspaces::row_cache_stats)),
    method("Keyspaces/ZoneLag", MONITOR, unary!(ZoneLagRequest, keyspaces::zone_lag)),
    method("Keyspaces/Convert", HANDLER, unary!(ConvertRequest, conversions::convert)),
    method("Keyspaces/CancelConversion", HANDLER, unary!(ConversionRequest, conversions::cancel)),
    method("Keyspaces/DescribeConversion", HANDLER, unary!(ConversionRequest, conversions::status)),
    method("Keyspaces/Drop", HANDLER, unary!(DropWithRequest, drops::drop_with)).released_as("Drops/DropWith"),
    method("Keyspaces/Undrop", HANDLER, unary!(UndropRequest, drops::undrop)).released_as("Drops/Undrop"),
    method("Keyspaces/Purge", HANDLER, unary!(PurgeRequest, drops::purge)).released_as("Drops/Purge"),
    method("Keyspaces/ListDrops", HANDLER, unary!(ListDropsRequest, drops::list_drops)).released_as("Drops/ListDrops"),
    method("Keyspaces/List", HANDLER, unary!(ListKeyspacesRequest, keyspaces::list)).released_as("Admin/ListKeyspaces"),

    method("Admin/SplitShard", ADMIN, unary!(SplitShardRequest, splits::split)).released_as("Splits/SplitShard"),
    method("Admin/UnpinLeader", ADMIN, unary!(UnpinLeaderRequest, splits::unpin_leader))
        .released_as("Splits/UnpinLeader"),
    method("Admin/ListNodes", HANDLER, unary!(ListNodesRequest, cluster::list_nodes)),
    method("Admin/Capabilities", HANDLER, unary!(CapabilitiesRequest, cluster::capabilities)),
    method("Admin/NodeStatus", MONITOR, unary!(NodeStatusRequest, cluster::node_status)),
    method("Admin/ListOperators", MONITOR, unary!(ListOperatorsRequest, cluster::list_operators)),
    method("Admin/UpgradeStatus", MONITOR, unary!(UpgradeStatusRequest, upgrade::status)),
    method("Admin/ListRecoveries", MONITOR, unary!(ListRecoveriesRequest, recovery::list)),
    method("Admin/MoveReplica", ADMIN, unary!(MoveReplicaRequest, cluster::move_replica)),
    method("Admin/TransferLeader", ADMIN, unary!(TransferLeaderRequest, cluster::transfer_leader)),
    method("Admin/CancelOperator", ADMIN, unary!(CancelOperatorRequest, cluster::cancel_operator)),
    method("Admin/ChangeNode", ADMIN, unary!(ChangeNodeRequest, cluster::change_node)),
    method("Admin/FinalizeUpgrade", ADMIN, unary!(FinalizeUpgradeRequest, upgrade::finalize)),
    method("Admin/StartRepair", ADMIN, unary!(StartRepairRequest, repair::start)),
    method("Admin/Scrub", ADMIN, unary!(ScrubRequest, scrub::scrub)),
    method("Admin/ForeseeRecovery", ADMIN, unary!(ForeseeRecoveryRequest, recovery::plan)),
    method("Admin/Recover", ADMIN, unary!(RecoverRequest, recovery::recover)),
    method("Admin/ListTorn", ADMIN, unary!(ListTornRequest, recovery::list_torn)).released_as("Recoveries/ListTorn"),

    method("Diagnostics/ListHot", HANDLER, unary!(ListHotRequest, hot::list)).released_as("Hotspots/ListHot"),
    method("Diagnostics/Sample", MONITOR, unary!(SampleRequest, monitor::sample)).released_as("Monitor/Sample"),
    method("Diagnostics/Check", MONITOR, unary!(CheckRequest, diagnostics::check)),
    method("Diagnostics/ProbeShards", MONITOR, unary!(ProbeShardsRequest, shard_probe::probe)),
    method("Diagnostics/InspectNode", MONITOR, unary!(InspectNodeRequest, diagnostics::inspect_node)),
    method("Diagnostics/BackupStatus", MONITOR, unary!(BackupStatusRequest, diagnostics::backup_status)),
    method("Diagnostics/ListEvents", MONITOR, unary!(ListEventsRequest, diagnostics::list_events)),
    method("Diagnostics/ListEventRecords", MONITOR, unary!(ListEventsRequest, diagnostics::list_event_records)),
    method("Diagnostics/ViewGossip", MONITOR, unary!(GossipViewRequest, gossip::view)).released_as("Gossip/View"),

    method("Backup/Catalog", ADMIN, unary!(BackupCatalogRequest, backup::catalog)),
    method("Backup/Read", STREAM, stream!(BackupReadRequest, super::backup::read)),
    method("Backup/Record", ADMIN, unary!(BackupTimes, backup::record)),
    method("Backup/Last", MONITOR, unary!(LastBackupsRequest, backup::last)),
    method("Backup/BeginRestore", ADMIN, unary!(BeginRestoreRequest, backup::begin_restore)),
    method("Backup/Load", ADMIN, unary!(LoadRequest, backup::load)),
    method("Backup/FinishRestore", ADMIN, unary!(FinishRestoreRequest, backup::finish_restore)),
    method("Backup/RestoreAccess", ADMIN, unary!(RestoreAccessRequest, super::backup::restore_access)),
    method("Restores/BeginPlaced", ADMIN, unary!(BeginPlacedRestoreRequest, backup::begin_placed_restore)),
    method("Restores/LoadRecords", ADMIN, unary!(LoadRecordsRequest, backup::load_records)),

    // Deprecated.
    method("Query/Aggregate", STREAM, stream!(AggregateRequest, deprecated::aggregate)),
    method("Query/Filter", STREAM, stream!(FilterRequest, deprecated::filter)),
    method("Query/RunShard", ADMIN, stream!(ShardQueryRequest, deprecated::run_shard)),
    method("SnapshotReads/GetAt", HANDLER, unary!(GetAtRequest, deprecated::get_at)),
    method("SnapshotReads/ScanAt", STREAM, stream!(ScanAtRequest, deprecated::scan_at)),
    method("SnapshotReads/TransactAt", HANDLER, unary!(TransactAtRequest, deprecated::transact_at)),
    method("SnapshotQueries/AggregateAt", STREAM, stream!(AggregateAtRequest, deprecated::aggregate_at)),
    method("SnapshotQueries/FilterAt", STREAM, stream!(FilterAtRequest, deprecated::filter_at)),
    method("SnapshotQueries/RunShardAt", ADMIN, stream!(ShardQueryAtRequest, deprecated::run_shard_at)),
    method("History/ConfigureHistory", HANDLER, unary!(ConfigureHistoryRequest, history::configure)),
    method("Bounds/ConfigureBound", HANDLER, unary!(ConfigureBoundRequest, bounds::configure)),
    method("Bounds/ListBounds", HANDLER, unary!(ListBoundsRequest, bounds::list)),
    method("Splits/CreatePlaced", HANDLER, unary!(PlaceKeyspaceRequest, deprecated::create_keyspace)),
    method("Splits/AlterPlaced", HANDLER, unary!(PlaceKeyspaceRequest, deprecated::alter_keyspace)),
    method("Drops/Protect", HANDLER, unary!(ProtectRequest, drops::protect)),
    method("Admin/CreateKeyspace", HANDLER, unary!(CreateKeyspaceRequest, deprecated::create_keyspace)),
    method("Admin/AlterKeyspace", HANDLER, unary!(AlterKeyspaceRequest, deprecated::alter_keyspace)),
    method("Admin/DropKeyspace", HANDLER, unary!(DropKeyspaceRequest, drops::drop)),
];

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_server_core::descriptors;
    use std::collections::BTreeSet;

    /// A moved method may have copies of the released messages, under other names.
    fn fields(message: &prost_reflect::MessageDescriptor) -> Vec<(u32, String)> {
        message.fields().map(|field| (field.number(), field.name().to_owned())).collect()
    }

    #[test]
    fn table_has_each_method_of_the_client_port_once() {
        let pool = prost_reflect::DescriptorPool::decode(live::DESCRIPTORS).unwrap();
        let mut declared = BTreeSet::new();
        for service in pool.services().filter(|service| !["Peer", "Discovery"].contains(&service.name())) {
            declared.extend(service.methods().map(|method| format!("{}/{}", service.name(), method.name())));
        }
        for method in METHODS {
            let current = descriptors::method(method.path).expect(method.path);
            for path in method.paths() {
                assert!(declared.remove(path), "{path} is listed twice, or is in no .proto file");
                let found = descriptors::method(path).unwrap();
                assert_eq!(fields(&found.input()), fields(&current.input()), "{path}");
                assert_eq!(fields(&found.output()), fields(&current.output()), "{path}");
                let streams = match method.handler {
                    Handler::Unary(_) => (false, false),
                    Handler::Stream(_) => (false, true),
                    Handler::Duplex(_) => (true, true),
                };
                assert_eq!((found.is_client_streaming(), found.is_server_streaming()), streams, "{path}");
            }
            let is_stream = matches!(method.handler, Handler::Stream(_));
            assert!(!is_stream || method.judge != HANDLER, "{} would outlast a revocation", method.path);
        }
        assert!(declared.is_empty(), "add {declared:?} to METHODS");
    }
}
