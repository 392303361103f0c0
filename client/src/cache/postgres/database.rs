//! Reads and writes of the table, over a bounded pool of connections.
//!
//! **Invariant.** A connection returns to the pool only after a call has succeeded on it.

use super::{
    PostgresOptions,
    error::PostgresError,
    statements::{COLUMNS, Column, Statements, quote_table},
};
use crate::cache::BackendError;
use bytes::Bytes;
use futures::future::join3;
use parking_lot::Mutex;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use std::{future::poll_fn, sync::Arc, time::Duration};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    task::JoinSet,
    time::timeout,
};
use tokio_postgres::{
    Client, Config, Row,
    types::{ToSql, Type},
};
use tokio_postgres_rustls::MakeRustlsConnect;

type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

pub(super) struct Database {
    pool: Pool,
    pub(super) statements: Statements,
}

impl Database {
    pub(super) async fn connect(options: &PostgresOptions) -> Result<Self, BackendError> {
        let pool = Pool::new(options).map_err(BackendError::refused)?;
        let table = quote_table(&options.table);
        let rows = pool.query(COLUMNS, &[(&table, Type::TEXT)], PostgresError::without_effect).await?;
        let mut columns = Vec::new();
        for row in rows {
            columns.push(Column { name: row.get(0), sql_type: row.get(1), is_unique: row.get(2) });
        }
        let statements = Statements::new(options, &columns).map_err(BackendError::refused)?;
        Ok(Database { pool, statements })
    }

    /// `None` = there is no row, or its value is NULL.
    pub(super) async fn read(&self, key: &[u8]) -> Result<Option<Bytes>, BackendError> {
        self.query_row(&self.statements.select, key, None, PostgresError::without_effect).await
    }

    /// Stores a value, or without one deletes the row. Returns what a read of that write gives.
    pub(super) async fn write(&self, key: &[u8], value: Option<&[u8]>) -> Result<Option<Bytes>, BackendError> {
        let statement = if value.is_some() { &self.statements.upsert } else { &self.statements.delete };
        self.query_row(statement, key, value, PostgresError::of_write).await
    }

    /// The key has passed [`Statements::check`].
    async fn query_row(
        &self,
        statement: &str,
        key: &[u8],
        value: Option<&[u8]>,
        classify: fn(PostgresError) -> BackendError,
    ) -> Result<Option<Bytes>, BackendError> {
        let text = String::from_utf8_lossy(key);
        let mut parameters: Vec<Parameter<'_>> = Vec::new();
        if self.statements.has_binary_key() {
            parameters.push((&key, Type::BYTEA));
        } else {
            parameters.push((&text, Type::TEXT));
        }
        if let Some(value) = &value {
            parameters.push((value, Type::BYTEA));
        }
        value_of(&self.pool.query(statement, &parameters, classify).await?)
    }
}

fn value_of(rows: &[Row]) -> Result<Option<Bytes>, BackendError> {
    let Some(row) = rows.first() else { return Ok(None) };
    let value: Option<Vec<u8>> = row.try_get(0).map_err(|error| BackendError::unknown(PostgresError::Driver(error)))?;
    Ok(value.map(Bytes::from))
}

struct Pool {
    config: Config,
    tls: MakeRustlsConnect,
    timeout: Duration,
    permits: Semaphore,
    idle: Mutex<Vec<Connection>>,
}

struct Connection {
    client: Client,
    /// False behind a pooler in statement mode.
    has_transactions: bool,
    /// Moves the bytes. Dropping it closes the socket.
    _driver: JoinSet<()>,
}

