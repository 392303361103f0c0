//! Runs the commands of Flight SQL: statements through the query coordinator, and metadata from the routing table.
//!
//! **Invariant.** A keyspace is read, or named in a reply, only for a caller that may read all of it. A command
//! is admitted once, however many keyspaces it reads.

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
use futures::{StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use kvorum_analytics::query::DESCRIBED_SELECT;
use kvorum_api::{ReadAt, Refused, Retry, proto::QueryParameter, zone::LOCAL_QUORUM_LEVEL};
use kvorum_server_core::{
    access::{Caller, Need},
    error::Error,
    frontend::{Intent, Locality, RequestHeader, convert::from_proto},
    services::query::{
        Queries, QueryFailure, Replies, Reservation, SqlRequest,
        coordinator::AggregateResult,
        isolation::Scope,
        parse::{self, Target},
        select, send,
        shard::ShardRunner,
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
        let per_shard = header_text(metadata, "kvorum-per-shard")?.map(str::parse::<bool>);
        let locality = Locality { is_local_quorum: level == Some(LOCAL_QUORUM_LEVEL), ..rpc::locality(metadata)? };
        let template = SqlRequest {
            header: RequestHeader { timeout: rpc::timeout(metadata)?, locality, ..RequestHeader::default() },
            level: from_proto::read_level(level.map(command::level).transpose()?)?,
            at: at.map_err(|error| malformed("kvorum-at", format!("is {error}")))?,
            schema: header_text(metadata, "kvorum-schema")?.unwrap_or_default().to_owned(),
            per_shard: per_shard.transpose().map_err(|_| malformed("kvorum-per-shard", "must be true or false"))?
                == Some(true),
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
            Command::Tables(filter) if filter.includes_columns => return self.tables_with_columns(&filter, purpose),
            Command::Tables(filter) => catalog::tables(self.table_names(&filter)?, None),
            Command::Catalogs => catalog::catalogs(),
            Command::Schemas(filter) => catalog::schemas(&filter),
            Command::TableTypes => catalog::table_types(),
            Command::ServerInfo(filter) => catalog::server_info(&filter.codes),
        };
        Ok(stream::iter(messages_of(&batch, purpose)).map(Ok).boxed())
    }

    async fn statement(&self, handle: Handle, purpose: Purpose) -> Result<Replies<FlightData>, Error> {
        // Only the text names the keyspace, so the grant is checked after the admission.
        let pass = self.queries.admit(&self.caller, QUERY_NAME, None)?;
        let mut request = SqlRequest { statement: handle.sql, ..self.template.clone() };
        for json in handle.parameters {
            request.parameters.push(QueryParameter { name: String::new(), json });
        }
        let pool = self.queries.runner.pool();
        let now = self.queries.frontend.node.stamp();
        let job = move || (parse::target(&request.statement, &request.parameters, now), request);
        let (target, request) = pool.run(job).await;
        let target = target?;
        if let Target::Keyspace(keyspace) = &target {
            pass.authorize(&self.caller.authorizer()?, Intent::Stream(Need::read(keyspace, &[])))?;
        }
        Ok(self.queries.start_admitted(pass, QUERY_NAME, self.template.header.timeout, move |queries, sender| {
            Box::pin(send_result(queries, target, request, purpose, sender))
        }))
    }

    /// The columns are those that `DESCRIBE` lists.
    fn tables_with_columns(&self, filter: &TableFilter, purpose: Purpose) -> Result<Replies<FlightData>, Error> {
        let pass = self.queries.admit(&self.caller, QUERY_NAME, None)?;
        let names = if purpose == Purpose::Rows { self.table_names(filter)? } else { Vec::new() };
        let authorizer = self.caller.authorizer()?;
        for name in &names {
            pass.authorize(&authorizer, Intent::Subscription(Need::read(name, &[])))?;
        }
        let sample = SqlRequest { statement: DESCRIBED_SELECT.to_owned(), ..self.template.clone() };
        Ok(self.queries.start_admitted(pass, QUERY_NAME, self.template.header.timeout, move |queries, sender| {
            Box::pin(send_tables(queries, names, sample, purpose, sender))
        }))
    }

    fn table_names(&self, filter: &TableFilter) -> Result<Vec<String>, Error> {
        let authorizer = self.caller.authorizer()?;
        let table = self.queries.frontend.router.table();
        let all = table.keyspaces().map(|keyspace| keyspace.row.name.clone()).collect();
        let mut names = catalog::select_tables(filter, all);
        names.retain(|name| authorizer.allows(Need::read(name, &[])));
        Ok(names)
    }
}

fn messages_of(batch: &RecordBatch, purpose: Purpose) -> Vec<FlightData> {
    let mut messages = vec![ipc::schema_message(batch.schema_ref())];
    if purpose == Purpose::Rows {
        messages.push(ipc::batch_message(batch));
    }
    messages
}

async fn send_tables(
    queries: Arc<Queries>,
    names: Vec<String>,
    sample: SqlRequest,
    purpose: Purpose,
    sender: Sender<FlightData>,
) -> Result<(), QueryFailure> {
    let mut schemas = Vec::new();
    let mut memory = queries.runner.memory().reservation();
    let mut bytes = 0;
    for name in &names {
        let schema = match Box::pin(evaluate(queries.clone(), Target::Keyspace(name.clone()), sample.clone())).await {
            Ok((result, _)) => result.schema,
            // A keyspace that cannot be queried, or was just dropped, must not hide the others.
            Err(failure) if Error::from(failure.clone()).retry() == Retry::Never => {
                let mut schema = Schema::empty();
                schema.metadata.insert(WARNINGS_KEY.to_owned(), serde_json::json!([failure.to_string()]).to_string());
                schema
            }
            Err(failure) => return Err(failure),
        };
        let encoded = ipc::schema_bytes(&ipc::schema_message(&schema));
        bytes += encoded.len();
        queries.runner.reserve(&mut memory, bytes)?;
        schemas.push(encoded);
    }
    let messages = messages_of(&catalog::tables(names, Some(schemas)), purpose);
    for message in messages {
        send(&sender, message).await;
    }
    Ok(())
}

async fn send_result(
    queries: Arc<Queries>,
    target: Target,
    request: SqlRequest,
    purpose: Purpose,
    sender: Sender<FlightData>,
) -> Result<(), QueryFailure> {
    let (mut result, _memory) = Box::pin(evaluate(queries.clone(), target, request)).await?;
    send(&sender, ipc::schema_message(&result.schema)).await;
    if purpose == Purpose::Schema {
        return Ok(());
    }
    loop {
        let message;
        (message, result) = queries.runner.pool().run(move || (result.next(), result)).await;
        match message {
            Some(message) => send(&sender, message).await,
            None => break,
        }
    }
    // One row can be the whole result, so it stays accounted for until the connection has taken the last message.
    let _ = sender.reserve_many(sender.max_capacity()).await;
    Ok(())
}

async fn evaluate(
    queries: Arc<Queries>,
    target: Target,
    mut request: SqlRequest,
) -> Result<(ArrowResult, Reservation), QueryFailure> {
    let (selected, scope) = match target {
        Target::Keyspace(keyspace) => {
            request.header.keyspace = keyspace;
            select(queries.clone(), request).await?
        }
        Target::Constant(rows) => (AggregateResult::constant(&queries.runner, rows), Scope::Whole),
    };
    let runner = queries.runner.clone();
    queries.runner.pool().run(move || encode(&runner, selected, scope)).await
}

fn encode(
    runner: &ShardRunner,
    selected: AggregateResult,
    scope: Scope,
) -> Result<(ArrowResult, Reservation), QueryFailure> {
    let warnings = selected.notices.warnings.iter().map(ToString::to_string).collect();
    let mut memory = runner.memory().reservation();
    let reserve = |bytes| runner.reserve(&mut memory, bytes);
    let result = ArrowResult::new(&selected.answer, warnings, scope_json(scope), reserve)?;
    // Frees the reservation of the rows too.
    drop(selected);
    runner.reserve(&mut memory, result.memory_bytes())?;
    Ok((result, memory))
}
