//! The sample of this node: its status, request counters, resources and settings.

use super::counters::{self, series, sums};
use crate::{
    config::{self, Config},
    datadir::encryption,
    os::{open_files::OpenFiles, process},
    services::{admin::node_status::node_status, context::ServerContext, scrape},
};
use kvorum_api::{Feature, proto, text};
use std::{collections::BTreeMap, fs, path::Path};

/// The sections whose values are reported. Of any other, a sample says only whether a key is set.
const OPEN_SECTIONS: [&str; 14] = [
    "audit",
    "auth",
    "balance",
    "fault",
    "http",
    "leaderless",
    "limits",
    "log",
    "node",
    "query",
    "raft",
    "redis",
    "storage",
    "tls",
];

pub async fn sample(context: &ServerContext, details: bool) -> proto::NodeSample {
    let node = &context.frontend.node;
    let page = if details { scrape::page(context, &BTreeMap::new()) } else { context.recorder.render() };
    let directory = context.config.node.data.clone();
    let engine = context.engine.clone();
    let may_encrypt_files = node.map().has(Feature::EncryptedFiles);
    let measure = move || proto::NodeResources {
        data_bytes: engine.stats().disk_bytes,
        awaits_file_encryption: may_encrypt_files && encryption::has_readable_keys(&directory),
        ..of_host(&directory, details)
    };
    let mut resources = context.blocking.run(measure).await;
    resources.data_bytes += context.journal.status().bytes;
    if let Some(free) = series(&page, "kv_server_disk_free_bytes").next() {
        resources.disk_free_bytes = free.value as u64;
    }
    let now_s = node.stamp().ms() / 1_000;
    let expiries = sums(&page, "kv_server_certificate_expiry_timestamp_seconds", "port").into_iter();
    resources.certificate_ttl_s = expiries.map(|(port, at_s)| (port, at_s.saturating_sub(now_s))).collect();
    resources.keyspace_requests =
        context.frontend.router.table().keyspaces().map(|it| (it.row.name.clone(), it.stats.requests())).collect();
    resources.drift = drift(context);
    let mut status = node_status(context).await;
    // These replicas answer, so their shards count as healthy.
    let repairing = node.replicas().ap_replicas().iter().filter(|replica| replica.needs_repair()).count();
    if repairing > 0 {
        let replicas = text::plural(repairing, "AP replica");
        status.degraded.push(format!("repairing: after a crash, {replicas} cannot take writes until repaired"));
    }
    if let Some(what) = context.readiness.contest() {
        status.degraded.push(format!("contested: {what}"));
    }
    status.degraded.extend(context.readiness.certificate_faults().iter().map(|why| format!("certificate: {why}")));
    proto::NodeSample {
        status: Some(status),
        unready: context.unready_reasons(&node.status()),
        requests: counters::requests(&page),
        resources: Some(resources),
        settings: if details { settings(&context.config).into_iter().collect() } else { Default::default() },
        metrics: if details { page } else { String::new() },
        ..Default::default()
    }
}

fn drift(context: &ServerContext) -> Vec<String> {
    let map = context.frontend.node.map();
    let of_keyspaces = config::differences(&context.config, &map).into_iter();
    of_keyspaces.chain(config::redis_differences(&context.config, &map).into_values()).collect()
}

/// What cannot be measured, as on a system without `/proc`, is 0. May block.
fn of_host(directory: &Path, counts_files: bool) -> proto::NodeResources {
    let disk = rustix::fs::statvfs(directory).map(|disk| [disk.f_bavail, disk.f_blocks].map(|it| it * disk.f_frsize));
    let [disk_free_bytes, disk_total_bytes] = disk.unwrap_or_default();
    let files = if counts_files { fs::read_dir("/proc/self/fd").ok() } else { None };
    proto::NodeResources {
        cpu_ms: process::cpu_time().as_millis() as u64,
        memory_bytes: process::resident_bytes(),
        disk_free_bytes,
        disk_total_bytes,
        open_files_max: OpenFiles::of_process().limit as u64,
        open_files: files.map(|files| files.count() as u64),
        ..Default::default()
    }
}

fn settings(config: &Config) -> BTreeMap<String, String> {
    let mut settings = BTreeMap::new();
    for (section, fields) in config.effective() {
        for (name, value) in fields.as_table().into_iter().flatten() {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let is_shown = text.is_empty() || OPEN_SECTIONS.contains(&section.as_str());
            settings.insert(format!("{section}.{name}"), if is_shown { text } else { "(set)".to_owned() });
        }
    }
    for (name, checksum) in config::sink_checksums(config.effective()) {
        settings.insert(format!("sinks.{name}.target"), format!("{checksum:08x}"));
    }
    settings
}
