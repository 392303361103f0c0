//! A connection to a Redis or Valkey server: its URL, signing in, and pipelines with a timeout.
//!
//! **Invariant.** No message holds the password. So none shows the URL, or the server's reply to `AUTH`.

use crate::exit::{Denied, Usage};
use anyhow::{Context as _, anyhow, bail};
use redis::{
    AsyncConnectionConfig, Cmd, ConnectionAddr, ErrorKind, IntoConnectionInfo as _, Pipeline, RedisConnectionInfo,
    RedisError, ServerError, Value, aio::MultiplexedConnection,
};
use std::time::Duration;

const PASSWORD_VARIABLE: &str = "KVCTL_REDIS_PASSWORD";

/// The longest wait for a connection, and for each reply until the user is signed in.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a server is, and how to sign in. Not `Debug`, because of the password.
#[derive(Clone)]
pub struct Server {
    address: ConnectionAddr,
    user: Option<String>,
    password: Option<String>,
    pub database: i64,
    /// Of one pipeline.
    timeout: Duration,
}

impl Server {
    pub fn parse(url: &str, timeout: Duration) -> Result<Server, Usage> {
        let invalid = || {
            Usage(format!(
                "the URL is not redis://[USER:PASSWORD@]HOST[:PORT][/DB], or the same with rediss:// for TLS. \
                 Percent-encode any of / ? # % in a password, or put it in {PASSWORD_VARIABLE}"
            ))
        };
        // They would begin options, or cut a password in two.
        if url.contains(['?', '#']) {
            return Err(invalid());
        }
        let info = url.into_connection_info().map_err(|_| invalid())?;
        let settings = info.redis_settings();
        if settings.db() < 0 {
            return Err(invalid());
        }
        let from_environment = std::env::var(PASSWORD_VARIABLE).ok().filter(|password| !password.is_empty());
        Ok(Server {
            address: info.addr().clone(),
            user: settings.username().map(str::to_owned),
            password: settings.password().map(str::to_owned).or(from_environment),
            database: settings.db(),
            timeout,
        })
    }

    /// Another node of the same cluster. An empty host is this server's.
    pub fn at(&self, other_host: &str, other_port: u16) -> Server {
        let mut server = self.clone();
        if let ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } = &mut server.address {
            *port = other_port;
            if !other_host.is_empty() {
                other_host.clone_into(host);
            }
        }
        server
    }

    /// An error before the server has shown that it is a Redis.
    fn connect_error(&self, error: &RedisError) -> anyhow::Error {
        let address = &self.address;
        let is_tls = matches!(address, ConnectionAddr::TcpTls { .. });
        let fix = if is_tls {
            "check the host and port; use redis:// if it has no TLS, and name a private CA in SSL_CERT_FILE"
        } else {
            "check the host and port, and use rediss:// if it needs TLS"
        };
        if error.is_connection_refusal() {
            anyhow!("cannot connect to Redis at {address}: {error}: check the host and port, and that it runs")
        } else if error.is_timeout() {
            anyhow!("Redis at {address} does not answer within {:?}: {fix}", self.timeout.min(CONNECT_TIMEOUT))
        } else if error.kind() == ErrorKind::Parse {
            anyhow!("the server at {address} does not speak the Redis protocol: {fix}")
        } else {
            anyhow!("cannot connect to Redis at {address}: {error}: {fix}")
        }
    }
}

pub struct Connection {
    inner: MultiplexedConnection,
    address: ConnectionAddr,
    timeout: Duration,
}

