//! Encodes the rows of a shard as Arrow record batches.
//!
//! **Invariant.** A value that its column cannot hold is counted in the batch's metadata if the column's type was
//! declared, and is an error otherwise.

use super::{
    command::{Read, Ticket, malformed, scope_json, shown},
    proto::FlightData,
};
use crate::{
    frontend::convert::from_proto,
    services::query::{NO_AGGREGATES, QueryFailure, isolation::Scope, shard::ShardRunner},
};
use arrow_array::{
    ArrayRef, BinaryArray, BooleanArray, Float64Array, Int64Array, RecordBatch, StringArray, TimestampMicrosecondArray,
    TimestampMillisecondArray, builder::StringBuilder, new_empty_array,
};
use arrow_ipc::writer::{DictionaryTracker, EncodedData, IpcDataGenerator, IpcWriteOptions, write_message};
use arrow_schema::{DataType, Field, SchemaRef, TimeUnit};
use bytes::Bytes;
use kvorum_analytics::{
    ValueType,
    chunk::{Chunk, Column},
    keyspace::{KEY_COLUMN, Plan, View, parse_schema},
    query::{Clauses, Statement},
    schema::{self, ColumnSource, Schema},
};
use kvorum_api::proto;
use std::sync::Arc;

/// In a ticket, the type of a column that holds objects or arrays, which are sent as JSON text.
pub const JSON: &str = "json";

/// A batch ends after this many bytes; well below the 4 MiB that gRPC clients accept by default.
const BATCH_BYTES: usize = 2 << 20;

const UTC: &str = "UTC";

/// The columns of a read.
pub struct Layout {
    /// The columns of the filter, then the others.
    pub plan: Arc<Plan>,
    outputs: Vec<Output>,
    schema: SchemaRef,
}

struct Output {
    name: String,
    /// In the plan.
    index: usize,
    kind: ValueType,
    is_declared: bool,
}

pub fn declared(read: &Read) -> Result<Option<Schema>, QueryFailure> {
    parse_schema(&read.schema).map_err(|error| QueryFailure::Invalid(format!("schema: {}", shown(&error.to_string()))))
}

impl Layout {
    pub async fn of(runner: &ShardRunner, ticket: &Ticket) -> Result<Arc<Layout>, QueryFailure> {
        let ticket = ticket.clone();
        // The parser needs the stack of the pool.
        runner.pool().run(move || Layout::new(&ticket).map(Arc::new)).await
    }

    fn new(Ticket { read, columns, .. }: &Ticket) -> Result<Layout, QueryFailure> {
        let invalid = || malformed("ticket", "has invalid columns: take the tickets from GetFlightInfo");
        let mut fields = declared(read)?.map_or_else(Vec::new, |schema| schema.fields().to_vec());
        for (name, _) in columns.iter().filter(|(_, kind)| kind == JSON) {
            fields.push(schema::Field { name: name.clone(), kind: ValueType::Text, origin: ColumnSource::Field });
        }
        let declared = if fields.is_empty() { None } else { Some(Schema::new(fields.clone()).map_err(|_| invalid())?) };
        let mut clauses = Clauses::default();
        clauses.aggregates = NO_AGGREGATES;
        clauses.filter = &read.filter;
        let names: Vec<String> = columns.iter().map(|(name, _)| name.clone()).collect();
        let plan = Plan::new(Statement::of_clauses(clauses, Statement::TERMS_MAX)?, &names, declared.as_ref())?;
        let output = |(name, word): &(String, String)| {
            let kind = if word == JSON || name == KEY_COLUMN {
                ValueType::Text
            } else {
                ValueType::ALL.into_iter().find(|kind| kind.word() == word)?
            };
            let index = plan.names().position(|it| it == name)?;
            let is_declared = fields.iter().any(|it| it.name == *name);
            Some(Output { name: name.clone(), index, kind, is_declared })
        };
        let outputs: Option<Vec<Output>> = columns.iter().map(output).collect();
        let outputs = outputs.filter(|outputs| outputs.is_empty() == read.raw).ok_or_else(invalid)?;
        let fields = if read.raw {
            raw_fields()
        } else {
            outputs.iter().map(|it| Field::new(&it.name, data_type(it.kind), true)).collect()
        };
        Ok(Layout { plan: Arc::new(plan), outputs, schema: Arc::new(arrow_schema::Schema::new(fields)) })
    }