impl Pool {
    fn new(options: &PostgresOptions) -> Result<Self, PostgresError> {
        // The driver lacks `verify-full`, and `require` verifies the certificate and the name here.
        let with_require = options.url.replace("sslmode=verify-full", "sslmode=require");
        let parsed = options.url.parse::<Config>().or_else(|_| with_require.parse::<Config>());
        // The parser's own message may quote a part of the password.
        let config = parsed.map_err(|_| PostgresError::Url)?;
        if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
            return Err(PostgresError::Url);
        }
        Ok(Pool {
            config,
            tls: MakeRustlsConnect::new(tls_config(options.ca.as_deref())?),
            timeout: options.timeout,
            permits: Semaphore::new(options.connections_max),
            idle: Mutex::new(Vec::new()),
        })
    }

    /// `classify` judges a failure after the statement was sent.
    async fn query(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
        classify: fn(PostgresError) -> BackendError,
    ) -> Result<Vec<Row>, BackendError> {
        let taken = timeout(self.timeout, self.take()).await.unwrap_or(Err(PostgresError::NoConnection(self.timeout)));
        let (_permit, connection) = taken.map_err(PostgresError::without_effect)?;
        let answer = timeout(self.timeout, Box::pin(self.transact(&connection, statement, parameters))).await;
        match answer {
            Ok(Ok(rows)) => {
                self.idle.lock().push(connection);
                Ok(rows)
            }
            Ok(Err(error)) => Err(classify(PostgresError::Driver(error))),
            Err(_) => Err(classify(PostgresError::Timeout(self.timeout))),
        }
    }

    /// One pipelined transaction. A setting of the session would reach the other clients of a pooler.
    async fn transact(
        &self,
        connection: &Connection,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        let client = &connection.client;
        let query = client.query_typed(statement, parameters);
        if !connection.has_transactions {
            return query.await;
        }
        let begin = format!("BEGIN; SET LOCAL {}", self.timeout_setting());
        let (begun, rows, committed) = join3(client.batch_execute(&begin), query, client.batch_execute("COMMIT")).await;
        match rows {
            Ok(rows) => committed.map(|()| rows),
            Err(error) => begun.and(Err(error)),
        }
    }

    /// The server gives up first, so that a write which waits for a lock has a known outcome.
    fn timeout_setting(&self) -> String {
        format!("statement_timeout = {}", (self.timeout * 9 / 10).as_millis().max(1))
    }

    async fn take(&self) -> Result<(SemaphorePermit<'_>, Connection), PostgresError> {
        let permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let connection = match self.take_idle() {
            Some(connection) => connection,
            None => Box::pin(self.open()).await?,
        };
        Ok((permit, connection))
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|connection| !connection.client.is_closed());
        idle.pop()
    }

    async fn open(&self) -> Result<Connection, PostgresError> {
        let mut connection = self.connect().await?;
        match connection.client.batch_execute("BEGIN").await {
            // PgBouncer also closes the connection.
            Err(error) if error.as_db_error().is_some_and(|cause| cause.message().contains("statement pooling")) => {
                connection = self.connect().await?;
                connection.has_transactions = false;
                connection.client.batch_execute(&format!("SET {}", self.timeout_setting())).await?;
            }
            begun => {
                begun?;
                connection.client.batch_execute("COMMIT").await?;
            }
        }
        Ok(connection)
    }

    async fn connect(&self) -> Result<Connection, PostgresError> {
        let (client, mut connection) = self.config.connect(self.tls.clone()).await?;
        let mut driver = JoinSet::new();
        // Awaiting the connection would log the notices of triggers. The client's calls report its errors.
        driver
            .spawn(async move { while let Some(Ok(_)) = poll_fn(|context| connection.poll_message(context)).await {} });
        Ok(Connection { client, has_transactions: true, _driver: driver })
    }
}

fn tls_config(ca: Option<&[u8]>) -> Result<ClientConfig, PostgresError> {
    let mut roots = RootCertStore::empty();
    if let Some(ca) = ca {
        for certificate in CertificateDer::pem_slice_iter(ca) {
            roots.add(certificate.map_err(|_| PostgresError::Ca)?).map_err(|_| PostgresError::Ca)?;
        }
        if roots.is_empty() {
            return Err(PostgresError::Ca);
        }
    } else {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds in seconds")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    Ok(builder.expect("ring supports the default versions").with_root_certificates(roots).with_no_client_auth())
}
