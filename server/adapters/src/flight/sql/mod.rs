//! # Flight SQL, read-only: statements, prepared statements and tables
//!
//! ```text
//!   DoAction ──────▶ a handle, which is the statement's text
//!   DoPut ─────────▶ a new handle, which also has the parameters
//!   GetFlightInfo ─▶ one ticket, which is the command itself
//!   DoGet ─────────▶ execute ─▶ query coordinator ─▶ result
//!                           └─▶ catalog
//! ```
//!
//! The types of a result depend on its rows, and ADBC refuses a stream that differs from an announced schema. So none
//! is announced, and a statement is first looked at by `DoGet`.
//!
//! **Invariant.** A node keeps nothing between calls. Handles and tickets work on every node, and grant nothing.

mod catalog;
mod execute;
mod messages;
mod result;

pub use execute::Execution;

use super::{
    COMMAND_BYTES_MAX,
    command::{malformed, shown},
    decode::{DecodeError, Parameters},
    proto::{Action, FlightData, FlightDescriptor, FlightEndpoint, FlightInfo, Opaque},
    put::next_message,
};
use bytes::Bytes;
use kvorum_api::Refused;
use kvorum_server_core::{error::Error, services::query::Queries};
use messages::{Envelope, Handle, InfoFilter, PreparedStatement, StatementText, TableFilter};
use prost::Message;
use tonic::{Code, Streaming};

/// Leaves room for the envelopes of a descriptor or a ticket.
const STATEMENT_BYTES_MAX: usize = COMMAND_BYTES_MAX - 1_024;

/// What a descriptor or a ticket asks for.
pub enum Command {
    Statement(Handle),
    Catalogs,
    Schemas(TableFilter),
    Tables(TableFilter),
    TableTypes,
    ServerInfo(InfoFilter),
}

impl Command {
    /// `None` if the bytes are not Flight SQL.
    pub fn parse(bytes: &Bytes) -> Result<Option<Command>, Error> {
        let Some(envelope) = Envelope::parse(bytes) else { return Ok(None) };
        Ok(Some(match envelope.name() {
            "CommandStatementQuery" => Command::Statement(unbound(&envelope)?),
            "CommandPreparedStatementQuery" => {
                Command::Statement(unpack::<PreparedStatement>(&envelope)?.handle.unwrap_or_default())
            }
            "CommandGetCatalogs" => Command::Catalogs,
            "CommandGetDbSchemas" => Command::Schemas(unpack(&envelope)?),
            "CommandGetTables" => Command::Tables(unpack(&envelope)?),
            "CommandGetTableTypes" => Command::TableTypes,
            "CommandGetSqlInfo" => Command::ServerInfo(unpack(&envelope)?),
            name => return Err(unsupported("command", name)),
        }))
    }
}

/// Drivers go on without an optional call only if it has this code.
fn unsupported(field: &'static str, name: &str) -> Error {
    let problem = format!(
        "`{}` is not supported: Flight SQL is read-only here, and serves SELECT and the list of tables. To store \
         rows, use `kvctl import`, or `load` of the Python package",
        shown(name)
    );
    Error::from(malformed(field, problem)).with_code(Code::Unimplemented)
}

fn check_size(bytes: usize) -> Result<(), Refused> {
    if bytes <= STATEMENT_BYTES_MAX {
        return Ok(());
    }
    Err(Refused::OverLimit {
        field: "the statement with its parameters",
        actual: bytes as u64,
        limit: "statement_bytes_max",
        max: STATEMENT_BYTES_MAX as u64,
        fix: "split it into several queries",
    })
}

fn unpack<T: Message + Default>(envelope: &Envelope) -> Result<T, Refused> {
    check_size(envelope.value.len())?;
    T::decode(envelope.value.clone()).map_err(|_| not_flight_sql())
}

fn not_flight_sql() -> Refused {
    malformed("command", "is not valid Flight SQL, or has another server's handle: prepare the statement again")
}

fn unbound(envelope: &Envelope) -> Result<Handle, Refused> {
    Ok(Handle { sql: unpack::<StatementText>(envelope)?.sql, parameters: Vec::new() })
}

/// The reply of `GetFlightInfo`. Without a location the client keeps its connection, which may lead through a proxy.
pub fn flight_info(descriptor: FlightDescriptor) -> FlightInfo {
    let ticket = Some(Opaque { bytes: descriptor.cmd.clone() });
    let endpoints = vec![FlightEndpoint { ticket, locations: Vec::new() }];
    FlightInfo { descriptor: Some(descriptor), endpoints, total_records: -1, total_bytes: -1, ..Default::default() }
}

/// The reply of `DoAction`, if it has one.
pub fn act(action: &Action) -> Result<Option<Opaque>, Error> {
    match action.name.as_str() {
        "CreatePreparedStatement" => {
            let envelope = Envelope::parse(&action.body).ok_or_else(not_flight_sql)?;
            let prepared = PreparedStatement { handle: Some(unbound(&envelope)?), is_update: Some(false) };
            Ok(Some(Opaque { bytes: Envelope::pack("ActionCreatePreparedStatementResult", &prepared) }))
        }
        "ClosePreparedStatement" => Ok(None),
        name => Err(unsupported("action", name)),
    }
}

/// The reply of `DoPut`: a handle in which the uploaded row replaces any earlier parameters.
pub async fn bind(
    queries: &Queries,
    command: Command,
    mut first: FlightData,
    mut messages: Streaming<FlightData>,
) -> Result<Bytes, Refused> {
    let Command::Statement(Handle { sql, .. }) = command else {
        return Err(malformed("command", "takes no parameters: send it to GetFlightInfo"));
    };
    if first.header.is_empty() {
        first = next_message(&queries.frontend, &mut messages).await?.unwrap_or_default();
    }
    let undecodable = |error: DecodeError| malformed("the batch of parameters", error.to_string());
    let mut parameters = Parameters::new(&first.header, STATEMENT_BYTES_MAX).map_err(undecodable)?;
    while let Some(message) = next_message(&queries.frontend, &mut messages).await? {
        if !message.header.is_empty() {
            let job = move || parameters.with_batch(&message.header, &message.body);
            parameters = queries.runner.pool().run(job).await.map_err(undecodable)?;
        }
    }
    let bound = PreparedStatement { handle: Some(Handle { sql, parameters: parameters.values }), is_update: None };
    check_size(bound.encoded_len())?;
    // Unlike the results of actions, this one has no envelope.
    Ok(bound.encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_left_to_plain_flight() {
        // A newline is also the tag of an envelope's first field.
        for text in ["", r#"{"keyspace": "demo"}"#, "\n\t{\"a\": 12}"] {
            assert!(Command::parse(&Bytes::from(text)).unwrap().is_none(), "{text}");
        }
    }

    /// During a rolling upgrade, a handle may come from another release.
    #[test]
    fn handle_keeps_its_bytes() {
        let command = Opaque { bytes: Bytes::from_static(b"\x0a\x08SELECT ?\x12\x017") };
        let parsed = Command::parse(&Envelope::pack("CommandPreparedStatementQuery", &command));
        let Ok(Some(Command::Statement(handle))) = parsed else { panic!("no statement") };
        assert_eq!(handle.sql, "SELECT ?");
        assert_eq!(handle.parameters, ["7"]);
    }
}
