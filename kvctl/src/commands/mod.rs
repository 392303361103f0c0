//! Subcommands, each with its arguments.

pub mod cache;
