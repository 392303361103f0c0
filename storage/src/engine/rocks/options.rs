//! How RocksDB is set up, derived from one budget of memory.
//!
//! ```text
//!   memory_bytes ──▶ one cache: data blocks, index and filter blocks, and write buffers (at most half), all charged
//! ```
//!
//! **Invariant.** Memory follows the budget, not the amount of data: index and filter blocks live in the cache, write
//! buffers are charged to it, and nothing else grows.
//!
//! **Deliberately absent.** A setting per column: what a column needs is known here, not by an operator.

use super::ColumnFamily;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DEFAULT_COLUMN_FAMILY_NAME, DataBlockIndexType, LogLevel, Options, WriteBufferManager,
};

const MIB: usize = 1024 * 1024;

/// Of a file that is being written, what may be on its way to the disk: the journal's next sync waits for it, and a
/// third as long as behind 1 MiB that nobody waits for (`benches/syncs.py`).
pub(super) const SYNC_CHUNK_BYTES: u64 = 128 << 10;

/// What an operator may choose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksOptions {
    /// Cache and write buffers together, bytes; at least 8 MiB. Pages are taken as they are used: a fresh node holds
    /// few. With the default a node that has read a lot and rests stays below 60 MiB; `kvd` gives more.
    pub memory_bytes: usize,
    /// Threads that flush and compact; at least two.
    pub background_jobs: u16,
    /// A file of a stage is completed when it has grown beyond this, bytes.
    pub stage_file_bytes: u64,
    /// File descriptors for table files; `None` keeps every file open.
    pub open_files_max: Option<u32>,
}

impl Default for RocksOptions {
    fn default() -> Self {
        RocksOptions {
            memory_bytes: 32 * MIB,
            background_jobs: 2,
            stage_file_bytes: 64 * MIB as u64,
            open_files_max: None,
        }
    }
}

/// The set-up of one engine.
pub(super) struct Tuning {
    options: RocksOptions,
    cache: Cache,
    write_buffers: WriteBufferManager,
}

impl Tuning {
    pub(super) fn new(options: &RocksOptions) -> Self {
        let options = RocksOptions { memory_bytes: options.memory_bytes.max(8 * MIB), ..options.clone() };
        // The clock cache has fewer locks but, measured on rows of 250 bytes, a quarter more resident memory.
        let cache = Cache::new_lru_cache(options.memory_bytes);
        // Never stalls by itself: stalling is RocksDB's files-and-bytes rule, which is shown in the figures.
        let write_buffers =
            WriteBufferManager::new_write_buffer_manager_with_cache(options.memory_bytes / 2, false, cache.clone());
        Tuning { options, cache, write_buffers }
    }

    pub(super) fn cache(&self) -> &Cache {
        &self.cache
    }

    pub(super) fn stage_file_bytes(&self) -> u64 {
        self.options.stage_file_bytes
    }

    /// Options of the database as a whole.
    pub(super) fn database(&self) -> Options {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_paranoid_checks(true);
        // Without a write-ahead log this is what keeps the columns together.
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
        // Two periodic chores that only write text nobody reads, and wake an idle node.
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options
    }

    /// The column families, RocksDB's own empty one included.
    pub(super) fn columns(&self) -> Vec<ColumnFamilyDescriptor> {
        let ours = ColumnFamily::ALL.map(|column| ColumnFamilyDescriptor::new(column.name(), self.column(column)));
        let unused = ColumnFamilyDescriptor::new(DEFAULT_COLUMN_FAMILY_NAME, Options::default());
        ours.into_iter().chain([unused]).collect()
    }

    /// Options of one column, for its files in the database and in stages alike.
    pub(super) fn column(&self, column: ColumnFamily) -> Options {
        let mut options = Options::default();
        options.set_write_buffer_size(self.options.memory_bytes / 4);
        options.set_max_write_buffer_number(4);
        // A memtable takes its memory in blocks of this size: five columns must not cost an idle node a block each of a
        // megabyte.
        options.set_arena_block_size(256 * 1024);
        options.set_target_file_size_base(32 * MIB as u64);
        options.set_max_bytes_for_level_base(128 * MIB as u64);
        // A file with a few rows of every shard would else be merged with the whole level below, at full speed.
        options.set_max_compaction_bytes(128 * MIB as u64);
        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_level_zero_file_num_compaction_trigger(4);
        options.set_level_zero_slowdown_writes_trigger(20);
        options.set_level_zero_stop_writes_trigger(36);
        options.set_compression_type(DBCompressionType::Lz4);
        if column != ColumnFamily::Changes {
            // The diary is trimmed before denser files would pay.
            options.set_bottommost_compression_type(DBCompressionType::Zstd);
        }
        options.set_paranoid_checks(true);
        let is_read_by_key = is_read_by_key(column);
        if is_read_by_key {
            // A filter over the memtable spares most point reads of absent keys the walk through it: ten bits for a row
            // of a hundred bytes. It is made whole and in advance, so an idle node pays for it.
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
        // In pieces: one for a whole file of a million small rows is larger than a shard of a small cache, is never
        // kept there, and would be read for every single row.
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

/// Whether a column is asked for single keys; the others are walked.
fn is_read_by_key(column: ColumnFamily) -> bool {
    match column {
        ColumnFamily::Data | ColumnFamily::Meta | ColumnFamily::Locks => true,
        ColumnFamily::Changes | ColumnFamily::History => false,
    }
}
