//! The version and commit of the running program.
//!
//! `kvd` sets the commit when it starts. As a constant here, each commit would rebuild the whole server.

use std::sync::OnceLock;

static VERSION: OnceLock<String> = OnceLock::new();

pub fn set_commit(commit: &str) {
    VERSION.get_or_init(|| format!("{} ({commit})", env!("CARGO_PKG_VERSION")));
}

/// As `0.1.1 (79f1e03a)`, or without the commit if that is unknown.
pub fn version() -> &'static str {
    VERSION.get().map_or(env!("CARGO_PKG_VERSION"), String::as_str)
}

/// The name of the build in status, gossip and handshakes.
#[must_use]
pub fn name() -> String {
    format!("kvd {}", version())
}
