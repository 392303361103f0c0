//! The PostgreSQL sink: a table that ends equal to the keyspace, one row for each key.
//!
//! **Invariant.** A row only moves to a higher (run, version, deleted), so a repeated or late batch changes nothing.
//! The database holds the table's current run, and takes no batch of an older one.

mod connection;
mod statements;

use crate::{Delivery, PostgresTarget, Sink, SinkConfig, SinkError, Source, tls};
use connection::Connection;
use futures::future::BoxFuture;
use kvorum_api::consumer::Event;
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio_postgres::Config;
use tokio_postgres_rustls::MakeRustlsConnect;

pub struct PostgresSink {
    config: Config,
    tls: MakeRustlsConnect,
    table: String,
    timeout: Duration,
    /// As many as the caller has had calls at once. One returns here only after a call that the server has answered.
    idle: Mutex<Vec<Connection>>,
}

impl PostgresSink {
    pub fn new(settings: &SinkConfig, target: &PostgresTarget) -> Result<Self, SinkError> {
        // The parser's own message may quote a part of the password.
        let invalid = || {
            SinkError::failed(
                "url is not valid: write postgres://USER@HOST:PORT/DATABASE, with special characters percent-encoded, \
                 and sslmode as disable, prefer or require",
            )
        };
        let mut config: Config = target.url.0.parse().map_err(|_| invalid())?;
        if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
            return Err(invalid());
        }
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
            tls: MakeRustlsConnect::new(tls::client_config(settings.ca_file.as_deref())?),
            table: target.table.clone(),
            timeout: settings.timeout,
            idle: Mutex::new(Vec::new()),
        })
    }

    async fn connection(&self) -> Result<Connection, SinkError> {
        match self.take_idle() {
            Some(connection) => Ok(connection),
            None => Box::pin(Connection::open(&self.config, self.tls.clone(), &self.table, self.timeout)).await,
        }
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(Connection::is_open);
        idle.pop()
    }

    async fn write(&self, delivery: Delivery<'_>) -> Result<(), SinkError> {
        let rows = Rows::of(delivery.events)?;
        let connection = self.connection().await?;
        let outcome = connection.upsert(delivery.source, &rows).await;
        // After a failure, a new connection reads the table's columns again.
        if !matches!(outcome, Err(SinkError::Failed(_))) {
            self.idle.lock().push(connection);
        }
        outcome
    }

    async fn sweep(&self, source: &Source) -> Result<(), SinkError> {
        let connection = self.connection().await?;
        connection.delete_older_runs(source).await?;
        self.idle.lock().push(connection);
        Ok(())
    }
}

impl Sink for PostgresSink {
    fn deliver<'a>(&'a self, delivery: Delivery<'a>) -> BoxFuture<'a, Result<(), SinkError>> {
        Box::pin(self.write(delivery))
    }

    fn needs_scan_end(&self) -> bool {
        true
    }

    fn finish_scan<'a>(&'a self, source: &'a Source) -> BoxFuture<'a, Result<(), SinkError>> {
        Box::pin(self.sweep(source))
    }
}

/// The last state of each key of a batch, by column. Keys ascend, so concurrent statements lock rows in one order.
#[derive(Debug, Default)]
struct Rows<'a> {
    keys: Vec<&'a [u8]>,
    /// `None` = deleted.
    values: Vec<Option<&'a [u8]>>,
    versions: Vec<Vec<u8>>,
}

impl<'a> Rows<'a> {
    fn of(events: &'a [Event]) -> Result<Self, SinkError> {
        // An expiry has the version of the entry that it removes.
        let rank = |event: &Event| (event.version, event.new.is_none());
        let mut newest: BTreeMap<&[u8], &Event> = BTreeMap::new();
        for event in events {
            let kept = newest.entry(&event.key[..]).or_insert(event);
            if rank(event) > rank(kept) {
                *kept = event;
            }
        }
        let mut rows = Rows::default();
        for (key, event) in newest {
            let collection = event.new.as_ref().and_then(|image| image.collection);
            if let Some(collection) = collection.filter(|collection| collection.is_summary) {
                return Err(SinkError::Rejected(format!(
                    "the key holds a {} of {} elements, too large for an event to carry: keep it under another prefix",
                    collection.kind, collection.count
                )));
            }
            rows.keys.push(key);
            rows.values.push(event.new.as_ref().map(|image| &image.value[..]));
            rows.versions.push(event.version.to_bytes().to_vec());
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use kvorum_api::{Stamp, Version, consumer::Image};

    fn event(key: &'static str, stamp: u64, value: Option<&'static str>) -> Event {
        let mut event = Event::default();
        event.key = Bytes::from(key);
        event.version = Version { stamp: Stamp(stamp), ..Version::default() };
        event.new = value.map(|value| Image::new(Bytes::from(value), event.version));
        event
    }

    #[test]
    fn batch_keeps_the_newest_state_of_each_key_in_key_order() {
        let events = [
            event("b", 1, Some("old")),
            event("a", 2, Some("expires")),
            event("b", 3, Some("new")),
            event("a", 2, None),
            event("b", 1, Some("repeated")),
        ];
        let rows = Rows::of(&events).unwrap();
        assert_eq!(rows.keys, [b"a", b"b"]);
        assert_eq!(rows.values, [None, Some(&b"new"[..])]);
    }
}
