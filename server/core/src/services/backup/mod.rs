//! Backups: reads shards for `kvctl backup`, and fills the keyspaces that it restores.
//!
//! **Invariant.** Rows are loaded only into a keyspace that a restore created and has not named yet.

mod convert;

use super::{
    admin::{AdminCall, keyspaces, splits},
    describe,
    watch::retain_in_children,
};
use crate::{
    access::Need,
    error::Error,
    frontend::{
        Cost, Deadline, Frontend, Intent, Pass,
        convert::routing,
        router::{Keyspace, RoutingTable, ShardRoute},
    },
};
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use kvorum_api::{
    AdminError, Effect, Feature, KeyspaceId, ReadError, Refused, ShardId,
    proto::{self, BackupPageFlag},
};
use kvorum_consensus::{
    changes::feed::FeedError,
    copy::backup::{self, BackupError, Page, ShardReader},
    metadata::{ClusterMap, MetadataCommand, NodeState, ShardRow, check_name},
};
use prost::Message as _;
use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};
use tokio::time::Instant;

const ADMIN: Need<'static> = Need::cluster(kvorum_api::Permission::Admin);

/// How long a call waits for the newest cluster map.
const MAP_TIMEOUT: Duration = Duration::from_millis(800);

/// Each stream of `Read` holds a reference, so that they are counted.
static READERS: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

/// The time for a backup or a restore, in Unix milliseconds. A node that does not know it refuses, and the caller
/// asks another.
async fn now_ms(call: &AdminCall) -> Result<u64, Error> {
    let node = &call.frontend().node;
    node.wait_for_clock_check(MAP_TIMEOUT).await;
    call.frontend().check_time()?;
    Ok(node.stamp().ms())
}

/// The routing table of the newest map.
async fn newest_table(call: &AdminCall) -> Result<Arc<RoutingTable>, Error> {
    let node = &call.frontend().node;
    let unavailable = |why: String| AdminError::Unavailable { why, effect: Effect::None };
    node.catch_up_with_map(MAP_TIMEOUT).await.map_err(|error| unavailable(error.to_string()))?;
    Ok(call.frontend().refresh_routes())
}

async fn find(call: &AdminCall, shard: ShardId) -> Result<(Arc<Keyspace>, Arc<ShardRoute>), Error> {
    let find_in = |table: &RoutingTable| {
        let route = table.route_to(shard).or_else(|| table.retired_route(shard))?;
        Some((table.keyspace(&table.keyspace_of(shard)?.name).ok()?.clone(), route.clone()))
    };
    let table = call.frontend().router.table();
    let found = match find_in(&table) {
        Some(found) => Some(found),
        None => find_in(&*newest_table(call).await?),
    };
    let what = format!("shard {shard}: it was split, or its keyspace was dropped");
    found.ok_or_else(|| AdminError::NotFound { what }.into())
}

fn keyspace_entry(table: &RoutingTable, keyspace: &Keyspace) -> proto::BackupKeyspace {
    let row = &keyspace.row;
    let settings = proto::BackupSettings {
        spec: Some(describe::spec(keyspace)),
        options: Some(keyspaces::options(&table.map, row)),
    };
    proto::BackupKeyspace {
        id: row.id.0,
        name: row.name.clone(),
        created_ms: row.created_ms,
        settings: Some(settings),
        shards: keyspace.shards().iter().map(|route| routing::shard(table, route)).collect(),
    }
}

/// A split raises the incarnation by one, so any other step between a shard and its parent was a recovery.
fn oldest_incarnation(map: &ClusterMap, shard: &ShardRow) -> u32 {
    let mut oldest = shard.incarnation;
    for ancestor in map.ancestors_of(shard.shard) {
        match map.splits.get(&ancestor) {
            Some(split) if split.incarnation + 1 == oldest => oldest = split.incarnation,
            Some(_) | None => break,
        }
    }
    oldest
}

/// The name of a keyspace while it is restored as `name`.
fn temporary_name(name: &str) -> String {
    format!("restoring-{name:.40}-{:08x}", crc32fast::hash(name.as_bytes()))
}

fn read_error(shard: ShardId, failure: BackupError) -> Error {
    match failure {
        BackupError::Read(error) | BackupError::Feed(FeedError::Unavailable(error)) => error.into(),
        BackupError::Feed(error) => ReadError::Stopped { shard, why: error.to_string() }.into(),
        BackupError::Barrier(error) => error.into(),
    }
}

