//! The AMQP sink, for RabbitMQ: one persistent message for each event, with publisher confirms.
//!
//! **Invariant.** A message counts as delivered only if the broker confirmed it and routed it to a queue. A connection
//! serves one delivery at a time, and is used again only after a success.

use crate::{AmqpTarget, Delivery, Sink, SinkConfig, SinkError, error::UNTRUSTED, json, tls};
use amqprs::{
    Ack, BasicProperties, Cancel, CloseChannel, Nack, Return,
    callbacks::{ChannelCallback, DefaultConnectionCallback},
    channel::{BasicPublishArguments, Channel, ConfirmSelectArguments},
    connection::{Connection, OpenConnectionArguments},
    error::Error,
    tls::TlsAdaptor,
};
use futures::future::{BoxFuture, ready};
use kvorum_api::consumer::Event;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use reqwest::Url;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{sync::watch, time::sleep};
use tokio_rustls::TlsConnector;

/// The protocol's limit on names and routing keys. The library panics beyond it.
const NAME_BYTES_MAX: usize = 255;

/// How RabbitMQ closes a channel after a message that is too large.
const PRECONDITION_FAILED: u16 = 406;

/// How long the end of a batch may stay in the TLS buffer.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

pub struct AmqpSink {
    arguments: OpenConnectionArguments,
    exchange: String,
    routing_key: Option<String>,
    /// At most as many as there were concurrent deliveries.
    idle: Mutex<Vec<Publisher>>,
}

struct Publisher {
    channel: Channel,
    connection: Connection,
    confirms: watch::Sender<Confirms>,
    /// The delivery tag of the last message.
    last_tag: u64,
}

#[derive(Default)]
struct Confirms {
    /// The delivery tags that the broker has not confirmed.
    pending: BTreeSet<u64>,
    failure: Option<SinkError>,
}

impl AmqpSink {
    pub fn new(config: &SinkConfig, target: &AmqpTarget) -> Result<Self, SinkError> {
        let routing_key = target.routing_key.clone();
        if target.exchange.len().max(routing_key.as_ref().map_or(0, String::len)) > NAME_BYTES_MAX {
            return Err(SinkError::Failed(format!("exchange and routing_key have at most {NAME_BYTES_MAX} bytes")));
        }
        let arguments = connection_arguments(config, &target.url.0)?;
        Ok(AmqpSink { arguments, exchange: target.exchange.clone(), routing_key, idle: Mutex::default() })
    }

    async fn connect(&self) -> Result<Publisher, Error> {
        let connection = Connection::open(&self.arguments).await?;
        connection.register_callback(DefaultConnectionCallback).await?;
        let channel = connection.open_channel(None).await?;
        let confirms = watch::Sender::new(Confirms::default());
        channel.register_callback(ConfirmListener(confirms.clone())).await?;
        channel.confirm_select(ConfirmSelectArguments::default()).await?;
        Ok(Publisher { channel, connection, confirms, last_tag: 0 })
    }

    fn routing_key<'a>(&'a self, event: &'a Event) -> Result<&'a str, SinkError> {
        match (&self.routing_key, str::from_utf8(&event.key)) {
            (Some(fixed), _) => Ok(fixed),
            (None, Ok(key)) if key.len() <= NAME_BYTES_MAX => Ok(key),
            (None, _) => Err(SinkError::Rejected(format!(
                "a routing key is text of at most {NAME_BYTES_MAX} bytes, and this key is not: set routing_key"
            ))),
        }
    }

    async fn publish(&self, delivery: Delivery<'_>) -> Result<(), SinkError> {
        let mut routing_keys = Vec::new();
        for event in delivery.events {
            routing_keys.push(self.routing_key(event)?);
        }
        let idle = self.idle.lock().pop();
        let mut publisher = match idle.filter(|it| it.connection.is_open() && it.channel.is_open()) {
            Some(publisher) => publisher,
            None => Box::pin(self.connect()).await.map_err(|error| connect_failure(&error))?,
        };
        for (event, routing_key) in delivery.events.iter().zip(routing_keys) {
            let mut arguments = BasicPublishArguments::new(&self.exchange, routing_key);
            arguments.mandatory = true;
            publisher.send(event, arguments).await?;
        }
        publisher.wait_for_confirms().await?;
        self.idle.lock().push(publisher);
        Ok(())
    }
}

impl Sink for AmqpSink {
    fn deliver<'a>(&'a self, delivery: Delivery<'a>) -> BoxFuture<'a, Result<(), SinkError>> {
        Box::pin(self.publish(delivery))
    }
}

