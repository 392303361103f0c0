//! SST files staged for ingestion into RocksDB.
//!
//! ```text
//!   <dir>/stage/7/000.sst      written, synced
//!                 001.sst      written, synced, then the directory: only then is the manifest returned
//! ```
//!
//! **Invariant.** A manifest lists only synced files in a synced directory. RocksDB ingests hard links, never the
//! originals, so an ingest can be repeated and no data is written twice.
//!
//! The caller persists the manifest in the journal.

use super::{error::engine_error, ffi::write_back, options::Tuning};
use crate::{
    engine::{
        ColumnFamily, IngestWriter, StageFile, StageManifest,
        order::{RowOrder, RowPosition},
    },
    error::StorageError,
};
use rocksdb::{Options, SstFileWriter};
use self_cell::self_cell;
use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Component, Path, PathBuf},
};

/// Write-back starts after this many new bytes, because an fsync of a whole file would stall other fsyncs. The SST
/// writer may buffer as much again.
const WRITE_BACK_BYTES: u64 = 2 << 20;

/// The subdirectory of a stage with the hard links that RocksDB consumes.
const LINKS_DIRECTORY: &str = "taken";

/// Read buffer size for computing checksums.
const READ_BYTES: usize = 256 * 1024;

self_cell!(
    struct Writer {
        owner: Options,
        #[covariant]
        dependent: SstFileWriter,
    }
);

/// The directory of all stages.
#[derive(Clone, Debug)]
pub(super) struct StageDirectory {
    path: PathBuf,
}

impl StageDirectory {
    /// Durably creates the engine's directory and its `stage` subdirectory.
    pub(super) fn open(directory: &Path) -> Result<Self, StorageError> {
        let path = directory.join("stage");
        fs::create_dir_all(&path).map_err(|why| io_error("create", &path, &why))?;
        sync_directory(directory)?;
        if let Some(parent) = directory.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            sync_directory(parent)?;
        }
        Ok(StageDirectory { path })
    }

    pub(super) fn list(&self) -> Result<Vec<u64>, StorageError> {
        let mut ids = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(|why| io_error("list", &self.path, &why))? {
            let entry = entry.map_err(|why| io_error("list", &self.path, &why))?;
            // Ignore unrelated files.
            ids.extend(entry.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
        }
        ids.sort_unstable();
        Ok(ids)
    }

    pub(super) fn discard(&self, id: u64) -> Result<(), StorageError> {
        let path = self.stage_path(id);
        // Try twice: the last chunk of an aborted snapshot may be creating a file concurrently.
        match fs::remove_dir_all(&path).or_else(|_| fs::remove_dir_all(&path)) {
            Ok(()) => sync_directory(&self.path),
            Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(why) => Err(io_error("remove", &path, &why)),
        }
    }

    /// Checks size and checksum of every file.
    pub(super) fn verify(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        for (file, (_, path)) in manifest.files.iter().zip(self.paths(manifest)?) {
            let (bytes, crc) = size_and_crc(&path)?;
            if bytes != file.bytes {
                return Err(corrupt(&path, format!("{bytes} bytes instead of {}", file.bytes)));
            }
            if crc != file.crc {
                return Err(corrupt(&path, "checksum mismatch".to_owned()));
            }
        }
        Ok(())
    }

    /// The paths of a manifest's files. Fails if one is missing.
    pub(super) fn paths(&self, manifest: &StageManifest) -> Result<Vec<(ColumnFamily, PathBuf)>, StorageError> {
        let directory = self.stage_path(manifest.id);
        let locate = |file: &StageFile| {
            let path = directory.join(&file.name);
            let mut parts = Path::new(&file.name).components();
            let is_plain = matches!((parts.next(), parts.next()), (Some(Component::Normal(_)), None));
            if !is_plain {
                return Err(corrupt(&path, "file name points outside the stage".to_owned()));
            }
            match fs::metadata(&path) {
                Ok(_) => Ok((file.column, path)),
                Err(why) if why.kind() == io::ErrorKind::NotFound => Err(corrupt(&path, "file is missing".to_owned())),
                Err(why) => Err(io_error("stat", &path, &why)),
            }
        };
        manifest.files.iter().map(locate).collect()
    }

    /// Hard-links every file of a manifest for RocksDB to consume.
    pub(super) fn links(&self, manifest: &StageManifest) -> Result<Vec<(ColumnFamily, PathBuf)>, StorageError> {
        let files = self.paths(manifest)?;
        let directory = self.stage_path(manifest.id).join(LINKS_DIRECTORY);
        // Remove links left by an interrupted attempt.
        match fs::remove_dir_all(&directory) {
            Err(why) if why.kind() != io::ErrorKind::NotFound => return Err(io_error("remove", &directory, &why)),
            _ => fs::create_dir(&directory).map_err(|why| io_error("create", &directory, &why))?,
        }
        let link = |(column, path): (ColumnFamily, PathBuf)| {
            let link = directory.join(path.file_name().unwrap_or_default());
            // Not every file system supports hard links.
            let linked = fs::hard_link(&path, &link).or_else(|_| fs::copy(&path, &link).map(drop));
            linked.map_err(|why| io_error("copy", &path, &why))?;
            Ok((column, link))
        };
        files.into_iter().map(link).collect()
    }

    fn stage_path(&self, id: u64) -> PathBuf {
        self.path.join(id.to_string())
    }
}

