//! Reserves memory for what the gets and scans of a transaction return.

use super::{Step, TxnCall, TxnOperation};
use crate::{
    frontend::keyspace_stats::KeyspaceStats,
    memory::{Charge, SizeEstimate},
};
use kvorum_api::{Refused, limits::TXN_BYTES_MAX};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

pub(super) struct ReadMemory {
    /// Of the keyspace of the first read.
    stats: Arc<KeyspaceStats>,
    count: usize,
    has_scan: bool,
    only_reads: bool,
    charge: Option<Charge>,
}

impl ReadMemory {
    /// Takes the time that it waits from `timeout`. Returns `None` if nothing is read.
    pub(super) async fn reserve(
        call: &TxnCall<'_>,
        operations: &[TxnOperation],
        timeout: &mut Duration,
    ) -> Result<Option<Self>, Refused> {
        let Some(mut reads) = ReadMemory::of(call, operations) else { return Ok(None) };
        let bytes = (reads.count * reads.estimate().bytes()).min(TXN_BYTES_MAX);
        if bytes > 0 {
            let started = Instant::now();
            // A transaction with no time left would only put its effect in doubt.
            reads.charge = call.frontend.account(call.caller).reserve(bytes, *timeout * 3 / 4).await?;
            *timeout = timeout.saturating_sub(started.elapsed());
        }
        Ok(Some(reads))
    }

    fn of(call: &TxnCall<'_>, operations: &[TxnOperation]) -> Option<Self> {
        let mut reads = operations.iter().filter(|it| matches!(it.step, Step::Get(_) | Step::Scan { .. }));
        let first = reads.next()?;
        let stats = call.frontend.router.table().keyspace(&first.keyspace).ok()?.stats.clone();
        let has_scan = operations.iter().any(|it| matches!(it.step, Step::Scan { .. }));
        let count = 1 + reads.count();
        Some(ReadMemory { stats, count, has_scan, only_reads: count == operations.len(), charge: None })
    }

    fn estimate(&self) -> &SizeEstimate {
        if self.has_scan { &self.stats.range_size } else { &self.stats.value_size }
    }

    /// Refuses a reply that is larger than expected and has no room, unless the transaction may have written.
    pub(super) fn settle(self, call: &TxnCall<'_>, reply: &impl prost::Message) -> Result<(), Refused> {
        let bytes = reply.encoded_len();
        self.estimate().record(self.count, bytes);
        if self.only_reads {
            call.frontend.account(call.caller).settle(self.charge, self.count, bytes)?;
        }
        Ok(())
    }
}
