//! The data directory: identity and lock, storage, the cached cluster map and free space.

pub(crate) mod atomic_file;
pub mod disk_monitor;
pub mod identity;
pub mod map_file;
pub(crate) mod storage;
