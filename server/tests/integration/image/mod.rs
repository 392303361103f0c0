//! Crash images: point-in-time copies of a directory in use, as a power loss would leave it.
//!
//! **Invariant.** An image is consistent: every file it references is in it.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

/// Takes a point-in-time copy, retrying if files changed meanwhile, for example through a compaction.
pub fn image(from: &Path, to: &Path) {
    loop {
        let before = listing(from);
        copy(from, to);
        if listing(from) == before {
            return;
        }
        fs::remove_dir_all(to).unwrap();
    }
}

/// Lists every file with its size, except RocksDB's info log, which grows constantly.
fn listing(directory: &Path) -> BTreeMap<PathBuf, u64> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let is_text_log = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("LOG"));
        if is_text_log {
            continue;
        }
        if path.is_dir() {
            files.extend(listing(&path));
        } else if let Ok(metadata) = fs::metadata(&path) {
            files.insert(path, metadata.len());
        }
    }
    files
}

/// Copies a directory. A file deleted meanwhile is skipped; `image` detects that from the listing.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else if let Err(why) = fs::copy(entry.path(), target) {
            assert_eq!(why.kind(), io::ErrorKind::NotFound, "{why}");
        }
    }
}
