//! The gRPC adapter: the `kv.v1` services of the client port. Each method converts its request, calls the frontend or
//! a service, and converts the result.
//!
//! **Invariant.** Malformed input gets an error response and never stops the node.

mod admin;
#[cfg(test)]
mod ap_tests;
mod collections;
#[cfg(test)]
mod error_tests;
mod kv;
mod query;
mod shard_watch;
mod snapshot_reads;
mod stream;
mod transaction_watch;
mod txn;
mod watch;

use futures::stream::BoxStream;
use kvorum_api::live::{
    admin_server::AdminServer, auth_server::AuthServer, backup_server::BackupServer, bounds_server::BoundsServer,
    collections_server::CollectionsServer, consumers_server::ConsumersServer, diagnostics_server::DiagnosticsServer,
    drops_server::DropsServer, gossip_server::GossipServer, history_server::HistoryServer,
    hotspots_server::HotspotsServer, indexes_server::IndexesServer, keyspaces_server::KeyspacesServer,
    kv_server::KvServer, leases_server::LeasesServer, locks_server::LocksServer, monitor_server::MonitorServer,
    query_server::QueryServer, recoveries_server::RecoveriesServer, restores_server::RestoresServer,
    snapshot_queries_server::SnapshotQueriesServer, snapshot_reads_server::SnapshotReadsServer,
    snapshots_server::SnapshotsServer, splits_server::SplitsServer, sql_server::SqlServer,
    transaction_watch_server::TransactionWatchServer, txn_server::TxnServer, watch_server::WatchServer,
};
use kvorum_server_core::{
    error::Error, frontend::Frontend, limits::REQUEST_BYTES_MAX, observability::metrics::Op, services::ServerContext,
};
use std::{sync::Arc, time::Duration};
use tonic::{Response, Status, service::Routes};

type Reply<T> = Result<Response<T>, Status>;
type Replies<T> = BoxStream<'static, Result<T, Status>>;

/// All services. They expect the access layer in front of them.
pub fn routes(context: &Arc<ServerContext>) -> Routes {
    let frontend = &context.frontend;
    let txn = txn::TxnService(frontend.clone());
    let watch = watch::WatchService(context.clone());
    let snapshot_reads = snapshot_reads::SnapshotReadsService(frontend.clone());
    let query = query::QueryService(context.queries.clone());
    let collections = collections::CollectionsService(frontend.clone());
    let admin = admin::AdminService(context.clone());
    Routes::new(KvServer::new(kv::KvService(frontend.clone())).max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(stream::StreamService::new(frontend.clone()))
        .add_service(TxnServer::new(txn.clone()).max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(LocksServer::new(txn.clone()))
        .add_service(LeasesServer::new(txn))
        .add_service(WatchServer::new(watch.clone()))
        .add_service(TransactionWatchServer::new(watch))
        .add_service(shard_watch::ShardWatchService(context.clone()))
        .add_service(QueryServer::new(query.clone()))
        .add_service(SqlServer::new(query.clone()))
        .add_service(SnapshotQueriesServer::new(query))
        .add_service(RestoresServer::new(admin.clone()).max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(BackupServer::new(admin.clone()).max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(SnapshotReadsServer::new(snapshot_reads).max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(CollectionsServer::new(collections).max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(SnapshotsServer::new(admin.clone()))
        .add_service(HistoryServer::new(admin.clone()))
        .add_service(IndexesServer::new(admin.clone()))
        .add_service(BoundsServer::new(admin.clone()))
        .add_service(SplitsServer::new(admin.clone()))
        .add_service(ConsumersServer::new(admin.clone()))
        .add_service(AuthServer::new(admin.clone()))
        .add_service(KeyspacesServer::new(admin.clone()))
        .add_service(DropsServer::new(admin.clone()))
        .add_service(RecoveriesServer::new(admin.clone()))
        .add_service(MonitorServer::new(admin.clone()))
        .add_service(DiagnosticsServer::new(admin.clone()))
        .add_service(HotspotsServer::new(admin.clone()))
        .add_service(GossipServer::new(admin.clone()))
        .add_service(AdminServer::new(admin))
}

/// Counts a request that is too malformed to reach the frontend, which counts all others.
fn parsed<T>(frontend: &Frontend, op: Op, request: Result<T, Error>) -> Result<T, Error> {
    request.inspect_err(|error| frontend.metrics.record(op, Duration::ZERO, error.code()))
}