/// Writes one stage.
pub(super) struct RocksIngestWriter {
    directory: StageDirectory,
    path: PathBuf,
    options: Vec<Options>,
    file_bytes: u64,
    order: RowOrder,
    open: Option<OpenFile>,
    manifest: StageManifest,
}

struct OpenFile {
    column: ColumnFamily,
    name: String,
    writer: Writer,
    /// A second handle to the file, for write-back.
    file: File,
    written_back: u64,
}

impl RocksIngestWriter {
    pub(super) fn begin(directory: &StageDirectory, tuning: &Tuning, id: u64) -> Result<Self, StorageError> {
        directory.discard(id)?;
        let path = directory.stage_path(id);
        fs::create_dir(&path).map_err(|why| io_error("create", &path, &why))?;
        sync_directory(&directory.path)?;
        Ok(RocksIngestWriter {
            directory: directory.clone(),
            path,
            options: ColumnFamily::ALL.map(|column| tuning.column(column)).to_vec(),
            file_bytes: tuning.stage_file_bytes(),
            order: RowOrder::default(),
            open: None,
            manifest: StageManifest { id, files: Vec::new() },
        })
    }

    fn open_file(&mut self, column: ColumnFamily) -> Result<OpenFile, StorageError> {
        let name = format!("{:03}.sst", self.manifest.files.len());
        let writer = Writer::new(self.options[column.slot()].clone(), |options| SstFileWriter::create(options));
        let path = self.path.join(&name);
        writer.borrow_dependent().open(&path).map_err(|error| engine_error("stage", &error))?;
        let file = File::open(&path).map_err(|why| io_error("open", &path, &why))?;
        Ok(OpenFile { column, name, writer, file, written_back: 0 })
    }

    /// Completes the open file; RocksDB syncs it as it finishes.
    fn complete_file(&mut self) -> Result<(), StorageError> {
        let Some(OpenFile { column, name, mut writer, .. }) = self.open.take() else { return Ok(()) };
        let finished = writer.with_dependent_mut(|_, writer| writer.finish());
        finished.map_err(|error| engine_error("stage", &error))?;
        let (bytes, crc) = size_and_crc(&self.path.join(&name))?;
        self.manifest.files.push(StageFile { column, name, bytes, crc });
        Ok(())
    }
}

impl IngestWriter for RocksIngestWriter {
    fn put(&mut self, column: ColumnFamily, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let position = self.order.check_next(column, key)?;
        let is_full =
            self.open.as_ref().is_some_and(|open| open.writer.borrow_dependent().file_size() >= self.file_bytes);
        if position == RowPosition::FirstOfColumn || is_full {
            self.complete_file()?;
        }
        let mut open = match self.open.take() {
            Some(open) => open,
            None => self.open_file(column)?,
        };
        let written = open.writer.with_dependent_mut(|_, writer| writer.put(key, value));
        written.map_err(|error| engine_error("stage", &error))?;
        if open.writer.borrow_dependent().file_size() >= open.written_back + WRITE_BACK_BYTES {
            let written = open.file.metadata().map_or(open.written_back, |metadata| metadata.len());
            write_back(&open.file, open.written_back..written);
            open.written_back = written;
        }
        self.open = Some(open);
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> Result<StageManifest, StorageError> {
        self.complete_file()?;
        sync_directory(&self.path)?;
        sync_directory(&self.directory.path)?;
        Ok(self.manifest)
    }
}

/// Size and checksum of a file.
fn size_and_crc(path: &Path) -> Result<(u64, u32), StorageError> {
    let mut file = File::open(path).map_err(|why| io_error("open", path, &why))?;
    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = vec![0; READ_BYTES];
    let mut bytes = 0;
    loop {
        match file.read(&mut buffer).map_err(|why| io_error("read", path, &why))? {
            0 => return Ok((bytes, hasher.finalize())),
            read => {
                hasher.update(&buffer[..read]);
                bytes += read as u64;
            }
        }
    }
}

pub(super) fn sync_directory(path: &Path) -> Result<(), StorageError> {
    let synced = File::open(path).and_then(|directory| directory.sync_all());
    synced.map_err(|why| io_error("sync", path, &why))
}

pub(super) fn io_error(operation: &'static str, path: &Path, why: &io::Error) -> StorageError {
    StorageError::io(operation, path.display().to_string(), why)
}

fn corrupt(path: &Path, why: String) -> StorageError {
    StorageError::Corrupt { file: path.display().to_string(), offset: 0, why }
}
