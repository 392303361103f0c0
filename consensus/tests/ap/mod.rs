//! Integration tests of an AP shard on three nodes.

mod alike;
mod behind;
mod chance;
mod floor;
mod log;
mod many;
mod merged;
mod partitions;
mod table;
mod watch;
mod writes;
