//! Why a sink did not take a batch.

use std::error::Error;
use thiserror::Error;

/// A failed attempt. The message is shown to users who may monitor the cluster, so it holds no secret, key or value.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SinkError {
    /// The receiver is down or wrongly set up. No event is at fault, so the same batch is tried again.
    #[error("{0}")]
    Failed(String),
    /// The receiver will never take some event of the batch, and does not say which.
    #[error("{0}")]
    Rejected(String),
    /// The receiver did not finish in time, so the next batch is smaller.
    #[error("{0}")]
    TimedOut(String),
}

/// What rustls says of a certificate that it cannot verify. Some libraries pass on only the text.
pub const UNTRUSTED: &str = "invalid peer certificate";

impl SinkError {
    pub fn failed(message: impl Into<String>) -> Self {
        SinkError::Failed(message.into())
    }

    /// A failure with its chain of causes, each named once, and with the fix if that is a certificate.
    pub fn caused(what: &str, error: &dyn Error) -> Self {
        let mut message = format!("{what}: {error}");
        let mut source = error.source();
        while let Some(cause) = source {
            let text = cause.to_string();
            if !message.contains(&text) {
                message = format!("{message}: {text}");
            }
            source = cause.source();
        }
        if message.contains(UNTRUSTED) {
            message.push_str(": set ca_file to its CA, and use a host name that it has");
        }
        SinkError::Failed(message)
    }
}