pub async fn catalog(call: &AdminCall, _: proto::BackupCatalogRequest) -> Result<proto::BackupCatalog, Error> {
    let table = newest_table(call).await?;
    let time_ms = now_ms(call).await?;
    let keyspaces = table.keyspaces().filter(|keyspace| !keyspace.row.options.is_restoring);
    Ok(proto::BackupCatalog {
        cluster: call.frontend().cluster.to_string(),
        time_ms,
        active_nodes: table.map.nodes.values().filter(|node| node.state == NodeState::Active).count() as u32,
        keyspaces: keyspaces.map(|keyspace| keyspace_entry(&table, keyspace)).collect(),
        access: table.map.access.values().cloned().collect(),
    })
}

/// The pages of one shard. They go on until the caller drops them, or the shard is split.
pub type Pages = BoxStream<'static, Result<proto::BackupPage, Error>>;

pub async fn read(call: &AdminCall, request: proto::BackupReadRequest) -> Result<Pages, Error> {
    let frontend = call.context.frontend.clone();
    let pass = frontend.admit(&call.caller.authorizer()?, [Intent::Stream(Need::BACKUP)], Cost::RateOnly)?;
    let shard = ShardId(request.shard);
    let (keyspace, route) = find(call, shard).await?;
    let row = &keyspace.row;
    call.caller.authorizer()?.record_change(format!("back up shard {shard} of {}", row.name), false).await;
    let table = frontend.router.table();
    let mut lineage = table.map.ancestors_of(shard);
    lineage.push(shard);
    let origin = convert::Origin {
        shard,
        sharding: row.sharding,
        incarnation: route.row.incarnation,
        oldest_incarnation: oldest_incarnation(&table.map, &route.row),
        created_ms: row.created_ms,
    };
    let position = convert::position(request.cursor, origin, &lineage)?;
    let reader = ShardReader::open(frontend.node.clone(), shard, row.mode, position).await;
    let reader = Box::new(reader.map_err(|failure| read_error(shard, failure))?);
    let backup = ShardBackup { frontend, shard, origin, reader, readers: Arc::clone(&READERS), _pass: pass };
    let pages = stream::try_unfold(Some(backup), |backup| async move {
        let Some(mut backup) = backup else { return Ok(None) };
        let page = backup.next_page().await?;
        let rest = if page.kind == i32::from(BackupPageFlag::End) { None } else { Some(backup) };
        Ok::<_, Error>(Some((page, rest)))
    });
    if route.row.parent.is_none() && route.row.is_serving() {
        return Ok(pages.boxed());
    }
    // A kvctl that does not know splits would keep a parent and its children side by side. It stops at this page.
    Ok(stream::iter([Ok(convert::notice(BackupPageFlag::Split))]).chain(pages).boxed())
}

/// One stream of `Read`.
struct ShardBackup {
    frontend: Arc<Frontend>,
    shard: ShardId,
    origin: convert::Origin,
    reader: Box<ShardReader>,
    readers: Arc<()>,
    _pass: Pass,
}

impl ShardBackup {
    async fn next_page(&mut self) -> Result<proto::BackupPage, Error> {
        let shard = self.shard;
        let map = self.frontend.node.map();
        let is_same_shard = map.shards.get(&shard).is_some_and(|row| row.incarnation == self.origin.incarnation);
        if self.frontend.is_draining() || !is_same_shard || map.drop_of(shard).is_some() {
            let why = "the node is stopping, or the shard was dropped or recovered".to_owned();
            return Err(ReadError::Stopped { shard, why }.into());
        }
        self.reader.set_readers(Arc::strong_count(&self.readers) as u32 - 1);
        let page = self.reader.next().await.map_err(|failure| read_error(shard, failure))?;
        if matches!(page, Page::End) {
            retain_in_children(&self.frontend, shard);
        }
        let rows = match &page {
            Page::Scan { records, .. } | Page::Changes { records, .. } => records.len(),
            Page::Resolved(_) | Page::End => 0,
        };
        let position = self.reader.position().clone();
        let origin = self.origin;
        Ok(self.frontend.process_page(rows, move || convert::page(page, &position, origin)).await)
    }
}

