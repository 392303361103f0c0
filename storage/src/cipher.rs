//! A node's data keys, and the authenticated encryption of journal records and single values with AES-256-GCM.
//!
//! ```text
//!   stored  │ ciphertext │ tag (16) │ key number u32 │ counter u64 │ 1 │
//!   nonce   │ place │ 0 0 0 │ counter u64 │            place: 0 for the journal, else the column family
//! ```
//!
//! The fields follow the ciphertext so that a value is decrypted where it lies.
//!
//! **Invariant.** No nonce repeats under a key: a key encrypts in one `Cipher` only, whose counter only grows. Nothing
//! about the counter is stored, so a crash, a restore or a clone of the directory cannot set it back.

use crate::{engine::ColumnFamily, error::StorageError};
use aes_gcm::{AeadInOut as _, Aes256Gcm, KeyInit as _};
use bytes::{BufMut as _, Bytes};
use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering},
};

const FORMAT: u8 = 1;
const TAG_BYTES: usize = 16;

/// How much longer encryption makes a value.
pub const OVERHEAD_BYTES: usize = TAG_BYTES + 4 + 8 + 1;

/// An AES-256 key.
pub type DataKey = [u8; 32];

/// What is encrypted in a data directory, besides the entries of its journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// The engine's values. This is the format below feature version 7.
    Values,
    /// The engine's files, and the journal's records of snapshot installs, which have the bounds of a shard.
    Files,
}

