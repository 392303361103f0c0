//! Just enough of an Arrow Flight client to read a keyspace part by part, as a data frame library does, or by a
//! statement of Flight SQL.

use super::{Failure, Rows, View, number_of};
use crate::workload::{CallError, txn::text};
use arrow_array::{RecordBatch, cast::AsArray as _, types::Int64Type};
use arrow_ipc::reader::StreamReader;
use futures::TryStreamExt as _;
use kvorum_api::{
    Effect,
    proto::{ListSnapshotsRequest, snapshots_client::SnapshotsClient},
};
use prost::Message;
use std::fmt::Display;
use tonic::{Code, Request, Status, client::Grpc, codegen::http::uri::PathAndQuery, transport::Channel};
use tonic_prost::ProstCodec;

const GET_FLIGHT_INFO: &str = "/arrow.flight.protocol.FlightService/GetFlightInfo";
const DO_GET: &str = "/arrow.flight.protocol.FlightService/DoGet";
const STATEMENT_TYPE: &str = "type.googleapis.com/arrow.flight.protocol.sql.CommandStatementQuery";

/// The kind of a descriptor that has a command.
const COMMAND: i32 = 2;

/// Precedes each message of an IPC stream.
const CONTINUATION: [u8; 4] = [0xff; 4];

#[derive(Clone, Message)]
struct Descriptor {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(string, tag = "2")]
    command: String,
}

#[derive(Clone, Message)]
struct Info {
    #[prost(message, repeated, tag = "3")]
    endpoints: Vec<Endpoint>,
}

#[derive(Clone, Message)]
struct Endpoint {
    #[prost(message, optional, tag = "1")]
    ticket: Option<Ticket>,
}

#[derive(Clone, Message)]
struct Ticket {
    #[prost(string, tag = "1")]
    text: String,
}

#[derive(Clone, Message)]
struct StatementTicket {
    #[prost(message, optional, tag = "1")]
    command: Option<Envelope>,
}

/// A `google.protobuf.Any`.
#[derive(Clone, Message)]
struct Envelope {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(message, optional, tag = "2")]
    value: Option<Statement>,
}

#[derive(Clone, Message)]
struct Statement {
    #[prost(string, tag = "1")]
    sql: String,
}

#[derive(Clone, Message)]
struct Data {
    #[prost(bytes = "vec", tag = "2")]
    header: Vec<u8>,
    #[prost(string, tag = "3")]
    metadata: String,
    #[prost(bytes = "vec", tag = "1000")]
    body: Vec<u8>,
}

fn error(reason: impl Display) -> Failure {
    Failure::Error(CallError { reason: reason.to_string(), effect: Effect::None })
}

fn failure(status: Status) -> Failure {
    let why = status.message().to_owned();
    match status.code() {
        Code::NotFound | Code::OutOfRange if !super::cluster::is_of_own_snapshot(&why) => Failure::Refused(why),
        _ => error(status),
    }
}

/// Both methods take one message, and a single reply is a stream on the wire.
async fn call<In: Message + 'static, Out: Message + Default + 'static>(
    channel: &Channel,
    method: &'static str,
    request: Request<In>,
) -> Result<Vec<Out>, Failure> {
    let mut client = Grpc::new(channel.clone());
    client.ready().await.map_err(error)?;
    let path = PathAndQuery::from_static(method);
    let replies = client.server_streaming(request, path, ProstCodec::default()).await;
    replies.map_err(failure)?.into_inner().try_collect().await.map_err(failure)
}

/// Reads what `command` names: raw rows, or the columns `_key` and `_value`.
pub(super) async fn read(channel: &Channel, command: serde_json::Value) -> Result<View, Failure> {
    let descriptor = Descriptor { kind: COMMAND, command: command.to_string() };
    let infos: Vec<Info> = call(channel, GET_FLIGHT_INFO, Request::new(descriptor)).await?;
    let mut rows = Rows::new();
    for ticket in infos.into_iter().flat_map(|info| info.endpoints).filter_map(|endpoint| endpoint.ticket) {
        let messages: Vec<Data> = call(channel, DO_GET, Request::new(ticket)).await?;
        for message in &messages {
            let metadata: serde_json::Value = serde_json::from_str(&message.metadata).unwrap_or_default();
            if metadata["scope"]["across_shards"] == false {
                return Err(Failure::PerShard(metadata["scope"].to_string()));
            }
        }
        for batch in StreamReader::try_new(&ipc_stream(messages)[..], None).map_err(error)? {
            add_rows(&batch.map_err(error)?, &mut rows).ok_or_else(|| error("a batch has other columns"))?;
        }
    }
    // A node from before snapshots reads shard by shard and has no way to say so.
    let listed = SnapshotsClient::new(channel.clone()).list_snapshots(ListSnapshotsRequest::default()).await;
    listed.map_err(failure)?;
    Ok(View::new(rows, None))
}

/// Runs a statement that gives keys and numbers. Its ticket is the command itself, so one call is enough.
pub(super) async fn select(channel: &Channel, sql: String, at: Option<String>) -> Result<View, Failure> {
    let command = Some(Envelope { type_url: STATEMENT_TYPE.to_owned(), value: Some(Statement { sql }) });
    let mut request = Request::new(StatementTicket { command });
    if let Some(at) = at {
        request.metadata_mut().insert("kvorum-at", at.parse().map_err(|_| error("the moment is not ASCII"))?);
    }
    let stream = ipc_stream(call(channel, DO_GET, request).await?);
    let reader = StreamReader::try_new(&stream[..], None).map_err(error)?;
    let schema = reader.schema();
    let scope = schema.metadata().get("kvorum.scope").ok_or_else(|| error("the schema has no scope"))?;
    let scope: serde_json::Value = serde_json::from_str(scope).map_err(error)?;
    if scope["across_shards"] == false {
        return Err(Failure::PerShard(scope.to_string()));
    }
    let mut rows = Rows::new();
    for batch in reader {
        add_rows(&batch.map_err(error)?, &mut rows).ok_or_else(|| error("a batch has other columns"))?;
    }
    Ok(View::new(rows, scope["snapshot"].as_str().and_then(|id| id.parse().ok())))
}

fn ipc_stream(messages: Vec<Data>) -> Vec<u8> {
    let mut stream = Vec::new();
    for Data { mut header, body, .. } in messages {
        header.resize(header.len().next_multiple_of(8), 0);
        stream.extend(CONTINUATION);
        stream.extend((header.len() as u32).to_le_bytes());
        stream.extend(header);
        stream.extend(body);
    }
    stream
}

fn add_rows(batch: &RecordBatch, rows: &mut Rows) -> Option<()> {
    let [keys, values, ..] = batch.columns() else { return None };
    for row in 0..batch.num_rows() {
        match keys.as_binary_opt::<i32>() {
            Some(keys) => rows.insert(text(keys.value(row)), number_of(values.as_binary_opt::<i32>()?.value(row))),
            None => {
                let key = keys.as_string_opt::<i32>()?.value(row);
                rows.insert(key.to_owned(), values.as_primitive_opt::<Int64Type>()?.value(row))
            }
        };
    }
    Some(())
}
