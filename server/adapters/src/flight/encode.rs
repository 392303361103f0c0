//! Encodes the rows of a shard as Arrow record batches.
//!
//! **Invariant.** A value that its column cannot hold is reported in the stream's metadata if the column's type was
//! declared, and is an error otherwise. The type within a list or struct is never declared.

use super::{
    command::{Read, Ticket, malformed, shown},
    ipc,
    proto::FlightData,
};
use arrow_array::{
    ArrayRef, BinaryArray, BooleanArray, Float64Array, Int64Array, RecordBatch, StringArray, TimestampMicrosecondArray,
    TimestampMillisecondArray, builder::StringBuilder, new_empty_array,
};
use arrow_schema::{DataType, Field, SchemaRef, TimeUnit};
use bytes::Bytes;
use kvorum_analytics::{
    LogicalType, Value, ValueType,
    chunk::{Chunk, Column},
    keyspace::{ColumnType, KEY_COLUMN, Plan, Profile, View, Warning, parse_schema},
    result::{DocumentType, arrow_array, arrow_type},
    schema::Schema,
};
use kvorum_api::{Refused, proto};
use kvorum_server_core::{
    frontend::{AcceptedSummaries, convert::from_proto},
    services::query::{
        QueryFailure,
        coordinator::Notices,
        parse,
        shard::{ShardRunner, Task, entry_kind},
    },
};
use serde_json::json;
use std::{collections::BTreeMap, sync::Arc};

/// In a ticket, the type of a column that holds objects or arrays, which are JSON text unless they are nested.
pub const JSON: &str = "json";

/// A batch ends after this many bytes; well below the 4 MiB that gRPC clients accept by default.
const BATCH_BYTES: usize = 2 << 20;

/// A row of sparse objects is many times larger as structs than as text.
const NESTED_ROW_BYTES_MAX: usize = 128 << 20;

const UTC: &str = "UTC";

/// The key in a field's metadata that marks a column which is declared as `json`.
const TYPE_KEY: &str = "kvorum.type";

/// The columns of a read.
pub struct Layout {
    /// The columns of the filter, then the others.
    pub plan: Arc<Plan>,
    outputs: Vec<Output>,
    schema: SchemaRef,
    /// What a raw read asked for. Unless that is none, the read has the columns that describe collections.
    summaries: AcceptedSummaries,
}

struct Output {
    name: String,
    /// In the plan.
    index: usize,
    kind: ColumnType,
    is_declared: bool,
    nested: Option<DocumentType>,
}

impl Output {
    fn field(&self) -> Field {
        if let Some(nested) = &self.nested {
            return Field::new(&self.name, nested.data_type(), true);
        }
        let mut field = Field::new(&self.name, arrow_type(self.kind.logical), true);
        if self.is_declared && self.kind.logical == LogicalType::Json {
            field.metadata_mut().insert(TYPE_KEY.to_owned(), JSON.to_owned());
        }
        field
    }

    /// About how many bytes a value adds to a batch, beside its slot.
    fn bytes(&self, text: Option<&str>) -> Result<usize, QueryFailure> {
        let Some(nested) = &self.nested else { return Ok(text.map_or(0, str::len)) };
        nested.array_bytes(text).ok_or_else(|| {
            QueryFailure::Invalid(format!(
                "`{}` has got new members or values of other types since the read was planned: plan it again, or \
                 leave out `nested`",
                shown(&self.name)
            ))
        })
    }
}

/// The type counts of the rows of a stream so far.
#[derive(Clone, Default)]
pub struct Examined {
    /// By the columns of the filter, of the rows that it was applied to.
    pub filter: Profile,
    /// By the columns of the layout.
    pub output: Profile,
}

