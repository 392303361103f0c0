//! Runs the commands of Flight SQL: statements through the query coordinator, and metadata from the routing table.
//!
//! **Invariant.** A keyspace is read, or named in a reply, only for a caller that may read all of it.

use super::{
    Command, catalog,
    messages::{Handle, TableFilter},
    result::{ArrowResult, WARNINGS_KEY},
};
use crate::{
    flight::{
        command::{self, malformed, scope_json},
        ipc,
        plan::Purpose,
        proto::FlightData,
    },
    rpc,
};
use arrow_array::RecordBatch;
use arrow_schema::Schema;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use kvorum_api::{ReadAt, Refused, Retry, proto::QueryParameter, zone::LOCAL_QUORUM_LEVEL};
use kvorum_server_core::{
    access::{Caller, Need},
    error::Error,
    frontend::{Locality, RequestHeader, convert::from_proto},
    services::query::{
        Queries, QueryCall, QueryFailure, Replies, STAR_SAMPLE, SqlRequest,
        isolation::Scope,
        parse::{self, Target},
        select, send,
    },
};
use std::sync::Arc;
use tokio::sync::mpsc::Sender;
use tonic::metadata::MetadataMap;

/// The label in metrics.
const QUERY_NAME: &str = "flight_sql";

/// One `DoGet`, or one `GetSchema`.
pub struct Execution {
    queries: Arc<Queries>,
    caller: Arc<Caller>,
    /// What the call's headers ask for; without a keyspace or a statement.
    template: SqlRequest,
}

fn header_text<'a>(metadata: &'a MetadataMap, name: &'static str) -> Result<Option<&'a str>, Refused> {
    match metadata.get(name) {
        Some(value) => value.to_str().map(Some).map_err(|_| malformed(name, "must be printable ASCII")),
        None => Ok(None),
    }
}

impl Execution {
    pub fn new(queries: Arc<Queries>, caller: Arc<Caller>, metadata: &MetadataMap) -> Result<Execution, Error> {
        let level = header_text(metadata, "kvorum-level")?;
        let at = header_text(metadata, "kvorum-at")?.map(str::parse::<ReadAt>).transpose();
        let locality = Locality { is_local_quorum: level == Some(LOCAL_QUORUM_LEVEL), ..rpc::locality(metadata)? };
        let template = SqlRequest {
            header: RequestHeader { timeout: rpc::timeout(metadata)?, locality, ..RequestHeader::default() },
            level: from_proto::read_level(level.map(command::level).transpose()?)?,
            at: at.map_err(|error| malformed("kvorum-at", format!("is {error}")))?,
            schema: header_text(metadata, "kvorum-schema")?.unwrap_or_default().to_owned(),
            ..SqlRequest::default()
        };
        Ok(Execution { queries, caller, template })
    }

    /// The schema, and for [`Purpose::Rows`] the batches.
    pub fn run(self, command: Command, purpose: Purpose) -> Replies<FlightData> {
        let started: BoxFuture<'static, Result<Replies<FlightData>, Error>> = Box::pin(self.start(command, purpose));
        stream::once(started).try_flatten().boxed()
    }

    async fn start(self, command: Command, purpose: Purpose) -> Result<Replies<FlightData>, Error> {
        let batch = match command {
            Command::Statement(handle) => return self.statement(handle, purpose).await,
            Command::Tables(filter) => self.tables(filter).await?,
            Command::Catalogs => catalog::catalogs(),
            Command::Schemas(filter) => catalog::schemas(&filter),
            Command::TableTypes => catalog::table_types(),
            Command::ServerInfo(filter) => catalog::server_info(&filter.codes),
        };
        Ok(replies_of(batch.schema_ref(), [ipc::batch_message(&batch)], purpose))
    }

    async fn statement(&self, handle: Handle, purpose: Purpose) -> Result<Replies<FlightData>, Error> {
        // Only the text names the keyspace, so it is parsed in a slot that authorizes nothing.
        let parsing = self.queries.admit(&self.caller, QUERY_NAME, None)?;
        let mut request = SqlRequest { statement: handle.sql, ..self.template.clone() };
        for json in handle.parameters {
            request.parameters.push(QueryParameter { name: String::new(), json });
        }
        let pool = self.queries.runner.pool();
        let now = self.queries.frontend.node.stamp();
        let job = move || (parse::target(&request.statement, &request.parameters, now), request);
        let (target, request) = pool.run(job).await;
        match target? {
            Target::Keyspace(keyspace) => {
                drop(parsing);
                self.query(&keyspace, request, purpose)
            }
            Target::Constant(rows) => {
                let warnings = rows.warnings().iter().map(ToString::to_string).collect();
                let result = pool.run(move || ArrowResult::new(&rows, warnings, scope_json(Scope::Whole))).await?;
                let schema = result.schema.clone();
                Ok(replies_of(&schema, result, purpose))
            }
        }
    }

