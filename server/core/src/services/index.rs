//! Local indexes on a node: the term extractor that its replicas use, and the progress of their builds.
//!
//! The peer call for progress, whose topic is [`Topic::IndexProgress`]:
//!
//! ```text
//!   request  │ 1 │ count (4) │ keyspace (4) …
//!   answer   │ 1 │ count (4) │ (shard (8) │ index (8) │ ready (1) │ rows (8) │ indexed (8) │ other type (8)) …
//! ```

use bytes::Bytes;
use futures::future::join_all;
use kvorum_analytics::{
    LogicalType,
    keyspace::{self, Extractor},
};
use kvorum_api::{KeyspaceId, NodeId, ShardId};
use kvorum_consensus::{Node, node::Topic};
use kvorum_storage::{
    codec::field,
    index::{Extracted, IndexProgress, IndexSpec, Indexing, TermExtractor},
};
use metrics::gauge;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

const FORMAT: u8 = 1;

/// Raise it whenever [`Extractor`] gives another result for some value, so that stored indexes are built again.
const EXTRACTOR_VERSION: u32 = 2;

/// About a millisecond of work, for which the shard's writes wait.
const STEP_ROWS_MAX: usize = 1_024;
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// The indexes of one node's replicas.
pub type NodeProgress = Vec<(ShardId, IndexProgress)>;

struct JsonField(Extractor);

impl TermExtractor for JsonField {
    fn extract(&mut self, value: &[u8], term: &mut Vec<u8>) -> Extracted {
        match self.0.extract(value, term) {
            keyspace::Extracted::Term => Extracted::Term,
            keyspace::Extracted::OtherType => Extracted::OtherType,
            keyspace::Extracted::Absent => Extracted::Absent,
        }
    }
}

fn new_extractor(spec: &IndexSpec) -> Option<Box<dyn TermExtractor>> {
    let extractor = Extractor::new(&spec.field, LogicalType::from_word(&spec.kind)?).ok()?;
    Some(Box::new(JsonField(extractor)))
}

/// What a node needs to index JSON fields as queries read them. `secret` must be random.
#[must_use]
pub fn indexing(secret: u128) -> Indexing {
    Indexing {
        new_extractor: Arc::new(new_extractor),
        extractor_version: EXTRACTOR_VERSION,
        secret,
        step_rows_max: STEP_ROWS_MAX,
        step_pause: STEP_PAUSE,
    }
}

/// Starts to answer other nodes' requests for progress.
pub fn serve_progress(node: &Arc<Node>) {
    let weak = Arc::downgrade(node);
    node.server_calls().serve(Topic::IndexProgress, move |request| {
        let keyspaces: BTreeSet<KeyspaceId> =
            field::decode("index progress request", request, FORMAT).unwrap_or_default();
        let progress = weak.upgrade().map(|node| local_progress(&node, &keyspaces)).unwrap_or_default();
        field::encode(FORMAT, &progress)
    });
}

fn local_progress(node: &Node, keyspaces: &BTreeSet<KeyspaceId>) -> NodeProgress {
    let mut all = Vec::new();
    for replica in node.replicas().all() {
        let spec = replica.shard().spec();
        if keyspaces.contains(&spec.keyspace) {
            all.extend(replica.shard().index_progress().into_iter().map(|progress| (spec.shard, progress)));
        }
    }
    all
}

/// Sends the keyspaces' ids to the other nodes that hold replicas of them. Returns the answers that came in time.
pub(super) async fn ask_holders(
    node: &Node,
    me: NodeId,
    topic: Topic,
    keyspaces: &BTreeSet<KeyspaceId>,
    timeout: Duration,
) -> BTreeMap<NodeId, Bytes> {
    let map = node.map();
    let shards = map.shards.values().filter(|row| keyspaces.contains(&row.keyspace));
    let mut others: BTreeSet<NodeId> = shards.flat_map(|row| &row.replicas).map(|replica| replica.node).collect();
    others.retain(|other| *other != me && !node.liveness().is_lost(*other));
    let request = field::encode(FORMAT, keyspaces);
    let mut calls = Vec::with_capacity(others.len());
    for other in &others {
        calls.push(node.server_calls().call(*other, topic, &request, timeout));
    }
    let answers = join_all(calls).await;
    others.into_iter().zip(answers).filter_map(|(other, answer)| Some((other, answer.ok()?))).collect()
}

/// Asks the nodes that hold replicas of these keyspaces. Those that do not answer within `timeout` are left out.
pub async fn cluster_progress(
    node: &Node,
    me: NodeId,
    keyspaces: &BTreeSet<KeyspaceId>,
    timeout: Duration,
) -> BTreeMap<NodeId, NodeProgress> {
    let answers = ask_holders(node, me, Topic::IndexProgress, keyspaces, timeout).await;
    let mut all = BTreeMap::from([(me, local_progress(node, keyspaces))]);
    for (other, answer) in answers {
        if let Ok(progress) = field::decode::<NodeProgress, _>("index progress", answer, FORMAT) {
            all.insert(other, progress);
        }
    }
    all
}

/// The sums over this node's replicas of one index.
#[derive(Default)]
struct Totals {
    building: u64,
    indexed: u64,
    other_type: u64,
}

/// Sets the gauges of each index that has a replica here.
pub fn record_metrics(node: &Node) {
    let map = node.map();
    let mut totals: BTreeMap<(KeyspaceId, u64), Totals> = BTreeMap::new();
    for replica in node.replicas().all() {
        // A shard that was split has no rows, and never builds its indexes again.
        if replica.shard().sealed().is_some() {
            continue;
        }
        for progress in replica.shard().index_progress() {
            let totals = totals.entry((replica.shard().spec().keyspace, progress.id)).or_default();
            totals.building += u64::from(!progress.is_ready);
            totals.indexed += progress.counts.indexed;
            totals.other_type += progress.counts.other_type;
        }
    }
    for ((keyspace, id), totals) in totals {
        let Some(row) = map.keyspaces.get(&keyspace).filter(|row| !row.is_dropped()) else { continue };
        let Some(index) = row.options.indexes.iter().find(|index| index.id == id) else { continue };
        let set = |name: &'static str, value: u64| {
            gauge!(name, "keyspace" => row.name.clone(), "field" => index.field.clone()).set(value as f64);
        };
        set("kv_storage_index_building_replicas", totals.building);
        set("kv_storage_index_rows", totals.indexed);
        set("kv_storage_index_other_type_rows", totals.other_type);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::{golden::golden, index::IndexCounts};

    #[test]
    fn progress_golden_bytes() {
        assert_eq!(field::encode(FORMAT, &BTreeSet::from([KeyspaceId(2)])), golden("1 u32:1 u32:2"));
        let counts = IndexCounts { rows: 9, indexed: 8, other_type: 1 };
        let answer: NodeProgress = vec![(ShardId(3), IndexProgress { id: 4, is_ready: true, counts })];
        assert_eq!(field::encode(FORMAT, &answer), golden("1 u32:1 u64:3 u64:4 1 u64:9 u64:8 u64:1"));
    }
}
