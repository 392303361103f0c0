//! Checks the files that a backup builds on, and those that it has written, without reading a long chain each time.
//!
//! A manifest has a digest of the entity tags that its chain's data files had when they were known to be intact. While
//! a listing gives the same digest, no file was written since, and only a sample is read. Otherwise all are.
//!
//! **Invariant.** A tag enters a digest only if this kvctl wrote the file under it, or read the file after listing it.

use super::{
    destination::{Destination, tag_of},
    inventory::Inventory,
    manifest::{ChainDigest, DataFile, Manifest},
    progress::Progress,
    store_error::StoreError,
};
use crate::output::Output;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectMeta;
use parking_lot::Mutex;
use rand::{rand_core::UnwrapErr, rngs::SysRng, seq::SliceRandom as _};
use std::collections::{BTreeMap, VecDeque};
use xxhash_rust::xxh3::xxh3_64;

/// The size of a sample. A disk can damage a file without a trace, while S3 keeps checksums and charges for reads.
const DIRECTORY_SAMPLE_BYTES: u64 = 1 << 30;
const S3_SAMPLE_BYTES: u64 = 16 << 20;

/// A smaller file counts as this large, which bounds the requests of a sample.
const SAMPLED_FILE_BYTES_MIN: u64 = 256 << 10;

const LISTINGS_AT_ONCE: usize = 16;
const READS_AT_ONCE: usize = 4;

/// Why a chain is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    BuildOn,
    /// A deletion is final, so a directory is read in full.
    DeleteOthers,
}

/// The files in the directory of one backup, by path.
struct Listing(BTreeMap<String, ObjectMeta>);

/// What a run knows about the files of its chain. The default is that of a full backup.
#[derive(Default)]
pub struct KnownFiles(Mutex<FileIndex>);

#[derive(Default)]
struct FileIndex {
    /// Of the files that are not in `written`.
    base: ChainDigest,
    /// The tags of the files that the run has written into its current directory or the next, by path.
    written: BTreeMap<String, String>,
    /// The backups of the chain with the hashes of their listings, in the order in which they are compared again.
    listings: VecDeque<(String, u64)>,
}

/// Checks a backup and those that it builds on. Fails with a `Damage` if it cannot be restored.
pub async fn chain(
    destination: &Destination,
    output: &Output,
    inventory: &Inventory,
    newest: &Manifest,
    purpose: Purpose,
) -> anyhow::Result<KnownFiles> {
    let manifests = inventory.chain(destination, newest)?;
    let mut known = FileIndex::default();
    let mut suspects = Vec::new();
    let mut others = Vec::new();
    let listings = stream::iter(&manifests).map(|manifest| Listing::read(destination, &manifest.id));
    let mut listings = listings.buffered(LISTINGS_AT_ONCE);
    for manifest in &manifests {
        let Some(listing) = listings.try_next().await? else { break };
        for file in manifest.files() {
            let tag = listing.tag_of(file);
            add(&mut known.base, file, tag.as_deref().unwrap_or_default());
            if tag.is_some() {
                others.push(file);
            } else {
                suspects.push(file);
            }
        }
        known.listings.push_front((manifest.id.clone(), listing.hash()));
    }
    let is_directory = destination.directory.is_some();
    let is_read_in_full = newest.digest != Some(known.base) || is_directory && purpose == Purpose::DeleteOthers;
    if !is_read_in_full {
        keep_sample(&mut others, if is_directory { DIRECTORY_SAMPLE_BYTES } else { S3_SAMPLE_BYTES });
    }
    let progress = Progress::new(output, "checked", None);
    let mut reads =
        stream::iter(suspects.into_iter().chain(others)).map(|file| read(destination, file)).buffered(READS_AT_ONCE);
    while let Some(file) = reads.try_next().await? {
        progress.add(file.rows, file.bytes as usize).await;
    }
    Ok(KnownFiles(Mutex::new(known)))
}

fn add(digest: &mut ChainDigest, file: &DataFile, tag: &str) {
    digest.files += 1;
    digest.tags ^= xxh3_64(format!("{} {tag}", file.path).as_bytes());
}

