//! The admin, auth, backup, snapshot and consumer services: a table from each method to the function that serves it.

use super::{Replies, Reply, parsed, snapshot_reads::versions_request};
use crate::rpc;
use futures::{StreamExt as _, TryStreamExt as _};
use kvorum_api::live as proto;
use kvorum_server_core::{
    error::Error,
    frontend::convert::collection,
    observability::metrics::Op,
    services::{
        ServerContext,
        admin::{
            AdminCall, bounds, cluster, consumers, diagnostics, drops, gossip, history, hot, indexes, keyspaces,
            monitor, recovery, repair, snapshots, splits, upgrade,
        },
        auth, backup,
        snapshot::point_read,
    },
};
use std::sync::Arc;
use tonic::{Request, Response};

/// Metadata by which a restore of the access rules asks for the tokens too.
const RESTORE_TOKENS: &str = "kvorum-restore-tokens";

#[derive(Clone)]
pub struct AdminService(pub Arc<ServerContext>);

impl AdminService {
    fn call<T>(&self, request: &Request<T>) -> Result<AdminCall, Error> {
        let caller = rpc::caller(&self.0.frontend.access, request.extensions());
        Ok(AdminCall { context: self.0.clone(), caller, timeout: rpc::timeout(request.metadata())? })
    }
}

/// Implements a service from lines `method(Request) -> Reply = function;`, and the items that follow them.
macro_rules! serve {
    ($service:path { $($method:ident($request:ident) -> $reply:ident = $function:path;)* } $($item:tt)*) => {
        #[tonic::async_trait]
        impl $service for AdminService {
            $(async fn $method(&self, request: Request<proto::$request>) -> Reply<proto::$reply> {
                let call = self.call(&request)?;
                Ok(Response::new($function(&call, request.into_inner()).await?))
            })*
            $($item)*
        }
    };
}

serve! {
    proto::admin_server::Admin {
        node_status(NodeStatusRequest) -> NodeStatusReply = cluster::node_status;
        list_nodes(ListNodesRequest) -> ListNodesReply = cluster::list_nodes;
        capabilities(CapabilitiesRequest) -> CapabilitiesReply = cluster::capabilities;
        list_keyspaces(ListKeyspacesRequest) -> ListKeyspacesReply = keyspaces::list;
        create_keyspace(CreateKeyspaceRequest) -> KeyspaceDescription = keyspaces::create;
        alter_keyspace(AlterKeyspaceRequest) -> KeyspaceDescription = keyspaces::alter;
        drop_keyspace(DropKeyspaceRequest) -> DropKeyspaceReply = drops::drop;
        list_operators(ListOperatorsRequest) -> ListOperatorsReply = cluster::list_operators;
        move_replica(MoveReplicaRequest) -> ChangeReply = cluster::move_replica;
        transfer_leader(TransferLeaderRequest) -> ChangeReply = cluster::transfer_leader;
        cancel_operator(CancelOperatorRequest) -> ChangeReply = cluster::cancel_operator;
        change_node(ChangeNodeRequest) -> ChangeReply = cluster::change_node;
        upgrade_status(UpgradeStatusRequest) -> UpgradeReply = upgrade::status;
        finalize_upgrade(FinalizeUpgradeRequest) -> UpgradeReply = upgrade::finalize;
        start_repair(StartRepairRequest) -> StartRepairReply = repair::start;
        foresee_recovery(ForeseeRecoveryRequest) -> RecoveryForecast = recovery::plan;
        recover(RecoverRequest) -> RecoveryDescription = recovery::recover;
        list_recoveries(ListRecoveriesRequest) -> ListRecoveriesReply = recovery::list;
    }
}

serve! {
    proto::recoveries_server::Recoveries {
        list_torn(ListTornRequest) -> ListTornReply = recovery::list_torn;
    }
}

serve! {
    proto::keyspaces_server::Keyspaces {
        create(ChangeKeyspaceRequest) -> KeyspaceDescription = keyspaces::create_with_options;
        alter(ChangeKeyspaceRequest) -> KeyspaceDescription = keyspaces::alter_with_options;
        list_options(ListOptionsRequest) -> ListOptionsReply = keyspaces::list_options;
        row_cache_stats(RowCacheStatsRequest) -> RowCacheStatsReply = keyspaces::row_cache_stats;
    }
}

serve! {
    proto::drops_server::Drops {
        drop_with(DropWithRequest) -> DropWithReply = drops::drop_with;
        undrop(UndropRequest) -> KeyspaceDescription = drops::undrop;
        purge(PurgeRequest) -> PurgeReply = drops::purge;
        protect(ProtectRequest) -> ProtectReply = drops::protect;
        list_drops(ListDropsRequest) -> ListDropsReply = drops::list_drops;
    }
}

serve! {
    proto::snapshots_server::Snapshots {
        create_snapshot(CreateSnapshotRequest) -> SnapshotInfo = snapshots::create;
        renew_snapshot(RenewSnapshotRequest) -> SnapshotInfo = snapshots::renew;
        release_snapshot(ReleaseSnapshotRequest) -> ReleaseSnapshotReply = snapshots::release;
        list_snapshots(ListSnapshotsRequest) -> ListSnapshotsReply = snapshots::list;
    }
}

