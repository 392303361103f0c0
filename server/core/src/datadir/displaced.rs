//! The file `displaced`, which marks the data directory of a cluster that was founded at another cluster's address.
//!
//! It holds the reason as text. Without it, a service manager would restart the node, which would serve until the other
//! cluster's next claim.

use super::atomic_file;
use std::{fs, io, path::Path};

/// Its name in the data directory.
pub const FILE: &str = "displaced";

/// Marks the directory durably.
///
/// # Errors
/// The file cannot be written.
pub fn record(directory: &Path, why: &str) -> io::Result<()> {
    atomic_file::replace(directory, FILE, why.as_bytes())
}

/// Why the directory was marked, if it was.
#[must_use]
pub fn reason(directory: &Path) -> Option<String> {
    fs::read(directory.join(FILE)).ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}
