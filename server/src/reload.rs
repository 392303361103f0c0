//! Reloads the configuration on SIGHUP: applies `log.filter`, and names the changes that need a restart.

use crate::{
    config::{Config, ConfigError},
    observability::logging::Logger,
};
use std::{io, path::Path};
use tokio::signal::unix::{SignalKind, signal};

/// Handles the signal from its first poll on. Returns only if that is impossible.
pub async fn on_hangup(path: Option<&Path>, running: &Config, logger: &Logger) -> io::Error {
    let mut hangups = match signal(SignalKind::hangup()) {
        Ok(hangups) => hangups,
        Err(error) => return error,
    };
    while hangups.recv().await.is_some() {
        if let Err(error) = reload(path, running, logger) {
            tracing::error!(%error, "the configuration was not reloaded");
        }
    }
    io::Error::other("signals are no longer delivered")
}

fn reload(path: Option<&Path>, running: &Config, logger: &Logger) -> Result<(), ConfigError> {
    let config = Config::load(path)?;
    logger.set_filter(&config.log.filter)?;
    tracing::info!(filter = config.log.filter, "configuration reloaded");
    let mut keys = running.changed_keys(&config);
    keys.remove("log.filter");
    if !keys.is_empty() {
        tracing::warn!(?keys, "these changes need a restart");
    }
    Ok(())
}
