//! The `kv.v1.Backup` service: reads shards for `kvctl backup`, and fills the keyspaces that it restores.
//!
//! **Invariant.** Rows are loaded only into a keyspace that a restore created and has not named yet.

mod convert;

use super::{
    access_layer::caller,
    admin::{AdminService, describe, keyspace_options, node_status::AdminContext, to_response},
    auth::AuthService,
    deadline, error,
};
use crate::{
    access::{Need, Resource},
    frontend::{
        Frontend,
        router::{Keyspace, RoutingTable, ShardRoute},
    },
};
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use kvorum_api::{AdminError, Effect, KeyspaceId, ReadError, Refused, ShardId, proto};
use kvorum_consensus::{
    backup::{self, BackupError, ShardReader},
    feed::FeedError,
    metadata::{AccessChange, MetadataCommand, NodeState, check_name},
};
use prost::Message as _;
use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};
use tonic::{Request, Response, Status};

const ADMIN: Need<'static> = Need::cluster(kvorum_api::Permission::Admin);

/// How long a call waits for the newest cluster map.
const MAP_TIMEOUT: Duration = Duration::from_millis(800);

/// Each stream of `Read` holds a reference, so that they are counted.
static READERS: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

type Reply<T> = Result<Response<T>, Status>;

/// Serves `kv.v1.Backup`.
pub struct BackupService(pub Arc<AdminContext>);

impl BackupService {
    fn frontend(&self) -> &Frontend {
        &self.0.frontend
    }

    fn admin(&self) -> AdminService {
        AdminService::new(self.0.clone())
    }

    /// The time for a backup or a restore, in Unix milliseconds. A node that does not know it refuses, and the caller
    /// asks another.
    async fn now_ms(&self) -> Result<u64, Status> {
        let node = &self.frontend().node;
        node.wait_for_clock_check(MAP_TIMEOUT).await;
        match node.time_doubt() {
            Some(why) => Err(error::read_error(&ReadError::ClockSuspect { why })),
            None => Ok(node.stamp().ms()),
        }
    }

    /// The routing table of the newest map.
    async fn newest_table(&self) -> Result<Arc<RoutingTable>, Status> {
        let Frontend { node, router, .. } = self.frontend();
        let unavailable = |why: String| error::admin_error(&AdminError::Unavailable { why, effect: Effect::None });
        node.catch_up_with_map(MAP_TIMEOUT).await.map_err(|error| unavailable(error.to_string()))?;
        router.update(&node.map());
        let table = router.table();
        AccessChange::check_supported(&table.map).map_err(|error| error::admin_error(&error))?;
        Ok(table)
    }

    async fn find(&self, shard: ShardId) -> Result<(Arc<Keyspace>, Arc<ShardRoute>), Status> {
        let find = |table: &RoutingTable| {
            Some((table.keyspace(&table.keyspace_of(shard)?.name).ok()?.clone(), table.route_to(shard)?.clone()))
        };
        let table = self.frontend().router.table();
        let found = match find(&table).filter(|_| AccessChange::check_supported(&table.map).is_ok()) {
            Some(found) => Some(found),
            None => find(&*self.newest_table().await?),
        };
        let what = format!("shard {shard}: its keyspace was dropped");
        found.ok_or_else(|| error::admin_error(&AdminError::NotFound { what }))
    }
}

fn keyspace_entry(table: &RoutingTable, keyspace: &Keyspace) -> proto::BackupKeyspace {
    let row = &keyspace.row;
    let settings =
        proto::BackupSettings { spec: Some(describe::spec(keyspace)), options: Some(keyspace_options::options(row)) };
    proto::BackupKeyspace {
        id: row.id.0,
        name: row.name.clone(),
        created_ms: row.created_ms,
        settings: Some(settings),
        shards: keyspace.shards().iter().map(|route| describe::shard(table, route)).collect(),
    }
}

/// The name of a keyspace while it is restored as `name`.
fn temporary_name(name: &str) -> String {
    format!("restoring-{name:.40}-{:08x}", crc32fast::hash(name.as_bytes()))
}

fn read_status(shard: ShardId, failure: BackupError) -> Status {
    match failure {
        BackupError::Read(failure) | BackupError::Feed(FeedError::Unavailable(failure)) => error::read_error(&failure),
        BackupError::Feed(failure) => error::read_error(&ReadError::Stopped { shard, why: failure.to_string() }),
        BackupError::Barrier(failure) => error::to_status(error::txn_failure(failure)),
    }
}

#[tonic::async_trait]
impl proto::backup_server::Backup for BackupService {
    type ReadStream = BoxStream<'static, Result<proto::BackupPage, Status>>;

    async fn catalog(&self, _: Request<proto::BackupCatalogRequest>) -> Reply<proto::BackupCatalog> {
        let table = self.newest_table().await?;
        let time_ms = self.now_ms().await?;
        let keyspaces = table.keyspaces().filter(|keyspace| !keyspace.row.options.is_restoring);
        Ok(Response::new(proto::BackupCatalog {
            cluster: self.frontend().cluster.to_string(),
            time_ms,
            active_nodes: table.map.nodes.values().filter(|node| node.state == NodeState::Active).count() as u32,
            keyspaces: keyspaces.map(|keyspace| keyspace_entry(&table, keyspace)).collect(),
            access: table.map.access.values().cloned().collect(),
        }))
    }

