//! RocksDB tuning, derived from one memory budget.
//!
//! ```text
//!   memory_bytes ──▶ half for the block cache (data, index and filter blocks), half for the write buffers
//! ```
//!
//! **Invariant.** Memory use follows the budget, not the data size: index and filter blocks live in the cache, and
//! nothing else grows.
//!
//! The cache does not borrow what the write buffers leave unused. The allocator keeps the small blocks that it would
//! give back, and write buffers are mapped separately, so the process would hold both at their largest.
//!
//! Per-column-family settings are fixed here and not configurable.

use super::ColumnFamily;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DEFAULT_COLUMN_FAMILY_NAME, DataBlockIndexType, Env, LogLevel, Options, WriteBufferManager,
};

const MIB: usize = 1024 * 1024;

/// All writes stop while a column family has this many unflushed memtables.
const WRITE_BUFFERS_MAX: i32 = 4;

/// RocksDB's default, which only zlib uses.
const DEFAULT_WINDOW_BITS: i32 = -14;

/// The most bytes of a file in flight to the disk. The journal's next fsync queues behind them, so this is kept small
/// (see `benches/syncs.py`).
pub(super) const SYNC_CHUNK_BYTES: u64 = 128 << 10;

/// The configurable RocksDB settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksOptions {
    /// Budget for the block cache and write buffers together; at least 8 MiB. Memory is allocated on use. With the
    /// default, an idle node with a full cache stays below 60 MiB; `kvd` sets more.
    pub memory_bytes: usize,
    /// Threads that flush and compact; at least two.
    pub background_jobs: u16,
    /// The size at which a stage starts a new file.
    pub stage_file_bytes: u64,
    /// File descriptors for table files; `None` keeps every file open.
    pub open_files_max: Option<u32>,
    /// Whether table files are compressed. Trying to compress encrypted values only costs time.
    pub is_compressed: bool,
}

impl Default for RocksOptions {
    fn default() -> Self {
        RocksOptions {
            memory_bytes: 32 * MIB,
            background_jobs: 2,
            stage_file_bytes: 64 * MIB as u64,
            open_files_max: None,
            is_compressed: true,
        }
    }
}

/// Builds the RocksDB options of one engine.
pub(super) struct Tuning {
    options: RocksOptions,
    cache: Cache,
    write_buffers: WriteBufferManager,
    /// Set if files are encrypted.
    env: Option<Env>,
}

impl Tuning {
    pub(super) fn new(options: &RocksOptions, env: Option<Env>) -> Self {
        let options = RocksOptions { memory_bytes: options.memory_bytes.max(8 * MIB), ..options.clone() };
        // The clock cache takes fewer locks but a quarter more resident memory with 250-byte rows.
        let cache = Cache::new_lru_cache(options.memory_bytes / 2);
        // The manager never stalls writes. Only RocksDB's file-count and byte limits do, and those stalls appear in the
        // stats.
        let write_buffers = WriteBufferManager::new_write_buffer_manager(options.memory_bytes / 2, false);
        Tuning { options, cache, write_buffers, env }
    }

    /// RocksDB's defaults, with the file system that every reader and writer of the engine's files must use.
    pub(super) fn base(&self) -> Options {
        let mut options = Options::default();
        if let Some(env) = &self.env {
            options.set_env(env);
        }
        options
    }

    pub(super) fn cache(&self) -> &Cache {
        &self.cache
    }

    pub(super) fn stage_file_bytes(&self) -> u64 {
        self.options.stage_file_bytes
    }

    /// Options of the database as a whole.
    pub(super) fn database(&self) -> Options {
        let mut options = self.base();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_paranoid_checks(true);
        // Without a write-ahead log, this keeps the column families consistent.
        options.set_atomic_flush(true);
        options.set_write_buffer_manager(&self.write_buffers);
        options.set_max_background_jobs(i32::from(self.options.background_jobs.max(2)));
        options.set_max_subcompactions(1);
        options.set_bytes_per_sync(SYNC_CHUNK_BYTES);
        options.set_writable_file_max_buffer_size(SYNC_CHUNK_BYTES);
        options.set_avoid_unnecessary_blocking_io(true);
        options.set_skip_stats_update_on_db_open(true);
        options.set_max_file_opening_threads(2);
        options.set_max_open_files(self.options.open_files_max.and_then(|max| max.try_into().ok()).unwrap_or(-1));
        options.set_max_manifest_file_size(16 * MIB);
        options.set_manifest_preallocation_size(64 * 1024);
        options.set_log_level(LogLevel::Warn);
        options.set_max_log_file_size(4 * MIB);
        options.set_keep_log_file_num(2);
        // Disable two periodic jobs whose output is unused and that would wake an idle node.
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options
    }

