//! The small files of a data directory that hold secrets: the cluster key and the copies of the cluster map.
//!
//! A node needs them before it has a keyring. So a node that encrypts its files puts each into an
//! [envelope](super::envelope) with the magic `KVSF` and format 1, under the storage key itself.
//!
//! **Invariant.** Nothing is encrypted that the last release must read after a rollback.

use super::{
    atomic_file,
    envelope::{self, Envelope, Header},
    keyring,
    storage::has_data,
    storage_key::StorageKeys,
};
use kvorum_api::Feature;
use kvorum_consensus::metadata::ClusterMap;
use kvorum_storage::cipher::Coverage;
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The name of the stored cluster key.
pub(crate) const CLUSTER_KEY: &str = "cluster.key";

const HEADER: Header = *b"KVSF\x01";

/// Why an encrypted file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum DecryptError {
    #[error("it is encrypted, and needs encryption.key_file or encryption.key_command")]
    NoKey,
    #[error("it is an encrypted copy from a data directory")]
    Copied,
    #[error("the storage key does not decrypt it")]
    WrongKey,
    #[error("it is encrypted and damaged")]
    Damaged,
}

/// Reads and writes the small files of one data directory.
#[derive(Clone, Debug)]
pub struct SmallFiles {
    directory: PathBuf,
    pub(super) keys: StorageKeys,
}

impl SmallFiles {
    #[must_use]
    pub fn new(directory: &Path, keys: StorageKeys) -> Self {
        SmallFiles { directory: directory.to_owned(), keys }
    }

    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// What a storage key may encrypt here. `map` is the node's newest. A node without one has either lost it, or
    /// founds a cluster.
    pub(super) fn coverage(&self, map: Option<&ClusterMap>) -> Coverage {
        let is_final = map.map_or_else(|| !has_data(&self.directory), |map| map.has(Feature::EncryptedFiles));
        if is_final { Coverage::Files } else { keyring::coverage(&self.directory).unwrap_or(Coverage::Values) }
    }

    /// The content of a file with these bytes.
    pub(crate) fn decrypt(&self, bytes: Vec<u8>) -> Result<Vec<u8>, DecryptError> {
        if !bytes.starts_with(&HEADER) {
            return Ok(bytes);
        }
        if self.keys.0.is_empty() {
            return Err(DecryptError::NoKey);
        }
        Envelope::parse(&bytes).ok_or(DecryptError::Damaged)?.decrypt(&self.keys.0).ok_or(DecryptError::WrongKey)
    }

    /// The content of a file that lies outside the directory.
    pub(crate) fn require_plain(bytes: Vec<u8>) -> Result<Vec<u8>, DecryptError> {
        if bytes.starts_with(&HEADER) { Err(DecryptError::Copied) } else { Ok(bytes) }
    }

    /// Durably replaces a file. `map` is as for [`SmallFiles::coverage`].
    pub(crate) fn write(&self, name: &str, content: &[u8], map: Option<&ClusterMap>) -> io::Result<()> {
        if self.keys.0.is_empty() || self.coverage(map) == Coverage::Values {
            return atomic_file::replace(&self.directory, name, content);
        }
        self.write_encrypted(name, content)
    }

    fn write_encrypted(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let bytes = envelope::encrypt(HEADER, &self.keys.0[0], envelope::random()?, content);
        atomic_file::replace(&self.directory, name, &bytes)
    }

    /// Rewrites a file that is under an earlier storage key, or is plain in a directory whose files are encrypted.
    pub(crate) fn encrypt_anew(&self, name: &str) -> io::Result<()> {
        let path = self.directory.join(name);
        // The target of a link belongs to the operator.
        if self.keys.0.is_empty() || path.is_symlink() || !path.try_exists()? {
            return Ok(());
        }
        let bytes = fs::read(path)?;
        let is_current = Envelope::parse(&bytes).is_some_and(|envelope| envelope.decrypt(&self.keys.0[..1]).is_some());
        let may_encrypt = || bytes.starts_with(&HEADER) || self.coverage(None) == Coverage::Files;
        if is_current || !may_encrypt() {
            return Ok(());
        }
        // The reader of a file reports it if it does not decrypt.
        self.decrypt(bytes).map_or(Ok(()), |content| self.write_encrypted(name, &content))
    }
}
