//! Reloading: the configuration on SIGHUP, and the cluster key and certificates whenever their files change.
//!
//! Of the configuration, `log.filter` is applied; the changes that need a restart are named.
//!
//! **Invariant.** A file that cannot be used is logged, and changes nothing.

use kvorum_server_core::{
    cluster_key::{ClusterKey, KeyFile},
    config::{Config, ConfigError},
    observability::logging::Logger,
    tls::{self, ExpiryWarnings, NodeTls},
};
use metrics::gauge;
use std::{io, time::Duration};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    task::spawn_blocking,
    time::timeout,
};

/// Interval between reads of the key and certificate files. Contents are compared, since a secret volume changes them
/// behind symbolic links.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Handles the signal from its first poll on. Returns only if that is impossible.
pub async fn on_hangup(load: impl Fn() -> Result<Config, ConfigError>, running: &Config, logger: &Logger) -> io::Error {
    let mut hangups = match signal(SignalKind::hangup()) {
        Ok(hangups) => hangups,
        Err(error) => return error,
    };
    while hangups.recv().await.is_some() {
        if let Err(error) = load().and_then(|config| apply(&config, running, logger)) {
            tracing::error!(%error, "the configuration was not reloaded");
        }
    }
    io::Error::other("signals are no longer delivered")
}

fn apply(config: &Config, running: &Config, logger: &Logger) -> Result<(), ConfigError> {
    logger.set_filter(&config.log.filter)?;
    tracing::info!(filter = config.log.filter, "configuration reloaded");
    let mut keys = running.changed_keys(config);
    keys.remove("log.filter");
    if !keys.is_empty() {
        tracing::warn!(?keys, "these changes need a restart");
    }
    Ok(())
}

/// Follows the key and certificate files. A signal from `hangups` skips the wait. Returns only after a panic.
pub async fn follow_credentials(key_file: KeyFile, tls: NodeTls, mut hangups: Signal) -> String {
    key_file.log();
    let mut credentials = Credentials { key_file, tls, logged: Default::default(), expiry: ExpiryWarnings::default() };
    loop {
        credentials = match spawn_blocking(move || credentials.reload()).await {
            Ok(credentials) => credentials,
            Err(error) => return format!("reloading the credentials failed: {error}"),
        };
        if timeout(POLL_INTERVAL, hangups.recv()).await.is_ok() {
            credentials.logged = Default::default();
        }
    }
}

struct Credentials {
    key_file: KeyFile,
    tls: NodeTls,
    /// The current error of the key file, the peer certificates and the client port's, so that each is logged once.
    logged: [Option<String>; 3],
    expiry: ExpiryWarnings,
}

impl Credentials {
    fn reload(mut self) -> Self {
        let before = self.key_file.keys.accepted();
        let NodeTls { peer, client } = &self.tls;
        let errors = [
            self.key_file.reload().err().map(|error| error.to_string()),
            peer.reload().err().map(|error| error.to_string()),
            client.as_ref().and_then(|client| client.reload().err()).map(|error| error.to_string()),
        ];
        for (error, _) in errors.iter().zip(&self.logged).filter(|(error, logged)| error != logged) {
            if let Some(error) = error {
                tracing::error!(%error, "credentials were not reloaded");
            }
        }
        gauge!("kv_server_credentials_reload_failed").set(f64::from(u8::from(errors.iter().any(Option::is_some))));
        self.logged = errors;
        let accepted = self.key_file.keys.accepted();
        let position = |key: &ClusterKey| accepted.iter().position(|it| it == key).map_or(0, |index| index + 1);
        for key in before.iter().chain(&accepted) {
            gauge!("kv_server_cluster_key_position", "fingerprint" => key.fingerprint()).set(position(key) as f64);
        }
        self.expiry.report(&self.tls.expiries(), tls::now_s());
        self
    }
}
