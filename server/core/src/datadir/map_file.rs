//! On-disk cache of the latest cluster map this node has seen.
//!
//! ```text
//!   map            magic "KVMP" · format 1 · cluster (16) · revision (8) · length (4) · the map · CRC-32 of all before
//!   map.previous   the one before it
//! ```
//!
//! It lets a node find its shards and peers at startup while no metadata replica is reachable. The map's encoding
//! belongs to `consensus`. [`SmallFiles`] encrypts both files.
//!
//! **Invariant.** A torn or corrupt file is skipped with a warning, and the previous one is used. A node catches
//! up from any revision that names a node which is still in the cluster.

use super::{
    atomic_file,
    small_files::{DecryptError, SmallFiles},
    storage_key::StorageKeys,
};
use bytes::{Buf as _, BufMut as _, Bytes};
use kvorum_api::ClusterId;
use kvorum_consensus::metadata::ClusterMap;
use kvorum_storage::Blocking;
use std::{fs, io, path::Path, sync::Arc, time::Duration};
use tokio::{sync::watch, time::sleep};

pub(super) const FILE: &str = "map";
pub(super) const FILE_PREVIOUS: &str = "map.previous";

const MAGIC: &[u8; 4] = b"KVMP";
const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 4 + 1 + 16 + 8 + 4;
const CRC_BYTES: usize = 4;

/// Delay before retrying a failed write.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The contents of a map file.
#[derive(Clone, Debug, PartialEq, Eq)]
struct StoredMap {
    cluster: ClusterId,
    revision: u64,
    map: Bytes,
}

/// The map files of one data directory.
#[derive(Clone, Debug)]
pub struct MapFile {
    files: SmallFiles,
    cluster: ClusterId,
}

impl MapFile {
    /// For a directory without encryption.
    #[must_use]
    pub fn new(directory: &Path, cluster: ClusterId) -> Self {
        MapFile::of(SmallFiles::new(directory, StorageKeys::default()), cluster)
    }

    #[must_use]
    pub fn of(files: SmallFiles, cluster: ClusterId) -> Self {
        MapFile { files, cluster }
    }

    /// Returns the newest readable map, if any. Unreadable files are logged and skipped.
    #[must_use]
    pub fn load(&self) -> Option<ClusterMap> {
        [FILE, FILE_PREVIOUS].into_iter().find_map(|name| {
            let found = self.read(name).and_then(|found| found.map(decode_map).transpose());
            found.unwrap_or_else(|why| {
                let file = self.files.directory().join(name);
                tracing::warn!(file = %file.display(), %why, "skipping an unreadable copy of the cluster map");
                None
            })
        })
    }

