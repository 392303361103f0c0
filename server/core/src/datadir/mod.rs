//! The data directory: identity and lock, storage and its encryption, the cached cluster map and free space.

pub(crate) mod atomic_file;
pub mod disk_monitor;
pub mod displaced;
mod encryption;
pub mod identity;
mod keyring;
pub mod map_file;
pub mod storage;
mod storage_key;
