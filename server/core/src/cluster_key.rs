//! The cluster key: a 32-byte secret shared by all nodes of a cluster.
//!
//! ```text
//!   --cluster-key FILE ▸ cluster.key_file ▸ <data>/cluster.key        the first one found
//!        │
//!        ├─ TLS between nodes     a derived CA
//!        ├─ join authentication   HMAC-SHA256
//!        └─ gossip encryption     a derived key
//! ```
//!
//! **Invariant.** The key is never sent or logged, and is written only to files that their owner alone can read. A node
//! with `cluster.key_file` keeps no copy, and [`SmallFiles`] encrypts that of any other.
//!
//! During a rotation the file has several keys, one a line. The first is used, and all are accepted.

use crate::datadir::{
    atomic_file,
    small_files::{self, DecryptError, SmallFiles},
    storage_key::StorageKeys,
};
use arc_swap::ArcSwap;
use hmac::{Hmac, KeyInit as _, Mac as _};
use kvorum_consensus::metadata::ClusterMap;
use rustix::process::{getegid, getgroups};
use sha2::Sha256;
use std::{
    fmt,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
};
use thiserror::Error;

/// Name of the key file in the data directory.
pub const FILE: &str = small_files::CLUSTER_KEY;

pub const KEY_BYTES: usize = 32;

/// Keys in one file. Each costs an attempt to decrypt a gossip datagram.
const KEYS_MAX: usize = 8;

/// Permission bits for the file's group and for other users.
const MODE_GROUP: u32 = 0o070;
const MODE_OTHERS: u32 = 0o007;

/// A failure to load or store the cluster key.
#[derive(Debug, Error)]
pub enum KeyError {
    #[error("cluster key {}: cannot {operation}: {why}", .file.display())]
    Io { file: PathBuf, operation: &'static str, why: io::Error },
    #[error(
        "cluster key {} must hold {} hexadecimal digits and nothing else (in a rotation, up to {KEYS_MAX} such lines): \
         make one with `kvd --new-cluster-key FILE`",
        .0.display(),
        2 * KEY_BYTES
    )]
    Malformed(PathBuf),
    #[error("cluster key {} is accessible to other users: run `chmod 600 {}`", .0.display(), .0.display())]
    InsecurePermissions(PathBuf),
    #[error(
        "cluster key {} cannot be read: {why}. On the node that has stored it, `kvd --config FILE --print-cluster-key` \
         prints it",
        .file.display()
    )]
    Encrypted { file: PathBuf, why: DecryptError },
    /// A multi-node bootstrap was configured without a key.
    #[error(
        "cluster.key_file is missing: all initial members need the same file, create one with `kvd --new-cluster-key \
         FILE`"
    )]
    MissingForBootstrap,
    #[error("--join needs --cluster-key FILE (or cluster.key_file): use the key file of an existing member")]
    MissingToJoin,
    /// The given file and the stored one have no key in common.
    #[error(
        "cluster key {} differs from the stored key {}: omit it, or pass the key of this node's cluster; if the node \
         missed a rotation, copy the first file over the second",
        .given.display(),
        .stored.display()
    )]
    Mismatch {
        /// The file named on the command line or in the configuration.
        given: PathBuf,
        /// The file in the data directory.
        stored: PathBuf,
    },
    /// The stored key of a node with peers is missing.
    #[error("{} is missing: set cluster.key_file or pass --cluster-key FILE, with the key of any other node", .0.display())]
    StoredKeyMissing(PathBuf),
}

/// The shared secret. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey([u8; KEY_BYTES]);

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKey(secret)")
    }
}

impl ClusterKey {
    /// `bytes` must be random.
    #[must_use]
    pub fn new(bytes: [u8; KEY_BYTES]) -> Self {
        ClusterKey(bytes)
    }

    /// Reads the key in use from a key file.
    ///
    /// # Errors
    /// As [`ClusterKeys::read`].
    pub fn read(file: &Path) -> Result<Self, KeyError> {
        ClusterKeys::read(file).map(|keys| keys.current())
    }

    fn parse(digits: &str) -> Option<Self> {
        let is_hex = digits.len() == 2 * KEY_BYTES && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        let byte = |at: usize| digits.get(2 * at..2 * at + 2).and_then(|pair| u8::from_str_radix(pair, 16).ok());
        let bytes: Vec<u8> = (0..KEY_BYTES).map(byte).collect::<Option<_>>().filter(|_| is_hex)?;
        bytes.try_into().ok().map(ClusterKey)
    }