    fn read(&self, name: &str) -> Result<Option<StoredMap>, ReadError> {
        let bytes = match fs::read(self.files.directory().join(name)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let stored = decode(self.files.decrypt(bytes)?.into())?;
        match stored.cluster == self.cluster {
            true => Ok(Some(stored)),
            false => Err(ReadError::OtherCluster { found: stored.cluster, own: self.cluster }),
        }
    }

    /// Durably saves a map, keeping the previous one.
    ///
    /// # Errors
    /// An I/O error.
    pub fn save(&self, map: &ClusterMap) -> io::Result<()> {
        // A corrupt current file must not replace a good previous one.
        if matches!(self.read(FILE), Ok(Some(_))) {
            atomic_file::rename(self.files.directory(), FILE, FILE_PREVIOUS)?;
        }
        let stored = StoredMap { cluster: self.cluster, revision: map.revision, map: map.encode() };
        self.files.write(FILE, &encode(&stored), Some(map))
    }
}

/// Saves each new revision until the sender is dropped. Updates that arrive during a write are coalesced.
pub async fn persist_updates(map_file: MapFile, mut maps: watch::Receiver<Arc<ClusterMap>>, blocking: Blocking) {
    let mut saved_revision: Option<u64> = None;
    loop {
        let map = Arc::clone(&maps.borrow_and_update());
        // Revision 0 precedes bootstrap and comes from the configuration.
        if map.revision > 0 && saved_revision != Some(map.revision) {
            let map_file = map_file.clone();
            let map_to_save = Arc::clone(&map);
            match blocking.run(move || map_file.save(&map_to_save)).await {
                Ok(()) => saved_revision = Some(map.revision),
                Err(error) => {
                    tracing::warn!(%error, "cannot save the cluster map; retrying");
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
            }
        }
        if maps.changed().await.is_err() {
            return;
        }
    }
}

/// Why a copy of the map is unreadable.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Decrypt(#[from] DecryptError),
    #[error(transparent)]
    Map(#[from] kvorum_storage::StorageError),
    #[error("it belongs to cluster {found}, but this node to {own}")]
    OtherCluster { found: ClusterId, own: ClusterId },
    #[error("the header has revision {header}, but the map has {map}")]
    Revision { header: u64, map: u64 },
    #[error("it has {0} bytes, too few for a map")]
    TooShort(usize),
    #[error("checksum mismatch")]
    Checksum,
    #[error("wrong magic: not a map file")]
    Magic,
    #[error("it has format {0}, this build knows {FORMAT}")]
    Format(u8),
    #[error("the header declares {declared} bytes, but there are {found}")]
    Length { declared: usize, found: usize },
}

fn decode_map(stored: StoredMap) -> Result<ClusterMap, ReadError> {
    let map = ClusterMap::decode(stored.map)?;
    match map.revision == stored.revision {
        true => Ok(map),
        false => Err(ReadError::Revision { header: stored.revision, map: map.revision }),
    }
}

fn encode(stored: &StoredMap) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + stored.map.len() + CRC_BYTES);
    bytes.put_slice(MAGIC);
    bytes.put_u8(FORMAT);
    bytes.put_slice(&stored.cluster.0);
    bytes.put_u64(stored.revision);
    bytes.put_u32(u32::try_from(stored.map.len()).expect("a map is far below 4 GiB"));
    bytes.put_slice(&stored.map);
    let crc = crc32fast::hash(&bytes);
    bytes.put_u32(crc);
    bytes
}

