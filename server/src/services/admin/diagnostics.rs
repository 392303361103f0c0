//! The `Diagnostics` gRPC service: the findings of `kvctl doctor`, one node's details, backups and events.
//!
//! **Invariant.** No call needs a majority, and no reply holds a key, value, secret or user name.

use super::{describe, monitor, node_status::AdminContext, upgrade};
use crate::{services::events, frontend::router::RoutingTable, grpc::error};
use kvorum_api::{AdminError, proto};
use kvorum_client::doctor::{self, Facts, Thresholds};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tonic::{Request, Response, Status};

const EVENTS_DEFAULT: usize = 100;

type Reply<T> = Result<Response<T>, Status>;

/// Serves `kv.v1.Diagnostics`.
pub struct DiagnosticsService(pub Arc<AdminContext>);

#[tonic::async_trait]
impl proto::diagnostics_server::Diagnostics for DiagnosticsService {
    async fn check(&self, _: Request<proto::CheckRequest>) -> Reply<proto::CheckReply> {
        let frontend = &self.0.frontend;
        let sample = Box::pin(monitor::cluster_sample(&self.0, true)).await;
        let table = frontend.router.table();
        let mut backup_ages = BTreeMap::new();
        for backup in backup_status(&table, frontend.access.now_ms()).keyspaces {
            if let Some(age_ms) = backup.age_ms {
                backup_ages.insert(backup.keyspace, Duration::from_millis(age_ms));
            }
        }
        let facts = Facts {
            sample: proto::ClusterSample { node: frontend.id.0, ..sample },
            upgrade: Ok(upgrade::reply(frontend, &table, self.0.start)),
            has_access_control: Ok(frontend.access.policy().1.rules.enabled),
            backup_ages: Ok(backup_ages),
        };
        Ok(Response::new(proto::CheckReply { findings: doctor::check(&facts, Thresholds::DEFAULT) }))
    }

    async fn inspect_node(&self, request: Request<proto::InspectNodeRequest>) -> Reply<proto::NodeSample> {
        let frontend = &self.0.frontend;
        let id = request.get_ref().node;
        let table = frontend.router.table();
        let descriptions = describe::node_descriptions(&table, &frontend.node, (frontend.id, self.0.start.count()));
        let Some(description) = descriptions.into_iter().find(|node| node.id == id) else {
            return Err(error::admin_error(&AdminError::NotFound { what: format!("node {id}") }));
        };
        let sample = Box::pin(monitor::node_sample(&self.0, &table, description, true)).await;
        Ok(Response::new(proto::NodeSample { metrics: String::new(), ..sample }))
    }

    async fn backup_status(&self, _: Request<proto::BackupStatusRequest>) -> Reply<proto::BackupStatusReply> {
        let frontend = &self.0.frontend;
        Ok(Response::new(backup_status(&frontend.router.table(), frontend.access.now_ms())))
    }

    async fn list_events(&self, request: Request<proto::ListEventsRequest>) -> Reply<proto::ListEventsReply> {
        let frontend = &self.0.frontend;
        let filter = request.into_inner();
        if !filter.category.is_empty() && !events::CATEGORIES.contains(&filter.category.as_str()) {
            let problem = format!("use one of {}", events::CATEGORIES.join(", "));
            return Err(error::admin_error(&AdminError::Invalid { field: "category", problem }));
        }
        let table = frontend.router.table();
        let client = frontend.forwarder.client(&table).map_err(|why| error::to_status(error::not_forwarded(&why)))?;
        let mut collected = events::collect(client, &table.map, frontend.id, &filter).await;
        collected.records.extend(self.0.events.matching(&filter));
        let mut listed = events::fold(&events::merge(collected.records));
        let limit = if filter.limit == 0 { EVENTS_DEFAULT } else { filter.limit as usize };
        let omitted = listed.len().saturating_sub(limit) as u64;
        listed.truncate(limit);
        Ok(Response::new(proto::ListEventsReply { events: listed, omitted, unanswered: collected.unanswered }))
    }

    async fn list_event_records(&self, request: Request<proto::ListEventsRequest>) -> Reply<proto::EventRecords> {
        Ok(Response::new(proto::EventRecords { records: self.0.events.matching(request.get_ref()) }))
    }
}

fn backup_status(table: &RoutingTable, now_ms: u64) -> proto::BackupStatusReply {
    let thresholds = Thresholds::DEFAULT;
    let age_ms_max = thresholds.backup_age_max.as_millis() as u64;
    let mut reply = proto::BackupStatusReply { age_ms_max, ..Default::default() };
    for row in table.keyspaces().map(|keyspace| &keyspace.row) {
        let keyspace = row.name.clone();
        if row.options.is_restoring {
            let target = doctor::restore_target(&row.name).filter(|_| !doctor::is_restore_checkpoint(&row.name));
            let target = target.unwrap_or_default().to_owned();
            let age_ms = now_ms.saturating_sub(row.created_ms);
            reply.restores.push(proto::UnfinishedRestore { keyspace, target, started_ms: row.created_ms, age_ms });
            continue;
        }
        let time_ms = Some(row.options.backup_ms).filter(|time_ms| *time_ms > 0);
        let age_ms = time_ms.map(|time_ms| now_ms.saturating_sub(time_ms));
        let state = match age_ms {
            None => "none",
            Some(age_ms) if thresholds.is_old(Duration::from_millis(age_ms)) => "old",
            Some(_) => "recent",
        };
        reply.keyspaces.push(proto::LastBackup { keyspace, state: state.to_owned(), time_ms, age_ms });
    }
    reply
}