    fn encoded_schema(&self) -> EncodedData {
        let tracker = &mut DictionaryTracker::new(false);
        let options = IpcWriteOptions::default();
        IpcDataGenerator::default().schema_to_bytes_with_dictionary_tracker(&self.schema, tracker, &options)
    }

    /// The schema as `GetFlightInfo` and `GetSchema` return it.
    pub fn schema_bytes(&self) -> Bytes {
        let mut bytes = Vec::new();
        write_message(&mut bytes, self.encoded_schema(), &IpcWriteOptions::default()).expect("writing to memory");
        bytes.into()
    }

    /// The first message of a stream.
    pub fn schema_message(&self) -> FlightData {
        FlightData { header: self.encoded_schema().ipc_message.into(), ..FlightData::default() }
    }

    fn message(&self, arrays: Vec<ArrayRef>) -> FlightData {
        let batch = RecordBatch::try_new(self.schema.clone(), arrays).expect("the arrays follow the schema");
        metrics::counter!("kv_flight_rows_total", "op" => "get").increment(batch.num_rows() as u64);
        let tracker = &mut DictionaryTracker::new(false);
        let options = IpcWriteOptions::default();
        let encoded = IpcDataGenerator::default().encode(&batch, tracker, &options, &mut Default::default());
        let (_, encoded) = encoded.expect("flat arrays without compression always encode");
        FlightData { header: encoded.ipc_message.into(), body: encoded.arrow_data.into(), ..FlightData::default() }
    }

    /// A batch without rows that states a scope. Released clients expect the counts in all metadata.
    pub fn scope_message(&self, scope: Scope) -> FlightData {
        let metadata = serde_json::json!({ "not_json": 0, "mismatched": {}, "scope": scope_json(scope) });
        let arrays = self.schema.fields().iter().map(|field| new_empty_array(field.data_type()));
        FlightData { app_metadata: metadata.to_string().into(), ..self.message(arrays.collect()) }
    }

    /// The batch of a page of a raw read.
    pub fn raw_message(&self, entries: &[proto::Entry]) -> FlightData {
        let versions = entries.iter().map(|it| from_proto::version(&it.version.unwrap_or_default()).to_string());
        let expiries = entries.iter().map(|entry| entry.expires_ms.map(u64::cast_signed));
        self.message(vec![
            Arc::new(BinaryArray::from_iter_values(entries.iter().map(|entry| &entry.key))),
            Arc::new(BinaryArray::from_iter_values(entries.iter().map(|entry| &entry.value))),
            Arc::new(StringArray::from_iter_values(versions)),
            Arc::new(expiries.collect::<TimestampMillisecondArray>().with_timezone(UTC)),
        ])
    }

    /// What could not be read among the rows of `view`, as JSON; empty if nothing.
    fn unread(&self, view: &View) -> Result<Bytes, QueryFailure> {
        let profile = view.profile();
        let mut mismatched = serde_json::Map::new();
        for output in &self.outputs {
            let count = profile.column(output.index).mismatched(output.kind);
            if count == 0 {
                continue;
            }
            if !output.is_declared {
                return Err(QueryFailure::Invalid(format!(
                    "`{}` has got values that are not {} since the read was planned: read again, or declare its type \
                     in the schema",
                    shown(&output.name),
                    output.kind.word()
                )));
            }
            mismatched.insert(output.name.clone(), count.into());
        }
        let not_json = if self.plan.reads_json() { profile.not_json } else { 0 };
        if not_json == 0 && mismatched.is_empty() {
            return Ok(Bytes::new());
        }
        Ok(serde_json::json!({ "not_json": not_json, "mismatched": mismatched }).to_string().into())
    }
}

fn raw_fields() -> Vec<Field> {
    vec![
        Field::new("key", DataType::Binary, false),
        Field::new("value", DataType::Binary, false),
        Field::new("version", DataType::Utf8, false),
        Field::new("expires", DataType::Timestamp(TimeUnit::Millisecond, Some(UTC.into())), true),
    ]
}

fn data_type(kind: ValueType) -> DataType {
    match kind {
        ValueType::I64 => DataType::Int64,
        ValueType::F64 => DataType::Float64,
        ValueType::Bool => DataType::Boolean,
        ValueType::Timestamp => DataType::Timestamp(TimeUnit::Microsecond, Some(UTC.into())),
        ValueType::Text => DataType::Utf8,
    }
}

