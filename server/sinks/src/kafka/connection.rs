//! The connection to one Kafka broker, over rskafka's codec.
//!
//! The library's own client is of no use here: it takes a connection for each partition, and repeats a request whose
//! response has a throttle time, though the broker has stored its records (KIP-219).

use crate::{KafkaTarget, Sasl, SinkConfig, SinkError, tls};
use rskafka::{
    client::{Credentials, SaslConfig},
    messenger::Messenger,
};
use rustls::pki_types::ServerName;
use std::{error::Error, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite, DuplexStream, copy_bidirectional_with_sizes, duplex},
    net::TcpStream,
    task::JoinSet,
    time::Instant,
};
use tokio_rustls::TlsConnector;

/// A connection is replaced at this age, before the broker closes it as idle or its login expires.
const AGE_MAX: Duration = Duration::from_secs(300);

const RESPONSE_BYTES_MAX: usize = 16 << 20;
const BUFFER_BYTES: usize = 64 << 10;

pub struct Connector {
    tls: Option<TlsConnector>,
    sasl: Option<SaslConfig>,
}

pub struct Connection {
    pub messenger: Messenger<DuplexStream>,
    opened: Instant,
    /// Owns the socket, so that a drop closes it. The library would keep it until a blocked write has ended.
    _relay: JoinSet<()>,
}

impl Connection {
    fn new(mut socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Self {
        let (near, mut far) = duplex(BUFFER_BYTES);
        let mut relay = JoinSet::new();
        relay.spawn(async move {
            _ = copy_bidirectional_with_sizes(&mut socket, &mut far, BUFFER_BYTES, BUFFER_BYTES).await;
        });
        let messenger = Messenger::new(near, RESPONSE_BYTES_MAX, Arc::from("kvorum"));
        Connection { messenger, opened: Instant::now(), _relay: relay }
    }
}

impl Connector {
    pub fn new(config: &SinkConfig, target: &KafkaTarget) -> Result<Self, SinkError> {
        let sasl = match (config.user.clone(), config.read_secret()?) {
            (None, None) => None,
            (Some(user), Some(password)) => {
                let credentials = Credentials::new(user, password);
                Some(match target.sasl {
                    Sasl::Plain => SaslConfig::Plain(credentials),
                    Sasl::ScramSha256 => SaslConfig::ScramSha256(credentials),
                    Sasl::ScramSha512 => SaslConfig::ScramSha512(credentials),
                })
            }
            _ => return Err(SinkError::failed("set user together with secret_file or secret, or none of them")),
        };
        let tls = match (target.uses_tls, config.ca_file.as_deref()) {
            (true, ca_file) => Some(TlsConnector::from(Arc::new(tls::client_config(ca_file)?))),
            (false, None) => None,
            (false, Some(_)) => return Err(SinkError::failed("ca_file needs tls = true")),
        };
        Ok(Connector { tls, sasl })
    }

    pub async fn reuse_or_open(&self, idle: Option<Connection>, address: &str) -> Result<Connection, SinkError> {
        if let Some(connection) = idle.filter(|it| it.opened.elapsed() < AGE_MAX) {
            return Ok(connection);
        }
        let connection = Box::pin(self.open(address)).await?;
        if let Some(sasl) = self.sasl.clone() {
            let login = Box::pin(connection.messenger.do_sasl(sasl)).await;
            login.map_err(|error| SinkError::caused("Sasl handshake failed; check user, secret and sasl", &error))?;
        }
        Ok(connection)
    }

    async fn open(&self, address: &str) -> Result<Connection, SinkError> {
        let socket = TcpStream::connect(address).await.map_err(|error| failure(address, &error))?;
        socket.set_nodelay(true).map_err(|error| failure(address, &error))?;
        let mut connection = match &self.tls {
            None => Connection::new(socket),
            Some(tls) => {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
                let name = ServerName::try_from(host.to_owned()).map_err(|error| failure(address, &error))?;
                let stream = Box::pin(tls.connect(name, socket)).await.map_err(|error| failure(address, &error))?;
                Connection::new(stream)
            }
        };
        Box::pin(connection.messenger.sync_versions()).await.map_err(|error| failure(address, &error))?;
        Ok(connection)
    }
}

pub fn failure(address: &str, error: &dyn Error) -> SinkError {
    SinkError::caused(&format!("the connection to the Kafka broker {address} failed"), error)
}
