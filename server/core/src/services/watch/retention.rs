//! Keeps a watched shard's recent changes in its ring, so that a watcher that reconnects gets their values.
//!
//! By default the stored changelog has only keys, and the ring drops a change once every reader has passed it. So one
//! more reader stays behind the others.

use crate::frontend::Frontend;
use kvorum_api::ShardId;
use kvorum_consensus::{
    Node,
    changes::feed::{Change, Changes, Subscription},
};
use std::{collections::VecDeque, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// How long a change is kept, and how long changes are kept after the last watcher of values has left.
pub(super) const RETENTION_MAX: Duration = Duration::from_secs(300);

/// How long the first changes of a split's children are kept for those who are finishing the parent.
const HANDOVER_MAX: Duration = Duration::from_secs(10);
/// How often a child's replica is looked for. Its first election takes longer.
const CHILD_POLL: Duration = Duration::from_millis(2);

/// Keeps the first changes of a sealed shard's children in memory, so that its subscribers get their values.
pub fn retain_in_children(frontend: &Frontend, parent: ShardId) {
    let map = frontend.node.map();
    let Some(children) = map.shards.get(&parent).and_then(|row| row.children) else { return };
    for child in children {
        if map.replica_on(child, frontend.id).is_none() {
            continue;
        }
        let node = frontend.node.clone();
        let drain = frontend.wait_for_drain();
        frontend.tasks.spawn(async move {
            let retain = async {
                let _reader = subscribe_when_open(&node, child).await;
                std::future::pending::<()>().await;
            };
            tokio::select! {
                _ = timeout(HANDOVER_MAX, retain) => {}
                () = drain => {}
            }
        });
    }
}

async fn subscribe_when_open(node: &Node, shard: ShardId) -> Option<Subscription> {
    loop {
        if let Some(replica) = node.replicator(shard) {
            return replica.subscribe().await.ok();
        }
        sleep(CHILD_POLL).await;
    }
}

/// The recent changes of one replica.
pub(super) struct Retention {
    /// Never read: its position keeps the later changes in the ring.
    reader: Subscription,
    runs: VecDeque<Run>,
    bytes: usize,
}

/// Changes that were read together.
struct Run {
    first_seq: u64,
    read_at: Instant,
    bytes: usize,
}

impl Retention {
    pub(super) fn new(reader: Subscription) -> Self {
        Retention { reader, runs: VecDeque::new(), bytes: 0 }
    }

    pub(super) fn add(&mut self, changes: &Changes) {
        let bytes = changes.iter().map(Change::memory_bytes).sum();
        if bytes > 0 {
            self.runs.push_back(Run { first_seq: changes.first_seq, read_at: Instant::now(), bytes });
            self.bytes += bytes;
        }
    }

    /// Releases what is too old or over `bytes_max`. `next_seq` follows the last change that was read.
    pub(super) fn trim(&mut self, bytes_max: usize, next_seq: u64) {
        while let Some(run) = self.runs.front()
            && (self.bytes > bytes_max || run.read_at.elapsed() > RETENTION_MAX)
        {
            self.bytes -= run.bytes;
            self.runs.pop_front();
        }
        self.reader.seek(self.runs.front().map_or(next_seq, |run| run.first_seq));
    }
}