/// Whether a column's type in a ticket is [`JSON`], with any readings.
pub fn is_json(word: &str) -> bool {
    word.split(';').next() == Some(JSON)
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

    fn new(ticket: &Ticket) -> Result<Layout, QueryFailure> {
        let invalid = || malformed("ticket", "has invalid columns: take the tickets from GetFlightInfo");
        let Ticket { read, columns, .. } = ticket;
        let names: Vec<String> = columns.iter().map(|(name, _)| name.clone()).collect();
        let fields = declared(read)?.map_or_else(Vec::new, |schema| schema.fields().to_vec());
        let bindings = ticket.query_bindings();
        let mut request = read.query()?;
        let filter = parse::plan(&request, &read.keyspace, &bindings)?;
        // Documents are sent as they are stored, not compacted. Declaring a column as text does that, but would change
        // the meaning of a filter that uses it.
        let is_as_stored = |(name, word): &&(String, String)| {
            word == JSON && fields.iter().all(|field| field.name != *name) && filter.names().all(|other| other != name)
        };
        let as_stored: Vec<String> = columns.iter().filter(is_as_stored).map(|(name, _)| name.clone()).collect();
        request.rows.get_or_insert_default().select = names;
        let plan = parse::plan(&request, &read.keyspace, &bindings)?.with_text_columns(&as_stored);
        let output = |(name, word): &(String, String)| {
            let is_text = name == KEY_COLUMN || as_stored.contains(name);
            let kind = if is_text { ColumnType::from(ValueType::Text) } else { ColumnType::from_word(word)? };
            let index = plan.names().position(|it| it == name)?;
            let is_declared = fields.iter().any(|it| it.name == *name);
            let nested = ticket.nested.get(name).cloned();
            if nested.as_ref().is_some_and(|nested| !nested.is_nested() || !is_json(word) || name == KEY_COLUMN) {
                return None;
            }
            Some(Output { name: name.clone(), index, kind, is_declared, nested })
        };
        let outputs: Option<Vec<Output>> = columns.iter().map(output).collect();
        let outputs = outputs.filter(|outputs| outputs.is_empty() == read.raw).ok_or_else(invalid)?;
        let summaries = read.summaries();
        let has_collections = summaries != AcceptedSummaries::None;
        let fields = if read.raw { raw_fields(has_collections) } else { outputs.iter().map(Output::field).collect() };
        let plan = Arc::new(plan.with_typed_selection());
        let schema = Arc::new(arrow_schema::Schema::new(fields));
        Ok(Layout { plan, outputs, schema, summaries })
    }

    /// The schema as `GetFlightInfo` and `GetSchema` return it.
    pub fn schema_bytes(&self) -> Bytes {
        ipc::schema_bytes(&self.schema_message())
    }

    /// The first message of a stream.
    pub fn schema_message(&self) -> FlightData {
        ipc::schema_message(&self.schema)
    }

    fn message(&self, arrays: Vec<ArrayRef>) -> FlightData {
        let batch = RecordBatch::try_new(self.schema.clone(), arrays).expect("the arrays follow the schema");
        metrics::counter!("kv_flight_rows_total", "op" => "get").increment(batch.num_rows() as u64);
        ipc::batch_message(&batch)
    }

    /// A batch without rows. All metadata has the members `not_json` and `mismatched`.
    fn metadata_message(&self, metadata: &serde_json::Value) -> FlightData {
        let arrays = self.schema.fields().iter().map(|field| new_empty_array(field.data_type()));
        FlightData { app_metadata: metadata.to_string().into(), ..self.message(arrays.collect()) }
    }

    /// What a schema has made null or changed among the rows of a stream. `filter` is the plan of the filter alone.
    /// Needs the stack of the pool.
    ///
    /// # Errors
    /// A value was changed or dropped unasked.
    pub fn notices(&self, filter: &Task, examined: &Examined) -> Result<Notices, QueryFailure> {
        let kinds = filter.plan.types(&Profile::default(), &filter.kinds);
        let mut notices = Notices::new(&filter.plan, &examined.filter, &kinds)?;
        // The filter has seen more rows of its own columns.
        let is_only_output = |name: &str| filter.plan.names().all(|other| other != name);
        let outputs = self.outputs.iter().map(|output| (output.index, output.kind));
        let of_output = self.plan.check_listed(&examined.output, outputs)?;
        notices.add(of_output.into_iter().filter(|warning| is_only_output(&warning.column)).collect());
        notices.not_json = notices.not_json.max(examined.output.not_json);
        Ok(notices)
    }

    /// The last message of a stream, if there is anything to say.
    pub fn notices_message(&self, notices: Notices) -> Option<FlightData> {
        if notices.not_json == 0 && notices.warnings.is_empty() {
            return None;
        }
        let mut mismatched = BTreeMap::<String, u64>::new();
        for (name, _, count) in notices.mismatches {
            *mismatched.entry(name).or_default() += count;
        }
        let warnings: Vec<_> = notices.warnings.iter().map(warning_json).collect();
        let metadata = json!({ "not_json": notices.not_json, "mismatched": mismatched, "warnings": warnings });
        Some(self.metadata_message(&metadata))
    }

    /// Without the column `collection`, even a small collection would look like a string.
    fn check_raw_row(&self, entry: &proto::Entry) -> Result<(), Refused> {
        let Some(descriptor) = entry.descriptor() else { return Ok(()) };
        if self.summaries != AcceptedSummaries::None && self.summaries.shows_value(&descriptor) {
            return Ok(());
        }
        let flag = if descriptor.is_stream() { "streams" } else { "collections" };
        let problem = format!(
            "key \"{}\" holds a {}, which a raw row would show as a string: add \"{flag}\": true (Python: connect with \
             {flag}=True) to read it with its type and count",
            shown(&entry.key.escape_ascii().to_string()),
            descriptor.kind
        );
        Err(Refused::WrongType { problem })
    }

    /// The batch of a page of a raw read.
    ///
    /// # Errors
    /// It has a collection or a stream that the read did not ask for.
    pub fn raw_message(&self, entries: &[proto::Entry]) -> Result<FlightData, Refused> {
        for entry in entries {
            self.check_raw_row(entry)?;
        }
        let values = entries.iter().map(|it| if entry_kind(it).is_summary() { None } else { Some(&it.value[..]) });
        let versions = entries.iter().map(|it| from_proto::version(&it.version.unwrap_or_default()).to_string());
        let expiries = entries.iter().map(|entry| entry.expires_ms.map(u64::cast_signed));
        let mut arrays: Vec<ArrayRef> = vec![
            Arc::new(BinaryArray::from_iter_values(entries.iter().map(|entry| &entry.key))),
            Arc::new(values.collect::<BinaryArray>()),
            Arc::new(StringArray::from_iter_values(versions)),
            Arc::new(expiries.collect::<TimestampMillisecondArray>().with_timezone(UTC)),
        ];
        if self.summaries != AcceptedSummaries::None {
            let kinds = entries.iter().map(|entry| Some(entry.descriptor()?.kind.name()));
            let counts = entries.iter().map(|entry| Some(entry.descriptor()?.count.cast_signed()));
            arrays.push(Arc::new(kinds.collect::<StringArray>()));
            arrays.push(Arc::new(counts.collect::<Int64Array>()));
        }
        Ok(self.message(arrays))
    }
}

