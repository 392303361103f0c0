//! What the operating system tells and allows the process.

pub(crate) mod cgroup;
pub mod cpu_idle;
pub mod open_files;
pub mod process;
