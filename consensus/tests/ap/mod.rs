//! Integration tests of an AP shard on three nodes.

mod async_durability;
mod crdt;
mod fence;
mod fixture;
mod load;
mod log;
mod monotonic_reads;
mod multi_key;
mod overflow;
mod partitions;
mod randomized;
mod repair;
mod tombstone_gc;
mod touch;
mod typed;
mod watch;
mod write_order;
mod writes;
mod zones;