    /// Writes the key to a new file with mode 0600.
    ///
    /// # Errors
    /// The file exists, or an I/O error.
    pub fn write_new(&self, file: &Path) -> Result<(), KeyError> {
        let write = || {
            let mut new = File::options().write(true).create_new(true).mode(0o600).open(file)?;
            new.write_all(self.to_hex().as_bytes())?;
            new.sync_all()
        };
        write().map_err(|why| KeyError::Io { file: file.to_owned(), operation: "create it", why })
    }

    /// Identifies the key in logs and metrics, and reveals nothing of it.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        self.derive("kvorum fingerprint 1")[..6].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Derives a subkey that reveals neither this key nor the subkeys of other purposes.
    #[must_use]
    pub fn derive(&self, purpose: &str) -> [u8; KEY_BYTES] {
        self.mac(&[purpose.as_bytes()]).finalize().into_bytes().into()
    }

    /// Returns an HMAC over `purpose` and the length-prefixed `parts`.
    #[must_use]
    pub fn prove(&self, purpose: &str, parts: &[&[u8]]) -> Vec<u8> {
        self.mac_of(purpose, parts).finalize().into_bytes().to_vec()
    }

    /// Verifies a proof in constant time.
    #[must_use]
    pub fn verify(&self, purpose: &str, parts: &[&[u8]], proof: &[u8]) -> bool {
        self.mac_of(purpose, parts).verify_slice(proof).is_ok()
    }

    fn mac_of(&self, purpose: &str, parts: &[&[u8]]) -> Hmac<Sha256> {
        let lengths: Vec<[u8; 8]> = parts.iter().map(|part| (part.len() as u64).to_be_bytes()).collect();
        let mut all: Vec<&[u8]> = vec![purpose.as_bytes(), &[0]];
        all.extend(lengths.iter().zip(parts).flat_map(|(length, part)| [length.as_slice(), part]));
        self.mac(&all)
    }

    fn mac(&self, parts: &[&[u8]]) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("an HMAC takes a key of any length");
        for part in parts {
            mac.update(part);
        }
        mac
    }

    fn to_hex(&self) -> String {
        let mut text: String = self.0.iter().map(|byte| format!("{byte:02x}")).collect();
        text.push('\n');
        text
    }
}

/// The accepted keys, of which the first is in use. Clones share them, and so follow a rotation.
#[derive(Clone, Debug)]
pub struct ClusterKeys(Arc<ArcSwap<Vec<ClusterKey>>>);

impl From<ClusterKey> for ClusterKeys {
    fn from(key: ClusterKey) -> Self {
        ClusterKeys(Arc::new(ArcSwap::from_pointee(vec![key])))
    }
}

impl ClusterKeys {
    /// Reads a key file that is not encrypted.
    ///
    /// # Errors
    /// The file is unreadable, accessible to other users, or malformed.
    pub fn read(file: &Path) -> Result<Self, KeyError> {
        ClusterKeys::read_with(file, &SmallFiles::new(Path::new(""), StorageKeys::default()))
    }

    /// Reads a key file, and decrypts it if it is the one in the data directory. No other would follow a rotation of
    /// the storage key.
    ///
    /// # Errors
    /// As [`ClusterKeys::read`], or it does not decrypt.
    pub fn read_with(file: &Path, files: &SmallFiles) -> Result<Self, KeyError> {
        let failed = |operation| move |why| KeyError::Io { file: file.to_owned(), operation, why };
        let bytes = fs::read(file).map_err(failed("read it"))?;
        let metadata = fs::metadata(file).map_err(failed("stat it"))?;
        // Allow access by one of the process's groups: Kubernetes grants access to volumes that way.
        let mut groups = getgroups().unwrap_or_default().into_iter().chain([getegid()]);
        let is_own_group = groups.any(|group| group.as_raw() == metadata.gid());
        if metadata.mode() & if is_own_group { MODE_OTHERS } else { MODE_GROUP | MODE_OTHERS } != 0 {
            return Err(KeyError::InsecurePermissions(file.to_owned()));
        }
        let is_stored = is_same_file(file, &files.directory().join(FILE));
        let bytes = if is_stored { files.decrypt(bytes) } else { SmallFiles::require_plain(bytes) };
        let bytes = bytes.map_err(|why| KeyError::Encrypted { file: file.to_owned(), why })?;
        let text = String::from_utf8_lossy(&bytes);
        let keys: Option<Vec<ClusterKey>> = text.split_whitespace().map(ClusterKey::parse).collect();
        let keys = keys.filter(|keys| (1..=KEYS_MAX).contains(&keys.len()));
        Ok(ClusterKeys(Arc::new(ArcSwap::from_pointee(keys.ok_or_else(|| KeyError::Malformed(file.to_owned()))?))))
    }