fn decode(bytes: Bytes) -> Result<StoredMap, ReadError> {
    if bytes.len() < HEADER_BYTES + CRC_BYTES {
        return Err(ReadError::TooShort(bytes.len()));
    }
    let body = bytes.slice(..bytes.len() - CRC_BYTES);
    let mut crc = bytes.slice(bytes.len() - CRC_BYTES..);
    if crc32fast::hash(&body) != crc.get_u32() {
        return Err(ReadError::Checksum);
    }
    let mut rest = body;
    if rest.split_to(MAGIC.len()) != MAGIC.as_slice() {
        return Err(ReadError::Magic);
    }
    let format = rest.get_u8();
    if format != FORMAT {
        return Err(ReadError::Format(format));
    }
    let mut cluster = [0; 16];
    rest.copy_to_slice(&mut cluster);
    let revision = rest.get_u64();
    let length = rest.get_u32() as usize;
    match rest.len() == length {
        true => Ok(StoredMap { cluster: ClusterId(cluster), revision, map: rest }),
        false => Err(ReadError::Length { declared: length, found: rest.len() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::mutate;

    const CLUSTER: ClusterId = ClusterId(*b"0123456789abcdef");

    /// Format 1, byte for byte.
    const FIXTURE: &[u8] = b"KVMP\x010123456789abcdef\0\0\0\0\0\0\0\x07\0\0\0\x03map\x81\xcb\x05\xb9";

    fn stored() -> StoredMap {
        StoredMap { cluster: CLUSTER, revision: 7, map: Bytes::from_static(b"map") }
    }

    fn loaded(map_file: &MapFile) -> Option<u64> {
        map_file.load().map(|map| map.revision)
    }

    fn map(revision: u64) -> ClusterMap {
        ClusterMap { revision, ..ClusterMap::default() }
    }

    #[test]
    fn format_1_golden_bytes() {
        assert_eq!(encode(&stored()), FIXTURE);
        assert_eq!(decode(Bytes::from_static(FIXTURE)).unwrap(), stored());
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        for index in 0..FIXTURE.len() {
            for bit in 0..8 {
                let mut bytes = FIXTURE.to_vec();
                bytes[index] ^= 1 << bit;
                assert!(decode(bytes.into()).is_err(), "bit {bit} of byte {index}");
            }
            assert!(decode(Bytes::from_static(&FIXTURE[..index])).is_err(), "cut at {index}");
        }
    }

    /// Also mutates the body under a valid checksum.
    #[test]
    fn fuzz_input_is_rejected_or_round_trips() {
        let valid = encode(&StoredMap { map: map(7).encode(), ..stored() });
        bolero::check!().with_iterations(2_000).with_max_len(200).for_each(|input: &[u8]| {
            assert!(decode(Bytes::copy_from_slice(input)).is_err(), "random input has no valid checksum");
            let body = mutate(&valid[..valid.len() - CRC_BYTES], input);
            let bytes = Bytes::from([&body[..], &crc32fast::hash(&body).to_be_bytes()].concat());
            if let Ok(stored) = decode(bytes.clone()) {
                assert_eq!(encode(&stored), bytes);
                if let Ok(map) = decode_map(stored) {
                    assert_eq!(ClusterMap::decode(map.encode()).unwrap(), map);
                }
            }
        });
    }

    #[test]
    fn load_returns_newest_map_and_skips_corrupt_file() {
        let root = tempfile::tempdir().unwrap();
        let map_file = MapFile::new(root.path(), CLUSTER);
        assert_eq!(loaded(&map_file), None);
        map_file.save(&map(1)).unwrap();
        map_file.save(&map(2)).unwrap();
        assert_eq!(map_file.load(), Some(map(2)));

        let mut corrupt = fs::read(root.path().join(FILE)).unwrap();
        corrupt[30] ^= 1;
        fs::write(root.path().join(FILE), &corrupt).unwrap();
        assert_eq!(loaded(&map_file), Some(1));
        map_file.save(&map(3)).unwrap();
        fs::remove_file(root.path().join(FILE)).unwrap();
        assert_eq!(loaded(&map_file), Some(1), "the corrupt file did not replace the previous one");

        fs::write(root.path().join(FILE_PREVIOUS), b"").unwrap();
        assert_eq!(loaded(&map_file), None);
    }

    /// A crash between the two renames leaves only the previous one.
    #[test]
    fn previous_map_is_loaded_after_crash_between_renames() {
        let root = tempfile::tempdir().unwrap();
        let map_file = MapFile::new(root.path(), CLUSTER);
        map_file.save(&map(1)).unwrap();
        atomic_file::rename(root.path(), FILE, FILE_PREVIOUS).unwrap();
        assert_eq!(loaded(&map_file), Some(1));
    }

    #[test]
    fn foreign_or_undecodable_map_is_skipped() {
        let root = tempfile::tempdir().unwrap();
        MapFile::new(root.path(), ClusterId([1; 16])).save(&map(1)).unwrap();
        let map_file = MapFile::new(root.path(), CLUSTER);
        assert_eq!(loaded(&map_file), None);
        map_file.save(&map(2)).unwrap();
        map_file.save(&map(3)).unwrap();
        fs::write(root.path().join(FILE), encode(&stored())).unwrap();
        assert_eq!(loaded(&map_file), Some(2));
    }

    #[tokio::test]
    async fn latest_map_is_saved_before_the_task_ends() {
        let root = tempfile::tempdir().unwrap();
        let map_file = MapFile::new(root.path(), CLUSTER);
        let maps = watch::Sender::new(Arc::new(map(0)));
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(persist_updates(map_file.clone(), maps.subscribe(), Blocking::inline()));
        for revision in 1..=20 {
            maps.send_replace(Arc::new(map(revision)));
            tokio::task::yield_now().await;
        }
        drop(maps);
        tasks.join_next().await.unwrap().unwrap();
        assert_eq!(loaded(&map_file), Some(20));
    }
}
