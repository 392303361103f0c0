//! Subcommands, each with its arguments.

pub mod cache;
pub mod watch;