    /// Loads the keys stored in a data directory, if any.
    ///
    /// # Errors
    /// As [`ClusterKeys::read_with`].
    pub fn load_stored(files: &SmallFiles) -> Result<Option<Self>, KeyError> {
        let file = files.directory().join(FILE);
        if !file.exists() {
            return Ok(None);
        }
        // The platform may have widened the permissions of the whole volume. If this fails, `read` checks the mode.
        let _ = fs::set_permissions(&file, PermissionsExt::from_mode(0o600));
        ClusterKeys::read_with(&file, files).map(Some)
    }

    /// Durably stores the keys in a data directory. `map` is the node's newest.
    ///
    /// # Errors
    /// An I/O error.
    pub fn store(&self, files: &SmallFiles, map: Option<&ClusterMap>) -> Result<(), KeyError> {
        files.write(FILE, self.to_text().as_bytes(), map).map_err(stored_error(files, "write it"))
    }

    /// Durably deletes the keys that are stored in a data directory, unless that file is `configured`.
    ///
    /// # Errors
    /// An I/O error.
    pub fn delete_stored(files: &SmallFiles, configured: &Path) -> Result<(), KeyError> {
        let stored = files.directory().join(FILE);
        let delete = || {
            atomic_file::remove_temporary(files.directory(), FILE)?;
            if !stored.try_exists()? || is_same_file(&stored, configured) {
                return Ok(());
            }
            // The operator may have just made this file from the stored one. Not every mount can be synced.
            for path in fs::canonicalize(configured).iter().flat_map(|file| file.ancestors().take(2)) {
                if path.is_file() || path.is_dir() {
                    let _ = File::open(path).and_then(|file| file.sync_all());
                }
            }
            fs::remove_file(&stored)?;
            tracing::info!("the copy of the cluster key in the data directory is deleted");
            File::open(files.directory())?.sync_all()
        };
        delete().map_err(stored_error(files, "delete it"))
    }

    /// The content of a key file.
    #[must_use]
    pub fn to_text(&self) -> String {
        self.0.load().iter().map(ClusterKey::to_hex).collect()
    }

    /// The key in use.
    #[must_use]
    pub fn current(&self) -> ClusterKey {
        self.0.load()[0].clone()
    }

    /// At least one, the key in use first.
    #[must_use]
    pub fn accepted(&self) -> Vec<ClusterKey> {
        self.0.load().to_vec()
    }

    #[must_use]
    pub fn has_key_in_common(&self, other: &ClusterKeys) -> bool {
        self.0.load().iter().any(|key| other.0.load().contains(key))
    }
}

fn stored_error(files: &SmallFiles, operation: &'static str) -> impl FnOnce(io::Error) -> KeyError {
    move |why| KeyError::Io { file: files.directory().join(FILE), operation, why }
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    fs::canonicalize(one).is_ok_and(|one| fs::canonicalize(other).is_ok_and(|other| one == other))
}

/// Keeps the keys of a running node, and their copy in its data directory, equal to its key file.
pub struct KeyFile {
    pub keys: ClusterKeys,
    file: PathBuf,
    files: SmallFiles,
    /// Whether the stored copy, if there is one, is known to equal `keys`.
    is_stored: bool,
}

impl KeyFile {
    /// `keys` came from `given`, or without it from the data directory.
    #[must_use]
    pub fn new(keys: ClusterKeys, given: Option<&Path>, files: SmallFiles) -> Self {
        let file = given.map_or_else(|| files.directory().join(FILE), Path::to_owned);
        KeyFile { keys, file, files, is_stored: false }
    }

    pub fn log(&self) {
        let accepted: Vec<String> = self.keys.accepted().iter().map(ClusterKey::fingerprint).collect();
        let file = self.file.display();
        tracing::info!(in_use = %accepted[0], accepted = %accepted.join(","), %file, "cluster keys");
    }

