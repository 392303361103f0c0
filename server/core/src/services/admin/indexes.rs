//! The admin API for indexes: creating and dropping them, and listing them with the progress of their builds.

use super::AdminCall;
use crate::{
    error::Error,
    frontend::Cost,
    services::{
        index::{self, NodeProgress},
        snapshot::moment::refresh_map,
    },
};
use kvorum_analytics::{LogicalType, keyspace::Extractor, query::QueryError};
use kvorum_api::{AdminError, NodeId, ShardId, proto};
use kvorum_consensus::metadata::{ClusterMap, KeyspaceRow, MetadataCommand, check_indexable};
use kvorum_storage::index::{IndexCounts, IndexProgress};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// How long a list waits for another node's progress.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

const TYPES: &str = "text, i64, f64, bool, timestamp, date, time, interval or decimal(P,S)";

fn invalid(problem: String) -> AdminError {
    AdminError::Invalid { field: "index", problem }
}

pub async fn create(call: &AdminCall, request: proto::CreateIndexRequest) -> Result<proto::IndexDescription, Error> {
    call.authorize(&request, &request.keyspace).await?;
    let proto::CreateIndexRequest { keyspace, field, r#type: word } = request;
    let Some(logical) = LogicalType::from_word(&word) else {
        let shown: String = word.chars().take(64).collect();
        return Err(invalid(format!("{shown:?} is not a type: use {TYPES}")).into());
    };
    match Extractor::new(&field, logical) {
        Ok(_) => {}
        // Its text would begin with a line and a column.
        Err(QueryError::Mismatch { message, .. }) => return Err(invalid(message).into()),
        Err(error) => return Err(invalid(error.to_string()).into()),
    }
    let frontend = call.frontend();
    refresh_map(frontend, call.deadline().time_left()).await;
    frontend.table_with(&keyspace, call.deadline().time_left()).await?;
    let map = frontend.node.map();
    let row = map.keyspace(&keyspace).ok_or_else(|| unknown_keyspace(&keyspace))?;
    check_indexable(row.mode)?;
    let kind = logical.word();
    let command = MetadataCommand::CreateIndex { keyspace: keyspace.clone(), field: field.clone(), kind: kind.clone() };
    let (_, table) = call.change(command).await?;
    let replicas = table.map.shards_of(row.id).iter().map(|shard| shard.replicas.len() as u64).sum();
    Ok(proto::IndexDescription { keyspace, field, r#type: kind, replicas, ..Default::default() })
}

pub async fn drop(call: &AdminCall, request: proto::DropIndexRequest) -> Result<proto::DropIndexReply, Error> {
    call.authorize(&request, &request.keyspace).await?;
    let proto::DropIndexRequest { keyspace, field } = request;
    let frontend = call.frontend();
    refresh_map(frontend, call.deadline().time_left()).await;
    frontend.table_with(&keyspace, call.deadline().time_left()).await?;
    let map = frontend.node.map();
    let row = map.keyspace(&keyspace).ok_or_else(|| unknown_keyspace(&keyspace))?;
    check_indexable(row.mode)?;
    call.change(MetadataCommand::DropIndex { keyspace, field }).await?;
    Ok(proto::DropIndexReply {})
}

fn unknown_keyspace(name: &str) -> AdminError {
    let shown: String = name.chars().take(64).collect();
    AdminError::NotFound { what: format!("keyspace {shown:?}: see `kvctl keyspace list`") }
}

/// For a caller that may list the keyspace: it shows no key or value.
pub async fn list(call: &AdminCall, request: proto::ListIndexesRequest) -> Result<proto::ListIndexesReply, Error> {
    let frontend = call.frontend();
    let authorizer = call.caller.authorizer()?;
    let name = &request.keyspace;
    if !name.is_empty() && !authorizer.lists(name) {
        authorizer.require_visible(name)?;
    }
    let _pass = frontend.admit(&authorizer, [], Cost::request(name.len()))?;
    let deadline = call.deadline();
    if !request.definitions_only {
        refresh_map(frontend, deadline.time_left()).await;
    }
    if !name.is_empty() {
        frontend.table_with(name, deadline.time_left()).await?;
    }
    let map = frontend.node.map();
    if !name.is_empty() && map.keyspace(name).is_none() {
        return Err(unknown_keyspace(name).into());
    }
    let mut rows: Vec<&KeyspaceRow> = map.keyspaces.values().collect();
    rows.retain(|row| !row.options.indexes.is_empty() && !row.is_dropped() && authorizer.lists(&row.name));
    rows.retain(|row| name.is_empty() || row.name == *name);
    rows.sort_by(|left, right| left.name.cmp(&right.name));
    let mut reports = None;
    if !request.definitions_only && !rows.is_empty() {
        let keyspaces = rows.iter().map(|row| row.id).collect();
        let timeout = NODE_TIMEOUT.min(deadline.time_left() / 2);
        reports = Some(Reports::of(index::cluster_progress(&frontend.node, frontend.id, &keyspaces, timeout).await));
    }
    let mut indexes = Vec::new();
    for row in rows {
        for index in &row.options.indexes {
            let mut description = proto::IndexDescription {
                keyspace: row.name.clone(),
                field: index.field.clone(),
                r#type: index.kind.clone(),
                ..Default::default()
            };
            if let Some(reports) = &reports {
                reports.add_progress(&mut description, &map, row, index.id);
            }
            indexes.push(description);
        }
    }
    Ok(proto::ListIndexesReply { indexes })
}

/// What the nodes said about their replicas.
struct Reports {
    answered: BTreeSet<NodeId>,
    /// By node, shard and index.
    progress: BTreeMap<(NodeId, ShardId, u64), IndexProgress>,
}

impl Reports {
    fn of(answers: BTreeMap<NodeId, NodeProgress>) -> Self {
        let mut reports = Reports { answered: BTreeSet::new(), progress: BTreeMap::new() };
        for (node, answer) in answers {
            reports.answered.insert(node);
            for (shard, progress) in answer {
                reports.progress.insert((node, shard, progress.id), progress);
            }
        }
        reports
    }

    fn add_progress(&self, description: &mut proto::IndexDescription, map: &ClusterMap, row: &KeyspaceRow, id: u64) {
        let mut has_every_shard = true;
        for shard in map.shards_of(row.id) {
            let mut furthest = IndexProgress { id, is_ready: false, counts: IndexCounts::default() };
            for replica in &shard.replicas {
                description.replicas += 1;
                description.replicas_unreachable += u64::from(!self.answered.contains(&replica.node));
                let Some(progress) = self.progress.get(&(replica.node, shard.shard, id)) else { continue };
                description.replicas_ready += u64::from(progress.is_ready);
                if (progress.is_ready, progress.counts.rows) > (furthest.is_ready, furthest.counts.rows) {
                    furthest = *progress;
                }
            }
            has_every_shard &= furthest.is_ready;
            description.rows += furthest.counts.rows;
            description.rows_indexed += furthest.counts.indexed;
            description.rows_other_type += furthest.counts.other_type;
        }
        let is_building = description.replicas_ready + description.replicas_unreachable < description.replicas;
        description.ready = has_every_shard && !is_building;
    }
}