/// With the members that a warning has over HTTP.
fn warning_json(warning: &Warning) -> serde_json::Value {
    json!({ "message": warning.message, "column": warning.column, "values": warning.count, "example": warning.example })
}

/// The value of a large collection is null.
fn raw_fields(has_collections: bool) -> Vec<Field> {
    let mut fields = vec![
        Field::new("key", DataType::Binary, false),
        Field::new("value", DataType::Binary, has_collections),
        Field::new("version", DataType::Utf8, false),
        Field::new("expires", DataType::Timestamp(TimeUnit::Millisecond, Some(UTC.into())), true),
    ];
    if has_collections {
        fields.push(Field::new("collection", DataType::Utf8, true));
        fields.push(Field::new("count", DataType::Int64, true));
    }
    fields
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
    /// Of all rows of the segment.
    pub profile: Profile,
}

impl Batches {
    /// `view` has one segment, and `rows` ascend.
    pub fn new(layout: Arc<Layout>, view: View, rows: Vec<usize>) -> Batches {
        let fields = layout.outputs.iter().filter(|output| output.name != KEY_COLUMN);
        let (indices, kinds): (Vec<usize>, Vec<ValueType>) =
            fields.map(|output| (output.index, output.kind.physical())).unzip();
        let chunk = view.columns(indices).chunks(&kinds).swap_remove(0);
        let profile = view.profile();
        Batches { layout, view, chunk, rows, sent: 0, profile }
    }

