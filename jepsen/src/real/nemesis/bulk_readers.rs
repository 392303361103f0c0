//! The event `bulk-readers`: clients beside the workloads scan a large keyspace without a pause, or stop reading.

use super::{
    Cluster, Nemesis, Observation, Outcome, count, details,
    idle::{BULK, load},
};
use crate::real::administrator::Administrator;
use anyhow::Result;
use futures::future::BoxFuture;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{task::JoinSet, time::sleep};

const BUSY_READERS: usize = 8;
const STALLED_READERS: usize = 64;

pub struct BulkReaders {
    are_stalled: bool,
    readers: JoinSet<()>,
    rows: Arc<AtomicU64>,
}

impl BulkReaders {
    pub fn new(target: &str) -> Self {
        BulkReaders { are_stalled: target == "stalled", readers: JoinSet::new(), rows: Arc::default() }
    }

    async fn begin(&mut self, cluster: &Cluster) -> Result<()> {
        let administrator = Administrator::of(cluster)?;
        administrator.ensure_keyspace(BULK, 1).await?;
        if administrator.client.keyspace(BULK).get("0/0").await?.values().is_empty() {
            load(&administrator).await?;
        }
        for _ in 0..if self.are_stalled { STALLED_READERS } else { BUSY_READERS } {
            // Each has its own connections.
            self.readers.spawn(read(Administrator::of(cluster)?, self.are_stalled, self.rows.clone()));
        }
        Ok(())
    }
}

/// A node may refuse or close such a reader.
async fn read(reader: Administrator, stalls: bool, rows: Arc<AtomicU64>) {
    loop {
        let mut scan = reader.client.keyspace(BULK).scan().await;
        while let Ok(scan) = &mut scan
            && let Ok(Some(_)) = scan.next().await
        {
            rows.fetch_add(1, Ordering::Relaxed);
            if stalls {
                std::future::pending::<()>().await;
            }
        }
        sleep(Duration::from_millis(10)).await;
    }
}

impl Nemesis for BulkReaders {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let begun = self.begin(cluster).await;
            cluster.pending_ops.record_failure("bulk-readers", begun);
            Ok(Outcome::Installed(details(&[], [("readers", count(self.readers.len() as u64))])))
        })
    }

    fn stop<'a>(&'a mut self, _cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            self.readers.shutdown().await;
            Ok(details(&[], [("rows", count(self.rows.load(Ordering::Relaxed)))]).into())
        })
    }
}