impl Connection {
    /// Connects, signs in and selects the database.
    pub async fn open(server: &Server) -> anyhow::Result<Connection> {
        // Fails only if a provider is installed already.
        #[allow(deprecated, reason = "ring builds in seconds")]
        drop(rustls::crypto::ring::default_provider().install_default());
        let address = &server.address;
        let timeout = server.timeout.min(CONNECT_TIMEOUT);
        let settings = RedisConnectionInfo::default().set_skip_set_lib_name();
        let client = redis::Client::open(address.clone().into_connection_info()?.set_redis_settings(settings))?;
        let config =
            AsyncConnectionConfig::new().set_connection_timeout(Some(timeout)).set_response_timeout(Some(timeout));
        let connected = Box::pin(client.get_multiplexed_async_connection_with_config(&config)).await;
        let mut inner = connected.map_err(|error| server.connect_error(&error))?;
        // First a command without the password, which a server of another kind might log.
        let answer = inner.send_packed_command(&command(&["PING"])).await;
        match answer.map_err(|error| server.connect_error(&error))? {
            Value::ServerError(_) => {}
            Value::SimpleString(text) if text == "PONG" => {}
            _ => bail!("the server at {address} does not speak the Redis protocol: check the host and port"),
        }
        let mut connection = Connection { inner, address: address.clone(), timeout };
        if server.user.is_some() || server.password.is_some() {
            connection.sign_in(server).await?;
        }
        if server.database != 0 {
            connection.call(&command(&["SELECT", &server.database.to_string()])).await?;
        }
        // Without these a value and its expiry might be of different moments.
        for name in ["MULTI", "EXEC"] {
            connection.call(&command(&[name])).await?;
        }
        connection.timeout = server.timeout;
        connection.inner.set_response_timeout(server.timeout);
        Ok(connection)
    }

    async fn sign_in(&mut self, server: &Server) -> anyhow::Result<()> {
        let mut auth = redis::cmd("AUTH");
        if let Some(user) = &server.user {
            auth.arg(user);
        }
        auth.arg(server.password.as_deref().unwrap_or_default());
        let address = &self.address;
        match self.inner.send_packed_command(&auth).await {
            Ok(Value::Okay) => Ok(()),
            Ok(_) => Err(Denied(format!(
                "Redis at {address} refused the user or the password: correct them in the URL or in \
                 {PASSWORD_VARIABLE}, or leave them out if it has none"
            ))
            .into()),
            Err(_) => bail!("Redis at {address} did not answer the sign-in: check that it runs, and try again"),
        }
    }

    /// Returns one reply for each command. A command's error is such a reply.
    pub async fn pipeline(&mut self, commands: &Pipeline) -> anyhow::Result<Vec<Value>> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let replies = self.inner.send_packed_commands(commands, 0, commands.len()).await;
        replies.map_err(|error| self.broken(&error))
    }

    /// Sends one command, whose error ends the import.
    pub async fn call(&mut self, command: &Cmd) -> anyhow::Result<Value> {
        match self.inner.send_packed_command(command).await.map_err(|error| self.broken(&error))? {
            Value::ServerError(error) => Err(self.refused(&error)),
            reply => Ok(reply),
        }
    }

    /// As [`Connection::call`], for a reply that is text.
    pub async fn text(&mut self, words: &[&str]) -> anyhow::Result<String> {
        let Value::BulkString(bytes) = self.call(&command(words)).await? else { return Err(self.unexpected(words[0])) };
        String::from_utf8(bytes).with_context(|| self.unexpected(words[0]))
    }

    pub fn unexpected(&self, command: &str) -> anyhow::Error {
        anyhow!("the server at {} does not answer {command} as Redis does: check the host and port", self.address)
    }

    fn refused(&self, error: &ServerError) -> anyhow::Error {
        let address = &self.address;
        let text = error_text(error);
        match error.code() {
            "NOAUTH" => {
                Denied(format!("Redis at {address} needs a password: put it in {PASSWORD_VARIABLE} or the URL")).into()
            }
            "NOPERM" => Denied(format!(
                "Redis at {address} answers {text}: the user needs ~* +@read +@transaction +@connection +info, and \
                 +cluster|nodes in a cluster"
            ))
            .into(),
            _ => anyhow!("Redis at {address} answers {text}"),
        }
    }

    fn broken(&self, error: &RedisError) -> anyhow::Error {
        let address = &self.address;
        if error.is_timeout() {
            let timeout = self.timeout;
            return anyhow!("Redis at {address} does not answer within {timeout:?}: try again, or raise --timeout");
        }
        anyhow!("the connection to Redis at {address} broke ({error}): repeat the command")
    }
}

pub fn command(words: &[&str]) -> Cmd {
    let mut command = Cmd::new();
    command.arg(words);
    command
}

/// An error as the server sent it.
pub fn error_text(error: &ServerError) -> String {
    format!("{} {:.300}", error.code(), error.details().unwrap_or_default().trim_end())
}
