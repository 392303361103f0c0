//! A connection to PostgreSQL that keeps no state between transactions, as a pooler in transaction mode requires.
//!
//! A pooler in statement mode refuses transactions. There each statement commits by itself, with session settings.

use super::error::{connect_failure, failure};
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
    /// `None` if transactions are refused.
    begin: Option<String>,
    /// Moves the bytes. Dropping it closes the socket, which rolls an open transaction back.
    _driver: JoinSet<()>,
}

impl Session {
    pub async fn open(config: &Config, tls: MakeRustlsConnect, timeout: Duration) -> Result<Self, SinkError> {
        // The cluster forgets what it has delivered, so a commit must be durable.
        let settings = |is_local: bool| {
            format!(
                "SELECT set_config('statement_timeout', '{0}', {is_local}), \
                 set_config('idle_in_transaction_session_timeout', '{0}', true); \
                 SELECT set_config('synchronous_commit', 'on', {is_local}) \
                 WHERE current_setting('synchronous_commit') = 'off'",
                timeout.as_millis()
            )
        };
        let mut session = Session::connect(config, tls.clone()).await?;
        match session.execute("BEGIN").await {
            // PgBouncer also closes the connection.
            Err(error) if error.as_db_error().is_some_and(|cause| cause.message().contains("statement pooling")) => {
                session = Session::connect(config, tls).await?;
                session.execute(&settings(false)).await.map_err(failure)?;
            }
            begun => {
                begun.map_err(failure)?;
                session.execute("COMMIT").await.map_err(failure)?;
                session.begin = Some(format!("BEGIN; {}", settings(true)));
            }
        }
        Ok(session)
    }

    async fn connect(config: &Config, tls: MakeRustlsConnect) -> Result<Self, SinkError> {
        let (client, mut connection) = config.connect(tls).await.map_err(connect_failure)?;
        let mut driver = JoinSet::new();
        // Awaiting the connection would log the notices of triggers. The client's calls report its errors.
        driver
            .spawn(async move { while let Some(Ok(_)) = poll_fn(|context| connection.poll_message(context)).await {} });
        Ok(Session { client, begin: None, _driver: driver })
    }

    pub fn has_transactions(&self) -> bool {
        self.begin.is_some()
    }

    pub fn is_open(&self) -> bool {
        !self.client.is_closed()
    }

    pub async fn begin(&self) -> Result<(), Error> {
        let Some(begin) = &self.begin else { return Ok(()) };
        self.execute(begin).await
    }

    pub async fn execute(&self, statements: &str) -> Result<(), Error> {
        self.client.batch_execute(statements).await
    }

    /// The statement and those around it are pipelined, so they take one round trip.
    pub async fn query(&self, scope: Scope, statement: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, Error> {
        let Some(begin) = &self.begin else { return Box::pin(self.client.query_typed(statement, parameters)).await };
        let (before, after) = match scope {
            Scope::Transaction => (begin.as_str(), "COMMIT"),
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
