//! Encodes the result of a statement as Arrow messages of bounded size.

use crate::flight::{ipc, proto::FlightData};
use arrow_array::RecordBatch;
use arrow_schema::Schema;
use kvorum_analytics::{Value, result::ResultSet};
use kvorum_server_core::services::query::QueryFailure;

/// A batch ends after about this many bytes; well below the 4 MiB that gRPC clients accept by default.
const BATCH_BYTES: usize = 1 << 20;

/// The whole result is one Arrow batch at first, whose offsets have 32 bits.
const RESULT_BYTES_MAX: usize = 1 << 30;

/// Keys of the schema's metadata, which is all that ADBC passes on besides the rows.
pub const WARNINGS_KEY: &str = "kvorum.warnings";
const SCOPE_KEY: &str = "kvorum.scope";

/// A result in Arrow. Its items are the messages that follow the schema.
pub struct ArrowResult {
    pub schema: Schema,
    batch: RecordBatch,
    /// The row at which each message that is left ends.
    ends: std::vec::IntoIter<usize>,
    sent: usize,
}

impl ArrowResult {
    /// Needs the pool. `reserve` gets about how many bytes the arrays take, before they grow to that.
    pub fn new(
        rows: &ResultSet,
        warnings: Vec<String>,
        scope: serde_json::Value,
        mut reserve: impl FnMut(usize) -> Result<(), QueryFailure>,
    ) -> Result<Self, QueryFailure> {
        let sizes: Vec<usize> = rows.rows().iter().map(|row| bytes_of(row)).collect();
        let flat_bytes: usize = sizes.iter().sum();
        if flat_bytes > RESULT_BYTES_MAX {
            return Err(QueryFailure::Limit {
                message: format!(
                    "the result exceeds result_bytes_max ({RESULT_BYTES_MAX}): add a LIMIT, or select less"
                ),
                limit: "result_bytes_max".to_owned(),
                max: Some(RESULT_BYTES_MAX as u64),
            });
        }
        reserve(flat_bytes)?;
        let batch = rows.nested_batch(|nested_bytes| reserve(flat_bytes + nested_bytes))?;
        let mut schema = Schema::clone(batch.schema_ref());
        schema.metadata.insert(WARNINGS_KEY.to_owned(), serde_json::Value::from(warnings).to_string());
        schema.metadata.insert(SCOPE_KEY.to_owned(), scope.to_string());
        // A struct takes room for the fields that a row lacks, which only the mean shows.
        let mean = batch.get_array_memory_size() / sizes.len().max(1);
        let mut ends = Vec::new();
        let mut bytes = 0;
        for (index, &size) in sizes.iter().enumerate() {
            bytes += size.max(mean);
            if bytes >= BATCH_BYTES || index + 1 == sizes.len() {
                ends.push(index + 1);
                bytes = 0;
            }
        }
        Ok(ArrowResult { schema, batch, ends: ends.into_iter(), sent: 0 })
    }

    pub fn memory_bytes(&self) -> usize {
        self.batch.get_array_memory_size()
    }
}

impl Iterator for ArrowResult {
    type Item = FlightData;

    fn next(&mut self) -> Option<FlightData> {
        let end = self.ends.next()?;
        let rows = self.batch.slice(self.sent, end - self.sent);
        self.sent = end;
        metrics::counter!("kv_flight_rows_total", "op" => "get").increment(rows.num_rows() as u64);
        Some(ipc::batch_message(&rows))
    }
}

fn bytes_of(values: &[Value]) -> usize {
    let bytes = |value: &Value| match value {
        Value::Text(text) => 4 + text.len(),
        Value::List(items) => 4 + bytes_of(items),
        _ => 8,
    };
    values.iter().map(bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_over_a_gibibyte_is_refused_before_it_is_built() {
        // The rows share one text.
        let row = vec![Value::Text("x".repeat(1 << 20).into())];
        let rows = ResultSet::of_rows(vec!["text".to_owned()], vec![row; 1 << 10]);
        let result = ArrowResult::new(&rows, Vec::new(), serde_json::Value::Null, |_| panic!("memory was reserved"));
        assert!(matches!(result, Err(QueryFailure::Limit { limit, .. }) if limit == "result_bytes_max"));
    }
}