    /// Reads the file again.
    ///
    /// # Errors
    /// The file cannot be used, and the keys stay as they are; or the copy cannot be written.
    pub fn reload(&mut self) -> Result<(), KeyError> {
        // A pipe can be read only once.
        if self.file.exists() && !self.file.is_file() {
            return Ok(());
        }
        let read = ClusterKeys::read_with(&self.file, &self.files)?;
        if read.accepted() != self.keys.accepted() {
            if !read.has_key_in_common(&self.keys) {
                tracing::warn!("all cluster keys were replaced: only nodes that have a new one can be reached");
            }
            self.keys.0.store(read.0.load_full());
            self.is_stored = false;
            self.log();
        }
        if !self.is_stored {
            let is_copy = !is_same_file(&self.file, &self.files.directory().join(FILE));
            if is_copy && ClusterKeys::load_stored(&self.files)?.is_some_and(|it| it.accepted() != read.accepted()) {
                read.store(&self.files, None)?;
            }
            self.is_stored = true;
        }
        // An operator who rotates the stored key replaces it with a plain file.
        self.files.encrypt_anew(FILE).map_err(stored_error(&self.files, "encrypt it"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::raw_and_mutated;
    use proptest::prelude::*;

    fn key() -> ClusterKey {
        ClusterKey::new(std::array::from_fn(|index| index as u8))
    }

    #[test]
    fn key_is_stored_owner_only_and_read_back() {
        let root = tempfile::tempdir().unwrap();
        let files = SmallFiles::new(root.path(), StorageKeys::default());
        assert!(ClusterKeys::load_stored(&files).unwrap().is_none());
        ClusterKeys::from(key()).store(&files, None).unwrap();
        ClusterKeys::delete_stored(&files, &root.path().join(".").join(FILE)).unwrap();
        assert_eq!(fs::metadata(root.path().join(FILE)).unwrap().mode() & 0o777, 0o600);
        assert_eq!(ClusterKeys::load_stored(&files).unwrap().unwrap().accepted(), [key()]);
        let file = root.path().join("new");
        key().write_new(&file).unwrap();
        assert_eq!(ClusterKey::read(&file).unwrap(), key());
        assert!(key().write_new(&file).is_err(), "an existing key is not overwritten");
    }

    #[test]
    fn malformed_or_world_readable_key_is_rejected_without_leaking_it() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("key");
        key().write_new(&file).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
        assert_eq!(ClusterKey::read(&file).unwrap(), key(), "the group is one of this process");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        let why = ClusterKey::read(&file).unwrap_err().to_string();
        assert!(why.contains("chmod 600") && !why.contains("000102"), "{why}");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        for text in
            ["", "00", &"zz".repeat(32), &"00".repeat(33), &"+0".repeat(32), &"ä".repeat(32), &key().to_hex().repeat(9)]
        {
            fs::write(&file, text).unwrap();
            assert!(matches!(ClusterKey::read(&file), Err(KeyError::Malformed(_))), "{text:?}");
        }
        assert!(!format!("{:?}", key()).contains('1'));
    }

    #[test]
    fn proof_is_bound_to_key_purpose_and_part_boundaries() {
        let proof = key().prove("join", &[b"ab", b"c"]);
        assert_eq!(proof.len(), 32);
        assert!(key().verify("join", &[b"ab", b"c"], &proof));
        assert!(!key().verify("join", &[b"a", b"bc"], &proof));
        assert!(!key().verify("other", &[b"ab", b"c"], &proof));
        assert!(!key().verify("join", &[b"ab", b"c"], &proof[..31]));
        assert!(!key().verify("join", &[b"ab", b"c"], &[]));
        assert!(!ClusterKey::new([7; 32]).verify("join", &[b"ab", b"c"], &proof));
        assert_ne!(key().derive("gossip"), key().derive("join"));
    }

    #[test]
    fn fuzz_key_file_is_rejected_or_parsed_exactly() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("key");
        key().write_new(&file).unwrap();
        bolero::check!().with_iterations(300).with_max_len(80).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(key().to_hex().as_bytes(), input) {
                fs::write(&file, &bytes).unwrap();
                if let Ok(read) = ClusterKeys::read(&file) {
                    let text = String::from_utf8(bytes.to_vec()).unwrap().to_lowercase();
                    let lines: String = read.accepted().iter().map(ClusterKey::to_hex).collect();
                    assert!(lines.lines().eq(text.split_whitespace()));
                }
            }
        });
    }

    proptest! {
        #[test]
        fn proof_with_flipped_bit_is_rejected(at in 0_usize..32, bit in 0_u32..8) {
            let mut proof = key().prove("join", &[b"directory"]);
            proof[at] ^= 1 << bit;
            prop_assert!(!key().verify("join", &[b"directory"], &proof));
        }
    }
}
