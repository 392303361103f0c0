//! Metrics of snapshots. None has labels.

use metrics::counter;

/// The barrier rounds of a snapshot have ended well.
pub(super) fn opened() {
    counter!("kv_history_snapshots_opened_total").increment(1);
}

/// A shard has refused a moment or a hold.
pub(super) fn refused() {
    counter!("kv_history_refusals_total").increment(1);
}
