//! One connection of the PostgreSQL sink. Each statement commits by itself, so a dropped call leaves nothing open.

use super::{
    Rows,
    statements::{COLUMNS, Column, Statements, check, quote_table},
};
use crate::{SinkError, Source, error::UNTRUSTED};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_postgres::{
    Client, Config, Error,
    error::SqlState,
    types::{ToSql, Type},
};
use tokio_postgres_rustls::MakeRustlsConnect;

type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

pub struct Connection {
    client: Client,
    statements: Statements,
    /// Moves the bytes. Dropping it closes the socket.
    _driver: JoinSet<()>,
}

impl Connection {
    /// Connects, checks the table, and creates the table of runs if it is missing.
    pub async fn open(
        config: &Config,
        tls: MakeRustlsConnect,
        table: &str,
        timeout: Duration,
    ) -> Result<Self, SinkError> {
        let (client, connection) = config.connect(tls).await.map_err(connect_failure)?;
        let mut driver = JoinSet::new();
        // The client's calls report the connection's errors.
        driver.spawn(async move { drop(connection.await) });
        // The cluster forgets what it has delivered, so a commit must be durable.
        let settings = format!(
            "SET statement_timeout = {}; SELECT set_config('synchronous_commit', 'on', false) \
             WHERE current_setting('synchronous_commit') = 'off'",
            timeout.as_millis()
        );
        client.batch_execute(&settings).await.map_err(failure)?;

        let statements = Statements::new(table, &columns_of(&client, &quote_table(table)).await?)?;
        // Even with IF NOT EXISTS, creating needs a right that the user may lack.
        let exists = "SELECT true WHERE to_regclass($1) IS NOT NULL";
        if client.query_typed(exists, &[(&statements.runs, Type::TEXT)]).await.map_err(failure)?.is_empty() {
            // The lock keeps two connections from creating it at once. Its number is "kvorum" in ASCII.
            let create = format!("SELECT pg_advisory_xact_lock(118156420085101); {}", statements.create_runs);
            if let Err(error) = client.batch_execute(&create).await {
                return Err(SinkError::Failed(format!("{}: run {}", failure(error), statements.create_runs)));
            }
        }
        Ok(Connection { client, statements, _driver: driver })
    }

    pub fn is_open(&self) -> bool {
        !self.client.is_closed()
    }

    pub async fn upsert(&self, source: &Source, rows: &Rows<'_>) -> Result<(), SinkError> {
        if self.try_upsert(source, rows).await? {
            return Ok(());
        }
        self.claim(source).await?;
        if self.try_upsert(source, rows).await? {
            return Ok(());
        }
        Err(SinkError::Failed(format!("the table's row in {} changed during the batch", self.statements.runs)))
    }

    /// Returns `false`, and writes nothing, unless the run is the table's current one.
    async fn try_upsert(&self, source: &Source, rows: &Rows<'_>) -> Result<bool, SinkError> {
        let run = source.run.cast_signed();
        let parameters: [Parameter<'_>; 6] = [
            (&self.statements.name, Type::TEXT),
            (&source.consumer, Type::TEXT),
            (&run, Type::INT8),
            (&rows.keys, Type::BYTEA_ARRAY),
            (&rows.values, Type::BYTEA_ARRAY),
            (&rows.versions, Type::BYTEA_ARRAY),
        ];
        let error = match self.client.query_typed(&self.statements.upsert, &parameters).await {
            Ok(current) => return Ok(!current.is_empty()),
            Err(error) => error,
        };
        // The table may have been altered so that it takes no event at all.
        if error.code() == Some(&SqlState::NOT_NULL_VIOLATION) {
            let table = &self.statements.table;
            check(table, &columns_of(&self.client, table).await?).map_err(SinkError::Failed)?;
        }
        Err(rejection(&error).unwrap_or_else(|| failure(error)))
    }