pub async fn record(call: &AdminCall, request: proto::BackupTimes) -> Result<proto::BackupTimes, Error> {
    let is_continuous = newest_table(call).await?.map.has(Feature::ContinuousBackups) && request.continuous;
    let now_ms = now_ms(call).await?;
    // A time in the future would hide missing backups until then.
    let times = request.time_ms.iter().map(|(id, time_ms)| (KeyspaceId(*id), now_ms.min(*time_ms))).collect();
    let record = if is_continuous { MetadataCommand::RecordContinuousBackup } else { MetadataCommand::RecordBackup };
    call.change(record(times)).await?;
    Ok(request)
}

pub async fn last(call: &AdminCall, _: proto::LastBackupsRequest) -> Result<proto::LastBackupsReply, Error> {
    let table = call.frontend().router.table();
    Ok(describe::last_backups(&table))
}

pub async fn begin_restore(
    call: &AdminCall,
    request: proto::BeginRestoreRequest,
) -> Result<proto::BackupKeyspace, Error> {
    begin_placed_restore(call, proto::BeginPlacedRestoreRequest { restore: Some(request), placement: None }).await
}

pub async fn begin_placed_restore(
    call: &AdminCall,
    request: proto::BeginPlacedRestoreRequest,
) -> Result<proto::BackupKeyspace, Error> {
    let placement = request.placement;
    // A policy that denies the restore of a keyspace with default settings names the other call.
    if placement.as_ref().is_some_and(proto::Placement::has_only_default_modes) {
        call.caller.include_call("Backup/BeginRestore");
    }
    let request = request.restore.unwrap_or_default();
    call.authorize(&request, "").await?;
    let table = newest_table(call).await?;
    let name = temporary_name(&request.name);
    let settings = request.settings.unwrap_or_default();
    check_name(&request.name)?;
    let mut spec = keyspaces::parsed(settings.spec, settings.options, None)?;
    spec.options.is_restoring = true;
    // Numbers belong to a name, and this one is temporary.
    spec.options.redis_db = None;
    if let Some(placement) = placement {
        spec.options.layout = splits::layout_spec(placement, spec.options.layout.keep_together.take())?;
    }
    if table.keyspace(&name).is_ok_and(|left| left.row.options.is_restoring) {
        call.change(MetadataCommand::DropKeyspace { name: name.clone() }).await?;
    }
    let create = MetadataCommand::CreateKeyspace { name: name.clone(), spec };
    let (_, table) = call.change(create).await?;
    Ok(keyspace_entry(&table, table.keyspace(&name)?))
}

pub async fn load(call: &AdminCall, request: proto::LoadRequest) -> Result<proto::RestoreReply, Error> {
    let records = request.rows.into_iter().map(convert::record_of_row).collect::<Result<_, _>>()?;
    load_records(call, proto::LoadRecordsRequest { shard: request.shard, records }).await
}

pub async fn load_records(call: &AdminCall, request: proto::LoadRecordsRequest) -> Result<proto::RestoreReply, Error> {
    let frontend = call.frontend();
    let shard = ShardId(request.shard);
    let bytes = request.encoded_len();
    let (keyspace, route) = find(call, shard).await?;
    let now_ms = now_ms(call).await?;
    let _pass = frontend.admit(&call.caller.authorizer()?, [Intent::Grant(ADMIN)], Cost::request(bytes))?;
    let row = &keyspace.row;
    if !row.options.is_restoring || row.is_conversion_target() {
        let problem = "is not of a keyspace that is being restored".to_owned();
        return Err(Refused::Malformed { field: "shard", problem }.into());
    }
    let convert::Load { rows, pages } = convert::load(request.records, &keyspace, &route, now_ms)?;
    let timeout = Deadline::new(Instant::now(), call.timeout, bytes, &frontend.limits).shard_timeout;
    if !rows.is_empty() {
        Box::pin(backup::load(&frontend.node, shard, row.mode, row.merge, rows, timeout)).await?;
    }
    if !pages.is_empty() {
        Box::pin(backup::load_pages(&frontend.node, shard, pages, timeout)).await?;
    }
    Ok(proto::RestoreReply {})
}

pub async fn finish_restore(
    call: &AdminCall,
    request: proto::FinishRestoreRequest,
) -> Result<proto::RestoreReply, Error> {
    call.authorize(&request, "").await?;
    newest_table(call).await?;
    let finish = MetadataCommand::FinishRestore(KeyspaceId(request.keyspace), request.name);
    call.change(finish).await?;
    Ok(proto::RestoreReply {})
}
