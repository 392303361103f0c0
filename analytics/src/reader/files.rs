//! Folders and globs: the files that a path stands for.

use super::{LoadError, ReadError};
use std::{
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
};

/// Files and folders that one path may stand for.
const FILES_MAX: usize = 100_000;

/// The files of a folder and its subfolders, or those that match a pattern, sorted by path. `None` for any other path.
pub fn expand(path: &Path) -> Result<Option<Vec<PathBuf>>, ReadError> {
    let unreadable = |problem: String| ReadError::Unreadable { path: path.to_owned(), problem };
    let pattern = path.to_str().filter(|text| is_pattern(text) && !path.exists());
    let mut pending = Vec::new();
    if let Some(pattern) = pattern {
        let matches = glob::glob(pattern).map_err(|error| unreadable(format!("is no pattern: {}", error.msg)))?;
        let takes_hidden = is_hidden(path);
        let is_named = |part: &OsStr| path.iter().any(|named| named == part);
        for found in matches.take(FILES_MAX + 1) {
            let found = found.map_err(|error| LoadError::File { path: error.path().into(), error: error.into() })?;
            let is_skipped = found.iter().any(|part| is_hidden(Path::new(part)) && !is_named(part));
            // `**` matches a folder and the files in it.
            if (takes_hidden || !is_skipped) && !(found.is_dir() && pattern.contains("**")) {
                pending.push(found);
            }
        }
    } else if path.is_dir() {
        pending.push(path.to_owned());
    } else {
        return Ok(None);
    }
    let mut files = Vec::new();
    let mut visited = 0;
    while let Some(next) = pending.pop() {
        visited += 1;
        if visited + pending.len() > FILES_MAX {
            return Err(unreadable(format!("stands for more than the limit of {FILES_MAX} files: narrow the pattern")));
        }
        let failed = |error| LoadError::File { path: next.clone(), error };
        let metadata = fs::metadata(&next).map_err(failed)?;
        if metadata.is_dir() {
            for entry in fs::read_dir(&next).map_err(failed)? {
                let entry = entry.map_err(failed)?.path();
                if !is_hidden(&entry) {
                    pending.push(entry);
                }
            }
        } else if metadata.is_file() && metadata.len() > 0 {
            files.push(next);
        }
    }
    if files.is_empty() {
        let problem = if pattern.is_some() { "no file matches this pattern" } else { "this directory has no files" };
        let error = std::io::Error::new(std::io::ErrorKind::NotFound, problem);
        return Err(LoadError::File { path: path.to_owned(), error }.into());
    }
    files.sort();
    files.dedup();
    Ok(Some(files))
}

pub fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Spark and Dask put `_SUCCESS`, `_metadata` and `.crc` files beside the data.
fn is_hidden(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_encoded_bytes().starts_with(b".") || name.as_encoded_bytes().starts_with(b"_"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_skips_the_hidden_folders_that_it_does_not_name() {
        let folder = tempfile::TempDir::new().unwrap();
        let root = folder.path();
        fs::create_dir(root.join("_temporary")).unwrap();
        for name in ["a.csv", "_temporary/a.csv"] {
            fs::write(root.join(name), "x\n1\n").unwrap();
        }
        for (pattern, name) in [("**/*.csv", "a.csv"), ("_temporary/*.csv", "_temporary/a.csv")] {
            assert_eq!(expand(&root.join(pattern)).unwrap(), Some(vec![root.join(name)]));
        }
    }
}
