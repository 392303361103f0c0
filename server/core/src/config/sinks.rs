//! The sections `[sinks.NAME]`. Addresses and the files that they name are checked when the node opens its sinks.
//!
//! **Invariant.** No message and no printed configuration holds a sink's `url` or `secret`.

use super::{
    ConfigError, ENVIRONMENT_PREFIX,
    fields::{self, FIELDS},
    is_host_and_port,
    layers::section_mut,
    units,
};
use kvorum_api::consumer::name_problem;
use kvorum_sinks::{AmqpTarget, KafkaTarget, PostgresTarget, S3Target, Sasl, Secret, SecretSource, SinkConfig, Target};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};
use toml::{Table, Value};

pub(super) const SECTION: &str = "sinks";

/// A URL may hold a password or a token.
const SECRET_FIELDS: [&str; 2] = ["url", "secret"];

/// The fields that decide where a sink's events arrive, besides `url`.
const TARGET_FIELDS: [&str; 7] = ["kind", "path", "endpoint", "topic", "exchange", "routing_key", "table"];

/// What is printed in place of a secret.
const HIDDEN: &str = "(not shown)";

const DURATION_MIN: Duration = Duration::from_millis(10);
const DURATION_MAX: Duration = Duration::from_secs(600);

const BATCH_INTERVAL: Duration = Duration::from_millis(10);

/// Longer, because each batch is a file.
const FILE_BATCH_INTERVAL: Duration = Duration::from_secs(1);

fn field_names() -> impl Iterator<Item = &'static str> {
    FIELDS.iter().filter(|field| field.section == SECTION).map(|field| field.name)
}

pub(super) fn check_names_and_types(sinks: &Value) -> Result<(), ConfigError> {
    let unnamed = || ConfigError::invalid(SECTION, "needs a name for each sink: write [sinks.NAME]");
    for (sink, keys) in sinks.as_table().ok_or_else(unnamed)? {
        for (name, value) in keys.as_table().ok_or_else(unnamed)? {
            let path = format!("sinks.{sink}.{name}");
            let Some(field) = fields::find(SECTION, name) else {
                let nearest = format!("sinks.{sink}.{}", fields::nearest(name, field_names()).unwrap_or_default());
                return Err(ConfigError::UnknownField { field: path, nearest });
            };
            if SECRET_FIELDS.contains(&field.name) && !value.is_str() {
                return Err(ConfigError::invalid(path, "is not text: write a quoted string"));
            }
            field.check(value).map_err(|problem| ConfigError::invalid(path, problem))?;
        }
    }
    Ok(())
}

/// Applies `KV__SINKS__NAME__FIELD`, whose `path` is `NAME__FIELD`. It may name a sink that the file lacks.
pub(super) fn override_field(table: &mut Table, variable: &str, path: &str, text: &str) -> Result<(), ConfigError> {
    let (sink, name) = path.rsplit_once("__").unwrap_or(("NAME", path));
    let Some(field) = fields::find(SECTION, &name.to_lowercase()).filter(|_| path.contains("__")) else {
        let name = fields::nearest(name, field_names()).unwrap_or_default().to_uppercase();
        let nearest = format!("{ENVIRONMENT_PREFIX}SINKS__{sink}__{name}");
        return Err(ConfigError::UnknownVariable { name: variable.to_owned(), nearest });
    };
    let sinks = section_mut(table, SECTION);
    let known = sinks.keys().find(|known| known.replace('-', "_").eq_ignore_ascii_case(sink));
    let sink = known.cloned().unwrap_or_else(|| sink.to_lowercase());
    let value = field.read(text).map_err(|problem| {
        ConfigError::invalid(format!("sinks.{sink}.{} (from environment variable {variable})", field.name), problem)
    })?;
    section_mut(sinks, &sink).insert(field.name.to_owned(), value);
    Ok(())
}

pub(super) fn hide_secrets(effective: &mut Table) {
    let Some(sinks) = effective.get_mut(SECTION).and_then(Value::as_table_mut) else { return };
    for (_, keys) in sinks.iter_mut() {
        let Some(keys) = keys.as_table_mut() else { continue };
        for name in SECRET_FIELDS {
            if let Some(value) = keys.get_mut(name) {
                *value = HIDDEN.into();
            }
        }
    }
}

/// A checksum of each sink's target, by which `doctor` compares the nodes. It leaves out a URL's user, password and
/// query, which could otherwise be guessed from it.
#[must_use]
pub fn sink_checksums(effective: &Table) -> BTreeMap<&str, u32> {
    let mut checksums = BTreeMap::new();
    for (name, keys) in effective.get(SECTION).and_then(Value::as_table).into_iter().flatten() {
        let text = |field: &str| keys.get(field).and_then(Value::as_str).unwrap_or_default();
        let address = text("url").split('?').next().and_then(|url| url.rsplit('@').next()).unwrap_or_default();
        let target = format!("{address} {:?}", TARGET_FIELDS.map(text));
        checksums.insert(name.as_str(), crc32fast::hash(target.as_bytes()));
    }
    checksums
}