    fn query(&self, keyspace: &str, mut request: SqlRequest, purpose: Purpose) -> Result<Replies<FlightData>, Error> {
        request.header.keyspace = keyspace.to_owned();
        let timeout = request.header.timeout;
        let call = QueryCall { caller: &self.caller, name: QUERY_NAME, need: Need::read(keyspace, &[]), timeout };
        self.queries.start(call, move |queries, sender| Box::pin(send_result(queries, request, purpose, sender)))
    }

    async fn tables(&self, filter: TableFilter) -> Result<RecordBatch, Error> {
        let names = self.table_names(&filter)?;
        if !filter.includes_columns {
            return Ok(catalog::tables(names, None));
        }
        let mut schemas = Vec::new();
        for name in &names {
            schemas.push(self.table_schema(name).await?);
        }
        Ok(catalog::tables(names, Some(schemas)))
    }

    fn table_names(&self, filter: &TableFilter) -> Result<Vec<String>, Error> {
        let authorizer = self.caller.authorizer()?;
        let table = self.queries.frontend.router.table();
        let all = table.keyspaces().map(|keyspace| keyspace.row.name.clone()).collect();
        let mut names = catalog::select_tables(filter, all);
        names.retain(|name| authorizer.allows(Need::read(name, &[])));
        Ok(names)
    }

    /// The columns that `DESCRIBE` lists.
    async fn table_schema(&self, keyspace: &str) -> Result<Bytes, Error> {
        let request = SqlRequest { statement: STAR_SAMPLE.to_owned(), ..self.template.clone() };
        let mut replies = self.query(keyspace, request, Purpose::Schema)?;
        let mut message = FlightData::default();
        while let Some(reply) = replies.next().await {
            message = match reply {
                Ok(schema) => schema,
                // A keyspace that cannot be queried, or was just dropped, must not hide the others.
                Err(error) if error.retry() == Retry::Never => {
                    let mut schema = Schema::empty();
                    schema.metadata.insert(WARNINGS_KEY.to_owned(), serde_json::json!([error.message()]).to_string());
                    ipc::schema_message(&schema)
                }
                Err(error) => return Err(error),
            };
        }
        Ok(ipc::schema_bytes(&message))
    }
}

/// The stream of a small result.
fn replies_of(schema: &Schema, batches: impl IntoIterator<Item = FlightData>, purpose: Purpose) -> Replies<FlightData> {
    let mut messages = vec![ipc::schema_message(schema)];
    if purpose == Purpose::Rows {
        messages.extend(batches);
    }
    stream::iter(messages).map(Ok).boxed()
}

async fn send_result(
    queries: Arc<Queries>,
    request: SqlRequest,
    purpose: Purpose,
    sender: Sender<FlightData>,
) -> Result<(), QueryFailure> {
    let (selected, scope) = select(queries.clone(), request).await?;
    let runner = &queries.runner;
    // A data frame shows no warning, so an estimate would pass for the exact value.
    if let Some(aggregate) = selected.estimates.first() {
        let max = runner.config().memory_max;
        let message = format!(
            "`{}` needs more memory than query.memory_max ({max} bytes): use approx_count_distinct or \
             approx_quantile, or raise the limit",
            command::shown(aggregate)
        );
        return Err(QueryFailure::Limit { message, limit: "query.memory_max".to_owned(), max: Some(max) });
    }
    let encode = move || {
        let warnings = selected.notices.warnings.iter().map(ToString::to_string).collect();
        let result = ArrowResult::new(&selected.answer, warnings, scope_json(scope));
        // With its reservation, which that of the arrays replaces.
        drop(selected);
        result
    };
    let mut result = runner.pool().run(encode).await?;
    let _memory = runner.reservation(result.memory_bytes())?;
    send(&sender, ipc::schema_message(&result.schema)).await;
    if purpose == Purpose::Schema {
        return Ok(());
    }
    loop {
        let message;
        (message, result) = runner.pool().run(move || (result.next(), result)).await;
        match message {
            Some(message) => send(&sender, message).await,
            None => return Ok(()),
        }
    }
}
