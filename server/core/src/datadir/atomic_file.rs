//! Atomic, durable replacement of small files, and durable creation of their directory.
//!
//! ```text
//!   name.new ── written, synced ── renamed over name ── directory synced
//! ```
//!
//! **Invariant.** A reader sees the old or the new contents, never a mixture, and the new ones once the call has
//! returned.

use super::permissions;
use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

/// Readable by the owner only.
const MODE: u32 = 0o600;

/// Atomically creates or replaces `name` in `directory`. Only its owner may read it.
///
/// # Errors
/// An I/O error.
pub(crate) fn replace(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    // A temporary file left by an interrupted attempt may have a different mode.
    let temporary = remove_temporary(directory, name)?;
    let mut file = File::options().write(true).create_new(true).mode(MODE).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, directory.join(name))?;
    File::open(directory)?.sync_all()
}

/// Removes what an interrupted [`replace`] of `name` has left, and returns the path of that file.
///
/// # Errors
/// An I/O error.
pub(crate) fn remove_temporary(directory: &Path, name: &str) -> io::Result<PathBuf> {
    let temporary = directory.join(format!("{name}.new"));
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(temporary),
    }
}

/// Renames a file within a directory. The rename is durable once the next [`replace`] there has returned.
///
/// # Errors
/// An I/O error.
pub(crate) fn rename(directory: &Path, from: &str, to: &str) -> io::Result<()> {
    fs::rename(directory.join(from), directory.join(to))
}

/// Creates a directory and its missing ancestors, syncs the name of each, and closes it to other users.
///
/// # Errors
/// An I/O error.
pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    fs::create_dir_all(&path)?;
    permissions::restrict(&path);
    for parent in path.ancestors().skip(1).take(missing) {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}
