//! Subcommands, each with its arguments.

pub mod cache;
pub mod delete_range;
pub mod watch;