/// The batches of some rows of one segment, made one at a time.
pub struct Batches {
    layout: Arc<Layout>,
    view: View,
    /// The output columns without the key.
    chunk: Arc<Chunk>,
    rows: Vec<usize>,
    /// How many of them were sent.
    sent: usize,
    unread: Bytes,
}

impl Batches {
    /// `view` has one segment, and `rows` ascend.
    pub fn new(layout: Arc<Layout>, view: View, rows: Vec<usize>) -> Result<Batches, QueryFailure> {
        let fields = layout.outputs.iter().filter(|output| output.name != KEY_COLUMN);
        let (indices, kinds): (Vec<usize>, Vec<ValueType>) = fields.map(|output| (output.index, output.kind)).unzip();
        let chunk = view.columns(indices).chunks(&kinds).swap_remove(0);
        let unread = layout.unread(&view)?;
        Ok(Batches { layout, view, chunk, rows, sent: 0, unread })
    }

    pub fn is_done(&self) -> bool {
        self.sent == self.rows.len()
    }

    /// The next batch. Must not be called once it [is done](Batches::is_done).
    pub fn next_message(&mut self) -> FlightData {
        let left = &self.rows[self.sent..];
        let rows = &left[..self.fitting(left)];
        let mut columns = self.chunk.columns().iter();
        let mut scratch = String::new();
        let arrays = self.layout.outputs.iter().map(|output| -> ArrayRef {
            if output.name != KEY_COLUMN {
                return array(columns.next().expect("the chunk has every other column"), rows);
            }
            let mut keys = StringBuilder::with_capacity(rows.len(), 0);
            for row in rows {
                keys.append_value(self.view.key(0, *row, &mut scratch));
            }
            Arc::new(keys.finish())
        });
        let message = self.layout.message(arrays.collect());
        self.sent += rows.len();
        FlightData { app_metadata: std::mem::take(&mut self.unread), ..message }
    }

    /// How many of `rows` make a batch. A dictionary stores a long text once, so rows cannot just be counted.
    fn fitting(&self, rows: &[usize]) -> usize {
        let texts: Vec<&Column> = self.chunk.columns().iter().filter(|it| it.kind() == ValueType::Text).collect();
        let has_keys = self.layout.outputs.len() > self.chunk.columns().len();
        let mut bytes = 0;
        let mut scratch = String::new();
        for (index, row) in rows.iter().enumerate() {
            bytes += 8 * self.layout.outputs.len();
            if has_keys {
                bytes += self.view.key(0, *row, &mut scratch).len();
            }
            bytes += texts.iter().filter_map(|column| text(column, *row)).map(str::len).sum::<usize>();
            if bytes >= BATCH_BYTES {
                return index + 1;
            }
        }
        rows.len()
    }
}

fn text(column: &Column, row: usize) -> Option<&str> {
    let (dictionary, codes) = column.dictionary()?;
    if column.present().is_some_and(|present| !present.contains(row)) {
        return None;
    }
    Some(dictionary.get(codes.get(row) as usize))
}

fn array(column: &Column, rows: &[usize]) -> ArrayRef {
    // Patterns are unpacked from a multiple of 64.
    let first = rows[0] / 64 * 64;
    let patterns = || {
        let mut patterns = vec![0; rows[rows.len() - 1] + 1 - first];
        column.patterns(first, &mut patterns);
        rows.iter().map(move |row| patterns[row - first])
    };
    let integers = || patterns().map(u64::cast_signed).collect::<Vec<_>>().into();
    let nulls = || column.present().map(|present| rows.iter().map(|row| present.contains(*row)).collect());
    match column.kind() {
        ValueType::I64 => Arc::new(Int64Array::new(integers(), nulls())),
        ValueType::F64 => Arc::new(Float64Array::new(patterns().map(f64::from_bits).collect(), nulls())),
        ValueType::Bool => Arc::new(BooleanArray::new(patterns().map(|pattern| pattern != 0).collect(), nulls())),
        ValueType::Timestamp => Arc::new(TimestampMicrosecondArray::new(integers(), nulls()).with_timezone(UTC)),
        ValueType::Text => Arc::new(rows.iter().map(|row| text(column, *row)).collect::<StringArray>()),
    }
}
