//! The file `keyring`: a node's data keys, encrypted with the operator's storage key.
//!
//! ```text
//!   magic "KVKR" · format 1 · nonce (24) · XChaCha20-Poly1305 of the data keys, oldest first · CRC-32 of all before
//! ```
//!
//! The nonce is random, and long enough for any number of nodes and starts to share a storage key. The checksum tells a
//! damaged file from a wrong key.
//!
//! **Invariant.** Every start adds a random data key, which is durable before it encrypts anything. So no two runs
//! encrypt with one key, even those of a directory and its copy.

use super::{atomic_file, storage_key::StorageKey};
use chacha20poly1305::{
    KeyInit as _, XChaCha20Poly1305,
    aead::{Aead as _, Payload},
};
use kvorum_storage::cipher::{Cipher, DataKey};
use rand::{TryRng as _, rngs::SysRng};
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

pub(super) const FILE: &str = "keyring";

/// The magic and the format.
const HEADER: &[u8; 5] = b"KVKR\x01";
const NONCE_BYTES: usize = 24;

/// Why the data keys are not available.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeyringError {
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

/// The data keys of a directory, oldest first.
#[derive(Default)]
pub(super) struct Keyring(Vec<DataKey>);

impl Keyring {
    /// Decrypts the keyring in `directory` with whichever of `keys` fits.
    pub(super) fn load(directory: &Path, keys: &[StorageKey]) -> Result<Self, KeyringError> {
        let file = directory.join(FILE);
        let bytes = match fs::read(&file) {
            Ok(bytes) => bytes,
            Err(why) if why.kind() == io::ErrorKind::NotFound => return Err(KeyringError::Missing(file)),
            Err(why) => return Err(KeyringError::Io { file, operation: "read", why }),
        };
        let Some((nonce, msg)) = split(&bytes) else { return Err(KeyringError::Damaged(file)) };
        let decrypt = |key: &StorageKey| {
            XChaCha20Poly1305::new(key.into()).decrypt(nonce.into(), Payload { msg, aad: HEADER }).ok()
        };
        let plain = keys.iter().find_map(decrypt).ok_or(KeyringError::WrongKey(file))?;
        Ok(Keyring(plain.as_chunks().0.to_vec()))
    }

    /// Adds a data key, durably stores the keyring under `key`, and returns the cipher of this run.
    pub(super) fn begin_run(mut self, directory: &Path, key: &StorageKey) -> Result<Arc<Cipher>, KeyringError> {
        let failed = |operation| move |why| KeyringError::Io { file: directory.join(FILE), operation, why };
        let (fresh, nonce) = random().and_then(|fresh| Ok((fresh, random()?))).map_err(failed("make a key for"))?;
        let cipher = Cipher::new(&self.0, fresh);
        self.0.push(fresh);
        atomic_file::replace_secret(directory, FILE, &self.encode(key, nonce)).map_err(failed("write"))?;
        Ok(Arc::new(cipher))
    }

    fn encode(&self, key: &StorageKey, nonce: [u8; NONCE_BYTES]) -> Vec<u8> {
        let payload = Payload { msg: self.0.as_flattened(), aad: HEADER };
        let encrypted = XChaCha20Poly1305::new(key.into()).encrypt(&nonce.into(), payload);
        let mut bytes = [&HEADER[..], &nonce, &encrypted.expect("a keyring is short")].concat();
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        bytes
    }
}

/// The nonce and the ciphertext of an intact file.
fn split(bytes: &[u8]) -> Option<(&[u8; NONCE_BYTES], &[u8])> {
    let (body, _) = bytes.split_last_chunk().filter(|(body, crc)| crc32fast::hash(body).to_be_bytes() == **crc)?;
    body.strip_prefix(HEADER)?.split_first_chunk()
}

fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    SysRng.try_fill_bytes(&mut bytes).map_err(|why| io::Error::other(why.to_string()))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let fixture = [&HEADER[..], &[3; 24], rest].concat();
        let root = tempfile::tempdir().unwrap();
        assert_eq!(Keyring(vec![[1; 32]]).encode(&[2; 32], [3; 24]), fixture);
        fs::write(root.path().join(FILE), &fixture).unwrap();
        assert_eq!(Keyring::load(root.path(), &[[9; 32], [2; 32]]).unwrap().0, [[1; 32]]);
        for at in 0..fixture.len() {
            let mut changed = fixture.clone();
            changed[at] ^= 1;
            assert!(split(&changed).is_none() && split(&fixture[..at]).is_none());
        }
    }

    #[test]
    fn copies_of_a_directory_go_on_with_different_keys() {
        let root = tempfile::tempdir().unwrap();
        let [one, other] = [(); 2].map(|()| {
            Keyring(vec![[1; 32]]).begin_run(root.path(), &[2; 32]).unwrap();
            Keyring::load(root.path(), &[[2; 32]]).unwrap().0
        });
        assert!(one[0] == other[0] && one[1] != other[1]);
    }
}