fn keep_sample(files: &mut Vec<&DataFile>, bytes_max: u64) {
    files.shuffle(&mut UnwrapErr(SysRng));
    let mut bytes = 0;
    files.retain(|file| {
        let is_kept = bytes < bytes_max;
        bytes += file.bytes.max(SAMPLED_FILE_BYTES_MIN);
        is_kept
    });
}

/// A file that the destination refuses to return, as after a move to an archive, counts as damaged.
async fn read<'a>(destination: &Destination, file: &'a DataFile) -> anyhow::Result<&'a DataFile> {
    let Err(error) = destination.check_data(file).await else { return Ok(file) };
    match error.downcast_ref::<StoreError>() {
        Some(failed) if !failed.problem.is_transient() => {
            Err(destination.damage(&file.path, format!("cannot be read ({})", failed.causes)).into())
        }
        _ => Err(error),
    }
}

impl Listing {
    async fn read(destination: &Destination, id: &str) -> anyhow::Result<Listing> {
        let files = destination.files_in(id).await?;
        Ok(Listing(files.into_iter().map(|file| (file.location.to_string(), file)).collect()))
    }

    /// `None` unless the file is listed with its size.
    fn tag_of(&self, file: &DataFile) -> Option<String> {
        self.0.get(&file.path).filter(|listed| listed.size == file.bytes).map(tag_of)
    }

    /// Without the tags, since some file systems give a file that has not changed another inode.
    fn hash(&self) -> u64 {
        let mut hash = 0;
        for (path, file) in &self.0 {
            hash ^= xxh3_64(format!("{path} {} {}", file.size, file.last_modified).as_bytes());
        }
        hash
    }
}

impl KnownFiles {
    pub fn add_written(&self, path: String, tag: String) {
        self.0.lock().written.insert(path, tag);
    }

    /// The digest for the run's current manifest.
    pub fn digest(&self, manifest: &Manifest) -> ChainDigest {
        let known = self.0.lock();
        let mut digest = known.base;
        for file in manifest.files() {
            if let Some(tag) = known.written.get(&file.path) {
                add(&mut digest, file, tag);
            }
        }
        digest
    }

    /// Fails with a `Damage` unless the manifest's own files are there, as they were written.
    pub async fn check_own(&self, destination: &Destination, manifest: &Manifest) -> anyhow::Result<()> {
        let listing = Listing::read(destination, &manifest.id).await?;
        for file in manifest.files() {
            let listed = listing.tag_of(file);
            let written = self.0.lock().written.get(&file.path).cloned();
            // The files of an interrupted run were checked when this one began.
            if listed.is_some() && (written.is_none() || written == listed) {
                continue;
            }
            // A store's listing may lag, so the file itself decides.
            read(destination, file).await?;
            if let Some(tag) = listed
                && written.is_some()
            {
                self.add_written(file.path.clone(), tag);
            }
        }
        Ok(())
    }

    /// Adds a manifest that is not written again to what the run builds on.
    pub async fn close(&self, destination: &Destination, manifest: &Manifest) -> anyhow::Result<()> {
        let hash = Listing::read(destination, &manifest.id).await?.hash();
        let base = self.digest(manifest);
        let mut known = self.0.lock();
        known.base = base;
        for file in manifest.files() {
            known.written.remove(&file.path);
        }
        known.listings.retain(|(id, _)| *id != manifest.id);
        known.listings.push_back((manifest.id.clone(), hash));
        Ok(())
    }

    /// Fails if one of the next few backups that `manifest` builds on has changed. Repeated calls go round the chain.
    pub async fn check_some_ancestors(&self, destination: &Destination, manifest: &Manifest) -> anyhow::Result<()> {
        let mut turn = Vec::new();
        {
            let mut known = self.0.lock();
            let count = known.listings.len().min(LISTINGS_AT_ONCE);
            turn.extend(known.listings.iter().take(count).filter(|(id, _)| *id != manifest.id).cloned());
            known.listings.rotate_left(count);
        }
        let listings = turn.iter().map(|(id, _)| Listing::read(destination, id));
        let listings = futures::future::try_join_all(listings).await?;
        for ((id, hash), listing) in turn.iter().zip(listings) {
            let place = destination.shown(id);
            anyhow::ensure!(listing.hash() == *hash, "the files of {place}, which it builds on, have changed");
        }
        Ok(())
    }
}
