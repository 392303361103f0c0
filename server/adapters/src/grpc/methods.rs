//! The table of gRPC methods: for each its name, who judges its caller, its request and its handler.

use super::{
    call::FromCall,
    collections,
    dispatch::{Handler, Method, decode, erase, erase_stream},
    kv, query, shard_watch, stream, transaction_watch, txn, watch,
};
use crate::rpc::Judge;
use kvorum_api::{Permission, proto};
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
const BACKUP: Judge = Judge::Cluster(Permission::Backup);
const ADMIN: Judge = Judge::Cluster(Permission::Admin);

/// The handler that decodes a `$request` and passes it to `$function`.
macro_rules! unary {
    ($request:ty, $function:path) => {
        Handler::Unary(|call, message| {
            Box::pin(async move {
                let request: $request = decode(message)?;
                let call = FromCall::from_call(call)?;
                let result = $function(&call, request).await;
                Ok(erase(result.map_err(|error| FromCall::explain(&call, error.into()))?))
            })
        })
    };
}

/// As `unary`, for a function that returns a stream of replies.
macro_rules! streaming {
    ($request:ty, $function:path) => {
        Handler::Stream(|call, message| {
            Box::pin(async move {
                let request: $request = decode(message)?;
                let call = FromCall::from_call(call)?;
                Ok(erase_stream($function(&call, request).await?))
            })
        })
    };
}

pub(super) use {streaming, unary};

const fn method(path: &'static str, judge: Judge, handler: Handler) -> Method {
    Method { path, judge, handler }
}