pub(super) fn parse(effective: &Table) -> Result<BTreeMap<String, SinkConfig>, ConfigError> {
    let mut sinks = BTreeMap::new();
    for (name, keys) in effective.get(SECTION).and_then(Value::as_table).into_iter().flatten() {
        if let Some(problem) = name_problem(name) {
            return Err(ConfigError::invalid(format!("sinks.{name:?}"), format!("is not a valid name: {problem}")));
        }
        let keys = keys.as_table().expect("checked: sinks are tables");
        sinks.insert(name.clone(), SinkReader { sink: name, keys, taken: BTreeSet::new() }.read()?);
    }
    Ok(sinks)
}

/// Reads the keys that a sink's kind uses, so that any other can be refused.
struct SinkReader<'a> {
    sink: &'a str,
    keys: &'a Table,
    taken: BTreeSet<&'static str>,
}

impl SinkReader<'_> {
    fn read(mut self) -> Result<SinkConfig, ConfigError> {
        if let Some(name) = SECRET_FIELDS.iter().find(|name| self.keys.get(**name) == Some(&Value::from(HIDDEN))) {
            return Err(self.invalid(name, "was left out by --print-config: set it again"));
        }
        let kind = self.required("kind")?;
        let target = self.target(&kind)?;
        let interval = if kind == "files" { FILE_BATCH_INTERVAL } else { BATCH_INTERVAL };
        let events_max = self.take("batch_events_max").and_then(|number| number.as_integer());
        let mut config = SinkConfig {
            target,
            user: None,
            secret: None,
            ca_file: None,
            timeout: self.duration("timeout", DURATION_MIN)?.expect("it has a default"),
            batch_events_max: events_max.expect("it has a default") as usize,
            batch_interval: self.duration("batch_interval", Duration::ZERO)?.unwrap_or(interval),
            backoff_max: self.duration("backoff_max", DURATION_MIN)?.expect("it has a default"),
        };
        if !matches!(config.target, Target::Directory { .. }) {
            config.secret = self.secret()?;
            config.ca_file = self.text("ca_file").map(PathBuf::from);
            if kind != "webhook" {
                config.user = self.text("user");
            }
        }
        match self.keys.keys().find(|name| !self.taken.contains(name.as_str())) {
            Some(name) => Err(self.invalid(name, &format!("has no effect on this {kind} sink: remove it"))),
            None => Ok(config),
        }
    }

    fn target(&mut self, kind: &str) -> Result<Target, ConfigError> {
        Ok(match kind {
            "webhook" => Target::Webhook { url: Secret(self.required("url")?) },
            "files" => self.files()?,
            "kafka" => Target::Kafka(self.kafka()?),
            "amqp" => Target::Amqp(AmqpTarget {
                url: Secret(self.required("url")?),
                exchange: self.text("exchange").unwrap_or_default(),
                routing_key: self.text("routing_key"),
            }),
            _ => {
                Target::Postgres(PostgresTarget { url: Secret(self.required("url")?), table: self.required("table")? })
            }
        })
    }

    fn files(&mut self) -> Result<Target, ConfigError> {
        if let Some(path) = self.text("path") {
            if path.contains("://") {
                return Err(self.invalid("path", "is a directory: write the address of a bucket as url"));
            }
            return Ok(Target::Directory { path: path.into() });
        }
        let Some(url) = self.text("url") else {
            return Err(self.invalid("path", "is missing: set it to a directory, or set url to s3://BUCKET/PREFIX"));
        };
        Ok(Target::S3(S3Target {
            url,
            region: self.required("region")?,
            endpoint: self.text("endpoint"),
            metadata_endpoint: self.text("metadata_endpoint"),
        }))
    }

    fn kafka(&mut self) -> Result<KafkaTarget, ConfigError> {
        let listed = self.take("brokers");
        let listed = listed.as_ref().and_then(Value::as_array).into_iter().flatten();
        let brokers: Vec<String> = listed.filter_map(Value::as_str).map(str::to_owned).collect();
        if brokers.is_empty() || !brokers.iter().all(|broker| is_host_and_port(broker) && !broker.contains('/')) {
            return Err(self.invalid("brokers", "must list brokers as host:port, such as [\"127.0.0.1:9092\"]"));
        }
        if self.keys.contains_key("sasl") && !self.keys.contains_key("user") {
            return Err(self.invalid("user", "is missing: sasl needs it"));
        }
        let sasl = match self.required("sasl")?.as_str() {
            "scram-sha-256" => Sasl::ScramSha256,
            "scram-sha-512" => Sasl::ScramSha512,
            _ => Sasl::Plain,
        };
        let uses_tls = self.take("tls") == Some(Value::Boolean(true));
        Ok(KafkaTarget { brokers, topic: self.required("topic")?, uses_tls, sasl })
    }

    fn secret(&mut self) -> Result<Option<SecretSource>, ConfigError> {
        match (self.text("secret"), self.text("secret_file")) {
            (None, None) => Ok(None),
            (Some(secret), None) => Ok(Some(SecretSource::Inline(Secret(secret)))),
            (None, Some(path)) => Ok(Some(SecretSource::File(path.into()))),
            (Some(_), Some(_)) => Err(self.invalid("secret", "is set together with secret_file: keep one of them")),
        }
    }

    /// The key's value, or its default.
    fn take(&mut self, name: &'static str) -> Option<Value> {
        self.taken.insert(name);
        if let Some(value) = self.keys.get(name) {
            return Some(value.clone());
        }
        let field = fields::find(SECTION, name).expect("the schema has every key that is read");
        Some(field.read(field.default?).expect("defaults are valid: a test reads each"))
    }

    /// An empty string is `None`.
    fn text(&mut self, name: &'static str) -> Option<String> {
        self.take(name)?.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
    }

    fn required(&mut self, name: &'static str) -> Result<String, ConfigError> {
        self.text(name)
            .ok_or_else(|| self.invalid(name, "is missing: docs/guide/consumers.md shows what each kind needs"))
    }

    fn duration(&mut self, name: &'static str, min: Duration) -> Result<Option<Duration>, ConfigError> {
        let Some(text) = self.text(name) else { return Ok(None) };
        let duration = units::duration(&text).expect("checked: duration");
        if !(min..=DURATION_MAX).contains(&duration) {
            return Err(self.invalid(name, &format!("must be from {}ms to 10m", min.as_millis())));
        }
        Ok(Some(duration))
    }

    fn invalid(&self, name: &str, problem: &str) -> ConfigError {
        ConfigError::invalid(format!("sinks.{}.{name}", self.sink), problem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    const HOOK: &str = "[sinks.my-hook]\nkind = \"webhook\"\nurl = \"http://127.0.0.1:1/hunter2\"\n";

    fn variable(name: &str, text: &str) -> (String, String) {
        (format!("KV__SINKS__{name}"), text.to_owned())
    }

    #[test]
    fn environment_completes_a_sink_or_defines_one() {
        let variables =
            [variable("MY_HOOK__SECRET", "hunter2"), variable("LOG__KIND", "files"), variable("LOG__PATH", "out")];
        let config = Config::parse(Some(HOOK), variables).unwrap();
        assert_eq!(config.sinks["my-hook"].read_secret().unwrap().as_deref(), Some("hunter2"));
        assert_eq!(config.sinks["my-hook"].timeout, Duration::from_secs(10));
        assert_eq!(config.sinks["log"].batch_interval, FILE_BATCH_INTERVAL);
        let error = Config::parse(None, [variable("LOG__PAHT", "out")]).unwrap_err().to_string();
        assert!(error.ends_with("did you mean KV__SINKS__LOG__PATH?"), "{error}");
    }

    #[test]
    fn secrets_are_not_printed() {
        let config = Config::parse(Some(&format!("{HOOK}secret = \"hunter2\"\n")), []).unwrap();
        for text in [config.to_toml(), config.to_toml_for_log(), format!("{:?}", config.sinks)] {
            assert!(text.contains("my-hook") && !text.contains("hunter2"), "{text}");
        }
        let error = Config::parse(Some(&config.to_toml()), []).unwrap_err().to_string();
        assert!(error.contains("left out by --print-config"), "{error}");
    }

    #[test]
    fn invalid_sink_is_refused_with_the_key_and_the_fix() {
        for (text, expected) in [
            ("[sinks]\nkind = \"files\"".to_owned(), "write [sinks.NAME]"),
            ("[sinks.\"a/b\"]\nkind = \"files\"".to_owned(), "is not a valid name"),
            ("[sinks.a]\npath = \"out\"".to_owned(), "sinks.a.kind is missing"),
            ("[sinks.a]\nkind = \"files\"".to_owned(), "sinks.a.path is missing"),
            ("[sinks.a]\nkind = \"kafka\"\nbrokers = [\"b\"]".to_owned(), "sinks.a.brokers must list"),
            (format!("{HOOK}topic = \"t\""), "sinks.my-hook.topic has no effect on this webhook sink"),
            (format!("{HOOK}timeuot = \"1s\""), "did you mean sinks.my-hook.timeout?"),
            (format!("{HOOK}timeout = \"0s\""), "must be from 10ms to 10m"),
            (format!("{HOOK}secret = [\"hunter2\"]"), "write a quoted string"),
            (format!("{HOOK}secret = \"hunter2\"\nsecret_file = \"f\""), "keep one of them"),
        ] {
            let error = Config::parse(Some(&text), []).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{text}: {error}");
        }
    }
}
