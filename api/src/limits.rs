//! Size and time limits. A request that exceeds one is rejected with an error that names it.

/// Maximum key size in bytes. The minimum is 1.
pub const KEY_BYTES_MAX: usize = 4_096;

/// The highest value size limit that a keyspace may set, in bytes.
pub const VALUE_BYTES_CEILING: usize = 16 << 20;

/// The default value size limit in bytes.
pub const VALUE_BYTES_DEFAULT: usize = 1 << 20;

/// Maximum siblings per key. Beyond this, a write must replace some of them.
pub const SIBLINGS_MAX: usize = 64;

/// Redis databases in a cluster. Their numbers start at 0.
pub const REDIS_DATABASES_MAX: u32 = 1_024;

/// Age of a request id beyond which it is refused, milliseconds.
pub const REQUEST_ID_AGE_MS_MAX: u64 = 10 * 60 * 1_000;

/// Outcomes that a shard keeps per client for deduplication. More than a client has in flight.
pub const REQUEST_OUTCOMES_MAX: u32 = 1_024;

/// Maximum size of a previous value kept with an outcome, in bytes.
pub const OUTCOME_VALUE_BYTES_MAX: usize = 4_096;

/// Operations in one atomic batch.
pub const BATCH_OPERATIONS_MAX: usize = 1_024;

/// Operations in an atomic batch that has only puts without conditions and previous values.
pub const BATCH_PLAIN_PUTS_MAX: usize = 8_192;

/// Bytes of keys and values in one atomic batch.
pub const BATCH_BYTES_MAX: usize = 16 << 20;

/// Maximum bytes of previous values in a batch's response, computed as the operations that request them times the
/// keyspace's value size limit.
pub const BATCH_PREVIOUS_BYTES_MAX: usize = 48 << 20;

/// Operations in an ordinary transaction. A transaction with more is *large*.
pub const TXN_OPERATIONS_MAX: usize = 1_000;

/// Operations in one transaction.
pub const LARGE_TXN_OPERATIONS_MAX: usize = 100_000;

/// Bytes of the values that the keys of a large transaction hold in one shard before it runs. Every replica has them
/// in memory while it applies the transaction, and a watch may send them in one message.
pub const LARGE_TXN_STORED_BYTES_MAX: usize = 128 << 20;

/// Scans and range checks in one transaction.
pub const TXN_RANGES_MAX: usize = 1_000;

/// Updates in one transaction.
pub const TXN_UPDATES_MAX: usize = 100;

/// Bytes of the text of an update, and of a value that it changes. A node parses both without a pause.
pub const UPDATE_BYTES_MAX: usize = 1 << 20;

/// Paths in one update.
pub const UPDATE_PATHS_MAX: usize = 100;

/// Levels of a path in an update.
pub const UPDATE_PATH_LEVELS_MAX: usize = 16;

/// Bytes of keys and values that one transaction sends, and that it reads.
pub const TXN_BYTES_MAX: usize = 16 << 20;

/// Rows that the ranges of one transaction read in one shard.
pub const TXN_RANGE_ROWS_MAX: usize = 100_000;

/// Shards that one transaction involves.
pub const TXN_SHARDS_MAX: usize = 1_024;

/// The shortest time to live of a lease, in milliseconds.
pub const LEASE_TTL_MS_MIN: u64 = 1_000;

/// The longest time to live of a lease, in milliseconds: a day.
pub const LEASE_TTL_MS_MAX: u64 = 24 * 3_600 * 1_000;

/// Leases of one keyspace.
pub const LEASES_MAX: usize = 50_000;

/// Maximum bytes of entries per scan message. A larger entry is sent alone.
pub const SCAN_MESSAGE_BYTES_MAX: usize = 256 << 10;

/// Time to live of an entry, milliseconds: 10,000 years, which reaches every date that stands for "never".
pub const TTL_MS_MAX: u64 = 10_000 * 365 * 24 * 3_600 * 1_000;

/// The latest time of expiry that a write can name, in Unix milliseconds: the end of the year 9999.
pub const EXPIRES_MS_MAX: u64 = 253_402_300_799_999;

/// Bytes of the client part of a request id, exactly.
pub const REQUEST_CLIENT_BYTES: usize = 16;

/// Bytes of a W3C trace context.
pub const TRACEPARENT_BYTES_MAX: usize = 128;

/// Maximum clock offset in milliseconds. A node beyond it neither leads nor coordinates.
pub const CLOCK_OFFSET_MS_MAX: u64 = 500;

