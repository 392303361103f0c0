//! The PostgreSQL sink: a table that ends equal to the keyspace, one row for each key.
//!
//! **Invariant.** A row only moves to a higher (run, version, deleted), so a repeated or late batch changes nothing.
//! The database holds the table's current run, and takes no batch of an older one.

mod batch;
mod connection;
mod error;
mod session;
mod statements;
mod url;

use crate::{
    Comparison, Delivery, Outcome, PostgresTarget, Report, RowReader, Sink, SinkConfig, SinkError, Source, Table,
    TablePage, TableRow, tls,
};
use batch::BatchWriter;
use bytes::Bytes;
use connection::Connection;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use session::{Scope, Session};
use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::timeout;
use tokio_postgres::Config;
use tokio_postgres_rustls::MakeRustlsConnect;

pub struct PostgresSink {
    config: Config,
    tls: MakeRustlsConnect,
    table: String,
    timeout: Duration,
    reader: OnceLock<Arc<dyn RowReader>>,
    /// As many as the caller has had calls at once. One returns here only after a call that the server has answered.
    idle: Mutex<Vec<Connection>>,
}

impl PostgresSink {
    pub fn new(settings: &SinkConfig, target: &PostgresTarget) -> Result<Self, SinkError> {
        let url::Address { mut config, ca_file, name_check } = url::parse(&target.url.0, settings.ca_file.as_deref())?;
        if let Some(user) = &settings.user {
            config.user(user);
        }
        if let Some(password) = settings.read_secret()? {
            config.password(password);
        }
        if config.get_application_name().is_none() {
            config.application_name("kvorum");
        }
        Ok(PostgresSink {
            config,
            tls: MakeRustlsConnect::new(tls::libpq_config(ca_file.as_deref(), name_check)?),
            table: target.table.clone(),
            timeout: settings.timeout,
            reader: OnceLock::new(),
            idle: Mutex::new(Vec::new()),
        })
    }

    async fn connection(&self) -> Result<Connection, SinkError> {
        if let Some(connection) = self.take_idle() {
            return Ok(connection);
        }
        let session = Box::pin(Session::open(&self.config, self.tls.clone(), self.timeout)).await?;
        Box::pin(Connection::open(session, &self.table)).await
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|connection| connection.session.is_open());
        idle.pop()
    }

    /// After a failure, a new connection reads the table's columns again.
    fn release<T>(&self, connection: Connection, result: Result<T, SinkError>) -> Result<T, SinkError> {
        if result.is_ok() {
            self.idle.lock().push(connection);
        }
        result
    }

    async fn write(&self, delivery: Delivery<'_>, outcomes: &mut BTreeMap<Bytes, Outcome>) -> Result<(), SinkError> {
        let connection = self.connection().await?;
        let reader = self.reader.get().cloned();
        let writer = BatchWriter { connection: &connection, source: delivery.source, reader };
        let result = writer.write(delivery.events, outcomes).await;
        self.release(connection, result)
    }

    async fn report(&self, delivery: Delivery<'_>) -> Result<Report, SinkError> {
        let mut by_key = BTreeMap::new();
        let error = match timeout(delivery.timeout, Box::pin(self.write(delivery, &mut by_key))).await {
            Ok(result) => result.err(),
            Err(_) => {
                Some(SinkError::TimedOut(format!("no answer within {:?} (the sink's timeout)", delivery.timeout)))
            }
        };
        let problem = match error {
            Some(error) if by_key.is_empty() => return Err(error),
            error => error.map(|error| error.to_string()),
        };
        Ok(Report { problem, ..Report::new(batch::event_outcomes(delivery.events, by_key)) })
    }
}

impl Sink for PostgresSink {
    fn deliver<'a>(&'a self, delivery: Delivery<'a>) -> BoxFuture<'a, Result<Report, SinkError>> {
        Box::pin(self.report(delivery))
    }

    fn wants_current_row(&self) -> bool {
        true
    }

    fn needs_scan_end(&self) -> bool {
        true
    }

    fn finish_scan<'a>(&'a self, source: &'a Source) -> BoxFuture<'a, Result<(), SinkError>> {
        Box::pin(async move {
            let connection = self.connection().await?;
            let result = connection.delete_older_runs(source).await;
            self.release(connection, result)
        })
    }

    fn table(&self) -> Option<&dyn Table> {
        Some(self)
    }
}

impl Table for PostgresSink {
    fn attach(&self, reader: Arc<dyn RowReader>) {
        self.reader.get_or_init(|| reader);
    }

    fn identity(&self) -> BoxFuture<'_, Result<String, SinkError>> {
        Box::pin(async move {
            let connection = self.connection().await?;
            let result = connection.identity().await;
            self.release(connection, result)
        })
    }

    fn start_run<'a>(&'a self, source: &'a Source) -> BoxFuture<'a, Result<(), SinkError>> {
        Box::pin(async move {
            let connection = self.connection().await?;
            let result = connection.claim(Scope::Transaction, source).await.map(drop);
            self.release(connection, result)
        })
    }

    fn has_lost_rows<'a>(&'a self, source: &'a Source) -> BoxFuture<'a, Result<bool, SinkError>> {
        Box::pin(async move {
            let connection = self.connection().await?;
            let result = connection.has_lost_rows(source).await;
            self.release(connection, result)
        })
    }

    fn is_swept<'a>(&'a self, source: &'a Source) -> BoxFuture<'a, Result<bool, SinkError>> {
        Box::pin(async move {
            let connection = self.connection().await?;
            let result = connection.is_swept(source).await;
            self.release(connection, result)
        })
    }

    fn compare<'a>(&'a self, rows: &'a [TableRow]) -> BoxFuture<'a, Result<Vec<Comparison>, SinkError>> {
        Box::pin(async move {
            let connection = self.connection().await?;
            let result = connection.compare(rows).await;
            self.release(connection, result)
        })
    }

    fn page_after<'a>(&'a self, key: &'a [u8]) -> BoxFuture<'a, Result<TablePage, SinkError>> {
        Box::pin(async move {
            let connection = self.connection().await?;
            let result = connection.page_after(key).await;
            self.release(connection, result)
        })
    }
}
