//! Verifies the checksums of one table file.
//!
//! RocksDB's C API verifies only a whole database, at full speed. It also verifies a file before ingesting it, so the
//! file is hard-linked into an empty scratch database. The link keeps it whole if a compaction deletes it meanwhile.

use super::{database::Damage, error::from_message, ffi, ingest::io_error, layout, options::Tuning};
use crate::error::StorageError;
use rocksdb::{DB, LogLevel};
use std::{
    fs::{self, File},
    io,
    path::Path,
};

/// The scratch directory, inside that of the engine.
pub(super) const SCRATCH: &str = "scrub";

pub(super) fn verify_file(path: &Path, scratch: &Path, tuning: &Tuning, damage: &Damage) -> Result<(), StorageError> {
    layout::remove(scratch)?;
    let verified = verify_in(path, scratch, tuning, damage);
    verified.and(layout::remove(scratch))
}

fn verify_in(path: &Path, scratch: &Path, tuning: &Tuning, damage: &Damage) -> Result<(), StorageError> {
    fs::create_dir(scratch).map_err(|why| io_error("create", scratch, &why))?;
    let link = scratch.join("table");
    match fs::hard_link(path, &link) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(()),
        linked => linked.map_err(|why| io_error("link", path, &why))?,
    }
    drop_cached_pages(&File::open(&link).map_err(|why| io_error("open", path, &why))?);
    let mut options = tuning.base();
    options.create_if_missing(true);
    options.set_disable_auto_compactions(true);
    options.set_log_level(LogLevel::Error);
    options.set_manifest_preallocation_size(4096);
    let db = DB::open(&options, scratch.join("db")).map_err(|error| from_message("scrub", error.as_ref()))?;
    let Err(error) = ffi::ingest_verified(&db, &link) else { return Ok(()) };
    let message = error.to_string().replace(&*link.to_string_lossy(), &path.to_string_lossy());
    if damage.record(&message) { Err(StorageError::Damaged(message)) } else { Err(from_message("scrub", &message)) }
}

/// Has the next read come from the disk. Only a hint.
fn drop_cached_pages(_file: &File) {
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(_file, 0, None, rustix::fs::Advice::DontNeed);
}
