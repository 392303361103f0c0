//! A connection to PostgreSQL that keeps no state between transactions, as a pooler in transaction mode requires.

use super::error::connect_failure;
use crate::SinkError;
use futures::future::join3;
use std::{future::poll_fn, time::Duration};
use tokio::task::JoinSet;
use tokio_postgres::{
    Client, Config, Error, Row,
    types::{ToSql, Type},
};
use tokio_postgres_rustls::MakeRustlsConnect;

pub type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// What a statement runs in. Either way a failed statement leaves no trace.
#[derive(Clone, Copy)]
pub enum Scope {
    /// A transaction of its own.
    Transaction,
    /// A savepoint in the transaction of [`Session::begin`].
    Savepoint,
}

pub struct Session {
    client: Client,
    begin: String,
    /// Moves the bytes. Dropping it closes the socket, which rolls an open transaction back.
    _driver: JoinSet<()>,
}

impl Session {
    pub async fn open(config: &Config, tls: MakeRustlsConnect, timeout: Duration) -> Result<Self, SinkError> {
        let (client, mut connection) = config.connect(tls).await.map_err(connect_failure)?;
        let mut driver = JoinSet::new();
        // Awaiting the connection would log the notices of triggers. The client's calls report its errors.
        driver
            .spawn(async move { while let Some(Ok(_)) = poll_fn(|context| connection.poll_message(context)).await {} });
        // The cluster forgets what it has delivered, so a commit must be durable.
        let begin = format!(
            "BEGIN; SET LOCAL statement_timeout = {0}; SET LOCAL idle_in_transaction_session_timeout = {0}; \
             SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'",
            timeout.as_millis()
        );
        Ok(Session { client, begin, _driver: driver })
    }

    pub fn is_open(&self) -> bool {
        !self.client.is_closed()
    }

    pub async fn begin(&self) -> Result<(), Error> {
        self.execute(&self.begin).await
    }

    pub async fn execute(&self, statements: &str) -> Result<(), Error> {
        self.client.batch_execute(statements).await
    }

    /// The statement and those around it are pipelined, so they take one round trip.
    pub async fn query(&self, scope: Scope, statement: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, Error> {
        let (before, after) = match scope {
            Scope::Transaction => (self.begin.as_str(), "COMMIT"),
            Scope::Savepoint => ("SAVEPOINT attempt", "RELEASE attempt"),
        };
        let query = self.client.query_typed(statement, parameters);
        let (opened, rows, closed) = Box::pin(join3(self.execute(before), query, self.execute(after))).await;
        opened?;
        if rows.is_err() && matches!(scope, Scope::Savepoint) {
            self.execute("ROLLBACK TO attempt").await?;
        }
        let rows = rows?;
        closed?;
        Ok(rows)
    }
}