    async fn read(&self, request: Request<proto::BackupReadRequest>) -> Reply<Self::ReadStream> {
        let frontend = self.0.frontend.clone();
        let caller = caller(&self.frontend().access, request.extensions());
        caller.session()?.open_stream(ADMIN, (Resource::Watches, 0))?;
        let shard = ShardId(request.get_ref().shard);
        let cursor = request.into_inner().cursor;
        let (keyspace, route) = self.find(shard).await?;
        caller.session()?.record_change(format!("back up shard {shard} of {}", keyspace.row.name), false).await;
        let sharding = keyspace.row.sharding;
        let created_ms = keyspace.row.created_ms;
        let origin = convert::Origin { sharding, incarnation: route.row.incarnation, created_ms };
        let position = convert::position(cursor, origin).map_err(|refused| error::refused(&refused))?;
        let reader = ShardReader::open(frontend.node.clone(), (shard, keyspace.row.mode), position).await;
        let reader = Box::new(reader.map_err(|failure| read_status(shard, failure))?);
        let state = (reader, frontend, Arc::clone(&READERS));
        let pages = stream::try_unfold(state, move |(mut reader, frontend, readers)| async move {
            let map = frontend.node.map();
            let incarnation = map.shards.get(&shard).map(|row| row.incarnation);
            if frontend.is_draining() || incarnation != Some(origin.incarnation) || map.drop_of(shard).is_some() {
                let why = "the node is stopping, or the shard was dropped or recovered".to_owned();
                return Err(error::read_error(&ReadError::Stopped { shard, why }));
            }
            reader.set_readers(Arc::strong_count(&readers) as u32 - 1);
            let page = reader.next().await.map_err(|failure| read_status(shard, failure))?;
            Ok(Some((convert::page(page, reader.position(), origin), (reader, frontend, readers))))
        });
        Ok(Response::new(pages.boxed()))
    }

    async fn record(&self, request: Request<proto::BackupTimes>) -> Reply<proto::BackupTimes> {
        self.newest_table().await?;
        let (metadata, _, request) = request.into_parts();
        let now_ms = self.now_ms().await?;
        // A time in the future would hide missing backups until then.
        let times = request.time_ms.iter().map(|(id, time_ms)| (KeyspaceId(*id), now_ms.min(*time_ms))).collect();
        to_response(self.admin().change(&metadata, MetadataCommand::RecordBackup(times)).await.map(|_| request))
    }

    async fn last(&self, _: Request<proto::LastBackupsRequest>) -> Reply<proto::LastBackupsReply> {
        let table = self.frontend().router.table();
        let rows = table.keyspaces().map(|keyspace| &keyspace.row).filter(|row| row.options.backup_ms > 0);
        let time_ms = rows.map(|row| (row.name.clone(), row.options.backup_ms)).collect();
        Ok(Response::new(proto::LastBackupsReply { time_ms }))
    }

    async fn begin_restore(&self, request: Request<proto::BeginRestoreRequest>) -> Reply<proto::BackupKeyspace> {
        self.admin().authorize(&request, "").await?;
        let table = self.newest_table().await?;
        let (metadata, _, request) = request.into_parts();
        let begin = async {
            let name = temporary_name(&request.name);
            let settings = request.settings.unwrap_or_default();
            check_name(&request.name)?;
            let mut spec = keyspace_options::parsed(settings.spec, settings.options, None)?;
            spec.options.is_restoring = true;
            if table.keyspace(&name).is_ok_and(|left| left.row.options.is_restoring) {
                self.admin().change(&metadata, MetadataCommand::DropKeyspace { name: name.clone() }).await?;
            }
            let create = MetadataCommand::CreateKeyspace { name: name.clone(), spec };
            let (_, table) = self.admin().change(&metadata, create).await?;
            Ok(keyspace_entry(&table, table.keyspace(&name)?))
        };
        to_response(begin.await)
    }

    async fn load(&self, request: Request<proto::LoadRequest>) -> Reply<proto::RestoreReply> {
        let frontend = self.frontend();
        let (metadata, _, request) = request.into_parts();
        let shard = ShardId(request.shard);
        let bytes = request.encoded_len();
        let (keyspace, route) = self.find(shard).await?;
        let now_ms = self.now_ms().await?;
        let admit = || {
            if frontend.is_draining() {
                return Err(Refused::Draining);
            }
            if !keyspace.row.options.is_restoring {
                let problem = "is not of a keyspace that is being restored".to_owned();
                return Err(Refused::Malformed { field: "shard", problem });
            }
            let permit = frontend.admit(bytes)?;
            let rows = request.rows.into_iter().map(|row| convert::restored_row(row, (&keyspace, &route), now_ms));
            let rows: Vec<_> = rows.collect::<Result<_, _>>()?;
            Ok((permit, rows, deadline::unary(&metadata, &frontend.limits, bytes)?.shard))
        };
        let (_permit, rows, timeout) = admit().map_err(|refused| error::refused(&refused))?;
        let loaded = backup::load(&frontend.node, (shard, keyspace.row.mode, keyspace.row.merge), rows, timeout).await;
        loaded.map_err(|failure| error::to_status(error::txn_failure(failure)))?;
        Ok(Response::new(proto::RestoreReply {}))
    }

    async fn finish_restore(&self, request: Request<proto::FinishRestoreRequest>) -> Reply<proto::RestoreReply> {
        self.admin().authorize(&request, "").await?;
        self.newest_table().await?;
        let (metadata, _, request) = request.into_parts();
        let finish = MetadataCommand::FinishRestore(KeyspaceId(request.keyspace), request.name);
        to_response(self.admin().change(&metadata, finish).await.map(|_| proto::RestoreReply {}))
    }

    async fn restore_access(&self, request: Request<proto::RestoreAccessRequest>) -> Reply<proto::RestoreAccessReply> {
        AuthService(self.0.frontend.clone()).restore(request).await.map(Response::new)
    }
}