/// The most frequent come first.
#[rustfmt::skip]
pub static METHODS: &[Method] = &[
    method("Kv/Get", HANDLER, unary!(proto::GetRequest, kv::get)),
    method("Kv/Put", HANDLER, unary!(proto::PutRequest, kv::put)),
    method("Kv/Delete", HANDLER, unary!(proto::DeleteRequest, kv::delete)),
    method("Kv/Increment", HANDLER, unary!(proto::IncrementRequest, kv::increment)),
    method("Kv/Touch", HANDLER, unary!(proto::TouchRequest, kv::touch)),
    method("Kv/Batch", HANDLER, unary!(proto::BatchRequest, kv::batch)),
    method("Kv/Scan", STREAM, Handler::Stream(kv::encoded_scan)),
    method("Kv/Handshake", HANDLER, unary!(proto::HandshakeRequest, kv::handshake)),

    method("KvStream/Exchange", HANDLER, Handler::Duplex(stream::exchange)),

    method("Txn/Transact", HANDLER, unary!(proto::TransactRequest, txn::transact)),
    method("Txn/Reserve", HANDLER, unary!(proto::ReserveRequest, txn::reserve)),
    method("Txn/Renew", HANDLER, unary!(proto::Reservation, txn::renew)),
    method("Txn/Release", HANDLER, unary!(proto::Reservation, txn::release)),
    method("Txn/ListTransactions", HANDLER, unary!(proto::ListTransactionsRequest, txn::list)),

    method("Leases/GrantLease", HANDLER, unary!(proto::GrantLeaseRequest, txn::grant_lease)),
    method("Leases/KeepLeaseAlive", HANDLER, unary!(proto::LeaseRequest, txn::keep_lease_alive)),
    method("Leases/RevokeLease", HANDLER, unary!(proto::LeaseRequest, txn::revoke_lease)),
    method("Leases/ListLeases", HANDLER, unary!(proto::ListLeasesRequest, txn::list_leases)),
    method("Leases/Lock", HANDLER, unary!(proto::LockRequest, txn::acquire_lock)),
    method("Leases/Unlock", HANDLER, unary!(proto::UnlockRequest, txn::release_lock)),
    method("Leases/Campaign", HANDLER, unary!(proto::LockRequest, txn::acquire_lock)),
    method("Leases/Proclaim", HANDLER, unary!(proto::ProclaimRequest, txn::proclaim)),
    method("Leases/GetLeader", HANDLER, unary!(proto::GetLeaderRequest, txn::leader)),
    method("Leases/Resign", HANDLER, unary!(proto::UnlockRequest, txn::release_lock)),

    method("Collections/ReadCollection", HANDLER, unary!(proto::ReadCollectionRequest, collections::read)),
    method("Collections/WriteCollections", HANDLER, unary!(proto::WriteCollectionsRequest, collections::write)),

    method("Watch/Watch", STREAM, streaming!(proto::WatchRequest, watch::watch)),
    method("Watch/WatchTransactions", STREAM, streaming!(proto::TransactionsRequest, transaction_watch::watch)),

    method("ShardWatch/Follow", SUBSCRIPTIONS, Handler::Duplex(shard_watch::follow)),

    method("Sql/Select", STREAM, streaming!(proto::SelectRequest, query::select)),
    method("Sql/FilterRows", STREAM, streaming!(proto::FilterRowsRequest, query::filter)),
    method("Sql/RunShardTask", ADMIN, streaming!(proto::ShardTaskRequest, query::run_shard)),

    method("Snapshots/CreateSnapshot", HANDLER, unary!(proto::CreateSnapshotRequest, snapshots::create)),
    method("Snapshots/RenewSnapshot", HANDLER, unary!(proto::RenewSnapshotRequest, snapshots::renew)),
    method("Snapshots/ReleaseSnapshot", HANDLER, unary!(proto::ReleaseSnapshotRequest, snapshots::release)),
    method("Snapshots/ListSnapshots", HANDLER, unary!(proto::ListSnapshotsRequest, snapshots::list)),
    method("Snapshots/KeyHistory", HANDLER, unary!(proto::KeyHistoryRequest, kv::key_history)),

    method("Consumers/Fetch", HANDLER, unary!(proto::FetchBatchRequest, worker::fetch)),
    method("Consumers/Ack", HANDLER, unary!(proto::AckBatchRequest, worker::ack)),
    method("Consumers/Nack", HANDLER, unary!(proto::NackBatchRequest, worker::nack)),
    method("Consumers/Extend", HANDLER, unary!(proto::ExtendBatchRequest, worker::extend)),
    method("Consumers/Create", HANDLER, unary!(proto::ConsumerSpec, manage::create)),
    method("Consumers/Reset", HANDLER, unary!(proto::ResetConsumerRequest, manage::reset)),
    method("Consumers/Alter", HANDLER, unary!(proto::AlterConsumerRequest, manage::alter)),
    method("Consumers/Replay", HANDLER, unary!(proto::ReplayConsumerRequest, manage::replay)),
    method("Consumers/Pause", HANDLER, unary!(proto::ConsumerName, manage::pause)),
    method("Consumers/Resume", HANDLER, unary!(proto::ConsumerName, manage::resume)),
    method("Consumers/Delete", HANDLER, unary!(proto::ConsumerName, manage::delete)),
    method("Consumers/Describe", HANDLER, unary!(proto::ConsumerName, manage::describe)),
    method("Consumers/List", HANDLER, unary!(proto::ListConsumersRequest, manage::list)),
    method("Consumers/Verify", ADMIN, unary!(proto::VerifyConsumerRequest, verify::verify)),

    method("Auth/WhoAmI", HANDLER, unary!(proto::WhoAmIRequest, auth::who_am_i)),
    method("Auth/CanI", HANDLER, unary!(proto::CanIRequest, auth::can_i)),
    method("Auth/CreateToken", HANDLER, unary!(proto::CreateTokenRequest, auth::create_token)),
    method("Auth/Change", HANDLER, unary!(proto::ChangeAuthRequest, auth::change)),
    method("Auth/Describe", ADMIN, unary!(proto::DescribeAuthRequest, auth::describe)),

    method("Keyspaces/Mirrors", HANDLER, unary!(proto::MirrorsRequest, query::mirrors)),
    method("Keyspaces/DescribeHistory", HANDLER, unary!(proto::DescribeHistoryRequest, history::describe)),
    method("Keyspaces/CreateIndex", HANDLER, unary!(proto::CreateIndexRequest, indexes::create)),
    method("Keyspaces/DropIndex", HANDLER, unary!(proto::DropIndexRequest, indexes::drop)),
    method("Keyspaces/ListIndexes", HANDLER, unary!(proto::ListIndexesRequest, indexes::list)),
    method("Keyspaces/DescribeBound", HANDLER, unary!(proto::DescribeBoundRequest, bounds::describe)),
    method("Keyspaces/ListPlacements", HANDLER, unary!(proto::PlacementsRequest, splits::list)),
    method("Keyspaces/Create", HANDLER, unary!(proto::ChangeKeyspaceRequest, keyspaces::create)),
    method("Keyspaces/Alter", HANDLER, unary!(proto::ChangeKeyspaceRequest, keyspaces::alter)),
    method("Keyspaces/ListOptions", HANDLER, unary!(proto::ListOptionsRequest, keyspaces::list_options)),
    method("Keyspaces/RowCacheStats", MONITOR, unary!(proto::RowCacheStatsRequest, keyspaces::row_cache_stats)),
    method("Keyspaces/ZoneLag", MONITOR, unary!(proto::ZoneLagRequest, keyspaces::zone_lag)),
    method("Keyspaces/Convert", HANDLER, unary!(proto::ConvertRequest, conversions::convert)),
    method("Keyspaces/CancelConversion", HANDLER, unary!(proto::ConversionRequest, conversions::cancel)),
    method("Keyspaces/DescribeConversion", HANDLER, unary!(proto::ConversionRequest, conversions::status)),
    method("Keyspaces/Drop", HANDLER, unary!(proto::DropWithRequest, drops::drop)),
    method("Keyspaces/Undrop", HANDLER, unary!(proto::UndropRequest, drops::undrop)),
    method("Keyspaces/Purge", HANDLER, unary!(proto::PurgeRequest, drops::purge)),
    method("Keyspaces/ListDrops", HANDLER, unary!(proto::ListDropsRequest, drops::list_drops)),
    method("Keyspaces/List", HANDLER, unary!(proto::ListKeyspacesRequest, keyspaces::list)),

    method("Admin/SplitShard", ADMIN, unary!(proto::SplitRequest, splits::split)),
    method("Admin/UnpinLeader", ADMIN, unary!(proto::UnpinRequest, splits::unpin_leader)),
    method("Admin/ListNodes", HANDLER, unary!(proto::ListNodesRequest, cluster::list_nodes)),
    method("Admin/Capabilities", HANDLER, unary!(proto::CapabilitiesRequest, cluster::capabilities)),
    method("Admin/NodeStatus", MONITOR, unary!(proto::NodeStatusRequest, cluster::node_status)),
    method("Admin/ListOperators", MONITOR, unary!(proto::ListOperatorsRequest, cluster::list_operators)),
    method("Admin/UpgradeStatus", MONITOR, unary!(proto::UpgradeStatusRequest, upgrade::status)),
    method("Admin/ListRecoveries", MONITOR, unary!(proto::ListRecoveriesRequest, recovery::list)),
    method("Admin/MoveReplica", ADMIN, unary!(proto::MoveReplicaRequest, cluster::move_replica)),
    method("Admin/TransferLeader", ADMIN, unary!(proto::TransferLeaderRequest, cluster::transfer_leader)),
    method("Admin/CancelOperator", ADMIN, unary!(proto::CancelOperatorRequest, cluster::cancel_operator)),
    method("Admin/ChangeNode", ADMIN, unary!(proto::ChangeNodeRequest, cluster::change_node)),
    method("Admin/FinalizeUpgrade", ADMIN, unary!(proto::FinalizeUpgradeRequest, upgrade::finalize)),
    method("Admin/StartRepair", ADMIN, unary!(proto::StartRepairRequest, repair::start)),
    method("Admin/Scrub", ADMIN, unary!(proto::ScrubRequest, scrub::scrub)),
    method("Admin/ForeseeRecovery", ADMIN, unary!(proto::ForeseeRecoveryRequest, recovery::plan)),
    method("Admin/Recover", ADMIN, unary!(proto::RecoverRequest, recovery::recover)),
    method("Admin/ListTorn", ADMIN, unary!(proto::ListTornRequest, recovery::list_torn)),

    method("Diagnostics/ListHot", HANDLER, unary!(proto::ListHotRequest, hot::list)),
    method("Diagnostics/Sample", MONITOR, unary!(proto::SampleRequest, monitor::sample)),
    method("Diagnostics/Check", MONITOR, unary!(proto::CheckRequest, diagnostics::check)),
    method("Diagnostics/ProbeShards", MONITOR, unary!(proto::ProbeShardsRequest, shard_probe::probe)),
    method("Diagnostics/InspectNode", MONITOR, unary!(proto::InspectNodeRequest, diagnostics::inspect_node)),
    method("Diagnostics/BackupStatus", MONITOR, unary!(proto::BackupStatusRequest, diagnostics::backup_status)),
    method("Diagnostics/ListEvents", MONITOR, unary!(proto::ListEventsRequest, diagnostics::list_events)),
    method("Diagnostics/ListEventRecords", MONITOR, unary!(proto::ListEventsRequest, diagnostics::list_event_records)),
    method("Diagnostics/ViewGossip", MONITOR, unary!(proto::GossipViewRequest, gossip::view)),

    method("Backup/Catalog", BACKUP, unary!(proto::BackupCatalogRequest, backup::catalog)),
    method("Backup/Read", STREAM, streaming!(proto::BackupReadRequest, super::backup::read)),
    method("Backup/Record", BACKUP, unary!(proto::BackupTimes, backup::record)),
    method("Backup/Last", MONITOR, unary!(proto::LastBackupsRequest, backup::last)),
    method("Backup/BeginRestore", ADMIN, unary!(proto::BeginRestoreRequest, backup::begin_restore)),
    method("Backup/Load", ADMIN, unary!(proto::LoadRequest, backup::load)),
    method("Backup/FinishRestore", ADMIN, unary!(proto::FinishRestoreRequest, backup::finish_restore)),
    method("Backup/RestoreAccess", ADMIN, unary!(proto::RestoreAccessRequest, super::backup::restore_access)),
    method("Restores/BeginPlaced", ADMIN, unary!(proto::BeginPlacedRestoreRequest, backup::begin_placed_restore)),
    method("Restores/LoadRecords", ADMIN, unary!(proto::LoadRecordsRequest, backup::load_records)),
];

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_server_core::descriptors;
    use std::collections::BTreeSet;

    #[test]
    fn table_has_each_method_of_the_client_port_once() {
        let pool = prost_reflect::DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
        let mut declared = BTreeSet::new();
        for service in pool.services().filter(|service| !["Peer", "Discovery"].contains(&service.name())) {
            declared.extend(service.methods().map(|method| format!("{}/{}", service.name(), method.name())));
        }
        for method in METHODS {
            let path = method.path;
            assert!(declared.remove(path), "{path} is listed twice, or is in no .proto file");
            let found = descriptors::method(path).unwrap();
            let streams = match method.handler {
                Handler::Unary(_) => (false, false),
                Handler::Stream(_) => (false, true),
                Handler::Duplex(_) => (true, true),
            };
            assert_eq!((found.is_client_streaming(), found.is_server_streaming()), streams, "{path}");
            let is_stream = matches!(method.handler, Handler::Stream(_));
            assert!(!is_stream || method.judge != HANDLER, "{} would outlast a revocation", method.path);
        }
        assert!(declared.is_empty(), "add {declared:?} to METHODS");
    }
}