    /// Makes the run the table's current one. Returns the key after which its sweep goes on, unless that has ended.
    async fn claim(&self, source: &Source) -> Result<Option<String>, SinkError> {
        let Statements { name, runs, insert_run, raise_run, select_run, .. } = &self.statements;
        let run = source.run.cast_signed();
        let parameters: [Parameter<'_>; 3] = [(name, Type::TEXT), (&source.consumer, Type::TEXT), (&run, Type::INT8)];
        self.client.execute_typed(insert_run, &parameters).await.map_err(failure)?;
        self.client.execute_typed(raise_run, &parameters).await.map_err(failure)?;
        let row = self.client.query_typed_one(select_run, &parameters[..1]).await.map_err(failure)?;
        let consumer: String = row.try_get(0).map_err(failure)?;
        let current: i64 = row.try_get(1).map_err(failure)?;
        if consumer != source.consumer {
            return Err(SinkError::Failed(format!(
                "table {name} belongs to consumer {consumer}: use another table, or drop that consumer and delete the \
                 table's row from {runs}"
            )));
        }
        if current != run {
            return Err(SinkError::Failed(format!(
                "table {name} is at run {current}, and takes nothing of run {run}: unless another cluster writes it \
                 now, run `kvctl consumer reset {consumer} --from initial`"
            )));
        }
        row.try_get(2).map_err(failure)
    }

    /// Marks the rows deleted that the run's scan has not written.
    pub async fn delete_older_runs(&self, source: &Source) -> Result<(), SinkError> {
        let Statements { name, sweep, save_sweep, .. } = &self.statements;
        let run = source.run.cast_signed();
        // The scan of an empty keyspace has sent no batch, so older runs could still write.
        let mut position = self.claim(source).await?;
        while let Some(after) = position {
            let page: [Parameter<'_>; 2] = [(&run, Type::INT8), (&after, Type::TEXT)];
            position = match self.client.query_typed_opt(sweep, &page).await.map_err(failure)? {
                Some(last) => last.try_get(0).map_err(failure)?,
                None => None,
            };
            let progress: [Parameter<'_>; 4] =
                [(name, Type::TEXT), (&source.consumer, Type::TEXT), (&run, Type::INT8), (&position, Type::TEXT)];
            self.client.execute_typed(save_sweep, &progress).await.map_err(failure)?;
        }
        Ok(())
    }
}

async fn columns_of(client: &Client, quoted_table: &str) -> Result<Vec<Column>, SinkError> {
    let mut columns = Vec::new();
    for row in client.query_typed(COLUMNS, &[(&quoted_table, Type::TEXT)]).await.map_err(failure)? {
        columns.push(Column {
            name: row.get(0),
            sql_type: row.get(1),
            is_required: row.get(2),
            is_not_null: row.get(3),
            is_unique: row.get(4),
            schema: row.get(5),
        });
    }
    Ok(columns)
}

/// The error of a bad value, a constraint, a size limit or a trigger. Those who see it may not read the keyspace, so it
/// leaves out what could quote a value.
fn rejection(error: &Error) -> Option<SinkError> {
    let error = error.as_db_error()?;
    let code = error.code().code();
    let reason = match code.get(..2)? {
        "22" if code == "22021" => "the key or the value is not UTF-8, or contains NUL".to_owned(),
        "22" => without_quotation(error.message()),
        "23" | "54" => error.message().to_owned(),
        "P0" => "a function raised an exception, which the server's log shows".to_owned(),
        _ => return None,
    };
    Some(SinkError::Rejected(format!("PostgreSQL: {reason} (SQLSTATE {code})")))
}

fn without_quotation(message: &str) -> String {
    match (message.find('"'), message.rfind('"')) {
        (Some(first), Some(last)) => format!("{}\"...{}", &message[..first], &message[last..]),
        _ => message.to_owned(),
    }
}

/// Without the server's DETAIL, which repeats the row.
fn failure(error: Error) -> SinkError {
    match error.as_db_error() {
        Some(error) => SinkError::Failed(format!("PostgreSQL: {} (SQLSTATE {})", error.message(), error.code().code())),
        None => SinkError::caused("PostgreSQL", &error),
    }
}

fn connect_failure(error: Error) -> SinkError {
    let message = failure(error).to_string();
    if message.contains(UNTRUSTED) {
        return SinkError::Failed(format!("{message}, or add sslmode=disable to the url"));
    }
    SinkError::Failed(message)
}
