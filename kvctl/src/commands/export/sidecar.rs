//! Checkpoint files, stored next to an import or export file so that it can be resumed.
//!
//! **Invariant.** A checkpoint covers only completed work, and atomically replaces the previous one.

use anyhow::Context as _;
use serde::{Serialize, de::DeserializeOwned};
use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

/// The path of a checkpoint file.
#[derive(Clone, Debug)]
pub struct Sidecar {
    path: PathBuf,
}

impl Sidecar {
    /// The checkpoint `file.suffix`.
    pub fn beside(file: &Path, suffix: &str) -> Self {
        let mut path = file.as_os_str().to_owned();
        path.push(".");
        path.push(suffix);
        Sidecar { path: path.into() }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns `None` if the file does not exist.
    pub fn read<T: DeserializeOwned>(&self) -> anyhow::Result<Option<T>> {
        let text = match fs::read_to_string(&self.path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", self.path.display())),
        };
        let unreadable = || format!("{} cannot be read: remove it to start over", self.path.display());
        serde_json::from_str(&text).map(Some).with_context(unreadable)
    }

    /// Replaces the checkpoint atomically and durably. Only its owner can read it, since it may hold a key.
    pub fn write<T: Serialize>(&self, checkpoint: &T) -> anyhow::Result<()> {
        let mut temporary = self.path.clone().into_os_string();
        temporary.push(".new");
        let text = serde_json::to_vec(checkpoint)?;
        let write = || {
            let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            file.write_all(&text)?;
            file.sync_data()?;
            fs::rename(&temporary, &self.path)
        };
        write().with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// Removes the checkpoint, if it exists.
    pub fn remove(&self) -> anyhow::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot remove {}", self.path.display()))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;
    use tempfile::TempDir;

    #[test]
    fn read_returns_last_written_checkpoint() {
        let folder = TempDir::new().unwrap();
        let sidecar = Sidecar::beside(&folder.path().join("rows.jsonl.gz"), "resume");
        assert!(sidecar.path().ends_with("rows.jsonl.gz.resume"));
        assert_eq!(sidecar.read::<Vec<u64>>().unwrap(), None);
        sidecar.write(&[1, 2]).unwrap();
        sidecar.write(&[3]).unwrap();
        assert_eq!(sidecar.read::<Vec<u64>>().unwrap(), Some(vec![3]));
        assert_eq!(fs::metadata(sidecar.path()).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "nothing else is left behind");
        fs::write(sidecar.path(), "nonsense").unwrap();
        assert!(sidecar.read::<Vec<u64>>().unwrap_err().to_string().contains("remove it"));
        sidecar.remove().unwrap();
        sidecar.remove().unwrap();
        assert_eq!(sidecar.read::<Vec<u64>>().unwrap(), None);
    }
}
