//! Diagnostics: the findings of `kvctl doctor`, one node's details, backups and events.
//!
//! **Invariant.** No call needs a majority, and no reply holds a key, value, secret or user name.

use super::{AdminCall, consumers, conversions, hot, monitor, shard_probe, upgrade};
use crate::{
    error::Error,
    frontend::router::RoutingTable,
    services::{describe, events},
};
use kvorum_api::{AdminError, proto};
use kvorum_consensus::metadata::SplitMode;
use kvorum_doctor::{self as doctor, ConversionFacts, Facts, LastBackup, RunningConversion, Thresholds};
use std::{collections::BTreeMap, time::Duration};

const EVENTS_DEFAULT: usize = 100;

pub async fn check(call: &AdminCall, _: proto::CheckRequest) -> Result<proto::CheckReply, Error> {
    let frontend = call.frontend();
    let sampling = Box::pin(monitor::cluster_sample(&call.context, true));
    let measuring = Box::pin(hot::list(call, proto::ListHotRequest::default()));
    let probing = Box::pin(conversion_facts(call));
    let all = proto::ListConsumersRequest::default();
    let (sample, load, consumers, probed) =
        tokio::join!(sampling, measuring, Box::pin(consumers::manage::statuses(call, &all)), probing);
    let table = frontend.router.table();
    let input = Facts {
        sample: proto::ClusterSample { node: frontend.id.0, ..sample },
        upgrade: Ok(upgrade::reply(&call.context, &table)),
        has_access_control: Ok(frontend.access.policy().1.rules.enabled),
        backups: Ok(LastBackup::of_all(&describe::last_backups(&table), frontend.access.now_ms())),
    };
    let mut findings = doctor::check(&input, Thresholds::DEFAULT);
    findings.extend(doctor::check_load(&load.map(|load| load.shards).map_err(|error| error.to_string())));
    findings.extend(doctor::check_consumers(&consumers.map_err(|error| error.to_string()), &input.sample));
    let mut split_sizes = BTreeMap::new();
    for keyspace in table.keyspaces() {
        let layout = &keyspace.row.options.layout;
        if layout.split == SplitMode::Auto && !layout.keep_together.is_empty() {
            split_sizes.insert(keyspace.row.name.clone(), layout.split_bytes_limit());
        }
    }
    findings.extend(doctor::check_splits(&Ok(split_sizes), &input.sample));
    findings.extend(doctor::check_conversions(&probed.map_err(|error| error.to_string()), &input.sample));
    findings.sort_by_key(|finding| finding.severity != doctor::ERROR);
    Ok(proto::CheckReply { findings })
}

/// Probes only this node's replicas.
async fn conversion_facts(call: &AdminCall) -> Result<ConversionFacts, Error> {
    let deadline = call.deadline();
    let probe = shard_probe::probe(call, proto::ProbeShardsRequest {}).await?;
    let mut facts = ConversionFacts::default();
    facts.empty.extend(probe.empty);
    facts.filled.extend(probe.filled);
    let map = call.frontend().node.map();
    for name in probe.converting {
        let Some(row) = map.keyspace(&name) else { continue };
        if let Some(status) = conversions::progress(call.frontend(), row, deadline).await {
            facts.running.insert(name, RunningConversion { age_ms: status.age_ms, waits_for: status.detail });
        }
    }
    Ok(facts)
}

pub async fn inspect_node(call: &AdminCall, request: proto::InspectNodeRequest) -> Result<proto::NodeSample, Error> {
    let frontend = call.frontend();
    let id = request.node;
    let table = frontend.router.table();
    let descriptions = describe::node_descriptions(&call.context, &table);
    let Some(description) = descriptions.into_iter().find(|node| node.id == id) else {
        return Err(AdminError::NotFound { what: format!("node {id}") }.into());
    };
    let sample = Box::pin(monitor::node_sample(&call.context, &table, description, true)).await;
    Ok(proto::NodeSample { metrics: String::new(), ..sample })
}

pub async fn backup_status(call: &AdminCall, _: proto::BackupStatusRequest) -> Result<proto::BackupStatusReply, Error> {
    let frontend = call.frontend();
    Ok(backups(&frontend.router.table(), frontend.access.now_ms()))
}

pub async fn list_events(call: &AdminCall, filter: proto::ListEventsRequest) -> Result<proto::ListEventsReply, Error> {
    let frontend = call.frontend();
    if !filter.category.is_empty() && !events::CATEGORIES.contains(&filter.category.as_str()) {
        let problem = format!("use one of {}", events::CATEGORIES.join(", "));
        return Err(AdminError::Invalid { field: "category", problem }.into());
    }
    let table = frontend.router.table();
    let client = frontend.forwarder.client(&table).map_err(|why| Error::not_forwarded(&why))?;
    let mut collected = events::collect(client, &table.map, frontend.id, &filter).await;
    collected.records.extend(call.context.events.matching(&filter));
    let mut listed = events::fold(&events::merge(collected.records));
    let limit = if filter.limit == 0 { EVENTS_DEFAULT } else { filter.limit as usize };
    let omitted = listed.len().saturating_sub(limit) as u64;
    listed.truncate(limit);
    Ok(proto::ListEventsReply { events: listed, omitted, unanswered: collected.unanswered })
}

pub async fn list_event_records(
    call: &AdminCall,
    request: proto::ListEventsRequest,
) -> Result<proto::EventRecords, Error> {
    Ok(proto::EventRecords { records: call.context.events.matching(&request) })
}

fn backups(table: &RoutingTable, now_ms: u64) -> proto::BackupStatusReply {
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
        let is_continuous = row.options.is_backup_continuous;
        let state = match age_ms.map(|age_ms| LastBackup { age: Duration::from_millis(age_ms), is_continuous }) {
            None => "none",
            Some(backup) if thresholds.is_old(backup) => "old",
            Some(_) => "recent",
        };
        reply.keyspaces.push(proto::LastBackup { keyspace, state: state.to_owned(), time_ms, age_ms });
    }
    reply
}
