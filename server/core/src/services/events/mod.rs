//! Recent cluster events: every node records what it sees in memory, and a listing merges the records of all nodes.
//!
//! ```text
//!   cluster map        ─▶ map_changes ─┐
//!   liveness, leaders  ─▶ observer    ─┼─▶ EventLog ─┬─▶ merge ─▶ listing
//!   other nodes' logs, at the start   ─┘             └── other nodes' logs, on request
//! ```
//!
//! **Invariant.** Events need no majority, and a record holds no key, value or user name. Nodes exchange records only
//! when one starts or serves a listing.

mod map_changes;
mod merge;
mod observer;

pub use merge::{CATEGORIES, fold, merge};
pub use observer::NodeObserver;

use crate::{frontend::Frontend, text::METADATA_NAME};
use futures::future::join_all;
use kvorum_api::{
    NodeId, ShardId,
    proto::{EventRecord, ListEventsRequest},
};
use kvorum_client::{Client, Connector, Options, Security};
use kvorum_consensus::metadata::{ClusterMap, METADATA_SHARD, NodeRow};
use parking_lot::Mutex;
use std::{mem, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

/// Shorter than a client's attempt, so that a frozen node does not make this one look frozen too.
const NODE_TIMEOUT: Duration = Duration::from_millis(1_500);

const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// How often a starting node asks the others for their records while none answers.
const COPY_ATTEMPTS_MAX: usize = 20;

/// The records of one node.
#[derive(Default)]
pub struct EventLog(Mutex<Vec<EventRecord>>);

impl EventLog {
    pub fn add(&self, mut new: Vec<EventRecord>) {
        if !new.is_empty() {
            let mut records = self.0.lock();
            new.extend(mem::take(&mut *records));
            *records = merge(new);
        }
    }

    /// The records that match `filter`, whatever its limit.
    #[must_use]
    pub fn matching(&self, filter: &ListEventsRequest) -> Vec<EventRecord> {
        let matches = |record: &&EventRecord| {
            (filter.category.is_empty() || filter.category == merge::category(record))
                && (filter.keyspace.is_empty() || filter.keyspace == record.keyspace)
                && filter.node.is_none_or(|node| record.nodes.contains(&node))
        };
        self.0.lock().iter().filter(matches).cloned().collect()
    }
}

/// What the other nodes have recorded.
#[derive(Default)]
pub struct Collection {
    pub records: Vec<EventRecord>,
    /// The nodes that did not answer.
    pub unanswered: Vec<u64>,
}

/// Asks every node of `map` but `me` for its matching records.
pub async fn collect(client: &Client, map: &ClusterMap, me: NodeId, filter: &ListEventsRequest) -> Collection {
    let others: Vec<&NodeRow> = map.nodes.values().filter(|row| row.node != me).collect();
    let mut calls = Vec::new();
    for row in &others {
        calls.push(timeout(NODE_TIMEOUT, Box::pin(client.event_records(&row.client, filter.clone(), NODE_TIMEOUT))));
    }
    let answers = join_all(calls).await;
    let mut collected = Collection::default();
    for (row, answer) in others.iter().zip(answers) {
        match answer {
            Ok(Ok(records)) => collected.records.extend(records),
            Ok(Err(_)) | Err(_) => collected.unanswered.push(row.node.0),
        }
    }
    collected
}

/// Starts the tasks that fill a new log. The caller adds what its [`NodeObserver`] finds.
pub fn spawn_all(frontend: &Arc<Frontend>, connector: Connector, tasks: &mut JoinSet<()>) -> Arc<EventLog> {
    let log = Arc::new(EventLog::default());
    tasks.spawn(follow_map(log.clone(), frontend.clone()));
    tasks.spawn(copy_from_others(log.clone(), frontend.clone(), connector));
    log
}

/// Copies the other nodes' records, so that events outlast a rolling restart and the replacement of every node.
async fn copy_from_others(log: Arc<EventLog>, frontend: Arc<Frontend>, connector: Connector) {
    let everything = ListEventsRequest::default();
    for _ in 0..COPY_ATTEMPTS_MAX {
        let map = frontend.node.map();
        let others = map.nodes.values().filter(|row| row.node != frontend.id && !row.client.is_empty());
        let endpoints: Vec<String> = others.map(|row| row.client.clone()).collect();
        // Not the embedded client, whose connections would stay open.
        let security = Security::default().connector(connector.clone());
        if let Ok(client) = Client::new_secure(endpoints, Options::default(), security) {
            let collected = collect(&client, &map, frontend.id, &everything).await;
            log.add(collected.records);
            if collected.unanswered.len() + 1 < map.nodes.len() {
                return;
            }
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Records the changes of the cluster map, and at the start the earlier ones whose time it holds.
async fn follow_map(log: Arc<EventLog>, frontend: Arc<Frontend>) {
    let node = &frontend.node;
    let mut maps = node.watch_map();
    let mut before = Arc::clone(&maps.borrow_and_update());
    log.add(map_changes::between(&ClusterMap::default(), &before, 0));
    while maps.changed().await.is_ok() {
        // A time in the future would keep an event at the top of every listing.
        while node.time_doubt().is_some() {
            sleep(RETRY_PAUSE).await;
        }
        let after = Arc::clone(&maps.borrow_and_update());
        log.add(map_changes::between(&before, &after, node.clock().now_ms()));
        before = after;
    }
}

/// A record of an event that happens only once under its key.
fn record(key: String, kind: &str, text: String) -> EventRecord {
    EventRecord { key, kind: kind.to_owned(), text, ..EventRecord::default() }
}

/// Makes a shard the subject of a record.
fn of_shard(record: EventRecord, map: &ClusterMap, shard: ShardId) -> EventRecord {
    let keyspace = map.extent_of(shard).and_then(|(keyspace, _)| map.keyspaces.get(&keyspace));
    match keyspace {
        Some(row) => EventRecord { subject: format!("{}/{shard}", row.name), keyspace: row.name.clone(), ..record },
        None if shard == METADATA_SHARD => EventRecord { subject: format!("{shard} {METADATA_NAME}"), ..record },
        None => EventRecord { subject: shard.to_string(), ..record },
    }
}
