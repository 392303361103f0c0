//! The file `keyring`: a node's data keys, oldest first, in an [envelope](super::envelope) with the magic `KVKR`.
//!
//! Its format is the [`Coverage`] of the engine and journal beside it: 1 for values, and 2 for files.
//!
//! **Invariant.** Every start adds a random data key, which is durable before it encrypts anything. So no two runs
//! encrypt with one key, even those of a directory and its copy.

use super::{
    atomic_file,
    envelope::{self, Envelope, Header, random},
    storage_key::StorageKey,
};
use kvorum_storage::cipher::{Cipher, Coverage, DataKey};
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

pub(super) const FILE: &str = "keyring";

const HEADER_OF_VALUES: Header = *b"KVKR\x01";
const HEADER_OF_FILES: Header = *b"KVKR\x02";

/// Why the data keys are not available.
#[derive(Debug, thiserror::Error)]
pub enum KeyringError {
    #[error("cannot {operation} {}: {why}", .file.display())]
    Io { file: PathBuf, operation: &'static str, why: io::Error },
    #[error(
        "{} is missing, and the data cannot be decrypted without it: put it back, or replace the node (`kvctl node \
         forget`)", .0.display()
    )]
    Missing(PathBuf),
    #[error(
        "{} is damaged or from a later release: put an intact copy back, or replace the node (`kvctl node forget`)",
        .0.display()
    )]
    Damaged(PathBuf),
    #[error(
        "the storage key does not decrypt {}: give the key of this node's last start (to rotate, keep it on the line \
         after the new key)", .0.display()
    )]
    WrongKey(PathBuf),
}

/// The data keys of a directory.
pub(super) struct Keyring {
    /// Oldest first.
    keys: Vec<DataKey>,
    pub(super) coverage: Coverage,
}

impl Keyring {
    pub(super) fn new(coverage: Coverage) -> Self {
        Keyring { keys: Vec::new(), coverage }
    }

    /// Decrypts the keyring in `directory` with whichever of `keys` fits.
    pub(super) fn load(directory: &Path, keys: &[StorageKey]) -> Result<Self, KeyringError> {
        let file = directory.join(FILE);
        let bytes = match fs::read(&file) {
            Ok(bytes) => bytes,
            Err(why) if why.kind() == io::ErrorKind::NotFound => return Err(KeyringError::Missing(file)),
            Err(why) => return Err(KeyringError::Io { file, operation: "read", why }),
        };
        let Some((envelope, coverage)) = parse(&bytes) else { return Err(KeyringError::Damaged(file)) };
        let plain = envelope.decrypt(keys).ok_or(KeyringError::WrongKey(file))?;
        Ok(Keyring { keys: plain.as_chunks().0.to_vec(), coverage })
    }

    /// How many runs have used it.
    pub(super) fn runs(&self) -> usize {
        self.keys.len()
    }

    /// Adds a data key, durably stores the keyring under `key`, and returns the cipher of this run.
    pub(super) fn begin_run(mut self, directory: &Path, key: &StorageKey) -> Result<Arc<Cipher>, KeyringError> {
        let failed = |operation| move |why| KeyringError::Io { file: directory.join(FILE), operation, why };
        let fresh = random().map_err(failed("make a key for"))?;
        let nonce = random().map_err(failed("make a nonce for"))?;
        let cipher = Cipher::new(&self.keys, fresh, self.coverage);
        self.keys.push(fresh);
        atomic_file::replace(directory, FILE, &self.encode(key, nonce)).map_err(failed("write"))?;
        Ok(Arc::new(cipher))
    }

    fn encode(&self, key: &StorageKey, nonce: [u8; 24]) -> Vec<u8> {
        let header = match self.coverage {
            Coverage::Values => HEADER_OF_VALUES,
            Coverage::Files => HEADER_OF_FILES,
        };
        envelope::encrypt(header, key, nonce, self.keys.as_flattened())
    }
}

/// What is encrypted in `directory`; `None` if it has no readable keyring.
pub(super) fn coverage(directory: &Path) -> Option<Coverage> {
    parse(&fs::read(directory.join(FILE)).ok()?).map(|(_, coverage)| coverage)
}

fn parse(bytes: &[u8]) -> Option<(Envelope<'_>, Coverage)> {
    let envelope = Envelope::parse(bytes)?;
    match *envelope.header {
        HEADER_OF_VALUES => Some((envelope, Coverage::Values)),
        HEADER_OF_FILES => Some((envelope, Coverage::Files)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyring(coverage: Coverage) -> Keyring {
        Keyring { keys: vec![[1; 32]], coverage }
    }

    /// Ciphertext and tag were computed with libsodium.
    #[test]
    fn format_1_golden_bytes() {
        #[rustfmt::skip]
        let rest: &[u8] = &[
            92, 8, 32, 94, 60, 82, 59, 134, 129, 50, 134, 207, 53, 142, 121, 248,
            152, 112, 210, 51, 143, 143, 241, 19, 79, 168, 161, 2, 104, 217, 37, 85,
            232, 96, 130, 53, 132, 43, 215, 34, 194, 142, 10, 33, 133, 83, 63, 81,
            142, 94, 224, 57,
        ];
        let fixture = [&HEADER_OF_VALUES[..], &[3; 24], rest].concat();
        let root = tempfile::tempdir().unwrap();
        assert_eq!(keyring(Coverage::Values).encode(&[2; 32], [3; 24]), fixture);
        fs::write(root.path().join(FILE), &fixture).unwrap();
        assert_eq!(Keyring::load(root.path(), &[[9; 32], [2; 32]]).unwrap().keys, [[1; 32]]);
        for at in 0..fixture.len() {
            let mut changed = fixture.clone();
            changed[at] ^= 1;
            assert!(parse(&changed).is_none() && parse(&fixture[..at]).is_none());
        }
    }

    #[test]
    fn format_2_differs_in_its_header_and_tag() {
        let [values, files] = [Coverage::Values, Coverage::Files].map(|it| keyring(it).encode(&[2; 32], [3; 24]));
        assert_eq!(files[..61], [&b"KVKR\x02"[..], &values[5..61]].concat());
        assert_ne!(files[61..77], values[61..77]);
        assert_eq!(parse(&files).unwrap().1, Coverage::Files);
    }

    #[test]
    fn copies_of_a_directory_go_on_with_different_keys() {
        let root = tempfile::tempdir().unwrap();
        let [one, other] = [(); 2].map(|()| {
            keyring(Coverage::Files).begin_run(root.path(), &[2; 32]).unwrap();
            Keyring::load(root.path(), &[[2; 32]]).unwrap().keys
        });
        assert!(one[0] == other[0] && one[1] != other[1]);
    }
}