    /// The column families, RocksDB's default one included.
    pub(super) fn columns(&self) -> Vec<ColumnFamilyDescriptor> {
        let ours = ColumnFamily::ALL.map(|column| ColumnFamilyDescriptor::new(column.name(), self.column(column)));
        ours.into_iter().chain([ColumnFamilyDescriptor::new(DEFAULT_COLUMN_FAMILY_NAME, self.undo_column())]).collect()
    }

    /// Options of the default column family, which holds only the undo records of ingested runs.
    pub(super) fn undo_column(&self) -> Options {
        let mut options = self.base();
        // After a full disk, RocksDB resumes once the largest write buffer of any column family would fit.
        options.set_write_buffer_size(MIB);
        options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
        options.set_compression_type(DBCompressionType::None);
        // Each record is a file, which goes as soon as its delete is flushed.
        options.set_level_zero_file_num_compaction_trigger(1);
        options
    }

    /// Options of one column family, for both database files and stage files.
    pub(super) fn column(&self, column: ColumnFamily) -> Options {
        let mut options = self.base();
        options.set_write_buffer_size(self.options.memory_bytes / 4);
        options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
        // A memtable allocates in blocks of this size. The default of 1 MiB per column family is too much for an idle
        // node.
        options.set_arena_block_size(256 * 1024);
        options.set_target_file_size_base(32 * MIB as u64);
        // Level 0 is compacted at four write buffers. A base level smaller than that only adds a level to write and
        // to search. The upper limit bounds the disk space that this compaction needs.
        options.set_max_bytes_for_level_base((2 * self.options.memory_bytes).clamp(128 * MIB, 512 * MIB) as u64);
        // Otherwise a file with a few rows of every shard would be merged with the whole next level in one burst.
        options.set_max_compaction_bytes(128 * MIB as u64);
        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_level_zero_file_num_compaction_trigger(4);
        options.set_level_zero_slowdown_writes_trigger(20);
        options.set_level_zero_stop_writes_trigger(36);
        let is_compressed = self.options.is_compressed;
        options.set_compression_type(if is_compressed { DBCompressionType::Lz4 } else { DBCompressionType::None });
        if is_compressed && column != ColumnFamily::Changes {
            // The changelog is trimmed too soon for stronger compression to help.
            options.set_bottommost_compression_type(DBCompressionType::Zstd);
            // At Zstd's default level of 3, compression takes a sixth of the CPU of a large load.
            options.set_bottommost_compression_options(DEFAULT_WINDOW_BITS, 1, 0, 0, true);
        }
        options.set_paranoid_checks(true);
        let is_read_by_key = is_read_by_key(column);
        if is_read_by_key {
            // A memtable bloom filter (ten bits per 100-byte row) saves most lookups of absent keys. It is allocated up
            // front, even on an idle node.
            options.set_memtable_prefix_bloom_ratio(0.0125);
            options.set_memtable_whole_key_filtering(true);
        }
        options.set_block_based_table_factory(&self.table(is_read_by_key));
        options
    }

    fn table(&self, is_read_by_key: bool) -> BlockBasedOptions {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        table.set_block_size(8 * 1024);
        table.set_format_version(6);
        table.set_cache_index_and_filter_blocks(true);
        table.set_cache_index_and_filter_blocks_with_high_priority(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        // Partition the index. For a file with a million small rows, a single index block exceeds a shard of a small
        // cache, so it would be re-read on every lookup.
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_metadata_block_size(4 * 1024);
        if is_read_by_key {
            table.set_partition_filters(true);
            table.set_bloom_filter(10.0, false);
            table.set_optimize_filters_for_memory(true);
            table.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);
            table.set_data_block_hash_ratio(0.75);
        }
        table
    }
}

/// Whether a column family serves point lookups. The others are only scanned.
fn is_read_by_key(column: ColumnFamily) -> bool {
    match column {
        ColumnFamily::Data | ColumnFamily::Meta | ColumnFamily::Locks => true,
        ColumnFamily::Changes | ColumnFamily::History => false,
    }
}