serve! {
    proto::history_server::History {
        configure_history(ConfigureHistoryRequest) -> HistorySettings = history::configure;
        describe_history(DescribeHistoryRequest) -> HistoryDescription = history::describe;
    }

    async fn key_history(&self, request: Request<proto::KeyHistoryRequest>) -> Reply<proto::KeyHistoryReply> {
        let frontend = &self.0.frontend;
        let (metadata, extensions, request) = request.into_parts();
        let request = parsed(frontend, Op::Get, versions_request(request, &metadata))?;
        let reply = point_read::versions(frontend, &rpc::caller(&frontend.access, &extensions), request).await?;
        if !rpc::accepts_collections(&metadata) {
            collection::refuse(reply.versions.iter().filter_map(|it| it.entry.as_ref())).map_err(Error::from)?;
        }
        Ok(Response::new(reply))
    }
}

serve! {
    proto::bounds_server::Bounds {
        configure_bound(ConfigureBoundRequest) -> BoundSettings = bounds::configure;
        describe_bound(DescribeBoundRequest) -> BoundDescription = bounds::describe;
        list_bounds(ListBoundsRequest) -> ListBoundsReply = bounds::list;
    }
}

serve! {
    proto::splits_server::Splits {
        split_shard(SplitShardRequest) -> SplitShardReply = splits::split;
        create_placed(PlaceKeyspaceRequest) -> KeyspaceDescription = splits::create;
        alter_placed(PlaceKeyspaceRequest) -> KeyspaceDescription = splits::alter;
        unpin_leader(UnpinLeaderRequest) -> UnpinLeaderReply = splits::unpin_leader;
        list_placements(ListPlacementsRequest) -> ListPlacementsReply = splits::list;
    }
}

serve! {
    proto::indexes_server::Indexes {
        create_index(CreateIndexRequest) -> IndexDescription = indexes::create;
        drop_index(DropIndexRequest) -> DropIndexReply = indexes::drop;
        list_indexes(ListIndexesRequest) -> ListIndexesReply = indexes::list;
    }
}

serve! {
    proto::consumers_server::Consumers {
        create(ConsumerSpec) -> ConsumerStatus = consumers::manage::create;
        reset(ResetConsumerRequest) -> ConsumerStatus = consumers::manage::reset;
        alter(AlterConsumerRequest) -> ConsumerStatus = consumers::manage::alter;
        pause(ConsumerName) -> ConsumerStatus = consumers::manage::pause;
        resume(ConsumerName) -> ConsumerStatus = consumers::manage::resume;
        delete(ConsumerName) -> DeleteConsumerReply = consumers::manage::delete;
        describe(ConsumerName) -> ConsumerStatus = consumers::manage::describe;
        list(ListConsumersRequest) -> ListConsumersReply = consumers::manage::list;
        fetch(FetchBatchRequest) -> FetchBatchReply = consumers::worker::fetch;
        ack(AckBatchRequest) -> AckBatchReply = consumers::worker::ack;
        nack(AckBatchRequest) -> AckBatchReply = consumers::worker::nack;
        extend(ExtendBatchRequest) -> AckBatchReply = consumers::worker::extend;
    }
}

serve! {
    proto::monitor_server::Monitor {
        sample(SampleRequest) -> ClusterSample = monitor::sample;
    }
}

serve! {
    proto::hotspots_server::Hotspots {
        list_hot(ListHotRequest) -> ListHotReply = hot::list;
    }
}

serve! {
    proto::gossip_server::Gossip {
        view(GossipViewRequest) -> GossipViewReply = gossip::view;
    }
}

serve! {
    proto::diagnostics_server::Diagnostics {
        check(CheckRequest) -> CheckReply = diagnostics::check;
        inspect_node(InspectNodeRequest) -> NodeSample = diagnostics::inspect_node;
        backup_status(BackupStatusRequest) -> BackupStatusReply = diagnostics::backup_status;
        list_events(ListEventsRequest) -> ListEventsReply = diagnostics::list_events;
        list_event_records(ListEventsRequest) -> EventRecords = diagnostics::list_event_records;
    }
}

serve! {
    proto::auth_server::Auth {
        who_am_i(WhoAmIRequest) -> WhoAmIReply = auth::who_am_i;
        can_i(CanIRequest) -> CanIReply = auth::can_i;
        create_token(CreateTokenRequest) -> CreateTokenReply = auth::create_token;
        describe(DescribeAuthRequest) -> AuthDescription = auth::describe;
        change(ChangeAuthRequest) -> ChangeAuthReply = auth::change;
    }
}

serve! {
    proto::restores_server::Restores {
        load_records(LoadRecordsRequest) -> RestoreReply = backup::load_records;
        begin_placed(BeginPlacedRestoreRequest) -> BackupKeyspace = backup::begin_placed_restore;
    }
}

serve! {
    proto::backup_server::Backup {
        catalog(BackupCatalogRequest) -> BackupCatalog = backup::catalog;
        record(BackupTimes) -> BackupTimes = backup::record;
        last(LastBackupsRequest) -> LastBackupsReply = backup::last;
        begin_restore(BeginRestoreRequest) -> BackupKeyspace = backup::begin_restore;
        load(LoadRequest) -> RestoreReply = backup::load;
        finish_restore(FinishRestoreRequest) -> RestoreReply = backup::finish_restore;
    }

    type ReadStream = Replies<proto::BackupPage>;

    async fn read(&self, request: Request<proto::BackupReadRequest>) -> Reply<Self::ReadStream> {
        let call = self.call(&request)?;
        Ok(Response::new(backup::read(&call, request.into_inner()).await?.err_into().boxed()))
    }

    async fn restore_access(&self, request: Request<proto::RestoreAccessRequest>) -> Reply<proto::RestoreAccessReply> {
        let call = self.call(&request)?;
        let with_tokens = request.metadata().contains_key(RESTORE_TOKENS);
        Ok(Response::new(auth::restore(&call, request.into_inner(), with_tokens).await?))
    }
}
