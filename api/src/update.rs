//! Updates in place that the protocols make from other requests.

use crate::proto::TxnUpdate;
use bytes::Bytes;

impl TxnUpdate {
    /// Adds `by` to the key's number, on the condition that the sum is within the bounds.
    #[must_use]
    pub fn increment(key: Bytes, by: i64, min: Option<i64>, max: Option<i64>) -> Self {
        let min = min.unwrap_or(i64::MIN);
        let max = max.unwrap_or(i64::MAX);
        TxnUpdate { key, changes: format!(r#"{{"add":{{"$":{{"by":{by},"min":{min},"max":{max}}}}}}}"#), ttl_ms: None }
    }
}
