//! The settings of one sink, as a node's `[sinks.NAME]` section gives them.

use crate::SinkError;
use kvorum_api::consumer::SinkKind;
use std::{fmt, fs, path::PathBuf, time::Duration};

/// One `[sinks.NAME]` section.
#[derive(Clone, Debug)]
pub struct SinkConfig {
    pub target: Target,
    /// The user name, or the access key id of S3.
    pub user: Option<String>,
    /// The signing key of a webhook, a password, or the secret access key of S3.
    pub secret: Option<SecretSource>,
    /// PEM certificates that are trusted in place of the system's.
    pub ca_file: Option<PathBuf>,
    /// The limit of one call of the sink, connecting included. The caller enforces it.
    pub timeout: Duration,
    pub batch_events_max: usize,
    /// The least time between two batches of a shard that has no backlog.
    pub batch_interval: Duration,
    /// The longest pause between two attempts.
    pub backoff_max: Duration,
}

/// Where a sink delivers to.
#[derive(Clone, Debug)]
pub enum Target {
    Webhook { url: Secret },
    Directory { path: PathBuf },
    S3(S3Target),
    Kafka(KafkaTarget),
    Amqp(AmqpTarget),
    Postgres(PostgresTarget),
}

impl Target {
    #[must_use]
    pub fn kind(&self) -> SinkKind {
        match self {
            Target::Webhook { .. } => SinkKind::Webhook,
            Target::Directory { .. } | Target::S3(_) => SinkKind::Files,
            Target::Kafka(_) => SinkKind::Kafka,
            Target::Amqp(_) => SinkKind::Amqp,
            Target::Postgres(_) => SinkKind::Postgres,
        }
    }
}

#[derive(Clone, Debug)]
pub struct S3Target {
    /// `s3://BUCKET/PREFIX`
    pub url: String,
    pub region: String,
    /// `None` for Amazon's own.
    pub endpoint: Option<String>,
    /// Where to ask for the credentials of an instance's role. There is no default.
    pub metadata_endpoint: Option<String>,
}

#[derive(Clone, Debug)]
pub struct KafkaTarget {
    /// Each as `host:port`.
    pub brokers: Vec<String>,
    pub topic: String,
    pub uses_tls: bool,
    /// Used if there is a user.
    pub sasl: Sasl,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sasl {
    Plain,
    ScramSha256,
    ScramSha512,
}

#[derive(Clone, Debug)]
pub struct AmqpTarget {
    /// `amqp://HOST:PORT/VHOST`, or `amqps://`.
    pub url: Secret,
    /// Empty for the default exchange.
    pub exchange: String,
    /// `None` routes each event by its key.
    pub routing_key: Option<String>,
}

#[derive(Clone, Debug)]
pub struct PostgresTarget {
    /// A connection string, which may hold a password.
    pub url: Secret,
    /// `TABLE` or `SCHEMA.TABLE`
    pub table: String,
}

/// Text that `Debug` does not show.
#[derive(Clone)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

#[derive(Clone, Debug)]
pub enum SecretSource {
    Inline(Secret),
    File(PathBuf),
}

impl SinkConfig {
    /// Reads the secret. A file's final line break is not part of it.
    ///
    /// # Errors
    /// The file is unreadable or empty.
    pub fn read_secret(&self) -> Result<Option<String>, SinkError> {
        let path = match &self.secret {
            None => return Ok(None),
            Some(SecretSource::Inline(secret)) => return Ok(Some(secret.0.clone())),
            Some(SecretSource::File(path)) => path,
        };
        let text = fs::read_to_string(path)
            .map_err(|error| SinkError::Failed(format!("cannot read secret_file {}: {error}", path.display())))?;
        let secret = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
        if secret.is_empty() {
            return Err(SinkError::Failed(format!("secret_file {} is empty", path.display())));
        }
        Ok(Some(secret.to_owned()))
    }
}