    pub fn is_done(&self) -> bool {
        self.sent == self.rows.len()
    }

    /// The outputs without the key, each with its column.
    fn columns(&self) -> impl Iterator<Item = (&Output, &Column)> {
        self.layout.outputs.iter().filter(|output| output.name != KEY_COLUMN).zip(self.chunk.columns())
    }

    /// Widens the type of each column, by name, to hold its documents.
    pub fn widen(&self, mut types: BTreeMap<String, DocumentType>) -> BTreeMap<String, DocumentType> {
        for (output, column) in self.columns() {
            let kind = types.entry(output.name.clone()).or_default();
            for document in self.rows.iter().filter_map(|row| text(column, *row)) {
                kind.widen(document);
            }
        }
        types
    }

    /// The next batch. Must not be called once it [is done](Batches::is_done).
    pub fn next_message(&mut self) -> Result<FlightData, QueryFailure> {
        let left = &self.rows[self.sent..];
        let rows = &left[..self.fitting(left)?];
        let mut columns = self.chunk.columns().iter();
        let mut scratch = String::new();
        let arrays = self.layout.outputs.iter().map(|output| -> ArrayRef {
            if output.name != KEY_COLUMN {
                let column = columns.next().expect("the chunk has every other column");
                return match &output.nested {
                    Some(nested) => nested.array(&rows.iter().map(|row| text(column, *row)).collect::<Vec<_>>()),
                    None => array(column, output.kind.logical, rows),
                };
            }
            let mut keys = StringBuilder::with_capacity(rows.len(), 0);
            for row in rows {
                keys.append_value(self.view.key(0, *row, &mut scratch));
            }
            Arc::new(keys.finish())
        });
        let message = self.layout.message(arrays.collect());
        self.sent += rows.len();
        Ok(message)
    }

    /// How many of `rows` make a batch. A dictionary stores a long text once, so rows cannot just be counted.
    ///
    /// # Errors
    /// A list or struct cannot hold one of them.
    fn fitting(&self, rows: &[usize]) -> Result<usize, QueryFailure> {
        let texts: Vec<_> = self.columns().filter(|(_, column)| column.kind() == ValueType::Text).collect();
        let has_keys = self.layout.outputs.len() > self.chunk.columns().len();
        let mut bytes = 0;
        let mut scratch = String::new();
        for (index, row) in rows.iter().enumerate() {
            bytes += 8 * self.layout.outputs.len();
            if has_keys {
                bytes += self.view.key(0, *row, &mut scratch).len();
            }
            for (output, column) in &texts {
                bytes += output.bytes(text(column, *row))?;
                if bytes > NESTED_ROW_BYTES_MAX && output.nested.is_some() {
                    return Err(QueryFailure::from(Refused::OverLimit {
                        field: "a row of lists and structs",
                        actual: bytes as u64,
                        limit: "nested_row_bytes_max",
                        max: NESTED_ROW_BYTES_MAX as u64,
                        fix: "declare the column of sparse objects as text, or leave out `nested`",
                    }));
                }
            }
            if bytes >= BATCH_BYTES {
                return Ok(index + 1);
            }
        }
        Ok(rows.len())
    }
}

fn text(column: &Column, row: usize) -> Option<&str> {
    let (dictionary, codes) = column.dictionary()?;
    if column.present().is_some_and(|present| !present.contains(row)) {
        return None;
    }
    Some(dictionary.get(codes.get(row) as usize))
}

fn array(column: &Column, logical: LogicalType, rows: &[usize]) -> ArrayRef {
    if !logical.is_physical() && logical != LogicalType::Json {
        let values: Vec<Value> = rows.iter().map(|row| column.get(*row)).collect();
        return arrow_array(logical, values.iter());
    }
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