impl Publisher {
    async fn send(&mut self, event: &Event, arguments: BasicPublishArguments) -> Result<(), SinkError> {
        self.last_tag += 1;
        self.confirms.send_modify(|confirms| _ = confirms.pending.insert(self.last_tag));
        let mut properties = BasicProperties::default();
        properties.with_persistence(true).with_content_type("application/json").with_message_id(&event.id());
        let sent = self.channel.basic_publish(properties, json::event_line(event), arguments).await;
        sent.map_err(|_| self.failure())
    }

    async fn wait_for_confirms(&self) -> Result<(), SinkError> {
        let mut confirms = self.confirms.subscribe();
        let outcome = async {
            let settled = confirms.wait_for(|it| it.pending.is_empty() || it.failure.is_some()).await;
            settled.is_ok_and(|it| it.failure.is_none())
        };
        let is_confirmed = tokio::select! {
            is_confirmed = outcome => is_confirmed,
            _ = self.connection.listen_network_io_failure() => false,
            // It ends only when the connection does.
            () = self.keep_flushing() => false,
        };
        if is_confirmed { Ok(()) } else { Err(self.failure()) }
    }

    /// The library never flushes, so what TLS has buffered for a full socket is sent only by the next write. Selecting
    /// confirms again is a write without an effect.
    async fn keep_flushing(&self) {
        loop {
            sleep(FLUSH_INTERVAL).await;
            if self.channel.confirm_select(ConfirmSelectArguments::new(true)).await.is_err() {
                return;
            }
        }
    }

    fn failure(&self) -> SinkError {
        let reported = self.confirms.borrow().failure.clone();
        reported.unwrap_or_else(|| SinkError::failed("the connection to the broker was lost"))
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

/// Records what the broker says about a channel's messages. A return precedes the confirm of its message.
struct ConfirmListener(watch::Sender<Confirms>);

impl ConfirmListener {
    fn fail(&self, failure: SinkError) {
        self.0.send_modify(|confirms| _ = confirms.failure.get_or_insert(failure));
    }
}

// The signatures are those that `async_trait` generates.
impl ChannelCallback for ConfirmListener {
    fn close<'a, 'b, 'f>(&'a mut self, _: &'b Channel, close: CloseChannel) -> BoxFuture<'f, Result<(), Error>>
    where
        'a: 'f,
        'b: 'f,
    {
        let message = format!("the broker closed the channel: {}", close.reply_text());
        let is_rejection = close.reply_code() == PRECONDITION_FAILED;
        self.fail(if is_rejection { SinkError::Rejected(message) } else { SinkError::Failed(message) });
        Box::pin(ready(Ok(())))
    }

    fn cancel<'a, 'b, 'f>(&'a mut self, _: &'b Channel, _: Cancel) -> BoxFuture<'f, Result<(), Error>>
    where
        'a: 'f,
        'b: 'f,
    {
        Box::pin(ready(Ok(())))
    }

    fn flow<'a, 'b, 'f>(&'a mut self, _: &'b Channel, is_active: bool) -> BoxFuture<'f, Result<bool, Error>>
    where
        'a: 'f,
        'b: 'f,
    {
        Box::pin(ready(Ok(is_active)))
    }

    fn publish_ack<'a, 'b, 'f>(&'a mut self, _: &'b Channel, ack: Ack) -> BoxFuture<'f, ()>
    where
        'a: 'f,
        'b: 'f,
    {
        self.0.send_modify(|confirms| {
            if ack.mutiple() {
                confirms.pending.retain(|tag| *tag > ack.delivery_tag());
            } else {
                confirms.pending.remove(&ack.delivery_tag());
            }
        });
        Box::pin(ready(()))
    }

    fn publish_nack<'a, 'b, 'f>(&'a mut self, _: &'b Channel, _: Nack) -> BoxFuture<'f, ()>
    where
        'a: 'f,
        'b: 'f,
    {
        self.fail(SinkError::failed("the broker refused a message: a queue may be full"));
        Box::pin(ready(()))
    }

    fn publish_return<'a, 'b, 'f>(
        &'a mut self,
        _: &'b Channel,
        returned: Return,
        _: BasicProperties,
        _: Vec<u8>,
    ) -> BoxFuture<'f, ()>
    where
        'a: 'f,
        'b: 'f,
    {
        let message = format!("no queue takes a message of the exchange {:?}: bind one", returned.exchange());
        self.fail(SinkError::Failed(message));
        Box::pin(ready(()))
    }
}
