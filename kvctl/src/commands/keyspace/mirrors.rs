//! The columnar mirrors in `kvctl keyspace describe`.

use crate::{args::parse, output::table::table};
use kvorum_client::{
    admin::{Admin, KeyspaceOptions},
    query::MirrorStatus,
};
use serde_json::{Value, json};

/// The mirrors of a keyspace; `None` if it is not columnar.
pub async fn of(admin: &Admin, keyspace: &str, options: &KeyspaceOptions) -> Option<Vec<MirrorStatus>> {
    if options.columnar == Some(true) { Some(admin.mirrors(keyspace).await) } else { None }
}

/// A summary line and one row for each replica.
pub fn text(mirrors: &[MirrorStatus]) -> String {
    let millis = |lag: std::time::Duration| format!("{} ms", lag.as_millis());
    let row = |mirror: &MirrorStatus| {
        let MirrorStatus { shard, node, state, rows, bytes, lag, detail, .. } = mirror;
        let rows = rows.to_string();
        let bytes = parse::bytes(*bytes);
        [shard.to_string(), node.to_string(), state.clone(), rows, bytes, millis(*lag), detail.clone()]
    };
    format!(
        "columnar mirror: {} of {} ready, {} on the nodes that answered, lag at most {}\n{}",
        mirrors.iter().filter(|mirror| mirror.state == "ready").count(),
        mirrors.len(),
        parse::bytes(mirrors.iter().map(|mirror| mirror.bytes).sum()),
        millis(mirrors.iter().map(|mirror| mirror.lag).max().unwrap_or_default()),
        table(["SHARD", "NODE", "MIRROR", "ROWS", "BYTES", "LAG", ""], mirrors.iter().map(row)),
    )
}

/// Adds the mirrors to the JSON document of a keyspace.
pub fn add_to(mut keyspace: Value, mirrors: Option<&[MirrorStatus]>) -> Value {
    let document = |mirror: &MirrorStatus| {
        json!({
            "shard": mirror.shard.0,
            "node": mirror.node.0,
            "state": mirror.state,
            "detail": mirror.detail,
            "rows": mirror.rows,
            "bytes": mirror.bytes,
            "lag_ms": mirror.lag.as_secs_f64() * 1e3,
        })
    };
    keyspace["mirrors"] = mirrors.unwrap_or_default().iter().map(document).collect();
    keyspace
}
