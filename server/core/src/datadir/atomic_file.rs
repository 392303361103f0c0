//! Atomic, durable replacement of small files, and durable creation of their directory.
//!
//! ```text
//!   name.new ── written, synced ── renamed over name ── directory synced
//! ```
//!
//! **Invariant.** A reader sees the old or the new contents, never a mixture, and the new ones once the call has
//! returned.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

/// World-readable.
const MODE_PUBLIC: u32 = 0o644;
/// Readable by the owner only.
const MODE_SECRET: u32 = 0o600;

/// Atomically creates or replaces `name` in `directory`.
///
/// # Errors
/// An I/O error.
pub(crate) fn replace(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    write(directory, name, bytes, MODE_PUBLIC)
}

/// Like `replace`, for a file that only its owner may read.
///
/// # Errors
/// An I/O error.
pub(crate) fn replace_secret(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    write(directory, name, bytes, MODE_SECRET)
}

/// Renames a file within a directory. The rename is durable once the next [`replace`] there has returned.
///
/// # Errors
/// An I/O error.
pub(crate) fn rename(directory: &Path, from: &str, to: &str) -> io::Result<()> {
    fs::rename(directory.join(from), directory.join(to))
}

/// Creates a directory and its missing ancestors, and syncs the name of each.
///
/// # Errors
/// An I/O error.
pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    fs::create_dir_all(&path)?;
    for parent in path.ancestors().skip(1).take(missing) {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

fn write(directory: &Path, name: &str, bytes: &[u8], mode: u32) -> io::Result<()> {
    let new = directory.join(format!("{name}.new"));
    // A temporary file left by an interrupted attempt may have a different mode.
    match fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = File::options().write(true).create_new(true).mode(mode).open(&new)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&new, directory.join(name))?;
    File::open(directory)?.sync_all()
}