/// Where a value is stored. It decrypts nowhere else.
#[derive(Clone, Copy)]
pub(crate) enum Place<'a> {
    /// A row, by its key.
    Row(ColumnFamily, &'a [u8]),
    /// A journal entry, by its group, index and term; or the record of a snapshot install, by its group.
    Entry(&'a [u8]),
}

impl<'a> Place<'a> {
    /// The nonce and the associated data.
    fn bind(self, counter: [u8; 8]) -> ([u8; 12], &'a [u8]) {
        let (number, associated) = match self {
            Place::Row(column, key) => (column as u8, key),
            Place::Entry(id) => (0, id),
        };
        let mut nonce = [0; 12];
        nonce[0] = number;
        nonce[4..].copy_from_slice(&counter);
        (nonce, associated)
    }
}

struct Key {
    bytes: DataKey,
    /// Expanded on first use: there is a key for every start, and most have no values left.
    expanded: OnceLock<Box<Aes256Gcm>>,
}

impl Key {
    fn aead(&self) -> &Aes256Gcm {
        self.expanded.get_or_init(|| Box::new(Aes256Gcm::new(&self.bytes.into())))
    }
}

/// The data keys of one run of a node.
pub struct Cipher {
    /// By number. The last one encrypts.
    keys: Vec<Key>,
    counter: AtomicU64,
    coverage: Coverage,
}

impl Cipher {
    /// Encrypts with `fresh`, which must be random and never have encrypted before. Decrypts with it and with the keys
    /// of `earlier` runs, oldest first.
    #[must_use]
    pub fn new(earlier: &[DataKey], fresh: DataKey, coverage: Coverage) -> Self {
        let keys = earlier.iter().chain([&fresh]).map(|bytes| Key { bytes: *bytes, expanded: OnceLock::new() });
        Cipher { keys: keys.collect(), counter: AtomicU64::new(0), coverage }
    }

    #[must_use]
    pub fn coverage(&self) -> Coverage {
        self.coverage
    }

    /// Oldest first.
    #[cfg(feature = "rocks")]
    pub(crate) fn data_keys(&self) -> impl Iterator<Item = &DataKey> {
        self.keys.iter().map(|key| &key.bytes)
    }

    pub(crate) fn encrypt(&self, place: Place<'_>, value: &[u8]) -> Bytes {
        let mut stored = Vec::with_capacity(value.len() + OVERHEAD_BYTES);
        self.encrypt_into(place, value, &mut stored);
        stored.into()
    }

    /// Appends the stored form of `value`.
    pub(crate) fn encrypt_into(&self, place: Place<'_>, value: &[u8], stored: &mut Vec<u8>) {
        let number = self.keys.len() - 1;
        let counter = self.counter.fetch_add(1, Ordering::Relaxed);
        let (nonce, associated) = place.bind(counter.to_be_bytes());
        let start = stored.len();
        stored.put_slice(value);
        let plain = &mut stored[start..];
        let tag = self.keys[number].aead().encrypt_inout_detached(&nonce.into(), associated, plain.into());
        stored.put_slice(&tag.expect("a value is shorter than the 64 GiB that GCM allows"));
        stored.put_u32(number as u32);
        stored.put_u64(counter);
        stored.put_u8(FORMAT);
    }

    /// The reverse of `encrypt`. Reuses the memory of `stored` if it is not shared.
    pub(crate) fn decrypt(&self, place: Place<'_>, stored: Bytes) -> Result<Bytes, StorageError> {
        let mut value = Vec::from(stored);
        let Some(length) = self.decrypt_in_place(place, &mut value) else {
            let what = match place {
                Place::Row(column, _) => format!("a row of the engine's column {}", column.name()),
                Place::Entry(_) => "a journal entry".to_owned(),
            };
            return Err(StorageError::Encryption(format!(
                "{what} cannot be decrypted: it is damaged, or the file `keyring` is older than the data or from \
                 another directory; put the right one back, or replace the node (`kvctl node forget`)"
            )));
        };
        value.truncate(length);
        Ok(value.into())
    }

    fn decrypt_in_place(&self, place: Place<'_>, stored: &mut [u8]) -> Option<usize> {
        let (&mut FORMAT, rest) = stored.split_last_mut()? else { return None };
        let (rest, counter) = rest.split_last_chunk_mut::<8>()?;
        let (rest, number) = rest.split_last_chunk_mut::<4>()?;
        let (value, tag) = rest.split_last_chunk_mut::<TAG_BYTES>()?;
        let key = self.keys.get(u32::from_be_bytes(*number) as usize)?;
        let (nonce, associated) = place.bind(*counter);
        key.aead().decrypt_inout_detached(&nonce.into(), associated, value.into(), &(*tag).into()).ok()?;
        Some(value.len())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::{cell::Cell, sync::Arc};

    const ROW: Place<'static> = Place::Row(ColumnFamily::Data, b"key");

    /// The keys of a directory that is opened again and again.
    #[derive(Default)]
    pub(crate) struct Runs(Cell<u8>);

    impl Runs {
        pub(crate) fn start(&self) -> Arc<Cipher> {
            let run = self.0.replace(self.0.get() + 1);
            Arc::new(Cipher::new(&(0..run).map(|run| [run; 32]).collect::<Vec<_>>(), [run; 32], Coverage::Files))
        }
    }

    /// Ciphertext and tag were computed with OpenSSL.
    #[test]
    fn format_1_golden_bytes() {
        let cipher = Cipher::new(&[[0; 32]], [1; 32], Coverage::Values);
        cipher.encrypt(ROW, b"");
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            146, 160, 43,  78, 122, 184, 73, 96, 80, 251, 92, 85, 187, 156, 183, 182, 205, 233, 162,
            0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 1,  1,
        ];
        assert_eq!(cipher.encrypt(ROW, b"abc"), fixture);
        assert_eq!(cipher.decrypt(ROW, Bytes::from_static(fixture)).unwrap(), "abc");
    }

    #[test]
    fn equal_values_never_encrypt_alike_and_later_runs_read_them() {
        let runs = Runs::default();
        let first = runs.start();
        let second = runs.start();
        let stored = [&first, &first, &second].map(|cipher| cipher.encrypt(ROW, b"the same value"));
        let [a, b, c] = [0, 1, 2].map(|at| &stored[at][..14]);
        assert!(a != b && b != c && a != c);
        assert!(first.decrypt(ROW, stored[2].clone()).is_err());
        stored.into_iter().for_each(|stored| assert_eq!(runs.start().decrypt(ROW, stored).unwrap(), "the same value"));
    }

    #[test]
    fn moved_changed_or_cut_value_is_rejected() {
        let cipher = Cipher::new(&[[0; 32]], [1; 32], Coverage::Values);
        let stored = cipher.encrypt(ROW, b"value");
        for place in
            [Place::Row(ColumnFamily::Data, b"kez"), Place::Row(ColumnFamily::Meta, b"key"), Place::Entry(b"key")]
        {
            assert!(cipher.decrypt(place, stored.clone()).is_err());
        }
        for at in 0..stored.len() {
            let mut changed = stored.to_vec();
            changed[at] ^= 1;
            for bad in [changed.into(), stored.slice(..at), stored.slice(at + 1..)] {
                assert!(cipher.decrypt(ROW, bad).is_err(), "{at}");
            }
        }
    }
}
