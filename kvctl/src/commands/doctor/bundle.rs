//! The support bundle: one JSON document, which its sender can read before passing it on.
//!
//! **Invariant.** It is built from named fields only, and has no key, value, shard boundary, user or credential.

use crate::{
    commands::operator::operator_json,
    exit::Usage,
    output::{node_status::reached_json, sample::node_id},
};
use anyhow::Context as _;
use kvorum_api::proto::{KeyspaceDescription, KeyspaceSample, NodeSample, ShardSample};
use kvorum_doctor::Facts;
use serde_json::{Value, json};
use std::{
    io::Write as _,
    path::{Path, PathBuf},
};
use tempfile::NamedTempFile;

/// A file that only its owner can read, and that gets its name once it is complete.
pub struct Bundle {
    file: NamedTempFile,
    path: PathBuf,
}

impl Bundle {
    pub fn create(path: &Path) -> anyhow::Result<Self> {
        if path.symlink_metadata().is_ok() {
            return Err(Usage(format!("--bundle {}: this exists already; name a new file", path.display())).into());
        }
        let file = NamedTempFile::new_in(path.parent().unwrap_or(path));
        // The error itself would name the temporary file.
        let problem = || format!("cannot write {}: its directory must exist and be writable", path.display());
        let file = file.ok().with_context(problem)?;
        Ok(Bundle { file, path: path.to_owned() })
    }

    pub fn write(mut self, facts: &Facts, doctor: Value, keyspaces: &[KeyspaceDescription]) -> anyhow::Result<PathBuf> {
        let sample = &facts.sample;
        let keyspace = |it: &KeyspaceSample| keyspace_json(it, keyspaces.iter().find(|known| known.name == it.name));
        let document = json!({
            "kvctl": env!("CARGO_PKG_VERSION"),
            "time": chrono::Utc::now().to_rfc3339(),
            "doctor": doctor,
            "responding_node": sample.node,
            "feature_version": facts.upgrade.as_ref().ok().map(|upgrade| upgrade.behaviour),
            "nodes": sample.nodes.iter().map(node_json).collect::<Value>(),
            "keyspaces": sample.keyspaces.iter().map(keyspace).collect::<Value>(),
            "operators": sample.operators.iter().map(operator_json).collect::<Value>(),
        });
        let written = self.file.write_all(format!("{document:#}\n").as_bytes());
        let named = written.and_then(|()| self.file.persist_noclobber(&self.path).map_err(|it| it.error));
        named.with_context(|| format!("cannot write {}", self.path.display()))?;
        Ok(self.path)
    }
}

fn node_json(node: &NodeSample) -> Value {
    let address = node.description.as_ref().map_or("", |description| &description.client);
    let resources = node.resources.as_ref().map(|it| {
        json!({
            "cpu_ms": it.cpu_ms, "memory_bytes": it.memory_bytes, "data_bytes": it.data_bytes,
            "disk_free_bytes": it.disk_free_bytes, "disk_total_bytes": it.disk_total_bytes,
            "open_files": it.open_files, "open_files_max": it.open_files_max,
        })
    });
    json!({
        "node": node_id(node),
        "failure": node.failure,
        "unready": node.unready,
        "status": node.status.as_ref().map(|status| reached_json(address, status)),
        "resources": resources,
        "settings": node.settings.iter().collect::<std::collections::BTreeMap<_, _>>(),
        "metrics": node.metrics.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect::<Value>(),
    })
}

fn keyspace_json(keyspace: &KeyspaceSample, description: Option<&KeyspaceDescription>) -> Value {
    let shard = |it: &ShardSample| {
        json!({
            "id": it.id, "health": it.health, "leader": it.leader, "nodes": it.nodes, "bytes": it.bytes,
            "pending_hints": it.pending_hints, "full_repairs": it.full_repairs, "repair_failure": it.repair_failure,
        })
    };
    let settings = description.and_then(|description| description.spec.as_ref()).map(|it| {
        json!({
            "shard_by": it.shard_by, "read_level": it.read_level, "write_ack": it.write_ack, "merge": it.merge,
            "changes": it.changes, "leases": it.leases, "value_bytes_max": it.value_bytes_max,
            "interval_ms": it.interval_ms,
        })
    });
    json!({
        "name": keyspace.name, "mode": keyspace.mode, "replicas": keyspace.replicas, "settings": settings,
        "shards": keyspace.shards.iter().map(shard).collect::<Value>(),
    })
}
