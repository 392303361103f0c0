//! The data directory: identity and lock, storage and its encryption, the cached cluster map and free space.

pub(crate) mod atomic_file;
pub mod disk_monitor;
pub mod displaced;
pub mod encryption;
mod envelope;
pub mod identity;
mod keyring;
pub mod map_file;
mod permissions;
pub mod small_files;
pub mod storage;
pub mod storage_key;