/// The longest that a keyspace may let an acknowledged write stay unsynced, in milliseconds.
pub const INTERVAL_MS_MAX: u32 = 1_000;

/// Bytes of a keyspace's name.
pub const KEYSPACE_NAME_BYTES_MAX: usize = 64;

/// The replicas of a keyspace that chooses no count, once the cluster has as many nodes.
pub const REPLICAS_DEFAULT: u32 = 3;

/// Shards of all keyspaces together.
pub const CLUSTER_SHARDS_MAX: usize = 20_000;

/// Bytes of the delimiter of `--keep-together`.
pub const DELIMITER_BYTES_MAX: usize = 16;

/// Bytes of a keyspace's split points. They are written in one batch, each twice (as an end and a start).
pub const SPLIT_BYTES_MAX: usize = 1 << 20;

/// Bytes of a declared schema. Every node holds it in its copy of the cluster map.
pub const SCHEMA_BYTES_MAX: usize = 16 << 10;

/// Bytes of the name of a user or a role.
pub const ACCESS_NAME_BYTES_MAX: usize = 255;

/// Users, roles, tokens, quotas and revoked certificates, each. Every node holds them all in its map.
pub const ACCESS_ROWS_MAX: usize = 10_000;

/// Grants of a role or a token, and roles of a user.
pub const ACCESS_LIST_MAX: usize = 64;

/// The longest history of a keyspace, in days.
pub const HISTORY_KEEP_DAYS_MAX: u64 = 366;

/// The lowest limit in bytes that a keyspace's history can have.
pub const HISTORY_BYTES_MIN: u64 = 4 << 10;

/// The least that a bound must leave for each shard of its keyspace, in bytes.
pub const BOUND_SHARD_BYTES_MIN: u64 = 64 << 10;

/// Indexes of one keyspace.
pub const INDEXES_MAX: usize = 8;

/// Bytes of the name of an indexed field.
pub const INDEX_FIELD_BYTES_MAX: usize = 256;

/// Values that one query looks up in an index. With more, it scans.
pub const INDEX_TERMS_MAX: usize = 1_024;

/// Consumers of all keyspaces together.
pub const CLUSTER_CONSUMERS_MAX: usize = 256;

/// Consumers of one keyspace.
pub const KEYSPACE_CONSUMERS_MAX: usize = 16;

/// Bytes of the name of a consumer or a sink.
pub const CONSUMER_NAME_BYTES_MAX: usize = 64;

/// Events in one batch of a consumer.
pub const CONSUMER_BATCH_EVENTS_MAX: usize = 10_000;

/// Bytes of keys and values at which a consumer's batch ends. A larger event is sent alone.
pub const CONSUMER_BATCH_BYTES_MAX: usize = 1 << 20;

/// The longest that a fetch waits for an event, in milliseconds.
pub const CONSUMER_WAIT_MS_MAX: u64 = 60_000;

/// The longest lease of a consumer's batch, in milliseconds: an hour.
pub const CONSUMER_LEASE_MS_MAX: u64 = 3_600 * 1_000;

/// The per-keyspace limits that requests are validated against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of a key.
    pub key_bytes_max: usize,
    /// Bytes of a value.
    pub value_bytes_max: usize,
    /// Operations in one atomic batch.
    pub batch_operations_max: usize,
    /// Bytes of keys and values in one atomic batch.
    pub batch_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            key_bytes_max: KEY_BYTES_MAX,
            value_bytes_max: VALUE_BYTES_DEFAULT,
            batch_operations_max: BATCH_OPERATIONS_MAX,
            batch_bytes_max: BATCH_BYTES_MAX,
        }
    }
}

/// What the operations of a large transaction or batch cost besides their keys and values, in bytes. It counts towards
/// timeouts and the memory of requests in flight, but not towards [`TXN_BYTES_MAX`]. 0 for one that is not large.
#[must_use]
pub const fn large_txn_overhead_bytes(operations: usize) -> usize {
    const OPERATION_BYTES: usize = 96;
    operations.saturating_sub(TXN_OPERATIONS_MAX).saturating_mul(OPERATION_BYTES)
}

/// The time that is added to a timeout for moving `bytes` bytes: two seconds for each MiB, which is enough for a leader
/// to feed four followers through one link of 20 Mbit/s.
#[must_use]
pub const fn transfer_time(bytes: usize) -> std::time::Duration {
    std::time::Duration::from_millis((bytes as u64).saturating_mul(2_000) >> 20)
}
