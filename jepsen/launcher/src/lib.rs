//! Configures, starts and stops `kvd` processes for the integration tests, `jepsen` and `kvload`.

pub mod certificates;
pub mod config;
pub mod library;
pub mod ports;
pub mod process;
