//! The directories of the engine's databases, and the atomic switch from a damaged one to its copy.
//!
//! An open database cannot be renamed. So the copy `db.N` is committed by creating the file `db.N/COMPLETE`, and the
//! next start renames the highest complete copy to `db`.

use super::ingest::{io_error, sync_directory};
use crate::error::StorageError;
use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

const DATABASE: &str = "db";
const COMPLETE: &str = "COMPLETE";

pub(super) fn copy_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{DATABASE}.{number}"))
}

/// Makes the flushed copy at `path` the database that the next start opens.
pub(super) fn commit(directory: &Path, path: &Path) -> Result<(), StorageError> {
    sync_directory(directory)?;
    let marker = path.join(COMPLETE);
    File::create(&marker).and_then(|file| file.sync_all()).map_err(|why| io_error("create", &marker, &why))?;
    sync_directory(path)
}

/// Leaves only the current database in `directory`, and returns its path. It can be repeated after a crash.
pub(super) fn settle(directory: &Path) -> Result<PathBuf, StorageError> {
    let path = directory.join(DATABASE);
    fs::create_dir_all(&path).map_err(|why| io_error("create", &path, &why))?;
    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory).map_err(|why| io_error("list", directory, &why))? {
        let name = entry.map_err(|why| io_error("list", directory, &why))?.file_name();
        if let Some(Ok(number)) = name.to_string_lossy().strip_prefix("db.").map(str::parse::<u64>) {
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    let mut current = None;
    for number in numbers.into_iter().rev() {
        let copy = copy_path(directory, number);
        if current.is_none() && copy.join(COMPLETE).try_exists().map_err(|why| io_error("stat", &copy, &why))? {
            current = Some(copy);
        } else {
            remove(&copy)?;
        }
    }
    if let Some(copy) = current {
        remove(&path)?;
        // An older copy must not come back once this one has lost its number.
        sync_directory(directory)?;
        fs::rename(&copy, &path).map_err(|why| io_error("rename", &copy, &why))?;
    }
    sync_directory(directory)?;
    Ok(path)
}

/// Removes a directory, if it exists.
pub(super) fn remove(path: &Path) -> Result<(), StorageError> {
    match fs::remove_dir_all(path) {
        Err(why) if why.kind() != io::ErrorKind::NotFound => Err(io_error("remove", path, &why)),
        _ => Ok(()),
    }
}
