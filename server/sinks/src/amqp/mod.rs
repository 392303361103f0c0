//! The AMQP sink, for RabbitMQ: one persistent message for each event, over a bounded pool of connections.
//!
//! **Invariant.** A connection serves one attempt at a time, and is kept until its messages are answered or it is lost.
//! The library cannot close one that the broker does not read, as during a memory or disk alarm.

mod publisher;

use crate::{
    AmqpTarget, Outcome, SinkConfig, SinkError,
    broker::{Attempt, Message, Producer, SILENCE_MAX},
    error::UNTRUSTED,
    tls,
};
use amqprs::{
    connection::{Connection, OpenConnectionArguments},
    error::Error,
    tls::TlsAdaptor,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use publisher::{Publisher, RoutedMessage};
use reqwest::Url;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;

/// The protocol's limit on names and routing keys. The library panics beyond it.
const NAME_BYTES_MAX: usize = 255;

const CONNECTIONS_MAX: usize = 8;

pub struct AmqpProducer {
    arguments: OpenConnectionArguments,
    exchange: String,
    routing_key: Option<String>,
    /// One permit for each connection in use.
    permits: Semaphore,
    idle: Mutex<Vec<Publisher>>,
    /// Lost connections whose socket may be held by a blocked write.
    lost: Mutex<Vec<Publisher>>,
}

impl AmqpProducer {
    pub fn new(config: &SinkConfig, target: &AmqpTarget) -> Result<Self, SinkError> {
        let routing_key = target.routing_key.clone();
        if target.exchange.len().max(routing_key.as_ref().map_or(0, String::len)) > NAME_BYTES_MAX {
            return Err(SinkError::Failed(format!("exchange and routing_key have at most {NAME_BYTES_MAX} bytes")));
        }
        Ok(AmqpProducer {
            arguments: connection_arguments(config, &target.url.0)?,
            exchange: target.exchange.clone(),
            routing_key,
            permits: Semaphore::new(CONNECTIONS_MAX),
            idle: Mutex::default(),
            lost: Mutex::default(),
        })
    }

    fn take_idle(&self) -> Option<Publisher> {
        let mut idle = self.idle.lock();
        idle.retain(Publisher::is_usable);
        idle.pop()
    }

    async fn connect(&self, attempt: &Attempt) -> Result<Publisher, SinkError> {
        self.lost.lock().retain(Publisher::flush);
        if self.lost.lock().len() > CONNECTIONS_MAX {
            return Err(SinkError::failed("the broker neither reads nor closes earlier connections: restart it"));
        }
        let opened = attempt.cancellable(Box::pin(Connection::open(&self.arguments))).await?;
        let connection = opened.map_err(|error| connect_failure(&error))?;
        // Not cancellable: from here on, the library's tasks own the socket.
        Publisher::open(connection).await.map_err(|error| connect_failure(&error))
    }

    fn routing_key<'a>(&'a self, message: &'a Message) -> Option<&'a str> {
        match &self.routing_key {
            Some(fixed) => Some(fixed.as_str()),
            None => str::from_utf8(&message.key).ok().filter(|key| key.len() <= NAME_BYTES_MAX),
        }
    }

    async fn publish(&self, messages: &[Message], attempt: &Attempt) -> Result<(), SinkError> {
        let mut unsent = Vec::new();
        for message in messages {
            if let Some(routing_key) = self.routing_key(message) {
                unsent.push(RoutedMessage { message, routing_key });
            } else {
                let reason = format!(
                    "a routing key is text of at most {NAME_BYTES_MAX} bytes, and this key is not: set routing_key"
                );
                attempt.record(&message.id, Outcome::Rejected(reason));
            }
        }
        let _permit = attempt.cancellable(self.permits.acquire()).await?.expect("the semaphore is never closed");
        while !unsent.is_empty() && !attempt.is_cancelled() {
            let mut publisher = match self.take_idle() {
                Some(publisher) => publisher,
                None => Box::pin(self.connect(attempt)).await?,
            };
            let published = Box::pin(publisher.publish(&self.exchange, &mut unsent, attempt)).await;
            if publisher.is_usable() {
                self.idle.lock().push(publisher);
            } else if publisher.is_lost() {
                self.lost.lock().push(publisher);
            }
            published?;
        }
        Ok(())
    }
}

impl Producer for AmqpProducer {
    // RabbitMQ sends its reason only to clients with the capability `connection.blocked`, which the library lacks.
    const TIMEOUT_ADVICE: &'static str =
        "the broker is slow, or blocks publishers for lack of memory or disk space: run rabbitmq-diagnostics alarms";

    fn send<'a>(&'a self, messages: &'a [Message], attempt: &'a Attempt) -> BoxFuture<'a, Result<(), SinkError>> {
        Box::pin(self.publish(messages, attempt))
    }
}

/// The broker answers a wrong password only by closing the connection.
fn connect_failure(error: &Error) -> SinkError {
    if error.to_string().contains(UNTRUSTED) {
        return SinkError::caused("cannot connect to the broker", error);
    }
    SinkError::caused("cannot connect to the broker; check url, user and password", error)
}

fn connection_arguments(config: &SinkConfig, url: &str) -> Result<OpenConnectionArguments, SinkError> {
    let invalid = || SinkError::failed("url is not valid: write amqp://HOST:PORT/VHOST or amqps://HOST:PORT/VHOST");
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let url = Url::parse(url).map_err(|_| invalid())?;
    let host = url.host_str().ok_or_else(invalid)?;
    let virtual_host = decode(url.path().strip_prefix('/').unwrap_or_default());
    if !["amqp", "amqps"].contains(&url.scheme()) || url.query().is_some() || virtual_host.len() > NAME_BYTES_MAX {
        return Err(invalid());
    }
    let (user, password) = match (&config.user, config.read_secret()?, url.password()) {
        (Some(user), Some(password), None) if url.username().is_empty() => (user.clone(), password),
        (None, Some(password), None) if !url.username().is_empty() => (decode(url.username()), password),
        (None, None, Some(password)) => (decode(url.username()), decode(password)),
        _ => return Err(SinkError::failed("give the user and the password once: as user and secret_file, or in url")),
    };
    let uses_tls = url.scheme() == "amqps";
    let port = url.port().unwrap_or(if uses_tls { 5671 } else { 5672 });
    let mut arguments = OpenConnectionArguments::new(host, port, &user, &password);
    arguments.connection_name("kvorum");
    // The library gives a connection up after two intervals without a heartbeat.
    arguments.heartbeat(SILENCE_MAX.as_secs() as u16 / 2);
    if !virtual_host.is_empty() {
        arguments.virtual_host(&virtual_host);
    }
    if uses_tls {
        let connector = TlsConnector::from(Arc::new(tls::client_config(config.ca_file.as_deref())?));
        arguments.tls_adaptor(TlsAdaptor::new(connector, host.trim_matches(['[', ']']).to_owned()));
    } else if config.ca_file.is_some() {
        return Err(SinkError::failed("ca_file needs a url that starts with amqps://"));
    }
    Ok(arguments)
}
